//! git as a merge oracle: when git merges two commits cleanly, cellfs must produce the same tree.
//!
//! By default the test generates the merges. `CELLFS_TEST_ORACLE=REPOSITORY` replays the last
//! `CELLFS_TEST_ORACLE_MERGES` (default 500) two-parent merges of a repository and prints the
//! differences. With a few thousand files, a release build takes about a second per merge.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use cellfs_base::id::{BranchId, NodeId, Oid};
use cellfs_base::stamp::{Dot, Hlc, Stamp};
use cellfs_model::merge::git_import::{PushedCommit, import_commit};
use cellfs_model::merge::join::{MergeHead, join};
use cellfs_model::merge::project::project;
use cellfs_model::merge::unrecorded::UnrecordedCommits;
use cellfs_model::record::cache::TrieCache;
use cellfs_model::record::change::apply;
use cellfs_model::record::commit;
use cellfs_model::record::commit::{NewRecordCommit, join_seen};
use cellfs_model::record::draft::DotResolver;
use cellfs_model::record::git_tree;
use cellfs_model::record::state::RecordState;
use cellfs_model::record::{RecordResult, RecordStore};
use cellfs_storage::git::objects::{GitObject, MemoryStore, ObjectError, ObjectKind, ObjectStore};
use harness::{TestCluster, rounds};
use testkit::SeededRng;

/// Read-only access to the objects of a repository.
struct ReadOnlyRepo(gix::ThreadSafeRepository);

impl ObjectStore for ReadOnlyRepo {
    fn find(&self, id: &Oid) -> Result<Option<GitObject>, ObjectError> {
        let repo = self.0.to_thread_local();
        let Ok(Some(o)) = repo.try_find_object(*id) else {
            return Ok(None);
        };
        let kind = match o.kind {
            gix::object::Kind::Blob => ObjectKind::Blob,
            gix::object::Kind::Tree => ObjectKind::Tree,
            gix::object::Kind::Commit => ObjectKind::Commit,
            gix::object::Kind::Tag => ObjectKind::Tag,
        };
        let data = Arc::new(o.detach().data);
        Ok(Some(GitObject { kind, data }))
    }

    fn put(&self, _: ObjectKind, _: Vec<u8>) -> Result<Oid, ObjectError> {
        panic!("the history is only read")
    }
}

/// The record commits of a merge, by dot.
#[derive(Default)]
struct OracleDots(BTreeMap<Dot, Oid>);

impl DotResolver for OracleDots {
    fn record_commit(&self, dot: Dot) -> RecordResult<Option<Oid>> {
        Ok(self.0.get(&dot).copied())
    }
}

/// Runs git. Returns stdout and whether the command succeeded.
fn git(repo: &Path, args: &[&str]) -> (String, bool) {
    let out = Command::new("git")
        .arg("-C")
        .arg(repo)
        .args(args)
        .output()
        .expect("git runs");
    let text = String::from_utf8_lossy(&out.stdout).trim().to_owned();
    (text, out.status.success())
}

fn oid(hex: &str) -> Oid {
    Oid::from_hex(hex.as_bytes()).expect("an id")
}

struct OracleMerger {
    objs: MemoryStore,
    cache: TrieCache,
    known: OracleDots,
    /// The number of commits created so far.
    commit_count: u64,
}

impl OracleMerger {
    fn new(objects: &Arc<ReadOnlyRepo>) -> Self {
        Self {
            objs: MemoryStore::over(objects.clone()),
            cache: TrieCache::default(),
            known: OracleDots::default(),
            commit_count: 0,
        }
    }

    fn src(&self) -> RecordStore<'_> {
        RecordStore::new(&self.objs, &self.cache)
    }

    /// Imports `tree` as a git commit on top of the heads `on`. Returns the new head.
    fn commit(&mut self, on: &[MergeHead], tree: Oid) -> MergeHead {
        self.commit_count += 1;
        let branch = self.commit_count;
        let src = self.src();
        let base = match on {
            [] => RecordState::empty(src).expect("memory"),
            _ => join(src, &self.known, on).expect("joins"),
        };
        let stamp = Stamp {
            hlc: Hlc(branch << 20),
            branch: BranchId(branch),
            seq: 1,
        };
        let pushed = PushedCommit {
            base: &base,
            base_tree: project(src, None, &base).expect("projects"),
            commit: tree,
            tree,
            current: &base,
            unrecorded: &UnrecordedCommits::default(),
            directory_moves: &[],
            now_ns: 0,
        };
        let imported = import_commit(src, pushed).expect("reads");
        let state = apply(src, &self.known, &base, stamp, &imported.changes).expect("applies");
        let own = [(stamp.branch, stamp.seq)];
        let before = on.iter().map(|h| h.seen.as_slice());
        let new = NewRecordCommit {
            head: commit::RecordHeader {
                stamp,
                node: NodeId([0; 32]),
                content: None,
                files_created: 0,
                seen: join_seen(before.chain([&own[..]])),
                unrecorded: Vec::new(),
                frontier: 0,
                rules: cellfs_base::format::MergeRules::LATEST,
            },
            state,
            frontier: on.iter().map(|h| h.commit).collect(),
            tips: Vec::new(),
        };
        let id = commit::encode(&self.objs, new).expect("encodes");
        self.known.0.insert(stamp.dot(), id);
        MergeHead::from(&commit::decode(&self.objs, &id).expect("decodes"))
    }
}

