//! Keeps Syncthing from harming the devices with which it shares a directory of a folder.
//!
//! Syncthing takes whatever it finds beside its marker for the user's latest work. If it finds an older state there, it
//! deletes the newer files on all devices. Without the marker it stops. All functions block.

use std::ffi::OsStr;
use std::io::Read;
use std::path::Path;
use std::{fs, io};

use cellfs_base::config::KeepPolicy;
use cellfs_base::durable;
use cellfs_base::io_error::if_present;
use cellfs_base::path::VolumePath;
use cellfs_base::sync::lock;
use cellfs_past::{HistoryResult, HistoryTip};
use cellfs_programs::syncthing::{SyncthingFiles, ignore_file};
use cellfs_volume::fs::history_tip;
use cellfs_volume::{LocalEntry, Volume};

use super::VolumeService;
pub use cellfs_programs::syncthing::SYNCTHING_MARKER;

/// The name that a marker gets on a restored node.
const STOPPED_MARKER: &str = ".stfolder.restored";
const IGNORE_FILE: &str = ".stignore";
/// The rest of a longer ignore file is not read.
const IGNORE_BYTES_MAX: u64 = 64 << 10;
/// The most directories of one kind, or paths of one directory, that the warnings name.
const NAMED_MAX: usize = 5;

/// Renames the local markers of all volumes durably, in the state directory of a node that is not running yet.
pub fn stop_markers(state: &Path) -> io::Result<()> {
    let mut dirs = Vec::new();
    for volume in if_present(fs::read_dir(state.join("volumes")))?
        .into_iter()
        .flatten()
    {
        dirs.push(volume?.path().join("local"));
    }
    while let Some(dir) = dirs.pop() {
        // Syncthing runs as the same user, so it cannot work in a directory that the node cannot read.
        for entry in fs::read_dir(&dir).into_iter().flatten() {
            let entry = entry?;
            if entry.file_name() == SYNCTHING_MARKER {
                stop_marker(&dir)?;
            } else if entry.file_type()?.is_dir() {
                dirs.push(entry.path());
            }
        }
    }
    Ok(())
}

fn stop_marker(dir: &Path) -> io::Result<()> {
    let marker = dir.join(SYNCTHING_MARKER);
    let mut stopped = dir.join(STOPPED_MARKER);
    // An earlier restore may have left its own.
    while stopped.symlink_metadata().is_ok() {
        stopped.as_mut_os_string().push("~");
    }
    tracing::warn!(path = %stopped.display(), "the state was restored or moved, so Syncthing's marker gets a new name");
    let renamed = fs::rename(&marker, &stopped).and_then(|()| durable::sync_dir(dir));
    renamed.map_err(|error| {
        let what = format!(
            "cannot rename {}, which would let Syncthing delete newer files on your devices: {error}; remove it",
            marker.display()
        );
        io::Error::new(error.kind(), what)
    })
}

fn name_of(entry: &LocalEntry) -> &[u8] {
    let name = entry.stored_at.file_name();
    name.map(OsStr::as_encoded_bytes).unwrap_or_default()
}

fn dir_of(entry: &LocalEntry) -> Option<VolumePath> {
    let mut names = entry.path.as_ref()?.names();
    names.pop();
    Some(VolumePath::from_names(&names))
}

fn is_marker(entry: &&LocalEntry) -> bool {
    name_of(entry) == SYNCTHING_MARKER.as_bytes()
}

/// Returns the directories of a volume that have a local marker.
pub fn list_shared_dirs(volume: &Volume) -> Vec<VolumePath> {
    let entries = volume.local_rules.entries().unwrap_or_default();
    entries
        .iter()
        .filter(is_marker)
        .filter_map(dir_of)
        .collect()
}

/// Returns the whole lines at the start of the local ignore file beside a marker.
fn read_ignore_file(marker: &LocalEntry) -> io::Result<String> {
    let path = marker.stored_at.with_file_name(IGNORE_FILE);
    let mut text = String::new();
    if path.symlink_metadata()?.is_file() {
        let file = fs::File::open(path)?;
        file.take(IGNORE_BYTES_MAX).read_to_string(&mut text)?;
    }
    if text.len() as u64 == IGNORE_BYTES_MAX {
        text.truncate(text.rfind('\n').unwrap_or(0));
    }
    Ok(text)
}

