//! Makes the same seeded changes through each way into a volume, beside concurrent changes on another
//! node. Every way must have the effects of the folder, except for the differences that
//! `docs/reference/ways-in.md` lists.

mod cases;
mod clients;
mod effects;

use std::collections::BTreeMap;
use std::fs;
use std::time::SystemTime;

use harness::observers::BackgroundProcess;
use harness::{RunningNode, SOON, TestCluster, wait_converged};
use testkit::SeededRng;

use self::cases::{Case, Change};
use self::clients::{MissedLevel, Way, WayClients};
use self::effects::{CaseEffects, TimeClass};
use crate::ssh::SshClient;

const SEED_VARIABLE: &str = "CELLFS_TEST_WAYS_SEED";
/// The bytes that the quota leaves for the changes.
const QUOTA_ROOM: u64 = 100_000;

fn agree(nodes: [&RunningNode; 2]) {
    wait_converged(&nodes, "cell", SOON);
}

fn used_bytes(node: &RunningNode) -> i64 {
    node.wait_committed();
    let used = node.cell().limits.and_then(|limits| limits.used);
    i64::try_from(used.expect("a quota")).unwrap()
}

/// The cases that a way can make, each with its directory.
fn cases_of(way: Way, cases: &[Case]) -> Vec<(usize, String, Case)> {
    let numbered = cases.iter().copied().enumerate();
    let possible = numbered.filter(|(_, case)| way.can_make(case.change));
    // A restored file yields to a concurrent new file, where new content would conflict.
    let possible =
        possible.filter(|(_, case)| way != Way::Restore || !case.creates_on_both_nodes());
    let place = |(number, case)| (number, format!("{way:?}/{number}"), case);
    possible.map(place).collect()
}

/// Gives every way the same files, and gives `restore` and `resolve` the versions that they need.
/// Returns the commit to restore from.
fn prepare([near, far]: [&RunningNode; 2], cases: &[Case]) -> String {
    for way in Way::ALL {
        for (_, dir, _) in cases_of(way, cases) {
            cases::create_files(&near.at(dir));
        }
    }
    for (_, dir, case) in cases_of(Way::Restore, cases) {
        case.make_in(&near.at(&dir));
        cases::make_old(&near.at(dir));
    }
    // This write comes last, because a change of times alone makes no commit that can be named.
    near.write("Restore/excess", cases::excess(QUOTA_ROOM));
    agree([near, far]);
    let past = near.cell().view.expect("a commit");
    fs::remove_file(near.at("Restore/excess")).unwrap();
    for (_, dir, case) in cases_of(Way::Restore, cases) {
        case.undo_in(&near.at(dir));
    }

    // The later version keeps the name, so the changed text becomes the conflict copy.
    far.cli(&["node", "pause"]);
    for (_, dir, case) in cases_of(Way::Resolve, cases) {
        case.make_in(&far.at(&dir));
        far.wait_committed();
        case.contradict_in(&near.at(dir));
    }
    near.wait_committed();
    far.cli(&["node", "resume"]);
    agree([near, far]);

    for way in Way::ALL {
        for (_, dir, case) in cases_of(way, cases) {
            if case.change == Change::Edit && way != Way::Resolve {
                case.contradict_in(&near.at(&dir));
            }
            cases::make_old(&near.at(dir));
        }
    }
    agree([near, far]);
    past
}

/// Turns the effects of the folder into those that the manual states for a way.
fn apply_stated_differences(way: Way, folder: &mut CaseEffects, found: &mut CaseEffects) {
    match way {
        // A restored file has its old time, and its directory's time stays.
        Way::Restore => {
            for time in folder.times.values_mut() {
                *time = TimeClass::Old;
            }
            found.merged_times.clone_from(&folder.merged_times);
        }
        // The conflict copy goes, with its bytes.
        Way::Resolve => {
            let events = found.events.len();
            found
                .events
                .retain(|path, change| !path.contains(".conflict-") || change != "deleted");
            assert_eq!(found.events.len(), events - 1);
            assert!(found.growth < folder.growth);
            found.growth = folder.growth;
        }
        _ => {}
    }
}

