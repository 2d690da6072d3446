//! Chooses the `Content-Type` of a file: the name gives the type, and the bytes give the charset.
//! Pure.

use cellfs_base::path::VolumePath;

pub(crate) const OCTET_STREAM: &str = "application/octet-stream";

/// Returns the type that a file's name suggests.
pub(crate) fn media_type_of(path: &VolumePath) -> &'static str {
    let name = path.as_bytes().rsplit(|byte| *byte == b'/').next();
    let name = String::from_utf8_lossy(name.unwrap_or_default());
    let extension = name.rsplit_once('.').map_or("", |(_, extension)| extension);
    let known = mime_guess::from_ext(extension).first_raw();
    known.unwrap_or(OCTET_STREAM)
}

/// Returns the type to send if the content is UTF-8, or `None` if the type takes no charset.
pub(super) fn utf8_type(media_type: &str) -> Option<String> {
    let base = match media_type.split_once('/')? {
        // TypeScript shares its extensions with MPEG transport streams.
        ("video", "vnd.dlna.mpeg-tts") => "text/plain",
        ("text", _) | ("application", "javascript" | "xml" | "x-sh" | "x-sql") => media_type,
        (_, subtype) if subtype.ends_with("+xml") => media_type,
        _ => return None,
    };
    Some(format!("{base}; charset=utf-8"))
}

/// Returns whether the start of content with `len` bytes is UTF-8 text.
pub(crate) fn is_utf8_text(start: &[u8], len: u64) -> bool {
    let is_valid = match std::str::from_utf8(start) {
        Ok(_) => true,
        Err(error) => error.error_len().is_none() && (start.len() as u64) < len,
    };
    // UTF-16 with Latin letters is valid UTF-8, but has zeros.
    is_valid && !start.contains(&0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_utf8_text_gets_a_charset() {
        let label = |name: &[u8]| utf8_type(media_type_of(&VolumePath::new(name).unwrap()));
        assert_eq!(label(b"a/b.CSV").unwrap(), "text/csv; charset=utf-8");
        assert_eq!(label(b"b.ts").unwrap(), "text/plain; charset=utf-8");
        assert_eq!([label(b"b.png"), label(b"a.txt/b")], [None, None]);
        assert!(is_utf8_text("Köln".as_bytes(), 5) && is_utf8_text(b"K\xc3", 5));
        for other in [&b"K\xf6ln"[..], b"K\xc3", b"K\0o\0"] {
            assert!(!is_utf8_text(other, other.len() as u64));
        }
    }
}
