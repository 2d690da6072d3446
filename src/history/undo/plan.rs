//! Decides for each file of an entry, apart from all others, what the undo wants it to become.
//!
//! Threads: any that may block, or the volume's.

use std::collections::HashSet;

use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_model::merge::visible::VisibleEntry;
use cellfs_programs::saves::names::{companion_originals, is_earlier_version};
use cellfs_volume::VolumeResult;

use super::present::PresentFiles;
use super::reversal::{ContentJudge, keep_patterns, revert_transition};
use crate::entries::changes::{
    EntryTransitions, FileAppearance, FileTransition, NameInDirectory, NamedFileKey, look_alike,
};
use crate::entries::reports::UndoObstacle;
use crate::entries::stop_if_abandoned;

pub(super) const GIT_IGNORE_FILE: &[u8] = b".gitignore";
const IGNORE_FILES: [&[u8]; 2] = [GIT_IGNORE_FILE, b".cellfsignore"];

/// What an undo does to one file or directory.
#[derive(Debug)]
pub(super) struct FileReversal {
    /// The file before the entry.
    pub(super) original: Option<FileAppearance>,
    /// The present entry, from which `now` was read.
    pub(super) entry: Option<VisibleEntry>,
    pub(super) now: Option<FileAppearance>,
    /// The file after the undo. It has no meaning if there is an obstacle.
    pub(super) target: Option<FileAppearance>,
    /// Whether the target's content has later edits.
    pub(super) is_merged: bool,
    /// The path for the report.
    pub(super) shown: VolumePath,
    pub(super) obstacle: Option<UndoObstacle>,
}

impl FileReversal {
    pub(super) fn is_active(&self) -> bool {
        self.obstacle.is_none()
    }

    pub(super) fn is_dir(&self) -> bool {
        let mut sides = [&self.now, &self.original].into_iter().flatten();
        sides.any(FileAppearance::is_dir)
    }

    fn changes_place(&self) -> bool {
        let [from, to] =
            [&self.now, &self.target].map(|side| side.as_ref().map(|file| &file.place));
        from != to
    }

    /// Returns the present file if it is to leave its place.
    pub(super) fn departure(&self) -> Option<&FileAppearance> {
        self.now.as_ref().filter(|_| self.changes_place())
    }

    /// Returns the target if it is to come to its place.
    pub(super) fn arrival(&self) -> Option<&FileAppearance> {
        self.target.as_ref().filter(|_| self.changes_place())
    }

    /// Returns the target if its content is to be written.
    pub(super) fn new_content(&self) -> Option<&FileAppearance> {
        let present = self.now.as_ref().map(|now| now.content);
        self.target
            .as_ref()
            .filter(|target| Some(target.content) != present)
    }

    /// Returns whether the target has other content than the file had before the entry.
    pub(super) fn keeps_later_content(&self) -> bool {
        let old = self.original.as_ref().map(|original| original.content);
        self.target
            .as_ref()
            .is_some_and(|target| Some(target.content) != old)
    }

    pub(super) fn block(&mut self, obstacle: UndoObstacle) {
        self.obstacle.get_or_insert(obstacle);
    }

    /// Makes sure that an ignore file keeps its place and its patterns.
    fn spare_ignore_rules(&mut self, present: &PresentFiles<'_>) -> Result<(), UndoObstacle> {
        let is_ignore_file = |now: &&FileAppearance| {
            !now.is_dir() && IGNORE_FILES.contains(&now.place.name.as_bytes())
        };
        let Some(now) = self.now.as_ref().filter(is_ignore_file) else {
            return Ok(());
        };
        let target = self
            .target
            .as_mut()
            .filter(|target| target.place == now.place);
        let target = target.ok_or(UndoObstacle::IgnoreRules)?;
        if target.content != now.content {
            let texts = present
                .read_text(now)
                .ok()
                .zip(present.read_text(target).ok());
            let text = texts.and_then(|(now, reverted)| keep_patterns(&now, &reverted));
            let reverted = target.content;
            target.set_text(text.ok_or(UndoObstacle::IgnoreRules)?);
            self.is_merged |= target.content != reverted;
        }
        Ok(())
    }
}

/// Lets a directory that has taken the name of a deleted one stand for it, so that the files return into it.
fn find_successors(
    present: &mut PresentFiles<'_>,
    transitions: &EntryTransitions,
) -> VolumeResult<()> {
    let all = transitions.0.values().filter_map(|list| list.last());
    let deleted = all.filter(|last| last.after.is_none());
    let deleted = deleted.filter_map(|last| last.before.as_ref().filter(|file| file.is_dir()));
    let mut deleted = Vec::from_iter(deleted);
    deleted.sort_by_key(|dir| &dir.path);

    for dir in &deleted {
        let holder = present.find_at(&dir.place)?;
        let Some(holder) = holder.filter(|holder| !holder.dirs.is_empty()) else {
            continue;
        };
        // The undo moves a directory away that the entry has moved here.
        let own = transitions.0.get(&NamedFileKey::of(&holder));
        let was_moved = own.into_iter().flatten().any(|step| {
            let sides = step.before.as_ref().zip(step.after.as_ref());
            sides.is_some_and(|(before, after)| before.place != after.place)
        });
        if !was_moved && present.directory_ids(dir.record)?.is_empty() {
            present.set_successor(dir.record, holder.id());
        }
    }

    // A directory that has gone after the entry does not return, so only its path can tell where its files belong.
    let mut decided: HashSet<_> = deleted.iter().map(|dir| dir.record).collect();
    let steps = transitions.0.values().flatten();
    for file in steps.flat_map(|step| [&step.before, &step.after]).flatten() {
        let dir = file.place.dir;
        if decided.insert(dir) && present.directory_ids(dir)?.is_empty() {
            let mut names = file.path.names();
            names.pop();
            let holder = present.reader.at.lookup_path(&names)?;
            if let Some(holder) = holder.filter(|holder| !holder.dirs.is_empty()) {
                present.set_successor(dir, holder.id());
            }
        }
    }
    Ok(())
}

