//! The terms of a git push, shared by the git gateway and the volume that decides the push.

use std::collections::BTreeSet;

use crate::id::Oid;

/// A ref that a git client wants to create, move or delete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestedRefUpdate {
    /// The full name, `refs/...`.
    pub name: String,
    /// The value that the node advertised to the client, or `None` for a new ref.
    pub old: Option<Oid>,
    /// The new value, or `None` to delete the ref.
    pub new: Option<Oid>,
}

/// What a pushing client is told about the default branch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PushAdvertisement {
    /// The full name of the branch.
    pub branch: String,
    /// The commit that a push must contain unless the push is forced.
    pub value: Option<Oid>,
    /// Further commits that the client does not need to send.
    pub haves: Vec<Oid>,
}

/// A fetch by a client that may push later.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FetchReport {
    /// The requested objects.
    pub wants: BTreeSet<Oid>,
    /// Commits that the client already has.
    pub haves: BTreeSet<Oid>,
    /// Whether the client limits the depth of the history.
    pub deepens: bool,
}
