//! Tests with manifests that claim the wrong SHA-256.

use testkit::fresh_noise;

use super::*;

/// Indexes a member's unverified claim that `bytes` hash to `sha256`.
fn claim(index: &LargeFileIndex, sha256: Sha256, bytes: &[u8]) -> (ChunkedFile, Oid) {
    let file = tempfile::tempfile().unwrap();
    file.write_all_at(bytes, 0).unwrap();
    let chunked_file = cut::chunk_file(&file).unwrap();
    let chunked_file = ChunkedFile {
        sha256,
        ..chunked_file
    };
    let head = index.store_manifest(&chunked_file).unwrap();
    let id = id_of(ObjectKind::Blob, &head.encode());
    index.insert_heads([id].into_iter()).unwrap();
    (chunked_file, id)
}

/// Stores the content as a download would, in a container or in packs.
fn store_content(
    index: &LargeFileIndex,
    chunked_file: &ChunkedFile,
    bytes: &[u8],
    in_container: bool,
) {
    if in_container {
        let begun = index
            .chunks
            .create_container(chunked_file.sha256, &chunked_file.chunks);
        begun.unwrap();
    }

    let mut at = 0;
    for (n, p) in (0..).zip(&chunked_file.chunks) {
        let piece = &bytes[at..at + p.len as usize];
        if in_container {
            index.chunks.fill(&chunked_file.sha256, n, piece).unwrap();
        } else {
            index.chunks.put(&p.id, piece).unwrap();
        }
        at += piece.len();
    }
    index.chunks.flush().unwrap();
}

fn try_read(index: &Arc<LargeFileIndex>, sha256: &Sha256) -> io::Result<Vec<u8>> {
    let mut source = index.local_source(sha256).unwrap().expect("it is here");
    // Probe the first byte, as the gateway does.
    source.read(0, 1)?;
    let mut out = Vec::new();
    while (out.len() as u64) < source.len() {
        out.extend_from_slice(&source.read(out.len() as u64, 65_536)?);
    }
    Ok(out)
}

#[test]
fn genuine_manifest_wins_in_either_order() {
    for true_first in [false, true] {
        let (dir, index) = setup();
        let truth = fresh_noise(3_000_000);
        let lie = fresh_noise(2_000_000);
        let sha256 = sha256_of(&truth);
        let mut all = [(&lie, true), (&truth, false)];
        if true_first {
            all.reverse();
        }
        for (bytes, in_container) in all {
            let (chunked_file, _) = claim(&index, sha256, bytes);
            store_content(&index, &chunked_file, bytes, in_container);
        }
        let whole = LocalAvailability::Complete(3_000_000);
        assert_eq!(index.find(&sha256).unwrap(), whole, "{true_first}");
        assert!(try_read(&index, &sha256).unwrap() == truth);
        assert_eq!(index.head(&sha256).unwrap().len, 3_000_000);
        let index = crash(&index, &dir.path().join("w"));
        assert_eq!(index.find(&sha256).unwrap(), whole, "{true_first}");
        assert!(try_read(&index, &sha256).unwrap() == truth);
        index.volume.stop().unwrap();
    }
}

#[test]
fn forged_file_fails_at_the_last_read_and_is_unindexed() {
    for in_container in [false, true] {
        let (_dir, index) = setup();
        let lie = fresh_noise(2_000_000);
        let sha256 = sha256_of(b"what it is not");
        let (chunked_file, id) = claim(&index, sha256, &lie);
        store_content(&index, &chunked_file, &lie, in_container);
        assert!(try_read(&index, &sha256).is_err(), "{in_container}");
        assert_eq!(index.find(&sha256).unwrap(), LocalAvailability::Unknown);
        assert!(index.local_source(&sha256).unwrap().is_none());
        // The next scan of the folder finds the manifest again.
        index.insert_heads([id].into_iter()).unwrap();
        assert_eq!(index.find(&sha256).unwrap(), LocalAvailability::Unknown);
        index.volume.stop().unwrap();
    }
}

#[test]
fn upload_replaces_a_forged_file() {
    let (dir, index) = setup();
    let truth = fresh_noise(3_000_000);
    let lie = fresh_noise(3_000_000);
    let sha256 = sha256_of(&truth);
    let (chunked_file, _) = claim(&index, sha256, &lie);
    store_content(&index, &chunked_file, &lie, true);
    assert_eq!(upload(&index, &truth), sha256);
    assert!(try_read(&index, &sha256).unwrap() == truth);
    // The forged manifest arrives again.
    claim(&index, sha256, &lie);
    assert!(try_read(&index, &sha256).unwrap() == truth);
    index.chunks.evict(&sha256, &mut |_| true).unwrap();
    assert!(try_read(&index, &sha256).unwrap() == truth);
    let index = crash(&index, &dir.path().join("w"));
    assert!(try_read(&index, &sha256).unwrap() == truth);
    index.volume.stop().unwrap();
}

/// If the server reports a file as present, the client skips the upload and may delete its copy.
#[test]
fn upload_is_skipped_only_for_verified_files() {
    let (_dir, index) = setup();
    let truth = fresh_noise(2_000_000);
    let lie = fresh_noise(2_000_000);
    let part = fresh_noise(2_000_000);
    let said = sha256_of(b"what it is not");
    for (sha256, bytes) in [(sha256_of(&truth), &truth), (said, &lie)] {
        let (chunked_file, _) = claim(&index, sha256, bytes);
        store_content(&index, &chunked_file, bytes, true);
        assert_eq!(
            index.find(&sha256).unwrap(),
            LocalAvailability::Complete(2_000_000)
        );
    }
    claim(&index, sha256_of(&part), &part);
    let proven = |bytes: u64, sha256: &Sha256| {
        let mut left = bytes;
        let found = index.find_verified(sha256, &mut left).unwrap();
        (found, bytes - left)
    };
    let sha256 = sha256_of(&truth);
    assert_eq!(proven(1_999_999, &sha256), (LocalAvailability::Unknown, 0));
    let whole = LocalAvailability::Complete(2_000_000);
    assert_eq!(proven(3_000_000, &sha256), (whole, 2_000_000));
    assert_eq!(proven(0, &sha256), (whole, 0), "once");
    assert_eq!(
        proven(3_000_000, &said),
        (LocalAvailability::Unknown, 2_000_000)
    );
    assert_eq!(index.find(&said).unwrap(), LocalAvailability::Unknown);
    assert_eq!(
        proven(3_000_000, &sha256_of(&part)),
        (LocalAvailability::Unknown, 0)
    );
    // An upload was already hashed on arrival.
    let mine = upload(&index, &fresh_noise(100_000));
    assert_eq!(proven(0, &mine), (LocalAvailability::Complete(100_000), 0));
    index.volume.stop().unwrap();
}
