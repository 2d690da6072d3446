//! Makes the directory of one volume in the checkout equal to the volume's view.
//!
//! The unit of work is one path: the entry on disk is compared with the view, and corrected. A change of the view names
//! the paths. A start, a change too large to list, and a regular scan visit all paths. A file under a new name appears at
//! once. Files that replace others wait until every large file has been tried, and then get their names together. Links
//! and removals come last; see `switch`.
//!
//! Invariants: only a purge makes the checkout take a newer view before it has tried every file of the present one. No
//! symbolic link is followed, so nothing outside the directory changes. All methods block.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cellfs_base::directory_trail::OpenDirectoryTrail;
use cellfs_base::id::Oid;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::Dot;
use cellfs_commits::view::View;
use cellfs_model::record::model::FileKind;
use cellfs_past::VolumeHistory;
use cellfs_past::snapshot::{SnapshotEntry, VolumeSnapshot};
use cellfs_programs::sqlite::{database_name, sidecar_names};
use cellfs_storage::chunk::manifest;
use cellfs_volume::Volume;
use cellfs_volume::fs::history_tip;
use rustix::fs;
use rustix::io::Errno;
use tempfile::TempPath;
use tokio_util::sync::CancellationToken;

use super::directory::CheckoutDirectory;
use super::entry::DiskEntry;
use super::large::LargeFileCopy;

/// The shortest pause between two scans, which find what has vanished from the disk.
const SCAN_PAUSE: Duration = Duration::from_secs(30);
/// A pause lasts this many times as long as the scan before it.
const SCAN_PAUSE_FACTOR: u32 = 100;
/// The most small files that wait for one sync.
const STAGED_FILES_MAX: usize = 2048;

/// The paths to visit. The flag says whether everything below the path is visited too.
type DuePaths = BTreeMap<VolumePath, bool>;

/// A file that is written, but has no name yet.
struct StagedCheckoutFile {
    path: VolumePath,
    entry: SnapshotEntry,
    file: TempPath,
}

/// The finished copy of a large file, which waits for its name.
struct FinishedCheckoutCopy {
    /// The id of the manifest's head.
    content: Oid,
    file: TempPath,
}

/// The large file that is being copied.
struct PendingCheckoutCopy {
    path: VolumePath,
    sha256: [u8; 32],
    stop: CancellationToken,
}

/// The checkout of one volume.
pub(super) struct VolumeCheckout {
    volume: Arc<Volume>,
    history: VolumeHistory,
    /// The view that the files show, except for those of [`Self::list_outdated`].
    shown: Option<(View, VolumeSnapshot)>,
    /// The last view that the files have shown without an exception.
    completed: Option<View>,
    staged: Vec<StagedCheckoutFile>,
    /// The large files that are to be copied.
    waiting: BTreeSet<VolumePath>,
    running: Option<PendingCheckoutCopy>,
    /// The paths whose old entry stays until the view's large files have been tried. A small file is written only then.
    replacements: BTreeMap<VolumePath, Option<FinishedCheckoutCopy>>,
    /// The journals and logs of SQLite that wait until the checkout has the version of their database.
    pub(super) waiting_logs: BTreeSet<VolumePath>,
    /// The links to switch, and the paths to remove.
    pub(super) postponed: BTreeSet<VolumePath>,
    /// The path of the last copy. The next copy takes a later path, so a file that keeps failing starves no other
    /// file.
    last_copy: VolumePath,
    /// The paths that could not be corrected, with the causes. Everything below such a path may be outdated too.
    pub(super) failed: BTreeMap<VolumePath, String>,
    /// The number of purges whose content is gone from the disk.
    applied_purges: usize,
    next_scan: Instant,
}

impl VolumeCheckout {
    pub(super) fn new(volume: Arc<Volume>, history: VolumeHistory) -> Self {
        Self {
            volume,
            history,
            shown: None,
            completed: None,
            staged: Vec::new(),
            waiting: BTreeSet::new(),
            running: None,
            replacements: BTreeMap::new(),
            waiting_logs: BTreeSet::new(),
            postponed: BTreeSet::new(),
            last_copy: VolumePath::default(),
            failed: BTreeMap::new(),
            applied_purges: 0,
            next_scan: Instant::now(),
        }
    }

    pub(super) fn is_of(&self, volume: &Arc<Volume>) -> bool {
        Arc::ptr_eq(&self.volume, volume)
    }

    /// Returns whether the files have shown a whole view with these heads.
    pub(super) fn has_completed(&self, heads: &[Dot]) -> bool {
        self.completed
            .as_ref()
            .is_some_and(|view| view.contains(heads))
    }

