//! Entries for the fuzz targets: git's deltas, and the batches of objects in announcements and journals.
//!
//! A `check_` function returns whether the parser has accepted the bytes, as it must for every seed.

use super::batch::{BatchedObject, ObjectBatch, ObjectForm};
use super::objects::{GitObject, MemoryStore, ObjectKind, id_of};
use super::pack::{self, delta};

fn make_tree(count: u8) -> GitObject {
    let entry = |number| [format!("100644 {number:03}\0").as_bytes(), &[number; 20]].concat();
    GitObject::new(ObjectKind::Tree, (1..=count).flat_map(entry).collect())
}

fn make_base() -> Vec<u8> {
    // Long enough for a copy without length bytes.
    Vec::from_iter(0..=250).repeat(270)
}

fn encode_delta(base: &[u8], object: &[u8]) -> Vec<u8> {
    let shared = delta::find_shared(base, object, usize::MAX).expect("no limit");
    delta::encode(base.len(), object, &shared)
}

/// Checks a delta in git's format.
pub fn check_tree_delta(bytes: &[u8]) -> bool {
    let base = make_base();
    let Ok(object) = delta::apply(&base, bytes) else {
        return false;
    };
    if object.len() <= 2 * base.len() {
        let again = delta::apply(&base, &encode_delta(&base, &object));
        assert!(again.is_ok_and(|again| again == object));
    }
    true
}

/// Returns a delta with copies and an insertion.
pub fn tree_delta_seeds() -> Vec<Vec<u8>> {
    let base = make_base();
    let object = [&base[..100], b"new", &base[base.len() - 100..]].concat();
    vec![encode_delta(&base, &object)]
}

/// Checks a pack, which may follow deltas. Adds the pack's checksum, which a fuzzer cannot compute.
pub fn check_object_batch(bytes: &[u8]) -> bool {
    let start = bytes.windows(4).position(|word| word == b"PACK");
    let checksum = pack::checksum(&bytes[start.unwrap_or(0)..]).expect("no collision");
    let stored = MemoryStore::default();
    let Ok(batch) = ObjectBatch::decode(&[bytes, checksum.as_slice()].concat(), &stored) else {
        return false;
    };
    for BatchedObject { id, object, .. } in batch.0 {
        assert_eq!(id, id_of(object.kind, &object.data));
    }
    true
}

/// Returns a pack, and a pack with a delta. Neither has its checksum.
pub fn object_batch_seeds() -> Vec<Vec<u8>> {
    let batched = |object: GitObject, form| BatchedObject {
        id: id_of(object.kind, &object.data),
        object,
        form,
    };
    let blob = GitObject::new(ObjectKind::Blob, b"text".to_vec());
    let blob = batched(blob, ObjectForm::Plain);
    let base = batched(make_tree(2), ObjectForm::Plain);
    let tree = make_tree(3);
    let form = ObjectForm::find_delta(&tree, base.id, &base.object.data);
    let batches = [vec![blob, base.clone()], vec![base, batched(tree, form)]];
    let encode = |objects| {
        let mut bytes = ObjectBatch(objects).encode().expect("a small batch");
        bytes.truncate(bytes.len() - 20);
        bytes
    };
    batches.map(encode).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_accepted() {
        for seed in tree_delta_seeds() {
            assert!(check_tree_delta(&seed));
        }
        for seed in object_batch_seeds() {
            assert!(check_object_batch(&seed));
        }
    }
}
