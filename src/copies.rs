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
//! [`CopyInput::Tick`] about every second. [`wire`] defines the messages.

#[cfg(test)]
mod tests;
pub mod wire;

use std::collections::BTreeMap;

use crate::base::id::NodeId;

/// The local node's promises, as file to peer to attempt number. Persisted by the caller.
pub type Promises<F> = BTreeMap<F, BTreeMap<NodeId, u64>>;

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

/// An event for the state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input<F> {
    /// Starts an attempt to drop the local copy of a file.
    LetGo {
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
    Asked {
        /// The sender.
        peer: NodeId,
        /// The file.
        file: F,
        /// The peer's attempt number.
        attempt: u64,
    },
    /// The result of [`CopyOutput::Check`].
    Checked {
        /// The requesting peer.
        peer: NodeId,
        /// The file.
        file: F,
        /// The peer's attempt number.
        attempt: u64,
        /// Whether the local copy is complete, intact, durable and retained.
        sound: bool,
    },
    /// A peer's answer to [`CopyOutput::Ask`].
    Answered {
        /// The sender.
        peer: NodeId,
        /// The file.
        file: F,
        /// The local attempt number.
        attempt: u64,
        /// Whether the peer promised. False if the peer was unreachable.
        promised: bool,
    },
    /// The drop allowed by [`CopyOutput::Proceed`] is durable, or was abandoned for good.
    Done {
        /// The file.
        file: F,
        /// The local attempt number.
        attempt: u64,
    },
    /// A peer has ended an attempt.
    Released {
        /// The sender.
        peer: NodeId,
        /// The file.
        file: F,
        /// The peer's attempt number.
        attempt: u64,
    },
    /// A peer asks whether a local attempt is active.
    Inquired {
        /// The sender.
        peer: NodeId,
        /// The file.
        file: F,
        /// The local attempt number.
        attempt: u64,
    },
    /// A peer's answer to [`CopyOutput::Inquire`].
    IsOn {
        /// The sender.
        peer: NodeId,
        /// The file.
        file: F,
        /// The peer's attempt number.
        attempt: u64,
        /// Whether the attempt is active.
        on: bool,
    },
    /// A node is no longer a member. Promises to and from the node are void.
    Gone(NodeId),
    /// Time passed.
    Tick,
}

/// An action for the caller to execute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output<F> {
    /// Ask a peer for a promise.
    Ask {
        /// The recipient.
        peer: NodeId,
        /// The file.
        file: F,
        /// The local attempt number.
        attempt: u64,
    },
    /// Check whether the local copy is complete, intact, durable and retained.
    Check {
        /// The requesting peer.
        peer: NodeId,
        /// The file.
        file: F,
        /// The peer's attempt number.
        attempt: u64,
    },
    /// Make the promises durable before executing the following outputs. No output depends on a
    /// removal: an inquiry clears a promise resurrected by a crash.
    Note,
    /// Answer a peer's promise request. Also answers duplicates received during the check.
    Answer {
        /// The recipient.
        peer: NodeId,
        /// The file.
        file: F,
        /// The peer's attempt number.
        attempt: u64,
        /// Whether the promise is made.
        promised: bool,
    },
    /// Enough peers have promised, so the copy may be dropped.
    Go {
        /// The file.
        file: F,
        /// The local attempt number.
        attempt: u64,
    },
    /// Tell a peer that an attempt is over.
    Release {
        /// The recipient.
        peer: NodeId,
        /// The file.
        file: F,
        /// The local attempt number.
        attempt: u64,
    },
    /// Ask a peer whether its attempt is active.
    Inquire {
        /// The recipient.
        peer: NodeId,
        /// The file.
        file: F,
        /// The peer's attempt number.
        attempt: u64,
    },
    /// Tell a peer whether a local attempt is active.
    On {
        /// The recipient.
        peer: NodeId,
        /// The file.
        file: F,
        /// The local attempt number.
        attempt: u64,
        /// Whether the attempt is active.
        on: bool,
    },
    /// The attempt failed, and the copy stays.
    Kept {
        /// The file.
        file: F,
        /// The local attempt number.
        attempt: u64,
        /// The reason.
        why: Why,
    },
}

