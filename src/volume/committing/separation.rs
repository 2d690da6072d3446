//! Commits the plans that correct a merge: finds the files to examine, and supplies the files' history and content.
//!
//! The plans run in order, and share one commit: [`SeparationPlan`], [`YieldPlan`], [`PairingPlan`] and the
//! [repairs](super::repairs).
//!
//! Invariant: after a merge, the correction is committed before the inode table moves, so this
//! node's mounts never show the uncorrected files. Threads: the volume's, without the lock.

use std::collections::BTreeSet;
use std::sync::Arc;

use cellfs_base::clock;
use cellfs_base::id::{FileId, Oid};
use cellfs_base::stamp::{Dot, Stamp};
use cellfs_commits::ancestry::RecordFinder;
use cellfs_commits::chain;
use cellfs_commits::chain::{CommitRequest, DurableCommit, PreparedCommit};
use cellfs_commits::view::{HeadInfo, View};
use cellfs_model::merge::intent::{IntentContext, TypedBlob};
use cellfs_model::merge::separate::{SeparationContext, SeparationPlan, writes_and_moves};
use cellfs_model::merge::similarity;
use cellfs_model::merge::similarity::WriteMethod;
use cellfs_model::merge::visible::UnifiedDirCache;
use cellfs_model::record::change::{PENDING_STAMP, RecordChange};
use cellfs_model::record::commit::{RecordCommit, has_seen};
use cellfs_model::record::model::{FileKind, FileLocation, FileVersion, Record};
use cellfs_model::record::{RecordResult, commit};
use cellfs_programs::trash::name_plan::TrashNamePlan;
use cellfs_programs::{
    PAIRING_MESSAGE, PairingPlan, REPAIR_MESSAGE, YieldChanges, YieldPlan, database_name, mark_idle,
};
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};

use super::commit::{CommitBatch, WriteBase};
use super::repairs::MeetingSides;
use crate::history::lease_scope::LeaseResolver;
use crate::history::paths::ParentAndName;
use crate::inodes::blobs::copy_range;
use crate::{Volume, VolumeResult};

/// Files are compared by their first bytes up to this length, and longer files by their chunks.
const COMPARED_BYTES_MAX: u32 = 4 << 20;
const SEPARATION_MESSAGE: &str = "keep a moved file and the file written at its old name\n";
const YIELD_MESSAGE: &str = "keep the side that did the work\n";

/// What a merge or a commit leaves to examine.
#[derive(Debug, Default)]
struct MergeFindings {
    /// The commits whose states meet.
    sides: Vec<Oid>,
    /// The files that may have an idle version, or a rival at their name.
    contested: BTreeSet<FileId>,
    databases: BTreeSet<ParentAndName>,
}

impl MergeFindings {
    /// Notes a record that a side has in the form `own`.
    fn note_record(&mut self, own: Option<&Record>, merged: Option<&Record>) {
        let Some(merged) = merged else {
            return;
        };
        let database = database_of(merged);
        let is_contested = match own {
            // One commit can bring two versions, if a program had the file open.
            Some(_) => merged.has_multiple_versions(),
            // A deletion leaves the record as it is if a save has created the file again.
            None => self.sides.len() > 1 && is_saved_by_creation(merged),
        };
        // A database must be judged before its logs follow a version that may yield.
        if is_contested || database.is_some() {
            self.contested.insert(merged.id);
        }
        self.databases.extend(database);
    }
}

impl Volume {
    /// Separates the documents that `view` joins and `base` did not. Returns the commit, if any.
    ///
    /// `heads` have met in `view`. They are its own heads, unless a cut or a purge has merged them in a commit.
    pub(super) fn separate_after_merge(
        &self,
        base: &View,
        heads: &[HeadInfo],
        view: &View,
        meeting: Option<MeetingSides>,
    ) -> VolumeResult<Option<DurableCommit>> {
        let seen = base.seen();
        let is_known = |stamp: Stamp| has_seen(&seen, stamp.dot());
        let meets_here =
            |(c, l): &(&FileVersion, &FileLocation)| match (is_known(c.stamp), is_known(l.stamp)) {
                (true, true) => false,
                // A node that catches up does not revise the files that other nodes joined long ago.
                (false, false) => !heads
                    .iter()
                    .any(|h| has_seen(&h.seen, c.stamp.dot()) && has_seen(&h.seen, l.stamp.dot())),
                _ => true,
            };
        let mut records = Vec::new();
        let is_merge = heads.len() > 1;
        let mut found = MergeFindings {
            sides: heads.iter().map(|head| head.id).collect(),
            ..MergeFindings::default()
        };
        let mut lacked = Vec::new();
        let mut arrived = Vec::new();
        // A sidecar that the base has had all along can meet a newer database too.
        for head in heads
            .iter()
            .filter(|head| is_merge && !base.heads.contains(head))
        {
            self.source(view).visit_changed(
                [head.state.ids, view.state.ids],
                |id, own, record: Option<&Record>| {
                    found.note_record(own, record);
                    lacked.push(id);
                    Ok(())
                },
            )?;
        }
        let mut trash = TrashNamePlan::new(self.gather_evidence(view).0);
        self.store
            .visit_changed_records(Some(base), view, |id, old, record| {
                let joined = record.filter(|r| writes_and_moves(r).any(|pair| meets_here(&pair)));
                records.extend(joined.cloned());
                found.note_record(old, record);
                arrived.extend(is_merge.then_some(id));
                trash.note(record);
            })?;
        // Each list has one of any two files that meet at a name, so the shorter list suffices.
        found
            .contested
            .extend(std::cmp::min_by_key(lacked, arrived, Vec::len));

        let mut plan = self.begin_separation(view);
        for record in &records {
            for (written, moved) in writes_and_moves(record).filter(meets_here) {
                if plan.add_joined(record, written, moved)? {
                    break;
                }
            }
        }
        let changes = [plan.into_changes(), trash.into_changes()?].concat();
        self.commit_separation(view, changes, found, meeting)
    }

