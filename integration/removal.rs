//! Seeded runs of cuts, purges and prunes on volumes that exchange their heads in random order.
//!
//! Every write has a line of its own. In the end all nodes must show the lines that nobody removed,
//! and no others. `CELLFS_TEST_REMOVALS` sets the number of runs, `CELLFS_TEST_REMOVALS_SEED` the
//! first seed.

mod unlisted;

use std::collections::{BTreeSet, HashSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::clock::now_ms;
use cellfs_base::id::Oid;
use cellfs_base::path::VolumePath;
use cellfs_base::retention_policy::RetentionPolicy;
use cellfs_base::stamp::Dot;
use cellfs_model::record::git_tree;
use cellfs_removal::LocalHistoryPlan;
use cellfs_removal::{HistoryRule, PurgeSelection};
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};
use cellfs_volume::fs::{RawFolderName, RenameMode};
use cellfs_volume::inodes::inode::ROOT_INO;
use harness::{git, rounds};

use crate::local_cell::{FileTexts, LocalCell, missing_objects, visible_refs};

const STEPS: usize = 40;
const PATHS: [&str; 6] = ["a", "b", "d/a", "d/b", SECRET, SECRET];
/// The path that gets purged.
const SECRET: &str = "secret";
/// The file that is edited at both ends, so that concurrent edits merge.
const TEXT: &str = "text";

/// A deliberate fault that the checks must catch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RemovalMutant {
    /// The prune also removes commits after the cut.
    PrunesPastTheCut,
    /// The prune removes old versions that no purge names.
    PrunesUnpurgedContent,
    /// One node never prunes.
    SkipsThePrune,
}

/// What the folder must and must not show.
#[derive(Default)]
struct LineModel {
    required: BTreeSet<String>,
    removed: BTreeSet<String>,
    /// Lines that a concurrent edit or rename may carry past their removal.
    carried: BTreeSet<String>,
    /// Lines that a purge may remove, because they were at its path.
    exposed: BTreeSet<String>,
    /// Those of the exposed lines that began a file. Only a purge that lists such a line removes it.
    first_versions: BTreeSet<String>,
    purged: BTreeSet<String>,
}

struct RemovalRun {
    cell: LocalCell,
    random: blake3::OutputReader,
    mutant: Option<RemovalMutant>,
    lines: LineModel,
    /// The time of each step.
    times: Vec<u64>,
    purges: Vec<Dot>,
    clone: Option<Oid>,
    /// Each pushed branch with the line that it adds.
    branches: Vec<(String, String)>,
    /// This node exchanges nothing for now.
    away: Option<usize>,
    /// Where in the random stream each step starts, and the end.
    positions: Vec<u64>,
    log: Vec<String>,
}

fn lines_of(text: &str) -> impl Iterator<Item = String> {
    text.lines()
        .filter(|line| line.starts_with("line"))
        .map(str::to_owned)
}

impl RemovalRun {
    fn new(seed: usize, mutant: Option<RemovalMutant>) -> Self {
        Self {
            cell: LocalCell::new(2 + seed % 3),
            random: blake3::Hasher::new()
                .update(&seed.to_le_bytes())
                .finalize_xof(),
            mutant,
            lines: LineModel::default(),
            times: Vec::new(),
            purges: Vec::new(),
            clone: None,
            branches: Vec::new(),
            away: None,
            positions: Vec::new(),
            log: vec![format!("CELLFS_TEST_REMOVALS_SEED={seed}")],
        }
    }

    fn below(&mut self, bound: usize) -> usize {
        let mut byte = [0];
        self.random.fill(&mut byte);
        usize::from(byte[0]) % bound
    }

    fn note(&mut self, node: usize, what: impl std::fmt::Display) {
        self.log
            .push(format!("{}: node {node}: {what}", self.times.len()));
    }

    fn new_line(&self) -> String {
        format!("line {}.", self.times.len())
    }

    fn remove_lines(&mut self, text: Option<&String>) {
        for line in text.into_iter().flat_map(|text| lines_of(text)) {
            self.lines.required.remove(&line);
            self.lines.removed.insert(line);
        }
    }

