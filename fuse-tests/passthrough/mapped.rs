//! Memory mappings of passthrough files, interleaved with closes, remote edits and kills.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;

use harness::{RunningNode, SOON, TestCluster, rounds, wait_converged, wait_until};

use super::{
    FileProcess, LINE, READ_THRESHOLD_LINES, UNBIND_WAIT, WRITE_THRESHOLD_LINES, converge_and_fsck,
    lines, wait_for_content,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MappingEvent {
    /// Stores to the mapping, or writes to the descriptor after `munmap`.
    Store,
    Msync,
    Munmap,
    Close,
    /// A remote edit of the file reaches the local node.
    RemoteEdit,
    /// Waits long enough for the node to unbind an unused file.
    Idle,
    /// The node is killed and restarted. Processes reopen and remap the files.
    Killed,
}
use MappingEvent::{Close, Idle, Killed, Msync, Munmap, RemoteEdit, Store};
use testkit::{SeededRng, read_seed};

/// A file and a sequence of events.
struct MappingCase {
    name: String,
    len: usize,
    order: Vec<MappingEvent>,
    program: FileProcess,
    open: bool,
    mapped: bool,
    /// The strings that must be present at the end.
    written: Vec<String>,
    /// The number of `written` entries from before the last open. A conflict copy may hold these.
    earlier: usize,
}

impl MappingCase {
    fn new(name: String, many: usize, order: Vec<MappingEvent>) -> Self {
        Self {
            name,
            len: many * LINE,
            order,
            program: FileProcess::new(),
            open: false,
            mapped: false,
            written: Vec::new(),
            earlier: 0,
        }
    }

    fn open_and_map(&mut self, path: &Path) {
        self.program.open("f", path, "both");
        self.program.run("map m f");
        self.open = true;
        self.mapped = true;
        self.earlier = self.written.len();
    }

    fn apply_step(&mut self, step: usize, b: &RunningNode) {
        match self.order[step] {
            Store => {
                let text = format!("HERE-{step}-{}", self.name);
                let at = 3 * 4_096 + (step * 3 + 1) * LINE;
                if self.mapped {
                    self.program.run(&format!("store m {at} {text}"));
                } else if self.open {
                    self.program.run(&format!("pwrite f {at} {text}"));
                } else {
                    return;
                }
                self.written.push(text);
            }
            Msync if self.mapped => drop(self.program.run("msync m")),
            Munmap if self.mapped => {
                self.program.run("munmap m");
                self.mapped = false;
            }
            Close if self.open => {
                self.program.run("close f");
                self.open = false;
            }
            RemoteEdit => {
                let text = format!("THERE-{step}-{}", self.name);
                let file = fs::OpenOptions::new().write(true).open(b.at(&self.name));
                let file = file.expect("opened");
                let at = (step as u64 * 3 + 1) * LINE as u64;
                file.write_all_at(text.as_bytes(), at).expect("written");
                self.written.push(text);
            }
            Msync | Munmap | Close | Idle | Killed => {}
        }
    }

    /// Asserts that the mapping shows the local stores and no NUL bytes.
    fn assert_stores_visible(&mut self, when: usize) {
        if !self.mapped {
            return;
        }
        let is = self.program.run(&format!("load m 0 {}", self.len));
        let order = &self.order[..=when];
        assert!(!is.contains('\0'), "{}: zeros after {order:?}", self.name);
        let own = self.written[self.earlier..].iter();
        for text in own.filter(|t| t.starts_with("HERE")) {
            assert!(
                is.contains(text),
                "{}: no {text} after {order:?}",
                self.name
            );
        }
    }

    /// Returns the written strings found in neither the file nor a conflict copy.
    fn missing_writes(&self, node: &RunningNode) -> Vec<String> {
        let entries = fs::read_dir(node.dir()).expect("listed");
        let names = entries.map(|e| e.expect("an entry").file_name());
        let copies = format!("{}.conflict-", self.name);
        let mut all = Vec::new();
        for n in names.filter(|n| {
            let n = n.to_string_lossy();
            n == self.name.as_str() || n.starts_with(&copies)
        }) {
            let is = fs::read(node.at(&n)).expect("read");
            let order = &self.order;
            assert_eq!(is.len(), self.len, "{n:?} on {}: {order:?}", node.name());
            assert!(
                !is.contains(&0),
                "{n:?} on {}: zeros: {order:?}",
                node.name()
            );
            all.push(String::from_utf8(is).expect("text"));
        }
        let is_there = |t: &&String| !all.iter().any(|f| f.contains(t.as_str()));
        self.written.iter().filter(is_there).cloned().collect()
    }
}

/// Runs the cases in lockstep, then checks the results on both nodes.
fn run_cases(
    mut a: RunningNode,
    b: RunningNode,
    cases: &mut [MappingCase],
) -> (RunningNode, RunningNode) {
    for case in &*cases {
        a.write(&case.name, lines(case.len / LINE));
    }
    wait_converged(&[&a, &b], "cell", 2 * SOON);
    cases
        .iter_mut()
        .for_each(|c| c.open_and_map(&a.at(&c.name)));
    let steps = cases[0].order.len();
    for step in 0..steps {
        let is = |e: MappingEvent, c: &[MappingCase]| c.iter().any(|c| c.order[step] == e);
        for case in &mut *cases {
            case.apply_step(step, &b);
        }
        if is(RemoteEdit, cases) {
            // The marker proves that the remote commit has arrived.
            let mark = format!("mark-{}-{step}", cases[0].name);
            b.wait_committed();
            b.write(&mark, "edited");
            a.wait_for(&mark, "edited");
        }
        if is(Idle, cases) {
            std::thread::sleep(UNBIND_WAIT);
        }
        if is(Killed, cases) {
            let setup = a.kill();
            for case in &mut *cases {
                case.program = FileProcess::new();
            }
            a = setup.start();
            for case in &mut *cases {
                let open = case.open;
                let mapped = case.mapped;
                case.open_and_map(&a.at(&case.name));
                if !mapped {
                    case.program.run("munmap m");
                }
                if !open {
                    case.program.run("close f");
                }
                case.open = open;
                case.mapped = mapped;
            }
        } else {
            cases.iter_mut().for_each(|c| c.assert_stores_visible(step));
        }
    }
    for case in &mut *cases {
        case.program = FileProcess::new();
    }
    a.wait_committed();
    b.wait_committed();
    wait_converged(&[&a, &b], "cell", 3 * SOON);
    // The last store becomes visible at the next poll.
    for case in &*cases {
        for node in [&a, &b] {
            wait_until(
                SOON,
                || case.missing_writes(node).is_empty(),
                || {
                    format!(
                        "{} on {}: {:?} lacks {:?}",
                        case.name,
                        node.name(),
                        case.order,
                        case.missing_writes(node)
                    )
                },
            );
        }
    }
    wait_converged(&[&a, &b], "cell", 2 * SOON);
    harness::tree::same_soon(a.dir(), b.dir());
    (a, b)
}

fn permutations(of: &[MappingEvent]) -> Vec<Vec<MappingEvent>> {
    if of.is_empty() {
        return vec![Vec::new()];
    }
    let mut all = Vec::new();
    for (n, first) in of.iter().enumerate() {
        let mut rest = of.to_vec();
        rest.remove(n);
        for mut o in permutations(&rest) {
            o.insert(0, *first);
            all.push(o);
        }
    }
    all
}

#[slow]
#[needs::fuse]
#[test]
pub(crate) fn no_order_of_store_close_unmap_and_edit_loses_data() {
    let lab = TestCluster::new();
    let mut nodes = lab.cell(2);
    let b = nodes.pop().expect("two");
    let a = nodes.pop().expect("two");
    // After `munmap`, a store becomes a write if the descriptor is still open.
    let mut cases: Vec<MappingCase> = permutations(&[Store, Close, Munmap, RemoteEdit])
        .into_iter()
        .enumerate()
        .map(|(n, mut order)| {
            // End with a store, which is skipped without a mapping or descriptor.
            order.push(Store);
            MappingCase::new(
                format!("f{n:02}"),
                if n % 3 == 0 {
                    READ_THRESHOLD_LINES
                } else {
                    WRITE_THRESHOLD_LINES
                },
                order,
            )
        })
        .collect();
    let (a, b) = run_cases(a, b, &mut cases);
    converge_and_fsck(vec![a, b]);
}

#[slow]
#[needs::fuse]
#[test]
fn stores_edits_and_kills_in_any_order_lose_nothing() {
    let seeds = rounds("CELLFS_TEST_PASSED", 1);
    let lab = TestCluster::with_timeout(std::time::Duration::from_secs(120 + 60 * seeds as u64));
    let mut nodes = lab.cell(2);
    let mut b = nodes.pop().expect("two");
    let mut a = nodes.pop().expect("two");
    for round in 0..seeds {
        let seed = read_seed("CELLFS_TEST_PASSED_SEED") + round as u64;
        // Xorshift needs a state other than zero.
        let mut rng = SeededRng::new(2 * seed + 1);
        let killed = 1 + rng.below(7);
        let mut cases = Vec::new();
        for n in 0..10 {
            let mut left = vec![Store, Store, Msync, Munmap, Close, RemoteEdit, Idle];
            let mut order = Vec::new();
            while !left.is_empty() {
                order.push(left.remove(rng.below(left.len())));
            }
            order.insert(killed, Killed);
            order.push(Store);
            let many = if rng.below(3) == 0 {
                READ_THRESHOLD_LINES
            } else {
                WRITE_THRESHOLD_LINES
            };
            cases.push(MappingCase::new(format!("r{round}-{n}"), many, order));
        }
        (a, b) = run_cases(a, b, &mut cases);
    }
    converge_and_fsck(vec![a, b]);
}

/// A database such as LMDB maps its file as soon as it starts.
#[needs::fuse]
#[test]
pub(crate) fn the_first_mapping_works_and_its_stores_arrive() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let mut bytes = lines(READ_THRESHOLD_LINES);
    nodes[0].write("data.mdb", &bytes);
    nodes[0].cli(&["sync"]);
    wait_converged(&[&nodes[0], &nodes[1]], "cell", SOON);

    let mut program = FileProcess::with(&nodes[1].at("data.mdb"), "both");
    program.run("map m f");
    program.run("store m 0 SYNCED");
    program.run("msync m");
    bytes[..6].copy_from_slice(b"SYNCED");
    wait_for_content(&[&nodes[0]], "data.mdb", &bytes);
}

