//! Finds the record of an object id in the catalog's file, with eight bytes for each id. Pure.
//!
//! A slot has only the first characters of an id, so a few ids share a key. Only the records tell such ids apart.
//! Invariant: the slots sort like the ids as text.

use std::collections::BTreeSet;

/// The characters of base32, in the order of their bytes.
const SORTED_ALPHABET: &[u8; 32] = b"234567abcdefghijklmnopqrstuvwxyz";
/// The place of `a` in [`SORTED_ALPHABET`].
const FIRST_LETTER: u64 = 6;
/// The start of every id. The next character has three bits of the SHA-256, and each later character has five.
const ID_PREFIX: &[u8] = b"bafkrei";
const KEY_BITS: u32 = 33;
const POSITION_BITS: u32 = 30;
/// The most records that slots can name.
pub(super) const POSITIONS_MAX: u64 = 1 << POSITION_BITS;

/// Seven characters of an id as a number.
pub(super) fn key_of(sha256: &[u8; 32]) -> u64 {
    let bits = u64::from_be_bytes(sha256.as_chunks().0[0]) >> (64 - KEY_BITS);
    let rank = |shift: u32| (((bits >> shift) + FIRST_LETTER) % 32) << shift;
    (0..6).map(|place| rank(5 * place)).sum::<u64>() | bits >> 30 << 30
}

/// Returns the start of the ids with a key.
fn text_of(key: u64) -> Vec<u8> {
    let later = (0..6).rev().map(|place| (key >> (5 * place)) % 32);
    let ranks = [(key >> 30) + FIRST_LETTER].into_iter().chain(later);
    let characters = ranks.filter_map(|rank| SORTED_ALPHABET.get(usize::try_from(rank).ok()?));
    ID_PREFIX.iter().chain(characters).copied().collect()
}

/// Returns a key below which every id sorts before `text`.
pub(super) fn first_key_from(text: &[u8]) -> u64 {
    let raise = |key: u64, bit: u32| {
        if *text_of(key | 1 << bit) <= *text {
            key | 1 << bit
        } else {
            key
        }
    };
    (0..KEY_BITS).rev().fold(0, raise)
}

/// The key of an id, the position of the id's latest record, and whether the record is a deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CatalogSlot(u64);

impl CatalogSlot {
    pub(super) fn new(key: u64, position: u64, is_deleted: bool) -> Self {
        Self(key << (POSITION_BITS + 1) | position << 1 | u64::from(is_deleted))
    }

    /// Returns the slot that sorts before all others with this key.
    fn lowest_of(key: u64) -> Self {
        Self(key << (POSITION_BITS + 1))
    }

    pub(super) fn key(self) -> u64 {
        self.0 >> (POSITION_BITS + 1)
    }

    pub(super) fn position(self) -> u64 {
        (self.0 >> 1) % POSITIONS_MAX
    }

    pub(super) fn is_deleted(self) -> bool {
        self.0 % 2 == 1
    }
}

/// The slots of one volume.
#[derive(Debug, Default)]
pub(super) struct CatalogIndex {
    pub(super) slots: BTreeSet<CatalogSlot>,
    /// The total length of the objects that are not deleted.
    pub(super) bytes: u128,
}

impl CatalogIndex {
    /// Lists the slots from a key on.
    pub(super) fn slots_from(&self, key: u64) -> impl Iterator<Item = CatalogSlot> {
        self.slots.range(CatalogSlot::lowest_of(key)..).copied()
    }
}

#[cfg(test)]
mod tests {
    use cellfs_base::cid::Cid;

    use super::*;

    #[test]
    fn a_key_is_the_start_of_the_id() {
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..1000 {
            let sha256 = std::array::from_fn(|_| random.u8(..));
            let id = Cid::File(sha256).to_string();
            let key = key_of(&sha256);
            assert!(id.as_bytes().starts_with(&text_of(key)), "{id}");
            assert_eq!(first_key_from(id.as_bytes()), key);
            assert!(first_key_from(&id.as_bytes()[..random.usize(..20)]) <= key);
        }
    }
}
