//! Benchmarks view derivation on a large tree against `git merge-tree`. Run by
//! `packaging/bench.sh`.
//!
//! The production commit code builds the tree. *cold* uses a newly opened repository with empty
//! caches and no open packs, as after a node starts. *warm* models a node that has derived earlier
//! views and wrote the first head, but reads the remaining heads for the first time. The files are
//! always in the page cache. git runs as a process per merge, on the same trees in a single pack.
//! The kernel cannot resolve CPU times below a few milliseconds.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use cellfs_base::id::{BranchId, FileId, NodeId, Oid};
use cellfs_base::name::EntryName;
use cellfs_base::stamp::{Dot, Hlc, Stamp};
use cellfs_commits::chain;
use cellfs_commits::chain::{CommitContext, CommitRequest, CommitStorage, JournalCoverage};
use cellfs_commits::derive;
use cellfs_commits::journal::JournalEntry;
use cellfs_commits::view::{HeadInfo, View};
use cellfs_model::merge::diff::diff;
use cellfs_model::record::RecordStore;
use cellfs_model::record::cache::TrieCache;
use cellfs_model::record::change::{MetadataUpdate, RecordChange};
use cellfs_model::record::model::FileKind;
use cellfs_model::record::state::RecordState;
use cellfs_storage::git::batch::ObjectBatch;
use cellfs_storage::git::objects::{GitObject, MemoryStore, ObjectKind, ObjectStore};
use cellfs_storage::git::repo::BareRepo;
use cellfs_volume::{AuthorIdentity, VolumeResult};
use harness::{TestCluster, git, rounds, run};

/// The number of top-level directories, and of subdirectories in each.
const TOP_DIRS: u64 = 50;
const SUBDIRS: u64 = 99;
const DIRS: u64 = TOP_DIRS * (SUBDIRS + 1);

/// A repository with a no-op journal. Objects are packed before any measurement.
pub(super) struct BenchRepo {
    pub(super) repo: Arc<BareRepo>,
    cache: TrieCache,
    entries: AtomicU64,
}

impl CommitStorage for BenchRepo {
    fn hold(&self, _: Vec<u8>, objects: ObjectBatch) -> VolumeResult<()> {
        let n = self.entries.fetch_add(1, Ordering::Relaxed);
        self.repo.hold(objects, || VolumeResult::Ok(n))
    }

    fn flush(&self, objects: Vec<(Oid, GitObject)>) -> VolumeResult<()> {
        Ok(self.repo.flush(objects)?)
    }

    fn append(&self, _: &JournalEntry) -> VolumeResult<u64> {
        Ok(self.entries.fetch_add(1, Ordering::Relaxed))
    }

    fn last(&self) -> u64 {
        self.entries.load(Ordering::Relaxed)
    }

    fn sync(&self, _: u64) -> VolumeResult<()> {
        Ok(())
    }
}

pub(super) fn stamp(branch: u64, seq: u64) -> Stamp {
    Stamp {
        hlc: Hlc((1_700_000_000_000 + branch * 1000 + seq) << 16),
        branch: BranchId(branch),
        seq,
    }
}

/// The dot of the commit that creates the tree.
pub(super) const BASE: Dot = Dot {
    branch: BranchId(1),
    seq: 1,
};

fn id(n: u64) -> FileId {
    FileId { branch: 1, n }
}

/// The first id used for files. Directories have the lower ids.
const FIRST: u64 = DIRS + 1;

/// Returns the id of the `n`-th file.
pub(super) fn file(n: u64) -> FileId {
    id(FIRST + n)
}

impl BenchRepo {
    pub(super) fn open(path: &std::path::Path) -> Self {
        Self {
            repo: Arc::new(BareRepo::create(path).expect("a repository")),
            cache: TrieCache::default(),
            entries: AtomicU64::new(1),
        }
    }

    fn objects(&self) -> Arc<dyn ObjectStore> {
        self.repo.clone()
    }

    pub(super) fn commit(
        &self,
        base: &View,
        at: Stamp,
        stage: &MemoryStore,
        changes: &[RecordChange],
    ) -> View {
        let author = AuthorIdentity {
            node: NodeId([7; 32]),
            name: "bench".to_owned(),
        };
        let context = CommitContext {
            objects: self.objects(),
            cache: &self.cache,
            author: &author,
            disk: self,
        };
        let request = CommitRequest {
            stamp: at,
            births: 0,
            changes,
            message: "bench\n",
        };
        let prepared = chain::prepare_commit(&context, base, stage, &request).expect("applies");
        let durable =
            chain::make_durable(&context, base, stage, prepared, JournalCoverage::default())
                .expect("lasts");
        durable.view
    }

