//! Decides what the next commit takes, and why every other change stays.
//!
//! [`plan_commit`] is the only function that makes this decision. It gets the uncommitted writes, the
//! [`facts`] about their files, a demand and the time. [`rules`] says what the demand does about
//! each reason, and [`dependencies`] finds the files that stay because others do.
//!
//! Invariants: a demand changes the fate of no file that it neither covers nor needs. A plan reports
//! [`DemandProgress::Met`] only if it takes every covered change that the rules do not leave. Pure.

pub(crate) mod dependencies;
pub(crate) mod facts;
pub(crate) mod parts;
mod rules;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::{Duration, Instant};

use cellfs_base::id::FileId;

use self::dependencies::{CommitDependencies, placed_file};
pub(crate) use self::rules::CommitPurpose;
pub(crate) use self::rules::StayReason;
use self::rules::{Standing, StayRule, rule_for};
use crate::inodes::inode::InodeNumber;
use crate::inodes::uncommitted::{UncommittedWrites, WritePosition};

/// An open file is committed after this time. A change that waits for an open file waits no longer.
const OPEN_PATIENCE: Duration = Duration::from_secs(1);

/// The changes that a commit can take. Each commit is on one branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommitBranch {
    /// Those outside ordered directories.
    Ordinary,
    /// Those in ordered directories.
    Ordered,
}

impl CommitBranch {
    pub(crate) fn takes(self, is_ordered: bool) -> bool {
        is_ordered == (self == Self::Ordered)
    }
}

/// The earlier state with which the name of a busy file can be committed, so that other files or a restart can go ahead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EarlierContent {
    LastVersion,
    /// A new file as it was created.
    Empty,
}

/// What is known about the uncommitted content of one inode.
#[derive(Clone, Debug)]
pub(crate) struct DirtyContent {
    pub(crate) ino: InodeNumber,
    pub(crate) id: FileId,
    pub(crate) is_ordered: bool,
    /// Recovery finds the content without journal entries, so the rest of the file need not wait for it.
    pub(crate) is_passthrough: bool,
    /// The commit can take the file as it was hashed, and leave later writes to the next commit.
    pub(crate) can_lag: bool,
    pub(crate) earlier: Option<EarlierContent>,
    pub(crate) reasons: Vec<StayReason>,
}

/// What the planner needs to know beside the writes themselves.
#[derive(Clone, Debug, Default)]
pub(crate) struct CommitFacts {
    /// One item for each dirty inode.
    pub(crate) contents: Vec<DirtyContent>,
    /// The reasons that hold for a file whether or not it has uncommitted content.
    pub(crate) file_reasons: Vec<(FileId, StayReason)>,
    /// The files that are committed together: hard links, and databases with their logs.
    pub(crate) groups: Vec<Vec<FileId>>,
    pub(crate) is_command_running: bool,
    /// The files that wait for further objects of git, if they have changes.
    pub(crate) loose_objects: HashSet<FileId>,
}

/// A demand, with its scope resolved to files.
#[derive(Clone, Debug)]
pub(crate) struct PlannedDemand {
    pub(crate) purpose: CommitPurpose,
    /// `None` stands for all files.
    pub(crate) files: Option<HashSet<FileId>>,
    /// The demand covers the writes up to this position, so a busy writer cannot prolong it.
    pub(crate) until: WritePosition,
    pub(crate) began: Instant,
}

impl PlannedDemand {
    fn rule(&self, reason: StayReason, standing: Standing, now: Instant) -> StayRule {
        let waited = now.saturating_duration_since(self.began);
        rule_for(self.purpose, reason, standing).after(waited)
    }
}

/// A file that a commit leaves out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StayingChange {
    pub(crate) file: FileId,
    /// The file that has the reason. It is another one if `file` only waits for it.
    pub(crate) cause: FileId,
    pub(crate) reason: StayReason,
}

impl StayingChange {
    /// Returns whether the file stays because it changes too fast itself.
    pub(crate) fn is_only_busy(&self) -> bool {
        self.reason == StayReason::ChangingTooFast && self.file == self.cause
    }
}

/// An inode whose content a commit takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TakenContent {
    pub(crate) ino: InodeNumber,
    /// See [`DirtyContent::can_lag`].
    pub(crate) may_lag: bool,
}

/// Where a demand stands once the planned commit is made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum DemandProgress {
    /// No change that the demand needs stays.
    #[default]
    Met,
    /// A later commit must take this change.
    Waiting(StayingChange),
    /// The demand has all that it can get, but lacks this change.
    Failed(StayingChange),
}

