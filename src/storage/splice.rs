//! Delta encoding: a splice describes a chunk as literal bytes and copies from a similar base.
//!
//! A splice is a sequence of steps. A step has a 12-byte little-endian header followed by literal
//! bytes:
//!
//! | bytes | field |
//! |---|---|
//! | 4 | number of literal bytes following the header |
//! | 4, 4 | offset and length of the base range copied after the literal bytes |
//!
//! The splice ends when the chunk is complete. The base may be a concatenation of several chunks.
//!
//! The encoder first tries to continue the previous match, then looks up base blocks with a rolling
//! hash at every offset. The search handles any number of overwrites, insertions, deletions and
//! moves.
//!
//! Invariants: [`apply`] inverts [`encode`]. Untrusted input yields an error or output of the
//! requested length; the caller verifies the hash. Memory: the base (up to [`BASE_BYTES_MAX`]), an
//! index an eighth the size of the base, and 1.5 times the chunk. Starts no threads.

/// Maximum total size of the base.
pub const BASE_BYTES_MAX: usize = 2 << 20;
/// Maximum number of chunks in the base.
pub const BASE_CHUNKS_MAX: usize = 4;

/// Size and alignment of the indexed base blocks.
const BLOCK: usize = 128;
/// Minimum match length when continuing at the offset of the previous match.
const CONTINUED_MATCH_MIN: usize = 32;
/// Hash multipliers: odd, with well-distributed bits.
const HASH_MULTIPLIER: u64 = 0x2545_f491_4f6c_dd1d;
const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;

/// Returns the largest splice size worth sending instead of the chunk.
#[must_use]
pub fn bytes_max(chunk_len: usize) -> usize {
    chunk_len / 2
}