    /// Creates the whole tree in a single commit.
    pub(super) fn tree(&self, files: u64) -> View {
        let empty = derive::derive_view(self.objects(), &self.cache, Vec::new()).expect("nothing");
        let stage = MemoryStore::over(empty.stage.clone());
        let null = Oid::null(gix::hash::Kind::Sha1);
        let mut changes = Vec::new();
        let mut born = |n: u64, parent, name: String, kind, blob| {
            let name = EntryName::new(name).expect("a name");
            let id = id(n);
            changes.push(RecordChange::Create {
                id,
                parent,
                name,
                kind,
                blob,
            });
            let field = MetadataUpdate::SetMtime(1_700_000_000_000_000_000);
            changes.push(RecordChange::Field { id, field });
        };
        for d in 0..DIRS {
            let top = d / (SUBDIRS + 1);
            let sub = d % (SUBDIRS + 1);
            let parent = if sub == 0 {
                FileId::ROOT
            } else {
                id(top * (SUBDIRS + 1) + 1)
            };
            born(d + 1, parent, format!("dir{d}"), FileKind::Dir, null);
        }
        for f in 0..files {
            let text = format!("file {f}\nof some\nlines\n").into_bytes();
            let blob = stage.put(ObjectKind::Blob, text).expect("memory");
            let dir = id(f * DIRS / files + 1);
            born(FIRST + f, dir, format!("file{f}.txt"), FileKind::File, blob);
        }
        self.commit(&empty, stamp(1, 1), &stage, &changes)
    }

    /// Edits `files` in a single commit.
    fn edit(&self, base: &View, branch: u64, files: impl Iterator<Item = u64>) -> HeadInfo {
        let stage = MemoryStore::over(base.stage.clone());
        let mut changes = Vec::new();
        for f in files {
            let text = format!("file {f}\nof some\nlines\nby {branch}\n").into_bytes();
            let blob = stage.put(ObjectKind::Blob, text).expect("memory");
            let id = file(f);
            changes.push(RecordChange::Write {
                id,
                base: vec![BASE],
                kind: FileKind::File,
                blob,
            });
            let field = MetadataUpdate::SetMtime(1_700_000_001_000_000_000);
            changes.push(RecordChange::Field { id, field });
        }
        let view = self.commit(base, stamp(branch, 1), &stage, &changes);
        view.heads.first().expect("its head").clone()
    }

    fn head(&self, id: Oid) -> HeadInfo {
        let objects = self.objects();
        derive::read_head(RecordStore::new(&*objects, &self.cache), id).expect("a head")
    }

    /// Merges the remote heads into the view of the first, local head. Returns the timings and the
    /// merged view.
    fn derive(&self, base: &RecordState, heads: &[Oid]) -> (DeriveTimings, View) {
        let (own, others) = heads.split_first().expect("a head");
        let own = vec![self.head(*own)];
        let from = derive::derive_view(self.objects(), &self.cache, own).expect("a view");
        // Warm the cache with the local changes, as on the node that wrote them.
        let src = RecordStore::new(&*from.stage, &self.cache);
        diff(src, base, &from.state, &|_| true).expect("reads");
        let begin = Instant::now();
        let cpu = thread_cpu_time();
        let to = derive::extend_view(self.objects(), &self.cache, &from, others);
        let to = to.expect("derives").expect("news");
        let wall = begin.elapsed();
        let cpu = thread_cpu_time().saturating_sub(cpu);
        let begin = Instant::now();
        let src = RecordStore::new(&*to.stage, &self.cache);
        let changed = diff(src, &from.state, &to.state, &|_| true).expect("reads");
        assert!(!changed.names.is_empty());
        let names = begin.elapsed();
        (DeriveTimings { wall, cpu, names }, to)
    }
}

#[derive(Clone, Copy)]
struct DeriveTimings {
    wall: Duration,
    cpu: Duration,
    names: Duration,
}

/// Returns the CPU time of the current thread.
fn thread_cpu_time() -> Duration {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let ns = text.split(' ').next().and_then(|n| n.parse().ok());
    Duration::from_nanos(ns.unwrap_or_default())
}

/// The heads to merge in every round. The first head is local.
struct MergeBenchCase {
    name: &'static str,
    rounds: Vec<Vec<HeadInfo>>,
}

/// Returns `count` evenly spaced file numbers, offset by `turn` to keep cases and sides distinct.
fn spread(files: u64, count: u64, turn: u64) -> impl Iterator<Item = u64> {
    let step = files / count;
    (0..count).map(move |i| i * step + turn % step)
}

fn cases(b: &BenchRepo, base: &View, files: u64) -> Vec<MergeBenchCase> {
    let mut branch = 1;
    let mut edit = |count: u64, turn: u64| {
        branch += 1;
        b.edit(base, branch, spread(files, count, turn))
    };
    let mut pairs = |name, n: u64, count: u64| {
        let rounds = (0..n)
            .map(|r| {
                let at = r * 7919 + count;
                vec![edit(count, at), edit(count, at + files / count / 2)]
            })
            .collect();
        MergeBenchCase { name, rounds }
    };
    let mut all = vec![
        pairs("1 change on each side", 21, 1),
        pairs("500 changes on each side", 7, 500),
        pairs("1,000 changes on each side", 7, 1000),
    ];
    let many = |r: u64| {
        let heads = 0..64u64;
        heads
            .map(|h| edit(1, r * 7919 + h * (files / 64) + 3))
            .collect()
    };
    let rounds = (0..7).map(many).collect();
    all.push(MergeBenchCase {
        name: "64 heads of 1 change",
        rounds,
    });
    all
}

