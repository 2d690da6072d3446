//! Stands in for the kernel: turns the calls of a program into requests to a volume.

use std::collections::BTreeMap;

use cellfs_model::record::model::FileKind;
use testkit::one_writer::{
    CallAnswer, FolderCall, FolderObservation, HANDLES, ObservedStat, OpenKind, written_bytes,
};

use crate::error::VolumeError;
use crate::fs::tests::split;
use crate::fs::{InodeStat, OpenAccess, RawFolderName, RenameMode, SetAttr, VolumeFs, errno};
use crate::inodes::inode::{InodeNumber, ROOT_INO};

const NANOSECONDS: i64 = 1_000_000_000;

fn to_errno(error: VolumeError) -> i32 {
    errno(&error)
}

fn is_below(path: &str, dir: &str) -> bool {
    path.strip_prefix(dir)
        .is_some_and(|rest| rest.starts_with('/'))
}

pub(super) struct SimulatedKernel {
    pub(super) folder: VolumeFs,
    pub(super) handles: [Option<InodeNumber>; HANDLES],
    /// The references that the kernel holds to each inode.
    lookups: BTreeMap<InodeNumber, u64>,
}

impl SimulatedKernel {
    pub(super) fn new(folder: VolumeFs) -> Self {
        Self {
            folder,
            handles: Default::default(),
            lookups: BTreeMap::new(),
        }
    }

    /// Forgets every inode that is not open, as under memory pressure.
    pub(super) fn drop_caches(&mut self) {
        // The kernel keeps the directories above an open file. Only local ones depend on that.
        let has_open_file = self.handles.iter().any(Option::is_some);
        let is_unused = |ino: &InodeNumber, _: &mut u64| {
            let is_dir = || {
                self.folder
                    .getattr(*ino)
                    .is_ok_and(|stat| stat.kind == FileKind::Dir)
            };
            let is_kept_dir = has_open_file && self.folder.is_local(*ino) && is_dir();
            !is_kept_dir && !self.handles.contains(&Some(*ino))
        };
        for (ino, count) in self.lookups.extract_if(.., is_unused) {
            self.folder.forget(ino, count);
        }
    }

    fn hold(&mut self, stat: InodeStat) -> InodeStat {
        *self.lookups.entry(stat.ino).or_default() += 1;
        stat
    }

    fn lookup(&mut self, at: RawFolderName<'_>) -> Result<Option<InodeStat>, i32> {
        let found = self.folder.lookup(at.dir, at.name).map_err(to_errno)?;
        Ok(found.map(|stat| self.hold(stat)))
    }

