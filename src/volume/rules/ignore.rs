//! Decides by the `.cellfsignore` files of the folder whether a new entry stays on this node, and
//! connects the [local tree](crate::local) with the replicated one.
//!
//! The rules are read from the inode table, so an edit applies before its commit. Without any such
//! file, a decision costs two hash lookups for each ancestor directory.
//!
//! Invariant: an unreadable file fails the decision, so that no entry is replicated by mistake.
//! Threads: any that may block. Lock order: the inode table, then the cache.

pub(crate) mod text;

use std::collections::HashSet;
use std::num::NonZeroUsize;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock, Mutex};

use bstr::ByteSlice;
use cellfs_base::id::{FileId, Oid};
use cellfs_base::limit::SMALL_FILE_BYTES_MAX;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_base::sync::lock;
use cellfs_commits::store::VolumeStore;
use cellfs_model::merge::visible::{self, EntryRole};
use cellfs_model::record::model::FileKind;
use gix_glob::Pattern;
use lru::LruCache;

use self::text::{decode_rules, last_match};
use crate::error::VolumeError;
use crate::history::paths::ViewPathResolver;
use crate::inodes::entry_class::EntryClass;
use crate::inodes::inode::{InodeContent, InodeNumber};
use crate::inodes::inode_table::{InodeTable, LookupContext, memory};
use crate::inodes::shared_table::SharedInodeTable;
use crate::large::contents::FileContents;
use crate::local::{LeavingFile, LocalParent, LocalTree, StagedFile, local_error};
use crate::{PartHandles, VolumeResult};

pub(super) const LOCAL_RULES_FILE: &str = ".cellfsignore";
static FILE_NAME: LazyLock<EntryName> =
    LazyLock::new(|| EntryName::new(LOCAL_RULES_FILE).expect("a valid name"));
const FILE_BYTES_MAX: u32 = 1 << 20;
const UNREADABLE: &str = "a .cellfsignore cannot be read; `cellfs status` names the file";
const PARSED_FILES_MAX: NonZeroUsize = NonZeroUsize::new(64).expect("not zero");

/// A local file or directory whose parent is replicated.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LocalEntry {
    /// The path in the folder, or `None` if another node has removed the parent.
    pub path: Option<VolumePath>,
    /// The place in the state directory.
    pub stored_at: PathBuf,
    /// Whether a replicated entry has the same path.
    pub hides_replicated: bool,
}

/// Applies the `.cellfsignore` files, and remembers what earlier decisions have found out.
#[derive(Debug)]
pub struct LocalRules {
    store: Arc<VolumeStore>,
    table: Arc<SharedInodeTable>,
    contents: Arc<FileContents>,
    local: Arc<LocalTree>,
    /// Directories that have no `.cellfsignore` in the view with the given trie of names.
    without_file: Mutex<(Option<Oid>, HashSet<InodeNumber>)>,
    parsed: Mutex<LruCache<blake3::Hash, Arc<Vec<Pattern>>>>,
}

/// The patterns of one file, and the number of names in the path of its directory.
type IgnoreFile = (usize, Arc<Vec<Pattern>>);

/// Returns whether a path or one of its ancestors is ignored. `files` has the deepest file first.
fn is_ignored(files: &[IgnoreFile], names: &[EntryName], is_dir: bool) -> bool {
    (1..=names.len()).any(|len| {
        // The last matching pattern of the deepest file decides.
        let verdict = files.iter().find_map(|(depth, patterns)| {
            let below = names.get(*depth..len).filter(|names| !names.is_empty())?;
            let path = VolumePath::from_names(below);
            last_match(patterns, path.as_bytes(), is_dir || len < names.len())
        });
        verdict.is_some_and(|pattern| !pattern.is_negative())
    })
}

/// Returns the name in the link's own directory that the target of a symbolic link means.
#[must_use]
pub fn linked_name(target: &[u8]) -> Option<EntryName> {
    EntryName::new(target.strip_prefix(b"./").unwrap_or(target)).ok()
}

impl LocalRules {
    pub(crate) fn new(
        handles: PartHandles,
        contents: Arc<FileContents>,
        local: Arc<LocalTree>,
    ) -> Self {
        Self {
            store: handles.store,
            table: handles.table,
            contents,
            local,
            without_file: Mutex::default(),
            parsed: Mutex::new(LruCache::new(PARSED_FILES_MAX)),
        }
    }

    /// Returns whether a new entry in the replicated directory `dir` is to stay on this node.
    ///
    /// # Errors
    /// Fails if a `.cellfsignore` above the entry cannot be read or is too large.
    pub fn ignores(
        &self,
        dir: InodeNumber,
        name: &EntryName,
        class: EntryClass,
    ) -> VolumeResult<bool> {
        if *name == *FILE_NAME {
            return Ok(false);
        }

        let is_dir = class.is_dir();
        match self.match_rules(dir, name, is_dir) {
            // An editor needs its temporary files to repair the rules.
            Err(_) if !is_dir && name.as_bytes().contains_str(LOCAL_RULES_FILE) => Ok(false),
            decision => decision,
        }
    }

