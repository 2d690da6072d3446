//! Random pushes and folder writes, compared with `git receive-pack` on a bare repository.
//!
//! `CELLFS_TEST_PUSHES` sets the number of sequences, `CELLFS_TEST_PUSHES_SEED` the first seed.
//! Pushes reach all nodes in order. Folder writes stay on their node for a while, so they are
//! concurrent with pushes. The folder must show the bare repository's default branch, plus the
//! folder writes that no pusher has fetched.

use std::collections::BTreeMap;
use std::io::Write;
use std::process::Stdio;

use cellfs_base::id::Oid;
use cellfs_base::stamp::Dot;
use cellfs_model::merge::view::dot_of;
use cellfs_model::record::commit::{RecordCommit, decode};
use cellfs_model::record::git_commit;
use cellfs_storage::git::objects::ObjectKind;
use cellfs_storage::git::pack;
use cellfs_storage::git::repo::BareRepo;
use cellfs_volume::RequestedRefUpdate;
use harness::{git::command, rounds};

use crate::local_cell::{FileTexts, LocalCell, missing_objects, visible_refs};

const STEPS: usize = 12;
const NAMES: [&str; 12] = [
    "heads/main",
    "heads/master",
    "heads/trunk",
    "heads/f",
    "heads/f/x",
    "heads/f/x/y",
    "heads/main/x",
    "heads/a..b",
    "tags/v",
    "tags/v/1",
    "tags/w",
    "notes/commits",
];
const PATHS: [&str; 5] = ["a", "b", "d/a", "d/b", "e/a"];

/// The creation or removal of a file through a folder.
struct FolderWrite {
    dot: Dot,
    path: String,
    text: String,
    removes: bool,
}

/// The same updates, based on what the node and the bare repository advertised.
struct PreparedPush {
    node: usize,
    ours: Vec<RequestedRefUpdate>,
    theirs: Vec<RequestedRefUpdate>,
}

struct PushSequence {
    cell: LocalCell,
    bare: BareRepo,
    random: blake3::OutputReader,
    step: usize,
    default: Option<String>,
    /// The commit of each clone. Clone `n` uses node `n` modulo the number of nodes.
    clones: [Option<Oid>; 3],
    has_pulled: bool,
    unknown_writes: Vec<FolderWrite>,
    /// All commits that were ever the default branch of the bare repository.
    pushed: Vec<Oid>,
    log: Vec<String>,
}

impl PushSequence {
    fn new(seed: usize) -> Self {
        let cell = LocalCell::new(1 + seed % 3);
        let bare = BareRepo::create(&cell.dir.path().join("bare")).expect("a repository");
        Self {
            cell,
            bare,
            random: blake3::Hasher::new()
                .update(&seed.to_le_bytes())
                .finalize_xof(),
            step: 0,
            default: None,
            clones: [None; 3],
            has_pulled: false,
            unknown_writes: Vec::new(),
            pushed: Vec::new(),
            log: vec![format!("CELLFS_TEST_PUSHES_SEED={seed}")],
        }
    }

    fn below(&mut self, bound: usize) -> usize {
        let mut byte = [0];
        self.random.fill(&mut byte);
        usize::from(byte[0]) % bound
    }

    fn tip(&self) -> Option<Oid> {
        self.bare.get_ref(self.default.as_ref()?)
    }

    fn edit_and_commit(&mut self, parent: Option<Oid>) -> Oid {
        let mut files = self.cell.commit_files(parent);
        for _ in 0..=self.below(3) {
            let paths: Vec<String> = files
                .keys()
                .cloned()
                .chain(PATHS.map(str::to_owned))
                .collect();
            let path = &paths[self.below(paths.len())];
            match self.below(3) {
                0 => files.remove(path),
                _ => files.insert(
                    path.clone(),
                    format!("{path} {}", self.cell.objects.count()),
                ),
            };
        }
        self.cell.commit(parent, self.cell.tree(&files))
    }

    fn prepare(&self, node: usize, refs: &[(String, Option<Oid>)]) -> PreparedPush {
        let ours: Vec<_> = refs
            .iter()
            .map(|(name, new)| self.cell.update(node, name, *new))
            .collect();
        let theirs = ours
            .iter()
            .map(|u| RequestedRefUpdate {
                old: self.bare.get_ref(&u.name),
                ..u.clone()
            })
            .collect();
        PreparedPush { node, ours, theirs }
    }

