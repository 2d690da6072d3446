//! Reads the directory that a folder covers.
//!
//! Invariant: every call takes a directory's descriptor and one name, and follows no symbolic link. A path would lead
//! into the folder. Threads: any that may block.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd, RawFd};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};

use cellfs_base::directory_trail::open_directory;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_storage::chunk::cut;
use rustix::fs::{
    AtFlags, Dir, FileType, Mode, OFlags, SeekFrom, Statx, StatxAttributes, StatxFlags, makedev,
    openat, readlinkat, seek, statx,
};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::ledger::{AdoptedFacts, AdoptionFact};

pub use cellfs_programs::git::adopted::{IndexedFiles, is_operation_entry, is_state_entry};
pub use cellfs_programs::saves::names::ADOPTION_PREFIX;
pub use cellfs_programs::sqlite::{SHARED_MEMORY, database_name, sidecar_names};

/// Deeper directories are not entered, because each level takes descriptors and stack.
pub const DEPTH_MAX: usize = 512;
/// The note that a directory shows in place of its originals while no folder is mounted. It is no original.
pub const UNMOUNTED_NOTE: &str = "CELLFS-IS-NOT-MOUNTED.txt";
/// The name of the git directory in a working tree.
pub const GIT_DIRECTORY: &[u8] = b".git";
const BUFFER_BYTES: u64 = 1 << 20;

/// A hash of the type and the content of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryDigest(pub(super) [u8; 32]);

impl EntryDigest {
    fn new(kind: FileType, content: &[u8]) -> Self {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&kind.as_raw_mode().to_le_bytes());
        Self(*hasher.update(content).finalize().as_bytes())
    }

    pub(super) fn of_file(sha256: &[u8]) -> Self {
        Self::new(FileType::RegularFile, sha256)
    }

    pub(super) fn of_link(target: &[u8]) -> Self {
        Self::new(FileType::Symlink, target)
    }

    pub(super) fn of_special(kind: FileType, device: u64) -> Self {
        Self::new(kind, &device.to_le_bytes())
    }

    /// Reads the entry `name` of `dir`, whose status is `stat`.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn read(dir: impl AsFd, name: &EntryName, stat: &OriginalStat) -> io::Result<Self> {
        Ok(match stat.kind() {
            FileType::RegularFile => Self::of_file(&cut::sha256(&open_file(dir, name)?)?.0),
            FileType::Symlink => {
                Self::of_link(readlinkat(dir, name.as_bytes(), Vec::new())?.as_bytes())
            }
            kind => Self::of_special(kind, stat.device_number()),
        })
    }
}

/// The status of an entry.
#[derive(Clone, Copy, Debug)]
pub struct OriginalStat(pub Statx);

impl OriginalStat {
    /// Reads the status of the entry `name` of `dir`, or of `dir` itself for the empty name.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn read(dir: impl AsFd, name: &[u8]) -> io::Result<Self> {
        let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::EMPTY_PATH;
        Ok(Self(statx(dir, name, flags, StatxFlags::BASIC_STATS)?))
    }

    /// Returns the type.
    #[must_use]
    pub fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.0.stx_mode.into())
    }

    /// Returns the permission bits.
    #[must_use]
    pub fn mode(&self) -> u32 {
        u32::from(self.0.stx_mode) & 0o7777
    }

    /// Returns about the size of a file without its holes.
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        self.0.stx_size.min(self.0.stx_blocks.saturating_mul(512))
    }

    /// Returns the modification time in milliseconds since 1970.
    pub(super) fn modified_ms(&self) -> i64 {
        let time = self.0.stx_mtime;
        let ms = time.tv_sec.saturating_mul(1000);
        ms.saturating_add((time.tv_nsec / 1_000_000).into())
    }

    /// Returns the number of the device that a special file stands for.
    #[must_use]
    pub fn device_number(&self) -> u64 {
        makedev(self.0.stx_rdev_major, self.0.stx_rdev_minor)
    }

    /// Returns the device and the inode number, which all names of a file share.
    #[must_use]
    pub fn identity(&self) -> (u64, u64) {
        let device = makedev(self.0.stx_dev_major, self.0.stx_dev_minor);
        (device, self.0.stx_ino)
    }

    /// Returns whether another file system is mounted on the entry.
    #[must_use]
    pub fn is_mount_point(&self) -> bool {
        self.0.stx_attributes.contains(StatxAttributes::MOUNT_ROOT)
    }

    /// Returns bytes that every change of the entry alters.
    #[must_use]
    pub fn change_marker(&self) -> Vec<u8> {
        let mut marker = [self.0.stx_ino, self.0.stx_size]
            .map(u64::to_le_bytes)
            .concat();
        for time in [self.0.stx_mtime, self.0.stx_ctime] {
            marker.extend(time.tv_sec.to_le_bytes());
            marker.extend(time.tv_nsec.to_le_bytes());
        }
        marker
    }
}

/// Returns the name of the file beside it to which the `.cellfsignore` of a directory links, if it is such a link.
#[must_use]
pub fn find_linked_rules(dir: &OwnedFd) -> Option<EntryName> {
    let target = readlinkat(dir, ".cellfsignore", Vec::new()).ok()?;
    cellfs_volume::linked_name(target.as_bytes())
}

/// Opens the directory at `path` below `top`.
pub fn open_below(top: &OwnedFd, path: &VolumePath) -> io::Result<OwnedFd> {
    let mut dir = top.try_clone()?;
    for name in path.names() {
        dir = open_directory(&dir, name.as_bytes())?;
    }
    Ok(dir)
}

