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
        let plain = dir.join(name);
        if plain.as_os_str().len() <= 107 {
            return Ok(Self {
                path: plain,
                _dir: None,
            });
        }
        let file = File::open(dir)?;
        Ok(Self {
            path: PathBuf::from(format!("/proc/self/fd/{}/{name}", file.as_raw_fd())),
            _dir: Some(file),
        })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}
