//! The entries of the history, and `cellfs undo`.
//!
//! Most tests prepare files on one node and spoil them on another, so that they need no pause between two entries.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use harness::shell::sh;
use harness::tree::manifest;
use harness::{RunningNode, SOON, TestCluster, git, wait_converged, wait_until};
use serde_json::Value;
use testkit::{SeededRng, fresh_noise, read_seed, sized};

use crate::adoption::try_adopt;
use crate::conflicts::{expect_failure, json};
use crate::ordered::{SqliteSession, sqlite};

/// The size of a large file.
const LARGE_LEN: usize = 5 << 20;

struct TwoNodes {
    a: RunningNode,
    b: RunningNode,
    lab: TestCluster,
}

impl TwoNodes {
    fn start() -> Self {
        let lab = TestCluster::new();
        let a = lab.first("a");
        let b = lab.node("b").join(&a.invite(1)).start();
        Self { a, b, lab }
    }

    fn converge(&self) {
        for node in [&self.a, &self.b] {
            node.cli(&["sync", "--level", "all", "--timeout", "90s"]);
        }
        wait_converged(&[&self.a, &self.b], "cell", SOON);
    }

    /// Runs a script in a node's folder, and returns the id of that node's latest entry.
    fn change(&self, node: &RunningNode, script: &str) -> String {
        sh(node.dir(), script);
        self.converge();
        list_ids(node, node.name()).swap_remove(0)
    }

    /// Ends a node's burst without a pause, by undoing a write of the other node, which must have no open burst.
    fn end_burst(&self, node: &RunningNode) {
        let other = if node.name() == "a" { &self.b } else { &self.a };
        undo(node, &self.change(other, "echo 1 > marker"), &[]);
        self.converge();
    }
}

fn text(value: &Value) -> String {
    value.as_str().expect("text").to_owned()
}

fn list_entries(node: &RunningNode) -> Vec<Value> {
    let log = json(node, &["log", "--entries", "-n", "20"]);
    log["entries"].as_array().expect("a list").clone()
}

/// Returns the ids of an author's entries, newest first.
fn list_ids(node: &RunningNode, author: &str) -> Vec<String> {
    let entries = list_entries(node).into_iter();
    let own = entries.filter(|entry| entry["author"] == author);
    own.map(|entry| text(&entry["id"])).collect()
}

/// Undoes an entry, checks which paths stay and why, and returns the report.
#[track_caller]
fn undo(node: &RunningNode, entry: &str, left_alone: &[&str]) -> Value {
    let out = node.try_cli(&["undo", entry, "--json"]);
    let report: Value = serde_json::from_slice(&out.stdout).unwrap_or_else(|_| panic!("{out:?}"));
    let skipped = report["skipped"].as_array().expect("a list").iter();
    let skipped = skipped.map(|left| format!("{} {}", text(&left["path"]), text(&left["reason"])));
    assert_eq!(Vec::from_iter(skipped), left_alone, "{report}");
    assert_eq!(out.status.code(), Some((!left_alone.is_empty()).into()));

    let said = String::from_utf8_lossy(&out.stderr);
    for (path, _) in left_alone.iter().filter_map(|left| left.rsplit_once(' ')) {
        assert!(said.contains(&format!("left alone: {path}: ")), "{said}");
    }
    report
}

/// Returns the mode and the content of each path.
fn read_tree(node: &RunningNode) -> BTreeMap<PathBuf, (u32, String)> {
    let all = manifest(node.dir()).into_iter();
    all.map(|(path, found)| (path, (found.mode, found.content)))
        .collect()
}

fn read_mtime(node: &RunningNode, path: &str) -> SystemTime {
    let status = fs::metadata(node.at(path)).expect("a file");
    status.modified().expect("a time")
}

