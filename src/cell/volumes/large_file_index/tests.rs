//! Tests for storing, reading, losing and recovering indexed files.

mod forged;

use std::os::unix::fs::FileExt;
use std::process::Command;

use cellfs_base::id::NodeId;
use cellfs_storage::chunk::cut;
use cellfs_volume::AuthorIdentity;
use cellfs_volume::VolumeStart;
use sha2::Digest;
use testkit::fresh_noise;

use super::*;
use crate::test_kit::NullListener;

fn open(dir: &Path) -> Arc<LargeFileIndex> {
    let who = AuthorIdentity {
        node: NodeId([1; 32]),
        name: "n1".to_owned(),
    };
    let volume = Volume::open(
        dir,
        "cell".parse().unwrap(),
        who,
        Arc::new(NullListener),
        u64::MAX,
        VolumeStart::Recover,
    )
    .unwrap();
    Arc::new(LargeFileIndex::open(volume, Arc::default()).unwrap())
}

fn setup() -> (tempfile::TempDir, Arc<LargeFileIndex>) {
    let dir = tempfile::tempdir().unwrap();
    let index = open(&dir.path().join("v"));
    (dir, index)
}

fn sha256_of(bytes: &[u8]) -> Sha256 {
    Sha256(sha2::Sha256::digest(bytes).into())
}

fn upload_as(
    index: &LargeFileIndex,
    sha256: &Sha256,
    bytes: &[u8],
) -> Result<(), LargeFileIndexError> {
    let dir = lfs_dir(&index.volume);
    let path = tempfile::NamedTempFile::new_in(dir).unwrap();
    path.as_file().write_all_at(bytes, 0).unwrap();
    index.store_upload(sha256, path.into_temp_path())
}

fn upload(index: &LargeFileIndex, bytes: &[u8]) -> Sha256 {
    let sha256 = sha256_of(bytes);
    upload_as(index, &sha256, bytes).unwrap();
    sha256
}

/// Reads a whole file, `step` bytes at a time.
fn read(index: &Arc<LargeFileIndex>, sha256: &Sha256, step: usize) -> Vec<u8> {
    let mut source = index.local_source(sha256).unwrap().expect("it is here");
    let mut out = Vec::new();
    while (out.len() as u64) < source.len() {
        let piece = source.read(out.len() as u64, step).unwrap();
        assert!((1..=step).contains(&piece.len()));
        out.extend_from_slice(&piece);
    }
    out
}

fn uploads(index: &LargeFileIndex) -> usize {
    let all = std::fs::read_dir(lfs_dir(&index.volume)).unwrap().flatten();
    all.filter(|e| e.file_name() != "heads").count()
}

/// Simulates a crash by opening a copy of the volume's directory.
fn crash(index: &LargeFileIndex, to: &Path) -> Arc<LargeFileIndex> {
    let mut cp = Command::new("cp");
    cp.arg("-a").args([index.volume.dir(), to]);
    let copied = index.volume.while_quiescent(move || cp.status());
    assert!(copied.unwrap().unwrap().success());
    index.volume.stop().unwrap();
    open(to)
}

#[test]
fn upload_reads_back_and_matches_its_manifest() {
    let (_dir, index) = setup();
    for len in [1, 65_536, 3_000_000] {
        let bytes = fresh_noise(len);
        let sha256 = upload(&index, &bytes);
        assert_eq!(
            index.find(&sha256).unwrap(),
            LocalAvailability::Complete(len as u64)
        );
        assert!(read(&index, &sha256, 65_536) == bytes);
        let head = index.head(&sha256).unwrap();
        let chunked_file =
            manifest::read(&head, &mut |id, kind| index.read_manifest_node(id, kind)).unwrap();
        assert_eq!(
            (chunked_file.len, chunked_file.sha256),
            (len as u64, sha256)
        );
        let mut at = 0;
        for p in &chunked_file.chunks {
            let piece = &bytes[at..at + p.len as usize];
            assert_eq!(index.chunks.read(&p.id).unwrap().as_deref(), Some(piece));
            at += piece.len();
        }
        assert_eq!(at, len);
    }
    assert_eq!(uploads(&index), 0);
    let absent = sha256_of(b"absent");
    assert_eq!(index.find(&absent).unwrap(), LocalAvailability::Unknown);
    assert!(index.local_source(&absent).unwrap().is_none());
    index.volume.stop().unwrap();
}

#[test]
fn file_without_container_reads_from_chunks() {
    let (_dir, index) = setup();
    let mut bytes = fresh_noise(4_000_000);
    // Chunks of zeros are not stored in packs.
    bytes.extend(vec![0; 3 << 20]);
    bytes.extend(fresh_noise(100_000));
    let sha256 = upload(&index, &bytes);
    index.chunks.evict(&sha256, &mut |_| true).unwrap();
    assert!(index.chunks.container(&sha256).unwrap().is_none());
    let len = bytes.len() as u64;
    assert_eq!(
        index.find(&sha256).unwrap(),
        LocalAvailability::Complete(len)
    );
    for step in [65_536, 10_000_000] {
        assert!(read(&index, &sha256, step) == bytes);
    }

    let mut source = index.local_source(&sha256).unwrap().unwrap();
    for at in [7_000_000, 0, 3_999_999, 4_000_000, 5_000_000, 4_000_001, 1] {
        let piece = source.read(at as u64, 1_000).unwrap();
        assert!(piece[..] == bytes[at..at + piece.len()], "{at}");
    }
    index.volume.stop().unwrap();
}

