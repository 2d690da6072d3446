//! Small private files, replaced atomically.
//!
//! Invariant: once [`replace`] returns, the new content survives power loss. A reader sees the old
//! or the new content, never a mix. Files have mode 0600, directories 0700. The functions block;
//! async callers use [`replace_async`].

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

use cellfs_base::durable;
use cellfs_base::tasks;

use crate::peers::error::PeersError;

/// Creates a directory and missing parents with mode 0700.
pub(crate) fn private_dir(path: &Path) -> Result<(), PeersError> {
    durable::create_dirs_with_mode(path, 0o700).map_err(|e| PeersError::file("create", path, e))
}

/// Replaces a file: writes a temporary file, fsyncs, renames, and fsyncs the directory.
pub(crate) fn replace(path: &Path, bytes: &[u8]) -> Result<(), PeersError> {
    durable::replace(path, bytes, 0o600).map_err(|e| PeersError::file("write", path, e))
}

/// [`replace`] on a blocking thread.
pub(crate) async fn replace_async(path: PathBuf, bytes: Vec<u8>) -> Result<(), PeersError> {
    tasks::spawn_blocking(move || replace(&path, &bytes))
        .await
        .map_err(|_| PeersError::Stopping)?
}

/// Reads a file of at most `max` bytes. Returns `None` if the file does not exist.
pub(crate) fn read(path: &Path, max: usize) -> Result<Option<Vec<u8>>, PeersError> {
    let file = match File::open(path) {
        Ok(f) => f,
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(PeersError::file("open", path, e)),
    };
    let mut bytes = Vec::new();
    let read = file.take(max as u64 + 1).read_to_end(&mut bytes);
    read.map_err(|e| PeersError::file("read", path, e))?;
    if bytes.len() > max {
        return Err(damaged(path, format!("longer than {max} bytes")));
    }
    Ok(Some(bytes))
}

/// Builds the error for a corrupt file.
pub(crate) fn damaged(path: &Path, why: impl ToString) -> PeersError {
    PeersError::Damaged {
        path: path.to_path_buf(),
        why: why.to_string(),
    }
}
