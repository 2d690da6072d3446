//! One entry of the catalog, and its bytes on the disk and on the network. All functions are pure.

use std::num::NonZeroU32;

use cellfs_base::id::{NodeId, VolumeName};
use serde::{Deserialize, Serialize};

use super::index::{CatalogSlot, key_of};

pub(super) const RECORD_BYTES: usize = 65;
/// The bits of a stored length that are the length.
const LEN_BITS: u32 = 44;

/// Stands for a volume's name, which would more than double the size of an entry.
pub(super) type VolumeKey = [u8; 16];

/// What is to become of an object. At equal times the later variant wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ObjectFate {
    /// Only stored entries have this fate. It counts as `Replicated`.
    Stored,
    /// Without a number of copies, every node that keeps everything fetches the content.
    Replicated,
    /// The object has been deleted.
    Deleted,
}

/// Stands for the node that has deleted an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RemoverTag(NonZeroU32);

impl RemoverTag {
    pub(super) fn of(node: NodeId) -> Self {
        let start = u32::from_le_bytes(node.0.first_chunk().copied().unwrap_or_default());
        Self(NonZeroU32::new(start >> (LEN_BITS - u32::BITS)).unwrap_or(NonZeroU32::MIN))
    }
}

/// An entry as the file and the members have it.
#[derive(Serialize, Deserialize)]
struct PackedCatalogEntry {
    volume: VolumeKey,
    sha256: [u8; 32],
    len_and_remover: u64,
    time_ms: u64,
    fate: ObjectFate,
}

impl From<CatalogEntry> for PackedCatalogEntry {
    fn from(entry: CatalogEntry) -> Self {
        let remover = entry.remover.map_or(0, |tag| u64::from(tag.0.get()));
        Self {
            volume: entry.volume,
            sha256: entry.sha256,
            len_and_remover: entry.len | remover << LEN_BITS,
            time_ms: entry.time_ms,
            fate: entry.fate,
        }
    }
}

impl From<PackedCatalogEntry> for CatalogEntry {
    fn from(packed: PackedCatalogEntry) -> Self {
        let remover = u32::try_from(packed.len_and_remover >> LEN_BITS)
            .ok()
            .and_then(NonZeroU32::new);
        let remover = remover.filter(|_| packed.fate == ObjectFate::Deleted);
        let len = match remover {
            Some(_) => packed.len_and_remover % (1 << LEN_BITS),
            None => packed.len_and_remover,
        };
        Self {
            volume: packed.volume,
            sha256: packed.sha256,
            len,
            time_ms: packed.time_ms,
            fate: packed.fate,
            remover: remover.map(RemoverTag),
        }
    }
}

/// The latest change of one object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "PackedCatalogEntry", into = "PackedCatalogEntry")]
pub struct CatalogEntry {
    pub(super) volume: VolumeKey,
    /// The hash of the object's content.
    pub sha256: [u8; 32],
    /// The object's length in bytes.
    pub len: u64,
    /// The time of the change, in milliseconds since 1970.
    pub time_ms: u64,
    /// Whether the object is stored or deleted.
    pub fate: ObjectFate,
    /// The author of a deletion. A stored entry may lack it.
    pub(super) remover: Option<RemoverTag>,
}

pub(super) fn volume_key(name: &VolumeName) -> VolumeKey {
    let mut key = [0; 16];
    let mut hasher = blake3::Hasher::new();
    let hasher = hasher.update(name.as_str().as_bytes());
    hasher.finalize_xof().fill(&mut key);
    key
}

impl CatalogEntry {
    /// Returns whether this entry is `other` or wins over `other`.
    pub fn supersedes_or_equals(&self, other: &Self) -> bool {
        let rank = |entry: &Self| (entry.time_ms, entry.fate, entry.remover, entry.len);
        rank(self) >= rank(other)
    }

    /// Returns whether the entry belongs to the volume.
    pub fn is_in(&self, volume: &VolumeName) -> bool {
        self.volume == volume_key(volume)
    }

    pub(super) fn live_bytes(&self) -> u128 {
        if self.fate == ObjectFate::Deleted {
            0
        } else {
            self.len.into()
        }
    }

    pub(super) fn slot_at(&self, position: u64) -> CatalogSlot {
        CatalogSlot::new(
            key_of(&self.sha256),
            position,
            self.fate == ObjectFate::Deleted,
        )
    }

    pub(super) fn encode(&self) -> [u8; RECORD_BYTES] {
        let len = PackedCatalogEntry::from(*self)
            .len_and_remover
            .to_le_bytes();
        let time = self.time_ms.to_le_bytes();
        let parts: [&[u8]; 5] = [&self.volume, &self.sha256, &len, &time, &[self.fate as u8]];
        parts.concat().try_into().expect("the parts fill a record")
    }

    pub(super) fn decode(record: &[u8; RECORD_BYTES]) -> Option<Self> {
        let (volume, rest) = record.split_first_chunk()?;
        let (sha256, rest) = rest.split_first_chunk()?;
        let (len, rest) = rest.split_first_chunk()?;
        let (time, fate) = rest.split_first_chunk()?;
        let fates = [
            ObjectFate::Stored,
            ObjectFate::Replicated,
            ObjectFate::Deleted,
        ];
        let packed = PackedCatalogEntry {
            volume: *volume,
            sha256: *sha256,
            len_and_remover: u64::from_le_bytes(*len),
            time_ms: u64::from_le_bytes(*time),
            fate: *fates.get(usize::from(*fate.first()?))?,
        };
        Some(packed.into())
    }
}
