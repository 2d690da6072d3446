//! Real git works in three directories, whose states meet in random orders and are repaired.
//!
//! Unlike nodes on a network, these nodes also receive single earlier commits, and often repair the
//! same commits at the same time.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use cellfs_base::id::{FileId, Oid};
use cellfs_model::merge::intent::{self, EntryTarget, IntentContext};
use cellfs_model::merge::visible::{EntryRole, VisibleEntry};
use cellfs_model::record::change::{MetadataUpdate, RecordChange};
use cellfs_model::record::git_commit::{self, GitCommit};
use cellfs_model::record::git_tree;
use cellfs_model::record::model::{FileKind, NO_BLOB};
use cellfs_model::test_kit::{MergeTestWorld, name};
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};
use testkit::git_work::{GitLedger, RepositoryWork, run_script};

use crate::git::directory::StoredContentReader;
use crate::git::{JoinedStates, REPAIR_MESSAGE, RepairPlanner};

const NODES: usize = 3;
const EVENTS: usize = 30;
/// Repairs answer each other at most this often before the nodes agree.
const FINAL_EXCHANGES_MAX: usize = 6;

struct NoLargeFiles;

impl StoredContentReader for NoLargeFiles {
    fn len(&self, _: &Oid) -> Option<u64> {
        None
    }

    fn read(&self, _: &Oid, _: u64, _: u32) -> Option<Vec<u8>> {
        None
    }
}

struct GitNode {
    dir: PathBuf,
    heads: Vec<usize>,
    work: RepositoryWork,
    /// The entries in `dir`, by paths that begin with a slash.
    shown: BTreeMap<String, VisibleEntry>,
}

struct GitWorld {
    world: MergeTestWorld,
    ledger: GitLedger,
    nodes: Vec<GitNode>,
    /// What the repository holds at each commit.
    work: BTreeMap<usize, RepositoryWork>,
    minted: Cell<u64>,
    repairs: usize,
}

fn list_paths(dir: &Path, prefix: &str, paths: &mut BTreeMap<String, fs::Metadata>) {
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let path = format!("{prefix}/{}", entry.file_name().display());
        let metadata = entry.metadata().unwrap();
        if metadata.is_dir() {
            list_paths(&entry.path(), &path, paths);
        }
        paths.insert(path, metadata);
    }
}

impl GitWorld {
    fn mint_id(&self) -> FileId {
        let n = self.minted.replace(self.minted.get() + 1);
        FileId { branch: 78, n }
    }

    /// Returns the changes that a mount would have logged for the differences in a node's directory.
    fn scan(&self, node: &GitNode) -> Vec<RecordChange> {
        let state = &self.world.state(&node.heads);
        let src = self.world.src();
        let at = IntentContext { src, state };
        let mut found = BTreeMap::new();
        list_paths(&node.dir, "", &mut found);

        let is_dir = |entry: &VisibleEntry| entry.kind == FileKind::Dir;
        let mut shown = node.shown.clone();
        let is_gone = |path: &String, entry: &mut VisibleEntry| {
            found
                .get(path)
                .is_none_or(|now| now.is_dir() != is_dir(entry))
        };
        let gone = Vec::from_iter(shown.extract_if(.., is_gone));
        let versions = Vec::from_iter(gone.iter().flat_map(|(_, entry)| entry.versions.clone()));
        let mut changes = Vec::new();
        for (_, entry) in gone.iter().rev() {
            changes.extend(intent::delete_in_batch(at, entry, &versions).unwrap());
        }

        let mut dirs = BTreeMap::from([(String::new(), vec![FileId::ROOT])]);
        for (path, metadata) in found {
            let mtime = metadata.mtime() * 1_000_000_000 + metadata.mtime_nsec();
            let old = shown.get(&path);
            let mut content = (FileKind::Dir, NO_BLOB);
            if metadata.is_file() {
                let bytes = fs::read(node.dir.join(&path[1..])).unwrap();
                content = (
                    FileKind::File,
                    src.objs.put(ObjectKind::Blob, bytes).unwrap(),
                );
            }

            let mut id = self.mint_id();
            match old {
                Some(old) if is_dir(old) => {
                    dirs.insert(path, old.dirs.clone());
                    continue;
                }
                Some(old) if old.content() == content && old.mtime == mtime => continue,
                Some(old) => {
                    let writes = intent::write(at, old, content, id).unwrap();
                    if !intent::creates_file(&writes) {
                        id = old.id();
                    }
                    changes.extend(writes);
                }
                None => {
                    let (parent, last) = path.rsplit_once('/').unwrap();
                    let target = EntryTarget {
                        dirs: &dirs[parent],
                        name: &name(last),
                    };
                    changes.extend(intent::create(target, id, content));
                    dirs.insert(path, vec![id]);
                }
            }
            let field = MetadataUpdate::SetMtime(mtime);
            changes.push(RecordChange::Field { id, field });
        }
        changes
    }

