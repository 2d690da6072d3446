//! State files whose content is text, in the envelope of [`crate::state_file`].
//!
//! Releases before 0.3.0 wrote the bare text, which stays readable. The next write adds the envelope.
//!
//! Invariant: no flipped bit or truncation turns an envelope into bare text. The envelope begins with two control
//! characters, and an empty file is damaged. Threads: any that may block, one writer for each file.

use std::path::Path;
use std::{fs, io};

use crate::state_file::StateFormat;
use crate::{durable, format, text_file};

/// The byte after the version.
const MARK: u8 = 1;
const FORMAT: StateFormat = StateFormat::new(format::STATE_TEXT).migrating(migrate_bare_text);

fn migrate_bare_text(bytes: &[u8]) -> Option<Vec<u8>> {
    if *bytes.first()? == format::STATE_TEXT || bytes.get(1) == Some(&MARK) {
        return None;
    }
    postcard::to_vec(&(MARK, text_file::decode(bytes))).ok()
}

/// Reads a file. Returns `None` if there is none.
///
/// # Errors
/// Fails on I/O errors, and with `InvalidData` if the file is damaged.
pub fn read(path: &Path) -> io::Result<Option<String>> {
    let stored: Option<(u8, String)> = FORMAT.read(path)?;
    Ok(stored.map(|(_, text)| text))
}

/// Reads a file that is declared as a cache, or whose damage the start has noted. A damaged file counts as empty.
#[must_use]
pub fn read_or_empty(path: &Path) -> String {
    read(path).ok().flatten().unwrap_or_default()
}

/// Replaces a file durably.
///
/// # Errors
/// Fails on I/O errors.
pub fn write(path: &Path, text: &str) -> io::Result<()> {
    FORMAT.write(path, &(MARK, text))
}

/// Replaces a file that a power loss may take back.
///
/// # Errors
/// Fails on I/O errors.
pub fn write_unsynced(path: &Path, text: &str) -> io::Result<()> {
    FORMAT.write_unsynced(path, &(MARK, text))
}

/// Takes the envelope off an intact file, for a release before 0.3.0.
///
/// # Errors
/// Fails on I/O errors.
pub fn make_bare(path: &Path) -> io::Result<()> {
    match read(path) {
        Ok(Some(text)) if text.is_empty() => fs::remove_file(path),
        Ok(Some(text)) => durable::replace(path, text.as_bytes(), 0o600),
        Err(error) if error.kind() != io::ErrorKind::InvalidData => Err(error),
        Ok(None) | Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_envelope_is_never_read_as_bare_text() {
        for text in ["", "ssd\n", &"a long line of letters\n".repeat(3)] {
            let bytes = FORMAT.encode(&(MARK, text));
            for at in 0..bytes.len() {
                assert!(FORMAT.decode::<(u8, String)>(&bytes[..at]).is_err());
                for flipped in 1..=u8::MAX {
                    let mut damaged = bytes.clone();
                    damaged[at] ^= flipped;
                    assert!(FORMAT.decode::<(u8, String)>(&damaged).is_err());
                }
            }
        }
    }

    #[test]
    fn bare_text_stays_readable_and_can_be_restored() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("tags");
        assert_eq!(read(&path).unwrap(), None);
        fs::write(&path, "\u{feff}ssd\r\n").unwrap();
        assert_eq!(read_or_empty(&path), "ssd\n");

        write(&path, "eu\n").unwrap();
        assert_ne!(fs::read(&path).unwrap(), b"eu\n");
        make_bare(&path).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"eu\n");
        write(&path, "").unwrap();
        make_bare(&path).unwrap();
        assert!(!path.exists());
    }
}
