//! Receives pack streams (without deltas) from peers and quarantines the objects until verified.
//!
//! Invariants: no object becomes visible before the whole stream is verified and durable. Only
//! trees, commits and tags accumulate in memory, not blobs. A stream with a wrong size, count or
//! checksum is rejected.

mod builder;

use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader, Read};
use std::sync::atomic::{AtomicU64, Ordering};

use flate2::{Decompress, FlushDecompress, Status};

pub use self::builder::QuarantineBuilder;
use super::check;
use super::closure::{self, MissingObjects, verify};
use super::objects::{
    GitObject, MemoryStore, ObjectError, ObjectKind, ObjectStore, RemovedObjects,
};
pub use super::pack::SharedRange;
use super::pack::{PackWriter, WrittenPack, write_entry_header};
use super::repo::BareRepo;
use crate::base::id::Oid;
use crate::base::limit::OBJECT_BYTES_MAX;

/// Larger blobs are hashed while streaming instead of being inflated into memory.
const BUFFERED_BLOB_BYTES_MAX: u64 = 1 << 20;
/// Largest accepted tree, commit or tag.
const STRUCTURE_BYTES_MAX: u64 = 256 << 20;
/// Maximum number of objects in a stream.
const OBJECTS_MAX: u32 = 50_000_000;

