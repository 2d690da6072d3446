//! Looks for damage that the state directory has suffered while the node was stopped, and for a restore.
//!
//! Only the files that cannot show every loss by themselves are listed here. `docs/dev/storage-formats.md` has each
//! file's answer to damage.

use std::path::{Path, PathBuf};
use std::{fs, io};

use cellfs_base::damage_notes::DamageNotes;
use cellfs_base::state_origin::StateOrigin;
use cellfs_base::stop_record::StopRecord;
use cellfs_services::ordering::distrust_log;

const VOTER_LOGS: &str = "ordering/*/log";

/// The recorded files, each with what it holds. `*` stands for every name in a directory.
const RECORDED_FILES: [(&str, &str); 14] = [
    ("node.key", "this node's identity"),
    ("tokens", "the tokens of cellfs volume url"),
    ("tags", "this node's tags"),
    ("kv.json", "this node's entries of cellfs gossip kv"),
    ("remembered.toml", "the values of --name and --keep"),
    ("objects", "the list of objects"),
    (VOTER_LOGS, "this node's votes"),
    ("volumes/*/journal/*", "the latest writes"),
    ("volumes/*/git/config", "the settings of a repository"),
    ("volumes/*/adopted", "the list of adopted files"),
    ("volumes/*/away", "the list of copies"),
    ("volumes/*/content/away", "the list of copies"),
    ("volumes/*/lfs/heads", "the index of large files"),
    ("volumes/*/lfs/locks", "git-lfs locks"),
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

/// Records the files of a node that has stopped cleanly. Blocking.
pub(super) fn record_stop(state: &Path) {
    let paths = RECORDED_FILES
        .iter()
        .flat_map(|(pattern, _)| list_files(state, pattern));
    if let Err(error) = StopRecord::write(state, paths.collect()) {
        tracing::warn!(%error, "cannot record the clean stop, so the next start treats it as a crash");
    }
}

/// Notes the files that have changed since the stop, and whether the state is a copy. Blocking.
pub(super) fn check_at_start(state: &Path, stop: Option<StopRecord>) -> io::Result<()> {
    let changed = stop
        .map(|stop| stop.list_changed(state))
        .unwrap_or_default();
    for (pattern, content) in RECORDED_FILES {
        for path in list_files(state, pattern)
            .iter()
            .filter(|path| changed.contains(path))
        {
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
