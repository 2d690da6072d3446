//! POSIX file system operations on a volume. The module uses no FUSE types, so tests can run
//! without a mount.
//!
//! Invariant: a modifying operation appends a single journal entry and then updates the inode
//! table, under the table lock and within the same function. The reply comes afterwards. Threads:
//! any number of FUSE workers.

use std::sync::Arc;

use crate::base::clock;
use crate::base::name::EntryName;
use crate::merge::shown::Role;
use crate::record::change::SetField as Field;
use crate::record::model::Kind;
use crate::volume::error::VolumeError;
use crate::volume::inode::{Attr, Ino, Inode, Subdirs};
use crate::volume::live::{Live, Stale};
use crate::volume::{MountId, Volume};

mod access_time;
mod acl;
mod copy;
mod data;
mod dir;
mod errno;
mod exchange;
mod holes;
mod link;
mod make;
mod names;
mod open;
mod own;
mod rename;
mod router;
mod save;
mod space;
#[cfg(test)]
mod tests;
mod watching;
mod xattr;

pub use dir::{DirEntry, FIRST_COOKIE};
pub use errno::errno;
pub use holes::Seek;
pub use names::RenameMode;
pub use open::{Access, Opened};
pub use own::now_of;
pub use space::Allocate;
pub use xattr::SetXattr;

/// Result of an operation.
pub type Result<T> = std::result::Result<T, VolumeError>;

/// Credentials of the calling process, which determine the owner and mode of new files.
#[derive(Debug, Clone, Copy)]
pub struct Caller {
    /// User id.
    pub uid: u32,
    /// Group id.
    pub gid: u32,
    /// Permission bits to clear, unless a default ACL applies.
    pub umask: u32,
}

/// An inode's attributes as reported to the kernel.
#[derive(Debug, Clone, Copy)]
pub struct Stat {
    /// Inode number.
    pub ino: Ino,
    /// Type.
    pub kind: Kind,
    /// Times and permissions.
    pub attr: Attr,
    /// Size in bytes.
    pub size: u64,
    /// Allocated space, in 512-byte blocks.
    pub blocks: u64,
    /// Number of hard links.
    pub nlink: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
}

/// The attributes to change in a `setattr` call.
#[derive(Debug, Clone, Copy, Default)]
pub struct SetAttr {
    /// Permission bits.
    pub mode: Option<u32>,
    /// Owner.
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
    /// Size in bytes.
    pub size: Option<u64>,
    /// Access time.
    pub atime: Option<i64>,
    /// Modification time.
    pub mtime: Option<i64>,
}

/// The file system behind a single mount of a volume.
#[derive(Debug, Clone)]
pub struct Fs {
    volume: Arc<Volume>,
    mount: MountId,
    read_only: bool,
    owner: Caller,
    own: Arc<own::Own>,
}

impl Fs {
    /// A mount of `volume`, whose files without a recorded owner belong to `owner`.
    #[must_use]
    pub fn new(volume: Arc<Volume>, mount: MountId, read_only: bool, owner: Caller) -> Self {
        let own = Arc::new(own::Own::new(volume.clone(), owner));
        Self {
            own,
            volume,
            mount,
            read_only,
            owner,
        }
    }

    /// Returns the mounted volume.
    #[must_use]
    pub fn volume(&self) -> &Arc<Volume> {
        &self.volume
    }

    fn may_write(&self) -> Result<()> {
        if self.read_only {
            return Err(VolumeError::ReadOnly);
        }
        // Overlay writes bypass the journal, so check explicitly that the journal still works.
        Ok(self.volume.may_write()?)
    }

    fn stat_of(&self, i: &Inode) -> Stat {
        let nlink = match (i.removed, i.kind) {
            (true, _) => 0,
            // Counting subdirectories requires a listing. By convention, 1 means unknown.
            (false, Kind::Dir) => match i.subdirs {
                Subdirs::Count(n) => n.saturating_add(2),
                Subdirs::Unknown => 1,
            },
            (false, _) => i.names.max(1),
        };
        Stat {
            ino: i.ino,
            kind: i.kind,
            attr: i.attr,
            size: self
                .volume
                .size_holds()
                .reported_size(self.mount, i.ino, i.data.len()),
            blocks: holes::blocks(&i.data),
            nlink,
            uid: i.attr.uid.unwrap_or(self.owner.uid),
            gid: i.attr.gid.unwrap_or(self.owner.gid),
        }
    }

