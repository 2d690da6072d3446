//! Empties, truncates and flips a bit in each kind of file of a cleanly stopped node.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use harness::edits::files;
use harness::observers::{fetch_route, url_token_header};
use harness::{RunningNode, TestCluster, TestNodeBuilder, run, tree};
use testkit::noise;

const FILES: [&str; 3] = ["note", "film", "dir/deep"];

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

/// Starts a node that uses every feature with a state file, and returns the id of its object.
fn start_used_node(lab: &TestCluster) -> (RunningNode, String) {
    let node = lab.node("n1").args(["--keep", "all"]).start();
    fs::create_dir(node.at("dir")).expect("created");
    node.write(FILES[0], "a note");
    node.write(FILES[1], noise(1, 5 << 20));
    node.write(FILES[2], noise(2, 200 << 10));
    node.write("secret", noise(3, 5 << 20));
    node.cli(&["sync"]);
    let path = |name: &str| node.at(name).display().to_string();
    node.cli(&["volume", "purge", &path("secret"), "--yes"]);
    let mut object = String::new();
    for number in 0..3 {
        let file = lab.path("object");
        fs::write(&file, noise(number, 1000)).expect("written");
        object = node.cli(&["object", "add", &file.display().to_string()]);
    }
    node.cli(&["node", "tags", "--set", "archive,berlin"]);
    node.cli(&["gossip", "kv", "set", "owner", "somebody with a long name"]);
    node.cli(&["token", "create", "app"]);
    node.cli(&["copies", "pin", &path(FILES[1])]);
    let lock = [
        "-d",
        r#"{"path": "a film with a long name, which fills the file of the locks"}"#,
    ];
    assert_eq!(call_lfs_locks(&node, &lock).0, 201);
    node.write(FILES[0], "the last note");
    (node, object)
}

fn call_lfs_locks(node: &RunningNode, flags: &[&str]) -> (u16, String) {
    let token = url_token_header(node, &["--write"]);
    let json = "Content-Type: application/vnd.git-lfs+json";
    let flags = [&["-H", &token, "-H", json], flags].concat();
    fetch_route(node, "/cell.git/info/lfs/locks", &flags)
}

/// Returns all that the node shows of its content and its settings.
fn list_facts(node: &RunningNode, object: &str) -> BTreeMap<String, Option<Vec<u8>>> {
    let mut facts = BTreeMap::new();
    for name in FILES {
        facts.insert(name.to_owned(), fs::read(node.at(name)).ok());
    }
    let fetched = node.state().with_extension("object");
    let _ = fs::remove_file(&fetched);
    node.try_cli(&["object", "get", object, &fetched.display().to_string()]);
    facts.insert("object".to_owned(), fs::read(fetched).ok());
    let commands: [&[&str]; 6] = [
        &["log", "--json"],
        &["object", "list"],
        &["node", "tags"],
        &["gossip", "kv", "get", "owner"],
        &["token", "list"],
        &["volume", "url", "--write"],
    ];
    for command in commands {
        let output = node.try_cli(command);
        facts.insert(
            command.join(" "),
            output.status.success().then_some(output.stdout),
        );
    }
    let (_, locks) = call_lfs_locks(node, &[]);
    facts.insert("git-lfs locks".to_owned(), Some(locks.into_bytes()));
    facts.insert("id".to_owned(), Some(node.status().node.into_bytes()));
    facts
}

/// Returns the longest file of each kind. Names with numbers or hashes are of one kind.
fn list_kinds(state: &Path) -> BTreeMap<String, PathBuf> {
    let mut paths = files(state);
    paths.retain(|path| {
        path.symlink_metadata()
            .is_ok_and(|file| file.is_file() && file.len() > 0)
    });
    paths.sort_by_key(|path| path.metadata().expect("a file").len());
    let to_kind = |path: &PathBuf| {
        let relative = path
            .strip_prefix(state)
            .expect("inside")
            .display()
            .to_string();
        let parts = relative.split_inclusive(['/', '.', '-']);
        String::from_iter(parts.filter(|part| !part.contains(|c: char| c.is_ascii_digit())))
    };
    paths
        .into_iter()
        .map(|path| (to_kind(&path), path))
        .collect()
}

fn restore_state(setup: &TestNodeBuilder, backup: &Path) {
    fs::remove_dir_all(&setup.state).expect("removed");
    tree::copy(backup, &setup.state);
}

#[slow]
#[needs::fuse]
#[test]
fn a_node_is_never_green_with_less_than_it_had() {
    let lab = TestCluster::with_timeout(std::time::Duration::from_secs(1200));
    let (node, object) = start_used_node(&lab);
    let node = node.stop().start();
    let expected = list_facts(&node, &object);
    assert!(
        expected.values().all(Option::is_some),
        "{:?}",
        expected.keys()
    );
    node.cli(&["status", "--check"]);
    let log = lab.path("n1.log");
    let setup = node.stop();
    let backup = lab.path("backup");
    tree::copy(&setup.state, &backup);

    let kinds = list_kinds(&setup.state);
    assert!(kinds.len() > 20, "{kinds:?}");
    let mut failures = Vec::new();
    for (kind, path) in &kinds {
        let mut damages = vec![
            FileDamage::Emptied,
            FileDamage::Truncated,
            FileDamage::Flipped,
        ];
        // People remove other files on purpose, as the node's hints advise.
        damages.extend(
            kind.contains("git/objects/pack/")
                .then_some(FileDamage::Removed),
        );
        for damage in damages {
            restore_state(&setup, &backup);
            damage.apply(path);
            let log_start = fs::read(&log).expect("a log").len();
            let Ok(node) = setup.clone().spawn().try_ready() else {
                let said = String::from_utf8_lossy(&fs::read(&log).expect("a log")[log_start..])
                    .into_owned();
                if !said.contains(&*setup.state.to_string_lossy()) {
                    failures.push(format!(
                        "{kind} {damage:?}: the refusal names no file: {said}"
                    ));
                }
                continue;
            };
            let facts = list_facts(&node, &object);
            let lost = Vec::from_iter(
                expected
                    .keys()
                    .filter(|name| facts[*name] != expected[*name]),
            );
            if !lost.is_empty() && node.try_cli(&["status", "--check"]).status.success() {
                failures.push(format!("{kind} {damage:?}: green without {lost:?}"));
            }
            node.terminate();
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    let log = fs::read_to_string(&log).expect("a log");
    assert!(!log.contains("panicked"), "{log}");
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
