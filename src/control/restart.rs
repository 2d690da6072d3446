//! Lets a process detect that `cellfs node restart` started the process through `exec`.

/// The environment variable marking a restart. Holds the process id, so child processes ignore the
/// variable.
pub const TAKES_OVER: &str = "CELLFS_TAKES_OVER";

/// Returns whether the process is the successor in a restart.
#[must_use]
pub fn takes_over() -> bool {
    let id = std::process::id().to_string();
    std::env::var_os(TAKES_OVER).is_some_and(|v| *v == *id)
}

/// The environment variable that makes `mount` and `serve` only check their settings, and print the
/// mount options as JSON. The value lists the TCP addresses that the node holds, with
/// spaces between them.
pub const CHECKS_SETTINGS: &str = "CELLFS_CHECKS_SETTINGS";