    /// Implements [`Fs::getattr`] for the inode table.
    fn table_getattr(&self, ino: Ino) -> Result<Stat> {
        let mut live = self.volume.lock();
        self.refresh_root(&mut live, ino)?;
        live.observe(ino);
        Ok(self.stat_of(live.inode(ino)?))
    }

    /// Reloads the attributes from the root record if `ino` is the root.
    fn refresh_root(&self, live: &mut Live, ino: Ino) -> Result<()> {
        if ino == crate::volume::inode::ROOT_INO {
            self.volume.load_root(live)?;
        }
        Ok(())
    }

    /// Implements [`Fs::lookup`] for the inode table.
    fn table_lookup(&self, dir: Ino, name: &[u8]) -> Result<Option<Stat>> {
        let name = EntryName::new(name)?;
        let mut live = self.volume.lock();
        let Some(ino) = live.child(self.volume.cx(), dir, &name)? else {
            return Ok(None);
        };
        live.observe(ino);
        let i = live.inode_mut(ino)?;
        i.lookups += 1;
        Ok(Some(self.stat_of(live.inode(ino)?)))
    }

    /// Changes an inode's attributes.
    ///
    /// # Errors
    /// Fails with `ReadOnly`, `IsDir` for the size of a directory, a stale inode, or a journal
    /// error.
    pub fn setattr(&self, ino: Ino, set: SetAttr) -> Result<Stat> {
        self.may_change(ino)?;
        let (mut live, moved) = match set.size {
            Some(len) if len > 0 => self.lock_for(ino, len)?,
            Some(_) => self.lock_to_cut(ino)?,
            None => (self.volume.lock(), data::Moved::default()),
        };
        live.observe(ino);
        if let Some(len) = set.size {
            self.resize(&mut live, ino, len, moved)?;
        }
        let mut fields = Vec::new();
        if let Some(m) = set.mode {
            fields.push(Field::SetMode(m & 0o7777));
        }
        fields.extend(set.uid.map(Field::SetUid));
        fields.extend(set.gid.map(Field::SetGid));
        fields.extend(set.mtime.map(Field::SetMtime));
        self.log_fields(&mut live, ino, &fields)?;
        let now = clock::now_ns();
        let i = live.inode_mut(ino)?;
        let a = &mut i.attr;
        if let Some(m) = set.mode {
            a.mode = m & 0o7777;
        }
        a.uid = set.uid.or(a.uid);
        a.gid = set.gid.or(a.gid);
        a.mtime = set.mtime.unwrap_or(a.mtime);
        a.atime = set.atime.unwrap_or(a.atime);
        a.ctime = now;
        let stat = self.stat_of(live.inode(ino)?);
        drop(live);
        self.volume.wake();
        self.tell_others(vec![Stale::Content { ino }]);
        Ok(stat)
    }

    /// The ids whose records hold an inode's attributes.
    fn field_ids(&self, i: &Inode) -> Vec<crate::base::id::FileId> {
        if i.kind == Kind::Dir {
            return i.shown.dirs.clone();
        }
        let mut ids: Vec<_> = i.shown.versions.iter().map(|v| v.id).collect();
        ids.dedup();
        ids
    }

    /// Invalidates cache entries in the volume's other local mounts.
    fn tell_others(&self, mut stale: Vec<Stale>) {
        if self.volume.has_several_mounts() {
            self.add_write_notices(&mut stale);
        }
        self.volume.tell(Some(self.mount), stale);
    }

    /// Returns the statistics of the file system that stores the volume.
    ///
    /// # Errors
    /// Fails if `statvfs` fails.
    pub fn statfs(&self) -> Result<rustix::fs::StatVfs> {
        Ok(rustix::fs::statvfs(self.volume.dir()).map_err(std::io::Error::from)?)
    }

    /// Implements [`Fs::readlink`] for the inode table.
    fn table_readlink(&self, ino: Ino) -> Result<Vec<u8>> {
        let live = self.volume.lock();
        let i = live.inode(ino)?;
        if i.kind != Kind::Symlink {
            return Err(VolumeError::Invalid("not a symbolic link"));
        }
        let data = i.data.clone();
        drop(live);
        self.volume.read(&data, 0, u32::MAX)
    }

    /// Returns whether an inode is shown as a conflict copy.
    ///
    /// # Errors
    /// Fails with `ESTALE` if the inode does not exist.
    pub fn is_copy(&self, ino: Ino) -> Result<bool> {
        let live = self.volume.lock();
        Ok(live.inode(ino)?.shown.role != Role::Main)
    }
}
