//! Declares and serves `cellfs log`, `conflicts`, `resolve`, `merges`, `diff`, `deleted`,
//! `restore` and `undo`.

use std::path::PathBuf;
use std::sync::Arc;

use cellfs_base::id::VolumeName;
use cellfs_base::path::VolumePath;
use cellfs_cell::volumes::commands::PathRequest;
use cellfs_control::command;
use cellfs_control::table::CommandTable;
use serde::{Deserialize, Serialize};

use super::HistoryService;
use super::entries::reports::{HistoryEntry, HistoryEntryPage, UndoReport};
use super::reports::{
    ChangeReport, ConflictCheckout, ConflictPage, DeletedFiles, DiffCheckout, LogEntry, MergeLog,
    RestorePreview,
};

/// The parameters of `cellfs log`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogCommand {
    /// The volume. Defaults to the node's volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeName>,
    /// Restricts the log to a path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<VolumePath>,
    /// The maximum number of entries.
    #[serde(default = "LogCommand::default_limit")]
    pub limit: u32,
}
command!(LogCommand, "log" => Vec<LogEntry>);

impl LogCommand {
    /// Returns the default number of entries.
    #[must_use]
    pub fn default_limit() -> u32 {
        50
    }
}

/// The part of a volume's history that a request is about, and who is asking.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryScope {
    /// The volume. Defaults to the node's volume.
    pub volume: Option<VolumeName>,
    /// Only changes at or below this path count.
    pub below: VolumePath,
    /// Leaves out the messages of commits, which can name any file. The caller has checked that the token covers the path.
    pub is_for_token: bool,
    /// Leaves out the files that clones do not get.
    pub hides_ignored: bool,
}

/// Lists the entries of a directory's history, newest first. The answer for a file is null.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntriesCommand {
    /// The directory.
    pub scope: HistoryScope,
    /// The number of entries to skip.
    pub skip: u32,
    /// The maximum number of entries.
    pub limit: u32,
}
command!(EntriesCommand, "entries" => Option<HistoryEntryPage>, NO_TIMEOUT, ENDS_WITH_CLIENT);

/// Describes one entry with as many of its changes as fit an answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryCommand {
    /// The directory.
    pub scope: HistoryScope,
    /// The start of the entry's id.
    pub entry: String,
}
command!(EntryCommand, "entry" => HistoryEntry, NO_TIMEOUT, ENDS_WITH_CLIENT);

/// Reverts one entry of the history, or shows what that would do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UndoCommand {
    /// The volume. Defaults to the node's volume.
    pub volume: Option<VolumeName>,
    /// The start of the entry's id. Defaults to the latest entry.
    pub entry: Option<String>,
    /// Changes nothing.
    pub is_preview: bool,
    /// The [`UndoReport::seen`] of the preview. If the undo would now do something else, the answer is a new preview.
    pub seen: Option<String>,
}
command!(UndoCommand, "undo" => UndoReport, NO_TIMEOUT, ENDS_WITH_CLIENT);

/// Requests a page of the conflict list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConflictsCommand {
    /// The volume. Defaults to the node's volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeName>,
    /// Restricts the list to conflicts at or below the path.
    pub below: VolumePath,
    /// Number of conflicts to skip.
    pub skip: u64,
}
command!(ConflictsCommand, "conflicts" => ConflictPage);

/// Resolves a conflict.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolveCommand {
    /// The conflicted path.
    #[serde(flatten)]
    pub of: PathRequest,
    /// The version to keep.
    pub take: RequestedResolution,
    /// The paths and tags of the versions that the user has seen. Nothing is done if one has changed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub seen: Vec<(VolumePath, String)>,
}
command!(ResolveCommand, "resolve" => ChangeReport, ENDS_WITH_CLIENT);

/// Resolves a conflict by giving each copy an ordinary name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeepBothCommand(pub PathRequest);
command!(KeepBothCommand, "keep-both" => ChangeReport, ENDS_WITH_CLIENT);

/// The version chosen to resolve a conflict.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RequestedResolution {
    /// The version shown at the path.
    Main,
    /// The named conflict copy in the same directory, or the side of a store by its path below `.cellfs/at`.
    Copy(VolumePath),
    /// The version written by a node, given by name or id prefix.
    Node(String),
    /// The user's edit of a [`ConflictCheckout`].
    Edited {
        /// The result file created by the node.
        file: PathBuf,
        /// The value of [`ConflictCheckout::seen`].
        seen: String,
    },
}

/// Restores an earlier state of a path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreCommand {
    /// The path to restore.
    #[serde(flatten)]
    pub of: PathRequest,
    /// The source state: a time, a commit, a branch or a tag.
    pub at: String,
    /// Restores the file that is at the path now, even if another file had the path in that state.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follows_file: bool,
    /// The path in that state, if the chosen version had another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_path: Option<VolumePath>,
    /// The [`RestorePreview::seen`] of the question. The command fails if it would now remove something else.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seen: Option<String>,
}
command!(RestoreCommand, "restore" => ChangeReport, NO_TIMEOUT, ENDS_WITH_CLIENT);

