//! The large files wanted on the local node by its own rules, per volume, as of the last scan.
//!
//! Files with a number of copies are only described here. The placement fetches and drops them,
//! unless a rule of this node keeps them.
//!
//! Invariants: a wanted file is never marked as cached, and missing content is fetched. An unwanted
//! file is dropped only if the promise machine allows the drop, or if the local copy was never
//! complete. Threads: the current scan, and command handlers.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Instant;

use cellfs_base::copy_number::CopyNumber;
use cellfs_base::id::{FileId, Oid};
use cellfs_base::path::VolumePath;
use cellfs_cell::roles::tags;
use cellfs_cell::roles::tags::NodeTags;
use cellfs_volume::history::paths::ViewPathResolver;
use cellfs_volume::large::LargeFileChanges;
use cellfs_volume::{Volume, VolumeResult};

use super::contents::{ItemKind, StoredItem, StoredItems};
use super::rules::PinRules;
use crate::rules::claims::KeepStance;
use crate::rules::slot_of;
use crate::rules::verdict::{ItemAssignment, KeepBasis};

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

    pub(super) fn new(
        stance: KeepStance,
        number: Option<CopyNumber>,
        tags: Option<String>,
    ) -> Self {
        let tags = tags::parse(&tags.unwrap_or_default()).into();
        Self {
            stance,
            number,
            tags,
        }
    }
}

/// A large file of the view.
#[derive(Debug, Default)]
struct TrackedFile {
    heads: Vec<Oid>,
    /// Whether `rule` stems from a path that the file still has.
    has_path: bool,
    is_wanted: bool,
    rule: FileRule,
    written_ms: u64,
    /// The latest earlier version that this node has retained.
    previous: Option<Oid>,
}

/// The file versions to retain and to drop after a scan.
#[derive(Debug, Default)]
pub(super) struct KeepPlan {
    /// Wanted versions, paired with the previous version.
    pub(super) wanted: Vec<(Oid, Option<Oid>)>,
    pub(super) unwanted: Vec<Oid>,
    /// Whether `KeepState::items` has changed.
    pub(super) has_new_items: bool,
    /// Whether a changed item has a number of copies.
    pub(super) has_numbers: bool,
}

/// The retention rules and decisions for a volume.
#[derive(Debug, Default)]
pub struct KeepState {
    pub(crate) rules: PinRules,
    pub(crate) basis: KeepBasis,
    files: BTreeMap<FileId, TrackedFile>,
    /// The versions of `files`, each with a file that has it.
    holders: BTreeSet<(Oid, Option<FileId>)>,
    /// The versions that `items` lacks because their manifest was unreadable.
    undescribed: Vec<Oid>,
    /// The rules, the tags or the basis have changed.
    pub(super) is_stale: bool,
    /// Whether any file may have a number of copies. Until then, `items` is empty.
    is_placed: bool,
    pub(crate) items: Arc<StoredItems>,
    /// The versions whose download a scan or a write level has started, and that may not have arrived yet.
    pub(super) requested: HashSet<Oid>,
    /// The files that the queue is downloading. Scans leave them alone.
    pub(crate) arriving: HashSet<Oid>,
    /// The retained files that lacked chunks at the last repair.
    pub(crate) damaged: HashSet<Oid>,
    /// Files that could not be dropped, with the next retry time and the number of attempts.
    pub(crate) drop_retries: HashMap<Oid, (Instant, u32)>,
}

impl KeepState {
    pub(super) fn new(rules: PinRules, basis: KeepBasis) -> Self {
        Self {
            rules,
            basis,
            is_stale: true,
            ..Self::default()
        }
    }

    /// Returns the versions of the wanted files in the view.
    pub fn wanted(&self) -> HashSet<Oid> {
        let all = self.files.values().filter(|file| file.is_wanted);
        all.flat_map(|file| file.heads.iter().copied()).collect()
    }

    /// Returns whether a wanted file of the view has a version.
    pub(crate) fn is_wanted(&self, head: Oid) -> bool {
        self.holders_of(head).any(|(_, file)| file.is_wanted)
    }