/// Opens the directory that holds `path` below `top`, and returns it with the last name of the path.
pub fn open_parent(top: &OwnedFd, path: &VolumePath) -> io::Result<(OwnedFd, EntryName)> {
    let (dir, name) = path.split_last().ok_or(io::ErrorKind::NotFound)?;
    Ok((open_below(top, &dir)?, name))
}

/// Returns whether a directory has the entries that every git directory has.
#[must_use]
pub fn is_git_directory(dir: &OwnedFd) -> bool {
    let has = |name: &&[u8]| OriginalStat::read(dir, name).is_ok();
    [&b"HEAD"[..], b"objects", b"refs"].iter().all(has)
}

/// Opens the file `name` of `dir` for reading. A pipe that has replaced the file does not block.
///
/// # Errors
/// Fails on an I/O error.
pub fn open_file(dir: impl AsFd, name: &EntryName) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    Ok(openat(dir, name.as_bytes(), flags, Mode::empty())?.into())
}

/// Copies the first `len` bytes, and leaves the holes out. Adds the bytes to `copied`.
///
/// # Errors
/// Fails on an I/O error.
pub fn copy_ranges(from: &File, to: &File, len: u64, copied: &AtomicU64) -> io::Result<()> {
    let clamp = |bytes: u64| usize::try_from(bytes.min(BUFFER_BYTES)).unwrap_or_default();
    let mut buffer = vec![0; clamp(len)];
    let mut at = 0;
    while at < len {
        let data = match seek(from, SeekFrom::Data(at)) {
            Ok(start) => start..seek(from, SeekFrom::Hole(start))?.min(len),
            Err(Errno::NXIO) => len..len,
            Err(_) => at..len,
        };
        if data.is_empty() {
            return to.set_len(len);
        }
        at = data.start;
        while at < data.end {
            let piece = &mut buffer[..clamp(data.end - at)];
            from.read_exact_at(piece, at)?;
            to.write_all_at(piece, at)?;
            at += piece.len() as u64;
            copied.fetch_add(piece.len() as u64, Ordering::Relaxed);
        }
    }
    Ok(())
}

/// Returns the sorted names of the directory at `path`, without the `lost+found` of a disk and the [`UNMOUNTED_NOTE`].
///
/// # Errors
/// Fails on an I/O error.
pub fn list_names(dir: impl AsFd, path: &VolumePath) -> io::Result<Vec<EntryName>> {
    let mut names = Vec::new();
    for entry in Dir::new(open_directory(dir, b".")?)? {
        match entry?.file_name().to_bytes() {
            b"." | b".." => {}
            b"lost+found" if path.is_root() => {}
            name if name == UNMOUNTED_NOTE.as_bytes() => {}
            name => names.push(EntryName::new(name).map_err(io::Error::other)?),
        }
    }
    names.sort_unstable();
    Ok(names)
}

/// Visits all entries but the directories below `dir`, which is at `path`. An entry that cannot be read has no status.
pub(super) fn visit_files(
    dir: &OwnedFd,
    path: &VolumePath,
    visit: &mut dyn FnMut(VolumePath, Option<&OriginalStat>),
) {
    let names = list_names(dir, path).ok();
    let Some(names) = names.filter(|_| path.names().len() <= DEPTH_MAX) else {
        return visit(path.clone(), None);
    };
    for name in names {
        let path = path.join(&name);
        match OriginalStat::read(dir, name.as_bytes()) {
            Ok(stat) if stat.kind() != FileType::Directory => visit(path, Some(&stat)),
            Ok(stat) if !stat.is_mount_point() => match open_directory(dir, name.as_bytes()) {
                Ok(below) => visit_files(&below, &path, visit),
                Err(_) => visit(path, None),
            },
            _ => visit(path, None),
        }
    }
}

/// What a folder hides.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HiddenFiles {
    /// The covered directory is empty.
    Nothing,
    /// Every entry was taken in, and has not changed since.
    Adopted,
    /// This entry, at least, was not taken in as it is now.
    New(VolumePath),
    /// There are entries, and the comparison with the ledger has not ended or has failed.
    Unknown,
}

/// Returns the first entry below `dir` that the ledger does not know, or that cannot be read.
pub fn find_unadopted(dir: &OwnedFd, facts: &AdoptedFacts) -> Option<VolumePath> {
    find_below(dir, VolumePath::ROOT, 0, facts)
}

fn find_below(
    dir: &OwnedFd,
    path: &VolumePath,
    depth: usize,
    facts: &AdoptedFacts,
) -> Option<VolumePath> {
    let Some(names) = list_names(dir, path).ok().filter(|_| depth <= DEPTH_MAX) else {
        return Some(path.clone());
    };
    names.iter().find_map(|name| {
        let path = path.join(name);
        let Ok(stat) = OriginalStat::read(dir, name.as_bytes()) else {
            return Some(path);
        };
        if stat.kind() != FileType::Directory {
            let is_known = facts.has_file(&path, &stat, || EntryDigest::read(dir, name, &stat));
            return (!is_known.unwrap_or(false)).then_some(path);
        }
        if stat.is_mount_point() || !facts.has(&path, AdoptionFact::Directory) {
            return Some(path);
        }
        match open_directory(dir, name.as_bytes()) {
            Ok(below) => find_below(&below, &path, depth + 1, facts),
            Err(_) => Some(path),
        }
    })
}

/// Opens the directory of originals that the process `pid` has open as `descriptor`.
pub(super) fn open_callers_directory(pid: u32, descriptor: RawFd) -> io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    Ok(rustix::fs::open(
        format!("/proc/{pid}/fd/{descriptor}"),
        flags,
        Mode::empty(),
    )?)
}
