//! Shapes, sizes and bounds of manifests.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::process::{Command, Stdio};

use proptest::prelude::*;

use super::walk::ManifestDiff;
use super::*;
use crate::chunk::ChunkId;

/// An in-memory object store with a log of reads.
#[derive(Default)]
struct Nodes {
    all: HashMap<Oid, (ManifestNodeKind, Vec<u8>)>,
    asked: RefCell<Vec<Oid>>,
}

fn name(kind: ManifestNodeKind, bytes: &[u8]) -> Oid {
    let kind = match kind {
        ManifestNodeKind::Blob => gix_object::Kind::Blob,
        ManifestNodeKind::Tree => gix_object::Kind::Tree,
    };
    gix_object::compute_hash(gix_hash::Kind::Sha1, kind, bytes).unwrap()
}

type Got = Result<Arc<Vec<u8>>, ()>;

impl Nodes {
    fn write(&mut self, s: &ChunkedFile) -> ManifestHead {
        let mut put = |kind, bytes: Vec<u8>| {
            assert!(bytes.len() <= NODE_BYTES_MAX);
            let id = name(kind, &bytes);
            self.all.insert(id, (kind, bytes));
            Ok::<_, ()>(id)
        };
        let ManifestIds { head: id, top } = write(s, &mut put).unwrap();
        let (kind, bytes) = &self.all[&id];
        assert_eq!(*kind, ManifestNodeKind::Blob);
        let head = parse_head(bytes).unwrap();
        assert_eq!((head.top, head.len, head.sha256), (top, s.len, s.sha256));
        assert_eq!(head.encode(), *bytes);
        head
    }

    fn get(&self) -> impl FnMut(&Oid, ManifestNodeKind) -> Got {
        |id, kind| {
            self.asked.borrow_mut().push(*id);
            let found = self.all.get(id).filter(|(k, _)| *k == kind);
            found.map(|(_, b)| Arc::new(b.clone())).ok_or(())
        }
    }

    fn asked(&self) -> usize {
        self.asked.take().len()
    }

    /// Writes a manifest. Returns the count, raw size and compressed size of the new nodes.
    fn added(&mut self, s: &ChunkedFile) -> (usize, usize, usize) {
        let before: HashSet<Oid> = self.all.keys().copied().collect();
        self.write(s);
        let new = self.all.iter().filter(|(id, _)| !before.contains(*id));
        new.fold((0, 0, 0), |(n, sum, packed), (_, (_, b))| {
            (n + 1, sum + b.len(), packed + zlib(b))
        })
    }
}

fn zlib(bytes: &[u8]) -> usize {
    let mut to = flate2::write::ZlibEncoder::new(Vec::new(), flate2::Compression::default());
    std::io::Write::write_all(&mut to, bytes).unwrap();
    to.finish().unwrap().len()
}

fn all(diff: &mut ManifestDiff, nodes: &Nodes) -> Vec<PositionedChunk> {
    std::iter::from_fn(|| diff.next(&mut nodes.get()).unwrap()).collect()
}

fn piece(n: u64) -> ChunkRef {
    let id = ChunkId::of(&n.to_le_bytes());
    let more = u32::from(id.0[9]) * 1000 + u32::from(id.0[10]);
    let len = CHUNK_BYTES_MIN + more;
    ChunkRef { id, len }
}

fn chunked_file(pieces: Vec<ChunkRef>) -> ChunkedFile {
    let len = pieces.iter().map(|p| u64::from(p.len)).sum();
    ChunkedFile {
        len,
        sha256: Sha256([len.to_le_bytes()[0]; 32]),
        chunks: pieces,
    }
}

fn pieces(n: u64) -> Vec<ChunkRef> {
    (0..n).map(piece).collect()
}

/// Returns a file with a 1-byte last chunk.
fn ending_short(n: u64) -> ChunkedFile {
    let mut s = chunked_file(pieces(n));
    if let Some(last) = s.chunks.last_mut() {
        s.len -= u64::from(last.len - 1);
        last.len = 1;
    }
    s
}

