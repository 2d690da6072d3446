//! Files with results that were derived from the history, so that no start has to derive them again.
//!
//! They are caches: they are not synced, and a missing or damaged one only costs time.
//!
//! Invariant: no such file outlasts a prune, because it may have purged names, and may describe removed commits.
//! Threads: any that may block, with one writer for each file.

use std::fs;
use std::io;
use std::path::PathBuf;

use cellfs_base::durable;
use cellfs_base::io_error::ignore_not_found;
use cellfs_base::state_file::StateFormat;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::BareRepo;

/// A release that changes the content of a file gives the file another name.
const FORMAT: StateFormat = StateFormat::new(1);

impl BareRepo {
    fn derived_dir(&self) -> PathBuf {
        self.path.join("derived")
    }

    /// Returns the value of [`Self::save_derived`], unless the file is missing, damaged or outdated.
    #[must_use]
    pub fn load_derived<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        let stored = FORMAT.read::<([u8; 32], T)>(&self.derived_dir().join(name));
        let (shallow, value) = stored.ok().flatten()?;
        // The file may be from before a prune.
        (shallow == self.digest_shallow()).then_some(value)
    }

    /// Saves a value whose derivation began when [`Self::prune_count`] returned `prune_count`. Waits for a running
    /// prune, so the volume's thread must not call this method.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn save_derived(
        &self,
        name: &str,
        prune_count: u64,
        value: &impl Serialize,
    ) -> io::Result<()> {
        let _lease = self.lease();
        if prune_count != self.prune_count() {
            return Ok(());
        }
        let dir = self.derived_dir();
        fs::create_dir_all(&dir)?;
        FORMAT.write_unsynced(&dir.join(name), &(self.digest_shallow(), value))
    }

    /// Durably removes all derived files.
    pub(in crate::git) fn remove_derived(&self) -> io::Result<()> {
        ignore_not_found(fs::remove_dir_all(self.derived_dir()))?;
        durable::sync_dir(&self.path)
    }
}

#[cfg(test)]
mod tests {
    use cellfs_base::id::Oid;

    use super::*;

    #[test]
    fn a_value_is_loaded_only_while_it_is_intact_and_the_history_is_uncut() {
        let dir = tempfile::tempdir().unwrap();
        let repo = BareRepo::create(dir.path()).unwrap();
        let load = || repo.load_derived::<u32>("value");
        assert_eq!(load(), None);
        repo.save_derived("value", 0, &7_u32).unwrap();
        assert_eq!(load(), Some(7));

        let path = dir.path().join("derived/value");
        let intact = fs::read(&path).unwrap();
        for at in 0..intact.len() {
            let mut flipped = intact.clone();
            flipped[at] ^= 1;
            for damaged in [&flipped[..], &intact[..at]] {
                fs::write(&path, damaged).unwrap();
                assert_eq!(load(), None);
            }
        }

        fs::write(&path, intact).unwrap();
        repo.add_shallow([Oid::from([1; 20])]).unwrap();
        assert_eq!(load(), None);

        repo.forget_removed_objects();
        repo.save_derived("value", 0, &7_u32).unwrap();
        assert_eq!(load(), None);
    }
}
