//! The backups that exist, on the disk and in memory.
//!
//! Invariant: one backup at a time is added, removed or verified. Threads: any that may block.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use cellfs_base::sync::lock;
use cellfs_control::failure::{CommandError, CommandResult};

use super::damage::BackupVerifier;
use super::store::{BackupDir, BackupRecord};

/// The backups of a node.
pub(super) struct BackupShelf {
    pub(super) dir: BackupDir,
    /// Oldest first.
    records: Mutex<Vec<Arc<BackupRecord>>>,
    /// Held while a backup is added, removed or verified.
    changing: Mutex<()>,
    /// The number of the node's repairs when the backups were last verified.
    verified_repairs: AtomicU64,
}

impl BackupShelf {
    pub(super) fn load(state_dir: &Path) -> io::Result<Self> {
        let dir = BackupDir::new(state_dir);
        let records = dir.read_all()?;
        Ok(Self {
            dir,
            records: Mutex::new(records.into_iter().map(Arc::new).collect()),
            changing: Mutex::default(),
            verified_repairs: AtomicU64::new(0),
        })
    }

    /// Returns the backups, oldest first.
    pub(super) fn records(&self) -> Vec<Arc<BackupRecord>> {
        lock(&self.records).clone()
    }

    pub(super) fn latest(&self) -> Option<Arc<BackupRecord>> {
        lock(&self.records).last().cloned()
    }

    /// Returns whether the backups were verified after the node's latest repair. A backup may share a repaired file.
    pub(super) fn is_verified(&self, repairs: u64) -> bool {
        repairs == self.verified_repairs.load(Ordering::Relaxed)
    }

    /// Reads all backups, and marks the damaged ones. `repairs` is the number of the node's repairs so far.
    pub(super) fn verify(&self, repairs: u64) -> CommandResult<()> {
        let _one_at_a_time = lock(&self.changing);
        let mut verifier = BackupVerifier::default();
        for record in self.records() {
            if !record.has_damage()
                && verifier.is_damaged(&self.dir.path_of(&record.name), record.checksum)?
            {
                tracing::warn!(name = record.name, "a backup is damaged");
                record.has_damage.store(true, Ordering::Relaxed);
                self.dir.mark_damage(&record.name)?;
            }
        }
        self.verified_repairs.store(repairs, Ordering::Relaxed);
        Ok(())
    }

    /// Adds the backup that `write` makes. `write` gets the latest backup.
    pub(super) fn add(
        &self,
        write: impl FnOnce(Option<&BackupRecord>) -> CommandResult<BackupRecord>,
    ) -> CommandResult<()> {
        let _one_at_a_time = lock(&self.changing);
        let record = write(self.latest().as_deref())?;
        tracing::info!(name = record.name, "made a backup");
        lock(&self.records).push(Arc::new(record));
        Ok(())
    }

    pub(super) fn remove(&self, name: &str) -> CommandResult<()> {
        let _one_at_a_time = lock(&self.changing);
        self.dir.remove(name).map_err(|error| {
            CommandError::failed(format!("cannot remove the backup {name}: {error}"))
        })?;
        lock(&self.records).retain(|record| record.name != name);
        tracing::info!(name, "removed a backup");
        Ok(())
    }

    /// Removes what an interrupted backup or removal has left, which would hold content that no purge knows of.
    pub(super) fn remove_leftovers(&self) -> io::Result<()> {
        let _one_at_a_time = lock(&self.changing);
        self.dir.remove_leftovers()
    }
}