/// See the module documentation.
#[derive(Debug, Default)]
pub(crate) struct CommitPlan {
    /// The commit takes these contents, and the changes of all files but `held`.
    pub(crate) contents: Vec<TakenContent>,
    pub(crate) held: BTreeSet<FileId>,
    /// The new files that the commit takes as [`EarlierContent::Empty`].
    pub(crate) empty_files: Vec<InodeNumber>,
    /// The files of `held`, and those with a version for a later commit.
    pub(crate) staying: BTreeMap<FileId, StayingChange>,
    /// The open files for which others have waited long enough, but which must be hashed first.
    pub(crate) hurried: Vec<InodeNumber>,
    /// Whether the demand needs any change that is not committed yet.
    pub(crate) has_covered_change: bool,
    pub(crate) progress: DemandProgress,
}

impl CommitPlan {
    /// Returns whether objects of git stay for a later commit.
    pub(crate) fn leaves_loose_objects(&self) -> bool {
        let mut reasons = self.staying.values().map(|change| change.reason);
        reasons.any(|reason| reason == StayReason::LooseObjects)
    }

    /// Returns whether a change stays for lack of room on the disk.
    pub(crate) fn lacks_room(&self) -> bool {
        let mut reasons = self.staying.values().map(|change| change.reason);
        reasons.any(|reason| matches!(reason, StayReason::NoRoom | StayReason::LaterPart))
    }
}

/// The uncommitted writes of one file.
#[derive(Debug, Default)]
struct PlannedFile<'a> {
    contents: Vec<&'a DirtyContent>,
    /// The reasons that hold whichever content the commit takes.
    reasons: Vec<StayReason>,
    is_in_demand: bool,
    /// Whether a change of a name has waited for [`OPEN_PATIENCE`].
    is_overdue: bool,
}

impl PlannedFile<'_> {
    fn all_reasons(&self) -> impl Iterator<Item = StayReason> {
        let of_contents = self.contents.iter().flat_map(|content| &content.reasons);
        self.reasons.iter().chain(of_contents).copied()
    }
}

/// What a commit would do with a file if the file depended on no other.
#[derive(Debug, Default)]
struct FileVerdict {
    taken: Option<TakenContent>,
    /// The reasons that hold the whole file back.
    holding: Vec<StayReason>,
    /// The reasons of the passthrough contents that go into a later commit.
    deferring: Vec<StayReason>,
    /// Set if the rest of the file goes ahead of its only content.
    earlier: Option<(InodeNumber, EarlierContent)>,
}

impl FileVerdict {
    fn reasons(&self) -> impl Iterator<Item = StayReason> {
        self.holding.iter().chain(&self.deferring).copied()
    }
}

struct CommitPlanner<'a> {
    writes: &'a UncommittedWrites,
    demand: &'a PlannedDemand,
    now: Instant,
    files: BTreeMap<FileId, PlannedFile<'a>>,
    dependencies: CommitDependencies,
    covered: BTreeSet<FileId>,
    /// The covered files, and those in their way.
    needed: HashSet<FileId>,
    /// The files for which an overdue change waits.
    hurried: HashSet<FileId>,
}

/// Plans the next commit on `branch`.
pub(crate) fn plan_commit(
    writes: &UncommittedWrites,
    facts: &CommitFacts,
    branch: CommitBranch,
    demand: &PlannedDemand,
    now: Instant,
) -> CommitPlan {
    let files = list_files(writes, facts, branch, demand, now);
    let has_reason = |file: &PlannedFile<'_>| file.all_reasons().next().is_some();
    // Usually nothing stays, and the order of the changes does not matter.
    let may_hold = |file: &PlannedFile<'_>| has_reason(file) || file.contents.len() > 1;
    let dependencies = if files.values().any(may_hold) {
        CommitDependencies::find(writes, &facts.groups)
    } else {
        CommitDependencies::default()
    };

    let is_left = |reason| demand.rule(reason, Standing::Covered, now) == StayRule::Leave;
    let mut covered = BTreeSet::new();
    let mut overdue = Vec::new();
    for (id, file) in &files {
        if file.is_in_demand && !file.all_reasons().any(is_left) {
            covered.insert(*id);
        }
        if file.is_overdue && !has_reason(file) {
            overdue.push(*id);
        }
    }

    let planner = CommitPlanner {
        writes,
        demand,
        now,
        needed: dependencies.with_prerequisites(covered.iter().copied()),
        hurried: dependencies.with_prerequisites(overdue),
        files,
        dependencies,
        covered,
    };
    planner.plan()
}

