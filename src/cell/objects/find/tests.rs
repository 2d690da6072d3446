//! Tests with valid, truncated and forged requests and responses.

use cellfs_base::limit::VOLUME_NAME_BYTES_MAX;
use cellfs_storage::chunk::manifest::ManifestNodeKind;
use cellfs_storage::chunk::{ChunkId, ChunkRef, ChunkedFile};
use cellfs_storage::git::objects::MemoryStore;
use cellfs_volume::AuthorIdentity;
use cellfs_volume::VolumeStart;

use super::*;
use crate::test_kit::NullListener;

fn open(dir: &std::path::Path) -> Arc<Volume> {
    let who = AuthorIdentity {
        node: NodeId([1; 32]),
        name: "n1".to_owned(),
    };
    Volume::open(
        dir,
        "cell".parse().unwrap(),
        who,
        Arc::new(NullListener),
        u64::MAX,
        VolumeStart::Recover,
    )
    .unwrap()
}

/// Returns the SHA-256 of a random file with the given chunk count, and a member's response for the
/// file.
fn manifest_response(pieces: usize) -> (Sha256, Vec<u8>) {
    let piece = |_| {
        let mut id = [0; 32];
        getrandom::fill(&mut id).unwrap();
        ChunkRef {
            id: ChunkId(id),
            len: 100_000,
        }
    };
    let mut sha256 = [0; 32];
    getrandom::fill(&mut sha256).unwrap();
    let chunked_file = ChunkedFile {
        len: pieces as u64 * 100_000,
        sha256: Sha256(sha256),
        chunks: (0..pieces).map(piece).collect(),
    };
    let objects = MemoryStore::default();
    let mut last = Vec::new();
    let mut put = |kind, bytes: Vec<u8>| {
        last.clone_from(&bytes);
        match kind {
            ManifestNodeKind::Blob => objects.put(ObjectKind::Blob, bytes),
            ManifestNodeKind::Tree => objects.put(ObjectKind::Tree, bytes),
        }
    };
    let manifest::ManifestIds { head, top } = manifest::write(&chunked_file, &mut put).unwrap();
    let mut out = last;
    incoming::send(&objects, &[head, top], &[], &mut out).unwrap();
    (chunked_file.sha256, out)
}

#[test]
fn longest_request_fits_the_limit() {
    let volume: VolumeName = "v".repeat(VOLUME_NAME_BYTES_MAX).parse().unwrap();
    let id = Cid::File([7; 32]);
    let body = postcard::to_vec(&FindRequest { volume, id }).unwrap();
    assert!(body.len() < FindRequest::BYTES_MAX, "{}", body.len());
    for n in 0..body.len() {
        assert!(postcard::from_bytes::<FindRequest>(&body[..n]).is_err());
    }
}

#[test]
fn only_the_requested_object_is_accepted() {
    let object = |text: &[u8]| GitObject {
        kind: ObjectKind::Blob,
        data: Arc::new(text.to_vec()),
    };
    let id = id_of(ObjectKind::Blob, b"this");
    let this = pack::encode(&[(id, object(b"this"))]).unwrap();
    let other = id_of(ObjectKind::Blob, b"that");
    let that = pack::encode(&[(other, object(b"that"))]).unwrap();
    assert_eq!(*receive_object(&id, &this[..]).unwrap().data, b"this");
    assert!(receive_object(&id, &that[..]).is_err());
    for n in 0..this.len() {
        assert!(receive_object(&id, &this[..n]).is_err(), "{n}");
    }
}

#[test]
fn truncated_or_corrupt_manifest_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let volume = open(&dir.path().join("v"));
    // The largest manifest bypasses the journal.
    for pieces in [0, 1, 300, 4_000] {
        let (sha256, bytes) = manifest_response(pieces);
        assert_eq!(bytes.len() as u64 > 2 * SMALL_PACK_BYTES, pieces == 4_000);
        let take = |bytes: &[u8]| receive_manifest(&volume, sha256, bytes);
        let step = (bytes.len() / 50).max(1);
        for n in (0..bytes.len()).step_by(step) {
            assert!(take(&bytes[..n]).is_err(), "{n} of {}", bytes.len());
            let mut wrong = bytes.clone();
            wrong[n] ^= 1;
            assert!(take(&wrong).is_err(), "{n} of {}", bytes.len());
        }
        let head = take(&bytes).unwrap();
        assert_eq!(head.len, pieces as u64 * 100_000);
        let repo = &*volume.repo;
        let mut get = |id: &Oid, kind| {
            let kind = match kind {
                ManifestNodeKind::Blob => ObjectKind::Blob,
                ManifestNodeKind::Tree => ObjectKind::Tree,
            };
            repo.get(id, kind)
        };
        let listed = manifest::iter_chunks(&head, &mut get).map(Result::unwrap);
        assert_eq!(listed.count(), pieces);
        // Once the manifest is stored, the head is enough.
        assert!(take(&bytes[..HEAD_BYTES]).is_ok());
        // A manifest for a different SHA-256 is rejected.
        let (other, _) = manifest_response(1);
        assert!(receive_manifest(&volume, other, &bytes[..]).is_err());
    }
}

#[test]
fn released_request_keeps_its_bytes() {
    let volume = "cell".parse().unwrap();
    let id = Cid::File([0; 32]);
    let text = format!("bafkrei{}", "a".repeat(52));
    let pieces = [b"\x05\x04cell\x3b", text.as_bytes()];
    cellfs_network::request::assert_request_bytes(&FindRequest { volume, id }, &pieces);
    assert_eq!([ABSENT, GIVEN], [0, 1]);
}
