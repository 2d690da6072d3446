//! Compare-and-swap at `leader` while nodes restart in order and another one joins.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Instant;

use harness::{SOON, TestCluster, rounds, wait_until};

use harness::curl::CurlClient;

const TARGET: &str = "counter?consistency=leader&timeout=20s";

#[derive(Default)]
struct CounterLedger {
    acknowledged: AtomicU64,
    /// Writes whose answer was lost, and which may have been applied.
    unknown: AtomicU64,
    is_over: AtomicBool,
}

/// Ends the clients also when the test panics.
struct EndOfRun<'a>(&'a CounterLedger);

impl Drop for EndOfRun<'_> {
    fn drop(&mut self) {
        self.0.is_over.store(true, SeqCst);
    }
}

fn increment_until_over(client: &CurlClient, ledger: &CounterLedger) {
    while !ledger.is_over.load(SeqCst) {
        let least = ledger.acknowledged.load(SeqCst);
        let Some(seen) = client.try_send(&format!("GET {TARGET}"), &[], None) else {
            continue;
        };
        if seen.status >= 500 {
            continue;
        }
        let seen = seen.expect(200);
        let value: u64 = seen.text().parse().expect("a number");
        assert!(value >= least, "read {value} after {least} increments");
        let condition = format!("If-Match: {}", seen.header("etag"));
        let next = (value + 1).to_string();
        let reply = client.try_send(
            &format!("PUT {TARGET}"),
            &[&condition],
            Some(next.as_bytes()),
        );
        match reply.map(|reply| reply.status) {
            Some(200) => ledger.acknowledged.fetch_add(1, SeqCst),
            Some(412) => 0,
            _ => ledger.unknown.fetch_add(1, SeqCst),
        };
    }
}

#[slow]
#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn no_increment_is_lost_while_nodes_restart_and_join() {
    let lab = TestCluster::new();
    let ledger = &CounterLedger::default();
    let mut nodes = lab.cell(3);
    let clients: Vec<_> = nodes.iter().map(CurlClient::writer).collect();
    clients[0]
        .put("counter?consistency=all&timeout=60s", "0")
        .expect(201);
    let await_progress = || {
        let goal = ledger.acknowledged.load(SeqCst) + 5;
        let has_advanced = || ledger.acknowledged.load(SeqCst) >= goal;
        wait_until(SOON, has_advanced, || "the counter stands".to_owned());
    };
    let began = Instant::now();
    let seconds = rounds("CELLFS_TEST_LEADER_S", 0) as u64;
    std::thread::scope(|scope| {
        let _end = EndOfRun(ledger);
        for client in clients.iter().chain(&clients) {
            scope.spawn(|| increment_until_over(client, ledger));
        }
        for round in (0..).take_while(|round| *round < 6 || began.elapsed().as_secs() < seconds) {
            await_progress();
            if round == 3 {
                nodes.push(lab.node("n4").join(&nodes[0].invite(1)).start());
            }
            if round / 3 % 2 == 1 {
                nodes[round % 3].cli(&["node", "restart"]);
            } else {
                let stopped = nodes.remove(round % 3).stop();
                await_progress();
                nodes.insert(round % 3, stopped.start());
            }
        }
        await_progress();
    });
    let last = clients[0]
        .get("counter?consistency=all&timeout=60s")
        .expect(200);
    let value: u64 = last.text().parse().expect("a number");
    let [least, unknown] =
        [&ledger.acknowledged, &ledger.unknown].map(|counter| counter.load(SeqCst));
    eprintln!("{least} acknowledged, {unknown} without an answer, the counter is at {value}");
    assert!((least..=least + unknown).contains(&value));
    let names = std::fs::read_dir(nodes[0].dir()).expect("listed").count();
    assert_eq!(names, 1, "two nodes have judged one version");
}
