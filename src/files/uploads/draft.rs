//! A draft on the disk: a plain file with the whole content, and a record that says what becomes of it.
//!
//! Invariants: content counts only once its record exists. No byte is written while the chunk store has another link
//! to the file. Nothing is synced, as on any file system before an `fsync`. All functions block.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use cellfs_base::id::FileId;
use cellfs_base::limit::SMALL_FILE_BYTES_MAX;
use cellfs_base::path::VolumePath;
use cellfs_base::state_file::StateFormat;
use cellfs_base::sys::start_writeback;
use cellfs_base::{clock, durable, format};
use cellfs_past::upload_marks::UploadMark;
use cellfs_storage::chunk::cut::GrowingFileChunker;
use cellfs_volume::Volume;
use serde::{Deserialize, Serialize};
use tempfile::{NamedTempFile, TempPath};

use super::base::{DraftBase, DraftRelation};
use super::{UploadClient, UploadResult};
use crate::{ReceivedBody, StoredContent, WRITEBACK_BYTES};

const RECORD_FORMAT: StateFormat = StateFormat::new(format::UPLOADS);
const RECORD_EXTENSION: &str = "record";
/// Bytes per read when content is copied.
pub(super) const BLOCK_BYTES: usize = 256 << 10;

/// When a draft is published; see the table in [`super`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum DraftKind {
    Upload,
    Edit,
}

/// All that a later run of the node must know of a draft.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DraftRecord {
    pub(super) client: UploadClient,
    pub(super) path: Vec<u8>,
    /// The directory that has the path's last name.
    pub(super) directory: Option<FileId>,
    pub(super) kind: DraftKind,
    pub(super) base: DraftBase,
    /// The permissions of the volume's version, or the default.
    pub(super) base_mode: u32,
    /// The attributes that the client has set.
    pub(super) mode: Option<u32>,
    pub(super) modified_ns: Option<i64>,
    /// The notes of the purges that had covered the path before the draft began.
    pub(super) earlier_purges: Vec<String>,
    /// Names the draft in its mark.
    pub(super) upload_id: u64,
    /// The upload whose mark the volume's version had when the draft began.
    pub(super) earlier_upload_id: Option<u64>,
}

impl DraftRecord {
    /// Returns the mark for the volume's version, if a client could take its length for the progress of the draft.
    pub(super) fn plan_mark(&self) -> Option<UploadMark> {
        let mark = UploadMark {
            size: self.base.size,
            tag: self.base.tag.clone()?,
            upload_id: self.upload_id,
        };
        (self.base.relation == DraftRelation::Replaces && mark.size > 0).then_some(mark)
    }

    /// Returns whether a mark is that of an upload which has begun after this draft, or beside it.
    pub(super) fn is_overtaken_by(&self, mark: &UploadMark) -> bool {
        mark.upload_id != self.upload_id && Some(mark.upload_id) != self.earlier_upload_id
    }

    /// Notes which directory is above the path now.
    pub(super) fn note_directory(&mut self, volume: &Volume) -> UploadResult<()> {
        let path = VolumePath::new(&self.path).unwrap_or_default();
        self.directory = volume.history().find_directory(&path.parent())?;
        Ok(())
    }
}

/// The files of one draft.
pub(super) struct DraftFile {
    file: File,
    /// `None` once the files have lost their names.
    path: Option<PathBuf>,
    saved: Option<DraftRecord>,
    len: u64,
    /// The time of the last change of the content.
    pub(super) changed_ms: u64,
    /// Whether an earlier run of the node has written the draft.
    pub(super) is_inherited: bool,
    unflushed_bytes: u64,
    /// Present while every write has begun at the end.
    chunker: Option<GrowingFileChunker>,
}

/// The path of a record whose content is gone.
pub(super) struct FailedUploadRecord(PathBuf);

impl FailedUploadRecord {
    pub(super) fn delete(&self) {
        delete_file(&self.0);
    }
}

/// What an earlier run has left in the directory of drafts.
#[derive(Default)]
pub(super) struct InheritedDrafts {
    pub(super) drafts: Vec<(DraftFile, DraftRecord)>,
    pub(super) failed: Vec<(FailedUploadRecord, DraftRecord)>,
}

fn delete_file(path: &Path) {
    if let Err(error) = fs::remove_file(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(%error, path = %path.display(), "cannot delete an upload");
    }
}

fn drafts_dir(volume: &Volume) -> PathBuf {
    volume.content_dir().join("uploads")
}

