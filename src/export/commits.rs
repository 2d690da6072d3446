//! Maps content commits to the commits that git clients see.
//!
//! Invariants: the result depends only on the commit, its history and its records, so all nodes compute the same ids.
//! If one folder commit descends from another, the descendant's exported form descends from the ancestor's exported
//! form or is the same commit. The exception is a replacement commit between the two folder commits.

use std::cell::{Cell, OnceCell};
use std::collections::{BTreeSet, HashSet};

use cellfs_base::id::{FileId, Oid};
use cellfs_base::name::EntryName;
use cellfs_base::stamp::Dot;
use cellfs_commits::ancestry::RecordFinder;
use cellfs_commits::view::HeadInfo;
use cellfs_model::frozen::export::{has_third_rules, names_second_rules};
use cellfs_model::merge::pushed_tree::have_same_files;
use cellfs_model::merge::view::{EXPORT_HEADER, IDS_HEADER, MERGE_HEADER, dot_of};
use cellfs_model::merge::{escape, visible};
use cellfs_model::record::commit_graph::CommitGraph;
use cellfs_model::record::git_commit::{self, GitCommit};
use cellfs_model::record::model::FileKind;
use cellfs_model::record::state::RecordState;
use cellfs_model::record::{RecordResult, RecordStore, commit, git_tree};
use cellfs_storage::git::objects::ObjectStore;
use cellfs_storage::git::repo::BareRepo;

use super::index::{ExportIndex, ExportStatus, ExportedCommit};
use super::orphans::OrphanSearches;
use super::trash_moves::{TrashedItems, diff_trashes};
use super::tree::{ExportFindings, ParentTree, TreeExport};
use super::{KEEPS_TRAILER, REFRESH_MESSAGE, REPLACEMENT_MESSAGE, read_pointer};

/// The value of [`EXPORT_HEADER`] in a rewritten commit, which is never rewritten again.
pub(super) const REWRITTEN: &[u8] = b"done";
/// Replaces the message of a commit that changes a hidden file.
pub(super) const ANONYMOUS_MESSAGE: &[u8] = b"Update files\n";

/// The most record commits that stay known between two exports.
const KEPT_RECORDS_MAX: usize = 4096;

/// Where the export reads and writes.
#[derive(Clone, Copy)]
pub(super) struct ExportSource<'a> {
    pub(super) src: RecordStore<'a>,
    pub(super) repo: &'a BareRepo,
    pub(super) graph: CommitGraph<'a>,
    pub(super) heads: &'a [HeadInfo],
}

/// A content commit with its place in the history.
pub(super) struct ExportInput {
    pub(super) id: Oid,
    commit: GitCommit,
    /// The records that were committed with the content. A derived merge has no records.
    state: Option<RecordState>,
    /// The commit's parents. If the commit applies a forced push, also the replaced commits. All predecessors must be
    /// in the index before the commit is exported.
    pub(super) predecessors: Vec<Oid>,
    /// The exported form that a replacement commit names, and that the commit's record carries.
    replacement: Option<Oid>,
}

/// The export's state for one volume.
#[derive(Debug)]
pub(super) struct CommitExporter {
    pub(super) index: ExportIndex,
    pub(super) orphan_searches: OrphanSearches,
    /// Finds the record commit that was made together with a content commit.
    records: RecordFinder<(Dot, Oid)>,
}

impl CommitExporter {
    pub(super) fn new(index: ExportIndex) -> Self {
        Self {
            index,
            orphan_searches: OrphanSearches::default(),
            records: RecordFinder::default(),
        }
    }

    /// Frees what the export of a long backlog has needed.
    pub(super) fn release_memory(&mut self) {
        if self.records.visited_count() > KEPT_RECORDS_MAX {
            self.records = RecordFinder::default();
        }
    }

