//! Reading, writing, truncating and syncing regular files.

use std::sync::{Arc, MutexGuard};

use super::{Fs, Result};
use crate::base::clock;
use crate::base::limit::SMALL_FILE_BYTES_MAX;
use crate::journal::Patch;
use crate::record::model::Kind;
use crate::volume::error::VolumeError;
use crate::volume::inode::{Data, Dirty, Ino, Inode};
use crate::volume::live::{Live, Stale, null_oid};
use crate::volume::spill::Spill;

impl Fs {
    /// Reads up to `len` bytes at offset `at`. The read is short only at end of file.
    ///
    /// # Errors
    /// Fails with `IsDir`, or on a store error.
    pub fn read(&self, ino: Ino, at: u64, len: u32) -> Result<Vec<u8>> {
        let data = {
            let live = self.volume.lock();
            let i = live.inode(ino)?;
            if i.kind == Kind::Dir {
                return Err(VolumeError::IsDir);
            }
            i.data.clone()
        };
        self.volume.supplied(|| self.volume.read(&data, at, len))
    }

    /// Implements [`Fs::may_wait`] for the inode table.
    pub(super) fn table_may_wait(&self, ino: Ino) -> bool {
        let data = {
            let live = self.volume.lock();
            live.inodes.get(&ino).map(|i| i.data.clone())
        };
        data.is_some_and(|d| self.volume.may_lack(&d).unwrap_or(false))
    }

    /// Writes at offset `at` and returns the byte count. The write is short only if the disk fails
    /// or is full.
    ///
    /// # Errors
    /// Fails with `ReadOnly`, `IsDir`, or a journal or I/O error, leaving the file unchanged.
    pub fn write(&self, ino: Ino, at: u64, bytes: &[u8]) -> Result<u32> {
        self.write_or_append(ino, at, false, bytes)
    }

    /// Writes bytes at the end of the file, which this mount's kernel expects at `expected`.
    ///
    /// # Errors
    /// The same as [`Fs::write`].
    pub fn append(&self, ino: Ino, expected: u64, bytes: &[u8]) -> Result<u32> {
        self.write_or_append(ino, expected, true, bytes)
    }

    fn write_or_append(&self, ino: Ino, offset: u64, appends: bool, bytes: &[u8]) -> Result<u32> {
        self.may_write()?;
        let mut n = u32::try_from(bytes.len()).map_err(|_| VolumeError::Invalid("write size"))?;
        let mut end = offset.saturating_add(u64::from(n));
        let (mut live, moved, at) = loop {
            let (live, moved) = self.lock_for(ino, end)?;
            if !appends {
                break (live, moved, offset);
            }
            // The real end may need an overlay file where the expected end did not.
            let at = live.inode(ino)?.data.len();
            let was_small = end <= SMALL_FILE_BYTES_MAX;
            end = at.saturating_add(u64::from(n));
            if (end <= SMALL_FILE_BYTES_MAX || !was_small) && end <= self.volume.file_bytes_max() {
                break (live, moved, at);
            }
        };
        self.begin(&mut live, ino, end, moved)?;
        let i = live.inode(ino)?;
        let id = i.id();
        // A clone of the data would make `overwrite` copy the whole file.
        match &i.data {
            Data::Memory(_) => {
                if !i.removed {
                    let data = bytes.to_vec();
                    let mtime = clock::now_ns();
                    let entry = vec![Patch::Bytes {
                        id,
                        at,
                        data,
                        mtime,
                    }];
                    self.volume.log(&mut live, entry)?;
                }
                overwrite(&mut live, ino, at, bytes)?;
            }
            Data::Spilled(s) => {
                n = write_at(&*s.writer()?, bytes, at)?;
            }
            Data::None | Data::Blob { .. } => return Err(VolumeError::IsDir),
        }
        self.wrote(&mut live, ino)?;
        drop(live);
        // If the offset was outdated, this mount has cached the bytes in the wrong place.
        if at != offset {
            self.volume.tell(None, vec![Stale::Content { ino }]);
        }
        self.tell_others(vec![Stale::Content { ino }]);
        Ok(n)
    }

