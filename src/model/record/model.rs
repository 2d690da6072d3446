//! The per-file record: the unit of storage and merging.

use std::collections::BTreeMap;

use cellfs_base::id::{FileId, Oid};
use cellfs_base::name::EntryName;
use cellfs_base::stamp::{Dot, Stamp};
use serde::{Deserialize, Serialize};

use crate::record::tenure::TENURE_XATTR;

/// The blob of a version that has no content, such as a directory or a hard link.
pub const NO_BLOB: Oid = Oid::null(gix_hash::Kind::Sha1);

/// A file type and a content blob.
pub type TypedBlob = (FileKind, Oid);

/// The type of a file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Debug)]
pub enum FileKind {
    /// A directory. [`FileVersion::blob`] is the null id.
    Dir,
    /// A regular file. The blob holds the content.
    File,
    /// A symbolic link. The blob holds the target.
    Symlink,
    /// A submodule pushed through git. Preserved, but hidden in mounts.
    Gitlink,
    /// A named pipe. Has no blob and exists only in records, not in git trees.
    Fifo,
    /// A socket. Exists only in records.
    Socket,
    /// A character device, with Linux's 32-bit device number. Exists only in records.
    CharDevice(u32),
    /// A block device, with the device number. Exists only in records.
    BlockDevice(u32),
    /// A hard link to the given file.
    Link(FileId),
    /// A chunked regular file. The blob is the manifest head ([`cellfs_storage::chunk::manifest`]), and git
    /// trees hold a git-lfs pointer.
    Large,
}

impl FileKind {
    /// Returns whether git trees can represent the type.
    #[must_use]
    pub fn is_in_git(self) -> bool {
        matches!(
            self,
            Self::Dir | Self::File | Self::Symlink | Self::Gitlink | Self::Large
        )
    }

    /// Returns whether the type has content readable and writable through a mount.
    #[must_use]
    pub fn has_bytes(self) -> bool {
        matches!(self, Self::File | Self::Symlink | Self::Large)
    }

    /// Returns the type as seen by programs, mapping `Large` to `File`.
    #[must_use]
    pub fn posix_kind(self) -> Self {
        match self {
            Self::Large => Self::File,
            other => other,
        }
    }

    /// Returns the target of a hard link.
    #[must_use]
    pub fn link_target(self) -> Option<FileId> {
        match self {
            Self::Link(id) => Some(id),
            _ => None,
        }
    }
}

/// A surviving version of a file's content, identified by the writing commit.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize, Debug)]
pub struct FileVersion {
    /// The writing commit.
    pub stamp: Stamp,
    /// The file type.
    pub kind: FileKind,
    /// The content.
    #[serde(with = "oid_bytes")]
    pub blob: Oid,
    /// Sorted dots of the versions seen and replaced by the writer. Used to find merge bases.
    pub replaces: Vec<Dot>,
    /// Sorted dots of the locations where the version permanently remains a conflict copy, because
    /// the winning version was removed or renamed.
    pub copy_at: Vec<Dot>,
    /// Sorted dots of locations (primary or hard link) unlinked while the file had further names.
    /// The version never revives such a location.
    pub unlinked_from: Vec<Dot>,
}

impl FileVersion {
    /// Returns a version that replaces nothing and has no marks.
    pub(crate) fn new(stamp: Stamp, content: TypedBlob) -> Self {
        let (kind, blob) = content;
        Self {
            stamp,
            kind,
            blob,
            replaces: Vec::new(),
            copy_at: Vec::new(),
            unlinked_from: Vec::new(),
        }
    }

    /// Makes the version a permanent conflict copy at a location.
    pub(crate) fn mark_copy_at(&mut self, location: Dot) {
        self.copy_at.push(location);
        self.copy_at.sort_unstable();
        self.copy_at.dedup();
    }
}

/// A surviving location of a file.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize, Debug)]
pub struct FileLocation {
    /// The commit creating or moving the file.
    pub stamp: Stamp,
    /// The parent directory.
    pub parent: FileId,
    /// The entry name.
    pub name: EntryName,
    /// The previous location, for undoing the move to break a cycle.
    pub prev: Option<(FileId, EntryName)>,
}

/// A last-writer-wins register: the greater register wins, which is the one with the later stamp.
/// Only a faulty peer gives two values one stamp, and then the value breaks the tie.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Debug)]
pub struct LwwRegister<T> {
    /// The commit setting the value.
    pub stamp: Stamp,
    /// The value.
    pub value: T,
}

/// File metadata. Fields merge independently by last writer and never conflict.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize, Debug, Default)]
pub struct FileMetadata {
    /// Permission bits (12 bits, no file type).
    pub mode: Option<LwwRegister<u32>>,
    /// Modification time, nanoseconds since 1970.
    pub mtime: Option<LwwRegister<i64>>,
    /// Owner. Defaults to the owner of the mount.
    pub uid: Option<LwwRegister<u32>>,
    /// Group. Defaults to the group of the mount.
    pub gid: Option<LwwRegister<u32>>,
    /// Extended attributes, including ACLs. Merged independently by name.
    pub xattrs: BTreeMap<XattrName, LwwRegister<Option<Vec<u8>>>>,
}

