//! Reads the state of the volume that an undo builds on.
//!
//! Threads: any that may block, or the volume's.

use std::collections::HashMap;
use std::sync::Arc;

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_commits::view::View;
use cellfs_model::merge::visible::{self, EntryRole, UnifiedDirCache, VisibleEntry};
use cellfs_model::merge_drivers::MergeDriver;
use cellfs_model::merge_drivers::attributes::{self, GitAttributesFile};
use cellfs_model::record::model::FileKind;
use cellfs_storage::chunk::manifest;
use cellfs_storage::chunk::pointer::parse_pointer;
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};
use cellfs_volume::removal::unfinished::require_at_rest;
use cellfs_volume::{Volume, VolumeResult};
use ring::digest::{SHA256, digest};

use super::reversal::ContentJudge;
use crate::entries::changes::{AppearanceReader, FileAppearance, NameInDirectory, NamedFileKey};
use crate::entries::reports::UndoObstacle;
use crate::reports::SkipReason;
use crate::stores::find_loss;

/// See the module documentation. It names each directory by one id, whichever id the directory had in the past.
pub(super) struct PresentFiles<'a> {
    pub(super) volume: &'a Volume,
    pub(super) reader: AppearanceReader<'a>,
    unified: UnifiedDirCache,
    /// The ids of each directory that was asked about. A directory that is gone has none.
    directories: HashMap<FileId, Vec<FileId>>,
    /// For a deleted directory, the one that has its name now.
    successors: HashMap<FileId, FileId>,
    is_written: HashMap<VolumePath, bool>,
}

impl<'a> PresentFiles<'a> {
    pub(super) fn new(volume: &'a Volume, view: &'a View) -> Self {
        Self {
            volume,
            reader: AppearanceReader::new(volume, view),
            unified: UnifiedDirCache::default(),
            directories: HashMap::new(),
            successors: HashMap::new(),
            is_written: HashMap::new(),
        }
    }

    pub(super) fn set_successor(&mut self, deleted: FileId, successor: FileId) {
        self.successors.insert(deleted, successor);
    }

    pub(super) fn directory_ids(&mut self, dir: FileId) -> VolumeResult<Vec<FileId>> {
        let dir = self.successors.get(&dir).copied().unwrap_or(dir);
        if !self.directories.contains_key(&dir) {
            let at = self.reader.at;
            let mut ids = Vec::new();
            if dir == FileId::ROOT || at.state.name_entry(at.src, dir)?.is_some() {
                ids = self.unified.ids(at.src, at.state, dir)?;
            }
            self.directories.insert(dir, ids);
        }
        Ok(self.directories[&dir].clone())
    }

    /// Returns the id that stands for a directory now.
    pub(super) fn resolve(&mut self, dir: FileId) -> VolumeResult<FileId> {
        Ok(self.directory_ids(dir)?.first().copied().unwrap_or(dir))
    }

    pub(super) fn resolve_place(
        &mut self,
        place: &NameInDirectory,
    ) -> VolumeResult<NameInDirectory> {
        Ok(NameInDirectory {
            dir: self.resolve(place.dir)?,
            name: place.name.clone(),
        })
    }

    pub(super) fn place_of(&mut self, id: FileId) -> VolumeResult<Option<NameInDirectory>> {
        let at = self.reader.at;
        let Some(entry) = at.state.name_entry(at.src, id)? else {
            return Ok(None);
        };
        Ok(Some(NameInDirectory {
            dir: self.resolve(entry.parent)?,
            name: entry.name,
        }))
    }

    pub(super) fn find_at(
        &mut self,
        place: &NameInDirectory,
    ) -> VolumeResult<Option<VisibleEntry>> {
        let at = self.reader.at;
        let dirs = self.directory_ids(place.dir)?;
        Ok(visible::lookup(at.src, at.state, &dirs, &place.name)?)
    }

    /// Finds a file, wherever it has moved.
    pub(super) fn find_file(&mut self, key: &NamedFileKey) -> VolumeResult<Option<VisibleEntry>> {
        let Some(place) = self.place_of(key.id)? else {
            return Ok(None);
        };
        let at = self.reader.at;
        let dirs = self.directory_ids(place.dir)?;
        let mut entries = visible::entries_for_name(at.src, at.state, &dirs, &place.name)?;
        entries.retain(|entry| {
            let mut records = entry.versions.iter().chain(&entry.link_records);
            entry.dirs.contains(&key.id) || records.any(|record| record.id == key.id)
        });
        let is_wanted = |entry: &VisibleEntry| match &key.copy {
            Some(name) => entry.name == *name,
            None => entry.role == EntryRole::Main,
        };
        Ok(entries.into_iter().find(is_wanted))
    }

