//! Small files that describe far more work than their length suggests.

use std::fs;
use std::process::{Command, Stdio};

use harness::{RunningNode, SOON, TestCluster, run, wait_until};

use super::links::{curl, share};

/// Starts a node with little memory, and returns it with the address of a link's pages.
fn start_small_node(lab: &TestCluster) -> (RunningNode, String) {
    let node = lab.first("n1");
    run(Command::new("prlimit").args([
        format!("--pid={}", node.pid()),
        format!("--data={}", 512 << 20),
    ]));
    fs::create_dir(node.at("inbox")).expect("created");
    let pages = share(&node, "inbox", &[]).trim().replace("/-/link/", "/-/");
    (node, pages)
}

/// Returns a grey, progressive JPEG in which one scan is repeated.
fn build_photo(side: u16, scans: usize) -> Vec<u8> {
    let segment = |mark: u8, data: &[u8]| {
        let len = u16::try_from(data.len() + 2).expect("short");
        [&[0xff, mark][..], &len.to_be_bytes(), data].concat()
    };
    let table =
        |kind: u8, symbol: u8| segment(0xc4, &[&[kind, 1][..], &[0; 15], &[symbol]].concat());
    let blocks = usize::from(side / 8).pow(2);
    let scan = |bits: u8| {
        [
            segment(0xda, &[1, 1, 0, 1, 63, bits]),
            vec![0; (blocks / 16384 + 1) * 15 / 8 + 1],
        ]
        .concat()
    };
    let side = side.to_be_bytes();
    [
        vec![0xff, 0xd8],
        segment(0xdb, &[&[0][..], &[1; 64]].concat()),
        segment(0xc2, &[&[8][..], &side, &side, &[1, 1, 0x11, 0]].concat()),
        table(0, 0),
        table(16, 0xe0),
        segment(0xda, &[1, 1, 0, 0, 0, 0]),
        vec![0; blocks / 8 + 1],
        scan(0x02),
        scan(0x21).repeat(scans),
        scan(0x10),
        vec![0xff, 0xd9],
    ]
    .concat()
}

/// Returns the processor time of each decoder that the node runs, in ticks.
fn list_decoders(node: &RunningNode) -> Vec<u64> {
    let read_ticks = |entry: fs::DirEntry| {
        let line = fs::read_to_string(entry.path().join("cmdline")).ok()?;
        let stat = fs::read_to_string(entry.path().join("stat")).ok()?;
        let fields = Vec::from_iter(stat.rsplit_once(") ")?.1.split(' '));
        let is_decoder = line.contains("reduce-photo") && fields[1] == node.pid().to_string();
        is_decoder.then(|| fields[11].parse().ok())?
    };
    let processes = fs::read_dir("/proc").expect("listed").flatten();
    processes.filter_map(read_ticks).collect()
}

#[needs::fuse]
#[needs::programs("prlimit")]
#[test]
fn tables_without_cells_cost_only_their_preview() {
    let lab = TestCluster::new();
    let (node, pages) = start_small_node(&lab);
    let table = format!(
        "{}|\n{}|\n{}\n",
        "|a".repeat(500),
        "|-".repeat(500),
        "x\n".repeat(500)
    );
    node.write("inbox/tables.md", table.repeat(83));
    node.write("inbox/list.md", "- item\n".repeat(36_000));
    for (name, expected) in [("tables.md", "too complex"), ("list.md", "<li>item</li>")] {
        let (status, page) = curl(&format!("{pages}markdown?path={name}"), &[]);
        assert!(status == 200 && page.contains(expected), "{name}: {status}");
    }
}

#[needs::fuse]
#[needs::programs("prlimit")]
#[test]
fn the_work_for_a_thumbnail_ends_with_its_client() {
    let lab = TestCluster::new();
    let (node, pages) = start_small_node(&lab);
    node.write("inbox/odd.jpg", build_photo(4000, 100_000));
    node.write("inbox/plain.jpg", build_photo(800, 1));
    let mut client = Command::new("curl")
        .args([
            "--noproxy",
            "*",
            "-s",
            &format!("{pages}thumbnail?path=odd.jpg"),
        ])
        .stdout(Stdio::null())
        .spawn()
        .expect("started");
    wait_until(SOON, || !list_decoders(&node).is_empty(), || node.log());
    client.kill().and_then(|()| client.wait()).expect("ended");
    let has_ended = || {
        let decoders = list_decoders(&node);
        assert!(
            decoders.iter().all(|ticks| *ticks < 1000),
            "the decoder goes on"
        );
        decoders.is_empty()
    };
    wait_until(SOON, has_ended, || node.log());

    let reduced = lab.path("reduced.jpg");
    let options = ["--max-redirs", "0", "-o", reduced.to_str().expect("UTF-8")];
    assert_eq!(
        curl(&format!("{pages}thumbnail?path=plain.jpg"), &options).0,
        200
    );
    assert!(fs::read(reduced).expect("read").starts_with(&[0xff, 0xd8]));
}
