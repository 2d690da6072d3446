//! Writes version 2 git packs. Pack and index are durable before becoming visible to git.
//!
//! Invariant: a pack appears under `objects/pack` atomically. The order is: write pack and index
//! under `incoming/`, fsync both, rename the pack, rename the index, fsync the directory. git and
//! gix find packs through the index, so a crash between the renames leaves an invisible pack for
//! [`sweep`] to remove. Dropping an uninstalled pack deletes the files.
//!
//! After a failed fsync the kernel may discard dirty pages and report success on a retry. Such a
//! pack is therefore deleted, and a retry writes a new file.

pub(super) mod delta;
mod entry;

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write};
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use gix_hash::Kind::Sha1;
use gix_hash::io::Write as HashingWriter;
use gix_pack::data::entry::Header;
use gix_pack::data::{Entry, Version};
use tempfile::TempPath;

pub use self::delta::SharedRange;
pub use self::entry::decompress;
pub(super) use self::entry::{append_entry, compress, with_inflater};
use cellfs_base::bytes_lru::BytesLru;
use cellfs_base::id::Oid;
use cellfs_base::io_error::ignore_not_found;
use cellfs_base::memory_budget::fetch_bytes;
use cellfs_base::sync::lock;

use super::inflater::InflatingReader;
use super::objects::{GitObject, ObjectKind, id_of};

/// The offset of the first entry.
pub(super) const HEADER_BYTES: u64 = 12;
/// The most deltas between an object and a whole one. git's default is 50.
const DELTA_DEPTH_MAX: u8 = 32;
/// A smaller object is read faster whole, and a delta would save little.
const DELTA_OBJECT_BYTES_MIN: usize = 1024;

/// Makes temporary file names unique among concurrent writers.
static SERIAL: AtomicU64 = AtomicU64::new(0);

/// A pack being written under `incoming/`.
pub struct PackWriter {
    out: HashingWriter<BufWriter<File>>,
    path: TempPath,
    offset: u64,
    announced: u32,
    entries: Vec<PackIndexEntry>,
    deltas: DeltaEntries,
    scratch: Vec<u8>,
}

impl std::fmt::Debug for PackWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PackWriter")
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

#[derive(Debug, Clone, Copy)]
struct PackIndexEntry {
    id: Oid,
    crc32: u32,
    offset: u64,
}

/// The deltas of a pack that this process writes, by the offsets of their entries.
#[derive(Debug)]
struct DeltaEntries {
    by_offset: HashMap<u64, DeltaEntry>,
    /// Without these objects, each read would apply a whole chain of deltas.
    recent: Mutex<BytesLru<u64, GitObject>>,
}

