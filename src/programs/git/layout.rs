//! Finds git directories and their working trees in a state, by the rules of
//! `gitrepository-layout(5)`.
//!
//! A *git directory* has a file `HEAD` and a directory `objects`. That covers `.git`, bare
//! repositories and submodules. A *checkout* is the git directory itself or one of its
//! `worktrees/NAME`: it has a `HEAD`, an index and a working tree. Threads: any.

use std::collections::HashMap;

use bstr::ByteSlice;
use cellfs_base::id::{FileId, InodeNumber};
use cellfs_base::name::EntryName;
use cellfs_base::path::{components, join_paths, split_last_name, strip_directory};
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::visible::UnifiedDirCache;
use cellfs_model::record::RecordResult;
use cellfs_model::record::model::FileKind;

use super::config::GitConfig;
use super::directory::{StateDirectory, StoredContentReader, if_here};

/// The directory in a git directory that holds the checkouts of linked working trees.
pub(crate) const LINKED_CHECKOUTS: &[u8] = b"worktrees";
/// The file below `objects` that lists the directories from which a repository borrows objects.
pub(super) const ALTERNATES: &[u8] = b"info/alternates";
/// At most this many alternates are read, including those of alternates.
const ALTERNATES_MAX: usize = 64;

/// Returns whether a directory of the folder is a git directory. `kind_of` looks a name up in it.
///
/// # Errors
/// Fails if `kind_of` does.
pub fn is_control_directory<E>(
    name: Option<&EntryName>,
    kind_of: impl Fn(&str) -> Result<Option<FileKind>, E>,
) -> Result<bool, E> {
    // `git init` takes its first lock before the directory is complete.
    Ok(name.is_some_and(|name| name.as_bytes() == b".git")
        || kind_of("HEAD")? == Some(FileKind::File) && kind_of("objects")? == Some(FileKind::Dir))
}

/// Returns the directory above `objects`, given the places of `objects` or of a directory of loose objects, and of
/// its ancestors.
pub fn directory_above_objects<'a>(
    mut places: impl Iterator<Item = &'a (InodeNumber, EntryName)>,
) -> Option<InodeNumber> {
    let mut place = places.next()?;
    let name = place.1.as_bytes();
    if name.len() == 2 && name.iter().all(u8::is_ascii_hexdigit) {
        place = places.next()?;
    }
    (place.1.as_bytes() == b"objects").then_some(place.0)
}

/// Returns whether a file may be a pack or a loose object, by its path alone.
#[must_use]
pub fn may_be_object(path: &[EntryName]) -> bool {
    let [.., store, directory, _] = path else {
        return false;
    };
    store.as_bytes() == b"objects" && matches!(directory.as_bytes(), b"pack" | [_, _])
}

/// Returns whether git would use a file of this name as a lock, if it is in a git directory.
#[must_use]
pub fn is_lock_name(name: &[u8]) -> bool {
    name.ends_with(b".lock") || name == b"gc.pid" || name == b"packed-refs.new"
}

/// Returns the file that a lock is to replace, if git relies on that file staying as it has read it. An index may
/// change, because git keeps its lock while an editor is open, and has made the commit before it replaces the index.
#[must_use]
pub fn name_under_lock(lock: &EntryName) -> Option<EntryName> {
    let end = lock.as_bytes().iter().rposition(|byte| *byte == b'.')?;
    let name = EntryName::new(&lock.as_bytes()[..end]).ok()?;
    (name.as_bytes() != super::index_stat::INDEX_NAME).then_some(name)
}

/// Returns whether a running git takes a file of this name for unchanged while its inode stays. It
/// would then write its old list of reftables over the new one.
#[must_use]
pub fn needs_new_inode(name: &[u8]) -> bool {
    name == b"tables.list"
}

/// Returns whether git takes locks below an entry of a git directory. Other programs keep their
/// data there too, under any name.
#[must_use]
pub fn has_locks_below(name: &[u8]) -> bool {
    const NAMES: [&[u8]; 7] = [
        b"info",
        b"logs",
        b"objects",
        b"refs",
        b"reftable",
        b"sequencer",
        LINKED_CHECKOUTS,
    ];
    NAMES.contains(&name) || name.starts_with(b"rebase-")
}

impl StateDirectory<'_> {
    pub(crate) fn is_git_directory(&self) -> RecordResult<bool> {
        Ok(self.file(b"HEAD")?.is_some() && !self.subdirectory(b"objects")?.dirs.is_empty())
    }
}

