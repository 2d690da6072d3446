//! Copies the bytes of an extracted file: from the state directory, or else from the running node.
//!
//! Invariant: content with a hash is checked against the hash, whoever supplies the content. Local
//! and uncommitted files have no hash. Blocks of zeros become holes. Threads: one.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cellfs_base::cid::Cid;
use cellfs_base::format;
use cellfs_base::id::Oid;
use cellfs_base::record_file::RecordFile;
use cellfs_past::snapshot::VolumeSnapshot;
use cellfs_storage::chunk::manifest;
use cellfs_storage::chunk::manifest::{HEAD_BYTES, ManifestCursor, ManifestHead, ManifestNodeKind};
use cellfs_storage::chunk::store::ChunkSalvager;
use cellfs_storage::chunk::{Sha256, cut, pointer};
use cellfs_storage::git::objects::{ObjectError, ObjectKind, ObjectStore, id_of};
use cellfs_volume::large::object_kind;
use rustix::fs::{Mode, OFlags, SeekFrom};
use rustix::io::Errno;

use super::node_link::RunningNodeLink;
use super::plan::ItemSource;

/// The smallest run of zeros that becomes a hole.
const BLOCK_BYTES: usize = 4096;
const COPY_BYTES: usize = 1 << 20;
/// Starts the file `lfs/heads`.
const MANIFESTS_MAGIC: [u8; 8] = *b"cellfsL1";
const _: () = assert!(MANIFESTS_MAGIC[7] == b'0' + format::LFS_HEADS);

/// Why an entry is not in the extraction.
#[derive(Debug, thiserror::Error)]
pub(super) enum ContentFailure {
    #[error("cannot read it: {0}")]
    Unreadable(String),
    /// The file that was being written has the readable parts, and zeros elsewhere.
    #[error("cannot read all of it: {0}")]
    Partial(String),
    #[error("cannot write it: {0}")]
    Write(#[from] io::Error),
}

fn unreadable(why: impl ToString) -> ContentFailure {
    ContentFailure::Unreadable(why.to_string())
}

/// Fills an empty file from front to back, and leaves holes for zeros.
struct SparseFileWriter<'a> {
    file: &'a File,
    at: u64,
    progress: &'a mut dyn FnMut(u64),
}

impl SparseFileWriter<'_> {
    fn skip(&mut self, len: u64) {
        self.at += len;
        (self.progress)(len);
    }

    fn restart(&mut self) -> io::Result<()> {
        self.at = 0;
        self.file.set_len(0)
    }

    /// Returns whether the bytes so far are the file with the given hash.
    fn has_hash(&self, sha256: Sha256) -> io::Result<bool> {
        self.file.set_len(self.at)?;
        Ok(cut::sha256(self.file)? == sha256)
    }
}

impl Write for SparseFileWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let is_zero = |block: &[u8]| [0; BLOCK_BYTES].starts_with(block);
        let mut blocks = bytes.chunks(BLOCK_BYTES).peekable();
        let is_hole = blocks.peek().is_some_and(|block| is_zero(block));
        let alike = blocks.take_while(|block| is_zero(block) == is_hole);
        let len: usize = alike.map(<[u8]>::len).sum();
        if !is_hole {
            self.file.write_all_at(&bytes[..len], self.at)?;
        }
        self.skip(len as u64);
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Opens a plain file of the state directory.
fn open_stored(path: &Path) -> Result<File, ContentFailure> {
    // A program may have replaced the file by a link or a pipe since the listing.
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = rustix::fs::open(path, flags, Mode::empty()).map_err(unreadable)?;
    Ok(file.into())
}

/// Copies a plain file, up to the length that the file has at the start.
fn copy_plain(from: &File, to: &mut SparseFileWriter<'_>) -> Result<(), ContentFailure> {
    let len = from.metadata().map_err(unreadable)?.len();
    let step = |left: u64| usize::try_from(left).map_or(COPY_BYTES, |left| left.min(COPY_BYTES));
    let mut buffer = vec![0; step(len)];
    let mut failure = None;
    while to.at < len {
        let data = match rustix::fs::seek(from, SeekFrom::Data(to.at)) {
            Err(Errno::NXIO) => len,
            found => found.unwrap_or(to.at).min(len),
        };
        to.skip(data.saturating_sub(to.at));
        let wanted = &mut buffer[..step(len - to.at)];
        match from.read_at(wanted, to.at) {
            Ok(0) => break,
            Ok(count) => to.write_all(&wanted[..count])?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => {
                failure.get_or_insert_with(|| format!("{error} at byte {}", to.at));
                to.skip(wanted.len().min(BLOCK_BYTES) as u64);
            }
        }
    }
    failure.map_or(Ok(()), |why| Err(ContentFailure::Partial(why)))
}

/// Reads the content of a snapshot's files.
pub(super) struct ExtractionContentReader {
    dir: PathBuf,
    snapshot: VolumeSnapshot,
    chunks: ChunkSalvager,
    /// The manifests of `lfs/heads`, by the hash that they claim.
    manifests: OnceCell<HashMap<Sha256, Vec<ManifestHead>>>,
    node: Option<RunningNodeLink>,
}