/// Why a copy cannot be dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Why {
    /// The copy is promised to a peer.
    Promised(NodeId),
    /// The number of promises received, and the number required.
    Under(u32, u32),
    /// The file already has an active attempt.
    Busy,
    /// Too many attempts are active.
    TooMany,
}

/// A peer's reply to an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Said {
    Nothing,
    Yes,
    /// A refusal is final for the attempt.
    No,
}

/// A local attempt to drop a copy.
#[derive(Debug)]
struct Attempt {
    number: u64,
    wanted: u32,
    until: u64,
    asked: BTreeMap<NodeId, Said>,
    /// `Proceed` was emitted.
    is_going: bool,
}

impl Attempt {
    fn count(&self, said: Said) -> u32 {
        let count = self.asked.values().filter(|s| **s == said).count();
        u32::try_from(count).unwrap_or(u32::MAX)
    }
}

/// The state machine for promises and drop attempts.
#[derive(Debug)]
pub struct Copies<F> {
    promises: Promises<F>,
    promises_len: usize,
    /// The time of a promise's creation or last inquiry. Promises loaded at startup have no entry.
    since: Promises<F>,
    attempts: BTreeMap<F, Attempt>,
    /// Running checks, and whether the result is still valid. An invalidated check stays until
    /// answered, so the result cannot be mistaken for a later check's result.
    checks: BTreeMap<(F, NodeId, u64), bool>,
    start: Option<u64>,
}

impl<F: Ord + Clone> Copies<F> {
    /// Creates the state machine from the persisted promises.
    #[must_use]
    pub fn new(promises: Promises<F>) -> Self {
        let promises: Promises<F> = promises
            .into_iter()
            .filter(|(_, to)| !to.is_empty())
            .collect();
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
    pub fn promises(&self) -> &Promises<F> {
        &self.promises
    }

    /// Returns whether the file has an active local attempt.
    #[must_use]
    pub fn is_on(&self, file: &F) -> bool {
        self.attempts.contains_key(file)
    }

    /// Returns the peers relying on the local copy.
    #[must_use]
    pub fn promised_to(&self, file: &F) -> Vec<NodeId> {
        let to = self.promises.get(file);
        to.into_iter().flat_map(BTreeMap::keys).copied().collect()
    }

    /// Handles an input at time `now`, in milliseconds, and returns the actions to execute.
    pub fn handle(&mut self, input: Input<F>, now: u64) -> Vec<Output<F>> {
        self.start.get_or_insert(now);
        let mut out = Vec::new();
        match input {
            Input::LetGo {
                file,
                attempt,
                wanted,
                peers,
                until,
            } => {
                let wants = Attempt {
                    number: attempt,
                    wanted: wanted.max(1),
                    until,
                    asked: peers.into_iter().map(|p| (p, Said::Nothing)).collect(),
                    is_going: false,
                };
                self.let_go(file, wants, now, &mut out);
            }
            Input::Asked {
                peer,
                file,
                attempt,
            } => self.asked(peer, file, attempt, now, &mut out),
            Input::Checked {
                peer,
                file,
                attempt,
                sound,
            } => self.checked(peer, file, attempt, sound, now, &mut out),
            Input::Answered {
                peer,
                file,
                attempt,
                promised,
            } => self.answered(peer, file, attempt, promised, now, &mut out),
            Input::Done { file, attempt } => self.done(&file, attempt, &mut out),
            Input::Released {
                peer,
                file,
                attempt,
            }
            | Input::IsOn {
                peer,
                file,
                attempt,
                on: false,
            } => self.is_over(peer, &file, attempt, &mut out),
            Input::IsOn { on: true, .. } => {}
            Input::Inquired {
                peer,
                file,
                attempt,
            } => {
                let on = self
                    .attempts
                    .get(&file)
                    .is_some_and(|a| a.number == attempt);
                out.push(Output::On {
                    peer,
                    file,
                    attempt,
                    on,
                });
            }
            Input::Gone(peer) => self.gone(peer, now, &mut out),
            Input::Tick => self.tick(now, &mut out),
        }
        out
    }

    /// Whether [`Input::Tick`] would do nothing.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.attempts.is_empty() && self.promises.is_empty()
    }

