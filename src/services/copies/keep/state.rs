//! The large files wanted on the local node by its own rules, per volume, as of the last scan.
//!
//! Files with a number of copies are only described here. The placement fetches and drops them,
//! unless a rule of this node keeps them.
//!
//! Invariants: a wanted file is never marked as cached, and missing content is fetched. An unwanted
//! file is dropped only if the promise machine allows the drop, or if the local copy was never
//! complete. Threads: the current scan, and command handlers.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use super::KeepService;
use super::contents::{ItemKind, StoredItem, StoredItems};
use super::rules::{KeepRuleReason, PinRules};
use crate::base::config::KeepPolicy;
use crate::base::copy_number::CopyNumber;
use crate::base::id::{FileId, Oid, VolumeName};
use crate::base::sync::lock;
use crate::services::copies::rules::claims::KeepStance;
use crate::services::copies::rules::slot_of;
use crate::services::roles::tags;
use crate::volume::large::LargeFileChanges;
use crate::volume::paths::ViewPathResolver;
use crate::volume::versions::DeletedFile;
use crate::volume::{Volume, VolumeResult};

/// What the decisions depend on, beside the view, the pin rules and the tags.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct KeepBasis {
    /// The node's policy in this volume.
    pub(crate) keep: KeepPolicy,
    /// The cell's number of copies.
    pub(crate) number: CopyNumber,
    pub(crate) is_draining: bool,
}

impl KeepBasis {
    /// Returns what the node's own rules say about content that no pin or tag can name.
    pub(crate) fn stance_without_path(self) -> KeepStance {
        match self.keep == KeepPolicy::All && !self.is_draining {
            true => KeepStance::Keeps,
            false => KeepStance::Neutral,
        }
    }
}

/// What a file's attributes and this node's own rules say about the file's copies.
#[derive(Clone, Debug, Default)]
pub(crate) struct FileRule {
    pub(crate) stance: KeepStance,
    /// The number that the file's path or extended attribute sets.
    pub(crate) number: Option<CopyNumber>,
    pub(crate) tags: Arc<[String]>,
}

impl FileRule {
    /// Returns the rule for content that has no path.
    pub(crate) fn without_path(basis: KeepBasis) -> Self {
        Self {
            stance: basis.stance_without_path(),
            ..Self::default()
        }
    }

    fn new(
        basis: KeepBasis,
        (is_wanted, reason): &(bool, KeepRuleReason),
        number: Option<CopyNumber>,
        tags: Option<String>,
    ) -> Self {
        Self {
            stance: match (is_wanted, reason) {
                (false, KeepRuleReason::Rule(_)) => KeepStance::Declines,
                (false, _) | (_, KeepRuleReason::Keep(KeepPolicy::Share)) => KeepStance::Neutral,
                (true, _) if basis.is_draining => KeepStance::Neutral,
                (true, _) => KeepStance::Keeps,
            },
            number,
            tags: tags::parse(&tags.unwrap_or_default()).into(),
        }
    }
}

/// A large file of the view.
#[derive(Debug, Default)]
struct TrackedFile {
    heads: Vec<Oid>,
    is_wanted: bool,
    rule: FileRule,
    written_ms: u64,
    /// The latest earlier version that this node has retained.
    previous: Option<Oid>,
}

/// The retention rules and decisions for a volume.
#[derive(Debug, Default)]
pub(crate) struct KeepState {
    pub(crate) rules: PinRules,
    pub(crate) basis: KeepBasis,
    files: BTreeMap<FileId, TrackedFile>,
    /// The rules, the tags or the basis have changed.
    is_stale: bool,
    /// Whether any file may have a number of copies. Until then, `items` is empty.
    is_placed: bool,
    pub(crate) items: Arc<StoredItems>,
    /// The files that the placement is downloading. Scans leave them alone.
    pub(crate) arriving: HashSet<Oid>,
    /// Files that could not be dropped, with the next retry time and the number of attempts.
    pub(crate) drop_retries: HashMap<Oid, (Instant, u32)>,
}

impl KeepState {
    /// Returns the versions of the wanted files in the view.
    pub(crate) fn wanted(&self) -> HashSet<Oid> {
        let all = self.files.values().filter(|file| file.is_wanted);
        all.flat_map(|file| file.heads.iter().copied()).collect()
    }

    /// Returns whether the next attempt to drop a file is not due yet.
    pub(crate) fn is_backing_off(&self, head: &Oid) -> bool {
        let until = self.drop_retries.get(head);
        until.is_some_and(|(until, _)| *until > Instant::now())
    }

