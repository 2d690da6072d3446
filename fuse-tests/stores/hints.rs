//! The commands that `conflicts` and `resolve` print, pasted into a shell in the same directory.

use std::fs;
use std::path::Path;

use harness::shell::{sh, shell_command};
use harness::{RunningNode, TestCluster, program};

use super::{list_conflicts, resolve, work_apart};

/// Runs a command line in `dir`, and returns all that it has printed.
fn paste(dir: &Path, line: &str) -> String {
    let mut shell = shell_command(&format!("cellfs() {{ \"$PROGRAM\" \"$@\"; }}\n{line} 2>&1"));
    shell.current_dir(dir).env("PROGRAM", program());
    let output = shell.env_remove("CELLFS_STATE").output().expect("ran");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Returns the first `cellfs resolve` in a text, with a node's name in place of the placeholder.
fn find_resolve(text: &str, node: &RunningNode) -> String {
    let start = text.find("cellfs resolve").expect(text);
    let line = text[start..].lines().next().expect("a line");
    line.replace("NODE", node.name())
}

#[needs::fuse]
#[test]
fn a_printed_command_settles_its_store_from_any_directory() {
    let lab = TestCluster::new();
    let [a, b] = lab.cell(2).try_into().expect("two nodes");
    let stores = ["db", "my db", "old/db", "old/my db"];
    for store in stores {
        fs::create_dir_all(a.at(store)).expect("created");
        a.write(&format!("{store}/CURRENT"), "MANIFEST-1");
    }
    work_apart(&a, &b, || {
        for store in stores {
            a.write(&format!("{store}/000003.log"), "a");
            b.write(&format!("{store}/000004.log"), "b");
        }
    });
    let list_paths = || Vec::from_iter(list_conflicts(&a).iter().map(|c| c.path.to_string()));
    let state = a.state().display();

    for (settled, dir) in [a.at("old"), lab.dir("elsewhere")].iter().enumerate() {
        let listed = paste(dir, &format!("cellfs conflicts --state {state}"));
        paste(dir, &find_resolve(&listed, &b));
        assert_eq!(list_paths(), stores[settled + 1..], "{listed}");
    }

    let inside = a.at("old");
    let mistake = format!("cellfs resolve db/CURRENT --take main --state {state}");
    let refusal = paste(&inside, &mistake);
    paste(&inside, &find_resolve(&refusal, &b));
    assert_eq!(list_paths(), ["old/my db"], "{refusal}");
}

#[needs::fuse]
#[test]
fn the_command_for_a_bare_repository_names_it_explicitly() {
    let lab = TestCluster::new();
    let [a, b] = lab.cell(2).try_into().expect("two nodes");
    sh(a.dir(), "git init -q --bare -b main project.git");
    let commit = r#"export GIT_DIR=project.git
        commit=$(git -c user.name=Anna -c user.email=anna@example.org commit-tree -m "$PWD" "$(git mktree </dev/null)")
        git update-ref refs/heads/main "$commit""#;
    work_apart(&a, &b, || {
        sh(a.dir(), commit);
        sh(b.dir(), commit);
    });
    let find_command = || {
        let listed = crate::conflicts::json(&a, &["conflicts"]);
        listed["conflicts"][0]["command"]
            .as_str()
            .map(str::to_owned)
    };
    harness::wait_until(harness::SOON, || find_command().is_some(), || a.log());

    let setting =
        "GIT_CONFIG_COUNT=1 GIT_CONFIG_KEY_0=safe.bareRepository GIT_CONFIG_VALUE_0=explicit";
    let command = find_command().expect("a command");
    sh(
        &lab.dir("elsewhere"),
        &format!("export {setting}\n{command}"),
    );
    assert_eq!(list_conflicts(&a), []);
}

#[needs::fuse]
#[test]
fn settling_a_borg_repository_says_what_borg_needs() {
    let lab = TestCluster::new();
    let [a, b] = lab.cell(2).try_into().expect("two nodes");
    sh(
        a.dir(),
        "mkdir -p repo/data; echo '[repository]' >repo/config; touch repo/hints.1",
    );
    work_apart(&a, &b, || {
        a.write("repo/data/2", "a");
        b.write("repo/data/2", "b");
    });
    let notes = resolve(&a, "repo", a.name()).expect("settled");
    assert!(notes.contains("~/.cache/borg"), "{notes}");
}
