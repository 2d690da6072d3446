//! Finds the [stores](cellfs_programs::stores) that an adoption would mix. Threads: any that may block.
//!
//! An adoption only adds files. The result is the original's state if the folder's store has nothing but files that the
//! original has too, as after an adoption that was interrupted. Any other result would be a mixture.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;

use cellfs_base::path::VolumePath;
use cellfs_control::failure::CommandResult;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::visible::EntryRole;
use cellfs_past::snapshot::VolumeSnapshot;
use cellfs_programs::stores::contents::StoreContents;
use cellfs_programs::stores::finder::{StoreFinder, StorePlace};
use cellfs_programs::stores::note::StoreIdentity;
use cellfs_volume::error::VolumeError;
use cellfs_volume::fs::history_tip;

use super::AdoptionService;
use super::commands::RivalStoresCommand;
use super::originals::{
    EntryDigest, OriginalStat, list_names, open_callers_directory, open_parent,
};
use super::versions::{context_of, digest_of};

/// Describes the original at `path`, which lies below the directory `dir` at `top`.
fn read_original(dir: &OwnedFd, top: &VolumePath, path: &VolumePath) -> io::Result<EntryDigest> {
    let below = VolumePath::from_names(&path.names()[top.names().len()..]);
    let (parent, name) = open_parent(dir, &below)?;
    EntryDigest::read(
        &parent,
        &name,
        &OriginalStat::read(&parent, name.as_bytes())?,
    )
}

/// Returns whether the folder's store has data that the originals in `dir` lack.
fn has_other_data(
    context: IntentContext<'_>,
    snapshot: &VolumeSnapshot,
    store: &StorePlace,
    dir: &OwnedFd,
) -> CommandResult<bool> {
    let contents = StoreContents::read(context, store).map_err(VolumeError::from)?;
    for member in contents
        .data()
        .filter(|member| member.entry.kind.has_bytes())
    {
        let path = store.path_of(&member.key).unwrap_or_default();
        let original = read_original(dir, &store.directory(), &path).ok();
        if member.entry.role != EntryRole::Main
            || original != Some(digest_of(snapshot, member.entry.content())?)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

impl AdoptionService {
    pub(super) fn list_rival_stores(
        &self,
        command: &RivalStoresCommand,
    ) -> CommandResult<Vec<StoreIdentity>> {
        let volume = self.volume_of(&command.folder)?;
        let dir = open_callers_directory(command.pid, command.descriptor)?;
        let view = volume.settled_view(&command.dir);
        let context = context_of(&volume, &view);
        let mut finder = StoreFinder::new(context);
        let mut stores = BTreeMap::new();
        for name in list_names(&dir, &command.dir)? {
            let store = finder
                .store_of(&command.dir.join(&name))
                .map_err(VolumeError::from)?;
            let store = store.filter(|store| store.directory() == command.dir);
            stores.extend(store.map(|store| (store.path.clone(), store)));
        }

        let snapshot = self
            .volumes
            .history(&volume)
            .current_snapshot(&history_tip(&view));
        let mut rivals = Vec::new();
        for store in stores.into_values() {
            if has_other_data(context, &snapshot, &store, &dir)? {
                rivals.push(StoreIdentity::of(context, &store).map_err(VolumeError::from)?);
            }
        }
        Ok(rivals)
    }
}