    /// Records a new line. A purge that the node does not know yet may remove it, unless it begins a file.
    fn add_line(&mut self, node: usize, path: &str) {
        let line = self.new_line();
        let removals = self.cell.nodes[node].remover.removals().expect("removals");
        let is_known = |dot: &Dot| {
            removals
                .purges
                .iter()
                .any(|purge| purge.0.stamp.dot() == *dot)
        };
        let begins_file = !self.cell.folder_files(node).contains_key(path);
        if path.starts_with(SECRET) {
            self.lines.exposed.insert(line.clone());
            self.lines
                .first_versions
                .extend(begins_file.then(|| line.clone()));
        }
        if !path.starts_with(SECRET) || begins_file || self.purges.iter().all(is_known) {
            self.lines.required.insert(line);
        }
    }

    fn write(&mut self, node: usize) {
        let path = PATHS[self.below(PATHS.len())];
        self.note(node, format!("write {path}"));
        self.remove_lines(self.cell.folder_files(node).get(path));
        self.add_line(node, path);
        self.cell
            .write(node, path, Some(&format!("{}\n", self.new_line())));
    }

    fn edit_text(&mut self, node: usize) {
        let old = self.cell.folder_files(node).remove(TEXT);
        let old = old.unwrap_or_else(|| "1\n2\n3\n4\n".to_owned());
        let line = self.new_line();
        let new = match self.below(2) {
            0 => format!("{line}\n{old}"),
            _ => format!("{old}{line}\n"),
        };
        self.note(node, "edit the text");
        self.lines.carried.extend(lines_of(&new));
        self.add_line(node, TEXT);
        self.cell.write(node, TEXT, Some(&new));
    }

    fn pick_file(&mut self, node: usize) -> Option<(String, String)> {
        let files = self.cell.folder_files(node);
        let at = self.below(files.len().max(1));
        files.into_iter().nth(at)
    }

    fn delete(&mut self, node: usize) {
        if let Some((path, text)) = self.pick_file(node) {
            self.note(node, format!("delete {path}"));
            self.remove_lines(Some(&text));
            self.cell.write(node, &path, None);
        }
    }

    fn rename(&mut self, node: usize) {
        let is_movable = |path: &str| !path.contains('/') && !path.starts_with(SECRET);
        if let Some((path, text)) = self.pick_file(node).filter(|file| is_movable(&file.0)) {
            let new = format!("moved-{}", self.times.len());
            self.note(node, format!("rename {path} to {new}"));
            self.lines.carried.extend(lines_of(&text));
            let from = RawFolderName::new(ROOT_INO, path.as_bytes());
            let to = RawFolderName::new(ROOT_INO, new.as_bytes());
            let folder = self.cell.folder(node);
            folder
                .rename(from, to, RenameMode::Replace)
                .expect("renamed");
            self.cell.nodes[node].flush_all().expect("committed");
        }
    }

    fn cut(&mut self, node: usize) {
        let step = self.times.len().saturating_sub(1 + self.below(8));
        self.cut_at(node, step);
    }

    fn cut_at(&mut self, node: usize, step: usize) {
        self.note(node, format!("cut at step {}", step + 1));
        let rule = HistoryRule {
            policy: RetentionPolicy {
                keep_within: 1,
                keep_daily: 0,
                keep_monthly: 0,
            },
            ref_patterns: Vec::new(),
        };
        let volume = &self.cell.nodes[node];
        let plan = volume
            .plan_cut(&rule, self.times[step] + 1000, &[], &[])
            .expect("planned");
        if plan.is_new && volume.commit_cut(&plan).expect("cut") {
            self.note(node, "  done");
        }
    }

    fn purge(&mut self, node: usize) {
        self.prune(node);
        let selection =
            PurgeSelection::Versions(VolumePath::new(SECRET.as_bytes()).expect("a path"), None);
        let volume = self.cell.nodes[node].clone();
        let plan = volume.plan_purge(&selection).expect("planned");
        if plan.versions.is_empty() || !plan.shared_with.is_empty() {
            return;
        }
        let read = |id| {
            volume
                .repo
                .get(id, ObjectKind::Blob)
                .expect("a listed version")
        };
        let text: Vec<u8> = plan
            .versions
            .iter()
            .flat_map(|version| read(&version.blob).to_vec())
            .collect();
        let purged: BTreeSet<String> = lines_of(&String::from_utf8_lossy(&text)).collect();
        self.note(node, format!("purge {purged:?}"));
        assert!(
            purged.is_subset(&self.lines.exposed),
            "the purge takes too much"
        );
        assert!(volume.commit_purge(selection, plan).expect("purged"));
        assert_eq!(self.cell.folder_files(node).get(SECRET), None);
        self.purges.push(
            volume.remover.removals().expect("removals").purges[0]
                .0
                .stamp
                .dot(),
        );
        let edits = &self.lines.exposed - &self.lines.first_versions;
        self.lines.required = &self.lines.required - &(&edits | &purged);
        self.lines.purged.extend(purged);
    }

