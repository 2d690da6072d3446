//! Finds the ordinary files that a conflict of a SQLite database leaves beside it.
//!
//! The log of a conflict copy is such a file. So is a copy whose database equals another version, and a copy that
//! SQLite has written. Only their names tie them to the database, so conflicts list them, and a resolution removes them,
//! by those names. Pure except for reading objects. Threads: any.

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_model::merge::intent::{self, IntentContext};
use cellfs_model::merge::visible::{self, VisibleEntry};
use cellfs_model::record::model::FileKind;
use cellfs_model::record::{RecordResult, conflict};
use cellfs_storage::git::objects::ObjectKind;

use super::{DATABASE_MAGIC, database_name};

/// The endings by which a large file counts as a database. Its content may be absent.
const EXTENSIONS: [&str; 4] = [".db", ".db3", ".sqlite", ".sqlite3"];

/// Returns the name of the database whose copy, or whose copy's log, would have the name `name`.
#[must_use]
pub fn original_database(name: &EntryName) -> Option<EntryName> {
    // A log's suffix can follow the digits directly, where `conflict::parse` expects an extension.
    let copy = database_name(name);
    let (original, _) = conflict::parse(copy.as_ref().unwrap_or(name))?;
    EntryName::new(original).ok()
}

/// Lists the names of a directory's ordinary files that have an [`original_database`].
pub(super) fn list_copy_names(
    at: IntentContext<'_>,
    dirs: &[FileId],
) -> RecordResult<Vec<EntryName>> {
    let mut names = Vec::new();
    for dir in dirs {
        let children = at.state.children(at.src, *dir)?.into_iter();
        names.extend(
            children
                .map(|(name, _)| name)
                .filter(|name| original_database(name).is_some()),
        );
    }
    names.sort();
    names.dedup();
    Ok(names)
}

/// The ordinary files that belong to the conflict of one database.
#[derive(Debug, Default)]
pub struct DatabaseCopies {
    /// The copies of the database.
    pub databases: Vec<VisibleEntry>,
    /// The sidecars of those copies, and of the database's conflict copies.
    pub logs: Vec<VisibleEntry>,
    /// The sidecars whose copy is gone.
    pub orphans: Vec<VisibleEntry>,
}

impl DatabaseCopies {
    /// Finds the files for the database `name` in the unified directory `dirs`. Reads all names of the directory.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn find(at: IntentContext<'_>, dirs: &[FileId], name: &EntryName) -> RecordResult<Self> {
        Self::among(at, dirs, name, &list_copy_names(at, dirs)?)
    }

    /// Like [`Self::find`], but considers only the files with the names `candidates`.
    pub fn among(
        at: IntentContext<'_>,
        dirs: &[FileId],
        name: &EntryName,
        candidates: &[EntryName],
    ) -> RecordResult<Self> {
        let look_up = |name| visible::lookup(at.src, at.state, dirs, name);
        let mut found = Self::default();
        let mut copies = Vec::new();
        for candidate in candidates {
            if original_database(candidate).as_ref() != Some(name) {
                continue;
            }
            let Some(entry) = look_up(candidate)?.filter(intent::is_plain_file) else {
                continue;
            };
            let Some(owner) = database_name(candidate) else {
                copies.push(entry);
                continue;
            };
            // Every file of SQLite contains zeros, even if encrypted.
            if test_content(at, &entry, |bytes| bytes.is_empty() || bytes.contains(&0))?
                == Some(false)
            {
                continue;
            }
            if visible::lookup(at.src, at.state, dirs, &owner)?.is_some() {
                found.logs.push(entry);
            } else {
                found.orphans.push(entry);
            }
        }

        for copy in copies {
            let mut owners = found.logs.iter().filter_map(|log| database_name(&log.name));
            let has_extension = || {
                EXTENSIONS
                    .iter()
                    .any(|end| name.as_bytes().ends_with(end.as_bytes()))
            };
            if owners.any(|owner| owner == copy.name)
                || test_content(at, &copy, |bytes| bytes.starts_with(DATABASE_MAGIC))?
                    .unwrap_or_else(has_extension)
            {
                found.databases.push(copy);
            }
        }
        Ok(found)
    }
}

/// Returns `None` for a large file, and for purged content.
fn test_content(
    at: IntentContext<'_>,
    entry: &VisibleEntry,
    test: fn(&[u8]) -> bool,
) -> RecordResult<Option<bool>> {
    let objs = at.src.objs;
    if entry.kind != FileKind::File || !objs.has(&entry.blob)? {
        return Ok(None);
    }
    Ok(Some(test(&objs.get(&entry.blob, ObjectKind::Blob)?)))
}
