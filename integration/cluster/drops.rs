//! Two nodes concurrently drop the only two copies of a file during a network partition.

use std::time::Duration;

use harness::copies::{
    keepers, run_pin_command, wait_for_copy, wait_for_file, wait_for_same, where_file,
};
use harness::net::{TestNetwork, cell};
use harness::{TestCluster, rounds};
use testkit::{SeededRng, fresh_noise, read_seed};

#[needs::fuse]
#[needs::namespaces]
#[test]
fn concurrent_drops_during_a_partition_leave_one_copy() {
    let rounds = rounds("CELLFS_TEST_DROPS", 3);
    let net = TestNetwork::bridge(2);
    let lab = TestCluster::with_timeout(Duration::from_secs(300 + 120 * rounds as u64));
    let nodes: [_; 2] = cell(&net, &lab).try_into().expect("two");
    let mut rng = SeededRng::new(read_seed("CELLFS_TEST_SEED"));
    let mut outcomes = [0; 2];
    for round in 0..rounds {
        let name = format!("f{round}");
        let bytes = fresh_noise(5 << 20);
        nodes[round % 2].write(&name, &bytes);
        for n in &nodes {
            wait_for_file(n, &name, bytes.len());
        }
        for n in [0, 1] {
            wait_for_copy(&nodes[1 - n], &name, &nodes[n], true);
        }
        let pauses = [0, 1, 2, 3].map(|_| Duration::from_millis(rng.below(400)));
        let how = (round + 1) % 4;
        let dropped: Vec<bool> = std::thread::scope(|s| {
            let drops = [0, 1].map(|n| {
                let node = &nodes[n];
                let name = name.as_str();
                let pause = pauses[n];
                s.spawn(move || {
                    std::thread::sleep(pause);
                    run_pin_command(node, "drop", name).is_ok()
                })
            });
            std::thread::sleep(pauses[2]);
            match how {
                0 => {}
                1 => net.allow_only(|_, _| false),
                deaf => net.allow_only(|me, _| me + 1 != deaf),
            }
            std::thread::sleep(pauses[3] * 4);
            net.heal();
            drops.map(|d| d.join().expect("no panic")).to_vec()
        });
        let dropped = dropped.iter().filter(|w| **w).count();
        assert!(dropped < 2, "both went in round {round}");
        outcomes[dropped] += 1;
        let keepers = || keepers(&nodes, &name, bytes.len());
        assert!(keepers() >= 1, "{:?}", where_file(&nodes[0], &name));
        wait_for_same(&nodes, &name, &bytes);
        assert!(keepers() >= 1, "later");
    }
    eprintln!(
        "{rounds} rounds: none went {}, one {}",
        outcomes[0], outcomes[1]
    );
}
