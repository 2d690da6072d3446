//! The helper process that raises inotify events, and the requests that the node sends to it.
//!
//! The kernel raises events only for system calls. The helper repeats a remote change as a system
//! call on the mount, and the node acknowledges the call without changing anything.
//!
//! Invariants: the helper holds no descriptor of `/dev/fuse`, so the node's death ends any call of
//! the helper. The helper acts only in a directory whose file system has just answered
//! [`RECOGNIZED`], so it never touches another mount or the directory below. Threads: one.

use std::io::{self, BufRead, Write};
use std::os::fd::OwnedFd;

use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, ResolveFlags, Timespec, Timestamps};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::name::EntryName;
use crate::{process_facts, sys};

/// The error with which a node answers `statfs` from its own helper.
pub const RECOGNIZED: Errno = Errno::OWNERDEAD;

/// A name in a mount.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct HelperPath {
    /// The directories from the root of the mount downward.
    pub dirs: Vec<EntryName>,
    /// The name in the last directory.
    pub name: EntryName,
}

/// A system call, chosen for the event that it raises.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum HelperCall {
    /// `IN_CREATE`.
    CreateFile,
    /// `IN_CREATE | IN_ISDIR`.
    CreateDir,
    /// `IN_DELETE`.
    RemoveFile,
    /// `IN_DELETE | IN_ISDIR`.
    RemoveDir,
    /// `IN_MOVED_FROM` and `IN_MOVED_TO`.
    MoveTo(HelperPath),
    /// `IN_MODIFY`.
    Modify,
    /// `IN_OPEN` and `IN_CLOSE_WRITE`.
    CloseWrite,
    /// `IN_ATTRIB`.
    Retouch,
    /// No event. The kernel learns the new name of a directory.
    LookUp,
}

/// One line of JSON on the helper's input. The answer is one byte: 0, or an error number.
#[derive(Debug, Serialize, Deserialize)]
pub struct HelperRequest {
    /// The path of the mount.
    pub mount: Vec<u8>,
    /// The name to act on.
    pub path: HelperPath,
    /// The call to make.
    pub call: HelperCall,
}

/// Serves requests from standard input until the node closes it.
///
/// # Errors
/// If a request is malformed or the node is gone.
pub fn serve() -> io::Result<()> {
    // During a restart the node's descriptors are inheritable for a moment.
    for device in process_facts::list_fuse_devices()? {
        drop(sys::inherit(device)?);
    }
    let mut answers = io::stdout().lock();
    for line in io::stdin().lock().lines() {
        let errno = perform(&serde_json::from_str(&line?)?)
            .err()
            .map_or(0, Errno::raw_os_error);
        answers.write_all(&[u8::try_from(errno).unwrap_or(u8::MAX)])?;
        answers.flush()?;
    }
    Ok(())
}

fn perform(request: &HelperRequest) -> Result<(), Errno> {
    let root = fs::open(
        request.mount.as_slice(),
        OFlags::PATH | OFlags::DIRECTORY,
        Mode::empty(),
    )?;
    if fs::fstatfs(&root).err() != Some(RECOGNIZED) {
        return Err(Errno::XDEV);
    }

    let dir = open_parent(&root, &request.path)?;
    let name = request.path.name.as_bytes();
    match &request.call {
        HelperCall::CreateFile => fs::mknodat(&dir, name, FileType::RegularFile, Mode::empty(), 0),
        HelperCall::CreateDir => fs::mkdirat(&dir, name, Mode::empty()),
        HelperCall::RemoveFile => fs::unlinkat(&dir, name, AtFlags::empty()),
        HelperCall::RemoveDir => fs::unlinkat(&dir, name, AtFlags::REMOVEDIR),
        HelperCall::MoveTo(to) => {
            fs::renameat(&dir, name, open_parent(&root, to)?, to.name.as_bytes())
        }
        // The kernel reports a new modification time alone as a write, and both times as
        // attributes.
        HelperCall::Modify => set_times(&dir, name, fs::UTIME_OMIT),
        HelperCall::Retouch => set_times(&dir, name, fs::UTIME_NOW),
        HelperCall::LookUp => open_inside(&dir, name, OFlags::PATH).map(drop),
        HelperCall::CloseWrite => {
            open_inside(&dir, name, OFlags::WRONLY | OFlags::NONBLOCK).map(drop)
        }
    }
}

fn open_parent(root: &OwnedFd, path: &HelperPath) -> Result<OwnedFd, Errno> {
    path.dirs
        .iter()
        .try_fold(rustix::io::dup(root)?, |dir, name| {
            open_inside(&dir, name.as_bytes(), OFlags::PATH | OFlags::DIRECTORY)
        })
}

/// Opens a name without following a link or entering another mount.
fn open_inside(dir: &OwnedFd, name: &[u8], flags: OFlags) -> Result<OwnedFd, Errno> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_XDEV | ResolveFlags::NO_SYMLINKS;
    fs::openat2(dir, name, flags | OFlags::NOFOLLOW, Mode::empty(), resolve)
}

fn set_times(dir: &OwnedFd, name: &[u8], access: fs::Nsecs) -> Result<(), Errno> {
    let time = |tv_nsec| Timespec { tv_sec: 0, tv_nsec };
    let times = Timestamps {
        last_access: time(access),
        last_modification: time(fs::UTIME_NOW),
    };
    fs::utimensat(
        open_inside(dir, name, OFlags::PATH)?,
        "",
        &times,
        AtFlags::EMPTY_PATH,
    )
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStrExt;

    use super::*;

    #[test]
    fn the_helper_leaves_other_file_systems_alone() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("kept"), "").unwrap();
        let request = HelperRequest {
            mount: dir.path().as_os_str().as_bytes().to_vec(),
            path: HelperPath {
                dirs: Vec::new(),
                name: EntryName::new("kept").unwrap(),
            },
            call: HelperCall::RemoveFile,
        };
        assert_eq!(perform(&request), Err(Errno::XDEV));
        assert!(dir.path().join("kept").exists());
    }
}
