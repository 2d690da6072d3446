//! Paths of unix sockets: the kernel takes at most 107 bytes, state directories may be longer.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

/// Name of the control socket in a state directory.
pub(super) const SOCKET_NAME: &str = "control.sock";

/// A path to `dir/name` that is short enough for a socket address. Valid until dropped.
#[derive(Debug)]
pub(crate) struct SocketPath {
    path: PathBuf,
    _dir: Option<File>,
}

impl SocketPath {
    /// Uses the plain path if short enough, and otherwise a path through an open descriptor of
    /// `dir`.
    pub(crate) fn new(dir: &Path, name: &str) -> io::Result<Self> {
        let (mut path, mut open_dir) = (dir.join(name), None);
        if path.as_os_str().len() > 107 {
            let descriptor = open_dir.insert(File::open(dir)?).as_raw_fd();
            path = format!("/proc/self/fd/{descriptor}/{name}").into();
        }
        Ok(Self {
            path,
            _dir: open_dir,
        })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}