#[needs::fuse]
#[test]
fn sed_over_a_thousand_files_is_one_step_that_can_be_undone() {
    let cell = TwoNodes::start();
    let TwoNodes { a, b, .. } = &cell;
    cell.change(
        a,
        "mkdir d; for n in {1..1000}; do echo old $n > d/$n; done; touch -d 2001-01-01 d/*",
    );
    let original = read_tree(a);

    // Another author writes in the middle of the burst.
    std::thread::scope(|scope| {
        scope.spawn(|| sh(b.dir(), "sed -i s/old/new/ d/*"));
        a.wait_for("d/1", "new 1\n");
        a.write("other", "stays");
    });
    cell.converge();
    let spoilt = read_tree(a);
    let ids = list_ids(a, "b");
    assert_eq!(ids.len(), 1, "{}", a.cli(&["log", "--entries"]));
    let (_, screen) = a.cli_on_terminal("log", "");
    assert!(screen.contains("edited d/1, d/10 and 998 more"), "{screen}");
    assert!(a.cli(&["log"]).starts_with("COMMIT"));

    let began = SystemTime::now();
    let report = undo(a, &ids[0], &[]);
    cell.converge();
    let mut reverted = read_tree(b);
    assert!(reverted.remove(&PathBuf::from("other")).is_some());
    assert!(reverted == original);
    assert!(read_mtime(b, "d/500") >= began);

    undo(b, &text(&report["commit"]), &[]);
    assert!(read_tree(b) == spoilt);
}

#[needs::fuse]
#[test]
fn a_removed_tree_returns_in_one_commit_with_its_ignore_file() {
    let cell = TwoNodes::start();
    let TwoNodes { a, b, lab } = &cell;
    cell.change(
        a,
        "mkdir -p p/{empty,src}; cd p; echo '*.key' > .gitignore; echo hunter2 > src/a.key; echo '*.o' > .cellfsignore
         for n in {1..200}; do echo $n > src/$n; done; chmod 750 src/1 empty; ln src/2 hard; ln -s src/3 soft
         head -c 5M /dev/urandom > large; setfattr -n user.colour -v red src/4",
    );
    let before = manifest(&a.at("p"));
    let removal = cell.change(b, "rm -r p");

    let count_commits = || {
        json(b, &["log", "-n", "999"])["log"]
            .as_array()
            .map(Vec::len)
    };
    let commits = count_commits();
    undo(b, &removal, &[]);
    assert_eq!(count_commits(), commits.map(|count| count + 1));
    cell.converge();
    for node in [a, b] {
        assert_eq!(manifest(&node.at("p")), before);
        let script = "stat -c %h p/hard; getfattr --only-values -n user.colour p/src/4";
        assert_eq!(sh(node.dir(), script).trim(), "2\nred");
    }

    let clone = lab.dir("clone");
    git::git(&clone, &["clone", "-q", "-n", &b.url("cell"), "."]);
    let names = git::git(&clone, &["log", "--name-only", "--format="]);
    assert!(
        names.contains("p/src/1") && !names.contains("a.key"),
        "{names}"
    );
}

#[needs::fuse]
#[test]
fn deleted_backups_return_with_their_document() {
    let cell = TwoNodes::start();
    let TwoNodes { a, b, .. } = &cell;
    cell.change(
        a,
        "for name in doc doc~ doc.save doc_original; do echo $name > $name; done",
    );
    let before = read_tree(a);
    let mistake = cell.change(b, "echo spoilt > doc; rm doc~ doc.save doc_original");

    undo(a, &mistake, &[]);
    assert_eq!(read_tree(a), before);
}

#[needs::fuse]
#[test]
fn a_bad_push_is_one_step() {
    let cell = TwoNodes::start();
    let TwoNodes { a, b, lab } = &cell;
    cell.change(
        a,
        "mkdir d; echo one > d/one; echo two > two; echo three > three",
    );
    let clone = lab.dir("clone");
    git::git(&clone, &["clone", "-q", &a.url("cell"), "."]);

    // The first push moves the branch forward, and the second one needs a merge.
    for is_behind in [false, true] {
        git::git(&clone, &["pull", "-q", "--ff-only"]);
        if is_behind {
            cell.change(b, "echo meanwhile > meanwhile");
        }
        let before = read_tree(a);
        sh(&clone, "rm -r d; echo junk > junk");
        git::commit_all(&clone, "tidy up");
        sh(&clone, "echo spoilt > two; mv three four");
        let pushed = git::commit_all(&clone, "oops");
        git::git(&clone, &["push", "-q"]);
        cell.converge();

        let entry = list_entries(b).swap_remove(0);
        let origin = ["kind", "author", "subject"].map(|field| text(&entry[field]));
        assert_eq!(origin, ["push", "A U Thor", "oops"]);
        let name = if is_behind {
            text(&entry["id"])
        } else {
            pushed
        };
        undo(b, &name, &[]);
        cell.converge();
        assert_eq!(read_tree(a), before);
    }
    git::fsck(&a.repo("cell"));
}

