//! Verifies the backups in the background, at the pace of the node's scrub.
//!
//! A round reads once each file that backups share. It only raises a suspicion, after which the shelf verifies all backups
//! and marks the damaged ones. Tasks: one job, which reads on a blocking thread.

use std::collections::HashSet;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;

use cellfs_base::jobs;
use cellfs_cell::blocking::Blocking;
use cellfs_content::scrub::{STEP_INTERVAL, step_bytes};
use cellfs_control::failure::CommandResult;
use cellfs_storage::chunk::store::ChunkSalvager;
use cellfs_storage::git::repair;

use super::BackupService;
use super::damage::{has_changed_files, list_paths};
use super::store::BackupRecord;

/// What the small files of a backup count for in a step.
const SMALL_FILES_BYTES: u64 = 1 << 20;

/// The files that one check reads.
enum BackupPart {
    SmallFiles,
    /// The path is that of the index.
    GitPack(PathBuf),
    ChunkPack {
        store: PathBuf,
        index: PathBuf,
    },
}

struct DueCheck {
    backup: Arc<BackupRecord>,
    part: BackupPart,
    bytes: u64,
}

/// A pass through all backups.
#[derive(Default)]
struct BackupRound {
    due: Vec<DueCheck>,
    total_bytes: u64,
    /// The bytes that earlier steps have read beyond their share.
    debt_bytes: u64,
}

impl BackupService {
    /// The job that checks a part of the backups every minute.
    pub(super) async fn scrub_backups(self: Arc<Self>) {
        let mut round = BackupRound::default();
        loop {
            tokio::time::sleep(STEP_INTERVAL).await;
            let step = self.blocking(move |this| {
                let outcome = this.check_next_parts(&mut round);
                Ok((round, outcome))
            });
            let (next, outcome) = match step.await {
                Ok(done) => done,
                Err(failure) => (BackupRound::default(), Err(failure)),
            };
            round = next;
            jobs::try_round("cannot verify the backups", async { outcome }).await;
        }
    }

    /// Blocking.
    fn check_next_parts(&self, round: &mut BackupRound) -> CommandResult<()> {
        if round.due.is_empty() {
            round.due = self.list_checks()?;
            round.total_bytes = round.due.iter().map(|check| check.bytes).sum();
        }

        let share = step_bytes(round.total_bytes);
        while round.debt_bytes < share
            && let Some(check) = round.due.pop()
        {
            round.debt_bytes += check.bytes;
            // A backup that is being removed fails its check, too.
            let is_suspect = self.is_listed_as_intact(&check.backup)
                && self.is_part_damaged(&check).unwrap_or(true);
            if is_suspect && self.is_listed_as_intact(&check.backup) {
                self.state.shelf.verify(self.scrub.count_repairs())?;
                self.state.is_awaited.notify_one();
                round.due.clear();
            }
        }
        round.debt_bytes = round.debt_bytes.saturating_sub(share);
        Ok(())
    }

    fn is_listed_as_intact(&self, backup: &Arc<BackupRecord>) -> bool {
        let records = self.state.shelf.records();
        !backup.has_damage() && records.iter().any(|record| Arc::ptr_eq(record, backup))
    }

    /// Blocking.
    fn list_checks(&self) -> io::Result<Vec<DueCheck>> {
        let mut checks = Vec::new();
        let mut shared = HashSet::new();
        // A shared pack goes with the latest backup, which expires last.
        for backup in self.state.shelf.records().into_iter().rev() {
            if backup.has_damage() {
                continue;
            }
            let mut add = |part, bytes| {
                let backup = backup.clone();
                checks.push(DueCheck {
                    backup,
                    part,
                    bytes,
                });
            };
            add(BackupPart::SmallFiles, SMALL_FILES_BYTES);

            let dir = self.state.shelf.dir.path_of(&backup.name);
            for volume in list_paths(&dir.join("volumes"))? {
                let store = volume.join("chunks");
                let git_files = list_paths(&volume.join("git/objects/pack"))?;
                for index in git_files
                    .into_iter()
                    .chain(list_paths(&store.join("packs"))?)
                {
                    let pack = index.with_extension("pack").metadata().ok();
                    // A chunk pack grows, so the indexes of two backups can list different parts of it.
                    let index_len = index.metadata().map_or(0, |file| file.len());
                    let store = store.clone();
                    let part = match index.extension().and_then(|extension| extension.to_str()) {
                        Some("idx") => BackupPart::GitPack(index),
                        Some("index") => BackupPart::ChunkPack { store, index },
                        _ => continue,
                    };
                    match pack {
                        Some(pack) if shared.insert((pack.ino(), index_len)) => {
                            add(part, pack.len());
                        }
                        Some(_) => {}
                        None => add(part, 0),
                    }
                }
            }
        }

        // A random start keeps a node that restarts often from checking the same files.
        let start = getrandom::u32().unwrap_or(0) as usize % checks.len().max(1);
        checks.rotate_left(start);
        Ok(checks)
    }

    /// Blocking.
    fn is_part_damaged(&self, check: &DueCheck) -> io::Result<bool> {
        match &check.part {
            BackupPart::SmallFiles => {
                let dir = self.state.shelf.dir.path_of(&check.backup.name);
                has_changed_files(&dir, check.backup.checksum)
            }
            BackupPart::GitPack(index) => Ok(!index.with_extension("pack").try_exists()?
                || repair::is_damaged(index, &mut |_| {})?),
            BackupPart::ChunkPack { store, index } => {
                let salvager = ChunkSalvager::new(store.clone());
                Ok(salvager.has_lost_chunk_in(index, &mut HashSet::new()))
            }
        }
    }
}
