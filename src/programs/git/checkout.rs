//! Chooses the side whose `HEAD`, index and unfinished operation a checkout keeps.
//!
//! The other side's staged changes join the index where git would let them. What remains of its
//! work goes to [saved refs](super::saved_refs). Threads: any.

use bstr::ByteSlice;
use cellfs_base::path::{components, join_paths, split_last_name, strip_directory};
use cellfs_model::record::RecordResult;

use super::directory::{RepositoryError, RepositoryResult, StateDirectory, if_here};
use super::index::GitIndex;
use super::layout::split_checkout;
use super::object_ids::RepositoryObjectId;
use super::objects::RepositoryObjects;
use super::other_files::SHARED_INDEX_PREFIX;
use super::patch::TreePatch;
use super::ref_merge::RefMerge;
use super::refs::{GitRefs, OWN_REFS, SYMBOLIC_PREFIX, is_ref_storage};
use super::reftable::TABLE_LIST;
use super::saved_refs;
use super::sides::{BOTH_SIDES, RepositorySide, RepositorySides, for_both};
use super::staged::{IndexTrees, StagedChanges, expand_sparse};
use super::working_files::{self, CheckoutOutcome};

/// An operation is unfinished while one of these exists.
const OPERATIONS: [&[u8]; 7] = [
    b"BISECT_START",
    b"CHERRY_PICK_HEAD",
    b"MERGE_HEAD",
    b"REVERT_HEAD",
    b"rebase-apply",
    b"rebase-merge",
    b"sequencer",
];
/// These files name the branch that a rebase resets when it ends.
const REBASED_BRANCHES: [&[u8]; 2] = [b"rebase-apply/head-name", b"rebase-merge/head-name"];
/// These name a stash with the edits that were uncommitted when an operation began.
const AUTOSTASHES: [&[u8]; 3] = [
    b"MERGE_AUTOSTASH",
    b"rebase-apply/autostash",
    b"rebase-merge/autostash",
];

/// Returns whether a path in a checkout holds the state of a merge, a rebase or a bisection.
pub(super) fn is_operation_path(path: &[u8]) -> bool {
    let first = components(path).next().unwrap_or_default();
    OPERATIONS.contains(&first)
        || first.starts_with(b"MERGE_")
        || first.starts_with(b"BISECT_")
        || matches!(first, b"REBASE_HEAD" | b"SQUASH_MSG")
        || OWN_REFS
            .iter()
            .any(|dir| path == *dir || strip_directory(path, dir).is_some())
}

/// Lists the stashes that an unfinished operation of a checkout has made.
pub(super) fn list_autostashes(
    refs: &GitRefs<'_>,
    checkout: &[u8],
) -> RepositoryResult<Vec<Vec<u8>>> {
    let mut ids = Vec::new();
    for name in AUTOSTASHES {
        let path = join_paths(checkout, name);
        if is_ref_storage(name) {
            ids.extend(refs.value(&path)?);
        } else {
            ids.push(refs.dir.read(&path)?.trim_ascii().to_vec());
        }
    }
    ids.retain(|id| !id.is_empty());
    Ok(ids)
}

/// A checkout of the merged repository.
pub(super) struct KeptCheckout {
    pub(super) path: Vec<u8>,
    /// The path on the sides, which differs if the plan moves the checkout.
    pub(super) source: Vec<u8>,
    /// The sides that have the checkout, with the winner first.
    pub(super) sides: Vec<RepositorySide>,
}

impl KeptCheckout {
    /// Returns the side whose `HEAD` stays.
    pub(super) fn winner(&self) -> RepositorySide {
        self.sides[0]
    }
}

/// Where a checkout stands.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct HeadPosition {
    /// The value of `HEAD`.
    head: Option<Vec<u8>>,
    /// The commit that `HEAD` leads to. A new branch has none.
    pub(super) commit: Option<Vec<u8>>,
}

impl HeadPosition {
    pub(super) fn read(refs: &GitRefs<'_>, checkout: &[u8]) -> RepositoryResult<Self> {
        let mut position = Self {
            head: refs.head(checkout)?,
            commit: None,
        };
        position.commit = match position.branch() {
            Some(branch) => refs.value(branch)?,
            None => position.head.clone(),
        };
        Ok(position)
    }

    fn branch(&self) -> Option<&[u8]> {
        self.head.as_ref()?.strip_prefix(SYMBOLIC_PREFIX)
    }

