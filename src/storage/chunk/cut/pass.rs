//! One pass over a file, which finds its chunks and its SHA-256 and repeats no known work.
//!
//! The pass begins at the last boundary before the first change for which a SHA-256 state is cached. From
//! there it reads each byte once. A known chunk is checked against its id, and is not cut again.
//!
//! Invariant: the chunks and the SHA-256 describe the same bytes, even under concurrent writes. Memory: three
//! buffers of 6 MiB. Threads: the caller reads, cuts and names the chunks, while a scoped thread computes the SHA-256.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::mpsc::sync_channel;

use super::prefix_hashes::{BLOCK_BYTES, PrefixName, ResumingHasher};
use super::{CdcChunker, ChunkCallback, ExtentScanner, FileExtent, KnownChunks, ZEROS, check_len};
use crate::chunk::manifest::PositionedChunk;
use crate::chunk::{ChunkId, ChunkRef, ChunkedFile, Sha256};

/// Maximum number of buffers.
const BLOCKS: usize = 3;

/// Gets a known chunk whose bytes in the file do not match its id. Puts the chunk into the buffer and returns true, or
/// returns false if the file's bytes are right.
pub type MismatchCallback<'a> = dyn FnMut(&PositionedChunk, &mut [u8]) -> io::Result<bool> + 'a;

/// The input of a pass. See the module documentation.
pub struct FilePass<'a, 'b> {
    /// The file. Its position changes.
    pub file: &'a File,
    /// How much of the file is hashed.
    pub len: u64,
    /// The result of an earlier pass, and the writes since.
    pub known: KnownChunks,
    /// Gets the bytes that were read from an offset, and may replace them with earlier ones.
    pub on_read: &'a dyn Fn(u64, &mut [u8]),
    /// Gets each chunk that is not taken from `known`, in order.
    pub on_chunk: &'a mut ChunkCallback<'b>,
    /// Decides about a known chunk that the file does not have.
    pub on_mismatch: &'a mut MismatchCallback<'b>,
    /// Is asked before each block. The pass fails with `Interrupted` if it returns false.
    pub should_continue: &'a dyn Fn() -> bool,
}

impl std::fmt::Debug for FilePass<'_, '_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FilePass").finish_non_exhaustive()
    }
}

/// Consecutive chunks, as input of the SHA-256.
#[derive(Default)]
struct HashedBlock {
    buffer: Vec<u8>,
    /// The ends of the parts to hash, each with the key of the state there.
    parts: Vec<(usize, Option<blake3::Hash>)>,
}

impl HashedBlock {
    fn add_to(&self, hasher: &mut ResumingHasher) {
        let mut start = 0;
        for (end, key) in &self.parts {
            hasher.append_block(&self.buffer[start..*end], *key);
            start = *end;
        }
    }
}

fn hasher_died() -> io::Error {
    io::Error::other("the SHA-256 thread panicked")
}

fn to_usize(bytes: u64) -> usize {
    usize::try_from(bytes).expect("a block fits into memory")
}

fn is_zeros(bytes: &[u8]) -> bool {
    bytes
        .chunks(ZEROS.len())
        .all(|part| ZEROS.starts_with(part))
}

impl FilePass<'_, '_> {
    /// Runs the pass.
    ///
    /// # Errors
    /// Fails on I/O errors, if the file shrinks or is too long, and at the first error of a callback.
    pub fn run(self) -> io::Result<ChunkedFile> {
        self.run_with(&CdcChunker::standard())
    }

    pub(super) fn run_with(self, chunker: &CdcChunker) -> io::Result<ChunkedFile> {
        let len = check_len(self.len)?;
        let (mut hasher, hashed) = ResumingHasher::resume(&self.known, len);
        let chunks = Vec::from_iter(hashed.iter().map(|place| place.chunk));
        let mut name = PrefixName::default();
        for chunk in &chunks {
            name.add(chunk);
        }
        let mut cutter = BlockCutter {
            boundary: hashed.last().map_or(0, PositionedChunk::end),
            extents: ExtentScanner::new(self.file, len),
            pass: self,
            chunker,
            chunks,
            name,
            rest: Vec::new(),
            zero_chunk: None,
        };

        if len - cutter.boundary > BLOCK_BYTES {
            cutter.cut_beside_hasher(&mut hasher)?;
        }
        let mut block = HashedBlock::default();
        while cutter.boundary < len {
            cutter.cut_block(&mut block)?;
            block.add_to(&mut hasher);
        }
        Ok(ChunkedFile {
            len,
            sha256: Sha256(hasher.state.finish()),
            chunks: cutter.chunks,
        })
    }
}

/// The progress of a pass.
struct BlockCutter<'a, 'b> {
    pass: FilePass<'a, 'b>,
    chunker: &'a CdcChunker,
    extents: ExtentScanner<'a>,
    chunks: Vec<ChunkRef>,
    name: PrefixName,
    /// The end of the last chunk.
    boundary: u64,
    /// The bytes after the boundary that have been read.
    rest: Vec<u8>,
    zero_chunk: Option<ChunkRef>,
}

