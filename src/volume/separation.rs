//! Commits the plans of [`crate::model::merge::separate`]: finds the files to examine, and supplies their
//! history and content.
//!
//! Invariant: after a merge, the separation is committed before the inode table moves, so this
//! node's mounts never show the joined file. Threads: the volume's, without the lock.

use std::collections::{HashMap, HashSet, VecDeque};

use super::chain::{self, CommitRequest, DurableCommit};
use super::commit::{CommitBatch, WriteBase};
use super::view::View;
use super::{Volume, VolumeResult, large};
use crate::base::clock;
use crate::base::id::{FileId, Oid};
use crate::base::stamp::{Dot, Stamp};
use crate::model::merge::intent::{IntentContext, TypedBlob};
use crate::model::merge::separate::{SeparationContext, SeparationPlan, writes_and_moves};
use crate::model::merge::similarity;
use crate::model::merge::similarity::WriteMethod;
use crate::model::record::change::RecordChange;
use crate::model::record::commit as record_commit;
use crate::model::record::commit::{RecordCommit, has_seen};
use crate::model::record::model::{FileKind, FileLocation, FileVersion};
use crate::storage::chunk::{ChunkRef, manifest};
use crate::storage::git::objects::{MemoryStore, ObjectKind, ObjectStore};

/// Files are compared by their first bytes up to this length, and longer ones by their chunks.
const COMPARED_BYTES_MAX: u32 = 4 << 20;

impl Volume {
    /// Separates the documents that `view` joins and `base` did not. Returns the commit, if any.
    pub(super) fn separate_after_merge(
        &self,
        base: &View,
        view: &View,
    ) -> VolumeResult<Option<DurableCommit>> {
        let seen = base.seen();
        let is_known = |stamp: Stamp| has_seen(&seen, stamp.dot());
        let meets_here =
            |(c, l): &(&FileVersion, &FileLocation)| match (is_known(c.stamp), is_known(l.stamp)) {
                (true, true) => false,
                // A node that catches up does not revise what other nodes joined long ago.
                (false, false) => !(view.heads.iter())
                    .any(|h| has_seen(&h.seen, c.stamp.dot()) && has_seen(&h.seen, l.stamp.dot())),
                _ => true,
            };
        let mut records = Vec::new();
        self.store
            .visit_changed_records(Some(base), view, |_, _, record| {
                let joined = record.filter(|r| writes_and_moves(r).any(|pair| meets_here(&pair)));
                records.extend(joined.cloned());
            })?;
        let mut plan = self.begin_separation(view);
        for record in &records {
            for (written, moved) in writes_and_moves(record).filter(meets_here) {
                if plan.add_joined(record, written, moved)? {
                    break;
                }
            }
        }
        self.commit_separation(view, &plan.into_changes())
    }

    /// Separates what `batch` wrote into files that another node moved while they were open.
    pub(super) fn separate_after_commit(
        &self,
        batch: &CommitBatch,
        view: &View,
    ) -> VolumeResult<Option<DurableCommit>> {
        let mut plan = self.begin_separation(view);
        for written in &batch.written {
            if let WriteBase::Shown(opened) = &written.base {
                plan.add_local_write(opened, batch.stamp.dot())?;
            }
        }
        self.commit_separation(view, &plan.into_changes())
    }