fn median(all: &[Duration]) -> Duration {
    let mut all = all.to_vec();
    all.sort();
    all.get(all.len() / 2).copied().unwrap_or_default()
}

fn ms(d: Duration) -> String {
    format!("{:.2}", d.as_secs_f64() * 1e3)
}

/// Merges the heads pairwise with git. Returns the duration and the resulting tree.
fn merge_with_git(repo: &std::path::Path, heads: &[HeadInfo]) -> (Duration, String) {
    let contents: Vec<String> = heads
        .iter()
        .map(|h| h.content.expect("content").to_string())
        .collect();
    let (first, rest) = contents.split_first().expect("a head");
    let begin = Instant::now();
    let mut tip = first.clone();
    let mut tree = String::new();
    for (n, other) in rest.iter().enumerate() {
        tree = git::git(repo, &["merge-tree", "--write-tree", &tip, other]);
        tree.truncate(tree.trim_end().len());
        if n + 1 < rest.len() {
            let parents = ["-p", tip.as_str(), "-p", other.as_str()];
            let args = ["commit-tree", "-m", "m", &tree];
            tip = git::git(repo, &[&args[..], &parents[..]].concat());
            tip.truncate(tip.trim_end().len());
        }
    }
    (begin.elapsed(), tree)
}

#[test]
fn beside_git_merge_tree() {
    let lab = TestCluster::with_timeout(Duration::from_secs(900));
    let files = rounds("CELLFS_BENCH_FILES", 100_000) as u64;
    let path = lab.path("repo");
    let begin = Instant::now();
    let writer = BenchRepo::open(&path);
    let base = writer.tree(files);
    println!(
        "{files} files in {DIRS} directories, committed in {:.1} s",
        begin.elapsed().as_secs_f64()
    );
    let cases = cases(&writer, &base, files);
    writer.repo.flush_held().expect("a pack");
    drop(writer);
    // Give git only the content commits, in a single pack.
    let git_repo = lab.path("rival.git");
    for (n, h) in cases
        .iter()
        .flat_map(|c| c.rounds.iter().flatten())
        .enumerate()
    {
        let refs = path.join(format!("refs/heads/b{n}"));
        std::fs::write(refs, format!("{}\n", h.content.expect("content"))).expect("a ref");
    }
    run(std::process::Command::new("git")
        .args(["clone", "-q", "--bare", "--no-local"])
        .arg(&path)
        .arg(&git_repo));
    git::git(&git_repo, &["repack", "-adq"]);
    git::git(&git_repo, &["commit-graph", "write", "--reachable"]);
    println!(
        "{:<28}{:>9}{:>10}{:>9}{:>10}{:>9}{:>10}{:>12}",
        "median ms", "cold", "warm", "cpu", "slowest", "names", "git", "git / warm"
    );
    let cold = |case: &MergeBenchCase| {
        let each = case.rounds.iter().take(5).map(|heads| {
            let ids: Vec<Oid> = heads.iter().map(|h| h.id).collect();
            let fresh = BenchRepo::open(&path);
            let begin = Instant::now();
            let view = derive::extend_view(
                fresh.objects(),
                &fresh.cache,
                &derive::derive_view(fresh.objects(), &fresh.cache, Vec::new()).expect("nothing"),
                &ids,
            );
            assert!(view.expect("derives").is_some());
            begin.elapsed()
        });
        median(&each.collect::<Vec<_>>())
    };
    for case in &cases {
        let cold = cold(case);
        let reader = BenchRepo::open(&path);
        let mut took = Vec::new();
        let mut gits = Vec::new();
        for (n, heads) in case.rounds.iter().enumerate() {
            let ids: Vec<Oid> = heads.iter().map(|h| h.id).collect();
            let (t, view) = reader.derive(&base.state, &ids);
            let (by, tree) = merge_with_git(&git_repo, heads);
            assert_eq!(tree, view.tree.to_string(), "git merges to the same tree");
            // The first round is a warm-up.
            if n > 0 {
                took.push(t);
                gits.push(by);
            }
        }
        let of = |f: fn(&DeriveTimings) -> Duration| took.iter().map(f).collect::<Vec<_>>();
        let warm = median(&of(|t| t.wall));
        let git = median(&gits);
        println!(
            "{:<28}{:>9}{:>10}{:>9}{:>10}{:>9}{:>10}{:>12.1}",
            case.name,
            ms(cold),
            ms(warm),
            ms(median(&of(|t| t.cpu))),
            ms(of(|t| t.wall).into_iter().max().unwrap_or_default()),
            ms(median(&of(|t| t.names))),
            ms(git),
            git.as_secs_f64() / warm.as_secs_f64(),
        );
    }
}