#[needs::fuse]
#[test]
fn later_work_is_merged_or_named_and_left_alone() {
    let cell = TwoNodes::start();
    let TwoNodes { a, b, .. } = &cell;
    cell.change(
        a,
        "for name in merged clash moved gone taken plain; do seq 5 > $name; done",
    );
    let mistake = cell.change(
        b,
        "sed -i s/1/X/ merged clash moved gone plain; rm taken; mkdir new; echo 1 | tee new/junk new/used",
    );
    cell.change(
        a,
        "sed -i s/5/later/ merged; sed -i s/X/Y/ clash; mv moved new/moved; rm gone; echo mine > taken; echo 2 >> new/used",
    );

    let stays = [
        "clash changed-later",
        "gone deleted-later",
        "new/used changed-later",
        "taken name-taken",
    ];
    undo(a, &mistake, &stays);
    let all = sh(a.dir(), "grep -r '' | sort | tr '\\n' ' '");
    let expected = "clash:2 clash:3 clash:4 clash:5 clash:Y merged:1 merged:2 merged:3 merged:4 merged:later \
        new/moved:1 new/moved:2 new/moved:3 new/moved:4 new/moved:5 new/used:1 new/used:2 \
        plain:1 plain:2 plain:3 plain:4 plain:5 taken:mine";
    assert_eq!(all.trim(), expected);

    // A second undo does only what has become possible.
    fs::rename(a.at("taken"), a.at("mine")).expect("moved");
    let report = undo(a, &mistake, &stays[..3]);
    assert_eq!(report["changes"].as_array().map(Vec::len), Some(1));
    assert_eq!(a.read("taken"), "1\n2\n3\n4\n5\n");
}

#[needs::fuse]
#[test]
fn a_terminal_is_asked_and_a_script_names_the_entry() {
    let cell = TwoNodes::start();
    let TwoNodes { a, b, .. } = &cell;
    assert!(
        expect_failure(a, &["undo", "-n"])
            .1
            .contains("nothing to undo")
    );
    cell.change(
        a,
        "echo good > main.c; echo bad > draft.c; touch -d 2001-01-01 main.c",
    );
    cell.change(b, "mv draft.c main.c");

    let (code, said) = expect_failure(b, &["undo"]);
    assert!(code == Some(2) && said.contains("needs the id"), "{said}");
    assert_eq!(b.try_cli(&["undo", "--yes"]).status.code(), Some(2));
    for name in ["", "0", "zzzz", "0000000000", "é"] {
        let (_, said) = expect_failure(b, &["undo", name]);
        assert!(said.contains("no such entry"), "{said}");
    }
    assert!(b.cli(&["undo", "--dry-run"]).contains("main.c"));
    let (code, screen) = b.cli_on_terminal("undo", "n\n");
    assert!(
        code == Some(1) && screen.contains("main.c") && screen.contains("[y/N]"),
        "{screen}"
    );
    assert_eq!(b.read("main.c"), "bad\n");

    let began = SystemTime::now();
    let (code, screen) = b.cli_on_terminal("undo", "y\n");
    assert_eq!(code, Some(0), "{screen}");
    assert_eq!([b.read("main.c"), b.read("draft.c")], ["good\n", "bad\n"]);
    assert!(read_mtime(b, "main.c") >= began);
    assert_eq!(b.cli_on_terminal("undo", "y\n").0, Some(0));
    assert!(b.has("main.c", "bad\n") && !b.at("draft.c").exists());
}

#[slow]
#[needs::fuse]
#[test]
fn the_actions_of_one_person_are_separate_entries() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    let step = |script| {
        sh(a.dir(), script);
        a.cli(&["sync"]);
    };
    step("echo text > 'resolve later.txt'");
    step("echo oops > 'resolve later.txt'");
    std::thread::sleep(Duration::from_secs(6));
    step("chmod 600 'resolve later.txt'");

    let entries = list_entries(&a);
    let summaries = Vec::from_iter(entries.iter().map(|entry| text(&entry["summary"])));
    let verbs = ["changed the attributes of", "edited", "created"];
    assert_eq!(
        summaries,
        verbs.map(|verb| format!("{verb} resolve later.txt"))
    );
    assert!(entries.iter().all(|entry| entry["kind"] == "writes"));

    // git does not see this mode, and the undo must still not join the write before it.
    step("echo 1 > kept");
    let report = undo(&a, &text(&entries[0]["id"]), &[]);
    assert_eq!(sh(a.dir(), "stat -c %a resolve*").trim(), "644");
    undo(&a, &text(&report["commit"]), &[]);
    assert_eq!(sh(a.dir(), "stat -c %a resolve*").trim(), "600");
    assert!(a.has("kept", "1\n"));
}

