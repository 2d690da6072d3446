//! The current options of a mount, and whether it is still attached.
//!
//! The kernel's mount table is the authority, because `umount` and `mount -o remount` do not tell
//! the node. The table is parsed again only after the kernel signals a change. Threads: any.

use std::fs::File;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::{Mutex, MutexGuard};

use cellfs_base::mount_options::MountOptions;
use cellfs_base::mount_table::{self, MountEntry};
use cellfs_base::sync::lock;
use cellfs_base::sys;

#[derive(Debug, Default)]
struct CachedMountState {
    /// The open mount table and this mount's first entry in it. `None` without `/proc`.
    source: Option<(File, MountEntry)>,
    options: MountOptions,
    /// `nodiratime` was requested but could not be passed to the kernel.
    emulates_no_dir_atime: bool,
    is_detached: bool,
    is_outdated: bool,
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
        };
    }

    fn current(&self) -> MutexGuard<'_, CachedMountState> {
        let mut guard = lock(&self.0);
        let state = &mut *guard;
        if let Some((table, first)) = &state.source {
            state.is_outdated |= sys::has_priority_event(table.as_fd());
            if state.is_outdated
                && let Some(all) = mount_table::read()
            {
                let entry = all
                    .iter()
                    .find(|e| e.device == first.device && e.dir == first.dir);
                state.is_outdated = false;
                state.is_detached = entry.is_none();
                state.options = entry.map_or(state.options, |entry| entry.options);
                state.options.no_dir_atime |= state.emulates_no_dir_atime;
            }
        }
        guard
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
