//! Serves `cellfs diff`, for which the node writes both states to files. Threads: any that may block.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_model::record::model::FileKind;
use cellfs_past::HistoryError;
use cellfs_past::snapshot::{SnapshotDirId, SnapshotEntry, VolumeSnapshot};
use cellfs_volume::fs::history_tip;

use super::HistoryService;
use super::commands::DiffCommand;
use super::reports::DiffCheckout;

/// Maximum number of differing files per diff.
const DIFFERING_MAX: usize = 1_000;

/// A differing path with the old and the new entry.
struct DiffPair {
    path: VolumePath,
    old: Option<SnapshotEntry>,
    new: Option<SnapshotEntry>,
}

/// Returns the files and symlinks that differ between two states of a path.
fn diff_entries(
    path: &VolumePath,
    a: &VolumeSnapshot,
    x: Option<SnapshotEntry>,
    b: &VolumeSnapshot,
    y: Option<SnapshotEntry>,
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
            let mut l = list(a, dir(&x))?;
            let r = list(b, dir(&y))?;
            for (name, e) in r {
                let other = l.remove(&name);
                todo.push((path.join(&name), other, Some(e)));
            }
            for (name, e) in l {
                todo.push((path.join(&name), Some(e), None));
            }
        }
        let file = |e: Option<SnapshotEntry>| e.filter(|e| e.dir.is_none());
        let x = file(x);
        let y = file(y);
        let facts = |e: &Option<SnapshotEntry>| {
            let e = e.as_ref()?;
            Some((e.kind, e.blob, e.mode & 0o100))
        };
        if facts(&x) != facts(&y) {
            out.push(DiffPair {
                path,
                old: x,
                new: y,
            });
        }
        if out.len() > DIFFERING_MAX {
            let what = format!("more than {DIFFERING_MAX} files differ");
            return Err(CommandError::failed(what).hint("compare a subdirectory instead"));
        }
    }
    out.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(out)
}

fn write_entry(to: &Path, past: &VolumeSnapshot, e: &SnapshotEntry) -> CommandResult<()> {
    if let Some(above) = to.parent() {
        fs::create_dir_all(above)?;
    }
    // A large file is written as a git-lfs pointer, because a line diff of the content is useless.
    let bytes = past.git_bytes(e)?;
    if e.kind == FileKind::Symlink {
        return symlink(OsStr::from_bytes(&bytes), to).map_err(CommandError::failed);
    }
    fs::write(to, bytes.as_slice())?;
    let mode = if e.mode & 0o100 == 0 { 0o644 } else { 0o755 };
    fs::set_permissions(to, fs::Permissions::from_mode(mode)).map_err(CommandError::failed)
}

impl HistoryService {
    pub(crate) fn diff(&self, what: &DiffCommand) -> CommandResult<DiffCheckout> {
        let v = self.volumes.require_received(what.of.volume.clone())?;
        let history = self.volumes.history(&v);
        let now = history_tip(&v.settled_view(&what.of.path));
        let a = history.snapshot_at(&now, &what.a)?;
        let b = history.snapshot_at(&now, &what.b)?;
        let path = &what.of.path;
        let current = history.current_snapshot(&now).find(path)?;
        let renamed = current
            .filter(|entry| entry.dir.is_none())
            .and_then(|entry| entry.id);
        let find = |past: &VolumeSnapshot| match (past.find(path)?, renamed) {
            (found, Some(id)) if found.is_none() || what.follows_file => past.find_file(id),
            (found, _) => Ok(found),
        };
        let x = find(&a)?;
        let y = find(&b)?;
        if x.is_none() && y.is_none() {
            return Err(HistoryError::NotThen {
                path: path.clone(),
                when: format!("{} and at {}", what.a, what.b),
            }
            .into());
        }

        let paths = diff_entries(path, &a, x, &b, y)?;
        let dir = self.create_scratch_dir()?;
        for DiffPair { path, old, new } in &paths {
            for (side, past, e) in [("a", &a, old), ("b", &b, new)] {
                if let Some(e) = e {
                    let to = dir.join(side).join(OsStr::from_bytes(path.as_bytes()));
                    write_entry(&to, past, e)?;
                }
            }
        }
        Ok(DiffCheckout {
            dir,
            paths: paths.into_iter().map(|pair| pair.path).collect(),
        })
    }
}
