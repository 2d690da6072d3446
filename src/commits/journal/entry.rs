//! The types of journal entries.

use std::collections::BTreeSet;

use cellfs_base::id::LeaseId;
use cellfs_base::id::{BranchId, FileId, Oid};
use cellfs_base::stamp::{Dot, Stamp};
use cellfs_model::record::change::RecordChange;
use cellfs_model::record::model::{FileKind, oid_bytes};
use serde::{Deserialize, Serialize};

/// The atomic unit of the journal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JournalEntry {
    /// A run of the node started, with the given branch.
    Started(BranchId),
    /// The effects of a single file system operation.
    Op(Vec<JournalPatch>),
    /// A commit is durable: the head record.
    Committed(HeadRecord),
    /// A remote head was admitted. The head's closure is durable.
    Admitted(#[serde(with = "oid_bytes")] Oid),
    /// A pack stream of objects not yet in a pack file.
    Objects(#[serde(with = "whole")] Vec<u8>),
    /// A commit for ordered directories is durable. It counts once the voters have accepted it.
    Proposed(ProposalRecord),
    /// The proposed commits are set aside.
    Withdrawn,
}

/// A change to a file, made through a mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JournalPatch {
    /// A metadata change. [`Dot::default`] is a placeholder for the commit that will hold the
    /// change.
    Meta(RecordChange),
    /// Starts a new version of a file. Later patches apply on top of `blob`.
    Open {
        /// The file.
        id: FileId,
        /// The versions that the writer saw.
        base: Vec<Dot>,
        /// The file type.
        kind: FileKind,
        /// The initial content, or the null id for an empty file.
        #[serde(with = "oid_bytes")]
        blob: Oid,
    },
    /// Bytes written. An empty write only gives the time of the last write to an overlay file.
    Bytes {
        /// The file.
        id: FileId,
        /// Offset in bytes.
        at: u64,
        /// The bytes.
        #[serde(with = "whole")]
        data: Vec<u8>,
        /// When, nanoseconds since 1970.
        mtime: i64,
    },
    /// The file was truncated, or extended with zeros.
    Size {
        /// The file.
        id: FileId,
        /// The new size in bytes.
        len: u64,
        /// When, nanoseconds since 1970.
        mtime: i64,
    },
    /// The content is in `overlay/<number>` from now on.
    Overlay {
        /// The file.
        id: FileId,
        /// The overlay file.
        file: u64,
    },
    /// Programs may write to `overlay/<number>` through passthrough. Holds across commits, until
    /// the next `Bind` or [`JournalPatch::Unbind`] of the overlay file.
    Bind {
        /// The file.
        id: FileId,
        /// The kind of `blob`.
        kind: FileKind,
        /// The base versions. If the versions' commit never completed, the previous binding
        /// applies.
        base: Vec<Dot>,
        /// The id of the unmodified content.
        #[serde(with = "oid_bytes")]
        blob: Oid,
        /// The overlay file.
        file: u64,
    },
    /// Ends a binding. The passthrough writes have been accounted for.
    Unbind {
        /// The overlay file.
        file: u64,
    },
    /// Says that the other patches of the entry change an ordered directory.
    Ordered {
        /// The directory's lease.
        lease: LeaseId,
        /// The branch of the commit that is to hold the change.
        branch: BranchId,
    },
}

impl JournalEntry {
    /// Returns the head record, which says which entries a commit has covered.
    #[must_use]
    pub fn head_record(&self) -> Option<&HeadRecord> {
        match self {
            Self::Committed(head) | Self::Proposed(ProposalRecord { head, .. }) => Some(head),
            _ => None,
        }
    }
}

impl JournalPatch {
    /// Returns the id of the affected file, if any.
    #[must_use]
    pub fn id(&self) -> Option<FileId> {
        match self {
            Self::Meta(c) => c.id(),
            Self::Open { id, .. }
            | Self::Bytes { id, .. }
            | Self::Size { id, .. }
            | Self::Overlay { id, .. }
            | Self::Bind { id, .. } => Some(*id),
            Self::Unbind { .. } | Self::Ordered { .. } => None,
        }
    }
}

/// The head record: the journal entry that completes a commit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeadRecord {
    /// Branch, sequence number and time.
    pub stamp: Stamp,
    /// The record commit.
    #[serde(with = "oid_bytes")]
    pub head: Oid,
    /// Number of file ids allocated on the branch.
    pub births: u64,
    /// The commit includes the entries up to this number, except for entries about the files in
    /// `held`.
    pub upto: u64,
    /// Files held back because a write was still in progress.
    pub held: Vec<FileId>,
}

/// The head record of a commit that waits for the voters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProposalRecord {
    /// The commit.
    pub head: HeadRecord,
    /// How the commit is to be proposed.
    pub terms: ProposalTerms,
}

/// What holds for a proposed commit together with its unaccepted ancestors.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProposalTerms {
    /// The leases of the changed directories.
    pub leases: Vec<LeaseId>,
    /// The commit may change other paths too, so no folder shows it before it is accepted.
    pub is_hidden: bool,
    /// The commit may hold requests with ids, and must be accepted together with their answers.
    pub needs_answers: bool,
}

/// Serializes a byte vector in bulk instead of byte by byte. The encoding is the same.
mod whole {
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(b: &[u8], to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(b)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
        bytes::Bytes::deserialize(from).map(Vec::from)
    }
}

/// Returns the numbers of the overlay files still bound at the end of the journal.
pub fn bound_overlays(entries: &[(u64, JournalEntry)]) -> Vec<u64> {
    let mut out = BTreeSet::new();
    for patch in patches_of(entries) {
        match patch {
            JournalPatch::Bind { file, .. } => drop(out.insert(*file)),
            JournalPatch::Unbind { file } => drop(out.remove(file)),
            _ => {}
        }
    }
    out.into_iter().collect()
}

/// Returns the patches of all operations among `entries`, in their order.
pub fn patches_of(entries: &[(u64, JournalEntry)]) -> impl Iterator<Item = &JournalPatch> {
    entries.iter().flat_map(|(_, entry)| match entry {
        JournalEntry::Op(patches) => patches.as_slice(),
        _ => &[],
    })
}
