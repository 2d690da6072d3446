//! Derives the id of an item of the trash from that of its file, and back. Stored ids depend on it. Pure.

use cellfs_base::id::{BranchId, FileId};

use crate::merge::git_import::PATH_BIT;

/// Ids from a counter stay below this number, and ids from a hash practically never do.
const COUNTED_IDS_MAX: u64 = 1 << 40;

/// Returns a number that every node derives from the same bytes.
#[must_use]
pub fn hash_to_number(bytes: &[u8]) -> u64 {
    let hash = blake3::hash(bytes);
    u64::from_le_bytes(hash.as_bytes().first_chunk().copied().unwrap_or_default())
}

/// Returns the id of the item that the file `id` becomes when `branch` moves it to the trash. Each
/// branch makes another item, and the id never equals one from a counter.
#[must_use]
pub fn trashed_id(id: FileId, branch: BranchId) -> FileId {
    let branch = (id.branch ^ hash_to_number(&branch.0.to_le_bytes())) | PATH_BIT;
    FileId { branch, ..id }
}

/// Undoes [`trashed_id`]. For any other id from a hash, the result is merely an unused id.
#[must_use]
pub fn original_id(id: FileId, branch: BranchId) -> Option<FileId> {
    let mut original = trashed_id(id, branch);
    if id.n < COUNTED_IDS_MAX {
        original.branch &= !PATH_BIT;
    }
    (id.branch & PATH_BIT != 0).then_some(original)
}

#[cfg(test)]
mod tests {
    use testkit::SeededRng;

    use super::*;
    use crate::merge::git_import::path_id;

    #[test]
    fn an_item_leads_back_to_its_file() {
        let mut rng = SeededRng::new(testkit::read_seed("CELLFS_TEST_SEED"));
        for n in 1..1000 {
            let branch = BranchId(rng.next_u64() >> 1 | 1);
            let other = BranchId(rng.next_u64() >> 1 | 1);
            let counted = FileId {
                branch: branch.0,
                n,
            };
            assert_eq!(original_id(counted, branch), None);
            for id in [counted, path_id(n.to_string().as_bytes(), None)] {
                let item = trashed_id(id, branch);
                assert!(item != id && item != trashed_id(id, other));
                assert_eq!(original_id(item, branch), Some(id));
                assert_ne!(original_id(item, other).unwrap().branch, other.0);
            }
        }
    }
}