fn compare_ways(seed: u64) {
    let cases = cases::draw(&mut SeededRng::new(seed));
    println!("seed {seed}: {cases:?}");
    let lab = TestCluster::new();
    let ssh = SshClient::new(&lab, "client", "ed25519");
    let near = ssh.node(&lab, "near").start();
    let far = lab.node("far").join(&near.invite(1)).start();
    let nodes = [&near, &far];
    let past = prepare(nodes, &cases);
    near.cli(&["volume", "quota", "1G"]);
    let quota = (used_bytes(&near).unsigned_abs() + QUOTA_ROOM) / 1024;
    near.cli(&["volume", "quota", &format!("{quota}K")]);
    let watch = BackgroundProcess::watch(near.state(), &["--since=start"], lab.path("events"));

    far.cli(&["node", "pause"]);
    for way in Way::ALL {
        for (_, dir, case) in cases_of(way, &cases) {
            case.make_concurrent_change_in(&far.at(dir));
        }
    }
    far.wait_committed();

    let first_event = effects::await_events(&near, &watch, "begin").len();
    let mut clients = WayClients::new(&lab, &near, ssh, past);
    let mut all = BTreeMap::new();
    for way in Way::ALL {
        clients.connect(way);
        let mut used = used_bytes(&near);
        for (number, dir, case) in cases_of(way, &cases) {
            let began = SystemTime::now();
            for step in case.steps() {
                clients.make(way, &dir, step);
                // Each step of the folder gets a commit too, so that the events can be compared.
                near.wait_committed();
            }
            let used_before = std::mem::replace(&mut used, used_bytes(&near));
            let mut found = CaseEffects::read(&near.at(dir), began);
            found.growth = used - used_before;
            all.insert((way, number), found);
        }
        clients.exceed_quota(way, &cases::excess(QUOTA_ROOM));
    }
    let events = effects::await_events(&near, &watch, "end");

    far.cli(&["node", "resume"]);
    agree(nodes);
    for ((way, number), found) in &mut all {
        let dir = format!("{way:?}/{number}");
        found.read_events(&events[first_event..], &dir);
        found.read_merge(nodes.map(|node| node.at(&dir)));
    }
    let mut differences = Vec::new();
    for (&(way, number), found) in &all {
        let mut folder = all[&(Way::Folder, number)].clone();
        assert!(!folder.events.is_empty(), "{:?}", cases[number]);
        let mut found = found.clone();
        apply_stated_differences(way, &mut folder, &mut found);
        for difference in found.differences_from(&folder) {
            differences.push(format!("{way:?}, {:?}: {difference}", cases[number]));
        }
    }
    assert!(
        differences.is_empty(),
        "seed {seed}:\n{}",
        differences.join("\n")
    );
}

#[slow]
#[needs::fuse]
#[needs::programs("ssh")]
#[test]
fn every_way_in_has_the_effects_of_the_folder() {
    let first = testkit::read_seed(SEED_VARIABLE);
    for round in 0..testkit::sized("CELLFS_TEST_WAYS", 1, 3) {
        compare_ways(first.wrapping_add(round as u64));
    }
}

#[slow]
#[needs::fuse]
#[needs::programs("ssh")]
#[test]
fn every_way_keeps_a_write_that_misses_its_level_and_answers_as_stated() {
    let mut cases = cases::draw(&mut SeededRng::new(testkit::read_seed(SEED_VARIABLE)));
    cases.retain(|case| case.change == Change::Edit);
    cases.truncate(1);
    let lab = TestCluster::new();
    let ssh = SshClient::new(&lab, "client", "ed25519");
    let near = ssh.node(&lab, "near").start();
    let far = lab.node("far").join(&near.invite(1)).start();
    let past = prepare([&near, &far], &cases);
    // Two nodes cannot reach this level, so each wait ends as soon as both have answered.
    near.write(".gitattributes", "doc level=3\n");
    agree([&near, &far]);

    let mut clients = WayClients::new(&lab, &near, ssh, past);
    for way in Way::ALL {
        let stated = match way {
            Way::Folder | Way::Sftp => MissedLevel::FailsSync,
            Way::Http | Way::Page => MissedLevel::TimesOut,
            Way::Push => MissedLevel::Warns,
            _ => MissedLevel::GoesUnnoticed,
        };
        clients.connect(way);
        for (_, dir, case) in cases_of(way, &cases) {
            assert_eq!(clients.edit_durably(way, &dir, case), stated, "{way:?}");
            let (path, text) = case.written().unwrap();
            far.wait_for(&format!("{dir}/{path}"), &text);
        }
    }
}