impl Default for DeltaEntries {
    fn default() -> Self {
        Self {
            by_offset: HashMap::new(),
            recent: Mutex::new(BytesLru::new(fetch_bytes() / 4)),
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct DeltaEntry {
    base_offset: u64,
    /// The offset of the zlib stream.
    data_offset: u64,
    kind: ObjectKind,
    object_len: usize,
    depth: u8,
}

impl DeltaEntries {
    /// Reads an object, which may be a delta.
    fn read(&self, file: &File, offset: u64) -> io::Result<GitObject> {
        if let Some(object) = lock(&self.recent).get(&offset) {
            return Ok(object.clone());
        }

        let (kind, data) = match self.by_offset.get(&offset) {
            None => read_entry(file, offset)?,
            Some(entry) => {
                let base = self.read(file, entry.base_offset)?;
                let mut instructions = Vec::new();
                inflate(file, entry.data_offset, &mut instructions)?;
                (base.kind, delta::apply(&base.data, &instructions)?)
            }
        };
        let bytes = data.len() + size_of::<(u64, GitObject)>();
        let object = GitObject::new(kind, data);
        lock(&self.recent).put(offset, object.clone(), bytes);
        Ok(object)
    }
}

/// A complete pack, not yet durable. Received packs are verified before paying for an fsync.
#[derive(Debug)]
pub struct WrittenPack {
    file: File,
    pack: TempPath,
    checksum: Oid,
    /// Sorted by id.
    entries: Vec<PackIndexEntry>,
    deltas: DeltaEntries,
    bytes: u64,
}

/// A pack and its index, written and fsynced, not yet visible.
#[derive(Debug)]
pub struct SyncedPack {
    pack: TempPath,
    idx: TempPath,
    name: String,
    entries: Vec<PackIndexEntry>,
    /// Whether [`read_entry`] can read every object.
    pub(super) is_whole: bool,
    /// Size of the pack.
    pub bytes: u64,
}

impl PackWriter {
    /// Starts a pack of exactly `count` objects in the directory `incoming`.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn create(incoming: &Path, count: u32) -> io::Result<Self> {
        fs::create_dir_all(incoming)?;
        let n = SERIAL.fetch_add(1, Ordering::Relaxed);
        let path = incoming.join(format!("{}-{n}.pack", std::process::id()));
        let file = File::create_new(&path)?;
        let path = TempPath::try_from_path(path)?;
        let mut out = HashingWriter::new(BufWriter::with_capacity(256 << 10, file), Sha1);
        out.write_all(&encode_header(count))?;
        Ok(Self {
            out,
            path,
            offset: HEADER_BYTES,
            announced: count,
            entries: Vec::with_capacity((count as usize).min(1 << 16)),
            deltas: DeltaEntries::default(),
            scratch: Vec::new(),
        })
    }

    /// Adds an object and returns the id.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn add(&mut self, kind: ObjectKind, data: &[u8]) -> io::Result<Oid> {
        let id = id_of(kind, data);
        self.add_with_id(id, kind, data)?;
        Ok(id)
    }

    /// Adds an object with a precomputed id.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn add_with_id(&mut self, id: Oid, kind: ObjectKind, data: &[u8]) -> io::Result<()> {
        self.add_entry(id, whole_header(kind), data)
    }

