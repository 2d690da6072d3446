//! Git repositories inside the folder, which several nodes use at the same time.

mod cases;
mod random;

use std::path::Path;
use std::process::{Command, Output, Stdio};

use crate::conflicts::json;
use crate::harness::{RunningNode, SOON, TestCluster, git, wait_converged};

/// Shell functions for the scripts of these tests.
const FUNCTIONS: &str = r#"
set -e
change() { for f; do mkdir -p "$(dirname "$f")"; echo "$WHO" >>"$f"; done; }
commit() { change "$@"; git add -- "$@"; git commit -qm "$WHO"; }
same() { [ "$(echo $1)" = "$2" ] || { echo "expected '$2', found '$(echo $1)'"; exit 1; }; }
status() { same "$(git status --porcelain | tr ' ' _)" "$1"; }
branch() { same "$(git branch --show-current)" "$1"; }
subjects() { same "$(git log --format=%s "$1")" "$2"; }
saved() { same "$(git for-each-ref --format='%(refname)' refs/cellfs refs/heads/cellfs | sed 's/stash-.*/stash/')" "$1"; }
"#;

/// Runs a script in `dir`. `who` is the text of its edits and the subject of its commits.
fn try_script(dir: &Path, who: &str, script: &str) -> Output {
    let template = git::command(dir, &[]);
    let variables = template.get_envs();
    Command::new("sh")
        .args(["-c", &format!("{FUNCTIONS}{script}")])
        .envs(variables.filter_map(|(name, value)| Some((name, value?))))
        .env("WHO", who)
        .env("GIT_EDITOR", "true")
        .current_dir(dir)
        .stdin(Stdio::null())
        .output()
        .expect("sh starts")
}

/// Like [`try_script`], and returns the output of a script that must succeed.
fn script(dir: &Path, who: &str, text: &str) -> String {
    let output = try_script(dir, who, text);
    assert!(output.status.success(), "{dir:?}: {text}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Waits until the nodes agree, and have the content of their packs.
fn wait_whole(nodes: &[&RunningNode]) {
    wait_converged(nodes, "cell", SOON);
}

fn list_conflicts(node: &RunningNode) -> Vec<serde_json::Value> {
    let report = json(node, &["conflicts"]);
    report["conflicts"].as_array().expect("a list").clone()
}

#[needs::fuse]
#[test]
fn lock_of_another_node_blocks_nothing() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let [desk, laptop] = [&nodes[0], &nodes[1]];
    let locks = "p/.git/index.lock p/.git/refs/heads/main.lock p/.git/worktrees/linked/HEAD.lock \
                 p/.git/gc.pid bare/refs/heads/main.lock";
    let setup = "git init -qb main p; cd p; commit Cargo.lock; git worktree add -q ../linked; \
                 git clone -q --bare . ../bare";
    script(desk.dir(), "start", setup);
    script(desk.dir(), "desk", &format!("touch {locks}"));
    wait_converged(&[desk, laptop], "cell", SOON);

    let work = "cd p; status ''; commit a; git gc -q; git push -q ../bare main";
    script(laptop.dir(), "laptop", work);
    wait_converged(&[desk, laptop], "cell", SOON);
    script(desk.dir(), "desk", &format!("rm {locks}"));
    script(&desk.at("bare"), "desk", "subjects main 'laptop start'");
}
