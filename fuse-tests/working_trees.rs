//! Git repositories inside the folder, which several nodes use at the same time.

mod cases;
mod random;

use testkit::git_work::run_script;

use crate::conflicts::json;
use crate::harness::{RunningNode, SOON, TestCluster, wait_converged};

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
    run_script(desk.dir(), "start", setup);
    run_script(desk.dir(), "desk", &format!("touch {locks}"));
    wait_converged(&[desk, laptop], "cell", SOON);

    let work = "cd p; status ''; commit a; git gc -q; git push -q ../bare main";
    run_script(laptop.dir(), "laptop", work);
    wait_converged(&[desk, laptop], "cell", SOON);
    run_script(desk.dir(), "desk", &format!("rm {locks}"));
    run_script(&desk.at("bare"), "desk", "subjects main 'laptop start'");
}
