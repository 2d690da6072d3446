//! Names of conflict copies: `stem.conflict-<hex>.ext`.
//!
//! Invariant: the result is a valid name and depends only on the original name and the hex digits.
//! A copy of a copy gets no second suffix.

use cellfs_base::id::FileId;
use cellfs_base::limit::NAME_BYTES_MAX;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;

const MARK: &[u8] = b".conflict-";
/// Default number of hex digits. Name collisions use more digits.
pub const HEX_DIGITS: usize = 8;
/// A longer extension counts as part of the stem.
const EXTENSION_MAX: usize = 32;

/// Returns the conflict-copy name for the original name `of`.
#[must_use]
pub fn name(of: &EntryName, hex: &str) -> EntryName {
    insert_before_extension(of, &[MARK, hex.as_bytes()].concat())
}

/// Returns the original name of `of` with an addition, and shortens the stem if the result would be too long.
#[must_use]
pub fn insert_before_extension(of: &EntryName, addition: &[u8]) -> EntryName {
    let plain = parse(of).map_or_else(|| of.as_bytes().to_vec(), |(plain, _)| plain);
    let dot = plain.iter().rposition(|b| *b == b'.').filter(|at| {
        let extension = plain.len() - at - 1;
        *at > 0 && (1..=EXTENSION_MAX).contains(&extension)
    });
    let (stem, extension) = plain.split_at(dot.unwrap_or(plain.len()));
    let max_len = NAME_BYTES_MAX.saturating_sub(addition.len() + extension.len());
    let bytes = [shorten(stem, max_len), addition, extension].concat();
    EntryName::new(bytes).unwrap_or_else(|_| of.clone())
}

/// Truncates `stem` at a UTF-8 character boundary.
fn shorten(stem: &[u8], max_len: usize) -> &[u8] {
    let mut end = stem.len().min(max_len);
    while end < stem.len() && end > 0 && stem.get(end).is_some_and(|b| b & 0xC0 == 0x80) {
        end -= 1;
    }
    stem.get(..end).unwrap_or(stem)
}

/// Splits a conflict-copy name into the original name and the hex digits.
#[must_use]
pub fn parse(name: &EntryName) -> Option<(Vec<u8>, String)> {
    let bytes = name.as_bytes();
    let at = bytes.windows(MARK.len()).rposition(|w| w == MARK)?;
    let (stem, rest) = bytes.split_at_checked(at)?;
    let rest = rest.get(MARK.len()..)?;
    let digits = rest
        .iter()
        .take_while(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
        .count();
    let (hex, extension) = rest.split_at_checked(digits)?;
    let fits = match extension {
        [] => true,
        [b'.', tail @ ..] => !tail.is_empty() && !tail.contains(&b'.'),
        _ => false,
    };
    if stem.is_empty() || digits < HEX_DIGITS || !fits {
        return None;
    }
    let hex = String::from_utf8(hex.to_vec()).ok()?;
    Some(([stem, extension].concat(), hex))
}

/// Returns whether the original name may have been truncated to fit the suffix.
#[must_use]
pub fn may_be_truncated(name: &EntryName) -> bool {
    name.as_bytes().len() + 4 > NAME_BYTES_MAX
}

/// Returns whether a change at `name` can rename the conflict copies of other names in the
/// directory, because a copy could have the name or the same truncated stem.
pub(crate) fn affects_siblings(name: &EntryName) -> bool {
    parse(name).is_some() || may_be_truncated(name)
}

/// Returns the name in the root directory for a file with an unknown or unusable location.
#[must_use]
pub fn orphan_name(id: FileId, was: Option<&EntryName>) -> EntryName {
    let hash = blake3::hash(&id.as_u128().to_be_bytes()).to_hex();
    let hex = hash.as_str().get(..HEX_DIGITS).unwrap_or("00000000");
    match was {
        Some(was) => name(was, hex),
        None => EntryName::new(format!("lost.conflict-{hex}"))
            .unwrap_or_else(|_| unreachable!("letters, digits and a dash are a name")),
    }
}

/// Returns the path of which `path` is a conflict copy, or else `path`.
#[must_use]
pub fn strip_marks(path: &VolumePath) -> VolumePath {
    let original = |name: EntryName| {
        let plain = parse(&name).and_then(|(original, ..)| EntryName::new(original).ok());
        plain.unwrap_or(name)
    };
    let names: Vec<_> = path.names().into_iter().map(original).collect();
    VolumePath::from_names(&names)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(s: &str) -> EntryName {
        EntryName::new(s).expect("valid")
    }

    #[test]
    fn a_copy_keeps_its_extension_and_gets_one_suffix() {
        let long = format!("{}.txt", "é".repeat(125));
        for (plain, copy) in [
            ("a.txt", "a.conflict-01234567.txt"),
            ("a.tar.gz", "a.tar.conflict-01234567.gz"),
            ("a", "a.conflict-01234567"),
            (".rc", ".rc.conflict-01234567"),
            ("a.", "a..conflict-01234567"),
            ("a.conflict-76543210.txt", "a.conflict-01234567.txt"),
        ] {
            assert_eq!(name(&entry(plain), "01234567"), entry(copy));
        }
        let cut = name(&entry(&long), "01234567");
        assert!(cut.as_bytes().len() <= 255 && may_be_truncated(&cut));
        assert!(std::str::from_utf8(cut.as_bytes()).is_ok());
    }

    #[test]
    fn original_name_is_parsed_from_a_copy_name() {
        for plain in ["a.txt", "a.tar.gz", "a", ".rc", "a.b.c.d", "a."] {
            let copy = name(&entry(plain), "0123456789");
            let parsed = parse(&copy).expect("a copy");
            assert_eq!(parsed, (plain.as_bytes().to_vec(), "0123456789".into()));
        }
        for other in ["a", "a.conflict-", "a.conflict-123", "a.conflict-01234567x"] {
            assert_eq!(parse(&entry(other)), None, "{other}");
        }
    }

    #[test]
    fn orphans_get_a_conflict_name() {
        assert!(parse(&orphan_name(FileId::ROOT, None)).is_some());
        assert!(parse(&orphan_name(FileId::ROOT, Some(&entry("x.c")))).is_some());
    }
}
