//! Turns the files that are blobs although they exceed their thresholds into large files.
//!
//! Invariants: a file keeps its id, its bytes, its time and its attributes. A conversion is a write, so it leaves out
//! the files that are open for writing or in a conflict. Threads: any that may block; the commits run on the worker.

use std::sync::Arc;

use cellfs_base::id::{FileId, Oid};
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_commits::view::View;
use cellfs_export::read_pointer;
use cellfs_model::merge::visible::{self, UnifiedDirCache, VisibleEntry};
use cellfs_model::merge_drivers::attributes::FILE_NAME;
use cellfs_model::record::change::{MetadataUpdate, RecordChange};
use cellfs_model::record::model::FileKind;
use cellfs_storage::chunk::{ChunkedFile, cut};
use cellfs_storage::git::objects::{MemoryStore, ObjectKind, ObjectStore};

use crate::error::VolumeError;
use crate::history::paths::{ViewPathResolver, is_below};
use crate::history::threshold::ThresholdResolver;
use crate::inodes::inode::InodeContent;
use crate::rules::media::{UnreadableAttributes, add_media_rule};
use crate::{ChangeRequest, Volume, VolumeResult};

/// One commit converts at most so many files and bytes, because other commits wait meanwhile.
const BATCH_FILES_MAX: usize = 256;
const BATCH_BYTES_MAX: u64 = 16 << 20;

/// A file that is to become a large file.
#[derive(Clone, Copy, Debug)]
pub struct ConvertibleFile {
    id: FileId,
    blob: Oid,
    threshold: Option<u64>,
    /// The length in bytes.
    pub len: u64,
}