    /// Lists the large files that are being copied, or wait for that.
    fn list_copies(&self) -> impl Iterator<Item = &VolumePath> {
        self.running
            .iter()
            .map(|copy| &copy.path)
            .chain(&self.waiting)
    }

    /// Lists the paths that may still show an earlier view.
    pub(super) fn list_outdated(&self) -> BTreeSet<VolumePath> {
        let others = self
            .failed
            .keys()
            .chain(self.replacements.keys())
            .chain(&self.waiting_logs)
            .chain(&self.postponed);
        self.list_copies().chain(others).cloned().collect()
    }

    /// Returns whether a file of the view has yet to be tried. A file that has failed holds nothing else back.
    fn is_busy(&self) -> bool {
        self.list_copies()
            .any(|path| !self.failed.contains_key(path))
    }

    /// Says why the files lag behind the volume, if they do.
    pub(super) fn describe_lag(&self) -> Option<String> {
        let (path, why, count) = match self.failed.first_key_value() {
            Some((path, why)) => (path, why.as_str(), self.failed.len()),
            None => {
                let count = self.waiting.len() + usize::from(self.running.is_some());
                (
                    self.list_copies().next()?,
                    "the file is being copied",
                    count,
                )
            }
        };
        let more = match count - 1 {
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
        // The view that is taken below has these purges.
        let removals = self.volume.remover.removals().unwrap_or_default();
        let has_new_purge = removals.purges.len() > self.applied_purges;
        self.finish_view(out, stop);

        let mut due = DuePaths::new();
        if has_new_purge || !self.is_busy() {
            due = self.take_newest_view();
        }
        // A node that has lost its state must not empty the checkout before its first fetch.
        let has_commits = self
            .shown
            .as_ref()
            .is_some_and(|(view, _)| !view.heads.is_empty());
        if retries {
            due.extend(self.failed.keys().map(|path| (path.clone(), has_commits)));
        }
        let began = Instant::now();
        let scans = began >= self.next_scan && !self.is_busy();
        if scans {
            due.insert(VolumePath::default(), has_commits);
        }
        let has_work = !due.is_empty();
        self.visit_all(out, due, stop);
        if scans {
            self.next_scan = Instant::now() + SCAN_PAUSE.max(SCAN_PAUSE_FACTOR * began.elapsed());
        }
        if has_work {
            self.finish_view(out, stop);
        }

        if has_new_purge {
            let is_purged =
                |copy: &&PendingCheckoutCopy| removals.by_sha256.contains_key(&copy.sha256);
            if let Some(copy) = self.running.as_ref().filter(is_purged) {
                copy.stop.cancel();
            }
            self.drop_purged_copies();
            match self.remove_purged(out, &removals, stop) {
                Ok(()) => self.applied_purges = removals.purges.len(),
                Err(error) => _ = self.failed.insert(VolumePath::default(), error.to_string()),
            }
            // The successor of a purged file has nothing to replace any more.
            let successors = self.replacements.keys().map(|path| (path.clone(), false));
            self.visit_all(out, successors.collect(), stop);
        }
    }

    /// Deletes the finished copies whose content a purge has removed.
    fn drop_purged_copies(&mut self) {
        for copy in self.replacements.values_mut() {
            copy.take_if(|copy| {
                self.volume
                    .check_readable(FileKind::Large, copy.content)
                    .is_err()
            });
        }
    }

    /// Returns the paths at which the newest view differs from the one before.
    fn take_newest_view(&mut self) -> DuePaths {
        let view = self.volume.view();
        let due = match &mut self.shown {
            Some((old, _)) if old.state == view.state => {
                *old = view;
                return DuePaths::new();
            }
            Some((old, _)) if !old.heads.is_empty() => list_changes(&self.volume, old, &view),
            _ => [(VolumePath::default(), !view.heads.is_empty())].into(),
        };
        let snapshot = self.history.current_snapshot(&history_tip(&view));
        self.shown = Some((view, snapshot));
        due
    }

    /// Does the work that has waited for large files, as far as those are there.
    fn finish_view(&mut self, out: &mut CheckoutDirectory, stop: &CancellationToken) {
        loop {
            let logs = self.waiting_logs.iter();
            let ready = logs.filter(|log| !self.awaits_database(log));
            let ready = ready.map(|log| (log.clone(), false)).collect();
            self.visit_all(out, ready, stop);
            // A stop leaves paths unvisited.
            if self.is_busy() || stop.is_cancelled() {
                return;
            }
            if self.replacements.is_empty() {
                break;
            }
            // A database that is replaced releases its logs.
            self.apply_replacements(out, stop);
        }
        self.apply_postponed(out);
        if self.list_outdated().is_empty() {
            self.completed = self.shown.as_ref().map(|(view, _)| view.clone());
        }
    }

    /// Replaces the files that have waited for the large ones.
    fn apply_replacements(&mut self, out: &mut CheckoutDirectory, stop: &CancellationToken) {
        let mut changed = DuePaths::new();
        for (path, copy) in std::mem::take(&mut self.replacements) {
            if stop.is_cancelled() {
                break;
            }
            match self.prepare_replacement(out, &path, copy) {
                Ok(Some(staged)) => self.staged.push(staged),
                Ok(None) => _ = changed.insert(path, false),
                Err(error) => _ = self.failed.insert(path, error.to_string()),
            }
            if self.staged.len() >= STAGED_FILES_MAX {
                self.install_staged(out);
            }
        }
        self.install_staged(out);
        self.visit_all(out, changed, stop);
    }

    /// Returns the file that is to get a name, or `None` if the view has something else there by now.
    fn prepare_replacement(
        &self,
        out: &CheckoutDirectory,
        path: &VolumePath,
        copy: Option<FinishedCheckoutCopy>,
    ) -> io::Result<Option<StagedCheckoutFile>> {
        let Some(entry) = self.find(path)? else {
            return Ok(None);
        };
        let file = match (entry.kind, copy) {
            (FileKind::Large, Some(copy)) if copy.content == entry.blob => {
                let readable = self.volume.check_readable(entry.kind, entry.blob);
                readable.map_err(io::Error::other)?;
                copy.file
            }
            (FileKind::Large | FileKind::Dir | FileKind::Symlink, _) => return Ok(None),
            _ => out.write_file(&self.read_bytes(&entry)?)?,
        };
        let path = path.clone();
        Ok(Some(StagedCheckoutFile { path, entry, file }))
    }

    fn visit_all(&mut self, out: &mut CheckoutDirectory, due: DuePaths, stop: &CancellationToken) {
        let mut trail = OpenDirectoryTrail::default();
        let mut due: Vec<_> = due.into_iter().rev().collect();
        // A deep visit also reaches the listed paths below it.
        let mut visited = HashSet::new();
        while let Some((path, is_deep)) = due.pop().filter(|_| !stop.is_cancelled()) {
            if visited.contains(&path) {
                continue;
            }
            match self.visit(out, &mut trail, &path, is_deep) {
                Ok(names) => due.extend(names.iter().rev().map(|name| (path.join(name), true))),
                Err(error) => _ = self.failed.insert(path.clone(), error.to_string()),
            }
            if self.staged.last().is_some_and(|staged| staged.path == path) {
                visited.insert(path);
            }
            if self.staged.len() >= STAGED_FILES_MAX {
                self.install_staged(out);
                visited.clear();
            }
        }
        self.install_staged(out);
    }

    /// Makes the staged files durable, and then gives them their names.
    fn install_staged(&mut self, out: &mut CheckoutDirectory) {
        let staged = std::mem::take(&mut self.staged);
        let files: Vec<&Path> = staged.iter().map(|staged| &*staged.file).collect();
        let failure = out.sync_files(&files).err().map(|error| error.to_string());
        let root = out.root.clone();
        let mut trail = OpenDirectoryTrail::default();
        for StagedCheckoutFile { path, entry, file } in staged {
            if let Some(why) = &failure {
                self.failed.insert(path, why.clone());
                continue;
            }
            if self.awaits_database(&path) {
                self.waiting_logs.insert(path);
                continue;
            }
            let installed = self.locate(&root, &mut trail, &path).and_then(|mut found| {
                if found.stat.is_some() {
                    self.remove_outdated_logs(out, &path)?;
                }
                found.replace(out, &file, &entry, entry.blob)
            });
            self.waiting_logs.remove(&path);
            if let Err(error) = installed {
                self.failed.insert(path, error.to_string());
            }
        }
    }

    fn snapshot(&self) -> io::Result<&VolumeSnapshot> {
        let shown = self.shown.as_ref().map(|(_, snapshot)| snapshot);
        shown.ok_or_else(|| io::Error::other("the volume has not been read"))
    }

    /// Returns the entry that the checkout is to have at a path.
    pub(super) fn find(&self, path: &VolumePath) -> io::Result<Option<SnapshotEntry>> {
        let entry = self.snapshot()?.find(path).map_err(io::Error::other)?;
        Ok(entry.filter(|entry| entry.kind == FileKind::Dir || entry.kind.has_bytes()))
    }

    pub(super) fn read_bytes(&self, entry: &SnapshotEntry) -> io::Result<Arc<Vec<u8>>> {
        let bytes = self.snapshot()?.bytes(&entry.blob);
        bytes.map_err(io::Error::other)
    }

    pub(super) fn locate<'a>(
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
        let Some(name) = path.names().pop().as_ref().and_then(database_name) else {
            return false;
        };
        let database = path.parent().join(&name);
        self.waiting.contains(&database)
            || self.failed.contains_key(&database)
            || self.replacements.contains_key(&database)
            || self
                .running
                .as_ref()
                .is_some_and(|copy| copy.path == database)
    }