    fn prune(&mut self, node: usize) {
        let volume = self.cell.nodes[node].clone();
        if !volume.needs_prune().expect("checked")
            || node == 0 && self.mutant == Some(RemovalMutant::SkipsThePrune)
        {
            return;
        }
        self.note(node, "prune");
        let mut removals = volume.remover.removals().expect("removals");
        let objects = Arc::make_mut(&mut Arc::make_mut(&mut removals).objects);
        let view = volume.view();
        match self.mutant {
            Some(RemovalMutant::PrunesPastTheCut) => {
                let head = cellfs_model::record::commit::decode(&*view.stage, &view.heads[0].id);
                let parents = head.expect("a record").frontier.into_iter();
                objects
                    .edges
                    .extend(parents.map(|parent| (view.heads[0].id, parent)));
            }
            Some(RemovalMutant::PrunesUnpurgedContent) => {
                let blob = |line| {
                    cellfs_storage::git::objects::id_of(
                        ObjectKind::Blob,
                        format!("{line}\n").as_bytes(),
                    )
                };
                objects.blobs.extend(self.lines.removed.iter().map(blob));
            }
            _ => {}
        }
        volume
            .prune(removals, Arc::new(Vec::new), &LocalHistoryPlan::default())
            .expect("pruned");
    }

    /// Pulls into the clone, or pushes a new file from it.
    fn use_clone(&mut self, node: usize) {
        self.prune(node);
        let volume = self.cell.nodes[node].clone();
        if !volume.remover.has_applied_purges() {
            return;
        }
        let Some(base) = self
            .clone
            .take()
            .filter(|id| volume.repo.has(id).expect("readable"))
        else {
            self.note(node, "clone");
            self.clone = self.cell.pull(node, None);
            return;
        };
        let mut files = self.cell.commit_files(Some(base));
        let line = self.new_line();
        let is_purged =
            |text: &String| lines_of(text).any(|line| self.lines.exposed.contains(&line));
        // The gateway refuses a push that has purged content.
        if !self.purges.is_empty() && files.values().any(is_purged) {
            return;
        }
        files.insert(format!("pushed-{}", self.times.len()), format!("{line}\n"));
        let new = self.cell.commit(Some(base), self.cell.tree(&files));
        let name = match self.below(4) {
            0 => format!("refs/heads/side-{}", self.times.len()),
            _ => "refs/heads/main".to_owned(),
        };
        let update = self.cell.update(node, &name, Some(new));
        if update
            .old
            .is_some_and(|old| !self.cell.history(Some(new)).contains(&old))
        {
            return;
        }
        self.note(node, format!("push to {name}"));
        match (
            self.cell.send(node, vec![update], false).remove(0),
            name.ends_with("main"),
        ) {
            (Ok(()), true) => drop(self.lines.required.insert(line)),
            (Ok(()), false) => self.branches.push((name, line)),
            (Err(why), _) => self.note(node, format!("  refused: {why}")),
        }
    }

    fn exchange(&mut self, node: usize) {
        let from = self.below(self.cell.nodes.len());
        if self.away.is_none_or(|away| away != node && away != from) {
            self.note(node, format!("fetch from {from}"));
            if let Err(why) = self.cell.fetch(from, node) {
                self.note(node, format!("  failed: {why}"));
            }
        }
    }

