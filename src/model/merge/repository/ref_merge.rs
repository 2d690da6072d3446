//! Merges refs by their values, wherever git has stored them.
//!
//! Invariant: a value that one side gave to a branch or tag stays on that ref, in the history of
//! the ref's new value, or on a [saved ref](super::saved_refs). Threads: any.

use std::collections::{BTreeMap, BTreeSet};

use super::checkout::is_operation_path;
use super::directory::{RepositoryError, RepositoryResult, join_paths};
use super::layout::is_lock_name;
use super::patch::TreePatch;
use super::refs::{self, GitRefs, PACKED_REFS, SYMBOLIC_PREFIX};
use super::reftable::{REFTABLE_DIR, ReftableStack, TABLE_LIST};
use super::saved_refs;
use super::sides::{BOTH_SIDES, RepositorySide, RepositorySides, for_both};
use crate::record::RecordResult;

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
    overrides: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
}

impl<'a, 'b> RefMerge<'a, 'b> {
    pub(super) fn new(repo: &'b RepositorySides<'a>) -> RepositoryResult<Self> {
        let sides = for_both(|side| GitRefs::read(&repo.sides[side]))?;
        let mut touched = BTreeSet::from_iter(repo.changed_below(b"refs").map(<[u8]>::to_vec));
        for side in BOTH_SIDES {
            let others = &sides[side.other()].table;
            let rows = sides[side].table.iter();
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
            overrides: BTreeMap::new(),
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
                    RecordResult::Ok((self.changed_at(name, side)?, &decided.values[side]))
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
    pub(super) fn changed_at(&self, name: &[u8], side: RepositorySide) -> RecordResult<i64> {
        for path in [name, &join_paths(b"logs", name), PACKED_REFS, TABLE_LIST] {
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
    fn save_displaced(&mut self) -> RepositoryResult<()> {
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

    /// Plans the files that give each ref its merged value.
    pub(super) fn write(
        &mut self,
        main_winner: RepositorySide,
        patch: &mut TreePatch,
    ) -> RepositoryResult<()> {
        self.save_displaced()?;
        let mut values = BTreeMap::new();
        for name in self.touched.iter().chain(self.overrides.keys()) {
            values.insert(name.clone(), self.value(name)?);
        }
        if self.sides[main_winner].is_reftable {
            self.write_table(main_winner, values, patch)
        } else {
            self.write_files(&values, patch)
        }
    }

    /// Takes the stack of the side whose `HEAD` stays, and adds a table with the other side's refs.
    fn write_table(
        &self,
        side: RepositorySide,
        mut values: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
        patch: &mut TreePatch,
    ) -> RepositoryResult<()> {
        let repo = self.repo;
        repo.take_below(REFTABLE_DIR, side, patch)?;
        values.retain(|name, value| self.sides[side].table.get(name) != value.as_ref());
        if values.is_empty() {
            return Ok(());
        }

        let stack = ReftableStack::read(&repo.sides[side])?;
        let files = stack.and_then(|stack| stack.files_for(&values));
        let mtime = self.changed_at(TABLE_LIST, side)?;
        for (path, bytes) in files.ok_or(RepositoryError::NotHere)? {
            patch.set_bytes(repo.full_path(&path), bytes, mtime);
        }
        Ok(())
    }

    fn write_files(
        &self,
        values: &BTreeMap<Vec<u8>, Option<Vec<u8>>>,
        patch: &mut TreePatch,
    ) -> RepositoryResult<()> {
        let repo = self.repo;
        let packed_versions = repo.versions(PACKED_REFS)?;
        let packed_side = packed_versions
            .merge()
            .unwrap_or_else(|| packed_versions.later_side());
        let packed = &self.sides[packed_side].table;
        let is_removed = |name: &[u8]| values.get(name).is_some_and(Option::is_none);
        let mtime = self.latest_change()?;
        if packed.keys().any(|name| is_removed(name)) {
            let text = refs::remove_packed(&repo.sides[packed_side].read(PACKED_REFS)?, is_removed);
            patch.set_bytes(repo.full_path(PACKED_REFS), text, mtime);
        } else {
            repo.take(PACKED_REFS, packed_side, patch)?;
        }

        for (name, value) in values {
            let path = repo.full_path(name);
            let loose = for_both(|side| self.sides[side].loose_value(name))?;
            let Some(value) = value else {
                // A name without a value on both sides is a directory.
                if loose != [None, None] {
                    patch.set_entry(path, None);
                }
                continue;
            };
            let mut sides = BOTH_SIDES.into_iter();
            let holder = sides.find(|side| loose[*side].as_ref() == Some(value));
            let is_packed = packed.get(name) == Some(value);
            match holder {
                _ if is_packed && loose[packed_side].as_ref() != Some(value) => {
                    patch.set_entry(path, None);
                }
                Some(side) => repo.take(name, side, patch)?,
                None => patch.set_bytes(path, [value, &b"\n"[..]].concat(), mtime),
            }
        }
        Ok(())
    }

    /// Returns a time for the files that the plan makes.
    pub(super) fn latest_change(&self) -> RecordResult<i64> {
        let mut latest = 0;
        for side in BOTH_SIDES {
            for path in [&b"HEAD"[..], b"index", b"logs/HEAD", PACKED_REFS] {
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
