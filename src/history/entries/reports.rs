//! The reports on the entries of the history, and on undoing one.

use cellfs_base::path::VolumePath;
use serde::{Deserialize, Serialize};

use crate::reports::SkipReason;

/// The most paths that a summary names for each kind of change.
const NAMED_PATHS_MAX: usize = 2;

/// What has made an entry of the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HistoryEntryKind {
    /// A burst of writes through a folder or with a token.
    Writes,
    /// A push, or a mirror's pull.
    Push,
    /// `cellfs restore`.
    Restore,
    /// `cellfs resolve`.
    Resolve,
    /// `cellfs undo`.
    Undo,
    /// The adoption of the files that a folder hid.
    Adoption,
    /// The node itself, as when it mends a merge or converts files.
    Upkeep,
    /// A commit from before a cut of the history, or the cut itself.
    BeforeCut,
}

impl HistoryEntryKind {
    /// Returns why an entry of this kind cannot be undone, if it cannot.
    #[must_use]
    pub fn refusal(self) -> Option<&'static str> {
        match self {
            Self::Adoption => {
                Some("that entry is an adoption, and undo leaves adopted files alone")
            }
            Self::Upkeep => Some("cellfs itself made that entry, and needs it to stay"),
            Self::BeforeCut => Some("the history no longer has the state before that entry"),
            Self::Writes | Self::Push | Self::Restore | Self::Resolve | Self::Undo => None,
        }
    }
}

/// What happens to a file in an entry, or in its undo.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FileChangeKind {
    /// The file gets another path.
    Renamed,
    /// The file appears.
    Created,
    /// The file gets other content.
    Edited,
    /// An undo takes an edit out of content that has later edits too.
    Merged,
    /// The file goes.
    Deleted,
    /// The mode, the owner or an extended attribute changes.
    Attributes,
}

/// A change of one file or directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileChangeReport {
    /// The path after the change, or before a deletion.
    pub path: VolumePath,
    /// What happens.
    pub change: FileChangeKind,
    /// The path before a rename.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<VolumePath>,
    /// The path of an edited file before the edit, if the file or a directory above it has moved too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_path: Option<VolumePath>,
    /// Whether the path is a directory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub directory: bool,
}

impl FileChangeReport {
    /// Returns whether the path is a `.git`, or lies in one.
    pub(crate) fn is_git_internal(&self) -> bool {
        let names = self.path.names();
        names.iter().any(|name| name.as_bytes() == b".git")
    }

    /// Returns the path with a slash for a directory, and for a rename both paths.
    #[must_use]
    pub fn describe_paths(&self) -> String {
        let slash = if self.directory { "/" } else { "" };
        match &self.from {
            Some(from) => format!("{from}{slash} to {}{slash}", self.path),
            None => format!("{}{slash}", self.path),
        }
    }
}

/// Describes changes in one line, such as `renamed a to b; created c, d and 3 more`.
pub(crate) fn summarize(changes: &[FileChangeReport], is_partial: bool) -> String {
    let mut parts = Vec::new();
    for (kind, verb) in [
        (FileChangeKind::Renamed, "renamed"),
        (FileChangeKind::Created, "created"),
        (FileChangeKind::Edited, "edited"),
        (FileChangeKind::Deleted, "deleted"),
        (FileChangeKind::Attributes, "changed the attributes of"),
    ] {
        let chosen = Vec::from_iter(changes.iter().filter(|change| change.change == kind));
        let named = chosen.iter().take(NAMED_PATHS_MAX);
        let named = Vec::from_iter(named.map(|change| change.describe_paths())).join(", ");
        let bound = if is_partial { "over " } else { "" };
        match chosen.len().saturating_sub(NAMED_PATHS_MAX) {
            _ if chosen.is_empty() => {}
            0 => parts.push(format!("{verb} {named}")),
            more => parts.push(format!("{verb} {named} and {bound}{more} more")),
        }
    }
    parts.join("; ")
}

/// The commits that one author has made in one go.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryEntry {
    /// The last commit, which names the entry.
    pub id: String,
    /// The time of the last change in Unix seconds.
    pub time: i64,
    /// The name of a node, a token or a person who pushed.
    pub author: String,
    /// What has made the entry.
    pub kind: HistoryEntryKind,
    /// The subject of a push, or of a commit that cellfs has made for a command or for itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    /// The changes in one line.
    pub summary: String,
    /// The first changes.
    pub changes: Vec<FileChangeReport>,
    /// The number of further changes.
    pub more_changes: u64,
    /// The entry is so large that not all changes were counted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub partial: bool,
    /// The revision that the author had before the entry. Null for the first entry.
    pub before: Option<String>,
}

