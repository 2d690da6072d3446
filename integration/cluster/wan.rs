//! A poor WAN link: 300 ms round trip and 10 % frame loss.

use std::time::{Duration, Instant};

use harness::net::{TestNetwork, cell};
use harness::tree::same_soon;
use harness::{RunningNode, TestCluster, wait_converged};

use super::switch::{LinkQuality, TapSwitch};

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[needs::files("/dev/net/tun")]
#[test]
fn nodes_converge_over_slow_and_lossy_links() {
    let lab = TestCluster::new();
    let net = TestNetwork::bare(3, false);
    let link = LinkQuality {
        delay: Duration::from_millis(150),
        loss: 100,
    };
    let switch = TapSwitch::start(&net, 3, link);
    let nodes = cell(&net, &lab);
    let all: Vec<&RunningNode> = nodes.iter().collect();
    let timeout = Duration::from_secs(180);
    all[0].write("f", "start");
    let took = agree_files(&all, "f", "start", timeout);
    eprintln!("300 ms and 10 % loss: one file on three nodes after {took:.1?}");
    for i in 0..10 {
        let begin = Instant::now();
        let text = format!("edit {i}");
        all[i % 3].write("f", &text);
        agree_files(&all, "f", &text, timeout);
        eprintln!("edit {i}: {:.1?}", begin.elapsed());
    }
    for (n, node) in all.iter().enumerate() {
        for i in 0..50 {
            node.write(&format!("n{n}-{i}"), vec![b'x'; i * 100]);
        }
    }
    let took = wait_converged(&all, "cell", timeout);
    eprintln!("150 files written on three nodes at once: {took:.1?}");
    for n in &all[1..] {
        same_soon(all[0].dir(), n.dir());
    }
    drop(nodes);
    drop(switch);
}

fn agree_files(all: &[&RunningNode], path: &str, text: &str, within: Duration) -> Duration {
    harness::wait_until(
        within,
        || all.iter().all(|n| n.has(path, text)),
        || format!("{path} is not {text} everywhere"),
    )
}
