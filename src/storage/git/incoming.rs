//! Receives pack streams (without deltas) from peers and quarantines the objects until verified.
//!
//! Invariants: no object becomes visible before the whole stream is verified and durable. Only
//! trees, commits and tags accumulate in memory, not blobs. A stream with a wrong size, count or
//! checksum is rejected.

mod builder;
mod slices;

use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flate2::{Decompress, FlushDecompress, Status};
use gix_hash::Kind::Sha1;
use gix_pack::data::Entry;

pub use self::builder::QuarantineBuilder;
pub use self::slices::QuarantinedSlices;
pub(super) use self::slices::finish_admission;
use super::batch::{BatchedObject, ObjectBatch, ObjectForm};
use super::check;
use super::closure::{self, MissingObjects, verify};
use super::objects::{
    GitObject, MemoryStore, ObjectError, ObjectKind, ObjectStore, RemovedObjects,
};
pub use super::pack::SharedRange;
use cellfs_base::id::Oid;
use cellfs_base::limit::OBJECT_BYTES_MAX;

use super::pack::{self, PackWriter, WrittenPack, whole_header};
use super::repo::BareRepo;

/// Larger blobs are hashed while streaming instead of being inflated into memory.
const BUFFERED_BLOB_BYTES_MAX: u64 = 1 << 20;
/// Largest accepted tree, commit or tag.
const STRUCTURE_BYTES_MAX: u64 = 256 << 20;
/// Maximum number of objects in a stream.
const OBJECTS_MAX: u32 = 50_000_000;
/// A pack with more objects is a history, most of which nobody reads soon.
const CACHED_PACK_OBJECTS_MAX: usize = 4096;
/// Longest header of an entry, which holds 60 bits of size.
const ENTRY_HEADER_BYTES_MAX: usize = 9;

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
#[derive(Debug, Default)]
pub struct InMemoryPack {
    ids: BTreeSet<Oid>,
    objects: MemoryStore,
    batch: ObjectBatch,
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

fn format_error(why: impl ToString) -> IncomingError {
    IncomingError::Format(why.to_string())
}

fn check_count(count: u32) -> Result<u32, IncomingError> {
    match count {
        1..=OBJECTS_MAX => Ok(count),
        _ => Err(format_error(format!("{count} objects"))),
    }
}

/// The progress of a pack in objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ObjectProgress {
    /// The objects that have arrived.
    pub done: u64,
    /// All objects of the pack, or 0 until known.
    pub total: u64,
}

