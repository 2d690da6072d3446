//! What content exists, why it is kept, and what follows from that. No I/O and no clocks.
//!
//! [`classify`] gives each piece of large content one [`ContentKind`]. Leaving, draining, forgetting,
//! health, placement, expiry, purges, `restore` and `sync` all act on the kind's [`ContentRules`].
//! `src/retention/survey.rs` gathers the evidence.
//!
//! Invariant: no `match` here has a catch-all arm, and [`classify`] names every field of
//! [`ContentEvidence`]. A new source of content or a new reason to keep content therefore does not
//! compile until it has a kind and rules.

use cellfs_base::retention_policy::RetentionPolicy;
use cellfs_model::evidence::{ContentEvidence, SnapshotSpan};
use cellfs_model::lifetime::{ContentFacts, KeepReason, RetentionJudge};
use serde::{Deserialize, Serialize};

/// The role of a piece of large content. Commits and small files are on every host of their volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ContentKind {
    /// A large file of the folder has the content.
    File,
    /// The content was stored by id.
    Object,
    /// A branch, a tag or a pointer file of the folder names the content. It may never have been
    /// uploaded.
    LfsFile,
    /// The policy keeps the content as an old version, in a snapshot, or for a deleted ref.
    OldVersion,
    /// A git-lfs upload that no commit names yet.
    Upload,
    /// The policy no longer keeps the content, but an open file or a member may still need it.
    Protected,
    /// Nothing records why the content is here.
    Unnamed,
    /// Nothing can read the content: it has expired, or was an object that is deleted.
    Expired,
    /// A purge has removed the content.
    Purged,
}

/// How commands and background jobs treat a kind of content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ContentRules {
    /// A node may not leave with the last copy.
    pub must_survive: bool,
    /// The health is red while no reachable node has the content. Of a branch or tag, only the tip
    /// counts.
    pub is_current: bool,
    /// A node that keeps everything fetches the content without being asked.
    pub spreads_by_itself: bool,
    /// `cellfs sync` of the whole volume waits for the content.
    pub is_synced: bool,
    /// All nodes find the content in the history, so it gets the owners of its file.
    pub is_placed_as_version: bool,
    /// The name for people.
    pub noun: &'static str,
}

impl ContentKind {
    /// Returns the rules for this kind.
    #[must_use]
    pub const fn rules(self) -> ContentRules {
        let (must_survive, is_current, spreads_by_itself, is_synced, is_placed_as_version, noun) =
            match self {
                Self::File => (true, true, true, true, false, "file"),
                Self::Object => (true, true, true, true, false, "object"),
                Self::LfsFile => (
                    true,
                    true,
                    false,
                    true,
                    true,
                    "git-lfs file of a branch or tag",
                ),
                Self::OldVersion => (true, false, false, true, true, "old version"),
                Self::Upload => (true, false, false, false, false, "git-lfs upload"),
                Self::Protected => (true, false, false, false, false, "old version in use"),
                Self::Unnamed => (true, false, false, false, false, "content without a name"),
                Self::Expired => (false, false, false, false, false, "expired version"),
                Self::Purged => (false, false, false, false, false, "purged version"),
            };
        ContentRules {
            must_survive,
            is_current,
            spreads_by_itself,
            is_synced,
            is_placed_as_version,
            noun,
        }
    }

    /// Returns whether content that no reachable node has is missing, rather than never uploaded.
    /// A host of the volume that is away may have got an upload.
    #[must_use]
    pub fn is_missing(self, has_manifest: bool, is_host_away: bool) -> bool {
        self != Self::LfsFile || has_manifest || is_host_away
    }
}

/// What one node has of a piece of content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CopyHolding {
    /// Chunks are missing or damaged.
    Incomplete,
    /// The content is complete, but the node does not promise to keep it.
    Cached,
    /// The content is complete, and stays until other nodes promise to keep it.
    Retained,
}

