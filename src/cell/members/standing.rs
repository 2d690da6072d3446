//! Tells a command where a node stands before that node is started or asked to join.
//!
//! The functions read the state directory, so they work whether or not the node runs. Threads: any that may block and
//! has no runtime.

use std::fs;
use std::path::Path;

use cellfs_base::config::TcpProxy;
use cellfs_base::id::NodeId;
use cellfs_base::timeouts;
pub use cellfs_network::peers::StoredMembership;
use cellfs_network::peers::{CellMembership, NodeKey, fetch_node_info};
use cellfs_volume::recovery::offline::OfflineVolume;
use futures::future::join_all;

/// The length of an index of large files and objects that has no entry.
const INDEX_MAGIC_BYTES: u64 = 8;

/// Whether a node is in a cell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeStanding {
    /// The node has neither a membership nor files.
    Unused,
    /// The node has files, but its membership was removed.
    WithoutCell,
    /// The node is a member, or was one.
    InCell(StoredMembership),
    /// The membership cannot be read. A start of the node says why.
    Unreadable,
}

impl NodeStanding {
    /// Reads the standing of the node in a state directory.
    #[must_use]
    pub fn read(state: &Path) -> Self {
        let stored = NodeKey::load(&state.join("node.key")).and_then(|key| match key {
            Some(key) => CellMembership::inspect(&key, state),
            None => Ok(None),
        });
        match stored {
            Ok(Some(membership)) => Self::InCell(membership),
            Ok(None) if CellMembership::stored_id(state).is_some() => Self::Unreadable,
            Ok(None) if list_used_volumes(state).is_empty() => Self::Unused,
            Ok(None) => Self::WithoutCell,
            Err(_) => Self::Unreadable,
        }
    }

    /// Returns the present or former membership.
    #[must_use]
    pub fn membership(&self) -> Option<&StoredMembership> {
        match self {
            Self::InCell(membership) => Some(membership),
            _ => None,
        }
    }

    /// Returns whether the node is one of several members of a cell.
    #[must_use]
    pub fn has_other_members(&self) -> bool {
        self.membership()
            .is_some_and(|cell| cell.is_member && !cell.others.is_empty())
    }
}

/// Lists the ids of the volumes that have, or may have, files, history or objects.
#[must_use]
pub fn list_used_volumes(state: &Path) -> Vec<String> {
    let is_used = |dir: &Path| {
        let volume = OfflineVolume::read(dir, dir.to_owned(), true);
        !volume.is_ok_and(|volume| volume.view.heads.is_empty() && volume.damage.is_empty())
            || dir
                .join("lfs/heads")
                .metadata()
                .is_ok_and(|file| file.len() > INDEX_MAGIC_BYTES)
    };
    let mut names = Vec::new();
    for entry in fs::read_dir(state.join("volumes"))
        .into_iter()
        .flatten()
        .flatten()
    {
        let name = entry.file_name().to_string_lossy().into_owned();
        if !name.starts_with('.') && is_used(&entry.path()) {
            names.push(name);
        }
    }
    names.sort();
    names
}

/// Returns the nodes that answer at the hosts.
///
/// # Errors
/// Fails if the process cannot use the network at all.
pub fn identify_hosts(hosts: &[String], proxy: Option<&TcpProxy>) -> std::io::Result<Vec<NodeId>> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let questions = hosts
        .iter()
        .map(|host| fetch_node_info(host, proxy, timeouts::DIAL));
    let answers = runtime.block_on(join_all(questions));
    // The lookup of a name cannot be cancelled, and must not hold the command up.
    runtime.shutdown_background();
    Ok(answers
        .into_iter()
        .filter_map(|answer| Some(answer.ok()?.node))
        .collect())
}