/// Why a stream was refused.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum IncomingError {
    /// The stream is not a valid pack or uses unsupported features.
    #[error("invalid or unsupported pack: {0}")]
    Format(String),
    /// The connection or the disk failed.
    #[error("receiving objects: {0}")]
    Io(#[from] io::Error),
    /// An object is missing or malformed.
    #[error("received objects are incomplete or invalid: {0}")]
    Objects(#[from] ObjectError),
}

/// A small, well-formed pack held in memory.
#[derive(Debug)]
pub struct InMemoryPack {
    ids: BTreeSet<Oid>,
    objects: MemoryStore,
}

/// A received, well-formed pack. Not yet durable or visible.
#[derive(Debug)]
pub struct QuarantinedPack {
    pack: WrittenPack,
    /// Ids of the objects in the pack.
    pub ids: BTreeSet<Oid>,
    structure: MemoryStore,
    /// The trees, commits and tags that did not fit into `structure`.
    spilled: BTreeSet<Oid>,
}

/// Returns the size of the largest object of a kind that peers accept.
#[must_use]
pub fn size_max(kind: ObjectKind) -> u64 {
    match kind {
        ObjectKind::Blob => OBJECT_BYTES_MAX,
        _ => STRUCTURE_BYTES_MAX,
    }
}

fn format_error(why: impl Into<String>) -> IncomingError {
    IncomingError::Format(why.into())
}

/// Counts received objects for progress reporting.
#[derive(Debug, Default)]
pub struct PackProgress {
    done: AtomicU64,
    total: AtomicU64,
    /// The bytes of a stream's records that have arrived, and an estimate of all that were to come.
    bytes: AtomicU64,
    expected_bytes: AtomicU64,
}

impl PackProgress {
    /// Returns the received and total object counts. The total is 0 until known.
    #[must_use]
    pub fn objects(&self) -> (u64, u64) {
        let done = self.done.load(Ordering::Relaxed);
        (done, self.total.load(Ordering::Relaxed))
    }

    /// Returns the bytes of records that have arrived, and an estimate of the rest.
    #[must_use]
    pub fn bytes(&self) -> (u64, u64) {
        let arrived = self.bytes.load(Ordering::Relaxed);
        (
            arrived,
            self.expected_bytes
                .load(Ordering::Relaxed)
                .saturating_sub(arrived),
        )
    }

    /// Returns whether anything has arrived that a later fetch need not repeat.
    #[must_use]
    pub fn has_advanced(&self) -> bool {
        self.bytes().0 > 0
    }

    pub(crate) fn expect_bytes(&self, bytes: u64) {
        (self.expected_bytes).store(self.bytes().0.saturating_add(bytes), Ordering::Relaxed);
    }

    pub(crate) fn count_bytes(&self, bytes: usize) {
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Resets the object counts.
    pub(crate) fn reset(&self) {
        self.done.store(0, Ordering::Relaxed);
        self.total.store(0, Ordering::Relaxed);
    }

    pub(crate) fn set_total(&self, total: u32) {
        self.total.store(total.into(), Ordering::Relaxed);
    }

    pub(crate) fn set_done(&self, done: u32) {
        self.done.store(done.into(), Ordering::Relaxed);
    }

    pub(crate) fn count_object(&self) {
        self.done.fetch_add(1, Ordering::Relaxed);
    }
}

/// Receives a pack stream into quarantine.
///
/// # Errors
/// See [`IncomingError`]. A failure leaves no files behind.
pub fn receive(repo: &BareRepo, from: impl Read) -> Result<QuarantinedPack, IncomingError> {
    receive_with_progress(repo, from, &PackProgress::default())
}

/// Like [`receive`], with progress reporting.
///
/// # Errors
/// See [`receive`].
pub fn receive_with_progress(
    repo: &BareRepo,
    from: impl Read,
    progress: &PackProgress,
) -> Result<QuarantinedPack, IncomingError> {
    let mut w = None;
    let (ids, structure) = read(from, progress, |count| {
        Ok(w.insert(PackWriter::create(&repo.incoming_dir(), count)?))
    })?;
    let pack = w.ok_or_else(|| format_error("no data received"))?.close()?;
    Ok(QuarantinedPack {
        pack,
        ids,
        structure,
        spilled: BTreeSet::new(),
    })
}

/// Checks that peers will accept all objects that `new` adds to `have`.
///
/// # Errors
/// Names the first object that is missing, unreadable or too large.
pub fn check_sendable(repo: &BareRepo, new: &[Oid], have: &[Oid]) -> Result<(), ObjectError> {
    for id in closure::missing(repo, new, have)? {
        let size = repo.size(&id)?;
        if size > OBJECT_BYTES_MAX || size > STRUCTURE_BYTES_MAX && !repo.is_blob(&id)? {
            let why = format!("it has {size} bytes; store large files with git-lfs");
            return Err(ObjectError::Malformed {
                id,
                expected: "small enough to replicate",
                why,
            });
        }
    }
    Ok(())
}

/// Reads a small pack into memory.
///
/// # Errors
/// See [`IncomingError`].
pub fn parse(bytes: &[u8]) -> Result<InMemoryPack, IncomingError> {
    let mut kept = NullEntrySink;
    let (ids, objects) = read(bytes, &PackProgress::default(), |_| Ok(&mut kept))?;
    Ok(InMemoryPack { ids, objects })
}

/// Destination for the entries of a pack stream.
trait PackEntrySink {
    /// Whether the sink stores blobs, so the reader can drop blobs from memory.
    const HOLDS_BLOBS: bool;
    fn entry(&mut self, id: Oid, entry: &[u8]) -> io::Result<()>;
}

impl PackEntrySink for PackWriter {
    const HOLDS_BLOBS: bool = true;
    fn entry(&mut self, id: Oid, entry: &[u8]) -> io::Result<()> {
        self.add_compressed(id, entry)
    }
}

/// Discards entries, so the reader keeps every object in memory.
struct NullEntrySink;

impl PackEntrySink for NullEntrySink {
    const HOLDS_BLOBS: bool = false;
    fn entry(&mut self, _: Oid, _: &[u8]) -> io::Result<()> {
        Ok(())
    }
}

/// Reads a pack stream. Returns every id, and the objects except blobs stored by the sink.
fn read<'a, S: PackEntrySink + 'a>(
    from: impl Read,
    progress: &PackProgress,
    sink: impl FnOnce(u32) -> Result<&'a mut S, IncomingError>,
) -> Result<(BTreeSet<Oid>, MemoryStore), IncomingError> {
    let mut r = PackStreamReader {
        inner: BufReader::with_capacity(64 << 10, from),
        hash: gix::hash::hasher(gix::hash::Kind::Sha1),
    };
    let mut head = [0; 12];
    r.read_hashed(&mut head)?;
    let [b'P', b'A', b'C', b'K', 0, 0, 0, 2, a, b, c, d] = head else {
        return Err(format_error("wrong header"));
    };
    let count = u32::from_be_bytes([a, b, c, d]);
    if count == 0 || count > OBJECTS_MAX {
        return Err(format_error(format!("{count} objects")));
    }
    progress.set_total(count);
    let w = sink(count)?;
    let mut ids = BTreeSet::new();
    let objects = MemoryStore::default();
    let mut entry = Vec::new();
    for _ in 0..count {
        let (id, kept) = r.copy_object(w, &mut entry)?;
        if let Some(o) = kept {
            check::object(&id, o.kind, &o.data)?;
            if o.kind != ObjectKind::Blob || !S::HOLDS_BLOBS {
                objects.insert(id, o);
            }
        }
        if !ids.insert(id) {
            return Err(format_error("duplicate object"));
        }
        progress.count_object();
    }
    let ours = r
        .hash
        .clone()
        .try_finalize()
        .map_err(|e| format_error(e.to_string()))?;
    let mut theirs = [0; 20];
    r.inner.read_exact(&mut theirs)?;
    if ours != Oid::from(theirs) {
        return Err(format_error("checksum mismatch"));
    }
    Ok((ids, objects))
}

struct PackStreamReader<R> {
    inner: BufReader<R>,
    hash: gix::hash::Hasher,
}

impl<R: Read> PackStreamReader<R> {
    fn read_hashed(&mut self, buf: &mut [u8]) -> io::Result<()> {
        self.inner.read_exact(buf)?;
        self.hash.update(buf);
        Ok(())
    }

    fn read_byte(&mut self) -> io::Result<u8> {
        let mut b = [0];
        self.read_hashed(&mut b)?;
        let [b] = b;
        Ok(b)
    }

    fn read_header(&mut self) -> Result<(ObjectKind, u64), IncomingError> {
        let first = self.read_byte()?;
        let kind = match (first >> 4) & 7 {
            1 => ObjectKind::Commit,
            2 => ObjectKind::Tree,
            3 => ObjectKind::Blob,
            4 => ObjectKind::Tag,
            _ => return Err(format_error("deltas are not supported")),
        };
        let mut size = u64::from(first & 15);
        let (mut shift, mut more) = (4, first & 0x80 != 0);
        while more {
            let b = self.read_byte()?;
            if shift > 57 {
                return Err(format_error("object size overflows"));
            }
            size |= u64::from(b & 0x7f) << shift;
            shift += 7;
            more = b & 0x80 != 0;
        }
        if size > size_max(kind) {
            return Err(format_error(format!("an object of {size} bytes")));
        }
        Ok((kind, size))
    }

    /// Copies an object to the sink. Also returns the object, except for a large blob stored by the
    /// sink.
    fn copy_object<S: PackEntrySink>(
        &mut self,
        w: &mut S,
        entry: &mut Vec<u8>,
    ) -> Result<(Oid, Option<GitObject>), IncomingError> {
        let (kind, size) = self.read_header()?;
        entry.clear();
        write_entry_header(kind, size, entry);
        let mut hash = gix::hash::hasher(gix::hash::Kind::Sha1);
        hash.update(format!("{kind} {size}\0").as_bytes());
        let keep = kind != ObjectKind::Blob || size <= BUFFERED_BLOB_BYTES_MAX || !S::HOLDS_BLOBS;
        let mut kept = Vec::new();
        let mut z = Decompress::new(true);
        let mut out = vec![0; 64 << 10];
        loop {
            let input = self.inner.fill_buf()?;
            if input.is_empty() {
                return Err(format_error("truncated object"));
            }
            let (before_in, before_out) = (z.total_in(), z.total_out());
            let status = z
                .decompress(input, &mut out, FlushDecompress::None)
                .map_err(|e| format_error(e.to_string()))?;
            let used = usize::try_from(z.total_in() - before_in).unwrap_or(0);
            let made = usize::try_from(z.total_out() - before_out).unwrap_or(0);
            let (Some(raw), Some(data)) = (input.get(..used), out.get(..made)) else {
                return Err(format_error("zlib"));
            };
            // The pack checksum covers the compressed bytes; the object id covers the inflated
            // bytes.
            entry.extend_from_slice(raw);
            self.hash.update(raw);
            hash.update(data);
            // Check while inflating, so a compression bomb cannot exceed the declared size.
            if z.total_out() > size {
                return Err(format_error("object is longer than declared"));
            }
            if keep {
                kept.extend_from_slice(data);
            }
            self.inner.consume(used);
            if status == Status::StreamEnd {
                break;
            }
            if used == 0 && made == 0 {
                return Err(format_error("zlib makes no progress"));
            }
        }
        if z.total_out() != size {
            return Err(format_error("object is shorter than declared"));
        }
        let id = hash
            .try_finalize()
            .map_err(|e| format_error(e.to_string()))?;
        w.entry(id, entry)?;
        let object = keep.then(|| GitObject {
            kind,
            data: std::sync::Arc::new(kept),
        });
        Ok((id, object))
    }
}

/// A read-only store layering received objects over existing objects.
pub struct QuarantineView<'a> {
    ids: &'a BTreeSet<Oid>,
    objects: &'a MemoryStore,
    pack: Option<&'a QuarantinedPack>,
    held: &'a dyn ObjectStore,
}

impl std::fmt::Debug for QuarantineView<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("QuarantineView").finish_non_exhaustive()
    }
}