    fn commit(&mut self, node: usize, message: &str, changes: &[RecordChange]) {
        let tree = git_tree::put(&self.world.objs, Vec::new()).unwrap();
        let mut content = GitCommit::by_cellfs(tree, Vec::new(), 0, message.as_bytes());
        content.author = git_commit::identity(&format!("n{node}"), "node@cellfs", 0);
        self.world.content = Some(content.put(&self.world.objs).unwrap());
        let time = self.world.heads.len() as u64 + 1;
        let parents = &self.nodes[node].heads;
        let commit = self.world.commit(node as u64, parents, time, "", changes);
        self.nodes[node].heads = vec![commit];
        self.ledger.notes.push(format!("  n{node} makes c{commit}"));
    }

    /// Writes a node's state to its directory. Returns the paths of the conflicts and their copies.
    fn show(&mut self, node: usize) -> Vec<String> {
        let node = &mut self.nodes[node];
        let tree = self.world.tree(&self.world.state(&node.heads));
        let is_same = |a: &VisibleEntry, b: &VisibleEntry| {
            a.content() == b.content() && (a.kind == FileKind::Dir || a.mtime == b.mtime)
        };
        for (path, old) in node.shown.iter().rev() {
            if tree.get(path).is_none_or(|new| !is_same(old, new)) {
                let place = node.dir.join(&path[1..]);
                fs::remove_file(&place)
                    .or_else(|_| fs::remove_dir(&place))
                    .unwrap();
            }
        }

        let mut conflicts = Vec::new();
        for (path, new) in &tree {
            let place = node.dir.join(&path[1..]);
            if let EntryRole::Copy { of } = &new.role {
                let original = Path::new(&path[1..]).with_file_name(of.to_string());
                conflicts.extend([path[1..].to_owned(), original.display().to_string()]);
            }
            if new.kind == FileKind::Dir {
                fs::create_dir_all(place).unwrap();
            } else if !place.exists() {
                let bytes = self.world.objs.get(&new.blob, ObjectKind::Blob).unwrap();
                fs::write(&place, bytes.as_slice()).unwrap();
                let mtime = UNIX_EPOCH + Duration::from_nanos(new.mtime.cast_unsigned());
                File::open(place).unwrap().set_modified(mtime).unwrap();
            }
        }
        node.shown = tree;
        conflicts
    }

    /// Commits what has changed in a node's directory.
    fn commit_directory(&mut self, node: usize, work: RepositoryWork) {
        let changes = self.scan(&self.nodes[node]);
        if !changes.is_empty() {
            self.commit(node, "work\n", &changes);
            let state = self.world.state(&self.nodes[node].heads);
            self.nodes[node].shown = self.world.tree(&state);
            self.work.insert(self.nodes[node].heads[0], work.clone());
        }
        self.nodes[node].work = work;
    }

    /// Returns the heads of a node that has `ours` and admits a commit, and the repair that it plans.
    fn plan(&self, ours: &[usize], commit: usize) -> (Vec<usize>, Vec<RecordChange>) {
        let all = BTreeSet::from_iter(ours.iter().copied().chain([commit]));
        let heads = Vec::from_iter(self.world.maximal(&all));
        let planner = RepairPlanner {
            src: self.world.src(),
            dots: &self.world,
            large: &NoLargeFiles,
            mint_id: &|| self.mint_id(),
            is_purged: &|_| false,
        };
        let states = JoinedStates {
            sides: [self.world.state(ours), self.world.state(&[commit])],
            merged: self.world.state(&heads),
        };
        let theirs = &self.world.heads[commit];
        let changes = planner.plan_for_heads(&self.world.heads(ours), theirs, &states);
        (heads, changes.unwrap())
    }

    /// Lets a node admit a commit, as the volume's worker does. Returns whether the commit was new.
    fn deliver(&mut self, commit: usize, node: usize) -> bool {
        let ours = self.nodes[node].heads.clone();
        if ours
            .iter()
            .any(|head| self.world.ancestors[*head].contains(&commit))
        {
            return false;
        }
        self.ledger
            .notes
            .push(format!("n{node} with {ours:?} admits c{commit}"));

        let (heads, changes) = self.plan(&ours, commit);
        self.nodes[node].heads = heads;
        if !changes.is_empty() {
            self.commit(node, REPAIR_MESSAGE, &changes);
            self.repairs += 1;
        }

        let conflicts = self.show(node);
        let here = &self.nodes[node];
        let inputs = [&here.work, &self.work[&commit]];
        let work = self.ledger.check_merge(&here.dir, &inputs, &conflicts);
        if !changes.is_empty() {
            self.work.insert(here.heads[0], work.clone());
        }
        self.nodes[node].work = work;
        true
    }

