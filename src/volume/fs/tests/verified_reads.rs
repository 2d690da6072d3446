//! Tests that reads verify what they return, at a cost that does not repeat.

use std::os::unix::fs::FileExt;

use cellfs_storage::chunk::CHUNK_BYTES_MAX;
use testkit::{SeededRng, noise};

use super::large::{LEN, TEST_THRESHOLD, bytes, head, is_contained, put_bytes, soon};
use super::*;

/// Opens and closes a file for reading, and returns whether the open has got passthrough.
fn gets_passthrough(folder: &VolumeFs, ino: InodeNumber) -> bool {
    let access = OpenAccess {
        passthrough: true,
        ..OpenAccess::default()
    };
    let mode = folder.open_with_access(ino, access).unwrap();
    let is_passthrough = matches!(mode, OpenMode::Passthrough(_));
    drop(mode);
    folder.release(ino, false);
    is_passthrough
}

fn read_at_random(folder: &VolumeFs, ino: InodeNumber, content: &[u8]) {
    let mut rng = SeededRng::new(1);
    for _ in 0..2000 {
        let at = rng.below(content.len() - 4096);
        assert!(folder.read(ino, at as u64, 4096).unwrap() == content[at..at + 4096]);
    }
}

fn rot(path: &Path) {
    let file = std::fs::File::options().write(true).open(path).unwrap();
    file.write_all_at(b"rotted", 1000).unwrap();
}

#[test]
fn a_large_file_is_hashed_once_and_only_then_gets_passthrough() {
    ABOVE.set(TEST_THRESHOLD);
    let dir = tempfile::tempdir().unwrap();
    let volume = volume(dir.path(), 1);
    let folder = fs(&volume);
    let content = noise(1, LEN);
    let ino = put_bytes(&folder, "film", &content);
    volume.flush_all().unwrap();
    soon("a container", || is_contained(&volume, ino));
    let chunks = volume.chunks().unwrap();

    assert!(!gets_passthrough(&folder, ino));
    // An open reads only the first bytes, which tell whether the file is a database.
    assert!(chunks.count_hashed_bytes() <= u64::from(CHUNK_BYTES_MAX));
    folder.read(ino, 0, 4096).unwrap();
    assert!(!gets_passthrough(&folder, ino));

    read_at_random(&folder, ino, &content);
    assert!(bytes(&folder, "film") == content);
    assert!(gets_passthrough(&folder, ino));
    read_at_random(&folder, ino, &content);
    assert_eq!(chunks.count_hashed_bytes(), LEN as u64);

    let manifest = volume.large.manifest_head(&head(&volume, "film"));
    let sha256 = manifest.unwrap().sha256;
    rot(&dir.path().join(format!("chunks/containers/{sha256}.data")));
    assert!(folder.read(ino, 0, 4096).is_err());
    assert!(!gets_passthrough(&folder, ino));
    volume.stop().unwrap();
}

#[test]
fn a_read_of_a_replaced_container_does_not_vouch_for_the_new_one() {
    ABOVE.set(TEST_THRESHOLD);
    let dir = tempfile::tempdir().unwrap();
    let volume = volume(dir.path(), 1);
    let folder = fs(&volume);
    let ino = put_bytes(&folder, "film", &noise(1, LEN));
    volume.flush_all().unwrap();
    soon("a container", || is_contained(&volume, ino));
    folder.read(ino, LEN as u64 - 1, 1).unwrap();

    let manifest = volume.large.manifest_head(&head(&volume, "film"));
    let sha256 = manifest.unwrap().sha256;
    let container = dir.path().join(format!("chunks/containers/{sha256}.data"));
    let copy = dir.path().join("copy");
    std::fs::copy(&container, &copy).unwrap();
    rot(&copy);
    std::fs::rename(copy, container).unwrap();
    assert!(folder.read(ino, 0, u32::MAX).is_err());
    assert!(!gets_passthrough(&folder, ino));
    volume.stop().unwrap();
}

#[test]
fn a_rotted_cache_file_is_written_again_from_its_blob() {
    ABOVE.set(NEVER);
    let dir = tempfile::tempdir().unwrap();
    let content = noise(2, LEN);
    let first = volume(dir.path(), 1);
    put_bytes(&fs(&first), "photo", &content);
    first.stop().unwrap();
    drop(first);

    let volume = volume(dir.path(), 1);
    let folder = fs(&volume);
    let ino = walk(&folder, "photo");
    assert!(!gets_passthrough(&folder, ino));
    assert!(bytes(&folder, "photo") == content);
    assert!(gets_passthrough(&folder, ino));

    let path = dir.path().join(format!("cache/{}", head(&volume, "photo")));
    let modified = || path.metadata().unwrap().modified().unwrap();
    let before = modified();
    read_at_random(&folder, ino, &content);
    assert_eq!(modified(), before);

    rot(&path);
    assert!(bytes(&folder, "photo") == content);
    assert!(std::fs::read(&path).unwrap() == content);
    volume.stop().unwrap();
}
