//! The table of the folders that a node has mounted. Threads: any that may block.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use cellfs_base::consistency::ConsistencyLevel;
use cellfs_base::known_folders::KnownFolders;
use cellfs_base::mount_options::MountOptions;
use cellfs_base::mount_table;
use cellfs_base::path::quote_for_shell;
use cellfs_base::sync::lock;
use cellfs_cell::volumes::reports::MountStatus;
use cellfs_cell::volumes::{HiddenFilesWait, MountedFolders};
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_plain::adoption::commands::CoveredReport;
use cellfs_volume::Volume;
use cellfs_volume::error::VolumeError;

use super::FuseMount;
use super::covered::describe_hidden;
use super::dead_binds::FolderDevices;
use super::hidden_markers;

/// The mounted folders.
#[derive(Debug)]
pub struct FolderTable {
    /// The folders that this node has mounted.
    pub mounts: Mutex<Vec<FuseMount>>,
    /// Held from the check for a mount on a directory until the new mount is listed. Before `mounts`.
    mounting: Mutex<()>,
    last_mount: AtomicU64,
    devices: FolderDevices,
    state: PathBuf,
}

impl FolderTable {
    /// Creates the empty table of the node whose state directory is `state`.
    #[must_use]
    pub fn new(state: &Path) -> Self {
        Self {
            mounts: Mutex::default(),
            mounting: Mutex::default(),
            last_mount: AtomicU64::default(),
            devices: FolderDevices::load(state),
            state: state.to_owned(),
        }
    }

    /// Lists a folder that this process has begun to serve.
    pub fn insert(&self, mount: FuseMount) {
        self.devices.note_mounted(mount.dir());
        lock(&self.mounts).push(mount);
    }

    /// Finds the folders that have a new path, as after the renaming of a directory above them, and remembers it. Blocking.
    pub fn follow_moves(&self) {
        let mut mounts = lock(&self.mounts);
        if mounts.is_empty() {
            return;
        }
        let table = mount_table::read().unwrap_or_default();
        let mut moves = Vec::new();
        for mount in mounts.iter_mut() {
            if let Some(former) = mount.follow_move(&table) {
                tracing::info!(from = %former.display(), to = %mount.dir().display(), "a folder has a new path");
                self.devices.note_mounted(mount.dir());
                moves.push((former, mount.dir().to_owned()));
            }
        }
        if !moves.is_empty()
            && let Err(error) = KnownFolders::of(&self.state).note_moves(&moves)
        {
            tracing::warn!(%error, "cannot remember the new path of a folder");
        }
    }

    /// Describes the directory below a folder, or returns `None` if that is out of reach. Blocking.
    pub fn report_covered(&self, dir: &Path) -> CommandResult<Option<CoveredReport>> {
        self.follow_moves();
        let mounts = lock(&self.mounts);
        let found = mounts.iter().rfind(|mount| mount.dir() == dir);
        let mount = found.ok_or_else(|| not_mounted(dir))?;
        let covered = mount.covered().filter(|_| mount.is_attached());
        let volume = mount.volume().clone();
        let read_only = mount.is_read_only();
        drop(mounts);
        Ok(covered.and_then(|covered| covered.report(&volume, read_only)))
    }

    /// Blocking.
    fn describe_hidden_markers(&self) -> Vec<String> {
        self.follow_moves();
        let to_parts = |mount: &FuseMount| {
            let covered = mount.covered().filter(|_| mount.is_attached())?;
            Some((mount.dir().to_owned(), covered, mount.volume().clone()))
        };
        let folders = Vec::from_iter(lock(&self.mounts).iter().filter_map(to_parts));
        folders
            .iter()
            .filter_map(|(dir, covered, volume)| hidden_markers::describe(dir, covered, volume))
            .collect()
    }

    /// Mounts the volume that `open` returns, and waits until the mount responds.
    pub fn mount(
        &self,
        dir: &Path,
        mut options: MountOptions,
        is_node_read_only: bool,
        open: impl FnOnce() -> CommandResult<Arc<Volume>>,
    ) -> CommandResult<()> {
        let _one_at_a_time = lock(&self.mounting);
        options.read_only |= is_node_read_only;
        // A mount's threads outlive `umount` for a moment, and `umount -l` while files are open.
        self.retain_mounts(|m| m.is_alive() && (m.dir() != dir || m.is_attached()));
        let shown = dir.display();
        if lock(&self.mounts).iter().any(|m| m.dir() == dir) {
            let error = CommandError::failed(format!("{shown} is mounted already"));
            return Err(error.hint(format!("cellfs umount {shown}")));
        }

        let volume = open()?;
        let id = self.next_mount_number();
        let m = FuseMount::new(volume, dir, id, options, is_node_read_only)?;
        std::fs::metadata(dir)
            .map_err(|e| CommandError::failed(format!("{shown} does not answer: {e}")))?;
        self.insert(m);
        Ok(())
    }

