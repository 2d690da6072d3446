//! Changes: the operations a commit applies to a state.
//!
//! A change lists the replaced parts by dot, so parts unseen by the author survive. A change also
//! re-asserts the derived parts of the file and of every ancestor (merge rule 6). For example,
//! writing in a deleted directory kept only for surviving children makes the directory permanent
//! again.
//!
//! Changes are meant for the state seen by the author, but also apply to later states: a write
//! revives a deleted file, and a non-empty directory is not dropped.

use std::collections::BTreeMap;

use cellfs_base::id::{BranchId, FileId, Oid};
use cellfs_base::name::EntryName;
use cellfs_base::stamp::{Dot, Hlc, Stamp};
use serde::{Deserialize, Serialize};

use crate::record::model::{FileKind, Record, TypedBlob, XattrName, maybe_oid_bytes, oid_bytes};

pub use crate::record::applier::apply;
pub use crate::record::fields::MOUNT_OWNER;

/// Placeholder for the dot of the commit containing the change.
///
/// A second write or move of a file in a batch implicitly replaces the first.
/// [`RecordChange::Drop`] removes parts from the same batch only if listed, by placeholder or by
/// actual dot.
pub const PENDING_DOT: Dot = Dot {
    branch: BranchId(0),
    seq: 0,
};

/// Stands for the commit that is being planned.
pub const PENDING_STAMP: Stamp = Stamp {
    hlc: Hlc(u64::MAX),
    branch: PENDING_DOT.branch,
    seq: PENDING_DOT.seq,
};

/// A single operation on a state.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum RecordChange {
    /// Creates a file.
    Create {
        /// The new id, assigned by the author.
        id: FileId,
        /// The parent directory.
        parent: FileId,
        /// The entry name.
        name: EntryName,
        /// The file type.
        kind: FileKind,
        /// The content, or the null id for a directory.
        #[serde(with = "oid_bytes")]
        blob: Oid,
    },
    /// Writes a new version of a file.
    Write {
        /// The file.
        id: FileId,
        /// The replaced versions.
        base: Vec<Dot>,
        /// The new file type.
        kind: FileKind,
        /// The new content.
        #[serde(with = "oid_bytes")]
        blob: Oid,
    },
    /// Moves or renames a file.
    Move {
        /// The file.
        id: FileId,
        /// The replaced locations.
        base: Vec<Dot>,
        /// The new parent directory.
        parent: FileId,
        /// The new name.
        name: EntryName,
        /// The previous parent and name.
        prev: Option<(FileId, EntryName)>,
    },
    /// Removes versions and locations. The file is deleted when nothing remains.
    Drop {
        /// The file.
        id: FileId,
        /// The removed versions.
        content: Vec<Dot>,
        /// The removed locations.
        location: Vec<Dot>,
    },
    /// Removes a name of a hard-linked file: the primary location, or a [`FileKind::Link`] record
    /// dropped by an earlier change. The file survives under any remaining names.
    Unlink {
        /// The file.
        id: FileId,
        /// Versions seen by the author. Such versions are deleted with the last name and never
        /// revive the removed name.
        content: Vec<Dot>,
        /// The location dots of the removed name.
        location: Vec<Dot>,
    },
    /// Keeps a version as a conflict copy after the winning version at the location was removed or
    /// renamed.
    MarkCopy {
        /// The file.
        id: FileId,
        /// The version.
        content: Dot,
        /// The location.
        location: Dot,
    },
    /// Sets a metadata field.
    Field {
        /// The file.
        id: FileId,
        /// The value.
        field: MetadataUpdate,
    },
    /// Updates or deletes a branch or tag.
    Ref {
        /// The full name, such as `refs/heads/x`.
        name: String,
        /// The replaced values.
        base: Vec<Dot>,
        /// The new target, or `None` to delete.
        #[serde(with = "maybe_oid_bytes")]
        to: Option<Oid>,
    },
}