impl FileMetadata {
    /// Returns the extended attributes that are set, as programs see them.
    pub fn into_xattrs(self) -> BTreeMap<XattrName, Vec<u8>> {
        let all = self.xattrs.into_iter();
        let all = all.filter(|(name, _)| !name.starts_with(TENURE_XATTR));
        all.filter_map(|(name, v)| Some((name, v.value?))).collect()
    }
}

/// Name of an extended attribute including the namespace, such as `user.x`.
pub type XattrName = Vec<u8>;

/// The replicated state of a file.
///
/// `content` and `location` are the asserted parts, written by commits. The lists are sorted by
/// stamp, latest first, without duplicates.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize, Debug, Default)]
pub struct Record {
    /// The file id.
    pub id: FileId,
    /// Surviving versions. Concurrent edits leave several.
    pub content: Vec<FileVersion>,
    /// Surviving locations. Concurrent moves leave several, and the first is visible.
    pub location: Vec<FileLocation>,
    /// Metadata.
    pub fields: FileMetadata,
    /// Parts computed by the merge, such as the location of a deleted file kept alive by a
    /// concurrent write. Identical on nodes with the same heads.
    pub derived: DerivedParts,
}

/// See [`Record::derived`]. Empty for most files, so large fields are boxed.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize, Debug, Default)]
pub struct DerivedParts {
    /// Overrides the asserted versions if non-empty. Holds a substitute for missing content or,
    /// after the last name was removed, the versions not unlinked from every name.
    pub content: Vec<FileVersion>,
    /// Substitute for a missing location, or for a location causing a directory cycle.
    pub location: Option<Box<FileLocation>>,
    /// The result of merging concurrent versions without a conflict.
    #[serde(with = "stored_text")]
    pub text: Option<Box<MergedText>>,
    /// Number of hard links to the file. See [`FileKind::Link`].
    pub links: u32,
}

/// The merged content of several versions.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct MergedText {
    /// The merged blob.
    pub blob: Oid,
    /// Dots of the merged versions, latest first.
    pub versions: Vec<Dot>,
    /// The latest modification time of the inputs, from which [`Self::mtime`] follows. `None` if
    /// the file shows its field `mtime` instead.
    pub inputs_mtime: Option<i64>,
}

/// The stored form of [`DerivedParts::text`].
mod stored_text {
    use cellfs_base::stamp::Dot;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::{MergedText, RawOid};

    /// The first two variants have the bytes of an `Option`, which stored records have in this place.
    #[derive(Serialize, Deserialize)]
    enum StoredText {
        Absent,
        Untimed(RawOid, Vec<Dot>),
        Timed(RawOid, Vec<Dot>, i64),
    }

    pub(super) fn serialize<S: Serializer>(
        text: &Option<Box<MergedText>>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let Some(text) = text else {
            return StoredText::Absent.serialize(serializer);
        };
        let blob = RawOid(text.blob);
        let versions = text.versions.clone();
        let stored = match text.inputs_mtime {
            None => StoredText::Untimed(blob, versions),
            Some(time) => StoredText::Timed(blob, versions, time),
        };
        stored.serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Box<MergedText>>, D::Error> {
        let (blob, versions, inputs_mtime) = match StoredText::deserialize(deserializer)? {
            StoredText::Absent => return Ok(None),
            StoredText::Untimed(blob, versions) => (blob, versions, None),
            StoredText::Timed(blob, versions, time) => (blob, versions, Some(time)),
        };
        Ok(Some(Box::new(MergedText {
            blob: blob.0,
            versions,
            inputs_mtime,
        })))
    }
}

/// Object ids as 20 raw bytes.
pub mod oid_bytes {
    use gix_hash::ObjectId;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    /// Writes the 20 bytes.
    ///
    /// # Errors
    /// Returns the serializer's error.
    pub fn serialize<S: Serializer>(id: &ObjectId, s: S) -> Result<S::Ok, S::Error> {
        <[u8; 20]>::try_from(id.as_slice())
            .map_err(serde::ser::Error::custom)?
            .serialize(s)
    }

    /// Reads 20 bytes.
    ///
    /// # Errors
    /// Returns the deserializer's error.
    pub fn deserialize<'de, D: Deserializer<'de>>(d: D) -> Result<ObjectId, D::Error> {
        Ok(ObjectId::from(<[u8; 20]>::deserialize(d)?))
    }
}

/// An object id inside an option or a list.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct RawOid(#[serde(with = "oid_bytes")] pub Oid);

/// Optional object ids as 20 raw bytes.
pub mod maybe_oid_bytes {
    use gix_hash::ObjectId;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::RawOid;

    /// Writes an optional id.
    ///
    /// # Errors
    /// Returns the serializer's error.
    pub fn serialize<S: Serializer>(id: &Option<ObjectId>, s: S) -> Result<S::Ok, S::Error> {
        id.map(RawOid).serialize(s)
    }

    /// Reads an optional id.
    ///
    /// # Errors
    /// Returns the deserializer's error.
    pub fn deserialize<'de, D: Deserializer<'de>>(d: D) -> Result<Option<ObjectId>, D::Error> {
        Ok(Option::<RawOid>::deserialize(d)?.map(|raw| raw.0))
    }
}
