//! Sends cache invalidations to the kernel, from a thread that holds no lock and serves no request.
//!
//! Queuing never blocks, because FUSE workers of sibling mounts queue invalidations. The queue is a
//! set of names and inodes, and so is bounded by the size of the kernel's cache.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use fuser::{INodeNo, Notifier};

use super::events::{QUEUED_NAMES_MAX, WatchEvents};
use crate::volume::live::Stale;
use crate::volume::name_change::NameChange;
use crate::volume::{Invalidate, MountId, Volume};

/// Maximum wait for the kernel to process invalidations.
const SETTLED_WITHIN: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
struct Waiting {
    stale: BTreeSet<Stale>,
    /// For watchers, in order; passed on once the kernel has forgotten the old state.
    changes: Vec<NameChange>,
    /// A batch is being sent.
    busy: bool,
    ended: bool,
}

#[derive(Debug, Default)]
struct Shared {
    waiting: Mutex<Waiting>,
    more: Condvar,
}

/// Queues invalidations for the notifier thread. Dropping the value stops the thread.
#[derive(Debug)]
pub(super) struct Notices(Arc<Shared>);

impl Notices {
    /// Starts the thread.
    pub(super) fn start(
        notifier: Notifier,
        (volume, mount): (Arc<Volume>, MountId),
        events: Arc<WatchEvents>,
    ) -> io::Result<Self> {
        volume.size_holds().add_mount(mount);
        let shared = Arc::new(Shared::default());
        let theirs = Arc::clone(&shared);
        std::thread::Builder::new()
            .name("fuse-notify".to_owned())
            .spawn(move || {
                while let Some((all, changes)) = theirs.next() {
                    let (names, inodes): (Vec<_>, Vec<_>) = all
                        .into_iter()
                        .partition(|s| matches!(s, Stale::Entry { .. }));
                    events.between_calls(|| names.iter().for_each(|s| notify(&notifier, s)));
                    for s in inodes {
                        notify(&notifier, &s);
                        if let Stale::Grown { ino, len, .. } = s {
                            // The padded last page is gone, so the kernel may learn the new size.
                            volume.size_holds().reveal(mount, ino, len);
                            notify(&notifier, &s);
                            volume.size_holds().release(mount, ino, len);
                        }
                    }
                    events.push(changes);
                }
                volume.size_holds().remove_mount(mount);
                events.close();
            })?;
        Ok(Self(shared))
    }
}

impl Shared {
    /// Waits for the next batch. Returns `None` at shutdown.
    fn next(&self) -> Option<(BTreeSet<Stale>, Vec<NameChange>)> {
        let mut w = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        w.busy = false;
        self.more.notify_all();
        while w.stale.is_empty() && w.changes.is_empty() && !w.ended {
            w = self.more.wait(w).unwrap_or_else(PoisonError::into_inner);
        }
        w.busy = true;
        (!w.ended).then(|| (std::mem::take(&mut w.stale), std::mem::take(&mut w.changes)))
    }
}

impl Drop for Notices {
    fn drop(&mut self) {
        let mut w = self
            .0
            .waiting
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        w.ended = true;
        self.0.more.notify_all();
    }
}

fn notify(n: &Notifier, s: &Stale) {
    let done = match s {
        Stale::Entry { dir, name } => {
            n.inval_entry(INodeNo(*dir), OsStr::from_bytes(name.as_bytes()))
        }
        // A negative offset leaves the cached pages alone.
        Stale::Attr { ino } => n.inval_inode(INodeNo(*ino), -1, 0),
        Stale::Content { ino } => n.inval_inode(INodeNo(*ino), 0, 0),
        Stale::Grown { ino, from, .. } => {
            n.inval_inode(INodeNo(*ino), i64::try_from(*from).unwrap_or(0), 0)
        }
        Stale::Changed(_) => Ok(()),
    };
    if let Err(e) = done
        && e.kind() != io::ErrorKind::NotFound
    {
        tracing::debug!(error = %e, ?s, "the kernel rejected an invalidation");
    }
}

impl Invalidate for Notices {
    fn invalidate(&self, stale: &[Stale]) {
        let mut w = self
            .0
            .waiting
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        for notice in stale {
            match notice {
                Stale::Changed(_) if w.changes.len() >= QUEUED_NAMES_MAX => {}
                Stale::Changed(change) => w.changes.push((**change).clone()),
                _ => drop(w.stale.insert(notice.clone())),
            }
        }
        self.0.more.notify_all();
    }

    fn settled(&self) {
        let w = self
            .0
            .waiting
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let waits = |w: &mut Waiting| !w.ended && (w.busy || !w.stale.is_empty());
        let waited = self.0.more.wait_timeout_while(w, SETTLED_WITHIN, waits);
        drop(waited.unwrap_or_else(PoisonError::into_inner));
    }
}
