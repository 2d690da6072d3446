//! Makes the directory of one volume in the checkout equal to the volume's view.
//!
//! The unit of work is one path: the entry on disk is compared with the view, and corrected. A change of the view names
//! the paths. A start, or a change too large to list, visits all paths.
//!
//! Invariant: no symbolic link is followed, so nothing outside the directory changes. All methods block.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use cellfs_base::directory_trail::OpenDirectoryTrail;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_model::history::VolumeHistory;
use cellfs_model::history::snapshot::{SnapshotEntry, VolumeSnapshot};
use cellfs_model::merge::databases::{database_name, sidecar_names};
use cellfs_model::record::model::FileKind;
use cellfs_storage::chunk::manifest;
use cellfs_volume::Volume;
use cellfs_volume::fs::history_tip;
use cellfs_volume::history::view::View;
use rustix::fs;
use rustix::io::Errno;
use tokio_util::sync::CancellationToken;

use super::directory::CheckoutDirectory;
use super::entry::DiskEntry;
use super::large::LargeFileCopy;

/// The checkout of one volume.
pub(super) struct VolumeCheckout {
    volume: Arc<Volume>,
    history: VolumeHistory,
    /// The view that the files show, except for the paths in `waiting`, `waiting_logs` and `failed`.
    shown: Option<(View, VolumeSnapshot)>,
    /// The large files that are to be copied.
    waiting: BTreeSet<VolumePath>,
    /// Whether the copy of `last_copy` is running.
    is_copying: bool,
    /// The journals and logs of SQLite that wait until the checkout has the version of their database.
    waiting_logs: BTreeSet<VolumePath>,
    /// The path of the last copy. The next copy takes a later path, so a file that keeps changing starves no other
    /// file.
    last_copy: VolumePath,
    /// The outdated paths, with the causes. Everything below such a path may be outdated too.
    failed: BTreeMap<VolumePath, String>,
}

impl VolumeCheckout {
    pub(super) fn new(volume: Arc<Volume>, history: VolumeHistory) -> Self {
        Self {
            volume,
            history,
            shown: None,
            waiting: BTreeSet::new(),
            is_copying: false,
            waiting_logs: BTreeSet::new(),
            last_copy: VolumePath::default(),
            failed: BTreeMap::new(),
        }
    }

    pub(super) fn is_of(&self, volume: &Arc<Volume>) -> bool {
        Arc::ptr_eq(&self.volume, volume)
    }

