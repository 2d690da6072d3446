//! Sets the attributes of a record.
//!
//! Invariant: a mode, owner or extended attribute that a commit leaves at its previous value keeps
//! its previous stamp. Editors set these again on every save, and a new stamp would override a
//! real change that another node made in the meantime. Pure. Threads: any.

use cellfs_base::stamp::Stamp;

use crate::record::change::MetadataUpdate;
use crate::record::model::{FileMetadata, LwwRegister};
use crate::record::tenure::TENURE_XATTR;

/// Stored in place of a user or group id to give a file back to the owner of each mount. No user has
/// this id. Only commits from version 3 on contain it.
pub const MOUNT_OWNER: u32 = u32::MAX;

impl FileMetadata {
    /// Returns the owner, or `None` for the owner of each mount.
    #[must_use]
    pub fn owner(&self) -> Option<u32> {
        self.uid
            .map(|uid| uid.value)
            .filter(|uid| *uid != MOUNT_OWNER)
    }

    /// Returns the group, or `None` for the group of each mount.
    #[must_use]
    pub fn group(&self) -> Option<u32> {
        self.gid
            .map(|gid| gid.value)
            .filter(|gid| *gid != MOUNT_OWNER)
    }

    /// Returns the last commit that changed an attribute other than the time.
    pub fn last_change(&self) -> Option<Stamp> {
        let plain = [self.mode, self.uid, self.gid]
            .into_iter()
            .flatten()
            .map(|f| f.stamp);
        let xattrs = self.xattrs.iter();
        let shown = xattrs.filter(|(name, _)| !name.starts_with(TENURE_XATTR));
        plain.chain(shown.map(|(_, f)| f.stamp)).max()
    }

    /// Sets one attribute in the commit `stamp`. `before` has the values before that commit.
    pub(crate) fn assign(&mut self, field: MetadataUpdate, stamp: Stamp, before: &Self) {
        match field {
            MetadataUpdate::SetMtime(value) => self.mtime = Some(LwwRegister { stamp, value }),
            MetadataUpdate::SetMode(value) => {
                self.mode = Some(stamp_if_changed(before.mode, value, stamp));
            }
            MetadataUpdate::SetUid(value) => {
                self.uid = Some(stamp_if_changed(before.uid, value, stamp));
            }
            MetadataUpdate::SetGid(value) => {
                self.gid = Some(stamp_if_changed(before.gid, value, stamp));
            }
            MetadataUpdate::SetXattr { name, value } => {
                let value = stamp_if_changed(before.xattrs.get(&name).cloned(), value, stamp);
                self.xattrs.insert(name, value);
            }
        }
    }
}

fn stamp_if_changed<T: PartialEq>(
    before: Option<LwwRegister<T>>,
    value: T,
    stamp: Stamp,
) -> LwwRegister<T> {
    before
        .filter(|old| old.value == value)
        .unwrap_or(LwwRegister { stamp, value })
}
