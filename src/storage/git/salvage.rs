//! Reads the objects of a repository that may be damaged, without changing the repository.
//!
//! gix trusts its files: it does not hash what it reads, and it maps packs into memory, where a bad
//! sector kills the process. This reader uses plain reads, tries every copy of an object, and finds
//! the objects of a pack whose index is lost.
//!
//! Invariants: a returned object hashes to its id. The packs stay open, so a repack by a running
//! node takes no object away. Threads: any.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use cellfs_base::bytes_lru::BytesLru;
use cellfs_base::id::Oid;
use cellfs_base::sync::lock;
use gix_pack::data::entry::Header;

use super::object_files::{DELTA_DEPTH_MAX, decode_loose, inflate_entry, parse_pack_index};
use super::objects::{GitObject, ObjectError, id_of};
use super::pack::{self, PackOffsetReader, delta};

/// Memory for delta bases.
const CACHE_BYTES: usize = 64 << 20;

/// The objects of a repository. See the module documentation.
#[derive(Debug)]
pub struct ObjectSalvager {
    objects_dir: PathBuf,
    packs: Vec<SalvagedPack>,
    /// Objects by the number of their pack and their offset.
    cache: Mutex<BytesLru<(usize, u64), GitObject>>,
}

#[derive(Debug)]
struct SalvagedPack {
    number: usize,
    file: File,
    /// The offset of each object, sorted by id.
    offsets: Vec<(Oid, u64)>,
}

/// A pack entry with its inflated data.
struct InflatedEntry {
    header: Header,
    data: Vec<u8>,
    /// The offset of the next entry.
    next: u64,
}

/// Reads the pack entry at an offset. Returns `None` if the entry is damaged.
fn read_pack_entry(file: &File, at: u64) -> Option<InflatedEntry> {
    let mut from = BufReader::new(PackOffsetReader { file, at });
    let (header, data) = inflate_entry(&mut from, at, u64::MAX)?;
    let next = from.get_ref().at - from.buffer().len() as u64;
    Some(InflatedEntry { header, data, next })
}

fn is_intact_index(index: &[u8]) -> bool {
    let parts = index.split_last_chunk::<20>();
    parts.is_some_and(|(body, sum)| {
        pack::checksum(body).is_ok_and(|computed| computed == Oid::from(*sum))
    })
}

fn read_loose(path: &Path) -> Option<GitObject> {
    decode_loose(BufReader::new(File::open(path).ok()?), u64::MAX)
}

impl SalvagedPack {
    fn offsets_of(&self, id: Oid) -> impl Iterator<Item = u64> {
        let first = self.offsets.partition_point(|row| row.0 < id);
        let rows = self.offsets.iter().skip(first);
        rows.take_while(move |row| row.0 == id).map(|row| row.1)
    }
}

