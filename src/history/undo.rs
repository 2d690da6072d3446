//! Serves `cellfs undo`, which takes one entry out of the present state and keeps all later work.
//!
//! A first plan finds the content that would come back, which is then held and read as for a restore. The second plan
//! leaves out what cannot be read, and is either shown or committed. A commit's plan is made on the volume's thread, against
//! the view that the commit builds on.
//!
//! Invariant: the undo is one ordinary commit, so it can be undone in turn. Threads: a blocking thread of the runtime.

mod groups;
mod layout;
mod plan;
mod present;
mod records;
mod reversal;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use cellfs_base::id::{FileId, Oid};
use cellfs_base::path::VolumePath;
use cellfs_commits::UNDO_SUBJECT;
use cellfs_commits::view::View;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_model::record::model::FileKind;
use cellfs_past::VolumeHistory;
use cellfs_storage::git::objects::{MemoryStore, ObjectKind, ObjectStore};
use cellfs_volume::fs::history_tip;
use cellfs_volume::{ChangeRequest, Volume};

use self::groups::{UndoGroup, block_broken_groups, find_groups};
use self::layout::LayoutChecker;
use self::plan::{FileReversal, plan_files};
use self::present::PresentFiles;
use self::records::record_reversals;
use super::commands::UndoCommand;
use super::entries::changes::{
    AppearanceReader, EntryTransitions, describe_transition, tidy_changes,
};
use super::entries::reports::{
    FileChangeKind, HistoryEntry, LeftAlonePath, UndoObstacle, UndoReport, shorten_json,
};
use super::entries::{find_entry, name_successor};
use super::reports::SkipReason;
use super::stores::{await_closed_store, require_unused};
use super::{FULL_LIST_BYTES_MAX, HistoryService};

/// The most bytes of each list in a report, apart from the removals.
const REPORTED_BYTES_MAX: usize = 256 << 10;
/// The digits of an entry's id in the subject of its undo.
const SUBJECT_DIGITS: usize = 10;

/// What the plans of one undo start from.
struct UndoPlanner {
    volume: Arc<Volume>,
    history: VolumeHistory,
    entry: HistoryEntry,
    transitions: EntryTransitions,
    /// The view on which the entry's first commit was made.
    before: View,
    /// The topmost local paths.
    local_paths: HashSet<VolumePath>,
    /// The old content that cannot be read. Empty during the first plan.
    unreadable: HashMap<Oid, SkipReason>,
    /// The large content that is held against expiry. `None` during the first plan.
    secured: Option<BTreeSet<Oid>>,
}

/// The reversals of an undo, with the groups that they touch.
struct UndoPlan {
    reversals: Vec<FileReversal>,
    groups: Vec<UndoGroup>,
}

impl UndoPlan {
    fn active(&self) -> impl Iterator<Item = &FileReversal> {
        self.reversals
            .iter()
            .filter(|reversal| reversal.is_active())
    }

    /// Returns the lowest directory that has all paths of the plan.
    fn find_common_directory(&self) -> VolumePath {
        let files = self
            .active()
            .flat_map(|reversal| [&reversal.now, &reversal.target]);
        let common = files
            .flatten()
            .map(|file| file.path.names())
            .reduce(|mut common, names| {
                let shared = common
                    .iter()
                    .zip(&names)
                    .take_while(|(a, b)| a == b)
                    .count();
                common.truncate(shared);
                common
            });
        VolumePath::from_names(&common.unwrap_or_default())
    }
}

impl UndoPlanner {
    fn plan(&self, view: &View) -> CommandResult<UndoPlan> {
        let volume = &*self.volume;
        let mut present = PresentFiles::new(volume, view);
        let mut reversals = plan_files(&mut present, self.transitions.clone())?;
        for reversal in &mut reversals {
            let blob = reversal.new_content().map(|new| new.content.1);
            if let Some(reason) = blob.and_then(|blob| self.unreadable.get(&blob)) {
                reversal.block(UndoObstacle::Content(*reason));
            }
        }

        let mut groups = find_groups(&mut present, &self.before, &reversals)?;
        let tip = history_tip(view);
        for group in &mut groups {
            let is_used = |store| require_unused(volume, &self.history, &tip, store).is_err();
            group.is_in_use =
                group.store.as_ref().is_some_and(is_used) || present.is_being_written(&group.path);
        }

        let mut layout = LayoutChecker::new(volume, &self.before, &self.local_paths);
        while layout.block_misfits(&mut present, &mut reversals)?
            || block_broken_groups(&groups, &mut reversals)
        {}
        let plan = UndoPlan { reversals, groups };

        if let Some(secured) = &self.secured
            && plan
                .active()
                .filter_map(FileReversal::new_content)
                .any(|new| new.content.0 == FileKind::Large && !secured.contains(&new.content.1))
        {
            let what = "the files have just changed, so nothing was undone";
            return Err(CommandError::failed(what).hint("try again"));
        }
        Ok(plan)
    }

