//! Mounting and unmounting the node's folders.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::NodeInner;
use crate::base::id::VolumeName;
use crate::base::mount_options::MountOptions;
use crate::base::sync::lock;
use crate::control::failure::{CommandError, CommandResult};
use crate::interfaces::fuse::{FuseMount, MountError};
use crate::volume::Volume;

impl From<MountError> for CommandError {
    fn from(e: MountError) -> Self {
        let f = Self::failed(&e);
        match e {
            MountError::NoFuse(_) => f.hint("load the module: modprobe fuse"),
            MountError::Refused { .. } => {
                f.hint("ordinary users need fusermount3: apt-get install fuse3")
            }
        }
    }
}

impl NodeInner {
    /// Mounts a volume on a directory and waits until the mount responds. Blocking.
    pub(super) fn mount(
        &self,
        dir: &Path,
        name: &VolumeName,
        mut options: MountOptions,
    ) -> CommandResult<()> {
        options.read_only |= self.options.read_only;
        // A mount's threads outlive `umount` for a moment, and `umount -l` while files are open.
        self.retain_mounts(|m| m.is_alive() && (m.dir() != dir || m.is_attached()));
        if self.leaving.load(Ordering::SeqCst) {
            return Err(CommandError::failed("this node is leaving the cell"));
        }
        {
            let mounts = lock(&self.mounts);
            if mounts.iter().any(|m| m.dir() == dir) {
                return Err(
                    CommandError::failed(format!("{} is mounted already", dir.display()))
                        .hint(format!("cellfs umount {}", dir.display())),
                );
            }
        }
        let v: Arc<Volume> = self.open_volume(name)?;
        let id = self.next_mount_number();
        let m = FuseMount::new(v, dir, id, options, self.options.read_only)?;
        std::fs::metadata(dir)
            .map_err(|e| CommandError::failed(format!("{} does not answer: {e}", dir.display())))?;
        let mut mounts = lock(&self.mounts);
        mounts.push(m);
        Ok(())
    }

    /// Unmounts a folder and commits pending writes. Blocking.
    pub(super) fn unmount(&self, dir: &Path) -> CommandResult<()> {
        let found = {
            let mut mounts = lock(&self.mounts);
            let at = mounts.iter().position(|m| m.dir() == dir);
            at.map(|i| mounts.remove(i))
        };
        let m = found.ok_or_else(|| {
            CommandError::failed(format!("{} is not mounted by this node", dir.display()))
                .hint("cellfs status")
        })?;
        let v = m.volume().clone();
        m.unmount()
            .map_err(|e| CommandError::failed(format!("{}: {e}", dir.display())))?;
        v.flush_all().map_err(|e| {
            CommandError::failed(format!(
                "cannot commit pending writes; they remain in the journal: {e}"
            ))
        })
    }

    /// Removes mounts that were unmounted externally.
    pub(super) fn prune_dead_mounts(&self) {
        self.retain_mounts(FuseMount::is_alive);
    }

    fn retain_mounts(&self, keep: impl Fn(&FuseMount) -> bool) {
        let mut mounts = lock(&self.mounts);
        let (alive, ended): (Vec<_>, Vec<_>) = mounts.drain(..).partition(keep);
        *mounts = alive;
        drop(mounts);
        for m in ended {
            if let Err(e) = m.unmount() {
                tracing::debug!(error = %e, "cannot clean up a dead mount");
            }
        }
    }

    /// Unmounts every folder.
    pub(super) fn unmount_all(&self) {
        let all = {
            let mut mounts = lock(&self.mounts);
            std::mem::take(&mut *mounts)
        };
        for m in all {
            let dir = m.dir().to_owned();
            if let Err(e) = m.unmount() {
                tracing::warn!(dir = %dir.display(), error = %e, "cannot unmount");
            }
        }
    }
}
