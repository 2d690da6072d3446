//! A hidden file stays hidden while its `.gitignore` is missing, whichever way that went.

use harness::git::git;
use harness::shell::sh;
use harness::{RunningNode, SOON, TestCluster, wait_until};

use super::{clone, pull, push, write};

fn find_warning(node: &RunningNode) -> String {
    let mut warnings = node.status().warnings.into_iter();
    let warning = warnings.find(|warning| warning.contains("stay out of clones"));
    warning.unwrap_or_default()
}

#[needs::fuse]
#[test]
fn only_a_new_gitignore_releases_the_files_of_a_missing_one() {
    let lab = TestCluster::new();
    let mut node = lab.first("a");
    let cases = ["deleted", "folder", "nested", "reused", "swapped"];
    sh(node.dir(), "echo x.log >.gitignore; echo log >x.log");
    write(node.dir(), "other/.gitignore", "unrelated\n");
    for case in cases {
        write(&node.at(case), ".gitignore", format!("# {case}\n.env\n"));
        write(&node.at(case), "main", case);
        write(&node.at(case), "sub/.env", "SECRET");
    }
    let expect_warning = |node: &RunningNode| {
        let is_named = |case| find_warning(node).contains(&format!("{case}/sub/.env"));
        wait_until(SOON, || cases.iter().all(is_named), || find_warning(node));
    };
    let work = clone(&lab, &node, "work");
    sh(
        &work,
        "rm deleted/.gitignore
         mv nested x; mkdir nested; mv x nested/v1
         mv reused new; mkdir reused; echo moved >reused/README
         mv swapped x; mv other swapped; mv x other",
    );
    push(&work);
    sh(node.dir(), "rm folder/.gitignore");
    expect_warning(&node);

    node.write(".gitignore", "# nothing\n");
    assert!(!pull(&node, &work).contains(".env"));
    node = node.stop().start();
    expect_warning(&node);
    assert!(!find_warning(&node).contains("x.log"));
    let work = clone(&lab, &node, "second");
    assert!(!git(&work, &["log", "--all", "-p", "-m"]).contains("SECRET"));

    sh(
        node.dir(),
        "touch deleted/.gitignore; echo .env >folder/.gitignore; mv nested/sub nested/v1
         rm reused/sub/.env; echo /swapped/sub >.gitignore",
    );
    let files = pull(&node, &work);
    assert!(
        files.contains("deleted/sub/.env") && files.contains("x.log"),
        "{files}"
    );
    assert_eq!(files.matches(".env").count(), 1, "{files}");
    assert_eq!(find_warning(&node), "");
}

#[needs::fuse]
#[test]
fn a_pattern_that_follows_a_push_does_not_release_the_file_that_stays() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    write(node.dir(), ".gitignore", "/old/.env\n");
    write(node.dir(), "old/main", "text");
    write(node.dir(), "old/.env", "SECRET");
    let work = clone(&lab, &node, "work");
    sh(
        &work,
        "mkdir old/v1; mv old/main old/v1; echo /old/v1/.env >.gitignore",
    );
    push(&work);

    assert!(!pull(&node, &work).contains(".env"));
    assert!(find_warning(&node).contains("old/.env"));
    node.write(".gitignore", "# nothing\n");
    assert!(pull(&node, &work).contains("old/.env"));
}

#[needs::fuse]
#[test]
fn a_pattern_that_moves_into_another_file_does_not_release_the_file_that_stays() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    write(node.dir(), ".gitignore", "/old/.env\n");
    write(node.dir(), "old/main", "text");
    write(node.dir(), "old/.env", "SECRET");
    let work = clone(&lab, &node, "work");
    sh(
        &work,
        "mkdir old/v1; mv old/main old/v1; echo .env >old/v1/.gitignore; : >.gitignore",
    );
    push(&work);

    assert!(!pull(&node, &work).contains(".env"));
    assert!(find_warning(&node).contains("old/.env"));
    node.write(".gitignore", "# nothing\n");
    assert!(pull(&node, &work).contains("old/.env"));
}