/// Reads a start of the range, which is empty only at the end of the content.
pub(super) fn read_content(content: &mut StoredContent, at: u64, len: usize) -> io::Result<Bytes> {
    let rest = usize::try_from(content.size().saturating_sub(at)).unwrap_or(usize::MAX);
    match content {
        _ if rest == 0 || len == 0 => Ok(Bytes::new()),
        StoredContent::Buffered(bytes) => {
            Ok(bytes.slice(bytes.len() - rest..).slice(..len.min(rest)))
        }
        StoredContent::Streamed(reader) => match reader.read(at, len.min(rest))? {
            piece if piece.is_empty() => Err(io::ErrorKind::UnexpectedEof.into()),
            piece => Ok(piece),
        },
    }
}

/// Returns whether `content` begins with `len` other bytes, of which `read_block` returns some at an offset.
pub(super) fn begins_with(
    content: &mut StoredContent,
    len: u64,
    mut read_block: impl FnMut(u64) -> io::Result<Bytes>,
) -> io::Result<bool> {
    let mut at = 0;
    while at < len {
        let expected = read_block(at)?;
        let found = read_content(content, at, expected.len())?;
        if found.is_empty() || !expected.starts_with(&found) {
            return Ok(false);
        }
        at += found.len() as u64;
    }
    Ok(true)
}

impl DraftFile {
    /// Creates an empty draft, which a start ignores until it has a record.
    pub(super) fn create(volume: &Volume) -> io::Result<Self> {
        let dir = drafts_dir(volume);
        if !dir.exists() {
            durable::create_dirs_with_mode(&dir, 0o700)?;
        }
        let (file, path) = tempfile::Builder::new()
            .prefix("")
            .tempfile_in(dir)?
            .keep()?;
        Ok(Self {
            file,
            path: Some(path),
            saved: None,
            len: 0,
            changed_ms: clock::now_ms(),
            is_inherited: false,
            unflushed_bytes: 0,
            chunker: Some(GrowingFileChunker::default()),
        })
    }

    /// Opens what an earlier run has left, and deletes all other files beside that.
    pub(super) fn load_all(volume: &Volume) -> io::Result<InheritedDrafts> {
        let mut inherited = InheritedDrafts::default();
        let entries = match fs::read_dir(drafts_dir(volume)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(inherited),
            entries => entries?.collect::<io::Result<Vec<_>>>()?,
        };
        let mut strays: BTreeSet<PathBuf> = entries.iter().map(fs::DirEntry::path).collect();
        let is_record = |path: &PathBuf| path.extension() == Some(RECORD_EXTENSION.as_ref());
        let record_paths: Vec<PathBuf> = strays.extract_if(.., is_record).collect();
        for record_path in record_paths {
            let record: DraftRecord = match RECORD_FORMAT.read(&record_path) {
                Ok(Some(record)) => record,
                Ok(None) => continue,
                Err(error) => {
                    tracing::warn!(%error, path = %record_path.display(), "dropping an unreadable upload");
                    strays.insert(record_path);
                    continue;
                }
            };
            let path = record_path.with_extension("");
            match Self::load(&path, &record) {
                Ok(draft) => {
                    strays.remove(&path);
                    inherited.drafts.push((draft, record));
                }
                Err(error) => {
                    if error.kind() != io::ErrorKind::NotFound {
                        tracing::warn!(%error, path = %path.display(), "dropping an unreadable upload");
                    }
                    inherited
                        .failed
                        .push((FailedUploadRecord(record_path), record));
                }
            }
        }
        strays.iter().try_for_each(fs::remove_file)?;
        Ok(inherited)
    }

    fn load(path: &Path, record: &DraftRecord) -> io::Result<Self> {
        let metadata = fs::metadata(path)?;
        Ok(Self {
            file: open_unshared(path)?,
            path: Some(path.to_owned()),
            saved: Some(record.clone()),
            len: metadata.len(),
            changed_ms: u64::try_from(metadata.mtime()).unwrap_or(0) * 1000,
            is_inherited: true,
            unflushed_bytes: 0,
            chunker: None,
        })
    }

    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// Stores the record, if it has changed.
    pub(super) fn save_record(&mut self, record: &DraftRecord) -> io::Result<()> {
        if let Some(path) = self
            .path
            .as_ref()
            .filter(|_| self.saved.as_ref() != Some(record))
        {
            RECORD_FORMAT.write_unsynced(&path.with_extension(RECORD_EXTENSION), record)?;
            self.saved = Some(record.clone());
        }
        Ok(())
    }

    /// Deletes the names of the files. The content stays readable and writable until the value is dropped.
    pub(super) fn unlink(&mut self) {
        let Some(path) = self.path.take() else { return };
        if self.saved.take().is_some() {
            delete_file(&path.with_extension(RECORD_EXTENSION));
        }
        delete_file(&path);
    }