    /// Removes the logs that would not fit the next version of the database at `path`.
    fn remove_outdated_logs(
        &mut self,
        out: &mut CheckoutDirectory,
        path: &VolumePath,
    ) -> io::Result<()> {
        let database = path.names().pop();
        let dir = path.parent();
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
        self.postponed.remove(path);
        let copy = self.replacements.remove(path).flatten();
        let wanted = self.find(path)?;
        let root = out.root.clone();
        let mut found = match self.locate(&root, trail, path) {
            Err(error) if is_missing_directory(&error) => {
                // A directory of the checkout was removed from outside, or the view has no directory there.
                self.waiting.remove(path);
                self.failed.remove(path);
                self.failed
                    .extend(wanted.map(|_| (path.parent(), error.to_string())));
                return Ok(BTreeSet::new());
            }
            found => found?,
        };
        let mut below = BTreeSet::new();
        match wanted {
            None => self.postponed.extend(found.stat.map(|_| path.clone())),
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
            Some(entry) if copy.as_ref().is_some_and(|copy| copy.content == entry.blob) => {
                self.replacements.insert(path.clone(), copy);
            }
            Some(entry) if entry.kind == FileKind::Large => {
                // An earlier failure stands until the copy has succeeded.
                if self.running.as_ref().is_none_or(|copy| copy.path != *path) {
                    self.waiting.insert(path.clone());
                }
                return Ok(below);
            }
            Some(entry) => {
                let bytes = self.read_bytes(&entry)?;
                if found.has_content(entry.kind, &bytes) {
                    found.set_attributes(out, &entry, entry.blob)?;
                } else if entry.kind == FileKind::Symlink {
                    self.postponed.insert(path.clone());
                } else if found.stat.is_some() {
                    self.replacements.insert(path.clone(), None);
                } else {
                    let file = out.write_file(&bytes)?;
                    let path = path.clone();
                    self.staged.push(StagedCheckoutFile { path, entry, file });
                }
            }
        }
        self.waiting.remove(path);
        self.failed.remove(path);
        Ok(below)
    }

