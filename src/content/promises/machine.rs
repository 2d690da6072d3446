//! Decides when a node may drop its copy of a large file. A deterministic state machine without
//! I/O: `handle(input, now) -> outputs`.
//!
//! A node drops a copy once the required number of peers have verified their copies and durably
//! promised to retain the file. A promise belongs to a single attempt of a single node. The promise
//! ends when the node reports the attempt as over, or stops being a member. A promise never times
//! out, because a silent node may act on the promise arbitrarily late.
//!
//! Invariant: from [`CopyOutput::Proceed`] until [`CopyInput::Done`], the required number of peers
//! hold the file and cannot drop the file. Dropping therefore never reduces the copies below the
//! requirement, despite crashes and lost, late, duplicated or reordered messages.
//!
//! The invariant follows from four rules:
//! - A node with an active attempt makes no promise for the file, and a node with a promise starts
//!   no attempt.
//! - Starting an attempt invalidates the file's running checks.
//! - A promise is durable before being sent.
//! - An ended attempt never resumes, even after a crash, so a late "not active" reply is still
//!   true.
//!
//! If the holders of the last two copies try to drop simultaneously, neither gets a promise, and
//! the nodes retry after random delays.
//!
//! A promise replaces a promise to the same node only after the node has reported the old attempt
//! as over. Requests can be reordered, so a stale request could otherwise displace the promise for
//! the active attempt.
//!
//! The caller must:
//! - Never reuse an attempt number, even across restarts.
//! - Answer every [`CopyOutput::Check`] with exactly one [`CopyInput::Checked`], and every
//!   [`CopyOutput::Proceed`] with exactly one [`CopyInput::Done`]. A `Proceed` expires at a
//!   restart.
//! - Send [`CopyInput::AttemptStatus`] only for an actual reply from the peer.
//! - Pass no input from non-members, and after a start send [`CopyInput::Gone`] for every former
//!   member holding a promise.
//! - Execute outputs in order, finishing [`CopyOutput::Persist`] before the following outputs.
//!
//! An attempt's peers may include the local node, which refuses because of the active attempt. A
//! single task owns the state machine, supplies monotonic time in milliseconds, and sends
//! [`CopyInput::Tick`] about every second. `wire` defines the messages.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use cellfs_base::id::NodeId;

/// The local node's promises, as file to peer to attempt number. Persisted by the caller.
pub type PromiseTable<F> = BTreeMap<F, BTreeMap<NodeId, u64>>;

/// Maximum number of active local attempts. An attempt contacts every peer and blocks the peers
/// from dropping the file.
pub const ATTEMPTS_MAX: usize = 256;
/// Maximum number of running checks, including invalidated checks. A check reads from disk.
pub const CHECKS_MAX: usize = 64;
/// Maximum number of promises. Every [`CopyOutput::Persist`] writes the whole table, up to a few
/// MiB.
pub const PROMISES_MAX: usize = 65_536;
/// Maximum number of inquiries per tick. Covers every promise within [`INQUIRE_MS`] and avoids a
/// burst after a start.
pub const INQUIRIES_MAX: usize = 4096;
/// Age of a promise at the first inquiry, and the interval between inquiries. Longer than almost
/// any attempt.
pub const INQUIRE_MS: u64 = 30_000;
/// The shorter inquiry interval used when an old promise blocks the peer's new request.
const INQUIRE_SOON_MS: u64 = 1000;

/// One drop attempt, as it concerns this node and one peer.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerAttempt<F> {
    /// The sender of an input, or the recipient of an output.
    pub peer: NodeId,
    /// The file.
    pub file: F,
    /// The number that the dropping node has given the attempt.
    pub attempt: u64,
}

impl<F: Clone> PeerAttempt<F> {
    fn new(peer: NodeId, file: &F, attempt: u64) -> Self {
        Self {
            peer,
            file: file.clone(),
            attempt,
        }
    }
}

