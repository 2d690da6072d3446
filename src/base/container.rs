//! Tells whether the program runs in a container, where other fixes apply than on a host.

use std::path::Path;

/// Returns whether Docker, Podman or Kubernetes has started this process.
#[must_use]
pub fn is_inside() -> bool {
    let has_marker = |path: &&str| Path::new(path).exists();
    ["/.dockerenv", "/run/.containerenv"].iter().any(has_marker)
        || std::env::var_os("KUBERNETES_SERVICE_HOST").is_some()
}

/// Tells where the log of the node with this state directory is.
#[must_use]
pub fn log_hint(state: &Path) -> String {
    let log = state.join("log");
    match (log.exists(), is_inside()) {
        (true, _) => format!("its log is {}", log.display()),
        // A node in the foreground writes no file.
        (false, true) => "its log is the container's output: docker logs CONTAINER".to_owned(),
        (false, false) => {
            "its log is its standard error; under systemd: journalctl -u cellfs".to_owned()
        }
    }
}

/// Tells how to get a state directory that the node can write.
#[must_use]
pub fn state_hint() -> String {
    let hint = "choose a directory that you may write: --state DIR";
    if is_inside() {
        format!("{hint}; a container needs a volume there that belongs to its user")
    } else {
        hint.to_owned()
    }
}
