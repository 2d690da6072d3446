//! Lists what the node keeps until a person decides, and deletes it on request.
//!
//! Invariant: a name deletes only items of that list. If one name is wrong, nothing is deleted. Threads: any that may block.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use cellfs_backups::former_copies::{list_former_copies, list_sorted_paths};
use cellfs_base::id::VolumeName;
use cellfs_base::io_error::ignore_not_found;
use cellfs_base::path::{VolumePath, quote_for_shell};
use cellfs_base::{durable, sys};
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_volume::large::content_dir::LINK;
use cellfs_volume::{LocalEntry, Volume, ordered};

use super::SpaceService;
use super::disk::measure_place;
use super::reports::{SetAsideItem, SetAsideRemoval};

/// So many items fit one answer.
pub(super) const ITEMS_MAX: usize = 200;

/// Why the node keeps something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AsideKind {
    LocalPath,
    UncommittedFile,
    UnacceptedChanges,
    DamagedJournal,
    DamagedPack,
    FormerCopy,
    RemovedVolume,
}

/// Something that the node has set aside.
#[derive(Clone, Debug)]
pub(super) struct AsideEntry {
    kind: AsideKind,
    /// The present name of the volume, if the entry belongs to one.
    volume: Option<VolumeName>,
    /// The entry's path, and then that of its content on a second disk.
    pub(super) places: Vec<PathBuf>,
}

impl AsideEntry {
    fn path(&self) -> &Path {
        &self.places[0]
    }

    pub(super) fn describe(&self, state: &Path, bytes: u64) -> SetAsideItem {
        let (kind, description) = match self.kind {
            AsideKind::LocalPath => ("local-path", "a local path whose directory was removed"),
            AsideKind::UncommittedFile => ("uncommitted-file", "writes that are in no commit"),
            AsideKind::UnacceptedChanges => (
                "unaccepted-changes",
                "changes of an ordered directory that its voters never accepted",
            ),
            AsideKind::DamagedJournal => ("damaged-journal", "a damaged part of the journal"),
            AsideKind::DamagedPack => ("damaged-pack", "unreadable content of large files"),
            AsideKind::FormerCopy => (
                "former-copy",
                "volumes as they were before the cell was brought back from a backup",
            ),
            AsideKind::RemovedVolume => (
                "removed-volume",
                "this node's copy of a removed volume, whose deletion affects all machines",
            ),
        };
        let relative = self.path().strip_prefix(state);
        let relative = relative.unwrap_or_else(|_| self.path());
        SetAsideItem {
            name: VolumePath::new(relative.as_os_str().as_bytes()).unwrap_or_default(),
            kind: kind.to_owned(),
            description: description.to_owned(),
            bytes,
            command: match (self.kind, &self.volume) {
                (AsideKind::RemovedVolume, Some(name)) => format!("cellfs volume remove {name}"),
                _ => format!("cellfs space remove {}", quote_for_shell(relative)),
            },
        }
    }

    /// Fails if only another command may delete the entry, or if a program would go on writing into nothing.
    fn check_removable(&self, state: &Path) -> CommandResult<()> {
        let path = quote_for_shell(self.path());
        let is_written = || File::open(self.path()).and_then(|file| sys::has_writers(&file));
        match self.kind {
            AsideKind::RemovedVolume => Err(CommandError::failed(format!("{path} is a volume"))
                .hint(self.describe(state, 0).command)),
            AsideKind::UncommittedFile if is_written().unwrap_or(false) => Err(
                CommandError::failed(format!("a program still writes {path}"))
                    .hint("end the program, and copy what you need first"),
            ),
            _ => Ok(()),
        }
    }
}

/// Returns the entries that the names select: each by its own path, or by that of the directory that holds it. Pure.
fn select<'a>(
    all: &'a [AsideEntry],
    state: &Path,
    names: &[OsString],
) -> CommandResult<Vec<&'a AsideEntry>> {
    let paths = Vec::from_iter(names.iter().map(|name| state.join(name)));
    let selects = |path: &Path, entry: &AsideEntry| {
        entry.path() == path || entry.path().parent() == Some(path)
    };
    for (name, path) in names.iter().zip(&paths) {
        if !all.iter().any(|entry| selects(path, entry)) {
            let name = quote_for_shell(Path::new(name));
            return Err(CommandError::failed(format!(
                "{name} is nothing that this node has set aside"
            ))
            .hint("cellfs space lists the names"));
        }
    }
    let is_selected = |entry: &&AsideEntry| paths.iter().any(|path| selects(path, entry));
    Ok(all.iter().filter(is_selected).collect())
}