    /// Prepares a write up to offset `end`, then returns with the table locked.
    ///
    /// Creates, thaws and syncs the overlay file as needed, outside the lock. Existing durable
    /// content must be synced first, because the journal entry naming the overlay file may survive
    /// a power loss when unsynced data does not.
    pub(super) fn lock_for(&self, ino: Ino, end: u64) -> Result<(MutexGuard<'_, Live>, Moved)> {
        let max = self.volume.file_bytes_max();
        if end > max {
            return Err(VolumeError::TooLarge(max));
        }
        let mut moved = Moved::default();
        loop {
            let live = self.lock_alone(|_| Ok(vec![ino]))?;
            let i = live.inode(ino)?;
            let opens = is_opening(i);
            match &i.data {
                Data::Spilled(s) if s.is_sealed() => {
                    let s = s.clone();
                    drop(live);
                    self.volume.open_seal(&s)?;
                }
                // The overlay file was synced before binding.
                Data::Spilled(_) if i.is_shared() => return Ok((live, moved)),
                Data::Spilled(s) if opens && !moved.is_synced(s) => {
                    let s = s.clone();
                    drop(live);
                    self.volume.sync_spill(&s)?;
                    moved.synced = Some(s);
                }
                Data::Memory(_) | Data::Blob { .. }
                    if is_for_overlay(&i.data, end) && !moved.is_copy_of(i) =>
                {
                    let data = i.data.clone();
                    let precious = !(i.removed || i.born && i.dirty.is_some_and(|d| !d.synced));
                    drop(live);
                    let copy = self.volume.spill(&data)?;
                    if precious {
                        self.volume.sync_spill(&copy)?;
                    }
                    moved.copy = Some((data, copy));
                }
                _ => return Ok((live, moved)),
            }
        }
    }

    /// Locks the table for truncating a file to zero, without reading the old content.
    pub(super) fn lock_to_cut(&self, ino: Ino) -> Result<(MutexGuard<'_, Live>, Moved)> {
        if self.is_direct(ino) {
            return self.lock_for(ino, 0);
        }
        Ok((self.lock_alone(|_| Ok(vec![ino]))?, Moved::default()))
    }