    pub(super) fn read(&mut self, from: ExportSource<'_>, id: Oid) -> RecordResult<ExportInput> {
        let objects = from.src.objs;
        let commit = git_commit::read(objects, &id)?;
        let mut state = None;
        let mut predecessors = Vec::new();
        let mut replacement = None;
        if is_folder_commit(&commit) {
            predecessors.clone_from(&commit.parents);
            if let Some(dot) = dot_of(&commit)
                && let Some(record) = self.find_record(from, dot, id)?
            {
                state = Some(record.state);
                replacement = named_replacement(&commit).filter(|id| record.tips.contains(id));
                for head in &record.frontier {
                    let content = commit::decode(objects, head)?.head.content;
                    predecessors.extend(content.filter(|c| *c != id && !predecessors.contains(c)));
                }
            }
        }
        Ok(ExportInput {
            id,
            commit,
            state,
            predecessors,
            replacement,
        })
    }

    fn find_record(
        &mut self,
        from: ExportSource<'_>,
        dot: Dot,
        content: Oid,
    ) -> RecordResult<Option<commit::RecordCommit>> {
        self.records.add_heads(from.heads);
        self.records
            .find(from.src.objs, dot, (dot, content), |commit| {
                Some((commit.head.stamp.dot(), commit.head.content?))
            })
    }

    fn exported(&self, id: Oid) -> ExportedCommit {
        let status = ExportStatus::Pushed;
        self.index.get(&id).unwrap_or(ExportedCommit { id, status })
    }

    /// Writes the exported form of one commit.
    pub(super) fn export(
        &self,
        from: ExportSource<'_>,
        input: &ExportInput,
    ) -> RecordResult<ExportedCommit> {
        let id = input.id;
        let commit = &input.commit;
        let unchanged = |status| Ok(ExportedCommit { id, status });
        if !is_folder_commit(commit) {
            return unchanged(ExportStatus::Pushed);
        }

        // A pusher's state borrows the dot of another commit. To the pusher, the state is the pushed commit, which is
        // the state's parent.
        let is_recorded = |dot| from.heads.iter().any(|head| head.has_seen(dot));
        if let ([pushed], None) = (commit.parents.as_slice(), input.state)
            && dot_of(commit).is_some_and(is_recorded)
        {
            return Ok(ExportedCommit {
                status: ExportStatus::Current,
                ..self.exported(*pushed)
            });
        }

        let status_of = |id: &Oid| self.exported(*id).status;
        let follows = |status| input.predecessors.iter().any(|p| status_of(p) == status);
        let was_withholding = follows(ExportStatus::Withholding);
        if commit.header(EXPORT_HEADER).is_none()
            && !was_withholding
            && !follows(ExportStatus::Current)
        {
            return unchanged(ExportStatus::Legacy);
        }
        if let Some(id) = input.replacement {
            let status = if was_withholding {
                ExportStatus::Withholding
            } else {
                ExportStatus::Current
            };
            return Ok(ExportedCommit { id, status });
        }

        let is_refresh = commit.message.starts_with(REFRESH_MESSAGE.as_bytes());
        let (tree, findings) = self.export_tree(from, input, is_refresh)?;
        let status = if findings.needs_refresh || (was_withholding && !is_refresh) {
            ExportStatus::Withholding
        } else {
            ExportStatus::Current
        };
        let mut parents = BTreeSet::from_iter(commit.parents.iter().map(|p| self.exported(*p).id));
        parents.extend(kept_commit(commit).filter(|id| self.index.get(id).is_some()));
        if tree == commit.tree && parents == commit.parents.iter().copied().collect() {
            return unchanged(status);
        }

        let mut parents = Vec::from_iter(parents);
        if parents.len() > 1 {
            parents = from.graph.independent(&parents)?;
        }
        let id = rewrite(from.src.objs, commit, tree, parents, &findings)?;
        Ok(ExportedCommit { id, status })
    }

    /// Whether a refresh commit on top of a legacy commit would change the tree that clients see.
    pub(super) fn refresh_changes(
        &self,
        from: ExportSource<'_>,
        id: Oid,
        state: RecordState,
    ) -> RecordResult<bool> {
        let commit = git_commit::read(from.src.objs, &id)?;
        let input = ExportInput {
            id,
            commit,
            state: Some(state),
            predecessors: vec![id],
            replacement: None,
        };
        let is_refresh = true;
        let (refreshed, _) = self.export_tree(from, &input, is_refresh)?;
        Ok(refreshed != input.commit.tree)
    }

