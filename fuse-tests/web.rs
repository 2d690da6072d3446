//! Drives the web page in headless Chromium against mounted nodes. The scripts in `web` have
//! the steps; this file builds the cells that they expect.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::Command;

use harness::{RunningNode, SOON, TestCluster, free_port, program, run, tool, wait_converged};

#[needs::fuse]
#[needs::programs("chromium", "node", "cellfs-playwright")]
#[test]
fn page_works_in_a_browser() {
    let lab = TestCluster::new();
    let disk = lab.dir("second-disk");
    let flag = ["--content-dir".as_ref(), disk.as_os_str()];
    let laptop = lab.node("laptop").args(flag).start();
    let ticket = laptop.invite(2);
    let [desktop, server] = ["desktop", "server"].map(|name| lab.node(name).join(&ticket).start());
    let nodes = [&laptop, &desktop, &server];
    for dir in ["docs", "hostile", "many"] {
        fs::create_dir(laptop.at(dir)).unwrap();
    }
    laptop.write(".gitignore", "*.secret\n");
    laptop.write("private.txt", "outside the token's path\n");
    laptop.write("docs/plan.md", "# Plan\n\nMeet on Monday.\nBring cake.\n");
    laptop.write("docs/menu.txt", "soup\n");
    laptop.write("docs/letter.txt", "Dear Ada\n");
    laptop.write("docs/keys.secret", "ignored\n");
    fs::write(
        laptop.at(OsStr::from_bytes(b"hostile/latin-\xe9")),
        "not UTF-8",
    )
    .unwrap();
    for number in 0..210 {
        laptop.write(&format!("many/{number:03}.txt"), "");
    }
    wait_converged(&nodes, "cell", SOON);

    run_script(&lab, &nodes, "page.test.js");
}

#[needs::fuse]
#[needs::programs("chromium", "node", "cellfs-playwright")]
#[test]
fn pictures_archives_and_links_work_in_a_browser() {
    let lab = TestCluster::new();
    let laptop = lab.first("laptop");
    let desktop = lab
        .node("desktop")
        .join(&laptop.invite(1))
        .args(["--tls-self-signed"])
        .start();
    run_script(&lab, &[&laptop, &desktop], "files.test.js");
}

#[needs::fuse]
#[needs::programs("chromium", "node", "cellfs-playwright")]
#[test]
fn disk_space_shows_in_a_browser() {
    let lab = TestCluster::new();
    run_script(&lab, &[&lab.first("laptop")], "space.test.js");
}

#[needs::fuse]
#[needs::programs("chromium", "node", "cellfs-playwright")]
#[test]
fn entries_are_undone_in_a_browser() {
    let lab = TestCluster::new();
    let laptop = lab.first("laptop");
    let desktop = lab.node("desktop").join(&laptop.invite(1)).start();
    run_script(&lab, &[&laptop, &desktop], "undo.test.js");
}

fn run_script(lab: &TestCluster, nodes: &[&RunningNode], name: &str) {
    let describe = |node: &&RunningNode| {
        let paths = serde_json::json!({ "state": node.state(), "dir": node.dir() });
        (node.name().to_owned(), paths)
    };
    let cell = serde_json::json!({
        "program": program(),
        "chromium": tool("chromium"),
        "scratch": lab.dir("scratch"),
        "sparePort": free_port(),
        "nodes": serde_json::Map::from_iter(nodes.iter().map(describe)),
    });
    let packages = harness::runner::tools_directory().join("web/node_modules");
    let script = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("fuse-tests/web")
        .join(name);
    let mut node = Command::new(tool("node"));
    node.arg(script).env("NODE_PATH", packages);
    println!("{}", run(node.env("CELLFS_TEST_CELL", cell.to_string())));
}