    /// Prepares the copy of the next large file. Those that have failed before come last.
    pub(super) fn begin_copy(
        &mut self,
        out: &CheckoutDirectory,
        stop: &CancellationToken,
    ) -> Option<LargeFileCopy> {
        loop {
            let mut all = self.waiting.iter();
            let untried = all.find(|path| !self.failed.contains_key(*path));
            let mut later = self.waiting.range(&self.last_copy..);
            let later = later.find(|path| **path != self.last_copy);
            self.last_copy = untried.or(later).or_else(|| self.waiting.first())?.clone();
            let path = self.waiting.take(&self.last_copy)?;
            match self.prepare_copy(out, &path, stop.child_token()) {
                Ok(Some(copy)) => {
                    self.running = Some(PendingCheckoutCopy {
                        path,
                        sha256: copy.manifest.1.sha256.0,
                        stop: copy.stop.clone(),
                    });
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
        stop: CancellationToken,
    ) -> io::Result<Option<LargeFileCopy>> {
        let Some(entry) = self
            .find(path)?
            .filter(|entry| entry.kind == FileKind::Large)
        else {
            return Ok(None);
        };
        let head = self.read_bytes(&entry)?;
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
            stop,
        }))
    }

    /// Gives a finished copy its name, or adds it to the replacements, if the view still has a large file there. A copy
    /// of an earlier version counts too, because the view does not wait for a file that has failed before.
    pub(super) fn install(
        &mut self,
        out: &mut CheckoutDirectory,
        copy: LargeFileCopy,
        result: io::Result<()>,
    ) {
        self.running = None;
        let path = copy.path;
        // The failure of a version that the view no longer has says nothing about the path.
        let is_wanted = |entry: SnapshotEntry| entry.blob == copy.manifest.0;
        if result.is_err()
            && self
                .find(&path)
                .is_ok_and(|entry| !entry.is_some_and(is_wanted))
        {
            self.waiting.insert(path);
            return;
        }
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
                None if found.stat.is_some() && entry.blob == id => {
                    let file = copy.file.into_temp_path();
                    let copy = FinishedCheckoutCopy { content: id, file };
                    self.replacements.insert(path.clone(), Some(copy));
                }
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

fn list_changes(volume: &Volume, old: &View, new: &View) -> DuePaths {
    match volume.history().changed_paths(old, new, VolumePath::ROOT) {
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

pub(super) fn is_missing_directory(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::NOENT | Errno::NOTDIR | Errno::LOOP)
    )
}
