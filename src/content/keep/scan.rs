//! Scans the changes of a view, and starts or cancels the downloads that this node's own rules ask for.
//!
//! Invariant: a scan starts after every scan request, although requests are coalesced. Tasks: a single
//! job, running scans on blocking threads.

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use cellfs_base::id::{FileId, Oid};
use cellfs_base::jobs;
use cellfs_base::sync::lock;
use cellfs_base::tasks;
use cellfs_cell::blocking::Blocking;
use cellfs_volume::history::paths::ViewPathResolver;
use cellfs_volume::large::LargeFileChanges;
use cellfs_volume::removal::versions::DeletedFile;
use cellfs_volume::{Volume, VolumeResult};

use super::rules::KeepRuleReason;
use super::state::FileRule;
use super::{KeepService, outgrown};

/// Delay before retrying a failed scan.
const RETRY_DELAY: Duration = Duration::from_secs(2);

impl KeepService {
    /// The job that runs the requested scans.
    pub(crate) async fn run_scans(self: Arc<Self>) {
        // A run that panicked has taken a request without serving it.
        self.request_all_scans();
        loop {
            while let Some(name) = self.scans.next() {
                let Some(volume) = self.volumes.get(&name) else {
                    continue;
                };
                let scan = self.blocking(move |this| Ok(this.scan_now(&volume)?));
                let failure = format!("volume {name}: cannot scan the large files; retrying");
                if jobs::try_round(&failure, scan).await.is_none() {
                    let scans = self.scans.clone();
                    tasks::spawn(async move {
                        tokio::time::sleep(RETRY_DELAY).await;
                        scans.request(&name);
                    });
                }
                self.passes.sources.old_versions_due.notify_one();
            }
            self.scans.requested.notified().await;
        }
    }

    fn request_all_scans(&self) {
        for volume in self.volumes.all() {
            self.scans.request(volume.name());
        }
    }

    /// Has all files and objects looked at again, after the cell's settings have changed.
    pub(crate) fn note_new_settings(&self) {
        self.request_all_scans();
        self.objects.sync.changed.notify_one();
    }

    /// Pins a path (`Some(true)`), excludes the path (`Some(false)`) or removes the rule (`None`).
    /// Blocking.
    pub(crate) fn set_pin_rule(
        &self,
        v: &Arc<Volume>,
        path: &[u8],
        kept: Option<bool>,
    ) -> VolumeResult<()> {
        let state = self.keep_state(v)?;
        let mut state = lock(&state);
        state.rules.set(path, kept)?;
        state.is_stale = true;
        if !state.is_tracking() {
            v.large.reset_large_file_changes();
        }
        drop(state);
        self.passes.sources.request_review();
        let scanned = self.scan_now(v);
        self.passes.sources.old_versions_due.notify_one();
        scanned
    }

    /// Re-evaluates every volume after the node's tags have changed. Blocking.
    pub(crate) fn rescan_all(&self) -> VolumeResult<()> {
        for v in self.volumes.all() {
            lock(&*self.keep_state(&v)?).is_stale = true;
            self.scan_now(&v)?;
        }
        Ok(())
    }

    /// Adopts the current settings. Returns whether the next changes of the volume will list every file.
    fn update_keep_basis(&self, v: &Volume, needs_items: bool) -> VolumeResult<bool> {
        let state = self.keep_state(v)?;
        let basis = self.keep_basis(v.name());
        let voted = if basis.is_draining {
            Vec::new()
        } else {
            v.ordered.voted_paths()
        };
        let needs_all_files = lock(&state).adopt_basis(basis, voted, needs_items);
        if needs_all_files {
            v.large.reset_large_file_changes();
        }
        Ok(needs_all_files)
    }

    /// Scans a volume immediately. Blocking.
    pub fn scan_now(&self, v: &Arc<Volume>) -> VolumeResult<()> {
        self.scan_locked(v, &lock(&self.scans.scan_lock))
    }

    /// Like [`Self::scan_now`], and describes the files even if none has a number.
    pub(crate) fn scan_with_items(&self, v: &Arc<Volume>) -> VolumeResult<()> {
        let guard = self.scans.exclude_scans();
        let needs_items = true;
        self.update_keep_basis(v, needs_items)?;
        self.scan_locked(v, &guard)
    }

