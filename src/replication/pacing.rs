//! Limits how often the commits of ordered directories are announced. Pure.
//!
//! The voters have each such commit before the announcement. Admitting a run of commits costs a member hardly more than
//! admitting a single commit. Invariant: a volume's latest announcement leaves within [`PAUSE_MS`].

use std::collections::BTreeMap;

use cellfs_base::id::VolumeName;
use cellfs_network::replicator::machine::ReplicationEffect;

const PAUSE_MS: u64 = 40;

/// The latest effects of one volume that wait for the end of a pause.
#[derive(Debug, Default)]
struct HeldEffects {
    announce: Option<ReplicationEffect>,
    gossip: Option<ReplicationEffect>,
}

/// See the module documentation.
#[derive(Debug, Default)]
pub(super) struct AnnouncementPacer {
    /// When the latest pause began.
    began: Option<u64>,
    held: BTreeMap<VolumeName, HeldEffects>,
}

impl AnnouncementPacer {
    /// Returns the effect, or `None` if the effect has to wait. An unpaced effect never waits.
    pub(super) fn pass(
        &mut self,
        effect: ReplicationEffect,
        is_paced: bool,
        now: u64,
    ) -> Option<ReplicationEffect> {
        let (volume, is_gossip) = match &effect {
            ReplicationEffect::Announce { head, .. } => (head.volume.clone(), false),
            ReplicationEffect::Gossip { volume, .. } => (volume.clone(), true),
            _ => return Some(effect),
        };
        let is_pausing = self.began.is_some_and(|began| now < began + PAUSE_MS);
        let held = self.held.entry(volume).or_default();
        let slot = if is_gossip {
            &mut held.gossip
        } else {
            &mut held.announce
        };
        if is_paced && is_pausing {
            *slot = Some(effect);
            return None;
        }
        // An older, held effect must not follow the new effect.
        *slot = None;
        self.began = is_paced.then_some(now).or(self.began);
        Some(effect)
    }

    /// Returns when to call [`Self::release`].
    pub(super) fn due(&self) -> Option<u64> {
        let is_holding = self
            .held
            .values()
            .any(|held| held.announce.is_some() || held.gossip.is_some());
        self.began
            .filter(|_| is_holding)
            .map(|began| began + PAUSE_MS)
    }

    /// Takes the waiting effects. If an announcement was waiting, the next pause begins.
    pub(super) fn release(&mut self, now: u64) -> Vec<ReplicationEffect> {
        if self.held.values().any(|held| held.announce.is_some()) {
            self.began = Some(now);
        }
        let held = std::mem::take(&mut self.held).into_values();
        held.flat_map(|held| [held.announce, held.gossip])
            .flatten()
            .collect()
    }

    /// Drops the effects of a removed volume.
    pub(super) fn forget(&mut self, volume: &VolumeName) {
        self.held.remove(volume);
    }
}

#[cfg(test)]
mod tests {
    use cellfs_base::id::{BranchId, NodeId, Oid};
    use cellfs_network::replicator::HeadAnnouncement;

    use super::*;

    fn announce(seq: u64) -> ReplicationEffect {
        let head = HeadAnnouncement {
            volume: "cell".parse().unwrap(),
            node: NodeId([1; 32]),
            branch: BranchId(1),
            seq,
            id: Oid::from([1; 20]),
            signature: Vec::new(),
        };
        ReplicationEffect::Announce { head, pack: None }
    }

    #[test]
    fn the_first_and_the_latest_announcement_leave() {
        let mut pacer = AnnouncementPacer::default();
        assert_eq!(pacer.pass(announce(1), true, 100), Some(announce(1)));
        assert_eq!(pacer.due(), None);
        assert_eq!(pacer.pass(announce(2), true, 101), None);
        assert_eq!(pacer.pass(announce(3), true, 102), None);
        assert_eq!(pacer.due(), Some(100 + PAUSE_MS));
        assert_eq!(pacer.release(100 + PAUSE_MS), [announce(3)]);

        assert_eq!(pacer.pass(announce(4), true, 101 + PAUSE_MS), None);
        assert_eq!(
            pacer.pass(announce(5), false, 102 + PAUSE_MS),
            Some(announce(5))
        );
        assert_eq!(pacer.due(), None);
    }
}