    fn step(&mut self, is_skipped: bool) {
        std::thread::sleep(Duration::from_millis(2));
        self.times.push(now_ms());
        std::thread::sleep(Duration::from_millis(1));
        if is_skipped {
            return;
        }
        let node = self.below(self.cell.nodes.len());
        match self.below(32) {
            0..6 => self.write(node),
            6..9 => self.edit_text(node),
            9..11 => self.delete(node),
            11 => self.rename(node),
            12..15 => self.cut(node),
            15 => self.purge(node),
            16..19 => self.prune(node),
            19..22 => self.use_clone(node),
            22 => {
                self.note(node, "restart");
                self.cell.restart_node(node);
            }
            23 => self.away = self.away.xor(Some(node)),
            _ => (0..3).for_each(|turn| self.exchange((node + turn) % self.cell.nodes.len())),
        }
    }

    /// Exchanges heads until all nodes have the same ones.
    fn settle(&mut self) {
        let count = self.cell.nodes.len();
        for _ in 0..12 {
            for (from, to) in (0..count).flat_map(|from| (0..count).map(move |to| (from, to))) {
                if let Err(why) = self.cell.fetch(from, to) {
                    self.note(to, format!("final fetch from {from} failed: {why}"));
                }
            }
            (0..count).for_each(|node| self.prune(node));
            let heads = |node: usize| {
                Vec::from_iter(
                    self.cell.nodes[node]
                        .view()
                        .heads
                        .iter()
                        .map(|head| head.id),
                )
            };
            if (1..count).all(|node| heads(node) == heads(0)) {
                return;
            }
        }
        panic!("the nodes do not converge");
    }

    fn check_lines(&self, files: &FileTexts) {
        let model = &self.lines;
        let shown = BTreeSet::from_iter(files.values().flat_map(|text| lines_of(text)));
        let forbidden = &(&model.removed - &model.carried) | &model.purged;
        assert_eq!(&model.required - &shown, BTreeSet::new(), "lost: {files:?}");
        assert_eq!(&shown & &forbidden, BTreeSet::new(), "came back: {files:?}");
    }

    fn check_repository(&self, node: usize, tip: Option<Oid>) {
        let repo = &self.cell.nodes[node].repo;
        git::fsck(repo.path());
        let all = git::try_git(repo.path(), &["cat-file", "--batch-all-objects", "--batch"]);
        let stored: HashSet<String> = lines_of(&String::from_utf8_lossy(&all.stdout)).collect();
        let kept = self.lines.purged.iter().find(|line| stored.contains(*line));
        assert_eq!(kept, None, "node {node} stores purged content");
        let refs = visible_refs(repo);
        // Every object of a clone must be there.
        missing_objects(&**repo, refs.values().copied().chain(tip).collect(), |_| {
            false
        });
        for (name, line) in &self.branches {
            let tree = cellfs_model::record::git_commit::read(&**repo, &refs[name])
                .expect("a commit")
                .tree;
            let entries = git_tree::read(&**repo, &tree).expect("a tree").into_iter();
            let mut blobs = entries.filter_map(|entry| repo.get(&entry.id, ObjectKind::Blob).ok());
            assert!(
                blobs.any(|blob| blob.starts_with(line.as_bytes())),
                "{name} lacks {line}"
            );
        }
    }

    fn run(&mut self, skipped: &[usize]) {
        self.cell.write(0, "first", Some("first\n"));
        self.cell.spread(0);
        for step in 0..=STEPS {
            match self.positions.get(step) {
                Some(position) => self.random.set_position(*position),
                None => self.positions.push(self.random.position()),
            }
            self.step(step == STEPS || skipped.contains(&step));
        }
        self.settle();
        let tip = self.cell.read_default(0);
        self.settle();
        self.cell.restart();
        let files = self.cell.folder_files(0);
        self.check_lines(&files);
        assert_eq!(self.cell.commit_files(tip), files);
        let from = self.below(self.cell.nodes.len());
        let joiner = self.cell.add_node();
        self.cell.fetch(from, joiner).expect("a new node can join");
        self.prune(joiner);
        for node in 0..=joiner {
            assert_eq!(self.cell.folder_files(node), files, "node {node}");
            assert_eq!(self.cell.read_default(node), tip, "node {node}");
            self.check_repository(node, tip);
            assert_eq!(self.cell.nodes[node].warnings().lines(), [""; 0]);
        }
    }
}