/// An event for the state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CopyInput<F> {
    /// Starts an attempt to drop the local copy of a file.
    StartDrop {
        /// The file.
        file: F,
        /// A number never used before by the node, even before a restart.
        attempt: u64,
        /// The required number of promises. Zero is treated as 1.
        wanted: u32,
        /// The peers to ask.
        peers: Vec<NodeId>,
        /// The deadline for promises. Afterwards the attempt fails.
        until: u64,
    },
    /// A peer requests a promise.
    Asked(PeerAttempt<F>),
    /// The result of [`CopyOutput::Check`]: whether the local copy has passed.
    Checked(PeerAttempt<F>, bool),
    /// The answer to [`CopyOutput::Ask`]: whether the peer promised. False if it was unreachable.
    Answered(PeerAttempt<F>, bool),
    /// The drop allowed by [`CopyOutput::Proceed`] is durable, or was abandoned for good.
    Done {
        /// The file.
        file: F,
        /// The local attempt number.
        attempt: u64,
    },
    /// A peer has ended its attempt.
    Released(PeerAttempt<F>),
    /// A peer asks whether a local attempt is active.
    Inquired(PeerAttempt<F>),
    /// The answer to [`CopyOutput::Inquire`]: whether the peer's attempt is active.
    AttemptStatus(PeerAttempt<F>, bool),
    /// A node is no longer a member. Promises to and from the node are void.
    Gone(NodeId),
    /// Time passed.
    Tick,
}

/// An action for the caller to execute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CopyOutput<F> {
    /// Ask a peer for a promise.
    Ask(PeerAttempt<F>),
    /// Check for a peer whether the local copy is complete, intact, durable and retained.
    Check(PeerAttempt<F>),
    /// Make the promises durable before executing the following outputs. No output depends on a
    /// removal: an inquiry clears a promise resurrected by a crash.
    Persist,
    /// Tell a peer whether the promise is made. Also answers duplicates received during the check.
    Answer(PeerAttempt<F>, bool),
    /// Enough peers have promised, so the copy may be dropped.
    Proceed {
        /// The file.
        file: F,
        /// The local attempt number.
        attempt: u64,
    },
    /// Tell a peer that a local attempt is over.
    Release(PeerAttempt<F>),
    /// Ask a peer whether its attempt is active.
    Inquire(PeerAttempt<F>),
    /// Tell a peer whether a local attempt is active.
    ReportAttempt(PeerAttempt<F>, bool),
    /// The attempt failed, and the copy stays.
    Kept {
        /// The file.
        file: F,
        /// The local attempt number.
        attempt: u64,
        /// The reason.
        why: DropRefusal,
    },
}

/// Why a copy cannot be dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DropRefusal {
    /// The copy is promised to a peer.
    Promised(NodeId),
    /// The number of promises received, and the number required.
    TooFewPromises(u32, u32),
    /// The file already has an active attempt.
    Busy,
    /// Too many attempts are active.
    TooMany,
}

/// A peer's reply to an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PromiseReply {
    Pending,
    Yes,
    /// A refusal is final for the attempt.
    No,
}

/// A local attempt to drop a copy.
#[derive(Debug)]
struct DropAttempt {
    number: u64,
    wanted: u32,
    until: u64,
    replies: BTreeMap<NodeId, PromiseReply>,
    /// `Proceed` was emitted.
    is_approved: bool,
}

impl DropAttempt {
    fn count(&self, reply: PromiseReply) -> u32 {
        let count = self.replies.values().filter(|s| **s == reply).count();
        u32::try_from(count).unwrap_or(u32::MAX)
    }
}

/// The state machine for promises and drop attempts.
#[derive(Debug)]
pub struct PromiseMachine<F> {
    promises: PromiseTable<F>,
    promises_len: usize,
    /// The time of a promise's creation or last inquiry. Promises loaded at startup have no entry.
    since: PromiseTable<F>,
    attempts: BTreeMap<F, DropAttempt>,
    /// Running checks, and whether the result is still valid. An invalidated check stays until
    /// answered, so the result cannot be mistaken for a later check's result.
    checks: BTreeMap<PeerAttempt<F>, bool>,
    start: Option<u64>,
}

