//! Writes, reads and removes the directories below `STATE/backups`, each of which looks like a state directory.
//!
//! Invariant: a directory gets its name once it is complete and synced, and loses its name before its first file goes.
//! Threads: any that may block, one change at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cellfs_base::id::{Oid, VolumeName};
use cellfs_base::io_error::if_present;
use cellfs_base::retention_policy::RetentionPolicy;
use cellfs_base::state_file::StateFormat;
use cellfs_base::{calendar, durable, format};
use cellfs_cell::volumes::awaited::AwaitedMarks;
use cellfs_commits::state_files::expected;
use cellfs_commits::state_files::expected::NodeActivity;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_model::record::removal::oid_list;
use cellfs_volume::Volume;
use cellfs_volume::large::content_dir;
use cellfs_volume::recovery::backup_copy::{CopyTarget, copy_volume};
use serde::{Deserialize, Serialize};
use walkdir::WalkDir;

use super::damage::hash_small_files;
use super::rules::SavedRules;

const FILE_FORMAT: StateFormat = StateFormat::new(format::BACKUPS);
const DIR_NAME: &str = "backups";
/// The file that describes a backup, and tells it from a state directory.
const RECORD_FILE: &str = "backup";
/// Marks a backup whose content is damaged.
const DAMAGE_FILE: &str = "has-damage";
/// The directory with the chunks of all backups, in the node's place on a second disk.
const SECOND_DISK_DIR: &str = ".backups";
const CLOCK_FILE: &str = ".clock";
/// The name of a backup while it is written or removed.
const UNFINISHED: &str = ".unfinished";
const CATALOG_FILE: &str = "objects";

/// What a backup has of one volume.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SavedVolume {
    pub(super) name: VolumeName,
    #[serde(with = "oid_list")]
    pub(super) heads: Vec<Oid>,
    /// The manifests of the large files that were complete.
    #[serde(with = "oid_list")]
    pub(super) files: BTreeSet<Oid>,
    /// The purges of whose content the backup has nothing.
    #[serde(with = "oid_list")]
    pub(super) finished_purges: BTreeSet<Oid>,
    pub(super) policy: Option<RetentionPolicy>,
    /// Whether the node had yet to receive the volume. The backup has a mark for that, as a state directory does.
    #[serde(skip)]
    pub(super) is_awaited: bool,
}

/// The description of a backup.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct BackupRecord {
    /// The name of the directory.
    #[serde(skip)]
    pub(super) name: String,
    /// Whether the description cannot be read.
    #[serde(skip)]
    pub(super) is_damaged: bool,
    /// Whether a check has found content that cannot be read.
    #[serde(skip)]
    pub(super) has_damage: AtomicBool,
    /// The cell's rules. They have a file of their own, which a backup may lack.
    #[serde(skip)]
    pub(super) rules: Option<SavedRules>,
    /// Orders the backups, whatever the clock said.
    number: u64,
    pub(super) time_s: u64,
    pub(super) running_ms: u64,
    /// Whether nothing was on its way to the node.
    pub(super) is_complete: bool,
    /// The length of the catalog of objects, which only grows.
    pub(super) objects_len: u64,
    /// The checksum of the small files of the volumes.
    pub(super) checksum: [u8; 32],
    pub(super) volumes: BTreeMap<VolumeName, SavedVolume>,
}

impl BackupRecord {
    /// Begins the description of the backup that follows `latest`.
    pub(super) fn after(latest: Option<&Self>, time_s: u64) -> Self {
        Self {
            number: latest.map_or(1, |latest| latest.number + 1),
            time_s,
            ..Self::default()
        }
    }

    pub(super) fn has_damage(&self) -> bool {
        self.has_damage.load(Ordering::Relaxed)
    }

    fn to_text(&self) -> String {
        let describe = |(id, saved): (&VolumeName, &SavedVolume)| {
            let policy = saved
                .policy
                .map_or_else(|| "everything".to_owned(), |policy| policy.to_string());
            format!("volume {id}, called {}, keeps {policy}\n", saved.name)
        };
        let rules = self.rules.iter().flat_map(|saved| &saved.rules);
        let rules = rules.map(|rule| format!("{}: {}\n", rule.subject, rule.command));
        self.volumes.iter().map(describe).chain(rules).collect()
    }
}

/// The backups of a state directory.
#[derive(Debug)]
pub(super) struct BackupDir {
    state: PathBuf,
}

impl BackupDir {
    pub(super) fn new(state: &Path) -> Self {
        let state = state.to_owned();
        Self { state }
    }

