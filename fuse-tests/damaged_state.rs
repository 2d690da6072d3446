//! Damages and removes each declared kind of file of a node that uses every feature.

mod used_node;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use cellfs_commits::state_files::{DamageAnswer, DeclaredFile, LossAnswer, STATE_FILES};
use harness::edits::files;
use harness::{RunningNode, SOON, TestCluster, TestNodeBuilder, run, tree, wait_until};

use self::used_node::{NodeFacts, SPARED_TEXT, UsedNode, stores};

/// The files, other than caches and unchecked ones, that the node of these tests cannot have when it has stopped.
const ABSENT_FILES: &[&str] = &[
    // Only a node that has yet to receive its volumes has these.
    "awaited/.list",
    "awaited/*",
    // Only a read-only node has backups, and only their copies have a description and rules.
    "backups/**",
    "backup",
    "former-rules",
    // The simulation has these: it takes snapshots early, and kills nodes in the middle of their work.
    "ordering/*/snapshot",
    "volumes/*/uncompacted",
    "volumes/*/uncorrected",
    "volumes/*/overlay/packed",
    "volumes/*/overlay/chunked",
    // Only a dispute between two members writes this.
    "cell/disputes",
];

#[derive(Clone, Copy, Debug)]
enum FileDamage {
    Emptied,
    Truncated,
    Flipped,
    Removed,
}

impl FileDamage {
    fn apply(self, path: &Path) {
        let mut bytes = fs::read(path).expect("a file");
        // The journal ends in preallocated zeros.
        let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        match self {
            Self::Emptied => bytes.clear(),
            Self::Truncated => bytes.truncate(used / 2),
            Self::Flipped => bytes[used / 2] ^= 1,
            Self::Removed => return fs::remove_file(path).expect("removed"),
        }
        fs::write(path, bytes).expect("written");
    }
}

/// A file of a state directory, by its path from there.
#[derive(Clone, Debug)]
struct SampleFile {
    path: PathBuf,
    declared: &'static DeclaredFile,
}

/// Lists the files of a state directory or a backup. Fails if one has no declaration.
fn list_declared(state: &Path) -> Vec<SampleFile> {
    let declare = |path: PathBuf| {
        let path = path.strip_prefix(state).expect("inside").to_owned();
        let declared = DeclaredFile::find(&path);
        let declared = declared.unwrap_or_else(|| panic!("{} is not declared", path.display()));
        SampleFile { path, declared }
    };
    files(state).into_iter().map(declare).collect()
}

/// Returns the longest file of each kind. The names of one declaration that differ in numbers or hashes are of one kind.
fn choose_samples(state: &Path) -> Vec<SampleFile> {
    let measure = |sample: &SampleFile| {
        let metadata = state.join(&sample.path).symlink_metadata().expect("a file");
        if metadata.is_file() {
            metadata.len()
        } else {
            0
        }
    };
    let mut all = list_declared(state);
    all.retain(|sample| measure(sample) > 0);
    all.sort_by_key(measure);
    let mut samples = BTreeMap::new();
    for sample in all {
        let path = sample.path.display().to_string();
        let parts = path.split_inclusive(['/', '.', '-']);
        let words = parts.filter(|part| !part.contains(|c: char| c.is_ascii_digit()));
        samples.insert((sample.declared.pattern, String::from_iter(words)), sample);
    }
    samples.into_values().collect()
}

fn list_patterns(samples: &[SampleFile]) -> BTreeSet<&'static str> {
    samples.iter().map(|file| file.declared.pattern).collect()
}

fn read_health_codes(node: &RunningNode) -> BTreeSet<String> {
    let output = node.try_cli(&["status", "--check", "--json"]);
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let reasons = report["reasons"].as_array().into_iter().flatten();
    reasons.map(|reason| reason["code"].to_string()).collect()
}

/// What a node must do about one file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequiredAnswer {
    /// It starts, and has all that it had.
    LosesNothing,
    /// It has all that it had, or else it is less healthy than before.
    AdmitsLoss,
    /// Its status or its refusal to start names the file.
    NamesFile,
    /// It does not start, and names the file.
    Refuses,
}

impl RequiredAnswer {
    /// Returns `None` for a file that people may change or remove.
    fn of(file: &DeclaredFile, damage: FileDamage) -> Option<Self> {
        let of_damage = match file.on_damage {
            DamageAnswer::Cache => Some(Self::LosesNothing),
            DamageAnswer::Repaired => Some(Self::AdmitsLoss),
            DamageAnswer::Noted | DamageAnswer::Refused => Some(Self::NamesFile),
            DamageAnswer::Unchecked => None,
        };
        if !matches!(damage, FileDamage::Removed) {
            return of_damage;
        }
        match file.on_loss {
            LossAnswer::Ignored => of_damage.filter(|answer| *answer != Self::NamesFile),
            LossAnswer::CountsAsDamage => of_damage,
            LossAnswer::Noted => Some(Self::NamesFile),
            LossAnswer::Refused | LossAnswer::EndsMembership => Some(Self::Refuses),
        }
    }
}

