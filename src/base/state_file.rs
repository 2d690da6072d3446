//! The envelope of small state files: a version byte, the value as postcard, and a checksum of both.
//!
//! Invariants: a file is replaced as a whole, so a reader sees the old or the new value. A damaged
//! file is an error, never an empty or another value; each owner decides whether it can go on
//! without the file. Files have mode 0600. Threads: any that may block, one writer for each file.

use std::path::Path;
use std::{fs, io};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::encoding::encode_after;
use crate::{crc, durable};

/// How one kind of state file is stored.
#[derive(Clone, Copy, Debug)]
pub struct StateFormat {
    version: u8,
    checksum: StateChecksum,
}

#[derive(Clone, Copy, Debug)]
enum StateChecksum {
    /// Follows the content.
    Crc32,
    /// Precedes the content.
    Blake3,
}

/// Why bytes are not a state file of the expected format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StateFileError {
    /// The checksum or the encoding is wrong.
    #[error("its checksum or encoding is wrong")]
    Damaged,
    /// The file is intact, but has another version.
    #[error("it has format version {0}, which this release of cellfs does not read")]
    Version(u8),
}

impl StateFormat {
    /// Returns the format with a version from [`crate::format`].
    #[must_use]
    pub const fn new(version: u8) -> Self {
        Self {
            version,
            checksum: StateChecksum::Crc32,
        }
    }

    /// Selects the checksum of the membership files.
    #[must_use]
    pub const fn with_blake3(mut self) -> Self {
        self.checksum = StateChecksum::Blake3;
        self
    }

    /// Returns the content of a file that holds `value`.
    #[must_use]
    pub fn encode(&self, value: &impl Serialize) -> Vec<u8> {
        let body = encode_after(vec![self.version], value);
        let body = body.expect("stored sequences have a known length");
        match self.checksum {
            StateChecksum::Crc32 => [&body[..], &crc32fast::hash(&body).to_le_bytes()].concat(),
            StateChecksum::Blake3 => [blake3::hash(&body).as_bytes(), &body[..]].concat(),
        }
    }

    /// Decodes the output of [`Self::encode`].
    ///
    /// # Errors
    /// Fails if the bytes are damaged or have an unknown version.
    pub fn decode<T: DeserializeOwned>(&self, bytes: &[u8]) -> Result<T, StateFileError> {
        let value = match self.verify(bytes).and_then(<[u8]>::split_first) {
            Some((version, body)) if *version == self.version => decode_whole(body),
            Some((version, _)) => return Err(StateFileError::Version(*version)),
            None => None,
        };
        value.ok_or(StateFileError::Damaged)
    }

    /// Returns the bytes without their checksum, if the checksum is right.
    fn verify<'a>(&self, bytes: &'a [u8]) -> Option<&'a [u8]> {
        match self.checksum {
            StateChecksum::Crc32 => crc::verify_record(bytes),
            StateChecksum::Blake3 => {
                let (sum, body) = bytes.split_first_chunk()?;
                (blake3::hash(body).as_bytes() == sum).then_some(body)
            }
        }
    }

    /// Reads a file. Returns `None` if the file does not exist.
    ///
    /// # Errors
    /// Fails on I/O errors. A [`StateFileError`] has the kind `InvalidData`.
    pub fn read<T: DeserializeOwned>(&self, path: &Path) -> io::Result<Option<T>> {
        let bytes = match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            result => result?,
        };
        let value = self.decode(&bytes).map(Some);
        value.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }

    /// Reads a file that is declared as a cache, or whose damage the start has noted. Logs why an existing file is
    /// ignored.
    #[must_use]
    pub fn read_or_default<T: DeserializeOwned + Default>(&self, path: &Path) -> T {
        let value = self.read(path).inspect_err(|error| {
            tracing::warn!(path = %path.display(), %error, "ignoring an unreadable file");
        });
        value.ok().flatten().unwrap_or_default()
    }

    /// Replaces a file durably.
    ///
    /// # Errors
    /// Fails on I/O errors, leaving either the old or the new file.
    pub fn write(&self, path: &Path, value: &impl Serialize) -> io::Result<()> {
        durable::replace(path, &self.encode(value), 0o600)
    }

    /// Replaces a file without a sync. After a power loss the file may be old or damaged.
    ///
    /// # Errors
    /// Fails on I/O errors, leaving the old file.
    pub fn write_unsynced(&self, path: &Path, value: &impl Serialize) -> io::Result<()> {
        let (_, written) = durable::write_beside(path, &self.encode(value), 0o600)?;
        fs::rename(written, path)
    }
}

/// Decodes postcard, and refuses trailing bytes.
#[must_use]
pub fn decode_whole<T: DeserializeOwned>(body: &[u8]) -> Option<T> {
    let (value, rest) = postcard::take_from_bytes(body).ok()?;
    rest.is_empty().then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    type Numbers = Vec<u64>;

    const FORMAT: StateFormat = StateFormat::new(2);

    #[test]
    fn every_changed_byte_and_every_truncation_is_noticed() {
        for format in [FORMAT, StateFormat::new(1).with_blake3()] {
            for value in [vec![], vec![0, 300, u64::MAX]] {
                let bytes = format.encode(&value);
                assert_eq!(format.decode::<Numbers>(&bytes), Ok(value));
                for at in 0..bytes.len() {
                    assert!(format.decode::<Numbers>(&bytes[..at]).is_err(), "{at}");
                    for flipped in 1..=u8::MAX {
                        let mut damaged = bytes.clone();
                        damaged[at] ^= flipped;
                        let result = format.decode::<Numbers>(&damaged);
                        assert_eq!(result, Err(StateFileError::Damaged), "{at} {flipped}");
                    }
                }
            }
        }
    }

    #[test]
    fn a_later_version_is_not_called_damaged() {
        let bytes = StateFormat::new(3).encode(&[7_u8]);
        assert_eq!(FORMAT.decode::<u8>(&bytes), Err(StateFileError::Version(3)));
    }

    #[test]
    fn a_missing_file_differs_from_an_empty_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        assert_eq!(FORMAT.read::<u8>(&path).unwrap(), None);
        FORMAT.write(&path, &7_u8).unwrap();
        FORMAT.write_unsynced(&path, &8_u8).unwrap();
        assert_eq!(FORMAT.read::<u8>(&path).unwrap(), Some(8));
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
        fs::write(&path, "").unwrap();
        let error = FORMAT.read::<u8>(&path).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }

    #[test]
    fn files_of_release_0_1_0_keep_their_bytes() {
        let decode = |hex: &str| data_encoding::HEXLOWER.decode(hex.as_bytes()).unwrap();
        // `cell/generation`.
        let bytes =
            decode("685808fea90bbfdfbfc2590a057caaa3d73b993354806cde9803f710529113ef01c884bed906");
        let format = StateFormat::new(1).with_blake3();
        assert_eq!(format.encode(&format.decode::<u64>(&bytes).unwrap()), bytes);
        // `retention` of a node without members and volumes.
        let bytes = decode("01000025b383fe");
        assert_eq!(StateFormat::new(1).encode(&(0_u8, 0_u8)), bytes);
    }
}
