//! git's delta encoding, for a pack entry whose base is an earlier entry of the same pack, and for the journal.
//!
//! The format is that of `gitformat-pack(5)`: two sizes, then instructions that copy from the base or
//! insert literal bytes.

use std::io;

use cellfs_base::limit::OBJECT_BYTES_MAX;

use crate::splice;

/// Between a common beginning and a common end, fewer bytes are not worth a search.
const UNSEARCHED_BYTES_MAX: usize = 2 << 10;
/// The most literal bytes in one instruction.
const INSERTED_BYTES_MAX: usize = 0x7f;
/// The most copied bytes in one instruction.
const COPIED_BYTES_MAX: usize = 0xff_ffff;
/// The length that a copy without length bytes stands for.
const IMPLIED_COPY_BYTES: usize = 0x1_0000;

/// Bytes that an object shares with its base.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SharedRange {
    /// The offset in the object.
    pub at: usize,
    /// The offset in the base, which is below 4 GiB.
    pub from: usize,
    /// The number of bytes.
    pub len: usize,
}

fn write_size(mut size: usize, out: &mut Vec<u8>) {
    while size >= 0x80 {
        out.push(size.to_le_bytes()[0] | 0x80);
        size >>= 7;
    }
    out.push(size.to_le_bytes()[0]);
}

fn write_insertion(bytes: &[u8], out: &mut Vec<u8>) {
    for part in bytes.chunks(INSERTED_BYTES_MAX) {
        out.push(part.len().to_le_bytes()[0]);
        out.extend_from_slice(part);
    }
}

/// Encodes an object. `shared` is in the order of the object, and does not overlap there.
pub(in crate::git) fn encode(base_len: usize, object: &[u8], shared: &[SharedRange]) -> Vec<u8> {
    let mut out = Vec::new();
    let mut done = 0;
    write_size(base_len, &mut out);
    write_size(object.len(), &mut out);
    for range in shared {
        write_insertion(&object[done..range.at], &mut out);
        for skipped in (0..range.len).step_by(COPIED_BYTES_MAX) {
            // The flags say that all four bytes of the offset and all three of the length follow.
            out.push(0xff);
            out.extend_from_slice(&(range.from + skipped).to_le_bytes()[..4]);
            out.extend_from_slice(&(range.len - skipped).min(COPIED_BYTES_MAX).to_le_bytes()[..3]);
        }
        done = range.at + range.len;
    }
    write_insertion(&object[done..], &mut out);
    out
}

/// Returns what an object shares with an earlier version, if that is all but `new_bytes_max` of it.
pub(in crate::git) fn find_shared(
    base: &[u8],
    object: &[u8],
    new_bytes_max: usize,
) -> Option<Vec<SharedRange>> {
    let beginning = splice::common_prefix_len(base, object);
    let end = splice::common_suffix_len(&base[beginning..], &object[beginning..]);
    let [old, new] = [base, object].map(|bytes| &bytes[beginning..bytes.len() - end]);
    let range = |at, from, len| SharedRange { at, from, len };
    let mut shared = vec![range(0, 0, beginning)];
    if new.len() > UNSEARCHED_BYTES_MAX {
        let spliced = splice::encode_against_all(old, new, new_bytes_max)?;
        let report = |at, copied: std::ops::Range<usize>| {
            shared.push(range(
                beginning + at,
                beginning + copied.start,
                copied.len(),
            ));
        };
        splice::apply_and_report(old, &spliced, u32::try_from(new.len()).ok()?, report).ok()?;
    }
    shared.push(range(object.len() - end, base.len() - end, end));
    Some(shared)
}

/// Reconstructs an object.
pub(in crate::git) fn apply(base: &[u8], delta: &[u8]) -> io::Result<Vec<u8>> {
    try_apply(base, delta).ok_or_else(|| io::Error::other("a delta in a pack is damaged"))
}

fn read_size(delta: &mut &[u8]) -> Option<usize> {
    let last = delta.iter().take(5).position(|byte| *byte < 0x80)?;
    let digits = delta.split_off(..=last)?.iter().rev();
    Some(digits.fold(0, |size, digit| size << 7 | usize::from(digit & 0x7f)))
}

/// Returns the length of the object that a delta describes. The start of the delta is enough.
pub(in crate::git) fn read_result_len(mut delta: &[u8]) -> Option<u64> {
    read_size(&mut delta)?;
    read_size(&mut delta).map(|len| len as u64)
}

fn try_apply(base: &[u8], mut delta: &[u8]) -> Option<Vec<u8>> {
    let base_len = read_size(&mut delta)?;
    let len = read_size(&mut delta)?;
    if base_len != base.len() || len as u64 > OBJECT_BYTES_MAX {
        return None;
    }

    let mut out = Vec::with_capacity(len.min(base.len() + delta.len()));
    while let Some(&flags) = delta.split_off_first() {
        let mut read_number = |bits: std::ops::Range<u8>| {
            bits.zip((0..).step_by(8))
                .try_fold(0, |number, (bit, shift)| {
                    Some(match flags >> bit & 1 {
                        0 => number,
                        _ => number | usize::from(*delta.split_off_first()?) << shift,
                    })
                })
        };
        let bytes = if flags < 0x80 {
            delta.split_off(..usize::from(flags))?
        } else {
            match (read_number(0..4)?, read_number(4..7)?) {
                (from, 0) => base.get(from..from + IMPLIED_COPY_BYTES)?,
                (from, count) => base.get(from..from + count)?,
            }
        };
        if bytes.len() > len - out.len() {
            return None;
        }
        out.extend_from_slice(bytes);
    }
    (out.len() == len).then_some(out)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn objects_round_trip(
            base in vec(any::<u8>(), 300..400),
            parts in vec((vec(any::<u8>(), 0..300), 0usize..150, 0usize..150), 0..5),
        ) {
            let mut object = Vec::new();
            let mut shared = Vec::new();
            for (inserted, from, len) in parts {
                object.extend(inserted);
                shared.push(SharedRange { at: object.len(), from, len });
                object.extend(&base[from..from + len]);
            }
            prop_assert_eq!(apply(&base, &encode(base.len(), &object, &shared)).unwrap(), object);
        }

        #[test]
        fn damaged_delta_gives_an_error_or_the_declared_size(rest in vec(any::<u8>(), 0..12)) {
            let made = apply(b"base", &[&[4, 3], &rest[..]].concat());
            prop_assert!(made.is_err() || made.is_ok_and(|delta| delta.len() == 3));
        }
    }

    #[test]
    fn long_copy_is_split() {
        let base: Vec<u8> = (0..=250).cycle().take(COPIED_BYTES_MAX + 1000).collect();
        let at = 0;
        let from = 1;
        let len = base.len() - 1;
        let delta = encode(base.len(), &base[1..], &[SharedRange { at, from, len }]);
        assert!(delta.len() < 30 && apply(&base, &delta).unwrap() == base[1..]);
    }
}
