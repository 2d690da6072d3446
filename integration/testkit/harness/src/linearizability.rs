//! Histories of requests to registers, and their check by an independent checker of linearizability.

use std::collections::{BTreeMap, BTreeSet};

use porcupine_rs::{Model, Operation};
use serde::Deserialize;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RequestKind {
    Read,
    Write,
    Swap,
}

/// One request and its answer.
#[derive(Clone, Debug, Deserialize)]
pub struct RegisterRequest {
    pub kind: RequestKind,
    /// The register.
    pub key: u64,
    /// The value that was sent or read.
    pub value: String,
    /// The value that a swap requires. `None` requires a missing register.
    pub expected: Option<String>,
    /// The HTTP status, or 0 without an answer.
    pub status: u16,
    pub call: i64,
    pub end: i64,
}

impl RegisterRequest {
    pub fn has_succeeded(&self) -> bool {
        (200..300).contains(&self.status)
    }

    fn has_outcome(&self) -> bool {
        self.has_succeeded() || [404, 412].contains(&self.status)
    }

    /// A failed read tells nothing. 503 promises that nothing has changed, so a read of its value is illegal.
    fn is_void(&self) -> bool {
        !self.has_outcome() && (self.kind == RequestKind::Read || self.status == 503)
    }
}

#[derive(Clone, Debug)]
struct RegisterModel;

impl Model for RegisterModel {
    type State = Option<String>;
    type Op = RegisterRequest;
    type Metadata = ();

    fn init() -> Self::State {
        None
    }

    fn step(state: &Self::State, request: &RegisterRequest) -> (bool, Self::State) {
        let value = Some(request.value.clone());
        let succeeded = request.has_succeeded();
        match request.kind {
            RequestKind::Read => (*state == value.filter(|_| succeeded), state.clone()),
            RequestKind::Swap if *state != request.expected => (!succeeded, state.clone()),
            RequestKind::Write | RequestKind::Swap => (succeeded || !request.has_outcome(), value),
        }
    }
}

/// Returns the requests to the first register whose history is not linearizable.
pub fn find_violation(history: &[RegisterRequest]) -> Option<Vec<RegisterRequest>> {
    let mut registers = BTreeMap::<u64, Vec<RegisterRequest>>::new();
    for request in history.iter().filter(|request| !request.is_void()) {
        registers
            .entry(request.key)
            .or_default()
            .push(request.clone());
    }
    let operation = |request: &RegisterRequest| Operation::<RegisterModel> {
        client_id: None,
        call_time: request.call,
        // A request without an outcome may take effect at any later time.
        return_time: if request.has_outcome() {
            request.end
        } else {
            i64::MAX
        },
        op: request.clone(),
        metadata: None,
    };
    let is_linearizable = |requests: &mut dyn Iterator<Item = &RegisterRequest>| {
        porcupine_rs::check_operations(&Vec::from_iter(requests.map(operation)))
    };
    registers.into_values().find(|all| {
        // Each request without an outcome doubles the search. Those whose value nobody has read can come last.
        let is_read = |value: &String| {
            all.iter()
                .any(|request| request.kind == RequestKind::Read && request.value == *value)
        };
        let mut likely = all
            .iter()
            .filter(|request| request.has_outcome() || is_read(&request.value));
        !is_linearizable(&mut likely) && !is_linearizable(&mut all.iter())
    })
}

/// Returns a value that was acknowledged twice. For a counter, that is a lost update.
pub fn find_repeated(acknowledged: &[String]) -> Option<&str> {
    let mut seen = BTreeSet::new();
    acknowledged
        .iter()
        .map(String::as_str)
        .find(|value| !seen.insert(*value))
}