    pub(super) fn describe_failures(&self) -> Option<String> {
        let (path, why) = self.failed.first_key_value()?;
        let more = match self.failed.len() - 1 {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        let volume = self.volume.name();
        Some(format!(
            "the checkout is outdated at {volume}/{path}{more}: {why}"
        ))
    }

    /// Follows the view. With `retries`, also visits the paths that have failed.
    pub(super) fn update(
        &mut self,
        out: &mut CheckoutDirectory,
        retries: bool,
        stop: &CancellationToken,
    ) {
        let view = self.volume.view();
        // The flag says whether everything below the path is visited too.
        let mut due: BTreeMap<VolumePath, bool> = match &self.shown {
            Some((old, _)) if old.state == view.state => BTreeMap::new(),
            Some((old, _)) if !old.heads.is_empty() => self.list_changes(old, &view),
            // A node that has lost its state must not empty the checkout before its first fetch.
            _ => [(VolumePath::default(), !view.heads.is_empty())].into(),
        };
        if retries {
            due.extend(
                self.failed
                    .keys()
                    .map(|path| (path.clone(), !view.heads.is_empty())),
            );
        }
        let logs = self.waiting_logs.iter();
        let ready = logs.filter(|log| !self.awaits_database(log));
        for log in ready {
            due.entry(log.clone()).or_default();
        }
        if due.is_empty()
            && self
                .shown
                .as_ref()
                .is_some_and(|(shown, _)| shown.state == view.state)
        {
            return;
        }

        let snapshot = self.history.current_snapshot(&history_tip(&view));
        self.shown = Some((view, snapshot));
        let mut trail = OpenDirectoryTrail::default();
        let mut due: Vec<_> = due.into_iter().rev().collect();
        while let Some((path, is_deep)) = due.pop().filter(|_| !stop.is_cancelled()) {
            match self.visit(out, &mut trail, &path, is_deep) {
                Ok(names) => due.extend(names.iter().rev().map(|name| (path.join(name), true))),
                Err(error) => _ = self.failed.insert(path, error.to_string()),
            }
        }
    }

    fn list_changes(&self, old: &View, new: &View) -> BTreeMap<VolumePath, bool> {
        match self.volume.changed_paths(old, new, VolumePath::ROOT) {
            Ok(comparison) if comparison.is_complete => {
                // The root has attributes too, but is no name of any directory.
                let paths = comparison
                    .differences
                    .into_iter()
                    .map(|change| change.path)
                    .chain([VolumePath::default()]);
                paths.map(|path| (path, false)).collect()
            }
            // A cut may have removed the old view.
            _ => [(VolumePath::default(), true)].into(),
        }
    }

    fn snapshot(&self) -> io::Result<&VolumeSnapshot> {
        let shown = self.shown.as_ref().map(|(_, snapshot)| snapshot);
        shown.ok_or_else(|| io::Error::other("the volume has not been read"))
    }

    /// Returns the entry that the checkout is to have at a path.
    fn find(&self, path: &VolumePath) -> io::Result<Option<SnapshotEntry>> {
        let entry = self.snapshot()?.find(path).map_err(io::Error::other)?;
        Ok(entry.filter(|entry| entry.kind == FileKind::Dir || entry.kind.has_bytes()))
    }

    fn locate<'a>(
        &self,
        root: &'a OwnedFd,
        trail: &'a mut OpenDirectoryTrail,
        path: &VolumePath,
    ) -> io::Result<DiskEntry<'a>> {
        let whole = [
            self.volume.name().as_str().as_bytes(),
            b"/",
            path.as_bytes(),
        ]
        .concat();
        let whole = VolumePath::new(&whole).map_err(io::Error::other)?;
        let (dir, name) = trail.locate(root, &whole)?;
        DiskEntry::find(dir, name)
    }

    /// Returns whether a path is that of a log whose database is outdated. SQLite would mix the two.
    fn awaits_database(&self, path: &VolumePath) -> bool {
        let mut names = path.names();
        let Some(name) = names.pop().as_ref().and_then(database_name) else {
            return false;
        };
        let database = VolumePath::from_names(&names).join(&name);
        self.waiting.contains(&database)
            || self.failed.contains_key(&database)
            || self.is_copying && self.last_copy == database
    }

    /// Removes the logs that would not fit the next version of the database at `path`.
    fn remove_outdated_logs(
        &mut self,
        out: &mut CheckoutDirectory,
        path: &VolumePath,
    ) -> io::Result<()> {
        let mut names = path.names();
        let database = names.pop();
        let dir = VolumePath::from_names(&names);
        let root = out.root.clone();
        let mut trail = OpenDirectoryTrail::default();
        for name in database.iter().flat_map(sidecar_names) {
            let log = dir.join(&name);
            let mut found = self.locate(&root, &mut trail, &log)?;
            let Some(stat) = found.stat.filter(|_| found.has_type(FileKind::File)) else {
                continue;
            };
            let wanted = self.find(&log)?;
            if !wanted.is_some_and(|entry| out.is_verified(&stat, &entry.blob)) {
                found.remove(out)?;
                self.waiting_logs.insert(log);
            }
        }
        Ok(())
    }

    /// Corrects one path. Returns the names below the path that are to be visited.
    fn visit(
        &mut self,
        out: &mut CheckoutDirectory,
        trail: &mut OpenDirectoryTrail,
        path: &VolumePath,
        is_deep: bool,
    ) -> io::Result<BTreeSet<EntryName>> {
        if self.awaits_database(path) {
            self.waiting_logs.insert(path.clone());
            return Ok(BTreeSet::new());
        }
        self.waiting_logs.remove(path);
        let wanted = self.find(path)?;
        let root = out.root.clone();
        let mut found = match self.locate(&root, trail, path) {
            Err(error) if is_missing_directory(&error) => {
                // A directory of the checkout was removed from outside, or the view has no directory there.
                let names = path.names();
                let parent = VolumePath::from_names(&names[..names.len().saturating_sub(1)]);
                self.failed.remove(path);
                self.failed
                    .extend(wanted.map(|_| (parent, error.to_string())));
                return Ok(BTreeSet::new());
            }
            found => found?,
        };
        let mut below = BTreeSet::new();
        match wanted {
            None => found.remove(out)?,
            Some(entry) if entry.kind == FileKind::Dir => {
                let is_new = found.ensure_directory(out, &entry)?;
                let is_deep = is_deep || is_new || self.failed.contains_key(path);
                if let Some(id) = entry.dir.as_ref().filter(|_| is_deep) {
                    let listed = self.snapshot()?.list(id).map_err(io::Error::other)?;
                    below.extend(listed.into_iter().map(|entry| entry.name));
                    below.extend(found.list_names()?);
                }
            }
            Some(entry)
                if found
                    .stat
                    .is_some_and(|stat| out.is_verified(&stat, &entry.blob))
                    && found.has_type(entry.kind) =>
            {
                found.set_attributes(out, &entry, entry.blob)?;
            }
            Some(entry) if entry.kind == FileKind::Large => {
                // An earlier failure stands until the copy has succeeded.
                self.waiting.insert(path.clone());
                return Ok(below);
            }
            Some(entry) => {
                let bytes = self
                    .snapshot()?
                    .bytes(&entry.blob)
                    .map_err(io::Error::other)?;
                if found.stat.is_some() {
                    self.remove_outdated_logs(out, path)?;
                }
                found.write(out, &entry, &bytes)?;
            }
        }
        self.waiting.remove(path);
        self.failed.remove(path);
        Ok(below)
    }

    /// Prepares the copy of the next large file.
    pub(super) fn begin_copy(&mut self, out: &CheckoutDirectory) -> Option<LargeFileCopy> {
        loop {
            let later = self
                .waiting
                .range(&self.last_copy..)
                .find(|path| **path != self.last_copy);
            self.last_copy = later.or_else(|| self.waiting.first())?.clone();
            let path = self.waiting.take(&self.last_copy)?;
            match self.prepare_copy(out, &path) {
                Ok(Some(copy)) => {
                    self.is_copying = true;
                    return Some(copy);
                }
                Ok(None) => {}
                Err(error) => _ = self.failed.insert(path, error.to_string()),
            }
        }
    }

    fn prepare_copy(
        &self,
        out: &CheckoutDirectory,
        path: &VolumePath,
    ) -> io::Result<Option<LargeFileCopy>> {
        let Some(entry) = self
            .find(path)?
            .filter(|entry| entry.kind == FileKind::Large)
        else {
            return Ok(None);
        };
        let head = self
            .snapshot()?
            .bytes(&entry.blob)
            .map_err(io::Error::other)?;
        let head = manifest::parse_head(&head).map_err(io::Error::other)?;
        let mut trail = OpenDirectoryTrail::default();
        Ok(Some(LargeFileCopy {
            source: self.volume.clone(),
            path: path.clone(),
            manifest: (entry.blob, head),
            candidate: self
                .locate(&out.root, &mut trail, path)?
                .open_if_sized(head.len),
            file: out.create_file()?,
        }))
    }

    /// Gives a finished copy its name, if the view still has a large file there. A copy of an earlier
    /// version counts too, or a file that keeps growing would never appear.
    pub(super) fn install(
        &mut self,
        out: &mut CheckoutDirectory,
        copy: LargeFileCopy,
        result: io::Result<()>,
    ) {
        self.is_copying = false;
        let path = copy.path;
        if self.awaits_database(&path) {
            self.waiting_logs.insert(path);
            return;
        }
        let id = copy.manifest.0;
        let root = out.root.clone();
        let installed = result.and_then(|()| {
            let Some(entry) = self
                .find(&path)?
                .filter(|entry| entry.kind == FileKind::Large)
            else {
                return Ok(false);
            };
            self.volume
                .check_readable(entry.kind, id)
                .map_err(io::Error::other)?;
            let mut trail = OpenDirectoryTrail::default();
            let mut found = self.locate(&root, &mut trail, &path)?;
            match copy.candidate {
                // The name may have gone to another file meanwhile.
                Some(file)
                    if found.stat.map(|stat| stat.st_ino) != Some(fs::fstat(&file)?.st_ino) =>
                {
                    return Ok(false);
                }
                Some(_) => found.set_attributes(out, &entry, id)?,
                None => {
                    self.remove_outdated_logs(out, &path)?;
                    found.replace(out, copy.file.path(), &entry, id)?;
                }
            }
            Ok(entry.blob == id)
        });
        match installed {
            Ok(is_current) => {
                self.failed.remove(&path);
                if is_current {
                    self.waiting.remove(&path)
                } else {
                    self.waiting.insert(path)
                };
            }
            Err(error) => _ = self.failed.insert(path, error.to_string()),
        }
    }
}

fn is_missing_directory(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::NOENT | Errno::NOTDIR | Errno::LOOP)
    )
}