    /// Adds an object whose zlib stream is at hand.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn add_stream(&mut self, id: Oid, object: &GitObject, stream: &[u8]) -> io::Result<()> {
        let mut entry = std::mem::take(&mut self.scratch);
        entry.clear();
        whole_header(object.kind).write_to(object.data.len() as u64, &mut entry)?;
        entry.extend_from_slice(stream);
        let done = self.add_compressed(id, &entry);
        self.scratch = entry;
        done
    }

    fn add_entry(&mut self, id: Oid, header: Header, data: &[u8]) -> io::Result<()> {
        let mut entry = std::mem::take(&mut self.scratch);
        entry.clear();
        append_entry(header, data, &mut entry)?;
        let done = self.add_compressed(id, &entry);
        self.scratch = entry;
        done
    }

    /// Adds an object that shares ranges with the object at a position, as a delta if that pays.
    ///
    /// # Errors
    /// Fails on I/O errors, or if there is no such object.
    pub fn add_similar(
        &mut self,
        id: Oid,
        kind: ObjectKind,
        data: &[u8],
        position: usize,
        shared: &[SharedRange],
    ) -> io::Result<()> {
        self.add_delta(id, kind, data, position, &|base_len| {
            delta::encode(base_len, data, shared)
        })
    }

    /// Like [`Self::add_similar`]. `encode` gets the length of the base, and returns the delta.
    pub(super) fn add_delta(
        &mut self,
        id: Oid,
        kind: ObjectKind,
        data: &[u8],
        position: usize,
        encode: &dyn Fn(usize) -> Vec<u8>,
    ) -> io::Result<()> {
        if data.len() < DELTA_OBJECT_BYTES_MIN {
            return self.add_with_id(id, kind, data);
        }
        let base = self.entries.get(position).ok_or(io::ErrorKind::NotFound)?;
        let base_offset = base.offset;
        let (base_kind, base_len, depth) = match self.deltas.by_offset.get(&base_offset) {
            Some(base) => (base.kind, base.object_len, base.depth + 1),
            None => {
                self.out.flush()?;
                let WholeEntryHeader { kind, size, .. } =
                    read_entry_header(self.out.inner.get_ref(), base_offset)?;
                (kind, usize::try_from(size).map_err(io::Error::other)?, 1)
            }
        };
        // A delta has the kind of its base.
        if base_kind != kind || depth > DELTA_DEPTH_MAX {
            return self.add_with_id(id, kind, data);
        }

        let instructions = encode(base_len);
        let base_distance = self.offset - base_offset;
        let header = Header::OfsDelta { base_distance };
        let described = DeltaEntry {
            base_offset,
            data_offset: self.offset + header.size(instructions.len() as u64) as u64,
            kind,
            object_len: data.len(),
            depth,
        };
        self.deltas.by_offset.insert(self.offset, described);
        self.add_entry(id, header, &instructions)
    }

    /// Adds an encoded pack entry: header and zlib stream.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn add_compressed(&mut self, id: Oid, entry: &[u8]) -> io::Result<()> {
        self.entries.push(PackIndexEntry {
            id,
            crc32: crc32fast::hash(entry),
            offset: self.offset,
        });
        self.offset += entry.len() as u64;
        self.out.write_all(entry)
    }

    /// Returns the id of the object that was added at this position.
    #[must_use]
    pub fn id_at(&self, position: usize) -> Option<Oid> {
        self.entries.get(position).map(|entry| entry.id)
    }

    /// Reads the object that was added at this position.
    ///
    /// # Errors
    /// Fails on I/O errors, or if there is no such object.
    pub fn read_back(&mut self, position: usize) -> io::Result<GitObject> {
        let entry = self.entries.get(position).ok_or(io::ErrorKind::NotFound)?;
        self.out.flush()?;
        self.deltas.read(self.out.inner.get_ref(), entry.offset)
    }

    /// Writes the trailer and the index, then fsyncs pack and index.
    ///
    /// # Errors
    /// See [`Self::close`] and [`WrittenPack::index_and_sync`].
    pub fn finish(self) -> io::Result<SyncedPack> {
        self.close()?.index_and_sync()
    }

    /// Writes the trailer.
    ///
    /// # Errors
    /// Fails on I/O errors or if the object count differs from the declared count.
    pub fn close(mut self) -> io::Result<WrittenPack> {
        let announced = self.announced;
        let added = self.entries.len();
        if added != announced as usize {
            let why = format!("pack header declares {announced} objects, but {added} were added");
            return Err(io::Error::other(why));
        }
        let (out, checksum) = write_trailer(self.out)?;
        let file = out.into_inner().map_err(io::IntoInnerError::into_error)?;
        self.entries.sort_unstable_by_key(|e| e.id);
        Ok(WrittenPack {
            file,
            pack: self.path,
            checksum,
            entries: self.entries,
            deltas: self.deltas,
            bytes: self.offset + 20,
        })
    }
}

impl WrittenPack {
    /// Reads an object from the pack, if present.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn read(&self, id: &Oid) -> io::Result<Option<GitObject>> {
        let Ok(at) = self.entries.binary_search_by_key(id, |e| e.id) else {
            return Ok(None);
        };
        self.deltas
            .read(&self.file, self.entries[at].offset)
            .map(Some)
    }

    /// Writes the index, then fsyncs pack and index concurrently so the file system can use a
    /// single journal commit.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn index_and_sync(self) -> io::Result<SyncedPack> {
        let idx = TempPath::try_from_path(self.pack.with_extension("idx"))?;
        let index = write_index(&idx, &self.entries, &self.checksum)?;
        std::thread::scope(|s| {
            let other = s.spawn(|| index.sync_all());
            let own = self.file.sync_all();
            let panicked = |_| io::Error::other("the pack index sync thread panicked");
            let other = other.join().map_err(panicked).flatten();
            own.and(other)
        })?;
        Ok(SyncedPack {
            pack: self.pack,
            idx,
            name: format!("pack-{}", self.checksum),
            entries: self.entries,
            is_whole: self.deltas.by_offset.is_empty(),
            bytes: self.bytes,
        })
    }
}

