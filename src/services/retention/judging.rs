//! Sets up the judge of a volume's old versions with what this node knows of times and members.
//!
//! Invariant: a node that reaches no majority lets nothing expire that an absent member has ever
//! had in its history. Threads: any that may block.

use super::ledger::HeadIds;
use super::majority;
use super::survey::ContentSurveyor;
use crate::base::id::{NodeId, Oid};
use crate::base::retention_policy::RetentionPolicy;
use crate::model::lifetime::{RetentionJudge, VersionVector};
use crate::model::record::commit;
use crate::volume::Volume;
use crate::volume::view::View;

impl ContentSurveyor {
    /// Returns the judge of what this node may delete at `now_ms`. The members in `asked` speak for
    /// themselves.
    pub(crate) fn deletion_judge(
        &self,
        (volume, view): (&Volume, &View),
        (policy, now_ms): (Option<RetentionPolicy>, u64),
        asked: &[NodeId],
    ) -> RetentionJudge {
        // Without a majority, the clock or the policy may be wrong, and this node may have the only
        // copy of a version that an absent member keeps.
        let has_majority = majority::check(&self.members, asked).is_ok();
        let vector_of = |heads: &HeadIds| -> Option<VersionVector> {
            let read = |id: &[u8; 20]| commit::decode(&*view.stage, &Oid::from(*id)).ok();
            let heads: Vec<_> = heads.iter().map(read).collect::<Option<_>>()?;
            let joined = commit::join_seen(heads.iter().map(|it| it.head.seen.as_slice()));
            has_majority.then(|| joined.into_iter().collect())
        };
        let mut members = self.members.others();
        members.retain(|it| !it.read_only && !asked.contains(&it.node));
        let (name, times) = (volume.name(), volume.commit_times().clone());
        let ledger = self.presence.ledger.lock();
        let absent = (members.iter()).map(|it| ledger.absent_member(name, it.node, vector_of));
        RetentionJudge::new(policy, now_ms, absent.collect(), times)
            .with_late_arrivals(ledger.late_arrivals(name))
    }
}