    fn begin_separation<'a>(&'a self, view: &'a View) -> SeparationPlan<'a, VolumeEvidence<'a>> {
        let evidence = VolumeEvidence {
            volume: self,
            commits: HashMap::new(),
            unvisited: view.heads.iter().map(|head| head.id).collect(),
            queued: HashSet::new(),
        };
        SeparationPlan::new(
            IntentContext {
                src: self.source(view),
                state: &view.state,
            },
            evidence,
        )
    }

    fn commit_separation(
        &self,
        view: &View,
        changes: &[RecordChange],
    ) -> VolumeResult<Option<DurableCommit>> {
        // The members that wrote the two files separate them too.
        if changes.is_empty() || self.require_commits().is_err() {
            return Ok(None);
        }
        let mut table = self.lock();
        let (stamp, births) = table.counters.take_stamp(&view.heads, clock::now_ms());
        let request = CommitRequest {
            stamp,
            births,
            changes,
            message: "keep a moved file and the file written at its old name\n",
        };
        let reach = chain::JournalCoverage::of(table.last_committed.as_ref());
        drop(table);
        let stage = MemoryStore::over(view.stage.clone());
        let context = self.store.commit_context();
        let prepared = chain::prepare_commit(&context, view, &stage, &request)?;
        chain::make_durable(&context, view, &stage, prepared, reach).map(Some)
    }

    /// Returns the chunks of the large file with this manifest, in file order.
    pub(super) fn list_chunks(&self, head: &Oid) -> VolumeResult<Vec<ChunkRef>> {
        let mut get = |id: &Oid, kind| large::read_manifest_node(&*self.repo, id, kind);
        Ok(manifest::read(&self.manifest_head(head)?, &mut get)?.chunks)
    }
}

/// Reads history and content for one plan. All lookups share a single walk back from the heads.
struct VolumeEvidence<'a> {
    volume: &'a Volume,
    commits: HashMap<Dot, Oid>,
    unvisited: VecDeque<Oid>,
    queued: HashSet<Oid>,
}

impl VolumeEvidence<'_> {
    fn compare(&self, old: TypedBlob, new: TypedBlob, method: WriteMethod) -> VolumeResult<bool> {
        if self.is_long(old)? && self.is_long(new)? {
            let (old, new) = (
                self.volume.list_chunks(&old.1)?,
                self.volume.list_chunks(&new.1)?,
            );
            return Ok(similarity::is_chunked_edit(&old, &new));
        }
        Ok(similarity::is_edit(
            &self.read_start(old)?,
            &self.read_start(new)?,
            method,
        ))
    }

    fn is_long(&self, (kind, blob): TypedBlob) -> VolumeResult<bool> {
        Ok(kind == FileKind::Large
            && self.volume.manifest_head(&blob)?.len > u64::from(COMPARED_BYTES_MAX))
    }

    fn read_start(&self, (kind, blob): TypedBlob) -> VolumeResult<Vec<u8>> {
        if kind == FileKind::Large {
            return self.volume.read_large(&blob, 0, COMPARED_BYTES_MAX);
        }
        let bytes = self.volume.repo.get(&blob, ObjectKind::Blob)?;
        Ok(bytes
            .get(..COMPARED_BYTES_MAX as usize)
            .unwrap_or(&bytes)
            .to_vec())
    }
}

impl SeparationContext for VolumeEvidence<'_> {
    fn find_commit(
        &mut self,
        dot: Dot,
    ) -> crate::model::record::RecordResult<Option<RecordCommit>> {
        let objects = &*self.volume.repo;
        if let Some(id) = self.commits.get(&dot) {
            return record_commit::decode(objects, id).map(Some);
        }
        while let Some(id) = self.unvisited.pop_front() {
            let commit = record_commit::decode(objects, &id)?;
            let parents = commit.frontier.iter().copied();
            self.unvisited
                .extend(parents.filter(|parent| self.queued.insert(*parent)));
            self.commits.insert(commit.head.stamp.dot(), id);
            if commit.head.stamp.dot() == dot {
                return Ok(Some(commit));
            }
        }
        Ok(None)
    }

    fn is_edit(&mut self, old: TypedBlob, new: TypedBlob, method: WriteMethod) -> Option<bool> {
        // The writer's node has the new content, and decides when it learns of the move.
        self.compare(old, new, method)
            .inspect_err(
                |error| tracing::debug!(%error, "cannot compare the versions of a moved file"),
            )
            .ok()
    }

    fn mint_id(&mut self) -> FileId {
        self.volume.lock().allocate_file_id()
    }
}
