//! One ref update of a git push, shared by the git gateway and the volume that decides the push.

use super::id::Oid;

/// A ref that a git client wants to create, move or delete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RefUpdate {
    /// The full name, `refs/...`.
    pub name: String,
    /// The value that the node advertised to the client, or `None` for a new ref.
    pub old: Option<Oid>,
    /// The new value, or `None` to delete the ref.
    pub new: Option<Oid>,
}
