//! The file `expected-files`, by which a node tells a file that it has lost from one that it never had.
//!
//! The list has one path a line. A running node renews it every few seconds, and a clean stop adds the transient files.
//! A dated backup has a list of its own.
//!
//! Invariant: the node removes no listed file, except with the whole directory of a volume or of the membership.
//! Threads: any that may block, one writer at a time.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use cellfs_base::damage_notes::DamageNotes;
use cellfs_base::id::VolumeName;
use cellfs_base::io_error::if_present;
use cellfs_base::{durable, state_text};

use super::{DeclaredFile, LossAnswer, STATE_FILES};

/// The name of the list in a state directory.
pub const FILE_NAME: &str = "expected-files";
/// A node writes this file at each start, when it has a key and a membership.
const START_MARK: &str = "cell/generation";

/// A file that a node had, and has no more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostFile {
    /// The path from the state directory.
    pub path: PathBuf,
    /// The kind of the file.
    pub declared: &'static DeclaredFile,
}

/// Whether a node can still change its files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeActivity {
    /// The node runs, or has ended without a clean stop.
    Running,
    /// The node has stopped cleanly.
    Stopped,
}

impl NodeActivity {
    fn watches(self, file: &DeclaredFile) -> bool {
        file.on_loss != LossAnswer::Ignored && (self == Self::Stopped || !file.is_transient)
    }
}

fn read(state: &Path) -> BTreeSet<PathBuf> {
    let text = state_text::read_or_empty(&state.join(FILE_NAME));
    text.lines().map(PathBuf::from).collect()
}

/// Replaces the list durably.
///
/// # Errors
/// Fails on an I/O error.
pub fn write(state: &Path, paths: &BTreeSet<PathBuf>) -> io::Result<()> {
    let lines = paths.iter().map(|path| format!("{}\n", path.display()));
    state_text::write(&state.join(FILE_NAME), &String::from_iter(lines))
}

/// Removes the list. The call must precede the removal of a listed file.
///
/// # Errors
/// Fails on an I/O error.
pub fn remove(state: &Path) -> io::Result<()> {
    if if_present(fs::remove_file(state.join(FILE_NAME)))?.is_some() {
        durable::sync_dir(state)?;
    }
    Ok(())
}

/// Lists the files that a new list would have.
#[must_use]
pub fn list_present(state: &Path, activity: NodeActivity) -> BTreeSet<PathBuf> {
    let watched = STATE_FILES.iter().filter(|file| activity.watches(file));
    watched.flat_map(|file| file.list_in(state)).collect()
}

/// Brings the list up to date. Writes only if the list changes.
///
/// # Errors
/// Fails on an I/O error.
pub fn renew(state: &Path, activity: NodeActivity) -> io::Result<()> {
    let stored = read(state);
    // A file that goes while the node runs is lost too. Only a volume can be removed and created again meanwhile.
    let mut paths = stored.clone();
    paths.retain(|path| !path.starts_with("volumes"));
    paths.extend(list_present(state, activity));
    if paths == stored {
        return Ok(());
    }
    write(state, &paths)
}

/// Lists the directories of the volumes that have files in the list, whether or not they still exist.
#[must_use]
pub fn list_volumes(state: &Path) -> BTreeSet<PathBuf> {
    let files = read(state).into_iter();
    let of_volumes = files.filter(|path| path.starts_with("volumes"));
    BTreeSet::from_iter(of_volumes.map(|path| path.iter().take(2).collect()))
}

/// Lists the volumes that have files in the list, and whose whole directory has gone.
#[must_use]
pub fn list_missing_volumes(state: &Path) -> Vec<VolumeName> {
    let mut dirs = list_volumes(state);
    dirs.retain(|dir| !state.join(dir).is_dir());
    let to_id = |dir: &PathBuf| dir.file_name()?.to_str()?.parse().ok();
    dirs.iter().filter_map(to_id).collect()
}