/// Names the local paths below a marker's directory that Syncthing may send to the devices.
fn describe_sent_paths(marker: &LocalEntry, entries: &[LocalEntry]) -> Option<String> {
    let dir = dir_of(marker)?;
    let rules = read_ignore_file(marker).unwrap_or_default();
    let depth = dir.names().len();
    let is_sent = |path: &&VolumePath| {
        path.starts_with(&dir) && !ignore_file::holds_back(&rules, &path.names()[depth..])
    };
    let paths = entries.iter().filter_map(|entry| entry.path.as_ref());
    let mut sent = paths.filter(is_sent).map(VolumePath::for_shell);
    let named = Vec::from_iter(sent.by_ref().take(NAMED_MAX)).join(", ");
    if named.is_empty() {
        return None;
    }
    let more = if sent.next().is_some() {
        " and more"
    } else {
        ""
    };
    Some(format!(
        "Syncthing shares /{dir}, and may send these local paths to your devices: {named}{more}. Put their names at the \
         top of the local {IGNORE_FILE} of that directory, or move them elsewhere"
    ))
}

impl VolumeService {
    /// Lists Syncthing's replicated files outside the trash.
    pub fn list_syncthing_files(
        &self,
        volume: &Volume,
        now: &HistoryTip,
    ) -> HistoryResult<SyncthingFiles> {
        let mut indexes = lock(&self.state.syncthing_indexes);
        let index = indexes.entry(volume.name().clone()).or_default().clone();
        drop(indexes);
        let history = self.history(volume);
        let cache = history.source(&*now.stage).cache;
        Ok(lock(&index).list_files(&now.state, &now.stage, cache)?)
    }

    /// Returns the warnings for `cellfs status`. Other warnings say so if the volume cannot be read.
    pub fn syncthing_warnings(&self, volume: &Volume) -> Vec<String> {
        let mut warnings = Vec::new();
        let replicated = self.list_syncthing_files(volume, &history_tip(&volume.view()));
        let replicated = replicated.unwrap_or_default().marked_dirs;
        for dir in replicated.iter().take(NAMED_MAX) {
            warnings.push(format!(
                "Syncthing's marker {SYNCTHING_MARKER} in /{dir} is replicated, so a restored node cannot stop Syncthing \
                 from deleting newer files on your devices. Remove the marker. If Syncthing still shares the directory, \
                 name the marker in .cellfsignore, and create it again"
            ));
        }

        let entries = volume.local_rules.entries().unwrap_or_default();
        let is_stopped =
            |entry: &&LocalEntry| name_of(entry).starts_with(STOPPED_MARKER.as_bytes());
        let stopped = entries.iter().filter(is_stopped);
        for path in stopped
            .filter_map(|entry| entry.path.as_ref())
            .take(NAMED_MAX)
        {
            warnings.push(format!(
                "this node was restored or moved, so it has renamed Syncthing's marker to {}. Otherwise Syncthing would \
                 delete newer files on your devices. Stop Syncthing, remove its index (index-* in its home), remove the \
                 renamed marker, and start Syncthing again",
                path.for_shell()
            ));
        }

        let keeps_all = self.roles.shown_keep_policy() == KeepPolicy::All;
        for marker in entries.iter().filter(is_marker).take(NAMED_MAX) {
            warnings.extend(describe_sent_paths(marker, &entries));
            if let Some(dir) = dir_of(marker).filter(|_| !keeps_all) {
                warnings.push(format!(
                    "Syncthing shares /{dir}, but this node does not keep all large files, so your devices lack them \
                     while other nodes are away; run: cellfs config set keep=all"
                ));
            }
        }

        let name = self.name_of(volume.name());
        let with_volume = |warning| format!("volume {name}: {warning}");
        warnings.into_iter().map(with_volume).collect()
    }
}