impl<F: Ord + Clone> PromiseMachine<F> {
    /// Creates the state machine from the persisted promises.
    #[must_use]
    pub fn new(mut promises: PromiseTable<F>) -> Self {
        promises.retain(|_, to| !to.is_empty());
        Self {
            promises_len: promises.values().map(BTreeMap::len).sum(),
            promises,
            since: BTreeMap::new(),
            attempts: BTreeMap::new(),
            checks: BTreeMap::new(),
            start: None,
        }
    }

    /// Returns the local node's promises.
    #[must_use]
    pub fn promises(&self) -> &PromiseTable<F> {
        &self.promises
    }

    /// Returns whether the file has an active local attempt.
    #[must_use]
    pub fn has_attempt(&self, file: &F) -> bool {
        self.attempts.contains_key(file)
    }

    /// Returns the peers relying on the local copy.
    #[must_use]
    pub fn promised_to(&self, file: &F) -> Vec<NodeId> {
        let to = self.promises.get(file);
        to.into_iter().flat_map(BTreeMap::keys).copied().collect()
    }

    /// Handles an input at time `now`, in milliseconds, and returns the actions to execute.
    pub fn handle(&mut self, input: CopyInput<F>, now: u64) -> Vec<CopyOutput<F>> {
        self.start.get_or_insert(now);
        let mut out = Vec::new();
        match input {
            CopyInput::StartDrop {
                file,
                attempt,
                wanted,
                peers,
                until,
            } => {
                let replies = peers.into_iter().map(|peer| (peer, PromiseReply::Pending));
                let new_attempt = DropAttempt {
                    number: attempt,
                    wanted: wanted.max(1),
                    until,
                    replies: replies.collect(),
                    is_approved: false,
                };
                self.start_attempt(file, new_attempt, now, &mut out);
            }
            CopyInput::Asked(of) => self.on_request(of, now, &mut out),
            CopyInput::Checked(of, is_sound) => self.on_checked(of, is_sound, now, &mut out),
            CopyInput::Answered(of, promised) => self.on_answer(of, promised, now, &mut out),
            CopyInput::Done { file, attempt } => self.on_done(&file, attempt, &mut out),
            CopyInput::Released(of) | CopyInput::AttemptStatus(of, false) => {
                self.on_released(&of, &mut out);
            }
            CopyInput::AttemptStatus(_, true) => {}
            CopyInput::Inquired(of) => {
                let active = self.attempts.get(&of.file);
                let is_active = active.is_some_and(|attempt| attempt.number == of.attempt);
                out.push(CopyOutput::ReportAttempt(of, is_active));
            }
            CopyInput::Gone(peer) => self.on_member_removed(peer, now, &mut out),
            CopyInput::Tick => self.tick(now, &mut out),
        }
        out
    }

