//! Finds the zlib streams in which a repository has its objects, for a peer that can store them as they are.
//!
//! Invariant: a stream from a pack matches the CRC-32 in the pack's index. Any trouble gives no stream, and the caller
//! reads the object in the usual way. Threads: one for each value.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;

use cellfs_base::id::Oid;
use gix_hash::Kind::Sha1;
use gix_pack::data::Entry;

use super::batch::ObjectForm;
use super::objects::ObjectKind;
use super::repo::BareRepo;

/// A longer object goes the usual way.
pub const PACKED_OBJECT_BYTES_MAX: usize = 64 << 20;
/// zlib's first level expands random data by up to an eighth, and a stream has a header and a checksum.
const fn stream_len_max(len: usize) -> usize {
    len + len / 8 + 64
}

/// The zlib stream of an object.
#[derive(Debug)]
pub struct PackedStream {
    /// The kind of the object.
    pub kind: ObjectKind,
    /// The length of the object.
    pub len: usize,
    /// The stream.
    pub stream: Arc<Vec<u8>>,
}

/// The index of a pack.
struct OpenedIndex {
    index: gix_pack::index::File,
    path: PathBuf,
    /// The offsets of all entries in ascending order. Empty until the first hit.
    offsets: Vec<u64>,
}

/// Opens the packs of a repository as they are needed.
pub struct PackedStreams<'a> {
    repo: &'a BareRepo,
    /// The indexes that are not open yet, the newest last. `None` until the first search.
    unopened: Option<Vec<PathBuf>>,
    /// The one with the latest hit comes first.
    opened: Vec<OpenedIndex>,
    /// The pack of the first index.
    pack: Option<File>,
}

impl std::fmt::Debug for PackedStreams<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PackedStreams").finish_non_exhaustive()
    }
}

impl<'a> PackedStreams<'a> {
    /// Opens nothing yet.
    #[must_use]
    pub fn new(repo: &'a BareRepo) -> Self {
        Self {
            repo,
            unopened: None,
            opened: Vec::new(),
            pack: None,
        }
    }

    /// Returns the stream of an object, unless the object is stored as a delta.
    pub fn find(&mut self, id: &Oid) -> Option<PackedStream> {
        match self.repo.find_held_form(id) {
            Some((object, ObjectForm::Compressed(stream))) => Some(PackedStream {
                kind: object.kind,
                len: object.data.len(),
                stream,
            }),
            Some(_) => None,
            None => {
                let row = self.locate(id)?;
                self.opened[0].read_stream(self.pack.as_ref()?, row)
            }
        }
    }

    /// Makes the pack of an object the open one, and returns the object's row in the index.
    fn locate(&mut self, id: &Oid) -> Option<u32> {
        let mut position = 0;
        let row = loop {
            if position == self.opened.len() {
                self.open_next()?;
            }
            if let Some(row) = self.opened[position].index.lookup(id) {
                break row;
            }
            position += 1;
        };
        if position > 0 || self.pack.is_none() {
            self.opened[..=position].rotate_right(1);
            self.pack = File::open(self.opened[0].path.with_extension("pack")).ok();
        }
        Some(row)
    }

    fn open_next(&mut self) -> Option<()> {
        let unopened = self.unopened.get_or_insert_with(|| list_by_age(self.repo));
        self.opened
            .push(std::iter::from_fn(|| unopened.pop()).find_map(OpenedIndex::open)?);
        Some(())
    }
}

fn list_by_age(repo: &BareRepo) -> Vec<PathBuf> {
    let entries = fs::read_dir(repo.pack_dir())
        .into_iter()
        .flatten()
        .flatten();
    let indexes = entries.filter(|entry| {
        entry
            .path()
            .extension()
            .is_some_and(|extension| extension == "idx")
    });
    let dated =
        indexes.filter_map(|entry| Some((entry.metadata().ok()?.modified().ok()?, entry.path())));
    let mut dated = Vec::from_iter(dated);
    dated.sort_unstable();
    dated.into_iter().map(|(_, path)| path).collect()
}

impl OpenedIndex {
    fn open(path: PathBuf) -> Option<Self> {
        Some(Self {
            index: gix_pack::index::File::at(&path, Sha1).ok()?,
            path,
            offsets: Vec::new(),
        })
    }

    /// Returns where the entry at `offset` ends: at the next entry, or at the checksum of the pack.
    fn find_end(&mut self, pack: &File, offset: u64) -> Option<u64> {
        if self.offsets.is_empty() {
            self.offsets = self.index.sorted_offsets().ok()?;
        }
        let next = self.offsets.partition_point(|other| *other <= offset);
        let before_checksum = || {
            let len = pack.metadata().ok()?.len();
            len.checked_sub(Sha1.len_in_bytes() as u64)
        };
        self.offsets.get(next).copied().or_else(before_checksum)
    }

    fn read_stream(&mut self, pack: &File, row: u32) -> Option<PackedStream> {
        let offset = self.index.pack_offset_at_index(row).ok()?;
        let entry_len = usize::try_from(self.find_end(pack, offset)?.checked_sub(offset)?).ok()?;
        if entry_len > stream_len_max(PACKED_OBJECT_BYTES_MAX) {
            return None;
        }
        let mut bytes = vec![0; entry_len];
        pack.read_exact_at(&mut bytes, offset).ok()?;
        if crc32fast::hash(&bytes) != self.index.crc32_at_index(row)? {
            return None;
        }

        let entry = Entry::from_bytes(&bytes, offset, Sha1).ok()?;
        let kind = entry.header.as_kind()?;
        let len = usize::try_from(entry.decompressed_size).ok()?;
        bytes.drain(..usize::try_from(entry.data_offset - offset).ok()?);
        let is_acceptable = len <= PACKED_OBJECT_BYTES_MAX && bytes.len() <= stream_len_max(len);
        is_acceptable.then(|| PackedStream {
            kind,
            len,
            stream: Arc::new(bytes),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::git::objects::{GitObject, id_of};
    use crate::git::pack;

    #[test]
    fn each_entry_of_a_pack_gives_its_stream_unless_it_is_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let repo = BareRepo::create(&dir.path().join("r")).unwrap();
        let blob = |len: usize| {
            let object = GitObject::new(ObjectKind::Blob, b"text ".repeat(len));
            (id_of(object.kind, &object.data), object)
        };
        let blobs = [0, 10, 1000, 100_000].map(blob);
        repo.flush(blobs.to_vec()).unwrap();
        let count_streams = || {
            let mut streams = PackedStreams::new(&repo);
            let is_found = |(id, object): &&(Oid, GitObject)| {
                let Some(found) = streams.find(id) else {
                    return false;
                };
                let whole = (object.data.to_vec(), found.stream.len());
                assert_eq!(pack::decompress(&found.stream, found.len), Some(whole));
                true
            };
            blobs.iter().filter(is_found).count()
        };
        assert_eq!(count_streams(), blobs.len());

        let path = list_by_age(&repo)[0].with_extension("pack");
        let mut bytes = fs::read(&path).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::remove_file(&path).unwrap();
        fs::write(&path, bytes).unwrap();
        assert_eq!(count_streams(), blobs.len() - 1);
    }
}