/// Leaves the swap and lock files deleted that an editor has removed after saving their document. Backups return.
fn forget_editor_files(transitions: &mut EntryTransitions) {
    let all = transitions.0.values().flatten();
    let saved = all
        .filter(|step| step.before.is_some())
        .filter_map(|step| step.after.as_ref());
    let saved: HashSet<_> = saved.map(|file| file.place.clone()).collect();
    transitions.0.retain(|_, list| {
        let [
            FileTransition {
                before: Some(file),
                after: None,
            },
        ] = list.as_slice()
        else {
            return true;
        };
        let own_name = file.place.name.as_bytes();
        if is_earlier_version(own_name) {
            return true;
        }
        let names = companion_originals(own_name);
        let mut names = names.filter_map(|name| EntryName::new(name).ok());
        let dir = file.place.dir;
        file.is_dir() || !names.any(|name| saved.contains(&NameInDirectory { dir, name }))
    });
}

/// Finds the present entry of a file. A file that has taken its place counts if it is what the undo would put there.
fn find_present_entry(
    present: &mut PresentFiles<'_>,
    transitions: &EntryTransitions,
    key: &NamedFileKey,
) -> VolumeResult<Option<VisibleEntry>> {
    if let Some(entry) = present.find_file(key)? {
        return Ok(Some(entry));
    }
    let last = transitions.0[key].last();
    let Some((old, after)) = last.and_then(|last| Some((last.before.as_ref()?, &last.after)))
    else {
        return Ok(None);
    };
    let holder = present.find_at(&after.as_ref().unwrap_or(old).place)?;
    let Some(holder) =
        holder.filter(|holder| !transitions.0.contains_key(&NamedFileKey::of(holder)))
    else {
        return Ok(None);
    };

    let found = present.reader.read(&holder)?;
    let mut known = [Some(old), after.as_ref()].into_iter().flatten();
    let is_same = known.any(|file| present.has_same_bytes(file, &found));
    Ok(is_same.then_some(holder))
}

fn plan_file(
    present: &mut PresentFiles<'_>,
    steps: &[FileTransition],
    entry: Option<VisibleEntry>,
) -> VolumeResult<FileReversal> {
    let now = entry
        .as_ref()
        .map(|entry| present.reader.read(entry))
        .transpose()?;
    let mut newest_first = steps.iter().rev();
    let reverted = newest_first.try_fold(now.clone(), |file, step| {
        revert_transition(step, file, present)
    });

    let past = steps
        .iter()
        .flat_map(|step| [&step.before, &step.after])
        .flatten();
    let shown = now.as_ref().or_else(|| past.clone().next());
    let mut reversal = FileReversal {
        original: steps.first().and_then(|first| first.before.clone()),
        shown: shown.map(|file| file.path.clone()).unwrap_or_default(),
        obstacle: reverted.as_ref().err().copied(),
        target: reverted.unwrap_or_else(|_| now.clone()),
        is_merged: false,
        now: now.clone(),
        entry,
    };
    let is_old = |new: &FileAppearance| past.clone().any(|old| old.content == new.content);
    reversal.is_merged = reversal.new_content().is_some_and(|new| !is_old(new));
    if reversal.is_active() && look_alike(reversal.now.as_ref(), reversal.target.as_ref()) {
        return Ok(reversal);
    }

    // Another author has created the same file, or a directory of the same name.
    let is_shared = |entry: &VisibleEntry| {
        entry.dirs.len() > 1
            || entry
                .versions
                .iter()
                .any(|version| version.id != entry.id())
    };
    if reversal.target.is_none() && reversal.entry.as_ref().is_some_and(is_shared) {
        reversal.block(UndoObstacle::ChangedLater);
    }
    if let Err(obstacle) = reversal.spare_ignore_rules(present) {
        reversal.block(obstacle);
    }
    if let Some(reason) = reversal
        .new_content()
        .and_then(|new| present.find_loss(new))
    {
        reversal.block(UndoObstacle::Content(reason));
    }
    if now.is_some_and(|now| !now.is_dir() && present.is_being_written(&now.path)) {
        reversal.block(UndoObstacle::InUse);
    }
    Ok(reversal)
}

/// Returns a reversal for each file that is not as the undo wants it already.
pub(super) fn plan_files(
    present: &mut PresentFiles<'_>,
    mut transitions: EntryTransitions,
) -> VolumeResult<Vec<FileReversal>> {
    find_successors(present, &transitions)?;
    for step in transitions.0.values_mut().flatten() {
        for file in step.sides().into_iter().flatten() {
            file.place.dir = present.resolve(file.place.dir)?;
        }
    }
    transitions.simplify();
    forget_editor_files(&mut transitions);

    let mut reversals = Vec::new();
    for (key, steps) in &transitions.0 {
        stop_if_abandoned()?;
        let entry = find_present_entry(present, &transitions, key)?;
        let reversal = plan_file(present, steps, entry)?;
        if !reversal.is_active() || !look_alike(reversal.now.as_ref(), reversal.target.as_ref()) {
            reversals.push(reversal);
        }
    }
    Ok(reversals)
}
