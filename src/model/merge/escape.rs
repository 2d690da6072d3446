//! Escapes file names rejected by git.
//!
//! The first byte of a rejected name is written as `%XX`. A name resembling an escaped name is
//! escaped too, so unescaping is exact.
//!
//! git rejects `.git` and the NTFS and HFS+ aliases of `.git`. `.gitmodules`, `.gitattributes` and
//! aliases are allowed only as regular files passing `git fsck --strict`.

use cellfs_base::id::Oid;
use cellfs_storage::git::objects::ObjectKind;

use crate::merge::visible::VisibleEntry;
use crate::record::model::FileKind;
use crate::record::{RecordResult, RecordStore};

/// Longest line of `.gitattributes` that git accepts.
const ATTRIBUTES_LINE_MAX: usize = 2048;
/// Larger `.gitmodules` files are escaped without inspection.
const MODULES_BYTES_MAX: usize = 256 << 10;

/// Returns the name to use in a git tree.
///
/// # Errors
/// Fails if the decision depends on an unreadable blob.
pub fn escape(
    src: RecordStore<'_>,
    name: &[u8],
    kind: FileKind,
    blob: &Oid,
) -> RecordResult<Vec<u8>> {
    if is_dot_git(name) || is_escaped(name) || may_fail_fsck(src, name, kind, blob)? {
        let (first, rest) = name.split_first().unwrap_or((&b'%', b""));
        return Ok([format!("%{first:02X}").as_bytes(), rest].concat());
    }
    Ok(name.to_vec())
}

/// Returns the name of an entry in a git tree.
pub(super) fn git_name(src: RecordStore<'_>, entry: &VisibleEntry) -> RecordResult<Vec<u8>> {
    escape(src, entry.name.as_bytes(), entry.kind, &entry.blob)
}

/// Returns the original name for a name in a git tree.
#[must_use]
pub fn unescape(name: &[u8]) -> Vec<u8> {
    match decode_first_byte(name) {
        Some(plain) if is_escaped(name) => plain,
        _ => name.to_vec(),
    }
}

/// Returns whether `name` has the escaped form produced by [`escape`].
fn is_escaped(name: &[u8]) -> bool {
    let mut name = name.to_vec();
    while let Some(plain) = decode_first_byte(&name) {
        if is_dot_git(&plain) || is_modules(&plain) || is_attributes(&plain) {
            return true;
        }
        name = plain;
    }
    false
}

fn is_modules(name: &[u8]) -> bool {
    is_dot_file(name, b"gitmodules", b"gi7eba")
}

fn is_attributes(name: &[u8]) -> bool {
    is_dot_file(name, b"gitattributes", b"gi7d29")
}

fn decode_first_byte(name: &[u8]) -> Option<Vec<u8>> {
    let [b'%', high, low, rest @ ..] = name else {
        return None;
    };
    let digit = |b: &u8| match b {
        b'0'..=b'9' => Some(b - b'0'),
        b'A'..=b'F' => Some(b - b'A' + 10),
        _ => None,
    };
    let first = (digit(high)? << 4) | digit(low)?;
    Some([&[first], rest].concat())
}

fn may_fail_fsck(
    src: RecordStore<'_>,
    name: &[u8],
    kind: FileKind,
    blob: &Oid,
) -> RecordResult<bool> {
    let modules = is_modules(name);
    let attributes = is_attributes(name);
    if !modules && !attributes {
        return Ok(false);
    }
    if kind != FileKind::File {
        return Ok(true);
    }

    let bytes = src.objs.get(blob, ObjectKind::Blob)?;
    let mut lines = bytes.split(|b| *b == b'\n');
    if attributes && lines.clone().any(|l| l.len() > ATTRIBUTES_LINE_MAX) {
        return Ok(true);
    }
    Ok(modules && (bytes.len() > MODULES_BYTES_MAX || lines.any(is_suspicious)))
}

/// Conservatively detects `.gitmodules` lines git may reject as malicious: path traversal, values
/// resembling options or commands, and any quoting.
fn is_suspicious(line: &[u8]) -> bool {
    let line = line.trim_ascii();
    let has = |needle: &[u8]| line.windows(needle.len()).any(|w| w == needle);
    if line.starts_with(b"[") {
        return has(b"..") || has(b"\\");
    }
    let Some(at) = line.iter().position(|b| *b == b'=') else {
        return !(line.is_empty() || line.starts_with(b"#") || line.starts_with(b";"));
    };
    let value = line.get(at + 1..).unwrap_or_default().trim_ascii();
    value.starts_with(b"-")
        || value.starts_with(b"!")
        || has(b"\\")
        || has(b"\"")
        || has(b"%0")
        || has(b"::")
        || has(b"../../")
        || has(b"\r")
}

fn is_dot_git(name: &[u8]) -> bool {
    // git also checks every backslash-separated component.
    let is_alias = |part: &[u8]| is_ntfs_alias(part, b".git") || is_ntfs_alias(part, b"git~1");
    name.split(|b| *b == b'\\').any(is_alias) || is_hfs_alias(name, b".git")
}

