//! Files that `.gitignore` names stay in the folders and out of clones.

use std::fs;
use std::path::Path;

use harness::git::{fsck, git, try_git};
use harness::{RunningNode, TestCluster};

use super::{agree, clone, http, pull, push, tip, write};

const SECRETS: [&str; 4] = [
    ".env",
    ".env.conflict-0123abcd",
    "app/build/out",
    "app/debug.log",
];
const VISIBLE: &str = ".gitignore app/.gitignore app/keep.log app/main";

fn fill(node: &RunningNode) {
    write(node.dir(), ".gitignore", ".env\n*.log\n");
    write(node.dir(), "app/.gitignore", "/build/\n!keep.log\n");
    node.wait_committed();
    for path in SECRETS {
        write(node.dir(), path, "SECRET\n");
    }
    write(node.dir(), "app/keep.log", "kept\n");
    write(node.dir(), "app/main", "main\n");
}

fn assert_no_secret(clone: &Path) {
    let history = git(clone, &["log", "--all", "-p", "-m"]);
    assert!(
        !history.contains("SECRET") && !history.contains("debug.log"),
        "{history}"
    );
}

#[needs::fuse]
#[test]
fn a_push_keeps_released_files_that_the_pusher_has_not_pulled() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    fill(&node);
    let work = clone(&lab, &node, "work");
    write(&work, ".gitignore", "*.log\n");
    assert_ne!(push(&work), tip(&node), "listing the refs releases .env");
    write(&work, "pushed", "1\n");
    push(&work);
    assert_eq!(node.read(".env"), "SECRET\n");
}

#[slow]
#[needs::fuse]
#[test]
fn all_nodes_export_the_same_history_without_ignored_files() {
    let lab = TestCluster::new();
    let mut nodes = lab.cell(2);
    fill(&nodes[0]);
    let work = clone(&lab, &nodes[0], "work");
    assert_eq!(pull(&nodes[0], &work), VISIBLE);
    let before = tip(&nodes[0]);
    nodes[0].write(".env", "SECRET 2\n");
    assert_eq!(tip(&nodes[0]), before, "a hidden change adds no commit");

    write(&work, "pushed", "1\n");
    assert_eq!(push(&work), tip(&nodes[0]), "the pushed commit is the tip");
    agree(&nodes);
    nodes[1].write("app/main", "edited\n");
    agree(&nodes);
    write(&work, "pushed", "from an outdated clone\n");
    push(&work);
    agree(&nodes);
    let last = tip(&nodes[0]);
    assert_eq!(tip(&nodes[1]), last);
    assert_eq!(nodes[1].read(".env"), "SECRET 2\n");
    assert_eq!(pull(&nodes[0], &work), format!("{VISIBLE} pushed"));
    assert_no_secret(&clone(&lab, &nodes[1], "other"));

    let node = nodes.remove(1);
    let index = node.repo("cell").with_file_name("exports");
    let stopped = node.stop();
    let mut bytes = fs::read(&index).expect("an index");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&index, bytes).expect("damaged");
    let node = stopped.start();
    assert_eq!(tip(&node), last);
    fsck(&node.repo("cell"));
}

#[needs::fuse]
#[test]
fn a_conflict_in_gitignore_reveals_nothing() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    node.write(".gitignore", "old\n");
    let work = clone(&lab, &node, "work");
    node.write(".gitignore", ".env\n");
    node.wait_committed();
    node.write(".env", "SECRET\n");
    node.wait_committed();
    write(&work, ".gitignore", "target\n");
    push(&work);
    assert_no_secret(&clone(&lab, &node, "other"));
}

#[needs::fuse]
#[test]
fn ignored_files_cannot_be_fetched_by_id() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    fill(&node);
    let work = clone(&lab, &node, "work");
    let url = node.url("cell");
    let repo = node.repo("cell");
    let content = node.cell().view.expect("a commit");
    let id = |suffix: &str| git(&repo, &["rev-parse", &format!("{content}{suffix}")]);
    for version in 0..3 {
        let empty = harness::git::init(lab.path(&format!("v{version}")));
        let protocol = format!("protocol.version={version}");
        for hidden in ["", "^{tree}", ":.env", ":app/build"] {
            let output = try_git(&empty, &["-c", &protocol, "fetch", &url, &id(hidden)]);
            let said = String::from_utf8_lossy(&output.stderr);
            assert!(said.contains("not our ref"), "{protocol} {hidden}: {said}");
        }
        git(&empty, &["-c", &protocol, "fetch", &url, &id(":app/main")]);
    }
    let kind = "Content-Type: application/x-git-upload-pack-request\r\n";
    let deepen = format!(
        "0032want {}\n0035shallow {content}\n0016deepen 2147483647\n00000009done\n",
        tip(&node)
    );
    let response = http(&node, "POST", "git-upload-pack", kind, &deepen);
    assert!(
        response.contains("PACK") && !response.contains("unshallow"),
        "{response}"
    );

    // Clients before git 2.44 cannot ask for an archive over HTTP.
    let archive = |tree: &str| {
        let kind = "Content-Type: application/x-git-upload-archive-request\r\n";
        http(
            &node,
            "POST",
            "git-upload-archive",
            kind,
            &format!("{:04x}argument {tree}\n0000", tree.len() + 14),
        )
    };
    assert!(archive("main").contains("app/keep.log") && !archive("main").contains("SECRET"));
    let head = git(
        &repo,
        &[
            "for-each-ref",
            "--count=1",
            "--format=%(refname:short)",
            "refs/cellfs",
        ],
    );
    for hidden in [head, content] {
        assert!(!archive(&hidden).contains("ustar"), "{hidden}");
    }
    assert_no_secret(&work);
}

