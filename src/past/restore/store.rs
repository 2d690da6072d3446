//! Restores the members of a store from a snapshot, and nothing beside them.

use std::collections::{BTreeSet, HashMap};

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::visible::{self, EntryRole};
use cellfs_model::record::RecordStore;
use cellfs_model::record::change::RecordChange;
use cellfs_programs::stores::contents::{StoreContents, StoreMember};
use cellfs_programs::stores::finder::{StoreFinder, StorePlace, directory_ids};
use cellfs_programs::stores::formats::MemberPart;

use super::{RestorePlan, RestorePlanner, RestoreSource};
use crate::snapshot::{SnapshotEntry, VolumeSnapshot};
use crate::stores::StoreChoice;
use crate::{HistoryError, HistoryResult, HistoryTip, VolumeHistory};

/// Lists the members that are not below another member.
fn list_topmost(at: IntentContext<'_>, place: &StorePlace) -> HistoryResult<Vec<StoreMember>> {
    let mut members = StoreContents::read(at, place)?.0;
    members.retain(|member| !member.key.contains(&b'/'));
    Ok(members)
}

impl VolumeHistory {
    /// Returns the changes that make the chosen store equal to the store `then` of a snapshot. Local paths stay,
    /// and so do the directories above them.
    pub(crate) fn restore_store(
        &self,
        now: &HistoryTip,
        snapshot: &VolumeSnapshot,
        then: &StorePlace,
        choice: StoreChoice<'_>,
        mint: &mut dyn FnMut() -> FileId,
    ) -> HistoryResult<RestorePlan> {
        let StoreChoice {
            place,
            local_paths,
            is_readable,
            ..
        } = choice;
        let mut barred = BTreeSet::new();
        for key in local_paths.iter().filter_map(|path| place.key_of(path)) {
            let old = then
                .path_of(key)
                .map(|path| snapshot.find(&path))
                .transpose()?;
            barred.extend(old.flatten().map(|entry| (entry.id, entry.name)));
        }
        let source = RestoreSource {
            snapshot,
            spec: "",
            follows_file: false,
            former_path: None,
            pointers: &HashMap::new(),
            is_readable: &|entry| {
                is_readable((entry.kind, entry.blob))
                    && !barred.contains(&(entry.id, entry.name.clone()))
            },
        };
        let sight = self.present(now);
        // Readable content is in the repository, so none needs staging.
        let mut planner = RestorePlanner::new(sight, &source, mint, None);
        planner.spares_links = true;
        planner.restore_members(then, place)?;
        let mut plan = planner.finish()?;

        let mut staying = BTreeSet::new();
        for path in local_paths
            .iter()
            .filter(|path| path.starts_with(&place.directory()))
        {
            let names = path.names();
            for depth in 0..names.len() {
                let above = VolumePath::from_names(&names[..depth]);
                staying.extend(directory_ids(sight, above.as_bytes())?);
            }
        }
        let is_removal = |change: &RecordChange| matches!(change, RecordChange::Drop { id, .. } if staying.contains(id));
        plan.changes.retain(|change| !is_removal(change));
        Ok(plan)
    }
}

impl RestorePlanner<'_, '_> {
    /// If a file is a store now or in the snapshot, lists the present and the former name of each log that it can have.
    pub(super) fn list_store_logs(
        &self,
        path: &VolumePath,
        old_path: &VolumePath,
    ) -> HistoryResult<Vec<(EntryName, EntryName)>> {
        let mut store = StoreFinder::new(self.sight).store_of(path)?;
        if store.is_none()
            && let Some(state) = &self.snapshot.state()
        {
            let src = RecordStore::new(&**self.snapshot.stage(), self.sight.src.cache);
            store = StoreFinder::new(IntentContext { src, state }).store_of(old_path)?;
        }
        let Some(store) = store.filter(|store| [path, old_path].contains(&&store.path)) else {
            return Ok(Vec::new());
        };

        let is_log = |ending: &&str| {
            !ending.is_empty() && store.format.part_of(ending.as_bytes()) == Some(MemberPart::Data)
        };
        let name = |path: &VolumePath, ending: &str| {
            EntryName::new([path.names().pop()?.as_bytes(), ending.as_bytes()].concat()).ok()
        };
        let endings = store.format.endings().filter(is_log);
        Ok(endings
            .filter_map(|ending| name(path, ending).zip(name(old_path, ending)))
            .collect())
    }

    fn restore_members(&mut self, then: &StorePlace, place: &StorePlace) -> HistoryResult<()> {
        let IntentContext { src, state } = self.sight;
        let no_state = || HistoryError::NoPath(then.path.clone());
        let old_state = &self.snapshot.state().ok_or_else(no_state)?;
        let mut wanted = list_topmost(
            IntentContext {
                src,
                state: old_state,
            },
            then,
        )?;
        wanted.retain(|member| member.entry.role == EntryRole::Main);
        let mut unwanted = list_topmost(self.sight, place)?;
        unwanted.retain(|member| {
            let position = wanted.binary_search_by(|old| old.key.cmp(&member.key));
            member.entry.role != EntryRole::Main || position.is_err()
        });

        let directory = place.directory();
        if wanted.is_empty() {
            // The side has removed the directory. It stays only for the files beside the store.
            let is_removed = self.snapshot.find(&then.directory())?.is_none();
            let own = self.sight.lookup_path(&directory.names())?;
            if let Some(own) = own.filter(|_| is_removed && place.format.is_directory())
                && self.sight.list(&own.dirs)?.len() == unwanted.len()
            {
                self.extra.push(own);
                return Ok(());
            }
        } else {
            let dirs = self.ensure_parents(&place.path, &directory.names())?;
            for member in wanted {
                let Some(name) = place
                    .path_of(&member.key)
                    .and_then(|path| path.names().pop())
                else {
                    return Err(HistoryError::NotNow(place.path.clone()));
                };
                let current = visible::lookup(src, state, &dirs, &name)?;
                let old = SnapshotEntry::from(member.entry);
                if let Some((old, now)) = self.restore_entry(&dirs, &name, &old, current)? {
                    self.compare(&old, &now)?;
                }
            }
        }
        self.extra
            .extend(unwanted.into_iter().map(|member| member.entry));
        Ok(())
    }
}