impl ObjectStore for QuarantineView<'_> {
    fn find(&self, id: &Oid) -> Result<Option<GitObject>, ObjectError> {
        if let Some(o) = self.objects.staged(id) {
            return Ok(Some(o));
        }
        let Some(pack) = self.pack.filter(|_| self.ids.contains(id)) else {
            return self.held.find(id);
        };
        let read = pack.pack.read(id).map_err(|e| ObjectError::Store {
            at: "reading received objects",
            why: e.to_string(),
        })?;
        Ok(read.map(|(kind, data)| GitObject {
            kind,
            data: std::sync::Arc::new(data),
        }))
    }

    fn has(&self, id: &Oid) -> Result<bool, ObjectError> {
        Ok(self.ids.contains(id) || self.held.has(id)?)
    }

    fn may_be_non_blob(&self, id: &Oid) -> bool {
        self.objects.staged(id).is_some() || self.pack.is_some_and(|it| it.spilled.contains(id))
    }

    fn put(&self, _: ObjectKind, _: Vec<u8>) -> Result<Oid, ObjectError> {
        Err(ObjectError::Store {
            at: "verifying received objects",
            why: "the quarantine is read-only".to_owned(),
        })
    }
}

impl QuarantinedPack {
    /// Verifies the closure of `want`, then makes the pack durable and visible.
    ///
    /// Calls `sync_existing` in between to make existing objects durable, so a pack never survives
    /// a crash without the referenced objects.
    ///
    /// # Errors
    /// Fails on missing or malformed objects and on I/O errors. The pack then stays invisible.
    pub fn admit(
        self,
        repo: &BareRepo,
        want: &[Oid],
        sync_existing: impl FnOnce() -> io::Result<()>,
    ) -> Result<(), IncomingError> {
        self.admit_around(repo, want, &RemovedObjects::default(), sync_existing)
    }