    /// Forgets that the downloads of some versions were started.
    pub(super) fn end_requests(&mut self, heads: &HashSet<Oid>) {
        self.requested.retain(|head| !heads.contains(head));
        self.requested.shrink_to(2 * self.requested.len());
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

    /// Returns whether every large file of the volume is wanted, regardless of path.
    pub fn wants_all(&self) -> bool {
        self.basis.wants_by_default() && self.rules.is_empty() && !self.is_placed
    }

    /// Describes the versions in the view, assuming that the cell's number is `number`.
    pub(crate) fn items_under(&self, volume: &Volume, number: CopyNumber) -> StoredItems {
        let describe = |head| Some((head, self.describe(volume, head, number)?));
        self.visible().into_iter().filter_map(describe).collect()
    }

    /// Lists the files that have a version.
    fn holders_of(&self, head: Oid) -> impl Iterator<Item = (FileId, &TrackedFile)> {
        let holders = self
            .holders
            .range((head, None)..)
            .take_while(move |(held, _)| *held == head);
        holders.filter_map(|&(_, file)| Some((file?, self.files.get(&file?)?)))
    }

    /// Describes one version. Of several files with equal content, the first gives the slot.
    fn describe(&self, volume: &Volume, head: Oid, number: CopyNumber) -> Option<StoredItem> {
        let copies_of = |file: &TrackedFile| file.rule.number.unwrap_or(number).count();
        let mut holders = self.holders_of(head);
        let (id, file) = holders.next()?;
        let known = self.items.get(&head).map(|item| (item.sha256, item.len));
        let read = || {
            volume
                .large
                .manifest_head(&head)
                .map(|manifest| (manifest.sha256.0, manifest.len))
        };
        let (sha256, len) = known.or_else(|| read().ok())?;
        let mut item = StoredItem {
            sha256,
            len,
            slot: slot_of(id.branch, id.n),
            copies: copies_of(file),
            tags: file.rule.tags.clone(),
            stance: file.rule.stance,
            written_ms: file.written_ms,
            head: Some(head),
            previous: file.previous,
            kind: ItemKind::File,
        };
        for (_, other) in holders {
            item.copies = item
                .copies
                .zip(copies_of(other))
                .map(|(one, other)| one.max(other));
            item.stance = item.stance.max(other.rule.stance);
        }
        Some(item)
    }

    /// Describes the changed versions anew. Returns whether one has a number of copies.
    fn update_items(&mut self, volume: &Volume, changed: &BTreeSet<Oid>) -> bool {
        let mut has_numbers = false;
        for head in changed
            .iter()
            .copied()
            .chain(std::mem::take(&mut self.undescribed))
        {
            match self.describe(volume, head, self.basis.number) {
                Some(item) => {
                    has_numbers |= item.copies.is_some();
                    Arc::make_mut(&mut self.items).insert(head, item);
                }
                None if self.holders_of(head).next().is_some() => self.undescribed.push(head),
                None => drop(Arc::make_mut(&mut self.items).remove(&head)),
            }
        }
        has_numbers
    }

    /// Returns whether a rule of this node keeps a version, or the version has no number of copies.
    /// The placement must then neither drop the version nor cancel its download.
    pub(crate) fn is_beyond_layout(&self, head: &Oid) -> bool {
        let item = self.items.get(head);
        item.is_some_and(|item| item.stance == KeepStance::Keeps || item.copies.is_none())
    }

    pub(super) fn is_tracking(&self) -> bool {
        !self.files.is_empty()
    }

    /// Returns the rule and the current version of a large file of the view.
    pub(super) fn tracked_rule(&self, id: FileId) -> Option<(FileRule, Option<Oid>)> {
        let file = self.files.get(&id).filter(|file| file.has_path)?;
        Some((file.rule.clone(), file.heads.first().copied()))
    }

    /// Adopts the current settings. Returns whether the scan must visit every file, because files
    /// were not tracked before. `needs_items` starts the tracking without a number for the cell.
    pub(super) fn adopt_basis(
        &mut self,
        basis: KeepBasis,
        voted: Vec<VolumePath>,
        needs_items: bool,
    ) -> bool {
        let is_placed = self.is_placed || needs_items || basis.number != CopyNumber::All;
        let is_changed =
            (self.basis, self.is_placed, &self.rules.voted) != (basis, is_placed, &voted);
        self.rules.voted = voted;
        self.basis = basis;
        self.is_placed = is_placed;
        self.is_stale |= is_changed;
        is_changed && !self.is_tracking()
    }

    /// Takes the view's changes, and returns the resulting plan.
    pub(super) fn plan(
        &mut self,
        v: &Volume,
        m: &LargeFileChanges,
        tags: &NodeTags,
    ) -> VolumeResult<KeepPlan> {
        let mut out = KeepPlan::default();
        // Without rules every file is wanted, so paths need no tracking.
        if self.wants_all() && self.files.is_empty() {
            out.wanted = m.added.iter().map(|m| (m.head, m.replaces)).collect();
            return Ok(out);
        }
        let over: HashMap<Oid, Option<Oid>> =
            m.added.iter().map(|m| (m.head, m.replaces)).collect();
        let mut changed: BTreeSet<Oid> = over.keys().copied().collect();
        let mut ids: BTreeSet<FileId> = BTreeSet::new();
        for (id, heads) in &m.files {
            // The file no longer holds on to deleted or replaced versions.
            let before = self.files.remove(id).unwrap_or_default();
            let is_base = |head: &&Oid| !heads.contains(head) && v.large.is_retained(head);
            let base = before.heads.iter().find(is_base).copied();
            for head in &before.heads {
                self.holders.remove(&(*head, Some(*id)));
            }
            self.holders
                .extend(heads.iter().map(|head| (*head, Some(*id))));
            changed.extend(before.heads);
            if !heads.is_empty() {
                let file = TrackedFile {
                    heads: heads.clone(),
                    previous: base.or(before.previous),
                    ..TrackedFile::default()
                };
                self.files.insert(*id, file);
                ids.insert(*id);
            }
        }
        ids.extend(&m.linked);
        // Changed rules, tags or directory paths can affect any file.
        let affects_all = self.is_stale || m.paths_changed;
        if affects_all {
            ids.extend(self.files.keys());
        }
        let tags = tags.own();
        let view = v.view();
        let mut places = ViewPathResolver::new(&v.store, &view);
        let files = m.files.iter().map(|(id, _)| id);
        let mut moved = files.chain(m.continued_directories.keys());
        if affects_all || moved.any(|id| self.rules.is_subject(id)) {
            let has_new_rules = self.rules.follow_renames(&mut places, m)?;
            if has_new_rules {
                ids.extend(self.files.keys());
            }
        }
        self.is_stale = false;
        for id in ids {
            self.evaluate_file(id, &tags, &mut places)?;
            changed.extend(self.files.get(&id).into_iter().flat_map(|file| &file.heads));
        }
        if changed.is_empty() {
            return Ok(out);
        }
        if self.is_placed {
            out.has_numbers = self.update_items(v, &changed);
            out.has_new_items = true;
        }

        for head in changed {
            if self.is_wanted(head) {
                out.wanted.push((head, over.get(&head).copied().flatten()));
            } else if !self.arriving.contains(&head)
                && (!self.basis.wants_by_default() || self.holders_of(head).next().is_some())
            {
                out.unwanted.push(head);
            }
        }
        Ok(out)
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
        let paths = places.all_paths(id)?;
        file.has_path = !paths.is_empty();
        let Some(path) = paths.first() else {
            file.is_wanted = false;
            file.rule.stance = KeepStance::Neutral;
            return Ok(());
        };
        let reason = self
            .rules
            .evaluate(self.basis.keep, own_tags, path, places)?;
        file.rule.stance = reason.stance();
        if self.is_placed {
            let (number, written_ms) = places.copy_number(id, path)?;
            file.rule = FileRule::new(reason.stance(), number, places.attribute(path, "keep")?);
            file.written_ms = written_ms;
        }

        let assignment = match file.rule.number.unwrap_or(self.basis.number) {
            CopyNumber::All => ItemAssignment::Everyone,
            // Only a pass knows the owners, and fetches what the layout adds.
            CopyNumber::Count(_) => ItemAssignment::Others(None),
        };
        file.is_wanted = self.basis.wants(file.rule.stance, &assignment);
        Ok(())
    }
}
