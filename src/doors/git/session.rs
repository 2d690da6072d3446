//! Tracks running pushes, mapping a hook's secret key to a volume.

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use super::repo;
use crate::base::id::VolumeName;

/// The running pushes by secret key.
#[derive(Debug, Default)]
pub(super) struct Sessions(Mutex<HashMap<String, Push>>);

/// The state of a running push.
#[derive(Clone, Debug)]
pub(super) struct Push {
    /// The target volume.
    pub(super) volume: VolumeName,
    /// The volume's repository.
    pub(super) repo: PathBuf,
    /// Number of ref updates, once reported by the pre-receive hook.
    pub(super) announced: Option<usize>,
}

/// Registration guard for a push. After the drop, the push's hooks are refused.
#[derive(Debug)]
pub(super) struct Session {
    key: String,
    all: Arc<Sessions>,
}

impl Session {
    pub(super) fn key(&self) -> &str {
        &self.key
    }
}

/// An unregistered push awaiting cleanup.
#[derive(Debug)]
pub(super) struct Stopped {
    repo: PathBuf,
    all: Arc<Sessions>,
}

impl Session {
    /// Unregisters the push so further hook calls are refused.
    pub(super) fn stop(self) -> Option<Stopped> {
        let repo = self.all.find(&self.key)?.repo;
        let all = Arc::clone(&self.all);
        Some(Stopped { repo, all })
    }
}

impl Stopped {
    /// Removes git's temporary files, unless the repository has a running push.
    pub(super) fn sweep(self) {
        // Hold the lock so no push starts during the sweep.
        let running = self.all.lock();
        if running.values().any(|p| p.repo == self.repo) {
            return;
        }
        if let Err(error) = repo::sweep(&self.repo) {
            tracing::warn!(%error, "cannot remove the temporary files of an aborted push");
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.all.lock().remove(&self.key);
    }
}

impl Sessions {
    fn lock(&self) -> std::sync::MutexGuard<'_, HashMap<String, Push>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a push under a random key.
    pub(super) fn begin(self: &Arc<Self>, push: Push) -> io::Result<Session> {
        let mut key = [0; 16];
        getrandom::fill(&mut key).map_err(|e| io::Error::other(e.to_string()))?;
        let key = data_encoding::HEXLOWER.encode(&key);
        self.lock().insert(key.clone(), push);
        Ok(Session {
            key,
            all: Arc::clone(self),
        })
    }

    /// Returns the running push with the given key.
    pub(super) fn find(&self, key: &str) -> Option<Push> {
        self.lock().get(key).cloned()
    }

    /// Records the number of ref updates in a push.
    pub(super) fn announce(&self, key: &str, refs: usize) {
        if let Some(push) = self.lock().get_mut(key) {
            push.announced = Some(refs);
        }
    }
}
