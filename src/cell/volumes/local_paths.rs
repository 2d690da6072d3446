//! Reports the paths that stay on this node, and suggests directories for `.cellfsignore`.
//!
//! All functions block.

use cellfs_base::name::EntryName;
use cellfs_base::path::{VolumePath, quote_for_shell};
use cellfs_control::failure::CommandResult;
use cellfs_past::HistoryResult;
use cellfs_past::snapshot::{SnapshotDirId, VolumeSnapshot};
use cellfs_volume::LocalEntry;
use cellfs_volume::Volume;
use cellfs_volume::fs::history_tip;

use super::VolumeService;
use super::commands::IgnoreCommand;
use super::reports::{IgnoreReport, IgnoreSuggestion};

/// The most paths in an answer.
const PATHS_MAX: usize = 200;
/// The most warnings of one kind for a volume.
const WARNINGS_MAX: usize = 5;
/// A suggested directory has at least this many files, or this many bytes.
const SUGGESTED_SIZE: (u64, u64) = (100, 1_000_000);
const GENERATED_NAMES: [&str; 9] = [
    "node_modules",
    "target",
    ".venv",
    "__pycache__",
    ".tox",
    ".gradle",
    ".next",
    ".mypy_cache",
    ".terraform",
];
/// Files by which caches and Python environments mark their directory.
const MARKER_FILES: [&str; 2] = ["CACHEDIR.TAG", "pyvenv.cfg"];

fn is_one_of(names: &[&str], name: &EntryName) -> bool {
    names
        .iter()
        .any(|known| known.as_bytes() == name.as_bytes())
}

fn measure(
    snapshot: &VolumeSnapshot,
    path: VolumePath,
    dir: SnapshotDirId,
) -> HistoryResult<IgnoreSuggestion> {
    let mut dirs = vec![dir];
    let mut files = 0;
    let mut bytes = 0_u64;
    while let Some(dir) = dirs.pop() {
        for entry in snapshot.list(&dir)? {
            files += u64::from(entry.dir.is_none());
            bytes = bytes.saturating_add(snapshot.size(&entry)?);
            dirs.extend(entry.dir);
        }
    }
    Ok(IgnoreSuggestion { path, files, bytes })
}

fn suggest(snapshot: &VolumeSnapshot) -> HistoryResult<Vec<IgnoreSuggestion>> {
    let mut dirs = vec![(VolumePath::default(), snapshot.root())];
    let mut found = Vec::new();
    while let Some((path, dir)) = dirs.pop() {
        let entries = snapshot.list(&dir)?;
        let is_marked = || {
            entries
                .iter()
                .any(|entry| is_one_of(&MARKER_FILES, &entry.name))
        };
        let name = path.names().pop();
        if name.is_some_and(|name| is_one_of(&GENERATED_NAMES, &name) || is_marked()) {
            found.push(measure(snapshot, path, dir)?);
        } else {
            dirs.extend(
                entries
                    .into_iter()
                    .filter_map(|entry| Some((path.join(&entry.name), entry.dir?))),
            );
        }
    }
    found.retain(|directory| {
        directory.files >= SUGGESTED_SIZE.0 || directory.bytes >= SUGGESTED_SIZE.1
    });
    found.sort_by(|a, b| b.bytes.cmp(&a.bytes).then_with(|| a.path.cmp(&b.path)));
    Ok(found)
}

/// Returns the topmost local path that contains `path`, if `path` is local.
pub fn local_ancestor(volume: &Volume, path: &VolumePath) -> CommandResult<Option<VolumePath>> {
    let mut paths = volume.local_rules.paths()?.into_iter();
    Ok(paths.find(|local| path.starts_with(local)))
}

/// Returns the number of a volume's topmost local paths, and warnings about them.
pub fn summarize(volume: &Volume) -> (u64, Vec<String>) {
    let name = volume.name();
    let entries = match volume.local_rules.entries() {
        Ok(entries) => entries,
        Err(error) => {
            return (
                0,
                vec![format!(
                    "volume {name}: cannot list the local paths: {error}"
                )],
            );
        }
    };
    let (shown, orphans): (Vec<_>, Vec<_>) =
        entries.into_iter().partition(|entry| entry.path.is_some());
    let hiding = shown.iter().filter(|entry| entry.hides_replicated);
    let hiding = hiding.filter_map(|entry| entry.path.as_ref()).map(|path| {
        format!(
            "volume {name}: the local {path} hides a replicated entry of that name; remove or \
             rename the local one to see the other"
        )
    });
    let orphans = orphans.iter().map(|LocalEntry { stored_at, .. }| {
        format!(
            "volume {name}: the directory of a local entry was removed; copy what you need \
             from {}, then run: cellfs space remove {}",
            stored_at.display(),
            quote_for_shell(stored_at)
        )
    });
    let warnings = hiding.take(WARNINGS_MAX).chain(orphans.take(WARNINGS_MAX));
    (shown.len() as u64, warnings.collect())
}

impl VolumeService {
    /// Lists the paths that stay on this node, or suggests such paths.
    pub(crate) fn ignored(&self, request: IgnoreCommand) -> CommandResult<IgnoreReport> {
        let volume = self.require(request.volume)?;
        let mut report = IgnoreReport::default();
        if request.suggest {
            volume.commit_now()?;
            let now = history_tip(&volume.view());
            report.suggestions = suggest(&self.history(&volume).current_snapshot(&now))?;
        } else {
            report.local = volume.local_rules.paths()?;
        }
        let count = report.local.len() + report.suggestions.len();
        report.more = count.saturating_sub(PATHS_MAX) as u64;
        report.local.truncate(PATHS_MAX);
        report.suggestions.truncate(PATHS_MAX);
        Ok(report)
    }
}
