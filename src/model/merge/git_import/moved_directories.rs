//! The directories that an import moves with their identity, and so with all that git does not see.
//! Pure. Threads: any.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;

use crate::merge::directory_renames::{DirectoryRename, directories_above};
use crate::merge::escape::unescape;
use crate::merge::intent::IntentContext;
use crate::merge::visible::VisibleEntry;
use crate::record::RecordResult;
use crate::record::model::FileKind;

/// Looks up a path of a git tree in a state.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn lookup_git_path(at: IntentContext<'_>, path: &[u8]) -> RecordResult<Option<VisibleEntry>> {
    let names = path.split(|b| *b == b'/').map(unescape).map(EntryName::new);
    match names.collect::<Result<Vec<_>, _>>() {
        Ok(names) => at.lookup_path(&names),
        Err(_) => Ok(None),
    }
}

/// The moves of one import.
#[derive(Default)]
pub(super) struct MovedDirectories {
    by_new_path: BTreeMap<Vec<u8>, VisibleEntry>,
    ids: BTreeSet<FileId>,
    /// The new paths, and all directories above them.
    on_the_way: BTreeSet<Vec<u8>>,
}

impl MovedDirectories {
    pub(super) fn read(base: IntentContext<'_>, moves: &[DirectoryRename]) -> RecordResult<Self> {
        let mut all = Self::default();
        for DirectoryRename { from, to } in moves {
            let found = lookup_git_path(base, from)?;
            let Some(dir) = found.filter(|entry| entry.kind == FileKind::Dir) else {
                continue;
            };
            all.ids.insert(dir.id());
            all.by_new_path.insert(to.clone(), dir);
            all.on_the_way.extend([Vec::new(), to.clone()]);
            all.on_the_way
                .extend(directories_above(to).map(<[u8]>::to_vec));
        }
        Ok(all)
    }

    pub(super) fn arriving_at(&self, path: &[u8]) -> Option<&VisibleEntry> {
        self.by_new_path.get(path)
    }

    /// Returns whether a directory arrives at or below a path.
    pub(super) fn reaches(&self, path: &[u8]) -> bool {
        self.on_the_way.contains(path)
    }

    /// Lists the entries of a directory that are not moved away.
    pub(super) fn list_staying(
        &self,
        base: IntentContext<'_>,
        dirs: &[FileId],
    ) -> RecordResult<Vec<VisibleEntry>> {
        let mut entries = base.list(dirs)?;
        entries.retain(|entry| !self.ids.contains(&entry.id()));
        Ok(entries)
    }
}