#[test]
fn manifest_round_trips_and_supports_offset_lookup() {
    for n in [0, 1, 2, 16, 128, 129, 1000, 20_000] {
        let mut nodes = Nodes::default();
        let s = ending_short(n);
        let head = nodes.write(&s);
        assert_eq!(read(&head, &mut nodes.get()).unwrap(), s);
        assert_eq!(nodes.asked(), nodes.all.len() - 1, "each node once");
        let mut get = nodes.get();
        let mut all = pieces_of(&head, &mut get);
        let mut cursor = ManifestCursor::new(&head, 0);
        let mut at = 0;
        for (index, p) in s.chunks.iter().enumerate() {
            let want = PositionedChunk {
                index: u32::try_from(index).unwrap(),
                at,
                chunk: *p,
            };
            assert_eq!(all.next().unwrap().unwrap(), want);
            if index % 97 == 0 || want.end() == s.len {
                for offset in [at, want.end() - 1] {
                    nodes.asked();
                    let got = chunk_at(&head, offset, &mut nodes.get()).unwrap().unwrap();
                    assert_eq!(got, want);
                    assert_eq!(nodes.asked(), usize::from(head.level) + 1, "a path");
                    // Seek with a cursor positioned elsewhere.
                    cursor.seek(offset);
                    assert_eq!(cursor.next(&mut nodes.get()).unwrap(), Some(want));
                    cursor.seek((offset * 7919) % s.len);
                    cursor.next(&mut nodes.get()).unwrap().unwrap();
                }
            }
            at = want.end();
        }
        assert!(all.next().is_none());
        cursor.seek(s.len);
        assert_eq!(cursor.next(&mut nodes.get()).unwrap(), None);
        assert_eq!(chunk_at(&head, s.len, &mut nodes.get()).unwrap(), None);
    }
}

fn pieces_of<'a>(
    head: &ManifestHead,
    get: &'a mut ManifestNodeLoader<'a, ()>,
) -> impl Iterator<Item = Result<PositionedChunk, ManifestReadError<()>>> + use<'a> {
    iter_chunks(head, get)
}

#[test]
fn cursor_resumes_after_errors_without_reloading_nodes() {
    let mut nodes = Nodes::default();
    let s = chunked_file(pieces(20_000));
    let head = nodes.write(&s);
    let mut cursor = ManifestCursor::new(&head, 0);
    let mut got = Vec::new();
    let mut n = 0;
    loop {
        n += 1;
        let next = if n % 3 == 0 {
            cursor.next(&mut nodes.get())
        } else {
            cursor.next(&mut |_, _| Err(()))
        };
        match next {
            Ok(Some(place)) => got.push(place.chunk),
            Ok(None) => break,
            Err(e) => assert!(matches!(e, ManifestReadError::Get(()))),
        }
    }
    assert_eq!(got, s.chunks);
    assert_eq!(nodes.asked(), nodes.all.len() - 1);
    // A nearby seek loads no node.
    cursor.seek(s.len / 2);
    let here = cursor.next(&mut nodes.get()).unwrap().unwrap();
    nodes.asked();
    cursor.seek(here.at);
    assert_eq!(cursor.next(&mut nodes.get()).unwrap(), Some(here));
    assert_eq!(nodes.asked(), 0);
    // The iterator ends after an error.
    let mut get = |_: &Oid, _| Err(());
    let mut all = pieces_of(&head, &mut get);
    assert!(all.next().is_some_and(|e| e.is_err()));
    assert!(all.next().is_none());
}

#[test]
fn tree_shape_is_stable() {
    let mut nodes = Nodes::default();
    let head = nodes.write(&chunked_file(pieces(5000)));
    assert_eq!(nodes.all.len(), 85);
    assert_eq!(head.level, 1);
    let id = name(ManifestNodeKind::Blob, &head.encode());
    assert_eq!(id.to_string(), "e0f9f87862a65f85de807181a2f006ce6077777e");
    let empty = Nodes::default().write(&chunked_file(Vec::new()));
    let tree = gix_hash::ObjectId::empty_tree(gix_hash::Kind::Sha1);
    assert_eq!((empty.level, empty.top), (1, tree));
}

#[test]
fn repeated_chunks_share_nodes() {
    let mut nodes = Nodes::default();
    let zeros = ChunkRef {
        len: CHUNK_BYTES_MAX,
        ..piece(0)
    };
    let s = chunked_file(vec![zeros; 20_000]);
    let head = nodes.write(&s);
    assert!(nodes.all.len() < 12, "{}", nodes.all.len());
    assert_eq!(read(&head, &mut nodes.get()).unwrap(), s);
}

