//! Keeps the new chunks of a read out of the store until the read is known to become a version.
//!
//! Neither expiry nor a purge finds a chunk that no manifest names. The spool is a file without a name, so it goes with
//! its read, also after a crash. Threads: any that may block.

use std::collections::{HashSet, VecDeque};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Mutex};

use cellfs_base::descriptors::{PooledFile, open_with_eviction};
use cellfs_base::sync::lock;
use cellfs_storage::chunk::store::ChunkStore;
use cellfs_storage::chunk::{ChunkId, ChunkRef};
use rustix::fs::FallocateFlags;

use crate::VolumeResult;

/// See the module documentation.
#[derive(Debug, Default)]
pub(crate) struct ChunkSpool(Mutex<SpoolContent>);

#[derive(Debug, Default)]
struct SpoolContent {
    file: Option<PooledFile>,
    /// The chunks that are not in the store yet, with their offsets in the file.
    chunks: VecDeque<(u64, ChunkRef)>,
    ids: HashSet<ChunkId>,
    end: u64,
}

impl ChunkSpool {
    /// Adds a chunk, and returns whether it is new. The first chunk creates the file on the disk with `dir`.
    pub(crate) fn add(&self, dir: &Path, chunk: &ChunkRef, bytes: &[u8]) -> io::Result<bool> {
        let content = &mut *lock(&self.0);
        if content.ids.contains(&chunk.id) {
            return Ok(false);
        }
        let file = match &mut content.file {
            Some(file) => file,
            none => {
                let file = PooledFile::for_writing(dir.to_owned());
                file.pin(Arc::new(open_with_eviction(|| tempfile::tempfile_in(dir))?));
                none.insert(file)
            }
        };

        file.get()?.write_all_at(bytes, content.end)?;
        content.ids.insert(chunk.id);
        content.chunks.push_back((content.end, *chunk));
        content.end += u64::from(chunk.len);
        Ok(true)
    }

    pub(crate) fn count_bytes(&self) -> u64 {
        lock(&self.0).end
    }

    /// Durably moves the chunks into the store. After a failure, the next call goes on.
    pub(crate) fn move_into(&self, store: &ChunkStore) -> VolumeResult<()> {
        let mut content = lock(&self.0);
        let Some(file) = content.file.as_ref().map(PooledFile::get).transpose()? else {
            return Ok(());
        };
        let mut bytes = Vec::new();
        while let Some((at, chunk)) = content.chunks.front().copied() {
            bytes.resize(chunk.len as usize, 0);
            file.read_exact_at(&mut bytes, at)?;
            store.put(&chunk.id, &bytes)?;
            content.chunks.pop_front();
            // The disk may have room for the chunks only once.
            let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            let _the_close_frees_it_otherwise =
                rustix::fs::fallocate(&*file, hole, 0, at + u64::from(chunk.len));
        }
        store.flush()?;
        *content = SpoolContent::default();
        Ok(())
    }
}