    fn let_go(&mut self, file: F, wants: Attempt, now: u64, out: &mut Vec<Output<F>>) {
        let attempt = wants.number;
        let promised = self.promises.get(&file).and_then(|to| to.keys().next());
        let why = if self.is_on(&file) {
            Some(Why::Busy)
        } else if let Some(peer) = promised {
            Some(Why::Promised(*peer))
        } else if self.attempts.len() >= ATTEMPTS_MAX {
            Some(Why::TooMany)
        } else if now > wants.until || wants.count(Said::Nothing) < wants.wanted {
            Some(Why::Under(0, wants.wanted))
        } else {
            None
        };
        if let Some(why) = why {
            out.push(Output::Kept { file, attempt, why });
            return;
        }
        // Invalidate running checks: the copy may be gone before a check completes.
        for ((of, ..), counts) in &mut self.checks {
            *counts &= *of != file;
        }
        out.extend(wants.asked.keys().map(|peer| Output::Ask {
            peer: *peer,
            file: file.clone(),
            attempt,
        }));
        self.attempts.insert(file, wants);
    }

    fn asked(&mut self, peer: NodeId, file: F, attempt: u64, now: u64, out: &mut Vec<Output<F>>) {
        let key = (file.clone(), peer, attempt);
        let under_way = self.checks.get(&key);
        if under_way == Some(&true) {
            return;
        }
        let standing = self.standing(&file, peer);
        let is_room = self.checks.len() < CHECKS_MAX
            && (self.promises_len < PROMISES_MAX || standing.is_some());
        if self.is_on(&file) || under_way.is_some() || !is_room {
            out.push(Output::Answer {
                peer,
                file,
                attempt,
                promised: false,
            });
            return;
        }
        // The old attempt has probably ended, and the release was lost.
        if let Some(old) = standing.filter(|old| *old != attempt)
            && self.last_look(&file, peer).saturating_add(INQUIRE_SOON_MS) <= now
        {
            self.inquire(peer, file.clone(), old, now, out);
        }
        self.checks.insert(key, true);
        out.push(Output::Check {
            peer,
            file,
            attempt,
        });
    }

    fn checked(
        &mut self,
        peer: NodeId,
        file: F,
        attempt: u64,
        sound: bool,
        now: u64,
        out: &mut Vec<Output<F>>,
    ) {
        let counts = self.checks.remove(&(file.clone(), peer, attempt)) == Some(true);
        let is_free = match self.standing(&file, peer) {
            // Only the peer can declare the earlier attempt over.
            Some(standing) => standing == attempt,
            None => self.promises_len < PROMISES_MAX,
        };
        let promised = counts && sound && is_free;
        if promised {
            debug_assert!(
                !self.is_on(&file),
                "an attempt voids the checks of its file"
            );
            let to = self.promises.entry(file.clone()).or_default();
            if to.insert(peer, attempt).is_none() {
                self.promises_len += 1;
            }
            let since = self.since.entry(file.clone()).or_default();
            since.insert(peer, now);
            out.push(Output::Note);
        }
        out.push(Output::Answer {
            peer,
            file,
            attempt,
            promised,
        });
    }

    fn answered(
        &mut self,
        peer: NodeId,
        file: F,
        attempt: u64,
        promised: bool,
        now: u64,
        out: &mut Vec<Output<F>>,
    ) {
        let on = self.attempts.get_mut(&file);
        let on = on.filter(|a| a.number == attempt);
        if let Some(said) = on.and_then(|a| a.asked.get_mut(&peer)) {
            *said = match said {
                Said::Nothing | Said::Yes if promised => Said::Yes,
                _ => Said::No,
            };
            self.decide(&file, now, out);
        } else if promised {
            out.push(Output::Release {
                peer,
                file,
                attempt,
            });
        }
    }