/// Runs git in `dir` and returns stdout.
fn git(dir: &Path, args: &[&str], input: &[u8]) -> String {
    let mut git = Command::new("git")
        .arg("-C")
        .arg(dir)
        .args(args)
        .envs(["AUTHOR", "COMMITTER"].map(|who| (format!("GIT_{who}_NAME"), "n")))
        .envs(["AUTHOR", "COMMITTER"].map(|who| (format!("GIT_{who}_EMAIL"), "e@x")))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    std::io::Write::write_all(&mut git.stdin.take().unwrap(), input).unwrap();
    let out = git.wait_with_output().unwrap();
    let said = String::from_utf8_lossy(&out.stderr).into_owned();
    assert!(out.status.success(), "git {args:?}: {said}");
    assert!(!said.contains("warning"), "git {args:?}: {said}");
    String::from_utf8(out.stdout).unwrap().trim_end().to_owned()
}

#[test]
fn manifest_is_reachable_and_passes_git_fsck() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    git(dir, &["init", "-q", "--bare"], b"");
    let mut tree = String::new();
    let mut count = 0;
    for n in [0, 3, 12_000] {
        let mut nodes = Nodes::default();
        let head = nodes.write(&ending_short(n));
        for (id, (kind, bytes)) in &nodes.all {
            let kind = match kind {
                ManifestNodeKind::Blob => "blob",
                ManifestNodeKind::Tree => "tree",
            };
            let args = ["hash-object", "-w", "--stdin", "-t", kind];
            assert_eq!(git(dir, &args, bytes), id.to_string());
        }
        assert!(n < 10_000 || head.level == 2);
        count += nodes.all.len();
        let id = name(ManifestNodeKind::Blob, &head.encode());
        tree += &format!(
            "100644 blob {id}\thead{n}\n040000 tree {}\ttop{n}\n",
            head.top
        );
    }

    let tree = git(dir, &["mktree"], tree.as_bytes());
    let commit = git(dir, &["commit-tree", "-m", "all", &tree], b"");
    git(dir, &["update-ref", "refs/heads/main", &commit], b"");
    let output = git(dir, &["fsck", "--strict", "--full", "--no-dangling"], b"");
    assert_eq!(output, "");
    let reached = git(dir, &["rev-list", "--objects", "--all"], b"");
    // The two extra objects are the commit and the root tree.
    assert_eq!(reached.lines().count(), count + 2);
}

/// Uses the chunk count of a 1 GiB file.
#[test]
fn small_edit_adds_few_nodes() {
    let base = pieces(3390);
    let mut nodes = Nodes::default();
    nodes.write(&chunked_file(base.clone()));
    let whole: usize = nodes.all.values().map(|(_, b)| zlib(b)).sum();
    assert!((110_000..140_000).contains(&whole), "{whole}");
    let mut most = 0;
    let mut sum = 0;
    let mut plain = 0;
    for n in 0..64 {
        let mut edited = base.clone();
        edited[n * 51 + 7] = piece(1_000_000 + n as u64);
        let (count, bytes, packed) = nodes.added(&chunked_file(edited));
        // The new chunk may add or remove a leaf boundary.
        assert!((3..=5).contains(&count), "{count}");
        most = most.max(packed);
        sum += packed;
        plain += bytes;
    }
    assert!(sum / 64 < 6_500, "{} in the mean", sum / 64);
    assert!(most < 16_000, "{most}");
    // Inserting a byte at the start changes or splits the first chunk.
    let mut first = base;
    first.splice(0..1, [piece(2_000_000), piece(2_000_001)]);
    let (count, _, packed) = nodes.added(&chunked_file(first));
    assert!(
        count <= 6 && packed < 16_000,
        "{count} nodes, {packed} bytes"
    );
    println!(
        "1 GiB: {whole} bytes in all; an edit: {} in the mean ({} before zlib), {most} at most; a piece more at the start: {packed}",
        sum / 64,
        plain / 64
    );
}

