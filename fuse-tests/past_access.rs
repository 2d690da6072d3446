//! Below `.cellfs`, a user gets only what today's permissions allow.

use std::process::Command;

use harness::shell::sh;
use harness::{RunningNode, SOON, TestCluster, tool, wait_converged};

/// The owner of the files.
const OWNER: u32 = 1000;
/// Another user, who is also in the group 77.
const OTHER: u32 = 1001;

/// Runs a command in the folder, and returns its output if it succeeds.
fn run_as(node: &RunningNode, user: u32, script: &str) -> Option<String> {
    let output = Command::new(tool("setpriv"))
        .args([format!("--reuid={user}"), format!("--regid={user}")])
        .args(["--groups=77", "sh", "-ec", script])
        .current_dir(node.dir())
        .output()
        .expect("setpriv");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    output.status.success().then_some(text)
}

/// Runs a script as root, and returns the directory that shows the state after it.
fn commit(node: &RunningNode, script: &str) -> String {
    sh(node.dir(), script);
    node.cli(&["sync"]);
    format!(".cellfs/at/{}", node.cell().heads[0].id)
}

/// Each script changes `d/f` or what is above it. The flag says whether the other user may still read the old version.
const CHANGES: [(&str, bool); 22] = [
    ("echo new >d/f", true),
    ("echo new >d/tmp; mv d/tmp d/f", true),
    ("mv d/f g", true),
    ("mv d e", true),
    ("chmod 711 d", true),
    ("chgrp 77 d/f; chmod 640 d/f", true),
    ("chmod 600 d/f; setfacl -m u:1001:r d/f", true),
    ("chmod 600 d/f; setfacl -m g:77:r d/f", true),
    ("ln d/f closed/f", true),
    ("chmod 600 d/f", false),
    ("chmod 700 d", false),
    ("chmod 700 .", false),
    ("chgrp 77 d/f; chmod 604 d/f", false),
    ("setfacl -m u:1001:- d/f", false),
    ("setfacl -m g:77:- d", false),
    ("setfacl -m u:1001:r d/f; chmod 610 d/f", false),
    ("mv d/f g; chmod 600 g", false),
    ("mv d/f closed/; echo decoy >d/f", false),
    ("mv d closed/; mkdir d", false),
    ("ln d/f closed/f; rm d/f", false),
    ("chmod 600 d/f; rm d/f", false),
    ("chmod 700 d; rm -r d", false),
];

#[needs::fuse]
#[test]
fn old_versions_follow_the_permissions_of_today() {
    let lab = TestCluster::new();
    sh(&lab.path(""), "chmod 755 .");
    let [a, b]: [RunningNode; 2] = lab.cell(2).try_into().expect("two nodes");
    let make = format!(
        "umask 022; for n in $(seq 0 {}); do mkdir -p $n/d; mkdir -m 700 $n/closed; echo old >$n/d/f
        setfattr -n user.note -v old $n/d/f; chown -R {OWNER}:{OWNER} $n; done",
        CHANGES.len()
    );
    let past = commit(&a, &make);
    wait_converged(&[&a, &b], "cell", SOON);
    let read = |node, user, number: usize| {
        let path = format!("{past}/{number}/d/f");
        let scripts = [
            format!("cat {path}"),
            format!("getfattr -n user.note {path}"),
        ];
        scripts.map(|script| run_as(node, user, &script).is_some())
    };

    for (number, (script, is_open)) in CHANGES.into_iter().enumerate() {
        // The kernels now have the names and the content.
        for node in [&a, &b] {
            assert_eq!(read(node, OTHER, number), [true; 2], "before {script}");
        }
        sh(&a.at(number.to_string()), &format!("umask 022; {script}"));
        // A save takes the file's place in the history with its commit.
        if !script.contains("tmp") {
            assert_eq!(read(&a, OTHER, number), [is_open; 2], "at once: {script}");
        }
    }
    a.cli(&["sync"]);
    wait_converged(&[&a, &b], "cell", SOON);
    for (number, (script, is_open)) in CHANGES.into_iter().enumerate() {
        for node in [&a, &b] {
            assert_eq!(read(node, OWNER, number), [true; 2], "the owner: {script}");
            assert_eq!(read(node, OTHER, number), [is_open; 2], "{script}");
        }
    }
}

#[needs::fuse]
#[test]
fn names_and_link_targets_of_the_past_close_too() {
    let lab = TestCluster::new();
    sh(&lab.path(""), "chmod 755 .");
    let node = lab.first("n1");
    let past = commit(
        &node,
        "umask 022; mkdir d e; mkdir -m 700 closed; ln -s target d/link; touch e/{stays,moves,goes}; chown 1001 e/stays",
    );
    let reads = ["ls d", "readlink d/link", "stat d/link", "stat e/moves"];
    let run = |user, script| run_as(&node, user, &format!("cd {past}; {script}"));
    for script in reads {
        assert!(run(OTHER, script).is_some(), "{script}");
    }
    assert_eq!(run(OTHER, "ls -l e | wc -l").as_deref(), Some("4\n"));

    sh(
        node.dir(),
        "chmod 700 d; mv e/moves closed; rm e/goes; chown 0 e/stays; chmod 600 e/stays",
    );
    for script in reads.into_iter().chain(["cat e/stays"]) {
        assert!(
            run(0, script).is_some() && run(OTHER, script).is_none(),
            "{script}"
        );
    }
    assert_eq!(run(0, "ls e").as_deref(), Some("goes\nmoves\nstays\n"));
    assert_eq!(run(OTHER, "ls e").as_deref(), Some("stays\n"));
}

#[needs::fuse]
#[test]
fn the_list_of_conflicts_has_no_closed_names() {
    let lab = TestCluster::new();
    sh(&lab.path(""), "chmod 755 .");
    let [a, b]: [RunningNode; 2] = lab.cell(2).try_into().expect("two nodes");
    commit(&a, "umask 022; mkdir open closed");
    wait_converged(&[&a, &b], "cell", SOON);
    a.cli(&["node", "pause"]);
    for node in [&a, &b] {
        sh(
            node.dir(),
            &format!("echo {} | tee open/public closed/private", node.name()),
        );
        node.wait_committed();
    }
    a.cli(&["node", "resume"]);
    wait_converged(&[&a, &b], "cell", SOON);

    sh(a.dir(), "chown 1000 closed; chmod 711 closed");
    for (user, sees_all) in [(0, true), (OWNER, true), (OTHER, false)] {
        let list = run_as(&a, user, "cat .cellfs/conflicts").expect("readable");
        assert!(
            list.contains("public") && list.contains("private") == sees_all,
            "{list}"
        );
    }
}
