//! Files that the kernel reads and writes by itself (FUSE passthrough): which it was handed.
//!
//! Invariant: all handles of an inode name one backing, which stays until the last is released:
//! the kernel refuses a second one. It knows them by numbers, which outlive the process that gave it the
//! file. Threads: the kernel adapter's.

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

/// Handles of files that the kernel has. The number tells nothing.
pub(super) const HANDLE: u64 = 2;

/// A file that the kernel has.
#[derive(Debug)]
enum Backing {
    /// Closed when it is dropped.
    Own(Arc<BackingId>),
    /// From the process before this one, by the kernel's number.
    Inherited(u32),
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Backings {
    works: AtomicBool,
    open: Mutex<HashMap<Ino, (Backing, u32)>>,
    /// The kernel's connection, if it was taken over.
    connection: OnceLock<OwnedFd>,
}

impl Backings {
    /// The kernel offers it, or it turned out that it does not.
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

    /// Answers that the kernel has the file itself. Gives the question back if it cannot.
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

    /// A handle is gone, before the file system hears of it: nobody else has the file then.
    pub(super) fn release(&self, ino: Ino) {
        let mut open = self.lock();
        if let Entry::Occupied(mut known) = open.entry(ino) {
            known.get_mut().1 -= 1;
            if known.get().1 == 0
                && let (Backing::Inherited(number), _) = known.remove()
                && let Some(connection) = self.connection.get()
                && let Err(e) = sys::close_backing(connection.as_fd(), number)
            {
                tracing::warn!(ino, error = %e, "the kernel keeps a file");
            }
        }
    }

    /// What the kernel has, for the process after this one: inodes, its numbers, and handles. They
    /// outlive this process, which can go on with them. While nobody opens or closes files.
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

    /// Goes on with what the process before this one left.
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
