//! Serves `cellfs diff`, for which the node writes both states to files. Threads: any that may block.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use super::HistoryService;
use super::commands::DiffCommand;
use super::reports::DiffExport;
use crate::base::name::EntryName;
use crate::base::path::VolumePath;
use crate::control::failure::{CommandError, CommandResult};
use crate::fs::history_tip;
use crate::model::history::HistoryError;
use crate::model::history::snapshot::{SnapshotDirId, SnapshotEntry, VolumeSnapshot};
use crate::model::record::model::FileKind;

/// Maximum number of differing files per diff.
const DIFFERING_MAX: usize = 1_000;

/// A differing path with the old and the new entry.
type DiffPair = (VolumePath, Option<SnapshotEntry>, Option<SnapshotEntry>);

/// Returns the files and symlinks that differ between two states of a path.
fn diff_entries(
    path: &VolumePath,
    (a, x): (&VolumeSnapshot, Option<SnapshotEntry>),
    (b, y): (&VolumeSnapshot, Option<SnapshotEntry>),
) -> CommandResult<Vec<DiffPair>> {
    let mut out = Vec::new();
    let mut todo = vec![(path.clone(), x, y)];
    while let Some((path, x, y)) = todo.pop() {
        let dir = |e: &Option<SnapshotEntry>| e.as_ref().and_then(|e| e.dir.clone());
        if dir(&x).is_some() || dir(&y).is_some() {
            let list = |past: &VolumeSnapshot,
                        d: Option<SnapshotDirId>|
             -> CommandResult<BTreeMap<EntryName, SnapshotEntry>> {
                let all = d.map(|d| past.list(&d)).transpose()?.unwrap_or_default();
                Ok(all.into_iter().map(|e| (e.name.clone(), e)).collect())
            };
            let (mut l, r) = (list(a, dir(&x))?, list(b, dir(&y))?);
            for (name, e) in r {
                let other = l.remove(&name);
                todo.push((path.join(&name), other, Some(e)));
            }
            for (name, e) in l {
                todo.push((path.join(&name), Some(e), None));
            }
        }
        let file = |e: Option<SnapshotEntry>| e.filter(|e| e.dir.is_none());
        let (x, y) = (file(x), file(y));
        let facts = |e: &Option<SnapshotEntry>| {
            let e = e.as_ref()?;
            Some((e.kind, e.blob, e.mode & 0o100))
        };
        if facts(&x) != facts(&y) {
            out.push((path, x, y));
        }
        if out.len() > DIFFERING_MAX {
            let what = format!("more than {DIFFERING_MAX} files differ");
            return Err(CommandError::failed(what).hint("compare a subdirectory instead"));
        }
    }
    out.sort_by(|a, b| a.0.cmp(&b.0));
    Ok(out)
}

fn export_entry(to: &Path, past: &VolumeSnapshot, e: &SnapshotEntry) -> CommandResult<()> {
    if let Some(above) = to.parent() {
        fs::create_dir_all(above)?;
    }
    // A large file is exported as a git-lfs pointer, because a line diff of the content is useless.
    let bytes = past.git_bytes(e)?;
    if e.kind == FileKind::Symlink {
        return symlink(OsStr::from_bytes(&bytes), to).map_err(CommandError::failed);
    }
    fs::write(to, bytes.as_slice())?;
    let mode = if e.mode & 0o100 == 0 { 0o644 } else { 0o755 };
    fs::set_permissions(to, fs::Permissions::from_mode(mode)).map_err(CommandError::failed)
}

impl HistoryService {
    pub(crate) fn diff(&self, what: &DiffCommand) -> CommandResult<DiffExport> {
        let v = self.volumes.require(what.of.volume.clone())?;
        let history = self.volumes.history(&v);
        let now = history_tip(&v.settled_view(&what.of.path));
        let (a, b) = (
            history.snapshot_at(&now, &what.a)?,
            history.snapshot_at(&now, &what.b)?,
        );
        let path = &what.of.path;
        let current = history.current_snapshot(&now).find(path)?;
        let renamed = current.filter(|it| it.dir.is_none()).and_then(|it| it.id);
        let find = |past: &VolumeSnapshot| match (past.find(path)?, renamed) {
            (None, Some(id)) => past.find_file(id),
            (found, _) => Ok(found),
        };
        let (x, y) = (find(&a)?, find(&b)?);
        if x.is_none() && y.is_none() {
            return Err(HistoryError::NotThen {
                path: path.clone(),
                when: format!("{} and at {}", what.a, what.b),
            }
            .into());
        }
        let paths = diff_entries(path, (&a, x), (&b, y))?;
        let dir = self.create_scratch_dir()?;
        for (path, x, y) in &paths {
            for (side, past, e) in [("a", &a, x), ("b", &b, y)] {
                if let Some(e) = e {
                    let to = dir.join(side).join(OsStr::from_bytes(path.as_bytes()));
                    export_entry(&to, past, e)?;
                }
            }
        }
        Ok(DiffExport {
            dir,
            paths: paths.into_iter().map(|(p, ..)| p).collect(),
        })
    }
}
