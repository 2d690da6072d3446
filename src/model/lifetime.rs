//! Finds the reason to keep a piece of content, from its history and the policy.
//!
//! Invariant: content without a reason gains none by the passing of time alone.

use std::collections::BTreeMap;

use cellfs_base::commit_time::CommitTimes;
use cellfs_base::id::{BranchId, NodeId};
use cellfs_base::retention_policy::RetentionPolicy;
use cellfs_base::stamp::{Dot, Stamp};
use smallvec::SmallVec;

/// An upload may wait at least this long for the commit that names the upload.
const UPLOAD_GRACE_MS: u64 = 86_400_000;

/// The last commit of each branch that a set of heads contains.
pub type VersionVector = BTreeMap<BranchId, u64>;

/// Returns whether a version vector contains the commit with the given stamp.
#[must_use]
pub fn contains(vector: &VersionVector, stamp: &Stamp) -> bool {
    vector.get(&stamp.branch).is_some_and(|n| *n >= stamp.seq)
}

/// Why content is kept. Of several reasons, the first variant counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeepReason {
    /// The view has the content.
    Current,
    /// The content was stored by id and not deleted.
    Object,
    /// A branch or tag reaches a pointer to the content.
    Ref,
    /// The volume has no policy.
    NoPolicy,
    /// The view had the content within `keep_within`.
    Recent,
    /// The view had the content at the end of a kept day.
    Daily,
    /// The view had the content at the end of a kept month.
    Monthly,
    /// A deleted or overwritten branch or tag reaches the content, and is still kept itself.
    FormerRef,
    /// A side of an unsettled store has the content.
    UnsettledStore,
    /// A client has uploaded the content, and the commit may still come.
    Upload,
    /// A program or a command uses the content.
    InUse,
    /// The content of the file's current version is still missing on this node.
    SuccessorMissing,
    /// No commit names the content. It may be an object that the catalog lacks.
    UnknownOrigin,
    /// An absent member may still show the content, and can copy or rename the file.
    AbsentMember(NodeId),
}

/// The commits that gave one file a content, or one ref a value, and the commits that took it away.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct VersionLifetime {
    /// The commits that have the version while a parent lacks the version.
    #[serde(with = "stamp_list")]
    pub written: SmallVec<Stamp, 1>,
    /// The commits that lack the version while a parent has the version.
    pub removed: Vec<Stamp>,
    /// Whether the view has the version.
    pub is_current: bool,
}

/// Encodes a short list like a `Vec`.
mod stamp_list {
    use cellfs_base::stamp::Stamp;
    use serde::{Deserialize, Deserializer, Serializer};
    use smallvec::SmallVec;

    pub(super) fn serialize<S: Serializer>(stamps: &[Stamp], to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(stamps)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<SmallVec<Stamp, 1>, D::Error> {
        Ok(Vec::deserialize(from)?.into_iter().collect())
    }
}

/// Bounds on the commits of a member that cannot be asked.
#[derive(Clone, Debug)]
pub struct AbsentMember {
    /// The member.
    pub node: NodeId,
    /// The member has these commits, and made no other commit before it got them.
    pub seen: VersionVector,
    /// The member has no commit of another node with a later stamp.
    pub met_ms: u64,
}

impl AbsentMember {
    fn may_show(&self, lifetime: &VersionLifetime) -> bool {
        // Both sides are in the order of stamps, which is no date.
        let may_have = |stamp: &Stamp| stamp.hlc.wall_ms() <= self.met_ms;
        lifetime.written.iter().any(may_have)
            && !lifetime
                .removed
                .iter()
                .all(|stamp| contains(&self.seen, stamp))
    }
}

/// The latest change of content in the catalog of objects.
#[derive(Clone, Copy, Debug)]
pub struct CatalogChange {
    /// Whether the change is a deletion.
    pub is_deletion: bool,
    /// The time of the change.
    pub time_ms: u64,
}

/// All that a node knows of one piece of content.
#[derive(Clone, Debug, Default)]
pub struct ContentFacts<'a> {
    /// A lifetime for each file that had the content.
    pub lifetimes: Vec<&'a VersionLifetime>,
    /// The content's entry in the catalog of objects.
    pub object: Option<CatalogChange>,
    /// When a client last uploaded the content, or was told that the node has the content.
    pub uploaded_ms: Option<u64>,
    /// A reason that the caller has found outside the lifetimes, such as [`KeepReason::Ref`].
    pub other_reason: Option<KeepReason>,
}

/// A policy, applied at one moment on one node.
#[derive(Clone, Debug)]
pub struct RetentionJudge {
    now_ms: u64,
    /// `None` without a policy.
    horizon_ms: Option<u64>,
    day_ends_ms: Vec<u64>,
    month_ends_ms: Vec<u64>,
    absent: Vec<AbsentMember>,
    times: CommitTimes,
    late_arrivals: BTreeMap<Dot, u64>,
}

