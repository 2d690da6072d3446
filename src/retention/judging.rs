//! Sets up the judge of a volume's old versions with what this node knows of times and members.
//!
//! Invariant: a node that reaches no majority lets nothing expire that an absent member has ever
//! had in its history. Threads: any that may block.

use cellfs_base::id::{NodeId, Oid};
use cellfs_base::retention_policy::RetentionPolicy;
use cellfs_commits::view::View;
use cellfs_model::lifetime::{RetentionJudge, VersionVector};
use cellfs_model::record::commit;
use cellfs_volume::Volume;

use super::ledger::HeadIds;
use super::majority;
use super::survey::ContentSurveyor;

impl ContentSurveyor {
    /// Returns the judge of what this node may delete at `now_ms`. The members in `asked` speak for
    /// themselves.
    pub(crate) fn deletion_judge(
        &self,
        volume: &Volume,
        view: &View,
        policy: Option<RetentionPolicy>,
        now_ms: u64,
        asked: &[NodeId],
    ) -> RetentionJudge {
        // Without a majority, the clock or the policy may be wrong, and this node may have the only
        // copy of a version that an absent member keeps.
        let has_majority = majority::check(&self.members, asked).is_ok();
        let vector_of = |heads: &HeadIds| -> Option<VersionVector> {
            let read = |id: &[u8; 20]| commit::decode(&*view.stage, &Oid::from(*id)).ok();
            let heads: Vec<_> = heads.iter().map(read).collect::<Option<_>>()?;
            let joined = commit::join_seen(heads.iter().map(|head| head.head.seen.as_slice()));
            has_majority.then(|| joined.into_iter().collect())
        };
        let mut members = self.members.others();
        members.retain(|member| !member.read_only && !asked.contains(&member.node));
        let name = volume.name();
        let times = volume.store.commit_times().clone();
        let ledger = self.presence.ledger.lock();
        let absent = members
            .iter()
            .map(|member| ledger.absent_member(name, member.node, vector_of));
        RetentionJudge::new(policy, now_ms, absent.collect(), times)
            .with_late_arrivals(ledger.late_arrivals(name))
    }
}
