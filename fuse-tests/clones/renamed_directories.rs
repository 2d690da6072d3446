//! A directory that a push renames takes along what git does not see, unless that would reveal a file.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use harness::git::git;
use harness::shell::shell_command;
use harness::{RunningNode, SOON, TestCluster, wait_until};

use super::{agree, clone, pull, push, write};

/// Writes files whose content is their path, or `SECRET` if the name begins like that word.
fn fill(node: &RunningNode, paths: &str) {
    for path in paths.split_whitespace() {
        let is_secret = path.contains("/secret");
        write(node.dir(), path, if is_secret { "SECRET" } else { path });
    }
}

/// Waits until a folder has exactly these files and empty directories, apart from those at its top.
#[track_caller]
fn expect_leaves(node: &RunningNode, expected: &str) {
    let list = || {
        let find = r"find . \( -empty -o -path './*/*' -type f \) | cut -c3- | LC_ALL=C sort";
        let output = shell_command(find).current_dir(node.dir()).output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    };
    let is_expected = || list().split_whitespace().eq(expected.split_whitespace());
    wait_until(SOON, is_expected, list);
}

fn assert_no_secret(node: &RunningNode, work: &Path) {
    pull(node, work);
    let history = git(work, &["log", "--all", "-p", "-m"]);
    assert!(!history.contains("SECRET"), "{history}");
}

fn left_behind(node: &RunningNode) -> String {
    let mut warnings = node.status().warnings.into_iter();
    let warning = warnings.find(|warning| warning.contains("stayed behind"));
    warning.unwrap_or_default()
}

#[needs::fuse]
#[test]
fn everything_follows_a_directory_that_a_push_renames() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let [a, b] = [&nodes[0], &nodes[1]];
    a.write(".cellfsignore", "node_modules\n");
    write(a.dir(), "old/.gitignore", "secret*\n");
    write(a.dir(), "old/cache/.gitignore", "*\n");
    agree(&nodes);
    fill(
        a,
        "old/main old/gone old/secret old/cache/data old/sub/f old/sub/secret old/out/g",
    );
    fs::create_dir(a.at("old/sub/empty")).unwrap();
    fill(b, "old/node_modules/local");
    agree(&nodes);
    let work = clone(&lab, a, "work");

    b.cli(&["node", "pause"]);
    fill(b, "old/sub/offline old/secret-offline old/out/offline");
    fill(a, "old/late old/secret-late");
    git(&work, &["mv", "old/out", "out"]);
    git(&work, &["mv", "old/sub", "old/inner"]);
    git(&work, &["rm", "-q", "old/gone"]);
    fs::create_dir(work.join("top")).unwrap();
    git(&work, &["mv", "old", "top/new"]);
    write(&work, "top/new/main", "rewritten");
    push(&work);
    // The clone has not pulled, so the node has only its own record of what the clone knows.
    git(&work, &["mv", "top/new", "top/newer"]);
    push(&work);
    b.cli(&["node", "resume"]);
    agree(&nodes);

    // `out` has left the reach of a `.gitignore`, so a file that was unknown then does not follow.
    let shared = "out/g top/newer/.gitignore top/newer/cache/.gitignore \
        top/newer/cache/data top/newer/inner/empty top/newer/inner/f top/newer/inner/offline \
        top/newer/inner/secret top/newer/late top/newer/main LOCAL \
        top/newer/out/offline top/newer/secret top/newer/secret-late top/newer/secret-offline";
    expect_leaves(a, &shared.replace("LOCAL", ""));
    expect_leaves(b, &shared.replace("LOCAL", "top/newer/node_modules/local"));
    assert_eq!(b.read("top/newer/main"), "rewritten");
    assert_eq!(left_behind(a), "");
    assert_no_secret(a, &work);
}