/// Why the rule for media cannot be written.
#[derive(Debug, thiserror::Error)]
pub enum MediaRuleError {
    /// The text cannot take the rule.
    #[error(transparent)]
    Unreadable(#[from] UnreadableAttributes),
    /// Another entry has the name.
    #[error("the .gitattributes at the top of the volume is no regular file")]
    NoFile,
    /// The volume has failed.
    #[error(transparent)]
    Volume(#[from] VolumeError),
}

/// The `.gitattributes` at the top, and its text with the rule for media.
struct MediaRuleEdit {
    name: EntryName,
    entry: Option<VisibleEntry>,
    text: Vec<u8>,
}

/// Returns how many of the first files go into one commit.
#[must_use]
pub fn count_batch(files: &[ConvertibleFile]) -> usize {
    let mut bytes = 0;
    let has_room = |file: &&ConvertibleFile| {
        let is_below_limit = bytes < BATCH_BYTES_MAX;
        bytes += file.len;
        is_below_limit
    };
    files
        .iter()
        .take(BATCH_FILES_MAX)
        .take_while(has_room)
        .count()
}

impl Volume {
    /// Returns `None` if the view has the rule already.
    fn plan_media_rule(&self, view: &View) -> Result<Option<MediaRuleEdit>, MediaRuleError> {
        let name = EntryName::new(FILE_NAME).map_err(|_| MediaRuleError::NoFile)?;
        let entry = visible::lookup(self.source(view), &view.state, &[FileId::ROOT], &name);
        let entry = entry.map_err(VolumeError::from)?;
        let old = match &entry {
            None => Arc::default(),
            Some(entry) if entry.kind == FileKind::File => {
                let bytes = view.stage.get(&entry.blob, ObjectKind::Blob);
                bytes.map_err(VolumeError::from)?
            }
            Some(_) => return Err(MediaRuleError::NoFile),
        };
        Ok(add_media_rule(&old)?.map(|text| MediaRuleEdit { name, entry, text }))
    }

    /// Returns the top `.gitattributes` as [`Self::write_media_rule`] would leave it, or `None` if it has the rule.
    ///
    /// # Errors
    /// See [`MediaRuleError`].
    pub fn preview_media_rule(&self) -> Result<Option<Vec<u8>>, MediaRuleError> {
        let edit = self.plan_media_rule(&self.settled_view(VolumePath::ROOT))?;
        Ok(edit.map(|edit| edit.text))
    }

    /// Adds the rule for media to the top `.gitattributes`, unless that has it.
    ///
    /// # Errors
    /// See [`MediaRuleError`].
    pub fn write_media_rule(self: &Arc<Self>) -> Result<(), MediaRuleError> {
        let volume = self.clone();
        let path = VolumePath::new(FILE_NAME.as_bytes()).unwrap_or_default();
        let written = self.apply_changes_at(&path, move |view, stage, new_id| {
            let mut changes = Vec::new();
            if let Some(MediaRuleEdit { name, entry, text }) = volume.plan_media_rule(view)? {
                let blob = stage
                    .put(ObjectKind::Blob, text)
                    .map_err(VolumeError::from)?;
                changes = replace_top_file(name, entry.as_ref(), blob, new_id);
            }
            Ok::<_, MediaRuleError>(ChangeRequest {
                changes,
                message: FILE_NAME.to_owned(),
                output: (),
            })
        });
        written?.map(drop)
    }

    /// Lists the files at or below a path that exceed their thresholds. `top_attributes` stands in for the top
    /// `.gitattributes`.
    ///
    /// # Errors
    /// Fails if the view cannot be read.
    pub fn list_convertible(
        &self,
        below: &VolumePath,
        top_attributes: Option<Vec<u8>>,
    ) -> VolumeResult<Vec<ConvertibleFile>> {
        let view = self.settled_view(below);
        let mut blobs = Vec::new();
        self.store
            .visit_changed_records(None, &view, |id, _, record| {
                let version = record.and_then(|record| record.visible_versions().first());
                let version = version.filter(|version| version.kind == FileKind::File);
                blobs.extend(version.map(|version| (id, version.blob)));
            })?;

        let mut paths = ViewPathResolver::new(&self.store, &view);
        let mut thresholds = ThresholdResolver::new(self.source(&view), &view, &[]);
        if let Some(text) = top_attributes {
            thresholds.assume_top_attributes(text);
        }
        let mut files = Vec::new();
        for (id, blob) in blobs {
            let path = paths.path(id)?;
            if !path.is_some_and(|path| is_below(&path, below.as_bytes())) {
                continue;
            }
            let len = self.repo.size(&blob)?;
            let threshold = thresholds.threshold_for(id)?;
            let content = InodeContent::stored(FileKind::File, blob, len);
            // A git-lfs pointer stands for other content, which this volume lacks.
            if self.large.is_large(FileKind::File, threshold, &content)
                && read_pointer(&self.repo, &blob)?.is_none()
            {
                files.push(ConvertibleFile {
                    id,
                    blob,
                    threshold,
                    len,
                });
            }
        }
        Ok(files)
    }

    /// Returns the chunks that [`Self::convert_files`] would store. Leaves out the files that are purged by now.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub fn chunk_convertible(&self, files: &[ConvertibleFile]) -> VolumeResult<Vec<ChunkedFile>> {
        let mut chunked = Vec::new();
        for file in files {
            if self.repo.has(&file.blob)? {
                let bytes = self.repo.get(&file.blob, ObjectKind::Blob)?;
                chunked.push(cut::chunk_bytes_into(&bytes, &mut |_, _| Ok(()))?);
            }
        }
        Ok(chunked)
    }

    /// Converts files at or below a path in one commit. Returns those that it has converted.
    ///
    /// # Errors
    /// Fails if the content cannot be stored, or the volume refuses the commit.
    pub fn convert_files(
        self: &Arc<Self>,
        below: &VolumePath,
        mut files: Vec<ConvertibleFile>,
    ) -> VolumeResult<Vec<ConvertibleFile>> {
        let volume = self.clone();
        let committed = self.apply_changes_at(below, move |view, stage, _| {
            let mut changes = Vec::new();
            let mut converted = Vec::new();
            volume.large.with_packed(|| {
                let mut directories = UnifiedDirCache::default();
                for file in files.drain(..) {
                    if let Some(entry) = volume.find_undisputed(view, &mut directories, &file)? {
                        changes.extend(volume.store_converted(stage, &file, &entry)?);
                        converted.push(file);
                    }
                }
                volume.large.flush_packed()
            })?;
            // A program may have opened a file while its content was stored.
            converted.retain(|file| !volume.is_open_for_writing(file.id));
            changes.retain(|change| converted.iter().any(|file| change.id() == Some(file.id)));
            Ok::<_, VolumeError>(ChangeRequest {
                changes,
                message: "convert to large files".to_owned(),
                output: converted,
            })
        });
        Ok(committed??.0)
    }

    /// Returns the entry of a file that still has the listed content, and shares its name with no other version.
    fn find_undisputed(
        &self,
        view: &View,
        directories: &mut UnifiedDirCache,
        file: &ConvertibleFile,
    ) -> VolumeResult<Option<VisibleEntry>> {
        let src = self.source(view);
        let record = view.state.record(src, file.id)?;
        let Some(place) = record.and_then(|record| record.name_entry()) else {
            return Ok(None);
        };
        let parents = directories.ids(src, &view.state, place.parent)?;
        let entries = visible::entries_for_name(src, &view.state, &parents, &place.name)?;
        let Ok([entry]) = <[VisibleEntry; 1]>::try_from(entries) else {
            return Ok(None);
        };
        let is_undisputed = entry.content() == (FileKind::File, file.blob)
            && entry.name == place.name
            && matches!(&entry.versions[..], [version] if version.id == file.id);
        Ok((is_undisputed && !self.is_open_for_writing(file.id)).then_some(entry))
    }

    fn is_open_for_writing(&self, id: FileId) -> bool {
        let table = self.lock();
        let inode = table.by_id.get(&id).and_then(|ino| table.inode(*ino).ok());
        inode.is_some_and(|inode| inode.writers > 0) || table.writer_of(id).is_some()
    }

    /// Stores the chunks of a file, and returns the changes that give it its new form.
    fn store_converted(
        &self,
        stage: &MemoryStore,
        file: &ConvertibleFile,
        entry: &VisibleEntry,
    ) -> VolumeResult<[RecordChange; 2]> {
        let bytes = InodeContent::Memory(stage.get(&file.blob, ObjectKind::Blob)?);
        let content = self
            .contents
            .store(stage, FileKind::File, file.threshold, &bytes, None)?;
        let replaced = entry.versions.iter().map(|version| version.content);
        Ok([
            RecordChange::write(file.id, replaced.collect(), content),
            // A file without a time of its own would show that of the conversion.
            RecordChange::Field {
                id: file.id,
                field: MetadataUpdate::SetMtime(entry.mtime),
            },
        ])
    }
}

/// Returns the changes that give a file at the top of the volume new content.
fn replace_top_file(
    name: EntryName,
    entry: Option<&VisibleEntry>,
    blob: Oid,
    new_id: &mut dyn FnMut() -> FileId,
) -> Vec<RecordChange> {
    let Some(entry) = entry else {
        return vec![RecordChange::Create {
            id: new_id(),
            parent: FileId::ROOT,
            name,
            kind: FileKind::File,
            blob,
        }];
    };
    let id = entry.id();
    let own = entry.versions.iter().filter(|version| version.id == id);
    let replaced = own.map(|version| version.content).collect();
    let now_ms = i64::try_from(cellfs_base::clock::now_ms()).unwrap_or(0);
    vec![
        RecordChange::write(id, replaced, (FileKind::File, blob)),
        RecordChange::Field {
            id,
            field: MetadataUpdate::SetMtime(now_ms.saturating_mul(1_000_000)),
        },
    ]
}
