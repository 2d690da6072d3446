//! Keeps a git repository in the folder usable when two nodes change it at the same time.
//!
//! The join decides for every file separately, so it can pair one node's index with another node's
//! branch. This module plans the ordinary changes that turn the joined files into a repository that
//! git itself could have made. The join is unchanged. `docs/dev/repositories.md` states the rules.
//!
//! Invariants: a plan keeps every uncommitted edit, and every commit that a side has on a ref or in
//! its stash. Nodes that can read the same large files plan the same content, whichever side is
//! their own. Pure except for reading objects. Threads: any.

pub mod adopted;
mod ancestry;
pub(crate) mod changed_paths;
mod checkout;
mod config;
mod config_merge;
pub mod directory;
mod filters;
pub(crate) mod format;
pub(crate) mod gate;
pub(crate) mod index;
pub mod index_stat;
pub mod layout;
mod line_sets;
pub(crate) mod local_index;
mod namesakes;
mod object_ids;
mod objects;
mod other_files;
mod patch;
mod pruned;
mod ref_merge;
mod ref_storage;
mod reflog;
mod refs;
mod reftable;
mod reftable_writer;
pub mod saved_refs;
mod sides;
mod staged;
mod working_files;

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::path::join_paths;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::join::MergeHead;
use cellfs_model::merge::visible::{self, VisibleEntry};
use cellfs_model::record::change::RecordChange;
use cellfs_model::record::draft::DotResolver;
use cellfs_model::record::model::{FileKind, TypedBlob};
use cellfs_model::record::state::RecordState;
use cellfs_model::record::{RecordResult, RecordStore};
use cellfs_storage::git::objects::ObjectKind;

use self::changed_paths::ChangedPaths;
use self::checkout::{CheckoutMerge, KeptCheckout};
use self::directory::{RepositoryResult, StateDirectory, StoredContentReader, if_here};
use self::format::{CONFIG, RepositoryFormat};
use self::index::GitIndex;
use self::index_stat::INDEX_NAME;
use self::patch::TreePatch;
use self::ref_merge::RefMerge;
use self::sides::{BOTH_SIDES, RepositorySide, RepositorySides, StateRoots};

/// The message of a commit that holds a plan, and nothing that a person did.
pub const REPAIR_MESSAGE: &str =
    "keep a git repository whole\n\nTwo nodes changed the repository at the same time.\n";

/// Plans the repair of the repositories in a joined state.
#[derive(Clone, Copy)]
pub struct RepairPlanner<'a> {
    /// Has the objects of all states, and takes the new blobs.
    pub src: RecordStore<'a>,
    /// Finds the commits of both sides.
    pub dots: &'a dyn DotResolver,
    /// Reads packs and indexes that are large files.
    pub large: &'a dyn StoredContentReader,
    /// Returns an unused file id.
    pub mint_id: &'a dyn Fn() -> FileId,
    /// Returns whether a purge has removed the content of a file. No plan brings it back.
    pub is_purged: &'a dyn Fn(TypedBlob) -> bool,
}

impl std::fmt::Debug for RepairPlanner<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RepairPlanner").finish_non_exhaustive()
    }
}

/// Two concurrent states, in which every repository is whole, and their join.
#[derive(Clone, Copy, Debug)]
pub struct JoinedStates {
    /// The concurrent states.
    pub sides: [RecordState; 2],
    /// The state that the planned changes apply to.
    pub merged: RecordState,
}

/// What decides between the two sides of a repository.
#[derive(Clone, Copy, Debug)]
enum MergeBasis {
    /// The state that both sides began with.
    Base {
        state: RecordState,
        /// No commit has this state. Each side has repaired the same commits by itself.
        is_derived: bool,
    },
    /// This side has seen everything that people did on the other side.
    Leader(RepositorySide),
    /// The sides differ only in how they repaired the same work.
    EitherSide,
}

