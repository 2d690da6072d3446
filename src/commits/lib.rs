//! What a volume has stored: its [`journal`], its [`chain`] of commits, and the [`view`] that the commits add up to.
//!
//! Nothing here knows the mounts or the worker. The export, the removals and the pushes read through a
//! [`store::VolumeStore`], and commit through a [`writer::CommitWriter`].

pub mod ancestry;
pub mod chain;
pub mod deletion_guard;
pub mod derive;
pub mod error;
pub mod journal;
pub mod state_files;
pub mod store;
mod unsettled;
pub mod view;
pub mod warnings;
pub mod writer;

use cellfs_base::id::NodeId;

use error::VolumeError;

/// Result of an operation on a volume.
pub type VolumeResult<T> = Result<T, VolumeError>;

/// Begins the message of an undo. Such a commit has a content commit even if git sees no change, because only the message
/// tells it from the writes around it.
pub const UNDO_SUBJECT: &str = "undo ";

/// The local node as an author of commits.
#[derive(Debug, Clone)]
pub struct AuthorIdentity {
    /// The node's key.
    pub node: NodeId,
    /// The node's name, used as the git author name.
    pub name: String,
}

impl AuthorIdentity {
    /// Returns the git author's email address.
    #[must_use]
    pub fn email(&self) -> String {
        format!("{}@cellfs", self.node.short())
    }
}
