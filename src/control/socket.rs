//! Paths of unix sockets: the kernel takes at most 107 bytes, state directories may be longer.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

/// Name of the control socket in a state directory.
pub(crate) const SOCKET_NAME: &str = "control.sock";

/// A path to `dir/name` that is short enough for a socket address. Valid until dropped.
#[derive(Debug)]
pub struct SocketPath {
    path: PathBuf,
    _dir: Option<File>,
}

impl SocketPath {
    /// Uses the plain path if short enough, and otherwise a path through an open descriptor of
    /// `dir`.
    pub fn new(dir: &Path, name: &str) -> io::Result<Self> {
        let mut path = dir.join(name);
        let mut open_dir = None;
        if path.as_os_str().len() > 107 {
            let descriptor = open_dir.insert(File::open(dir)?).as_raw_fd();
            path = format!("/proc/self/fd/{descriptor}/{name}").into();
        }
        Ok(Self {
            path,
            _dir: open_dir,
        })
    }

    /// Returns the path at which to bind or connect.
    pub fn path(&self) -> &Path {
        &self.path
    }
}
