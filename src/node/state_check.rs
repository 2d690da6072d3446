//! Looks for the damage and the losses that the state directory has suffered, and for a restore.
//!
//! The declarations of [`cellfs_commits::state_files`] say which files are checked, and what the node does about each.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use cellfs_base::damage_notes::DamageNotes;
use cellfs_base::jobs::{self, Jobs};
use cellfs_base::state_origin::StateOrigin;
use cellfs_base::stop_record::StopRecord;
use cellfs_base::{durable, tasks};
use cellfs_cell::members::standing::NodeStanding;
use cellfs_cell::volumes::awaited::AwaitedMarks;
use cellfs_cell::volumes::syncthing;
use cellfs_commits::state_files::expected;
use cellfs_commits::state_files::expected::{LostFile, NodeActivity};
use cellfs_commits::state_files::{
    DamageAnswer, DeclaredFile, JOURNALS, LossAnswer, SHALLOW_COMMITS, STATE_FILES, VOTER_LOGS,
    VOTER_SNAPSHOTS, list_paths,
};
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_interfaces::fuse::folders::FolderTable;
use cellfs_ordering::{distrust_log, replace_lost_log};
use cellfs_removal::repair_shallow_file;

/// The time after which a new file is in the list of expected files.
const RENEWAL_PAUSE: Duration = Duration::from_secs(5);

/// Lists the journals that have no byte left. A crash can leave an empty segment, but only beside an older one, or in a
/// volume without commits. A volume that was once open has a segment, even if it has lost its commits too.
fn list_emptied_journals(state: &Path) -> Vec<PathBuf> {
    let to_journal = |file: &PathBuf| PathBuf::from_iter(file.iter().take(2)).join("journal");
    let segments = JOURNALS.list_in(state);
    let mut volumes = expected::list_volumes(state);
    volumes.retain(|dir| state.join(dir).is_dir());
    let mut journals = BTreeSet::from_iter(volumes.iter().map(to_journal));
    journals.retain(|journal| !segments.iter().any(|segment| segment.starts_with(journal)));

    let packs = list_paths(state, "volumes/*/git/objects/pack/*");
    journals.extend(packs.iter().map(to_journal));
    for segment in segments {
        if state
            .join(&segment)
            .metadata()
            .is_ok_and(|file| file.len() > 0)
        {
            journals.retain(|journal| !segment.starts_with(journal));
        }
    }
    journals.into_iter().collect()
}

/// Lets the node withhold each volume whose whole directory has gone. Leaves a note if no other member can send it.
fn answer_lost_volumes(state: &Path) -> io::Result<()> {
    for id in expected::list_missing_volumes(state) {
        AwaitedMarks(state).mark_lost(&id)?;
        if !NodeStanding::read(state).has_other_members() {
            expected::note_lost_volume(state, &state.join("volumes").join(id.as_str()))?;
        }
    }
    Ok(())
}

/// Gives each pack without an index, and each index without a pack, an empty partner. The pair is then repaired like
/// any damaged one. Otherwise the lone file would be deleted as the leftover of a crash.
fn complete_packs(state: &Path) -> io::Result<()> {
    for path in list_paths(state, "volumes/*/git/objects/pack/*") {
        let partner = match path.extension().and_then(|extension| extension.to_str()) {
            Some("pack") => state.join(path.with_extension("idx")),
            Some("idx") => state.join(path.with_extension("pack")),
            _ => continue,
        };
        if !partner.exists() {
            tracing::error!(path = %partner.display(), "a file of a pack is missing");
            fs::File::create(partner)?;
        }
    }
    Ok(())
}

/// Rebuilds the damaged list of a volume's cut commits, or else leaves a note.
fn repair_or_note_shallow_file(state: &Path, path: &Path) -> io::Result<()> {
    tracing::warn!(path = %path.display(), "rebuilding the damaged list of pruned commits");
    let volume = path.ancestors().nth(2).unwrap_or(path);
    let Err(error) = repair_shallow_file(volume) else {
        return Ok(());
    };
    let note = format!(
        "{} is damaged, and cannot be rebuilt: {error}",
        path.display()
    );
    DamageNotes::in_dir(state).add(&note)
}

/// Keeps the lists of expected files and of remembered folders up to date while the node runs.
pub(super) fn watch_files(jobs: &Jobs, state: &Path, folders: &Arc<FolderTable>) {
    let state = state.to_owned();
    let folders = folders.clone();
    jobs.spawn("state-files", move || {
        renew_lists(state.clone(), folders.clone())
    });
}

