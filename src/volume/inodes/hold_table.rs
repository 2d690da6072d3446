//! The files that the folders show, or may have to show, in an earlier state, because the content of
//! the current state has not arrived. [`crate::committing::holds`] maintains the table.
//!
//! Invariant: only the worker changes the table, together with the view. Threads: any, under the lock
//! of the inode table.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cellfs_base::id::{FileId, Oid};
use cellfs_commits::view::View;
use cellfs_model::record::model::{FileVersion, LwwRegister, Record, TypedBlob};
use cellfs_programs::FileGroup;
use serde::{Deserialize, Serialize};

use super::inode_table::InodeTable;

/// The records that replace those of a view. A file without a record is not shown.
pub(crate) type HeldRecords = BTreeMap<FileId, Option<Record>>;

/// A version that a file had, with the modification time of that version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EarlierVersion {
    pub(crate) version: FileVersion,
    pub(crate) mtime: Option<LwwRegister<i64>>,
}

/// What can stand in for the current version of a large file while that version is incomplete.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileFallback {
    /// The current version.
    pub(crate) awaited: FileVersion,
    /// Oldest first. Some of these versions may be incomplete too.
    pub(crate) earlier: Vec<EarlierVersion>,
    /// The version that the folders show, while no connected node has the current version.
    pub(crate) offered: Option<EarlierVersion>,
}

/// Files that belong together, and stay as they were until some content has arrived.
#[derive(Clone, Debug)]
pub(crate) struct GroupHold {
    pub(crate) group: FileGroup,
    /// The members that differ from the view. They stay members, even if a local write changes what
    /// makes a file one, such as git's index.
    pub(crate) members: BTreeSet<FileId>,
    /// The files with absent content, each with a manifest head.
    pub(crate) awaited: Vec<(FileId, Oid)>,
    /// The states that the group can reach before the current state, oldest first. Without these, a
    /// group that changes faster than its content arrives would never move.
    pub(crate) steps: Vec<GroupStep>,
}

/// A view that has come and gone while a group was held.
#[derive(Clone, Debug)]
pub(crate) struct GroupStep {
    pub(crate) view: View,
    /// The manifest heads that the group lacked in that view.
    pub(crate) awaited: Vec<Oid>,
    /// The files that this node has changed since. A step must not undo such a change.
    pub(crate) changed_here: BTreeSet<FileId>,
}

/// See the module documentation. A clone is cheap.
#[derive(Clone, Debug, Default)]
pub(crate) struct HoldTable {
    /// The view without the holds, while the folders show something else.
    pub(crate) unheld: Option<View>,
    pub(crate) fallbacks: Arc<BTreeMap<FileId, FileFallback>>,
    pub(crate) groups: Arc<Vec<GroupHold>>,
    /// The records that the folders show for the members of `groups`.
    pub(crate) records: Arc<HeldRecords>,
}

impl HoldTable {
    pub(crate) fn is_empty(&self) -> bool {
        self.fallbacks.is_empty() && self.groups.is_empty()
    }

    /// Lists the earlier content of the held groups, and of the fallbacks for which `counts` holds.
    pub(crate) fn contents(&self, counts: impl Fn(&FileFallback) -> bool) -> Vec<TypedBlob> {
        let records = self.records.values().flatten();
        let fallbacks = self.fallbacks.values().filter(|fallback| counts(fallback));
        let earlier =
            fallbacks.flat_map(|fallback| fallback.earlier.iter().chain(&fallback.offered));
        records
            .flat_map(Record::all_versions)
            .chain(earlier.map(|earlier| &earlier.version))
            .filter(|version| version.kind.has_bytes())
            .map(|version| (version.kind, version.blob))
            .collect()
    }
}

/// A view for the folders, with the holds that have shaped it.
#[derive(Clone, Debug)]
pub(crate) struct ShownView {
    pub(crate) view: View,
    pub(crate) holds: HoldTable,
}

impl ShownView {
    /// Returns the view as it would be without the holds.
    pub(crate) fn unheld(&self) -> &View {
        self.holds.unheld.as_ref().unwrap_or(&self.view)
    }
}

impl InodeTable {
    /// Returns the view that the folders show once all content has arrived. Commits build on this
    /// view or on the shared view, and never on a view with holds.
    pub(crate) fn unheld_view(&self) -> &View {
        self.holds.unheld.as_ref().unwrap_or(&self.view)
    }

    pub(crate) fn shown_view(&self) -> ShownView {
        ShownView {
            view: self.view.clone(),
            holds: self.holds.clone(),
        }
    }

    /// Returns the view that the folders showed so far.
    pub(crate) fn show(&mut self, shown: ShownView) -> View {
        self.holds = shown.holds;
        std::mem::replace(&mut self.view, shown.view)
    }
}