#[needs::fuse]
#[needs::programs("sqlite3")]
#[test]
fn a_store_goes_back_whole_or_not_at_all() {
    let cell = TwoNodes::start();
    let TwoNodes { a, b, .. } = &cell;
    cell.change(
        a,
        "mkdir db; echo MANIFEST-1 > db/CURRENT; echo 1 > db/MANIFEST-1; echo 1 > db/000002.log; echo 1 > note
         sqlite3 app.db 'pragma journal_mode=wal; create table t(x); insert into t values (1)'",
    );
    let before = read_tree(a);
    cell.end_burst(a);
    let mistake = cell.change(
        b,
        "echo 2 | tee db/000002.log db/000003.ldb note; sqlite3 app.db 'delete from t'",
    );
    let later = cell.change(a, "echo 3 > db/000004.log");

    let mut session = SqliteSession::open(&b.at("app.db"));
    assert_eq!(session.ask("select count(*) from t"), "0");
    undo(b, &mistake, &["app.db in-use", "db not-whole"]);
    assert_eq!(sh(b.dir(), "cat db/0* note").trim(), "2\n2\n3\n1");
    session.close();

    cell.converge();
    undo(b, &later, &[]);
    undo(b, &mistake, &[]);
    let mut after = read_tree(b);
    after.retain(|path, _| !path.to_string_lossy().starts_with("app.db-"));
    assert_eq!(after, before);
    assert_eq!(sqlite(&b.at("app.db"), "select x from t").trim(), "1");
}

#[needs::fuse]
#[test]
fn a_repository_goes_back_whole_or_not_at_all() {
    let cell = TwoNodes::start();
    let TwoNodes { a, b, .. } = &cell;
    cell.change(
        a,
        "git init -q r; cd r; git config user.name A; git config user.email a@example.invalid
         echo 1 | tee f g; git add .; git commit -qm first",
    );
    cell.end_burst(a);
    let mistake = cell.change(b, "cd r; echo 2 > f; git commit -qam second");
    let earlier = list_ids(a, "a");
    cell.change(a, "cd r; echo 3 > g; git commit -qam third");
    // On a busy machine, git can pause long enough for a second entry.
    let mut later = list_ids(a, "a");
    later.retain(|id| !earlier.contains(id));

    let before = read_tree(b);
    undo(b, &mistake, &["r/.git not-whole", "r/f not-whole"]);
    assert_eq!(read_tree(b), before);

    for entry in &later {
        undo(b, entry, &[]);
    }
    undo(b, &mistake, &[]);
    let state = "git log --format=%s; git status --short; cat f g";
    assert_eq!(sh(&b.at("r"), state).trim(), "first\n1\n1");
    git::fsck(&b.at("r"));
}

#[needs::fuse]
#[test]
fn the_files_of_git_hide_no_mistake() {
    let cell = TwoNodes::start();
    let TwoNodes { a, b, .. } = &cell;
    cell.change(
        a,
        "git init -q r; cd r; echo 1 | tee f ../z; git add .
         git -c user.name=A -c user.email=a@example.invalid commit -qm first",
    );
    cell.end_burst(a);
    let mistake = cell.change(b, "echo 2 > z");
    let look = cell.change(a, "cd r; touch -d yesterday f; git status");
    assert_eq!(list_entries(a)[0]["id"], look);
    assert_eq!(list_entries(a)[0]["summary"], "edited r/.git/index");
    assert_eq!(json(a, &["undo", "--dry-run"])["entry"]["id"], mistake);

    // `z` goes first, because a second change of a file begins a new entry after a pause of one second.
    let removal = cell.change(b, "rm -r z r");
    let out = b.try_cli(&["undo", &removal, "--json"]);
    let report: Value = serde_json::from_slice(&out.stdout).expect("a report");
    assert_eq!(report["changes"][0]["path"], "r/f");
    assert_eq!(report["changes"][1]["path"], "z");
    let said = String::from_utf8_lossy(&out.stderr);
    assert!(
        said.contains(".cellfsignore names have no history"),
        "{said}"
    );
}