    pub(super) fn path_of(&self, name: &str) -> PathBuf {
        self.state.join(DIR_NAME).join(name)
    }

    /// Returns where the backups have their chunks if the volumes have theirs on a second disk.
    fn second_disk(&self) -> PathBuf {
        self.state.join(content_dir::LINK).join(SECOND_DISK_DIR)
    }

    pub(super) fn objects_len(&self) -> u64 {
        self.state
            .join(CATALOG_FILE)
            .metadata()
            .map_or(0, |file| file.len())
    }

    pub(super) fn mark_damage(&self, name: &str) -> io::Result<()> {
        durable::replace(&self.path_of(name).join(DAMAGE_FILE), &[], 0o600)
    }

    pub(super) fn read_clock(&self) -> u64 {
        FILE_FORMAT.read_or_default(&self.path_of(CLOCK_FILE))
    }

    /// Losing the clock only delays the expiry, so it is not synced.
    pub(super) fn write_clock(&self, running_ms: u64) -> io::Result<()> {
        if_present(FILE_FORMAT.write_unsynced(&self.path_of(CLOCK_FILE), &running_ms)).map(drop)
    }

    /// Lists the backups, oldest first. Those with a damaged description come before all others.
    pub(super) fn read_all(&self) -> io::Result<Vec<BackupRecord>> {
        let mut records = Vec::new();
        for entry in if_present(fs::read_dir(self.state.join(DIR_NAME)))?
            .into_iter()
            .flatten()
        {
            let path = entry?.path();
            let name = path
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            if name.starts_with('.') || !path.join("volumes").is_dir() {
                continue;
            }
            let stored = FILE_FORMAT
                .read::<BackupRecord>(&path.join(RECORD_FILE))
                .ok()
                .flatten();
            let is_damaged = stored.is_none();
            records.push(BackupRecord {
                has_damage: self.path_of(&name).join(DAMAGE_FILE).exists().into(),
                rules: SavedRules::read(&path).ok().flatten(),
                name,
                is_damaged,
                ..stored.unwrap_or_default()
            });
        }
        records.sort_by_key(|record| record.number);
        Ok(records)
    }

    /// Writes a backup of `volumes`, and returns its completed description.
    pub(super) fn write(
        &self,
        mut record: BackupRecord,
        previous: Option<&BackupRecord>,
        volumes: Vec<(Arc<Volume>, SavedVolume)>,
    ) -> CommandResult<BackupRecord> {
        self.remove_leftovers()?;
        let time = calendar::format_utc(i64::try_from(record.time_s).unwrap_or(0));
        record.name = time.replace(' ', "T").replace(':', "");
        if self.path_of(&record.name).exists() {
            record.name = format!("{}-{}", record.name, record.number);
        }

        let outcome = self.fill(&mut record, previous, volumes);
        if outcome.is_err() {
            // The disk may be full, and the node needs the space.
            self.remove_leftovers()?;
        }
        outcome.map(|()| record)
    }

    fn fill(
        &self,
        record: &mut BackupRecord,
        previous: Option<&BackupRecord>,
        volumes: Vec<(Arc<Volume>, SavedVolume)>,
    ) -> CommandResult<()> {
        let dir = self.path_of(UNFINISHED);
        durable::create_dirs_with_mode(&dir.join("volumes"), 0o700)?;
        if dir.metadata()?.dev() != self.state.metadata()?.dev() {
            return Err(CommandError::failed(format!(
                "{} must be on the file system of the state directory, because backups are hard links",
                self.state.join(DIR_NAME).display()
            )));
        }

        // The catalog comes first, so that it lists no object that arrives after its volume is copied.
        record.objects_len = if_present(fs::copy(
            self.state.join(CATALOG_FILE),
            dir.join(CATALOG_FILE),
        ))?
        .unwrap_or(0);

        for (volume, mut saved) in volumes {
            let id = volume.name();
            let path = Path::new("volumes").join(id.as_str());
            let own_chunks = dir.join(&path).join("chunks");
            let mut target = CopyTarget {
                dir: dir.join(&path),
                previous: previous.map(|previous| self.path_of(&previous.name).join(&path)),
                chunks: own_chunks.clone(),
            };
            let on_second_disk = Path::new(SECOND_DISK_DIR)
                .join(&record.name)
                .join(id.as_str())
                .join("chunks");
            // A hard link cannot lead to another disk.
            if volume.content_dir() != volume.dir() {
                target.chunks = self.state.join(content_dir::LINK).join(&on_second_disk);
            }

            if AwaitedMarks(&self.state).is_lost(id)? {
                AwaitedMarks(&dir).mark_lost(id)?;
            } else if saved.is_awaited {
                AwaitedMarks(&dir).mark(id)?;
            }
            saved.heads = copy_volume(&volume, &target)?;
            if target.chunks != own_chunks && target.chunks.exists() {
                // The link leads through that of the state directory, so that both disks can move.
                symlink(
                    Path::new("../../../..")
                        .join(content_dir::LINK)
                        .join(on_second_disk),
                    own_chunks,
                )?;
            }
            record.volumes.insert(id.clone(), saved);
        }

        if let Some(rules) = &record.rules {
            rules.write(&dir)?;
        }
        record.checksum = hash_small_files(&dir.join("volumes"))?;
        fs::write(dir.join("volumes.txt"), record.to_text())?;
        expected::renew(&dir, NodeActivity::Running)?;
        FILE_FORMAT.write(&dir.join(RECORD_FILE), record)?;
        rustix::fs::syncfs(File::open(&dir)?).map_err(io::Error::from)?;
        fs::rename(dir, self.path_of(&record.name))?;
        Ok(durable::sync_dir(&self.state.join(DIR_NAME))?)
    }

