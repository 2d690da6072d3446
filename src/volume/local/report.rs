//! Lists the local entries of replicated directories, for `cellfs status`, `why` and `ignore`.
//!
//! Threads: any that may block.

use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use super::{LocalParent, local_error};
use crate::base::id::FileId;
use crate::base::name::EntryName;
use crate::base::path::VolumePath;
use crate::base::sync::read_lock;
use crate::volume::paths::ViewPathResolver;
use crate::volume::{Volume, VolumeResult};

/// A local file or directory whose parent is replicated.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LocalEntry {
    /// The path in the folder, or `None` if another node has removed the parent.
    pub path: Option<VolumePath>,
    /// The place in the state directory.
    pub stored_at: PathBuf,
    /// Whether a replicated entry has the same path.
    pub hides_replicated: bool,
}

impl Volume {
    /// Lists the topmost local entries, sorted by path.
    ///
    /// # Errors
    /// Fails on an I/O or object store error.
    pub fn local_entries(&self) -> VolumeResult<Vec<LocalEntry>> {
        let parents: Vec<FileId> = read_lock(&self.local.parents).iter().copied().collect();
        let (mut entries, view) = (Vec::new(), self.view());
        let mut paths = ViewPathResolver::new(self, &view);
        for id in parents {
            let dir = match paths.path(id)? {
                Some(path) => VolumePath::new(&path).ok(),
                None => self.uncommitted_path(id),
            };
            let listing = self.local.read_dir(LocalParent::Replicated(id))?;
            for entry in listing.into_iter().flatten() {
                let entry = entry.map_err(local_error)?;
                let name = EntryName::new(entry.file_name().as_bytes())?;
                let replicated = view.state.files_at(self.source(&view), id, &name)?;
                entries.push(LocalEntry {
                    path: dir.as_ref().map(|dir| dir.join(&name)),
                    stored_at: entry.path(),
                    hides_replicated: !replicated.is_empty(),
                });
            }
        }
        entries.sort();
        Ok(entries)
    }

    /// Returns the path of a directory that the folder shows although an earlier view lacked it.
    fn uncommitted_path(&self, id: FileId) -> Option<VolumePath> {
        let table = self.lock();
        let inode = table.inodes.get(table.by_id.get(&id)?)?;
        let is_committed = || {
            let record = table.view.state.record(self.source(&table.view), id);
            record.is_ok_and(|it| it.is_some_and(|it| it.is_visible()))
        };
        let is_on_its_way = inode.is_new || table.committing.contains(&inode.ino);
        let is_shown = !inode.removed && (is_on_its_way || is_committed());
        is_shown.then(|| VolumePath::from_names(&Self::path_of(&table, inode.ino)))
    }
}