    /// Lists the topmost local entries, sorted by path, for `cellfs status`, `info` and `volume ignore`.
    ///
    /// # Errors
    /// Fails on an I/O or object store error.
    pub fn entries(&self) -> VolumeResult<Vec<LocalEntry>> {
        let parents = self.local.parents();
        let mut entries = Vec::new();
        let view = self.store.view();
        let mut paths = ViewPathResolver::new(&self.store, &view);
        for id in parents {
            let dir = match paths.path(id)? {
                Some(path) => VolumePath::new(&path).ok(),
                None => self.uncommitted_path(id),
            };
            let listing = self.local.read_dir(LocalParent::Replicated(id))?;
            for entry in listing.into_iter().flatten() {
                let entry = entry.map_err(local_error)?;
                let name = EntryName::new(entry.file_name().as_bytes())?;
                let replicated = view.state.files_at(self.store.source(&view), id, &name)?;
                entries.push(LocalEntry {
                    path: dir.as_ref().map(|dir| dir.join(&name)),
                    stored_at: entry.path(),
                    hides_replicated: !replicated.is_empty(),
                });
            }
        }
        entries.sort();
        Ok(entries)
    }

    /// Lists the paths of the [`Self::entries`] that have one.
    pub fn paths(&self) -> VolumeResult<Vec<VolumePath>> {
        let entries = self.entries()?.into_iter();
        Ok(entries.filter_map(|entry| entry.path).collect())
    }

    /// Returns the path of a directory that the folder shows although an earlier view lacked it.
    fn uncommitted_path(&self, id: FileId) -> Option<VolumePath> {
        let table = self.table.lock();
        let inode = table.inodes.get(table.by_id.get(&id)?)?;
        let is_committed = || {
            let record = table.view.state.record(self.store.source(&table.view), id);
            record.is_ok_and(|read| read.is_some_and(|record| record.is_visible()))
        };
        let is_on_its_way = inode.is_new || table.uncommitted.is_committing(inode.ino);
        let is_shown = !inode.removed && (is_on_its_way || is_committed());
        is_shown.then(|| VolumePath::from_names(&table.inodes.path_of(inode.ino)))
    }

    /// Copies or links replicated content into the local tree, where the content has no name yet.
    pub(crate) fn stage_local_file(&self, source: InodeContent) -> VolumeResult<StagedFile> {
        if let Some(file) = source.overlay().filter(|overlay| overlay.loan().is_some()) {
            self.contents.thaw_overlay(file)?;
        }
        let read = |content: &InodeContent, at, len| self.contents.read(content, at, len);
        self.local.stage(source, &read)
    }

    /// Copies a local file into content for the inode table. An overlay file is synced.
    pub(crate) fn copy_local_file(&self, file: &LeavingFile) -> VolumeResult<InodeContent> {
        if file.metadata.len() <= SMALL_FILE_BYTES_MAX {
            return file.read().map(memory);
        }
        let copy = self.contents.copy_to_overlay(&memory(Vec::new()))?;
        let writer = copy.writer()?;
        file.copy_to(&writer)?;
        // Recovery takes the time from the overlay file.
        writer.set_modified(file.metadata.modified()?)?;
        self.contents.sync_overlay(&copy)?;
        Ok(InodeContent::Overlay(copy))
    }

    /// Returns whether any `.cellfsignore` applies to the replicated directory `dir`.
    pub(crate) fn has_ignore_rules(&self, dir: InodeNumber) -> bool {
        let found = self.ignore_files_above(&mut self.table.lock(), dir);
        !found.is_ok_and(|files| files.is_empty())
    }

    /// Returns the rule files of `dir` and its ancestors, each with its number of levels above `dir`.
    fn ignore_files_above(
        &self,
        table: &mut InodeTable,
        dir: InodeNumber,
    ) -> VolumeResult<Vec<(usize, InodeContent)>> {
        let mut contents = Vec::new();
        let mut at = Some(dir);
        let mut height = 0;
        while let Some(dir) = at {
            let found = self.ignore_files_in(table, dir)?;
            contents.extend(found.into_iter().map(|patterns| (height, patterns)));
            at = table.inode(dir)?.place.as_ref().map(|(parent, _)| *parent);
            at = at.filter(|parent| table.inodes.contains_key(parent) && height < 4096);
            height += 1;
        }
        Ok(contents)
    }

    fn match_rules(&self, dir: InodeNumber, name: &EntryName, is_dir: bool) -> VolumeResult<bool> {
        let mut table = self.table.lock();
        let contents = self.ignore_files_above(&mut table, dir)?;
        if contents.is_empty() {
            return Ok(false);
        }

        let mut names = table.inodes.path_of(dir);
        drop(table);
        let mut files = Vec::new();
        for (height, content) in contents {
            let depth = names.len().saturating_sub(height);
            files.push((depth, self.parse_ignore_file(&content)?));
        }
        names.push(name.clone());
        Ok(is_ignored(&files, &names, is_dir))
    }