    pub(super) fn remove(&self, name: &str) -> io::Result<()> {
        self.remove_leftovers()?;
        if_present(fs::rename(self.path_of(name), self.path_of(UNFINISHED)))?;
        durable::sync_dir(&self.state.join(DIR_NAME))?;
        self.remove_leftovers()
    }

    /// Removes what belongs to no complete backup.
    pub(super) fn remove_leftovers(&self) -> io::Result<()> {
        if_present(fs::remove_dir_all(self.path_of(UNFINISHED)))?;
        for entry in if_present(fs::read_dir(self.second_disk()))?
            .into_iter()
            .flatten()
        {
            let entry = entry?;
            if !self.state.join(DIR_NAME).join(entry.file_name()).exists() {
                fs::remove_dir_all(entry.path())?;
            }
        }
        Ok(())
    }
}

/// Returns whether a directory has a symbolic link, or a file that has further names.
fn shares_files(dir: &Path) -> bool {
    let entries = WalkDir::new(dir).min_depth(1).into_iter().flatten();
    entries
        .flat_map(|entry| entry.path().symlink_metadata())
        .any(|file| file.is_symlink() || (!file.is_dir() && file.nlink() > 1))
}

/// Fails if a state directory is a backup, or shares files with one. A node would change those files.
///
/// # Errors
/// The error names the command that makes a copy.
pub fn refuse_start_in_backup(state: &Path) -> CommandResult<()> {
    if !is_restored_copy(state) {
        return Ok(());
    }
    let path = fs::canonicalize(state)?;
    if path
        .parent()
        .is_some_and(|parent| parent.ends_with(DIR_NAME))
        || shares_files(&path.join("volumes"))
    {
        let what = format!(
            "{} is a backup, whose files other backups share",
            state.display()
        );
        let hint = format!(
            "start the node on a copy: cp -RL {} NEW-STATE",
            state.display()
        );
        return Err(CommandError::refused(what).hint(hint));
    }
    Ok(())
}

/// Returns whether `state` is a backup, or a copy of one that no node has claimed yet.
pub(super) fn is_restored_copy(state: &Path) -> bool {
    state.join(RECORD_FILE).is_file()
}

/// Reads the description in a backup or its copy. A damaged description has no volumes.
pub(super) fn read_record(state: &Path) -> BackupRecord {
    FILE_FORMAT.read_or_default(&state.join(RECORD_FILE))
}

/// Lists the ids of the renamed volumes with their names, if `state` is a backup or its copy. A name that is also the
/// id of a volume is left out, because the id wins.
#[must_use]
pub fn list_renamed_volumes(state: &Path) -> Vec<(VolumeName, VolumeName)> {
    let volumes = read_record(state).volumes;
    let renamed = volumes
        .iter()
        .filter(|(_, saved)| !volumes.contains_key(&saved.name));
    renamed
        .map(|(id, saved)| (id.clone(), saved.name.clone()))
        .collect()
}

/// Turns the copy of a backup into an ordinary state directory.
pub(super) fn claim_restored_copy(state: &Path) -> io::Result<()> {
    if_present(fs::remove_file(state.join(DAMAGE_FILE)))?;
    if_present(fs::remove_file(state.join(RECORD_FILE)))?;
    durable::sync_dir(state)
}
