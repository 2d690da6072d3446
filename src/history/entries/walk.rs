//! Walks the record commits from newest to oldest, and sorts them into runs: the commits of one author without a pause.
//!
//! Other authors' commits and merges may lie between those of a run. Threads: any that may block.

use std::collections::VecDeque;

use cellfs_base::id::{NodeId, Oid};
use cellfs_base::stamp::Stamp;
use cellfs_commits::UNDO_SUBJECT;
use cellfs_model::merge::view::{MERGE_HEADER, TOKEN_TRAILER, dot_of};
use cellfs_model::record::ancestry::{Ancestry, AncestryOrder};
use cellfs_model::record::commit::{self, RecordCommit};
use cellfs_model::record::git_commit::{self, GitCommit};
use cellfs_programs::git::REPAIR_MESSAGE;
use cellfs_volume::{Volume, VolumeResult};

use super::bursts::PAUSE_MS;
use super::changes::compare_views;
use super::reports::HistoryEntryKind;
use super::stop_if_abandoned;

/// Bounds the work for an author who never pauses.
const RUN_COMMITS_MAX: usize = 8_192;
const SUBJECT_CHARS_MAX: usize = 200;

/// The subject of the commit that joins a push with the folder's commits.
const PUSH_SUBJECT: &str = "merge a push";
/// The subjects of the commits that a node makes for itself.
const UPKEEP_SUBJECTS: [&str; 8] = [
    REPAIR_MESSAGE,
    "convert to large files",
    "keep a moved file and the file written at its old name",
    "keep each database with its own journal",
    "keep the side that did the work",
    "large files of a push",
    "merge changes from before the retention period",
    "purge content",
];

/// A record commit, with what its content commit says about its origin.
#[derive(Clone, Debug)]
pub(crate) struct AuthoredCommit {
    pub(crate) record: Oid,
    pub(crate) parents: Vec<Oid>,
    pub(super) stamp: Stamp,
    pub(super) node: NodeId,
    pub(super) time_ms: u64,
    pub(super) content: Option<Oid>,
    /// The content commit, if this commit has made it. A change that git does not see makes none, and so has no message.
    pub(super) own_content: Option<Oid>,
    /// The commit that a client has pushed.
    pub(super) pushed: Option<Oid>,
    pub(super) kind: HistoryEntryKind,
    /// The name in the content commit.
    pub(super) author: String,
    /// Whether the author is a token or a person, and not the node.
    pub(super) is_by_client: bool,
    pub(super) subject: String,
}

fn read_author(commit: &GitCommit) -> String {
    let name = commit.author.split(|byte| *byte == b'<').next();
    let name = String::from_utf8_lossy(name.unwrap_or_default().trim_ascii());
    name.chars().take(SUBJECT_CHARS_MAX).collect()
}

fn read_subject(commit: &GitCommit) -> String {
    commit.subject().chars().take(SUBJECT_CHARS_MAX).collect()
}

fn classify_subject(subject: &str) -> HistoryEntryKind {
    let is_id = |id: &str| id.len() >= 4 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_upkeep = |message: &&str| message.lines().next() == Some(subject);
    match subject {
        PUSH_SUBJECT => HistoryEntryKind::Push,
        "adopt the work in a git repository" => HistoryEntryKind::Adoption,
        _ if subject.strip_prefix(UNDO_SUBJECT).is_some_and(is_id) => HistoryEntryKind::Undo,
        _ if subject.starts_with("restore ") && subject.contains(" as of ") => {
            HistoryEntryKind::Restore
        }
        _ if subject.starts_with("resolve ") => HistoryEntryKind::Resolve,
        _ if UPKEEP_SUBJECTS.iter().any(is_upkeep) => HistoryEntryKind::Upkeep,
        _ => HistoryEntryKind::Writes,
    }
}

/// Returns whether a subject is that of a folder's commit, which begins with the name of a changed file.
fn is_named_after_file(volume: &Volume, step: &AuthoredCommit) -> VolumeResult<bool> {
    let old = volume.store.view_of(&step.parents)?;
    let new = volume.store.view_of(&[step.record])?;
    let files = compare_views(volume, &old, &new)?.into_values();
    Ok(files.filter_map(|file| file.after).any(|file| {
        let rest = step.subject.strip_prefix(&file.place.name.to_string());
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(" and "))
    }))
}

impl AuthoredCommit {
    fn read(volume: &Volume, record: RecordCommit) -> VolumeResult<Self> {
        let repo = &*volume.repo;
        let mut step = Self {
            record: record.id,
            parents: record.frontier,
            stamp: record.head.stamp,
            node: record.head.node,
            time_ms: volume.store.commit_times().time_of(record.head.stamp).ms,
            content: record.head.content,
            own_content: None,
            pushed: None,
            kind: HistoryEntryKind::Writes,
            author: String::new(),
            is_by_client: false,
            subject: String::new(),
        };
        let Some(id) = step.content else {
            return Ok(step);
        };
        let content = git_commit::read(repo, &id)?;

        let mut candidates = vec![id];
        if dot_of(&content) == Some(step.stamp.dot()) {
            step.own_content = Some(id);
            step.author = read_author(&content);
            step.subject = read_subject(&content);
            step.kind = classify_subject(&content.subject());
            // A file can be called `resolve later.txt`.
            if step.kind == HistoryEntryKind::Resolve && is_named_after_file(volume, &step)? {
                step.kind = HistoryEntryKind::Writes;
            }
            let trailer = format!("\n\n{TOKEN_TRAILER}{}\n", step.author);
            step.is_by_client = content.message.ends_with(trailer.as_bytes());
            if step.kind != HistoryEntryKind::Push {
                return Ok(step);
            }
            candidates = content.parents;
        } else if content.header(MERGE_HEADER).is_some() {
            return Ok(step);
        }

        for parent in &step.parents {
            let known = commit::decode(repo, parent)?.head.content;
            candidates.retain(|candidate| Some(*candidate) != known);
        }
        if let Some(pushed) = candidates.first() {
            let commit = git_commit::read(repo, pushed)?;
            step.kind = HistoryEntryKind::Push;
            step.author = read_author(&commit);
            step.is_by_client = true;
            step.subject = read_subject(&commit);
            // A forced push can return to a node's commit, whose id keeps naming that node's entry.
            let is_of_node = dot_of(&commit).is_some() && commit.author == commit.committer;
            step.pushed = (!is_of_node).then_some(*pushed);
        }
        Ok(step)
    }

