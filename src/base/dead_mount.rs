//! Detects FUSE mounts left behind by a dead server process.

use std::path::Path;

use rustix::io::Errno;

/// Returns whether the process serving the mount at `dir` has exited. Uses `statfs` because the
/// kernel answers `stat` from the attribute cache.
#[must_use]
pub fn is_dead(dir: &Path) -> bool {
    let dead = [Errno::NOTCONN, Errno::CONNABORTED];
    rustix::fs::statfs(dir).is_err_and(|e| dead.contains(&e))
}