impl ExtractionContentReader {
    pub(super) fn new(
        dir: &Path,
        content_dir: &Path,
        snapshot: VolumeSnapshot,
        node: Option<RunningNodeLink>,
    ) -> Self {
        Self {
            dir: dir.to_owned(),
            chunks: ChunkSalvager::new(content_dir.join("chunks")),
            manifests: OnceCell::new(),
            snapshot,
            node,
        }
    }

    /// Returns the target of a symbolic link.
    pub(super) fn read_link(&self, source: &ItemSource) -> Result<Vec<u8>, ContentFailure> {
        match source {
            ItemSource::Blob(id) => Ok(self.blob(id)?.to_vec()),
            ItemSource::Path(path) => {
                let target = fs::read_link(path).map_err(unreadable)?;
                Ok(target.into_os_string().into_vec())
            }
            _ => Err(unreadable("it is no symbolic link")),
        }
    }

    /// Fills the empty `file`, and returns its length. `progress` gets the bytes of each step.
    pub(super) fn copy(
        &self,
        source: &ItemSource,
        file: &File,
        progress: &mut dyn FnMut(u64),
    ) -> Result<u64, ContentFailure> {
        let mut to = SparseFileWriter {
            file,
            at: 0,
            progress,
        };
        let copied = self.copy_source(source, &mut to);
        file.set_len(to.at)?;
        copied.map(|()| to.at)
    }

    fn copy_source(
        &self,
        source: &ItemSource,
        to: &mut SparseFileWriter<'_>,
    ) -> Result<(), ContentFailure> {
        match source {
            ItemSource::Blob(id) => Ok(to.write_all(&self.blob(id)?)?),
            ItemSource::Memory(bytes) => Ok(to.write_all(bytes)?),
            ItemSource::GitBlob(id) => {
                let bytes = self.blob(id)?;
                match pointer::parse_pointer(&bytes) {
                    Some((sha256, _)) => self.copy_by_hash(sha256, to),
                    None => Ok(to.write_all(&bytes)?),
                }
            }
            ItemSource::Large(id) => self.copy_chunks(&self.read_head(id)?, to),
            ItemSource::OpenFile(file) => copy_plain(file, to),
            ItemSource::Path(path) => copy_plain(&open_stored(path)?, to),
        }
    }

    /// Returns whether `file` has the content of `source`. A failure to read `file` is a [`ContentFailure::Write`].
    pub(super) fn is_copy(
        &self,
        source: &ItemSource,
        mut file: &File,
    ) -> Result<bool, ContentFailure> {
        let expected = match source {
            ItemSource::Large(id) => self.read_head(id)?.sha256,
            ItemSource::OpenFile(original) => cut::sha256(original).map_err(unreadable)?,
            ItemSource::Path(path) => cut::sha256(&open_stored(path)?).map_err(unreadable)?,
            ItemSource::GitBlob(id) => match pointer::parse_pointer(&self.blob(id)?) {
                Some((sha256, _)) => sha256,
                None => return self.is_copy(&ItemSource::Blob(*id), file),
            },
            ItemSource::Memory(bytes) => {
                let id = id_of(ObjectKind::Blob, bytes);
                return self.is_copy(&ItemSource::Blob(id), file);
            }
            ItemSource::Blob(id) => {
                let mut bytes = Vec::new();
                file.read_to_end(&mut bytes)?;
                return Ok(id_of(ObjectKind::Blob, &bytes) == *id);
            }
        };
        Ok(cut::sha256(file)? == expected)
    }

    pub(super) fn read_head(&self, id: &Oid) -> Result<ManifestHead, ContentFailure> {
        manifest::parse_head(&self.blob(id)?).map_err(unreadable)
    }

    /// Returns the length of a large file without its holes.
    pub(super) fn count_data_bytes(&self, head: &ManifestHead) -> u64 {
        let mut load = |id: &Oid, kind: ManifestNodeKind| self.read_manifest_node(id, kind);
        let mut cursor = ManifestCursor::new(head, 0);
        let mut bytes = head.len;
        while let Ok(Some(place)) = cursor.next(&mut load) {
            if ChunkSalvager::is_hole(&place.chunk) {
                bytes = bytes.saturating_sub(place.chunk.len.into());
            }
        }
        bytes
    }

    /// Returns whether a node runs, and would have to fetch a part of a large file.
    pub(super) fn needs_fetch(&self, head: &ManifestHead) -> bool {
        let node = self.node.as_ref();
        node.is_some_and(|node| !node.has_all_of(Cid::File(head.sha256.0)))
    }

    fn read_manifest_node(
        &self,
        id: &Oid,
        kind: ManifestNodeKind,
    ) -> Result<Arc<Vec<u8>>, ObjectError> {
        self.object(id, object_kind(kind))
    }

    fn blob(&self, id: &Oid) -> Result<Arc<Vec<u8>>, ContentFailure> {
        self.object(id, ObjectKind::Blob).map_err(unreadable)
    }