    fn export_tree(
        &self,
        from: ExportSource<'_>,
        input: &ExportInput,
        is_refresh: bool,
    ) -> RecordResult<(Oid, ExportFindings)> {
        let objects = from.src.objs;
        // A forced push can also go back to a commit of the folder.
        let is_forced = input.commit.parents.len() == 1 && input.predecessors.len() > 1;
        let mut parents = Vec::new();
        for id in self.comparable_commits(objects, &input.predecessors)? {
            let exported = self.exported(id);
            let was_pushed = exported.status == ExportStatus::Pushed;
            let parent = git_commit::read(objects, &id)?;
            parents.push(ParentTree {
                content: Some(parent.tree),
                // A pushed commit has no version, and what it has in a trash is tracked.
                has_third_rules: has_third_rules(if was_pushed { &input.commit } else { &parent }),
                exported: Some(git_commit::read(objects, &exported.id)?.tree),
                is_pushed: if input.commit.parents.contains(&id) {
                    is_forced || was_pushed
                } else {
                    !input.predecessors.contains(&id) && was_pushed
                },
            });
        }

        let is_pushed = |id: &Oid| self.exported(*id).status == ExportStatus::Pushed;
        let clone_base = Cell::new(input.commit.parents.iter().copied().find(is_pushed));
        let untrashed = OnceCell::new();
        let leaves_trash = |path: &[u8], blob: Oid| {
            let (moved, items) = match untrashed.get() {
                Some(known) => known,
                None => {
                    let mut moved = HashSet::new();
                    let mut items = TrashedItems::default();
                    for tree in parents.iter().filter_map(|parent| parent.content) {
                        moved.extend(diff_trashes(objects, tree, input.commit.tree)?);
                        items.add(objects, tree)?;
                    }
                    untrashed.get_or_init(|| (moved, items))
                }
            };
            Ok(moved.contains(&blob) || items.has_original(objects, path, blob)?)
        };
        let export = TreeExport {
            leaves_trash: &leaves_trash,
            was_cloned: &|path| was_cloned(objects, &clone_base, path),
            objects,
            applies_push: input.state.is_some()
                && input.predecessors.len() > 1
                && parents.len() > 1
                && parents.iter().any(|p| p.is_pushed),
            parents: &parents,
            is_refresh,
            guards_misread_rules: has_third_rules(&input.commit)
                || names_second_rules(&input.commit),
            has_third_rules: has_third_rules(&input.commit),
            is_pointer: &|blob| Ok(read_pointer(from.repo, blob)?.is_some()),
            is_large: &|path| match &input.state {
                Some(state) => is_large(from.src, state, path).map(Some),
                None => Ok(None),
            },
        };
        export.run(input.commit.tree)
    }

    /// Skips legacy commits, which contain ignored files whether or not a client added the files. If no other commit is
    /// left, returns the nearest pushed ancestors.
    fn comparable_commits(
        &self,
        objects: &dyn ObjectStore,
        predecessors: &[Oid],
    ) -> RecordResult<Vec<Oid>> {
        let mut level = predecessors.to_vec();
        let mut visited = HashSet::new();
        loop {
            let (legacy, others): (Vec<Oid>, Vec<Oid>) = level
                .drain(..)
                .partition(|id| self.exported(*id).status == ExportStatus::Legacy);
            if legacy.is_empty() || !others.is_empty() {
                return Ok(others);
            }
            for id in legacy {
                let parents = git_commit::read(objects, &id)?.parents;
                level.extend(parents.into_iter().filter(|p| visited.insert(*p)));
            }
        }
    }
}

