//! Commits a recovered SQLite log together with its database, as the node would have done without the crash.
//!
//! A log that is committed alone shows no work on its database, so the version of a concurrent reader
//! would keep the name. Threads: the one that recovers.

use std::collections::HashSet;

use cellfs_base::id::FileId;
use cellfs_base::stamp::Dot;
use cellfs_commits::ancestry::HeadAncestry;
use cellfs_commits::chain::CommitContext;
use cellfs_commits::view::View;
use cellfs_model::merge::intent;
use cellfs_model::merge::visible::{self, VisibleEntry};
use cellfs_model::record::draft::DotResolver;
use cellfs_model::record::state::RecordState;
use cellfs_model::record::{RecordStore, commit};
use cellfs_programs::{database_name, is_shared_memory};

use crate::VolumeResult;
use crate::committing::commit::{CommitBatch, WriteBase};
use crate::history::paths::{ParentAndName, new_place};

/// Adds a version with unchanged content for each database of which the batch writes only a log.
pub(super) fn repeat_databases(
    context: &CommitContext<'_>,
    view: &View,
    batch: &mut CommitBatch,
) -> VolumeResult<()> {
    let src = context.source(&*view.stage);
    let mut changed = HashSet::<FileId>::from_iter(batch.written.iter().map(|file| file.id));
    changed.extend(batch.changes.iter().filter_map(|change| change.id()));
    changed.extend(&batch.held);

    let mut databases = Vec::new();
    for (id, (dir, name)) in batch.changes.iter().filter_map(new_place) {
        let is_filled = || {
            batch
                .written
                .iter()
                .any(|file| file.id == id && !file.data.is_empty())
        };
        if database_name(name).is_some() && is_filled() {
            databases.extend(find_database(src, &view.state, (dir, name.clone()))?);
        }
    }
    for log in batch.written.iter().filter(|file| !file.data.is_empty()) {
        if let WriteBase::Dots(base) = &log.base
            && let Some(dot) = base.first()
            && let Some(place) = view.state.name_entry(src, log.id)?
            && database_name(&place.name).is_some()
            && let Some(state) = find_state_of(context, view, *dot)?
        {
            // The view can have a later version of the database, which the program has never seen.
            databases.extend(find_database(src, &state, (place.parent, place.name))?);
        }
    }

    for database in databases {
        let id = database.id();
        if changed.insert(id) && view.state.record(src, id)?.is_some() {
            let repeated = intent::write_versions(id, &database.versions, database.content());
            batch.changes.push(repeated);
        }
    }
    Ok(())
}

fn find_state_of(
    context: &CommitContext<'_>,
    view: &View,
    dot: Dot,
) -> VolumeResult<Option<RecordState>> {
    let ancestry = HeadAncestry::new(context.objects.clone(), &view.heads);
    let Some(id) = ancestry.record_commit(dot)? else {
        return Ok(None);
    };
    Ok(Some(commit::decode(&*view.stage, &id)?.state))
}

/// Returns the database that a log at `place` would belong to.
fn find_database(
    src: RecordStore<'_>,
    state: &RecordState,
    place: ParentAndName,
) -> VolumeResult<Option<VisibleEntry>> {
    let (dir, log) = place;
    let Some(name) = database_name(&log).filter(|_| !is_shared_memory(&log)) else {
        return Ok(None);
    };
    let dirs = visible::unified_dir_ids(src, state, dir)?;
    let database = visible::lookup(src, state, &dirs, &name)?;
    Ok(database.filter(|database| intent::is_plain_file(database) && !database.merged))
}
