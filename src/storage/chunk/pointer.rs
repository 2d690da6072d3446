//! git-lfs pointers (version 1), stored in git trees in place of large files.
//!
//! Invariant: only the canonical text is accepted, so a pointer can be regenerated from hash and
//! length. Pointers with extensions are rejected because the hash does not describe the file
//! content. The pointer of an empty file is empty. An import turns the other spellings that git-lfs
//! reads into the canonical one. Starts no threads.

use super::Sha256;
use super::manifest::ManifestHead;

/// The lengths that a git-lfs pointer can have.
pub const POINTER_BYTES: std::ops::RangeInclusive<u64> = 126..=144;
/// Exclusive upper bound on the size of a pointer.
pub const POINTER_BYTES_MAX: usize = 1024;

/// The names of version 1 that git-lfs reads.
const VERSIONS: [&str; 3] = [
    "https://git-lfs.github.com/spec/v1",
    "https://hawser.github.com/spec/v1",
    "http://git-media.io/v/2",
];

/// Returns the pointer text for a manifest's file.
#[must_use]
pub fn pointer(head: &ManifestHead) -> Vec<u8> {
    text(&head.sha256, head.len)
}

/// Returns the pointer text for a file with this hash and length.
#[must_use]
pub fn text(sha256: &Sha256, len: u64) -> Vec<u8> {
    if len == 0 {
        return Vec::new();
    }
    format!("version https://git-lfs.github.com/spec/v1\noid sha256:{sha256}\nsize {len}\n").into()
}

/// Parses a canonical git-lfs pointer into SHA-256 and length.
#[must_use]
pub fn parse_pointer(bytes: &[u8]) -> Option<(Sha256, u64)> {
    if bytes.len() >= POINTER_BYTES_MAX {
        return None;
    }
    let lines = std::str::from_utf8(bytes).ok()?.lines();
    let find = |key: &str| lines.clone().find_map(|l| l.strip_prefix(key));
    let sha256: Sha256 = find("oid sha256:")?.parse().ok()?;
    let len: u64 = find("size ")?.parse().ok()?;
    // git-lfs stores sizes as signed 64-bit integers.
    let is_canonical = i64::try_from(len).is_ok_and(|len| len > 0) && text(&sha256, len) == bytes;
    is_canonical.then_some((sha256, len))
}

/// Parses a pointer in any spelling that git-lfs reads, such as one with CRLF or without its last line end.
#[must_use]
pub fn parse_loose_pointer(bytes: &[u8]) -> Option<(Sha256, u64)> {
    if bytes.len() >= POINTER_BYTES_MAX {
        return None;
    }
    let lines = std::str::from_utf8(bytes).ok()?.trim().lines();
    let lines: Vec<&str> = lines.filter(|line| !line.is_empty()).collect();
    let [version, oid, size] = lines[..] else {
        return None;
    };
    let oid = oid.strip_prefix("oid sha256:")?;
    let sha256: Sha256 = oid.parse().ok()?;
    let len: i64 = size.strip_prefix("size ")?.parse().ok()?;
    let len = u64::try_from(len).ok().filter(|len| *len > 0)?;
    let is_valid =
        VERSIONS.contains(&version.strip_prefix("version ")?) && sha256.to_string() == oid;
    is_valid.then_some((sha256, len))
}

/// Returns the canonical text of a pointer in any spelling.
#[must_use]
pub fn normalize_pointer(bytes: &[u8]) -> Option<Vec<u8>> {
    parse_loose_pointer(bytes).map(|(sha256, len)| text(&sha256, len))
}

#[cfg(test)]
mod tests {
    use cellfs_base::id::Oid;

    use super::*;

    const OID: &str = "4d7a214614ab2935c943f9e0ff69d22eadbb8f32b1258daaa5e2ca24d17e2393";

    fn of(len: u64) -> Vec<u8> {
        pointer(&ManifestHead {
            len,
            sha256: OID.parse().unwrap(),
            top: Oid::from([0; 20]),
            level: 1,
        })
    }

    #[test]
    fn pointer_matches_the_spec_and_round_trips() {
        let text =
            format!("version https://git-lfs.github.com/spec/v1\noid sha256:{OID}\nsize 12345\n");
        assert_eq!(of(12345), text.as_bytes());
        let most = u64::try_from(i64::MAX).unwrap();
        for len in [1, 12345, 1 << 40, most] {
            let want = Some((OID.parse().unwrap(), len));
            assert_eq!(parse_pointer(&of(len)), want);
        }
        assert_eq!(of(0), b"");
    }

    #[test]
    fn non_canonical_pointers_are_rejected() {
        let v = "version https://git-lfs.github.com/spec/v1\n";
        let oid = format!("oid sha256:{OID}\n");
        let upper = OID.to_uppercase();
        let long = " ".repeat(1024);
        for text in [
            String::new(),
            format!("{v}{oid}"),
            format!("{v}size 1\n{oid}"),
            format!("{oid}size 1\n{v}"),
            format!("{oid}{v}size 1\n"),
            format!("{v}{oid}size 1"),
            format!("{v}{oid}size 1\n\n"),
            format!("\n{v}{oid}size 1\n"),
            format!("{v}{oid}size 1\r\n"),
            format!("{v}{oid}size  1\n"),
            format!("{v}{oid}size 01\n"),
            format!("{v}{oid}size +1\n"),
            format!("{v}{oid}size -1\n"),
            format!("{v}{oid}size 0\n"),
            format!("{v}{oid}size 1.5\n"),
            format!("{v}{oid}size 9223372036854775808\n"),
            format!("{v}{oid}size 99999999999999999999999999\n"),
            format!("{v}{oid}size 1\nx 1\n"),
            format!("{v}{oid}{oid}size 1\n"),
            format!("{v}ext-0-foo sha256:{OID}\n{oid}size 1\n"),
            format!("{v}oid sha256:{upper}\nsize 1\n"),
            format!("{v}oid sha256:{}\nsize 1\n", &OID[1..]),
            format!("{v}oid sha1:{OID}\nsize 1\n"),
            format!("version https://hawser.github.com/spec/v1\n{oid}size 1\n"),
            format!("version https://git-lfs.github.com/spec/v2\n{oid}size 1\n"),
            format!("{v}{oid}size 1\n{long}"),
        ] {
            assert_eq!(parse_pointer(text.as_bytes()), None, "{text:?}");
        }
        let mut bytes = of(1);
        bytes.insert(20, 0xff);
        assert_eq!(parse_pointer(&bytes), None);
    }
}
