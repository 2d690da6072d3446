//! State files whose content is text, in the envelope of [`crate::state_file`].
//!
//! Invariant: an empty file is damaged. Threads: any that may block, one writer for each file.

use std::io;
use std::path::Path;

use crate::format;
use crate::state_file::StateFormat;

/// The byte after the version. With it, a file begins with two control characters, as no plain text does.
pub const MARK: u8 = 1;
const FORMAT: StateFormat = StateFormat::new(format::STATE_TEXT);

/// Returns the content of a file that holds `text`.
#[must_use]
pub fn encode(text: &str) -> Vec<u8> {
    FORMAT.encode(&(MARK, text))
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
