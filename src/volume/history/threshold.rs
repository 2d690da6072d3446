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
use cellfs_base::path::VolumePath;
use cellfs_base::size;
use cellfs_commits::view::View;
use cellfs_model::merge_drivers::attributes;
use cellfs_model::record::RecordStore;
use cellfs_model::record::change::RecordChange;

use super::attribute_files::AttributeFileFinder;
use super::paths::{names_from_root, new_place, place_in_state};
use crate::VolumeResult;

/// git reads no rule file above this size.
const RULE_FILE_BYTES_MAX: u64 = 100 << 20;

/// Looks up the thresholds for the files of a commit.
pub(crate) struct ThresholdResolver<'a> {
    src: RecordStore<'a>,
    base: &'a View,
    /// Locations of the files that the commit creates or moves.
    places: HashMap<FileId, (FileId, &'a EntryName)>,
    files: AttributeFileFinder,
}

impl<'a> ThresholdResolver<'a> {
    pub(crate) fn new(src: RecordStore<'a>, base: &'a View, changes: &'a [RecordChange]) -> Self {
        Self {
            src,
            base,
            places: changes.iter().filter_map(new_place).collect(),
            files: AttributeFileFinder::new(mentions_size),
        }
    }

    /// Takes `text` for the `.gitattributes` at the top of the volume.
    pub(crate) fn assume_top_attributes(&mut self, text: Vec<u8>) {
        self.files.assume(self.base.tree, text);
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

        let path = VolumePath::from_names(names);
        let path = path.as_bytes();
        let files = self.files.list(self.base, path)?;
        if files.is_empty() {
            return Ok(None);
        }
        if attributes::value(&files, path, "filter").as_deref() == Some("lfs") {
            return Ok(Some(0));
        }
        let value = attributes::value(&files, path, "large");
        let value = value.and_then(|text| size::parse_with_unit(&text).ok());
        Ok(value.map(|bytes| bytes.min(FILE_BYTES_MAX)))
    }
}

fn mentions_size(attributes: &[u8]) -> bool {
    attributes.contains_str("large") || attributes.contains_str("filter")
}
