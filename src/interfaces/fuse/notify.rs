//! Sends cache invalidations to the kernel, from a thread that holds no lock and serves no request.
//!
//! Queuing never blocks, because FUSE workers of sibling mounts queue invalidations. The queue is a
//! set of names and inodes, and so is bounded by the size of the kernel's cache.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io;
use std::os::fd::RawFd;
use std::os::unix::ffi::OsStrExt;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use cellfs_base::sync::lock;
use cellfs_base::sys;
use cellfs_volume::fs::VolumeFs;
use cellfs_volume::inodes::inode::InodeNumber;
use cellfs_volume::inodes::inode_table::CacheInvalidation;
use cellfs_volume::inodes::name_change::NameChange;
use cellfs_volume::{CacheInvalidator, MountId};
use fuser::{INodeNo, Notifier};

use super::events::{QUEUED_NAMES_MAX, WatchEvents};

/// Maximum wait for the kernel to process invalidations.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// The most inodes that one notice asks the kernel to forget.
const PRUNED_INODES_MAX: usize = 512;

#[derive(Debug, Default)]
struct PendingInvalidations {
    stale: BTreeSet<CacheInvalidation>,
    /// For watchers, in order; passed on once the kernel has forgotten the old state.
    changes: Vec<NameChange>,
    /// The batch that is being sent.
    sending: Option<Vec<CacheInvalidation>>,
    ended: bool,
}

#[derive(Debug, Default)]
struct InvalidationQueue {
    waiting: Mutex<PendingInvalidations>,
    more: Condvar,
}

/// Queues invalidations for the notifier thread. Dropping the value stops the thread.
#[derive(Debug)]
pub(super) struct KernelInvalidator {
    queue: Arc<InvalidationQueue>,
    /// The connection, for the notice that fuser refuses in a session that was taken over.
    device: RawFd,
    _keeps_device_open: Notifier,
}

impl KernelInvalidator {
    /// Starts the thread.
    pub(super) fn start(
        notifier: Notifier,
        device: RawFd,
        fs: VolumeFs,
        mount: MountId,
        events: Arc<WatchEvents>,
    ) -> io::Result<Self> {
        let volume = fs.volume().clone();
        volume.size_holds.add_mount(mount);
        let shared = Arc::new(InvalidationQueue::default());
        let theirs = Arc::clone(&shared);
        let keeps_device_open = notifier.clone();
        std::thread::Builder::new()
            .name("fuse-notify".to_owned())
            .spawn(move || {
                while let Some((mut all, mut changes)) = theirs.next() {
                    use_folder_names(&fs, &mut all, &mut changes);
                    let (names, inodes): (Vec<_>, Vec<_>) = all
                        .into_iter()
                        .partition(|s| matches!(s, CacheInvalidation::Entry { .. }));
                    events.between_calls(|| names.iter().for_each(|s| notify(&notifier, s)));
                    for s in inodes {
                        notify(&notifier, &s);
                        if let CacheInvalidation::Grown { ino, len, .. } = s {
                            // The padded last page is gone, so the kernel may learn the new size.
                            volume.size_holds.reveal(mount, ino, len);
                            notify(&notifier, &s);
                            volume.size_holds.release(mount, ino, len);
                        }
                    }
                    events.push(changes);
                }
                volume.size_holds.remove_mount(mount);
                events.close();
            })?;
        Ok(Self {
            queue: shared,
            device,
            _keeps_device_open: keeps_device_open,
        })
    }
}

impl InvalidationQueue {
    /// Waits for the next batch. Returns `None` at shutdown.
    fn next(&self) -> Option<(BTreeSet<CacheInvalidation>, Vec<NameChange>)> {
        let mut w = lock(&self.waiting);
        w.sending = None;
        self.more.notify_all();
        while w.stale.is_empty() && w.changes.is_empty() && !w.ended {
            w = self.more.wait(w).unwrap_or_else(PoisonError::into_inner);
        }
        w.sending = Some(Vec::from_iter(w.stale.iter().cloned()));
        (!w.ended).then(|| (std::mem::take(&mut w.stale), std::mem::take(&mut w.changes)))
    }
}

impl Drop for KernelInvalidator {
    fn drop(&mut self) {
        lock(&self.queue.waiting).ended = true;
        self.queue.more.notify_all();
    }
}

