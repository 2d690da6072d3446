//! What a client can ask to change at a path, and which changes may share a commit. Pure.

use std::collections::{BTreeMap, HashMap};

use cellfs_base::copy_number::{COPIES_XATTR, CopyNumber};
use cellfs_base::path::VolumePath;
use cellfs_base::precondition::{ConditionVerdict, RequestConditions};
use cellfs_model::record::change::MetadataUpdate;
use cellfs_model::record::model::XattrName;
use cellfs_past::HistoryResult;
use cellfs_past::snapshot::SnapshotEntry;
use serde::{Deserialize, Serialize};

use super::{PathRefusal, PathResult};
use crate::fs::xattr;

/// The extended attributes that clients see and set. The other namespaces grant privileges.
pub(super) const USER_XATTRS: &[u8] = b"user.";
/// The longest name of an extended attribute that Linux can read.
const XATTR_NAME_BYTES_MAX: usize = 255;
/// The permissions and the sticky bit. A client cannot make a program run as its owner.
pub const CLIENT_MODE_BITS: u32 = 0o1777;

/// A change of one path. Missing parent directories are created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathChange {
    /// The path to change, or the source of a move or copy.
    pub path: VolumePath,
    /// What happens to the path.
    pub edit: PathEdit,
    /// Conditions on the entry at `path`.
    pub conditions: RequestConditions,
}

/// What happens to a path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PathEdit {
    /// Creates or replaces a file. The content travels beside the change.
    Write(WriteAttributes),
    /// Creates a directory, unless it exists. The attributes apply in either case.
    MakeDirectory(WriteAttributes),
    /// Creates a symbolic link with this target, unless the path exists.
    MakeLink(Vec<u8>),
    /// Changes the attributes of a file or directory that exists.
    SetAttributes(WriteAttributes),
    /// Deletes a file, or a directory that is empty unless `is_recursive`.
    Delete {
        /// Delete everything below a directory too.
        is_recursive: bool,
    },
    /// Moves or copies a file or directory. A directory never replaces anything.
    Transfer {
        /// The new path.
        to: VolumePath,
        /// Whether the source stays.
        is_copy: bool,
        /// Whether a file may replace a file at `to`.
        overwrites: bool,
    },
    /// Like [`Self::Write`], for content that was derived from the version with this tag. A newer
    /// version is not replaced: the two are merged or conflict, like the edits of two nodes.
    Revise(WriteAttributes, String),
    /// Moves an entry to this path as rename(2) does, so a directory replaces an empty directory.
    Rename(VolumePath),
}

impl PathEdit {
    /// Returns whether content travels beside the change.
    #[must_use]
    pub fn has_content(&self) -> bool {
        matches!(self, Self::Write(_) | Self::Revise(..))
    }
}

/// The attributes that a write sets. The others stay as they are, or get their defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteAttributes {
    /// The permissions and the sticky bit. No umask applies.
    pub mode: Option<u32>,
    /// The modification time in nanoseconds since 1970, instead of the time of the write.
    pub modified_ns: Option<i64>,
    /// Extended attributes whose names start with `user.`. `None` removes an attribute.
    pub xattrs: Vec<(XattrName, Option<Vec<u8>>)>,
}

impl WriteAttributes {
    /// Returns the updates for an entry that has the extended attributes `old`, or why a client may
    /// not make them.
    pub(super) fn updates(
        &self,
        old: &BTreeMap<XattrName, Vec<u8>>,
    ) -> Result<Vec<MetadataUpdate>, &'static str> {
        if self.mode.is_some_and(|mode| mode & !CLIENT_MODE_BITS != 0) {
            return Err("a mode has only the permissions and the sticky bit");
        }
        let mut new = old.clone();
        for (name, value) in &self.xattrs {
            let fits = (USER_XATTRS.len() + 1..=XATTR_NAME_BYTES_MAX).contains(&name.len());
            if !fits || !name.starts_with(USER_XATTRS) || name.contains(&0) {
                return Err("an extended attribute is named user.NAME, in at most 255 bytes");
            }
            if let Some(value) = value.as_ref().filter(|_| name == COPIES_XATTR) {
                String::from_utf8_lossy(value).parse::<CopyNumber>()?;
            }
            match value {
                Some(value) => new.insert(name.clone(), value.clone()),
                None => new.remove(name),
            };
        }

