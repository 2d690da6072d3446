//! Tests containers stored under the SHA-256 of different content.

use super::*;

/// Fills a container with the chunks `ns` under the false hash `name`.
fn fill_false_container(c: &ChunkStore, name: &Sha256, ns: &[u64]) {
    let (other, _) = file_of(ns);
    c.create_container(*name, &other.chunks).unwrap();
    for (n, of) in (0..).zip(ns) {
        c.fill(name, n, &chunk(*of).1).unwrap();
    }
    c.flush().unwrap();
}

#[test]
fn replacing_a_false_container_keeps_absorbed_chunks() {
    let dir = folder();
    let c = open(dir.path());
    let (mine, _) = file_of(&[1, 2]);
    for n in [1, 2] {
        c.put(&chunk(n).0, &chunk(n).1).unwrap();
    }
    c.flush().unwrap();
    let (truth, bytes) = file_of(&[3, 4]);
    fill_false_container(&c, &truth.sha256, &[1, 2, 9]);
    assert_eq!(c.stats().live_bytes, 0, "they are in the container");
    adopt(&c, &[3, 4]).unwrap();
    let check = |c: &ChunkStore| {
        assert!(c.missing_chunks(&mine.chunks, 9).is_empty());
        for n in [1, 2] {
            assert_eq!(c.read(&chunk(n).0).unwrap(), Some(chunk(n).1), "{n}");
        }
        assert!(content(c, &truth.sha256) == Some((bytes.clone(), true)));
    };
    check(&c);
    drop(c);
    check(&open(dir.path()));
}

/// Silently ignoring the chunk would lose data, because the peer does not resend.
#[test]
fn fill_rejects_a_different_chunk_at_a_filled_index() {
    let dir = folder();
    let c = open(dir.path());
    let (truth, _) = file_of(&[1, 2]);
    fill_false_container(&c, &truth.sha256, &[7, 8]);
    let filled = c.fill(&truth.sha256, 0, &chunk(1).1);
    assert!(matches!(filled, Err(ChunkError::Mismatch(_))), "{filled:?}");
}
