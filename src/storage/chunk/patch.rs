//! Finds the few bytes in which a file differs from a chunked version with which it begins.
//!
//! The search hashes the file at the old chunk boundaries. That is several times faster than
//! chunking, and needs no SHA-256. Threads: the caller's, plus scoped threads for parts of the file.

use std::fs::File;
use std::io;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Mutex;

use cellfs_base::sync::lock;
use serde::{Deserialize, Serialize};

use super::{ChunkId, ChunkRef};

/// Maximum total of `BytePatch::cost` for one file.
pub const PATCHES_BYTES_MAX: usize = 48 << 10;
/// The encoded size of a patch without its bytes, rounded up.
const HEADER_BYTES: usize = 16;
/// Bytes are compared in blocks of this size.
const BLOCK_BYTES: usize = 64;
const THREADS_MAX: usize = 4;
const THREADED_BYTES_MIN: u64 = 16 << 20;

/// Bytes that replace as many bytes of a file, or follow its end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BytePatch {
    /// The offset in the file.
    pub at: u64,
    /// The new bytes.
    pub bytes: Vec<u8>,
}

impl BytePatch {
    /// Returns the replaced range of the file.
    #[must_use]
    pub fn range(&self) -> Range<u64> {
        self.at..self.at.saturating_add(self.bytes.len() as u64)
    }

    fn cost(&self) -> usize {
        HEADER_BYTES + self.bytes.len()
    }
}

/// Returns whether the patches stay within [`PATCHES_BYTES_MAX`].
#[must_use]
pub fn are_small(patches: &[BytePatch]) -> bool {
    patches.iter().map(BytePatch::cost).sum::<usize>() <= PATCHES_BYTES_MAX
}

/// Returns whether so many appended bytes could be a patch.
#[must_use]
pub fn is_small_growth(bytes: u64) -> bool {
    bytes <= PATCHES_BYTES_MAX as u64
}

/// Applies patches to `buffer`, which holds the file's bytes from offset `at`.
pub fn apply(patches: &[BytePatch], at: u64, buffer: &mut [u8]) {
    let index = |n: u64| usize::try_from(n).unwrap_or(usize::MAX);
    for patch in patches {
        let from = patch.bytes.get(index(at.saturating_sub(patch.at))..);
        let to = buffer.get_mut(index(patch.at.saturating_sub(at))..);
        if let (Some(from), Some(to)) = (from, to) {
            let len = from.len().min(to.len());
            to[..len].copy_from_slice(&from[..len]);
        }
    }
}

/// Appends the patches that turn `old` into `new`. Both start at offset `at` of the file.
fn compare_blocks(old: &[u8], new: &[u8], at: u64, patches: &mut Vec<BytePatch>) {
    let blocks = old.chunks(BLOCK_BYTES).zip(new.chunks(BLOCK_BYTES));
    for (at, (old, new)) in (at..).step_by(BLOCK_BYTES).zip(blocks) {
        match patches.last_mut() {
            _ if old == new => {}
            Some(last) if last.range().end == at => last.bytes.extend_from_slice(new),
            _ => patches.push(BytePatch {
                at,
                bytes: new.to_vec(),
            }),
        }
    }
}

/// Returns the patches that turn the chunks `old` into `file`, or `None` if the patches are not
/// [small](are_small). Compares only the chunks that overlap the sorted ranges `searched`.
/// `read_old` is called only for chunks that differ.
///
/// # Errors
/// Fails on an I/O error, if the file is shorter than `old`, or if `should_continue` returns false.
pub fn find_patches(
    file: &File,
    searched: &[Range<u64>],
    old: &[ChunkRef],
    read_old: &(dyn Fn(&ChunkRef) -> io::Result<Vec<u8>> + Sync),
    should_continue: &(dyn Fn() -> bool + Sync),
) -> io::Result<Option<Vec<BytePatch>>> {
    let patches = Mutex::new(Vec::new());
    let search = |mut at: u64, chunks: &[ChunkRef]| -> io::Result<()> {
        let mut bytes = Vec::new();
        for chunk in chunks.iter().take_while(|_| are_small(&lock(&patches))) {
            if !should_continue() {
                return Err(io::ErrorKind::Interrupted.into());
            }
            let end = at + u64::from(chunk.len);
            let next = searched.get(searched.partition_point(|range| range.end <= at));
            if next.is_some_and(|range| range.start < end) {
                bytes.resize(chunk.len as usize, 0);
                file.read_exact_at(&mut bytes, at)?;
                if ChunkId::of(&bytes) != chunk.id {
                    let before = read_old(chunk)?;
                    compare_blocks(&before, &bytes, at, &mut lock(&patches));
                }
            }
            at = end;
        }
        Ok(())
    };
    let searched_bytes: u64 = searched.iter().map(|range| range.end - range.start).sum();
    let threads = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    std::thread::scope(|scope| {
        if searched_bytes < THREADED_BYTES_MIN {
            return search(0, old);
        }
        let mut at = 0;
        let mut searches = Vec::new();
        for part in old.chunks(old.len().div_ceil(threads.min(THREADS_MAX)).max(1)) {
            let thread = std::thread::Builder::new().name("cellfs-patches".to_owned());
            searches.push(thread.spawn_scoped(scope, move || search(at, part))?);
            at += part.iter().map(|chunk| u64::from(chunk.len)).sum::<u64>();
        }
        searches.into_iter().try_for_each(|thread| {
            let panicked = |_| io::Error::other("the search for patches panicked");
            thread.join().map_err(panicked)?
        })
    })?;
    let patches = std::mem::take(&mut *lock(&patches));
    Ok(are_small(&patches).then_some(patches))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn patches_restore_every_range_of_the_new_bytes(
            edits in prop::collection::vec((0..1000usize, any::<u8>()), 0..20),
            (from, len) in (0..1000usize, 0..1000usize),
        ) {
            let old = vec![7; 1000];
            let mut new = old.clone();
            let mut patches = Vec::new();
            for (at, byte) in edits {
                new[at] = byte;
            }
            compare_blocks(&old, &new, 5, &mut patches);
            let range = from..(from + len).min(1000);
            let mut read = old[range.clone()].to_vec();
            apply(&patches, 5 + from as u64, &mut read);
            prop_assert_eq!(&read[..], &new[range]);
        }
    }
}