/// An update of a metadata field.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum MetadataUpdate {
    /// Permission bits.
    SetMode(u32),
    /// Modification time, nanoseconds since 1970.
    SetMtime(i64),
    /// Owner.
    SetUid(u32),
    /// Group.
    SetGid(u32),
    /// Sets or removes an extended attribute.
    SetXattr {
        /// The attribute name.
        name: XattrName,
        /// The new value, or `None` to remove.
        value: Option<Vec<u8>>,
    },
}

impl MetadataUpdate {
    /// Returns the updates turning the extended attributes `old` into `new`.
    #[must_use]
    pub fn diff_xattrs(
        old: &BTreeMap<XattrName, Vec<u8>>,
        new: &BTreeMap<XattrName, Vec<u8>>,
    ) -> Vec<Self> {
        let gone = old.keys().filter(|name| !new.contains_key(*name));
        let set = new.keys().filter(|name| old.get(*name) != new.get(*name));
        let update = |name: &XattrName| Self::SetXattr {
            name: name.clone(),
            value: new.get(name).cloned(),
        };
        gone.chain(set).map(update).collect()
    }
}

impl RecordChange {
    /// Returns the change that replaces the versions `base` of a file with new content.
    pub fn write(id: FileId, base: Vec<Dot>, content: TypedBlob) -> Self {
        let (kind, blob) = content;
        Self::Write {
            id,
            base,
            kind,
            blob,
        }
    }

    /// Returns the change that removes some versions of a file, and none of its locations.
    pub fn drop_versions(id: FileId, content: Vec<Dot>) -> Self {
        Self::Drop {
            id,
            content,
            location: Vec::new(),
        }
    }

    /// Returns the change that removes every version and location of a record.
    pub fn drop_all(record: &Record) -> Self {
        let content = record.version_dots();
        let location = record.location_dots();
        Self::Drop {
            id: record.id,
            content,
            location,
        }
    }

    /// Returns the affected file, or `None` for a ref change.
    #[must_use]
    pub fn id(&self) -> Option<FileId> {
        match self {
            Self::Create { id, .. }
            | Self::Write { id, .. }
            | Self::Move { id, .. }
            | Self::Drop { id, .. }
            | Self::Unlink { id, .. }
            | Self::MarkCopy { id, .. }
            | Self::Field { id, .. } => Some(*id),
            Self::Ref { .. } => None,
        }
    }

    /// Returns the blob of a create or write. The null id means the content is not hashed yet.
    #[must_use]
    pub fn blob(&self) -> Option<Oid> {
        match self {
            Self::Create { blob, .. } | Self::Write { blob, .. } => Some(*blob),
            _ => None,
        }
    }

    /// Returns the file type of a create or write.
    #[must_use]
    pub fn kind(&self) -> Option<FileKind> {
        match self {
            Self::Create { kind, .. } | Self::Write { kind, .. } => Some(*kind),
            _ => None,
        }
    }

    /// Applies `f` to every dot in the change.
    #[must_use]
    pub fn map_dots(mut self, f: impl Fn(Dot) -> Dot) -> Self {
        let all = |dots: &mut Vec<Dot>| dots.iter_mut().for_each(|d| *d = f(*d));
        match &mut self {
            Self::Write { base, .. } | Self::Move { base, .. } | Self::Ref { base, .. } => {
                all(base);
            }
            Self::Drop {
                content, location, ..
            }
            | Self::Unlink {
                content, location, ..
            } => {
                all(content);
                all(location);
            }
            Self::MarkCopy {
                content, location, ..
            } => {
                *content = f(*content);
                *location = f(*location);
            }
            Self::Create { .. } | Self::Field { .. } => {}
        }
        self
    }

    /// Returns the file and the versions replaced or removed by the change.
    pub fn replaced_versions_mut(&mut self) -> Option<(FileId, &mut Vec<Dot>)> {
        match self {
            Self::Write { id, base, .. } => Some((*id, base)),
            Self::Drop { id, content, .. } | Self::Unlink { id, content, .. } => {
                Some((*id, content))
            }
            _ => None,
        }
    }
}