#[test]
fn partial_file_is_reported_and_can_be_reuploaded() {
    let (_dir, index) = setup();
    let bytes = fresh_noise(3_000_000);
    let sha256 = upload(&index, &bytes);
    index.chunks.evict(&sha256, &mut |_| true).unwrap();
    let head = index.head(&sha256).unwrap();
    let chunked_file =
        manifest::read(&head, &mut |id, kind| index.read_manifest_node(id, kind)).unwrap();
    let one = chunked_file.chunks[chunked_file.chunks.len() / 2].id;
    assert_eq!(index.chunks.remove(&[one]).unwrap(), 1);
    assert_eq!(
        index.find(&sha256).unwrap(),
        LocalAvailability::Partial(3_000_000)
    );
    assert!(index.local_source(&sha256).unwrap().is_none());
    upload(&index, &bytes);
    assert!(read(&index, &sha256, 65_536) == bytes);
    index.volume.stop().unwrap();
}

#[test]
fn reading_a_removed_chunk_fails() {
    let (_dir, index) = setup();
    let bytes = fresh_noise(3_000_000);
    let sha256 = upload(&index, &bytes);
    index.chunks.evict(&sha256, &mut |_| true).unwrap();
    let mut source = index.local_source(&sha256).unwrap().unwrap();
    source.read(0, 10).unwrap();
    let head = index.head(&sha256).unwrap();
    let chunked_file =
        manifest::read(&head, &mut |id, kind| index.read_manifest_node(id, kind)).unwrap();
    let last = chunked_file.chunks.last().unwrap().id;
    index.chunks.remove(&[last]).unwrap();
    assert!(source.read(2_999_999, 10).is_err());
    assert_eq!(source.read(5, 10).unwrap()[..], bytes[5..15]);
    index.volume.stop().unwrap();
}

#[test]
fn upload_with_wrong_hash_is_rejected() {
    let (_dir, index) = setup();
    let sha256 = sha256_of(b"said");
    let done = upload_as(&index, &sha256, b"sent");
    assert!(matches!(done, Err(LargeFileIndexError::HashMismatch(s)) if s == sha256));
    assert_eq!(index.find(&sha256).unwrap(), LocalAvailability::Unknown);
    assert_eq!(
        index.find(&sha256_of(b"sent")).unwrap(),
        LocalAvailability::Unknown
    );
    assert_eq!((uploads(&index), index.chunks.stats().chunks), (0, 0));
    index.volume.stop().unwrap();
}

#[test]
fn upload_and_manifest_survive_a_crash() {
    let (dir, index) = setup();
    // The sparse file's manifest is too large for the journal.
    let small = fresh_noise(200_000);
    let sparse = {
        let path = tempfile::NamedTempFile::new_in(lfs_dir(&index.volume)).unwrap();
        let file = path.as_file();
        for n in 0..900_u64 {
            file.write_all_at(&fresh_noise(100), n << 20).unwrap();
        }
        let chunked_file = cut::chunk_file(file).unwrap();
        index
            .store_upload(&chunked_file.sha256, path.into_temp_path())
            .unwrap();
        chunked_file
    };
    let sha256 = upload(&index, &small);
    let index = crash(&index, &dir.path().join("w"));
    for (sha256, len) in [(sha256, 200_000), (sparse.sha256, sparse.len)] {
        assert_eq!(
            index.find(&sha256).unwrap(),
            LocalAvailability::Complete(len)
        );
        index.chunks.evict(&sha256, &mut |_| true).unwrap();
        assert_eq!(
            index.find(&sha256).unwrap(),
            LocalAvailability::Complete(len)
        );
    }

    // Garbage collection keeps unreferenced manifests.
    index.volume.gc().unwrap();
    let head = index.head(&sparse.sha256).unwrap();
    let again = manifest::read(&head, &mut |id, kind| index.read_manifest_node(id, kind)).unwrap();
    assert_eq!(again, sparse);
    assert!(read(&index, &sha256, 65_536) == small);
    index.volume.stop().unwrap();
}

