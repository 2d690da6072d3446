//! Registry of the backing files given to the kernel for FUSE passthrough.
//!
//! Invariant: an inode's handles share a single backing file until the last release, because the
//! kernel rejects a second backing file. Backing ids outlive the process that registered the file.
//! Threads: the FUSE workers.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use cellfs_base::sync::lock;
use cellfs_base::sys;
use cellfs_volume::inodes::inode::InodeNumber;
use fuser::{BackingId, FileAttr, FopenFlags, ReplyCreate, ReplyOpen};
use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};

use super::FOREVER;
use super::handle::NewHandle;
use super::reply::GENERATION;

/// The kind of handle that marks a passthrough open.
pub(super) const PASSTHROUGH_HANDLE: u64 = 2;

/// An inode, its backing id and its handle count, as the next process receives them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct InheritedBacking {
    ino: InodeNumber,
    number: u32,
    handles: u32,
}

/// A backing file registered with the kernel.
#[derive(Debug)]
enum BackingFile {
    /// Owned by the current process and closed on drop.
    Own(Arc<BackingId>),
    /// A raw backing id inherited from the previous process.
    Inherited(u32),
}

/// A mount's backing files and handle counts, by inode.
#[derive(Debug, Default)]
pub(super) struct BackingRegistry {
    supported: AtomicBool,
    open: Mutex<HashMap<InodeNumber, (BackingFile, u32)>>,
    /// The FUSE connection, set in a restart in place. Needed to close inherited backing ids.
    connection: OnceLock<OwnedFd>,
}

impl BackingRegistry {
    /// Records whether the kernel supports passthrough.
    pub(super) fn set_supported(&self, supported: bool) {
        self.supported.store(supported, Ordering::Release);
    }

    /// Finds out whether the kernel takes backing files from `dir`. Must run before the first open.
    ///
    /// The kernel offers passthrough to every mount. It then refuses the files of an ordinary user, of root in a user
    /// namespace, and of a stacked file system.
    pub(super) fn probe(&self, connection: BorrowedFd<'_>, dir: &Path) {
        if !self.supported.load(Ordering::Acquire) {
            return;
        }
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let registered = match rustix::fs::open(dir, flags, Mode::RUSR | Mode::WUSR) {
            Ok(file) => BackingId::create_raw(connection, file),
            // Without a file, as on a full disk, root's first open finds the answer.
            Err(_) if rustix::process::geteuid().is_root() => return,
            Err(error) => Err(error.into()),
        };
        if let Err(error) = registered.and_then(|number| sys::close_backing(connection, number)) {
            self.give_up(&error);
        }
    }

    fn give_up(&self, error: &io::Error) {
        tracing::info!(%error, "FUSE passthrough is unavailable; serving all I/O through the daemon");
        self.set_supported(false);
    }

    /// Whether to try passthrough for an inode. An inode that uses it already has no other choice.
    pub(super) fn is_supported(&self, ino: InodeNumber) -> bool {
        self.supported.load(Ordering::Acquire) || self.is_used_by(ino)
    }

    /// Whether an inode has passthrough handles.
    pub(super) fn is_used_by(&self, ino: InodeNumber) -> bool {
        self.lock().contains_key(&ino)
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<InodeNumber, (BackingFile, u32)>> {
        lock(&self.open)
    }

    /// Replies to an open with passthrough. If registering the backing file fails, gives up
    /// passthrough and returns the unused reply.
    pub(super) fn reply_passthrough(
        &self,
        ino: InodeNumber,
        file: &File,
        handle: NewHandle,
        flags: FopenFlags,
        reply: ReplyOpen,
    ) -> Result<(), ReplyOpen> {
        let mut open = self.lock();
        let (backing, handles) = match open.entry(ino) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => match self.check_registration(reply.open_backing(file)) {
                Some(id) => new.insert((BackingFile::Own(id), 0)),
                None => return Err(reply),
            },
        };
        let id = match backing {
            BackingFile::Own(id) => id.clone(),
            BackingFile::Inherited(number) => Arc::new(sys::known_backing(&reply, *number)),
        };
        *backing = BackingFile::Own(id.clone());
        *handles += 1;
        drop(open);
        let (handle, flags) = handle.with(PASSTHROUGH_HANDLE, flags);
        reply.opened_passthrough(handle, flags, &id);
        Ok(())
    }

    /// Returns the id of a new backing file, or gives up passthrough if the kernel has refused it.
    fn check_registration(&self, id: io::Result<BackingId>) -> Option<Arc<BackingId>> {
        id.inspect_err(|error| self.give_up(error))
            .ok()
            .map(Arc::new)
    }

    /// Like [`Self::reply_passthrough`], for the first handle of a new inode.
    pub(super) fn reply_created(
        &self,
        attr: &FileAttr,
        handle: NewHandle,
        file: &File,
        flags: FopenFlags,
        reply: ReplyCreate,
    ) -> Result<(), ReplyCreate> {
        let Some(id) = self.check_registration(reply.open_backing(file)) else {
            return Err(reply);
        };
        let backing = BackingFile::Own(id.clone());
        self.lock().insert(attr.ino.0, (backing, 1));
        let (handle, flags) = handle.with(PASSTHROUGH_HANDLE, flags);
        reply.created_passthrough(&FOREVER, attr, GENERATION, handle, flags, &id);
        Ok(())
    }

    /// Releases a handle. Must run before the file system's release, so the backing file is closed
    /// by then.
    pub(super) fn release(&self, ino: InodeNumber) {
        let mut open = self.lock();
        if let Entry::Occupied(mut known) = open.entry(ino) {
            known.get_mut().1 -= 1;
            if known.get().1 == 0
                && let (BackingFile::Inherited(number), _) = known.remove()
                && let Some(connection) = self.connection.get()
                && let Err(e) = sys::close_backing(connection.as_fd(), number)
            {
                tracing::warn!(ino, error = %e, "cannot close an inherited backing file");
            }
        }
    }

    /// Returns the backing files for the next process. The ids outlive the current process and stay
    /// usable if the restart is aborted. No open or release may run concurrently.
    pub(super) fn prepare_restart(&self, connection: OwnedFd) -> Vec<InheritedBacking> {
        let _it_may_be_known = self.connection.set(connection);
        let mut open = self.lock();
        let all = std::mem::take(&mut *open).into_iter();
        let all = all.filter_map(|(ino, (backing, handles))| {
            let number = match backing {
                BackingFile::Own(id) => Arc::try_unwrap(id).ok()?.into_raw(),
                BackingFile::Inherited(number) => number,
            };
            Some(InheritedBacking {
                ino,
                number,
                handles,
            })
        });
        let all: Vec<_> = all.collect();
        open.extend(all.iter().map(inherited));
        all
    }

    /// Adopts the backing files of the previous process.
    pub(super) fn take_over(&self, connection: OwnedFd, all: &[InheritedBacking]) {
        let _it_is_set_once = self.connection.set(connection);
        self.lock().extend(all.iter().map(inherited));
    }
}

fn inherited(backing: &InheritedBacking) -> (InodeNumber, (BackingFile, u32)) {
    let file = BackingFile::Inherited(backing.number);
    (backing.ino, (file, backing.handles))
}
