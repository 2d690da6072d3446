//! The history that a cut has removed from the replicated history, but that this node still keeps.
//!
//! The file `cellfs-local-history` in the repository names the local history. Neither git clients nor other members see
//! the local history. Threads: any that may block.

use std::io;
use std::path::Path;

use cellfs_base::format;
use cellfs_base::id::Oid;
use cellfs_base::state_file::StateFormat;
use serde::{Deserialize, Serialize};

use super::model::maybe_oid_bytes;
use super::removal::{KeptSnapshot, oid_list};

const FILE_NAME: &str = "cellfs-local-history";
const FILE_FORMAT: StateFormat = StateFormat::new(format::REMOVALS);

/// See the module documentation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalHistory {
    /// The record commits from which the other kept commits can be reached.
    #[serde(with = "oid_list")]
    pub tips: Vec<Oid>,
    /// The record commit with the earliest stamp.
    #[serde(with = "maybe_oid_bytes")]
    pub oldest: Option<Oid>,
    /// The number of record commits, without the snapshots.
    pub commits: u64,
    /// The earlier states that stay, besides the states that the cut keeps.
    pub snapshots: Vec<KeptSnapshot>,
    /// The notes of the purges whose path has versions here that no purge has listed.
    #[serde(with = "oid_list")]
    pub unfinished_purges: Vec<Oid>,
    /// The repository may still have commits that an earlier version of this file named.
    pub awaits_prune: bool,
}

impl LocalHistory {
    /// Reads the file of a repository. A missing or damaged file names nothing, so a volume mends it before a prune.
    #[must_use]
    pub fn load(repo: &Path) -> Self {
        FILE_FORMAT.read_or_default(&repo.join(FILE_NAME))
    }

    /// Durably replaces the file of a repository.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn save(&self, repo: &Path) -> io::Result<()> {
        if *self == Self::load(repo) {
            return Ok(());
        }
        FILE_FORMAT.write(&repo.join(FILE_NAME), self)
    }

    /// Returns whether the node keeps no more than the cut does.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.tips.is_empty() && self.snapshots.is_empty()
    }

    /// Lists the tips and the commits of the snapshots.
    pub fn roots(&self) -> impl Iterator<Item = Oid> {
        let snapshots = self.snapshots.iter().flat_map(|snapshot| &snapshot.commits);
        self.tips.iter().chain(snapshots).copied()
    }
}
