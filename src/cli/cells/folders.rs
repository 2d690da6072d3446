//! Finds the cell to which a path belongs.
//!
//! For a mounted folder, the nodes have the answer. Otherwise the directories that they remember decide, so that a
//! command in the place of a stopped cell does not reach another one. No function enters a folder.

use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use cellfs_base::known_folders::{KnownFolder, KnownFolders};
use cellfs_base::mount_table::{self, FS_TYPE, MountEntry};
use cellfs_cell::volumes::reports::MountStatus;
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_health::commands::StatusCommand;

use super::LocalCell;
use crate::cli::mount_point::{has_files, is_cellfs_mount};

/// The folder in which a path lies.
#[derive(Debug)]
pub(in crate::cli) struct EnclosingFolder {
    pub(in crate::cli) dir: PathBuf,
    /// `None` for a node that only `--state` finds, or that of another user.
    pub(in crate::cli) cell: Option<LocalCell>,
}

/// Reads the folders that a node remembers.
pub(in crate::cli) fn read_known(state: &Path) -> CommandResult<Vec<KnownFolder>> {
    let known = KnownFolders::of(state);
    known.read().map_err(|error| {
        let path = known.path();
        CommandError::failed(format!("cannot read {}: {error}", path.display()))
            .hint("remove that file, and mount each of its folders once with --cell and --volume")
    })
}

/// Lists the remembered folders of all cells. A directory belongs to the cell that has mounted it last.
pub(in crate::cli) fn list_remembered() -> CommandResult<Vec<(LocalCell, KnownFolder)>> {
    let mut all = Vec::new();
    for cell in LocalCell::list() {
        for folder in read_known(&cell.state)? {
            all.push((cell.clone(), folder));
        }
    }
    let is_last = |folder: &KnownFolder| {
        let mut rivals = all.iter().filter(|(_, other)| other.dir() == folder.dir());
        rivals.all(|(_, other)| other.mounted_ms <= folder.mounted_ms)
    };
    Ok(all
        .iter()
        .filter(|(_, folder)| is_last(folder))
        .cloned()
        .collect())
}

/// Returns whether a directory has files of its own, and was created after a folder was last mounted at its path.
pub(in crate::cli) fn is_made_anew(dir: &Path) -> CommandResult<bool> {
    if is_cellfs_mount(dir) || !has_files(dir) {
        return Ok(false);
    }
    let Ok(created) = dir.metadata().and_then(|metadata| metadata.created()) else {
        return Ok(false);
    };
    let is_older =
        |folder: &KnownFolder| UNIX_EPOCH + Duration::from_millis(folder.mounted_ms + 1) < created;
    let remembered = list_remembered()?;
    Ok(remembered
        .iter()
        .any(|(_, folder)| folder.dir() == dir && is_older(folder)))
}

/// Returns the folder that a node remembers at or above a canonical path, unless the directory has had another use since.
pub(in crate::cli) fn find_remembered(
    state: &Path,
    path: &Path,
) -> CommandResult<Option<KnownFolder>> {
    let mut known = read_known(state)?;
    known.retain(|folder| path.starts_with(folder.dir()));
    let Some(folder) = known
        .into_iter()
        .max_by_key(|folder| folder.dir().as_os_str().len())
    else {
        return Ok(None);
    };
    let is_taken_over = list_remembered()?
        .iter()
        .any(|(_, other)| other.dir() == folder.dir() && other.mounted_ms > folder.mounted_ms);
    let is_stale = is_taken_over || is_made_anew(folder.dir())?;
    Ok((!is_stale).then_some(folder))
}

/// The cellfs folders that this process can see.
#[derive(Debug)]
pub(in crate::cli) struct VisibleFolders(Vec<MountEntry>);

impl VisibleFolders {
    pub(in crate::cli) fn read() -> Self {
        let mut table = mount_table::read().unwrap_or_default();
        table.retain(|entry| entry.fs_type == FS_TYPE);
        Self(table)
    }

    /// Returns the innermost folder at or above a canonical path.
    pub(in crate::cli) fn find_around(&self, path: &Path) -> Option<&MountEntry> {
        let around = self.0.iter().filter(|entry| path.starts_with(&entry.dir));
        around.max_by_key(|entry| entry.dir.as_os_str().len())
    }

    /// For a canonical path in a bind mount of one of a node's folders, returns the path in that folder.
    pub(in crate::cli) fn find_original(
        &self,
        path: &Path,
        mounts: &[MountStatus],
    ) -> Option<PathBuf> {
        let is_own = |entry: &&MountEntry| mounts.iter().any(|mount| mount.dir == entry.dir);
        let bind = self.find_around(path).filter(|entry| !is_own(entry))?;
        let mut same = self.0.iter().filter(|entry| entry.device == bind.device);
        let mut original = same.find(is_own)?.dir.clone();
        original.extend(bind.root.strip_prefix("/").ok()?);
        original.extend(path.strip_prefix(&bind.dir).ok()?);
        Some(original)
    }

    /// Returns whether a folder is one of a node's mounts, or a bind mount of one.
    pub(in crate::cli) fn is_among(&self, folder: &MountEntry, mounts: &[MountStatus]) -> bool {
        let mut same = self.0.iter().filter(|entry| entry.device == folder.device);
        same.any(|entry| mounts.iter().any(|mount| mount.dir == entry.dir))
    }
}

/// Returns the mounted or remembered folder at or above a canonical path.
pub(in crate::cli) fn find_enclosing(path: &Path) -> CommandResult<Option<EnclosingFolder>> {
    let mut remembered = list_remembered()?;
    remembered.retain(|(_, folder)| path.starts_with(folder.dir()));
    let remembered = remembered
        .into_iter()
        .max_by_key(|(_, folder)| folder.dir().as_os_str().len());
    let visible = VisibleFolders::read();
    let is_innermost = |mount: &&MountEntry| {
        let known = remembered.as_ref();
        known.is_none_or(|(_, folder)| mount.dir.starts_with(folder.dir()))
    };
    let Some(mount) = visible.find_around(path).filter(is_innermost) else {
        return Ok(remembered.map(|(cell, folder)| EnclosingFolder {
            dir: folder.dir().to_owned(),
            cell: Some(cell),
        }));
    };

    let likely = remembered.filter(|(_, folder)| folder.dir() == mount.dir);
    let likely = likely.map(|(cell, _)| cell);
    Ok(Some(EnclosingFolder {
        dir: mount.dir.clone(),
        cell: find_server(&visible, mount, likely.as_ref())?,
    }))
}

/// Returns the cell whose node serves a mounted folder, or whose stopped node has left it.
fn find_server(
    visible: &VisibleFolders,
    mount: &MountEntry,
    likely: Option<&LocalCell>,
) -> CommandResult<Option<LocalCell>> {
    let mut cells = LocalCell::list();
    // A node that hangs must not hold up the commands for another one.
    cells.sort_by_key(|cell| Some(cell) != likely);
    let mut stopped_owner = None;
    for cell in cells {
        let Some(mut client) = ControlClient::try_connect(&cell.state)? else {
            if Some(&cell) == likely {
                stopped_owner = Some(cell);
            }
            continue;
        };
        if visible.is_among(mount, &client.call(&StatusCommand)?.mounts) {
            return Ok(Some(cell));
        }
    }
    Ok(stopped_owner)
}
