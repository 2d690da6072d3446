//! Decides when the local node creates a cover commit over orphaned heads.
//!
//! A head is replicated on the strength of the author's signature, valid only while the author is a
//! member. After the author leaves or is forgotten, members keep the accepted commits but cannot
//! prove the commits to new members. A member with such a head therefore adds an empty commit on
//! top. The cover commit is the member's own head and carries the history along.
//!
//! A single cover commit suffices, so connected members take turns in id order. The first member
//! waits a second, and every following member two seconds longer. A member receiving the cover
//! commit meanwhile has nothing left to cover. Invariant: a redundant cover commit is harmless and
//! triggers no further cover commit, because the content is the same and the author is a member.

use std::collections::BTreeMap;

use cellfs_base::id::VolumeName;

/// The first member's delay, allowing the author's last announcements to arrive.
const FIRST_MS: u64 = 1_000;
/// Additional delay per following member.
const STEP_MS: u64 = 2_000;
/// Additional delay if the author is still a member and only the announcement is missing.
const MEMBER_MS: u64 = 10_000;

/// The kind of heads in a volume that cannot be relayed with a valid announcement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OrphanedHeads {
    /// No head is orphaned.
    None,
    /// Members' heads with a missing announcement.
    OfMembers,
    /// Heads of former members.
    OfFormerMembers,
}

/// Tracks since when a volume has had orphaned heads.
#[derive(Debug, Default)]
pub struct CoverSchedule {
    since: BTreeMap<VolumeName, (OrphanedHeads, u64)>,
}

impl CoverSchedule {
    /// Returns whether to create a cover commit now. `rank` is the number of connected members with
    /// a smaller id. The delay then restarts, so a failed attempt is retried.
    pub fn due(
        &mut self,
        volume: &VolumeName,
        orphans: OrphanedHeads,
        rank: usize,
        now: u64,
    ) -> bool {
        if orphans == OrphanedHeads::None {
            self.since.remove(volume);
            return false;
        }
        let entry = self.since.entry(volume.clone()).or_insert((orphans, now));
        if entry.0 != orphans {
            *entry = (orphans, now);
        }

        let steps = u64::try_from(rank).unwrap_or(u64::MAX);
        let mut pause = STEP_MS.saturating_mul(steps).saturating_add(FIRST_MS);
        if orphans == OrphanedHeads::OfMembers {
            pause = pause.saturating_add(MEMBER_MS);
        }
        if now.saturating_sub(entry.1) < pause {
            return false;
        }
        entry.1 = now;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_member_covers_only_if_the_first_does_not() {
        let name: VolumeName = "cell".parse().unwrap();
        let mut first = CoverSchedule::default();
        let mut second = CoverSchedule::default();
        let of = OrphanedHeads::OfFormerMembers;
        for now in [0, 500, 999] {
            assert!(!first.due(&name, of, 0, now) && !second.due(&name, of, 1, now));
        }
        assert!(first.due(&name, of, 0, 1_000));
        assert!(!second.due(&name, of, 1, 1_000));
        // The first member's cover commit arrives and resets the timer.
        assert!(!second.due(&name, OrphanedHeads::None, 1, 1_500));
        assert!(!second.due(&name, of, 1, 3_100));
        // No cover commit arrives.
        assert!(second.due(&name, of, 1, 6_100));
        assert!(!second.due(&name, of, 1, 6_200), "one try at a time");
        assert!(second.due(&name, of, 1, 9_100), "a failed try is repeated");
    }

    #[test]
    fn missing_announcement_of_a_member_waits_longer() {
        let name: VolumeName = "cell".parse().unwrap();
        let mut t = CoverSchedule::default();
        assert!(!t.due(&name, OrphanedHeads::OfMembers, 0, 0));
        assert!(!t.due(&name, OrphanedHeads::OfMembers, 0, 10_000));
        // The author leaves, which starts the shorter delay.
        assert!(!t.due(&name, OrphanedHeads::OfFormerMembers, 0, 10_500));
        assert!(t.due(&name, OrphanedHeads::OfFormerMembers, 0, 11_500));
        assert!(!t.due(&name, OrphanedHeads::OfMembers, 0, 12_000));
        assert!(t.due(&name, OrphanedHeads::OfMembers, 0, 23_000));
    }
}
