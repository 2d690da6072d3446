//! Tests that chunk boundaries are stable and that incremental chunking matches full chunking.

use std::io::Write;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use proptest::prelude::*;
use sha2::Digest;
use testkit::noise;

use super::*;

fn file_of(bytes: &[u8]) -> File {
    let mut f = tempfile::tempfile().unwrap();
    f.write_all(bytes).unwrap();
    f
}

fn small() -> CdcChunker {
    CdcChunker::new(64, 256, 1024)
}

/// Reference chunking without buffers, holes or threads.
fn reference_chunks(cutter: &CdcChunker, mut bytes: &[u8]) -> Vec<ChunkRef> {
    let mut out = Vec::new();
    while !bytes.is_empty() {
        let (chunk, rest) = cutter.split_first(bytes);
        out.push(chunk);
        bytes = rest;
    }
    out
}

fn lengths(s: &ChunkedFile) -> Vec<u32> {
    assert_eq!(
        s.chunks.iter().map(|p| u64::from(p.len)).sum::<u64>(),
        s.len
    );
    s.chunks.iter().map(|p| p.len).collect()
}

#[test]
fn chunk_boundaries_are_stable() {
    let bytes = noise(1, 5 << 20);
    let s = chunk_file(&file_of(&bytes)).unwrap();
    let cuts = [
        491_952, 274_245, 519_854, 255_535, 134_248, 517_331, 532_654, 383_019, 398_386, 553_806,
        724_494, 454_944, 2_412,
    ];
    assert_eq!(lengths(&s), cuts);
    assert_eq!(
        s.sha256.to_string(),
        "6da14d3fcc08b30effb34a9406e14a011bf5e82ee888f99d1d6fb52bb8a623d3"
    );
    let all = s.chunks.iter().fold(blake3::Hasher::new(), |mut h, p| {
        h.update(&p.id.0);
        h
    });
    assert_eq!(
        all.finalize().to_hex().as_str(),
        "e6e7f4d3c1dc1fbc566f4cca6aeb06454054803475025fafbc1cd8f9b279fd85"
    );
}

/// Compares with the byte-by-byte algorithm in the FastCDC paper.
#[test]
fn boundaries_match_the_reference_algorithm() {
    let (gear, _) = fastcdc::v2020::get_gear_with_seed(0);
    let plain = |bytes: &[u8]| {
        let mut hash = 0u64;
        for n in 65_536..bytes.len().min(1 << 20) {
            hash = (hash << 1).wrapping_add(gear[usize::from(bytes[n])]);
            let mask = if n < 262_144 {
                0x0000_d917_0753_7000
            } else {
                0x0000_d907_0353_7000
            };
            if hash & mask == 0 {
                return n;
            }
        }
        bytes.len().min(1 << 20)
    };
    for seed in 0..4 {
        let bytes = noise(seed, 3 << 20);
        let mut rest = &bytes[..];
        for p in reference_chunks(&CdcChunker::standard(), &bytes) {
            assert_eq!(p.len as usize, plain(rest));
            rest = &rest[p.len as usize..];
        }
    }
}

#[test]
fn short_file_has_one_chunk_and_empty_file_has_none() {
    let s = chunk_file(&file_of(b"")).unwrap();
    assert_eq!((s.len, s.chunks.len()), (0, 0));
    assert_eq!(
        s.sha256.to_string(),
        "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"
    );
    for len in [1, 63, 4096, 64 << 10] {
        let bytes = noise(2, len);
        let s = chunk_file(&file_of(&bytes)).unwrap();
        assert_eq!(s.chunks.len(), 1);
        assert_eq!(s.chunks[0].id, ChunkId::of(&bytes));
    }
    let s = chunk_file(&file_of(b"abc")).unwrap();
    assert_eq!(
        s.sha256.to_string(),
        "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
    );
}

#[test]
fn holes_and_written_zeros_give_maximum_size_chunks() {
    let head = noise(3, 100_000);
    let tail = noise(4, 700_000);
    let gap = (9 << 20) + 12_345;
    let mut all = head.clone();
    all.resize(head.len() + gap, 0);
    all.extend_from_slice(&tail);
    let sparse = tempfile::tempfile().unwrap();
    sparse.write_all_at(&head, 0).unwrap();
    sparse
        .write_all_at(&tail, (head.len() + gap) as u64)
        .unwrap();
    let real = chunk_file(&file_of(&all)).unwrap();
    let hole = chunk_file(&sparse).unwrap();
    assert_eq!(real, hole);
    assert_eq!(real.chunks, reference_chunks(&CdcChunker::standard(), &all));
    assert_eq!(sha256(&sparse).unwrap(), real.sha256);
    let zeros = CdcChunker::standard().zero_chunk();
    assert_eq!(zeros.len, CHUNK_BYTES_MAX);
    let same = real.chunks.iter().filter(|p| **p == zeros).count();
    assert!(same >= 8, "{same}");
    // Files consisting only of a hole.
    for len in [0, 1, 5 << 20, (5 << 20) + 1] {
        let f = tempfile::tempfile().unwrap();
        f.set_len(len).unwrap();
        let real = chunk_file(&file_of(&vec![0; usize::try_from(len).unwrap()])).unwrap();
        assert_eq!(chunk_file(&f).unwrap(), real);
    }
}