    fn push_to_bare(&self, updates: &[RequestedRefUpdate], atomic: bool) -> Vec<bool> {
        let hex = |id: Option<Oid>| id.map_or_else(|| "0".repeat(40), |id| id.to_string());
        let mut capabilities = if atomic {
            "\0report-status atomic"
        } else {
            "\0report-status"
        };
        let mut request = Vec::new();
        for update in updates {
            let line = format!(
                "{} {} {}{}",
                hex(update.old),
                hex(update.new),
                update.name,
                std::mem::take(&mut capabilities)
            );
            write!(request, "{:04x}{line}", line.len() + 4).expect("memory");
        }
        request.extend(b"0000");
        let tips = updates.iter().filter_map(|update| update.new).collect();
        let objects = missing_objects(&self.cell.objects, tips, |_| false);
        if !objects.is_empty() {
            request.extend(pack::encode(&objects).expect("a pack"));
        }
        let mut git = command(
            self.bare.path(),
            &[
                "-c",
                "receive.autogc=false",
                "receive-pack",
                "--stateless-rpc",
                ".",
            ],
        );
        let mut child = git
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("git");
        child
            .stdin
            .take()
            .expect("piped")
            .write_all(&request)
            .expect("sent");
        let report =
            String::from_utf8(child.wait_with_output().expect("git").stdout).expect("text");
        assert!(report.contains("unpack ok"), "{report}");
        updates
            .iter()
            .map(|update| report.contains(&format!("ok {}\n", update.name)))
            .collect()
    }

    /// Returns the records of the commits that nodes made. A record tells which writes it includes.
    fn records_of(&self, node: usize, commits: &[Oid]) -> Vec<RecordCommit> {
        let dots: Vec<Dot> = commits
            .iter()
            .filter_map(|id| dot_of(&self.cell.read_commit(*id)))
            .collect();
        let view = self.cell.nodes[node].view();
        let mut pending: Vec<Oid> = view.heads.iter().map(|head| head.id).collect();
        let mut records: Vec<RecordCommit> = Vec::new();
        while let Some(id) = pending.pop() {
            if !dots.is_empty() && records.iter().all(|record| record.id != id) {
                let record = decode(&*view.stage, &id).expect("a record");
                pending.extend_from_slice(&record.frontier);
                records.push(record);
            }
        }
        records.retain(|record| dots.contains(&record.head.stamp.dot()));
        records
    }

    /// Sends a push to both servers, and returns whether all updates were accepted.
    fn send(&mut self, push: &PreparedPush, atomic: bool) -> bool {
        let expected = self.push_to_bare(&push.theirs, atomic);
        let verdicts = self.cell.send(push.node, push.ours.clone(), atomic);
        self.log.push(format!(
            "node {}: atomic={atomic} {:?}: {verdicts:?}",
            push.node, push.ours
        ));
        assert_eq!(
            verdicts.iter().map(Result::is_ok).collect::<Vec<_>>(),
            expected
        );
        self.cell.spread(push.node);
        if self.default.is_none() {
            let names = ["refs/heads/main", "refs/heads/master"]
                .map(str::to_owned)
                .into_iter();
            let mut names = names.chain(visible_refs(&self.bare).into_keys());
            self.default = names
                .find(|name| name.starts_with("refs/heads/") && self.bare.get_ref(name).is_some());
            self.bare
                .set_head(self.default.as_deref().unwrap_or("refs/heads/main"))
                .expect("HEAD");
        }
        for (update, accepted) in push.ours.iter().zip(&expected) {
            if *accepted && self.default.as_ref() == Some(&update.name) {
                let known = [update.old, update.new]
                    .map(|tip| self.cell.history(tip))
                    .concat();
                let fetched = self.records_of(push.node, &known);
                let files = self.cell.commit_files(update.new);
                self.log.push(format!("  tree {files:?}"));
                // A removal has no effect on a version that a push wrote later.
                self.unknown_writes.retain(|w| {
                    !fetched.iter().any(|record| record.head.has_seen(w.dot))
                        && (!w.removes || files.get(&w.path) == Some(&w.text))
                });
                self.pushed.extend(update.new);
            }
        }
        expected.iter().all(|accepted| *accepted)
    }

