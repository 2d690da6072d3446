//! The goals of the protocol, measured by the simulator. All times are virtual.

use super::*;
use crate::eval::{EvalReport, EvalScenario};

/// Runs a variant of 64 nodes at a round trip of 100 ms, and checks that nothing went missing.
fn run(change: impl FnOnce(&mut EvalScenario)) -> EvalReport {
    let mut scenario = EvalScenario {
        latency: SECOND / 10,
        duration: 20 * SECOND,
        ..EvalScenario::default()
    };
    change(&mut scenario);
    let report = scenario.run(drop).unwrap();
    let faults = [
        report.missed_deliveries,
        report.repeated_deliveries,
        report.missed_changes,
    ];
    assert_eq!(
        (faults, report.false_failures, report.converged),
        ([0; 3], 0, true),
        "{report}"
    );
    report
}

#[test]
fn updates_reach_all_in_a_few_hops_even_with_loss() {
    for loss in [0.0, 0.05] {
        let report = run(|scenario| scenario.loss = loss);
        assert_eq!(report.deliveries, 40 * 63);
        assert!((100..=200).contains(&report.update_ms.p50), "{report}");
        assert!(report.update_ms.p99 <= 300, "{report}");
    }
}

#[test]
fn the_survivors_notice_a_mass_failure_within_ten_seconds() {
    let report = run(|scenario| {
        scenario.kill = 0.3;
        scenario.partition = SECOND;
    });
    assert_eq!(report.failure_ms.count, 19);
    assert!(report.failure_ms.max < 10_000, "{report}");
}

fn check_tree_after_mass_failure(nodes: usize) {
    let report = run(|scenario| {
        scenario.nodes = nodes;
        scenario.kill = 0.3;
        scenario.duration = 9 * SECOND;
        scenario.config.flood_members_max = 16;
    });
    assert!(report.message_ms.max < 2_000, "{report}");
    assert!(report.failure_ms.max < 8_500, "{report}");
    assert!(report.redundancy < 0.2, "{report}");
}

#[test]
fn a_broadcast_crosses_a_broken_tree_within_two_seconds() {
    check_tree_after_mass_failure(80);
}

#[test]
#[ignore = "slow; packaging/test.sh --full runs it"]
fn a_broadcast_crosses_a_broken_tree_of_three_hundred_nodes_within_two_seconds() {
    check_tree_after_mass_failure(300);
}

/// With a heartbeat on every link, a node would send 225 bytes, and 300 in a tree.
#[test]
fn an_idle_node_sends_little_more_than_two_heartbeats_a_second() {
    for (flood_members_max, bytes_max) in [(200, 90.0), (0, 125.0)] {
        let report = run(|scenario| {
            scenario.rate = 0.0;
            scenario.duration = 60 * SECOND;
            scenario.config.flood_members_max = flood_members_max;
        });
        assert!(report.bytes_per_second < bytes_max, "{report}");
    }
}

#[test]
fn an_update_after_a_quiet_time_is_as_fast_as_any() {
    for (flood_members_max, ms_max) in [(200, 250), (0, 500)] {
        let report = run(|scenario| {
            scenario.rate = 0.025;
            scenario.duration = 90 * SECOND;
            scenario.config.flood_members_max = flood_members_max;
        });
        assert_eq!(report.update_ms.count, 2);
        assert!(report.update_ms.max <= ms_max, "{report}");
    }
}

#[test]
fn a_tree_sends_few_surplus_payloads_under_churn() {
    let report = run(|scenario| {
        scenario.churn = 0.2;
        scenario.config.flood_members_max = 16;
    });
    assert!(report.redundancy < 0.2, "{report}");
}

#[test]
fn the_seed_decides_the_trace() {
    let trace = |seed| {
        let report = run(|s| {
            s.nodes = 12;
            s.loss = 0.05;
            s.churn = 0.5;
            s.seed = seed;
        });
        report.trace
    };
    assert_eq!(trace(1), trace(1));
    assert_ne!(trace(1), trace(2));
}

#[test]
fn the_report_shows_what_a_hopeless_network_loses() {
    let scenario = EvalScenario {
        nodes: 8,
        loss: 0.9,
        ..EvalScenario::default()
    };
    let report = scenario.run(drop).unwrap();
    assert!(
        report.reliability < 0.99 && report.false_failures > 0 && !report.converged,
        "{report}"
    );
}