    /// Returns the versions of every tracked file in the view.
    pub(crate) fn visible(&self) -> HashSet<Oid> {
        let all = self.files.values();
        all.flat_map(|file| file.heads.iter().copied()).collect()
    }

    /// Returns whether versions that have left the view stay until they expire.
    pub(crate) fn keeps_old_versions(&self) -> bool {
        matches!(self.basis.keep, KeepPolicy::All | KeepPolicy::Share)
    }

    /// Returns whether every large file of the volume is wanted, regardless of path.
    pub(crate) fn wants_all(&self) -> bool {
        self.keeps_old_versions() && self.rules.is_empty() && !self.is_placed
    }

    /// Describes the versions in the view, assuming that the cell's number is `number`.
    pub(crate) fn items_under(&self, volume: &Volume, number: CopyNumber) -> StoredItems {
        let mut items = StoredItems::new();
        for (id, file) in &self.files {
            let copies = file.rule.number.unwrap_or(number).count();
            for head in &file.heads {
                // Of several files with equal content, the first gives the slot.
                if let Some(item) = items.get_mut(head) {
                    item.copies = item.copies.zip(copies).map(|(one, other)| one.max(other));
                    item.stance = item.stance.max(file.rule.stance);
                    continue;
                }
                let known = self.items.get(head).map(|it| (it.sha256, it.len));
                let read = || {
                    volume
                        .manifest_head(head)
                        .ok()
                        .map(|it| (it.sha256.0, it.len))
                };
                let Some((sha256, len)) = known.or_else(read) else {
                    continue;
                };
                let item = StoredItem {
                    sha256,
                    len,
                    slot: slot_of(id.branch, id.n),
                    copies,
                    tags: file.rule.tags.clone(),
                    stance: file.rule.stance,
                    written_ms: file.written_ms,
                    head: Some(*head),
                    previous: file.previous,
                    kind: ItemKind::File,
                };
                items.insert(*head, item);
            }
        }
        items
    }

    /// Applies the rules to one file.
    fn evaluate_file(
        &mut self,
        id: FileId,
        own_tags: &BTreeSet<String>,
        places: &mut ViewPathResolver<'_>,
    ) -> VolumeResult<()> {
        let Some(file) = self.files.get_mut(&id) else {
            return Ok(());
        };
        let Some(path) = places.path(id)? else {
            (file.is_wanted, file.rule.stance) = (false, KeepStance::Neutral);
            return Ok(());
        };
        let verdict = (self.rules).evaluate(self.basis.keep, own_tags, &path, places)?;
        file.is_wanted = verdict.0;
        if !self.is_placed {
            return Ok(());
        }
        let (number, written_ms) = places.copy_number(id, &path)?;
        let tags = places.attribute(&path, "keep")?;
        file.rule = FileRule::new(self.basis, &verdict, number, tags);
        file.written_ms = written_ms;
        if number.unwrap_or(self.basis.number) != CopyNumber::All {
            file.is_wanted = file.rule.stance == KeepStance::Keeps;
        }
        Ok(())
    }
}

/// The file versions to retain and to drop after a scan.
#[derive(Debug, Default)]
pub(crate) struct KeepPlan {
    /// Wanted versions, paired with the previous version.
    pub(crate) wanted: Vec<(Oid, Option<Oid>)>,
    /// Not wanted.
    pub(crate) unwanted: Vec<Oid>,
}

impl KeepService {
    /// Returns a volume's retention state. The first call reads from disk.
    pub(crate) fn keep_state(&self, v: &Volume) -> VolumeResult<Arc<Mutex<KeepState>>> {
        let mut all = lock(&self.state.volumes);
        if let Some(d) = all.get(v.name()) {
            return Ok(d.clone());
        }
        let state = KeepState {
            rules: PinRules::open(&v.dir().join("pins"))?,
            basis: self.keep_basis(v.name()),
            ..KeepState::default()
        };
        let state = Arc::new(Mutex::new(state));
        all.insert(v.name().clone(), state.clone());
        Ok(state)
    }

