//! What a volume and a node know of one piece of content. The inventory derives its kind from this.

use crate::lifetime::ContentFacts;

/// The period in which the folder had a piece of content, as far as the snapshots of a cut tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotSpan {
    /// The time of the first snapshot with the content.
    pub from_ms: u64,
    /// The time of the first commit after the last snapshot with the content.
    pub until_ms: u64,
}

/// Everything that names one piece of content, with one field for each source.
#[derive(Clone, Debug, Default)]
pub struct ContentEvidence<'a> {
    /// The commits, the catalog of objects and the uploads.
    pub facts: ContentFacts<'a>,
    /// Whether a commit has the content as a large file, rather than as a pointer.
    pub has_manifest: bool,
    /// The snapshots with the content.
    pub snapshots: &'a [SnapshotSpan],
    /// Whether a branch or tag reaches the content.
    pub is_in_ref: bool,
    /// Whether a deleted or overwritten ref that is still kept reaches the content.
    pub is_in_former_ref: bool,
    /// Whether a side of an unsettled store has the content.
    pub is_in_store_side: bool,
    /// Whether a program or a command uses the content.
    pub is_in_use: bool,
    /// Whether the current version of a file that had the content has not arrived yet.
    pub lacks_successor: bool,
    /// Whether a purge lists the content, and nobody has written it since.
    pub is_purged: bool,
}