    /// Separates the writes of `batch` to files that another node moved while the files were open.
    /// `meeting` is set if the folder showed an earlier state of some group of files.
    pub(super) fn separate_after_commit(
        &self,
        batch: &CommitBatch,
        view: &View,
        meeting: Option<MeetingSides>,
    ) -> VolumeResult<Option<DurableCommit>> {
        let mut plan = self.begin_separation(view);
        let mut found = MergeFindings::default();
        for head in view.heads.iter() {
            found
                .sides
                .extend(commit::decode(&*self.repo, &head.id)?.frontier);
        }
        for change in batch
            .changes
            .iter()
            .filter(|change| change.blob().is_some())
        {
            found.contested.extend(change.id());
        }
        for written in &batch.written {
            found.contested.insert(written.id);
            if let Some(place) = view.state.name_entry(self.source(view), written.id)? {
                let name = database_name(&place.name).unwrap_or(place.name);
                found.databases.insert((place.parent, name));
            }
            if let WriteBase::Shown(opened) = &written.base {
                plan.add_local_write(opened, batch.stamp.dot())?;
            }
        }
        self.commit_separation(view, plan.into_changes(), found, meeting)
    }

    fn begin_separation<'a>(&'a self, view: &'a View) -> SeparationPlan<'a, VolumeEvidence<'a>> {
        let (at, evidence) = self.gather_evidence(view);
        SeparationPlan::new(at, evidence)
    }

    pub(super) fn gather_evidence<'a>(
        &'a self,
        view: &'a View,
    ) -> (IntentContext<'a>, VolumeEvidence<'a>) {
        let mut records = RecordFinder::default();
        records.add_heads(&view.heads);
        let volume = self;
        let src = self.source(view);
        let state = &view.state;
        (
            IntentContext { src, state },
            VolumeEvidence { volume, records },
        )
    }

    /// Plans the removal of the versions that did no work. Ordered directories have no concurrent versions.
    fn yield_idle_versions(
        &self,
        view: &View,
        found: &MergeFindings,
        earlier_changes: &[RecordChange],
    ) -> VolumeResult<YieldChanges> {
        if found.contested.is_empty() {
            return Ok(YieldChanges::default());
        }
        let (at, evidence) = self.gather_evidence(view);
        let sides = found.sides.iter().map(|id| commit::decode(at.src.objs, id));
        let sides = sides.collect::<RecordResult<_>>()?;
        let mut plan = YieldPlan::new(at, evidence, sides, earlier_changes);
        let mut leases = LeaseResolver::new(at, &self.ordered.directories())?;
        for id in &found.contested {
            if let Some(record) = at.record(*id)?
                && leases.leases_of(&record)?.iter().all(Option::is_none)
            {
                plan.add_time(&record)?;
                plan.add(&record)?;
            }
        }
        Ok(plan.into_changes()?)
    }

    /// Plans the moves of the sidecars that stand beside another version of one of `databases`.
    fn pair_databases(
        &self,
        view: &View,
        databases: BTreeSet<ParentAndName>,
    ) -> VolumeResult<YieldChanges> {
        if databases.is_empty() {
            return Ok(YieldChanges::default());
        }
        let (at, evidence) = self.gather_evidence(view);
        let mut plan = PairingPlan::new(at, evidence);
        let mut unified = UnifiedDirCache::default();
        let mut seen = BTreeSet::new();
        let mut leases = LeaseResolver::new(at, &self.ordered.directories())?;
        for (dir, name) in databases {
            let dirs = unified.ids(at.src, at.state, dir)?;
            if leases.lease_of_directory(dir)?.is_none()
                && seen.insert((dirs.clone(), name.clone()))
            {
                plan.add(&dirs, &name)?;
            }
        }
        Ok(plan.into_changes())
    }

    /// Returns the view as later plans must see it. The parts that `changes` write have [`PENDING_STAMP`] there.
    fn preview_changes(&self, view: &View, changes: &[RecordChange]) -> VolumeResult<View> {
        let stage = view.new_stage();
        let mut next = PreparedCommit::checkpoint(view, PENDING_STAMP, 0);
        if !changes.is_empty() {
            next.apply_to_state(&self.store.commit_context(), view, &stage, changes)?;
        }
        Ok(View {
            state: next.state,
            stage: Arc::new(stage),
            ..view.clone()
        })
    }

    fn commit_separation(
        &self,
        view: &View,
        mut changes: Vec<RecordChange>,
        found: MergeFindings,
        meeting: Option<MeetingSides>,
    ) -> VolumeResult<Option<DurableCommit>> {
        let yielded = self.yield_idle_versions(view, &found, &changes)?;
        let planned = self.preview_changes(view, &yielded.changes)?;
        let mut message = SEPARATION_MESSAGE;
        if changes.is_empty() {
            let is_pairing = yielded.changes.is_empty();
            message = if is_pairing {
                PAIRING_MESSAGE
            } else {
                YIELD_MESSAGE
            };
        }

        let paired = self.pair_databases(&planned, found.databases)?;
        changes.extend(yielded.changes.into_iter().chain(paired.changes));
        let idle_files = [yielded.idle_files, paired.idle_files].concat();

        let stage = &*planned.stage;
        if let Some(meeting) = &meeting {
            let repairs = self.plan_repairs(meeting, view, &changes, stage)?;
            if !repairs.is_empty() {
                message = REPAIR_MESSAGE;
            }
            changes.extend(repairs);
        }

        // The members that wrote the two files run the separation too.
        if changes.is_empty() || self.write_stops.require_commits().is_err() {
            return Ok(None);
        }

        let mut table = self.lock();
        let (stamp, births) = table.counters.take_stamp(&view.heads, clock::now_ms());
        let request = CommitRequest {
            stamp,
            births,
            changes: &changes,
            message,
        };
        let reach = chain::JournalCoverage::of(table.last_committed.as_ref());
        drop(table);
        let context = self.store.commit_context();
        let mut prepared = chain::prepare_commit(&context, view, stage, &request)?;
        prepared.keep_commit = mark_idle(stage, prepared.keep_commit, stamp, &idle_files)?;
        prepared.evidence.is_correction = true;
        chain::make_durable(&context, view, stage, prepared, reach).map(Some)
    }
}

