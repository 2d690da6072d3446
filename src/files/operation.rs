//! What clients can ask of the service, and what they get back. Pure.
//!
//! A forwarded operation and its answer travel as the JSON of these types, so a new field needs a
//! default.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use cellfs_base::cid::Cid;
use cellfs_base::content::ContentReader;
use cellfs_base::id::VolumeName;
use cellfs_base::listing::{EntryDescription, ListingPage, ListingQuery};
use cellfs_base::path::VolumePath;
use cellfs_base::precondition::RequestConditions;
use cellfs_cell::approval::WriteProposal;
use cellfs_replication::levels::reports::ReplicaReport;
use cellfs_volume::fs::by_path::{PathChange, PathEdit};
use serde::{Deserialize, Serialize};

use super::error::{BATCH_CHANGES_MAX, FilesError, FilesResult};

/// What a client reads.
#[derive(Debug, Serialize, Deserialize)]
pub enum ReadTarget {
    /// A file, the target of a symbolic link, or a directory.
    Path {
        /// The path within the volume.
        path: VolumePath,
        /// A time or version in the past.
        at: Option<String>,
        /// The entries to list if the path is a directory.
        page: ListingQuery,
    },
    /// Content by id. The members are asked if this node lacks the content.
    Object(Cid),
    /// The added objects, whose names are their ids.
    Objects(ListingQuery),
}

/// What a client writes.
#[derive(Debug, Serialize, Deserialize)]
pub enum WriteOperation {
    /// Changes that become one commit, or fail together. Each sees the state before the commit, so
    /// none may depend on another. A single new directory at the root creates the volume.
    Paths(Vec<PathChange>),
    /// Stores an object, unless its id differs from the given one.
    StoreObject(Option<Cid>),
    /// Deletes an object on all nodes.
    DeleteObject(Cid),
    /// [`Self::StoreObject`] with conditions. The tag of an object is its id.
    StoreObjectIf(Option<Cid>, RequestConditions),
    /// [`Self::DeleteObject`] with conditions.
    DeleteObjectIf(Cid, RequestConditions),
}

/// The result of a read.
#[derive(Debug, Serialize, Deserialize)]
pub enum PathContents {
    /// A file, the target of a symbolic link, or an object, which has no modification time.
    File {
        /// Its time tells when the path got this content, which is not the file's own time.
        description: EntryDescription,
        /// The version of the volume that was read.
        version: Option<String>,
        /// The bytes, which are not serialized with the other fields.
        #[serde(skip)]
        content: StoredContent,
    },
    /// A page of a directory, or of the objects.
    Directory(ListingPage),
}

/// The bytes behind a path or an id.
pub enum StoredContent {
    /// Content in memory.
    Buffered(Bytes),
    /// Content that is read, and perhaps fetched, step by step.
    Streamed(Box<dyn ContentReader>),
}

impl fmt::Debug for StoredContent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoredContent").finish_non_exhaustive()
    }
}

impl StoredContent {
    /// Returns the length of the content in bytes.
    pub fn size(&self) -> u64 {
        match self {
            Self::Buffered(bytes) => bytes.len() as u64,
            Self::Streamed(reader) => reader.len(),
        }
    }
}

impl Default for StoredContent {
    fn default() -> Self {
        Self::Buffered(Bytes::new())
    }
}

/// A write that is durable on the answering node, and how far it has spread.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct WriteReceipt {
    /// The outcome of each change, in order.
    pub entries: Vec<WrittenEntry>,
    /// The version of the volume after the write.
    pub version: Option<String>,
    /// The nodes that have confirmed.
    pub replicas: ReplicaReport,
    /// The time spent waiting for other nodes.
    pub waited: Duration,
}

impl WriteReceipt {
    /// Fails if the write has missed a level, for a gateway that does not show the receipt.
    pub fn require_level(self) -> FilesResult<()> {
        if self.replicas.reached {
            return Ok(());
        }
        Err(FilesError::LevelMissed(self.replicas))
    }
}

