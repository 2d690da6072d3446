//! What a draft is based on, which decides how its commit treats the changes of other clients. Pure.
//!
//! Invariant: only a client that has replaced the whole file replaces a version that it has not seen.

use cellfs_base::precondition::RequestConditions;
use cellfs_volume::fs::by_path::{PathEdit, WriteAttributes};

use super::tree::require_absence;

/// The version of a file that a draft began with, and what has happened to the draft since.
#[derive(Clone, Debug, Default)]
pub(super) struct DraftBase {
    /// `None` if the file did not exist or was truncated when it was opened.
    tag: Option<String>,
    /// The length of that version, while all changes are appends.
    appended_from: Option<u64>,
}

impl DraftBase {
    /// Describes a draft that began with the version `tag`. If the draft is for appends, `appended_from`
    /// is the length of that version.
    pub(super) fn new(tag: Option<String>, appended_from: Option<u64>) -> Self {
        Self { tag, appended_from }
    }

    /// Takes note of a change that is no append.
    pub(super) fn note_edit(&mut self) {
        self.appended_from = None;
    }

    /// Returns where the bytes begin that can move behind a newer version.
    pub(super) fn appended_from(&self) -> Option<u64> {
        self.appended_from
    }

    /// Returns the change that commits the draft. Appends fail if the file has changed.
    pub(super) fn plan_commit(
        &self,
        attributes: WriteAttributes,
        asked: RequestConditions,
    ) -> (PathEdit, RequestConditions) {
        match (self.tag.clone(), self.appended_from) {
            (None, None) => (PathEdit::Write(attributes), asked),
            (Some(tag), None) => (PathEdit::Revise(attributes, tag), asked),
            (None, Some(_)) => (PathEdit::Write(attributes), require_absence()),
            (Some(tag), Some(_)) => {
                let unchanged = RequestConditions {
                    if_match: Some(vec![tag]),
                    ..RequestConditions::default()
                };
                (PathEdit::Write(attributes), unchanged)
            }
        }
    }

    /// Makes the next commit succeed as a conflict, because the file changes too often for an append.
    pub(super) fn give_up_appending(&mut self) {
        self.tag.get_or_insert_default();
        self.note_edit();
    }
}
