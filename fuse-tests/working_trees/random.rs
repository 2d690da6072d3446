//! Seeded sequences of git commands in one working tree on three nodes, with cuts and polling.
//!
//! In each round the nodes form groups. One node of each group works, and the others run
//! `git status`. Several sequences share a cell and its cuts, each in a repository of its own.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use testkit::{SeededRng, read_seed, rounds};

use super::{list_conflicts, script, try_script, wait_whole};
use crate::harness::cleanup::StopOnDrop;
use crate::harness::net::{self, TestNetwork};
use crate::harness::{RunningNode, TestCluster, git};

const ROUNDS: usize = 4;
const SEQUENCES_PER_CELL: usize = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The group of each node, for each way to cut three nodes.
const CUTS: [[usize; 3]; 6] = [
    [0, 1, 2],
    [0, 1, 2],
    [0, 0, 1],
    [0, 1, 0],
    [0, 1, 1],
    [0, 0, 0],
];

/// A script, in which `$FILE` and `$BRANCH` are drawn, and whether it may drop commits or edits.
const STEPS: [(&str, bool); 15] = [
    ("change $FILE", false),
    ("change $FILE; git add $FILE", false),
    ("commit $FILE", false),
    ("commit $FILE", false),
    ("commit d/$WHO", false),
    ("git commit -qam $WHO", false),
    ("git switch -q $BRANCH", true),
    ("git switch -qc $BRANCH-$WHO; commit $FILE", false),
    ("git switch -q --detach; commit $FILE", false),
    ("change $FILE; git stash -q", false),
    ("git stash pop -q", true),
    ("git rebase -q $BRANCH", true),
    ("git gc -q", false),
    ("git gc -q --prune=now", false),
    ("git status", false),
];
const FINISH_REBASE: [&str; 2] = ["git rebase --abort", "git add -A; git rebase --continue"];

/// What a repository holds on one node.
#[derive(Clone, Default)]
struct RepositoryContents {
    /// The commits that a ref, `HEAD` or the stash reaches, and the edits in them or in a file.
    work: BTreeSet<String>,
    /// The paths that `git status` lists.
    uncommitted: BTreeSet<String>,
}

impl RepositoryContents {
    fn read(dir: &Path) -> Self {
        let list_work = "git log --all $(git stash list --format=%H) -m -p --format=%H >$OUT
                         grep -rhs --exclude-dir=.git ^edit- . | sed s/^/+/; grep -E '^([0-9a-f]{40}$|[+]edit-)' $OUT";
        let out = tempfile::NamedTempFile::new().unwrap();
        let text = format!("OUT={}; {list_work}", out.path().display());
        let work = script(dir, "", &text);
        let status = git::git(dir, &["status", "--porcelain", "--no-renames", "-uall"]);
        Self {
            work: work.lines().map(str::to_owned).collect(),
            uncommitted: status.lines().map(|line| line[3..].to_owned()).collect(),
        }
    }
}

struct GitSequence {
    seed: u64,
    rng: SeededRng,
    /// What each node had at the end of the last round.
    contents: [RepositoryContents; 3],
    /// The commits and edits that their authors have given up.
    dropped: BTreeSet<String>,
    steps: Vec<String>,
    succeeded: usize,
}

impl GitSequence {
    fn start(seed: u64, node: &RunningNode) -> Self {
        let sequence = Self {
            seed,
            rng: SeededRng::new(seed),
            contents: Default::default(),
            dropped: BTreeSet::new(),
            steps: Vec::new(),
            succeeded: 0,
        };
        let dir = node.at(sequence.name());
        fs::create_dir(&dir).unwrap();
        if seed % 10 == 1 {
            fs::write(dir.join("film"), testkit::noise(seed, 5 << 20)).unwrap();
        }
        let setup = "git init -qb main --template=; change a b c; git add .; git commit -qm start
                     git branch one; git branch two";
        script(&dir, "start", setup);
        sequence
    }

    fn name(&self) -> String {
        format!("seed-{}", self.seed)
    }

    fn describe(&self) -> String {
        format!("seed {}, after:\n{}", self.seed, self.steps.join("\n"))
    }

    /// Checks a repository that the nodes `group` share, and returns what it holds.
    fn check(
        &self,
        node: &RunningNode,
        group: &[usize],
        conflicts: &[String],
    ) -> RepositoryContents {
        let dir = node.at(self.name());
        let fsck = git::try_git(&dir, &["fsck", "--no-dangling"]);
        let is_clean = fsck.status.success() && fsck.stdout.is_empty() && fsck.stderr.is_empty();
        assert!(is_clean, "{fsck:?}: {}", self.describe());
        let now = RepositoryContents::read(&dir);
        let earlier = || group.iter().map(|member| &self.contents[*member]);

        let mut work = earlier().flat_map(|contents| &contents.work);
        let lost = work.find(|item| !now.work.contains(*item) && !self.dropped.contains(*item));
        assert!(lost.is_none(), "{lost:?} is lost: {}", self.describe());

        let in_git = format!("{}/.git/", self.name());
        let damaged = conflicts.iter().find(|path| path.starts_with(&in_git));
        assert!(damaged.is_none(), "{damaged:?}: {}", self.describe());
        for path in &now.uncommitted {
            let is_explained = earlier().any(|contents| contents.uncommitted.contains(path))
                || conflicts.contains(&format!("{}/{path}", self.name()));
            assert!(
                is_explained,
                "nobody left {path} uncommitted: {}",
                self.describe()
            );
        }
        now
    }

