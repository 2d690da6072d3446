//! Seeded runs in which nodes ask for turns, and their questions arrive in any order.

use super::*;

const PATHS: [&str; 4] = ["", "a", "a/1", "b"];

struct SimulatedTurn {
    node: u8,
    ticket: u64,
    path: VolumePath,
    unasked: Vec<u8>,
    is_refused: bool,
    is_judging: bool,
}

fn path(text: &str) -> VolumePath {
    VolumePath::new(text.as_bytes()).unwrap()
}

/// Runs 30 turns to their end. `joins_late` lets node 0 meet the others only at some step, before
/// which it opens no turn and is not asked. Returns how often a turn had to ask again.
fn run(seed: u64, joins_late: bool) -> usize {
    let mut random = fastrand::Rng::with_seed(seed);
    let volume = "cell".parse::<VolumeName>().unwrap();
    let count = random.u8(2..5);
    let joins_at = usize::from(joins_late) * random.usize(..100);
    let mut tables: Vec<_> = (0..count).map(|_| TurnTable::default()).collect();
    let mut turns = Vec::<SimulatedTurn>::new();
    let mut unopened = 30;
    let mut repeats = 0;
    for step in 0..100_000 {
        let first = u8::from(step < joins_at);
        let others = |node| (first..count).filter(|other| *other != node).collect();
        if unopened > 0 && (turns.is_empty() || random.u8(..6) == 0) {
            let node = random.u8(first..count);
            let path = path(PATHS[random.usize(..4)]);
            let ticket = tables[usize::from(node)].open(volume.clone(), path.clone());
            turns.push(SimulatedTurn {
                node,
                ticket,
                path,
                unasked: others(node),
                is_refused: false,
                is_judging: false,
            });
            unopened -= 1;
        }
        if turns.is_empty() {
            return repeats;
        }
        let at = random.usize(..turns.len());
        let turn = &mut turns[at];
        let own = usize::from(turn.node);
        random.shuffle(&mut turn.unasked);
        if turn.is_judging {
            tables[own].close(turns.remove(at).ticket);
        } else if let Some(host) = turn.unasked.pop() {
            let peer = NodeId([turn.node; 32]);
            let table = &mut tables[usize::from(host)];
            turn.is_refused |=
                !table.grant(NodeId([host; 32]), turn.ticket, peer, &volume, &turn.path);
        } else if !turn.is_refused && tables[own].begin_judging(turn.ticket) {
            turn.is_judging = true;
            let node = turn.node;
            let path = turn.path.clone();
            for other in turns
                .iter()
                .filter(|turn| turn.is_judging && turn.node != node)
            {
                let overlaps = other.path.starts_with(&path) || path.starts_with(&other.path);
                assert!(!overlaps, "seed {seed}: two nodes judge /{path}");
            }
        } else {
            tables[own].begin_asking(turn.ticket);
            turn.unasked = others(turn.node);
            turn.is_refused = false;
            repeats += 1;
        }
    }
    panic!("seed {seed}: the turns do not end");
}

#[test]
fn no_two_nodes_judge_overlapping_paths_and_every_turn_comes() {
    let repeats: usize = (0..400).map(|seed| run(seed, seed % 2 == 0)).sum();
    assert!(repeats > 400, "the turns hardly met");
}

#[test]
fn turns_for_other_paths_and_volumes_do_not_wait() {
    let [cell, other] = ["cell", "other"].map(|name| name.parse::<VolumeName>().unwrap());
    let mut table = TurnTable::default();
    let ticket = table.open(cell.clone(), path("a/1"));
    assert!(table.begin_judging(ticket));
    let mut grants =
        |volume, at| table.grant(NodeId([1; 32]), 0, NodeId([2; 32]), volume, &path(at));
    let asked = [
        (&cell, "a/10"),
        (&other, "a/1"),
        (&cell, "a/1"),
        (&cell, "a"),
    ];
    assert_eq!(
        asked.map(|(volume, at)| grants(volume, at)),
        [true, true, false, false]
    );
}

#[test]
fn the_common_ancestor_compares_whole_names() {
    let common = |paths: &[&str]| {
        let paths: Vec<_> = paths.iter().copied().map(path).collect();
        common_ancestor(&paths)
    };
    assert_eq!(common(&["a/1"]), path("a/1"));
    assert_eq!(common(&["a/1", "a/10"]), path("a"));
    assert_eq!(common(&["a/1", "a/2", "b"]), path(""));
}
