//! Tells a volume the paths of its links and tokens, so that a push moves no ignored file into their reach, and
//! ends the links whose targets it deletes.

use std::sync::Arc;

use cellfs_base::id::VolumeName;
use cellfs_base::path::VolumePath;
use cellfs_pushes::TokenPaths;
use cellfs_volume::Volume;

use super::named::list_tokens;
use super::{TokenService, now_s};
use crate::settings::SettingsService;

struct SettingTokenPaths {
    settings: Arc<SettingsService>,
    volume: VolumeName,
}

cellfs_base::opaque_debug!(SettingTokenPaths);

impl TokenPaths for SettingTokenPaths {
    fn token_paths(&self) -> Vec<VolumePath> {
        let settings = self.settings.current();
        let now = now_s();
        let valid = list_tokens(&settings)
            .filter(|token| !token.binding.has_ended && !token.record.is_expired(now));
        let grants = valid.map(|token| token.grant);
        let own = grants.filter(|grant| grant.covers(&self.volume, &grant.path));
        own.map(|grant| grant.path).collect()
    }
}

impl TokenService {
    /// Gives a volume the source of its tokens' paths. The call precedes every push.
    pub fn attach(&self, volume: &Volume) {
        let paths = SettingTokenPaths {
            settings: self.settings.clone(),
            volume: volume.name().clone(),
        };
        volume.pushes.set_token_paths(Box::new(paths));
    }
}