    /// Takes a few steps on a node, and notes what the group then has.
    fn work(&mut self, node: &RunningNode, group: &[usize], before: &RepositoryContents) {
        let dir = node.at(self.name());
        let mut may_drop = false;
        for _ in 0..self.rng.below(4) {
            let (step, drops) = if dir.join(".git/rebase-merge").exists() {
                (self.rng.one_of(&FINISH_REBASE), true)
            } else {
                self.rng.one_of(&STEPS)
            };
            let step = step
                .replace("$FILE", self.rng.one_of(&["a", "b", "c"]))
                .replace("$BRANCH", self.rng.one_of(&["main", "one", "two"]));
            let who = format!("edit-{}", self.steps.len());
            let output = try_script(&dir, &who, &step);
            self.steps
                .push(format!("{} {who}: {step}: {}", node.name(), output.status));
            self.succeeded += usize::from(output.status.success());
            may_drop |= drops;

            // git refuses many steps by right, but never for these reasons.
            let said = String::from_utf8_lossy(&output.stderr);
            let faults = [
                "lock",
                "corrupt",
                "bad object",
                "unable to read",
                "Input/output",
            ];
            let is_fault = faults.iter().any(|fault| said.contains(fault));
            assert!(!is_fault, "{said}: {}", self.describe());
        }

        let after = RepositoryContents::read(&dir);
        for gone in before.work.difference(&after.work) {
            assert!(may_drop, "{gone} is lost: {}", self.describe());
            self.dropped.insert(gone.clone());
        }
        for member in group {
            self.contents[*member] = after.clone();
        }
    }
}

/// Lists the paths of the conflicts, and of their copies. A repository's saved refs explain nothing.
fn conflict_paths(node: &RunningNode) -> Vec<String> {
    let mut paths = Vec::new();
    for conflict in list_conflicts(node) {
        if conflict["command"].is_null() {
            let copies = conflict["copies"].as_array().unwrap();
            let all = copies.iter().chain([&conflict]);
            paths.extend(all.map(|entry| entry["path"].as_str().unwrap().to_owned()));
        }
    }
    paths
}

/// Runs `work` while the nodes `pollers` keep running `git status` in the directory `name`.
fn with_polling(pollers: &[&RunningNode], name: &str, work: impl FnOnce()) {
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for node in pollers {
            let dir = node.at(name);
            let stop = &stop;
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    git::try_git(&dir, &["status"]);
                    std::thread::sleep(POLL_INTERVAL);
                }
            });
        }
        let _stop = StopOnDrop(&stop);
        work();
    });
}

/// Runs sequences in one cell. Returns the number of steps that git accepted.
fn run_sequences(seeds: &[u64]) -> usize {
    let net = TestNetwork::bridge(3);
    let lab = TestCluster::new();
    let nodes = net::cell(&net, &lab);
    let start = |seed: &u64| GitSequence::start(*seed, &nodes[0]);
    let mut sequences = Vec::from_iter(seeds.iter().map(start));
    wait_whole(&Vec::from_iter(&nodes));

    let mut rng = SeededRng::new(!seeds[0]);
    for round in 0..=ROUNDS {
        let cut = if round == ROUNDS {
            [0; 3]
        } else {
            rng.one_of(&CUTS)
        };
        net.allow_only(|me, other| cut[me - 1] == cut[other - 1]);
        for label in BTreeSet::from(cut) {
            let group = Vec::from_iter((0..3).filter(|member| cut[*member] == label));
            let mut members = Vec::from_iter(group.iter().map(|member| &nodes[*member]));
            wait_whole(&members);
            let worker = members.remove(rng.below(members.len()));
            let conflicts = conflict_paths(worker);
            for sequence in &mut sequences {
                sequence
                    .steps
                    .push(format!("round {round}, nodes {group:?}"));
                let before = sequence.check(worker, &group, &conflicts);
                if round < ROUNDS {
                    let name = sequence.name();
                    with_polling(&members, &name, || sequence.work(worker, &group, &before));
                }
            }
            members.push(worker);
            wait_whole(&members);
        }
    }
    sequences.iter().map(|sequence| sequence.succeeded).sum()
}

#[needs::fuse]
#[needs::namespaces]
#[test]
fn random_commands_on_three_nodes_lose_nothing() {
    let count = rounds("CELLFS_TEST_WORKING_TREES", 3);
    let first = read_seed("CELLFS_TEST_SEED");
    let seeds = Vec::from_iter((0..count as u64).map(|step| first + step));
    let succeeded: usize = seeds.chunks(SEQUENCES_PER_CELL).map(run_sequences).sum();
    println!("{count} sequences, in which git accepted {succeeded} steps");
    assert!(succeeded >= 4 * count, "git refused most steps");
}