/// Sorts the writes and the facts by file.
fn list_files<'a>(
    writes: &UncommittedWrites,
    facts: &'a CommitFacts,
    branch: CommitBranch,
    demand: &PlannedDemand,
    now: Instant,
) -> BTreeMap<FileId, PlannedFile<'a>> {
    let mut files: BTreeMap<FileId, PlannedFile<'a>> = BTreeMap::new();
    let note_write = |file: &mut PlannedFile<'a>, id, position, is_ordered: bool| {
        file.is_in_demand |=
            position <= demand.until && demand.files.as_ref().is_none_or(|all| all.contains(&id));
        let mut add = |reason| {
            if !file.reasons.contains(&reason) {
                file.reasons.push(reason);
            }
        };
        if !branch.takes(is_ordered) {
            add(StayReason::OtherBranch);
        }
        // In an ordered directory, git's own locks keep other nodes out.
        if facts.is_command_running && !is_ordered {
            add(StayReason::RunningCommand);
        }
        if facts.loose_objects.contains(&id) {
            add(StayReason::LooseObjects);
        }
    };

    for pending in writes.changes() {
        if let Some(id) = pending.change.id() {
            let file = files.entry(id).or_default();
            note_write(file, id, pending.position, pending.lease.is_some());
            file.is_overdue |=
                placed_file(pending).is_some() && now >= pending.made_at + OPEN_PATIENCE;
        }
    }
    for content in &facts.contents {
        if let Some(dirty) = writes.dirty(content.ino) {
            let file = files.entry(content.id).or_default();
            note_write(file, content.id, dirty.position, content.is_ordered);
            file.contents.push(content);
        }
    }
    for (id, reason) in &facts.file_reasons {
        files.entry(*id).or_default().reasons.push(*reason);
    }
    files
}

