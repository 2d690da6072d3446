//! Keeps the inode of a file that only grew on another node, so that open readers see the new end.
//!
//! Invariant: an open inode takes a new version only if its whole content is a prefix of that
//! version. For a large file the proof needs the chunk around the old end; the inode shows the old
//! version while that chunk is fetched.
//!
//! Threads: the volume's, under the table's lock; `vol-growth` while chunks are fetched.

use std::sync::Arc;
use std::time::Instant;

use cellfs_base::clock;
use cellfs_base::id::Oid;
use cellfs_model::merge::similarity::is_text;
use cellfs_model::merge::visible::VisibleEntry;
use cellfs_model::record::model::FileKind;
use cellfs_storage::chunk::{CHUNK_BYTES_MAX, ChunkId, ChunkRef};
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};

use super::next_version::{FollowMode, may_take_version, take_version};
use crate::error::VolumeError;
use crate::inodes::growth_checks::{CheckState, GrowthCheck, UnprovenTail};
use crate::inodes::inode::{InodeContent, InodeNumber, VolumeInode};
use crate::inodes::inode_table::{CacheInvalidation, InodeTable};
use crate::inodes::name_change::NameChange;
use crate::{Volume, VolumeResult};

/// An append changes at most this many chunks at the end of the old version.
const RECUT_CHUNKS_MAX: usize = 2;
/// A text file that another node wrote within this time may be a log that still grows.
const ACTIVE_LOG_NS: i64 = 24 * 3600 * 1_000_000_000;
const SNIFFED_BYTES: u32 = 4096;

/// What became of an inode when the view showed another version of its file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GrowthOutcome {
    /// The inode has the new version.
    Extended,
    /// The inode keeps its name and old version until a chunk arrives.
    Undecided,
    /// The inode cannot take the new version.
    Unchanged,
}

impl Volume {
    /// Gives an inode the version `new` if that version only appends to the inode's content.
    pub(super) fn follow_growth(
        self: &Arc<Self>,
        table: &mut InodeTable,
        ino: InodeNumber,
        new: &VisibleEntry,
        stale: &mut Vec<CacheInvalidation>,
    ) -> GrowthOutcome {
        if !may_extend(table, ino, new) {
            return GrowthOutcome::Unchanged;
        }
        match table.growth.states.get(&ino) {
            Some(CheckState::Fetching) => GrowthOutcome::Undecided,
            Some(CheckState::Failed) => GrowthOutcome::Unchanged,
            None => self
                .compare_and_extend(table, ino, new, stale)
                .unwrap_or_else(|error| {
                    tracing::debug!(ino, %error, "cannot tell whether a file only grew");
                    GrowthOutcome::Unchanged
                }),
        }
    }

    fn compare_and_extend(
        self: &Arc<Self>,
        table: &mut InodeTable,
        ino: InodeNumber,
        new: &VisibleEntry,
        stale: &mut Vec<CacheInvalidation>,
    ) -> VolumeResult<GrowthOutcome> {
        let data = table.data_of(self.cx(), new)?;
        let inode = table.inode(ino)?;
        if data.len() <= inode.data.len() {
            return Ok(GrowthOutcome::Unchanged);
        }

        let mut proven = inode.data.len();
        if new.kind == FileKind::Large {
            let Some(tail) = self.unproven_tail(inode, &new.blob)? else {
                return Ok(GrowthOutcome::Unchanged);
            };
            match self.repeats_tail(&new.blob, &tail) {
                Ok(true) => {}
                Ok(false) => return Ok(GrowthOutcome::Unchanged),
                // A closed file has no reader that could see a mix: dropping the pages is enough.
                Err(VolumeError::ContentMissing { .. }) if inode.opens == 0 && tail.offset > 0 => {
                    proven = tail.offset;
                }
                Err(VolumeError::ContentMissing { .. })
                    if inode.opens > 0 && self.large.has_fetcher() =>
                {
                    let old = inode.shown.blob;
                    let new = new.clone();
                    let check = GrowthCheck {
                        ino,
                        old,
                        new,
                        tail,
                    };
                    self.queue_growth_check(table, check)?;
                    return Ok(GrowthOutcome::Undecided);
                }
                Err(error) => return Err(error),
            }
        } else if !self
            .read_whole(&data)?
            .starts_with(&self.read_whole(&inode.data)?)
        {
            return Ok(GrowthOutcome::Unchanged);
        }
        stale.push(self.extend_inode(table, ino, new, proven)?);
        Ok(GrowthOutcome::Extended)
    }

    /// Reads a version without creating a file for it in the blob cache.
    fn read_whole(&self, data: &InodeContent) -> VolumeResult<Arc<Vec<u8>>> {
        match data {
            InodeContent::Blob { id, chunked, .. } if !chunked => {
                Ok(self.repo.get(id, ObjectKind::Blob)?)
            }
            _ => self.contents.read(data, 0, u32::MAX).map(Arc::new),
        }
    }

    fn extend_inode(
        &self,
        table: &mut InodeTable,
        ino: InodeNumber,
        new: &VisibleEntry,
        from: u64,
    ) -> VolumeResult<CacheInvalidation> {
        let data = table.data_of(self.cx(), new)?;
        let inode = table.inode_mut(ino)?;
        let len = data.len();
        self.size_holds.hold(ino, inode.data.len(), len);
        take_version(inode, new, data, FollowMode::Append);
        if new.kind == FileKind::Large {
            table.growth.note_growth(ino, Instant::now());
        }
        Ok(CacheInvalidation::Grown { ino, from, len })
    }

