//! Finds the content that a new policy expires at once, although the stored policy keeps it.
//!
//! The result describes the volume and not this node's disk: other members delete their copies too.
//! Reasons that only postpone a deletion, such as an absent member or a mirror, do not count.
//! Threads: any that may block.

use std::sync::Arc;

use cellfs_base::clock;
use cellfs_cell::inventory::policy::PolicySetting;
use cellfs_control::failure::CommandResult;
use cellfs_model::lifetime::KeepReason;
use cellfs_model::record::removal::KeptSnapshot;
use cellfs_removal::HistoryRule;
use cellfs_storage::chunk::manifest;
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};
use cellfs_volume::{Volume, VolumeResult};

use crate::RetentionService;
use crate::reports::PolicyLoss;

fn is_kept(reason: Option<KeepReason>) -> bool {
    use KeepReason::{AbsentMember, InUse, SuccessorMissing};
    !matches!(
        reason,
        None | Some(InUse | SuccessorMissing | AbsentMember(_))
    )
}

fn add_history(
    volume: &Volume,
    old: Option<&HistoryRule>,
    new: &HistoryRule,
    loss: &mut PolicyLoss,
) -> VolumeResult<()> {
    let now_ms = clock::now_ms();
    let plan_for = |rule: &HistoryRule| volume.plan_cut(rule, now_ms, &[], &[]);
    let plan = plan_for(new)?;
    let (expired_before, kept_before) = match old.map(plan_for).transpose()? {
        Some(plan) => (plan.expired_commits, plan.cut.snapshots),
        None => (
            0,
            volume
                .remover
                .removals()?
                .snapshots()
                .into_iter()
                .cloned()
                .collect(),
        ),
    };
    loss.commits = plan.expired_commits.saturating_sub(expired_before);
    let point_ms = plan.cut.points.first().map_or(0, |point| {
        volume.store.commit_times().time_of(point.stamp).ms
    });
    let is_lost = |old: &&KeptSnapshot| {
        let mut kept = plan.cut.snapshots.iter();
        old.has_period() && old.from_ms < point_ms && !kept.any(|kept| kept.commits == old.commits)
    };
    loss.snapshots = kept_before.iter().filter(is_lost).count() as u64;

    let named_before = old.map(|old| old.ref_patterns.clone()).unwrap_or_default();
    if new
        .ref_patterns
        .iter()
        .any(|pattern| !named_before.contains(pattern))
    {
        let mut without = plan.clone();
        without.cut.ref_patterns = named_before;
        let total = |plan| {
            volume
                .measure_history(plan)
                .map(|sizes| sizes.kept_bytes + sizes.ref_bytes)
        };
        loss.ref_bytes = total(&without)?.saturating_sub(total(&plan)?);
    }
    Ok(())
}

impl RetentionService {
    /// Compares a new policy with the stored one.
    pub(crate) fn measure_loss(
        &self,
        volume: &Arc<Volume>,
        setting: PolicySetting,
        rule: Option<&HistoryRule>,
    ) -> CommandResult<PolicyLoss> {
        let name = volume.name();
        let connected = self.members.connected();
        // In this order, a version that expires between the two surveys does not count.
        let new = self.surveyor.survey(volume, Some(setting), &connected)?;
        let old = self
            .surveyor
            .survey(volume, self.inventory.stored_policy(name), &connected)?;
        let mut loss = PolicyLoss::default();
        for (sha256, content) in &new.contents {
            if !is_kept(content.reason)
                && old
                    .contents
                    .get(sha256)
                    .is_some_and(|content| is_kept(content.reason))
            {
                let read = |head| volume.repo.get(head, ObjectKind::Blob).ok();
                let mut heads = content.heads.iter().filter_map(read);
                loss.versions += 1;
                loss.bytes += heads
                    .find_map(|head| manifest::parse_head(&head).ok())
                    .map_or(0, |manifest| manifest.len);
            }
        }
        if let Some(rule) = rule {
            let stored = self.inventory.stored_history_rule(name);
            add_history(volume, stored.as_ref(), rule, &mut loss)?;
        }
        Ok(loss)
    }
}