impl RetentionJudge {
    /// Applies `policy` at `now_ms` to commits with the given `times`.
    #[must_use]
    pub fn new(
        policy: Option<RetentionPolicy>,
        now_ms: u64,
        absent: Vec<AbsentMember>,
        times: CommitTimes,
    ) -> Self {
        Self {
            now_ms,
            horizon_ms: policy.map(|policy| policy.horizon_ms(now_ms)),
            day_ends_ms: policy.unwrap_or_default().day_ends_ms(now_ms),
            month_ends_ms: policy.unwrap_or_default().month_ends_ms(now_ms),
            absent,
            times,
            late_arrivals: BTreeMap::new(),
        }
    }

    /// Adds the times at which this node still lacked certain commits, from before it had `times`.
    #[must_use]
    pub fn with_late_arrivals(mut self, late_arrivals: BTreeMap<Dot, u64>) -> Self {
        self.late_arrivals = late_arrivals;
        self
    }

    /// Returns the reason to keep content, or `None` if the content has expired.
    #[must_use]
    pub fn judge_content(&self, facts: &ContentFacts<'_>) -> Option<KeepReason> {
        let is_object = facts.object.is_some_and(|object| !object.is_deletion);
        let is_awaited = self.pending_upload_ms(facts).is_some_and(|ms| {
            ms.saturating_add(UPLOAD_GRACE_MS) > self.now_ms || Some(ms) > self.horizon_ms
        });
        let is_unknown =
            facts.lifetimes.is_empty() && facts.object.is_none() && facts.uploaded_ms.is_none();
        let reasons = [
            facts.other_reason,
            is_object.then_some(KeepReason::Object),
            self.horizon_ms.is_none().then_some(KeepReason::NoPolicy),
            is_awaited.then_some(KeepReason::Upload),
            is_unknown.then_some(KeepReason::UnknownOrigin),
        ];
        let versions = facts
            .lifetimes
            .iter()
            .map(|lifetime| self.judge_version(lifetime));
        versions.chain(reasons).flatten().min()
    }

    /// Returns the reason to keep one version, or `None` if the version has expired.
    #[must_use]
    pub fn judge_version(&self, lifetime: &VersionLifetime) -> Option<KeepReason> {
        if lifetime.is_current {
            return Some(KeepReason::Current);
        }
        let Some(horizon_ms) = self.horizon_ms else {
            return Some(KeepReason::NoPolicy);
        };
        let CurrentPeriod { start_ms, end_ms } = self.current_period(lifetime);
        // A midnight ends a day whose last state has the commits before that midnight.
        let spans_any = |midnights: &[u64]| {
            let latest = midnights.get(midnights.partition_point(|ms| *ms > end_ms));
            latest.is_some_and(|ms| *ms > start_ms)
        };
        if lifetime.removed.is_empty() {
            Some(KeepReason::UnknownOrigin)
        } else if end_ms > horizon_ms {
            Some(KeepReason::Recent)
        } else if spans_any(&self.day_ends_ms) {
            Some(KeepReason::Daily)
        } else if spans_any(&self.month_ends_ms) {
            Some(KeepReason::Monthly)
        } else {
            let member = self.absent.iter().find(|member| member.may_show(lifetime));
            member.map(|member| KeepReason::AbsentMember(member.node))
        }
    }

    /// Returns the time of an upload, unless a commit or the catalog has named the content since.
    #[must_use]
    pub fn pending_upload_ms(&self, facts: &ContentFacts<'_>) -> Option<u64> {
        let reading_ms = facts.uploaded_ms?;
        let uploaded_ms = self
            .times
            .read(|log| log.correct_reading(reading_ms, self.now_ms));
        let written = facts
            .lifetimes
            .iter()
            .flat_map(|lifetime| &lifetime.written);
        // An entry of the catalog that is dated in the future can be of any age.
        let cataloged = facts.object.map(|object| object.time_ms);
        let mut uses = written
            .map(|stamp| self.times.time_of(*stamp).earliest_ms)
            .chain(cataloged.filter(|ms| *ms <= self.now_ms));
        (!uses.any(|ms| ms >= uploaded_ms)).then_some(uploaded_ms)
    }

    /// Returns the widest period in which a version was current, here or on its author's node.
    fn current_period(&self, lifetime: &VersionLifetime) -> CurrentPeriod {
        let stamps = || lifetime.written.iter().chain(&lifetime.removed);
        let times: Vec<_> = stamps().map(|stamp| self.times.time_of(*stamp)).collect();
        let start_ms = times.iter().map(|time| time.earliest_ms).min().unwrap_or(0);
        // A version that arrived together with its removal was never current on this node.
        let was_shown = times
            .iter()
            .any(|time| time.arrived_ms != times[0].arrived_ms);
        let ends = times.iter().map(|time| {
            if was_shown {
                time.arrived_ms
            } else {
                time.latest_ms
            }
        });
        let late = stamps().filter_map(|stamp| self.late_arrivals.get(&stamp.dot()).copied());
        let end_ms = ends.chain(late.filter(|ms| *ms <= self.now_ms)).max();
        CurrentPeriod {
            start_ms,
            end_ms: end_ms.unwrap_or(0),
        }
    }
}

/// The period in which a version was current.
struct CurrentPeriod {
    start_ms: u64,
    end_ms: u64,
}