fn is_saved_by_creation(record: &Record) -> bool {
    let is_placed = |version: &FileVersion| {
        let mut places = record.location.iter();
        places.any(|place| place.stamp == version.stamp)
    };
    let mut versions = record.content.iter();
    versions.any(|version| !version.replaces.is_empty() && is_placed(version))
}

/// Returns the directory and the name of the database that a sidecar stands beside.
fn database_of(record: &Record) -> Option<ParentAndName> {
    let place = record.visible_location()?;
    Some((place.parent, database_name(&place.name)?))
}

/// Reads history and content for one plan. All lookups share a single walk back from the heads.
pub(super) struct VolumeEvidence<'a> {
    volume: &'a Volume,
    records: RecordFinder<Dot>,
}

impl VolumeEvidence<'_> {
    fn compare(&self, old: TypedBlob, new: TypedBlob, method: WriteMethod) -> VolumeResult<bool> {
        let (old_kind, old_blob) = old;
        let (new_kind, new_blob) = new;
        if self.is_long(old_kind, old_blob)? && self.is_long(new_kind, new_blob)? {
            let chunks = |head: Oid| self.volume.large.list_chunks(&head);
            return Ok(similarity::is_chunked_edit(
                &chunks(old_blob)?,
                &chunks(new_blob)?,
            ));
        }
        let old = self.read_start(old_kind, old_blob)?;
        let new = self.read_start(new_kind, new_blob)?;
        Ok(similarity::is_edit(&old, &new, method))
    }

    fn is_long(&self, kind: FileKind, blob: Oid) -> VolumeResult<bool> {
        Ok(kind == FileKind::Large
            && self.volume.large.manifest_head(&blob)?.len > u64::from(COMPARED_BYTES_MAX))
    }

    fn read_start(&self, kind: FileKind, blob: Oid) -> VolumeResult<Vec<u8>> {
        if kind == FileKind::Large {
            return self.volume.large.read_large(&blob, 0, COMPARED_BYTES_MAX);
        }
        let bytes = self.volume.repo.get(&blob, ObjectKind::Blob)?;
        Ok(copy_range(&bytes, 0, COMPARED_BYTES_MAX))
    }
}

impl SeparationContext for VolumeEvidence<'_> {
    fn find_commit(&mut self, dot: Dot) -> RecordResult<Option<RecordCommit>> {
        let dot_of = |commit: &RecordCommit| Some(commit.head.stamp.dot());
        self.records.find(&*self.volume.repo, dot, dot, dot_of)
    }

    fn is_edit(&mut self, old: TypedBlob, new: TypedBlob, method: WriteMethod) -> Option<bool> {
        // The writer's node has the new content, and decides after learning of the move.
        let log = |error| tracing::debug!(%error, "cannot compare the versions of a moved file");
        self.compare(old, new, method).map_err(log).ok()
    }

    fn mint_id(&mut self) -> FileId {
        self.volume.lock().allocate_file_id()
    }
}