#[needs::fuse]
#[test]
fn a_pushed_file_does_not_reveal_the_ignored_file_of_its_name() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    node.write(".gitignore", ".env\n");
    let work = clone(&lab, &node, "work");
    write(&work, "pushed", "1\n");
    push(&work);
    node.write(".env", "SECRET\n");
    node.wait_committed();
    git(&work, &["rm", "-q", ".gitignore"]);
    write(&work, ".env", "public\n");
    push(&work);
    assert_no_secret(&clone(&lab, &node, "other"));
}

#[needs::fuse]
#[test]
fn a_push_neither_deletes_nor_reveals_ignored_files() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    fill(&node);
    let work = clone(&lab, &node, "work");
    git(&work, &["rm", "-rq", "app"]);
    assert_eq!(push(&work), tip(&node));
    node.wait_gone("app/main");
    assert!(SECRETS.iter().all(|path| node.has(path, "SECRET\n")));

    git(&work, &["checkout", "-q", "--orphan", "unrelated"]);
    git(&work, &["rm", "-rqf", "."]);
    write(&work, "app", "a file in the directory's place\n");
    let forced = harness::git::commit_all(&work, "unrelated");
    git(&work, &["push", "-qf", "origin", "HEAD:main"]);
    assert_eq!(tip(&node), forced);
    node.wait_for("app", "a file in the directory's place\n");
    assert_eq!(node.read(".env"), "SECRET\n");
    let mut entries = fs::read_dir(node.dir()).expect("listed").flatten();
    assert!(entries.any(|entry| entry.path().join("build/out").exists()));
    node.write(".env", "SECRET 2\n");
    assert_no_secret(&clone(&lab, &node, "fresh"));
}

#[needs::fuse]
#[test]
fn clones_follow_changes_of_the_rules() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    fill(&node);
    let work = clone(&lab, &node, "work");
    // An editor's save can leave a commit without the file.
    fs::remove_file(node.at(".gitignore")).expect("removed");
    node.wait_committed();
    node.write(".gitignore", ".env\n*.log\nmain\n");
    assert_eq!(pull(&node, &work), ".gitignore app/.gitignore app/keep.log");
    assert_no_secret(&work);

    write(&work, "tracked.log", "1\n");
    git(&work, &["add", "--force", "tracked.log"]);
    assert_eq!(push(&work), tip(&node));
    node.wait_for("tracked.log", "1\n");
    node.write("tracked.log", "2\n");
    pull(&node, &work);
    assert_eq!(super::read(&work, "tracked.log"), b"2\n");
    git(&work, &["rm", "-q", "--cached", "tracked.log"]);
    assert_eq!(push(&work), tip(&node));
    assert_eq!(node.read("tracked.log"), "2\n");

    node.write(".gitignore", ".env\n*.log\n");
    assert_eq!(pull(&node, &work), VISIBLE);
    node.write(".gitattributes", "* clone-ignored\n");
    pull(&node, &work);
    assert!(SECRETS.iter().all(|path| work.join(path).exists()));
}

#[needs::fuse]
#[test]
fn a_commit_that_an_earlier_release_served_stays_an_ancestor() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    fill(&node);
    let exported = tip(&node);
    let served = node.cell().view.expect("a commit");
    let repo = node.repo("cell");
    let stopped = node.stop();
    // The first release points the branch at the content commit itself.
    git(&repo, &["update-ref", "refs/heads/main", &served]);
    let node = stopped.start();
    let work = clone(&lab, &node, "work");
    assert_eq!(pull(&node, &work), VISIBLE);
    for ancestor in [&served, &exported] {
        git(&work, &["merge-base", "--is-ancestor", ancestor, "HEAD"]);
    }
    // A push from a clone that still has the ignored files does not publish them again.
    git(&work, &["reset", "-q", "--hard", &served]);
    write(&work, "pushed", "1\n");
    push(&work);
    assert_eq!(pull(&node, &work), format!("{VISIBLE} pushed"));
    assert_eq!(node.read(".env"), "SECRET\n");
}

#[needs::fuse]
#[test]
fn rules_that_are_large_or_misread_reveal_nothing() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    let large = format!("*.env\n#{}\n", "x".repeat(4 << 20));
    write(node.dir(), "large/.gitignore", &large);
    write(node.dir(), "cr/.gitignore", "x\r*.env\r");
    write(node.dir(), "pointer/old", "1\n");
    write(node.dir(), "pointer/rules", &large);
    node.wait_committed();
    // A file that is stored in chunks already stays so under a new name.
    fs::rename(node.at("pointer/rules"), node.at("pointer/.gitignore")).expect("renamed");
    node.wait_committed();
    for dir in ["large", "cr", "pointer"] {
        write(node.dir(), &format!("{dir}/a.env"), "SECRET\n");
        write(node.dir(), &format!("{dir}/new"), "1\n");
    }
    node.wait_committed();
    let work = lab.dir("work");
    git(&work, &["clone", "-q", "--bare", &node.url("cell"), "."]);
    let visible = || {
        node.wait_committed();
        git(&work, &["fetch", "-q", "origin", "main:main"]);
        let listing = git(&work, &["ls-tree", "-r", "--name-only", "main"]);
        let files = listing.lines().filter(|path| !path.contains("/.git"));
        files.collect::<Vec<_>>().join(" ")
    };
    assert_eq!(visible(), "cr/new large/new pointer/old");
    let warnings = node.status().warnings.join("\n");
    assert!(
        warnings.contains("cr/.gitignore: git misreads"),
        "{warnings}"
    );
    assert!(
        warnings.contains("pointer/.gitignore: clones lack"),
        "{warnings}"
    );

    node.write("pointer/.gitignore", &large);
    assert_eq!(visible(), "cr/new large/new pointer/new pointer/old");
    assert_no_secret(&work);
}
