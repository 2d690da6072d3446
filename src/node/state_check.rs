//! Looks for damage that the state directory has suffered while the node was stopped, and for a restore.
//!
//! Only the files that cannot show every loss by themselves are listed here. `docs/dev/storage-formats.md` has each
//! file's answer to damage.

use std::path::{Path, PathBuf};
use std::{fs, io};

use cellfs_base::damage_notes::DamageNotes;
use cellfs_base::state_origin::StateOrigin;
use cellfs_base::state_text;
use cellfs_base::stop_record::StopRecord;
use cellfs_services::ordering::distrust_log;
use cellfs_volume::removal::repair_shallow_file;

const VOTER_LOGS: &str = "ordering/*/log";
const JOURNALS: &str = "volumes/*/journal/*";
/// These files are recorded too, but the node rebuilds them.
const SHALLOW_FILES: &str = "volumes/*/git/shallow";

/// The recorded files, each with what it holds. `*` stands for every name in a directory.
const RECORDED_FILES: [(&str, &str); 15] = [
    ("node.key", "this node's identity"),
    ("tokens", "the tokens of cellfs volume url"),
    ("tags", "this node's tags"),
    ("kv.json", "this node's entries of cellfs gossip kv"),
    ("remembered.toml", "the settings of cellfs config"),
    ("objects", "the list of objects"),
    (VOTER_LOGS, "this node's votes"),
    (JOURNALS, "the latest writes"),
    ("volumes/*/git/config", "the settings of a repository"),
    ("volumes/*/adopted", "the list of adopted files"),
    ("volumes/*/away", "the list of copies"),
    ("volumes/*/content/away", "the list of copies"),
    ("volumes/*/lfs/heads", "the index of large files"),
    ("volumes/*/lfs/locks", "git-lfs locks"),
    (
        "volumes/*/void-purges",
        "the list of a forgotten node's purges",
    ),
];

/// The files of [`state_text`].
const TEXT_FILES: [&str; 11] = [
    "tags",
    "kv.json",
    "departed-members",
    "upgraded-members",
    "mirrors/*",
    "volumes/*/lfs/locks",
    "volumes/*/pruned",
    "volumes/*/erased",
    "volumes/*/uncompacted",
    "volumes/*/former-heads",
    "volumes/*/void-purges",
];

/// Lists the files that match a pattern, by their paths from the state directory.
fn list_files(state: &Path, pattern: &str) -> Vec<PathBuf> {
    let mut paths = vec![PathBuf::new()];
    for name in pattern.split('/') {
        let extend = |dir: &PathBuf| {
            if name != "*" {
                return vec![dir.join(name)];
            }
            let entries = fs::read_dir(state.join(dir))
                .into_iter()
                .flatten()
                .flatten();
            entries.map(|entry| dir.join(entry.file_name())).collect()
        };
        paths = paths.iter().flat_map(extend).collect();
    }
    paths.retain(|path| state.join(path).is_file());
    paths
}

/// Returns whether a segment belongs to a journal that has lost all its bytes. A crash can leave an empty segment, but
/// only beside an older one, or in a volume without commits.
fn is_emptied_journal(segment: &Path) -> bool {
    let Some(volume) = segment.ancestors().nth(2) else {
        return false;
    };
    let is_empty = |path: &PathBuf| {
        volume
            .join(path)
            .metadata()
            .is_ok_and(|file| file.len() == 0)
    };
    list_files(volume, "journal/*").iter().all(is_empty)
        && !list_files(volume, "git/objects/pack/*").is_empty()
}