/// What [`RepositoryLayout`] knows about one directory.
#[derive(Clone)]
pub(crate) struct DirectoryPlace {
    /// The path from the root of the volume.
    pub(crate) path: Vec<u8>,
    /// The ids of the unified directory.
    pub(crate) dirs: Vec<FileId>,
    /// The innermost git directory at or above the directory.
    pub(crate) git_dir: Option<FileId>,
}

/// Answers questions about the repositories of one state, and remembers the directories it passes.
pub(crate) struct RepositoryLayout<'a> {
    pub(crate) root: StateDirectory<'a>,
    unified: UnifiedDirCache,
    places: HashMap<FileId, DirectoryPlace>,
}

impl<'a> RepositoryLayout<'a> {
    pub(crate) fn new(root: StateDirectory<'a>) -> Self {
        Self {
            root,
            unified: UnifiedDirCache::default(),
            places: HashMap::new(),
        }
    }

    /// Describes a directory. Returns `None` if the state does not show the directory.
    pub(crate) fn place_of(&mut self, dir: FileId) -> RecordResult<Option<&DirectoryPlace>> {
        let at = self.root.at;
        let mut steps = Vec::new();
        let mut current = dir;
        while !self.places.contains_key(&current) {
            if current == FileId::ROOT {
                let place = self.describe(current, Vec::new(), None)?;
                self.places.insert(current, place);
                break;
            }
            let Some(entry) = at.state.name_entry(at.src, current)? else {
                return Ok(None);
            };
            // Only a faulty peer sends a state with a cycle.
            if steps.iter().any(|(id, _)| *id == current) {
                return Ok(None);
            }
            steps.push((current, entry.name));
            current = entry.parent;
        }

        for (id, name) in steps.into_iter().rev() {
            let parent = &self.places[&current];
            let path = join_paths(&parent.path, name.as_bytes());
            let outer = parent.git_dir;
            let place = self.describe(id, path, outer)?;
            self.places.insert(id, place);
            current = id;
        }
        Ok(self.places.get(&dir))
    }

    fn describe(
        &mut self,
        dir: FileId,
        path: Vec<u8>,
        outer_git_dir: Option<FileId>,
    ) -> RecordResult<DirectoryPlace> {
        let at = self.root.at;
        let dirs = self.unified.ids(at.src, at.state, dir)?;
        let is_git_dir = self.root.with_dirs(dirs.clone()).is_git_directory()?;
        let git_dir = if is_git_dir {
            dirs.first().copied()
        } else {
            outer_git_dir
        };
        Ok(DirectoryPlace {
            path,
            dirs,
            git_dir,
        })
    }

    /// Returns the path of a file or directory, if the state shows it.
    pub(crate) fn path_of(&mut self, id: FileId) -> RecordResult<Option<Vec<u8>>> {
        let at = self.root.at;
        let Some(entry) = at.state.name_entry(at.src, id)? else {
            return Ok(None);
        };
        let parent = self.place_of(entry.parent)?;
        Ok(parent.map(|parent| join_paths(&parent.path, entry.name.as_bytes())))
    }

    /// Returns the path that an entry of this state would have in `other`, which lacks it and may have moved its parents.
    pub(super) fn path_after_return(
        &mut self,
        id: FileId,
        other: &mut RepositoryLayout<'_>,
    ) -> RecordResult<Vec<u8>> {
        let at = self.root.at;
        let mut below = Vec::new();
        let mut current = id;
        // The check for a place ends the walk on a cycle too.
        while self.place_of(current)?.is_some()
            && let Some(entry) = at.state.name_entry(at.src, current)?
        {
            below = join_paths(entry.name.as_bytes(), &below);
            current = entry.parent;
            if let Some(place) = other.place_of(current)? {
                return Ok(join_paths(&place.path, &below));
            }
        }
        Ok(below)
    }

    /// Returns the path of the checkout that the entry `.git` of a directory stands for.
    pub(crate) fn checkout_of(&self, working_tree: &[u8]) -> RecordResult<Option<Vec<u8>>> {
        let path = join_paths(working_tree, b".git");
        let Some(entry) = self.root.entry(&path)? else {
            return Ok(None);
        };
        if entry.kind == FileKind::Dir {
            return Ok(Some(path));
        }

        let text = if_here(self.root.content_of(&entry))?.unwrap_or_default();
        let Some(target) = text.strip_prefix(b"gitdir: ") else {
            return Ok(None);
        };
        for candidate in paths_in_volume(working_tree, target.trim_ascii()) {
            if self.root.file(&join_paths(&candidate, b"HEAD"))?.is_some() {
                return Ok(Some(candidate));
            }
        }
        Ok(None)
    }