    /// Whether [`CopyInput::Tick`] would do nothing.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.attempts.is_empty() && self.promises.is_empty()
    }

    fn start_attempt(
        &mut self,
        file: F,
        new_attempt: DropAttempt,
        now: u64,
        out: &mut Vec<CopyOutput<F>>,
    ) {
        let attempt = new_attempt.number;
        let promised = self.promises.get(&file).and_then(|to| to.keys().next());
        let why = if self.has_attempt(&file) {
            Some(DropRefusal::Busy)
        } else if let Some(peer) = promised {
            Some(DropRefusal::Promised(*peer))
        } else if self.attempts.len() >= ATTEMPTS_MAX {
            Some(DropRefusal::TooMany)
        } else if now > new_attempt.until
            || new_attempt.count(PromiseReply::Pending) < new_attempt.wanted
        {
            Some(DropRefusal::TooFewPromises(0, new_attempt.wanted))
        } else {
            None
        };
        if let Some(why) = why {
            out.push(CopyOutput::Kept { file, attempt, why });
            return;
        }

        // Invalidate running checks: the copy may be gone before a check completes.
        for (of, is_valid) in &mut self.checks {
            *is_valid &= of.file != file;
        }
        let ask = |peer: &NodeId| CopyOutput::Ask(PeerAttempt::new(*peer, &file, attempt));
        out.extend(new_attempt.replies.keys().map(ask));
        self.attempts.insert(file, new_attempt);
    }

    fn on_request(&mut self, of: PeerAttempt<F>, now: u64, out: &mut Vec<CopyOutput<F>>) {
        let running_check = self.checks.get(&of);
        // The answer to the running check also answers this duplicate.
        if running_check == Some(&true) {
            return;
        }

        let existing = self.promised_attempt(&of);
        let has_capacity = self.checks.len() < CHECKS_MAX
            && (self.promises_len < PROMISES_MAX || existing.is_some());
        if self.has_attempt(&of.file) || running_check.is_some() || !has_capacity {
            let promised = false;
            out.push(CopyOutput::Answer(of, promised));
            return;
        }

        // The old attempt has probably ended, and the release was lost.
        if let Some(old) = existing.filter(|old| *old != of.attempt)
            && self.is_inquiry_due(&of.file, of.peer, INQUIRE_SOON_MS, now)
        {
            self.inquire(PeerAttempt::new(of.peer, &of.file, old), now, out);
        }
        self.checks.insert(of.clone(), true);
        out.push(CopyOutput::Check(of));
    }

    fn on_checked(
        &mut self,
        of: PeerAttempt<F>,
        is_sound: bool,
        now: u64,
        out: &mut Vec<CopyOutput<F>>,
    ) {
        let is_valid = self.checks.remove(&of) == Some(true);
        let is_free = match self.promised_attempt(&of) {
            // Only the peer can declare the earlier attempt over.
            Some(existing) => existing == of.attempt,
            None => self.promises_len < PROMISES_MAX,
        };
        let promised = is_valid && is_sound && is_free;
        if promised {
            debug_assert!(!self.has_attempt(&of.file), "an attempt voids its checks");
            let to = self.promises.entry(of.file.clone()).or_default();
            self.promises_len += usize::from(to.insert(of.peer, of.attempt).is_none());
            let since = self.since.entry(of.file.clone()).or_default();
            since.insert(of.peer, now);
            out.push(CopyOutput::Persist);
        }
        out.push(CopyOutput::Answer(of, promised));
    }

    fn on_answer(
        &mut self,
        of: PeerAttempt<F>,
        promised: bool,
        now: u64,
        out: &mut Vec<CopyOutput<F>>,
    ) {
        let active = self.attempts.get_mut(&of.file);
        let active = active.filter(|a| a.number == of.attempt);
        if let Some(reply) = active.and_then(|a| a.replies.get_mut(&of.peer)) {
            *reply = match reply {
                PromiseReply::Pending | PromiseReply::Yes if promised => PromiseReply::Yes,
                _ => PromiseReply::No,
            };
            self.decide(&of.file, now, out);
        } else if promised {
            // The attempt is over, and its release may have overtaken the request.
            out.push(CopyOutput::Release(of));
        }
    }

    /// Approves or fails an attempt once the outcome is certain.
    fn decide(&mut self, file: &F, now: u64, out: &mut Vec<CopyOutput<F>>) {
        let Some(a) = self.attempts.get_mut(file).filter(|a| !a.is_approved) else {
            return;
        };
        let attempt = a.number;
        let promised = a.count(PromiseReply::Yes);
        if now > a.until || promised.saturating_add(a.count(PromiseReply::Pending)) < a.wanted {
            out.push(CopyOutput::Kept {
                file: file.clone(),
                attempt,
                why: DropRefusal::TooFewPromises(promised, a.wanted),
            });
            self.end_attempt(file, out);
        } else if promised >= a.wanted {
            a.is_approved = true;
            out.push(CopyOutput::Proceed {
                file: file.clone(),
                attempt,
            });
        }
    }

    fn on_done(&mut self, file: &F, attempt: u64, out: &mut Vec<CopyOutput<F>>) {
        let on = self.attempts.get(file);
        if on.is_some_and(|a| a.number == attempt && a.is_approved) {
            self.end_attempt(file, out);
        }
    }

    /// Ends an attempt and releases every peer, since a silent peer may also have promised.
    fn end_attempt(&mut self, file: &F, out: &mut Vec<CopyOutput<F>>) {
        if let Some(a) = self.attempts.remove(file) {
            let release = |peer| CopyOutput::Release(PeerAttempt::new(peer, file, a.number));
            out.extend(a.replies.keys().copied().map(release));
        }
    }

    /// Handles the end of a peer's attempt.
    fn on_released(&mut self, of: &PeerAttempt<F>, out: &mut Vec<CopyOutput<F>>) {
        if let Some(is_valid) = self.checks.get_mut(of) {
            *is_valid = false;
        }
        if self.promised_attempt(of) == Some(of.attempt) {
            self.remove_promise(of.peer, &of.file);
            out.push(CopyOutput::Persist);
        }
    }

    fn on_member_removed(&mut self, peer: NodeId, now: u64, out: &mut Vec<CopyOutput<F>>) {
        for (of, is_valid) in &mut self.checks {
            *is_valid &= of.peer != peer;
        }
        let mut asked = Vec::new();
        for (file, a) in &mut self.attempts {
            if a.replies.remove(&peer).is_some() {
                asked.push(file.clone());
            }
        }
        for file in asked {
            self.decide(&file, now, out);
        }

        let promised = self
            .promises
            .iter()
            .filter(|(_, to)| to.contains_key(&peer));
        let promised: Vec<F> = promised.map(|(file, _)| file.clone()).collect();
        for file in &promised {
            self.remove_promise(peer, file);
        }
        if !promised.is_empty() {
            out.push(CopyOutput::Persist);
        }
    }

    fn tick(&mut self, now: u64, out: &mut Vec<CopyOutput<F>>) {
        let on: Vec<F> = self.attempts.keys().cloned().collect();
        for file in on {
            self.decide(&file, now, out);
        }
        let all = self.promises.iter();
        let all = all.flat_map(|(file, to)| to.iter().map(move |(peer, n)| (file, *peer, *n)));
        let due = all.filter(|(file, peer, _)| self.is_inquiry_due(file, *peer, INQUIRE_MS, now));
        let due = due.map(|(file, peer, attempt)| PeerAttempt::new(peer, file, attempt));
        for of in due.take(INQUIRIES_MAX).collect::<Vec<_>>() {
            self.inquire(of, now, out);
        }
    }

    fn inquire(&mut self, of: PeerAttempt<F>, now: u64, out: &mut Vec<CopyOutput<F>>) {
        let since = self.since.entry(of.file.clone()).or_default();
        since.insert(of.peer, now);
        out.push(CopyOutput::Inquire(of));
    }

    /// Returns the attempt for which the peer has a promise of the file, which may be an earlier one.
    fn promised_attempt(&self, of: &PeerAttempt<F>) -> Option<u64> {
        self.promises.get(&of.file)?.get(&of.peer).copied()
    }

    /// Returns whether `interval` has passed since a promise's creation or last inquiry.
    fn is_inquiry_due(&self, file: &F, peer: NodeId, interval: u64, now: u64) -> bool {
        let since = self.since.get(file).and_then(|s| s.get(&peer));
        let since = since.copied().or(self.start).unwrap_or(0);
        since.saturating_add(interval) <= now
    }

    fn remove_promise(&mut self, peer: NodeId, file: &F) {
        let mut removed = false;
        for map in [&mut self.promises, &mut self.since] {
            if let Some(to) = map.get_mut(file) {
                removed |= to.remove(&peer).is_some();
                if to.is_empty() {
                    map.remove(file);
                }
            }
        }
        self.promises_len -= usize::from(removed);
    }
}