    /// Returns whether a program has uncommitted writes at or below a path.
    pub(super) fn is_being_written(&mut self, path: &VolumePath) -> bool {
        // Each question reads the whole table of inodes, so one about a directory answers for all that is below it.
        let names = path.names();
        (0..=names.len()).all(|depth| {
            let known = self
                .is_written
                .entry(VolumePath::from_names(&names[..depth]));
            *known.or_insert_with_key(|path| require_at_rest(self.volume, path).is_err())
        })
    }

    /// Returns why the stored bytes of a file are gone, if they are.
    pub(super) fn find_loss(&self, file: &FileAppearance) -> Option<SkipReason> {
        let (kind, blob) = file.content;
        find_loss(self.volume, kind, blob)
            .filter(|reason| file.staged.is_none() || *reason == SkipReason::Purged)
    }

    fn read_blob(&self, file: &FileAppearance) -> Result<Arc<Vec<u8>>, UndoObstacle> {
        if let Some(reason) = self.find_loss(file) {
            return Err(UndoObstacle::Content(reason));
        }
        let stored = || {
            self.reader
                .view
                .stage
                .get(&file.content.1, ObjectKind::Blob)
                .ok()
        };
        let bytes = file.staged.clone().or_else(stored);
        bytes.ok_or(UndoObstacle::Content(SkipReason::Unavailable))
    }

    /// Reads a small regular file.
    pub(super) fn read_text(&self, file: &FileAppearance) -> Result<Arc<Vec<u8>>, UndoObstacle> {
        if file.content.0 != FileKind::File {
            return Err(UndoObstacle::ChangedLater);
        }
        self.read_blob(file)
    }

    /// Returns the SHA-256 of a regular file, or of the content for which it is a git-lfs pointer.
    fn read_sha256(&self, file: &FileAppearance) -> Option<Vec<u8>> {
        let bytes = self.read_blob(file).ok()?;
        match file.content.0 {
            FileKind::Large => Some(manifest::parse_head(&bytes).ok()?.sha256.0.to_vec()),
            FileKind::File => Some(match parse_pointer(&bytes) {
                Some((sha256, _)) => sha256.0.to_vec(),
                None => digest(&SHA256, &bytes).as_ref().to_vec(),
            }),
            _ => None,
        }
    }

    fn choose_driver(&self, path: &VolumePath) -> Option<MergeDriver> {
        let mut names = path.names();
        let mut files = Vec::new();
        while names.pop().is_some() {
            let dir = VolumePath::from_names(&names);
            let file = dir.join(&EntryName::new(attributes::FILE_NAME).ok()?);
            let entry = self.reader.at.lookup_path(&file.names()).ok()?;
            if let Some(entry) = entry.filter(|entry| entry.kind == FileKind::File) {
                let bytes = self.reader.view.stage.get(&entry.blob, ObjectKind::Blob);
                files.push(GitAttributesFile {
                    dir: dir.as_bytes().to_vec(),
                    bytes: bytes.ok()?.to_vec(),
                });
            }
        }
        files.reverse();
        Some(match attributes::driver(&files, path.as_bytes()) {
            // A union would put the old lines beside the ones that are to go.
            MergeDriver::Union => MergeDriver::Text,
            driver => driver,
        })
    }
}

impl ContentJudge for PresentFiles<'_> {
    fn has_same_bytes(&self, a: &FileAppearance, b: &FileAppearance) -> bool {
        let has_large = [a.content.0, b.content.0].contains(&FileKind::Large);
        let has_same_hash = || {
            self.read_sha256(a)
                .is_some_and(|own| self.read_sha256(b) == Some(own))
        };
        a.content == b.content || has_large && has_same_hash()
    }

    fn merge_texts(
        &self,
        old: &FileAppearance,
        base: &FileAppearance,
        present: &FileAppearance,
    ) -> Result<Vec<u8>, UndoObstacle> {
        let driver = self.choose_driver(&present.path);
        let [old, base, present] = [old, base, present].map(|file| self.read_text(file));
        let texts = [old?, base?, present?];
        let merged = driver.and_then(|driver| driver.merge(&texts[0], &texts[1], &texts[2]));
        merged.ok_or(UndoObstacle::ChangedLater)
    }
}
