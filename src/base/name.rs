//! Names of directory entries.

use std::fmt;

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::limit::NAME_BYTES_MAX;

/// Name of the virtual directory exposing history and conflicts. Reserved in the root of every
/// mount.
pub const SNAPSHOT_DIR_NAME: &[u8] = b".cellfs";

/// A valid directory entry name: 1 to 255 bytes, without `/` or NUL, and not `.` or `..`.
///
/// The bytes need not be UTF-8.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "Vec<u8>", into = "Vec<u8>")]
pub struct EntryName(SmallVec<u8, 23>);

/// Error for an invalid directory entry name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidName {
    /// Longer than 255 bytes.
    #[error("file name is {0} bytes long; the limit is 255")]
    TooLong(usize),
    /// The name is empty, `.` or `..`, or contains `/` or NUL.
    #[error("{0:?} is not a valid file name")]
    Forbidden(String),
}

impl EntryName {
    /// Validates a name.
    ///
    /// # Errors
    /// See [`InvalidName`].
    pub fn new(bytes: impl Into<Vec<u8>>) -> Result<Self, InvalidName> {
        let bytes = bytes.into();
        if bytes.len() > NAME_BYTES_MAX {
            return Err(InvalidName::TooLong(bytes.len()));
        }
        let bad = matches!(bytes.as_slice(), b"" | b"." | b"..")
            || bytes.iter().any(|b| matches!(b, 0 | b'/'));
        if bad {
            return Err(InvalidName::Forbidden(
                String::from_utf8_lossy(&bytes).into_owned(),
            ));
        }
        Ok(Self(SmallVec::from(&bytes[..])))
    }

    /// The bytes of the name.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl TryFrom<Vec<u8>> for EntryName {
    type Error = InvalidName;

    fn try_from(v: Vec<u8>) -> Result<Self, InvalidName> {
        Self::new(v)
    }
}

impl From<EntryName> for Vec<u8> {
    fn from(n: EntryName) -> Self {
        n.0.into_vec()
    }
}

impl fmt::Display for EntryName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.0))
    }
}

impl fmt::Debug for EntryName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", String::from_utf8_lossy(&self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_the_same_names_as_linux() {
        for good in [&b"a"[..], b"\xff\xfe", b"...", b"a\nb", &[b'x'; 255]] {
            assert!(EntryName::new(good).is_ok());
        }
        for bad in [&b""[..], b".", b"..", b"a/b", b"a\0", &[b'x'; 256]] {
            assert!(EntryName::new(bad).is_err());
        }
    }
}