/// The progress of a stream's records in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ByteProgress {
    /// The bytes that have arrived.
    pub arrived: u64,
    /// An estimate of the rest.
    pub left: u64,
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
    /// Returns the received and total object counts.
    #[must_use]
    pub fn objects(&self) -> ObjectProgress {
        let done = self.done.load(Ordering::Relaxed);
        let total = self.total.load(Ordering::Relaxed);
        ObjectProgress { done, total }
    }

    /// Returns the bytes of records that have arrived, and an estimate of the rest.
    #[must_use]
    pub fn bytes(&self) -> ByteProgress {
        let arrived = self.bytes.load(Ordering::Relaxed);
        let expected = self.expected_bytes.load(Ordering::Relaxed);
        let left = expected.saturating_sub(arrived);
        ByteProgress { arrived, left }
    }

    /// Returns whether anything has arrived that a later fetch need not repeat.
    #[must_use]
    pub fn has_advanced(&self) -> bool {
        self.bytes().arrived > 0
    }

    /// Records that about `bytes` more bytes will arrive.
    pub fn expect_bytes(&self, bytes: u64) {
        self.expected_bytes.store(
            self.bytes().arrived.saturating_add(bytes),
            Ordering::Relaxed,
        );
    }

    /// Adds to the number of bytes that have arrived.
    pub fn count_bytes(&self, bytes: usize) {
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Resets the object counts.
    pub fn reset(&self) {
        self.done.store(0, Ordering::Relaxed);
        self.total.store(0, Ordering::Relaxed);
    }

    /// Sets the number of objects in the pack.
    pub fn set_total(&self, total: u32) {
        self.total.store(total.into(), Ordering::Relaxed);
    }

    /// Sets the number of objects that have arrived.
    pub fn set_done(&self, done: u32) {
        self.done.store(done.into(), Ordering::Relaxed);
    }

    /// Counts one more object as arrived.
    pub fn count_object(&self) {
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
    let mut stream = PackStreamReader::new(from);
    let count = stream.read_count()?;
    progress.set_total(count);
    let mut writer = PackWriter::create(&repo.incoming_dir(), count)?;
    let InMemoryPack {
        ids,
        objects: structure,
        ..
    } = stream.read_objects(count, Some(&mut writer), progress)?;
    Ok(QuarantinedPack {
        pack: writer.close()?,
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
            let expected = "small enough to replicate";
            return Err(ObjectError::malformed(&id, expected, why));
        }
    }
    Ok(())
}

/// Reads a small pack into memory.
///
/// # Errors
/// See [`IncomingError`].
pub fn parse(bytes: &[u8]) -> Result<InMemoryPack, IncomingError> {
    let mut stream = PackStreamReader::new(bytes);
    let count = stream.read_count()?;
    stream.read_objects(count, None, &PackProgress::default())
}

/// Parses a pack stream, and computes its checksum on the way.
struct PackStreamReader<R> {
    inner: BufReader<R>,
    hash: gix_hash::Hasher,
    /// The output of one call of zlib.
    inflated: Vec<u8>,
}

impl<R: Read> PackStreamReader<R> {
    fn new(from: R) -> Self {
        Self {
            inner: BufReader::with_capacity(64 << 10, from),
            hash: gix_hash::hasher(Sha1),
            inflated: vec![0; 32 << 10],
        }
    }

    /// Reads the header of the stream, and returns the number of objects.
    fn read_count(&mut self) -> Result<u32, IncomingError> {
        let [b'P', b'A', b'C', b'K', 0, 0, 0, 2, count @ ..] = self.read_hashed::<12>()? else {
            return Err(format_error("wrong header"));
        };
        check_count(u32::from_be_bytes(count))
    }

    /// Reads the rest of the stream. Returns every id, and the objects except the blobs that
    /// `writer` stores. With a writer, the result has no batch.
    fn read_objects(
        mut self,
        count: u32,
        mut writer: Option<&mut PackWriter>,
        progress: &PackProgress,
    ) -> Result<InMemoryPack, IncomingError> {
        let mut ids = BTreeSet::new();
        let objects = MemoryStore::default();
        let mut batch = ObjectBatch::default();
        let mut entry = Vec::new();
        for _ in 0..count {
            let read = |zlib: &mut Decompress| self.read_object(zlib, &mut entry, writer.is_none());
            let (id, kept) = pack::with_inflater(read)?;
            if let Some(writer) = &mut writer {
                writer.add_compressed(id, &entry)?;
            }
            if let Some(o) = kept {
                check::object(&id, o.kind, &o.data)?;
                if writer.is_none() {
                    let header_len = whole_header(o.kind).size(o.data.len() as u64);
                    let form = ObjectForm::Compressed(Arc::new(entry[header_len..].to_vec()));
                    let object = o.clone();
                    batch.0.push(BatchedObject { id, object, form });
                }
                if o.kind != ObjectKind::Blob || writer.is_none() {
                    objects.insert(id, o);
                }
            }
            if !ids.insert(id) {
                return Err(format_error("duplicate object"));
            }
            progress.count_object();
        }

        let ours = self.hash.try_finalize().map_err(format_error)?;
        let mut theirs = [0; 20];
        self.inner.read_exact(&mut theirs)?;
        if ours != Oid::from(theirs) {
            return Err(format_error("checksum mismatch"));
        }
        Ok(InMemoryPack {
            ids,
            objects,
            batch,
        })
    }

    fn read_hashed<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.inner.read_exact(&mut bytes)?;
        self.hash.update(&bytes);
        Ok(bytes)
    }

    /// Returns the kind and the size of the next object. `header` is scratch space.
    fn read_header(&mut self, header: &mut Vec<u8>) -> Result<(ObjectKind, u64), IncomingError> {
        // The bytes are gathered first, because gix would report a bad header as an I/O error.
        header.clear();
        while header.last().is_none_or(|byte| byte & 0x80 != 0) {
            if header.len() == ENTRY_HEADER_BYTES_MAX {
                return Err(format_error("object size overflows"));
            }
            header.extend(self.read_hashed::<1>()?);
        }
        let entry = Entry::from_bytes(header, 0, Sha1).ok();
        let whole =
            entry.and_then(|entry| Some((entry.header.as_kind()?, entry.decompressed_size)));
        let (kind, size) = whole.ok_or_else(|| format_error("deltas are not supported"))?;
        if size > size_max(kind) {
            return Err(format_error(format!("an object of {size} bytes")));
        }
        Ok((kind, size))
    }

    /// Reads the next entry into `entry`. Returns the id, and the object unless it is a large blob
    /// that is not to be kept.
    fn read_object(
        &mut self,
        z: &mut Decompress,
        entry: &mut Vec<u8>,
        keeps_large_blobs: bool,
    ) -> Result<(Oid, Option<GitObject>), IncomingError> {
        let (kind, size) = self.read_header(entry)?;
        entry.clear();
        whole_header(kind).write_to(size, entry)?;
        let mut hash = gix_hash::hasher(Sha1);
        hash.update(format!("{kind} {size}\0").as_bytes());
        let keep = kind != ObjectKind::Blob || size <= BUFFERED_BLOB_BYTES_MAX || keeps_large_blobs;
        let mut kept = Vec::new();
        let out = &mut self.inflated;
        loop {
            let input = self.inner.fill_buf()?;
            if input.is_empty() {
                return Err(format_error("truncated object"));
            }
            let before_in = z.total_in();
            let before_out = z.total_out();
            let status = z.decompress(input, out, FlushDecompress::None);
            let status = status.map_err(format_error)?;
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
        let id = hash.try_finalize().map_err(format_error)?;
        Ok((id, keep.then(|| GitObject::new(kind, kept))))
    }
}

/// A read-only store layering received objects over existing objects.
#[derive(Debug)]
pub struct QuarantineView<'a> {
    ids: &'a BTreeSet<Oid>,
    objects: &'a MemoryStore,
    pack: Option<&'a QuarantinedPack>,
    held: &'a dyn ObjectStore,
}