    /// Adopts the current settings. Returns whether the scan must visit every file, because files
    /// were not tracked before. `needs_items` starts the tracking without a number for the cell.
    pub(crate) fn update_keep_basis(&self, v: &Volume, needs_items: bool) -> VolumeResult<bool> {
        let (state, basis) = (self.keep_state(v)?, self.keep_basis(v.name()));
        let mut state = lock(&state);
        let is_placed = state.is_placed || needs_items || basis.number != CopyNumber::All;
        let is_changed = (state.basis, state.is_placed) != (basis, is_placed);
        (state.basis, state.is_placed) = (basis, is_placed);
        state.is_stale |= is_changed;
        Ok(is_changed && state.files.is_empty())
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
    pub(crate) fn rescan_all(&self) -> VolumeResult<()> {
        for v in self.volumes.all() {
            lock(&*self.keep_state(&v)?).is_stale = true;
            self.scan_now(&v)?;
        }
        Ok(())
    }

    /// Updates the retention state with the view's changes and returns the resulting plan.
    pub(crate) fn plan_keeping(&self, v: &Volume, m: &LargeFileChanges) -> VolumeResult<KeepPlan> {
        let state = self.keep_state(v)?;
        let mut state = lock(&state);
        let mut out = KeepPlan::default();
        // Without rules every file is wanted, so paths need no tracking.
        if state.wants_all() && state.files.is_empty() {
            out.wanted = m.added.iter().map(|m| (m.head, m.replaces)).collect();
            return Ok(out);
        }
        let over: HashMap<Oid, Option<Oid>> =
            m.added.iter().map(|m| (m.head, m.replaces)).collect();
        let mut changed: BTreeSet<Oid> = over.keys().copied().collect();
        let mut ids: BTreeSet<FileId> = BTreeSet::new();
        for (id, heads) in &m.files {
            // The file no longer holds on to deleted or replaced versions.
            let before = state.files.remove(id).unwrap_or_default();
            let is_base = |head: &&Oid| !heads.contains(head) && v.is_retained(head);
            let previous = before
                .heads
                .iter()
                .find(is_base)
                .copied()
                .or(before.previous);
            changed.extend(before.heads);
            if !heads.is_empty() {
                let heads = heads.clone();
                state.files.insert(
                    *id,
                    TrackedFile {
                        heads,
                        previous,
                        ..TrackedFile::default()
                    },
                );
                ids.insert(*id);
            }
        }
        // Changed rules, tags or directory paths can affect any file.
        if std::mem::take(&mut state.is_stale) || m.paths_changed {
            ids.extend(state.files.keys());
        }
        let (tags, view) = (self.roles.tags.own(), v.view());
        let mut places = ViewPathResolver::new(v, &view);
        for id in ids {
            state.evaluate_file(id, &tags, &mut places)?;
            changed.extend(state.files.get(&id).into_iter().flat_map(|it| &it.heads));
        }
        if changed.is_empty() {
            return Ok(out);
        }
        if state.is_placed {
            state.items = Arc::new(state.items_under(v, state.basis.number));
            if state.items.values().any(|item| item.copies.is_some()) {
                self.passes.activate();
            }
            self.passes.request_pass();
        }
        let (wanted, shown) = (state.wanted(), state.visible());
        for head in changed {
            if wanted.contains(&head) {
                out.wanted.push((head, over.get(&head).copied().flatten()));
            } else if !state.arriving.contains(&head)
                && (!state.keeps_old_versions() || shown.contains(&head))
            {
                out.unwanted.push(head);
            }
        }
        Ok(out)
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
            if let Some(file) = state.files.get(&id) {
                return Ok((file.rule.clone(), file.heads.first().copied()));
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
        let verdict = self.evaluate_keep_rules(v, &path, places)?;
        let tags = places.attribute(&path, "keep")?;
        Ok((FileRule::new(basis, &verdict, number, tags), None))
    }

    /// Returns whether this node's own rules keep the file at `path`, and the reason. The answer
    /// ignores the layout.
    pub(crate) fn evaluate_keep_rules(
        &self,
        v: &Volume,
        path: &[u8],
        places: &mut ViewPathResolver<'_>,
    ) -> VolumeResult<(bool, KeepRuleReason)> {
        let state = self.keep_state(v)?;
        let tags = self.roles.tags.own();
        let state = lock(&state);
        state.rules.evaluate(state.basis.keep, &tags, path, places)
    }

    pub(crate) fn keep_basis(&self, volume: &VolumeName) -> KeepBasis {
        let is_draining = self.roles.is_going();
        KeepBasis {
            keep: match self.options.keep {
                _ if is_draining => KeepPolicy::None,
                KeepPolicy::None => KeepPolicy::None,
                _ if !self.roles.hosts_volume(self.members.id(), volume) => KeepPolicy::Pinned,
                // A read-only member gets no share, and would otherwise keep nothing.
                KeepPolicy::Share if self.members.is_read_only => KeepPolicy::All,
                keep => keep,
            },
            number: self.roles.cell_copies(),
            is_draining,
        }
    }
}
