//! What a draft is based on, which decides how its commit treats the changes of other clients. Pure.
//!
//! Invariant: only a client that has replaced the whole file replaces a version that it has not seen.

use cellfs_base::precondition::RequestConditions;
use cellfs_volume::fs::by_path::{PathEdit, WriteAttributes};
use serde::{Deserialize, Serialize};

/// How a draft relates to the version that it began with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum DraftRelation {
    /// The client has created or truncated the file, and wants nothing of another version.
    Replaces,
    /// The draft is that version with changes, or a file that was created exclusively.
    Revises,
    /// The draft is that version with more bytes at its end.
    Extends,
}

/// The version of a file that a draft began with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DraftBase {
    /// `None` if the file did not exist.
    pub(super) tag: Option<String>,
    pub(super) size: u64,
    pub(super) relation: DraftRelation,
}

impl DraftBase {
    /// Takes note of a change that is no append.
    pub(super) fn note_edit(&mut self) {
        if self.relation == DraftRelation::Extends {
            self.relation = DraftRelation::Revises;
        }
    }

    /// Returns the change that commits the draft. Appends fail if the file has changed.
    pub(super) fn plan_commit(&self, attributes: WriteAttributes) -> (PathEdit, RequestConditions) {
        let mut conditions = RequestConditions::default();
        match (self.relation, self.tag.clone()) {
            (DraftRelation::Replaces, _) => {}
            (DraftRelation::Revises, tag) => {
                return (
                    PathEdit::Revise(attributes, tag.unwrap_or_default()),
                    conditions,
                );
            }
            (DraftRelation::Extends, None) => conditions.if_none_match = Some(vec!["*".to_owned()]),
            (DraftRelation::Extends, Some(tag)) => conditions.if_match = Some(vec![tag]),
        }
        (PathEdit::Write(attributes), conditions)
    }
}