    /// Returns what an index stages on top of this commit, or `None` if an object cannot be read.
    fn find_staged(
        &self,
        index: &GitIndex,
        objects: &RepositoryObjects<'_>,
    ) -> Option<StagedChanges> {
        let head = match &self.commit {
            Some(commit) => Some(RepositoryObjectId::from_hex(commit)?),
            None => None,
        };
        IndexTrees::new(index, objects.format)?.changes_since(head, objects)
    }
}

/// Lists the branches whose values the checkout relies on.
fn branches_in_use(refs: &GitRefs<'_>, checkout: &[u8]) -> RepositoryResult<Vec<Vec<u8>>> {
    let position = HeadPosition::read(refs, checkout)?;
    let mut branches = Vec::from_iter(position.branch().map(<[u8]>::to_vec));
    for path in REBASED_BRANCHES {
        let text = refs.dir.read(&join_paths(checkout, path))?;
        if text.starts_with(b"refs/") {
            branches.push(text.trim_ascii().to_vec());
        }
    }
    Ok(branches)
}

/// Lets the branches that a side's checkout relies on keep that side's values.
fn hold_branches(
    refs: &mut RefMerge<'_, '_>,
    checkout: &[u8],
    side: RepositorySide,
) -> RepositoryResult<()> {
    for branch in branches_in_use(&refs.sides[side], checkout)? {
        refs.hold(&branch, side);
    }
    Ok(())
}

/// Lets the checkouts that only one side has keep their commits. If another checkout holds the branch
/// at another commit, `HEAD` is detached, because the index and the files would not match the branch.
pub(super) fn hold_positions(
    refs: &mut RefMerge<'_, '_>,
    checkouts: &[KeptCheckout],
) -> RepositoryResult<()> {
    let mut ranked = Vec::new();
    for checkout in checkouts.iter().filter(|kept| kept.sides.len() == 1) {
        let side = checkout.winner();
        let position = HeadPosition::read(&refs.sides[side], &checkout.source)?;
        let chosen = position.branch().and_then(|name| refs.chosen_side(name));
        ranked.push((chosen != Some(side), checkout, position));
    }
    // A branch stays with the side that has won it. No order may depend on which side is the own.
    ranked.sort_by_key(|(has_lost, checkout, _)| (*has_lost, &checkout.path));

    for (_, checkout, position) in ranked {
        hold_branches(refs, &checkout.source, checkout.winner())?;
        if let Some(branch) = position.branch()
            && position.commit.is_some()
            && refs.value(branch)? != position.commit
        {
            refs.set(&join_paths(&checkout.path, b"HEAD"), position.commit);
        }
    }
    Ok(())
}

/// What a side has done to the index. More certain work is greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum IndexActivity {
    /// At most a refresh of the `stat` data.
    None,
    Unknown,
    Changed,
}

/// The index of a checkout in one state.
enum CheckoutIndex {
    Parsed(GitIndex),
    Damaged,
    /// A large file whose content is not on this node.
    NotHere,
}

impl CheckoutIndex {
    fn read(checkout: &StateDirectory<'_>, repo: &RepositorySides<'_>) -> RecordResult<Self> {
        Ok(match if_here(GitIndex::read(checkout))? {
            Some(Some(mut index)) => {
                expand_sparse(&mut index, &repo.objects);
                Self::Parsed(index)
            }
            Some(None) => Self::Damaged,
            None => Self::NotHere,
        })
    }

    fn parsed(&self) -> Option<&GitIndex> {
        match self {
            Self::Parsed(index) => Some(index),
            Self::Damaged | Self::NotHere => None,
        }
    }
}

/// A checkout on one side.
struct SideCheckout<'a> {
    dir: StateDirectory<'a>,
    position: HeadPosition,
    index: CheckoutIndex,
    activity: IndexActivity,
    /// The side has committed, switched, or taken a step of an operation.
    has_moved: bool,
    has_operation: bool,
    /// When the side last moved, in nanoseconds since 1970.
    moved_at: i64,
    index_mtime: i64,
}