#[test]
fn diff_loads_only_differing_nodes() {
    let base = pieces(20_000);
    let mut nodes = Nodes::default();
    let old = nodes.write(&chunked_file(base.clone()));
    let mut edited = base.clone();
    edited[9_000] = piece(5_000_000);
    edited.insert(15_000, piece(5_000_001));
    edited.remove(100);
    let new = nodes.write(&chunked_file(edited));
    let mut d = diff(&old, &new, &mut nodes.get()).unwrap();
    assert!(nodes.asked() < 30);
    let got = all(&mut d, &nodes);
    assert!(nodes.asked() <= 6, "leaves");
    assert!(got.len() < 6 * ENTRIES_MAX);
    let fresh: Vec<_> = got.iter().filter(|p| !base.contains(&p.chunk)).collect();
    let fresh: Vec<_> = fresh.iter().map(|p| (p.index, p.chunk)).collect();
    assert_eq!(
        fresh,
        [(8_999, piece(5_000_000)), (14_999, piece(5_000_001))]
    );
    // Identical manifests need no reads.
    let mut same = diff(&new, &new, &mut nodes.get()).unwrap();
    assert!(all(&mut same, &nodes).is_empty());
    assert_eq!(nodes.asked(), 0);
    // Manifests of different heights, in either direction.
    let small = nodes.write(&chunked_file(base[..300].to_vec()));
    for (from, to, want) in [(&small, &old, 20_000 - 300), (&old, &small, 0)] {
        let mut d = diff(from, to, &mut nodes.get()).unwrap();
        let got = all(&mut d, &nodes).len();
        assert!((want..want + ENTRIES_MAX).contains(&got), "{got}");
    }
}

#[test]
fn invalid_head_is_rejected() {
    let good = Nodes::default().write(&chunked_file(pieces(3000))).encode();
    let bad = |at: usize, to: u8| {
        let mut bytes = good.clone();
        bytes[at] = to;
        parse_head(&bytes).unwrap_err()
    };
    assert_eq!(bad(0, 9), InvalidManifest::Version(9));
    assert_eq!(bad(1, 0), InvalidManifest::Level(0));
    assert_eq!(bad(1, 9), InvalidManifest::Level(9));
    assert!(matches!(bad(9, 1), InvalidManifest::Length(_)));
    for len in 0..good.len() {
        assert_eq!(parse_head(&good[..len]), Err(InvalidManifest::Size(len)));
    }
    let long = [&good[..], &[0]].concat();
    assert_eq!(parse_head(&long), Err(InvalidManifest::Size(63)));
}

/// Corrupts the head or the node at depth `n` and returns the read error.
fn error_after(n: usize, change: impl FnOnce(&mut ManifestHead, &mut Vec<u8>)) -> InvalidManifest {
    let mut nodes = Nodes::default();
    let mut head = nodes.write(&chunked_file(pieces(12_000)));
    // A path to the first leaf.
    let mut path = vec![head.top];
    for at in [40, 41] {
        let (_, bytes) = &nodes.all[path.last().unwrap()];
        let id = bytes[at - 40 + 33..].first_chunk::<21>().unwrap();
        let id = id.strip_prefix(&[0]).unwrap_or(&id[..20]);
        path.push(Oid::try_from(id).unwrap());
    }

    let (kind, mut bytes) = nodes.all[&path[n]].clone();
    change(&mut head, &mut bytes);
    nodes.all.insert(path[n], (kind, bytes));
    match read(&head, &mut nodes.get()).unwrap_err() {
        ManifestReadError::Bad(id, e) => {
            assert_eq!(id, path[n], "{e}");
            e
        }
        e @ ManifestReadError::Get(()) => panic!("{e}"),
    }
}

