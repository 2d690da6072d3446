//! Opening and closing regular files, and choosing between cached and passthrough I/O.

use std::sync::Arc;

use super::data::settle;
use super::{Fs, Result, xattr};
use crate::base::descriptors;
use crate::base::id::Oid;
use crate::base::limit::SMALL_FILE_BYTES_MAX;
use crate::record::model::Kind;
use crate::volume::Volume;
use crate::volume::error::VolumeError;
use crate::volume::inode::{Data, Ino, Inode, Pages};
use crate::volume::live::Live;
use crate::volume::spill::Spill;

/// Readers use passthrough above this file size. For smaller files the page cache is just as fast.
const DIRECT_READ_MIN: u64 = 1 << 20;
/// Size limit for prefilling the page cache. A larger file may be read only in part, and prefilling
/// holds the table lock.
const OFFER_BYTES_MAX: u64 = 64 << 10;

/// How an open file is read and written.
#[derive(Debug, Clone)]
pub enum Opened {
    /// Through the daemon, keeping the page cache.
    Bytes,
    /// Through the daemon, after dropping the outdated page cache.
    Afresh,
    /// Through the daemon without caching, because some handles use passthrough.
    Uncached,
    /// Content generated for the given handle. The inode's size does not apply.
    Text(u64),
    /// Directly on the overlay file.
    Direct(Arc<Spill>),
    /// Mappings use the overlay file, but writes go through the node, which removes set-id bits.
    Supervised(Arc<Spill>),
}

/// The access requested when opening a file.
#[derive(Debug, Clone, Copy, Default)]
pub struct Access {
    /// The handle may write.
    pub write: bool,
    /// The caller is unlikely to truncate the file.
    pub keeps: bool,
    /// The mount supports passthrough.
    pub direct: bool,
}

impl Fs {
    /// Opens a file without passthrough.
    ///
    /// # Errors
    /// Fails with `IsDir` or `ReadOnly`, or for a stale inode.
    pub fn open(&self, ino: Ino, write: bool, truncate: bool) -> Result<Opened> {
        let access = Access {
            write,
            ..Access::default()
        };
        let opened = self.open_as(ino, access)?;
        if truncate && write {
            let done = self
                .lock_to_cut(ino)
                .and_then(|(mut live, moved)| self.resize(&mut live, ino, 0, moved));
            if let Err(e) = done {
                self.release(ino, write);
                return Err(e);
            }
        }
        Ok(opened)
    }

    /// Implements [`Fs::open_as`] for the inode table.
    pub(super) fn table_open(&self, ino: Ino, access: Access) -> Result<Opened> {
        let mut access = access;
        let mut ready = Ready::default();
        loop {
            let mut live = self.volume.lock();
            let i = live.inode_mut(ino)?;
            if i.kind == Kind::Dir {
                return Err(VolumeError::IsDir);
            }
            // The kernel opens pipes, sockets and devices by itself.
            if !i.kind.has_bytes() {
                return Err(VolumeError::Invalid("cannot open a special file"));
            }
            match self.way(i, access, &ready) {
                Way::Cached => {
                    count(i, access.write);
                    return Ok(match (i.direct.is_some(), i.pages) {
                        (true, _) => Opened::Uncached,
                        (false, Pages::Old) => Opened::Afresh,
                        (false, Pages::None | Pages::Current) => Opened::Bytes,
                    });
                }
                Way::Direct(s) => {
                    let is_supervised = access.write && xattr::is_privileged(i);
                    let entry = self.hand_over(&mut live, ino, access.write, &s)?;
                    drop(live);
                    if let Some(n) = entry
                        && let Err(e) = self.volume.journal().sync(n)
                    {
                        self.release(ino, access.write);
                        return Err(e.into());
                    }
                    return Ok(match is_supervised {
                        true => Opened::Supervised(s),
                        false => Opened::Direct(s),
                    });
                }
                Way::Prepare(data) => {
                    // The kernel answers EIO if one inode is opened in two ways.
                    let has_no_fallback = i.direct.is_some() && i.opens > 0;
                    drop(live);
                    if !access.write && self.volume.is_remote_log(ino) {
                        access.direct = false;
                        continue;
                    }
                    // Fall back to I/O through the daemon, for example on a full disk.
                    if let Err(e) = self.prepare(&data, access.write, &mut ready) {
                        if has_no_fallback || matches!(e, VolumeError::Interrupted) {
                            return Err(e);
                        }
                        tracing::debug!(ino, error = %e, "opening without passthrough");
                        access.direct = false;
                    }
                }
            }
        }
    }