impl SyncedPack {
    /// Returns the object ids and offsets, sorted by id.
    pub(super) fn offsets(&self) -> impl Iterator<Item = (Oid, u64)> + '_ {
        self.entries.iter().map(|e| (e.id, e.offset))
    }

    /// Returns the name that the installed pack has, without its extension.
    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Returns the temporary path of the pack.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.pack
    }

    /// Durably moves the pack into `pack_dir`.
    ///
    /// # Errors
    /// Fails on I/O errors. The pack is then removed, because the directory entries may not be
    /// durable. A retry must write a new pack.
    pub fn install(self, pack_dir: &Path) -> io::Result<()> {
        move_pack(self.pack, self.idx, &self.name, pack_dir)
    }
}

/// Durably moves a synced pack and its index into `pack_dir`. After a failure, neither directory has them.
pub(super) fn move_pack(
    pack: TempPath,
    index: TempPath,
    name: &str,
    pack_dir: &Path,
) -> io::Result<()> {
    let to = |extension: &str| pack_dir.join(format!("{name}.{extension}"));
    // An identical pack may already be installed and must survive a failure here.
    let known = to("idx").exists();
    let persist = |from: TempPath, to: &Path| from.persist(to).map_err(|e| e.error);
    let done = File::open(pack_dir).and_then(|dir| {
        persist(pack, &to("pack"))?;
        persist(index, &to("idx"))?;
        dir.sync_all()
    });
    if done.is_err() && !known {
        for path in [to("idx"), to("pack")] {
            if let Err(e) = remove(&path) {
                tracing::warn!(path = %path.display(), error = %e, "cannot remove a pack that may not be durable");
            }
        }
    }
    done
}

/// Reads a file from an offset without moving the shared file position.
pub(super) struct PackOffsetReader<'a> {
    pub(super) file: &'a File,
    pub(super) at: u64,
}

impl Read for PackOffsetReader<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let n = rustix::io::retry_on_intr(|| rustix::io::pread(self.file, &mut *buf, self.at))?;
        self.at += n as u64;
        Ok(n)
    }
}

/// The header of a pack entry that is not a delta.
pub(super) struct WholeEntryHeader {
    pub(super) kind: ObjectKind,
    /// The size of the inflated object, in bytes.
    pub(super) size: u64,
    /// The offset of the compressed data in the pack.
    pub(super) at: u64,
}

/// Returns the kind, size and zlib stream offset of a pack entry.
///
/// # Errors
/// Fails on I/O errors or if the entry is truncated or a delta.
pub(super) fn read_entry_header(file: &File, offset: u64) -> io::Result<WholeEntryHeader> {
    let mut head = [0; 16];
    let n = PackOffsetReader { file, at: offset }.read(&mut head)?;
    let entry = Entry::from_bytes(&head[..n], offset, Sha1).map_err(io::Error::other)?;
    let is_delta = || io::Error::other("pack entry is a delta or has an unknown type");
    let kind = entry.header.as_kind().ok_or_else(is_delta)?;
    Ok(WholeEntryHeader {
        kind,
        size: entry.decompressed_size,
        at: entry.data_offset,
    })
}

/// Reads an object from a pack.
///
/// # Errors
/// Fails on I/O errors or if the entry is corrupt or a delta.
pub(super) fn read_entry(file: &File, offset: u64) -> io::Result<(ObjectKind, Vec<u8>)> {
    let WholeEntryHeader { kind, size, at } = read_entry_header(file, offset)?;
    // A damaged header can name a size for which an allocation would abort the process.
    let mut data = Vec::new();
    data.try_reserve_exact(usize::try_from(size).map_err(io::Error::other)?)?;
    inflate(file, at, &mut data)?;
    if data.len() as u64 != size {
        let why = "object size differs from the pack entry header";
        return Err(io::Error::other(why));
    }
    Ok((kind, data))
}

fn inflate(file: &File, at: u64, out: &mut Vec<u8>) -> io::Result<()> {
    let from = io::BufReader::new(PackOffsetReader { file, at });
    InflatingReader::new(from).read_to_end(out).map(drop)
}

