//! Reads through a node's gateway while the node joins.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use harness::whole_cell::cell::{Cell, HttpCall, eventually};
use harness::whole_cell::ledger::Node;
use harness::whole_cell::steps::{Interruption, Step, StepResult, violate};
use scheduler::Process;

use super::faults::take_text;
use super::http::{self, HttpAnswer};
use super::lab::{SimulatedCell, address_of};

const ASK_EVERY: Duration = Duration::from_millis(2);
/// Longer than a client waits for a volume.
const HOST_OUTAGE: Duration = Duration::from_secs(13);
/// Longer than every pause between two attempts.
const RECEIPT_TIME: Duration = Duration::from_secs(600);

/// Each request concerns the file of the cell's first commit, which no step changes.
const REQUESTS: [(&str, &str, &str); 4] = [
    ("GET", "/v1/files/cell/?keys-only", ""),
    ("GET", "/v1/files/cell/.cellfsignore", ""),
    (
        "PUT",
        "/v1/files/cell/.cellfsignore",
        "If-None-Match: *\r\n",
    ),
    ("GET", "/v1/files/cell/.cellfsignore?consistency=leader", ""),
];

/// Returns whether an answer is true of the cell, or no statement about it.
fn is_truthful(method: &str, answer: &HttpAnswer) -> bool {
    let text = String::from_utf8_lossy(&answer.body);
    match answer.status {
        200..300 => method == "GET" && (text.contains(".cellfsignore") || text.contains(".env")),
        404 => false,
        _ => true,
    }
}

/// Sends requests until `is_over`, and returns the first false answer. `hosts` stand still from a request on.
fn read_until(
    server: &str,
    is_over: &AtomicBool,
    hosts: &[Process],
    outage_at: usize,
) -> Option<String> {
    let mut answered = 0;
    for (method, route, headers) in REQUESTS.into_iter().cycle() {
        if is_over.load(Ordering::SeqCst) {
            break;
        }
        let call = HttpCall {
            method,
            route,
            body: b"",
        };
        if let Ok(answer) = http::send(server, call, headers) {
            if !is_truthful(method, &answer) {
                let text = String::from_utf8_lossy(&answer.body);
                return Some(format!("{method} {route}: {} {text}", answer.status));
            }
            if answered == outage_at {
                hosts.iter().for_each(|host| host.stall(HOST_OUTAGE));
            }
            answered += 1;
        }
        // A long join needs no more requests than a short one.
        std::thread::sleep(ASK_EVERY * u32::try_from(answered + 1).expect("few requests"));
    }
    None
}

/// Lets a node join while a client reads from it. The other nodes may stand still in the middle of the join.
pub(super) fn join_and_read(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let running = cell.running();
    let issuer = *running.first().ok_or(Interruption::Skipped)?;
    let name = format!("reader{}", cell.rng().u32(..));
    let words = ["token", "create", &name, "--rights", "write"];
    let token = cell.run(issuer, &words).accept()?;
    let server = format!("http://x:{token}@{}:3838", address_of(node));

    let mut hosts = Vec::new();
    if step.word(2) == "outage" {
        let process_of = |host: &Node| cell.simulation().node(*host).process;
        hosts.extend(running.iter().map(process_of));
    }
    let outage_at = cell.rng().usize(..4);
    let is_over = AtomicBool::new(false);
    let (joined, false_answer) = std::thread::scope(|scope| {
        let reader = scope.spawn(|| read_until(&server, &is_over, &hosts, outage_at));
        let joined = take_text(cell, &format!("join {} {}", step.word(0), step.word(1)));
        is_over.store(true, Ordering::SeqCst);
        (joined, reader.join().expect("the reader ends"))
    });
    match false_answer {
        Some(answer) => violate(
            "a joining node gives a false answer",
            format!("n{node}: {answer}"),
        ),
        None => joined,
    }
}

/// Checks that a node of a settled cell has received all its volumes.
pub(super) fn check_receipt(cell: &Cell, node: Node) -> StepResult {
    let mut volumes = String::new();
    let is_complete = eventually(RECEIPT_TIME, || {
        volumes = cell.status(node).0["volumes"].to_string();
        !volumes.contains("incomplete")
    });
    if is_complete {
        return Ok(());
    }
    violate("a volume stays incomplete", format!("n{node}: {volumes}"))
}