    /// Passes a small file's content to `store_in_cache` on the first open, to save a read request.
    /// The callback runs under the table lock, so the content cannot change, and must not wait for
    /// any user of the volume.
    pub fn offer(&self, ino: Ino, give: impl FnOnce(&[u8])) {
        let wanted = |i: &Inode| match i.data {
            Data::Blob { id, len, chunked } => {
                let is_small = !chunked && (1..=OFFER_BYTES_MAX).contains(&len);
                // A second handle could have a read in flight, holding the page lock.
                let is_first = i.pages == Pages::None && i.opens == 1;
                (is_small && is_first).then_some(id)
            }
            _ => None,
        };
        let data = {
            let live = self.volume.lock();
            let i = live.inodes.get(&ino);
            i.and_then(|i| Some((wanted(i)?, i.data.clone())))
        };
        // Ignore errors here: the actual read reports the error.
        if let Some((id, data)) = data
            && let Ok(bytes) = self.volume.read(&data, 0, u32::MAX)
        {
            let mut live = self.volume.lock();
            if let Ok(i) = live.inode_mut(ino)
                && wanted(i) == Some(id)
            {
                i.pages = Pages::Current;
                give(&bytes);
            }
        }
    }

    /// Chooses between cached and passthrough I/O. The choice is fixed while the file is open.
    fn way(&self, i: &Inode, access: Access, ready: &Ready) -> Way {
        let is_open = i.opens > 0;
        // A write must clear set-id bits and capabilities, so the daemon has to see the write.
        let direct = access.direct && !(access.write && xattr::is_privileged(i));
        let plain = i.kind == Kind::File && !(i.removed && i.direct.is_none());
        match (&i.data, &i.direct) {
            (Data::Spilled(s), Some(d)) if access.direct => {
                let waits = s.is_sealed() || !(d.writable || ready.is_synced(s));
                if access.write && waits {
                    return Way::Prepare(i.data.clone());
                }
                Way::Direct(s.clone())
            }
            (_, Some(_)) => Way::Cached,
            _ if is_open || !plain || !direct => Way::Cached,
            (Data::Spilled(s), None) => {
                if access.write && (s.is_sealed() || !ready.is_synced(s)) {
                    return Way::Prepare(i.data.clone());
                }
                Way::Direct(s.clone())
            }
            (Data::Blob { id, len, chunked }, None) => {
                let large = match access.write {
                    true => *len > SMALL_FILE_BYTES_MAX,
                    false => *len > DIRECT_READ_MIN,
                };
                // Do not copy the old content for a caller that is about to truncate.
                let is_there = match chunked {
                    true => !access.write && descriptors::may_pin(),
                    false => self.volume.is_cached(id),
                };
                let cheap = access.keeps || is_there;
                match ready.of(id).filter(|s| !(access.write && s.is_sealed())) {
                    Some(s) => Way::Direct(s),
                    None if large && cheap => Way::Prepare(i.data.clone()),
                    None => Way::Cached,
                }
            }
            // The content is a merge result that is not in the store.
            (Data::Memory(m), None) if access.write && i.dirty.is_none() && !i.born => {
                let large = m.len() as u64 > SMALL_FILE_BYTES_MAX;
                match ready.copy_of(m) {
                    Some(s) => Way::Direct(s),
                    None if large && access.keeps => Way::Prepare(i.data.clone()),
                    None => Way::Cached,
                }
            }
            _ => Way::Cached,
        }
    }

    /// Creates, thaws or syncs the overlay file for passthrough. Slow, so runs without the table
    /// lock.
    fn prepare(&self, data: &Data, write: bool, ready: &mut Ready) -> Result<()> {
        let s = match data {
            Data::Spilled(s) => {
                if write && s.is_sealed() {
                    self.volume.open_seal(s)?;
                }
                s.clone()
            }
            Data::Blob { id, chunked, .. } if *chunked => {
                let s = match write {
                    true => self.volume.spill(data)?,
                    false => {
                        let found = self.volume.hand_container(id)?;
                        found.ok_or(VolumeError::Unsupported("passthrough on a container that is incomplete or in use"))?
                    }
                };
                ready.taken = Some((*id, s.clone()));
                s
            }
            Data::Blob { id, .. } => {
                let s = self.volume.take_cached(id)?;
                ready.taken = Some((*id, s.clone()));
                s
            }
            Data::Memory(m) => {
                let s = self.volume.spill(data)?;
                ready.copied = Some((m.clone(), s.clone()));
                s
            }
            Data::None => return Ok(()),
        };
        if write {
            self.volume.sync_spill(&s)?;
            ready.synced = Some(s);
        }
        Ok(())
    }