/// The merge of one checkout that both sides have.
pub(super) struct CheckoutMerge<'a, 'b> {
    repo: &'b RepositorySides<'a>,
    path: &'b [u8],
    base_position: HeadPosition,
    base_index: CheckoutIndex,
    sides: [SideCheckout<'a>; 2],
}

impl<'a, 'b> CheckoutMerge<'a, 'b> {
    pub(super) fn new(
        repo: &'b RepositorySides<'a>,
        refs: &RefMerge<'_, '_>,
        path: &'b [u8],
    ) -> RepositoryResult<Self> {
        let base_position = HeadPosition::read(&refs.base, path)?;
        let base_index = CheckoutIndex::read(&repo.base.subdirectory(path)?, repo)?;
        let sides = for_both(|side| {
            let dir = repo.sides[side].subdirectory(path)?;
            let position = HeadPosition::read(&refs.sides[side], path)?;
            let index = CheckoutIndex::read(&dir, repo)?;
            let mtime_of =
                |name: &[u8]| RecordResult::Ok(dir.file(name)?.map_or(0, |entry| entry.mtime));
            let mut has_operation = false;
            for name in OPERATIONS {
                has_operation |= if is_ref_storage(name) {
                    refs.sides[side].value(&join_paths(path, name))?.is_some()
                } else {
                    dir.entry(name)?.is_some()
                };
            }
            let moved_at = if refs.sides[side].is_reftable {
                refs.sides[side].table_time(path, b"HEAD")?
            } else {
                mtime_of(b"HEAD")?.max(mtime_of(b"logs/HEAD")?)
            };
            RepositoryResult::Ok(SideCheckout {
                activity: index_activity(repo, path, side, [&base_index, &index])?,
                has_moved: position != base_position || has_taken_step(refs, path, side)?,
                has_operation,
                moved_at,
                index_mtime: mtime_of(b"index")?,
                dir: dir.clone(),
                position,
                index,
            })
        })?;
        Ok(Self {
            repo,
            path,
            base_position,
            base_index,
            sides,
        })
    }

    /// Plans the checkout and its working tree. Returns the side whose `HEAD` stays.
    pub(super) fn settle(
        &self,
        refs: &mut RefMerge<'_, '_>,
        is_base_derived: bool,
        patch: &mut TreePatch,
    ) -> RepositoryResult<RepositorySide> {
        // The `HEAD` of a bare repository only names the default branch.
        let has_index = for_both(|side| self.sides[side].dir.file(b"index"))? != [None, None];
        if !has_index {
            let head = join_paths(self.path, b"HEAD");
            let heads = BOTH_SIDES.map(|side| &self.sides[side].position.head);
            let changed = RepositorySide::merge(&&self.base_position.head, &heads);
            let winner = changed.filter(|_| heads[0] != heads[1]);
            let winner = winner.unwrap_or_else(|| self.preferred_side());
            self.repo.take(&head, winner, patch)?;
            return Ok(winner);
        }

        let winner = self.choose_winner(refs)?;
        self.require_indexes(winner)?;
        hold_branches(refs, self.path, winner)?;
        self.take_state(winner, patch)?;
        self.save_position(winner.other(), refs)?;
        let outdated = self.find_outdated().unwrap_or_default();
        let staged = self.merge_staged(winner, &outdated, refs, patch)?;

        let [won, lost] = [winner, winner.other()].map(|side| &self.sides[side]);
        let outcome = CheckoutOutcome {
            winner,
            base_index: self.base_index.parsed(),
            indexes: self.sides.each_ref().map(|side| side.index.parsed()),
            are_commits_equal: won.position.commit == lost.position.commit,
            has_loser_moved: lost.has_moved,
            moved_at: won.moved_at.max(lost.moved_at),
            loser_staged: &staged,
            winner_outdated: &outdated[winner],
            is_base_derived,
        };
        working_files::follow(self.repo, self.path, &outcome, patch)?;
        Ok(winner)
    }

    fn preferred_side(&self) -> RepositorySide {
        RepositorySide::greater(&self.sides.each_ref().map(|side| {
            // An operation cannot be resumed from a saved ref, so it goes before a later commit.
            let moved = side
                .has_moved
                .then_some((side.has_operation, side.moved_at));
            (moved, side.activity, side.index_mtime, &side.position)
        }))
    }

    fn choose_winner(&self, refs: &RefMerge<'_, '_>) -> RepositoryResult<RepositorySide> {
        let can_stay = for_both(|side| {
            let branches = branches_in_use(&refs.sides[side], self.path)?;
            RepositoryResult::Ok(branches.iter().all(|branch| refs.can_hold(branch, side)))
        })?;
        let preferred = self.preferred_side();
        // The other side has moved the branch on, so the preferred side's files do not match it.
        let must_yield = !can_stay[preferred] && !self.sides[preferred].has_operation;
        Ok(if must_yield && can_stay[preferred.other()] {
            preferred.other()
        } else {
            preferred
        })
    }