impl RestoreCommand {
    /// The failure of a restore that would remove something else than the user has seen.
    pub const OUTDATED: &str = "the files have changed meanwhile, so nothing was restored";

    /// Restores a path from the same path in the state `at`.
    #[must_use]
    pub fn new(of: PathRequest, at: String) -> Self {
        Self {
            of,
            at,
            follows_file: false,
            former_path: None,
            seen: None,
        }
    }
}

/// Lists what a restore would remove, and restores nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviewRestoreCommand(pub RestoreCommand);
command!(PreviewRestoreCommand, "preview-restore" => RestorePreview, NO_TIMEOUT, ENDS_WITH_CLIENT);

/// Replaces a relative time by the moment that it means now. Any other revision stays as it is, and a branch
/// or a tag gets no answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FixRevisionCommand {
    /// The volume. Defaults to the node's volume.
    pub volume: Option<VolumeName>,
    /// The revision.
    pub at: String,
}
command!(FixRevisionCommand, "fix-revision" => Option<String>);

/// Brings back the last version of a deleted file or directory: a restore without a revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreDeletedCommand(pub PathRequest);
command!(RestoreDeletedCommand, "restore-deleted" => ChangeReport, NO_TIMEOUT, ENDS_WITH_CLIENT);

/// Returns the tag of a directory with all that is below it, for the condition of a deletion. A missing path has none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TreeTagCommand(pub PathRequest);
command!(TreeTagCommand, "tree-tag" => Option<String>, NO_TIMEOUT);

/// Lists deleted files, newest first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedFilesCommand {
    /// The volume. Defaults to the node's volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeName>,
    /// Restricts the list to files that were at or below the path.
    pub below: VolumePath,
    /// Restricts the list to deletions since a time, such as `2d` or `2026-11-21`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<String>,
    /// The maximum number of files.
    #[serde(default = "LogCommand::default_limit")]
    pub limit: u32,
}
command!(DeletedFilesCommand, "deleted" => DeletedFiles, NO_TIMEOUT);

/// The parameters of `cellfs volume merges`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MergesCommand {
    /// The volume. Defaults to the node's volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeName>,
    /// The maximum number of merges.
    pub limit: u32,
}
command!(MergesCommand, "merges" => MergeLog);

/// Two states of a path to compare.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiffCommand {
    /// The path to compare.
    #[serde(flatten)]
    pub of: PathRequest,
    /// The old state: a time, a commit, a branch or a tag.
    pub a: String,
    /// The new state.
    pub b: String,
    /// Compares the file that is at the path now, even if another file had the path in those states.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follows_file: bool,
}
command!(DiffCommand, "diff" => DiffCheckout);

/// Writes the versions of a conflict to files.
#[derive(Debug, Serialize, Deserialize)]
pub struct CheckoutCommand(pub PathRequest);
command!(CheckoutCommand, "checkout" => ConflictCheckout);

impl HistoryService {
    /// Adds the handlers of the commands.
    pub fn serve_commands(self: &Arc<Self>, table: &mut CommandTable) {
        table.add(self, |this, command| async move {
            this.list_commits(command).await
        });
        table.add_blocking(self, |this, command| this.conflicts(&command));
        table.add_blocking(self, |this, CheckoutCommand(path)| this.checkout(&path));
        table.add_blocking(self, |this, command| this.merges(&command));
        table.add_blocking(self, |this, command| this.diff(&command));
        table.add_blocking(self, Self::list_deleted);
        table.add_blocking(self, |this, TreeTagCommand(of)| this.read_tree_tag(of));
        table.add_blocking(self, |this, command| this.list_entries(&command));
        table.add_blocking(self, |this, command| this.show_entry(&command));
        table.add_blocking(self, |this, command: UndoCommand| {
            if !command.is_preview {
                this.members.refuse_if_read_only()?;
            }
            this.undo(command)
        });
        table.add_blocking(self, |this, FixRevisionCommand { volume, at }| {
            let volume = this.volumes.require_received(volume)?;
            let history = this.volumes.history(&volume);
            let fixed = (!history.is_ref(&at)?).then(|| history.fix_relative_time(&at));
            Ok(fixed.transpose()?)
        });
        table.add_blocking(self, |this, KeepBothCommand(of)| {
            this.members.refuse_if_read_only()?;
            this.keep_both(of)
        });
        table.add_blocking(self, |this, PreviewRestoreCommand(command)| {
            this.members.refuse_if_read_only()?;
            this.preview_restore(&command)
        });
        table.add_blocking(self, |this, RestoreDeletedCommand(of)| {
            this.members.refuse_if_read_only()?;
            this.restore_deleted(of)
        });
        table.add_blocking(self, |this, command| {
            this.members.refuse_if_read_only()?;
            this.resolve(command)
        });
        table.add_blocking(self, |this, command| {
            this.members.refuse_if_read_only()?;
            this.restore(&command)
        });
    }
}