#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn sync_covers_a_store_that_the_program_has_not_synced() {
    let lab = TestCluster::new();
    let node = lab.node("n1").start();
    node.write("data", "........");
    let mut program = FileProcess::with(&node.at("data"), "both");
    program.run("map m f");
    let mut assert_committed = |text: &str| {
        program.run(&format!("store m 0 {text}"));
        node.cli(&["sync"]);
        let path = format!(".cellfs/at/{}/data", node.cell().view.expect("a commit"));
        assert_eq!(fs::read_to_string(node.at(path)).unwrap(), text);
    };
    assert_committed("ORIGINAL");
    node.cli(&["node", "restart"]);
    assert_committed("NEXT-RUN");
}

#[needs::fuse]
#[test]
fn sync_of_a_path_covers_a_mapped_file_that_another_node_has_changed() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let [a, b] = nodes.as_slice() else {
        unreachable!("two")
    };
    fs::create_dir(a.at("d")).expect("created");
    a.write("d/data", lines(100));
    a.cli(&["sync"]);
    let mut program = FileProcess::with(&a.at("d/data"), "both");
    program.run("map m f");
    let changed = String::from_utf8(lines(100)).expect("text") + "THERE\n";
    b.write("d/data", &changed);
    b.cli(&["sync"]);
    let has_arrived = || a.read("d/data") == changed;
    wait_until(SOON, has_arrived, || a.read("d/data"));

    program.run("store m 0 STORED");
    a.cli(&["sync", &a.at("d").to_string_lossy()]);
    let has_store = || b.read("d/data").starts_with("STORED");
    wait_until(SOON, has_store, || b.read("d/data"));
}

#[needs::fuse]
#[test]
fn sync_of_a_path_covers_a_mapped_file_whose_directory_another_node_has_moved() {
    let lab = TestCluster::new();
    let [a, b] = lab.cell(2).try_into().expect("two nodes");
    for dir in ["d", "e"] {
        fs::create_dir(a.at(dir)).expect("created");
    }
    a.write("d/data", "......");
    a.cli(&["sync"]);
    let mut program = FileProcess::with(&a.at("d/data"), "both");
    program.run("map m f");
    b.wait_for("d/data", "......");
    fs::rename(b.at("d"), b.at("e/d")).expect("renamed");
    wait_until(SOON, || !a.at("d").exists(), || a.log());

    program.run("store m 0 STORED");
    a.cli(&["sync", &a.at("e").to_string_lossy()]);
    let _stopped = a.kill();
    b.wait_for("e/d/data", "STORED");
}

#[needs::fuse]
#[test]
fn an_orderly_stop_keeps_the_stores_to_a_mapped_file() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    node.write("data", "......");
    node.wait_committed();
    let mut program = FileProcess::with(&node.at("data"), "both");
    program.run("map m f");
    program.run("store m 0 STORED");
    assert_eq!(node.stop().start().read("data"), "STORED");
}