impl RepairPlanner<'_> {
    /// Plans the changes after the head `theirs` has been joined with the heads `ours`.
    ///
    /// # Errors
    /// Fails if a state or a commit cannot be read.
    pub fn plan_for_heads(
        self,
        ours: &[MergeHead],
        theirs: &MergeHead,
        states: &JoinedStates,
    ) -> RecordResult<Vec<RecordChange>> {
        self.plan(states, || ancestry::find_basis(self, ours, theirs))
    }

    /// Plans the changes for two states that both follow from `base`.
    ///
    /// # Errors
    /// Fails if a state cannot be read.
    pub fn plan_for_states(
        self,
        base: RecordState,
        states: &JoinedStates,
    ) -> RecordResult<Vec<RecordChange>> {
        let basis = MergeBasis::Base {
            state: base,
            is_derived: false,
        };
        self.plan(states, || Ok(basis))
    }

    /// Calls `find_basis` only if both sides have changed the same git directory.
    fn plan(
        self,
        states: &JoinedStates,
        find_basis: impl FnOnce() -> RecordResult<MergeBasis>,
    ) -> RecordResult<Vec<RecordChange>> {
        let root = |state| {
            let src = self.src;
            StateDirectory::root(IntentContext { src, state }, self.large)
        };
        let sides = states.sides.each_ref().map(root);
        let merged = root(&states.merged);
        let Some(changed) = ChangedPaths::find(&sides, merged.clone())? else {
            return Ok(Vec::new());
        };
        let basis = find_basis()?;
        let base = match &basis {
            MergeBasis::Base { state, .. } => root(state),
            MergeBasis::Leader(_) | MergeBasis::EitherSide => merged.clone(),
        };
        let roots = StateRoots {
            base,
            sides,
            merged,
        };

        let mut patch = TreePatch::default();
        for repository in &changed.repositories {
            let repo = RepositorySides::new(self, &roots, &changed, repository)?;
            // If this node lacks an index, the node that wrote it plans instead.
            if let Some(planned) = if_here(plan_repository(&repo, basis))? {
                patch.extend(planned);
            }
        }
        patch.leave_out(self.is_purged);
        patch.into_changes(&roots, self.mint_id)
    }
}

/// Returns whether `new` only renews the `stat` data of the git index `old`, as `git status` does.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn is_refresh_of_index(
    at: IntentContext<'_>,
    old: &VisibleEntry,
    new: TypedBlob,
) -> RecordResult<bool> {
    let head = EntryName::new(b"HEAD").unwrap_or_else(|_| unreachable!("a name"));
    if old.name.as_bytes() != INDEX_NAME
        || visible::lookup(at.src, at.state, &old.parents, &head)?.is_none()
    {
        return Ok(false);
    }
    let parse = |(kind, blob): TypedBlob| {
        let bytes = (kind == FileKind::File).then(|| at.src.objs.get(&blob, ObjectKind::Blob));
        GitIndex::parse(&bytes?.ok()?)
    };
    let indexes = parse(old.content()).zip(parse(new));
    Ok(indexes.is_some_and(|(old, new)| old.differences(&new).next().is_none()))
}

/// Returns the version that has replaced a git index while a command was writing it, if that version is only another
/// node's refresh. The write may replace such a version.
pub fn find_unseen_refresh(
    base: IntentContext<'_>,
    seen: &VisibleEntry,
) -> RecordResult<Option<VisibleEntry>> {
    if seen.name.as_bytes() != INDEX_NAME {
        return Ok(None);
    }
    match visible::lookup(base.src, base.state, &seen.parents, &seen.name)? {
        Some(now)
            if now.id() == seen.id()
                && now.versions != seen.versions
                && is_refresh_of_index(base, seen, now.content())? =>
        {
            Ok(Some(now))
        }
        _ => Ok(None),
    }
}

fn plan_repository(repo: &RepositorySides<'_>, basis: MergeBasis) -> RepositoryResult<TreePatch> {
    let mut patch = TreePatch::default();
    for dir in repo.sides.iter().chain([&repo.merged]) {
        if format::names_unknown_format(&dir.read(CONFIG)?) {
            return Ok(patch);
        }
    }

    match basis {
        MergeBasis::Leader(side) => take_whole(repo, Some(side), &mut patch)?,
        MergeBasis::EitherSide => take_whole(repo, repo.greater_side()?, &mut patch)?,
        MergeBasis::Base { is_derived, .. } => combine(repo, is_derived, &mut patch)?,
    }
    Ok(patch)
}