    /// Fails if the plan depends on an index that this node lacks.
    fn require_indexes(&self, winner: RepositorySide) -> RepositoryResult<()> {
        let [won, lost] = [winner, winner.other()].map(|side| &self.sides[side]);
        let is_absent = |side: &SideCheckout<'_>| matches!(side.index, CheckoutIndex::NotHere);
        let is_loser_idle = lost.activity == IndexActivity::None;
        if !is_loser_idle && (is_absent(lost) || is_absent(won) && !won.has_moved) {
            return Err(RepositoryError::NotHere);
        }
        Ok(())
    }

    fn take_state(&self, winner: RepositorySide, patch: &mut TreePatch) -> RecordResult<()> {
        for (path, inner) in own_paths(self.repo, self.path) {
            // The loser may have expired the shared part of the winner's index.
            let is_shared_index = inner.starts_with(SHARED_INDEX_PREFIX)
                && self.sides[winner].dir.file(inner)?.is_some();
            if matches!(inner, b"HEAD" | b"index") || is_operation_path(inner) || is_shared_index {
                self.repo.take(path, winner, patch)?;
            }
        }
        Ok(())
    }

    /// Returns the name of a saved ref for a side's work in this checkout.
    fn saved_name(&self, side: RepositorySide, what: &[u8]) -> RecordResult<Vec<u8>> {
        let names: [&[u8]; 4] = [b"HEAD", b"logs/HEAD", b"index", TABLE_LIST];
        let paths = names.map(|name| join_paths(self.path, name));
        let node = self
            .repo
            .author_of(side, &paths.each_ref().map(Vec::as_slice))?;
        let what = match split_last_name(self.path).1 {
            b"" => what.to_vec(),
            linked => [what, b"-in-", linked].concat(),
        };
        Ok(saved_refs::name_for_work(&node, &what))
    }

    /// Saves the commits that only the loser's `HEAD` or operation refers to.
    fn save_position(
        &self,
        loser: RepositorySide,
        refs: &mut RefMerge<'_, '_>,
    ) -> RepositoryResult<()> {
        let [won, lost] = [loser.other(), loser].map(|side| &self.sides[side]);
        if !lost.has_moved {
            return Ok(());
        }
        if let (None, Some(commit)) = (lost.position.branch(), &lost.position.commit) {
            let objects = &self.repo.objects[loser.other()];
            let tip = won.position.commit.as_deref().unwrap_or_default();
            if !objects.is_ancestor(commit, tip, None) {
                refs.save(loser, self.saved_name(loser, b"detached")?, commit)?;
            }
        }

        let kept = list_autostashes(&refs.sides[loser.other()], self.path)?;
        for id in &list_autostashes(&refs.sides[loser], self.path)? {
            if !kept.contains(id) {
                let what = [
                    saved_refs::STASH_PREFIX.as_bytes(),
                    saved_refs::short_id(id),
                ];
                refs.save(loser, self.saved_name(loser, &what.concat())?, id)?;
            }
        }
        Ok(())
    }

    /// Returns what the loser has staged since the base, or `None` if that cannot be told.
    fn find_staged(
        &self,
        loser: RepositorySide,
        refs: &RefMerge<'_, '_>,
    ) -> RepositoryResult<Option<StagedChanges>> {
        let [won, lost] = [loser.other(), loser].map(|side| &self.sides[side]);
        let is_at_base = lost.position.commit == self.base_position.commit;
        if lost.activity == IndexActivity::None && is_at_base {
            return Ok(Some(StagedChanges::new()));
        }
        let Some(index) = lost.index.parsed() else {
            return Ok(None);
        };

        let since_head = || lost.position.find_staged(index, &self.repo.objects[loser]);
        if let Some(base) = self.base_index.parsed().filter(|_| is_at_base) {
            let paths = base.differences(index);
            let mut changes: StagedChanges = paths
                .filter(|path| !base.stages_the_same(index, path))
                .map(|path| (path.to_vec(), base.objects_at(path)))
                .collect();
            // To unstage a change means nothing once the winner has committed or left it.
            if won.position.commit != lost.position.commit
                && let Some(since_head) = since_head()
            {
                changes.retain(|path, _| since_head.contains_key(path));
            }
            return Ok(Some(changes));
        }
        if let Some(changes) = since_head() {
            return Ok(Some(changes));
        }

        // A readable commit has another tree than the index. If only the index's tree is readable,
        // an aborted commit may have written it.
        let objects = &self.repo.objects[loser];
        let tree = IndexTrees::new(index, objects.format).map(|trees| trees.root);
        let commit = lost.position.commit.as_deref();
        let ids = [tree, commit.and_then(RepositoryObjectId::from_hex)];
        if ids.iter().flatten().any(|id| objects.find(*id).is_some()) {
            return Ok(None);
        }

        // `git add` clears the index's tree, but a soft reset does not.
        let log = refs.sides[loser].log(&join_paths(self.path, b"logs/HEAD"))?;
        let log = log.unwrap_or_default();
        let last_step = log.lines().next_back().unwrap_or_default();
        let is_fresh = index.knows_its_tree && !last_step.contains_str("\treset:");
        Ok(is_fresh.then(StagedChanges::new))
    }