impl CommitPlanner<'_> {
    fn plan(&self) -> CommitPlan {
        let judge = |(id, file): (&FileId, _)| (*id, self.judge(*id, file));
        let verdicts = BTreeMap::from_iter(self.files.iter().map(judge));
        let first_reason = |id: &FileId| verdicts.get(id)?.holding.iter().min().copied();
        let causes = verdicts.keys().filter(|id| first_reason(id).is_some());
        let held = self.dependencies.with_dependents(causes.copied());

        let mut plan = CommitPlan {
            held: held.keys().copied().collect(),
            has_covered_change: !self.covered.is_empty(),
            progress: self.find_progress(&verdicts, &held),
            ..CommitPlan::default()
        };
        for (id, verdict) in &verdicts {
            let cause = held.get(id).copied();
            let reason = match cause {
                Some(cause) => first_reason(&cause),
                None => verdict.deferring.iter().min().copied(),
            };
            if let Some(reason) = reason {
                let change = StayingChange {
                    file: *id,
                    cause: cause.unwrap_or(*id),
                    reason,
                };
                plan.staying.insert(*id, change);
            }
            if cause.is_none() {
                plan.contents.extend(verdict.taken);
                if let Some((ino, EarlierContent::Empty)) = verdict.earlier {
                    plan.empty_files.push(ino);
                }
            }
            if self.hurried.contains(id) && first_reason(id) == Some(StayReason::Hashing) {
                let contents = self.files[id].contents.iter();
                plan.hurried.extend(contents.map(|content| content.ino));
            }
        }
        plan
    }

    /// Returns what the demand does about a reason of a file.
    fn rule(&self, id: FileId, reason: StayReason) -> StayRule {
        if self.covered.contains(&id) {
            self.demand.rule(reason, Standing::Covered, self.now)
        } else if self.needed.contains(&id) {
            self.demand.rule(reason, Standing::InTheWay, self.now)
        } else {
            StayRule::Leave
        }
    }

    fn overrides(&self, id: FileId, reason: StayReason) -> bool {
        matches!(self.rule(id, reason), StayRule::Override(_))
    }

    fn judge(&self, id: FileId, file: &PlannedFile<'_>) -> FileVerdict {
        let mut verdict = FileVerdict::default();
        let own = file.reasons.iter();
        verdict
            .holding
            .extend(own.filter(|reason| !self.overrides(id, **reason)));

        // The journal has the writes of a content without passthrough, so that one must go first.
        let mut contents = file.contents.clone();
        contents.sort_by_key(|content| content.is_passthrough);
        let is_rewritten = self.writes.is_rewritten(id);
        for content in contents {
            let (mut reasons, is_pressed) = self.judge_content(content);
            if verdict.taken.is_some() || is_rewritten && content.is_passthrough {
                reasons.push(StayReason::SecondVersion);
            }

            if reasons.is_empty() {
                verdict.taken = Some(TakenContent {
                    ino: content.ino,
                    may_lag: content.can_lag && !is_pressed,
                });
            } else if content.is_passthrough {
                verdict.deferring.extend(reasons);
            } else {
                verdict.holding.extend(reasons);
            }
        }

        // Without any content, the names and attributes of a file would arrive too early.
        if verdict.taken.is_none() && !is_rewritten {
            if verdict.holding.is_empty() {
                verdict.earlier = self.choose_earlier_content(file);
            }
            if verdict.earlier.is_none() {
                verdict.holding.append(&mut verdict.deferring);
            }
        }
        verdict
    }

    fn choose_earlier_content(
        &self,
        file: &PlannedFile<'_>,
    ) -> Option<(InodeNumber, EarlierContent)> {
        let [content] = file.contents[..] else {
            return None;
        };
        let earlier = content.earlier?;
        let is_useful = !self.dependencies.list_followers(content.id).is_empty()
            || earlier == EarlierContent::LastVersion && self.demand.purpose == CommitPurpose::Exit;
        is_useful.then_some((content.ino, earlier))
    }

    /// Returns the reasons that remain for a content, and whether the demand needs all of its writes now.
    fn judge_content(&self, content: &DirtyContent) -> (Vec<StayReason>, bool) {
        let id = content.id;
        let is_open = |reason| matches!(reason, StayReason::Open | StayReason::Reopened);
        // Hashing in the background would never catch up with a writer that goes on.
        let is_taken_while_open =
            |reason: &StayReason| is_open(*reason) && self.overrides(id, *reason);
        let is_pressed = self.overrides(id, StayReason::Hashing)
            || content.reasons.iter().any(is_taken_while_open);

        let mut reasons = content.reasons.clone();
        reasons.retain(|reason| {
            let is_ended = is_open(*reason) && self.hurried.contains(&id)
                || *reason == StayReason::Hashing && is_pressed;
            !is_ended && !self.overrides(id, *reason)
        });
        (reasons, is_pressed)
    }

    fn find_progress(
        &self,
        verdicts: &BTreeMap<FileId, FileVerdict>,
        held: &HashMap<FileId, FileId>,
    ) -> DemandProgress {
        let mut obstacles = Vec::new();
        // The contents that the demand does not get, and for which no other file waits.
        let mut left_behind = Vec::new();
        let is_final = |(reason, id): &&(StayReason, FileId)| {
            matches!(self.rule(*id, *reason), StayRule::Leave | StayRule::Fail)
        };
        for (id, verdict) in verdicts.iter().filter(|(id, _)| self.needed.contains(id)) {
            let own = Vec::from_iter(verdict.reasons().map(|reason| (reason, *id)));
            match verdict.earlier {
                Some(_) if !self.covered.contains(id) => {}
                Some(_) if own.iter().any(|each| is_final(&each)) => left_behind.extend(own),
                _ => obstacles.extend(own),
            }
            // Only the next plan can tell whether the commit has left later writes behind.
            let may_lag = verdict.taken.is_some_and(|taken| taken.may_lag);
            if may_lag && self.covered.contains(id) && !held.contains_key(id) {
                obstacles.push((StayReason::SecondVersion, *id));
            }
        }
        obstacles.sort_unstable();

        // Waiting is of no use to the covered files behind a change that the demand cannot get.
        let unobtainable = obstacles.iter().filter(is_final).map(|(_, id)| *id);
        let abandoned = self.dependencies.with_dependents(unobtainable);
        let obtainable = self.covered.iter().filter(|id| !abandoned.contains_key(id));
        let awaited = self.dependencies.with_prerequisites(obtainable.copied());

        if let Some((reason, id)) = obstacles.iter().find(|(_, id)| awaited.contains(id)) {
            return DemandProgress::Waiting(self.describe_obstacle(*id, *reason));
        }
        let fails =
            |(reason, id): &&(StayReason, FileId)| self.rule(*id, *reason) == StayRule::Fail;
        // Some callers do without busy files, so such a file must not hide another failure.
        let mut busy = None;
        for &(reason, cause) in obstacles.iter().chain(&left_behind).filter(fails) {
            let change = self.describe_obstacle(cause, reason);
            if !change.is_only_busy() {
                return DemandProgress::Failed(change);
            }
            if verdicts[&cause].earlier.is_none()
                && let Some(&file) = self
                    .dependencies
                    .list_followers(cause)
                    .intersection(&self.covered)
                    .last()
            {
                return DemandProgress::Failed(StayingChange { file, ..change });
            }
            busy = busy.or(Some(change));
        }
        busy.map_or(DemandProgress::Met, DemandProgress::Failed)
    }

    /// Names a covered file that stays because of `cause`.
    fn describe_obstacle(&self, cause: FileId, reason: StayReason) -> StayingChange {
        let mut file = cause;
        if !self.covered.contains(&cause) {
            let dependents = self.dependencies.with_dependents([cause]);
            let mut covered = self.covered.iter().copied();
            file = covered
                .find(|id| dependents.contains_key(id))
                .unwrap_or(cause);
        }
        StayingChange {
            file,
            cause,
            reason,
        }
    }
}