/// Returns the paths that differ between two trees, with the entries of both sides.
fn differences(objs: &dyn ObjectStore, a: Oid, b: Oid) -> Vec<String> {
    let mut out = Vec::new();
    let mut todo = vec![(String::new(), Some(a), Some(b))];
    while let Some((path, a, b)) = todo.pop() {
        let read = |t: Option<Oid>| -> BTreeMap<Vec<u8>, git_tree::TreeEntry> {
            let all = t.map_or_else(Vec::new, |t| git_tree::read(objs, &t).expect("a tree"));
            all.into_iter().map(|e| (e.name.clone(), e)).collect()
        };
        let a = read(a);
        let b = read(b);
        let names: std::collections::BTreeSet<&Vec<u8>> = a.keys().chain(b.keys()).collect();
        for name in names {
            let x = a.get(name);
            let y = b.get(name);
            if x == y {
                continue;
            }
            let at = format!("{path}/{}", String::from_utf8_lossy(name));
            let tree = |e: Option<&git_tree::TreeEntry>| e.filter(|e| e.is_tree()).map(|e| e.id);
            if tree(x).is_some() || tree(y).is_some() {
                todo.push((at, tree(x), tree(y)));
            } else {
                let say = |e: Option<&git_tree::TreeEntry>| {
                    e.map_or_else(
                        || "nothing".to_owned(),
                        |e| format!("{:o} {}", e.mode, e.id),
                    )
                };
                out.push(format!("{at}: ours {}, git's {}", say(x), say(y)));
            }
        }
    }
    out
}

/// The results of the compared merges.
#[derive(Debug, Default)]
struct MergeTally {
    /// Clean git merges that match the cellfs result.
    equal: usize,
    /// Merges skipped because git reports a conflict.
    conflicted: usize,
    /// Matching merges with several merge bases.
    equal_multi_base: usize,
    /// Clean git merges that differ from the cellfs result.
    differ: Vec<String>,
    /// Differing merges with several merge bases. Two causes are expected. If the bases conflict,
    /// git uses a virtual base with conflict markers, while cellfs uses no base and keeps both
    /// sides. Also, the test imports only the bases and a common ancestor, so a change reverted
    /// between those commits and redone on one side looks reverted on the opposite side.
    differ_multi_base: Vec<String>,
}

fn compare(repo: &Path, merges: &[[String; 3]]) -> MergeTally {
    let open = gix::open::Options::isolated();
    let objects = Arc::new(ReadOnlyRepo(
        gix::ThreadSafeRepository::open_opts(repo, open).expect("a repository"),
    ));
    let mut tally = MergeTally::default();
    for [merge, one, two] in merges {
        let (bases, _) = git(repo, &["merge-base", "--all", one, two]);
        let bases: Vec<&str> = bases.lines().collect();
        let (theirs, clean) = git(repo, &["merge-tree", "--write-tree", one, two]);
        if !clean {
            tally.conflicted += 1;
            continue;
        }
        let tree = |c: &str| oid(&git(repo, &["rev-parse", &format!("{c}^{{tree}}")]).0);
        let mut merger = OracleMerger::new(&objects);
        let several = bases.len() > 1;
        let mut below = Vec::new();
        if several {
            let args = [&["merge-base", "--octopus"][..], &bases].concat();
            let (root, found) = git(repo, &args);
            below.extend(found.then(|| merger.commit(&[], tree(&root))));
        }
        let bases: Vec<MergeHead> = bases
            .iter()
            .map(|b| merger.commit(&below, tree(b)))
            .collect();
        let heads = [one, two].map(|c| merger.commit(&bases, tree(c)));
        let src = merger.src();
        let joined = join(src, &merger.known, &heads).expect("joins");
        let ours = project(src, None, &joined).expect("projects");
        let theirs = oid(theirs.lines().next().expect("a tree"));
        if ours == theirs {
            tally.equal += usize::from(!several);
            tally.equal_multi_base += usize::from(several);
            continue;
        }
        let all = differences(&merger.objs, ours, theirs).join("\n  ");
        let list = if several {
            &mut tally.differ_multi_base
        } else {
            &mut tally.differ
        };
        list.push(format!("{merge} of {one} and {two}:\n  {all}"));
    }
    tally
}

/// Returns the latest merges of a repository as [merge, first parent, second parent].
fn last_merges(repo: &Path, count: usize) -> Vec<[String; 3]> {
    let args = [
        "log",
        "--min-parents=2",
        "--max-parents=2",
        "--format=%H %P",
    ];
    let number = format!("-n{count}");
    let (all, _) = git(repo, &[&args[..], &[&number]].concat());
    let line = |l: &str| -> Option<[String; 3]> {
        let ids: Vec<String> = l.split(' ').map(str::to_owned).collect();
        ids.try_into().ok()
    };
    all.lines().filter_map(line).collect()
}