    /// Returns the path of a checkout's working tree, if the volume has it.
    pub(crate) fn working_tree_of(&self, checkout: &[u8]) -> RecordResult<Option<Vec<u8>>> {
        let (parent, name) = split_last_name(checkout);
        if name == b".git" {
            return Ok(Some(parent.to_vec()));
        }

        let dir = self.root.subdirectory(checkout)?;
        let back_link = if_here(dir.read(b"gitdir"))?.unwrap_or_default();
        let config = if_here(dir.read(b"config"))?.unwrap_or_default();
        let config = GitConfig::parse(&config).unwrap_or_default();
        let linked = back_link.trim_ascii().strip_suffix(b"/.git");
        let Some(target) = linked.or_else(|| config.value("core", "worktree")) else {
            return Ok(None);
        };
        for candidate in paths_in_volume(checkout, target) {
            if self.checkout_of(&candidate)?.as_deref() == Some(checkout) {
                return Ok(Some(candidate));
            }
        }
        Ok(None)
    }
}

/// Returns the path of the working tree of the checkout at a path, if the state has that tree.
pub(crate) fn find_working_tree(
    at: IntentContext<'_>,
    large: &dyn StoredContentReader,
    checkout: &[u8],
) -> RecordResult<Option<Vec<u8>>> {
    RepositoryLayout::new(StateDirectory::root(at, large)).working_tree_of(checkout)
}

/// Lists the directories of the volume from which the directory `objects` borrows, directly or not.
pub(super) fn list_alternates<'a>(
    objects: &StateDirectory<'a>,
) -> RecordResult<Vec<StateDirectory<'a>>> {
    let mut layout = RepositoryLayout::new(objects.volume_root());
    let mut found = vec![objects.clone()];
    let mut next = 0;
    while let Some(dir) = found.get(next).cloned() {
        next += 1;
        let text = if_here(dir.read(ALTERNATES))?.unwrap_or_default();
        for line in text.lines() {
            for lender in resolve_alternate(&mut layout, &dir, line)? {
                let is_new = found.iter().all(|other| other.dirs != lender.dirs);
                if is_new && found.len() <= ALTERNATES_MAX {
                    found.push(lender);
                }
            }
        }
    }
    Ok(found.split_off(1))
}

/// Lists the directories of the volume that a line in the alternates of the directory `objects` may mean.
pub(super) fn resolve_alternate<'a>(
    layout: &mut RepositoryLayout<'a>,
    objects: &StateDirectory<'a>,
    line: &[u8],
) -> RecordResult<Vec<StateDirectory<'a>>> {
    let id = objects
        .dirs
        .first()
        .filter(|_| !line.is_empty() && !line.starts_with(b"#"));
    let Some(path) = id.map(|id| layout.path_of(*id)).transpose()?.flatten() else {
        return Ok(Vec::new());
    };
    let mut lenders = Vec::new();
    for candidate in paths_in_volume(&path, line) {
        let lender = layout.root.subdirectory(&candidate)?;
        if !candidate.is_empty() && !lender.dirs.is_empty() {
            lenders.push(lender);
        }
    }
    Ok(lenders)
}

/// Lists the paths in the volume that `target` may mean, when a file in `dir` names it. An absolute
/// path begins with some node's mount point, so each of its ends is a candidate, the longest first.
fn paths_in_volume(dir: &[u8], target: &[u8]) -> Vec<Vec<u8>> {
    let is_absolute = target.starts_with(b"/");
    let mut names = Vec::from_iter(components(dir).filter(|_| !is_absolute));
    for name in components(target) {
        match name {
            b"." => {}
            b".." if names.is_empty() => return Vec::new(),
            b".." => names.truncate(names.len() - 1),
            _ => names.push(name),
        }
    }
    let last_start = if is_absolute { names.len() } else { 0 };
    let ends = (0..=last_start).map(|start| names[start..].join(&b'/'));
    ends.collect()
}

/// Splits a path in a git directory into the checkout that it belongs to, and the rest.
pub(crate) fn split_checkout(path: &[u8]) -> (&[u8], &[u8]) {
    let linked = strip_directory(path, LINKED_CHECKOUTS);
    match linked.and_then(|rest| rest.split_once_str("/")) {
        Some((_, rest)) => (&path[..path.len() - rest.len() - 1], rest),
        None => (&[], path),
    }
}
