//! Previews: small changes of large files that a node shows before their commits arrive.
//!
//! Invariant: a preview changes only what the mounts read. The view, the journal and the store
//! never contain a preview. This file is plain data and does no I/O; `preview.rs` uses it.
//! Threads: any, under the table's lock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cellfs_base::id::{FileId, Oid};
use cellfs_base::stamp::Dot;
use cellfs_model::merge::visible::{EntryRole, VisibleEntry};
use cellfs_model::record::model::{FileKind, oid_bytes};
use cellfs_storage::chunk::patch::{self, BytePatch};
use serde::{Deserialize, Serialize};

/// Maximum number of previews in a volume. Further changes appear with their commits.
const PREVIEWS_MAX: usize = 64;
/// A commit is expected within this time, plus the time to hash the file at [`SLOW_HASH_RATE`].
const COMMIT_TIME: Duration = Duration::from_secs(10);
/// Bytes per second.
const SLOW_HASH_RATE: u64 = 100 << 20;
/// A preview outlasts the waits for its commit, so that a waiting call finds the same inode.
const SHOWN_AFTER_WAITS: Duration = Duration::from_secs(5);

/// A few bytes that were overwritten in a large file or appended to it, and are durable on their author's disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilePreview {
    /// The changed file.
    pub file: FileId,
    /// The version that was changed.
    pub base: Dot,
    /// The manifest head of that version.
    #[serde(with = "oid_bytes")]
    pub base_head: Oid,
    /// The top tree of the new manifest. Unlike the head, the tree does not depend on the SHA-256.
    #[serde(with = "oid_bytes")]
    pub new_top: Oid,
    /// The new length.
    pub len: u64,
    /// The new modification time, in nanoseconds since 1970.
    pub mtime: i64,
    /// The changed bytes.
    pub patches: Vec<BytePatch>,
}

impl FilePreview {
    /// Returns whether the preview changes the version that `entry` shows.
    pub(crate) fn changes(&self, entry: &VisibleEntry) -> bool {
        previewable_version(entry) == Some((self.file, self.base)) && entry.blob == self.base_head
    }
}

/// Returns the version of a large file that has one name and no conflict.
pub(crate) fn previewable_version(entry: &VisibleEntry) -> Option<(FileId, Dot)> {
    let is_plain = entry.kind == FileKind::Large
        && entry.role == EntryRole::Main
        && entry.links == 0
        && entry.link_records.is_empty();
    match entry.versions.as_slice() {
        [version] if is_plain => Some((version.id, version.content)),
        _ => None,
    }
}

/// A preview that waits for its commit.
#[derive(Debug, Clone)]
pub(crate) struct ShownPreview {
    pub(crate) preview: Arc<FilePreview>,
    /// The number of the inode that shows the preview. The kernel may have forgotten the inode.
    pub(crate) ino: u64,
    /// Until this time, local changes of the file wait for the commit.
    pub(crate) awaited_until: Instant,
}

/// The previews that a volume shows, at most one for each file.
#[derive(Debug, Default)]
pub(crate) struct PreviewTable(BTreeMap<FileId, ShownPreview>);

impl PreviewTable {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a preview, unless its patches are invalid, the table is full, or the file has one.
    pub(crate) fn insert(&mut self, preview: Arc<FilePreview>, ino: u64, now: Instant) -> bool {
        let fits = self.0.len() < PREVIEWS_MAX
            && patch::are_small(&preview.patches)
            && preview
                .patches
                .iter()
                .all(|patch| patch.range().end <= preview.len);
        if !fits || self.0.contains_key(&preview.file) {
            return false;
        }
        let shown = ShownPreview {
            awaited_until: now + COMMIT_TIME + Duration::from_secs(preview.len / SLOW_HASH_RATE),
            preview,
            ino,
        };
        self.0.insert(shown.preview.file, shown);
        true
    }

    /// Returns the preview that replaces the content of `entry`.
    pub(super) fn for_entry(&self, entry: &VisibleEntry) -> Option<&ShownPreview> {
        let shown = self.0.get(&entry.id())?;
        shown.preview.changes(entry).then_some(shown)
    }

    pub(crate) fn get_mut(&mut self, file: FileId) -> Option<&mut ShownPreview> {
        self.0.get_mut(&file)
    }

    /// Returns whether a local change of the inode has to wait for a commit.
    pub(crate) fn is_awaited(&self, ino: u64, now: Instant) -> bool {
        self.0
            .values()
            .any(|shown| shown.ino == ino && now < shown.awaited_until)
    }

    /// Removes and returns the previews that have expired or that `is_over` selects.
    pub(crate) fn take_ended(
        &mut self,
        now: Instant,
        is_over: impl Fn(&FilePreview) -> bool,
    ) -> Vec<ShownPreview> {
        let ended = self.0.extract_if(.., |_, shown| {
            now >= shown.awaited_until + SHOWN_AFTER_WAITS || is_over(&shown.preview)
        });
        ended.map(|(_, shown)| shown).collect()
    }
}