impl BlockCutter<'_, '_> {
    fn cut_beside_hasher(&mut self, hasher: &mut ResumingHasher) -> io::Result<()> {
        let (to_hasher, full_blocks) = sync_channel::<HashedBlock>(BLOCKS);
        let (to_cutter, free_blocks) = sync_channel(BLOCKS);
        let hash = move || {
            for block in full_blocks {
                block.add_to(hasher);
                let _the_cutter_may_be_done = to_cutter.send(block);
            }
        };
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().name("cellfs-sha256".to_owned());
            let thread = thread.spawn_scoped(scope, hash)?;
            let new_blocks = std::iter::repeat_with(HashedBlock::default).take(BLOCKS);
            let mut blocks = new_blocks.chain(free_blocks);
            // The sender ends with this closure, which ends the thread, also after an error.
            let cut = move || {
                while self.boundary < self.pass.len {
                    let mut block = blocks.next().ok_or_else(hasher_died)?;
                    self.cut_block(&mut block)?;
                    to_hasher.send(block).map_err(|_| hasher_died())?;
                }
                drop(to_hasher);
                Ok(())
            };
            let done = cut();
            thread.join().map_err(|_| hasher_died())?;
            done
        })
    }

    /// Cuts the chunks that begin before the next multiple of the block size.
    fn cut_block(&mut self, block: &mut HashedBlock) -> io::Result<()> {
        if !(self.pass.should_continue)() {
            return Err(io::ErrorKind::Interrupted.into());
        }
        let len = self.pass.len;
        let start = self.boundary;
        let stop = len.min((start / BLOCK_BYTES + 1) * BLOCK_BYTES);
        let filled = self.read_block(&mut block.buffer, stop + self.chunker.max as u64)?;
        block.parts.clear();
        let mut cut = 0;
        while self.boundary < stop {
            let chunk = self.cut_chunk(&block.buffer[cut..filled])?;
            let end = self.boundary + u64::from(chunk.len);
            // An append resumes before the last chunk.
            if end == len && cut > 0 {
                block.parts.push((cut, self.name.key(self.boundary, len)));
            }
            self.name.add(&chunk);
            self.chunks.push(chunk);
            self.boundary = end;
            cut += chunk.len as usize;
        }
        block.parts.push((cut, self.name.key(self.boundary, len)));
        self.rest.clear();
        self.rest.extend_from_slice(&block.buffer[cut..filled]);
        Ok(())
    }

    /// Returns the chunk at the boundary, with which `bytes` begin.
    fn cut_chunk(&mut self, bytes: &[u8]) -> io::Result<ChunkRef> {
        let known = &self.pass.known;
        if let [place] = known.overlapping(&(self.boundary..self.boundary + 1))
            && place.at == self.boundary
            && known.is_reusable(place, self.pass.len)
        {
            return Ok(place.chunk);
        }
        let chunk = if bytes.get(..self.chunker.max).is_some_and(is_zeros) {
            *self
                .zero_chunk
                .get_or_insert_with(|| self.chunker.zero_chunk())
        } else {
            self.chunker.split_first(bytes).0
        };
        (self.pass.on_chunk)(&chunk, &bytes[..chunk.len as usize])?;
        Ok(chunk)
    }

    /// Puts the file from the boundary up to `wanted_end` into `buffer`, and the rest of a known chunk there. Returns
    /// the number of bytes.
    fn read_block(&mut self, buffer: &mut Vec<u8>, wanted_end: u64) -> io::Result<usize> {
        let start = self.boundary;
        let from = start + self.rest.len() as u64;
        let places = self.pass.known.overlapping(&(from..wanted_end)).to_vec();
        let end = places.last().map_or(from, PositionedChunk::end);
        let end = end.max(wanted_end).min(self.pass.len);
        let filled = to_usize(end - start);
        if buffer.len() < filled {
            buffer.resize(filled, 0);
        }
        let (old, new) = buffer[..filled].split_at_mut(self.rest.len());
        old.copy_from_slice(&self.rest);
        self.read_at(new, from)?;
        (self.pass.on_read)(from, new);

        for place in places.iter().filter(|place| place.end() <= end) {
            let bytes = &mut buffer[to_usize(place.at - start)..to_usize(place.end() - start)];
            if !self.pass.known.is_changed(place)
                && !self.matches(bytes, &place.chunk)
                && !(self.pass.on_mismatch)(place, bytes)?
            {
                self.pass.known.note_change(&(place.at..place.end()));
            }
        }
        Ok(filled)
    }

    fn matches(&mut self, bytes: &[u8], chunk: &ChunkRef) -> bool {
        let mut is_zero_chunk = || {
            let zero_chunk = self
                .zero_chunk
                .get_or_insert_with(|| self.chunker.zero_chunk());
            zero_chunk == chunk
        };
        bytes.len() == self.chunker.max && is_zeros(bytes) && is_zero_chunk()
            || ChunkId::of(bytes) == chunk.id
    }

    /// Reads no holes, which would fill the page cache with zeros.
    fn read_at(&mut self, mut buffer: &mut [u8], mut at: u64) -> io::Result<()> {
        while !buffer.is_empty() {
            let extent = self.extents.extent_at(at)?;
            let (FileExtent::Bytes(end) | FileExtent::Zeros(end)) = extent;
            let count = to_usize((end - at).min(buffer.len() as u64));
            let (part, rest) = buffer.split_at_mut(count);
            match extent {
                FileExtent::Bytes(_) => self.pass.file.read_exact_at(part, at)?,
                FileExtent::Zeros(_) => part.fill(0),
            }
            at += count as u64;
            buffer = rest;
        }
        Ok(())
    }
}
