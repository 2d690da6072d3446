//! Regression tests for the chunk store.

use super::tape::{self, ChunkDiskOp};
use super::*;

/// Counts the process's open files below `dir`.
fn open_files(dir: &Path) -> usize {
    let all = fs::read_dir("/proc/self/fd").unwrap();
    let paths = all.filter_map(|e| fs::read_link(e.ok()?.path()).ok());
    paths.filter(|p| p.starts_with(dir)).count()
}

#[test]
fn evicting_an_unflushed_container_loses_nothing() {
    let dir = folder();
    let c = open(dir.path());
    let (chunked, _) = file_of(&[1, 2, 3]);
    c.create_container(chunked.sha256, &chunked.chunks).unwrap();
    for n in [0, 1, 2] {
        c.fill(&chunked.sha256, n, &chunk(u64::from(n) + 1).1)
            .unwrap();
    }
    let got = c.evict(&chunked.sha256, &mut |_| true).unwrap();
    assert_eq!(got.moved, 3);
    for c in [c, open(dir.path())] {
        for n in [1, 2, 3] {
            assert_eq!(c.read(&chunk(n).0).unwrap(), Some(chunk(n).1), "{n}");
        }
    }
}

#[test]
fn failed_fill_leaks_no_descriptor() {
    let dir = folder();
    let c = open(dir.path());
    let (chunked, _) = file_of(&[1, 2]);
    c.create_container(chunked.sha256, &chunked.chunks).unwrap();
    c.fill(&chunked.sha256, 0, &chunk(2).1).unwrap_err();
    assert_eq!(open_files(dir.path()), 0);
    tape::fail(Some((0, io::ErrorKind::StorageFull)));
    let got = c.fill(&chunked.sha256, 0, &chunk(1).1);
    assert!(matches!(got, Err(ChunkError::Full)));
    assert_eq!(open_files(dir.path()), 0);
}

#[test]
fn unflushed_data_uses_bounded_descriptors() {
    let dir = folder();
    let c = open(dir.path());
    for n in 0..200 {
        let (chunked, _) = file_of(&[n, 5000]);
        c.create_container(chunked.sha256, &chunked.chunks).unwrap();
        c.fill(&chunked.sha256, 0, &chunk(n).1).unwrap();
        assert!(open_files(dir.path()) < 80);
    }
    for n in 1000..2000 {
        c.put(&chunk(n).0, &chunk(n).1).unwrap();
        assert!(open_files(dir.path()) < 80);
    }
    assert!(c.stats().packs > 80);
    c.flush().unwrap();
    assert_eq!(open_files(dir.path()), 0);
    for n in (0..200).chain(1000..2000) {
        assert!(c.has(&chunk(n).0), "{n}");
    }
}

#[test]
fn failed_adopt_keeps_the_partial_container() {
    for at in 0.. {
        let dir = folder();
        let c = open(dir.path());
        let (chunked, _) = file_of(&[5, 6]);
        c.create_container(chunked.sha256, &chunked.chunks).unwrap();
        c.fill(&chunked.sha256, 0, &chunk(5).1).unwrap();
        c.flush().unwrap();
        tape::fail(Some((at, io::ErrorKind::StorageFull)));
        let done = adopt(&c, &[5, 6]);
        let is_through = tape::fail(None);
        if !is_through {
            done.unwrap_err();
        }
        for c in [c, open(dir.path())] {
            assert_eq!(c.read(&chunk(5).0).unwrap(), Some(chunk(5).1), "{at}");
        }
        if is_through {
            assert!(at > 3);
            break;
        }
    }
}

#[test]
fn compaction_needs_bounded_extra_space() {
    let dir = folder();
    let c = open(dir.path());
    for n in 0..200 {
        c.put(&chunk(n).0, &chunk(n).1).unwrap();
    }
    c.flush().unwrap();
    let most: Vec<_> = (0..200)
        .filter(|n| n % 4 != 0)
        .map(|n| chunk(n).0)
        .collect();
    tape::record();
    c.remove(&most).unwrap();
    let mut extra = 0;
    let mut extra_most = 0;
    for op in tape::stop() {
        match op {
            ChunkDiskOp::Write(path, _, b) if path.extension().is_some_and(|e| e == "pack") => {
                extra += b.len();
            }
            ChunkDiskOp::Remove(path) if path.extension().is_some_and(|e| e == "pack") => extra = 0,
            _ => {}
        }
        extra_most = extra_most.max(extra);
    }
    assert!(extra_most < 6000, "{extra_most} more bytes than before");
    for n in (0..200).step_by(4) {
        assert_eq!(c.read(&chunk(n).0).unwrap(), Some(chunk(n).1));
    }
}

#[test]
fn filled_zeros_stay_a_hole() {
    let dir = folder();
    let c = open(dir.path());
    let zeros = vec![0; CHUNK_BYTES_MAX as usize];
    let id = ChunkId::of(&zeros);
    let len = CHUNK_BYTES_MAX;
    let sha256 = Sha256([9; 32]);
    c.create_container(sha256, &[ChunkRef { id, len }; 8])
        .unwrap();
    for n in 0..8 {
        c.fill(&sha256, n, &zeros).unwrap();
    }
    c.flush().unwrap();
    let OpenedContainer { file, is_complete } = c.container(&sha256).unwrap().unwrap();
    assert!(is_complete);
    assert!(file.metadata().unwrap().blocks() * 512 < 100_000);
    // Filling zeros also overwrites damaged data.
    let path = container::data_path(dir.path(), &sha256);
    disk::open(&path)
        .unwrap()
        .write_all_at(&[1; 5000], 3 << 20)
        .unwrap();
    assert_eq!(c.scrub(u64::MAX).unwrap().damaged.len(), 1);
    c.fill(&sha256, 3, &zeros).unwrap();
    c.flush().unwrap();
    assert!(content(&c, &sha256).unwrap().0.iter().all(|b| *b == 0));
}

#[test]
fn damage_that_a_scrub_or_a_read_has_found_outlasts_a_restart() {
    let finders: [fn(&ChunkStore) -> bool; 2] = [
        |store| store.scrub(u64::MAX).unwrap().damaged.len() == 1,
        |store| matches!(store.read(&chunk(1).0), Err(ChunkError::Damaged(_))),
    ];
    for finds_damage in finders {
        let dir = folder();
        let store = open(dir.path());
        let sha256 = adopt(&store, &[1, 2]).unwrap();
        let data = disk::open(&container::data_path(dir.path(), &sha256)).unwrap();
        data.write_all_at(b"damage", 5).unwrap();
        assert!(finds_damage(&store));
        drop(store);
        let (_, is_complete) = content(&open(dir.path()), &sha256).unwrap();
        assert!(!is_complete);
    }
}
