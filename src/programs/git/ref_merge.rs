//! Merges refs by their values, wherever git has stored them.
//!
//! Invariant: a value that one side gave to a branch or tag stays on that ref, in the history of
//! the ref's new value, or on a [saved ref](super::saved_refs). Threads: any.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::path::join_paths;
use cellfs_model::record::RecordResult;

use super::checkout::{KeptCheckout, is_operation_path};
use super::directory::RepositoryResult;
use super::layout::is_lock_name;
use super::patch::TreePatch;
use super::ref_storage::{RefStorageWriter, WantedTexts};
use super::refs::{GitRefs, PACKED_REFS, SYMBOLIC_PREFIX};
use super::reftable::TABLE_LIST;
use super::saved_refs;
use super::sides::{BOTH_SIDES, RepositorySide, RepositorySides, for_both};

pub(super) const STASH: &[u8] = b"refs/stash";
/// A fetch rewrites these refs, so the later value is enough.
const COPIED_REFS: [&[u8]; 2] = [b"refs/remotes/", b"refs/prefetch/"];

/// A ref that has different values on the two sides.
struct DifferingRef {
    base: Option<Vec<u8>>,
    values: [Option<Vec<u8>>; 2],
    chosen: RepositorySide,
    /// The other side's value needs a saved ref.
    is_conflict: bool,
    /// A checkout is on the ref, so the choice is final.
    is_held: bool,
}

/// The refs of the merged repository.
pub(super) struct RefMerge<'a, 'b> {
    pub(super) repo: &'b RepositorySides<'a>,
    pub(super) base: GitRefs<'a>,
    pub(super) sides: [GitRefs<'a>; 2],
    /// The refs whose files or values differ between the sides.
    touched: BTreeSet<Vec<u8>>,
    differing: BTreeMap<Vec<u8>, DifferingRef>,
    /// Values that replace what the sides have.
    overrides: WantedTexts,
    /// The merged logs, where the sides differ.
    logs: WantedTexts,
}

impl<'a, 'b> RefMerge<'a, 'b> {
    pub(super) fn new(repo: &'b RepositorySides<'a>) -> RepositoryResult<Self> {
        let sides = for_both(|side| GitRefs::read(&repo.sides[side]))?;
        let mut touched = BTreeSet::from_iter(repo.changed_below(b"refs").map(<[u8]>::to_vec));
        for side in BOTH_SIDES {
            let others = sides[side.other()].table();
            let rows = sides[side].table().iter();
            let differing = rows.filter(|(name, value)| others.get(*name) != Some(value));
            touched.extend(differing.map(|(name, _)| name.clone()));
        }
        touched.retain(|name| {
            name.starts_with(b"refs/") && !is_operation_path(name) && !is_lock_name(name)
        });

        let mut merge = Self {
            repo,
            base: GitRefs::read(&repo.base)?,
            sides,
            touched,
            differing: BTreeMap::new(),
            overrides: WantedTexts::new(),
            logs: WantedTexts::new(),
        };
        for name in merge.touched.clone() {
            let values = for_both(|side| merge.sides[side].value(&name))?;
            if values[0] != values[1] {
                let decided = merge.decide(&name, values)?;
                merge.differing.insert(name, decided);
            }
        }
        Ok(merge)
    }

    fn decide(&self, name: &[u8], values: [Option<Vec<u8>>; 2]) -> RepositoryResult<DifferingRef> {
        let base = self.base.value(name)?;
        let has_value = BOTH_SIDES.map(|side| values[side].is_some());
        let mut decided = DifferingRef {
            chosen: RepositorySide::greater(&has_value),
            base,
            values,
            is_conflict: false,
            is_held: false,
        };
        if let Some(side) = RepositorySide::merge(&decided.base, &decided.values) {
            decided.chosen = side;
        } else if has_value == [true; 2] {
            let mut sides = BOTH_SIDES.into_iter();
            if let Some(side) = sides.find(|side| self.includes_other(&decided, *side)) {
                decided.chosen = side;
            } else {
                let ranks = for_both(|side| {
                    RepositoryResult::Ok((self.changed_at(name, side)?, &decided.values[side]))
                })?;
                decided.chosen = RepositorySide::greater(&ranks);
                decided.is_conflict = is_own_work(name, &decided.values);
            }
        }
        Ok(decided)
    }

    /// Returns whether the other side's value is in the history of this side's value.
    fn includes_other(&self, differing: &DifferingRef, side: RepositorySide) -> bool {
        let values = &differing.values;
        let (Some(own), Some(other)) = (&values[side], &values[side.other()]) else {
            return false;
        };
        self.repo.objects[side].is_ancestor(other, own, differing.base.as_deref())
    }

    /// Returns when a side last wrote a ref, as far as the times of its files tell.
    fn changed_at(&self, name: &[u8], side: RepositorySide) -> RepositoryResult<i64> {
        if self.sides[side].is_reftable {
            return self.sides[side].table_time(b"", name);
        }
        for path in [name, &join_paths(b"logs", name), PACKED_REFS] {
            if let Some(entry) = self.repo.sides[side].file(path)? {
                return Ok(entry.mtime);
            }
        }
        Ok(0)
    }

    /// Returns the merged value of a ref.
    pub(super) fn value(&self, name: &[u8]) -> RepositoryResult<Option<Vec<u8>>> {
        if let Some(value) = self.overrides.get(name) {
            return Ok(value.clone());
        }
        let side = self.chosen_side(name).unwrap_or(RepositorySide::First);
        self.sides[side].value(name)
    }

    /// Returns the side whose value a ref takes, if the sides differ.
    pub(super) fn chosen_side(&self, name: &[u8]) -> Option<RepositorySide> {
        self.differing.get(name).map(|differing| differing.chosen)
    }

