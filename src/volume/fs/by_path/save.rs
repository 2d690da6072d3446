//! Plans the saves that [`cellfs_programs::saves`] recognizes, for clients without a mount.
//!
//! A saved file keeps its id, so it keeps its history, and merges with what other nodes do to it. Threads: the volume's.

use cellfs_base::clock;
use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::stamp::Dot;
use cellfs_commits::view::View;
use cellfs_model::merge::intent::{self, EntryTarget, IntentContext, TypedBlob};
use cellfs_model::merge::visible::{self, VisibleEntry};
use cellfs_model::record::change::{MOUNT_OWNER, MetadataUpdate, RecordChange};
use cellfs_model::record::commit::has_seen;
use cellfs_model::record::model::FileKind;
use cellfs_model::record::tenure::Tenure;
use cellfs_programs::saves::{SaveCandidate, SaveStart};

use crate::history::lease_scope::LeaseResolver;
use crate::inodes::vacated::{FormerFile, VacatedPath};
use crate::{Volume, VolumeResult};

/// Plans the saves of one commit.
pub(super) struct SavePlanner<'a> {
    pub(super) volume: &'a Volume,
    pub(super) view: &'a View,
    /// The name of the client's token.
    pub(super) author: &'a str,
    /// Whether the commit has a single change. Another change could alter the backup of a file that returns to its name.
    pub(super) is_alone: bool,
}

/// A file that gets new content.
pub(super) struct PlannedSave {
    /// The file before the save.
    pub(super) old: VisibleEntry,
    pub(super) changes: Vec<RecordChange>,
}

fn key_of(dirs: &[FileId], name: &EntryName) -> (FileId, EntryName) {
    (dirs.first().copied().unwrap_or(FileId::ROOT), name.clone())
}