        // A merge can leave more than the limit, and such a file must remain writable.
        if xattr::total_size(&new) > xattr::BYTES_MAX.max(xattr::total_size(old)) {
            return Err("the extended attributes of a file have at most 16 KiB");
        }
        let mut updates = MetadataUpdate::diff_xattrs(old, &new);
        updates.extend(self.mode.map(MetadataUpdate::SetMode));
        updates.extend(self.modified_ns.map(MetadataUpdate::SetMtime));
        Ok(updates)
    }
}

impl PathChange {
    /// Returns the new path of a move or copy.
    #[must_use]
    pub fn destination(&self) -> Option<&VolumePath> {
        match &self.edit {
            PathEdit::Transfer { to, .. } | PathEdit::Rename(to) => Some(to),
            _ => None,
        }
    }

    /// Fails unless the conditions hold for the entry at the path. `change_time` dates a file as
    /// reads do.
    pub(super) fn check_conditions(
        &self,
        entry: Option<&SnapshotEntry>,
        change_time: impl FnOnce() -> HistoryResult<Option<i64>>,
    ) -> PathResult<()> {
        let time = match entry.filter(|_| self.conditions.unmodified_since.is_some()) {
            Some(dir) if dir.dir.is_some() => Some(dir.mtime.div_euclid(1_000_000_000)),
            Some(_) => change_time()?,
            None => None,
        };
        let tag = entry.map(SnapshotEntry::tag);
        let compared = tag.as_deref().map(|tag| (tag, time));
        if self.conditions.evaluate(compared) == ConditionVerdict::Proceed {
            return Ok(());
        }
        Err(PathRefusal::ConditionFailed(self.path.clone(), tag).into())
    }
}

/// Fails if two changes alter one path, or one alters a path below that of another. Every change is
/// planned against the state before the commit, so neither would see what the other does.
pub(super) fn check_independent<'a>(
    changes: impl Iterator<Item = &'a PathChange>,
) -> Result<(), PathRefusal> {
    let mut altered = HashMap::new();
    for (index, change) in changes.enumerate() {
        let is_copy = matches!(change.edit, PathEdit::Transfer { is_copy: true, .. });
        // A new directory takes entries from other changes.
        let admits_entries = matches!(change.edit, PathEdit::MakeDirectory(_));
        let source = (!is_copy).then_some(&change.path);
        for path in source.into_iter().chain(change.destination()) {
            let earlier = altered.insert(path.as_bytes(), (path, index, admits_entries));
            if earlier.is_some_and(|(_, other, _)| other != index) {
                return Err(PathRefusal::Overlap(path.clone()));
            }
        }
    }
    for (bytes, (path, index, _)) in &altered {
        let ends = (0..bytes.len()).filter(|end| bytes[*end] == b'/');
        let mut above = ends.filter_map(|end| altered.get(&bytes[..end]));
        if above.any(|(_, other, admits_entries)| other != index && !admits_entries) {
            return Err(PathRefusal::Overlap((*path).clone()));
        }
    }
    Ok(())
}

/// Lists the outermost paths that a batch copies, so that a walk below them meets each entry once.
pub(super) fn list_copy_sources<'a>(
    changes: impl Iterator<Item = &'a PathChange>,
) -> Vec<&'a VolumePath> {
    let copies =
        changes.filter(|change| matches!(change.edit, PathEdit::Transfer { is_copy: true, .. }));
    let mut sources = Vec::from_iter(copies.map(|change| &change.path));
    // The plan refuses a copy of the root.
    sources.retain(|path| !path.is_root());

    // In the order of their names, the paths below a directory come directly after it.
    sources.sort_by_cached_key(|path| path.names());
    sources.dedup_by(|path, outer| path.starts_with(outer));
    sources
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_below_another_source_is_not_listed() {
        let copy = |path: &str| PathChange {
            path: VolumePath::new(path.as_bytes()).unwrap(),
            edit: PathEdit::Transfer {
                to: VolumePath::new(b"copy").unwrap(),
                is_copy: true,
                overwrites: false,
            },
            conditions: RequestConditions::default(),
        };
        let changes = ["a/c/d", "a.b", "", "a", "b/c", "a", "a/c", "b/cd"].map(copy);
        let sources = list_copy_sources(changes.iter());
        let sources = Vec::from_iter(sources.iter().map(ToString::to_string));
        assert_eq!(sources, ["a", "a.b", "b/c", "b/cd"]);
    }
}
