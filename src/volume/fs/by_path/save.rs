//! Recognizes an upload under a temporary name, whose rename saves the file at the final name.
//!
//! As after [an editor's save](crate::fs::save), the file keeps its id, so it merges with what other
//! nodes do to it. Threads: the volume's.

use cellfs_base::clock;
use cellfs_base::id::FileId;
use cellfs_model::merge::intent::{self, IntentContext};
use cellfs_model::merge::visible::VisibleEntry;
use cellfs_model::record::change::{MetadataUpdate, RecordChange};

use crate::fs::save::TEMP_FILE_AGE_MS_MAX;
use crate::history::lease_scope::LeaseResolver;
use crate::{Volume, VolumeResult};

/// Returns the changes of a save, or `None` if renaming `upload` over `old` is a plain move.
pub(super) fn plan_save(
    volume: &Volume,
    at: IntentContext<'_>,
    upload: &VisibleEntry,
    old: &VisibleEntry,
) -> VolumeResult<Option<Vec<RecordChange>>> {
    let are_files = intent::is_plain_file(upload) && intent::is_plain_file(old);
    if !are_files || volume.limits().current().is_protected || !is_recent(at, upload)? {
        return Ok(None);
    }
    // In an ordered directory nothing is merged, and other nodes must see a new file.
    let mut leases = LeaseResolver::new(at, &volume.ordered().directories())?;
    let dir = old.parents.first().copied().unwrap_or(FileId::ROOT);
    if leases.lease_of_directory(dir)?.is_some() {
        return Ok(None);
    }

    let mut changes = intent::delete(at, upload)?;
    let unused_id = volume.lock().allocate_file_id();
    changes.extend(intent::write_always(at, old, upload.content(), unused_id)?);
    let mut fields = MetadataUpdate::diff_xattrs(&old.xattrs, &upload.xattrs);
    fields.push(MetadataUpdate::SetMtime(upload.mtime));
    fields.extend((upload.mode != old.mode).then_some(MetadataUpdate::SetMode(upload.mode)));
    changes.extend(intent::set_fields(old, &fields));
    Ok(Some(changes))
}

/// Returns whether a file has got its first name a moment ago.
fn is_recent(at: IntentContext<'_>, file: &VisibleEntry) -> VolumeResult<bool> {
    let record = at.record(file.id())?;
    let place = record.as_ref().and_then(|record| record.visible_location());
    Ok(place.is_some_and(|place| {
        let age_ms = clock::now_ms().saturating_sub(place.stamp.hlc.wall_ms());
        place.prev.is_none() && age_ms <= TEMP_FILE_AGE_MS_MAX
    }))
}