    fn walk<'a>(&mut self, path: &'a str) -> Result<RawFolderName<'a>, i32> {
        let (parents, name) = split(path);
        let mut dir = ROOT_INO;
        for parent in parents.split_terminator('/') {
            let found = self.lookup(RawFolderName::new(dir, parent.as_bytes()))?;
            dir = match found.map(|stat| (stat.kind, stat.ino)) {
                Some((FileKind::Dir, ino)) => ino,
                Some((FileKind::Symlink, _)) | None => return Err(libc::ENOENT),
                Some(_) => return Err(libc::ENOTDIR),
            };
        }
        Ok(RawFolderName::new(dir, name.as_bytes()))
    }

    fn walk_to_free_name<'a>(&mut self, path: &'a str) -> Result<RawFolderName<'a>, i32> {
        let at = self.walk(path)?;
        self.lookup(at)?.map_or(Ok(at), |_| Err(libc::EEXIST))
    }

    pub(super) fn close(&mut self, handle: usize) {
        if let Some(ino) = self.handles[handle].take() {
            self.folder.release_handle(ino, 0, true);
        }
    }

    pub(super) fn call(&mut self, call: &FolderCall) -> CallAnswer {
        let mut set = SetAttr::default();
        let (handle, set) = match *call {
            FolderCall::Open(handle, path, kind, mode) => {
                return self.open(handle, path, kind, mode);
            }
            FolderCall::Write(handle, offset, seed, len) => {
                return self.write(handle, offset, &written_bytes(seed, len));
            }
            FolderCall::Sync(handle) => {
                let synced = self.handles[handle].map(|ino| self.folder.fsync(ino));
                return synced.unwrap_or(Ok(())).map_err(to_errno);
            }
            FolderCall::Close(handle) => {
                self.close(handle);
                return Ok(());
            }
            FolderCall::Truncate(handle, len) => {
                set.size = Some(len);
                (handle, set)
            }
            FolderCall::SetMode(handle, mode) => {
                set.mode = Some(mode);
                (handle, set)
            }
            FolderCall::SetTime(handle, seconds) => {
                set.mtime = Some(seconds * NANOSECONDS);
                (handle, set)
            }
            _ => return self.change_name(call),
        };
        let changed = self.handles[handle].map(|ino| self.folder.setattr(ino, set).map(drop));
        changed.unwrap_or(Ok(())).map_err(to_errno)
    }

    fn open(&mut self, handle: usize, path: &str, kind: OpenKind, mode: u32) -> CallAnswer {
        self.close(handle);
        let at = self.walk(path)?;
        let Some(stat) = self.lookup(at)? else {
            let created = self
                .folder
                .create(at.dir, at.name, mode, self.folder.owner)
                .map_err(to_errno)?;
            self.handles[handle] = Some(self.hold(created).ino);
            return Ok(());
        };
        match stat.kind {
            _ if kind == OpenKind::Exclusive => return Err(libc::EEXIST),
            FileKind::Dir => return Err(libc::EISDIR),
            FileKind::Symlink => return Err(libc::ELOOP),
            _ => {}
        }

        let access = OpenAccess {
            write: true,
            ..OpenAccess::default()
        };
        self.folder
            .open_with_access(stat.ino, access)
            .map_err(to_errno)?;
        self.handles[handle] = Some(stat.ino);
        if kind == OpenKind::Truncate {
            return self.call(&FolderCall::Truncate(handle, 0));
        }
        Ok(())
    }

    fn write(&self, handle: usize, offset: Option<u64>, bytes: &[u8]) -> CallAnswer {
        let Some(ino) = self.handles[handle] else {
            return Ok(());
        };
        let size = self.folder.getattr(ino).map_err(to_errno)?.size;
        let written = self.folder.write(ino, offset.unwrap_or(size), bytes);
        assert_eq!(written.map_err(to_errno)? as usize, bytes.len());
        Ok(())
    }

    fn change_name(&mut self, call: &FolderCall) -> CallAnswer {
        let created = match *call {
            FolderCall::Rename(from, to) => return self.rename(from, to),
            FolderCall::Unlink(path) | FolderCall::RemoveDir(path) => {
                let at = self.walk(path)?;
                let is_dir = self.lookup(at)?.ok_or(libc::ENOENT)?.kind == FileKind::Dir;
                let removed = match (call, is_dir) {
                    (FolderCall::Unlink(_), false) => self.folder.unlink(at.dir, at.name),
                    (FolderCall::Unlink(_), true) => return Err(libc::EISDIR),
                    (_, false) => return Err(libc::ENOTDIR),
                    (_, true) => self.folder.rmdir(at.dir, at.name),
                };
                return removed.map_err(to_errno);
            }
            FolderCall::Link(from, to) => {
                let from = self.walk(from)?;
                let file = self.lookup(from)?.ok_or(libc::ENOENT)?;
                let to = self.walk_to_free_name(to)?;
                if file.kind == FileKind::Dir {
                    return Err(libc::EPERM);
                }
                self.folder.link(file.ino, to.dir, to.name)
            }
            FolderCall::Symlink(path) => {
                let at = self.walk_to_free_name(path)?;
                self.folder
                    .symlink(at.dir, at.name, b"nowhere", self.folder.owner)
            }
            FolderCall::MakeDir(path) => {
                let at = self.walk_to_free_name(path)?;
                self.folder.mkdir(at.dir, at.name, 0o700, self.folder.owner)
            }
            _ => unreachable!("{call:?} names no path"),
        };
        self.hold(created.map_err(to_errno)?);
        Ok(())
    }

    fn rename(&mut self, old: &str, new: &str) -> CallAnswer {
        let from = self.walk(old)?;
        let to = self.walk(new)?;
        let moved = self.lookup(from)?.ok_or(libc::ENOENT)?;
        if is_below(new, old) {
            return Err(libc::EINVAL);
        }
        if is_below(old, new) {
            return Err(libc::ENOTEMPTY);
        }
        if let Some(target) = self.lookup(to)? {
            match (moved.kind == FileKind::Dir, target.kind == FileKind::Dir) {
                _ if target.ino == moved.ino => return Ok(()),
                (true, false) => return Err(libc::ENOTDIR),
                (false, true) => return Err(libc::EISDIR),
                _ => {}
            }
        }
        self.folder
            .rename(from, to, RenameMode::Replace)
            .map_err(to_errno)
    }

    /// Reads every open file, and every entry for which `is_wanted` holds.
    pub(super) fn observe(
        &mut self,
        is_wanted: &dyn Fn(&VolumeFs, InodeNumber) -> bool,
    ) -> Result<FolderObservation, String> {
        let mut seen = FolderObservation::default();
        self.observe_below(ROOT_INO, "", is_wanted, &mut seen)?;
        for (number, ino) in self.handles.iter().enumerate() {
            if let Some(ino) = ino {
                let name = format!("#{number}");
                let stat = self
                    .folder
                    .getattr(*ino)
                    .map_err(|error| format!("{name}: {error}"))?;
                self.observe_inode(name, stat, &mut seen)?;
            }
        }
        Ok(seen)
    }

    fn observe_below(
        &mut self,
        dir: InodeNumber,
        prefix: &str,
        is_wanted: &dyn Fn(&VolumeFs, InodeNumber) -> bool,
        seen: &mut FolderObservation,
    ) -> Result<(), String> {
        let entries = self
            .folder
            .list(dir)
            .map_err(|error| format!("{prefix}: {error}"))?;
        let mut names = Vec::from_iter(entries.iter().map(|entry| entry.name.to_string()));
        names.sort();
        for name in names {
            let path = format!("{prefix}{name}");
            let Ok(Some(stat)) = self.lookup(RawFolderName::new(dir, name.as_bytes())) else {
                return Err(format!("{path} is listed, but cannot be looked up"));
            };
            if is_wanted(&self.folder, stat.ino) {
                self.observe_inode(path.clone(), stat, seen)?;
                if stat.kind == FileKind::Dir {
                    self.observe_below(stat.ino, &format!("{path}/"), is_wanted, seen)?;
                }
            }
        }
        Ok(())
    }

    fn observe_inode(
        &self,
        name: String,
        stat: InodeStat,
        seen: &mut FolderObservation,
    ) -> Result<(), String> {
        let (kind, content) = match stat.kind {
            FileKind::Dir => (libc::S_IFDIR, Ok(Vec::new())),
            FileKind::Symlink => (libc::S_IFLNK, self.folder.readlink(stat.ino)),
            _ => {
                let len = u32::try_from(stat.size).unwrap();
                (
                    libc::S_IFREG,
                    self.folder.read_handle(stat.ino, 0, 0, len + 1),
                )
            }
        };
        let content = content.map_err(|error| format!("{name}: {error}"))?;
        if stat.kind == FileKind::File && content.len() as u64 != stat.size {
            return Err(format!(
                "{name} has the size {}, but {} bytes",
                stat.size,
                content.len()
            ));
        }
        let stat = ObservedStat {
            ino: stat.ino,
            mode: kind | stat.attr.mode,
            links: stat.nlink.into(),
            time: stat.attr.mtime / NANOSECONDS,
        };
        seen.add(name, stat, &content);
        Ok(())
    }
}