    /// Returns the id that no other commit answers to. A commit of a git client can be pushed twice.
    pub(super) fn name(&self) -> Oid {
        self.own_content.unwrap_or(self.record)
    }

    /// Returns whether a user can mean this commit by an id.
    pub(super) fn answers_to(&self, id: Oid) -> bool {
        id == self.record || [self.own_content, self.pushed].contains(&Some(id))
    }

    fn client(&self) -> Option<&str> {
        self.is_by_client.then_some(self.author.as_str())
    }

    /// Returns whether no commit from `earlier` back can belong to this commit's run.
    fn is_long_after(&self, earlier: Stamp) -> bool {
        let stamp_ms = self.stamp.hlc.wall_ms();
        stamp_ms.saturating_sub(earlier.hlc.wall_ms()) > PAUSE_MS
    }
}

/// Yields the commits in descending order of their stamps, down to a cut.
pub(super) struct AuthoredCommitWalk<'a> {
    volume: &'a Volume,
    earlier: Ancestry<'a>,
    next: Option<RecordCommit>,
}

impl<'a> AuthoredCommitWalk<'a> {
    pub(super) fn new(volume: &'a Volume, heads: &[Oid]) -> VolumeResult<Self> {
        let mut earlier = Ancestry::new(&*volume.repo, heads.to_vec(), AncestryOrder::LatestFirst);
        Ok(Self {
            volume,
            next: earlier.try_next()?,
            earlier,
        })
    }

    fn peek_stamp(&self) -> Option<Stamp> {
        self.next.as_ref().map(|record| record.head.stamp)
    }

    pub(super) fn next_commit(&mut self) -> VolumeResult<Option<AuthoredCommit>> {
        while let Some(record) = self.next.take() {
            stop_if_abandoned()?;
            self.next = self.earlier.try_next()?;
            // Nobody can tell what a commit has changed whose parents are gone.
            if !record.lacks_parents() {
                return AuthoredCommit::read(self.volume, record).map(Some);
            }
        }
        Ok(None)
    }
}

/// The commits of a run that the walk has found so far.
struct CommitRun {
    /// Newest first, and never empty.
    commits: Vec<AuthoredCommit>,
    is_complete: bool,
}

/// Yields the runs in descending order of their last commits.
pub(super) struct CommitRunWalk<'a> {
    commits: AuthoredCommitWalk<'a>,
    runs: VecDeque<CommitRun>,
}

impl<'a> CommitRunWalk<'a> {
    pub(super) fn new(volume: &'a Volume, heads: &[Oid]) -> VolumeResult<Self> {
        Ok(Self {
            commits: AuthoredCommitWalk::new(volume, heads)?,
            runs: VecDeque::new(),
        })
    }

    /// Returns a stamp that no commit of the remaining runs exceeds.
    pub(super) fn peek_stamp(&self) -> Option<Stamp> {
        let waiting = self.runs.front().map(|run| run.commits[0].stamp);
        waiting.or_else(|| self.commits.peek_stamp())
    }

    /// Returns the commits of the next run, oldest first.
    pub(super) fn next_run(&mut self) -> VolumeResult<Option<Vec<AuthoredCommit>>> {
        while !self.runs.front().is_some_and(|run| run.is_complete)
            && let Some(commit) = self.commits.next_commit()?
        {
            self.place(commit);
        }
        let run = self.runs.pop_front();
        Ok(run.map(|run| run.commits.into_iter().rev().collect()))
    }

    fn place(&mut self, commit: AuthoredCommit) {
        let is_write = commit.kind == HistoryEntryKind::Writes;
        let mut own = None;
        for run in self.runs.iter_mut().filter(|run| !run.is_complete) {
            let oldest = &run.commits[run.commits.len() - 1];
            let is_of_node = oldest.node == commit.node;
            // The writes before a command and those after it are two actions.
            let is_interrupted = is_of_node && !is_write && commit.kind != HistoryEntryKind::Upkeep;
            let is_of_author = is_of_node && is_write && oldest.client() == commit.client();
            run.is_complete = is_interrupted
                || oldest.is_long_after(commit.stamp)
                || is_of_author && oldest.time_ms.abs_diff(commit.time_ms) > PAUSE_MS
                || run.commits.len() >= RUN_COMMITS_MAX;
            if is_of_author && !run.is_complete {
                own = Some(run);
            }
        }

        match own {
            Some(run) => run.commits.push(commit),
            None => self.runs.push_back(CommitRun {
                commits: vec![commit],
                is_complete: !is_write,
            }),
        }
    }
}
