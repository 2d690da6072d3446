//! Tests the verified reads of containers, and files that disappear from an open store.

use super::*;
use crate::chunk::manifest;

const PARTS: [u64; 4] = [1, 2, 3, 4];

/// Opens the container of [`PARTS`], and returns a function that reads a range of it.
fn open_reader(store: &ChunkStore) -> impl Fn(u64, u64) -> Option<Vec<u8>> {
    let (chunked, _) = file_of(&PARTS);
    let sha256 = chunked.sha256;
    let head = manifest::head_id(&chunked);
    let file = store
        .container_matching(&sha256, &head)
        .unwrap()
        .unwrap()
        .file;
    move |start, end| {
        let read = store.read_container(&sha256, &head, &file, start..end);
        read.unwrap()
    }
}

#[test]
fn repeated_reads_hash_nothing_and_still_notice_damage() {
    let dir = folder();
    let store = open(dir.path());
    let (chunked, bytes) = file_of(&PARTS);
    let sha256 = adopt(&store, &PARTS).unwrap();
    let read = open_reader(&store);

    let mut rng = fastrand::Rng::with_seed(1);
    for _ in 0..1000 {
        let start = rng.usize(..bytes.len());
        let end = rng.usize(start..=bytes.len());
        assert_eq!(read(start as u64, end as u64).unwrap(), bytes[start..end]);
    }
    assert_eq!(store.count_hashed_bytes(), chunked.len);
    assert!(store.is_verified(&sha256));

    flip(&container::data_path(dir.path(), &sha256), 5);
    assert_eq!(read(0, 10), None);
    assert!(!store.is_verified(&sha256) && !store.has(&chunk(1).0));
    store.fill(&sha256, 0, &chunk(1).1).unwrap();
    assert!(!store.is_verified(&sha256));
    assert_eq!(read(0, chunked.len).unwrap(), bytes);
    assert!(store.is_verified(&sha256));
}

#[test]
fn only_a_clients_read_or_a_scrub_of_this_run_is_a_check() {
    let dir = folder();
    let store = open(dir.path());
    let sha256 = adopt(&store, &PARTS).unwrap();
    for part in PARTS {
        store.read(&chunk(part).0).unwrap().unwrap();
    }
    open_reader(&store)(0, 10).unwrap();
    assert!(!store.is_verified(&sha256));

    store.scrub(u64::MAX).unwrap();
    assert!(store.is_verified(&sha256));
    assert!(!open(dir.path()).is_verified(&sha256));
}

#[test]
fn each_file_that_disappears_is_noticed_and_can_be_replaced() {
    for extension in ["data", "pieces", "pack", "index"] {
        let dir = folder();
        let store = open(dir.path());
        let (chunked, _) = file_of(&PARTS);
        adopt(&store, &PARTS).unwrap();
        store.put(&chunk(9).0, &chunk(9).1).unwrap();
        store.flush().unwrap();
        let path = match extension {
            "data" | "pieces" => container::data_path(dir.path(), &chunked.sha256),
            _ => pack::pack_path(dir.path(), 0),
        };
        fs::remove_file(path.with_extension(extension)).unwrap();

        store.scrub(u64::MAX).unwrap();
        assert_eq!(store.has(&chunk(1).0), extension != "data");
        assert_eq!(store.has(&chunk(9).0), extension != "pack");
        let has_lost_chunks = matches!(extension, "data" | "pack");
        assert_eq!(store.damaged_count() > 0, has_lost_chunks);

        store.put(&chunk(9).0, &chunk(9).1).unwrap();
        assert!(
            store
                .create_container(chunked.sha256, &chunked.chunks)
                .unwrap()
        );
        for (index, part) in (0u32..).zip(PARTS) {
            store.fill(&chunked.sha256, index, &chunk(part).1).unwrap();
        }
        store.flush().unwrap();
        let reopened = open(dir.path());
        for part in [1, 2, 3, 4, 9] {
            assert_eq!(reopened.read(&chunk(part).0).unwrap(), Some(chunk(part).1));
        }
    }
}
