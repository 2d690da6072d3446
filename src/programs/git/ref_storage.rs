//! Writes the merged refs and their logs, as files or as reftables.
//!
//! Each checkout starts from the files of a *carrier*: a side that has the checkout in the wanted
//! storage. Invariant: no ref stays in the storage that git ignores. Threads: any.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::path::{join_paths, strip_directory};

use super::checkout::{KeptCheckout, is_operation_path, own_paths};
use super::directory::{RepositoryError, RepositoryResult};
use super::layout::split_checkout;
use super::patch::TreePatch;
use super::refs::{self, GitRefs, LOGS, PACKED_REFS, is_ref_storage};
use super::reftable::{ReftableStack, TABLE_LIST};
use super::reftable_writer;
use super::sides::{BOTH_SIDES, RepositorySide, RepositorySides, for_both};

/// With reftables, the file `HEAD` only lets git recognize the directory.
const UNUSED_HEAD: &[u8] = b"ref: refs/heads/.invalid\n";

/// New contents by path or name. `None` removes the ref or the log.
pub(super) type WantedTexts = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// Plans the files that store the refs of the merged repository.
pub(super) struct RefStorageWriter<'a, 'b> {
    pub(super) repo: &'b RepositorySides<'a>,
    pub(super) base: &'b GitRefs<'a>,
    pub(super) sides: &'b [GitRefs<'a>; 2],
    /// The refs that may differ from a carrier's, by the paths that they have as files.
    pub(super) values: WantedTexts,
    /// The same for the logs.
    pub(super) logs: WantedTexts,
    /// The time for new files.
    pub(super) mtime: i64,
}

impl RefStorageWriter<'_, '_> {
    /// If the sides use different storages, `prefers_reftable` decides between them.
    pub(super) fn write(
        mut self,
        checkouts: &[KeptCheckout],
        prefers_reftable: bool,
        patch: &mut TreePatch,
    ) -> RepositoryResult<()> {
        let is_reftable = match self.sides.each_ref().map(|side| side.is_reftable) {
            [first, second] if first == second => first,
            _ => prefers_reftable,
        };
        let has_only_files = self.sides.iter().all(|side| !side.is_reftable);
        for checkout in checkouts {
            let has_moved = checkout.path != checkout.source;
            // The other modules have planned the checkout's own refs, as the files that they are.
            if has_only_files && !has_moved {
                continue;
            }
            let carrier = self.choose_carrier(checkout, is_reftable)?;
            let carrier = carrier.filter(|_| !has_moved);
            self.take_storage(&checkout.path, carrier, patch)?;
            self.add_own_refs(checkout)?;
            if is_reftable {
                self.write_table(&checkout.path, carrier, patch)?;
            }
        }

        if !is_reftable {
            self.write_ref_files(patch)?;
            self.write_log_files(patch)?;
        }
        Ok(())
    }

    /// Prefers the only side that has written tables, so that a side that has looked undoes no compaction.
    fn choose_carrier(
        &self,
        checkout: &KeptCheckout,
        is_reftable: bool,
    ) -> RepositoryResult<Option<RepositorySide>> {
        let list = self
            .repo
            .versions(&join_paths(&checkout.source, TABLE_LIST))?;
        let mut sides = checkout.sides.clone();
        sides.retain(|side| self.sides[*side].is_reftable == is_reftable);
        Ok(sides
            .into_iter()
            .min_by_key(|side| !list.is_changed_by(*side)))
    }

    fn take_storage(
        &self,
        checkout: &[u8],
        carrier: Option<RepositorySide>,
        patch: &mut TreePatch,
    ) -> RepositoryResult<()> {
        let repo = self.repo;
        for (path, _) in own_paths(repo, checkout).filter(|(_, inner)| is_ref_storage(inner)) {
            match carrier {
                Some(side) => repo.take(path, side, patch)?,
                None => patch.set_entry(repo.full_path(path), None),
            }
        }
        Ok(())
    }

