//! Reads and writes the refs and `HEAD` of a repository as plain files. One thread writes.

use std::fs;
use std::io::{self, ErrorKind, Write};
use std::path::Path;

use cellfs_base::durable;
use cellfs_base::id::Oid;
use cellfs_base::io_error::if_present;
use walkdir::WalkDir;

use super::BareRepo;

impl BareRepo {
    /// Sets or removes a ref file. Refs are a projection of the head records, so they are
    /// replaced atomically but not fsynced.
    ///
    /// # Errors
    /// If the file system fails. The error names the file.
    pub fn set_ref(&self, name: &str, to: Option<&Oid>) -> io::Result<()> {
        let path = self.path.join(name);
        let result = match to {
            Some(id) => self.write_ref(&path, id),
            None => self.remove_ref(name),
        };
        result.map_err(|error| with_path(&path, &error))
    }

    fn write_ref(&self, path: &Path, id: &Oid) -> io::Result<()> {
        let text = format!("{id}\n");
        match fs::read(path) {
            Ok(old) if old == text.as_bytes() => return Ok(()),
            Err(error) if error.kind() == ErrorKind::IsADirectory => remove_empty_tree(path)?,
            _ => {}
        }
        fs::create_dir_all(path.parent().unwrap_or(&self.path))?;
        let mut file = tempfile::NamedTempFile::new_in(self.incoming_dir())?;
        file.write_all(text.as_bytes())?;
        file.persist(path)?;
        Ok(())
    }

    fn remove_ref(&self, name: &str) -> io::Result<()> {
        let absent = [
            ErrorKind::NotFound,
            ErrorKind::NotADirectory,
            ErrorKind::IsADirectory,
        ];
        match fs::remove_file(self.path.join(name)) {
            Err(error) if !absent.contains(&error.kind()) => return Err(error),
            _ => {}
        }
        // Directories below `refs/KIND` go with their last ref.
        for dir in Path::new(name).ancestors().skip(1) {
            if dir.components().count() <= 2 || fs::remove_dir(self.path.join(dir)).is_err() {
                break;
            }
        }
        Ok(())
    }

    /// Points `HEAD` at a branch, durably: git does not open a repository with a damaged `HEAD`.
    ///
    /// # Errors
    /// If the file system fails.
    pub fn set_head(&self, branch: &str) -> io::Result<()> {
        let path = self.path.join("HEAD");
        let text = format!("ref: {branch}\n");
        if fs::read(&path).is_ok_and(|old| old == text.as_bytes()) {
            return Ok(());
        }
        durable::replace(&path, text.as_bytes(), 0o666).map_err(|error| with_path(&path, &error))
    }

    /// Lists the ref files. The id is `None` for a file without a valid id.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn refs(&self) -> io::Result<Vec<(String, Option<Oid>)>> {
        let mut out = Vec::new();
        for entry in WalkDir::new(self.path.join("refs")).min_depth(1) {
            // A directory goes if its last ref is removed during the walk.
            if let Some(entry) = if_present(entry.map_err(io::Error::from))?
                && !entry.file_type().is_dir()
                && let Some(name) = entry.relative_path().to_str()
            {
                let name = format!("refs/{name}");
                let id = self.get_ref(&name);
                out.push((name, id));
            }
        }
        Ok(out)
    }

    /// Reads a ref file.
    #[must_use]
    pub fn get_ref(&self, name: &str) -> Option<Oid> {
        let text = fs::read(self.path.join(name)).ok()?;
        Oid::from_hex(text.trim_ascii_end()).ok()
    }
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Removes a directory that contains only directories.
fn remove_empty_tree(dir: &Path) -> io::Result<()> {
    let mut entries = WalkDir::new(dir).contents_first(true).into_iter();
    entries.try_for_each(|entry| fs::remove_dir(entry?.path()))
}