    /// Registers a passthrough handle. For a writer, returns the journal entry to sync before
    /// replying.
    fn hand_over(
        &self,
        live: &mut Live,
        ino: Ino,
        write: bool,
        s: &Arc<Spill>,
    ) -> Result<Option<u64>> {
        if live.inode(ino)?.direct.is_none() {
            Volume::hand_over(live, ino, s.clone())?;
        }
        if write && let Err(e) = self.volume.bind(live, ino) {
            if live.inode(ino)?.opens == 0 {
                self.volume.end_reading(live, ino);
            }
            return Err(e);
        }
        let i = live.inode_mut(ino)?;
        count(i, write);
        Ok(i.direct.as_ref().filter(|_| write).map(|d| d.entry))
    }

    /// Whether a write needs a copy of a large file first.
    #[must_use]
    pub fn is_chunked(&self, ino: Ino) -> bool {
        let live = self.volume.lock();
        (live.inodes.get(&ino)).is_some_and(|i| matches!(i.data, Data::Blob { chunked: true, .. }))
    }

    /// Whether a program has the file open for writing through passthrough.
    #[must_use]
    pub fn has_passthrough_writer(&self, ino: Ino) -> bool {
        let live = self.volume.lock();
        (live.inodes.get(&ino)).is_some_and(|i| i.is_shared() && i.writers > 0)
    }

    /// Returns whether the inode is in passthrough mode.
    pub(super) fn is_direct(&self, ino: Ino) -> bool {
        let live = self.volume.lock();
        live.inodes.get(&ino).is_some_and(|i| i.direct.is_some())
    }

    /// Closes a handle after the last descriptor referring to the handle is gone.
    pub fn release(&self, ino: Ino, write: bool) {
        let mut live = self.volume.lock();
        let mut ready = false;
        live.observe(ino);
        if let Some(i) = live.inodes.get_mut(&ino) {
            i.opens = i.opens.saturating_sub(1);
            i.writers = i.writers.saturating_sub(u32::from(write));
            let last = i.opens == 0;
            // A shell closes a duplicate descriptor before writing, so only the last close means
            // that the writer is done.
            ready = i.writers == 0 && settle(&mut live, ino).unwrap_or(false);
            if last {
                self.volume.end_reading(&mut live, ino);
                // Keep the buffer of an earlier view's merge result, which is not on disk.
                let blob = live.inode(ino).map(|i| i.shown.blob);
                if blob.is_ok_and(|b| self.volume.is_stored(&b).unwrap_or(false)) {
                    live.give_up_closed(ino);
                }
            }
        }
        live.drop_if_idle(ino);
        drop(live);
        if ready {
            self.volume.wake();
        }
    }
}

fn count(i: &mut Inode, write: bool) {
    i.opens += 1;
    i.writers += u32::from(write);
}

/// Results of the slow steps done outside the table lock before a passthrough open.
#[derive(Debug, Default)]
struct Ready {
    /// A blob id and an overlay file with the blob's content.
    taken: Option<(Oid, Arc<Spill>)>,
    /// A buffer and an overlay file with the buffer's content.
    copied: Option<(Arc<Vec<u8>>, Arc<Spill>)>,
    /// An overlay file that has been synced.
    synced: Option<Arc<Spill>>,
}

impl Ready {
    fn of(&self, id: &Oid) -> Option<Arc<Spill>> {
        let (of, s) = self.taken.as_ref()?;
        (of == id).then(|| s.clone())
    }

    fn copy_of(&self, bytes: &Arc<Vec<u8>>) -> Option<Arc<Spill>> {
        let (of, s) = self.copied.as_ref()?;
        Arc::ptr_eq(of, bytes).then(|| s.clone())
    }

    fn is_synced(&self, s: &Arc<Spill>) -> bool {
        self.synced.as_ref().is_some_and(|m| Arc::ptr_eq(m, s))
    }
}

#[derive(Debug)]
enum Way {
    /// Serve I/O through the daemon.
    Cached,
    /// Use passthrough on the overlay file.
    Direct(Arc<Spill>),
    /// Create or sync an overlay file, then decide again.
    Prepare(Data),
}