    /// Adds the refs that belong to one checkout, such as `HEAD` and `MERGE_AUTOSTASH`.
    fn add_own_refs(&mut self, checkout: &KeptCheckout) -> RepositoryResult<()> {
        let winner = checkout.winner();
        let is_on_both_sides = checkout.sides.len() > 1;
        let mut names = BTreeSet::new();
        for side in &checkout.sides {
            names.extend(self.sides[*side].own_names(&checkout.source)?);
        }

        for name in names {
            let source = join_paths(&checkout.source, &name);
            let mut values = for_both(|side| self.sides[side].value(&source))?;
            let mut side = winner;
            if is_on_both_sides && name != b"HEAD" && !is_operation_path(&name) {
                side = RepositorySide::merge(&self.base.value(&source)?, &values).unwrap_or(winner);
            }
            let wanted = self.values.entry(join_paths(&checkout.path, &name));
            wanted.or_insert_with(|| values[side].take());
        }

        if !is_on_both_sides {
            for name in self.sides[winner].logged_names(&checkout.source)? {
                let inner = join_paths(LOGS, &name);
                let log = self.sides[winner].log(&join_paths(&checkout.source, &inner))?;
                self.logs.insert(join_paths(&checkout.path, &inner), log);
            }
        }
        Ok(())
    }

    /// Adds one table to the carrier's stack, if that lacks something.
    fn write_table(
        &self,
        checkout: &[u8],
        carrier: Option<RepositorySide>,
        patch: &mut TreePatch,
    ) -> RepositoryResult<()> {
        let select = |texts: &WantedTexts, dir: &[u8]| {
            let own = texts.iter().filter_map(|(path, text)| {
                let (owner, inner) = split_checkout(path);
                let name = strip_directory(inner, dir).filter(|_| owner == checkout)?;
                Some((name.to_vec(), text.clone()))
            });
            WantedTexts::from_iter(own)
        };
        let values = select(&self.values, b"");
        let logs = select(&self.logs, LOGS);

        let empty = ReftableStack::default();
        let stack = carrier.and_then(|side| self.sides[side].stack(checkout));
        let format = self.repo.objects[0].format;
        let files = reftable_writer::plan_files(
            stack.unwrap_or(&empty),
            format,
            values,
            &logs,
            &self.repo.objects,
        );
        let mut files = files.ok_or(RepositoryError::NotHere)?;
        if carrier.is_none() {
            files.push((b"HEAD".to_vec(), UNUSED_HEAD.to_vec()));
        }
        for (path, bytes) in files {
            let path = self.repo.full_path(&join_paths(checkout, &path));
            patch.set_bytes(path, bytes, self.mtime);
        }
        Ok(())
    }

    /// Plans `packed-refs`, and returns the side whose refs it has.
    fn write_packed(&self, patch: &mut TreePatch) -> RepositoryResult<RepositorySide> {
        let repo = self.repo;
        let versions = repo.versions(PACKED_REFS)?;
        let mut side = versions.merge().unwrap_or_else(|| versions.later_side());
        if self.sides[side].is_reftable {
            side = side.other();
        }

        let is_removed = |name: &[u8]| self.values.get(name).is_some_and(Option::is_none);
        if self.sides[side].table().keys().any(|name| is_removed(name)) {
            let text = refs::remove_packed(&repo.sides[side].read(PACKED_REFS)?, is_removed);
            patch.set_bytes(repo.full_path(PACKED_REFS), text, self.mtime);
        } else {
            repo.take(PACKED_REFS, side, patch)?;
        }
        Ok(side)
    }

    fn write_ref_files(&self, patch: &mut TreePatch) -> RepositoryResult<()> {
        let repo = self.repo;
        let packed_side = self.write_packed(patch)?;
        let packed = self.sides[packed_side].table();
        for (name, value) in &self.values {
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
                None => patch.set_bytes(path, [value, &b"\n"[..]].concat(), self.mtime),
            }
        }
        Ok(())
    }

    fn write_log_files(&self, patch: &mut TreePatch) -> RepositoryResult<()> {
        let repo = self.repo;
        for (path, text) in &self.logs {
            let versions = repo.versions(path)?;
            let full_path = repo.full_path(path);
            match (text.clone(), &versions.sides[versions.later_side()]) {
                (Some(text), Some(later)) => patch.set_version(full_path, text, later),
                (Some(text), None) => patch.set_bytes(full_path, text, self.mtime),
                (None, _) => patch.set_entry(full_path, None),
            }
        }
        Ok(())
    }
}