/// Strips `prefix`, ignoring ASCII case.
fn strip_prefix_ignore_case<'a>(name: &'a [u8], prefix: &[u8]) -> Option<&'a [u8]> {
    let (head, rest) = name.split_at_checked(prefix.len())?;
    head.eq_ignore_ascii_case(prefix).then_some(rest)
}

/// Returns whether NTFS treats `name` as `plain`.
fn is_ntfs_alias(name: &[u8], plain: &[u8]) -> bool {
    strip_prefix_ignore_case(name, plain).is_some_and(is_ignored_by_ntfs)
}

/// Whether NTFS would drop the rest of a name.
fn is_ignored_by_ntfs(rest: &[u8]) -> bool {
    let dropped = rest.iter().take_while(|b| matches!(b, b' ' | b'.')).count();
    matches!(rest.get(dropped), None | Some(b':'))
}

fn is_dot_file(name: &[u8], plain: &[u8], short: &[u8; 6]) -> bool {
    let dotted = [b".", plain].concat();
    if is_hfs_alias(name, &dotted) || is_ntfs_alias(name, &dotted) {
        return true;
    }
    let prefix = plain.get(..6).unwrap_or(plain);
    if let Some([b'~', b'1'..=b'4', rest @ ..]) = strip_prefix_ignore_case(name, prefix)
        && is_ignored_by_ntfs(rest)
    {
        return true;
    }

    // NTFS 8.3 short names: a prefix of `short`, a tilde and digits, eight bytes in total.
    let Some((head, rest)) = name.split_at_checked(8) else {
        return false;
    };
    let pairs = head.iter().zip(short);
    let letters = pairs.take_while(|(a, b)| a.eq_ignore_ascii_case(b)).count();
    let digits = match head.get(letters..) {
        Some([b'~', b'1'..=b'9', digits @ ..]) => digits.iter().all(u8::is_ascii_digit),
        _ => false,
    };
    digits && is_ignored_by_ntfs(rest)
}

/// Returns whether HFS+ treats `name` as `plain`. HFS+ ignores case and some code points.
fn is_hfs_alias(name: &[u8], plain: &[u8]) -> bool {
    // Like git, treat invalid UTF-8 as the end of the name.
    let text = name.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    let ignored = |c: &char| matches!(c, '\u{200c}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{206a}'..='\u{206f}' | '\u{feff}');
    let seen = text.chars().filter(|c| !ignored(c));
    seen.map(|c| c.to_ascii_lowercase())
        .eq(plain.iter().map(|b| char::from(*b)))
}

#[cfg(test)]
mod tests {
    use cellfs_storage::git::objects::{MemoryStore, ObjectStore};

    use super::*;
    use crate::record::cache::TrieCache;

    #[test]
    fn rejected_names_are_escaped_reversibly() {
        let objs = MemoryStore::default();
        let cache = TrieCache::default();
        let src = RecordStore::new(&objs, &cache);
        let blob = objs
            .put(ObjectKind::Blob, b"x = 1\n".to_vec())
            .expect("memory");
        let refused = [
            ".git",
            ".GIT",
            "git~1",
            ".git ",
            ".git. .",
            ".git::$INDEX",
            ".g\u{200c}it",
            "a\\.git",
            "%2Egit",
            "%252Egit",
        ];
        for name in refused {
            let out = escape(src, name.as_bytes(), FileKind::File, &blob).expect("memory");
            assert!(out.starts_with(b"%"), "{name}");
            assert_eq!(unescape(&out), name.as_bytes());
        }

        let refused_links = [
            ".gitmodules",
            ".GITMODULES ",
            "gitmod~1",
            "gi7eba~1",
            "gi7e~123",
            ".gitattributes",
        ];
        for name in refused_links {
            for (kind, escaped) in [
                (FileKind::Symlink, true),
                (FileKind::Dir, true),
                (FileKind::File, false),
            ] {
                let out = escape(src, name.as_bytes(), kind, &blob).expect("memory");
                assert_eq!(out != name.as_bytes(), escaped, "{name}");
            }
        }
        for name in [
            "a",
            ".gitignore",
            "git",
            ".gitx",
            "%",
            "%4",
            "%zz",
            "git~2",
            "100%",
        ] {
            let out = escape(src, name.as_bytes(), FileKind::Symlink, &blob).expect("memory");
            assert_eq!(out, name.as_bytes());
            assert_eq!(unescape(&out), name.as_bytes());
        }
    }

    #[test]
    fn suspicious_gitmodules_is_escaped() {
        let objs = MemoryStore::default();
        let cache = TrieCache::default();
        let src = RecordStore::new(&objs, &cache);
        let name = |text: &str| {
            let blob = objs.put(ObjectKind::Blob, text.into()).expect("memory");
            escape(src, b".gitmodules", FileKind::File, &blob).expect("memory")
        };
        let fine = "[submodule \"x\"]\n\tpath = x\n\turl = ../x.git\n";
        assert_eq!(name(fine), b".gitmodules");
        for bad in ["[submodule \"../x\"]\n", "url = -u./x\n", "update = !cmd\n"] {
            assert_eq!(name(bad), b"%2Egitmodules", "{bad}");
        }
    }
}