/// The policy at one moment, as it applies to snapshots.
#[derive(Clone, Debug, Default)]
pub struct SnapshotJudge {
    /// `None` without a policy.
    horizon_ms: Option<u64>,
    day_ends_ms: Vec<u64>,
    month_ends_ms: Vec<u64>,
}

impl SnapshotJudge {
    /// Applies a policy at `now_ms`.
    #[must_use]
    pub fn new(policy: Option<RetentionPolicy>, now_ms: u64) -> Self {
        policy.map_or_else(Self::default, |policy| Self {
            horizon_ms: Some(policy.horizon_ms(now_ms)),
            day_ends_ms: policy.day_ends_ms(now_ms),
            month_ends_ms: policy.month_ends_ms(now_ms),
        })
    }

    fn judge_span(&self, span: &SnapshotSpan) -> Option<KeepReason> {
        let covers = |ends: &[u64]| {
            ends.iter()
                .any(|ms| span.from_ms < *ms && *ms <= span.until_ms)
        };
        match self.horizon_ms {
            None => Some(KeepReason::NoPolicy),
            Some(horizon_ms) if span.until_ms > horizon_ms => Some(KeepReason::Recent),
            Some(_) if covers(&self.day_ends_ms) => Some(KeepReason::Daily),
            Some(_) => covers(&self.month_ends_ms).then_some(KeepReason::Monthly),
        }
    }
}

/// Returns the kind of a piece of content, and the first reason to keep it on a disk.
#[must_use]
pub fn classify(
    evidence: &ContentEvidence<'_>,
    judge: &RetentionJudge,
    snapshot_judge: &SnapshotJudge,
) -> (ContentKind, Option<KeepReason>) {
    let ContentEvidence {
        facts,
        has_manifest,
        snapshots,
        is_in_ref,
        is_in_former_ref,
        is_in_store_side,
        is_in_use,
        lacks_successor,
        is_purged,
    } = evidence;
    let other_reasons = [
        is_in_ref.then_some(KeepReason::Ref),
        is_in_former_ref.then_some(KeepReason::FormerRef),
        is_in_store_side.then_some(KeepReason::UnsettledStore),
        is_in_use.then_some(KeepReason::InUse),
        lacks_successor.then_some(KeepReason::SuccessorMissing),
    ];
    let in_snapshots = snapshots
        .iter()
        .map(|snapshot| snapshot_judge.judge_span(snapshot));
    let reason = judge.judge_content(&ContentFacts {
        other_reason: in_snapshots.chain(other_reasons).flatten().min(),
        ..facts.clone()
    });
    let is_object = facts.object.is_some_and(|object| !object.is_deletion);
    let kind = match reason {
        Some(KeepReason::Current) if *has_manifest => ContentKind::File,
        Some(KeepReason::Current) if !is_object => ContentKind::LfsFile,
        Some(KeepReason::Current | KeepReason::Object) => ContentKind::Object,
        Some(_) | None if *is_purged => ContentKind::Purged,
        Some(KeepReason::Ref) => ContentKind::LfsFile,
        Some(
            KeepReason::Recent
            | KeepReason::Daily
            | KeepReason::Monthly
            | KeepReason::FormerRef
            | KeepReason::UnsettledStore,
        ) => ContentKind::OldVersion,
        Some(KeepReason::NoPolicy | KeepReason::UnknownOrigin) => {
            if !facts.lifetimes.is_empty() || !snapshots.is_empty() || *is_in_former_ref {
                ContentKind::OldVersion
            } else if judge.pending_upload_ms(facts).is_some() {
                ContentKind::Upload
            } else if facts.object.is_some() {
                ContentKind::Expired
            } else {
                ContentKind::Unnamed
            }
        }
        Some(KeepReason::Upload) => ContentKind::Upload,
        Some(KeepReason::InUse | KeepReason::SuccessorMissing | KeepReason::AbsentMember(_)) => {
            ContentKind::Protected
        }
        None => ContentKind::Expired,
    };
    (kind, reason)
}
