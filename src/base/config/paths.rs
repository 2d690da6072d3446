//! Defaults for the state directory and the node name.

use std::path::PathBuf;

/// The default state directory of root.
pub const ROOT_STATE: &str = "/var/lib/cellfs";

/// A default node name is the host name cut to this length.
const HOST_NAME_CHARS_MAX: usize = 16;

/// Replaces a leading `~` or `$HOME` with the home directory, as a shell would.
///
/// A path that exists under its literal name stays, so a node that keeps its state in a
/// directory called `~` still finds that state.
///
/// # Errors
/// The home directory is unknown, or the path starts with `~USER`.
pub fn expand_home(path: PathBuf) -> Result<PathBuf, &'static str> {
    let below_home = ["~", "$HOME", "${HOME}"]
        .iter()
        .find_map(|home| path.strip_prefix(home).ok());
    let has_tilde = path.as_os_str().as_encoded_bytes().starts_with(b"~");
    if (below_home.is_none() && !has_tilde) || path.exists() {
        return Ok(path);
    }
    let rest = below_home.ok_or("~USER is not supported; write ~/ or the full path")?;
    let home = std::env::home_dir().filter(|home| home.is_absolute());
    Ok(home
        .ok_or("~ needs a home directory; set HOME or write the full path")?
        .join(rest))
}

/// The state directory: `/var/lib/cellfs` for root, else under the user's state home.
#[must_use]
pub fn default_state() -> PathBuf {
    if rustix::process::geteuid().is_root() {
        return PathBuf::from(ROOT_STATE);
    }
    let var = |name: &str| {
        std::env::var_os(name)
            .map(PathBuf::from)
            .filter(|p| p.is_absolute())
    };
    var("XDG_STATE_HOME")
        .or_else(|| var("HOME").map(|h| h.join(".local/state")))
        // Without a home directory, avoid locations writable by other users.
        .unwrap_or_else(|| PathBuf::from("/var/lib"))
        .join("cellfs")
}

/// Returns the host name, sanitized for use as a node name.
pub(super) fn host_name() -> String {
    let uname = rustix::system::uname();
    let name = uname.nodename().to_string_lossy();
    let name: String = name
        .chars()
        .filter(|c| !c.is_control() && !c.is_whitespace())
        .take(HOST_NAME_CHARS_MAX)
        .collect();
    if name.is_empty() {
        "node".to_owned()
    } else {
        name
    }
}
