//! Finds the zlib streams in which a repository has its objects, for a peer that can store them as they are.
//!
//! Invariant: a returned stream has been inflated, so its checksum is right. Any trouble gives no stream, and the caller
//! reads the object in the usual way. Threads: one for each value.

use std::fs::{self, File};
use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;

use cellfs_base::id::Oid;
use gix_hash::Kind::Sha1;

use super::batch::ObjectForm;
use super::objects::GitObject;
use super::pack::{self, PackOffsetReader, WholeEntryHeader};
use super::repo::BareRepo;

/// A longer object goes the usual way.
pub const PACKED_OBJECT_BYTES_MAX: usize = 64 << 20;
/// zlib's first level expands random data by up to an eighth, and a stream has a header and a checksum.
const fn stream_len_max(len: usize) -> usize {
    len + len / 8 + 64
}

/// An object and its zlib stream.
#[derive(Debug)]
pub struct PackedStream {
    /// The object.
    pub object: GitObject,
    /// The stream.
    pub stream: Arc<Vec<u8>>,
}

/// Opens the packs of a repository as they are needed.
pub struct PackedStreams<'a> {
    repo: &'a BareRepo,
    /// The indexes that are not open yet, the newest last. `None` until the first search.
    unopened: Option<Vec<PathBuf>>,
    /// The one with the latest hit comes first.
    opened: Vec<(gix_pack::index::File, PathBuf)>,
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

    /// Returns an object with its stream, unless the object is stored as a delta.
    pub fn find(&mut self, id: &Oid) -> Option<PackedStream> {
        match self.repo.find_held_form(id) {
            Some((object, ObjectForm::Compressed(stream))) => Some(PackedStream { object, stream }),
            Some(_) => None,
            None => {
                let offset = self.locate(id)?;
                read_stream(self.pack.as_ref()?, offset)
            }
        }
    }

    /// Makes the pack of an object the open one, and returns the object's offset.
    fn locate(&mut self, id: &Oid) -> Option<u64> {
        let mut position = 0;
        let offset = loop {
            if position == self.opened.len() {
                self.open_next()?;
            }
            let (index, _) = &self.opened[position];
            if let Some(row) = index.lookup(id) {
                break index.pack_offset_at_index(row);
            }
            position += 1;
        };
        if position > 0 || self.pack.is_none() {
            self.opened[..=position].rotate_right(1);
            self.pack = File::open(self.opened[0].1.with_extension("pack")).ok();
        }
        Some(offset)
    }

    fn open_next(&mut self) -> Option<()> {
        let unopened = self.unopened.get_or_insert_with(|| list_by_age(self.repo));
        let open = |path: PathBuf| Some((gix_pack::index::File::at(&path, Sha1).ok()?, path));
        self.opened
            .push(std::iter::from_fn(|| unopened.pop()).find_map(open)?);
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

fn read_stream(file: &File, offset: u64) -> Option<PackedStream> {
    let WholeEntryHeader { kind, size, at } = pack::read_entry_header(file, offset).ok()?;
    let len = usize::try_from(size)
        .ok()
        .filter(|len| *len <= PACKED_OBJECT_BYTES_MAX)?;
    let mut stream = vec![0; stream_len_max(len)];
    let count = PackOffsetReader { file, at }.read(&mut stream).ok()?;
    let (data, used) = pack::decompress(&stream[..count], len)?;
    stream.truncate(used);
    Some(PackedStream {
        object: GitObject::new(kind, data),
        stream: Arc::new(stream),
    })
}