    /// Approves or fails an attempt once the outcome is certain.
    fn decide(&mut self, file: &F, now: u64, out: &mut Vec<Output<F>>) {
        let Some(a) = self.attempts.get_mut(file).filter(|a| !a.is_going) else {
            return;
        };
        let (attempt, promised) = (a.number, a.count(Said::Yes));
        if now > a.until || promised.saturating_add(a.count(Said::Nothing)) < a.wanted {
            out.push(Output::Kept {
                file: file.clone(),
                attempt,
                why: Why::Under(promised, a.wanted),
            });
            self.end(file, out);
        } else if promised >= a.wanted {
            a.is_going = true;
            out.push(Output::Go {
                file: file.clone(),
                attempt,
            });
        }
    }

    fn done(&mut self, file: &F, attempt: u64, out: &mut Vec<Output<F>>) {
        let on = self.attempts.get(file);
        if on.is_some_and(|a| a.number == attempt && a.is_going) {
            self.end(file, out);
        }
    }

    /// Ends an attempt and releases every peer, since a silent peer may also have promised.
    fn end(&mut self, file: &F, out: &mut Vec<Output<F>>) {
        if let Some(a) = self.attempts.remove(file) {
            out.extend(a.asked.keys().map(|peer| Output::Release {
                peer: *peer,
                file: file.clone(),
                attempt: a.number,
            }));
        }
    }

    /// Handles the end of a peer's attempt.
    fn is_over(&mut self, peer: NodeId, file: &F, attempt: u64, out: &mut Vec<Output<F>>) {
        if let Some(counts) = self.checks.get_mut(&(file.clone(), peer, attempt)) {
            *counts = false;
        }
        if self.standing(file, peer) == Some(attempt) {
            self.forget(peer, file);
            out.push(Output::Note);
        }
    }

    fn gone(&mut self, peer: NodeId, now: u64, out: &mut Vec<Output<F>>) {
        for ((_, of, _), counts) in &mut self.checks {
            *counts &= *of != peer;
        }
        let mut asked = Vec::new();
        for (file, a) in &mut self.attempts {
            if a.asked.remove(&peer).is_some() {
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
            self.forget(peer, file);
        }
        if !promised.is_empty() {
            out.push(Output::Note);
        }
    }

    fn tick(&mut self, now: u64, out: &mut Vec<Output<F>>) {
        let on: Vec<F> = self.attempts.keys().cloned().collect();
        for file in on {
            self.decide(&file, now, out);
        }
        let all = self.promises.iter();
        let all = all.flat_map(|(file, to)| to.iter().map(move |(peer, n)| (file, *peer, *n)));
        let due = all
            .filter(|(file, peer, _)| self.last_look(file, *peer).saturating_add(INQUIRE_MS) <= now)
            .take(INQUIRIES_MAX);
        let due: Vec<(F, NodeId, u64)> = due.map(|(f, p, n)| (f.clone(), p, n)).collect();
        for (file, peer, attempt) in due {
            self.inquire(peer, file, attempt, now, out);
        }
    }

    fn inquire(&mut self, peer: NodeId, file: F, attempt: u64, now: u64, out: &mut Vec<Output<F>>) {
        let since = self.since.entry(file.clone()).or_default();
        since.insert(peer, now);
        out.push(Output::Inquire {
            peer,
            file,
            attempt,
        });
    }

    /// Returns the attempt number of the promise to `peer`, if any.
    fn standing(&self, file: &F, peer: NodeId) -> Option<u64> {
        self.promises.get(file)?.get(&peer).copied()
    }

    /// Returns the time of a promise's creation or last inquiry.
    fn last_look(&self, file: &F, peer: NodeId) -> u64 {
        let since = self.since.get(file).and_then(|s| s.get(&peer));
        since.copied().or(self.start).unwrap_or(0)
    }

    fn forget(&mut self, peer: NodeId, file: &F) {
        let mut went = false;
        for map in [&mut self.promises, &mut self.since] {
            if let Some(to) = map.get_mut(file) {
                went |= to.remove(&peer).is_some();
                if to.is_empty() {
                    map.remove(file);
                }
            }
        }
        self.promises_len -= usize::from(went);
    }
}
