//! The large files of a volume's view, and which of them this node has, kept up to date at the cost of the changes.
//!
//! Invariant: a file counts as secured only while it is retained, and all its chunks are stored durably.
//! Threads: any that may block, but not the worker, because the first update reads every manifest.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, HashSet};

use cellfs_base::id::{FileId, Oid};
use cellfs_base::sync::lock;
use cellfs_commits::view::View;
use cellfs_storage::git::objects::ObjectStore;
use smallvec::SmallVec;

use super::LargeFiles;
use crate::VolumeResult;
use crate::history::paths::manifest_heads;

/// See the module documentation.
#[derive(Debug, Default)]
pub struct LargeFileList {
    /// The view of the last update, and the repository's count of prunes then.
    basis: Option<(View, u64)>,
    /// The chunk store's count of damaged chunks at the last update.
    damaged_chunks: u64,
    files: BTreeMap<FileId, SmallVec<Oid, 1>>,
    /// The number of files that have each version.
    holder_counts: HashMap<Oid, u32>,
    /// The versions of `files` that are not secured.
    unsecured: HashSet<Oid>,
    /// Those of `unsecured` that are retained. No mark changes when their chunks return.
    damaged: HashSet<Oid>,
    /// The retained content that no file has.
    retained_others: HashSet<Oid>,
}

impl LargeFiles {
    /// Brings the list up to the volume's view, and passes it to `read`.
    ///
    /// # Errors
    /// Fails if the repository cannot be read.
    pub fn with_file_list<T>(&self, read: impl FnOnce(&LargeFileList) -> T) -> VolumeResult<T> {
        let mut slot = lock(&self.file_list);
        // After an error the list has gaps, so the list returns to its place only on success.
        let mut list = std::mem::take(&mut *slot);
        list.update(self)?;
        *slot = list;
        Ok(read(&slot))
    }

    /// Lists the retained content that no large file of the view has.
    ///
    /// # Errors
    /// Fails if the repository cannot be read.
    pub fn retained_beyond_view(&self) -> VolumeResult<Vec<Oid>> {
        let others = |list: &LargeFileList| Vec::from_iter(list.retained_others.iter().copied());
        let mut heads = self.with_file_list(others)?;
        // A commit marks a file before it stores the manifest.
        heads.retain(|head| self.repo.has(head).unwrap_or(true));
        Ok(heads)
    }
}

impl LargeFileList {
    fn update(&mut self, large: &LargeFiles) -> VolumeResult<()> {
        let prunes = large.repo.prune_count();
        let view = large.store.view();
        // A prune may have removed the earlier view.
        let before = self.basis.take().filter(|(_, count)| *count == prunes);
        if before.is_none() {
            *self = Self::default();
        }

        // Whatever changes from here on counts for the next update.
        let damaged_chunks = large.count_damaged_chunks();
        let has_new_damage =
            std::mem::replace(&mut self.damaged_chunks, damaged_chunks) != damaged_chunks;
        let marks = large.retained.take_changes();
        let mut changed = match marks.filter(|_| before.is_some() && !has_new_damage) {
            Some(marks) => [marks, Vec::from_iter(self.damaged.iter().copied())].concat(),
            None => {
                let mut all = large.retained.list_retained();
                all.extend(self.holder_counts.keys().chain(&self.retained_others));
                all
            }
        };

        let before = before.as_ref().map(|(view, _)| view);
        large
            .store
            .visit_changed_records(before, &view, |id, _, record| {
                self.set_file(id, &manifest_heads(record), &mut changed);
            })?;
        self.basis = Some((view, prunes));

        changed.sort_unstable();
        changed.dedup();
        for head in changed {
            self.judge(large, head);
        }
        for set in [&mut self.unsecured, &mut self.retained_others] {
            set.shrink_to(2 * set.len());
        }
        Ok(())
    }

    /// Replaces the versions of a file, and adds the old and the new ones to `changed`.
    fn set_file(&mut self, id: FileId, heads: &[Oid], changed: &mut Vec<Oid>) {
        let before = match heads {
            [] => self.files.remove(&id),
            _ => self.files.insert(id, heads.into()),
        };
        for head in heads {
            *self.holder_counts.entry(*head).or_default() += 1;
            changed.push(*head);
        }
        for head in before.into_iter().flatten() {
            if let Entry::Occupied(mut count) = self.holder_counts.entry(head) {
                *count.get_mut() -= 1;
                if *count.get() == 0 {
                    count.remove();
                }
            }
            changed.push(head);
        }
    }

    /// Puts a version into the sets to which it belongs now.
    fn judge(&mut self, large: &LargeFiles, head: Oid) {
        let is_current = self.has(&head);
        let is_retained = large.is_retained(&head);
        let was_damaged = self.damaged.contains(&head);
        // The mark follows a flush, but the chunks that have healed a copy may still need one.
        let is_secured = is_current
            && is_retained
            && large.is_complete(&head).unwrap_or(false)
            && (!was_damaged || large.make_durable(&head).is_ok());

        let memberships = [
            (&mut self.unsecured, is_current && !is_secured),
            (&mut self.damaged, is_current && is_retained && !is_secured),
            (&mut self.retained_others, is_retained && !is_current),
        ];
        for (set, is_member) in memberships {
            if is_member {
                set.insert(head);
            } else {
                set.remove(&head);
            }
        }
    }

    /// Returns the view that the list describes.
    #[must_use]
    pub fn view(&self) -> Option<&View> {
        self.basis.as_ref().map(|(view, _)| view)
    }

    /// Lists the manifest head of every version that the view has, with its file.
    pub fn heads(&self) -> impl Iterator<Item = (FileId, Oid)> {
        self.files
            .iter()
            .flat_map(|(id, heads)| heads.iter().map(|head| (*id, *head)))
    }

    /// Returns the first version of a file.
    #[must_use]
    pub fn head_of(&self, file: FileId) -> Option<Oid> {
        self.files.get(&file)?.first().copied()
    }

    /// Returns whether a file of the view has this version.
    #[must_use]
    pub fn has(&self, head: &Oid) -> bool {
        self.holder_counts.contains_key(head)
    }

    /// Returns the number of different versions in the view.
    #[must_use]
    pub fn count(&self) -> usize {
        self.holder_counts.len()
    }

    /// Returns the versions in the view of which this node has no secured copy.
    #[must_use]
    pub fn unsecured(&self) -> &HashSet<Oid> {
        &self.unsecured
    }
}
