//! Names the refs that keep one side's work after a merge, and lists them as a conflict.
//!
//! A branch `main` of the node `laptop` is kept as the branch `cellfs/laptop/main`. Everything else
//! is kept below `refs/cellfs/laptop`. Threads: any.

use bstr::ByteSlice;
use cellfs_base::id::FileId;
use cellfs_base::path::{join_paths, strip_directory};
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::record::RecordResult;

use super::directory::{RepositoryResult, StateDirectory, StoredContentReader, if_here};
use super::layout::RepositoryLayout;
use super::refs::{BRANCHES, GitRefs, SYMBOLIC_PREFIX};

const SAVED_BRANCHES: &[u8] = b"refs/heads/cellfs";
const SAVED_OTHERS: &[u8] = b"refs/cellfs";
pub(super) const STASH_PREFIX: &str = "stash-";
/// Marks a working tree outside the volume whose checkout has got a new name.
pub(super) const WORKING_TREE_PREFIX: &str = "worktree-";

/// Returns the name under which a node's value of the ref `name` is kept.
pub(super) fn name_for_ref(node: &str, name: &[u8]) -> Vec<u8> {
    match name.strip_prefix(BRANCHES) {
        Some(branch) => [SAVED_BRANCHES, node.as_bytes(), branch].join(&b'/'),
        None => name_for_work(node, name.strip_prefix(b"refs/").unwrap_or(name)),
    }
}

/// Returns the name under which a node's work is kept that had no ref, such as `detached`.
pub(super) fn name_for_work(node: &str, what: &[u8]) -> Vec<u8> {
    [SAVED_OTHERS, node.as_bytes(), what].join(&b'/')
}

/// Returns a variant of a saved ref's name that only the commit `value` gets.
pub(super) fn unique_name(name: &[u8], value: &[u8]) -> Vec<u8> {
    let below = |dir: &[u8]| strip_directory(name, dir);
    let rest = below(SAVED_BRANCHES).or_else(|| below(SAVED_OTHERS));
    let (node, what) = rest
        .and_then(|rest| rest.split_once_str("/"))
        .unwrap_or_default();
    // A flat name outside the branches cannot be a directory of another ref.
    let what = [&what.replace("/", "-"), short_id(value)].join(&b'-');
    [SAVED_OTHERS, node, &what].join(&b'/')
}

pub(super) fn short_id(value: &[u8]) -> &[u8] {
    &value[..value.len().min(10)]
}

/// A ref that keeps one side's work.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavedRef {
    /// The path that the ref has as a loose file.
    pub path: Vec<u8>,
    /// The node that did the work.
    pub node: String,
    /// The arguments of the git commands that settle the ref, in order.
    pub commands: Vec<Vec<String>>,
}

/// A repository with work that a person has yet to settle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnsettledRepository {
    /// The path of the git directory.
    pub git_dir: Vec<u8>,
    /// The path of the working tree, or of the git directory if there is none.
    pub directory: Vec<u8>,
    /// When the repository last changed, in seconds since 1970.
    pub seconds: i64,
    /// The refs that keep the work.
    pub refs: Vec<SavedRef>,
}

/// Returns the saved refs of the directory `dir`, if it is a git directory and has any.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn find_unsettled(
    at: IntentContext<'_>,
    large: &dyn StoredContentReader,
    dir: FileId,
) -> RecordResult<Option<UnsettledRepository>> {
    let mut layout = RepositoryLayout::new(StateDirectory::root(at, large));
    let Some(place) = layout.place_of(dir)?.cloned() else {
        return Ok(None);
    };
    if place.git_dir.is_none_or(|id| !place.dirs.contains(&id)) {
        return Ok(None);
    }

    let working_tree = layout.working_tree_of(&place.path)?;
    let git_dir = layout.root.with_dirs(place.dirs);
    let refs = if_here(list_saved(&git_dir, &place.path, working_tree.is_some()))?;
    let Some(refs) = refs.filter(|refs| !refs.is_empty()) else {
        return Ok(None);
    };
    let mtime = git_dir.list()?.iter().map(|entry| entry.mtime).max();
    Ok(Some(UnsettledRepository {
        directory: working_tree.unwrap_or_else(|| place.path.clone()),
        git_dir: place.path,
        seconds: mtime.unwrap_or(0) / 1_000_000_000,
        refs,
    }))
}

fn list_saved(
    git_dir: &StateDirectory<'_>,
    path: &[u8],
    can_merge: bool,
) -> RepositoryResult<Vec<SavedRef>> {
    let refs = GitRefs::read(git_dir)?;
    let head = refs.head(b"")?.filter(|_| can_merge).unwrap_or_default();
    let current_branch = head.strip_prefix(&[SYMBOLIC_PREFIX, BRANCHES].concat()[..]);
    let mut saved = Vec::new();
    for dir in [SAVED_BRANCHES, SAVED_OTHERS] {
        for name in refs.names_below(dir)? {
            let Some((node, what)) = name[dir.len() + 1..].split_once_str("/") else {
                continue;
            };
            let node = node.to_str_lossy().into_owned();
            let is_current = dir == SAVED_BRANCHES && current_branch == Some(what);
            let commands = settling_commands(&name, &node, &what.to_str_lossy(), is_current);
            saved.push(SavedRef {
                path: join_paths(path, &name),
                node,
                commands,
            });
        }
    }
    Ok(saved)
}

/// Returns the commands that remove a saved ref without losing its commit.
fn settling_commands(name: &[u8], node: &str, what: &str, is_current: bool) -> Vec<Vec<String>> {
    let full_name = &*name.to_str_lossy();
    let new_name = &format!("{what}-from-{node}");
    let delete = vec!["update-ref", "-d", full_name];
    let commands = match full_name.strip_prefix("refs/heads/") {
        Some(branch) if is_current => vec![
            // Two new repositories of one name share no commit, and git merges no staged changes.
            vec![
                "merge",
                "--no-edit",
                "--autostash",
                "--allow-unrelated-histories",
                branch,
            ],
            vec!["branch", "-d", branch],
        ],
        Some(branch) => vec![vec!["branch", "-m", branch, new_name]],
        None if what.starts_with(STASH_PREFIX) => {
            vec![vec!["stash", "store", "-m", new_name, full_name], delete]
        }
        None if what.starts_with(WORKING_TREE_PREFIX) => vec![vec!["worktree", "repair"], delete],
        None => match new_name.strip_prefix("tags/") {
            Some(tag) => vec![vec!["tag", tag, full_name], delete],
            None => vec![vec!["branch", new_name, full_name], delete],
        },
    };
    let to_owned = |words: Vec<&str>| words.into_iter().map(str::to_owned).collect();
    commands.into_iter().map(to_owned).collect()
}
