//! Answers the requests of the event helper without changing the volume.
//!
//! To repeat a removal the helper must still find the name, and to repeat a creation it must not.
//! The script lists the names that look different to the helper during one call.
//!
//! Invariant: the kernel may cache no answer about a scripted name, so other programs always get
//! the real entry. Threads: those that answer requests; no lock is taken under the script's.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use cellfs_base::name::EntryName;
use cellfs_base::sync::lock;
use cellfs_model::record::model::FileKind;
use cellfs_volume::fs::{InodeStat, VolumeFs};
use cellfs_volume::inodes::inode::InodeNumber;
use fuser::{Errno, FopenFlags, ReplyAttr, ReplyEntry, Request};

use super::FOREVER;
use super::reply::{GENERATION, attr, fail};

/// The handle of a file that the helper opens. The release does not name the process.
pub(super) const HELPER_HANDLE: u64 = 1 << 31;
/// The helper's open neither drops cached pages nor keeps other programs from passthrough.
pub(super) const OPEN_FLAGS: FopenFlags =
    FopenFlags::FOPEN_KEEP_CACHE.union(FopenFlags::FOPEN_DIRECT_IO);

/// A name in a directory.
pub(super) type NameKey = (InodeNumber, EntryName);

/// What the helper finds at a name.
#[derive(Debug, Clone, Copy)]
pub(super) enum ScriptedEntry {
    Absent,
    /// An inode of the table that has lost the name; its watchers get the event.
    Former(InodeNumber),
    /// An inode that exists only for this call.
    Placeholder(FileKind),
}

/// The helper's process id, and the names that are scripted for its current call.
#[derive(Debug, Default)]
pub(super) struct ReplayScript {
    helper: AtomicU32,
    entries: Mutex<Vec<(NameKey, ScriptedEntry)>>,
}

impl ReplayScript {
    /// Sets the helper's process id; 0 means that no helper runs.
    pub(super) fn set_helper(&self, pid: u32) {
        self.helper.store(pid, Ordering::SeqCst);
    }

    pub(super) fn set_entries(&self, entries: Vec<(NameKey, ScriptedEntry)>) {
        *lock(&self.entries) = entries;
    }

    /// Returns whether a request comes from the helper, and so must change nothing.
    pub(super) fn is_helper(&self, request: &Request) -> bool {
        request.pid() != 0 && request.pid() == self.helper.load(Ordering::SeqCst)
    }

    fn entry(&self, dir: InodeNumber, name: &OsStr) -> Option<ScriptedEntry> {
        let entries = lock(&self.entries);
        let is_match = |(d, n): &NameKey| *d == dir && n.as_bytes() == name.as_bytes();
        let found = entries.iter().find(|(key, _)| is_match(key));
        found.map(|(_, entry)| *entry)
    }

    /// Returns how long the kernel may cache a name from a listing.
    pub(super) fn entry_ttl(&self, dir: InodeNumber, name: &OsStr) -> Duration {
        match self.entry(dir, name) {
            Some(_) => Duration::ZERO,
            None => FOREVER,
        }
    }

    /// Answers the lookup of a scripted name. Hands the reply back for any other name.
    pub(super) fn lookup(
        &self,
        fs: &VolumeFs,
        request: &Request,
        dir: InodeNumber,
        name: &OsStr,
        reply: ReplyEntry,
    ) -> Option<ReplyEntry> {
        let Some(entry) = self.entry(dir, name) else {
            return Some(reply);
        };
        let found = match entry {
            _ if !self.is_helper(request) => fs.lookup(dir, name.as_bytes()),
            ScriptedEntry::Absent => Ok(None),
            ScriptedEntry::Former(ino) => fs.lookup_inode(ino).map(Some),
            ScriptedEntry::Placeholder(kind) => {
                reply_placeholder(fs, kind, reply);
                return None;
            }
        };
        match found {
            Ok(Some(stat)) => reply.entry(&Duration::ZERO, &attr(&stat), GENERATION),
            Ok(None) => reply.error(Errno::ENOENT),
            Err(error) => reply.error(fail("lookup", dir, &error)),
        }
        None
    }
}

/// Answers with an inode that the kernel drops at the next use of the name.
pub(super) fn reply_placeholder(fs: &VolumeFs, kind: FileKind, reply: ReplyEntry) {
    let attr = attr(&fs.placeholder(kind));
    reply.entry_with_ttls(&FOREVER, &Duration::ZERO, &attr, GENERATION);
}

/// Answers the helper's `mkdir`. A process may already work in the real directory, whose kernel
/// entry this answer attaches again.
pub(super) fn reply_directory(fs: &VolumeFs, dir: InodeNumber, name: &OsStr, reply: ReplyEntry) {
    match fs.lookup(dir, name.as_bytes()) {
        Ok(Some(stat)) if stat.kind == FileKind::Dir => {
            return reply.entry(&Duration::ZERO, &attr(&stat), GENERATION);
        }
        Ok(Some(other)) => fs.forget(other.ino, 1),
        Ok(None) | Err(_) => {}
    }
    reply_placeholder(fs, FileKind::Dir, reply);
}

/// Answers the helper's `setattr` with the attributes as they are.
pub(super) fn reply_unchanged(fs: &VolumeFs, ino: InodeNumber, reply: ReplyAttr) {
    let stat = fs.getattr(ino).unwrap_or_else(|_| InodeStat {
        ino,
        ..fs.placeholder(FileKind::File)
    });
    reply.attr(&Duration::ZERO, &attr(&stat));
}