#[test]
fn invalid_node_is_rejected_and_identified() {
    // Head: wrong length, wrong level.
    let sum = error_after(0, |h, _| h.len += 1);
    assert!(matches!(sum, InvalidManifest::Sum(a, b) if a + 1 == b));
    assert_eq!(
        error_after(0, |h, _| h.level = 1),
        InvalidManifest::Level(1)
    );
    // Top tree: wrong index, digits, terminator, mode, lengths, counts and size.
    let entry = 6 + 26 + 1 + 20;
    assert_eq!(error_after(0, |_, b| b[9] = b'1'), InvalidManifest::Name(0));
    assert_eq!(
        error_after(0, |_, b| b[entry + 21] = b'A'),
        InvalidManifest::Name(1)
    );
    assert_eq!(
        error_after(0, |_, b| b[10] = b'_'),
        InvalidManifest::Name(0)
    );
    assert_eq!(
        error_after(0, |_, b| b[32] = b'0'),
        InvalidManifest::Name(0)
    );
    assert_eq!(
        error_after(0, |_, b| b[0] = b'1'),
        InvalidManifest::Level(2)
    );
    assert_eq!(
        error_after(0, |_, b| b[entry] = b'1'),
        InvalidManifest::Level(2)
    );
    assert!(matches!(
        error_after(0, |_, b| b[11] = b'f'),
        InvalidManifest::Length(_)
    ));
    assert!(matches!(
        error_after(0, |_, b| b[24] = b'f'),
        InvalidManifest::Length(_)
    ));
    assert_eq!(
        error_after(0, |_, b| b.truncate(60)),
        InvalidManifest::Size(60)
    );
    let sum = error_after(0, |_, b| b.truncate(entry));
    assert!(matches!(sum, InvalidManifest::Sum(..)));
    let sum = error_after(0, |_, b| b[22] ^= 1);
    assert!(matches!(sum, InvalidManifest::Sum(..)));
    // Inner tree: empty, oversized, wrong boundary.
    assert_eq!(error_after(1, |_, b| b.clear()), InvalidManifest::Size(0));
    assert!(matches!(
        error_after(1, |_, b| b.extend(b.clone().repeat(9))),
        InvalidManifest::Size(_)
    ));
    assert_eq!(
        error_after(1, |_, b| b.truncate(54 * 9)),
        InvalidManifest::End(9)
    );
    // A leaf.
    assert_eq!(error_after(2, |_, b| b[0] = 7), InvalidManifest::Version(7));
    assert_eq!(
        error_after(2, |_, b| b.truncate(37 + 9)),
        InvalidManifest::Size(46)
    );
    assert_eq!(
        error_after(2, |_, b| b.truncate(37)),
        InvalidManifest::End(1)
    );
    assert_eq!(error_after(2, |_, b| b.clear()), InvalidManifest::Size(0));
    let length = error_after(2, |_, b| b[33..37].copy_from_slice(&1u32.to_le_bytes()));
    assert_eq!(length, InvalidManifest::Length(1));
    let length = error_after(2, |_, b| b[33..37].copy_from_slice(&u32::MAX.to_le_bytes()));
    assert_eq!(length, InvalidManifest::Length(u32::MAX.into()));
    let sum = error_after(2, |_, b| b[33] ^= 1);
    assert!(matches!(sum, InvalidManifest::Sum(..)));
    // Copy the final boundary entry into the middle of the node.
    let end = error_after(2, |_, b| {
        let last = b.len() - 36;
        b.copy_within(last..last + 36, 1 + 36 * 15);
    });
    assert!(matches!(end, InvalidManifest::End(_)));
}