async fn renew_lists(state: PathBuf, folders: Arc<FolderTable>) {
    loop {
        let state = state.clone();
        let folders = folders.clone();
        let renewal = tasks::spawn_blocking(move || {
            folders.follow_moves();
            expected::renew(&state, NodeActivity::Running)
        });
        // Other jobs report a disk that is full or fails.
        if let Ok(Err(error)) = jobs::round(renewal).await {
            tracing::debug!(%error, "cannot renew the list of expected files");
        }
        tokio::time::sleep(RENEWAL_PAUSE).await;
    }
}

/// Records the files of a node that has stopped cleanly. Blocking.
pub(super) fn record_stop(state: &Path) {
    if let Err(error) = expected::renew(state, NodeActivity::Stopped) {
        tracing::warn!(%error, "cannot list the state files, so the next start may not notice a lost one");
    }
    let recorded = STATE_FILES.iter().filter(|file| file.is_recorded_at_stop());
    let mut paths = Vec::from_iter(recorded.flat_map(|file| file.list_in(state)));
    paths.push(PathBuf::from(expected::FILE_NAME));
    if let Err(error) = StopRecord::write(state, paths) {
        tracing::warn!(%error, "cannot record the clean stop, so the next start treats it as a crash");
    }
}

/// Lists the files again after a start that has failed, so that the next start still misses a lost one. Blocking.
pub(super) fn record_failure(state: &Path, failure: &CommandError) {
    if state.join(expected::FILE_NAME).exists() {
        return;
    }
    let mut paths = expected::list_present(state, NodeActivity::Running);
    // The remedy for a damaged file is often to remove it.
    paths.retain(|path| !failure.what.contains(&*state.join(path).to_string_lossy()));
    if let Err(error) = expected::write(state, &paths) {
        tracing::warn!(%error, "cannot list the state files, so the next start may not notice a lost one");
    }
}

/// What the previous run has left for the check. It must be read before the state directory is locked or converted.
#[derive(Debug)]
pub(super) struct LastRun {
    /// After a clean stop, the files that have changed since.
    changed: Option<Vec<PathBuf>>,
    /// Whether the list of expected files is that of a clean stop.
    activity: NodeActivity,
}

impl LastRun {
    pub(super) fn read(state: &Path) -> Self {
        let stop = StopRecord::read(state);
        // If the record does not have the list, the list is older than the stop.
        let has_list = |stop: &StopRecord| stop.has(Path::new(expected::FILE_NAME));
        let activity = if stop.as_ref().is_some_and(has_list) {
            NodeActivity::Stopped
        } else {
            NodeActivity::Running
        };
        let changed = stop.map(|stop| stop.list_changed(state));
        Self { changed, activity }
    }
}

/// Answers the damage of one file, or a loss that counts as damage. `what` says what has happened to the file.
fn answer_damage(state: &Path, path: &Path, file: &DeclaredFile, what: &str) -> io::Result<()> {
    let path = state.join(path);
    if *file == SHALLOW_COMMITS {
        return repair_or_note_shallow_file(state, &path);
    }
    if *file == VOTER_LOGS {
        distrust_log(&path)?;
    }
    // The owner of such a file repairs it.
    if file.on_damage == DamageAnswer::Repaired {
        return Ok(());
    }
    let note = format!("{} {what} {}", path.display(), file.content);
    DamageNotes::in_dir(state).add(&note)
}

/// Answers each file that is in `changed`, or has a broken envelope.
fn check_for_damage(state: &Path, changed: &[PathBuf]) -> io::Result<()> {
    const DAMAGED: &str = "was damaged or edited while the node was stopped, and holds";
    for file in STATE_FILES.iter().filter(|file| file.is_recorded_at_stop()) {
        for path in file.list_in(state) {
            if changed.contains(&path) || file.has_broken_envelope(&state.join(&path)) {
                answer_damage(state, &path, file, DAMAGED)?;
            }
        }
    }
    Ok(())
}

/// Lets the node go on without a lost file.
fn answer_loss(state: &Path, lost: &LostFile) -> io::Result<()> {
    const MISSING: &str = "is missing, and held";
    let path = state.join(&lost.path);
    if lost.declared.on_loss == LossAnswer::CountsAsDamage {
        durable::create_dirs(path.parent().unwrap_or(state))?;
        durable::replace(&path, b"", 0o600)?;
        return answer_damage(state, &lost.path, lost.declared, MISSING);
    }
    let note = format!("{} {MISSING} {}", path.display(), lost.declared.content);
    DamageNotes::in_dir(state).add(&note)?;
    if [VOTER_LOGS, VOTER_SNAPSHOTS].contains(lost.declared) {
        replace_lost_log(&path.with_file_name("log"))?;
    }
    Ok(())
}

