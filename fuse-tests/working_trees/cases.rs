//! Pairs of things that two nodes do to one repository while they are apart.

use std::fs;

use harness::{RunningNode, TestCluster};
use testkit::git_work::{run_script, try_script};

use super::{list_conflicts, wait_whole};

/// Scripts that run in the working tree. The desk, which is `n1`, works before the laptop, `n2`.
///
/// `$OUTSIDE` is a directory outside the folder, and `$OTHER` the ref storage that `git init` did not use.
pub(super) struct ApartCase {
    pub(super) name: &'static str,
    /// Runs after the commit `start` of the files `a`, `b` and `c` on the branch `main`.
    pub(super) before: &'static str,
    pub(super) desk: &'static str,
    pub(super) laptop: &'static str,
    pub(super) check: &'static str,
}

const CASES: &[ApartCase] = &[
    ApartCase {
        name: "look",
        before: "",
        desk: "commit a new; change b; git add b",
        laptop: "touch c; git status",
        check: "status M__b; subjects main 'desk start'; saved ''",
    },
    ApartCase {
        name: "look-at-old-branch",
        before: "git branch old; commit d/e; echo other >f; commit f",
        desk: "git rm -q d/e; git mv f moved",
        laptop: "git switch -q old; sleep 3; git switch -q main",
        check: "status 'D__d/e R__f_->_moved'; saved ''; test ! -e d",
    },
    ApartCase {
        name: "one-branch",
        before: "",
        desk: "commit a d/new; git gc -q --prune=now",
        laptop: "commit b",
        check: "status ''; subjects main 'laptop start'; subjects cellfs/n1/main 'desk start'
                test ! -e d; git reflog --all | grep -q desk",
    },
    ApartCase {
        name: "edit-before-its-commit",
        before: "chmod +x a; commit a; change a b d/new; rm c",
        desk: "git add a c d; git commit -qm desk",
        laptop: "commit other",
        check: "status _M_b; same \"$(cat a c)\" 'start start start'; test -x a; test ! -e d",
    },
    ApartCase {
        name: "two-branches",
        before: "",
        desk: "git switch -qc one; git mv c moved; commit a; git config branch.one.remote up; change b",
        laptop: "git switch -qc two; commit new; git config branch.two.remote up; change c",
        check: "branch two; status '_M_b _M_c'; saved ''; subjects one 'desk start'
                same \"$(cat a c)\" 'start start laptop'; git config branch.one.remote",
    },
    ApartCase {
        name: "staged-fits",
        before: "",
        desk: "change b new; git add b new; git rm -q c",
        laptop: "commit a",
        check: "status 'M__b D__c A__new'; saved ''",
    },
    ApartCase {
        name: "staged-then-stashed",
        before: "change b new; git add b new",
        desk: "git stash -q",
        laptop: "change a; git commit -qm laptop a",
        check: "status ''; saved ''; same \"$(git show stash:b stash:new)\" 'start start start'",
    },
    ApartCase {
        name: "staged-then-committed",
        before: "change b c new; git add b c new",
        desk: "git switch -qc other; git commit -qm desk",
        laptop: "change a c; git commit -qm laptop a",
        check: "status _M_c; saved ''; branch main; same \"$(git show other:b)\" 'start start'",
    },
    ApartCase {
        name: "staged-then-stashed-later",
        before: "change b new; git add b new",
        desk: "change a; git commit -qm desk a",
        laptop: "git stash -q; git switch -qc other",
        check: "status ''; saved ''; branch other",
    },
    ApartCase {
        name: "staged-twice",
        before: "",
        desk: "change b; git add b; git show HEAD:b >b",
        laptop: "change b; git add b",
        check: "saved refs/cellfs/n1/staged; same \"$(git show cellfs/n1/staged:b :b)\" 'start desk start laptop'",
    },
    ApartCase {
        name: "detached-and-stashes",
        before: "",
        desk: "git switch -q --detach; commit a; change b; git stash -q",
        laptop: "commit new; change c; git stash -q",
        check: "branch main; status ''; saved 'refs/cellfs/n1/detached refs/cellfs/n1/stash'
                subjects cellfs/n1/detached 'desk start'; same \"$(git stash list | wc -l)\" 2",
    },
    ApartCase {
        name: "pruned-branch",
        before: "git switch -qc old; commit big; git switch -q main; git gc -q",
        desk: "git branch -qD old; git reflog expire --expire=now --all; git gc -q --prune=now",
        laptop: "git switch -q old; commit a",
        check: "branch old; status ''; subjects old 'laptop start start'",
    },
    ApartCase {
        name: "rebase",
        before: "git switch -qc topic; commit a; git switch -q main; echo x >>a; git commit -qam x",
        desk: "git switch -q topic; ! git rebase -q main",
        laptop: "git switch -q topic; commit b",
        check: "status UU_a; git rebase --abort; branch topic; status ''
                subjects cellfs/n2/topic 'laptop start start'",
    },
    ApartCase {
        name: "switch-to-moved-branch",
        before: "git branch topic",
        desk: "git switch -q topic; commit a; git switch -q main",
        laptop: "git switch -q topic",
        check: "status ''; saved ''; subjects topic 'desk start'",
    },
    ApartCase {
        name: "branch-as-directory",
        before: "",
        desk: "git branch fix",
        laptop: "git switch -qc fix/typo; commit a",
        check: "branch fix/typo; status ''; saved refs/heads/cellfs/n1/fix",
    },
    ApartCase {
        name: "removed-and-looked-at",
        before: "",
        desk: "rm -rf .git",
        laptop: "touch c; git status",
        check: "test ! -e .git",
    },
    ApartCase {
        name: "removed-and-worked-in",
        before: "",
        desk: "rm -rf .git a b c",
        laptop: "commit a",
        check: "status ''; subjects main 'laptop start'",
    },
    ApartCase {
        name: "linked",
        before: "git worktree add -q ../linked; echo \"gitdir: ../main/.git/worktrees/linked\" >../linked/.git",
        desk: "cd ../linked; commit a",
        laptop: "cd ../linked; commit b",
        check: "status ''; cd ../linked; status ''; subjects cellfs/n1/linked 'desk start'",
    },
    ApartCase {
        name: "submodule",
        before: "git clone -q . ../source; git -c protocol.file.allow=always submodule -q add ../source sub
                 git commit -qm sub",
        desk: "cd sub; commit a",
        laptop: "cd sub; commit b",
        check: "cd sub; status ''; subjects cellfs/n1/main 'desk start'",
    },
    ApartCase {
        name: "bare",
        before: "git clone -q --bare . ../bare",
        desk: "git switch -qc one; commit a; git push -q ../bare one:main one; git -C ../bare gc -q",
        laptop: "git switch -qc two; commit b; git push -q ../bare two:main",
        check: "cd ../bare; git fsck; subjects main 'laptop start'; subjects cellfs/n1/main 'desk start'",
    },
    ApartCase {
        name: "large-pack",
        before: "head -c 5000000 /dev/urandom >film; git add film; git commit -qm film; git gc -q",
        desk: "git rm -q film; commit a; git gc -q",
        laptop: "change c; git add c; git switch -qc two; git commit -qm laptop",
        check: "branch two; status ''; saved ''; subjects main 'desk film start'",
    },
];