    /// Returns a directory's rule file, followed by its conflict copies: a conflict between two
    /// nodes must not switch off the rules of either.
    fn ignore_files_in(
        &self,
        table: &mut InodeTable,
        dir: InodeNumber,
    ) -> VolumeResult<Vec<InodeContent>> {
        let mut cache = lock(&self.without_file);
        let (names, dirs) = &mut *cache;
        if names.replace(table.view.state.names) != Some(table.view.state.names) {
            dirs.clear();
        }

        let follows_view = !table.inode(dir)?.children.contains_key(&FILE_NAME);
        if follows_view && dirs.contains(&dir) {
            return Ok(Vec::new());
        }
        let Some(ino) = table.child(LookupContext::of(&self.store), dir, &FILE_NAME)? else {
            dirs.extend(follows_view.then_some(dir));
            return Ok(Vec::new());
        };
        let mut contents = Vec::from_iter(self.rules_content(table, dir, ino)?);
        let view = &table.view;
        let dirs = &table.inode(dir)?.shown.dirs;
        let records = self.store.source(view);
        for entry in visible::entries_for_name(records, &view.state, dirs, &FILE_NAME)? {
            if entry.role != EntryRole::Main && entry.kind.posix_kind() == FileKind::File {
                contents.push(table.data_of(LookupContext::of(&self.store), &entry)?);
            }
        }
        table.drop_if_idle(ino);
        Ok(contents)
    }

    /// Returns the content of a rule file, or of the file beside it that a symbolic link names.
    fn rules_content(
        &self,
        table: &mut InodeTable,
        dir: InodeNumber,
        ino: InodeNumber,
    ) -> VolumeResult<Option<InodeContent>> {
        let is_link = table.inode(ino)?.kind == FileKind::Symlink;
        let mut file = ino;
        if is_link {
            let link = &table.inode(ino)?.data;
            let target = self.contents.read(link, 0, FILE_BYTES_MAX)?;
            let name = linked_name(&target).ok_or(VolumeError::Invalid(UNREADABLE))?;
            let found = table.child(LookupContext::of(&self.store), dir, &name)?;
            file = found.ok_or(VolumeError::Invalid(UNREADABLE))?;
        }
        table.detect_writes(file);
        let inode = table.inode(file)?;
        let content = (inode.kind == FileKind::File).then(|| inode.data.clone());
        if is_link {
            table.drop_if_idle(file);
            return content.map(Some).ok_or(VolumeError::Invalid(UNREADABLE));
        }
        Ok(content)
    }

    fn parse_ignore_file(&self, content: &InodeContent) -> VolumeResult<Arc<Vec<Pattern>>> {
        if content.len() > u64::from(FILE_BYTES_MAX) {
            tracing::warn!("cannot create entries below a .cellfsignore of more than 1 MiB");
            return Err(VolumeError::TooLarge(FILE_BYTES_MAX.into()));
        }
        let read = || self.contents.read(content, 0, FILE_BYTES_MAX);
        let text = self.contents.large.retry_with_fetch(read)?;
        let parse = || {
            let text = decode_rules(&text).map_err(|why| {
                tracing::warn!("cannot create entries below a .cellfsignore: {why}");
                VolumeError::Invalid(UNREADABLE)
            })?;
            let lines = gix_ignore::parse(&text, false);
            VolumeResult::Ok(Arc::new(lines.map(|line| line.0).collect()))
        };
        let mut parsed = lock(&self.parsed);
        parsed
            .try_get_or_insert(blake3::hash(&text), parse)
            .cloned()
    }
}

#[cfg(test)]
mod tests {
    use cellfs_base::path::VolumePath;

    use super::*;

    #[test]
    fn patterns_match_as_in_git() {
        let parse = |text: &str| {
            let lines = gix_ignore::parse(text.as_bytes(), false);
            Arc::new(lines.map(|line| line.0).collect())
        };
        let root = "# note\n*.o\n!keep.o\n/top\nbuild/\n!build/back\ndocs/**/gen\n";
        let files = [(1, parse("!*.o\n/only-here\n")), (0, parse(root))];
        for (path, is_dir, expected) in [
            ("a.o", false, true),
            ("x/y/a.o", false, true),
            ("keep.o", false, false),
            ("top", false, true),
            ("x/top", false, false),
            ("x/build", true, true),
            ("x/build", false, false),
            ("build/back", false, true),
            ("x/build/file", false, true),
            ("docs/a/b/gen", false, true),
            ("sub/a.o", false, false),
            ("sub/only-here", false, true),
            ("sub/x/only-here", false, false),
        ] {
            let names = VolumePath::new(path.as_bytes()).unwrap().names();
            let files = &files[usize::from(!path.starts_with("sub/"))..];
            assert_eq!(is_ignored(files, &names, is_dir), expected, "{path}");
        }
    }
}
