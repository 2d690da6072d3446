//! Entries for the fuzz targets: one record with a delta, and a whole stream of objects.
//!
//! A `check_` function returns whether the parser has accepted the bytes, as it must for every seed.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};

use cellfs_base::compression::CompressionEffort;
use cellfs_base::id::{NodeId, Oid};
use cellfs_storage::git::batch::ObjectBatch;
use cellfs_storage::git::incoming::PackProgress;
use cellfs_storage::git::objects::{GitObject, ObjectKind, ObjectStore, id_of};
use cellfs_storage::git::repo::BareRepo;
use tempfile::TempDir;

use super::record::{self, DeltaBase};
use super::spool::{FetchSpool, SpooledFetch};
use super::{ReceivedObjects, StreamHeader, StreamPosition, receive};
use crate::replicator::exchange::HaveSet;

/// The record of an empty blob as a zlib stream.
const PACKED_RECORD: &[u8] = b"\x0a\x0e\x00\x78\x9c\x03\x00\x00\x00\x00\x01";

static SMALL_TREE: LazyLock<GitObject> = LazyLock::new(|| make_tree(0..30));
/// Wide enough that the journal keeps its next version as a delta.
static WIDE_TREE: LazyLock<GitObject> = LazyLock::new(|| make_tree(0..130));

/// A repository that has both trees.
struct ReceivingRepo {
    repo: BareRepo,
    _dir: TempDir,
}

thread_local! {
    static RECEIVER: ReceivingRepo = {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let repo = BareRepo::create(dir.path()).expect("a new repository");
        let trees = [&*SMALL_TREE, &*WIDE_TREE].map(|tree| (identify(tree), tree.clone()));
        repo.flush(Vec::from(trees)).expect("a writable repository");
        ReceivingRepo { repo, _dir: dir }
    };
}

fn identify(object: &GitObject) -> Oid {
    id_of(object.kind, &object.data)
}

fn make_tree(numbers: impl Iterator<Item = u8>) -> GitObject {
    let mut tree = Vec::new();
    for number in numbers {
        let padding = "x".repeat(if number < 30 { 1 } else { 230 });
        tree.extend(format!("100644 {number:03}{padding}\0").bytes());
        tree.extend([number + 1; 20]);
    }
    GitObject::new(ObjectKind::Tree, tree)
}

fn encode_record(object: &GitObject, base: Option<(DeltaBase, &GitObject)>) -> Vec<u8> {
    let mut out = Vec::new();
    let base = base.map(|(place, base)| (place, base.data.as_slice()));
    record::encode(object, base, None, &mut out);
    out
}

/// Checks one record, whose base is a small tree.
pub fn check_record(mut bytes: &[u8]) -> bool {
    let base = &SMALL_TREE.data;
    let Ok(decoded) = record::decode(&mut bytes, |_| Ok(Arc::clone(base))) else {
        return false;
    };
    // A pack stores these ranges in place of the object.
    for range in decoded.base.iter().flat_map(|(_, shared)| shared) {
        assert_eq!(
            decoded.data[range.at..][..range.len],
            base[range.from..][..range.len]
        );
    }

    let object = GitObject::new(decoded.kind, decoded.data);
    let encoded = encode_record(&object, Some((DeltaBase::Earlier(1), &SMALL_TREE)));
    let again = record::decode(&mut encoded.as_slice(), |_| Ok(Arc::clone(base)));
    let again = again.expect("an encoded record decodes");
    assert!(again.kind == object.kind && again.data == *object.data);
    true
}

/// Returns a delta with a plain middle, a delta with a splice, and a zlib stream.
pub fn record_seeds() -> Vec<Vec<u8>> {
    let shorter = make_tree((0..30).filter(|number| *number != 9));
    let spliced = make_tree((0..30).filter(|number| ![2, 27].contains(number)));
    let held = DeltaBase::Held(identify(&SMALL_TREE));
    vec![
        encode_record(&shorter, Some((DeltaBase::Earlier(1), &SMALL_TREE))),
        encode_record(&spliced, Some((held, &SMALL_TREE))),
        PACKED_RECORD.to_vec(),
    ]
}

