//! Splits a file into content-defined chunks and hashes the chunks.
//!
//! Uses FastCDC (2020 edition) with normalization level 1. Chunk boundaries are part of the storage
//! format and pinned by tests: nodes with different boundaries would share no chunks.
//!
//! Invariant: the end of a chunk depends only on the chunk's bytes and the next two bytes (or the
//! end of the file). Holes therefore need not be read, and re-chunking can stop once a new boundary
//! coincides with an old boundary.
//!
//! Memory: three 3 MiB buffers plus a remainder, at most 10 MiB. Threads: the calling thread reads,
//! splits and hashes chunks while a scoped thread computes the file's SHA-256.

mod prefix_hashes;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use fastcdc::v2020::{Normalization, select_masks};
use rustix::fs::SeekFrom;
use rustix::io::Errno;

use self::prefix_hashes::ResumingHasher;
use super::{ChunkId, FILE_BYTES_MAX, Piece, Sha256, Survey};
use super::{PIECE_BYTES_MAX, PIECE_BYTES_MIN, PIECE_BYTES_USUAL};
use crate::base::sha256::Sha256Hasher;

/// Bytes per read.
const BLOCK_BYTES: usize = 2 << 20;
/// Maximum number of read buffers.
const BLOCKS: usize = 3;
/// Zeros for hashing holes. Small enough to stay in the L1 cache.
static ZEROS: [u8; 16 << 10] = [0; 16 << 10];

/// FastCDC parameters. Only tests deviate from the standard sizes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Cutter {
    min: usize,
    usual: usize,
    max: usize,
    mask_strict: u64,
    mask_loose: u64,
}

impl Cutter {
    pub(crate) fn new(min: u32, usual: u32, max: u32) -> Self {
        let (mask_strict, mask_loose) = select_masks(usual as usize, Normalization::Level1);
        Self {
            min: min as usize,
            usual: usual as usize,
            max: max as usize,
            mask_strict,
            mask_loose,
        }
    }

    /// Returns the chunker defined by the storage format.
    pub(crate) fn standard() -> Self {
        Self::new(PIECE_BYTES_MIN, PIECE_BYTES_USUAL, PIECE_BYTES_MAX)
    }

    /// Returns the length of the first chunk. `bytes` must be at least `max` long or reach the end
    /// of the file.
    fn first(&self, bytes: &[u8]) -> usize {
        let (_, len) = fastcdc::v2020::cut(
            bytes,
            self.min,
            self.usual,
            self.max,
            self.mask_strict,
            self.mask_loose,
            self.mask_strict << 1,
            self.mask_loose << 1,
        );
        len
    }

    /// Splits off and hashes the first chunk. `bytes` must not be empty.
    fn piece<'a>(&self, bytes: &'a [u8]) -> (Piece, &'a [u8]) {
        let (piece, rest) = bytes.split_at(self.first(bytes));
        let named = Piece {
            id: ChunkId::of(piece),
            len: u32::try_from(piece.len()).expect("a chunk length fits in u32"),
        };
        (named, rest)
    }

    /// Splits off every chunk unaffected by later data and returns the remainder, shorter than
    /// `max`. With `last`, the file ends here and the remainder is empty.
    fn pieces<'a>(&self, mut bytes: &'a [u8], last: bool, out: &mut Vec<Piece>) -> &'a [u8] {
        while !bytes.is_empty() && (last || bytes.len() >= self.max) {
            let (piece, rest) = self.piece(bytes);
            out.push(piece);
            bytes = rest;
        }
        bytes
    }

    fn zeros(&self) -> Piece {
        self.piece(&vec![0; self.max]).0
    }
}

/// Finds the data and hole extents of a file. Seeks only once per extent, because some file systems
/// scan the whole extent to answer.
struct Runs<'a> {
    file: &'a File,
    len: u64,
    is_hole: bool,
    end: u64,
}

/// A range of data or a hole.
enum Run {
    Bytes(Range<u64>),
    Zeros(Range<u64>),
}

impl<'a> Runs<'a> {
    fn of(file: &'a File, len: u64) -> Self {
        Self {
            file,
            len,
            is_hole: false,
            end: 0,
        }
    }

    /// Returns the extent starting at `at`. Offsets must be below the file length and must not
    /// decrease between calls. Without hole support, the whole file is data.
    fn at(&mut self, at: u64) -> io::Result<Run> {
        if at >= self.end {
            (self.is_hole, self.end) = self.ask(at)?;
        }
        let r = at..self.end;
        Ok(if self.is_hole {
            Run::Zeros(r)
        } else {
            Run::Bytes(r)
        })
    }