#[test]
fn clean_merges_match_git() {
    if let Some(repo) = std::env::var_os("CELLFS_TEST_ORACLE") {
        let count = rounds("CELLFS_TEST_ORACLE_MERGES", 500);
        let merges = last_merges(&PathBuf::from(&repo), count);
        let tally = compare(&PathBuf::from(repo), &merges);
        println!("{} merges: {tally:#?}", merges.len());
        assert!(tally.equal > 0 && tally.differ.is_empty(), "see above");
        return;
    }
    let lab = TestCluster::new();
    let repo = lab.path("repo");
    let merges = generate_merges(&repo, 40);
    let changes_mode = |[_, one, two]: &[String; 3]| {
        git(&repo, &["diff", "--summary", one, two])
            .0
            .contains("mode change")
    };
    assert!(merges.iter().any(changes_mode));
    let tally = compare(&repo, &merges);
    assert!(
        tally.differ.is_empty() && tally.differ_multi_base.is_empty(),
        "{tally:#?}"
    );
    assert!(
        tally.equal >= 20 && tally.equal_multi_base >= 15,
        "{tally:?}"
    );
}

/// Generates merges of branches that edit, add, remove and rename files, and criss-cross merges of
/// the same branches.
fn generate_merges(repo: &Path, count: u64) -> Vec<[String; 3]> {
    std::fs::create_dir_all(repo).expect("a directory");
    assert!(git(repo, &["init", "-q"]).1);
    let mut rng = SeededRng::new(7);
    let mut below = move |bound: u64| rng.below(bound);
    let write = |path: String, text: String| {
        let path = repo.join(path);
        std::fs::create_dir_all(path.parent().expect("in the repository")).expect("a directory");
        std::fs::write(path, text).expect("writes");
    };
    let commit = |message: &str| {
        let who = ["-c", "user.name=a", "-c", "user.email=a@b"];
        assert!(git(repo, &["add", "-A"]).1);
        let args = ["commit", "-q", "--allow-empty", "-m", message];
        assert!(git(repo, &[&who[..], &args[..]].concat()).1);
        git(repo, &["rev-parse", "HEAD"]).0
    };
    for file in 0..20 {
        let lines: String = (0..30).map(|l| format!("{file} {l}\n")).collect();
        write(format!("d{}/f{file}", file % 4), lines);
    }
    let base = commit("base");
    let mut out = Vec::new();
    for n in 0..count {
        let sides = [0, 1].map(|side| {
            assert!(git(repo, &["checkout", "-q", "--detach", &base]).1);
            for step in 0..1 + below(4) {
                let file = below(20);
                let path = format!("d{}/f{file}", file % 4);
                let Ok(text) = std::fs::read_to_string(repo.join(&path)) else {
                    continue;
                };
                // The mode change accompanies the edit or rename below, or stands alone.
                if (n + side + step) % 3 == 0 {
                    let executable = Permissions::from_mode(0o755);
                    std::fs::set_permissions(repo.join(&path), executable).expect("chmod succeeds");
                }
                match below(8) {
                    0 => std::fs::remove_file(repo.join(&path)).expect("removes"),
                    1 => write(
                        format!("d{}/new{side}{step}", below(6)),
                        format!("{n} {side}\n"),
                    ),
                    2 => {
                        let to = repo.join(format!("moved{file}"));
                        std::fs::rename(repo.join(&path), to).expect("moves");
                    }
                    _ => {
                        let at = below(30);
                        let old = format!("{file} {at}\n");
                        write(path, text.replace(&old, &format!("{n} {side} {step}\n")));
                    }
                }
            }
            commit("side")
        });
        let [one, two] = sides;
        // Criss-cross: both sides merge the opposite side, then edit a shared file.
        let crossed = [[&one, &two], [&two, &one]].map(|[on, other]| {
            assert!(git(repo, &["checkout", "-q", "--detach", on]).1);
            let who = ["-c", "user.name=a", "-c", "user.email=a@b"];
            let merge = ["merge", "-q", "--no-edit", other];
            if !git(repo, &[&who[..], &merge[..]].concat()).1 {
                assert!(git(repo, &["merge", "--abort"]).1);
                return None;
            }
            write(format!("crossed{}", below(9)), format!("{n}\n"));
            let file = below(20);
            let path = format!("d{}/f{file}", file % 4);
            if let Ok(text) = std::fs::read_to_string(repo.join(&path)) {
                let old = format!("{file} {}\n", below(30));
                write(path, text.replace(&old, &format!("{n} on {on}\n")));
            }
            Some(commit("crossed"))
        });
        out.push([format!("made up {n}"), one, two]);
        if let [Some(one), Some(two)] = crossed {
            out.push([format!("made up {n}, crossed"), one, two]);
        }
    }
    out
}
