//! Remembers the host names at which this node has found members, because a name can outlast an address.
//!
//! The list lies beside the membership, and goes with it. A damaged list is ignored.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use cellfs_base::format;
use cellfs_base::state_file::StateFormat;

const FILE_FORMAT: StateFormat = StateFormat::new(format::HOST_NAMES);
/// A further name displaces the oldest.
const NAMES_MAX: usize = 16;

/// The file with the names, each as `HOST:PORT`.
#[derive(Clone, Debug)]
pub(super) struct KnownHostNames(PathBuf);

impl KnownHostNames {
    pub(super) fn in_state(state: &Path) -> Self {
        Self(state.join("cell").join("host-names"))
    }

    pub(super) fn read(&self) -> Vec<String> {
        FILE_FORMAT.read_or_default(&self.0)
    }

    /// Adds a host, unless it is a number. The address book has those.
    pub(super) fn remember(&self, host: &str) {
        let mut names = self.read();
        if host.parse::<SocketAddr>().is_ok() || names.iter().any(|name| name == host) {
            return;
        }
        names.insert(0, host.to_owned());
        names.truncate(NAMES_MAX);
        if let Err(error) = FILE_FORMAT.write(&self.0, &names) {
            tracing::warn!(%error, host, "cannot remember the name of a member");
        }
    }
}