/// Returns the error for files without which the node does not start.
fn refuse_start(state: &Path, lost: &[LostFile]) -> CommandError {
    let describe = |file: &LostFile| {
        let path = state.join(&file.path);
        format!(
            "{} is missing, and held {}",
            path.display(),
            file.declared.content
        )
    };
    let what = Vec::from_iter(lost.iter().map(describe)).join("; ");
    let ends_membership = |file: &LostFile| file.declared.on_loss == LossAnswer::EndsMembership;
    let way_on = if lost.iter().any(ends_membership) {
        let cell = state.join("cell");
        format!(
            "remove {}, and join again with a ticket; the files are kept",
            cell.display()
        )
    } else {
        let list = state.join(expected::FILE_NAME);
        format!(
            "remove {} to start without it; other members then send the cell's settings and revocations again",
            list.display()
        )
    };
    CommandError::failed(what).hint(format!("restore the file from a backup, or {way_on}"))
}

/// Answers the files that have gone. Returns those without which the node does not start.
fn check_for_losses(state: &Path, activity: NodeActivity) -> io::Result<Vec<LostFile>> {
    // After `cellfs node restart` programs are using the folders, so the node must keep running.
    let may_refuse = !cellfs_control::restart::takes_over();
    let mut needed = Vec::new();
    let lost = expected::list_lost(state, activity);
    for file in &lost {
        match file.declared.on_loss {
            LossAnswer::Refused if may_refuse => needed.push(file.clone()),
            LossAnswer::EndsMembership => needed.push(file.clone()),
            _ => answer_loss(state, file)?,
        }
    }
    for journal in list_emptied_journals(state) {
        if !lost.iter().any(|file| file.path.starts_with(&journal)) {
            answer_damage(state, &journal, &JOURNALS, "is empty, and held")?;
        }
    }

    answer_lost_volumes(state)?;

    // The start itself replaces some files, so the list begins anew once the node runs.
    if needed.is_empty() {
        expected::remove(state)?;
    } else {
        let mut paths = expected::list_present(state, NodeActivity::Running);
        paths.extend(needed.iter().map(|file| file.path.clone()));
        expected::write(state, &paths)?;
    }
    Ok(needed)
}

/// Notes whether the state directory is a copy.
fn check_origin(state: &Path) -> io::Result<()> {
    let origin = StateOrigin::read(state)?;
    if origin.is_stored(state) {
        return Ok(());
    }
    // The note comes last, so that a start after a crash repeats this.
    if origin.copied_ms.is_some() {
        syncthing::stop_markers(state)?;
    }
    // On other disks, each log recognizes a copy by itself.
    if origin.copied_ms.is_some() && !origin.has_creation_times() {
        for path in VOTER_LOGS.list_in(state) {
            distrust_log(&state.join(path))?;
        }
    }
    if let Err(error) = origin.store(state) {
        tracing::warn!(%error, "cannot note the origin of the state directory");
    }
    Ok(())
}