/// Removes crash leftovers: everything under `incoming`, temporary files, packs without an index,
/// and indexes without a pack.
///
/// # Errors
/// Fails on I/O errors.
pub fn sweep(incoming: &Path, pack_dir: &Path) -> io::Result<()> {
    fs::create_dir_all(incoming)?;
    for e in fs::read_dir(incoming)? {
        let p = e?.path();
        if p.is_dir() {
            // An orphaned git process may still be writing here. Failure is harmless: names are
            // never reused.
            if let Err(e) = fs::remove_dir_all(&p) {
                tracing::warn!(path = %p.display(), error = %e, "cannot remove leftover directory");
            }
        } else {
            remove(&p)?;
        }
    }
    for e in fs::read_dir(pack_dir)? {
        let p = e?.path();
        let without = |own: &str, other: &str| {
            p.extension().is_some_and(|x| x == own) && !p.with_extension(other).exists()
        };
        let lone = without("pack", "idx") || without("idx", "pack") || without("rev", "pack");
        let name = p.file_name().unwrap_or_default().to_string_lossy();
        if lone || name.starts_with("tmp_") || name.starts_with(".tmp-") {
            remove(&p)?;
        }
    }
    Ok(())
}

/// Removes a file if present. An orphaned git process may be cleaning up concurrently.
fn remove(path: &Path) -> io::Result<()> {
    ignore_not_found(fs::remove_file(path))
}

/// Encodes `objects` as an in-memory pack.
///
/// # Errors
/// Fails if the object count exceeds the limit of the pack format.
pub fn encode(objects: &[(Oid, GitObject)]) -> io::Result<Vec<u8>> {
    let count = u32::try_from(objects.len()).map_err(io::Error::other)?;
    let mut out = encode_header(count).to_vec();
    for (_, object) in objects {
        append_entry(whole_header(object.kind), &object.data, &mut out)?;
    }
    out.extend_from_slice(checksum(&out)?.as_slice());
    Ok(out)
}

/// Returns the first bytes of a pack of `count` objects.
pub(super) fn encode_header(count: u32) -> [u8; 12] {
    gix_pack::data::header::encode(Version::V2, count)
}

/// Returns the header of an entry that is not a delta.
pub(super) fn whole_header(kind: ObjectKind) -> Header {
    match kind {
        ObjectKind::Commit => Header::Commit,
        ObjectKind::Tree => Header::Tree,
        ObjectKind::Blob => Header::Blob,
        ObjectKind::Tag => Header::Tag,
    }
}

/// Returns the hash that follows `bytes` at the end of a pack or an index.
pub(super) fn checksum(bytes: &[u8]) -> io::Result<Oid> {
    let mut hasher = gix_hash::hasher(Sha1);
    hasher.update(bytes);
    hasher.try_finalize().map_err(io::Error::other)
}

/// Ends a pack with the checksum of all that was written.
pub(super) fn write_trailer<W: Write>(mut out: HashingWriter<W>) -> io::Result<(W, Oid)> {
    let checksum = out.hash.try_finalize().map_err(io::Error::other)?;
    out.inner.write_all(checksum.as_slice())?;
    Ok((out.inner, checksum))
}

