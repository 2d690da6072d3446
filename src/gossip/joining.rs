//! A node's attempts to join, and the result of the attempts.
//!
//! The driver records the seeds and the refusals, and `joined` reads the result. Pure logic.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use crate::error::GossipError;
use crate::protocol::GossipProtocol;
use crate::seeds::FoundSeeds;

/// The state of a node's joining.
#[derive(Debug, Default)]
pub(crate) struct JoinProgress {
    /// The latest round of seeds, without the node itself. `None` before the first round.
    seeds: Option<FoundSeeds>,
    /// The address from the latest call of `join`, until `joined` has reported the result.
    pub(crate) target: Option<SocketAddr>,
    /// Whether a frame has come from the target.
    pub(crate) has_target_answered: bool,
    /// The seeds, and the target, that have another secret.
    refused: BTreeSet<SocketAddr>,
}

impl JoinProgress {
    pub(crate) fn set_seeds(&mut self, seeds: FoundSeeds) {
        let is_wanted = |addr: &_| seeds.addrs.contains(addr) || self.target == Some(*addr);
        self.refused.retain(is_wanted);
        self.seeds = Some(seeds);
    }

    pub(crate) fn set_target(&mut self, addr: SocketAddr) {
        self.refused.remove(&addr);
        self.target = Some(addr);
        self.has_target_answered = false;
    }

    pub(crate) fn note_refusal(&mut self, addr: SocketAddr) {
        let is_seed = self.seeds.as_ref().is_some_and(|s| s.addrs.contains(&addr));
        if is_seed || self.target == Some(addr) {
            self.refused.insert(addr);
        }
    }

    /// Returns whether no seed is left to wait for.
    pub(crate) fn is_exhausted(&self) -> bool {
        let is_refused = |addr| self.refused.contains(addr);
        self.seeds
            .as_ref()
            .is_some_and(|seeds| seeds.addrs.iter().all(is_refused))
    }

    /// Returns whether the node has no seeds but itself, and so starts a group.
    pub(crate) fn is_founder(&self) -> bool {
        self.seeds
            .as_ref()
            .is_some_and(|s| s.addrs.is_empty() && s.problem.is_none())
    }

    /// Returns the result of joining through `target`, or else through the seeds, once it is known.
    pub(crate) fn result(
        &self,
        target: Option<SocketAddr>,
        protocol: &GossipProtocol,
    ) -> Option<Result<(), GossipError>> {
        let is_decided = match target {
            Some(addr) if protocol.has_joined_through(addr) => return Some(Ok(())),
            Some(addr) => self.refused.contains(&addr),
            None => (protocol.has_read_table && protocol.has_peers()) || self.is_exhausted(),
        };
        is_decided.then(|| self.final_result(target, protocol))
    }

    /// Returns the result when no further answer is expected.
    pub(crate) fn final_result(
        &self,
        target: Option<SocketAddr>,
        protocol: &GossipProtocol,
    ) -> Result<(), GossipError> {
        if let Some(addr) = target {
            if self.has_target_answered && protocol.has_peers() {
                return Ok(());
            }
            return Err(if self.refused.contains(&addr) {
                GossipError::WrongSecret(addr)
            } else {
                GossipError::NoAnswer(vec![addr])
            });
        }
        if protocol.has_peers() || self.is_founder() {
            return Ok(());
        }

        let Some(seeds) = &self.seeds else {
            let problem = "the source of the seeds has not answered";
            return Err(GossipError::BadSeed(problem.to_owned()));
        };
        let refused = seeds.addrs.iter().find(|addr| self.refused.contains(addr));
        Err(match (refused, &seeds.problem) {
            (Some(addr), _) => GossipError::WrongSecret(*addr),
            (None, Some(problem)) => GossipError::BadSeed(problem.clone()),
            (None, None) => GossipError::NoAnswer(seeds.addrs.clone()),
        })
    }
}
