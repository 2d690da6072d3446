//! Decides how the owner and the group of an entry are stored.
//!
//! An entry without a stored owner belongs to the owner of each mount, so people with different
//! user ids can share it. The entries of a mount's owner therefore store none. The exception is a
//! directory that stores that user's id: another node may run as root, and would show root as the
//! owner of the new entries. Threads: any, under the lock of the inode table.

use cellfs_model::record::change::MOUNT_OWNER;

use super::{CallerCredentials, SetAttr};
use crate::inodes::inode::VolumeInode;
use crate::inodes::inode_table::InodeTable;

/// A user id and a group id, each if there is one.
pub(super) type StoredOwner = (Option<u32>, Option<u32>);

/// Returns how a new entry stores a user or group id. Root can write without being the owner.
fn stored_id(id: u32, of_mount: u32, of_directory: Option<u32>) -> Option<u32> {
    let follows_directory = id != 0 && of_directory == Some(id);
    (id != of_mount || follows_directory).then_some(id)
}

/// Returns the value that turns the stored id `old` into `new`, if the record has to change.
pub(super) fn changed_id(old: Option<u32>, new: Option<u32>, of_mount: u32) -> Option<u32> {
    match (old, new) {
        _ if old == new => None,
        (_, Some(id)) => Some(id),
        // `cp -a` into a user's own directory must not take it from her on other machines.
        (Some(id), None) if id == of_mount && id != 0 => None,
        _ => Some(MOUNT_OWNER),
    }
}

/// Returns the id that an inode has after a change from [`changed_id`].
pub(super) fn id_after(old: Option<u32>, change: Option<u32>) -> Option<u32> {
    change.or(old).filter(|id| *id != MOUNT_OWNER)
}

// These are the credentials of the mount's owner.
impl CallerCredentials {
    /// Returns how a new entry in `dir` stores its owner and group.
    pub(super) fn stored_owner(self, uid: u32, gid: u32, dir: &VolumeInode) -> StoredOwner {
        let uid = stored_id(uid, self.uid, dir.attr.uid);
        let gid = stored_id(gid, self.gid, dir.attr.gid);
        (uid, gid)
    }

    /// Returns the ids that a `chown` has to store.
    pub(super) fn owner_to_store(
        self,
        table: &InodeTable,
        inode: &VolumeInode,
        set: SetAttr,
    ) -> StoredOwner {
        let place = inode.place.as_ref();
        let dir = place.and_then(|(dir, _)| table.inodes.get(dir));
        let dir = dir.unwrap_or(inode).attr;
        let change = |id, old, of_mount, of_directory| {
            changed_id(old, stored_id(id, of_mount, of_directory), of_mount)
        };
        let uid = set
            .uid
            .and_then(|id| change(id, inode.attr.uid, self.uid, dir.uid));
        let gid = set
            .gid
            .and_then(|id| change(id, inode.attr.gid, self.gid, dir.gid));
        (uid, gid)
    }
}
