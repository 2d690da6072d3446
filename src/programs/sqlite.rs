//! Keeps each SQLite database together with its own journal or write-ahead log after a merge.
//!
//! The join decides for every file separately, so one node's journal can end up beside another node's database. SQLite
//! would then destroy the database. This module plans the ordinary changes that move such a journal beside the conflict
//! copy of the journal's own database. The join itself is unchanged.
//!
//! Invariant: two nodes that commit the same plan produce equal content at equal names. Pure except for
//! reading objects. Threads: any.

pub mod copies;
pub(crate) mod format;
pub(crate) mod open;

use std::collections::BTreeMap;

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::stamp::Dot;
use cellfs_model::merge::intent::{self, EntryTarget, IntentContext};
use cellfs_model::merge::separate::SeparationContext;
use cellfs_model::merge::visible::{self, EntryRole, VisibleEntry};
use cellfs_model::record::change::RecordChange;
use cellfs_model::record::model::FileKind;
use cellfs_model::record::{RecordResult, conflict};
use cellfs_storage::git::objects::ObjectKind;

use self::copies::{DatabaseCopies, list_copy_names};
use crate::idle::YieldChanges;

/// The message of a commit that holds a [`PairingPlan`].
pub const PAIRING_MESSAGE: &str = "keep each database with its own journal\n";
/// The suffix of the index of a write-ahead log. SQLite rebuilds the index, so the file holds no data.
pub const SHARED_MEMORY: &[u8] = b"-shm";
/// The suffix of a rollback journal.
pub const JOURNAL: &[u8] = b"-journal";
const WRITE_AHEAD_LOG: &[u8] = b"-wal";
const SUFFIXES: [&[u8]; 3] = [JOURNAL, WRITE_AHEAD_LOG, SHARED_MEMORY];
/// The start of every database that is not encrypted.
pub const DATABASE_MAGIC: &[u8] = b"SQLite format 3\0";
/// The start of a journal that SQLite would roll back, and the end of a journal that names a super-journal.
pub const JOURNAL_MAGIC: [u8; 8] = [0xd9, 0xd5, 0x05, 0xf9, 0x20, 0xa1, 0x63, 0xd7];
/// The length of the fields at the start of a rollback journal.
pub const JOURNAL_HEADER_BYTES: u32 = 28;

/// Returns whether a rollback journal that starts with these bytes holds no transaction. Where SQLite does not delete a
/// journal, it empties the file or clears the header.
#[must_use]
pub fn has_journal_ended(start: &[u8]) -> bool {
    let mut header = start.iter().take(JOURNAL_HEADER_BYTES as usize);
    header.all(|byte| *byte == 0)
}

/// Returns whether a name is that of the shared memory of a database, which programs map and which holds no data.
#[must_use]
pub fn is_shared_memory(name: &EntryName) -> bool {
    name.as_bytes().ends_with(SHARED_MEMORY)
}

/// Returns the names of the files that SQLite keeps beside a database.
pub fn sidecar_names(database: &EntryName) -> impl Iterator<Item = EntryName> {
    let name = |suffix: &[u8]| EntryName::new([database.as_bytes(), suffix].concat()).ok();
    SUFFIXES.into_iter().filter_map(name)
}

/// Returns the name of the database to which a journal or log with this name would belong.
#[must_use]
pub fn database_name(sidecar: &EntryName) -> Option<EntryName> {
    let stem = SUFFIXES
        .iter()
        .find_map(|suffix| sidecar.as_bytes().strip_suffix(*suffix))?;
    EntryName::new(stem).ok()
}

/// Returns the names of the database and the sidecars to which a name may belong.
#[must_use]
pub fn related_names(name: &EntryName) -> Vec<EntryName> {
    let database = database_name(name).unwrap_or_else(|| name.clone());
    sidecar_names(&database).chain([database.clone()]).collect()
}

/// Collects the changes for the databases of one state.
#[derive(Debug)]
pub struct PairingPlan<'a, C> {
    at: IntentContext<'a>,
    context: C,
    changes: Vec<RecordChange>,
    /// The databases that get a log back.
    recalled: Vec<FileId>,
    /// The result of [`list_copy_names`] for each directory that was needed.
    copy_names: BTreeMap<Vec<FileId>, Vec<EntryName>>,
}

fn dots_of(entry: &VisibleEntry) -> impl Iterator<Item = Dot> {
    entry.versions.iter().map(|version| version.content)
}