/// Whether a node made the commit. `git commit --amend` copies the headers but not the committer.
pub(super) fn is_made_by_node(commit: &GitCommit) -> bool {
    use bstr::ByteSlice;
    let committed_by = |address: &str| commit.committer.contains_str(address);
    (dot_of(commit).is_some() && committed_by("@cellfs>"))
        || (commit.header(MERGE_HEADER).is_some() && committed_by(git_commit::EMAIL))
}

/// Whether the export applies to the commit: a node made the commit, and the commit is no rewritten copy.
pub(super) fn is_folder_commit(commit: &GitCommit) -> bool {
    is_made_by_node(commit) && commit.header(EXPORT_HEADER) != Some(REWRITTEN)
}

/// Whether an exported commit may get another id, as long as no client is known to have the commit.
pub(super) fn may_be_replaced(commit: &GitCommit) -> bool {
    is_made_by_node(commit)
        && (names_second_rules(commit) || commit.header(MERGE_HEADER).is_some())
        && kept_commit(commit).is_none()
}

fn named_replacement(commit: &GitCommit) -> Option<Oid> {
    let hex = commit
        .message
        .strip_prefix(REPLACEMENT_MESSAGE.as_bytes())?;
    Oid::from_hex(hex.trim_ascii_end()).ok()
}

/// Returns the ancestor that a refresh commit keeps in the exported history unchanged.
fn kept_commit(commit: &GitCommit) -> Option<Oid> {
    let trailer = commit.message.strip_prefix(REFRESH_MESSAGE.as_bytes())?;
    let hex = trailer.strip_prefix(KEEPS_TRAILER.as_bytes())?;
    Oid::from_hex(hex.trim_ascii_end()).ok()
}

/// Writes a commit with another tree and other parents, unless clients would see no change.
pub(super) fn rewrite(
    objects: &dyn ObjectStore,
    original: &GitCommit,
    tree: Oid,
    parents: Vec<Oid>,
    findings: &ExportFindings,
) -> RecordResult<Oid> {
    if let [parent] = parents.as_slice()
        && have_same_files(objects, git_commit::read(objects, parent)?.tree, tree)?
    {
        return Ok(*parent);
    }

    let mut commit = GitCommit {
        tree,
        parents,
        ..original.clone()
    };
    let headers = &mut commit.extra;
    headers.retain(|(name, _)| name != EXPORT_HEADER.as_bytes());
    headers.push((EXPORT_HEADER.into(), REWRITTEN.to_vec()));
    if findings.hidden_changed && !commit.message.starts_with(REFRESH_MESSAGE.as_bytes()) {
        headers.retain(|(name, _)| name != IDS_HEADER.as_bytes());
        commit.message = ANONYMOUS_MESSAGE.to_vec();
    }
    commit.put(objects)
}

/// Whether the nearest folder commit among the first parents of `base` contains `path`. Moves `base` to the folder
/// commit, so that further calls need no walk.
fn was_cloned(
    objects: &dyn ObjectStore,
    base: &Cell<Option<Oid>>,
    path: &[u8],
) -> RecordResult<bool> {
    while let Some(id) = base.get() {
        let commit = git_commit::read(objects, &id)?;
        if dot_of(&commit).is_none() {
            base.set(commit.parents.first().copied());
            continue;
        }
        let mut tree = commit.tree;
        for name in path.split(|byte| *byte == b'/') {
            match git_tree::find(objects, &tree, name)? {
                Some(entry) if entry.is_tree() => tree = entry.id,
                other => return Ok(other.is_some()),
            }
        }
        break;
    }
    Ok(false)
}

fn is_large(src: RecordStore<'_>, state: &RecordState, path: &[u8]) -> RecordResult<bool> {
    let mut directories = vec![FileId::ROOT];
    let mut kind = FileKind::Dir;
    for name in path.split(|byte| *byte == b'/') {
        let Ok(name) = EntryName::new(escape::unescape(name)) else {
            return Ok(false);
        };
        let Some(entry) = visible::lookup(src, state, &directories, &name)? else {
            return Ok(false);
        };
        directories = entry.dirs;
        kind = entry.kind;
    }
    Ok(kind == FileKind::Large)
}