    /// Returns for each side the changes that it has left staged since the base, and that the other
    /// side has committed, stashed or taken back. Returns `None` if there are none, or if that cannot be told.
    fn find_outdated(&self) -> Option<[StagedChanges; 2]> {
        if self.sides.iter().any(|side| side.has_operation) {
            return None;
        }
        let base = self.base_index.parsed()?;
        let mut objects = self.repo.objects.iter();
        let inherited = objects.find_map(|objects| self.base_position.find_staged(base, objects));
        let inherited = inherited.filter(|changes| !changes.is_empty())?;

        let indexes = for_both(|side| self.sides[side].index.parsed().ok_or(())).ok()?;
        let find_staged = |side: RepositorySide| {
            let position = &self.sides[side].position;
            position.find_staged(indexes[side], &self.repo.objects[side])
        };
        let staged = for_both(|side| find_staged(side).ok_or(())).ok()?;
        Some(BOTH_SIDES.map(|side| {
            let mut changes = staged[side].clone();
            changes.retain(|path, _| {
                inherited.contains_key(path)
                    && indexes[side].objects_at(path) == base.objects_at(path)
                    && !staged[side.other()].contains_key(path)
            });
            changes
        }))
    }

    /// Adds the loser's staged changes to the winner's index, and saves them if one does not fit.
    /// Leaves out the `outdated` changes of both sides. Returns the loser's changes.
    fn merge_staged(
        &self,
        winner: RepositorySide,
        outdated: &[StagedChanges; 2],
        refs: &mut RefMerge<'_, '_>,
        patch: &mut TreePatch,
    ) -> RepositoryResult<StagedChanges> {
        let loser = winner.other();
        let Some(mut staged) = self.find_staged(loser, refs)? else {
            self.save_index(loser, refs, patch)?;
            return Ok(StagedChanges::new());
        };
        staged.retain(|path, _| !outdated[loser].contains_key(path));

        let [won, lost] = [winner, loser].map(|side| &self.sides[side]);
        let has_own_operation = |side: &SideCheckout<'_>| side.has_moved && side.has_operation;
        let mut is_complete = false;
        if let (Some(own), Some(other)) = (won.index.parsed(), lost.index.parsed())
            && own.is_plain()
            && other.is_plain()
            && !has_own_operation(won)
            && !has_own_operation(lost)
        {
            if let Some(base) = self.base_index.parsed() {
                staged.extend(find_new_marks(base, own, other));
            }
            if staged.is_empty() && outdated[winner].is_empty() {
                return Ok(staged);
            }

            let mut combined = own.clone();
            is_complete = apply_staged(&mut combined, other, &staged);
            for (path, committed) in &outdated[winner] {
                if committed.is_empty() || !combined.has_obstacle(path) {
                    combined.reset(path, committed);
                }
            }
            if combined.differences(own).next().is_some() {
                match combined.encode(self.repo.objects[winner].format) {
                    Some(bytes) => {
                        let path = self.repo.full_path(&join_paths(self.path, b"index"));
                        // An earlier time makes git distrust more `stat` data, never less.
                        patch.set_bytes(path, bytes, won.index_mtime.min(lost.index_mtime));
                    }
                    None => is_complete = false,
                }
            }
        }
        if !is_complete && !staged.is_empty() {
            self.save_index(loser, refs, patch)?;
        }
        Ok(staged)
    }