    /// Unmounts a folder and commits pending writes. Blocking.
    pub fn unmount(&self, dir: &Path) -> CommandResult<()> {
        self.follow_moves();
        let found = lock(&self.mounts).extract_if(.., |m| m.dir() == dir).next();
        let m = found.ok_or_else(|| not_mounted(dir))?;
        let v = m.volume().clone();
        m.unmount()
            .map_err(|e| CommandError::failed(format!("{}: {e}", dir.display())))?;
        self.devices.forget_unmounted();
        v.flush_all()
            .or_else(VolumeError::ignore_busy_files)
            .map_err(|e| {
                CommandError::failed(format!(
                    "cannot commit pending writes; they remain in the journal: {e}"
                ))
            })
    }

    /// Removes mounts that were unmounted externally.
    pub fn prune_dead_mounts(&self) {
        self.retain_mounts(FuseMount::is_alive);
    }

    fn retain_mounts(&self, keep: impl Fn(&FuseMount) -> bool) {
        self.follow_moves();
        let ended = Vec::from_iter(lock(&self.mounts).extract_if(.., |m| !keep(m)));
        for m in ended {
            if let Err(e) = m.unmount() {
                tracing::debug!(error = %e, "cannot clean up a dead mount");
            }
        }
    }

    /// Allocates the number of a new mount.
    pub fn next_mount_number(&self) -> u64 {
        self.last_mount.fetch_add(1, Ordering::Relaxed) + 1
    }
}

impl MountedFolders for FolderTable {
    fn list(&self) -> Vec<MountStatus> {
        self.follow_moves();
        lock(&self.mounts).iter().map(describe).collect()
    }

    fn describe_hidden_files(&self) -> Vec<String> {
        let warn = |mount: MountStatus| {
            let report = self.report_covered(&mount.dir).ok()??;
            describe_hidden(&mount.dir, &report.hidden, report.read_only, &self.state)
        };
        let mut warnings = self.describe_hidden_markers();
        warnings.extend(self.list().into_iter().filter_map(warn));
        warnings
    }

    fn describe_unadopted_files(&self, volume: &Volume, wait: HiddenFilesWait) -> Vec<String> {
        let to_parts = |mount: &FuseMount| {
            let is_meant = mount.volume().name() == volume.name() && mount.is_attached();
            let covered = mount.covered().filter(|_| is_meant)?;
            Some((mount.dir().to_owned(), covered, mount.is_read_only()))
        };
        let list_folders = || Vec::from_iter(lock(&self.mounts).iter().filter_map(to_parts));
        if list_folders()
            .iter()
            .all(|(_, covered, _)| !covered.has_files())
        {
            return Vec::new();
        }

        self.follow_moves();
        let folders = list_folders();
        let described = folders
            .into_iter()
            .filter_map(|(dir, covered, is_read_only)| {
                let hidden = covered.find_unadopted(volume, wait)?;
                describe_hidden(&dir, &hidden, is_read_only, &self.state)
            });
        described.collect()
    }

    fn list_hiding_files(&self) -> Vec<PathBuf> {
        self.follow_moves();
        let mut all = Vec::new();
        for mount in lock(&self.mounts).iter() {
            if let Some(covered) = mount.covered().filter(|_| mount.is_attached()) {
                all.push((mount.dir().to_owned(), covered));
            }
        }
        all.retain(|(_, covered)| covered.has_files());
        all.into_iter().map(|(dir, _)| dir).collect()
    }

    fn describe_dead_mounts(&self) -> Vec<String> {
        let mut lines = self.devices.describe_dead();
        let mounts = lock(&self.mounts);
        let aborted = mounts
            .iter()
            .filter(|mount| !mount.is_alive() && mount.is_attached());
        lines.extend(aborted.map(|mount| {
            let dir = quote_for_shell(mount.dir());
            format!(
                "the folder {dir} is dead since its connection was aborted, as by umount -f; run: cellfs mount {dir}"
            )
        }));
        lines
    }

    fn describe_unseen_programs(&self) -> Vec<String> {
        let describe = |mount: &FuseMount| {
            format!(
                "the node cannot see some programs that lock files in {}, so no signal ends their waits; \
                 let its container share the host's process ids, as with docker run --pid=host",
                mount.dir().display()
            )
        };
        let mounts = lock(&self.mounts);
        mounts
            .iter()
            .filter(|mount| mount.has_unseen_lockers())
            .map(describe)
            .collect()
    }

    fn unmount_all(&self) {
        self.follow_moves();
        let all = std::mem::take(&mut *lock(&self.mounts));
        for m in all {
            let dir = m.dir().to_owned();
            if let Err(e) = m.unmount() {
                tracing::warn!(dir = %dir.display(), error = %e, "cannot unmount");
            }
        }
        self.devices.forget_unmounted();
    }
}

fn not_mounted(dir: &Path) -> CommandError {
    CommandError::failed(format!("{} is not mounted by this node", dir.display()))
        .hint("cellfs status")
}

fn describe(mount: &FuseMount) -> MountStatus {
    MountStatus {
        dir: mount.dir().to_owned(),
        volume: mount.volume().name().to_string(),
        read_only: mount.is_read_only(),
        level: Some(mount.sync_level()).filter(|level| *level != ConsistencyLevel::default()),
    }
}