#[test]
fn oversized_or_shrinking_file_is_an_error() {
    let f = tempfile::tempfile().unwrap();
    let too_long = FILE_BYTES_MAX + 1;
    f.set_len(too_long).unwrap();
    assert_eq!(
        chunk_file(&f).unwrap_err().kind(),
        io::ErrorKind::FileTooLarge
    );
    let f = file_of(&noise(5, 1000));
    let got = GrowingFileChunker::default().finish(&f, 2000);
    assert_eq!(got.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
}

/// Generates content with repeated runs and holes.
fn content() -> impl Strategy<Value = Vec<(u8, u64, usize)>> {
    prop::collection::vec((0..4u8, 0..5u64, 1..6000usize), 0..12)
}

fn build(parts: &[(u8, u64, usize)]) -> Vec<u8> {
    let mut out = Vec::new();
    for (kind, seed, len) in parts {
        match kind {
            0 => out.resize(out.len() + len * 3, 0),
            1 => out.resize(out.len() + len, 7),
            _ => out.extend_from_slice(&noise(*seed, *len)),
        }
    }
    out
}

/// A file where pages of zeros are holes.
fn sparse(bytes: &[u8]) -> File {
    let f = tempfile::tempfile().unwrap();
    for (n, page) in bytes.chunks(4096).enumerate() {
        if page.iter().any(|b| *b != 0) {
            f.write_all_at(page, n as u64 * 4096).unwrap();
        }
    }
    f.set_len(bytes.len() as u64).unwrap();
    f
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn chunks_are_independent_of_holes_and_buffering(parts in content()) {
        let bytes = build(&parts);
        let mut handed = Vec::new();
        let s = chunk_file_with(&small(), &sparse(&bytes), &mut |p, b| {
            assert_eq!(p.id, ChunkId::of(b));
            handed.push(*p);
            Ok(())
        })
        .unwrap();
        let zeros = small().zero_chunk();
        let all: Vec<_> = s.chunks.iter().filter(|p| **p != zeros).copied().collect();
        handed.retain(|p| *p != zeros);
        assert_eq!(handed, all);
        prop_assert_eq!(&s.chunks, &reference_chunks(&small(), &bytes));
        let whole = Sha256(sha2::Sha256::digest(&bytes).into());
        prop_assert_eq!(s.sha256, whole);
        prop_assert_eq!(sha256(&sparse(&bytes)).unwrap(), whole);
    }
}

#[derive(Debug, Clone)]
enum Edit {
    Write(usize, u64, usize),
    Zero(usize, usize),
    Resize(usize),
    /// Resize to a chunk boundary or close to a boundary.
    ResizeToCut(usize, usize),
    Append(u64, usize),
}

fn edit() -> impl Strategy<Value = Edit> {
    prop_oneof![
        (any::<usize>(), 0..99u64, 1..700usize).prop_map(|(a, s, l)| Edit::Write(a, s, l)),
        (any::<usize>(), 1..9000usize).prop_map(|(a, l)| Edit::Zero(a, l)),
        any::<usize>().prop_map(Edit::Resize),
        (any::<usize>(), 0..6usize).prop_map(|(a, d)| Edit::ResizeToCut(a, d)),
        (0..99u64, 1..3000usize).prop_map(|(s, l)| Edit::Append(s, l)),
    ]
}

/// Applies an edit and returns the overwritten range, if any.
fn apply(edit: &Edit, bytes: &mut Vec<u8>) -> Option<Range<u64>> {
    let len = bytes.len();
    let within = |at: usize, n: usize| {
        let at = at % len.max(1);
        at..(at + n).min(len)
    };
    match edit {
        Edit::Write(at, seed, n) => {
            let r = within(*at, *n);
            bytes[r.clone()].copy_from_slice(&noise(*seed, r.len()));
            Some(r.start as u64..r.end as u64)
        }
        Edit::Zero(at, n) => {
            let r = within(*at, *n);
            bytes[r.clone()].fill(0);
            Some(r.start as u64..r.end as u64)
        }
        Edit::Resize(n) => {
            bytes.resize(n % (2 * len + 1), 0);
            None
        }
        Edit::ResizeToCut(n, beside) => {
            let pieces = reference_chunks(&small(), bytes);
            let n = n % pieces.len().max(1);
            let cut: u64 = pieces.iter().take(n).map(|p| u64::from(p.len)).sum();
            bytes.resize(
                (usize::try_from(cut).unwrap() + beside).saturating_sub(3),
                9,
            );
            None
        }
        Edit::Append(seed, n) => {
            bytes.extend_from_slice(&noise(*seed, *n));
            None
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]

    #[test]
    fn incremental_chunking_matches_full_chunking(
        parts in content(),
        edits in prop::collection::vec(edit(), 0..4),
    ) {
        let mut bytes = build(&parts);
        let old = reference_chunks(&small(), &bytes);
        let mut least = bytes.len() as u64;
        let mut changed = Vec::new();
        for e in &edits {
            changed.extend(apply(e, &mut bytes));
            least = least.min(bytes.len() as u64);
        }
        // A truncated and regrown range also counts as changed.
        changed.push(least..bytes.len() as u64);
        let file = sparse(&bytes);

        let mut known = KnownChunks::new(&old);
        changed.push(least..u64::MAX);
        for range in &changed {
            known.note_change(range);
        }
        let pass = FilePass {
            file: &file,
            len: bytes.len() as u64,
            known,
on_read: &|_, _| (),
            on_chunk: &mut |_, _| Ok(()),
            on_mismatch: &mut |place, _| panic!("{place:?}"),
            should_continue: &|| true,
        };
        let passed = pass.run_with(&small()).unwrap();
        prop_assert_eq!(passed.chunks, reference_chunks(&small(), &bytes));
        prop_assert_eq!(passed.sha256, Sha256(sha2::Sha256::digest(&bytes).into()));
    }
}

#[test]
fn successive_versions_have_the_right_sha256() {
    let mut bytes = noise(77, 9 << 20);
    let file = file_of(&bytes);
    // The middle, an append, behind a hole, the first bytes, inside the hole, and the end.
    for at in [5 << 20, 9 << 20, 14 << 20, 0, 11 << 20, (14 << 20) + 4096] {
        let edit = noise(at as u64, 4096);
        bytes.resize(bytes.len().max(at + edit.len()), 0);
        bytes[at..at + edit.len()].copy_from_slice(&edit);
        file.write_all_at(&edit, at as u64).unwrap();
        let expected = Sha256(sha2::Sha256::digest(&bytes).into());
        assert_eq!(chunk_file(&file).unwrap().sha256, expected, "sparse, {at}");
        assert_eq!(
            chunk_file(&file_of(&bytes)).unwrap().sha256,
            expected,
            "{at}"
        );
    }
}

#[test]
fn a_growing_file_gets_the_chunks_of_the_whole_file() {
    for (seed, len) in [0, 1, 4 << 20, (4 << 20) + 1, 13_000_000]
        .into_iter()
        .enumerate()
    {
        let mut bytes = noise(seed as u64, len);
        bytes[len / 2..len - len / 4].fill(0);
        let mut file = file_of(&[]);
        let mut chunker = GrowingFileChunker::default();
        let mut written = 0;
        for piece in bytes.chunks(261_120) {
            file.write_all(piece).unwrap();
            written += piece.len() as u64;
            chunker.advance(&file, written).unwrap();
        }
        assert_eq!(
            chunker.finish(&file, written).unwrap(),
            chunk_file(&file).unwrap()
        );
    }
}

#[test]
fn a_pass_skips_the_prefix_and_replaces_damage_after_it() {
    let mut bytes = noise(78, 24 << 20);
    let file = file_of(&bytes);
    let mut known = KnownChunks::new(&chunk_file(&file).unwrap().chunks);
    let len = bytes.len() as u64;
    let count_unhashed = |len| {
        let (_, hashed) = prefix_hashes::ResumingHasher::resume(&known, len);
        len - hashed.last().unwrap().end()
    };
    assert_eq!(count_unhashed(len), 0);
    assert!((10..=u64::from(CHUNK_BYTES_MAX) + 10).contains(&count_unhashed(len + 10)));

    let at = 15 << 20;
    bytes[at..at + 6].copy_from_slice(b"change");
    file.write_all_at(b"change", at as u64).unwrap();
    known.note_change(&(at as u64..at as u64 + 6));
    for damaged in [1 << 20, 20 << 20] {
        file.write_all_at(b"rot", damaged).unwrap();
    }
    let mut replaced = Vec::new();
    let mut cut_count = 0;
    let pass = FilePass {
        file: &file,
        len,
        known,
        on_read: &|_, _| (),
        on_chunk: &mut |_, _| {
            cut_count += 1;
            Ok(())
        },
        on_mismatch: &mut |place, buffer| {
            replaced.push(place.at >> 22);
            let start = usize::try_from(place.at).unwrap();
            buffer.copy_from_slice(&bytes[start..start + buffer.len()]);
            Ok(true)
        },
        should_continue: &|| true,
    };
    let passed = pass.run().unwrap();
    assert_eq!(passed.sha256, Sha256(sha2::Sha256::digest(&bytes).into()));
    assert_eq!(passed, chunk_file(&file_of(&bytes)).unwrap());
    assert!(matches!(replaced[..], [4 | 5]), "{replaced:?}");
    assert!((1..5).contains(&cut_count), "{cut_count}");
}
