//! Groups the commits of a volume into entries: a burst of writes from one author, a push, or the work of a command.
//!
//! An entry is stored nowhere. Its last commit names it, and that commit's ancestors decide where it begins.
//! Threads: a blocking thread of the runtime.

mod bursts;
pub(super) mod changes;
mod facts;
pub mod reports;
mod walk;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;

use cellfs_base::id::Oid;
use cellfs_base::interrupt;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_export::CloneFilter;
use cellfs_model::record::{commit, git_commit, git_tree};
use cellfs_programs::saves::names::companion_originals;
use cellfs_volume::error::VolumeError;
use cellfs_volume::fs::history_tip;
use cellfs_volume::{Volume, VolumeResult};

use self::bursts::split_into_bursts;
use self::changes::{EntryTransitions, FileAppearance, compare_with_parents};
use self::reports::{
    FileChangeKind, FileChangeReport, HistoryEntry, HistoryEntryKind, HistoryEntryPage,
    shorten_json, summarize,
};
use self::walk::{AuthoredCommit, AuthoredCommitWalk, CommitRunWalk};
use super::commands::{EntriesCommand, EntryCommand, HistoryScope, LogCommand};
use super::{HistoryService, use_current_name, volume_log};

/// The changes that an entry in a list names.
const NAMED_CHANGES_MAX: usize = 4;
/// The description of an entry ends with the commit that exceeds this number of files.
const DESCRIBED_FILES_MAX: usize = 5_000;
/// The most bytes of a list in an answer.
const REPORTED_BYTES_MAX: usize = 768 << 10;

/// Ends the work for a client that has gone. The volume's thread has no such client.
pub(super) fn stop_if_abandoned() -> VolumeResult<()> {
    if interrupt::is_requested() {
        return Err(io::Error::from(io::ErrorKind::Interrupted).into());
    }
    Ok(())
}

/// The commits of one entry.
#[derive(Debug)]
pub(super) struct EntryCommits {
    /// Oldest first, and never empty.
    pub(super) commits: Vec<AuthoredCommit>,
    pub(super) kind: HistoryEntryKind,
}

impl EntryCommits {
    fn last(&self) -> &AuthoredCommit {
        &self.commits[self.commits.len() - 1]
    }

    /// Reads all changes of the entry.
    pub(super) fn read_transitions(&self, volume: &Volume) -> VolumeResult<EntryTransitions> {
        let mut transitions = EntryTransitions::default();
        for commit in &self.commits {
            add_commit(volume, commit, &HistoryScope::default(), &mut transitions)?;
        }
        Ok(transitions)
    }
}

/// Splits a run into entries, oldest first.
fn split_run(volume: &Volume, run: Vec<AuthoredCommit>) -> VolumeResult<Vec<EntryCommits>> {
    let mut commits = Vec::new();
    let mut all_facts = Vec::new();
    let mut positions = HashMap::new();
    for commit in run {
        stop_if_abandoned()?;
        if let Some(facts) = facts::read_facts(volume, &commit, &positions)? {
            positions.insert(commit.stamp.dot(), commits.len());
            commits.push(commit);
            all_facts.push(facts);
        }
    }

    let entries = split_into_bursts(&all_facts).into_iter().map(|burst| {
        let is_adoption = all_facts[burst.clone()]
            .iter()
            .any(|facts| facts.is_adoption);
        let kind = match commits[burst.start].kind {
            HistoryEntryKind::Writes if is_adoption => HistoryEntryKind::Adoption,
            kind => kind,
        };
        let commits = commits[burst].to_vec();
        EntryCommits { commits, kind }
    });
    Ok(entries.collect())
}