    /// Locks the table once the selected inodes are the only writers of the respective files. The
    /// journal and a commit hold a single version per file, so competing uncommitted content is
    /// committed first.
    pub(super) fn lock_alone(
        &self,
        of: impl Fn(&mut Live) -> Result<Vec<Ino>>,
    ) -> Result<MutexGuard<'_, Live>> {
        for _ in 0..TURNS_MAX {
            let mut live = self.volume.lock();
            let inos = of(&mut live)?;
            for ino in &inos {
                live.observe(*ino);
            }
            let id = |i: &Ino| live.inodes.get(i).map(Inode::id);
            let rewritten = inos
                .iter()
                .filter_map(id)
                .any(|id| live.rewritten.contains(&id));
            let other = inos.iter().find_map(|i| live.other_writer(*i));
            if other.is_none() && !rewritten {
                return Ok(live);
            }
            // Flush every dirty inode: a file being written holds back the changes journaled
            // together with the file, including changes to different files.
            let all: Vec<Ino> = live.dirty.iter().copied().collect();
            for ino in all {
                settle(&mut live, ino)?;
            }
            drop(live);
            self.volume.commit_now()?;
        }
        Err(std::io::Error::from(std::io::ErrorKind::ResourceBusy).into())
    }

    /// Makes an inode's content writable, in memory or in an overlay file, and journals the
    /// starting point.
    pub(super) fn begin(&self, live: &mut Live, ino: Ino, end: u64, moved: Moved) -> Result<()> {
        let i = live.inode(ino)?;
        if i.kind != Kind::File {
            return Err(VolumeError::IsDir);
        }
        if i.direct.is_some() {
            // The binding covers every write to a passthrough file.
            return self.volume.bind(live, ino);
        }
        let (id, opens) = (i.id(), is_opening(i));
        let mut patches = Vec::new();
        let mut data = None;
        let mut untold = None;
        match &i.data {
            Data::None => {}
            Data::Spilled(s) => {
                untold = s.is_untold().then(|| s.clone());
                patches.push(Patch::Spill { id, file: s.number });
            }
            Data::Memory(_) | Data::Blob { .. } if is_for_overlay(&i.data, end) => {
                let copy = moved.copy.map(|(_, s)| s);
                let copy = copy.ok_or(VolumeError::Invalid("the file's content changed while the write was prepared"))?;
                let file = copy.number;
                patches.push(Patch::Spill { id, file });
                data = Some(Data::Spilled(copy));
            }
            Data::Blob { .. } => {
                let bytes = self.volume.read(&i.data.clone(), 0, u32::MAX)?;
                data = Some(Data::Memory(Arc::new(bytes)));
            }
            Data::Memory(_) => {}
        }
        if opens {
            // Journal the full content if recovery cannot start from a stored blob: during a
            // commit, for an unstored merge result, or for chunked content, which patches cannot
            // modify.
            let is_cut = i.shown.kind == Kind::Large && data.is_none() && !i.data.is_spilled();
            let known = !live.committing.contains(&ino)
                && !is_cut
                && !i.shown.blob.is_null()
                && self.volume.is_stored(&i.shown.blob)?;
            if let (false, Data::Memory(m)) = (known, data.as_ref().unwrap_or(&i.data))
                && !m.is_empty()
            {
                let (data, mtime) = (m.as_ref().clone(), i.attr.mtime);
                patches.push(Patch::Size { id, len: 0, mtime });
                patches.push(Patch::Bytes {
                    id,
                    at: 0,
                    data,
                    mtime,
                });
            }
            let blob = if known { i.shown.blob } else { null_oid() };
            patches.insert(0, i.open_patch(blob));
        } else if data.is_none() && untold.is_none() {
            // The journal already references the overlay file.
            patches.clear();
        }
        if !i.removed && !patches.is_empty() {
            self.volume.log(live, patches)?;
        }
        if let Some(s) = untold {
            s.told();
        }
        if let Some(data) = data {
            live.inode_mut(ino)?.data = data;
        }
        Ok(())
    }

    /// Updates the times and marks the inode dirty after a write.
    pub(super) fn wrote(&self, live: &mut Live, ino: Ino) -> Result<()> {
        let now = clock::now_ns();
        let taken = live.taken;
        let i = live.inode_mut(ino)?;
        i.attr.mtime = now;
        i.attr.ctime = now;
        if let Data::Spilled(s) = &i.data {
            s.wrote();
        }
        if i.removed {
            return Ok(());
        }
        i.dirty = Some(i.dirty.unwrap_or_else(|| Dirty::new(taken)).more());
        let id = i.id();
        live.dirty.insert(ino);
        live.writing.insert(id, ino);
        Ok(())
    }

    /// Sets the file size. Truncating to 0 does not read the content, and `prepared` may then be
    /// empty.
    pub(super) fn resize(&self, live: &mut Live, ino: Ino, len: u64, moved: Moved) -> Result<()> {
        if live.inode(ino)?.kind == Kind::Dir {
            return Err(VolumeError::IsDir);
        }
        if live.inode(ino)?.kind != Kind::File {
            return Err(VolumeError::IsDir);
        }
        // A passthrough file keeps the overlay file, and the binding covers the change.
        let direct = live.inode(ino)?.direct.is_some();
        if len > 0 || direct {
            self.begin(live, ino, len, moved)?;
        }
        let i = live.inode(ino)?;
        let is_sealed = matches!(&i.data, Data::Spilled(s) if s.is_sealed());
        let (id, removed) = (i.id(), i.removed);
        let opens = (is_opening(i) || is_sealed && !removed) && !direct;
        let is_anew = len == 0 && (opens || is_sealed || matches!(i.data, Data::Blob { .. }));
        let is_anew = is_anew && !direct;
        let mut patches = Vec::new();
        if len == 0 && opens {
            // Use a single entry for the two patches. If only `Open` fit on the disk, recovery
            // would lose the old content.
            patches.push(i.open_patch(null_oid()));
        }
        if !removed && !direct {
            let mtime = clock::now_ns();
            patches.push(Patch::Size { id, len, mtime });
            self.volume.log(live, patches)?;
        }
        let i = live.inode_mut(ino)?;
        if is_anew {
            i.data = Data::Memory(Arc::default());
        }
        match &mut i.data {
            Data::Memory(m) => {
                let n = usize::try_from(len).map_err(|_| VolumeError::Invalid("size"))?;
                Arc::make_mut(m).resize(n, 0);
            }
            Data::Spilled(s) => {
                if len <= s.len() {
                    s.limit_reservation(len);
                }
                s.writer()?.set_len(len)?;
            }
            Data::None | Data::Blob { .. } => return Err(VolumeError::IsDir),
        }
        self.wrote(live, ino)?;
        // No close follows a `truncate` by path, so mark the file as ready now.
        if live.inode(ino)?.writers == 0 {
            settle(live, ino)?;
        }
        Ok(())
    }

    /// Implements [`Fs::fsync`] for the inode table.
    pub(super) fn table_fsync(&self, ino: Ino) -> Result<()> {
        let (data, last) = {
            let mut live = self.volume.lock();
            live.observe(ino);
            settle(&mut live, ino)?;
            if let Some(d) = &mut live.inode_mut(ino)?.dirty {
                d.synced = true;
            }
            (live.inode(ino)?.data.clone(), self.volume.journal().last())
        };
        if let Data::Spilled(s) = data {
            self.volume.sync_spill(&s)?;
        }
        self.volume.journal().sync(last)?;
        self.volume.wake();
        Ok(())
    }
}