#[needs::fuse]
#[test]
fn an_ignored_file_stays_if_its_new_path_would_reveal_it() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let [a, b] = [&nodes[0], &nodes[1]];
    let rules = "*.o\n/anchored/secret\n/offline/secret*\n/updated/secret\n";
    a.write(".gitignore", rules);
    write(a.dir(), "dropped/.gitignore", "secret\n");
    fill(
        a,
        "anchored/f anchored/f.o anchored/secret anchored/sub/f anchored/sub/f.o",
    );
    fill(
        a,
        "dropped/f dropped/secret offline/f updated/f updated/secret",
    );
    fill(
        a,
        "linked/f linked/secret.o public/f scoped/f scoped/secret.o",
    );
    for dir in ["anchored/empty", "offline/empty"] {
        fs::create_dir(a.at(dir)).unwrap();
    }
    fs::set_permissions(a.at("anchored"), Permissions::from_mode(0o750)).unwrap();
    agree(&nodes);
    a.cli(&["share", a.at("public").to_str().unwrap()]);
    a.cli(&["token", "create", "t", "--rights=write", "--path=/scoped2"]);
    let work = clone(&lab, a, "work");

    b.cli(&["node", "pause"]);
    fill(b, "offline/secret-new");
    git(&work, &["rm", "-q", "dropped/.gitignore"]);
    for dir in ["anchored", "dropped", "offline", "scoped", "updated"] {
        git(&work, &["mv", dir, &format!("{dir}2")]);
    }
    git(&work, &["mv", "linked", "public/linked"]);
    write(&work, ".gitignore", rules.replace("updated", "updated2"));
    push(&work);
    b.cli(&["node", "resume"]);
    agree(&nodes);

    let stayed = [
        "anchored/secret",
        "dropped/secret",
        "linked/secret.o",
        "scoped/secret.o",
    ];
    for node in &nodes {
        expect_leaves(
            node,
            "anchored/secret anchored2/empty anchored2/f anchored2/f.o anchored2/sub/f \
             anchored2/sub/f.o dropped/secret dropped2/f linked/secret.o offline/secret-new \
             offline2/empty offline2/f public/f public/linked/f scoped/secret.o scoped2/f \
             updated2/f updated2/secret",
        );
        let warning = left_behind(node);
        assert!(
            stayed.iter().all(|path| warning.contains(path)),
            "{warning}"
        );
        assert!(!warning.contains("f.o"), "{warning}");
    }
    assert_eq!(a.at("anchored2").metadata().unwrap().mode() & 0o777, 0o750);
    assert_no_secret(a, &work);

    fs::rename(b.at("linked"), b.at("kept")).unwrap();
    for dir in ["anchored", "dropped"] {
        fs::remove_dir_all(b.at(dir)).unwrap();
    }
    agree(&nodes);
    assert!(left_behind(a).contains(": scoped/secret.o."));
    fs::remove_file(a.at("scoped/secret.o")).unwrap();
    a.wait_committed();
    assert_eq!(left_behind(a), "");
}

#[needs::fuse]
#[test]
fn a_pushed_rename_meets_changes_of_the_folder() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    node.write(".gitignore", "secret*\n");
    fill(
        &node,
        "removed/f removed/g moved/f moved/secret onto/f onto/secret onto/secret2",
    );
    fill(&node, "onto2/secret ruled/f ruled/secret");
    let work = clone(&lab, &node, "work");

    fs::remove_dir_all(node.at("removed")).unwrap();
    fs::rename(node.at("moved"), node.at("elsewhere")).unwrap();
    write(node.dir(), "ruled2/.gitignore", "!secret\n");
    for dir in ["removed", "moved", "onto", "ruled"] {
        git(&work, &["mv", dir, &format!("{dir}2")]);
    }
    write(&work, "removed2/added", "added");
    push(&work);

    expect_leaves(
        &node,
        "moved2/f moved2/secret onto/secret onto2/f onto2/secret onto2/secret2 removed2/added \
         ruled/secret ruled2/.gitignore ruled2/f",
    );
    assert!(left_behind(&node).contains(": onto/secret, ruled/secret."));
    assert_no_secret(&node, &work);
}
