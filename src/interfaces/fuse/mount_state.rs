//! The current options and the place of a mount, and whether it is still attached.
//!
//! The kernel's mount table is the authority, because `umount` and `mount -o remount` do not tell
//! the node. The table is parsed again only after the kernel signals a change. Threads: any.

use std::fs::File;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

use cellfs_base::mount_options::MountOptions;
use cellfs_base::mount_table::{self, MountEntry};
use cellfs_base::sync::lock;
use cellfs_base::sys;

#[derive(Debug, Default)]
struct CachedMountState {
    /// The open mount table and this mount's entry in it, at the last known place. `None` without `/proc`.
    source: Option<(File, MountEntry)>,
    options: MountOptions,
    /// `nodiratime` was requested but could not be passed to the kernel.
    emulates_no_dir_atime: bool,
    is_detached: bool,
    is_outdated: bool,
    /// The connection has ended, so the kernel may give the id and the device to another folder.
    has_ended: bool,
}

impl CachedMountState {
    /// Finds the mount in a table, wherever it is now.
    fn find_in<'a>(&self, table: &'a [MountEntry]) -> Option<&'a MountEntry> {
        let (_, known) = self.source.as_ref()?;
        let same_folder = || table.iter().filter(|entry| entry.device == known.device);
        // After an unmount, a new bind mount of the folder can get the same id.
        let is_id_valid = !self.is_detached && !self.has_ended;
        let by_id = same_folder()
            .find(|entry| is_id_valid && entry.id == known.id && entry.source == known.source);
        by_id.or_else(|| same_folder().find(|entry| entry.dir == known.dir))
    }
}

/// Follows one mount in the kernel's mount table.
#[derive(Debug, Default)]
pub(super) struct MountState(Mutex<CachedMountState>);

impl MountState {
    /// Starts following the topmost cellfs mount on `dir`, which was mounted with `options`.
    pub(super) fn follow(&self, dir: &Path, options: MountOptions) {
        let table = File::open(mount_table::PATH).ok();
        let mut mounts = mount_table::mounts_on(dir).into_iter();
        let entry = mounts.rfind(|entry| entry.fs_type == mount_table::FS_TYPE);
        *self.current() = CachedMountState {
            source: table.zip(entry),
            options,
            emulates_no_dir_atime: options.no_dir_atime && !rustix::process::geteuid().is_root(),
            is_detached: false,
            is_outdated: true,
            has_ended: false,
        };
    }

    fn current(&self) -> MutexGuard<'_, CachedMountState> {
        let mut guard = lock(&self.0);
        let state = &mut *guard;
        if let Some((table, _)) = &state.source {
            state.is_outdated |= sys::has_priority_event(table.as_fd());
            if state.is_outdated
                && let Some(all) = mount_table::read()
            {
                let entry = state.find_in(&all);
                state.is_outdated = false;
                state.is_detached = entry.is_none();
                state.options = entry.map_or(state.options, |entry| entry.options);
                state.options.no_dir_atime |= state.emulates_no_dir_atime;
            }
        }
        guard
    }

    /// Returns the mount point according to `table`. The kernel signals no change when a directory above it is renamed.
    pub(super) fn locate(&self, table: &[MountEntry]) -> Option<PathBuf> {
        let mut state = self.current();
        let entry = state.find_in(table)?;
        state.source.as_mut()?.1 = entry.clone();
        Some(entry.dir.clone())
    }

    pub(super) fn note_end(&self) {
        lock(&self.0).has_ended = true;
    }

    pub(super) fn is_attached(&self) -> bool {
        !self.current().is_detached
    }

    pub(super) fn is_read_only(&self) -> bool {
        self.current().options.read_only
    }

    /// Whether the mount has the option `sync`.
    pub(super) fn is_synchronous(&self) -> bool {
        self.current().options.sync
    }

    /// Whether reading a file, or a directory if `is_dir`, updates its access time.
    pub(super) fn records_access(&self, is_dir: bool) -> bool {
        let options = self.current().options;
        !(options.read_only || options.no_atime || is_dir && options.no_dir_atime)
    }
}
