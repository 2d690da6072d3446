//! Tests file assembly, adoption and container listing.

use std::time::{Duration, SystemTime};

use super::*;

/// Builds a file from packed chunks, container chunks and zeros.
fn spread(c: &ChunkStore) -> (ChunkedFile, Vec<u8>) {
    let (mut s, mut bytes) = file_of(&[1, 2, 3, 4]);
    let zeros = vec![0; CHUNK_BYTES_MAX as usize];
    let id = ChunkId::of(&zeros);
    let len = CHUNK_BYTES_MAX;
    s.chunks.insert(0, ChunkRef { id, len });
    s.len += u64::from(len);
    bytes.splice(0..0, zeros);
    let tail = vec![0; 700];
    let id = ChunkId::of(&tail);
    s.chunks.push(ChunkRef { id, len: 700 });
    s.len += 700;
    bytes.extend_from_slice(&tail);
    c.put(&id, &tail).unwrap();
    for n in [1, 4] {
        c.put(&chunk(n).0, &chunk(n).1).unwrap();
    }
    adopt(c, &[2, 3]).unwrap();
    (s, bytes)
}

#[test]
fn file_is_assembled_from_packs_and_containers() {
    let dir = folder();
    let c = open(dir.path());
    let (s, bytes) = spread(&c);
    assert!(c.missing_chunks(&s.chunks, 9).is_empty());
    let mut to = tempfile::tempfile_in(dir.path()).unwrap();
    to.set_len(s.len).unwrap();
    let mut at = 0;
    for piece in &s.chunks {
        c.copy_chunk(piece, at, &to).unwrap();
        at += u64::from(piece.len);
    }

    let mut got = Vec::new();
    io::Read::read_to_end(&mut to, &mut got).unwrap();
    assert!(got == bytes);
    assert!(to.metadata().unwrap().blocks() * 512 < 100_000, "a hole");
    // A missing chunk.
    c.remove(&[chunk(4).0]).unwrap();
    assert_eq!(c.missing_chunks(&s.chunks, 9), [4]);
    assert!(c.missing_chunks(&s.chunks, 0).is_empty());
    let got = c.copy_chunk(&s.chunks[4], 0, &to);
    assert!(matches!(got, Err(ChunkError::Missing(id)) if id == chunk(4).0));
    // A stored chunk requested with the wrong length.
    let wrong = ChunkRef {
        id: chunk(1).0,
        len: 7,
    };
    let got = c.copy_chunk(&wrong, 0, &to);
    assert!(matches!(got, Err(ChunkError::Mismatch(id)) if id == chunk(1).0));
    // A damaged chunk.
    let (two, _) = file_of(&[2, 3]);
    flip(&container::data_path(dir.path(), &two.sha256), 5);
    let got = c.copy_chunk(&two.chunks[0], 0, &to);
    assert!(matches!(got, Err(ChunkError::Damaged(id)) if id == chunk(2).0));
}

#[test]
fn adopt_of_stored_content_respects_as_container() {
    let dir = folder();
    let c = open(dir.path());
    let (chunked, bytes) = file_of(&[1, 2, 3]);
    adopt(&c, &[1, 2]).unwrap();
    let path = dir.path().join("given");
    let give = |as_container| {
        fs::write(&path, &bytes).unwrap();
        let got = c.adopt(&path, &chunked, as_container).unwrap();
        assert!(!path.exists());
        got
    };
    c.put(&chunk(3).0, &chunk(3).1).unwrap();
    assert_eq!(give(false), AdoptOutcome::AlreadyStored);
    assert!(c.container(&chunked.sha256).unwrap().is_none());
    // The chunks standing in for the deleted file are durable.
    let again = open(dir.path());
    assert_eq!(again.read(&chunk(3).0).unwrap(), Some(chunk(3).1));
    c.remove(&[chunk(3).0]).unwrap();
    assert_eq!(give(false), AdoptOutcome::Container);
    assert_eq!(give(true), AdoptOutcome::AlreadyStored);
    c.evict(&chunked.sha256, &mut |_| true).unwrap();
    assert_eq!(give(true), AdoptOutcome::Container);
    assert_eq!(content(&c, &chunked.sha256), Some((bytes.clone(), true)));
}

#[test]
fn adopt_completes_a_partial_container() {
    let dir = folder();
    let c = open(dir.path());
    let (chunked, bytes) = file_of(&[1, 2, 3]);
    c.put(&chunk(3).0, &chunk(3).1).unwrap();
    c.create_container(chunked.sha256, &chunked.chunks).unwrap();
    c.fill(&chunked.sha256, 1, &chunk(2).1).unwrap();
    assert!(c.fill_from_store(&chunked.sha256, 2).unwrap());
    assert!(!c.fill_from_store(&chunked.sha256, 0).unwrap());
    assert_eq!(c.read(&chunk(1).0).unwrap(), None);
    adopt(&c, &[1, 2, 3]).unwrap();
    for c in [c, open(dir.path())] {
        assert_eq!(content(&c, &chunked.sha256), Some((bytes.clone(), true)));
        for n in [1, 2, 3] {
            assert_eq!(c.read(&chunk(n).0).unwrap(), Some(chunk(n).1));
        }
        assert_eq!(c.stats().live_bytes, 0, "not in packs any more");
    }
}

#[test]
fn last_use_times_survive_a_restart() {
    let dir = folder();
    let c = open(dir.path());
    let all = [[1, 2], [3, 4], [5, 6]].map(|ns| adopt(&c, &ns).unwrap());
    let past = SystemTime::now() - Duration::from_secs(1000);
    for (n, sha256) in (0u32..).zip(&all) {
        let path = container::sidecar_path(dir.path(), sha256);
        let then = past + n * Duration::from_secs(9);
        disk::open(&path).unwrap().set_modified(then).unwrap();
    }
    c.container(&all[0]).unwrap().unwrap();
    c.read(&chunk(3).0).unwrap().unwrap();
    c.scrub(u64::MAX).unwrap();
    let (half, _) = file_of(&[7, 8]);
    c.create_container(half.sha256, &half.chunks).unwrap();
    for c in [c, open(dir.path())] {
        let mut got = c.containers();
        got.sort_by_key(|h| h.last_used);
        let order: Vec<_> = got.iter().map(|h| h.sha256).collect();
        assert_eq!(order, [all[1], all[2], all[0], half.sha256]);
        let sizes: Vec<_> = got.iter().map(|h| h.len == h.bytes).collect();
        assert_eq!(sizes, [true, true, true, false]);
        assert_eq!(got[0].len, file_of(&[3, 4]).0.len);
        assert_eq!(got[3].bytes, 0);
    }
}
