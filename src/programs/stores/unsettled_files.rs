//! Names the data of the unsettled stores of one state by ids, which outlast a move. Threads: any.

use std::collections::{HashMap, HashSet};

use cellfs_base::id::FileId;
use cellfs_base::path::VolumePath;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::record::RecordResult;

use super::contents::StoreContents;
use super::finder::StorePlace;
use super::formats::StoreFormat;
use super::note::UnsettledStore;

/// See the module documentation.
#[derive(Debug, Default)]
pub struct UnsettledFiles {
    directories: HashMap<FileId, &'static StoreFormat>,
    /// The data of the stores that are a file with its logs.
    files: HashSet<FileId>,
}

impl UnsettledFiles {
    /// Returns `None` if there are no `stores`.
    pub fn read(at: IntentContext<'_>, stores: &[UnsettledStore]) -> RecordResult<Option<Self>> {
        let mut found = Self::default();
        for store in stores {
            let format = store.identity.widest_format();
            let path = store.identity.path();
            if format.is_directory() {
                let dirs = at.directory_ids(&path.names())?.into_iter();
                found.directories.extend(dirs.map(|dir| (dir, format)));
            } else {
                let contents = StoreContents::read(at, &StorePlace { format, path })?;
                let ids = contents.data().map(|member| member.entry.id());
                found.files.extend(ids);
            }
        }
        Ok((!stores.is_empty()).then_some(found))
    }

    /// Returns whether a file is data of a store that is a file with its logs.
    #[must_use]
    pub fn has_file(&self, id: FileId) -> bool {
        self.files.contains(&id)
    }

    /// Returns the store that is the directory with the ids `dirs`, as if that directory were the root.
    #[must_use]
    pub fn find_directory(&self, dirs: &[FileId]) -> Option<StorePlace> {
        let format = *dirs.iter().find_map(|id| self.directories.get(id))?;
        let path = VolumePath::default();
        Some(StorePlace { format, path })
    }
}
