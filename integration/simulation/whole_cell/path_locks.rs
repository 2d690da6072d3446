//! Clients of git-lfs that lock paths of an ordered directory, and look for the locks that were confirmed.
//!
//! A list of locks comes straight from the leading voter, so it shows every answer from an older state.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use cellfs_base::sync::lock;
use fastrand::Rng;
use harness::whole_cell::cell::{Cell, HttpCall, items};
use harness::whole_cell::checks::settle;
use harness::whole_cell::steps::{Step, StepResult, violate};
use serde_json::{Value, json};

use super::http;
use super::lab::SimulatedCell;
use super::ordered::{DIRECTORY, prepare, suffer};

const ROUTE: &str = "/cell.git/info/lfs/locks";
const HEADERS: &str =
    "Accept: application/vnd.git-lfs+json\r\nContent-Type: application/vnd.git-lfs+json\r\n";
const FAULT_TIME: Duration = Duration::from_secs(2);
/// How long the clients work before the fault, and after it.
const CALM_TIME: Duration = Duration::from_millis(700);

/// A client of one node.
struct LockClient<'a> {
    server: String,
    /// The paths that any client has locked.
    confirmed: &'a Mutex<Vec<String>>,
    rng: Rng,
}

impl LockClient<'_> {
    fn lock_new_path(&mut self) {
        let path = format!("{DIRECTORY}/locked{:x}", self.rng.u64(..));
        let body = json!({ "path": path }).to_string();
        let request = HttpCall {
            method: "POST",
            route: ROUTE,
            body: body.as_bytes(),
        };
        if http::send(&self.server, request, HEADERS).is_ok_and(|answer| answer.status == 201) {
            lock(self.confirmed).push(path);
        }
    }

    /// Asks for the latest confirmed lock. Fails with its path if the answer lacks the lock.
    fn look_for_latest(&self) -> Result<(), String> {
        let Some(path) = lock(self.confirmed).last().cloned() else {
            return Ok(());
        };
        let request = HttpCall {
            method: "GET",
            route: &format!("{ROUTE}?path={path}"),
            body: b"",
        };
        let answer = http::send(&self.server, request, HEADERS).ok();
        let Some(answer) = answer.filter(|answer| answer.status == 200) else {
            return Ok(());
        };
        let list: Value = serde_json::from_slice(&answer.body).expect("JSON");
        if items(&list["locks"]).is_empty() {
            return Err(path);
        }
        Ok(())
    }

    fn run_until(mut self, deadline: &Mutex<Option<Instant>>) -> Result<(), String> {
        while lock(deadline).is_none_or(|deadline| Instant::now() < deadline) {
            if self.rng.u8(..4) == 0 {
                self.lock_new_path();
            }
            self.look_for_latest()?;
            std::thread::sleep(Duration::from_millis(self.rng.u64(..200)));
        }
        Ok(())
    }
}

/// Lets clients of all nodes lock paths and list locks while one node has a fault.
pub(super) fn lock_paths(cell: &mut Cell, step: &Step) -> StepResult {
    let victim = step.node(0);
    prepare(cell, victim)?;
    settle(cell)?;
    let nodes = cell.running().into_iter();
    let servers: StepResult<Vec<_>> = nodes.map(|node| cell.find_server(node)).collect();
    let servers = servers?;
    let confirmed = Mutex::default();
    let deadline = Mutex::default();

    let (suffered, listed) = std::thread::scope(|scope| {
        let mut clients = Vec::new();
        for server in servers {
            let client = LockClient {
                server,
                confirmed: &confirmed,
                rng: cell.rng().fork(),
            };
            clients.push(scope.spawn(|| client.run_until(&deadline)));
        }
        std::thread::sleep(CALM_TIME);
        let suffered = suffer(cell, victim, step.word(1), FAULT_TIME);
        *lock(&deadline) = Some(Instant::now() + CALM_TIME);
        let mut ends = clients.into_iter();
        let listed = ends.try_for_each(|client| client.join().expect("no panic"));
        (suffered, listed)
    });

    match listed {
        Ok(()) => suffered,
        Err(path) => violate("a list lacks a confirmed lock", path),
    }
}
