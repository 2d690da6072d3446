//! Registry of the backing files given to the kernel for FUSE passthrough.
//!
//! Invariant: an inode's handles share a single backing file until the last release, because the
//! kernel rejects a second backing file. Backing ids outlive the process that registered the file.
//! Threads: the FUSE workers.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use fuser::{BackingId, FileHandle, FopenFlags, ReplyOpen};

use crate::base::sys;
use crate::volume::inode::Ino;

/// The fixed handle value that marks a passthrough open.
pub(super) const HANDLE: u64 = 2;

/// A backing file registered with the kernel.
#[derive(Debug)]
enum Backing {
    /// Owned by the current process and closed on drop.
    Own(Arc<BackingId>),
    /// A raw backing id inherited from the previous process.
    Inherited(u32),
}

/// A mount's backing files and handle counts, by inode.
#[derive(Debug, Default)]
pub(super) struct Backings {
    works: AtomicBool,
    open: Mutex<HashMap<Ino, (Backing, u32)>>,
    /// The FUSE connection, set in a handover. Needed to close inherited backing ids.
    connection: OnceLock<OwnedFd>,
}

impl Backings {
    /// Records whether the kernel supports passthrough.
    pub(super) fn works(&self, works: bool) {
        self.works.store(works, Ordering::Release);
    }

    /// Whether to try passthrough for an inode. An inode that uses it already has no other choice.
    pub(super) fn may_work(&self, ino: Ino) -> bool {
        self.works.load(Ordering::Acquire) || self.lock().contains_key(&ino)
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Ino, (Backing, u32)>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replies to an open with passthrough. Returns the unused reply if registering the backing
    /// file fails.
    pub(super) fn answer(
        &self,
        ino: Ino,
        file: &File,
        flags: FopenFlags,
        reply: ReplyOpen,
    ) -> Result<(), (io::Error, ReplyOpen)> {
        let id = {
            let mut open = self.lock();
            match open.entry(ino) {
                Entry::Occupied(mut known) => {
                    let (backing, handles) = known.get_mut();
                    *handles += 1;
                    match backing {
                        Backing::Own(id) => id.clone(),
                        Backing::Inherited(number) => {
                            let id = Arc::new(sys::known_backing(&reply, *number));
                            *backing = Backing::Own(id.clone());
                            id
                        }
                    }
                }
                Entry::Vacant(new) => match reply.open_backing(file) {
                    Ok(id) => {
                        let id = Arc::new(id);
                        new.insert((Backing::Own(id.clone()), 1));
                        id
                    }
                    Err(e) => return Err((e, reply)),
                },
            }
        };
        reply.opened_passthrough(FileHandle(HANDLE), flags | FopenFlags::FOPEN_NOFLUSH, &id);
        Ok(())
    }

    /// Releases a handle. Must run before the file system's release, so the backing file is closed
    /// by then.
    pub(super) fn release(&self, ino: Ino) {
        let mut open = self.lock();
        if let Entry::Occupied(mut known) = open.entry(ino) {
            known.get_mut().1 -= 1;
            if known.get().1 == 0
                && let (Backing::Inherited(number), _) = known.remove()
                && let Some(connection) = self.connection.get()
                && let Err(e) = sys::close_backing(connection.as_fd(), number)
            {
                tracing::warn!(ino, error = %e, "cannot close an inherited backing file");
            }
        }
    }

    /// Returns (inode, backing id, handle count) for the next process. The ids outlive the current
    /// process and stay usable if the handover is aborted. No open or release may run concurrently.
    pub(super) fn hand_over(&self, connection: OwnedFd) -> Vec<(Ino, u32, u32)> {
        let _it_may_be_known = self.connection.set(connection);
        let mut open = self.lock();
        let all = std::mem::take(&mut *open).into_iter();
        let all = all.filter_map(|(ino, (backing, handles))| {
            let number = match backing {
                Backing::Own(id) => Arc::try_unwrap(id).ok()?.into_raw(),
                Backing::Inherited(number) => number,
            };
            Some((ino, number, handles))
        });
        let all: Vec<_> = all.collect();
        open.extend(inherited(&all));
        all
    }

    /// Adopts the backing files of the previous process.
    pub(super) fn take_over(&self, connection: OwnedFd, all: &[(Ino, u32, u32)]) {
        let _it_is_set_once = self.connection.set(connection);
        self.lock().extend(inherited(all));
    }
}

fn inherited(all: &[(Ino, u32, u32)]) -> impl Iterator<Item = (Ino, (Backing, u32))> {
    let each =
        |(ino, number, handles): &(Ino, u32, u32)| (*ino, (Backing::Inherited(*number), *handles));
    all.iter().map(each)
}