    fn ask(&self, at: u64) -> io::Result<(bool, u64)> {
        let len = self.len;
        match rustix::fs::seek(self.file, SeekFrom::Data(at)) {
            Ok(data) if data > at => Ok((true, data.min(len))),
            Ok(_) => {
                let hole = rustix::fs::seek(self.file, SeekFrom::Hole(at));
                Ok((false, hole.unwrap_or(len).clamp(at + 1, len)))
            }
            Err(Errno::NXIO) if self.file.metadata()?.len() >= len => Ok((true, len)),
            Err(Errno::NXIO) => Err(io::ErrorKind::UnexpectedEof.into()),
            Err(Errno::INVAL | Errno::OPNOTSUPP) => Ok((false, len)),
            Err(e) => Err(e.into()),
        }
    }
}

fn length(file: &File) -> io::Result<u64> {
    let len = file.metadata()?.len();
    if len > FILE_BYTES_MAX {
        return Err(io::Error::new(
            io::ErrorKind::FileTooLarge,
            format!("the file has {len} bytes; the limit is {FILE_BYTES_MAX}"),
        ));
    }
    Ok(len)
}

/// Input for the SHA-256 thread.
enum Part {
    /// A block, the range to hash, and the key of the file's content up to the end of the range.
    Bytes(Vec<u8>, Range<usize>, blake3::Hash),
    /// The unhashed bytes in front of a hole, and the length of the hole.
    Zeros(Vec<u8>, u64),
}

fn hash_zeros(hash: &mut Sha256Hasher, mut len: u64) {
    while len > 0 {
        let n = len.min(ZEROS.len() as u64);
        let n = usize::try_from(n).unwrap_or(ZEROS.len());
        hash.update(&ZEROS[..n]);
        len -= n as u64;
    }
}

/// Hashes the received parts and returns the buffers for reuse.
fn hash_whole(parts: &Receiver<Part>, back: &SyncSender<Vec<u8>>) -> Sha256 {
    let mut hash = ResumingHasher::default();
    for part in parts {
        match part {
            Part::Zeros(before, len) => {
                hash.state.update(before);
                hash_zeros(&mut hash.state, len);
            }
            Part::Bytes(block, fresh, prefix) => {
                // An empty range has no cut behind the hashed bytes, so its key is out of date.
                if !fresh.is_empty() {
                    hash.append_block(&block[fresh], prefix);
                }
                // The reader drops the receiver at the end of the file.
                let _nobody = back.send(block);
            }
        }
    }
    Sha256(hash.state.finish())
}

/// Reusable read buffers shared with the SHA-256 thread.
struct Blocks {
    made: usize,
    back: Receiver<Vec<u8>>,
}

impl Blocks {
    /// Returns a buffer, waiting for the SHA-256 thread if every buffer is in use.
    fn next(&mut self) -> io::Result<Vec<u8>> {
        if self.made == BLOCKS {
            return self.back.recv().map_err(|_| died());
        }
        self.made += 1;
        Ok(vec![0; BLOCK_BYTES + PIECE_BYTES_MAX as usize])
    }
}

fn died() -> io::Error {
    io::Error::other("the SHA-256 thread panicked")
}

/// Computes the length, SHA-256 and chunks of a file in a single pass.
///
/// Under concurrent writes the result may mix old and new data, but the SHA-256 and the chunks
/// always describe the same bytes. Chunking and SHA-256 run in parallel. Holes are hashed as zeros
/// without being read. Changes the position of `file`.
///
/// # Errors
/// Fails on I/O errors, if the file shrinks, or if the file exceeds [`FILE_BYTES_MAX`].
pub fn survey(file: &File) -> io::Result<Survey> {
    survey_with(&Cutter::standard(), file, &mut |_, _| Ok(()))
}

/// Like [`chunk_file`], but also passes the chunks to `on_chunk` in order. The maximum-size zero
/// chunk may be skipped. The passed bytes match the result even under concurrent writes.
///
/// # Errors
/// See [`chunk_file`]. Also stops at the first error of `on_chunk`.
pub fn survey_into(file: &File, each: &mut Each<'_>) -> io::Result<Survey> {
    survey_with(&Cutter::standard(), file, each)
}

/// Receives a chunk and the chunk's bytes.
pub type Each<'a> = dyn FnMut(&Piece, &[u8]) -> io::Result<()> + 'a;