    /// Like [`Self::admit`], for a history with removals.
    ///
    /// # Errors
    /// See [`Self::admit`].
    pub fn admit_around(
        self,
        repo: &BareRepo,
        want: &[Oid],
        removed: &RemovedObjects,
        sync_existing: impl FnOnce() -> io::Result<()>,
    ) -> Result<(), IncomingError> {
        let with = self.layered_over(repo);
        let shallow = closure::verify_around(&with, repo, want, &self.ids, removed)?;
        sync_existing()?;
        repo.add_shallow(shallow)?;
        repo.install(self.pack.index_and_sync()?)?;
        Ok(())
    }

    /// Returns a view of the received objects layered over `repo`.
    #[must_use]
    pub fn layered_over<'a>(&'a self, repo: &'a BareRepo) -> QuarantineView<'a> {
        QuarantineView {
            ids: &self.ids,
            objects: &self.structure,
            pack: Some(self),
            held: repo,
        }
    }
}

impl InMemoryPack {
    /// Verifies the closure of `want` against the pack and `held`, and returns the received
    /// objects.
    ///
    /// # Errors
    /// Reports the first missing or malformed object.
    pub fn verified(
        self,
        held: &dyn ObjectStore,
        want: &[Oid],
    ) -> Result<Vec<(Oid, GitObject)>, IncomingError> {
        verify(&self.layered_over(held), held, want, &self.ids)?;
        Ok(self.objects.into_objects())
    }

