//! Reads an overlay file that programs may be writing, and finds either a state that the file really had, or nothing.
//!
//! | Writes | First | Then | At last |
//! |---|---|---|---|
//! | through the node | a pass that undoes them | a reflink | a pass while they are paused |
//! | by passthrough | a pass during which the time shows no write | a reflink | two equal reads, if the file grows |
//!
//! Threads: any that may block, without the table's lock.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use cellfs_base::limit::FILE_BYTES_MAX;
use cellfs_base::sha256::Sha256Hasher;
use cellfs_storage::chunk::cut::KnownChunks;
use cellfs_storage::chunk::{ChunkRef, ChunkedFile, Sha256};
use rustix::fs::{Mode, OFlags};

use super::LargeFiles;
use super::hashing::{PassLimits, valid_part};
use crate::VolumeResult;
use crate::error::VolumeError;
use crate::inodes::chunk_spool::ChunkSpool;
use crate::inodes::overlay_file::{CapturedState, OverlayFile};

/// A read gives up on finding the end of a file that has grown by this much meanwhile.
const CHASED_BYTES_MAX: u64 = 1 << 30;
const READ_BYTES: usize = 256 << 10;

/// What one pass reads.
#[derive(Clone)]
pub(super) struct PassSource<'a> {
    /// The overlay file, or a reflink of it.
    pub(super) data: &'a File,
    pub(super) len: u64,
    pub(super) known: KnownChunks,
    /// Replaces bytes that were read from an offset with those at the beginning of the pass.
    pub(super) undo: &'a dyn Fn(u64, &mut [u8]),
    /// Returns false once the pass is of no use.
    pub(super) should_continue: &'a dyn Fn() -> bool,
}

/// What a pass makes of the bytes.
pub(super) trait PassResult {
    fn sha256(&self) -> Sha256;
    /// The chunks for the record of the writes, if the pass has cut any.
    fn chunks(&self) -> Option<&[ChunkRef]>;
}

/// The chunks of a pass, of which the new ones are not in the store yet.
pub(crate) struct SpooledPass {
    pub(crate) chunked_file: ChunkedFile,
    pub(crate) spool: ChunkSpool,
}

impl From<SpooledPass> for CapturedState {
    fn from(pass: SpooledPass) -> Self {
        Self::Chunks(Arc::new(pass.chunked_file), Arc::new(pass.spool))
    }
}

impl PassResult for SpooledPass {
    fn sha256(&self) -> Sha256 {
        self.chunked_file.sha256
    }

    fn chunks(&self) -> Option<&[ChunkRef]> {
        Some(&self.chunked_file.chunks)
    }
}

impl PassResult for Vec<u8> {
    fn sha256(&self) -> Sha256 {
        let mut hasher = Sha256Hasher::default();
        hasher.update(self);
        Sha256(hasher.finish())
    }

    fn chunks(&self) -> Option<&[ChunkRef]> {
        None
    }
}

/// The search for a whole state of one file. Each method returns `None` if its result may be mixed.
pub(super) struct WholeRead<'a, T> {
    pub(super) file: &'a OverlayFile,
    pub(super) limits: PassLimits<'a>,
    pub(super) pass: &'a dyn Fn(PassSource<'_>) -> VolumeResult<T>,
}