/// Deletes a file or a tree durably, and follows no link.
fn delete_place(path: &Path) -> io::Result<()> {
    if path.symlink_metadata()?.is_dir() {
        durable::remove_tree(path)?;
    } else {
        fs::remove_file(path)?;
    }
    path.parent().map_or(Ok(()), durable::sync_dir)
}

impl SpaceService {
    /// Lists what one volume has set aside. `local` has the volume's local entries.
    pub(super) fn list_aside_in(&self, volume: &Volume, local: &[LocalEntry]) -> Vec<AsideEntry> {
        let name = self.volumes.name_of(volume.name());
        let mut entries = Vec::new();
        let mut add = |kind: AsideKind, places: Vec<PathBuf>| {
            let volume = Some(name.clone());
            entries.push(AsideEntry {
                kind,
                volume,
                places,
            });
        };

        let dir = volume.dir();
        if self.volumes.roles.is_removed(volume.name()) {
            let second = self.options.state.join(LINK).join(volume.name().as_str());
            add(AsideKind::RemovedVolume, vec![dir.to_owned(), second]);
        }
        for entry in local.iter().filter(|entry| entry.path.is_none()) {
            add(AsideKind::LocalPath, vec![entry.stored_at.clone()]);
        }
        for path in ordered::set_aside::list(dir) {
            add(AsideKind::UnacceptedChanges, vec![path]);
        }
        let content = volume.content_dir();
        for (kind, holder) in [
            (AsideKind::UncommittedFile, content.join("aside")),
            (AsideKind::DamagedJournal, dir.join("journal/damaged")),
            (AsideKind::DamagedPack, content.join("chunks/lost")),
        ] {
            for path in list_sorted_paths(&holder) {
                add(kind, vec![path]);
            }
        }
        entries
    }

    /// Lists what the node has set aside outside its volumes.
    pub(super) fn list_aside_elsewhere(&self) -> Vec<AsideEntry> {
        let describe = |places| AsideEntry {
            kind: AsideKind::FormerCopy,
            volume: None,
            places,
        };
        let copies = list_former_copies(&self.options.state);
        copies.into_iter().map(describe).collect()
    }

    pub(super) fn remove_set_aside(
        &self,
        names: &[OsString],
        is_dry_run: bool,
    ) -> CommandResult<SetAsideRemoval> {
        let state = &self.options.state;
        let volumes = self.volumes.all();
        let mut all = self.list_aside_elsewhere();
        for volume in &volumes {
            all.extend(self.list_aside_in(volume, &volume.local_rules.entries()?));
        }
        let selected = select(&all, state, names)?;
        if selected.len() > ITEMS_MAX {
            let what = format!("one command removes at most {ITEMS_MAX} items");
            return Err(
                CommandError::usage(what).hint("give some of the names that cellfs space lists")
            );
        }

        let mut items = Vec::new();
        for entry in &selected {
            entry.check_removable(state)?;
            let bytes = entry.places.iter().map(|place| measure_place(place)).sum();
            items.push(entry.describe(state, bytes));
        }
        if !is_dry_run {
            for place in selected.iter().flat_map(|entry| &entry.places) {
                ignore_not_found(delete_place(place)).map_err(|error| {
                    CommandError::failed(format!("cannot remove {}: {error}", place.display()))
                })?;
                tracing::info!(path = %place.display(), "removed what was set aside");
            }
            for volume in &volumes {
                volume.local.forget_empty_directories();
            }
        }
        Ok(SetAsideRemoval {
            items,
            removed: !is_dry_run,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_selects_only_an_item_or_the_items_directly_in_it() {
        let paths = ["v/aside/1", "v/aside/2", "v/local/7/build"];
        let all = paths.map(|path| AsideEntry {
            kind: AsideKind::LocalPath,
            volume: None,
            places: vec![Path::new("/state").join(path)],
        });
        let count = |names: &[&str]| {
            let names = Vec::from_iter(names.iter().map(OsString::from));
            let selected = select(&all, Path::new("/state"), &names);
            selected.ok().map(|entries| entries.len())
        };
        assert_eq!(count(&["v/aside/1"]), Some(1));
        assert_eq!(count(&["/state/v/aside/", "v/aside/2"]), Some(2));
        for wrong in ["", "/", "v", "v/local", "v/aside/..", "v/local/7/build/x"] {
            assert_eq!(count(&["v/aside/1", wrong]), None, "{wrong}");
        }
    }
}