impl SavePlanner<'_> {
    fn context(&self) -> IntentContext<'_> {
        IntentContext {
            src: self.volume.source(self.view),
            state: &self.view.state,
        }
    }

    /// Remembers that a file leaves its name, by a deletion or by a rename to `to`. The commit may still fail.
    pub(super) fn note_vacated(
        &self,
        entry: &VisibleEntry,
        to: Option<EntryTarget<'_>>,
    ) -> VolumeResult<()> {
        let key = key_of(&entry.parents, &entry.name);
        let start = SaveStart::of_document(&entry.name, to.map(|to| to.name));
        let Some(start) = start.filter(|_| intent::is_plain_file(entry)) else {
            self.volume.lock().vacated_paths.take(&key);
            return Ok(());
        };

        let record = self.context().record(entry.id())?;
        let vacated = VacatedPath {
            file: FormerFile::new(entry, start, record.as_ref(), &entry.versions),
            tenure: self.find_tenure(entry)?,
            author: self.author.to_owned(),
            moved: to.map(|to| (to.dirs.to_vec(), to.name.clone())),
            heads: self.view.heads.clone(),
        };
        self.volume.lock().vacated_paths.note(key, Some(vacated));
        Ok(())
    }

    /// Returns the tenure of a regular file.
    fn find_tenure(&self, entry: &VisibleEntry) -> VolumeResult<Option<Tenure>> {
        if entry.kind.posix_kind() != FileKind::File {
            return Ok(None);
        }
        let id = entry
            .link_records
            .first()
            .map_or_else(|| entry.id(), |link| link.id);
        Ok(self
            .context()
            .record(id)?
            .and_then(|record| record.tenure()))
    }

    /// Returns the change that keeps the links of `replaced`, if a plain rename of `upload` saves it. That is the case
    /// where the file cannot keep its id, as with hard links.
    pub(super) fn plan_tenure(
        &self,
        upload: &VisibleEntry,
        replaced: &VisibleEntry,
    ) -> VolumeResult<Option<RecordChange>> {
        let is_save = self
            .find_candidate(upload)?
            .is_some_and(|(candidate, _)| candidate.saves_over(&replaced.name));
        let tenure = self.find_tenure(replaced)?.filter(|_| is_save);
        Ok(tenure.map(|tenure| tenure.pass_to(upload.id())))
    }

    /// Describes a file whose rename may be a save, and returns the commit that has placed it.
    fn find_candidate<'e>(
        &self,
        upload: &'e VisibleEntry,
    ) -> VolumeResult<Option<(SaveCandidate<'e>, Dot)>> {
        let record = self.context().record(upload.id())?;
        let place = record.as_ref().and_then(|record| record.visible_location());
        let Some(place) = place.filter(|_| intent::is_plain_file(upload)) else {
            return Ok(None);
        };
        let age_ms = clock::now_ms().saturating_sub(place.stamp.hlc.wall_ms());
        let candidate = SaveCandidate::new(&upload.name, place.prev.is_none().then_some(age_ms));
        Ok(Some((candidate, place.stamp.dot())))
    }

    fn find_vacated(&self, at: EntryTarget<'_>) -> Option<VacatedPath> {
        let table = self.volume.lock();
        table.vacated_paths.find(&key_of(at.dirs, at.name)).cloned()
    }

    /// Returns the file that a write to a free name would save: one that has just become a backup.
    pub(super) fn find_backed_up(&self, at: EntryTarget<'_>) -> Option<VacatedPath> {
        self.find_vacated(at)
            .filter(|vacated| vacated.file.start.ends_with_creation(|| false))
    }

    /// Returns the changes of a save, or `None` if renaming `upload` is a plain move. `replaced` is the entry at `to`.
    pub(super) fn plan_rename(
        &self,
        upload: &VisibleEntry,
        to: EntryTarget<'_>,
        replaced: Option<&VisibleEntry>,
    ) -> VolumeResult<Option<Vec<RecordChange>>> {
        let Some(PlannedSave { old, mut changes }) = self.find_saved_file(upload, to, replaced)?
        else {
            return Ok(None);
        };
        let mut fields = MetadataUpdate::diff_xattrs(&old.xattrs, &upload.xattrs);
        fields.push(MetadataUpdate::SetMtime(upload.mtime));
        fields.push(MetadataUpdate::SetMode(upload.mode));
        let changed_id = |old, new: Option<u32>| (old != new).then(|| new.unwrap_or(MOUNT_OWNER));
        fields.extend(changed_id(old.uid, upload.uid).map(MetadataUpdate::SetUid));
        fields.extend(changed_id(old.gid, upload.gid).map(MetadataUpdate::SetGid));
        let id = old.id();
        changes.extend(
            fields
                .into_iter()
                .map(|field| RecordChange::Field { id, field }),
        );
        Ok(Some(
            [intent::delete(self.context(), upload)?, changes].concat(),
        ))
    }

    fn find_saved_file(
        &self,
        upload: &VisibleEntry,
        to: EntryTarget<'_>,
        replaced: Option<&VisibleEntry>,
    ) -> VolumeResult<Option<PlannedSave>> {
        let Some((candidate, placed)) = self.find_candidate(upload)? else {
            return Ok(None);
        };
        // The uncommitted writes of a busy file must follow it to its new name.
        if self.volume.lock().writer_of(upload.id()).is_some() {
            return Ok(None);
        }

        if let Some(old) = replaced {
            if !candidate.saves_over(to.name) || !self.can_save(old)? {
                return Ok(None);
            }
            let unused_id = self.volume.lock().allocate_file_id();
            return Ok(Some(PlannedSave {
                changes: intent::write_always(self.context(), old, upload.content(), unused_id)?,
                old: old.clone(),
            }));
        }

        let Some(vacated) = self.find_vacated(to) else {
            return Ok(None);
        };
        let existed = vacated
            .heads
            .iter()
            .any(|head| has_seen(&head.seen, placed));
        if vacated.file.is_saved_by(upload.id(), candidate, existed) {
            self.resume(vacated, upload.content())
        } else {
            Ok(None)
        }
    }

    fn can_save(&self, old: &VisibleEntry) -> VolumeResult<bool> {
        if !intent::is_plain_file(old) || self.volume.limits.current().is_protected {
            return Ok(false);
        }
        // In an ordered directory nothing is merged, and other nodes must see a new file.
        let mut leases = LeaseResolver::new(self.context(), &self.volume.ordered.directories())?;
        let dir = old.parents.first().copied().unwrap_or(FileId::ROOT);
        Ok(leases.lease_of_directory(dir)?.is_none())
    }

    /// Brings a file back to its name with new content, unless something else has happened to it meanwhile.
    pub(super) fn resume(
        &self,
        vacated: VacatedPath,
        content: TypedBlob,
    ) -> VolumeResult<Option<PlannedSave>> {
        let old = &vacated.file.shown;
        let id = old.id();
        let is_written = self.volume.lock().writer_of(id).is_some();
        if !self.is_alone || is_written || !self.can_save(old)? {
            return Ok(None);
        }

        let at = self.context();
        let key = key_of(&old.parents, &old.name);
        let mut changes = Vec::new();
        let mut replaced = old.versions.clone();
        if let Some((dirs, name)) = &vacated.moved {
            let is_unchanged = |backup: &VisibleEntry| {
                backup.id() == id && backup.blob == old.blob && intent::is_plain_file(backup)
            };
            let Some(backup) = visible::lookup(at.src, at.state, dirs, name)?.filter(is_unchanged)
            else {
                return Ok(None);
            };
            // The backup becomes a file of its own, which frees the id for the saved file.
            let copy = self.volume.lock().allocate_file_id();
            changes.extend(intent::create_from(backup.target(), copy, &backup));
            changes.extend(vacated.file.plan_return(key.0, &old.name, &backup.versions));
            replaced = backup.versions;
        } else {
            if at.record(id)?.is_some_and(|record| record.is_visible()) {
                return Ok(None);
            }
            changes.extend(vacated.file.plan_return(key.0, &old.name, &[]));
        }

        changes.push(intent::write_versions(id, &replaced, content));
        let tenure = vacated.tenure.filter(|_| vacated.author == self.author);
        changes.extend(tenure.map(|tenure| tenure.pass_to(id)));
        self.volume.lock().vacated_paths.take(&key);
        Ok(Some(PlannedSave {
            old: vacated.file.shown,
            changes,
        }))
    }
}