/// Returns the log and the positions of a run if it fails.
fn replay(
    seed: usize,
    mutant: Option<RemovalMutant>,
    positions: &[u64],
    skipped: &[usize],
) -> Option<(String, Vec<u64>)> {
    let mut run = RemovalRun::new(seed, mutant);
    run.positions = positions.to_vec();
    let has_failed = catch_unwind(AssertUnwindSafe(|| run.run(skipped))).is_err();
    has_failed.then(|| (run.log.join("\n"), std::mem::take(&mut run.positions)))
}

/// Returns the log of the run if it fails. With `CELLFS_TEST_REMOVALS_SHRINK=1`, the log has only
/// the steps that the failure needs.
fn find_failure(seed: usize, mutant: Option<RemovalMutant>) -> Option<String> {
    let (mut log, positions) = replay(seed, mutant, &[], &[])?;
    let mut skipped = Vec::new();
    for step in (0..STEPS)
        .rev()
        .filter(|_| rounds("CELLFS_TEST_REMOVALS_SHRINK", 0) > 0)
    {
        skipped.push(step);
        match replay(seed, mutant, &positions, &skipped) {
            Some(shorter) => log = shorter.0,
            None => _ = skipped.pop(),
        }
    }
    Some(log)
}

#[test]
fn cuts_and_purges_lose_nothing_and_revive_nothing() {
    let first = rounds("CELLFS_TEST_REMOVALS_SEED", 0);
    let seeds = first..first + testkit::sized("CELLFS_TEST_REMOVALS", 3, 20);
    let fails = |seed: &usize| {
        find_failure(*seed, None)
            .inspect(|log| eprintln!("{log}\n"))
            .is_some()
    };
    let failed: Vec<usize> = seeds.filter(fails).take(10).collect();
    assert!(failed.is_empty(), "failed seeds: {failed:?}");
}

#[test]
fn cuts_tolerate_concurrent_cuts_and_pushes() {
    for seed in [262, 1028, 1265, 1284] {
        assert_eq!(find_failure(seed, None), None);
    }
}

#[test]
fn a_pruned_node_serves_a_new_node_after_a_push_has_crossed_a_second_cut() {
    let mut run = RemovalRun::new(0, None);
    let write_and_cut = |run: &mut RemovalRun, node: usize, paths: [&str; 2]| {
        for path in paths {
            run.cell.write(node, path, Some(path));
        }
        let tip = run.cell.pull(node, None).expect("a commit");
        let is_skipped = true;
        run.step(is_skipped);
        run.cut_at(node, run.times.len() - 1);
        tip
    };

    // Both nodes have the first cut, but only node 0 prunes.
    run.cell.write(0, "first", Some("first"));
    run.cell.spread(0);
    let base = write_and_cut(&mut run, 1, ["a", "b"]);
    run.cell.spread(1);
    run.prune(0);
    let parent = run.cell.read_commit(base).parents[0];
    assert!(!run.cell.nodes[0].repo.has(&parent).expect("readable"));
    assert!(run.cell.nodes[1].repo.has(&parent).expect("readable"));

    // The second cut drops the commit on which a concurrent push builds.
    write_and_cut(&mut run, 1, ["c", "d"]);
    let pushed = run.cell.commit(Some(base), run.cell.read_commit(base).tree);
    let update = run.cell.update(0, "refs/heads/side", Some(pushed));
    assert!(run.cell.send(0, vec![update], false)[0].is_ok());
    run.cell.fetch(0, 1).expect("fetched");
    run.settle();

    for from in 0..2 {
        let joiner = run.cell.add_node();
        run.cell.fetch(from, joiner).expect("a new node can join");
        assert_eq!(run.cell.folder_files(joiner), run.cell.folder_files(from));
        let tip = run.cell.read_default(joiner);
        let advertised = run.cell.update(joiner, "refs/heads/side", None).old;
        assert_eq!(advertised, Some(pushed));
        run.check_repository(joiner, tip);
    }
}

#[test]
fn checks_catch_a_prune_that_deletes_too_early_or_never() {
    use RemovalMutant::{PrunesPastTheCut, PrunesUnpurgedContent, SkipsThePrune};
    for mutant in [PrunesPastTheCut, PrunesUnpurgedContent, SkipsThePrune] {
        let is_caught =
            |seed| find_failure(seed, Some(mutant)).is_some() && find_failure(seed, None).is_none();
        assert!((0..20).any(is_caught), "{mutant:?} went unnoticed");
    }
}