impl<T: PassResult> WholeRead<'_, T> {
    /// Tries one means after the other; see the module documentation.
    pub(super) fn run(&self) -> VolumeResult<Option<T>> {
        let file = self.file;
        let first_len = file.len();
        let is_time_blind = || file.is_watched() && file.detector.misses_stores();
        if !is_time_blind()
            && let Some(found) = self.read_live()?
        {
            return Ok(Some(found));
        }
        if let Some(found) = self.read_reflink()? {
            return Ok(Some(found));
        }

        if !file.is_watched() {
            let _pause = file.pauses.begin(self.limits.longest_pause);
            // One change may have been under way when the pause began.
            return match self.read_live()? {
                Some(found) => Ok(Some(found)),
                None => self.read_live(),
            };
        }
        if is_time_blind() || file.len() > first_len {
            return self.read_twice();
        }
        // The first pass has written the file back, so this one needs a much shorter rest.
        self.read_live()
    }

    /// Uses only the means that need no detector, and so leave the file's times as they are.
    fn run_unwatched(&self) -> VolumeResult<Option<T>> {
        match self.read_reflink()? {
            Some(found) => Ok(Some(found)),
            None => self.read_twice(),
        }
    }

    /// Prepares a pass, so that the next commit has every write by passthrough that the pass misses.
    fn arm(&self) -> io::Result<Option<u64>> {
        if !self.file.is_watched() {
            return Ok(None);
        }
        let arming = self.file.detector.armings() + 1;
        self.file.begin_snapshot()?;
        Ok(Some(arming))
    }

    fn read_live(&self) -> VolumeResult<Option<T>> {
        let file = self.file;
        let data = file.file()?;
        let pass = file.record.begin_pass(data.clone())?;
        let arming = self.arm()?;
        let is_whole = || match arming {
            Some(arming) => file
                .times()
                .is_ok_and(|times| file.detector.is_unwritten_since(arming, times)),
            None => pass.can_undo_all() && !file.is_watched(),
        };
        let found = (self.pass)(PassSource {
            data: &data,
            len: if arming.is_some() {
                data.metadata()?.len()
            } else {
                pass.len
            },
            known: valid_part(file, &pass.known),
            undo: &|at, bytes| {
                if arming.is_none() {
                    pass.undo_writes(at, bytes);
                }
            },
            should_continue: &|| (self.limits.should_continue)() && is_whole(),
        });

        // An error may only say that the file has shrunk.
        if !is_whole() {
            return Ok(None);
        }
        let found = found?;
        if let Some(chunks) = found.chunks() {
            pass.finish(chunks);
        }
        Ok(Some(found))
    }

    fn read_reflink(&self) -> VolumeResult<Option<T>> {
        let file = self.file;
        let pass = file.record.begin_pass(file.file()?)?;
        let Some(directory) = file.path().parent() else {
            return Ok(None);
        };
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let Ok(copy) = rustix::fs::open(directory, flags, Mode::RUSR | Mode::WUSR).map(File::from)
        else {
            return Ok(None);
        };
        self.arm()?;
        if rustix::fs::ioctl_ficlone(&copy, &*file.file()?).is_err() {
            return Ok(None);
        }

        let found = (self.pass)(PassSource {
            data: &copy,
            len: copy.metadata()?.len(),
            // The record must include the writes up to the reflink.
            known: valid_part(file, &file.record.known()),
            undo: &|_, _| (),
            should_continue: self.limits.should_continue,
        })?;
        if let Some(chunks) = found.chunks() {
            pass.finish(chunks);
        }
        Ok(Some(found))
    }

    /// A byte that is equal in two reads had that value between them, when the first read found the end of the file.
    fn read_twice(&self) -> VolumeResult<Option<T>> {
        let data = self.file.file()?;
        let _pass = self.file.record.begin_pass(data.clone())?;
        self.arm()?;
        let Some((len, sha256)) = hash_to_end(&data, self.limits.should_continue)? else {
            return Ok(None);
        };
        let found = (self.pass)(PassSource {
            data: &data,
            len,
            known: KnownChunks::default(),
            undo: &|_, _| (),
            should_continue: self.limits.should_continue,
        });
        match found {
            Ok(found) => Ok((found.sha256() == sha256).then_some(found)),
            Err(VolumeError::Io(error)) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Reads a file until a read finds its end. Returns the length and the SHA-256, unless the file grows too fast.
fn hash_to_end(
    data: &File,
    should_continue: &dyn Fn() -> bool,
) -> io::Result<Option<(u64, Sha256)>> {
    let last = data.metadata()?.len().saturating_add(CHASED_BYTES_MAX);
    let mut hasher = Sha256Hasher::default();
    let mut buffer = vec![0; READ_BYTES];
    let mut len = 0;
    while len <= last {
        if !should_continue() {
            return Err(io::ErrorKind::Interrupted.into());
        }
        let count = data.read_at(&mut buffer, len)?;
        if count == 0 {
            return Ok(Some((len, Sha256(hasher.finish()))));
        }
        hasher.update(&buffer[..count]);
        len += count as u64;
    }
    Ok(None)
}

/// Returns the bytes of a state that the file had, or `None` if the file changes too fast.
pub(crate) fn read_into_memory(
    file: &OverlayFile,
    limits: PassLimits<'_>,
) -> VolumeResult<Option<Vec<u8>>> {
    let pass = &read_bytes;
    WholeRead { file, limits, pass }.run()
}

/// Like [`read_into_memory`], for a file whose writer has outlived the previous process. `large` is given for a large
/// file.
pub(crate) fn read_after_restart(
    file: &OverlayFile,
    large: Option<&LargeFiles>,
) -> VolumeResult<Option<CapturedState>> {
    let limits = PassLimits::ON_WORKER;
    let Some(large) = large else {
        let pass = &read_bytes;
        let found = WholeRead { file, limits, pass }.run_unwatched()?;
        return Ok(found.map(|bytes| CapturedState::Bytes(Arc::new(bytes))));
    };
    let pass = &|source: PassSource<'_>| large.spool_pass(file, source, limits.absent);
    let found = WholeRead { file, limits, pass }.run_unwatched()?;
    Ok(found.map(CapturedState::from))
}

/// The pass that reads a file into memory.
fn read_bytes(source: PassSource<'_>) -> VolumeResult<Vec<u8>> {
    if source.len > FILE_BYTES_MAX {
        return Err(VolumeError::TooLarge(FILE_BYTES_MAX));
    }
    let mut bytes = vec![0; usize::try_from(source.len).map_err(io::Error::other)?];
    source.data.read_exact_at(&mut bytes, 0)?;
    (source.undo)(0, &mut bytes);
    Ok(bytes)
}
