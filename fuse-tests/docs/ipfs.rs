//! Runs `docs/programs/ipfs.md` with the real Kubo, which has no network.

use std::fs::File;
use std::io::Write;

use cellfs_content::reports::LayoutReport;
use harness::copies::LONG;
use harness::shell::shell_command;
use harness::tree::chunk_bytes;
use harness::{RunningNode, TestCluster, program, rounds, run, tool, wait_until};
use testkit::fresh_noise;

use super::examples::runnable_blocks;
use super::read_page;

const PRELUDE: &str = r#"
ipfs() { unshare -n "$KUBO" --offline "$@"; }
cellfs() { "$CELLFS" "$@"; }
set -x
"#;

/// Waits until nothing moves any more. Returns the number of copies on each node.
fn await_two_copies(node: &RunningNode, blocks: u64) -> Vec<u64> {
    let read = || {
        let report: LayoutReport =
            serde_json::from_str(&node.cli(&["copies", "--json"])).expect("JSON");
        let held = Vec::from_iter(
            report
                .nodes
                .iter()
                .filter_map(|node| Some(node.held?.files)),
        );
        let open =
            report.status.moving.files + report.status.under.files + report.status.surplus.files;
        (open == 0 && held.iter().sum::<u64>() >= 2 * blocks, held)
    };
    wait_until(
        LONG * u32::try_from(1 + blocks / 1000).expect("small"),
        || read().0,
        || node.cli(&["copies"]),
    );
    read().1
}

#[needs::fuse]
#[needs::namespaces]
#[needs::programs("ipfs")]
#[test]
fn kubo_survives_a_lost_node_and_frees_its_space() {
    let lab = TestCluster::new();
    let mib = rounds("CELLFS_TEST_IPFS_MIB", 48);
    let mut nodes = lab.cell(3);
    let home = lab.dir("home");
    let folder = nodes[0].dir().display().to_string();
    let state = nodes[0].state().to_owned();
    let shell = |script: &str| {
        // The first volume of the cell stands for the volume that the page creates.
        let script = script.replace("--volume ipfs", "--volume cell");
        let script = format!("{PRELUDE}{}", script.replace("/mnt/ipfs", &folder));
        let mut bash = shell_command(&script);
        bash.current_dir(&home).env("HOME", &home);
        bash.env("KUBO", tool("ipfs"))
            .env("IPFS_TELEMETRY", "off")
            .env_remove("IPFS_PATH");
        run(bash.env("CELLFS", program()).env("CELLFS_STATE", &state))
    };
    let mut film = File::create(home.join("film")).expect("created");
    (0..mib).for_each(|_| film.write_all(&fresh_noise(1 << 20)).expect("written"));
    shell("ipfs init --empty-repo --profile test; ipfs config --json AutoConf.Enabled false");
    let page = read_page("programs/ipfs.md");
    let [set_up, add, verify, collect] = runnable_blocks(&page)[..] else {
        panic!("the page has other blocks");
    };
    shell(set_up);
    shell(add);

    // An id is that of IPFS up to the size of a block, and no further.
    shell(
        r#"
        head -c 262144 film > one; head -c 262145 film > two
        id() { ipfs add -Q --only-hash --cid-version 1 "$1"; }
        cellfs object get "$(id one)" - | cmp - one
        block=$(id one); added=$(cellfs object add one); [ "$block" = "$added" ]
        tree=$(id two); added=$(cellfs object add two); [ "$tree" != "$added" ]
        (cellfs object stat "$tree" 2>&1 || true) | grep "$tree.*ipfs cat"
        cellfs object stat --chunks --json "$(id one)" | grep '"offset": *0' >/dev/null
        for it in one two; do cellfs object remove "$(cellfs object add $it)" --volume cell; done
    "#,
    );
    let blocks: u64 = shell("find /mnt/ipfs/blocks -name '*.data' | wc -l")
        .trim()
        .parse()
        .expect("a number");
    for count in await_two_copies(&nodes[0], blocks) {
        assert!(
            (50..=82).contains(&(100 * count / blocks)),
            "{count} of {blocks}"
        );
    }

    drop(nodes.pop().expect("three").kill());
    shell(verify);
    nodes[0].cli(&["node", "forget", "--force", "n3"]);
    assert_eq!(await_two_copies(&nodes[0], blocks).len(), 2);
    assert!(
        nodes
            .iter()
            .all(|node| chunk_bytes(node) >> 20 >= mib as u64)
    );

    shell(collect);
    for node in &nodes {
        let is_freed = || {
            node.cli(&["node", "gc"]);
            chunk_bytes(node) < (mib as u64) << 16
        };
        wait_until(LONG, is_freed, || node.cli(&["volume", "retention"]));
    }
}