/// Gives the git directory and its working trees the state that they have on one side. `side` is
/// `None` if the sides have equal git directories.
fn take_whole(
    repo: &RepositorySides<'_>,
    side: Option<RepositorySide>,
    patch: &mut TreePatch,
) -> RepositoryResult<()> {
    repo.take_below(b"", side.unwrap_or(RepositorySide::First), patch)?;
    for checkout in repo.checkouts()? {
        working_files::take_all(repo, &checkout, side, patch)?;
    }
    Ok(())
}

/// Combines the work of both sides.
fn combine(
    repo: &RepositorySides<'_>,
    is_base_derived: bool,
    patch: &mut TreePatch,
) -> RepositoryResult<()> {
    for side in BOTH_SIDES {
        if !repo.sides[side].is_git_directory()? {
            return settle_removal(repo, b"", side, patch).map(drop);
        }
    }
    // No repository can have the refs and objects of both hash functions.
    if repo.formats[0].objects != repo.formats[1].objects {
        return Ok(());
    }

    other_files::merge(repo, patch)?;
    pruned::keep_needed(repo, patch)?;
    line_sets::merge(repo, patch)?;
    let format = RepositoryFormat::parse(&config_merge::merge(repo, CONFIG, patch)?);

    let mut refs = RefMerge::new(repo)?;
    let checkouts = settle_checkouts(&mut refs, is_base_derived, patch)?;
    checkout::hold_positions(&mut refs, &checkouts)?;
    // Both sides have the main checkout, and it comes first.
    reflog::merge_stashes(&mut refs, checkouts[0].winner())?;
    refs.save_displaced()?;
    for checkout in checkouts.iter().filter(|kept| kept.sides.len() > 1) {
        reflog::merge_logs(&mut refs, checkout)?;
    }
    refs.write(&checkouts, format.is_reftable, patch)
}

/// Plans each checkout apart from its refs, and returns those that stay.
fn settle_checkouts(
    refs: &mut RefMerge<'_, '_>,
    is_base_derived: bool,
    patch: &mut TreePatch,
) -> RepositoryResult<Vec<KeptCheckout>> {
    let repo = refs.repo;
    let mut kept: Vec<KeptCheckout> = Vec::new();
    for path in repo.checkouts()? {
        // A checkout that has moved here has a shorter name, and so came earlier.
        if kept.iter().any(|checkout| checkout.path == path) {
            continue;
        }
        let separated = namesakes::separate(refs, &path, patch)?;
        if !separated.is_empty() {
            kept.extend(separated);
            continue;
        }

        let sides = match repo.sides_with_checkout(&path)?[..] {
            [] => continue,
            [only] => {
                let was_removed = repo.base.subdirectory(&path)?.file(b"HEAD")?.is_some();
                if was_removed && !settle_removal(repo, &path, only.other(), patch)? {
                    continue;
                }
                vec![only]
            }
            _ => {
                config_merge::merge(repo, &join_paths(&path, b"config.worktree"), patch)?;
                let merge = CheckoutMerge::new(repo, refs, &path)?;
                let winner = merge.settle(refs, is_base_derived, patch)?;
                vec![winner, winner.other()]
            }
        };
        kept.push(KeptCheckout {
            source: path.clone(),
            path,
            sides,
        });
    }
    Ok(kept)
}

/// Decides about a git directory, or a linked checkout in it, that the side `remover` has removed.
/// It comes back whole if the other side has worked in it or with its objects, and otherwise goes
/// entirely. Returns whether it comes back.
fn settle_removal(
    repo: &RepositorySides<'_>,
    checkout: &[u8],
    remover: RepositorySide,
    patch: &mut TreePatch,
) -> RepositoryResult<bool> {
    let keeper = remover.other();
    let is_needed = if checkout.is_empty() {
        repo.may_use_any_object(keeper)?
    } else {
        repo.has_worked_below(checkout, keeper)?
    };
    if !is_needed {
        repo.take_below(checkout, remover, patch)?;
        return Ok(false);
    }
    repo.take_below(checkout, keeper, patch)?;
    for restored in repo.checkouts()? {
        if checkout.is_empty() || restored == checkout {
            working_files::restore_tracked(repo, &restored, keeper, patch)?;
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests;