    /// Scans a volume under the scan lock, so a second caller finds the downloads already started.
    pub(super) fn scan_locked(
        &self,
        v: &Arc<Volume>,
        _guard: &MutexGuard<'_, ()>,
    ) -> VolumeResult<()> {
        let mut found = v.large.take_large_file_changes()?;
        if self.update_keep_basis(v, found.mentions_copies)? {
            found = v.large.take_large_file_changes()?;
        }
        // The changes are consumed, so after an error or a panic the next scan must visit every file.
        let done = catch_unwind(AssertUnwindSafe(|| self.apply_keep_plan(v, &found)));
        if !matches!(done, Ok(Ok(()))) {
            v.large.reset_large_file_changes();
        }
        done.unwrap_or_else(|panic| resume_unwind(panic))
    }

    fn apply_keep_plan(&self, v: &Arc<Volume>, m: &LargeFileChanges) -> VolumeResult<()> {
        let state = self.keep_state(v)?;
        let mut state = lock(&state);
        let w = state.plan(v, m, &self.roles.tags)?;
        if w.has_new_items {
            if w.has_numbers {
                self.passes.activate();
            }
            self.passes.request_pass();
        }
        drop(state);
        // git-lfs requests files by the SHA-256 in the pointer.
        let index = self.volumes.large_file_index(v);
        let heads = m.added.iter().map(|m| m.head);
        if let Err(e) = index.and_then(|index| index.insert_heads(heads)) {
            tracing::warn!(volume = %v.name(), error = %e, "cannot index large files for git-lfs");
        }

        let back: Vec<Oid> = w.wanted.iter().map(|(h, _)| *h).collect();
        v.large.unmark_cached(&back)?;
        let found: HashMap<Oid, bool> = m.added.iter().map(|m| (m.head, m.is_incomplete)).collect();
        let mut incomplete = Vec::new();
        let mut whole = Vec::new();
        for (head, over) in w.wanted {
            let lacks = match found.get(&head) {
                Some(lacks) => *lacks,
                None => !v.large.missing_chunks(&head, 1)?.is_empty(),
            };
            if lacks {
                incomplete.push((head, over));
            } else {
                whole.push(head);
            }
        }

        let outgrown: HashMap<Oid, Oid> = m
            .added
            .iter()
            .filter_map(|added| Some((added.head, added.outgrows?)))
            .collect();
        for (head, _) in &incomplete {
            if let Some(blob) = outgrown.get(head)
                && let Err(error) = outgrown::store_shared_chunks(v, head, blob)
            {
                tracing::debug!(%head, %error, "cannot use the file's small version");
            }
        }

        let found = m.added.iter().filter(|m| !m.is_incomplete);
        whole.extend(found.map(|m| m.head));
        v.large.mark_retained_unless_cached(&whole)?;
        if !incomplete.is_empty() {
            self.request_versions(v, incomplete)?;
        }
        if !w.unwanted.is_empty() {
            self.transfers.unkeep(v.name(), w.unwanted.clone());
            self.mark_incomplete_as_cached(v, &w.unwanted)?;
            self.state.eviction_needed.notify_one();
        }
        Ok(())
    }

    /// Returns the rule for a file that is or was large, and its current version if it is still large.
    /// A deleted file is judged by its last path.
    pub(crate) fn rule_of_file(
        &self,
        v: &Volume,
        id: FileId,
        deleted: Option<&DeletedFile>,
        places: &mut ViewPathResolver<'_>,
    ) -> VolumeResult<(FileRule, Option<Oid>)> {
        let basis = {
            let state = self.keep_state(v)?;
            let state = lock(&state);
            if let Some(tracked) = state.tracked_rule(id) {
                return Ok(tracked);
            }
            state.basis
        };
        let (number, path) = match (places.path(id)?, deleted) {
            (Some(path), _) => (places.copy_number(id, &path)?.0, path.to_vec()),
            (None, Some(DeletedFile { path, number, .. })) => {
                (places.copy_number_at(path, *number)?, path.clone())
            }
            (None, None) => return Ok((FileRule::without_path(basis), None)),
        };
        let reason = self.evaluate_keep_rules(v, &path, places)?;
        let tags = places.attribute(&path, "keep")?;
        Ok((FileRule::new(reason.stance(), number, tags), None))
    }

    /// Returns the rule of this node that decides about the file at `path`. The answer
    /// ignores the layout.
    pub fn evaluate_keep_rules(
        &self,
        v: &Volume,
        path: &[u8],
        places: &mut ViewPathResolver<'_>,
    ) -> VolumeResult<KeepRuleReason> {
        let state = self.keep_state(v)?;
        let tags = self.roles.tags.own();
        let state = lock(&state);
        state.rules.evaluate(state.basis.keep, &tags, path, places)
    }
}