    /// Returns the objects without checking connectivity.
    #[must_use]
    pub fn into_objects(self) -> Vec<(Oid, GitObject)> {
        self.objects.into_objects()
    }

    /// Returns a view of the received objects layered over `held`.
    #[must_use]
    pub fn layered_over<'a>(&'a self, held: &'a dyn ObjectStore) -> QuarantineView<'a> {
        QuarantineView {
            ids: &self.ids,
            objects: &self.objects,
            pack: None,
            held,
        }
    }
}

/// Writes a pack stream of the objects reachable from `want` but not from `have`. Returns the
/// object count.
///
/// # Errors
/// Fails if the store or the writer fails.
pub fn send(
    held: &dyn ObjectStore,
    want: &[Oid],
    have: &[Oid],
    to: &mut dyn io::Write,
) -> Result<u32, IncomingError> {
    let objects = list_to_send(held, want, have, &RemovedObjects::default(), &|_| false)?;
    send_listed(held, &objects.ids, to)
}

/// Lists the objects reachable from `want` but not from `have`. Leaves out the purged blobs that are
/// erased, and those for which `is_withheld` returns true. No purged blob is a predecessor.
///
/// # Errors
/// Fails if the store fails.
pub fn list_to_send(
    held: &dyn ObjectStore,
    want: &[Oid],
    have: &[Oid],
    removed: &RemovedObjects,
    is_withheld: &dyn Fn(&Oid) -> bool,
) -> Result<MissingObjects, IncomingError> {
    let mut objects = closure::missing_with_predecessors(held, want, have, removed)?;
    let is_erased = |id: &Oid| removed.blobs.contains(id) && matches!(held.has(id), Ok(false));
    objects.ids.retain(|id| !is_erased(id) && !is_withheld(id));
    (objects.predecessors).retain(|_, id| !removed.blobs.contains(id) && !is_withheld(id));
    Ok(objects)
}

/// Writes a pack stream of these objects. Returns the object count.
///
/// # Errors
/// See [`send`].
pub fn send_listed(
    held: &dyn ObjectStore,
    ids: &[Oid],
    to: &mut dyn io::Write,
) -> Result<u32, IncomingError> {
    let count = u32::try_from(ids.len()).map_err(|_| format_error("too many objects"))?;
    let mut out = PackChecksumWriter {
        to,
        hash: gix::hash::hasher(gix::hash::Kind::Sha1),
    };
    let mut head = b"PACK\0\0\0\x02".to_vec();
    head.extend_from_slice(&count.to_be_bytes());
    out.put(&head)?;
    let mut z = flate2::Compress::new(flate2::Compression::new(1), true);
    let mut entry = Vec::new();
    for id in ids {
        let o = held.find(id)?.ok_or(ObjectError::Missing(*id))?;
        entry.clear();
        write_entry_header(o.kind, o.data.len() as u64, &mut entry);
        z.reset();
        super::pack::deflate(&mut z, &o.data, &mut entry)?;
        out.put(&entry)?;
    }
    let sum = out
        .hash
        .try_finalize()
        .map_err(|e| format_error(e.to_string()))?;
    out.to.write_all(sum.as_slice())?;
    Ok(count)
}