/// Asserts that the journal or the pack returns the objects that have arrived.
fn assert_readable(repo: &BareRepo, received: ReceivedObjects) {
    match received {
        ReceivedObjects::InMemory(objects, _) => {
            let list_new = |batch: &ObjectBatch| -> BTreeSet<Oid> {
                let ids = batch.0.iter().map(|each| identify(&each.object));
                ids.filter(|id| !matches!(repo.has(id), Ok(true))).collect()
            };
            let last = objects.earlier(1).expect("a stream is not empty").id;
            let _may_be_incomplete = objects.verify(repo, &[last]);
            let mut batch = objects.into_batch();
            let journaled = batch.encode().expect("a small batch");
            let again = ObjectBatch::decode(&journaled, repo).expect("a journaled batch decodes");
            assert_eq!(list_new(&again), list_new(&batch));
        }
        ReceivedObjects::InPack(pack) => {
            let view = pack.layered_over(repo);
            for id in &pack.ids {
                let object = view.find(id).expect("a readable pack");
                assert_eq!(object.as_ref().map(identify), Some(*id));
            }
        }
    }
}

/// Checks a header and the records behind it. The records are not compressed, so that a fuzzer can change them.
pub fn check_stream(mut bytes: &[u8]) -> bool {
    let Ok(header) = StreamHeader::read(&mut bytes) else {
        return false;
    };
    let frame = CompressionEffort::None.compress(bytes);
    let frame = frame.expect("enough memory");
    let fetch = SpooledFetch {
        peer: NodeId([1; 32]),
        heads: Vec::new(),
        have: HaveSet::default(),
        uses_held_bases: true,
        plan: header.plan,
    };
    RECEIVER.with(|ReceivingRepo { repo, .. }| {
        let mut spool = FetchSpool::new(&repo.unfinished_dir(), fetch);
        let progress = PackProgress::default();
        let received = receive(repo, repo, &header, frame.as_slice(), &mut spool, &progress);
        spool.discard();
        let checked = received.map(|objects| assert_readable(repo, objects));
        checked.is_ok()
    })
}

fn encode_stream(records: &[Vec<u8>]) -> Vec<u8> {
    let header = StreamHeader {
        plan: [1; 16],
        count: u32::try_from(records.len()).expect("few records"),
        start: StreamPosition::default(),
        bytes_left: 100,
    };
    let mut stream = Vec::new();
    header.write(&mut stream).expect("a short header");
    stream.extend(records.concat());
    stream
}

/// Returns streams with every kind of object, with the deltas of a wide tree, and with enough objects for a pack.
pub fn stream_seeds() -> Vec<Vec<u8>> {
    let whole = |kind, data: Vec<u8>| encode_record(&GitObject::new(kind, data), None);
    let tree = [b"100644 a\0", id_of(ObjectKind::Blob, b"").as_slice()].concat();
    let who = "a <a@example.org> 1 +0000";
    let tree_id = id_of(ObjectKind::Tree, &tree);
    let commit = format!("tree {tree_id}\nauthor {who}\ncommitter {who}\n\nm\n");
    let commit_id = id_of(ObjectKind::Commit, commit.as_bytes());
    let tag = format!("object {commit_id}\ntype commit\ntag v\ntagger {who}\n\nm\n");
    let all_kinds = [
        PACKED_RECORD.to_vec(),
        whole(ObjectKind::Tree, tree),
        whole(ObjectKind::Commit, commit.into()),
        whole(ObjectKind::Tag, tag.into()),
    ];

    let [second, third] = [1, 2].map(|first| make_tree(first..130));
    let held = DeltaBase::Held(identify(&WIDE_TREE));
    let deltas = [
        encode_record(&second, Some((held, &WIDE_TREE))),
        encode_record(&third, Some((DeltaBase::Earlier(1), &second))),
    ];
    let blobs = (0..=u8::MAX).map(|byte| whole(ObjectKind::Blob, vec![byte]));
    let many = Vec::from_iter(blobs.chain(deltas.clone()));
    [&all_kinds[..], &deltas, &many].map(encode_stream).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_accepted() {
        assert!(record_seeds().iter().all(|seed| check_record(seed)));
        assert!(stream_seeds().iter().all(|seed| check_stream(seed)));
    }
}
