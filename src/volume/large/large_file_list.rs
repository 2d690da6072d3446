//! The large files of a volume's view, kept up to date at the cost of the changes. Threads: any
//! that may block.

use std::collections::BTreeMap;

use cellfs_base::id::{FileId, Oid};

use crate::history::paths::manifest_heads;
use crate::history::view::View;
use crate::{Volume, VolumeResult};

/// See the module documentation.
#[derive(Debug, Default)]
pub struct LargeFileList {
    /// The view of the last update, and the repository's count of prunes then.
    basis: Option<(View, u64)>,
    files: BTreeMap<FileId, Vec<Oid>>,
}

impl LargeFileList {
    /// Brings the list up to the volume's view.
    ///
    /// # Errors
    /// Fails if the repository cannot be read. The list must then be discarded.
    pub fn update(&mut self, volume: &Volume) -> VolumeResult<()> {
        let prunes = volume.repo.prune_count();
        let view = volume.view();
        // A prune may have removed the earlier view.
        let before = self.basis.take().filter(|(_, count)| *count == prunes);
        if before.is_none() {
            self.files.clear();
        }
        let before = before.as_ref().map(|(view, _)| view);
        volume
            .store
            .visit_changed_records(before, &view, |id, _, record| {
                match manifest_heads(record) {
                    heads if heads.is_empty() => self.files.remove(&id),
                    heads => self.files.insert(id, heads),
                };
            })?;
        self.basis = Some((view, prunes));
        Ok(())
    }

    /// Lists the manifest head of every version that the view has, with its file.
    pub fn heads(&self) -> impl Iterator<Item = (FileId, Oid)> {
        self.files
            .iter()
            .flat_map(|(id, heads)| heads.iter().map(|head| (*id, *head)))
    }
}