/// The outcome of one change.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct WrittenEntry {
    /// Whether the written path or id is new.
    pub is_created: bool,
    /// The tag of the written entry, or the id of the written object.
    pub etag: Option<String>,
}

/// What an operation is about, as far as the seven steps care.
#[derive(Clone, Copy, Debug)]
pub(super) enum FilesSubject<'a> {
    Path(&'a VolumePath),
    /// An object, or without an id the collection of objects.
    Object(Option<Cid>),
}

impl<'a> FilesSubject<'a> {
    /// Returns the path that a grant must cover.
    pub(super) fn scope(self) -> &'a VolumePath {
        match self {
            Self::Path(path) => path,
            // An id can name the content of any path.
            Self::Object(_) => VolumePath::ROOT,
        }
    }

    /// Returns the key that selects the leader. All nodes must agree on it.
    pub(super) fn key(self) -> Vec<u8> {
        match self {
            Self::Path(path) => path.as_bytes().to_vec(),
            Self::Object(id) => id.map(|id| id.to_string()).unwrap_or_default().into(),
        }
    }
}

impl ReadTarget {
    pub(super) fn subject(&self) -> FilesSubject<'_> {
        match self {
            Self::Path { path, .. } => FilesSubject::Path(path),
            Self::Object(id) => FilesSubject::Object(Some(*id)),
            Self::Objects(_) => FilesSubject::Object(None),
        }
    }
}

/// One change of a write, as far as the seven steps care.
pub(super) struct WritePart<'a> {
    pub(super) subject: FilesSubject<'a>,
    destination: Option<&'a VolumePath>,
    /// The word for the change that the `--before-accept` command gets.
    action: &'static str,
    pub(super) has_content: bool,
}

impl<'a> WritePart<'a> {
    fn new(action: &'static str, subject: FilesSubject<'a>, to: Option<&'a VolumePath>) -> Self {
        Self {
            subject,
            destination: to,
            action,
            has_content: matches!(action, "put" | "put-object"),
        }
    }

    fn of_path(change: &'a PathChange) -> Self {
        let action = match change.edit {
            PathEdit::Write(_) | PathEdit::Revise(..) => "put",
            PathEdit::MakeDirectory(_) => "mkdir",
            PathEdit::MakeLink(_) => "symlink",
            PathEdit::SetAttributes(_) => "attributes",
            PathEdit::Delete { .. } => "delete",
            PathEdit::Transfer { is_copy: true, .. } => "copy",
            PathEdit::Transfer { .. } | PathEdit::Rename(_) => "rename",
        };
        let subject = FilesSubject::Path(&change.path);
        Self::new(action, subject, change.destination())
    }

    /// Returns the paths that a grant must cover.
    pub(super) fn paths(&self) -> impl Iterator<Item = &'a VolumePath> + use<'a> {
        [self.subject.scope()].into_iter().chain(self.destination)
    }

    /// Describes the change, without its content, to the `--before-accept` command.
    pub(super) fn proposal(&self, volume: &VolumeName, author: &str) -> WriteProposal {
        let mut proposal = WriteProposal::new(self.action, volume, author);
        proposal.to = self.destination.cloned();
        match self.subject {
            FilesSubject::Path(path) => proposal.path = Some(path.clone()),
            FilesSubject::Object(id) => proposal.id = id.map(|id| id.to_string()),
        }
        proposal
    }
}

impl WriteOperation {
    /// Returns the changes in order. There is at least one, so every write meets the scope check.
    pub(super) fn parts(&self) -> FilesResult<Vec<WritePart<'_>>> {
        let object = |action, id| vec![WritePart::new(action, FilesSubject::Object(id), None)];
        Ok(match self {
            Self::Paths(changes) if !(1..=BATCH_CHANGES_MAX).contains(&changes.len()) => {
                return Err(FilesError::BatchLength);
            }
            Self::Paths(changes) => changes.iter().map(WritePart::of_path).collect(),
            Self::StoreObject(id) | Self::StoreObjectIf(id, _) => object("put-object", *id),
            Self::DeleteObject(id) | Self::DeleteObjectIf(id, _) => {
                object("delete-object", Some(*id))
            }
        })
    }
}
