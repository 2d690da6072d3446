//! The file `damaged`, which lists what the files of a directory have lost.
//!
//! Invariant: a note is durable before the damaged file is repaired, and stays until a person removes
//! the list or accepts the loss. A node with notes is never green. Threads: any that may block, one writer at a time.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::durable;
use crate::io_error::if_present;

const FILE_NAME: &str = "damaged";

/// The notes of one directory.
#[derive(Clone, Debug)]
pub struct DamageNotes(PathBuf);

impl DamageNotes {
    /// Returns the notes in a directory.
    #[must_use]
    pub fn in_dir(dir: &Path) -> Self {
        Self(dir.join(FILE_NAME))
    }

    /// Returns the notes in the directory of a file.
    #[must_use]
    pub fn beside(file: &Path) -> Self {
        Self(file.with_file_name(FILE_NAME))
    }

    /// Adds a note of one line.
    ///
    /// # Errors
    /// Fails on I/O errors. The error has the text of the note.
    pub fn add(&self, note: &str) -> io::Result<()> {
        tracing::error!("{note}");
        let mut text = fs::read(&self.0).unwrap_or_default();
        text.extend(format!("{note}\n").bytes());
        durable::replace(&self.0, &text, 0o600).map_err(|error| {
            let path = self.0.display();
            io::Error::new(
                error.kind(),
                format!("{note}; cannot write {path}: {error}"),
            )
        })
    }

    /// Removes the notes whose loss a person has accepted.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn remove(&self, is_accepted: impl Fn(&str) -> bool) -> io::Result<()> {
        let Some(bytes) = if_present(fs::read(&self.0))? else {
            return Ok(());
        };
        let text = String::from_utf8_lossy(&bytes);
        let kept = text.lines().filter(|note| !is_accepted(note));
        let kept = String::from_iter(kept.map(|note| format!("{note}\n")));
        durable::replace(&self.0, kept.as_bytes(), 0o600)?;
        if kept.is_empty() {
            fs::remove_file(&self.0)?;
        }
        Ok(())
    }

    /// Returns a warning for each note.
    #[must_use]
    pub fn list_warnings(&self) -> Vec<String> {
        let path = self.0.display();
        let text = match fs::read(&self.0) {
            Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Vec::new(),
            Err(error) => format!("the list of damaged files cannot be read: {error}"),
        };
        let describe = |note| format!("{note}; check what is missing, then remove {path}");
        text.lines().map(describe).collect()
    }
}