    fn push_default(&mut self, clone: usize, forced: bool) {
        if self.clones[clone].is_none() && !forced && self.has_pulled {
            self.pull(clone);
        }
        let first = format!("refs/{}", NAMES[self.below(3)]);
        let name = self.default.clone().unwrap_or(first);
        let history = self.cell.history(self.clones[clone]);
        let parent = history.get(if forced { self.below(3) } else { 0 }).copied();
        let new = match parent {
            Some(parent) if forced && self.below(2) == 0 => parent,
            _ => self.edit_and_commit(parent),
        };
        let push = self.prepare(clone % self.cell.nodes.len(), &[(name.clone(), Some(new))]);
        self.log.push(format!(
            "clone {clone}: forced={forced} {new} on {parent:?}"
        ));
        // git makes these checks before it sends anything.
        let history = self.cell.history(Some(new));
        let allows = |update: &RequestedRefUpdate| {
            forced || update.old.is_none_or(|old| history.contains(&old))
        };
        assert_eq!(
            allows(&push.ours[0]),
            allows(&push.theirs[0]),
            "{:?}",
            push.ours
        );
        if !allows(&push.ours[0]) || push.ours[0].old == Some(new) {
            return;
        }
        if self.below(8) == 0 {
            let node = self.below(self.cell.nodes.len());
            let rival = self.edit_and_commit(self.tip());
            self.send(&self.prepare(node, &[(name, Some(rival))]), false);
        }
        if self.send(&push, false) {
            self.clones[clone] = Some(new);
        }
    }

    fn push_other_refs(&mut self, node: usize) {
        let mut refs = BTreeMap::new();
        let names = NAMES.map(|name| format!("refs/{name}")).into_iter();
        let names: Vec<String> = names.chain(visible_refs(&self.bare).into_keys()).collect();
        let commit = self.edit_and_commit(self.tip());
        for _ in 0..=self.below(3) {
            let name = &names[self.below(names.len())];
            let exists = self.bare.get_ref(name).is_some();
            let tag = format!("object {commit}\ntype commit\ntag v\ntagger A <a@b> 1 +0000\n\nv\n");
            // A folder that nobody pushed to has a branch that the bare repository lacks.
            if self.default.is_some() && self.tip().is_none() && name.starts_with("refs/heads/main")
            {
                continue;
            }
            let new = match self.below(6) {
                0..3 if exists => None,
                3 => Some(self.cell.put(ObjectKind::Tag, tag)),
                _ => Some(commit),
            };
            refs.insert(name.clone(), new);
        }
        // Versions of git differ on a push that deletes `f` and creates `f/x`.
        let deleted: Vec<String> = refs
            .iter()
            .filter(|(_, new)| new.is_none())
            .map(|(name, _)| name.clone())
            .collect();
        refs.retain(|name, new| {
            new.is_none()
                || !deleted
                    .iter()
                    .any(|d| d.starts_with(name) || name.starts_with(d))
        });
        if !refs.is_empty() {
            let atomic = self.below(3) == 0;
            self.send(&self.prepare(node, &Vec::from_iter(refs)), atomic);
        }
    }

    fn pull(&mut self, clone: usize) {
        self.cell.sync();
        let tip = self
            .cell
            .pull(clone % self.cell.nodes.len(), self.clones[clone]);
        self.log.push(format!("clone {clone}: pull {tip:?}"));
        self.check_clone(tip);
        self.clones[clone] = tip;
        self.has_pulled |= tip.is_some();
    }

