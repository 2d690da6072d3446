//! The ids of a repository in the folder, which uses SHA-1 or SHA-256.
//!
//! The volume's own ids are always SHA-1, so gitoxide is built without SHA-256 and its id type does
//! not fit here. Pure. Threads: any.

use cellfs_base::sha256::Sha256Hasher;
use cellfs_storage::git::objects::ObjectKind;
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};

/// The hash function of a repository.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum GitObjectFormat {
    #[default]
    Sha1,
    Sha256,
}

pub(super) const OBJECT_FORMATS: [GitObjectFormat; 2] =
    [GitObjectFormat::Sha1, GitObjectFormat::Sha256];

impl GitObjectFormat {
    /// Returns the length of an id in bytes.
    pub(super) fn id_len(self) -> usize {
        match self {
            Self::Sha1 => 20,
            Self::Sha256 => 32,
        }
    }

    pub(super) fn hasher(self) -> RepositoryHasher {
        match self {
            Self::Sha1 => RepositoryHasher::Sha1(Box::new(gix_hash::hasher(gix_hash::Kind::Sha1))),
            Self::Sha256 => RepositoryHasher::Sha256(Box::default()),
        }
    }

    /// Returns a hasher that awaits the `len` bytes of an object.
    pub(super) fn object_hasher(self, kind: ObjectKind, len: u64) -> RepositoryHasher {
        let mut hasher = self.hasher();
        hasher.update(format!("{kind} {len}\0").as_bytes());
        hasher
    }

    /// Returns the id of an object. See [`RepositoryHasher::finish`].
    pub(super) fn id_of(self, kind: ObjectKind, data: &[u8]) -> Option<RepositoryObjectId> {
        let mut hasher = self.object_hasher(kind, data.len() as u64);
        hasher.update(data);
        hasher.finish()
    }
}

/// Computes an id from bytes that come in parts.
pub(super) enum RepositoryHasher {
    Sha1(Box<gix_hash::Hasher>),
    Sha256(Box<Sha256Hasher>),
}

impl RepositoryHasher {
    pub(super) fn update(&mut self, bytes: &[u8]) {
        match self {
            Self::Sha1(hasher) => hasher.update(bytes),
            Self::Sha256(hasher) => hasher.update(bytes),
        }
    }

    /// Returns `None` for bytes that were made to collide in SHA-1, which git refuses too.
    pub(super) fn finish(self) -> Option<RepositoryObjectId> {
        match self {
            Self::Sha1(hasher) => RepositoryObjectId::new(hasher.try_finalize().ok()?.as_slice()),
            Self::Sha256(hasher) => RepositoryObjectId::new(&hasher.finish()),
        }
    }
}

/// The id of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct RepositoryObjectId {
    /// The id, followed by zeros.
    bytes: [u8; 32],
    pub(super) format: GitObjectFormat,
}

impl RepositoryObjectId {
    /// Returns `None` if no format has ids of this length.
    pub(super) fn new(id: &[u8]) -> Option<Self> {
        let mut formats = OBJECT_FORMATS.into_iter();
        let format = formats.find(|format| format.id_len() == id.len())?;
        let mut bytes = [0; 32];
        bytes[..id.len()].copy_from_slice(id);
        Some(Self { bytes, format })
    }

    pub(super) fn from_hex(hex: &[u8]) -> Option<Self> {
        Self::new(&HEXLOWER_PERMISSIVE.decode(hex).ok()?)
    }

    pub(super) fn as_slice(&self) -> &[u8] {
        &self.bytes[..self.format.id_len()]
    }

    pub(super) fn to_hex(self) -> Vec<u8> {
        HEXLOWER.encode(self.as_slice()).into_bytes()
    }

    /// Returns the path of the loose object below `objects`.
    pub(super) fn loose_path(self) -> Vec<u8> {
        let mut path = self.to_hex();
        path.insert(2, b'/');
        path
    }
}
