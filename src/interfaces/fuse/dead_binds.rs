//! Finds the mounts that an earlier run of this node has left dead, such as the bind mounts of containers.
//!
//! All bind mounts of a folder share its device number. The node stores the number of each folder, and forgets it when
//! no mount has it any more, because the kernel then reuses it. Threads: any that may block.

use std::collections::{BTreeSet, HashSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use cellfs_base::mount_table::{self, FS_TYPE, MountEntry};
use cellfs_base::path::quote_for_shell;
use cellfs_base::state_file::StateFormat;
use cellfs_base::sync::lock;
use cellfs_base::{dead_mount, format};
use serde::{Deserialize, Serialize};

const FILE_FORMAT: StateFormat = StateFormat::new(format::FOLDERS);
const OWN_PROCESS: &str = "self";

/// A folder that this node has mounted.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct FolderDevice {
    device: String,
    dir: PathBuf,
}

/// The folders that may still have mounts.
#[derive(Debug)]
pub(super) struct FolderDevices {
    path: PathBuf,
    known: Mutex<KnownDevices>,
}

#[derive(Debug)]
struct KnownDevices {
    stored: BTreeSet<FolderDevice>,
    /// The devices that this process serves or has served.
    served: HashSet<String>,
}

/// A mount of some cellfs folder, in the namespace of `process`.
struct NamespaceMount {
    process: String,
    entry: MountEntry,
}

fn path_in_process(process: &str, name: &str) -> PathBuf {
    Path::new("/proc").join(process).join(name)
}

/// Lists the cellfs mounts of every mount namespace that this process may look into.
fn list_mounts() -> Vec<NamespaceMount> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let others = entries.filter_map(|entry| entry.file_name().into_string().ok());
    let others = others.filter(|name| name.bytes().all(|byte| byte.is_ascii_digit()));
    let mut namespaces = HashSet::new();
    let mut mounts = Vec::new();
    for process in [OWN_PROCESS.to_owned()].into_iter().chain(others) {
        let namespace = fs::read_link(path_in_process(&process, "ns/mnt"));
        if !namespace.is_ok_and(|namespace| namespaces.insert(namespace)) {
            continue;
        }
        let table = fs::read(path_in_process(&process, "mountinfo")).unwrap_or_default();
        let mut entries = mount_table::parse(&table);
        entries.retain(|entry| entry.fs_type == FS_TYPE);
        mounts.extend(entries.into_iter().map(|entry| NamespaceMount {
            process: process.clone(),
            entry,
        }));
    }
    mounts
}

impl NamespaceMount {
    /// Returns whether the mount is one of `folder`. A namespace that has merely copied all mounts does not count.
    fn belongs_to(&self, folder: &FolderDevice) -> bool {
        let root_of = |process| {
            let root = fs::metadata(path_in_process(process, "root")).ok();
            root.map(|root| (root.dev(), root.ino()))
        };
        let is_copy = || {
            self.process != OWN_PROCESS
                && self.entry.dir == folder.dir
                && root_of(&self.process) == root_of(OWN_PROCESS)
        };
        self.entry.device == folder.device && !is_copy()
    }

    fn is_dead(&self) -> bool {
        let dir = &self.entry.dir;
        let below_root = dir.strip_prefix("/").unwrap_or(dir);
        dead_mount::is_dead(&path_in_process(&self.process, "root").join(below_root))
    }

    fn describe(&self, folder: &FolderDevice) -> String {
        let dir = quote_for_shell(&self.entry.dir);
        let origin = quote_for_shell(&folder.dir);
        let process = &self.process;
        if process != OWN_PROCESS {
            format!(
                "{dir} in the container of process {process} is a bind mount of {origin}, and is dead since the \
                 node ended; restart that container"
            )
        } else if self.entry.dir == folder.dir {
            format!(
                "the folder {dir} is dead since the node ended; mount it again, or run: cellfs umount {dir}"
            )
        } else {
            format!(
                "{dir} is a bind mount of {origin}, and is dead since the node ended; run `umount -l {dir}`, and \
                 bind it again"
            )
        }
    }
}

impl FolderDevices {
    pub(super) fn load(state: &Path) -> Self {
        let path = state.join("folders");
        let known = Mutex::new(KnownDevices {
            stored: FILE_FORMAT.read_or_default(&path),
            served: HashSet::new(),
        });
        Self { path, known }
    }

    /// Changes the stored folders. They matter only until the next boot, so they are not synced.
    fn update(&self, change: impl FnOnce(&mut KnownDevices)) {
        let mut known = lock(&self.known);
        let before = known.stored.clone();
        change(&mut known);
        if known.stored != before
            && let Err(error) = FILE_FORMAT.write_unsynced(&self.path, &known.stored)
        {
            tracing::warn!(%error, "cannot save the list of folders");
        }
    }

    /// Notes the folder that this process has just begun to serve on `dir`.
    pub(super) fn note_mounted(&self, dir: &Path) {
        let Some(MountEntry { device, dir, .. }) = mount_table::folder_on(dir) else {
            return;
        };
        self.update(|known| {
            known.served.insert(device.clone());
            known.stored.retain(|folder| folder.device != device);
            known.stored.insert(FolderDevice { device, dir });
        });
    }

    /// Forgets the folders that have no mount left.
    pub(super) fn forget_unmounted(&self) {
        self.update(|known| {
            if !known.stored.is_empty() {
                let mounts = list_mounts();
                let is_mounted = |folder: &_| mounts.iter().any(|mount| mount.belongs_to(folder));
                known.stored.retain(is_mounted);
            }
        });
    }

    /// Returns a warning for each dead mount of an earlier run, and forgets the folders without one.
    pub(super) fn describe_dead(&self) -> Vec<String> {
        let known = lock(&self.known);
        let mut former = known.stored.clone();
        former.retain(|folder| !known.served.contains(&folder.device));
        drop(known);
        if former.is_empty() {
            return Vec::new();
        }

        let mounts = list_mounts();
        let mut warnings = Vec::new();
        // A namespace that receives this one's mounts repeats them.
        let mut named = HashSet::new();
        for folder in former {
            let is_dead = |mount: &&NamespaceMount| mount.belongs_to(&folder) && mount.is_dead();
            let dead: Vec<_> = mounts.iter().filter(is_dead).collect();
            if dead.is_empty() {
                self.update(|known| {
                    if !known.served.contains(&folder.device) {
                        known.stored.remove(&folder);
                    }
                });
            }
            for mount in dead {
                if mount.process == OWN_PROCESS {
                    named.insert(&mount.entry.dir);
                } else if named.contains(&mount.entry.dir) {
                    continue;
                }
                warnings.push(mount.describe(&folder));
            }
        }
        warnings
    }
}
