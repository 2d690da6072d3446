//! Object lookup by abbreviated id.

use std::collections::{BTreeSet, HashSet};

use cellfs_base::id::Oid;
use cellfs_base::sync::read_lock;

use super::BareRepo;
use crate::git::objects::ObjectError;

/// Shorter prefixes match too many objects.
const PREFIX_DIGITS_MIN: usize = 4;

impl BareRepo {
    /// Returns the sorted ids starting with `hex`. An invalid or too short prefix matches nothing.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub fn find_by_prefix(&self, hex: &str) -> Result<Vec<Oid>, ObjectError> {
        let prefix = gix_hash::Prefix::from_hex(&hex.to_ascii_lowercase()).ok();
        let Some(prefix) = prefix.filter(|_| hex.len() >= PREFIX_DIGITS_MIN) else {
            return Ok(Vec::new());
        };
        let fits = |id: &&Oid| prefix.cmp_oid(id).is_eq();
        let mut out: BTreeSet<Oid> = BTreeSet::new();
        {
            let tail = read_lock(&self.tail);
            out.extend(tail.ids().filter(fits));
            let unscanned = read_lock(&self.unscanned);
            out.extend(unscanned.at.keys().filter(fits));
        }
        if self.salvager.is_some() {
            out.extend(self.salvaged_ids().filter(|id| fits(&id)));
            return Ok(out.into_iter().collect());
        }

        let found = self.search_packs(|h| {
            let mut all = HashSet::new();
            h.lookup_prefix(prefix, Some(&mut all))
                .map_err(|e| ObjectError::store("looking for ids", e))?;
            Ok(Some(all))
        })?;
        out.extend(found.into_iter().flatten());
        Ok(out.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::git::objects::{MemoryStore, ObjectKind, ObjectStore};

    #[test]
    fn prefix_lookup_finds_held_and_packed_objects() {
        let dir = tempfile::tempdir().expect("a directory");
        let repo = BareRepo::create(&dir.path().join("git")).expect("made");
        let put = |n: u32| {
            let stage = MemoryStore::default();
            let id = stage
                .put(ObjectKind::Blob, n.to_be_bytes().to_vec())
                .expect("memory");
            (id, stage.into_objects())
        };
        let (packed, objects) = put(1);
        repo.flush(objects).expect("flushed");
        let (held, objects) = put(2);
        repo.hold(objects, || Ok::<_, std::io::Error>(1))
            .expect("held");
        for round in 0..2 {
            for id in [packed, held] {
                for n in [4, 7, 40] {
                    let hex = id.to_hex_with_len(n).to_string();
                    assert!(repo.find_by_prefix(&hex).expect("looked").contains(&id));
                    let upper = hex.to_ascii_uppercase();
                    assert!(repo.find_by_prefix(&upper).expect("looked").contains(&id));
                }
            }
            if round == 0 {
                repo.flush_held().expect("settled");
                repo.refresh();
            }
        }
        for bad in ["", "abc", "xyzw", "éééé", &"a".repeat(41)] {
            assert!(
                repo.find_by_prefix(bad).expect("looked").is_empty(),
                "{bad}"
            );
        }
    }
}