    /// Deletes the content, and returns the record if that is on the disk.
    pub(super) fn keep_only_record(self) -> Option<FailedUploadRecord> {
        let path = self.path?;
        delete_file(&path);
        Some(FailedUploadRecord(path.with_extension(RECORD_EXTENSION)))
    }

    /// Reads `len` bytes, or fewer at the end.
    pub(super) fn read(&self, at: u64, len: usize) -> io::Result<Bytes> {
        let rest = usize::try_from(self.len.saturating_sub(at)).unwrap_or(usize::MAX);
        let mut bytes = vec![0; len.min(rest)];
        self.file.read_exact_at(&mut bytes, at)?;
        Ok(bytes.into())
    }

    pub(super) fn write(&mut self, at: u64, bytes: &[u8]) -> io::Result<()> {
        let end = at + bytes.len() as u64;
        self.chunker.take_if(|_| at != self.len);
        self.changed_ms = clock::now_ms();
        if let Err(error) = self.file.write_all_at(bytes, at) {
            // A later start would take a part of the write for confirmed.
            self.file.set_len(self.len)?;
            return Err(error);
        }
        self.len = self.len.max(end);
        self.unflushed_bytes += bytes.len() as u64;
        if self.unflushed_bytes >= WRITEBACK_BYTES {
            let start = end.saturating_sub(std::mem::take(&mut self.unflushed_bytes));
            start_writeback(&self.file, start..end);
        }
        match &mut self.chunker {
            Some(chunker) => chunker.advance(&self.file, end),
            None => Ok(()),
        }
    }

    pub(super) fn set_len(&mut self, len: u64) -> io::Result<()> {
        if len != self.len {
            self.file.set_len(len)?;
            self.len = len;
            self.chunker = (len == 0).then(GrowingFileChunker::default);
        }
        self.changed_ms = clock::now_ms();
        Ok(())
    }

    /// Appends the first `len` bytes of other content.
    pub(super) fn append_content(
        &mut self,
        content: &mut StoredContent,
        len: u64,
    ) -> io::Result<()> {
        let mut at = 0;
        while at < len.min(content.size()) {
            let wanted =
                usize::try_from(len - at).map_or(BLOCK_BYTES, |rest| rest.min(BLOCK_BYTES));
            let piece = read_content(content, at, wanted)?;
            self.write(self.len, &piece)?;
            at += piece.len() as u64;
        }
        Ok(())
    }

    /// Appends another draft from `at` on.
    pub(super) fn append_tail(&mut self, other: &Self, mut at: u64) -> io::Result<()> {
        while at < other.len {
            let piece = other.read(at, BLOCK_BYTES)?;
            self.write(self.len, &piece)?;
            at += piece.len() as u64;
        }
        Ok(())
    }

    /// Returns whether other content begins with all bytes of the draft.
    pub(super) fn is_start_of(&self, content: &mut StoredContent) -> io::Result<bool> {
        begins_with(content, self.len, |at| self.read(at, BLOCK_BYTES))
    }

    /// Returns whether [`Self::share`] needs a place.
    pub(super) fn is_long(&self) -> bool {
        self.len > SMALL_FILE_BYTES_MAX
    }

    /// Returns the content as the body of a write. Long content gets a second name in the `place` of a temporary file,
    /// and then needs [`Self::unshare`] before its next change.
    pub(super) fn share(&mut self, place: Option<TempPath>) -> io::Result<ReceivedBody> {
        let (Some(place), Some(path)) = (place, &self.path) else {
            return Ok(ReceivedBody::Buffered(self.read(0, usize::MAX)?.into()));
        };
        fs::remove_file(&place)?;
        // Some file systems have no hard links.
        if fs::hard_link(path, &place).is_err() {
            fs::copy(path, &place)?;
        }
        Ok(match self.chunker.take() {
            Some(chunker) => ReceivedBody::Chunked(place, chunker.finish(&self.file, self.len)?),
            None => ReceivedBody::Spooled(place, self.len),
        })
    }

    /// Gives the draft a file of its own, if the chunk store has kept the shared one.
    pub(super) fn unshare(&mut self) -> io::Result<()> {
        if let Some(path) = &self.path {
            self.file = open_unshared(path)?;
        }
        Ok(())
    }
}

fn open_unshared(path: &Path) -> io::Result<File> {
    if fs::metadata(path)?.nlink() > 1 {
        let copy = NamedTempFile::new_in(path.parent().unwrap_or(path))?;
        fs::copy(path, &copy)?;
        copy.persist(path)?;
    }
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    File::options().read(true).write(true).open(path)
}