impl ObjectStore for QuarantineView<'_> {
    fn find(&self, id: &Oid) -> Result<Option<GitObject>, ObjectError> {
        if let Some(o) = self.objects.staged(id) {
            return Ok(Some(o));
        }
        let Some(pack) = self.pack.filter(|_| self.ids.contains(id)) else {
            return self.held.find(id);
        };
        pack.pack
            .read(id)
            .map_err(|e| ObjectError::store("reading received objects", e))
    }

    fn has(&self, id: &Oid) -> Result<bool, ObjectError> {
        Ok(self.ids.contains(id) || self.held.has(id)?)
    }

    fn may_be_non_blob(&self, id: &Oid) -> bool {
        self.objects.staged(id).is_some() || self.pack.is_some_and(|pack| pack.spilled.contains(id))
    }

    fn put(&self, _: ObjectKind, _: Vec<u8>) -> Result<Oid, ObjectError> {
        let why = "the quarantine is read-only";
        Err(ObjectError::store("verifying received objects", why))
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
        let slices = QuarantinedSlices::default();
        let removed = RemovedObjects::default();
        self.admit_around(repo, slices, want, &removed, sync_existing)
    }

    /// Like [`Self::admit`], for a history with removals whose older part may be in `slices`.
    ///
    /// # Errors
    /// See [`Self::admit`].
    pub fn admit_around(
        self,
        repo: &BareRepo,
        slices: QuarantinedSlices,
        want: &[Oid],
        removed: &RemovedObjects,
        sync_existing: impl FnOnce() -> io::Result<()>,
    ) -> Result<(), IncomingError> {
        let shallow = slices.verify_with_last(repo, &self, want, removed)?;
        sync_existing()?;
        repo.add_shallow(shallow)?;
        let prune_count = repo.prune_count();
        slices.install_with_last(repo, self.pack.index_and_sync()?)?;
        // The merge reads these next, and the next fetch needs the trees as its bases.
        if self.ids.len() <= CACHED_PACK_OBJECTS_MAX {
            for (id, object) in self.structure.into_objects() {
                repo.cache_object(&id, &object, prune_count);
            }
        }
        Ok(())
    }

    /// Returns a view of the received objects layered over `held`.
    #[must_use]
    pub fn layered_over<'a>(&'a self, held: &'a dyn ObjectStore) -> QuarantineView<'a> {
        QuarantineView {
            ids: &self.ids,
            objects: &self.structure,
            pack: Some(self),
            held,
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
    ) -> Result<ObjectBatch, IncomingError> {
        self.verify(held, want)?;
        Ok(self.batch)
    }

    /// Verifies the closure of `want` against the pack and `held`.
    ///
    /// # Errors
    /// Reports the first missing or malformed object.
    pub fn verify(&self, held: &dyn ObjectStore, want: &[Oid]) -> Result<(), IncomingError> {
        Ok(verify(&self.layered_over(held), held, want, &self.ids)?)
    }

    /// Hashes, checks and adds an object.
    ///
    /// # Errors
    /// Fails for a malformed or repeated object.
    pub fn add(&mut self, object: GitObject, form: ObjectForm) -> Result<(), IncomingError> {
        let id = builder::check_new(&object, &mut self.ids)?;
        self.objects.insert(id, object.clone());
        self.batch.0.push(BatchedObject { id, object, form });
        Ok(())
    }

    /// Returns an added object. The latest object has the distance 1.
    #[must_use]
    pub fn earlier(&self, distance: u32) -> Option<&BatchedObject> {
        let all = &self.batch.0;
        all.get(all.len().checked_sub(distance as usize)?)
    }

    /// Returns the objects with their encodings, without checking connectivity.
    #[must_use]
    pub fn into_batch(self) -> ObjectBatch {
        self.batch
    }

    /// Returns whether a tree is kept as a delta.
    #[must_use]
    pub fn has_deltas(&self) -> bool {
        self.batch.has_deltas()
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
    to: &mut dyn Write,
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
    objects
        .predecessors
        .retain(|_, id| !removed.blobs.contains(id) && !is_withheld(id));
    Ok(objects)
}

/// Writes a pack stream of these objects. Returns the object count.
///
/// # Errors
/// See [`send`].
pub fn send_listed(
    held: &dyn ObjectStore,
    ids: &[Oid],
    to: &mut dyn Write,
) -> Result<u32, IncomingError> {
    let count = u32::try_from(ids.len()).map_err(|_| format_error("too many objects"))?;
    let mut out = gix_hash::io::Write::new(to, Sha1);
    out.write_all(&pack::encode_header(count))?;
    let mut entry = Vec::new();
    for id in ids {
        let object = held.find(id)?.ok_or(ObjectError::Missing(*id))?;
        entry.clear();
        pack::append_entry(whole_header(object.kind), &object.data, &mut entry)?;
        out.write_all(&entry)?;
    }
    pack::write_trailer(out)?;
    Ok(count)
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
        assert_eq!(progress.objects(), ObjectProgress { done: 3, total: 3 });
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

    #[test]
    fn damaged_streams_are_refused_without_a_panic() {
        let (_dir, sender, receiver) = two_repos();
        let head = commit(&sender, b"some text");
        let mut whole = Vec::new();
        send(&sender, &[head], &[], &mut whole).unwrap();

        proptest!(ProptestConfig::with_cases(300), |(at in 0..whole.len(), flip in any::<u8>())| {
            let mut damaged = whole.clone();
            if flip == 0 {
                damaged.truncate(at);
            } else {
                damaged[at] ^= flip;
            }
            assert!(receive(&receiver, damaged.as_slice()).is_err());
        });

        // The damage caused each refusal, because the same receiver accepts the whole stream.
        assert!(receive(&receiver, whole.as_slice()).is_ok());
    }
}