/// Leaves a note that the whole directory of a volume has gone, unless there is such a note.
///
/// # Errors
/// Fails on an I/O error.
pub fn note_lost_volume(state: &Path, dir: &Path) -> io::Result<()> {
    let notes = DamageNotes::in_dir(state);
    let note = format!(
        "{} is missing, and held this node's copy of a volume",
        dir.display()
    );
    let is_noted = |warning: &String| warning.starts_with(&note);
    if notes.list_warnings().iter().any(is_noted) {
        return Ok(());
    }
    notes.add(&note)
}

/// Returns the directory with which a file may go. People remove a membership or a volume to begin it afresh, and a
/// second disk may be absent.
fn find_unit(path: &Path, declared: &DeclaredFile) -> PathBuf {
    if declared.on_loss == LossAnswer::EndsMembership || path.starts_with("cell") {
        return PathBuf::from("cell");
    }
    if !path.starts_with("volumes") {
        return PathBuf::new();
    }
    let volume: PathBuf = path.iter().take(2).collect();
    let second_disk = volume.join("content");
    if declared.follows_content && path.starts_with(&second_disk) {
        second_disk
    } else {
        volume
    }
}

/// Lists the files that have gone since a node with this `activity` last renewed the list.
#[must_use]
pub fn list_lost(state: &Path, activity: NodeActivity) -> Vec<LostFile> {
    let mut paths = read(state);
    // Without its membership a node would found a new cell, so these files must be missed even without a list.
    if state.join(START_MARK).exists() {
        for file in STATE_FILES {
            if file.on_loss == LossAnswer::EndsMembership {
                paths.insert(PathBuf::from(file.pattern));
            }
        }
    }

    let mut lost = Vec::new();
    for path in paths {
        let Some(declared) = DeclaredFile::find(&path) else {
            continue;
        };
        let metadata = state.join(&path).symlink_metadata();
        if activity.watches(declared)
            && metadata.is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
            && state.join(find_unit(&path, declared)).is_dir()
        {
            lost.push(LostFile { path, declared });
        }
    }
    lost
}

#[cfg(test)]
mod tests {
    use super::NodeActivity::{Running, Stopped};
    use super::*;

    const FILES: [&str; 8] = [
        "node.key",
        "cell/log",
        "cell/generation",
        "tags",
        "retention",
        "volumes/a/journal/1.log",
        "volumes/a/content/away",
        "volumes/a/void-purges",
    ];

    fn create_state() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for path in FILES.map(|name| dir.path().join(name)) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "x").unwrap();
        }
        dir
    }

    fn list_names(state: &Path, activity: NodeActivity) -> String {
        let lost = list_lost(state, activity);
        Vec::from_iter(lost.iter().map(|file| file.path.to_str().unwrap())).join(" ")
    }

    #[test]
    fn a_file_is_missed_unless_it_is_a_cache_or_has_gone_with_its_directory() {
        for (removed, activity, missed) in [
            ("tags retention", Running, "tags"),
            ("node.key", Running, "node.key"),
            ("node.key cell", Running, ""),
            ("cell/log expected-files", Running, "cell/log"),
            ("volumes/a/journal", Running, ""),
            ("volumes/a/journal", Stopped, "volumes/a/journal/1.log"),
            ("volumes/a/void-purges", Running, "volumes/a/void-purges"),
            ("volumes/a/content/away", Running, "volumes/a/content/away"),
            ("volumes/a/content", Running, ""),
            ("volumes/a", Stopped, ""),
        ] {
            let dir = create_state();
            renew(dir.path(), Stopped).unwrap();
            for path in removed.split(' ').map(|name| dir.path().join(name)) {
                if path.is_dir() {
                    fs::remove_dir_all(path).unwrap();
                } else {
                    fs::remove_file(path).unwrap();
                }
            }
            assert_eq!(list_names(dir.path(), activity), missed, "{removed}");
        }
    }

    #[test]
    fn a_file_that_goes_while_the_node_runs_stays_in_the_list() {
        let dir = create_state();
        renew(dir.path(), Running).unwrap();
        fs::remove_file(dir.path().join("tags")).unwrap();
        renew(dir.path(), Stopped).unwrap();
        assert_eq!(list_names(dir.path(), Stopped), "tags");
    }
}