/// A stopped node, and what it shows without damage.
struct DamageTrials<'a> {
    used: &'a UsedNode,
    setup: TestNodeBuilder,
    intact_state: PathBuf,
    log: PathBuf,
    facts: NodeFacts,
    health_codes: BTreeSet<String>,
}

impl DamageTrials<'_> {
    /// Starts the node with one damaged file, and says what is wrong with its answer.
    fn try_damage(&self, sample: &SampleFile, damage: FileDamage) -> Result<(), String> {
        let Some(required) = RequiredAnswer::of(sample.declared, damage) else {
            return Ok(());
        };
        restore_state(&self.setup, &self.intact_state);
        let path = self.setup.state.join(&sample.path);
        damage.apply(&path);

        let log_start = fs::read(&self.log).expect("a log").len();
        let Ok(node) = self.setup.clone().spawn().try_ready() else {
            let log = fs::read(&self.log).expect("a log");
            let said = String::from_utf8_lossy(&log[log_start..]);
            let named = match required {
                RequiredAnswer::LosesNothing => return Err(format!("no start: {said}")),
                RequiredAnswer::AdmitsLoss => &self.setup.state,
                RequiredAnswer::NamesFile | RequiredAnswer::Refuses => &path,
            };
            if said.contains(&*named.to_string_lossy()) {
                return Ok(());
            }
            return Err(format!("the refusal does not name the file: {said}"));
        };
        let result = self.judge_running(&node, &path, required);
        node.terminate();
        result
    }

    fn judge_running(
        &self,
        node: &RunningNode,
        path: &Path,
        required: RequiredAnswer,
    ) -> Result<(), String> {
        // A prune would now delete what the node has forgotten to keep.
        node.try_cli(&["node", "gc"]);
        let facts = self.used.list_facts(node);
        let mut lost = Vec::from_iter(self.facts.keys().map(String::as_str));
        lost.retain(|name| facts[*name] != self.facts[*name]);
        let status = String::from_utf8_lossy(&node.try_cli(&["status"]).stdout).into_owned();
        match required {
            RequiredAnswer::Refuses => Err("the node starts".to_owned()),
            RequiredAnswer::NamesFile if !status.contains(&*path.to_string_lossy()) => {
                Err(format!("the status does not name the file: {status}"))
            }
            RequiredAnswer::NamesFile if lost.iter().any(|name| name.starts_with("stored")) => {
                Err(format!("the node has destroyed {lost:?}"))
            }
            RequiredAnswer::LosesNothing if !lost.is_empty() => Err(format!("lost {lost:?}")),
            RequiredAnswer::AdmitsLoss
                if !lost.is_empty() && read_health_codes(node).is_subset(&self.health_codes) =>
            {
                Err(format!("as healthy as before, without {lost:?}"))
            }
            _ => Ok(()),
        }
    }
}

fn restore_state(setup: &TestNodeBuilder, backup: &Path) {
    fs::remove_dir_all(&setup.state).expect("removed");
    tree::copy(backup, &setup.state);
}

