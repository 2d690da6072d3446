//! Checksums of the small blocks of content that has been verified against its id.
//!
//! With them, a later read verifies the few blocks that it touches, instead of hashing the whole content again.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// The length of a block. A read needs room for up to two blocks beyond what it returns.
pub(crate) const BLOCK_BYTES: usize = 16 << 10;

/// The CRC-32 of each block of a chunk or a blob.
#[derive(Debug)]
pub struct BlockSums {
    len: usize,
    sums: Box<[u32]>,
}

impl BlockSums {
    /// Computes the checksums of verified content.
    #[must_use]
    pub fn of(content: &[u8]) -> Self {
        Self {
            len: content.len(),
            sums: content.chunks(BLOCK_BYTES).map(crc32fast::hash).collect(),
        }
    }

    /// Appends a range of the content to `out`, from a file that has the content at the offset `base`. Returns false
    /// and appends nothing if the file is unreadable there, or has other bytes.
    #[must_use]
    pub fn read(&self, file: &File, base: u64, range: Range<u64>, out: &mut Vec<u8>) -> bool {
        let clamp = |offset: u64| usize::try_from(offset).unwrap_or(usize::MAX).min(self.len);
        let wanted = clamp(range.start)..clamp(range.end);
        if wanted.is_empty() {
            return true;
        }

        let first_block = wanted.start / BLOCK_BYTES;
        let start = first_block * BLOCK_BYTES;
        let end = wanted.end.next_multiple_of(BLOCK_BYTES).min(self.len);
        let old_len = out.len();
        out.resize(old_len + end - start, 0);
        let blocks = &mut out[old_len..];
        let is_intact = file.read_exact_at(blocks, base + start as u64).is_ok()
            && blocks
                .chunks(BLOCK_BYTES)
                .zip(&self.sums[first_block..])
                .all(|(block, sum)| crc32fast::hash(block) == *sum);
        if !is_intact {
            out.truncate(old_len);
            return false;
        }
        out.truncate(old_len + wanted.end - start);
        out.drain(old_len..old_len + wanted.start - start);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_fails_exactly_if_it_touches_a_damaged_block() {
        let content = testkit::noise(1, 3 * BLOCK_BYTES + 100);
        let sums = BlockSums::of(&content);
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(&content, 7).unwrap();
        let damaged = BLOCK_BYTES + 5;
        file.write_all_at(&[!content[damaged]], 7 + damaged as u64)
            .unwrap();

        let mut rng = fastrand::Rng::with_seed(1);
        for _ in 0..500 {
            let start = rng.usize(..content.len());
            let end = start + rng.usize(1..2 * BLOCK_BYTES);
            let mut out = vec![9];
            let is_intact = sums.read(&file, 7, start as u64..end as u64, &mut out);
            assert_eq!(is_intact, end <= BLOCK_BYTES || start >= 2 * BLOCK_BYTES);
            let expected = &content[start..end.min(content.len())];
            assert_eq!(out.remove(0), 9);
            assert!(out == if is_intact { expected } else { &[] });
        }
    }
}