pub(crate) fn survey_with(cutter: &Cutter, file: &File, each: &mut Each<'_>) -> io::Result<Survey> {
    let len = length(file)?;
    let (give, parts) = sync_channel(BLOCKS);
    let (back, blocks) = sync_channel(BLOCKS);
    std::thread::scope(|s| {
        let whole = std::thread::Builder::new()
            .name("cellfs-sha256".to_owned())
            .spawn_scoped(s, move || hash_whole(&parts, &back))?;
        let mut blocks = Blocks {
            made: 0,
            back: blocks,
        };
        let pieces = read_pieces(cutter, (file, len), &mut blocks, &give, each);
        // Closing the channels ends the SHA-256 thread, also after a read error.
        drop(give);
        drop(blocks);
        let sha256 = whole.join().map_err(|_| died())?;
        Ok(Survey {
            len,
            sha256,
            pieces: pieces?,
        })
    })
}

fn read_pieces(
    cutter: &Cutter,
    (file, len): (&File, u64),
    blocks: &mut Blocks,
    give: &SyncSender<Part>,
    each: &mut Each<'_>,
) -> io::Result<Vec<Piece>> {
    let give = |part| give.send(part).map_err(|_| died());
    let mut out = Vec::new();
    // Bytes after the last boundary. Always shorter than the maximum chunk size.
    let mut rest: Vec<u8> = Vec::new();
    // The hashing thread stops at cuts, except after a hole: then it has this much of `rest`.
    let mut hashed = 0;
    let (mut prefix, mut in_prefix) = (blake3::Hasher::new(), 0);
    let mut at = 0;
    let mut runs = Runs::of(file, len);
    while at < len {
        match runs.at(at)? {
            Run::Zeros(r) => {
                at = r.end;
                give(Part::Zeros(rest[hashed..].to_vec(), r.end - r.start))?;
                cut_zeros(
                    cutter,
                    r.end - r.start,
                    at == len,
                    &mut rest,
                    &mut out,
                    each,
                )?;
                hashed = rest.len();
            }
            Run::Bytes(r) => {
                let mut block = blocks.next()?;
                let (before, fresh) = block.split_at_mut(rest.len());
                before.copy_from_slice(&rest);
                let want = usize::try_from(r.end - at).map_or(BLOCK_BYTES, |n| n.min(BLOCK_BYTES));
                file.read_exact_at(&mut fresh[..want], at)?;
                at += want as u64;
                let end = rest.len() + want;
                let known = out.len();
                let left = cutter.pieces(&block[..end], at == len, &mut out);
                hand_out(&block[..end], &out[known..], each)?;
                rest.clear();
                rest.extend_from_slice(left);
                for piece in &out[in_prefix..] {
                    prefix.update(&piece.id.0);
                }
                in_prefix = out.len();
                let last_cut = end - rest.len();
                give(Part::Bytes(block, hashed..last_cut, prefix.finalize()))?;
                hashed = hashed.saturating_sub(last_cut);
            }
        }
    }
    Ok(out)
}

/// Passes consecutive chunks from the start of `bytes` to the callback.
fn hand_out(mut bytes: &[u8], pieces: &[Piece], each: &mut Each<'_>) -> io::Result<()> {
    for p in pieces {
        let (piece, rest) = bytes.split_at(p.len as usize);
        each(p, piece)?;
        bytes = rest;
    }
    Ok(())
}

/// Chunks the remainder `rest` followed by a hole of `zeros` bytes.
fn cut_zeros(
    cutter: &Cutter,
    mut zeros: u64,
    last: bool,
    rest: &mut Vec<u8>,
    out: &mut Vec<Piece>,
    each: &mut Each<'_>,
) -> io::Result<()> {
    let mut of_zeros = 0;
    while zeros > 0 {
        if rest.is_empty() && zeros >= cutter.max as u64 {
            let piece = cutter.zeros();
            let n = (zeros - cutter.max as u64) / u64::from(piece.len) + 1;
            out.extend(std::iter::repeat_n(piece, usize::try_from(n).unwrap_or(0)));
            zeros -= n * u64::from(piece.len);
            continue;
        }
        let n = zeros.min((cutter.max - rest.len()) as u64);
        zeros -= n;
        let n = usize::try_from(n).unwrap_or(0);
        of_zeros += n;
        rest.resize(rest.len() + n, 0);
        let known = out.len();
        let left = cutter.pieces(rest, last && zeros == 0, out).len();
        hand_out(rest, &out[known..], each)?;
        rest.drain(..rest.len() - left);
        if left <= of_zeros && zeros > 0 {
            // The boundary lies inside the hole. Count the remainder as part of the hole to reach
            // the fast path.
            zeros += left as u64;
            of_zeros = 0;
            rest.clear();
        }
    }
    Ok(())
}