/// Some consecutive entries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryEntryPage {
    /// The entries, newest first.
    pub entries: Vec<HistoryEntry>,
    /// Further entries were asked for, and did not fit the answer.
    pub is_shortened: bool,
}

/// Why an undo leaves a file as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UndoObstacle {
    /// A later change does not merge with the undo.
    ChangedLater,
    /// The file was deleted after the entry.
    DeletedLater,
    /// Another file has the old path.
    NameTaken,
    /// The old directory is missing.
    NoDirectory,
    /// A directory that the entry created has files that stay.
    NotEmpty,
    /// The file is, or belongs to, a store or a repository that cannot go back whole.
    NotWhole,
    /// A program is writing the file, or using its store.
    InUse,
    /// The undo would remove an ignore file or a pattern.
    IgnoreRules,
    /// The old content cannot come back.
    #[serde(untagged)]
    Content(SkipReason),
}

impl UndoObstacle {
    /// Describes the cause.
    #[must_use]
    pub fn describe(self) -> &'static str {
        match self {
            Self::ChangedLater => "it has later changes, which would be lost",
            Self::DeletedLater => "it was deleted later",
            Self::NameTaken => "another file has its old path now",
            Self::NoDirectory => "its old directory is gone",
            Self::NotEmpty => "it has files that stay",
            Self::NotWhole => {
                "a database or repository goes back whole or not at all, and a part of this one cannot"
            }
            Self::InUse => "a program is using it",
            Self::IgnoreRules => "undo never removes an ignore file or a pattern",
            Self::Content(SkipReason::Unprotected) => {
                "clones and links would get content that a .gitignore has hidden"
            }
            Self::Content(reason) => reason.describe(),
        }
    }
}

/// A file that an undo leaves as it is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeftAlonePath {
    /// The present path, or else the last one.
    pub path: VolumePath,
    /// The cause.
    pub reason: UndoObstacle,
}

/// What an undo would do, or has done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UndoReport {
    /// The entry.
    pub entry: HistoryEntry,
    /// The removals of the undo, and then its first other changes.
    pub changes: Vec<FileChangeReport>,
    /// The number of all removals.
    pub removals: u64,
    /// The number of further changes.
    pub more_changes: u64,
    /// The first files that stay as they are.
    pub skipped: Vec<LeftAlonePath>,
    /// The number of further such files.
    pub more_skipped: u64,
    /// A fingerprint of both lists in full.
    pub seen: String,
    /// False for a preview, and if the lists are no longer those that the user has seen.
    pub done: bool,
    /// The new commit, which names the entry of the undo. Null if nothing changed.
    pub commit: Option<String>,
}

impl UndoReport {
    /// Returns a reminder of what stays deleted, if the undo brings files back.
    #[must_use]
    pub fn describe_local_limit(&self) -> Option<&'static str> {
        let returns = |change: &FileChangeReport| change.change == FileChangeKind::Created;
        self.changes.iter().any(returns).then_some(
            "Files that a .cellfsignore names have no history, so no undo brings them back.",
        )
    }

    /// Returns the listed removals, and the other listed changes.
    #[must_use]
    pub fn split_changes(&self) -> (&[FileChangeReport], &[FileChangeReport]) {
        let is_removal = |change: &FileChangeReport| change.change == FileChangeKind::Deleted;
        self.changes
            .split_at(self.changes.partition_point(is_removal))
    }

    /// Returns the number of all changes.
    #[must_use]
    pub fn count_changes(&self) -> u64 {
        self.changes.len() as u64 + self.more_changes
    }

    /// Returns the number of all files that stay as they are.
    #[must_use]
    pub fn count_skipped(&self) -> u64 {
        self.skipped.len() as u64 + self.more_skipped
    }
}

/// Cuts off the items beyond `bytes_max` of JSON, and returns their number.
pub(crate) fn shorten_json<T: Serialize>(items: &mut Vec<T>, bytes_max: usize) -> u64 {
    let mut bytes = 0;
    let fitting = items.iter().take_while(|item| {
        bytes += serde_json::to_vec(item).map_or(0, |json| json.len() + 1);
        bytes <= bytes_max
    });
    let count = fitting.count();
    items.drain(count..).count() as u64
}
