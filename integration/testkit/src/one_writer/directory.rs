//! Makes the calls of a run through the kernel, in a plain directory or in a mounted folder.

use std::fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use super::{
    CallAnswer, FolderCall, FolderObservation, HANDLES, ObservedStat, OpenKind, written_bytes,
};

const EIO: i32 = 5;
const ELOOP: i32 = 40;

/// A directory, and the files that the program has open in it.
#[derive(Debug)]
pub struct OrdinaryDirectory {
    top: PathBuf,
    handles: [Option<File>; HANDLES],
}

impl OrdinaryDirectory {
    /// Begins a run in the directory `top`.
    #[must_use]
    pub fn new(top: &Path) -> Self {
        Self {
            top: top.to_owned(),
            handles: Default::default(),
        }
    }

    /// Closes every handle, as the end of the program does.
    pub fn close_all(&mut self) {
        self.handles = Default::default();
    }

    /// Makes a call.
    ///
    /// # Errors
    /// Returns the errno of the call.
    pub fn call(&mut self, call: &FolderCall) -> CallAnswer {
        self.try_call(call)
            .map_err(|error| error.raw_os_error().unwrap_or(EIO))
    }

    fn try_call(&mut self, call: &FolderCall) -> io::Result<()> {
        let top = &self.top;
        match *call {
            FolderCall::Open(handle, path, kind, mode) => {
                self.handles[handle] = None;
                // As with `O_NOFOLLOW`, whose value differs between processors.
                if kind != OpenKind::Exclusive && top.join(path).is_symlink() {
                    return Err(io::Error::from_raw_os_error(ELOOP));
                }
                let file = OpenOptions::new()
                    .read(true)
                    .write(true)
                    .create(true)
                    .truncate(kind == OpenKind::Truncate)
                    .create_new(kind == OpenKind::Exclusive)
                    .mode(mode)
                    .open(top.join(path))?;
                self.handles[handle] = Some(file);
                Ok(())
            }
            FolderCall::Write(handle, offset, seed, len) => self.with_handle(handle, |file| {
                let offset = offset.unwrap_or(file.metadata()?.len());
                file.write_all_at(&written_bytes(seed, len), offset)
            }),
            FolderCall::Truncate(handle, len) => self.with_handle(handle, |file| file.set_len(len)),
            FolderCall::SetMode(handle, mode) => self.with_handle(handle, |file| {
                file.set_permissions(Permissions::from_mode(mode))
            }),
            FolderCall::SetTime(handle, seconds) => self.with_handle(handle, |file| {
                file.set_modified(UNIX_EPOCH + Duration::from_secs(seconds.unsigned_abs()))
            }),
            FolderCall::Sync(handle) => self.with_handle(handle, File::sync_all),
            FolderCall::Close(handle) => {
                self.handles[handle] = None;
                Ok(())
            }
            FolderCall::Rename(from, to) => fs::rename(top.join(from), top.join(to)),
            FolderCall::Link(from, to) => fs::hard_link(top.join(from), top.join(to)),
            FolderCall::Symlink(path) => std::os::unix::fs::symlink("nowhere", top.join(path)),
            FolderCall::Unlink(path) => fs::remove_file(top.join(path)),
            FolderCall::MakeDir(path) => DirBuilder::new().mode(0o700).create(top.join(path)),
            FolderCall::RemoveDir(path) => fs::remove_dir(top.join(path)),
        }
    }

    fn with_handle(
        &self,
        handle: usize,
        call: impl FnOnce(&File) -> io::Result<()>,
    ) -> io::Result<()> {
        self.handles[handle].as_ref().map_or(Ok(()), call)
    }

    /// Reads every entry and every open file.
    ///
    /// # Errors
    /// Fails if a listed entry cannot be read.
    pub fn observe(&self) -> io::Result<FolderObservation> {
        let mut seen = FolderObservation::default();
        self.observe_below("", &mut seen)?;
        for (number, file) in self.handles.iter().enumerate() {
            if let Some(file) = file {
                let metadata = file.metadata()?;
                let mut content =
                    vec![0; usize::try_from(metadata.len()).map_err(io::Error::other)?];
                file.read_exact_at(&mut content, 0)?;
                seen.add(format!("#{number}"), to_stat(&metadata), &content);
            }
        }
        Ok(seen)
    }

    fn observe_below(&self, prefix: &str, seen: &mut FolderObservation) -> io::Result<()> {
        let mut names = Vec::new();
        for entry in fs::read_dir(self.top.join(prefix))? {
            names.push(format!("{prefix}{}", entry?.file_name().display()));
        }
        names.sort();
        for name in names {
            let path = self.top.join(&name);
            let metadata = path.symlink_metadata()?;
            let content = if metadata.is_symlink() {
                path.read_link()?.into_os_string().into_vec()
            } else if metadata.is_file() {
                fs::read(&path)?
            } else {
                Vec::new()
            };
            seen.add(name.clone(), to_stat(&metadata), &content);
            if metadata.is_dir() {
                self.observe_below(&format!("{name}/"), seen)?;
            }
        }
        Ok(())
    }
}

fn to_stat(metadata: &Metadata) -> ObservedStat {
    ObservedStat {
        ino: metadata.ino(),
        mode: metadata.mode(),
        links: metadata.nlink(),
        time: metadata.mtime(),
    }
}