/// Writes a pack index without syncing. `entries` must be sorted by id.
fn write_index(path: &Path, entries: &[PackIndexEntry], pack: &Oid) -> io::Result<File> {
    let mut b = Vec::with_capacity(1032 + entries.len() * 28 + 40);
    b.extend_from_slice(b"\xfftOc\0\0\0\x02");
    // Fan-out table: cumulative object count by the first byte of the id.
    for first in 0..=u8::MAX {
        let count = entries.partition_point(|e| e.id.first_byte() <= first);
        let count = u32::try_from(count).map_err(io::Error::other)?;
        b.extend_from_slice(&count.to_be_bytes());
    }
    for e in entries.iter() {
        b.extend_from_slice(e.id.as_slice());
    }
    for e in entries.iter() {
        b.extend_from_slice(&e.crc32.to_be_bytes());
    }

    // Offsets of 2 GiB and above go into a separate table of 64-bit values.
    let mut far = Vec::new();
    for e in entries.iter() {
        let small = u32::try_from(e.offset).ok().filter(|o| *o < 1 << 31);
        let word = small.unwrap_or_else(|| {
            far.push(e.offset);
            u32::try_from(far.len() - 1).unwrap_or(0) | 1 << 31
        });
        b.extend_from_slice(&word.to_be_bytes());
    }
    for o in far {
        b.extend_from_slice(&o.to_be_bytes());
    }
    b.extend_from_slice(pack.as_slice());
    b.extend_from_slice(checksum(&b)?.as_slice());
    let mut f = File::create(path)?;
    f.write_all(&b)?;
    Ok(f)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn git_accepts_our_packs() {
        let dir = tempfile::tempdir().unwrap();
        let repo = crate::git::repo::BareRepo::create(&dir.path().join("r")).unwrap();
        let mut w = PackWriter::create(&repo.incoming_dir(), 303).unwrap();
        // The short ones are not compressed, and these bytes give the largest sums in their checksum.
        for len in 0..300 {
            w.add(ObjectKind::Blob, &vec![0xff; len]).unwrap();
        }
        let blob = w.add(ObjectKind::Blob, b"hello\n").unwrap();
        let big: Vec<u8> = (0..300_000u32).flat_map(|n| n.to_le_bytes()).collect();
        w.add(ObjectKind::Blob, &big).unwrap();
        let mut tree = b"100644 a\0".to_vec();
        tree.extend_from_slice(blob.as_slice());
        w.add(ObjectKind::Tree, &tree).unwrap();
        let synced = w.finish().unwrap();
        repo.install(synced).unwrap();
        let out = Command::new("git")
            .args(["fsck", "--strict", "--full"])
            .current_dir(repo.path())
            .output()
            .unwrap();
        assert!(out.status.success(), "{out:?}");
        use crate::git::objects::ObjectStore;
        assert_eq!(
            repo.get(&blob, ObjectKind::Blob).unwrap().as_slice(),
            b"hello\n"
        );
    }

    #[test]
    fn failed_install_cleans_up_and_keeps_existing_packs() {
        let dir = tempfile::tempdir().unwrap();
        let repo = crate::git::repo::BareRepo::create(&dir.path().join("r")).unwrap();
        let synced = |data: &[u8]| {
            let mut w = PackWriter::create(&repo.incoming_dir(), 1).unwrap();
            w.add(ObjectKind::Blob, data).unwrap();
            w.finish().unwrap()
        };
        let names = || {
            let all = fs::read_dir(repo.pack_dir()).unwrap();
            all.map(|e| e.unwrap().file_name()).collect::<Vec<_>>()
        };
        // Make the rename of the index fail.
        let pack = synced(b"one");
        let name = repo.pack_dir().join(format!("{}.idx", pack.name));
        fs::remove_file(&pack.idx).unwrap();
        pack.install(&repo.pack_dir()).unwrap_err();
        assert!(names().is_empty() && !name.exists(), "{:?}", names());
        // Fail again, with an identical pack already installed.
        synced(b"one").install(&repo.pack_dir()).unwrap();
        let before = names();
        let pack = synced(b"one");
        fs::remove_file(&pack.idx).unwrap();
        pack.install(&repo.pack_dir()).unwrap_err();
        assert_eq!(names(), before);
        assert_eq!(fs::read_dir(repo.incoming_dir()).unwrap().count(), 0);
    }

    #[test]
    fn a_short_pack_is_refused_and_a_sweep_clears_leftovers() {
        let dir = tempfile::tempdir().unwrap();
        let repo = crate::git::repo::BareRepo::create(&dir.path().join("r")).unwrap();
        let w = PackWriter::create(&repo.incoming_dir(), 1).unwrap();
        assert!(w.finish().is_err());
        let lone = repo.pack_dir().join("pack-0000.pack");
        fs::write(&lone, b"x").unwrap();
        sweep(&repo.incoming_dir(), &repo.pack_dir()).unwrap();
        assert!(!lone.exists());
        assert_eq!(fs::read_dir(repo.incoming_dir()).unwrap().count(), 0);
    }

    #[test]
    fn damaged_size_of_an_entry_is_an_error() {
        // The first header names an exbibyte, and the second overflows 64 bits.
        for continued_bytes in [7, 12] {
            let mut file = tempfile::tempfile().unwrap();
            let header = [&[0xbf][..], &vec![0xff; continued_bytes], &[0x7f]].concat();
            file.write_all(&header).unwrap();
            assert!(read_entry(&file, 0).is_err());
        }
    }
}