/// Answers the files that are damaged, changed or lost, and notes whether the state is a copy. Blocking.
pub(super) fn check_at_start(state: &Path, last_run: LastRun) -> CommandResult<()> {
    if last_run.changed.is_some() {
        complete_packs(state)?;
    }
    let changed = last_run.changed.unwrap_or_default();
    check_for_damage(state, &changed)?;
    let needed = check_for_losses(state, last_run.activity)?;
    StopRecord::remove(state)?;
    if !needed.is_empty() {
        return Err(refuse_start(state, &needed));
    }
    Ok(check_origin(state)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(state: &Path) -> CommandResult<()> {
        check_at_start(state, LastRun::read(state))
    }

    #[test]
    fn lost_settings_stop_each_start_until_a_person_accepts_the_loss() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path();
        fs::create_dir(state.join("cell")).unwrap();
        for name in ["lock", "cell/settings", "tags"] {
            fs::write(state.join(name), "1").unwrap();
        }
        expected::renew(state, NodeActivity::Running).unwrap();
        fs::remove_file(state.join("cell/settings")).unwrap();
        fs::remove_file(state.join("tags")).unwrap();
        for _ in 0..2 {
            let error = check(state).unwrap_err();
            assert!(error.what.contains("cell/settings is missing"), "{error:?}");
        }

        fs::remove_file(state.join(expected::FILE_NAME)).unwrap();
        check(state).unwrap();
        let notes = DamageNotes::in_dir(state).list_warnings();
        assert!(matches!(&notes[..], [note] if note.contains("tags is missing")));
    }

    #[test]
    fn a_failed_start_excuses_only_the_loss_of_the_file_that_it_names() {
        for (named, is_refused) in [("tags", true), ("cell/settings", false)] {
            let dir = tempfile::tempdir().unwrap();
            let state = dir.path();
            fs::create_dir(state.join("cell")).unwrap();
            for name in ["lock", "cell/settings"] {
                fs::write(state.join(name), "1").unwrap();
            }
            check(state).unwrap();
            let what = format!("{} is damaged", state.join(named).display());
            record_failure(state, &CommandError::failed(what));

            fs::remove_file(state.join("cell/settings")).unwrap();
            assert_eq!(check(state).is_err(), is_refused, "{named}");
        }
    }

    #[test]
    fn a_node_that_loses_its_marks_still_awaits_its_volumes() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path();
        let names = ["lock", "awaited/.list", "awaited/cell"];
        fs::create_dir(state.join("awaited")).unwrap();
        for name in names {
            fs::write(state.join(name), "").unwrap();
        }
        record_stop(state);
        fs::remove_dir_all(state.join("awaited")).unwrap();
        check(state).unwrap();
        assert!(names.iter().all(|name| state.join(name).exists()));
    }

    #[test]
    fn an_empty_journal_is_damage_once_the_volume_has_commits() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("volumes/cell");
        fs::write(dir.path().join("lock"), "1").unwrap();
        for (file, is_noted) in [("journal/1.log", false), ("git/objects/pack/1.pack", true)] {
            fs::create_dir_all(volume.join(file).parent().unwrap()).unwrap();
            fs::write(volume.join(file), "").unwrap();
            check(dir.path()).unwrap();
            assert_eq!(dir.path().join("damaged").exists(), is_noted);
        }
    }

    #[test]
    fn a_journal_that_is_lost_with_all_packs_is_damage_also_after_a_crash() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path();
        let segment = state.join("volumes/cell/journal/1.log");
        let config = state.join("volumes/cell/git/config");
        for path in [&state.join("lock"), &config, &segment] {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "1").unwrap();
        }
        expected::renew(state, NodeActivity::Running).unwrap();
        fs::remove_file(segment).unwrap();
        check(state).unwrap();
        let notes = DamageNotes::in_dir(state).list_warnings();
        assert!(matches!(&notes[..], [note] if note.contains("journal is empty")));
    }

    #[test]
    fn a_lone_node_names_a_volume_whose_whole_directory_has_gone() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path();
        let config = state.join("volumes/photos/git/config");
        fs::create_dir_all(config.parent().unwrap()).unwrap();
        for path in [&state.join("lock"), &config] {
            fs::write(path, "1").unwrap();
        }
        expected::renew(state, NodeActivity::Running).unwrap();
        fs::remove_dir_all(state.join("volumes")).unwrap();
        check(state).unwrap();
        let notes = DamageNotes::in_dir(state).list_warnings();
        assert!(matches!(&notes[..], [note] if note.contains("volumes/photos is missing")));
    }

    #[test]
    fn a_lost_segment_is_named_after_this_release_has_stopped_even_if_the_clock_went_back() {
        for is_earlier_release_last in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let state = dir.path();
            let journal = state.join("volumes/cell/journal");
            fs::create_dir_all(&journal).unwrap();
            for path in [
                state.join("lock"),
                journal.join("1.log"),
                journal.join("2.log"),
            ] {
                fs::write(path, "1").unwrap();
            }
            record_stop(state);
            let list = fs::File::open(state.join(expected::FILE_NAME)).unwrap();
            list.set_modified(std::time::UNIX_EPOCH).unwrap();
            if is_earlier_release_last {
                StopRecord::write(state, Vec::new()).unwrap();
            }

            fs::remove_file(journal.join("1.log")).unwrap();
            check(state).unwrap();
            let notes = DamageNotes::in_dir(state).list_warnings();
            let is_named = notes.iter().any(|note| note.contains("1.log is missing"));
            assert_eq!(is_named, !is_earlier_release_last, "{notes:?}");
        }
    }
}