    /// Lets the nodes `among` admit each other's heads at the same moment.
    fn exchange(&mut self, among: &[usize]) -> bool {
        let heads = Vec::from_iter(
            among
                .iter()
                .flat_map(|node| self.nodes[*node].heads.clone()),
        );
        let mut has_changed = false;
        for node in among {
            for head in &heads {
                has_changed |= self.deliver(*head, *node);
            }
        }
        has_changed
    }

    fn take_event(&mut self) {
        let node = self.ledger.rng.below(NODES);
        let other = (node + 1 + self.ledger.rng.below(NODES - 1)) % NODES;
        let dir = self.nodes[node].dir.clone();
        match self.ledger.rng.below(10) {
            0 => _ = self.exchange(&[node, other]),
            1 => {
                let head = self.nodes[other].heads[0];
                let known = Vec::from_iter(self.world.ancestors[head].iter().rev().copied());
                let commit = self.ledger.rng.one_of(&known[..known.len().min(3)]);
                self.deliver(commit, node);
            }
            2 => {
                self.ledger.notes.push(format!("n{node} looks"));
                run_script(&dir, "", "git status");
                self.commit_directory(node, self.nodes[node].work.clone());
            }
            _ => {
                self.ledger.notes.push(format!("n{node} works"));
                let work = self.ledger.take_step(&dir, &self.nodes[node].work);
                self.commit_directory(node, work);
            }
        }
    }
}

/// Returns nodes below `top` that share a new repository.
fn start_world(top: &Path, seed: u64) -> GitWorld {
    let new_node = |node: usize| {
        let dir = top.join(node.to_string());
        fs::create_dir(&dir).unwrap();
        GitNode {
            dir,
            heads: Vec::new(),
            work: RepositoryWork::default(),
            shown: BTreeMap::new(),
        }
    };
    let mut git = GitWorld {
        world: MergeTestWorld::default(),
        ledger: GitLedger::new(seed),
        nodes: (0..NODES).map(new_node).collect(),
        work: BTreeMap::new(),
        minted: Cell::new(1),
        repairs: 0,
    };
    let first = git.nodes[0].dir.clone();
    git.ledger.make_repository(&first);
    git.commit_directory(0, RepositoryWork::read(&first));
    git.exchange(&Vec::from_iter(0..NODES));
    git
}

/// Runs one sequence, and returns its number of repairs.
fn run_sequence(seed: u64) -> usize {
    let top = tempfile::tempdir().unwrap();
    let mut git = start_world(top.path(), seed);
    let everyone = Vec::from_iter(0..NODES);
    for _ in 0..EVENTS {
        git.take_event();
    }
    let has_settled = (0..FINAL_EXCHANGES_MAX).any(|_| !git.exchange(&everyone));
    git.ledger.require(has_settled, "the repairs do not end");
    git.repairs
}

#[test]
fn concurrent_git_commands_lose_nothing_and_their_repairs_end() {
    let first = testkit::read_seed("CELLFS_TEST_SEED");
    let count = testkit::sized("CELLFS_TEST_REPAIRS", 1, 4);
    let repairs: usize = (first..).take(count).map(run_sequence).sum();
    assert!(repairs >= count, "only {repairs} repairs");
}

#[test]
fn repository_with_an_unknown_extension_gets_no_repair() {
    for (name, is_known) in [("noop-v1", true), ("future", false)] {
        let top = tempfile::tempdir().unwrap();
        let mut git = start_world(top.path(), 0);
        let extend = format!(
            "commit a; git config core.repositoryFormatVersion 1; git config extensions.{name} 1"
        );
        for (node, script) in [extend.as_str(), "commit b"].into_iter().enumerate() {
            run_script(&git.nodes[node].dir, "edit", script);
            git.commit_directory(node, RepositoryWork::default());
        }

        for (node, other) in [(0, 1), (1, 0)] {
            let (_, changes) = git.plan(&git.nodes[node].heads, git.nodes[other].heads[0]);
            assert_eq!(!changes.is_empty(), is_known, "{name}");
        }
    }
}

#[test]
fn an_edit_that_was_taken_back_brings_no_other_branch_into_the_working_tree() {
    let top = tempfile::tempdir().unwrap();
    let mut git = start_world(top.path(), 0);
    let steps = [
        (0, "git switch -qc first; commit c"),
        (1, "change c"),
        (1, "git restore c; git switch -qc second; commit b"),
    ];
    let commits = steps.map(|(node, script)| {
        let dir = git.nodes[node].dir.clone();
        run_script(&dir, &format!("edit-{node}"), script);
        git.commit_directory(node, RepositoryWork::read(&dir));
        git.nodes[node].heads[0]
    });

    git.deliver(commits[1], 0);
    assert!(git.show(0).contains(&"c".to_owned()), "the edits conflict");
    git.deliver(commits[2], 0);
    let check = "branch second; git diff --exit-code HEAD";
    run_script(&git.nodes[0].dir, "check", check);
}