/// Makes a batch cover the name under which the folder shows the own trash.
fn use_folder_names(
    fs: &VolumeFs,
    stale: &mut BTreeSet<CacheInvalidation>,
    changes: &mut [NameChange],
) {
    let trash = fs.own_trash();
    let others = Vec::from_iter(stale.iter().filter_map(|notice| match notice {
        CacheInvalidation::Entry { dir, name } => Some(CacheInvalidation::Entry {
            dir: *dir,
            name: trash.find_other_name(*dir, name)?,
        }),
        _ => None,
    }));
    stale.extend(others);
    for change in changes {
        change.name = trash.to_shown(change.dir, change.name.clone());
    }
}

fn notify(n: &Notifier, s: &CacheInvalidation) {
    let done = match s {
        CacheInvalidation::Entry { dir, name } => {
            n.inval_entry(INodeNo(*dir), OsStr::from_bytes(name.as_bytes()))
        }
        // A negative offset leaves the cached pages alone.
        CacheInvalidation::Attr { ino } => n.inval_inode(INodeNo(*ino), -1, 0),
        CacheInvalidation::Content { ino } => n.inval_inode(INodeNo(*ino), 0, 0),
        CacheInvalidation::Grown { ino, from, .. } => {
            n.inval_inode(INodeNo(*ino), i64::try_from(*from).unwrap_or(0), 0)
        }
        CacheInvalidation::Changed(_) => Ok(()),
    };
    if let Err(e) = done
        && e.kind() != io::ErrorKind::NotFound
    {
        tracing::debug!(error = %e, ?s, "the kernel rejected an invalidation");
    }
}

/// Encodes `fuse_out_header`, `fuse_notify_prune_out` and the inode numbers, in native byte order.
fn encode_prune_notice(inodes: &[InodeNumber]) -> Vec<u8> {
    const FUSE_NOTIFY_PRUNE: u32 = 9;
    const HEAD_BYTES: u32 = 32;
    let count = u32::try_from(inodes.len()).unwrap_or(0);
    let head = [
        HEAD_BYTES + 8 * count,
        FUSE_NOTIFY_PRUNE,
        0,
        0,
        count,
        0,
        0,
        0,
    ];
    let mut notice = head.map(u32::to_ne_bytes).concat();
    notice.extend(inodes.iter().flat_map(|ino| ino.to_ne_bytes()));
    notice
}

impl CacheInvalidator for KernelInvalidator {
    fn invalidate(&self, stale: &[CacheInvalidation]) {
        let mut w = lock(&self.queue.waiting);
        for notice in stale {
            match notice {
                CacheInvalidation::Changed(_) if w.changes.len() >= QUEUED_NAMES_MAX => {}
                CacheInvalidation::Changed(change) => w.changes.push((**change).clone()),
                CacheInvalidation::Entry { dir, .. } => {
                    // The kernel drops the cached listing with a name only if it has looked that name up.
                    let listing = CacheInvalidation::Content { ino: *dir };
                    w.stale.extend([notice.clone(), listing]);
                }
                _ => drop(w.stale.insert(notice.clone())),
            }
        }
        self.queue.more.notify_all();
    }

    fn list_unsent(&self) -> Vec<CacheInvalidation> {
        let w = lock(&self.queue.waiting);
        w.sending
            .iter()
            .flatten()
            .chain(&w.stale)
            .cloned()
            .collect()
    }

    fn release_inodes(&self, inodes: &[InodeNumber]) {
        for some in inodes.chunks(PRUNED_INODES_MAX) {
            // A kernel before 6.18 lacks the notice, and keeps the inodes until memory runs short.
            if let Err(error) = sys::write_message(self.device, &encode_prune_notice(some)) {
                return tracing::debug!(%error, "the kernel does not release inodes");
            }
        }
    }

    fn wait_until_applied(&self) -> bool {
        let w = lock(&self.queue.waiting);
        let waits =
            |w: &mut PendingInvalidations| !w.ended && (w.sending.is_some() || !w.stale.is_empty());
        let waited = self.queue.more.wait_timeout_while(w, APPLY_TIMEOUT, waits);
        !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out()
    }
}
