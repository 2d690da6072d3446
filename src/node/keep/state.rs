//! The large files wanted on the local node, per volume, as of the last scan.
//!
//! Invariants: a wanted file is never marked as cached, and missing content is fetched. An unwanted
//! file is dropped only if [`crate::copies`] allows the drop, or if the local copy was never
//! complete. Threads: the current scan, and command handlers.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use super::rules::{PinRules, RetentionReason};
use crate::base::id::{FileId, Oid, VolumeName};
use crate::base::sync::lock;
use crate::config::KeepPolicy;
use crate::node::NodeInner;
use crate::volume::large::LargeFileChanges;
use crate::volume::paths::ViewPathResolver;
use crate::volume::{Volume, VolumeResult};

/// The retention rules and decisions for a volume.
#[derive(Debug, Default)]
pub(in crate::node) struct RetentionState {
    pub(in crate::node) rules: PinRules,
    /// For every large file in the view: the versions, and whether the file is wanted.
    files: BTreeMap<FileId, (Vec<Oid>, bool)>,
    /// The rules or tags have changed.
    is_stale: bool,
    /// Files that could not be dropped, with the next retry time and the number of attempts.
    pub(super) drop_retries: HashMap<Oid, (Instant, u32)>,
}

impl RetentionState {
    /// Returns the versions of the wanted files in the view.
    pub(in crate::node) fn wanted(&self) -> HashSet<Oid> {
        let all = self.files.values().filter(|(_, wanted)| *wanted);
        all.flat_map(|(heads, _)| heads.iter().copied()).collect()
    }

    /// Returns whether the next attempt to drop a file is not due yet.
    pub(super) fn is_backing_off(&self, head: &Oid) -> bool {
        let until = self.drop_retries.get(head);
        until.is_some_and(|(until, _)| *until > Instant::now())
    }

    /// Returns the versions of every tracked file in the view.
    pub(in crate::node) fn visible(&self) -> HashSet<Oid> {
        let all = self.files.values();
        all.flat_map(|(heads, _)| heads.iter().copied()).collect()
    }
}

/// The retention state per volume.
#[derive(Debug, Default)]
pub(in crate::node) struct RetentionStates(Mutex<BTreeMap<VolumeName, Arc<Mutex<RetentionState>>>>);

/// The file versions to retain and to drop after a scan.
#[derive(Debug, Default)]
pub(super) struct RetentionPlan {
    /// Wanted versions, paired with the previous version.
    pub(super) wanted: Vec<(Oid, Option<Oid>)>,
    /// Not wanted.
    pub(super) unwanted: Vec<Oid>,
}

impl NodeInner {
    /// Returns a volume's retention state. The first call reads from disk.
    pub(in crate::node) fn retention_state(
        &self,
        v: &Volume,
    ) -> VolumeResult<Arc<Mutex<RetentionState>>> {
        let mut all = lock(&self.retention.0);
        if let Some(d) = all.get(v.name()) {
            return Ok(d.clone());
        }
        let rules = PinRules::open(&v.dir().join("pins"))?;
        let state = RetentionState {
            rules,
            ..RetentionState::default()
        };
        let state = Arc::new(Mutex::new(state));
        all.insert(v.name().clone(), state.clone());
        Ok(state)
    }

    /// Returns whether every large file of the volume is wanted, regardless of path.
    pub(in crate::node) fn wants_all(&self, state: &RetentionState) -> bool {
        self.options.keep == KeepPolicy::All && state.rules.is_empty()
    }

    /// Pins a path (`Some(true)`), excludes the path (`Some(false)`) or removes the rule (`None`).
    /// Blocking.
    pub(in crate::node) fn set_pin_rule(
        &self,
        v: &Arc<Volume>,
        path: &[u8],
        kept: Option<bool>,
    ) -> VolumeResult<()> {
        let state = self.retention_state(v)?;
        {
            let mut state = lock(&state);
            state.rules.set(path, kept)?;
            state.is_stale = true;
            if state.files.is_empty() {
                v.reset_large_file_changes();
            }
        }
        self.scan_now(v)
    }

    /// Re-evaluates every volume after the node's tags have changed. Blocking.
    pub(in crate::node) fn rescan_all(&self) -> VolumeResult<()> {
        for v in self.all_volumes() {
            lock(&*self.retention_state(&v)?).is_stale = true;
            self.scan_now(&v)?;
        }
        Ok(())
    }

    /// Updates the retention state with the view's changes and returns the resulting plan.
    pub(super) fn plan_retention(
        &self,
        v: &Volume,
        m: &LargeFileChanges,
    ) -> VolumeResult<RetentionPlan> {
        let state = self.retention_state(v)?;
        let mut state = lock(&state);
        let mut out = RetentionPlan::default();
        // Without rules every file is wanted, so paths need no tracking.
        if self.wants_all(&state) && state.files.is_empty() {
            out.wanted = m.added.iter().map(|m| (m.head, m.replaces)).collect();
            return Ok(out);
        }
        let over: HashMap<Oid, Option<Oid>> =
            m.added.iter().map(|m| (m.head, m.replaces)).collect();
        let mut changed: BTreeSet<Oid> = over.keys().copied().collect();
        let tags = self.tags.own();
        let view = v.view();
        let mut places = ViewPathResolver::new(v, &view);
        let mut ids: BTreeSet<FileId> = BTreeSet::new();
        for (id, heads) in &m.files {
            // The file no longer holds on to deleted or replaced versions.
            if let Some((before, _)) = state.files.remove(id) {
                changed.extend(before);
            }
            if !heads.is_empty() {
                state.files.insert(*id, (heads.clone(), false));
                ids.insert(*id);
            }
        }
        // Changed rules, tags or directory paths can affect any file.
        if std::mem::take(&mut state.is_stale) || m.paths_changed {
            ids.extend(state.files.keys());
        }
        let keep = self.options.keep;
        for id in ids {
            let wants = match places.path(id)? {
                Some(path) => state.rules.evaluate(keep, &tags, &path, &mut places)?.0,
                None => false,
            };
            if let Some((heads, wanted)) = state.files.get_mut(&id) {
                changed.extend(heads.iter().copied());
                *wanted = wants;
            }
        }
        let wanted = state.wanted();
        let shown = state.visible();
        for head in changed {
            if wanted.contains(&head) {
                let over = over.get(&head).copied().flatten();
                out.wanted.push((head, over));
            } else if keep != KeepPolicy::All || shown.contains(&head) {
                out.unwanted.push(head);
            }
        }
        Ok(out)
    }

    /// Returns whether the file at `path` is to be retained locally, and the reason.
    pub(in crate::node) fn evaluate_retention(
        &self,
        v: &Volume,
        path: &[u8],
        places: &mut ViewPathResolver<'_>,
    ) -> VolumeResult<(bool, RetentionReason)> {
        let state = self.retention_state(v)?;
        let tags = self.tags.own();
        let state = lock(&state);
        state.rules.evaluate(self.options.keep, &tags, path, places)
    }
}