/// Returns whether a sidecar is worth a copy of its database. A rollback journal has only earlier pages.
fn may_hold_rows(sidecar: &VisibleEntry, suffix: &[u8]) -> bool {
    suffix == WRITE_AHEAD_LOG && !sidecar.blob.is_empty_blob()
}

impl<'a, C: SeparationContext> PairingPlan<'a, C> {
    /// Starts an empty plan on a state.
    pub fn new(at: IntentContext<'a>, context: C) -> Self {
        Self {
            at,
            context,
            changes: Vec::new(),
            recalled: Vec::new(),
            copy_names: BTreeMap::new(),
        }
    }

    /// Returns the planned changes.
    pub fn into_changes(self) -> YieldChanges {
        YieldChanges {
            changes: self.changes,
            idle_files: self.recalled,
        }
    }

    fn entries(&self, dirs: &[FileId], name: &EntryName) -> RecordResult<Vec<VisibleEntry>> {
        let mut all = visible::entries_for_name(self.at.src, self.at.state, dirs, name)?;
        all.retain(|entry| entry.kind.posix_kind() == FileKind::File && !entry.has_other_names());
        Ok(all)
    }

    /// Tells SQLite's files from text files with similar names. Every file of SQLite contains zeros, even if encrypted.
    fn is_binary(&self, entry: &VisibleEntry) -> RecordResult<bool> {
        Ok(entry.kind == FileKind::Large
            || self
                .at
                .src
                .objs
                .get(&entry.blob, ObjectKind::Blob)?
                .contains(&0))
    }

    /// Returns false for a sidecar that SQLite can do without.
    fn holds_data(&self, sidecar: &VisibleEntry, suffix: &[u8]) -> RecordResult<bool> {
        if suffix == SHARED_MEMORY || sidecar.blob.is_empty_blob() {
            return Ok(false);
        }
        Ok(suffix != JOURNAL
            || sidecar.kind == FileKind::Large
            || !has_journal_ended(&self.at.src.objs.get(&sidecar.blob, ObjectKind::Blob)?))
    }

    /// Examines the database `name` in the unified directory `dirs`.
    ///
    /// # Errors
    /// If a state cannot be read.
    pub fn add(&mut self, dirs: &[FileId], name: &EntryName) -> RecordResult<()> {
        let mut databases = self.entries(dirs, name)?;
        if let Some((original, _)) = conflict::parse(name)
            && let Ok(original) = EntryName::new(original)
        {
            self.recall_logs(dirs, name, &original)?;
        }

        let count = self.changes.len();
        if databases
            .first()
            .is_none_or(|database| database.role != EntryRole::Main)
        {
            return Ok(());
        }

        let mut moved = Vec::new();
        for sidecar_name in sidecar_names(name) {
            let suffix = &sidecar_name.as_bytes()[name.as_bytes().len()..];
            let mut is_name_kept = false;
            for sidecar in self.entries(dirs, &sidecar_name)? {
                let owner = match self.find_owner(&mut databases, &sidecar, suffix)? {
                    Some(owner) => owner,
                    // The writers have changed only their logs, so the database is the same for both.
                    None if is_name_kept
                        && self.is_binary(&sidecar)?
                        && self.is_binary(&databases[0])? =>
                    {
                        self.copy_database(&mut databases, &sidecar, suffix)?
                    }
                    None => {
                        is_name_kept = true;
                        continue;
                    }
                };
                self.remove(&sidecar)?;
                // Without room for the suffix, the journal remains only in the history.
                let to = EntryName::new([owner.as_bytes(), suffix].concat());
                if let Some(to) = to.ok().filter(|name| !moved.contains(name))
                    && databases.iter().any(|database| database.name == owner)
                    && self.holds_data(&sidecar, suffix)?
                {
                    self.place(dirs, &to, &sidecar)?;
                    moved.push(to);
                }
            }
        }
        if self.changes.len() > count || databases.len() > 1 {
            self.remove_outdated(dirs, name, &databases)?;
        }
        Ok(())
    }