    /// Saves the loser's index as a commit, or else as a conflict copy of the index.
    fn save_index(
        &self,
        loser: RepositorySide,
        refs: &mut RefMerge<'_, '_>,
        patch: &mut TreePatch,
    ) -> RepositoryResult<()> {
        let lost = &self.sides[loser];
        let name = self.saved_name(loser, b"staged")?;
        let format = self.repo.objects[loser].format;
        let existing = RepositoryObjects::new(&self.repo.merged, format)?;
        let commit = lost.index.parsed().and_then(|index| {
            let parent = lost.position.commit.as_deref();
            let parent = parent.and_then(RepositoryObjectId::from_hex);
            let seconds = lost.index_mtime / 1_000_000_000;
            IndexTrees::new(index, format)?.commit(parent, seconds, &existing)
        });
        let Some((id, files)) = commit else {
            if let Some(index) = lost.dir.file(b"index")? {
                patch.keep_as_copy(&index);
            }
            return Ok(());
        };

        for (path, bytes) in files {
            let path = self.repo.full_path(&join_paths(b"objects", &path));
            patch.set_bytes(path, bytes, lost.index_mtime);
        }
        refs.save(loser, name, &id.to_hex())
    }
}

/// Lists the changed paths of a checkout, from the git directory and from the checkout.
pub(super) fn own_paths<'a>(
    repo: &'a RepositorySides<'_>,
    checkout: &'a [u8],
) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
    repo.changed_below(checkout).filter_map(move |path| {
        let (owner, inner) = split_checkout(path);
        (owner == checkout).then_some((path, inner))
    })
}

/// Returns whether a side has begun, continued or ended an operation.
fn has_taken_step(
    refs: &RefMerge<'_, '_>,
    checkout: &[u8],
    side: RepositorySide,
) -> RepositoryResult<bool> {
    for (path, inner) in own_paths(refs.repo, checkout) {
        let is_step = is_operation_path(inner) && !is_ref_storage(inner);
        if is_step && refs.repo.versions(path)?.is_changed_by(side) {
            return Ok(true);
        }
    }

    let mut names = refs.base.own_names(checkout)?;
    names.extend(refs.sides[side].own_names(checkout)?);
    for name in names.iter().filter(|name| is_operation_path(name)) {
        let path = join_paths(checkout, name);
        if refs.base.value(&path)? != refs.sides[side].value(&path)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Compares the base's index with a side's.
fn index_activity(
    repo: &RepositorySides<'_>,
    checkout: &[u8],
    side: RepositorySide,
    indexes: [&CheckoutIndex; 2],
) -> RecordResult<IndexActivity> {
    let versions = repo.versions(&join_paths(checkout, b"index"))?;
    if !versions.is_changed_by(side) {
        return Ok(IndexActivity::None);
    }
    Ok(match indexes {
        [CheckoutIndex::Parsed(old), CheckoutIndex::Parsed(new)] => {
            match old.differences(new).next() {
                Some(_) => IndexActivity::Changed,
                None => IndexActivity::None,
            }
        }
        _ => IndexActivity::Unknown,
    })
}

/// Returns the entries in which `other` has changed only a mark, as new sparse patterns do, and which
/// `own` has left alone.
fn find_new_marks(base: &GitIndex, own: &GitIndex, other: &GitIndex) -> StagedChanges {
    let marked = base.differences(other).filter(|path| {
        base.stages_the_same(other, path) && own.objects_at(path) == base.objects_at(path)
    });
    let changes = marked.map(|path| (path.to_vec(), base.objects_at(path)));
    changes.collect()
}

/// Copies the `staged` paths of `other` into `index`, where `index` still has what they replace.
/// Returns whether `index` then has all of them.
fn apply_staged(index: &mut GitIndex, other: &GitIndex, staged: &StagedChanges) -> bool {
    let (additions, removals): (Vec<_>, Vec<_>) = staged
        .iter()
        .partition(|(path, _)| other.paths.contains_key(*path));
    let mut is_complete = true;
    // A removal can make room for an addition.
    for (path, before) in removals.into_iter().chain(additions) {
        let current = index.objects_at(path);
        if current == other.objects_at(path) {
            continue;
        }
        if current != *before || index.has_obstacle(path) {
            is_complete = false;
        } else if let Some(entries) = other.paths.get(path) {
            index.paths.insert(path.clone(), entries.clone());
        } else {
            index.paths.remove(path);
        }
    }
    is_complete
}
