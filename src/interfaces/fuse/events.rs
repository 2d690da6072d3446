//! Raises inotify events for changes that did not pass through this mount's kernel.
//!
//! Changes are queued here after the kernel's caches were invalidated. `watchers` finds the watched
//! inodes, `plan` turns the changes into events, `replay` has the `helper` process make a system
//! call for each event, and [`super::script`] answers the requests that those calls cause.
//!
//! Invariant: no thread of the node makes a request to its own mount, because such a thread would
//! keep a killed node from exiting. Threads: `fuse-events`, one per mount, asleep without changes.

mod helper;
mod plan;
mod replay;
mod watchers;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, Instant};

use cellfs_base::sync::lock;
use cellfs_volume::fs::VolumeFs;
use cellfs_volume::inodes::name_change::NameChange;
use fuser::Notifier;

use super::script::{NameKey, ReplayScript};
use helper::HelperProcess;
use replay::EventReplayer;

type ChangeBatch = BTreeMap<NameKey, NameChange>;

/// Changes at further names raise no event until the queue has been taken.
pub(super) const QUEUED_NAMES_MAX: usize = 1 << 17;
/// The pause after a batch, as a multiple of the time that the search for watchers took.
const PAUSE_PER_SEARCH: u32 = 50;
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct ChangeQueue {
    changes: ChangeBatch,
    is_closed: bool,
}

/// The event machinery of one mount.
#[derive(Debug, Default)]
pub(super) struct WatchEvents {
    pub(super) script: ReplayScript,
    helper: HelperProcess,
    mount_point: Mutex<PathBuf>,
    /// Read-locked during each call of the helper; see [`Self::between_calls`].
    calling: RwLock<()>,
    queue: Mutex<ChangeQueue>,
    changed: Condvar,
}

impl WatchEvents {
    /// Starts the thread for the mount at `dir`. The thread runs until [`Self::close`].
    pub(super) fn start(
        self: &Arc<Self>,
        fs: VolumeFs,
        dir: &Path,
        kernel: Notifier,
    ) -> io::Result<()> {
        self.set_mount_point(dir);
        let events = self.clone();
        let dir = dir.to_owned();
        let run = move || {
            let device = watchers::device_of(&dir);
            let mut replayer = EventReplayer::new(&events, fs, kernel);
            while let Some(batch) = events.next_batch() {
                // Searching after the change finds every watch that existed before the change.
                let began = Instant::now();
                let watched = device.map(watchers::watched_inodes).unwrap_or_default();
                let pause = (began.elapsed() * PAUSE_PER_SEARCH).clamp(PAUSE_MIN, PAUSE_MAX);
                replayer.replay(&batch, &watched);
                std::thread::sleep(pause);
            }
            events.suspend();
        };
        std::thread::Builder::new()
            .name("fuse-events".to_owned())
            .spawn(run)
            .map(drop)
    }

    /// Sets the path by which the helper reaches the folder.
    pub(super) fn set_mount_point(&self, dir: &Path) {
        dir.clone_into(&mut lock(&self.mount_point));
    }

    fn mount_point(&self) -> PathBuf {
        lock(&self.mount_point).clone()
    }

    fn lock(&self) -> MutexGuard<'_, ChangeQueue> {
        lock(&self.queue)
    }

    fn next_batch(&self) -> Option<ChangeBatch> {
        let queue = self
            .changed
            .wait_while(self.lock(), |q| q.changes.is_empty() && !q.is_closed);
        let mut queue = queue.unwrap_or_else(PoisonError::into_inner);
        (!queue.is_closed).then(|| std::mem::take(&mut queue.changes))
    }

    /// Runs `work` while the helper makes no call. Invalidating a name waits uninterruptibly for
    /// the directory's lock in the kernel. If the node were killed while the helper held that lock
    /// and awaited an answer, neither process could exit.
    pub(super) fn between_calls(&self, work: impl FnOnce()) {
        let _exclusive = self.calling.write();
        work();
    }

    /// Queues changes, oldest first. Never waits.
    pub(super) fn push(&self, changes: Vec<NameChange>) {
        if changes.is_empty() {
            return;
        }
        let mut queue = self.lock();
        for change in changes {
            let key = (change.dir, change.name.clone());
            if let Some(earlier) = queue.changes.get_mut(&key) {
                earlier.absorb(&change);
            } else if queue.changes.len() < QUEUED_NAMES_MAX {
                queue.changes.insert(key, change);
            }
        }
        self.changed.notify_one();
    }

    /// Ends the helper and raises no events until [`Self::resume`]. A restarted node would take a
    /// request of the old helper for a real one. The mount must still be answering requests.
    pub(super) fn suspend(&self) {
        self.helper.set_suspended(true);
        self.helper.stop(&self.script);
    }

    /// Ends [`Self::suspend`].
    pub(super) fn resume(&self) {
        self.helper.set_suspended(false);
    }

    /// Tells the thread to end. Never waits.
    pub(super) fn close(&self) {
        self.helper.set_suspended(true);
        self.lock().is_closed = true;
        self.changed.notify_one();
    }
}
