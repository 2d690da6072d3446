//! Compression of the traffic between nodes, with an effort that follows the link.

use std::io::{self, BufRead, Read};
use std::sync::atomic::{AtomicU64, Ordering};

use zstd::stream::read::Decoder;

/// A decoder needs at most 2 to this power bytes for its window.
const WINDOW_LOG_MAX: u32 = 23;
/// The size of the samples that tell whether content shrinks.
const SAMPLE_BYTES: usize = 4096;

/// The beginning of a frame with a window of 128 KiB, and without a size or a checksum (RFC 8878, section 3.1.1).
const FRAME_HEADER: [u8; 6] = [0x28, 0xb5, 0x2f, 0xfd, 0, 7 << 3];
const BLOCK_BYTES_MAX: usize = 128 << 10;

static COMPRESSED_BYTES: AtomicU64 = AtomicU64::new(0);

/// Counts the input of a compressor.
pub fn count_input(bytes: usize) {
    COMPRESSED_BYTES.fetch_add(bytes as u64, Ordering::Relaxed);
}

/// Returns the bytes that this process has compressed, for the disk or for other nodes.
#[must_use]
pub fn compressed_bytes() -> u64 {
    COMPRESSED_BYTES.load(Ordering::Relaxed)
}

/// Returns a zstd frame of raw blocks. The library has no level for that.
fn store(bytes: &[u8]) -> Vec<u8> {
    let mut frame = Vec::with_capacity(bytes.len() + 64);
    frame.extend_from_slice(&FRAME_HEADER);
    let mut rest = bytes;
    loop {
        let (block, after) = rest.split_at(rest.len().min(BLOCK_BYTES_MAX));
        let header = block.len() << 3 | usize::from(after.is_empty());
        frame.extend_from_slice(&header.to_le_bytes()[..3]);
        frame.extend_from_slice(block);
        if after.is_empty() {
            return frame;
        }
        rest = after;
    }
}

/// How hard a sender compresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompressionEffort {
    /// For a local network, and content that is compressed already.
    None,
    /// Keeps up with a local network.
    Low,
    /// Keeps up with a few hundred megabits a second.
    Medium,
    /// For slower links.
    High,
}

impl CompressionEffort {
    /// Chooses the effort for a link that carries about this many bytes a second.
    #[must_use]
    pub fn for_rate(rate: u64) -> Self {
        match rate {
            ..12_000_000 => Self::High,
            12_000_000..50_000_000 => Self::Medium,
            _ => Self::Low,
        }
    }

    /// Returns how much of a stream to compress at a time. More packs better, and delays the first byte.
    #[must_use]
    pub fn frame_bytes(self) -> usize {
        match self {
            Self::None | Self::Low => 256 << 10,
            Self::Medium | Self::High => 4 << 20,
        }
    }

    /// Returns a zstd frame of `bytes`.
    ///
    /// # Errors
    /// Fails if there is no memory.
    pub fn compress(self, bytes: &[u8]) -> io::Result<Vec<u8>> {
        let level = match self {
            Self::None => return Ok(store(bytes)),
            Self::Low => 1,
            Self::Medium => 3,
            Self::High => 9,
        };
        count_input(bytes.len());
        zstd::bulk::compress(bytes, level)
    }

    /// Like [`Self::compress`], but returns `None` unless that saves a sixteenth. Content that is
    /// compressed already costs only two small samples.
    #[must_use]
    pub fn compress_if_smaller(self, bytes: &[u8]) -> Option<Vec<u8>> {
        let shrink = |effort: Self, bytes: &[u8]| {
            let packed = effort.compress(bytes).ok()?;
            (packed.len() < bytes.len() - bytes.len() / 16).then_some(packed)
        };
        let starts = [bytes.len() / 4, bytes.len() / 4 * 3];
        let mut samples = starts
            .into_iter()
            .map(|at| &bytes[at..bytes.len().min(at + SAMPLE_BYTES)]);
        let is_promising = samples.any(|sample| shrink(Self::Low, sample).is_some());
        is_promising.then(|| shrink(self, bytes))?
    }
}

/// Reads a sequence of zstd frames from a peer, with bounded memory.
///
/// # Errors
/// Fails if there is no memory.
pub fn decompress_stream(from: impl BufRead) -> io::Result<impl Read> {
    let mut decoder = Decoder::with_buffer(from)?;
    decoder.window_log_max(WINDOW_LOG_MAX)?;
    Ok(decoder)
}

/// Appends to `out` what the beginning of a frame contains, until `out` has `len_max` bytes. Damage
/// ends the output like the end of the input.
pub fn decompress_prefix(frame: &[u8], len_max: usize, out: &mut Vec<u8>) {
    let room = len_max.saturating_sub(out.len()) as u64;
    let _kept_so_far =
        decompress_stream(frame).and_then(|decoder| decoder.take(room).read_to_end(out));
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn beginning_of_a_frame_gives_a_beginning_of_the_content() {
        let text: String = (0..100_000).map(|n| format!("line {n}\n")).collect();
        let frame = CompressionEffort::Low.compress_if_smaller(text.as_bytes());
        let frame = frame.unwrap();
        let mut part = Vec::new();
        let mut whole = Vec::new();
        decompress_prefix(&frame[..frame.len() / 2], text.len(), &mut part);
        assert!(!part.is_empty() && text.as_bytes().starts_with(&part));
        decompress_prefix(&frame, text.len(), &mut whole);
        assert!(whole == text.as_bytes());
    }

    #[test]
    fn noise_is_not_compressed() {
        let mut noise = vec![0; 100_000];
        blake3::Hasher::new().finalize_xof().fill(&mut noise);
        assert_eq!(CompressionEffort::High.compress_if_smaller(&noise), None);
        assert_eq!(CompressionEffort::High.compress_if_smaller(&[]), None);
    }

    proptest! {
        #[test]
        fn damaged_frames_stay_within_the_limit(at in 0usize..60, flip in any::<u8>(), limit in 0usize..5000) {
            let mut frame = CompressionEffort::Low.compress(&vec![7; 1 << 20]).unwrap();
            let at = at % frame.len();
            frame[at] ^= flip;
            let mut out = Vec::new();
            decompress_prefix(&frame, limit, &mut out);
            prop_assert!(out.len() <= limit);
        }
    }

    #[test]
    fn the_library_reads_stored_frames() {
        for len in [0, 1, BLOCK_BYTES_MAX, 2 * BLOCK_BYTES_MAX + 1] {
            let bytes = Vec::from_iter((0..=250).cycle().take(len));
            let frame = CompressionEffort::None.compress(&bytes).unwrap();
            assert!(zstd::decode_all(&frame[..]).unwrap() == bytes && frame.len() > len);
        }
    }
}