    /// Moves the logs of the conflict copy `copy` back if their version has the name `original` after all. One node can
    /// pair two versions while another node lets the later version [yield](crate::idle).
    fn recall_logs(
        &mut self,
        dirs: &[FileId],
        copy: &EntryName,
        original: &EntryName,
    ) -> RecordResult<()> {
        let IntentContext { src, state } = self.at;
        let Some(main) = visible::lookup(src, state, dirs, original)? else {
            return Ok(());
        };
        for (from, to) in sidecar_names(copy).zip(sidecar_names(original)) {
            let Some(log) = visible::lookup(src, state, dirs, &from)? else {
                continue;
            };
            let is_vacant = self.entries(dirs, &to)?.is_empty();
            let is_orphan = visible::lookup(src, state, dirs, copy)?.is_none();
            if !(is_vacant || is_orphan) || !self.was_committed_with(&main, &to, &log)? {
                continue;
            }
            self.remove(&log)?;
            if is_vacant && !self.recalled.contains(&main.id()) {
                self.place(dirs, &to, &log)?;
                // The new version ties the log to the database, so that both yield to a writer's next transaction.
                let repeated = intent::write_versions(main.id(), &main.versions, main.content());
                self.changes.push(repeated);
                self.recalled.push(main.id());
            }
        }
        Ok(())
    }

