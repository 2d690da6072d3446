//! Tracks running pushes, mapping a hook's secret key to a volume.

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use cellfs_base::id::VolumeName;
use cellfs_base::sync::lock;
use cellfs_cell::tokens::random_bytes;
use cellfs_cell::volumes::git_setup;

/// The running pushes by secret key.
#[derive(Debug, Default)]
pub(super) struct PushSessions(Mutex<HashMap<String, ActivePush>>);

/// The state of a running push.
#[derive(Clone, Debug)]
pub(super) struct ActivePush {
    /// The target volume.
    pub(super) volume: VolumeName,
    /// The client's token, which the hooks check again.
    pub(super) token: String,
    /// The volume's repository.
    pub(super) repo: PathBuf,
    /// Number of ref updates, once reported by the pre-receive hook.
    pub(super) ref_count: Option<usize>,
    /// The host's terms, which hold its guard.
    pub(super) _admission: super::PushAdmission,
}

/// Registration guard for a push. After the drop, the push's hooks are refused.
#[derive(Debug)]
pub(super) struct PushSession {
    /// The secret with which the hooks name the push.
    pub(super) key: String,
    all: Arc<PushSessions>,
}

/// An unregistered push awaiting cleanup.
#[derive(Debug)]
pub(super) struct AbortedPush {
    repo: PathBuf,
    all: Arc<PushSessions>,
}

impl PushSession {
    /// Unregisters the push so further hook calls are refused.
    pub(super) fn stop(self) -> Option<AbortedPush> {
        let repo = self.all.find(&self.key)?.repo;
        let all = Arc::clone(&self.all);
        Some(AbortedPush { repo, all })
    }
}

impl AbortedPush {
    /// Removes git's temporary files, unless the repository has a running push.
    pub(super) fn sweep(self) {
        // Hold the lock so no push starts during the sweep.
        let running = lock(&self.all.0);
        if running.values().any(|p| p.repo == self.repo) {
            return;
        }
        if let Err(error) = git_setup::sweep(&self.repo) {
            tracing::warn!(%error, "cannot remove the temporary files of an aborted push");
        }
    }
}

impl Drop for PushSession {
    fn drop(&mut self) {
        lock(&self.all.0).remove(&self.key);
    }
}

impl PushSessions {
    /// Registers a push under a random key.
    pub(super) fn begin(self: &Arc<Self>, push: ActivePush) -> io::Result<PushSession> {
        let key = data_encoding::HEXLOWER.encode(&random_bytes::<16>()?);
        lock(&self.0).insert(key.clone(), push);
        let all = Arc::clone(self);
        Ok(PushSession { key, all })
    }

    /// Returns the running push with the given key.
    pub(super) fn find(&self, key: &str) -> Option<ActivePush> {
        lock(&self.0).get(key).cloned()
    }

    /// Records the number of ref updates in a push.
    pub(super) fn set_ref_count(&self, key: &str, refs: usize) {
        if let Some(push) = lock(&self.0).get_mut(key) {
            push.ref_count = Some(refs);
        }
    }
}