    /// Describes a plan as a preview.
    fn describe(&self, plan: &UndoPlan) -> UndoReport {
        let mut changes = Vec::new();
        for reversal in plan.active() {
            for mut change in describe_transition(reversal.now.as_ref(), reversal.target.as_ref()) {
                if reversal.is_merged && change.change == FileChangeKind::Edited {
                    change.change = FileChangeKind::Merged;
                }
                changes.push(change);
            }
        }
        tidy_changes(&mut changes);
        changes.sort_by_key(|change| change.change != FileChangeKind::Deleted);
        let removals = changes.partition_point(|change| change.change == FileChangeKind::Deleted);

        let left_alone = plan.reversals.iter().filter_map(|reversal| {
            Some(LeftAlonePath {
                path: reversal.shown.clone(),
                reason: reversal.obstacle?,
            })
        });
        let mut skipped = Vec::from_iter(left_alone);
        skipped.sort_by(|a, b| a.path.cmp(&b.path));
        skipped.dedup();
        // It goes without saying that a directory stays with its files, unless nothing else is to be said.
        let is_telling = |left: &LeftAlonePath| left.reason != UndoObstacle::NotEmpty;
        if !changes.is_empty() || skipped.iter().any(is_telling) {
            skipped.retain(is_telling);
        }

        let lists = serde_json::to_vec(&(&changes, &skipped)).unwrap_or_default();
        let mut others = changes.split_off(removals);
        let more_changes = shorten_json(&mut changes, FULL_LIST_BYTES_MAX)
            + shorten_json(&mut others, REPORTED_BYTES_MAX);
        changes.append(&mut others);
        UndoReport {
            entry: self.entry.clone(),
            seen: blake3::hash(&lists).to_hex()[..32].to_owned(),
            removals: removals as u64,
            more_changes,
            changes,
            more_skipped: shorten_json(&mut skipped, REPORTED_BYTES_MAX),
            skipped,
            done: false,
            commit: None,
        }
    }

    /// Plans the commit. It has no changes if the plan is not the one that the user has seen. The output has the commit's parents.
    fn prepare_commit(
        &self,
        view: &View,
        stage: &MemoryStore,
        allocate: &mut dyn FnMut() -> FileId,
        seen: Option<&str>,
    ) -> CommandResult<ChangeRequest<(UndoReport, Vec<Oid>)>> {
        let plan = self.plan(view)?;
        let mut report = self.describe(&plan);
        report.done = seen.is_none_or(|seen| seen == report.seen);
        let mut changes = Vec::new();
        if report.done {
            let at = AppearanceReader::new(&self.volume, view).at;
            changes = record_reversals(at, &plan.reversals, stage, allocate)?;
        }
        Ok(ChangeRequest {
            changes,
            // Clones get the message, so it names no file.
            message: format!("{UNDO_SUBJECT}{:.SUBJECT_DIGITS$}", self.entry.id),
            output: (report, history_tip(view).heads),
        })
    }
}

impl HistoryService {
    fn prepare_undo(&self, command: &UndoCommand) -> CommandResult<UndoPlanner> {
        let volume = self.volumes.require_received(command.volume.clone())?;
        volume.flush_for_command(VolumePath::ROOT)?;
        let commits = match &command.entry {
            Some(name) => find_entry(&volume, name)?,
            None => self.find_latest_entry(&volume)?,
        };
        let entry = self.outline_entry(&volume, &commits)?;
        if let Some(refusal) = entry.kind.refusal() {
            return Err(CommandError::failed(refusal)
                .hint("choose another entry, or change the files themselves"));
        }

        let local_paths = HashSet::from_iter(volume.local_rules.paths()?);
        Ok(UndoPlanner {
            history: self.volumes.history(&volume),
            transitions: commits.read_transitions(&volume)?,
            before: volume.store.view_of(&commits.commits[0].parents)?,
            local_paths,
            unreadable: HashMap::new(),
            secured: None,
            volume,
            entry,
        })
    }

    pub(super) fn undo(&self, command: UndoCommand) -> CommandResult<UndoReport> {
        let mut planner = self.prepare_undo(&command)?;
        let volume = planner.volume.clone();
        let mut trial = planner.plan(&volume.view())?;
        if trial.groups.iter().any(|group| group.is_in_use) {
            for store in trial.groups.iter().filter_map(|group| group.store.as_ref()) {
                await_closed_store(&volume, store)?;
            }
            trial = planner.plan(&volume.view())?;
        }

        // The second plan can find a file free that was in use during the first.
        let wanted = trial
            .reversals
            .iter()
            .filter(|reversal| matches!(reversal.obstacle, None | Some(UndoObstacle::InUse)));
        let mut large = BTreeSet::new();
        for file in wanted.filter_map(FileReversal::new_content) {
            let (kind, blob) = file.content;
            let is_damaged = || volume.repo.get(&blob, ObjectKind::Blob).is_err();
            if kind == FileKind::Large {
                large.insert(blob);
            } else if kind.has_bytes() && file.staged.is_none() && is_damaged() {
                planner.unreadable.insert(blob, SkipReason::Unavailable);
            }
        }
        let (_holds, verdicts) = self.secure_large(&volume, large.clone())?;
        let lacking = verdicts
            .into_iter()
            .filter_map(|(head, verdict)| Some((head, verdict?)));
        planner.unreadable.extend(lacking);
        planner.secured = Some(large);
        if command.is_preview {
            if !planner.unreadable.is_empty() {
                trial = planner.plan(&volume.view())?;
            }
            return Ok(planner.describe(&trial));
        }

        let top = trial.find_common_directory();
        drop(trial);
        commit_undo(planner, &top, command.seen)
    }
}

fn commit_undo(
    planner: UndoPlanner,
    top: &VolumePath,
    seen: Option<String>,
) -> CommandResult<UndoReport> {
    let volume = planner.volume.clone();
    let prepare = move |view: &View, stage: &MemoryStore, allocate: &mut dyn FnMut() -> FileId| {
        planner.prepare_commit(view, stage, allocate, seen.as_deref())
    };
    let ((mut report, earlier), _) = volume.apply_changes_at(top, prepare)??;
    if report.done && report.count_changes() > 0 {
        report.commit = name_successor(&volume, &earlier)?.map(|id| id.to_string());
    }
    Ok(report)
}
