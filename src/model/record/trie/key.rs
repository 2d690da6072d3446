//! Keys: 192 bits, read as 64 octal digits.

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;

/// Digits of a key.
pub const DIGITS: usize = 64;
/// Number of digits shared by the names in a directory: a zero bit and the 128-bit directory id.
pub const PARENT_DIGITS: usize = 43;

/// The position of an entry in a trie. Sorts by digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TrieKey([u8; 24]);

impl TrieKey {
    /// Returns the key of a record: a zero bit, the id, then zeros. The last six id bits form two
    /// whole digits, so an aligned run of 64 ids shares a leaf.
    #[must_use]
    pub fn of_id(id: FileId) -> Self {
        Self::with_tail(id, 0)
    }

    /// Returns the key of a name: a zero bit, the directory id, then 63 bits of the name's hash.
    #[must_use]
    pub fn of_name(parent: FileId, name: &EntryName) -> Self {
        let mut head = [0; 8];
        head.copy_from_slice(&blake3::hash(name.as_bytes()).as_bytes()[..8]);
        Self::with_tail(parent, u64::from_be_bytes(head) >> 1)
    }

    fn with_tail(id: FileId, tail63: u64) -> Self {
        let id = id.as_u128();
        let low = if id & 1 == 1 { 1 << 63 } else { 0 };
        let mut bytes = [0; 24];
        let (head, tail) = bytes.split_at_mut(16);
        head.copy_from_slice(&(id >> 1).to_be_bytes());
        tail.copy_from_slice(&(low | tail63).to_be_bytes());
        Self(bytes)
    }

    /// The `i`th digit, 0 to 7; 0 past the end.
    #[must_use]
    pub fn digit(&self, i: usize) -> u8 {
        let bit = i * 3;
        let byte = |n: usize| u16::from(self.0.get(n).copied().unwrap_or(0));
        let pair = (byte(bit / 8) << 8) | byte(bit / 8 + 1);
        u8::try_from((pair >> (13 - bit % 8)) & 7).unwrap_or(0)
    }

    /// Counts the consecutive equal digits starting at `from`.
    #[must_use]
    pub fn common_digits(&self, other: &Self, from: usize) -> usize {
        (from..DIGITS)
            .take_while(|i| self.digit(*i) == other.digit(*i))
            .count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digits_are_octal_groups_of_the_id() {
        let key = TrieKey::of_id(FileId {
            branch: u64::MAX,
            n: 0b101_001,
        });
        let digits: Vec<u8> = (0..DIGITS).map(|i| key.digit(i)).collect();
        assert_eq!(digits[..3], [3, 7, 7]);
        assert_eq!(digits[41..44], [5, 1, 0]);
        assert_eq!(key.digit(99), 0);
    }

    #[test]
    fn names_of_one_directory_share_their_prefix() {
        let dir = FileId { branch: 9, n: 7 };
        let a = TrieKey::of_name(dir, &EntryName::new("a").expect("valid"));
        let b = TrieKey::of_name(dir, &EntryName::new("b").expect("valid"));
        assert!(a.common_digits(&b, 0) >= PARENT_DIGITS && a != b);
        assert!(TrieKey::of_id(dir).common_digits(&a, 0) >= PARENT_DIGITS);
    }
}