#[needs::fuse]
#[test]
fn adoptions_stay() {
    let lab = TestCluster::new();
    let setup = lab.node("a");
    sh(
        &setup.dir,
        "mkdir -p d/empty; for n in {1..50}; do echo $n > d/$n; done; ln -s d soft; ln d/1 hard",
    );
    let a = setup.start();
    assert!(try_adopt(&a).status.success());
    a.wait_committed();
    let before = manifest(a.dir());

    let ids = list_ids(&a, "a");
    assert!(!ids.is_empty());
    for id in ids {
        let (_, said) = expect_failure(&a, &["undo", &id]);
        assert!(said.contains("is an adoption"), "{said}");
    }
    assert_eq!(manifest(a.dir()), before);

    fs::remove_file(a.at("d/7")).expect("removed");
    assert_eq!(a.cli_on_terminal("undo", "y\n").0, Some(0));
    assert_eq!(a.read("d/7"), "7\n");
}

#[needs::fuse]
#[test]
fn local_paths_stay() {
    let cell = TwoNodes::start();
    let TwoNodes { a, b, .. } = &cell;
    cell.change(a, "echo shared > env");
    let mistake = cell.change(b, "rm env; mkdir app; echo 1 > app/main.c");
    cell.change(
        a,
        "printf 'env\\n*.o\\n' > .cellfsignore; echo mine | tee env app/main.o",
    );

    undo(a, &mistake, &["env local"]);
    assert!(a.has("env", "mine\n") && a.has("app/main.o", "mine\n"));
    assert!(!a.at("app/main.c").exists());
}

#[needs::fuse]
#[test]
fn ignore_files_and_patterns_stay() {
    let cell = TwoNodes::start();
    let TwoNodes { a, b, .. } = &cell;
    cell.change(
        a,
        "mkdir grown swapped bare; echo a | tee {grown,swapped,bare}/.gitignore; echo secret > bare/a",
    );
    let mistake = cell.change(
        b,
        "echo b >> grown/.gitignore; echo b > swapped/.gitignore; echo c | tee .gitignore .cellfsignore junk; rm bare/a",
    );
    cell.change(a, "rm bare/.gitignore");

    let stays = [
        ".cellfsignore ignore-rules",
        ".gitignore ignore-rules",
        "bare/a unprotected",
        "grown/.gitignore ignore-rules",
    ];
    undo(a, &mistake, &stays);
    let rules = sh(a.dir(), "cat .cellfsignore {.,grown,swapped}/.gitignore");
    assert_eq!(rules.trim(), "c\nc\na\nb\na\nb");
    assert!(!a.at("junk").exists() && !a.at("bare/a").exists());
}

#[needs::fuse]
#[test]
fn hidden_content_stays_hidden_after_moves() {
    let cell = TwoNodes::start();
    let TwoNodes { a, b, .. } = &cell;
    cell.change(
        a,
        "printf '*.key\\nprivate/\\nvault/\\n' > .gitignore; mkdir private vault used unused
         for name in conf.key private/pw; do echo secret $name > $name; done
         for name in private/readme notes idle used/f unused/f; do echo $name > $name; done",
    );
    let mistake = cell.change(
        b,
        "echo clean > conf.key; rm private/pw; mv notes notes.key; mv idle idle.key; mv used unused vault",
    );
    cell.change(
        a,
        "mv conf.key conf.txt; mv private public; echo secret >> notes.key; echo secret > vault/used/new",
    );

    let stays = [
        "conf.txt unprotected",
        "notes.key unprotected",
        "private/pw unprotected",
        "vault/used unprotected",
    ];
    undo(a, &mistake, &stays);
    let secrets = sh(a.dir(), "grep -rl secret * | sort");
    assert_eq!(secrets.trim(), "notes.key\nvault/used/new");
    assert!(a.has("idle", "idle\n") && a.has("unused/f", "unused/f\n"));
}

