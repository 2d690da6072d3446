//! Counts the bytes that guests have added through a link.
//!
//! Each node keeps its own count in the setting `link-uploads/NAME/NODE`, and the sum is the link's use.
//! Nodes that are apart can therefore each accept what was left when they parted.
//!
//! Invariant: bytes are counted on the disk before they are committed, so no crash gives room back.

use std::sync::Arc;

use cellfs_control::failure::{CommandError, CommandResult};

use super::TokenService;
use super::named::TokenHash;
use crate::settings::map::CellSettings;

fn key_prefix(name: &str) -> String {
    format!("link-uploads/{name}/")
}

/// Returns the count in a value. The value begins with the token's hash, because a later token can have the same name.
fn decode_count(value: Option<&[u8]>, token: &TokenHash) -> u64 {
    let count = value.and_then(|value| value.strip_prefix(token)?.try_into().ok());
    count.map_or(0, u64::from_le_bytes)
}

/// Returns the bytes that a link has taken on all nodes.
pub(super) fn count_used(settings: &CellSettings, name: &str, token: &TokenHash) -> u64 {
    let prefix = key_prefix(name);
    let counts = settings
        .entries(&prefix)
        .map(|entry| decode_count(entry.value.as_deref(), token));
    counts.fold(0, u64::saturating_add)
}

impl TokenService {
    /// Returns the bytes that the link with this secret may still take.
    pub fn upload_room(&self, secret: &str) -> u64 {
        let Some(grant) = self.authorize(secret) else {
            return 0;
        };
        let used = count_used(
            &self.settings.current(),
            &grant.name,
            &self.hash_behind(secret),
        );
        grant.terms.upload_bytes.unwrap_or(0).saturating_sub(used)
    }

    /// Adds bytes to this node's count for a link, or takes them back if `bytes` is negative.
    pub async fn count_upload(self: &Arc<Self>, secret: &str, bytes: i64) -> CommandResult<()> {
        let grant = self.authorize(secret);
        let grant =
            grant.ok_or_else(|| CommandError::refused("the link has expired, or was revoked"))?;
        let hash = self.hash_behind(secret);
        let key = format!("{}{}", key_prefix(&grant.name), self.members.id());
        let add = move |old: Option<&[u8]>| {
            let count = decode_count(old, &hash).saturating_add_signed(bytes);
            Ok(Some([&hash[..], &count.to_le_bytes()].concat()))
        };
        self.settings.update_here(&key, add).await
    }
}
