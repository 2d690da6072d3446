//! Per-path large-file thresholds from `.gitattributes`.
//!
//! `filter=lfs` chunks every non-empty file, and `large=SIZE` chunks files above `SIZE`. Otherwise
//! the volume's threshold applies.
//!
//! Invariant: the result depends only on the commit's base view and changes, so a commit repeated
//! after a crash is identical. Threads: the worker.

use std::collections::HashMap;

use bstr::ByteSlice;
use cellfs_base::id::FileId;
use cellfs_base::limit::FILE_BYTES_MAX;
use cellfs_base::name::EntryName;
use cellfs_base::size;
use cellfs_model::merge_drivers::attributes::{self, GitAttributesFile};
use cellfs_model::record::RecordStore;
use cellfs_model::record::change::RecordChange;

use super::paths::{attributes_in, names_from_root, new_place, place_in_state};
use super::view::View;
use crate::VolumeResult;

/// git reads no rule file above this size.
const RULE_FILE_BYTES_MAX: u64 = 100 << 20;

/// Looks up the thresholds for the files of a commit.
pub(crate) struct ThresholdResolver<'a> {
    src: RecordStore<'a>,
    base: &'a View,
    /// Locations of the files that the commit creates or moves.
    places: HashMap<FileId, (FileId, &'a EntryName)>,
    files: HashMap<Vec<u8>, Option<Vec<u8>>>,
}

impl<'a> ThresholdResolver<'a> {
    pub(crate) fn new(src: RecordStore<'a>, base: &'a View, changes: &'a [RecordChange]) -> Self {
        Self {
            src,
            base,
            places: changes.iter().filter_map(new_place).collect(),
            files: HashMap::new(),
        }
    }

    /// Returns the maximum size for storing a file as a git blob, or `None` if no attribute
    /// applies.
    pub(crate) fn threshold_for(&mut self, id: FileId) -> VolumeResult<Option<u64>> {
        let names = names_from_root(id, |id| match self.places.get(&id) {
            Some((dir, name)) => Ok(Some((*dir, (*name).clone()))),
            None => place_in_state(self.src, &self.base.state, id),
        })?;
        names.map_or(Ok(None), |names| self.threshold_at(&names))
    }

    /// Like [`Self::threshold_for`], for the components of a path.
    pub(crate) fn threshold_at(&mut self, names: &[EntryName]) -> VolumeResult<Option<u64>> {
        // git and every node must be able to read these files without fetching chunks.
        if let Some(b".gitignore" | b".gitattributes" | b".gitmodules" | b".cellfsignore") =
            names.last().map(EntryName::as_bytes)
        {
            return Ok(Some(RULE_FILE_BYTES_MAX));
        }

        let mut files: Vec<GitAttributesFile> = Vec::new();
        let mut path = Vec::new();
        for name in names {
            if let Some(bytes) = self.relevant_attributes(&path)? {
                files.push(GitAttributesFile {
                    dir: path.clone(),
                    bytes,
                });
            }
            if !path.is_empty() {
                path.push(b'/');
            }
            path.extend_from_slice(name.as_bytes());
        }
        if files.is_empty() {
            return Ok(None);
        }
        if attributes::value(&files, &path, "filter").as_deref() == Some("lfs") {
            return Ok(Some(0));
        }
        let value = attributes::value(&files, &path, "large");
        let value = value.and_then(|text| size::parse_with_unit(&text).ok());
        Ok(value.map(|bytes| bytes.min(FILE_BYTES_MAX)))
    }

    /// Returns a directory's `.gitattributes` if the file mentions `large` or `filter`.
    fn relevant_attributes(&mut self, dir: &[u8]) -> VolumeResult<Option<Vec<u8>>> {
        if let Some(known) = self.files.get(dir) {
            return Ok(known.clone());
        }
        let found = attributes_in(&*self.base.stage, &self.base.tree, dir)?;
        let found = found.filter(|text| text.contains_str("large") || text.contains_str("filter"));
        let found = found.map(|b| b.as_ref().clone());
        self.files.insert(dir.to_vec(), found.clone());
        Ok(found)
    }
}