    /// Returns whether the commit of a database wrote the content of `log` at the name `name`.
    fn was_committed_with(
        &mut self,
        database: &VisibleEntry,
        name: &EntryName,
        log: &VisibleEntry,
    ) -> RecordResult<bool> {
        for dot in dots_of(database) {
            let Some(commit) = self.context.find_commit(dot)? else {
                continue;
            };
            let then =
                visible::entries_for_name(self.at.src, &commit.state, &database.parents, name)?;
            let mut same = then.iter().filter(|entry| entry.blob == log.blob);
            if same.any(|entry| dots_of(entry).any(|other| other == dot)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the name of the database version that a sidecar belongs to. Returns `None` for the first version.
    fn find_owner(
        &mut self,
        databases: &mut Vec<VisibleEntry>,
        sidecar: &VisibleEntry,
        suffix: &[u8],
    ) -> RecordResult<Option<EntryName>> {
        let own = Vec::from_iter(dots_of(sidecar));
        let versions = self
            .at
            .record(sidecar.id())?
            .map(|record| record.content)
            .unwrap_or_default();
        let Some(version) = versions
            .into_iter()
            .find(|version| own.contains(&version.stamp.dot()))
        else {
            return Ok(None);
        };
        // A node commits the files of a database together, so the files share a dot.
        let sharing = |dots: &[Dot]| {
            databases
                .iter()
                .position(|database| dots_of(database).any(|dot| dots.contains(&dot)))
        };
        let found = sharing(&own).or_else(|| sharing(&version.replaces));
        if found == Some(0)
            || !self.is_binary(sidecar)?
                && (suffix == SHARED_MEMORY || !self.is_binary(&databases[0])?)
        {
            return Ok(None);
        }
        if let Some(at) = found {
            return Ok(Some(databases[at].name.clone()));
        }

        // A commit, as of an upload or a recovery, can have a sidecar alone. The state of the sidecar's commit then shows
        // the matching database.
        let Some(commit) = self.context.find_commit(version.stamp.dot())? else {
            return Ok(None);
        };
        let main = &databases[0];
        for dot in dots_of(main) {
            let is_known = commit.head.has_seen(dot)
                || self
                    .context
                    .find_commit(dot)?
                    .is_none_or(|commit| commit.head.has_seen(version.stamp.dot()));
            if is_known {
                return Ok(None);
            }
        }

        let then = visible::lookup(self.at.src, &commit.state, &main.parents, &main.name)?;
        let Some(mut then) = then.filter(|entry| entry.kind.posix_kind() == FileKind::File) else {
            return Ok(None);
        };
        if let Some(at) = databases
            .iter()
            .position(|database| database.blob == then.blob)
        {
            return Ok((at > 0).then(|| databases[at].name.clone()));
        }
        then.name = name_copy(&main.name, &then);
        if !may_hold_rows(sidecar, suffix) {
            return Ok(Some(then.name));
        }
        if self.at.src.objs.has(&then.blob)? {
            self.place(&main.parents.clone(), &then.name, &then)?;
        }
        databases.push(then.clone());
        Ok(Some(then.name))
    }

    /// Copies the first database version for a second journal of the same version. Returns the copy's name.
    fn copy_database(
        &mut self,
        databases: &mut Vec<VisibleEntry>,
        sidecar: &VisibleEntry,
        suffix: &[u8],
    ) -> RecordResult<EntryName> {
        let mut copy = databases[0].clone();
        copy.name = name_copy(&copy.name, sidecar);
        if may_hold_rows(sidecar, suffix) {
            self.place(&copy.parents, &copy.name, &copy)?;
            databases.push(copy.clone());
        }
        Ok(copy.name)
    }

    /// Removes the versions of an entry. Unlike a deletion, the removal lets another version take the name.
    fn remove(&mut self, entry: &VisibleEntry) -> RecordResult<()> {
        for id in intent::files_of(&entry.versions) {
            let dots = Vec::from_iter(
                entry
                    .versions
                    .iter()
                    .filter(|version| version.id == id)
                    .map(|version| version.content),
            );
            if let Some(record) = self.at.record(id)? {
                let dropped = self.changes.iter().filter_map(|change| match change {
                    RecordChange::Drop {
                        id: other, content, ..
                    } if *other == id => Some(content.len()),
                    _ => None,
                });
                let is_last =
                    dropped.sum::<usize>() + dots.len() >= record.visible_versions().len();
                self.changes.push(if is_last {
                    RecordChange::drop_all(&record)
                } else {
                    RecordChange::drop_versions(id, dots)
                });
            }
        }
        Ok(())
    }

    fn place(
        &mut self,
        dirs: &[FileId],
        name: &EntryName,
        entry: &VisibleEntry,
    ) -> RecordResult<()> {
        let id = self.context.mint_id();
        self.changes.extend(
            match visible::lookup(self.at.src, self.at.state, dirs, name)? {
                Some(there) if there.kind == FileKind::Dir => Vec::new(),
                Some(there) => intent::write(self.at, &there, entry.content(), id)?,
                None => intent::create_from(EntryTarget { dirs, name }, id, entry),
            },
        );
        Ok(())
    }

    /// Removes what earlier plans have set aside for a writer that has gone on since.
    fn remove_outdated(
        &mut self,
        dirs: &[FileId],
        name: &EntryName,
        current: &[VisibleEntry],
    ) -> RecordResult<()> {
        if !self.copy_names.contains_key(dirs) {
            self.copy_names
                .insert(dirs.to_vec(), list_copy_names(self.at, dirs)?);
        }
        let found = DatabaseCopies::among(self.at, dirs, name, &self.copy_names[dirs])?;

        // The writer has replaced the version that such a log belonged to.
        for log in &found.orphans {
            let owner = database_name(&log.name);
            if current
                .iter()
                .all(|entry| Some(&entry.name) != owner.as_ref())
            {
                self.remove(log)?;
            }
        }
        for copy in &found.databases {
            let is_own =
                |log: &&VisibleEntry| database_name(&log.name).as_ref() == Some(&copy.name);
            if let [log] = Vec::from_iter(found.logs.iter().filter(is_own))[..]
                && self.is_continued(dirs, name, copy, log)?
            {
                self.remove(copy)?;
                self.remove(log)?;
            }
        }
        Ok(())
    }

    /// Returns whether `copy` is as [`Self::copy_database`] made it, and a write-ahead log of the database `name` begins
    /// with the copy's log. That longer log has all transactions of the copy.
    fn is_continued(
        &self,
        dirs: &[FileId],
        name: &EntryName,
        copy: &VisibleEntry,
        log: &VisibleEntry,
    ) -> RecordResult<bool> {
        let objs = self.at.src.objs;
        let is_readable = |log: &VisibleEntry| -> RecordResult<bool> {
            Ok(log.kind == FileKind::File && objs.has(&log.blob)?)
        };
        let Ok(log_name) = EntryName::new([name.as_bytes(), WRITE_AHEAD_LOG].concat()) else {
            return Ok(false);
        };
        if copy.name != name_copy(name, log) || log.blob.is_empty_blob() || !is_readable(log)? {
            return Ok(false);
        }

        let start = objs.get(&log.blob, ObjectKind::Blob)?;
        for later in self.entries(dirs, &log_name)? {
            if later.blob != log.blob
                && is_readable(&later)?
                && objs.get(&later.blob, ObjectKind::Blob)?.starts_with(&start)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Returns the name of a copy of `database` that is told from others by the content of `entry`.
fn name_copy(database: &EntryName, entry: &VisibleEntry) -> EntryName {
    conflict::name(database, &entry.blob.to_string()[..conflict::HEX_DIGITS])
}