impl ObjectSalvager {
    /// Opens the packs of a repository.
    ///
    /// # Errors
    /// Fails if the packs cannot be listed, or the process may not open them.
    pub fn open(repo: &Path) -> io::Result<Self> {
        let mut salvager = Self {
            objects_dir: repo.join("objects"),
            packs: Vec::new(),
            cache: Mutex::new(BytesLru::new(CACHE_BYTES)),
        };
        // A listing during a repack can miss both the old and the new pack, so list until nothing
        // new appears. Opening comes before indexing, to keep each round short.
        let mut known = BTreeSet::new();
        let mut opened = Vec::new();
        let mut quiet_rounds = 0;
        while quiet_rounds < 2 {
            quiet_rounds += 1;
            for entry in fs::read_dir(salvager.objects_dir.join("pack"))? {
                let path = entry?.path();
                if path.extension().is_none_or(|extension| extension != "pack")
                    || !known.insert(path.clone())
                {
                    continue;
                }
                match File::open(&path) {
                    Ok(file) => opened.push((file, path.with_extension("idx"))),
                    Err(error) if error.kind() == io::ErrorKind::NotFound => quiet_rounds = 0,
                    Err(error) if error.raw_os_error() == Some(libc::EIO) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        for (number, (file, index)) in opened.into_iter().enumerate() {
            let index = fs::read(index).unwrap_or_default();
            let mut pack = SalvagedPack {
                number,
                file,
                offsets: parse_pack_index(&index).unwrap_or_default(),
            };
            if !is_intact_index(&index) {
                salvager.rebuild_index(&mut pack);
            }
            salvager.packs.push(pack);
        }
        Ok(salvager)
    }

    /// Adds the objects up to the first damaged entry of a pack to its offsets.
    fn rebuild_index(&self, pack: &mut SalvagedPack) {
        let mut unnamed = Vec::new();
        let mut at = pack::HEADER_BYTES;
        while let Some(InflatedEntry { next, .. }) = read_pack_entry(&pack.file, at) {
            unnamed.push(std::mem::replace(&mut at, next));
        }

        // A delta that names its base by id becomes readable in the round after the base.
        loop {
            pack.offsets.sort_unstable();
            pack.offsets.dedup();
            let mut named = Vec::new();
            unnamed.retain(|at| {
                let object = self.read_packed(pack, *at);
                named.extend(
                    object
                        .iter()
                        .map(|object| (id_of(object.kind, &object.data), *at)),
                );
                object.is_none()
            });
            if named.is_empty() {
                return;
            }
            pack.offsets.extend(named);
        }
    }

    /// Reads the object at an offset, without checking its hash.
    fn read_packed(&self, pack: &SalvagedPack, mut at: u64) -> Option<GitObject> {
        let remember = |at, kind, data: Vec<u8>| {
            let weight = data.len() + 128;
            let object = GitObject::new(kind, data);
            lock(&self.cache).put((pack.number, at), object.clone(), weight);
            object
        };
        let mut deltas = Vec::new();
        let mut object = loop {
            if let Some(cached) = lock(&self.cache).get(&(pack.number, at)) {
                break cached.clone();
            }
            let InflatedEntry { header, data, .. } = read_pack_entry(&pack.file, at)?;
            let base = match header {
                Header::OfsDelta { base_distance } => at.checked_sub(base_distance)?,
                Header::RefDelta { base_id } => pack.offsets_of(base_id).next()?,
                whole => break remember(at, whole.as_kind()?, data),
            };
            if deltas.len() == DELTA_DEPTH_MAX {
                return None;
            }
            deltas.push((std::mem::replace(&mut at, base), data));
        };
        for (at, delta) in deltas.into_iter().rev() {
            object = remember(at, object.kind, delta::apply(&object.data, &delta).ok()?);
        }
        Some(object)
    }

    /// Returns an object, or `None` if the repository has no trace of the object.
    ///
    /// # Errors
    /// Fails if every copy is damaged.
    pub fn find(&self, id: &Oid) -> Result<Option<GitObject>, ObjectError> {
        let packed = self.packs.iter().flat_map(|pack| {
            let offsets = pack.offsets_of(*id);
            offsets.map(move |at| self.read_packed(pack, at))
        });
        let loose = std::iter::once_with(|| {
            let hex = id.to_string();
            let (dir, name) = hex.split_at(2);
            let path = self.objects_dir.join(dir).join(name);
            path.exists().then(|| read_loose(&path))
        });
        let mut is_damaged = false;
        for copy in packed.chain(loose.flatten()) {
            match copy.filter(|object| id_of(object.kind, &object.data) == *id) {
                Some(object) => return Ok(Some(object)),
                None => is_damaged = true,
            }
        }

        let why = "it is damaged on the disk";
        if is_damaged {
            Err(ObjectError::malformed(id, "readable", why))
        } else {
            Ok(None)
        }
    }

    /// Lists the ids of all objects, readable or not. An id can repeat.
    pub fn ids(&self) -> impl Iterator<Item = Oid> {
        let list = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten();
        let loose = (0..=u8::MAX).flat_map(move |first| {
            let files = list(self.objects_dir.join(format!("{first:02x}")));
            files.filter_map(move |file| {
                let hex = format!("{first:02x}{}", file.file_name().to_str()?);
                Oid::from_hex(hex.as_bytes()).ok()
            })
        });
        let packed = self.packs.iter().flat_map(|pack| &pack.offsets);
        packed.map(|row| row.0).chain(loose)
    }
}