    fn write_in_folder(&mut self, node: usize) {
        let mut removable = self.cell.commit_files(self.tip());
        removable.retain(|path, _| self.unknown_writes.iter().all(|w| w.path != *path));
        let victim = removable.into_iter().nth(self.below(4));
        let removes = victim.is_some();
        let fresh = format!("{}w{}", ["", "d/", "e/"][self.below(3)], self.step);
        let (path, text) = victim.unwrap_or_else(|| (fresh.clone(), fresh));
        self.log
            .push(format!("node {node}: {path} removes={removes}"));
        self.cell
            .write(node, &path, (!removes).then_some(text.as_str()));
        // Removing the emptied directory may add a record that has no content commit of its own.
        let view = self.cell.nodes[node].view();
        let content = git_commit::read(&*view.stage, &view.commit.expect("content"));
        let dot = dot_of(&content.expect("a commit")).expect("a node's commit");
        self.unknown_writes.push(FolderWrite {
            dot,
            path,
            text,
            removes,
        });
        if self.default.is_none() {
            self.default = Some("refs/heads/main".to_owned());
            self.cell.spread(node);
        }
    }

    fn expected_files(&self) -> FileTexts {
        let mut files = self.cell.commit_files(self.tip());
        for write in &self.unknown_writes {
            if write.removes {
                files.remove(&write.path)
            } else {
                files.insert(write.path.clone(), write.text.clone())
            };
        }
        files
    }

    /// Checks the files of a clone, and that the clone has exactly the bare repository's pushes.
    fn check_clone(&self, tip: Option<Oid>) {
        assert_eq!(self.cell.commit_files(tip), self.expected_files());
        let ours = self.cell.history(tip);
        let theirs = self.cell.history(self.tip());
        for commit in &self.pushed {
            assert_eq!(
                ours.contains(commit),
                theirs.contains(commit),
                "{commit} in the history of {tip:?}"
            );
        }
    }

    fn check_all_nodes(&self) {
        let default = self.default.as_deref().unwrap_or("refs/heads/main");
        self.cell.sync();
        let tip = self.cell.read_default(0);
        self.check_clone(tip);
        self.cell.sync();
        let mut expected = visible_refs(&self.bare);
        if self.log.iter().any(|line| line.contains("removes=")) {
            expected.extend(tip.map(|tip| (default.to_owned(), tip)));
        }
        for (node, volume) in self.cell.nodes.iter().enumerate() {
            assert_eq!(self.cell.read_default(node), tip);
            assert_eq!(visible_refs(&volume.repo), expected);
            assert_eq!(
                self.cell.folder_files(node),
                self.expected_files(),
                "node {node}"
            );
            let head = std::fs::read_to_string(volume.repo.path().join("HEAD")).expect("HEAD");
            assert_eq!(head, format!("ref: {default}\n"));
            assert_eq!(volume.warnings().lines(), [""; 0]);
        }
    }

    fn run(&mut self) {
        for step in 1..=STEPS {
            self.step = step;
            let clone = self.below(4) % 3;
            let node = self.below(self.cell.nodes.len());
            match self.below(12) {
                0..3 => self.push_default(clone, false),
                3..5 => self.push_default(clone, true),
                5..7 => self.push_other_refs(node),
                7..9 => self.pull(clone),
                _ => self.write_in_folder(node),
            }
        }
        self.check_all_nodes();
        self.cell.restart();
        self.check_all_nodes();
    }
}

fn assert_sequences_pass(seeds: impl Iterator<Item = usize>) {
    let fails = |seed: &usize| {
        let mut sequence = PushSequence::new(*seed);
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| sequence.run()));
        result
            .inspect_err(|_| eprintln!("{}\n", sequence.log.join("\n")))
            .is_err()
    };
    let failed: Vec<usize> = seeds.filter(fails).take(5).collect();
    assert!(failed.is_empty(), "failed seeds: {failed:?}");
}

#[test]
fn random_pushes_match_a_bare_repository() {
    let first = rounds("CELLFS_TEST_PUSHES_SEED", 0);
    assert_sequences_pass(first..first + testkit::sized("CELLFS_TEST_PUSHES", 8, 30));
}

#[test]
fn forced_push_replaces_a_file_that_outlived_a_removal_in_the_folder() {
    assert_sequences_pass([12_251_227, 22_251_201, 32_251_673].into_iter());
}

#[test]
fn replaced_commits_stay_out_when_their_root_is_pushed_again() {
    assert_sequences_pass([32_251_133, 32_251_694].into_iter());
}

#[test]
fn removed_file_leaves_a_unified_directory_that_loses_its_first_id() {
    assert_sequences_pass([141_230_444].into_iter());
}