#[test]
fn torn_index_is_truncated_and_unknown_version_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    const RECORD_BYTES: usize = 66;
    let path = dir.path().join("heads");
    let head = |n: u8| ManifestHead {
        len: u64::from(n),
        sha256: Sha256([n; 32]),
        top: Oid::from([n; 20]),
        level: 1,
    };
    let mut heads = ManifestHeadLog::open(&path).unwrap();
    assert!(!path.exists());
    for n in 1..=3 {
        heads.add([head(n)]).unwrap();
        heads.add([head(n)]).unwrap();
    }

    let whole = std::fs::read(&path).unwrap();
    assert_eq!(whole.len(), 8 + 3 * RECORD_BYTES);
    for cut in 8..whole.len() {
        std::fs::write(&path, &whole[..cut]).unwrap();
        let mut heads = ManifestHeadLog::open(&path).unwrap();
        let sound = (cut - 8) / RECORD_BYTES;
        assert_eq!(heads.known.len(), sound, "{cut}");
        heads.add([head(9)]).unwrap();
        let again = ManifestHeadLog::open(&path).unwrap();
        assert_eq!(again.known.len(), sound + 1, "{cut}");
        assert_eq!(again.known[&Sha256([9; 32])][..], [head(9)]);
    }
    for at in 8..whole.len() {
        let mut bytes = whole.clone();
        bytes[at] ^= 1;
        std::fs::write(&path, &bytes).unwrap();
        let heads = ManifestHeadLog::open(&path).unwrap();
        assert_eq!(heads.known.len(), 2, "{at}");
    }
    for bad in [&b"cellfsL2"[..], b"x", b"cellfsL"] {
        std::fs::write(&path, bad).unwrap();
        assert!(ManifestHeadLog::open(&path).is_err());
        assert_eq!(std::fs::read(&path).unwrap(), bad);
    }
}

fn add(index: &LargeFileIndex, bytes: &[u8]) -> Result<(Sha256, u64), LargeFileIndexError> {
    let coming = index.create_temp_file().unwrap();
    coming.as_file().write_all_at(bytes, 0).unwrap();
    index.add(coming.into_temp_path())
}

fn temp_file_count(index: &LargeFileIndex) -> usize {
    std::fs::read_dir(index.volume.dir().join("adding"))
        .unwrap()
        .count()
}

#[test]
fn added_files_are_deduplicated_and_small_files_use_packs() {
    let (dir, index) = setup();
    let files = [
        fresh_noise(9 << 20),
        fresh_noise(4 << 20),
        fresh_noise(5),
        Vec::new(),
    ];
    for bytes in &files {
        let named = (sha256_of(bytes), bytes.len() as u64);
        assert_eq!(add(&index, bytes).unwrap(), named);
        let stats = index.chunks.stats();
        assert_eq!(add(&index, bytes).unwrap(), named);
        assert_eq!(index.chunks.stats(), stats);
    }
    assert_eq!(index.chunks.stats().containers, 1);
    assert_eq!(temp_file_count(&index), 0);
    std::mem::forget(index.create_temp_file().unwrap());
    assert_eq!(temp_file_count(&index), 1);
    let index = crash(&index, &dir.path().join("after"));
    assert_eq!(temp_file_count(&index), 0);
    for bytes in &files {
        assert_eq!(read(&index, &sha256_of(bytes), 99_999), *bytes);
        let head = index.head(&sha256_of(bytes)).unwrap();
        let part = index.count_local_chunks(&head).unwrap();
        assert_eq!(part.local_bytes, bytes.len() as u64);
        assert_eq!(part.local_chunks, part.chunks);
    }

    // git-lfs finds added files by the same hashes.
    assert_eq!(
        index.find(&sha256_of(&files[2])).unwrap(),
        LocalAvailability::Complete(5)
    );
}

#[test]
fn manifest_with_wrong_sha256_is_not_indexed() {
    let (_dir, index) = setup();
    let bytes = fresh_noise(300_000);
    let claimed = sha256_of(b"another file");
    let (sha256, _) = add(&index, &bytes).unwrap();
    let truth = index.head(&sha256).unwrap();
    let lie = ManifestHead {
        sha256: claimed,
        ..truth
    };
    let repo = &index.volume.repo;
    repo.put(ObjectKind::Blob, lie.encode()).unwrap();
    let checked = index.fetch_and_verify(&lie);
    assert!(matches!(checked, Err(LargeFileIndexError::HashMismatch(s)) if s == claimed));
    assert_eq!(index.head(&claimed), None);
    assert_eq!(index.find(&claimed).unwrap(), LocalAvailability::Unknown);
    index.fetch_and_verify(&truth).unwrap();
}

#[test]
fn a_download_outlives_its_container_even_if_a_writer_takes_the_file() {
    for keeps_chunks in [true, false] {
        let (_dir, index) = setup();
        let bytes = fresh_noise(3 << 20);
        let sha256 = upload(&index, &bytes);
        let mut source = index.local_source(&sha256).unwrap().unwrap();
        let path = index
            .volume
            .dir()
            .join(format!("chunks/containers/{sha256}.data"));
        let file = File::options().write(true).open(path).unwrap();
        index.chunks.evict(&sha256, &mut |_| keeps_chunks).unwrap();
        if keeps_chunks {
            file.write_all_at(b"later", 2 << 20).unwrap();
        }
        let piece = source.read(2 << 20, 5).unwrap();
        assert!(!piece.is_empty() && bytes[2 << 20..].starts_with(&piece));
    }
}