#[slow]
#[needs::fuse]
#[test]
fn each_file_gets_its_declared_answer_to_damage_and_loss() {
    let lab = TestCluster::with_timeout(Duration::from_secs(2400));
    let (used, node) = UsedNode::start(&lab);
    let log = lab.path("n1.log");
    let setup = node.stop();
    let intact_state = lab.path("intact");
    tree::copy(&setup.state, &intact_state);
    let samples = choose_samples(&setup.state);

    restore_state(&setup, &intact_state);
    let node = setup.clone().start();
    let facts = used.list_facts(&node);
    let missing = Vec::from_iter(facts.iter().filter(|(_, fact)| fact.is_none()));
    assert!(missing.is_empty(), "{missing:?}");
    let health_codes = read_health_codes(&node);
    assert!(!node.cli(&["status"]).contains("damaged"));
    node.terminate();
    let trials = DamageTrials {
        used: &used,
        setup,
        intact_state,
        log,
        facts,
        health_codes,
    };

    let mut failures = Vec::new();
    for sample in &samples {
        for damage in [
            FileDamage::Emptied,
            FileDamage::Truncated,
            FileDamage::Flipped,
            FileDamage::Removed,
        ] {
            if let Err(why) = trials.try_damage(sample, damage) {
                let failure = format!("{} {damage:?}: {why}", sample.path.display());
                eprintln!("{failure}");
                failures.push(failure);
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    let log = fs::read_to_string(&trials.log).expect("a log");
    assert!(!log.contains("panicked"), "{log}");
}

#[slow]
#[needs::fuse]
#[test]
fn each_file_is_declared_and_a_backup_has_the_declared_ones() {
    let lab = TestCluster::new();
    let (used, node) = UsedNode::start(&lab);
    list_declared(node.state());
    let present = list_patterns(&list_declared(&node.stop().state));
    for file in STATE_FILES {
        let is_tried = ![DamageAnswer::Cache, DamageAnswer::Unchecked].contains(&file.on_damage);
        let is_absent = ABSENT_FILES.contains(&file.pattern);
        let pattern = file.pattern;
        assert!(
            !is_tried || is_absent || present.contains(pattern),
            "the node lacks {pattern}"
        );
    }
    list_declared(&used.second_disk_state);

    let saved = list_declared(&used.backup);
    for file in &saved {
        assert!(file.declared.is_backed_up, "a backup has {file:?}");
    }
    let saved = list_patterns(&saved);
    for file in list_declared(&used.backup_state) {
        let is_saved = saved.contains(file.declared.pattern);
        assert!(
            is_saved || !file.declared.is_backed_up,
            "a backup lacks {file:?}"
        );
    }

    // A cell that is founded from the backup knows no author of a purge, and has only the list of the void ones.
    for (name, damage) in [("r1", FileDamage::Flipped), ("r2", FileDamage::Removed)] {
        let setup = lab.node(name);
        let _it_may_not_exist = fs::remove_dir(&setup.state);
        run(Command::new("cp")
            .arg("-RL")
            .arg(&used.backup)
            .arg(&setup.state));
        damage.apply(&setup.state.join("volumes/cell/void-purges"));
        let rescued = setup.start();
        rescued.cli(&["node", "gc"]);
        assert!(stores(&rescued, SPARED_TEXT), "{damage:?}");
        assert!(rescued.cli(&["status"]).contains("void-purges"));
    }
}

#[slow]
#[needs::fuse]
#[test]
fn the_history_that_only_one_node_keeps_is_found_again() {
    let lab = TestCluster::new();
    let (used, mut node) = UsedNode::start(&lab);
    let volume = node.state().join("volumes/cell");
    for damage in [FileDamage::Flipped, FileDamage::Removed] {
        let stopped = node.stop();
        for name in ["git/cellfs-local-history", "former-heads"] {
            damage.apply(&volume.join(name));
        }
        node = stopped.start();
        let is_readable = || used.read_first_note(&node).is_some();
        wait_until(SOON, is_readable, || node.log());
        node.cli(&["node", "gc"]);
        assert!(used.read_first_note(&node).is_some());
    }
}

#[needs::fuse]
#[test]
fn a_killed_node_names_a_damaged_last_record_and_a_lost_file() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    let file = lab.path("object");
    fs::write(&file, "an object").expect("written");
    node.cli(&["object", "add", &file.display().to_string()]);
    node.cli(&["node", "tags", "--set", "archive"]);
    let list = node.state().join("expected-files");
    let is_listed =
        || fs::read(&list).is_ok_and(|text| text.windows(4).any(|word| word == b"tags"));
    wait_until(SOON, is_listed, || node.log());

    let setup = node.kill();
    FileDamage::Flipped.apply(&setup.state.join("objects"));
    FileDamage::Removed.apply(&setup.state.join("tags"));
    let node = setup.start();
    let status = node.cli(&["status"]);
    assert!(
        status.contains("has lost 1 record of the list of objects"),
        "{status}"
    );
    assert!(status.contains("tags is missing"), "{status}");
    assert!(!node.try_cli(&["status", "--check"]).status.success());
}

#[slow]
#[needs::fuse]
#[test]
fn a_damaged_commit_of_the_export_is_computed_again() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    node.write(".gitignore", "hidden\n");
    node.write("hidden", "only in the folder");
    node.write("note", "in clones too");
    node.cli(&["sync"]);
    let git = |words: &[&str]| run(Command::new("git").args(words).current_dir(lab.path("")));
    git(&["clone", "-q", &node.url("cell"), "first"]);
    let exported = git(&["-C", "first", "rev-parse", "HEAD"]);
    let packs = node.repo("cell").join("objects/pack");
    let stopped = node.stop();

    let mut damaged = 0;
    for path in files(&packs) {
        if path.extension().is_none_or(|extension| extension != "idx") {
            continue;
        }
        let listing = git(&[
            "-C",
            "first",
            "verify-pack",
            "-v",
            &path.display().to_string(),
        ]);
        for line in listing
            .lines()
            .filter(|line| line.starts_with(exported.trim()))
        {
            let offset: usize = line.split_whitespace().nth(4).unwrap().parse().unwrap();
            let mut bytes = fs::read(path.with_extension("pack")).expect("a pack");
            bytes[offset + 20] ^= 1;
            fs::write(path.with_extension("pack"), bytes).expect("written");
            damaged += 1;
        }
    }
    assert_eq!(damaged, 1);

    let node = stopped.start();
    node.cli(&["node", "scrub"]);
    assert!(
        node.log().contains("replaced a damaged pack"),
        "{}",
        node.log()
    );
    git(&["clone", "-q", &node.url("cell"), "second"]);
    assert_eq!(git(&["-C", "second", "rev-parse", "HEAD"]), exported);
}