/// Gives each pack without an index, and each index without a pack, an empty partner. The pair is then repaired like
/// any damaged one. Otherwise the lone file would be deleted as the leftover of a crash.
fn complete_packs(state: &Path) -> io::Result<()> {
    for path in list_files(state, "volumes/*/git/objects/pack/*") {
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
    tracing::warn!(path = %path.display(), "rebuilding the damaged list of cut commits");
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

/// Records the files of a node that has stopped cleanly. Blocking.
pub(super) fn record_stop(state: &Path) {
    let patterns = RECORDED_FILES.map(|(pattern, _)| pattern);
    let paths = patterns
        .into_iter()
        .chain([SHALLOW_FILES])
        .flat_map(|pattern| list_files(state, pattern));
    if let Err(error) = StopRecord::write(state, paths.collect()) {
        tracing::warn!(%error, "cannot record the clean stop, so the next start treats it as a crash");
    }
}

/// Gives the files with text the form that releases before 0.3.0 read. Blocking.
pub(super) fn make_texts_bare(state: &Path) -> io::Result<()> {
    let mut paths = TEXT_FILES
        .iter()
        .flat_map(|pattern| list_files(state, pattern));
    paths.try_for_each(|path| state_text::make_bare(&state.join(path)))
}

/// Notes the files that are damaged or have changed since the stop, and whether the state is a copy. Blocking.
pub(super) fn check_at_start(state: &Path, stop: Option<StopRecord>) -> io::Result<()> {
    let tags = state.join("tags");
    // An earlier release left an empty file for no tags. Only that release also left no origin.
    if !StateOrigin::exists(state) && tags.metadata().is_ok_and(|file| file.len() == 0) {
        fs::remove_file(tags)?;
    }

    if stop.is_some() {
        complete_packs(state)?;
    }
    let changed = stop
        .map(|stop| stop.list_changed(state))
        .unwrap_or_default();
    for (pattern, content) in RECORDED_FILES {
        let is_damaged = |path: &PathBuf| {
            changed.contains(path)
                || pattern == JOURNALS && is_emptied_journal(&state.join(path))
                || TEXT_FILES.contains(&pattern) && state_text::read(&state.join(path)).is_err()
        };
        for path in list_files(state, pattern).into_iter().filter(is_damaged) {
            let path = state.join(path);
            if pattern == VOTER_LOGS {
                distrust_log(&path)?;
            }
            let note = format!(
                "{} was damaged or edited while the node was stopped, and holds {content}",
                path.display()
            );
            DamageNotes::in_dir(state).add(&note)?;
        }
    }
    for path in list_files(state, SHALLOW_FILES) {
        if changed.contains(&path) {
            repair_or_note_shallow_file(state, &state.join(path))?;
        }
    }
    StopRecord::remove(state)?;

    let origin = StateOrigin::read(state)?;
    if origin.is_stored(state) {
        return Ok(());
    }
    // On other disks, each log recognizes a copy by itself.
    if origin.copied_ms.is_some() && !origin.has_creation_times() {
        for path in list_files(state, VOTER_LOGS) {
            distrust_log(&state.join(path))?;
        }
    }
    if let Err(error) = origin.store(state) {
        tracing::warn!(%error, "cannot note the origin of the state directory");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_tags_are_damage_unless_an_earlier_release_has_left_them() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path();
        fs::write(state.join("lock"), "1").unwrap();
        for is_noted in [false, true] {
            fs::write(state.join("tags"), "").unwrap();
            check_at_start(state, None).unwrap();
            assert_eq!(state.join("damaged").exists(), is_noted);
        }
    }

    #[test]
    fn an_empty_journal_is_damage_once_the_volume_has_commits() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("volumes/cell");
        fs::write(dir.path().join("lock"), "1").unwrap();
        for (file, is_noted) in [("journal/1.log", false), ("git/objects/pack/1.pack", true)] {
            fs::create_dir_all(volume.join(file).parent().unwrap()).unwrap();
            fs::write(volume.join(file), "").unwrap();
            check_at_start(dir.path(), None).unwrap();
            assert_eq!(dir.path().join("damaged").exists(), is_noted);
        }
    }

    #[test]
    fn an_earlier_release_gets_bare_texts() {
        let dir = tempfile::tempdir().unwrap();
        let locks = dir.path().join("volumes/cell/lfs/locks");
        fs::create_dir_all(locks.parent().unwrap()).unwrap();
        state_text::write(&locks, "{}").unwrap();
        make_texts_bare(dir.path()).unwrap();
        assert_eq!(fs::read(locks).unwrap(), b"{}");
    }
}
