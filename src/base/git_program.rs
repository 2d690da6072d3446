//! Finds the `git` executable.

use std::path::PathBuf;

use rustix::fs::{Access, access};

/// Returns the path of `git` in `PATH`, or the bare name if it is not there.
///
/// Given a bare name and a changed environment, `Command` forks instead of using `posix_spawn`.
/// A fork copies the node's page tables and stalls all its threads meanwhile.
#[must_use]
pub fn git_program() -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/local/bin:/usr/bin:/bin".into());
    std::env::split_paths(&path)
        .map(|directory| directory.join("git"))
        .find(|file| file.is_file() && access(file, Access::EXEC_OK).is_ok())
        .unwrap_or_else(|| "git".into())
}
