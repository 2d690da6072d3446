//! Defers the node's downloads from the decision to adopt until the originals have supplied their content.

use std::path::Path;
use std::sync::{Arc, Mutex};

use cellfs_base::sync::lock;
use cellfs_content::keep::local_copies::DownloadDeferral;

/// The deferral of one command. Clones share it.
#[derive(Clone, Debug, Default)]
pub(super) struct SharedDeferral(Arc<Mutex<Option<DownloadDeferral>>>);

impl SharedDeferral {
    /// A failure only costs downloads, and the node reports a state directory that cannot be used.
    pub(super) fn begin(&self, state: &Path) {
        let mut deferral = lock(&self.0);
        if deferral.is_none() {
            *deferral = DownloadDeferral::begin(state).ok();
        }
    }

    pub(super) fn end(&self) {
        *lock(&self.0) = None;
    }
}