impl Fs {
    /// Makes every earlier directory change durable.
    ///
    /// # Errors
    /// Fails on a journal error.
    pub fn fsync_dir(&self) -> Result<()> {
        let last = self.volume.journal().last();
        Ok(self.volume.journal().sync(last)?)
    }
}

/// Maximum number of times a writer yields to a competing writer of the same file.
const TURNS_MAX: usize = 1_000;

/// Results of the slow steps done outside the table lock before a write.
#[derive(Debug, Default)]
pub(super) struct Moved {
    /// The source content and the overlay file copied from the content.
    copy: Option<(Data, Arc<Spill>)>,
    /// An overlay file that has been synced.
    synced: Option<Arc<Spill>>,
}

impl Moved {
    /// Returns the overlay file that the next change of the inode goes to, if it goes to one.
    pub(super) fn overlay_file(&self, i: &Inode) -> Option<Arc<Spill>> {
        match (&i.data, &self.copy) {
            (Data::Spilled(file), _) => Some(file.clone()),
            (_, Some((_, file))) if self.is_copy_of(i) => Some(file.clone()),
            _ => None,
        }
    }

    fn is_synced(&self, s: &Arc<Spill>) -> bool {
        self.synced.as_ref().is_some_and(|m| Arc::ptr_eq(m, s))
    }

    fn is_copy_of(&self, i: &Inode) -> bool {
        match (self.copy.as_ref().map(|(d, _)| d), &i.data) {
            (Some(Data::Memory(a)), Data::Memory(b)) => Arc::ptr_eq(a, b),
            (Some(Data::Blob { id: a, .. }), Data::Blob { id: b, .. }) => a == b,
            _ => false,
        }
    }
}

/// Returns whether the next write is the first since the last commit and needs an `Open` patch. A
/// new file needs the patch only if created with a blob, like an editor's backup.
fn is_opening(i: &Inode) -> bool {
    let is_new = i.born && i.shown.blob.is_null();
    i.dirty.is_none() && !is_new && !i.removed
}

/// Returns whether a write up to offset `end` requires an overlay file.
fn is_for_overlay(data: &Data, end: u64) -> bool {
    let chunked = matches!(data, Data::Blob { chunked: true, .. });
    chunked || data.len().max(end) > SMALL_FILE_BYTES_MAX
}

/// Marks an inode's writes as ready to commit. Returns whether the inode is dirty.
pub(super) fn settle(live: &mut Live, ino: Ino) -> Result<bool> {
    let i = live.inode_mut(ino)?;
    let Some(d) = i.dirty.as_mut() else {
        return Ok(false);
    };
    d.settled = true;
    Ok(true)
}

/// Writes to a file whose content is in memory.
pub(super) fn overwrite(live: &mut Live, ino: Ino, at: u64, bytes: &[u8]) -> Result<()> {
    match &mut live.inode_mut(ino)?.data {
        Data::Memory(m) => put(Arc::make_mut(m), at, bytes),
        _ => Ok(()),
    }
}

fn put(to: &mut Vec<u8>, at: u64, bytes: &[u8]) -> Result<()> {
    let at = usize::try_from(at).map_err(|_| VolumeError::Invalid("offset"))?;
    let end = at + bytes.len();
    if to.len() < end {
        to.resize(end, 0);
    }
    if let Some(room) = to.get_mut(at..end) {
        room.copy_from_slice(bytes);
    }
    Ok(())
}

/// Writes as much as possible. Fails only if nothing was written.
fn write_at(file: &std::fs::File, bytes: &[u8], at: u64) -> std::io::Result<u32> {
    let mut done = 0;
    while let Some(rest) = bytes.get(done..)
        && !rest.is_empty()
    {
        let to = at + done as u64;
        match rustix::io::retry_on_intr(|| rustix::io::pwrite(file, rest, to)) {
            Ok(n) => done += n,
            Err(e) if done == 0 => return Err(e.into()),
            Err(_) => break,
        }
    }
    u32::try_from(done).map_err(std::io::Error::other)
}