    fn object(&self, id: &Oid, kind: ObjectKind) -> Result<Arc<Vec<u8>>, ObjectError> {
        self.snapshot.stage().get(id, kind).or_else(|error| {
            let mut bytes = Vec::new();
            let node = self.node.as_ref();
            let is_sent = node.is_some_and(|node| node.get(Cid::Git(*id), &mut bytes).is_ok());
            if is_sent && id_of(kind, &bytes) == *id {
                Ok(bytes.into())
            } else {
                Err(error)
            }
        })
    }

    fn copy_chunks(
        &self,
        head: &ManifestHead,
        to: &mut SparseFileWriter<'_>,
    ) -> Result<(), ContentFailure> {
        let mut load = |id: &Oid, kind: ManifestNodeKind| self.read_manifest_node(id, kind);
        let head_id = id_of(ObjectKind::Blob, &head.encode());
        let mut cursor = ManifestCursor::new(head, 0);
        let mut node = self.node.as_ref();
        let mut read = 0;
        let mut first_gap = None;
        let mut why = None;
        loop {
            let place = match cursor.next(&mut load) {
                Ok(Some(place)) => place,
                Ok(None) => break,
                // Without the list of chunks, only the hash of the whole file can vouch for a copy.
                Err(error) => {
                    let found = self.copy_by_hash(head.sha256, to);
                    return found.map_err(|failure| match failure {
                        ContentFailure::Write(_) => failure,
                        _ => unreadable(format!("its list of chunks is damaged: {error}")),
                    });
                }
            };
            let len = u64::from(place.chunk.len);
            if ChunkSalvager::is_hole(&place.chunk) {
                to.skip(len);
                continue;
            }
            let bytes = self.chunks.read(&head.sha256, &place).or_else(|| {
                let fetched = node?.read_chunk(head_id, &place);
                // Each failed fetch takes long, so one failure stands for the whole file.
                fetched
                    .map_err(|error| {
                        node = None;
                        why = Some(error.what);
                    })
                    .ok()
            });
            match bytes {
                Some(bytes) => {
                    to.write_all(&bytes)?;
                    read += len;
                }
                None => {
                    first_gap.get_or_insert((place.at, 0)).1 += len;
                    to.skip(len);
                }
            }
        }

        let Some((at, lost)) = first_gap else {
            return Ok(());
        };
        if let Some(why) = why.as_ref().filter(|_| read == 0) {
            let what = format!("this node has no intact copy, and could not fetch one: {why}");
            return Err(ContentFailure::Unreadable(what));
        }
        let why = why.map_or_else(String::new, |why| format!("; {why}"));
        let what = format!(
            "{lost} of {} bytes are damaged, expired or not stored on this node, first at byte {at}{why}",
            head.len
        );
        Err(match read {
            0 => ContentFailure::Unreadable(what),
            _ => ContentFailure::Partial(what),
        })
    }

    /// Copies a large file of which only the SHA-256 is known.
    fn copy_by_hash(
        &self,
        sha256: Sha256,
        to: &mut SparseFileWriter<'_>,
    ) -> Result<(), ContentFailure> {
        let is_right = |copied, to: &mut SparseFileWriter<'_>| match copied {
            Ok(()) if to.has_hash(sha256)? => Ok(true),
            Err(ContentFailure::Write(error)) => Err(error),
            _ => to.restart().map(|()| false),
        };
        to.restart()?;
        if let Ok(container) = File::open(self.chunks.container_path(&sha256))
            && is_right(copy_plain(&container, to), to)?
        {
            return Ok(());
        }

        let manifests = self.manifests.get_or_init(|| self.list_manifests());
        // Only an intact manifest is tried, because a damaged one leads back to this function.
        let is_intact = |head: &&ManifestHead| {
            let mut load = |id: &Oid, _| {
                let object = self.snapshot.stage().find(id)?;
                object
                    .map(|object| object.data)
                    .ok_or(ObjectError::Missing(*id))
            };
            manifest::read(head, &mut load).is_ok()
        };
        let candidates = manifests.get(&sha256).into_iter().flatten();
        for head in candidates.filter(is_intact) {
            if is_right(self.copy_chunks(head, to), to)? {
                return Ok(());
            }
        }
        if let Some(node) = &self.node
            && is_right(node.get(Cid::File(sha256.0), to).map_err(unreadable), to)?
        {
            return Ok(());
        }
        Err(unreadable(format!(
            "the git-lfs content {sha256} is damaged or not stored on this node"
        )))
    }

    fn list_manifests(&self) -> HashMap<Sha256, Vec<ManifestHead>> {
        let mut manifests: HashMap<_, Vec<_>> = HashMap::new();
        let path = self.dir.join("lfs/heads");
        let _unreadable_is_empty =
            RecordFile::open(path, MANIFESTS_MAGIC, |record: &[u8; HEAD_BYTES]| {
                let head = manifest::parse_head(record).ok()?;
                manifests.entry(head.sha256).or_default().push(head);
                Some(())
            });
        manifests
    }
}
