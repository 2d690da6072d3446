//! Decides from two contents whether one is an edit of the other or a different document.
//!
//! All functions are pure and linear in the size of their input. The view never depends on them,
//! so the thresholds can change between releases. Threads: any.

use std::collections::HashMap;
use std::hash::Hash;

use cellfs_storage::chunk::ChunkRef;

/// Binary content is compared in blocks of at least this length: shorter matches are headers.
const BLOCK_BYTES_MIN: usize = 32;
const BLOCK_BYTES_MAX: usize = 512;
/// The longest text that counts as a single value, such as a counter or a hash.
const VALUE_BYTES_MAX: usize = 64;

/// How the newer content came to the file's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteMethod {
    /// A program wrote into the file, or renamed a new file over the file.
    Overwritten,
    /// A program removed the file or moved it aside, then created a file with the same name.
    Recreated,
}

/// Returns whether the bytes are text, by git's rule: text has no NUL byte.
#[must_use]
pub fn is_text(bytes: &[u8]) -> bool {
    !bytes.contains(&0)
}

/// Returns whether `new` is an edit of `old`.
#[must_use]
pub fn is_edit(old: &[u8], new: &[u8], method: WriteMethod) -> bool {
    if new.starts_with(old) {
        return true;
    }
    if !is_text(old) || !is_text(new) {
        return share_half(blocks(old), blocks(new), |block| block.len());
    }
    match method {
        // A removal suggests a different document, so common words are not enough.
        WriteMethod::Recreated => share_half(lines(old), lines(new), |line| line.len()),
        WriteMethod::Overwritten if is_single_value(old) && is_single_value(new) => true,
        WriteMethod::Overwritten => {
            share_half(lines(old), lines(new), |line| line.len())
                || share_half(words(old), words(new), |word| word.len())
        }
    }
}

/// Returns whether the large file with the chunks `new` is an edit of the one with `old`.
#[must_use]
pub fn is_chunked_edit(old: &[ChunkRef], new: &[ChunkRef]) -> bool {
    share_half(old.iter(), new.iter(), |chunk| chunk.len as usize)
}

/// Returns whether at least half of the shorter content also occurs in the longer content.
fn share_half<T: Hash + Eq>(
    old: impl Iterator<Item = T>,
    new: impl Iterator<Item = T>,
    len: impl Fn(&T) -> usize,
) -> bool {
    let mut unmatched: HashMap<T, usize> = HashMap::new();
    let mut old_len = 0;
    let mut new_len = 0;
    let mut shared = 0;
    for part in old {
        old_len += len(&part);
        *unmatched.entry(part).or_default() += 1;
    }
    for part in new {
        new_len += len(&part);
        if let Some(count) = unmatched.get_mut(&part).filter(|count| **count > 0) {
            *count -= 1;
            shared += len(&part);
        }
    }
    shared > 0 && shared * 2 >= old_len.min(new_len)
}

/// Any edit of a single value replaces all of it, so the content says nothing about identity.
fn is_single_value(text: &[u8]) -> bool {
    let value = text.trim_ascii();
    (1..=VALUE_BYTES_MAX).contains(&value.len()) && !value.iter().any(u8::is_ascii_whitespace)
}

fn lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii)
}

fn words(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split(|byte| byte.is_ascii() && !byte.is_ascii_alphanumeric())
}

/// Cuts at points that the content defines, so an insertion changes only the nearby blocks.
/// Skips padding, which unrelated files have in common.
fn blocks(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut window = 0_u32;
    let mut len = 0;
    let is_cut = move |byte: &u8| {
        window = window << 8 | u32::from(*byte);
        len += 1;
        let is_boundary = window.wrapping_mul(0x9e37_79b1) >> 26 == 1;
        let is_cut = len >= BLOCK_BYTES_MAX || (len >= BLOCK_BYTES_MIN && is_boundary);
        if is_cut {
            len = 0;
        }
        is_cut
    };
    let is_padding = |block: &[u8]| block.iter().all(|byte| Some(byte) == block.first());
    bytes
        .split_inclusive(is_cut)
        .filter(move |block| !is_padding(block))
}

#[cfg(test)]
mod tests {
    use testkit::noise;

    use super::WriteMethod::{Overwritten, Recreated};
    use super::*;

    #[test]
    fn text_is_compared_by_lines_and_words() {
        for (old, new, overwritten, recreated) in [
            ("", "anything at all", true, true),
            ("a log\n", "a log\nthat grew a lot since\n", true, true),
            ("one\ntwo\nthree\n", "one\r\n2\r\nthree\r\n", true, true),
            ("echo old\n", "echo new\n", true, false),
            ("41\n", "42\n", true, false),
            (
                "lease of the flat\n",
                "invoice for the dentist\n",
                false,
                false,
            ),
            ("lease of the flat\n", "", false, false),
        ] {
            let found =
                [Overwritten, Recreated].map(|m| is_edit(old.as_bytes(), new.as_bytes(), m));
            assert_eq!(found, [overwritten, recreated], "{old:?} {new:?}");
        }
    }

    #[test]
    fn a_new_header_is_an_edit_but_a_common_header_and_padding_are_not() {
        let photo = |header, picture| [header, vec![0; 90_000], picture].concat();
        let old = photo(noise(1, 600), noise(2, 20_000));
        assert!(is_edit(
            &old,
            &photo(noise(3, 777), noise(2, 20_000)),
            Overwritten
        ));
        assert!(!is_edit(
            &old,
            &photo(noise(1, 600), noise(4, 20_000)),
            Overwritten
        ));
        assert!(!is_edit(b"JFIF\0shot 1", b"JFIF\0shot 2", Overwritten));
    }
}