/// Runs the cases side by side, each in a repository that `git init` makes with `flags`.
/// The desk does `afterwards` when its cases are done, before the nodes meet.
pub(super) fn run_cases(flags: &str, cases: &[&ApartCase], afterwards: impl FnOnce(&RunningNode)) {
    let lab = TestCluster::new();
    let mut nodes = lab.cell(2);
    let laptop = nodes.pop().expect("two nodes");
    let desk = nodes.pop().expect("two nodes");
    let tree = |case: &ApartCase| format!("{}/main", case.name);
    let outside = tempfile::tempdir().expect("made");
    let other = if flags.contains("reftable") {
        "files"
    } else {
        "reftable"
    };
    let with_variables = |script: &str| {
        format!(
            "OUTSIDE='{}' OTHER={other}\n{script}",
            outside.path().display()
        )
    };
    for case in cases {
        fs::create_dir_all(desk.at(tree(case))).expect("made");
        let setup = format!(
            "git init -qb main --template= {flags}; commit a b c\n{}",
            case.before
        );
        run_script(&desk.at(tree(case)), "start", &setup);
    }
    wait_whole(&[&desk, &laptop]);
    for case in cases {
        run_script(&laptop.at(tree(case)), "laptop", "git fsck");
    }

    let laptop = laptop.stop();
    for case in cases {
        run_script(&desk.at(tree(case)), "desk", &with_variables(case.desk));
    }
    desk.wait_committed();
    afterwards(&desk);
    let desk = desk.stop();
    let laptop = laptop.start();
    for case in cases {
        run_script(
            &laptop.at(tree(case)),
            "laptop",
            &with_variables(case.laptop),
        );
    }
    laptop.wait_committed();
    let desk = desk.start();
    wait_whole(&[&desk, &laptop]);

    let mut failures = Vec::new();
    for case in cases {
        let check = format!("[ ! -e .git ] || git fsck\n{}", case.check);
        let output = try_script(&desk.at(tree(case)), "check", &with_variables(&check));
        if !output.status.success() {
            failures.push(format!("{}: {output:?}", case.name));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    wait_whole(&[&desk, &laptop]);

    for conflict in list_conflicts(&desk) {
        let command = conflict["command"].as_str();
        run_script(
            desk.dir(),
            "check",
            command.unwrap_or_else(|| panic!("{conflict}")),
        );
    }
    wait_whole(&[&desk, &laptop]);
    assert!(list_conflicts(&laptop).is_empty());
}

fn select(names: &[&str]) -> Vec<&'static ApartCase> {
    let find = |name: &&str| {
        CASES
            .iter()
            .find(|case| case.name == *name)
            .expect("a case")
    };
    names.iter().map(find).collect()
}

#[slow]
#[needs::fuse]
#[test]
fn work_done_apart_combines() {
    run_cases("", &Vec::from_iter(CASES), |_| ());
}

#[slow]
#[needs::fuse]
#[test]
fn work_done_apart_combines_in_a_reftable() {
    let help = harness::git::try_git(".".as_ref(), &["init", "-h"]);
    let flags = "--ref-format=reftable";
    assert!(
        String::from_utf8_lossy(&help.stdout).contains("ref-format"),
        "this test needs git 2.45"
    );
    run_cases(flags, &Vec::from_iter(CASES), |_| ());
}

#[slow]
#[needs::fuse]
#[test]
fn work_done_apart_combines_with_sha256_and_a_split_index() {
    let flags = "--object-format=sha256; git config core.splitIndex true";
    run_cases(flags, &Vec::from_iter(CASES), |_| ());
}

#[slow]
#[needs::fuse]
#[test]
fn work_done_apart_combines_beside_a_purge() {
    let mut cases = select(&["look", "one-branch", "two-branches", "pruned-branch"]);
    cases.push(&ApartCase {
        name: "purged",
        before: "echo 'a password' >secret; git add secret; git commit -qm secret",
        desk: "rm -rf .git a b c",
        laptop: "commit a",
        check: "status _D_secret; subjects main 'laptop secret start'",
    });
    run_cases("", &cases, |desk| {
        let secret = desk.at("purged/main/secret");
        desk.cli(&["volume", "purge", "--yes", secret.to_str().expect("text")]);
    });
}
