//! Tells apart the I/O errors that callers treat as something other than a failed disk.

use std::io::{self, ErrorKind};

/// Treats a missing file as empty when reading, and as removed when removing.
///
/// # Errors
/// Returns every other error.
pub fn ignore_not_found<T: Default>(result: io::Result<T>) -> io::Result<T> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(T::default()),
        result => result,
    }
}

/// Returns whether the disk or the user's quota is full.
#[must_use]
pub fn is_disk_full(error: &io::Error) -> bool {
    [ErrorKind::StorageFull, ErrorKind::QuotaExceeded].contains(&error.kind())
}

/// Returns `None` for a file that does not exist.
///
/// # Errors
/// Passes on every other error.
pub fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    ignore_not_found(result.map(Some))
}