/// Computes the SHA-256 of a file without chunking. Holes are not read.
///
/// # Errors
/// See [`chunk_file`].
pub fn sha256(file: &File) -> io::Result<Sha256> {
    let len = length(file)?;
    let mut hash = Sha256Hasher::default();
    let mut buf = Vec::new();
    let mut at = 0;
    let mut runs = Runs::of(file, len);
    while at < len {
        match runs.at(at)? {
            Run::Zeros(r) => {
                hash_zeros(&mut hash, r.end - at);
                at = r.end;
            }
            Run::Bytes(r) => {
                let n = usize::try_from(r.end - at).map_or(1 << 20, |n| n.min(1 << 20));
                buf.resize(n, 0);
                file.read_exact_at(&mut buf, at)?;
                hash.update(&buf);
                at += n as u64;
            }
        }
    }
    Ok(Sha256(hash.finish()))
}

/// Sorts ranges and merges overlapping or adjacent ranges.
fn in_order(changed: &[Range<u64>]) -> Vec<Range<u64>> {
    let mut sorted: Vec<_> = changed.iter().filter(|r| !r.is_empty()).cloned().collect();
    sorted.sort_unstable_by_key(|r| r.start);
    let mut out: Vec<Range<u64>> = Vec::with_capacity(sorted.len());
    for r in sorted {
        match out.last_mut() {
            Some(last) if last.end >= r.start => last.end = last.end.max(r.end),
            _ => out.push(r),
        }
    }
    out
}

/// A sliding read buffer holding a few chunks of a file.
struct Window<'a> {
    file: &'a File,
    len: u64,
    at: u64,
    bytes: Vec<u8>,
}

impl Window<'_> {
    /// Returns at least `want` bytes from `at`, or the rest of the file. `at` must not decrease
    /// between calls.
    fn from(&mut self, at: u64, want: usize) -> io::Result<&[u8]> {
        let past = usize::try_from(at - self.at).unwrap_or(usize::MAX);
        self.bytes.drain(..past.min(self.bytes.len()));
        self.at = at;
        let have = self.bytes.len();
        let to_end = usize::try_from(self.len - at).unwrap_or(usize::MAX);
        if have < want.min(to_end) {
            self.bytes.resize(to_end.min(2 * want), 0);
            if let Some(fresh) = self.bytes.get_mut(have..) {
                self.file.read_exact_at(fresh, at + have as u64)?;
            }
        }
        Ok(&self.bytes)
    }
}

/// Re-chunks a file that had the chunks `old` and differs only in `changed` and in length.
///
/// Returns the same chunks as [`chunk_file`], but reads a changed range only until the boundaries
/// realign. Costs a few chunks per range plus a copy of the list.
///
/// # Errors
/// See [`chunk_file`].
pub fn resurvey(file: &File, old: &[Piece], changed: &[Range<u64>]) -> io::Result<Vec<Piece>> {
    resurvey_with(&Cutter::standard(), file, old, changed)
}

fn resurvey_with(
    cutter: &Cutter,
    file: &File,
    old: &[Piece],
    changed: &[Range<u64>],
) -> io::Result<Vec<Piece>> {
    let len = length(file)?;
    let was: u64 = old.iter().map(|p| u64::from(p.len)).sum();
    let mut changed = changed.to_vec();
    changed.push(was.min(len)..was.max(len));
    let changed = in_order(&changed);
    // A boundary depends on up to two bytes after the boundary.
    let same = |from: u64, end: u64| {
        let first = changed.partition_point(|r| r.end <= from);
        changed.get(first).is_none_or(|r| r.start >= end + 2)
    };
    let mut window = Window {
        file,
        len,
        at: 0,
        bytes: Vec::new(),
    };
    let mut zeros = None;
    let mut runs = Runs::of(file, len);
    let mut out = Vec::with_capacity(old.len());
    let (mut at, mut olds, mut old_at) = (0, old.iter(), 0);
    let mut next = olds.next();
    while at < len {
        while let Some(p) = next
            && old_at < at
        {
            old_at += u64::from(p.len);
            next = olds.next();
        }
        let kept = next.filter(|_| old_at == at).copied();
        let piece = match kept {
            Some(p) if at + u64::from(p.len) <= len && same(at, at + u64::from(p.len)) => p,
            _ => match runs.at(at)? {
                Run::Zeros(r) if r.end - at >= cutter.max as u64 => {
                    *zeros.get_or_insert_with(|| cutter.zeros())
                }
                _ => cutter.piece(window.from(at, cutter.max)?).0,
            },
        };
        out.push(piece);
        at += u64::from(piece.len);
    }
    Ok(out)
}

#[cfg(test)]
mod tests;