#[needs::fuse]
#[test]
fn a_directory_stays_where_a_pattern_hides_later_work_in_it() {
    let cell = TwoNodes::start();
    let TwoNodes { a, b, .. } = &cell;
    cell.change(
        a,
        "mkdir -p docs drafts project/vault/deep own box; echo '/work/*.pem' > .gitignore
         echo secret > project/vault/deep/old.key
         echo '*.key' | tee {project,own}/.gitignore; echo text | tee {docs,drafts}/f",
    );
    let mistake = cell.change(b, "mv docs box project; mv drafts work; mv own renamed");
    cell.change(
        a,
        "echo secret | tee project/docs/new.key work/new.pem renamed/new.key; mv project/vault project/box",
    );

    let stays = [
        "project/box unprotected",
        "project/docs unprotected",
        "work unprotected",
    ];
    undo(a, &mistake, &stays);
    assert!(a.has("own/new.key", "secret\n"));
}

#[needs::fuse]
#[test]
fn an_exception_returns_unless_it_names_later_work() {
    let cell = TwoNodes::start();
    let TwoNodes { a, b, .. } = &cell;
    let rules = "*.key\n!debug.key\n";
    cell.change(
        a,
        "mkdir used unused; printf '*.key\\n!debug.key\\n' | tee {used,unused}/.gitignore",
    );
    let mistake = cell.change(b, "sed -i /debug/d {used,unused}/.gitignore");
    cell.change(a, "echo secret | tee used/debug.key unused/other.key");

    undo(a, &mistake, &["used/.gitignore unprotected"]);
    assert!(a.has("used/.gitignore", "*.key\n") && a.has("unused/.gitignore", rules));
}

#[needs::fuse]
#[test]
fn files_whose_old_content_is_gone_are_named() {
    let cell = TwoNodes::start();
    let TwoNodes { a, b, .. } = &cell;
    a.write("film", fresh_noise(LARGE_LEN));
    let first = cell.change(a, "echo hunter2 > key; echo text > text");
    let mistake = cell.change(b, "rm key text; echo short > film");
    a.cli(&["volume", "purge", "--volume", "cell", "key", "--yes"]);
    a.keep_only("1s");
    let has_expired = || {
        a.cli(&["node", "gc"]);
        b.cli(&["node", "gc"]);
        fs::read(a.at(format!(".cellfs/at/{first}/film"))).is_err()
    };
    wait_until(SOON, has_expired, || a.cli(&["volume", "retention"]));

    undo(a, &mistake, &["film expired", "key purged"]);
    assert!(a.has("text", "text\n") && a.has("film", "short\n"));
    assert!(!a.at("key").exists());
}

/// Returns shell commands on a few paths. A command that does not apply fails, and changes nothing.
fn draw_script(rng: &mut SeededRng) -> String {
    let commands = (0..12).map(|_| {
        let [path, other] = [0; 2].map(|_| {
            let names = (0..rng.between(1, 3)).map(|_| ["x", "y", "z"][rng.below(3_usize)]);
            Vec::from_iter(names).join("/")
        });
        let number = rng.below(1000_u32);
        let command = match rng.below(10_u8) {
            0 | 1 => format!("mkdir -p {path}"),
            2 | 3 => format!("echo {number} > {path}"),
            4 => format!("sed -i '$a{number}' {path}"),
            5 | 6 => format!("mv -T {path} {other}"),
            7 => format!("rm -r {path}"),
            8 => format!("chmod 7{}0 {path}", number % 8),
            _ => format!("ln -sT /nowhere/{number} {path}"),
        };
        format!("{command} || true\n")
    });
    commands.collect()
}

#[needs::fuse]
#[test]
fn undo_and_its_undo_reproduce_random_changes() {
    let cell = TwoNodes::start();
    let TwoNodes { a, b, .. } = &cell;
    let mut rng = SeededRng::new(read_seed("CELLFS_TEST_SEED"));
    for _ in 0..sized("CELLFS_TEST_UNDOS", 6, 40) {
        sh(a.dir(), &draw_script(&mut rng));
        cell.converge();
        let before = read_tree(b);
        let latest = list_entries(b).first().map(|entry| text(&entry["id"]));
        let script = draw_script(&mut rng);
        sh(b.dir(), &script);
        cell.converge();
        let after = read_tree(b);

        let ids = list_entries(b).into_iter().map(|entry| text(&entry["id"]));
        let ids = Vec::from_iter(ids.take_while(|id| Some(id) != latest.as_ref()));
        let reports = Vec::from_iter(ids.iter().map(|id| undo(a, id, &[])));
        assert_eq!(read_tree(a), before, "{script}");
        for report in reports.iter().rev() {
            undo(a, &text(&report["commit"]), &[]);
        }
        assert_eq!(read_tree(a), after, "{script}");

        cell.end_burst(b);
    }
}