/// Error for a malformed splice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid splice: {0}")]
pub struct InvalidSplice(&'static str);

fn take_u32(bytes: &mut &[u8]) -> Option<u32> {
    let (number, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(u32::from_le_bytes(*number))
}

fn hash(block: &[u8]) -> u64 {
    let add = |h: u64, b: &u8| h.wrapping_mul(HASH_MULTIPLIER).wrapping_add(u64::from(*b));
    block.iter().fold(0, add)
}

/// Weight of a block's first byte in the rolling hash.
const FIRST_BYTE_WEIGHT: u64 = {
    let mut power = 1u64;
    let mut n = 1;
    while n < BLOCK {
        power = power.wrapping_mul(HASH_MULTIPLIER);
        n += 1;
    }
    power
};

/// Advances the rolling hash by a byte.
fn roll(hash: u64, outgoing: u8, incoming: u8) -> u64 {
    let less = hash.wrapping_sub(FIRST_BYTE_WEIGHT.wrapping_mul(u64::from(outgoing)));
    less.wrapping_mul(HASH_MULTIPLIER)
        .wrapping_add(u64::from(incoming))
}

/// Maps block hashes to base offsets. On a slot collision the first block wins.
struct SpliceBlockIndex {
    slots: Vec<u32>,
    shift: u32,
}

impl SpliceBlockIndex {
    fn new(base: &[u8]) -> Self {
        let bits = (base.len() / BLOCK * 4).max(2).next_power_of_two().ilog2();
        let mut index = Self {
            slots: vec![u32::MAX; 1 << bits],
            shift: 64 - bits,
        };
        for (at, block) in (0u32..).step_by(BLOCK).zip(base.as_chunks::<BLOCK>().0) {
            let slot = index.slot(hash(block));
            if let Some(s) = index.slots.get_mut(slot).filter(|s| **s == u32::MAX) {
                *s = at;
            }
        }
        index
    }

    fn slot(&self, hash: u64) -> usize {
        usize::try_from(hash.wrapping_mul(SPREAD) >> self.shift).unwrap_or(0)
    }

    fn find(&self, hash: u64) -> Option<usize> {
        let at = self.slots.get(self.slot(hash)).copied();
        at.filter(|at| *at != u32::MAX).map(|at| at as usize)
    }
}

/// Returns the length of the common prefix.
#[must_use]
pub fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    const STEP: usize = 64;
    let steps = std::iter::zip(a.as_chunks::<STEP>().0, b.as_chunks::<STEP>().0);
    let same = steps.take_while(|(a, b)| a == b).count() * STEP;
    let rest = a.iter().skip(same).zip(b.iter().skip(same));
    same + rest.take_while(|(a, b)| a == b).count()
}

/// Returns the length of the common suffix.
#[must_use]
pub fn common_suffix_len(a: &[u8], b: &[u8]) -> usize {
    const STEP: usize = 64;
    let steps = a.rchunks_exact(STEP).zip(b.rchunks_exact(STEP));
    let same = steps.take_while(|(a, b)| a == b).count() * STEP;
    let rest = a.iter().rev().skip(same).zip(b.iter().rev().skip(same));
    same + rest.take_while(|(a, b)| a == b).count()
}

fn write_step(out: &mut Vec<u8>, new: &[u8], from: usize, count: usize) {
    for n in [new.len(), from, count] {
        out.extend_from_slice(&u32::try_from(n).unwrap_or(u32::MAX).to_le_bytes());
    }
    out.extend_from_slice(new);
}

/// Encodes `chunk` against the first [`BASE_BYTES_MAX`] bytes of `base`. Returns `None` if the
/// splice would exceed `max_len`.
#[must_use]
pub fn encode(base: &[u8], chunk: &[u8], max_len: usize) -> Option<Vec<u8>> {
    encode_against_all(base.get(..BASE_BYTES_MAX).unwrap_or(base), chunk, max_len)
}

/// Like [`encode`], against a base of any size below 4 GiB.
#[must_use]
pub fn encode_against_all(base: &[u8], chunk: &[u8], max_len: usize) -> Option<Vec<u8>> {
    let index = SpliceBlockIndex::new(base);
    let mut out = Vec::new();
    // `encoded` is the length of the chunk prefix already written. `next` is the base offset after
    // the last match.
    let mut encoded = 0;
    let mut next = 0;
    let mut at = 0;
    let mut rolled: Option<u64> = None;
    while at < chunk.len() {
        let rest = chunk.get(at..)?;
        let here = next + (at - encoded);
        let is_same = |n| {
            rest.get(..n)
                .is_some_and(|start| base.get(here..here + n) == Some(start))
        };
        let found = if is_same(8) && is_same(CONTINUED_MATCH_MIN) {
            Some(here)
        } else {
            let block = rest.get(..BLOCK);
            let h = block.map(|b| rolled.unwrap_or_else(|| hash(b)));
            rolled = h.and_then(|h| Some(roll(h, *rest.first()?, *rest.get(BLOCK)?)));
            let there = h.and_then(|h| index.find(h));
            there.filter(|from| base.get(*from..from + BLOCK) == block)
        };
        let Some(from) = found else {
            at += 1;
            if out.len() + (at - encoded) > max_len {
                return None;
            }
            continue;
        };
        // Extend the match backward and forward.
        let back = common_suffix_len(chunk.get(encoded..at)?, base.get(..from)?);
        let count = common_prefix_len(rest, base.get(from..)?);
        let literal = chunk.get(encoded..at - back)?;
        write_step(&mut out, literal, from - back, back + count);
        at += count;
        encoded = at;
        next = from + count;
        rolled = None;
        if out.len() > max_len {
            return None;
        }
    }
    if encoded < chunk.len() {
        write_step(&mut out, chunk.get(encoded..)?, 0, 0);
    }
    (out.len() <= max_len).then_some(out)
}

/// Reconstructs a chunk of `len` bytes from a base and a splice.
///
/// # Errors
/// Fails if the splice is malformed or produces a different length.
pub fn apply(base: &[u8], splice: &[u8], len: u32) -> Result<Vec<u8>, InvalidSplice> {
    apply_and_report(base, splice, len, |_, _| {})
}

/// Like [`apply`]. Reports each copy with its offset in the result and its range in the base.
///
/// # Errors
/// See [`apply`].
pub fn apply_and_report(
    base: &[u8],
    splice: &[u8],
    len: u32,
    mut report: impl FnMut(usize, std::ops::Range<usize>),
) -> Result<Vec<u8>, InvalidSplice> {
    const SHORT: InvalidSplice = InvalidSplice("truncated input");
    const LONG: InvalidSplice = InvalidSplice("output exceeds the chunk length");
    let len = len as usize;
    let mut out = Vec::with_capacity(len);
    let mut left = splice;
    while out.len() < len {
        let mut number = || take_u32(&mut left).map(|n| n as usize).ok_or(SHORT);
        let new = number()?;
        let from = number()?;
        let count = number()?;
        let new = left.split_off(..new).ok_or(SHORT)?;
        let end = from.checked_add(count).ok_or(LONG)?;
        let taken = base
            .get(from..end)
            .ok_or(InvalidSplice("copy range is outside the base"))?;
        if new.len() + count > len - out.len() {
            return Err(LONG);
        }
        if new.is_empty() && count == 0 {
            return Err(InvalidSplice("empty step"));
        }
        out.extend_from_slice(new);
        report(out.len(), from..end);
        out.extend_from_slice(taken);
    }
    match left {
        [] => Ok(out),
        _ => Err(LONG),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use testkit::noise;

    use super::*;

    /// Size of a step header: three `u32` values.
    const STEP_BYTES: usize = 12;

    fn len(bytes: &[u8]) -> u32 {
        u32::try_from(bytes.len()).unwrap()
    }

    /// Encodes a splice, checks the round trip and returns the splice length.
    fn splice_len(base: &[u8], chunk: &[u8]) -> Option<usize> {
        let splice = encode(base, chunk, bytes_max(chunk.len()))?;
        assert!(splice.len() <= bytes_max(chunk.len()));
        assert!(apply(base, &splice, len(chunk)).unwrap() == chunk);
        Some(splice.len())
    }

    #[derive(Debug, Clone)]
    enum Edit {
        Insert(usize, usize),
        Delete(usize, usize),
        Overwrite(usize, usize),
    }

    fn edit() -> impl Strategy<Value = Edit> {
        (0..3, 0usize..1 << 20, 1usize..6000).prop_map(|(kind, at, n)| match kind {
            0 => Edit::Insert(at, n),
            1 => Edit::Delete(at, n),
            _ => Edit::Overwrite(at, n),
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        #[test]
        fn splice_size_is_new_bytes_plus_small_overhead(
            size in 1000usize..300_000,
            edits in proptest::collection::vec(edit(), 0..6),
            period in prop_oneof![Just(usize::MAX), 1usize..5000],
        ) {
            let like = noise(1, size.min(period)).into_iter().cycle().take(size).collect::<Vec<_>>();
            let mut chunk = like.clone();
            let mut brings = 0;
            for (n, e) in edits.iter().enumerate() {
                let place = |at: usize| at % (chunk.len() + 1);
                match *e {
                    Edit::Insert(at, n_bytes) => {
                        let at = place(at);
                        chunk.splice(at..at, noise(2 + n as u64, n_bytes));
                        brings += n_bytes;
                    }
                    Edit::Delete(at, n_bytes) => {
                        let at = place(at);
                        let end = (at + n_bytes).min(chunk.len());
                        chunk.drain(at..end);
                    }
                    Edit::Overwrite(at, n_bytes) => {
                        let at = place(at);
                        let end = (at + n_bytes).min(chunk.len());
                        chunk.splice(at..end, noise(2 + n as u64, end - at));
                        brings += end - at;
                    }
                }
            }
            // A partial block between two edits may go unmatched and needs an extra step.
            let most = brings + (edits.len() + 1) * (STEP_BYTES + 2 * BLOCK);
            match splice_len(&like, &chunk) {
                Some(n) => prop_assert!(n <= most, "{n} of {most}"),
                None => prop_assert!(most > bytes_max(chunk.len()), "{most} would do"),
            }
        }

        #[test]
        fn arbitrary_input_never_panics(
            like in proptest::collection::vec(any::<u8>(), 0..60),
            splice in proptest::collection::vec(prop_oneof![Just(0), 0..20u8, any::<u8>()], 0..80),
            size in 0u32..80,
        ) {
            if let Ok(chunk) = apply(&like, &splice, size) {
                prop_assert_eq!(len(&chunk), size);
            }
        }

        #[test]
        fn corrupt_splice_fails_or_keeps_the_length(
            at in 0usize..5000, flip in 1u8.., cut in 0usize..5000,
        ) {
            let like = noise(1, 20_000);
            let mut chunk = like.clone();
            chunk[9000..9100].fill(3);
            chunk.splice(700..800, noise(2, 50));
            let good = encode(&like, &chunk, 10_000).unwrap();
            let mut bad = good.clone();
            bad[at % good.len()] ^= flip;
            bad.truncate(good.len() - cut % good.len() / 2);
            if let Ok(made) = apply(&like, &bad, len(&chunk)) {
                prop_assert_eq!(made.len(), chunk.len());
            }
        }
    }

    #[test]
    fn distant_small_edits_give_a_small_splice() {
        let base = noise(1, 1 << 20);
        let mut chunk = base.clone();
        chunk[1000..5096].copy_from_slice(&noise(2, 4096));
        chunk[900_000..904_096].copy_from_slice(&noise(3, 4096));
        let n = splice_len(&base, &chunk).unwrap();
        assert!(n <= 2 * 4096 + 3 * STEP_BYTES, "{n}");
    }

    #[test]
    fn merged_and_split_chunks_give_small_splices() {
        let all = noise(1, 600_000);
        let mut whole = all.clone();
        whole[300_000..304_096].copy_from_slice(&noise(2, 4096));
        // The edit removed a chunk boundary.
        let n = splice_len(&all, &whole).unwrap();
        assert!(n < 4200, "{n}");
        // The edit added a chunk boundary.
        for part in [&whole[..302_000], &whole[302_000..]] {
            let n = splice_len(&all, part).unwrap();
            assert!(n < 2300, "{n}");
        }
    }

    #[test]
    fn moved_data_is_matched() {
        let base = noise(1, 400_000);
        let chunk = [&base[250_000..], &base[..250_000]].concat();
        let n = splice_len(&base, &chunk).unwrap();
        assert!(n <= 2 * (STEP_BYTES + BLOCK), "{n}");
    }

    #[test]
    fn dissimilar_chunk_gives_no_splice() {
        assert_eq!(splice_len(&noise(1, 300_000), &noise(2, 300_000)), None);
        assert_eq!(splice_len(&[], &noise(2, 3000)), None);
        assert_eq!(splice_len(&noise(1, 3000), &[7]), None);
        // A match of only half the chunk is not enough.
        let half = [noise(1, 150_000), noise(2, 150_000)].concat();
        assert_eq!(splice_len(&noise(1, 300_000), &half), None);
    }

    #[test]
    fn matches_extend_to_the_chunk_edges() {
        let base = noise(1, 70_000);
        for cut in [0, 1, 11, 31, 32, 127, 128, 129] {
            let n = splice_len(&base, &base[cut..]).unwrap();
            assert!(n <= STEP_BYTES + BLOCK, "{n} without {cut} in front");
            let n = splice_len(&base, &base[..base.len() - cut]).unwrap();
            assert!(n <= STEP_BYTES, "{n} without {cut} at the end");
        }
        assert_eq!(
            splice_len(&vec![0; 1 << 20], &vec![0; 1 << 20]),
            Some(STEP_BYTES)
        );
    }

    #[test]
    fn base_beyond_the_limit_is_ignored() {
        let base = noise(1, BASE_BYTES_MAX + 300_000);
        assert_eq!(splice_len(&base, &base[BASE_BYTES_MAX..]), None);
        assert!(splice_len(&base, &base[BASE_BYTES_MAX - 300_000..BASE_BYTES_MAX]).is_some());
    }

    #[test]
    fn malformed_splice_is_rejected() {
        let base = [1, 2, 3, 4];
        let step = |new: u32, from: u32, count: u32, bytes: &[u8]| {
            let numbers = [new, from, count].map(u32::to_le_bytes).concat();
            [&numbers, bytes].concat()
        };
        let good = step(1, 2, 2, &[9]);
        assert_eq!(apply(&base, &good, 3), Ok(vec![9, 3, 4]));
        assert_eq!(apply(&base, &[], 0), Ok(Vec::new()));
        for (splice, len) in [
            (good.clone(), 2),
            (good.clone(), 4),
            (good.clone(), 0),
            (good[..5].to_vec(), 3),
            (good[..12].to_vec(), 3),
            ([&good[..], &[0]].concat(), 3),
            (step(0, 3, 2, &[]), 2),
            (step(0, u32::MAX, u32::MAX, &[]), 2),
            (step(u32::MAX, 0, 0, &[5]), 2),
            ([step(0, 0, 0, &[]), good.clone()].concat(), 3),
        ] {
            assert!(apply(&base, &splice, len).is_err(), "{splice:?} {len}");
        }
    }
}