/// Returns whether git sees a change at or below a path in a run. That costs far less than comparing records.
fn touches_path(volume: &Volume, run: &[AuthoredCommit], path: &VolumePath) -> VolumeResult<bool> {
    let repo = &*volume.repo;
    let names = path.names();
    let find = |content: Option<Oid>| -> VolumeResult<_> {
        let Some(content) = content else {
            return Ok(None);
        };
        let tree = git_commit::read(repo, &content)?.tree;
        let names = names.iter().map(EntryName::as_bytes);
        Ok(git_tree::find_path(repo, tree, names)?)
    };
    for step in run {
        let own = find(step.content)?;
        let mut is_change = own.is_some() || !step.parents.is_empty();
        for parent in &step.parents {
            is_change &= find(commit::decode(repo, parent)?.head.content)? != own;
        }
        if is_change {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Asks a filter about many files, and reads each directory once.
pub(super) struct HiddenPaths {
    root: CloneFilter,
    directories: HashMap<VolumePath, CloneFilter>,
}

impl HiddenPaths {
    pub(super) fn new(root: CloneFilter) -> Self {
        let directories = HashMap::new();
        Self { root, directories }
    }

    pub(super) fn hides(&mut self, path: &VolumePath, is_directory: bool) -> VolumeResult<bool> {
        let Some((dir, name)) = path.split_last() else {
            return Ok(false);
        };
        if !self.directories.contains_key(&dir) {
            self.directories.insert(dir.clone(), self.root.at(&dir)?);
        }
        Ok(self.directories[&dir].hides(name.as_bytes(), is_directory))
    }
}

/// Adds the changes of a commit that lie in the scope, and returns whether there are any. A file that moves out of the
/// scope counts as deleted.
fn add_commit(
    volume: &Volume,
    commit: &AuthoredCommit,
    scope: &HistoryScope,
    transitions: &mut EntryTransitions,
) -> VolumeResult<bool> {
    let old = volume.store.view_of(&commit.parents)?;
    let new = volume.store.view_of(&[commit.record])?;
    let mut hidden = None;
    if scope.hides_ignored {
        let heads = old.heads.iter().chain(new.heads.iter());
        let past = Vec::from_iter(heads.filter_map(|head| head.content));
        let filter = volume.export.clone_filter(&volume.view(), &past)?;
        hidden = Some(HiddenPaths::new(filter));
    }
    let mut is_shown = |file: &FileAppearance| -> VolumeResult<bool> {
        Ok(match &mut hidden {
            _ if !file.path.starts_with(&scope.below) => false,
            Some(hidden) => !hidden.hides(&file.path, file.is_dir())?,
            None => true,
        })
    };

    let mut has_changes = false;
    for (key, mut transition) in compare_with_parents(volume, &old, &new)? {
        for side in transition.sides() {
            if let Some(file) = side.as_ref()
                && !is_shown(file)?
            {
                *side = None;
            }
        }
        has_changes |= transition.is_change();
        if transition.before.is_some() || transition.after.is_some() {
            transitions.add(key, transition);
        }
    }
    Ok(has_changes)
}

/// Returns whether a program makes such a change when a person only looks at files, as an editor or `git status` does.
fn is_side_effect(change: &FileChangeReport) -> bool {
    let Some(name) = change.path.names().pop() else {
        return false;
    };
    let is_editor_file = companion_originals(name.as_bytes()).next().is_some();
    let is_index_update = change.is_git_internal()
        && name.as_bytes() == b"index"
        && change.change == FileChangeKind::Edited;
    is_editor_file || is_index_update
}

fn no_such_entry() -> CommandError {
    CommandError::failed("the history has no such entry, or the entry has changed nothing here")
        .hint("`cellfs log` and the view History of the web page list the entries")
}

/// Finds the entry that ends with the commit whose id starts with `name`.
pub(super) fn find_entry(volume: &Volume, name: &str) -> CommandResult<EntryCommits> {
    let repo = &volume.repo;
    let mut ids = repo.find_by_prefix(name).map_err(VolumeError::from)?;
    ids.retain(|id| git_commit::read(&**repo, id).is_ok());
    if ids.len() > 1 {
        let what = format!("several commits start with {name}");
        return Err(CommandError::failed(what).hint("give more digits of the id"));
    }
    let id = ids.pop().ok_or_else(no_such_entry)?;

    let find = || -> VolumeResult<_> {
        let mut walk = AuthoredCommitWalk::new(volume, &history_tip(&volume.view()).heads)?;
        while let Some(commit) = walk.next_commit()? {
            if commit.answers_to(id) {
                let run = CommitRunWalk::new(volume, &[commit.record])?.next_run()?;
                let entry = split_run(volume, run.unwrap_or_default())?.pop();
                return Ok(entry.filter(|entry| entry.last().record == commit.record));
            }
        }
        Ok(None)
    };
    repo.read_across_prunes(find)?.ok_or_else(no_such_entry)
}

/// Returns the name of the commit that this node has just made on `parents`.
pub(super) fn name_successor(volume: &Volume, parents: &[Oid]) -> VolumeResult<Option<Oid>> {
    let mut walk = AuthoredCommitWalk::new(volume, &history_tip(&volume.view()).heads)?;
    while let Some(commit) = walk.next_commit()?
        && !parents.contains(&commit.record)
    {
        if commit.node == volume.node() && commit.parents == parents {
            return Ok(Some(commit.name()));
        }
    }
    Ok(None)
}

impl HistoryService {
    /// Describes what an entry has changed in a scope, if anything.
    fn describe_entry(
        &self,
        volume: &Volume,
        entry: &EntryCommits,
        scope: &HistoryScope,
    ) -> VolumeResult<Option<HistoryEntry>> {
        let last = entry.last();
        let mut transitions = EntryTransitions::default();
        let mut time_ms = last.time_ms;
        let mut is_partial = false;
        for commit in &entry.commits {
            if transitions.0.len() > DESCRIBED_FILES_MAX {
                is_partial = true;
                time_ms = last.time_ms;
                break;
            }
            if add_commit(volume, commit, scope, &mut transitions)? {
                time_ms = commit.time_ms;
            }
        }
        transitions.simplify();
        let changes = transitions.describe();
        if changes.is_empty() {
            return Ok(None);
        }

        let signed = entry
            .commits
            .iter()
            .find(|commit| !commit.author.is_empty());
        let mut author = signed
            .map(|commit| commit.author.clone())
            .unwrap_or_default();
        if !last.is_by_client {
            use_current_name(&mut author, &last.node.to_string(), &self.members.names());
        }
        // A subject can name any file.
        let has_subject = !matches!(
            entry.kind,
            HistoryEntryKind::Writes | HistoryEntryKind::Adoption
        );
        let subject = (has_subject && !scope.is_for_token).then(|| last.subject.clone());
        let parents = Vec::from_iter(entry.commits[0].parents.iter().map(Oid::to_string));
        Ok(Some(HistoryEntry {
            id: last.name().to_string(),
            time: i64::try_from(time_ms / 1000).unwrap_or(i64::MAX),
            author,
            kind: entry.kind,
            subject,
            summary: summarize(&changes, is_partial),
            changes,
            more_changes: 0,
            partial: is_partial,
            before: (!parents.is_empty()).then(|| parents.join(".")),
        }))
    }

    /// Like [`Self::describe_entry`], with only the first changes.
    pub(super) fn outline_entry(
        &self,
        volume: &Volume,
        entry: &EntryCommits,
    ) -> CommandResult<HistoryEntry> {
        let described = self.describe_entry(volume, entry, &HistoryScope::default())?;
        described.map(keep_first_changes).ok_or_else(no_such_entry)
    }

    /// Describes the entries of a scope from newest to oldest, until `visit` returns false.
    fn visit_entries(
        &self,
        volume: &Volume,
        scope: &HistoryScope,
        mut visit: impl FnMut(HistoryEntry) -> bool,
    ) -> VolumeResult<()> {
        let mut walk = CommitRunWalk::new(volume, &history_tip(&volume.view()).heads)?;
        let mut waiting = BTreeMap::new();
        loop {
            // A later run can have an entry that is newer than the first entries of a long run.
            while let Some(newest) = waiting.last_entry()
                && walk.peek_stamp().is_none_or(|stamp| stamp <= *newest.key())
            {
                if let Some(entry) = self.describe_entry(volume, &newest.remove(), scope)?
                    && !visit(entry)
                {
                    return Ok(());
                }
            }
            let Some(run) = walk.next_run()? else {
                return Ok(());
            };
            if scope.below.is_root() || touches_path(volume, &run, &scope.below)? {
                let entries = split_run(volume, run)?.into_iter();
                waiting.extend(entries.map(|entry| (entry.last().stamp, entry)));
            }
        }
    }

    /// Finds the latest entry that a person can have meant by "what just happened".
    pub(super) fn find_latest_entry(&self, volume: &Volume) -> CommandResult<EntryCommits> {
        let mut latest = None;
        self.visit_entries(volume, &HistoryScope::default(), |entry| {
            let is_meant =
                entry.kind != HistoryEntryKind::Upkeep && !entry.changes.iter().all(is_side_effect);
            latest = is_meant.then_some(entry.id);
            !is_meant
        })?;
        let name = latest.ok_or_else(|| {
            CommandError::failed("the history has nothing to undo")
                .hint("run the command in the folder that you mean, or add --volume NAME")
        })?;
        find_entry(volume, &name)
    }

    /// Returns `None` for a file, whose log has every version.
    pub(super) fn list_entries(
        &self,
        command: &EntriesCommand,
    ) -> CommandResult<Option<HistoryEntryPage>> {
        let scope = &command.scope;
        let as_file = LogCommand {
            volume: scope.volume.clone(),
            path: Some(scope.below.clone()),
            limit: 1,
        };
        if self.file_log(&as_file)?.is_some() {
            return Ok(None);
        }

        let volume = self.volumes.require_received(scope.volume.clone())?;
        let wanted = command.skip as usize + command.limit as usize;
        let read = || -> VolumeResult<_> {
            let mut entries = Vec::new();
            self.visit_entries(&volume, scope, |entry| {
                entries.push(keep_first_changes(entry));
                entries.len() < wanted
            })?;
            Ok(entries)
        };
        let mut entries = volume.repo.read_across_prunes(read)?;

        if entries.len() < wanted && !scope.is_for_token {
            let history = self.volumes.history(&volume);
            let mut older = Vec::new();
            let room = wanted - entries.len();
            volume_log::complete(&history, &volume, &scope.below, &mut older, room)?;
            entries.extend(older.into_iter().map(|commit| HistoryEntry {
                summary: commit.describe(),
                id: commit.id,
                time: commit.time,
                author: commit.author,
                kind: HistoryEntryKind::BeforeCut,
                subject: None,
                changes: Vec::new(),
                more_changes: 0,
                partial: false,
                before: None,
            }));
        }
        entries.truncate(wanted);
        entries.drain(..entries.len().min(command.skip as usize));
        let is_shortened = shorten_json(&mut entries, REPORTED_BYTES_MAX) > 0;
        Ok(Some(HistoryEntryPage {
            entries,
            is_shortened,
        }))
    }

    pub(super) fn show_entry(&self, command: &EntryCommand) -> CommandResult<HistoryEntry> {
        let volume = self
            .volumes
            .require_received(command.scope.volume.clone())?;
        let commits = find_entry(&volume, &command.entry)?;
        let described = self.describe_entry(&volume, &commits, &command.scope)?;
        let mut entry = described.ok_or_else(no_such_entry)?;
        entry.more_changes = shorten_json(&mut entry.changes, REPORTED_BYTES_MAX);
        Ok(entry)
    }
}

/// Keeps the first change of each kind, so that many deletions hide no new file, and then the first others.
fn keep_first_changes(mut entry: HistoryEntry) -> HistoryEntry {
    let mut kinds = BTreeSet::new();
    let mut positions = Vec::from_iter(0..entry.changes.len());
    positions.sort_by_cached_key(|position| {
        let change = &entry.changes[*position];
        change.is_git_internal() || !kinds.insert(change.change)
    });
    positions.truncate(NAMED_CHANGES_MAX.max(kinds.len()));
    positions.sort_unstable();

    entry.more_changes = (entry.changes.len() - positions.len()) as u64;
    entry.changes = positions
        .iter()
        .map(|position| entry.changes[*position].clone())
        .collect();
    entry
}