    /// Compares an inode with the manifest `new`. Returns `None` if they differ before the tail.
    fn unproven_tail(&self, inode: &VolumeInode, new: &Oid) -> VolumeResult<Option<UnprovenTail>> {
        let new = self.large.list_chunks(new)?;
        let old = match inode.shown.kind {
            FileKind::Large => self.large.list_chunks(&inode.shown.blob)?,
            _ => cut_like(&self.read_whole(&inode.data)?, &new),
        };
        let equal = old.iter().zip(&new).take_while(|(a, b)| a == b).count();
        let (start, tail) = old.split_at(equal);
        Ok((tail.len() <= RECUT_CHUNKS_MAX).then(|| UnprovenTail {
            offset: start.iter().map(|chunk| u64::from(chunk.len)).sum(),
            chunks: tail.to_vec(),
        }))
    }

    fn repeats_tail(&self, head: &Oid, tail: &UnprovenTail) -> VolumeResult<bool> {
        let mut offset = tail.offset;
        for chunk in &tail.chunks {
            if ChunkId::of(&self.large.read_large(head, offset, chunk.len)?) != chunk.id {
                return Ok(false);
            }
            offset += u64::from(chunk.len);
        }
        Ok(true)
    }

    fn queue_growth_check(
        self: &Arc<Self>,
        table: &mut InodeTable,
        check: GrowthCheck,
    ) -> VolumeResult<()> {
        if !table.growth.has_thread {
            let volume = self.clone();
            std::thread::Builder::new()
                .name("vol-growth".to_owned())
                .spawn(move || volume.run_growth_checks())?;
            table.growth.has_thread = true;
        }
        table.growth.states.insert(check.ino, CheckState::Fetching);
        table.growth.queue.push_back(check);
        Ok(())
    }

    fn run_growth_checks(&self) {
        loop {
            let mut table = self.lock();
            let Some(check) = table.growth.queue.pop_front() else {
                table.growth.has_thread = false;
                return;
            };
            drop(table);
            let repeats = self
                .large
                .retry_with_fetch(|| self.repeats_tail(&check.new.blob, &check.tail));
            let is_prefix = repeats.unwrap_or(false);
            let finished = self
                .work
                .run(move |w| w.volume.finish_growth_check(&check, is_prefix));
            if let Err(error) = finished.and_then(|done| done) {
                tracing::debug!(%error, "cannot finish the check of a grown file");
            }
        }
    }

    fn finish_growth_check(
        self: &Arc<Self>,
        check: &GrowthCheck,
        is_prefix: bool,
    ) -> VolumeResult<()> {
        let mut table = self.lock();
        let mut stale = Vec::new();
        let ino = check.ino;
        table.growth.states.remove(&ino);
        // Take the checked version even if the view has moved on: a busy log is always ahead.
        if !is_prefix {
            table.growth.states.insert(ino, CheckState::Failed);
        } else if may_extend(&table, ino, &check.new) && table.inode(ino)?.shown.blob == check.old {
            stale.push(self.extend_inode(&mut table, ino, &check.new, check.tail.offset)?);
            let changes = NameChange::written_in_place(table.inode(ino)?);
            stale.extend(changes.map(CacheInvalidation::changed));
        }

        let done = self.reconcile_waiting(&mut table, &mut stale);
        let done = done.and_then(|()| self.find_moved_file(&mut table, ino, &mut stale));
        if !is_prefix {
            table.growth.states.remove(&ino);
        }
        drop(table);
        self.mounts.invalidate(None, &stale);
        done
    }

    /// Returns whether a file looks like a log that another node appends to. Readers of such a
    /// file get no passthrough, because a backing file cannot grow. Call without the lock.
    pub(crate) fn is_remote_log(&self, ino: InodeNumber) -> bool {
        let table = self.lock();
        let Ok(inode) = table.inode(ino) else {
            return false;
        };
        if table.growth.is_growing(ino, Instant::now()) {
            return true;
        }
        let mut versions = inode.shown.versions.iter();
        let is_remote = versions.any(|v| !table.is_branch_of_mounts(v.content.branch));
        let is_active = clock::now_ns().saturating_sub(inode.attr.mtime) < ACTIVE_LOG_NS;
        if !(inode.shown.name.as_bytes().ends_with(b".log") || is_remote && is_active) {
            return false;
        }
        let data = inode.data.clone();
        drop(table);
        self.contents
            .read(&data, 0, SNIFFED_BYTES)
            .is_ok_and(|start| is_text(&start) && start.contains(&b'\n'))
    }
}

fn may_extend(table: &InodeTable, ino: InodeNumber, new: &VisibleEntry) -> bool {
    table.inodes.get(&ino).is_some_and(|inode| {
        may_take_version(inode, table.is_being_written(ino), new, FollowMode::Append)
    })
}

/// Cuts `bytes` at the offsets at which the chunks of `model` end.
fn cut_like(mut bytes: &[u8], model: &[ChunkRef]) -> Vec<ChunkRef> {
    let mut lens = model.iter().map(|chunk| chunk.len);
    let mut chunks = Vec::new();
    while !bytes.is_empty() {
        let left = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        let len = lens.next().unwrap_or(CHUNK_BYTES_MAX).min(left);
        let (chunk, rest) = bytes.split_at(len as usize);
        chunks.push(ChunkRef {
            id: ChunkId::of(chunk),
            len,
        });
        bytes = rest;
    }
    chunks
}