    /// Returns whether a ref can keep a side's value without a new conflict.
    pub(super) fn can_hold(&self, name: &[u8], side: RepositorySide) -> bool {
        self.differing.get(name).is_none_or(|differing| {
            differing.chosen == side || differing.is_conflict && !differing.is_held
        })
    }

    /// Lets a ref keep a side's value, because that side's checkout is on the ref.
    pub(super) fn hold(&mut self, name: &[u8], side: RepositorySide) {
        let Some(differing) = self.differing.get_mut(name) else {
            return;
        };
        if differing.chosen != side && !differing.is_held {
            differing.chosen = side;
            differing.is_conflict = differing.values[side.other()].is_some();
        }
        differing.is_held = true;
    }

    pub(super) fn set(&mut self, name: &[u8], value: Option<Vec<u8>>) {
        self.overrides.insert(name.to_vec(), value);
    }

    pub(super) fn set_log(&mut self, path: &[u8], text: Option<Vec<u8>>) {
        self.logs.insert(path.to_vec(), text);
    }

    /// Keeps a side's `value` under `name`, or under a similar name if that one is taken.
    pub(super) fn save(
        &mut self,
        side: RepositorySide,
        name: Vec<u8>,
        value: &[u8],
    ) -> RepositoryResult<()> {
        let objects = &self.repo.objects;
        let is_free = match self.value(&name)? {
            Some(earlier) if objects[side.other()].is_ancestor(value, &earlier, None) => {
                return Ok(());
            }
            Some(earlier) => objects[side].is_ancestor(&earlier, value, None),
            None => self.find_obstacle(&name)?.is_none(),
        };
        let name = if is_free {
            name
        } else {
            saved_refs::unique_name(&name, value)
        };
        self.set(&name, Some(value.to_vec()));
        Ok(())
    }

    /// Returns a ref that cannot exist together with `name`, because one is a directory of the other.
    fn find_obstacle(&self, name: &[u8]) -> RepositoryResult<Option<Vec<u8>>> {
        let ends = (0..name.len()).filter(|end| name[*end] == b'/');
        let mut candidates = Vec::from_iter(ends.map(|end| name[..end].to_vec()));
        for side in &self.sides {
            candidates.extend(side.names_below(name)?);
        }
        let as_directory = [name, b"/"].concat();
        let added = self.overrides.keys();
        candidates.extend(
            added
                .filter(|other| other.starts_with(&as_directory))
                .cloned(),
        );
        for candidate in candidates {
            if self.value(&candidate)?.is_some() {
                return Ok(Some(candidate));
            }
        }
        Ok(None)
    }

    /// Moves a side's value of a ref to a saved ref.
    fn save_value_of(&mut self, name: &[u8], side: RepositorySide) -> RepositoryResult<()> {
        let Some(value) = self.sides[side].value(name)? else {
            return Ok(());
        };
        let log = join_paths(b"logs", name);
        let paths = if self.sides[side].loose_value(name)?.is_some() {
            vec![name]
        } else {
            vec![&log, PACKED_REFS, TABLE_LIST]
        };
        let node = self.repo.author_of(side, &paths)?;
        self.save(side, saved_refs::name_for_ref(&node, name), &value)
    }

    /// Saves the values that lose their ref: to the other side's value, or to a ref such as
    /// `fix/typo` that stands in the way of `fix`.
    pub(super) fn save_displaced(&mut self) -> RepositoryResult<()> {
        for name in Vec::from_iter(self.differing.keys().cloned()) {
            let differing = &self.differing[&name];
            let chosen = differing.chosen;
            let is_held = differing.is_held;
            let is_only_there = differing.values[chosen.other()].is_none();
            if differing.is_conflict {
                self.save_value_of(&name, chosen.other())?;
            }
            if is_only_there && !is_held && self.find_obstacle(&name)?.is_some() {
                self.set(&name, None);
                self.save_value_of(&name, chosen)?;
            }
        }
        Ok(())
    }

    /// Plans the files that give each ref its merged value and its log. `is_reftable` is what the
    /// merged configuration says.
    pub(super) fn write(
        self,
        checkouts: &[KeptCheckout],
        is_reftable: bool,
        patch: &mut TreePatch,
    ) -> RepositoryResult<()> {
        let mut values = WantedTexts::new();
        for name in self.touched.iter().chain(self.overrides.keys()) {
            values.insert(name.clone(), self.value(name)?);
        }
        let writer = RefStorageWriter {
            repo: self.repo,
            base: &self.base,
            sides: &self.sides,
            mtime: self.latest_change()?,
            values,
            logs: self.logs,
        };
        writer.write(checkouts, is_reftable, patch)
    }

    /// Returns a time for the files that the plan makes.
    fn latest_change(&self) -> RecordResult<i64> {
        let mut latest = 0;
        for side in BOTH_SIDES {
            for path in [
                &b"HEAD"[..],
                b"index",
                b"logs/HEAD",
                PACKED_REFS,
                TABLE_LIST,
            ] {
                let entry = self.repo.sides[side].file(path)?;
                latest = latest.max(entry.map_or(0, |entry| entry.mtime));
            }
        }
        Ok(latest)
    }
}

/// Returns whether the values of a ref may be the only trace of somebody's commits.
pub(super) fn is_own_work(name: &[u8], values: &[Option<Vec<u8>>; 2]) -> bool {
    let is_symbolic = |value: &Vec<u8>| value.starts_with(SYMBOLIC_PREFIX);
    name != STASH
        && !COPIED_REFS.iter().any(|prefix| name.starts_with(prefix))
        && !values.iter().flatten().any(is_symbolic)
}