/// A self-referencing tree claiming the maximum file size must not make readers go beyond the
/// bounds in the head.
#[test]
fn reading_a_cyclic_tree_terminates() {
    let mut nodes = Nodes::default();
    let id = Oid::from([7; 20]);
    for (level, pieces) in [(1, 1u32 << 20), (LEVELS_MAX, 1 << 20)] {
        let bytes = u64::from(pieces) << 20;
        let child = ManifestChild {
            id,
            bytes,
            chunks: pieces,
        };
        let tree = ManifestEntries::Children(vec![child]).encode(level);
        nodes.all.insert(id, (ManifestNodeKind::Tree, tree));
        let head = ManifestHead {
            len: bytes,
            sha256: Sha256([0; 32]),
            top: id,
            level,
        };
        assert!(read(&head, &mut nodes.get()).is_err());
        assert!(chunk_at(&head, 5, &mut nodes.get()).is_err());
        let empty = nodes.write(&chunked_file(Vec::new()));
        assert!(diff(&empty, &head, &mut nodes.get()).is_err() || level == 1);
        assert!(nodes.asked() < 40);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn diff_lists_every_new_chunk(
        len in 0..3000u64,
        edits in prop::collection::vec((0..3u8, any::<usize>(), 0..20u64), 0..6),
    ) {
        let old = pieces(len);
        let mut new = old.clone();
        for (kind, at, n) in edits {
            let at = at % (new.len() + 1);
            match kind {
                0 => new.insert(at, piece(10_000 + n)),
                1 if at < new.len() => new[at] = piece(20_000 + n),
                // Insert a chunk also present elsewhere in the old file.
                2 => new.insert(at, piece(n)),
                _ => drop(new.drain(at.saturating_sub(40)..at)),
            }
        }
        let mut nodes = Nodes::default();
        let old = chunked_file(old);
        let new = chunked_file(new);
        let old_head = nodes.write(&old);
        let new_head = nodes.write(&new);
        prop_assert_eq!(&read(&new_head, &mut nodes.get()).unwrap(), &new);
        let got = all(&mut diff(&old_head, &new_head, &mut nodes.get()).unwrap(), &nodes);
        let mut at = 0;
        let places = new.chunks.iter().map(|p| {
            at += u64::from(p.len);
            at - u64::from(p.len)
        });
        let places: Vec<_> = places.collect();
        prop_assert!(got.is_sorted_by_key(|p| p.index));
        for p in &got {
            prop_assert_eq!(new.chunks[p.index as usize], p.chunk);
            prop_assert_eq!(p.at, places[p.index as usize]);
        }
        let got: HashSet<_> = got.iter().map(|p| p.chunk.id).collect();
        for p in &new.chunks {
            prop_assert!(got.contains(&p.id) || old.chunks.contains(p));
        }
    }

    #[test]
    fn corrupt_nodes_never_panic(
        flips in prop::collection::vec((any::<usize>(), any::<usize>(), any::<u8>()), 1..4),
        cut in any::<Option<usize>>(),
        offset in any::<u64>(),
        level in any::<Option<u8>>(),
    ) {
        let mut nodes = Nodes::default();
        let old = nodes.write(&chunked_file(pieces(700)));
        let mut new = nodes.write(&chunked_file(pieces(12_000)));
        let mut ids: Vec<Oid> = nodes.all.keys().copied().collect();
        ids.sort_unstable();
        ids.extend([new.top; 20]);
        for (node, at, to) in flips {
            let (_, bytes) = nodes.all.get_mut(&ids[node % ids.len()]).unwrap();
            let at = at % bytes.len();
            bytes[at] = to;
        }
        if let Some(n) = cut {
            let (_, bytes) = nodes.all.get_mut(&ids[n % ids.len()]).unwrap();
            bytes.truncate(n % (bytes.len() + 1));
        }
        if let Some(level) = level {
            new.level = 1 + level % LEVELS_MAX;
        }
        if let Ok(s) = read(&new, &mut nodes.get()) {
            prop_assert_eq!(s.len, s.chunks.iter().map(|p| u64::from(p.len)).sum::<u64>());
        }
        let _any = chunk_at(&new, offset, &mut nodes.get());
        let _any = chunk_at(&new, offset >> 32, &mut nodes.get());
        for (a, b) in [(&new, &old), (&old, &new)] {
            if let Ok(mut d) = diff(a, b, &mut nodes.get()) {
                while let Ok(Some(_)) = d.next(&mut nodes.get()) {}
            }
        }
    }

    #[test]
    fn arbitrary_head_bytes_fail_or_round_trip(bytes in prop::collection::vec(any::<u8>(), 0..70)) {
        if let Ok(h) = parse_head(&bytes) {
            prop_assert_eq!(h.encode(), bytes);
        }
    }
}

/// `cargo test --release -p cellfs-storage --features benchmarks measure_large -- --nocapture`
#[cfg(feature = "benchmarks")]
#[test]
fn measure_large_manifests() {
    for (what, n) in [("1 GiB", 3390), ("1 TiB", 3_471_000)] {
        let s = chunked_file(pieces(n));
        let mut nodes = Nodes::default();
        let begin = std::time::Instant::now();
        let head = nodes.write(&s);
        let written = begin.elapsed();
        let bytes: usize = nodes.all.values().map(|(_, b)| b.len()).sum();
        let begin = std::time::Instant::now();
        assert_eq!(iter_chunks(&head, &mut nodes.get()).count() as u64, n);
        let read = begin.elapsed();
        nodes.asked();
        let begin = std::time::Instant::now();
        for k in 0..1000 {
            chunk_at(&head, s.len / 1000 * k, &mut nodes.get()).unwrap();
        }
        let seek = begin.elapsed() / 1000;
        println!(
            "{what}: {} nodes of {bytes} bytes, {} levels; written in {written:?}, read in {read:?}, a place found in {seek:?}",
            nodes.all.len(),
            head.level + 1
        );
        let mut edited = s.clone();
        let mut sum = 0;
        let mut plain = 0;
        for k in 0..5u64 {
            let at = usize::try_from(n / 5 * k + n / 11).unwrap();
            let was = std::mem::replace(&mut edited.chunks[at], piece(9_000_000 + k));
            let (_, bytes, packed) = nodes.added(&edited);
            edited.chunks[at] = was;
            sum += packed;
            plain += bytes;
        }
        println!(
            "{what}: an edit is {} bytes, {} before zlib",
            sum / 5,
            plain / 5
        );
    }
}