struct PackChecksumWriter<'a> {
    to: &'a mut dyn io::Write,
    hash: gix::hash::Hasher,
}

impl PackChecksumWriter<'_> {
    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.hash.update(bytes);
        self.to.write_all(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::{ProptestConfig, any, proptest};

    fn two_repos() -> (tempfile::TempDir, BareRepo, BareRepo) {
        let dir = tempfile::tempdir().unwrap();
        let a = BareRepo::create(&dir.path().join("a")).unwrap();
        let b = BareRepo::create(&dir.path().join("b")).unwrap();
        (dir, a, b)
    }

    fn commit(r: &BareRepo, text: &[u8]) -> Oid {
        let blob = r.put(ObjectKind::Blob, text.to_vec()).unwrap();
        let mut t = b"100644 f\0".to_vec();
        t.extend_from_slice(blob.as_slice());
        let tree = r.put(ObjectKind::Tree, t).unwrap();
        let c = format!("tree {tree}\nauthor a <a@b> 1 +0000\ncommitter a <a@b> 1 +0000\n\nm\n");
        r.put(ObjectKind::Commit, c.into_bytes()).unwrap()
    }

    fn fsck(r: &BareRepo) {
        let out = std::process::Command::new("git")
            .args(["fsck", "--strict", "--full"])
            .current_dir(r.path())
            .output()
            .unwrap();
        assert!(out.status.success(), "{out:?}");
    }

    #[test]
    fn sent_pack_is_admitted_by_the_receiver() {
        let (_d, a, b) = two_repos();
        let big = vec![7; 3 << 20];
        let c = commit(&a, &big);
        let mut stream = Vec::new();
        assert_eq!(send(&a, &[c], &[], &mut stream).unwrap(), 3);
        let progress = PackProgress::default();
        let i = receive_with_progress(&b, stream.as_slice(), &progress).unwrap();
        assert_eq!(progress.objects(), (3, 3));
        assert!(
            !b.has(&c).unwrap(),
            "nothing is visible before it is admitted"
        );
        i.admit(&b, &[c], || Ok(())).unwrap();
        assert!(b.has(&c).unwrap());
        fsck(&b);
    }

    #[test]
    fn incomplete_closure_is_rejected() {
        let (_d, a, b) = two_repos();
        let c = commit(&a, b"x");
        let mut w = PackWriter::create(&a.incoming_dir(), 1).unwrap();
        let o = a.find(&c).unwrap().unwrap();
        w.add(o.kind, &o.data).unwrap();
        let sealed = w.finish().unwrap();
        let stream = std::fs::read(sealed.path()).unwrap();
        let i = receive(&b, stream.as_slice()).unwrap();
        assert!(i.admit(&b, &[c], || Ok(())).is_err());
        assert!(!b.has(&c).unwrap());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(300))]
        #[test]
        fn damaged_streams_are_refused_without_a_panic(
            at in any::<proptest::sample::Index>(), flip in 0u8..=255
        ) {
            let (_d, a, b) = two_repos();
            let c = commit(&a, b"some text");
            let mut s = Vec::new();
            send(&a, &[c], &[], &mut s).unwrap();
            let i = at.index(s.len());
            if flip == 0 { s.truncate(i); } else { s[i] ^= flip; }
            assert!(receive(&b, s.as_slice()).is_err());
        }
    }
}
