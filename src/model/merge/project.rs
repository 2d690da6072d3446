//! Projects a state to a plain git tree.
//!
//! Invariant: the tree depends only on the state. A previous projection only saves work, by
//! supplying the trees of unchanged directories. Empty directories and entries beyond git's depth
//! limit are omitted.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::id::{FileId, Oid};
use cellfs_base::name::EntryName;
use cellfs_storage::chunk::{manifest, pointer};
use cellfs_storage::git::objects::{ObjectKind, ObjectStore, id_of};

use crate::merge::escape::{escape, git_name};
use crate::merge::visible;
use crate::merge::visible::VisibleEntry;
use crate::record::git_tree;
use crate::record::git_tree::{EXECUTABLE, FILE, GITLINK, GitTreeEdits, LINK, TREE, TreeEntry};
use crate::record::model::{FileKind, NO_BLOB};
use crate::record::state::RecordState;
use crate::record::{RecordResult, RecordStore, conflict};

/// Maximum tree depth: git's `core.maxTreeDepth` minus a margin.
const DEPTH_MAX: usize = 2000;

/// Writes the content tree of `new`. `old` is a previous state and tree to update incrementally.
///
/// # Errors
/// Fails if a state cannot be read or a tree cannot be written.
pub fn project(
    src: RecordStore<'_>,
    old: Option<(&RecordState, Oid)>,
    new: &RecordState,
) -> RecordResult<Oid> {
    let mut projector = TreeProjector {
        src,
        new,
        old,
        changed: BTreeMap::new(),
        empty: id_of(ObjectKind::Tree, b""),
    };
    if let Some((state, tree)) = old {
        if tree == projector.empty {
            // No commit stores the tree of a volume that has only refs.
            git_tree::put(src.objs, Vec::new())?;
        }
        if state == new {
            return Ok(tree);
        }
        projector.find_changed(state)?;
    }
    projector.run()
}

struct TreeProjector<'a> {
    src: RecordStore<'a>,
    new: &'a RecordState,
    old: Option<(&'a RecordState, Oid)>,
    /// Names whose entries may differ, by directory.
    changed: BTreeMap<FileId, BTreeSet<EntryName>>,
    /// Id of the empty tree.
    empty: Oid,
}

/// A directory tree under construction.
struct ProjectionFrame {
    /// The name in the parent tree.
    name: Vec<u8>,
    /// The tree to edit, or `None` to build from scratch.
    old: Option<Oid>,
    entries: GitTreeEdits,
    /// Subdirectories still to be written.
    subdirs: Vec<(Vec<u8>, Vec<FileId>)>,
}

impl TreeProjector<'_> {
    /// Marks the old and new names of the changed records, and the names of the ancestors.
    fn find_changed(&mut self, old: &RecordState) -> RecordResult<()> {
        let roots = [old.ids, self.new.ids];
        self.src.visit_changed(roots, |_, before, after| {
            for (r, state) in [before, after].into_iter().zip([old, self.new]) {
                // A change to a file affects every hard link.
                let places = r.map_or(Ok(Vec::new()), |r| state.name_entries(self.src, r))?;
                for place in places {
                    self.mark_changed(place.parent, place.name)?;
                }
            }
            Ok(())
        })
    }

    fn mark_changed(&mut self, parent: FileId, name: EntryName) -> RecordResult<()> {
        let mut dir = parent;
        let mut name = name;
        loop {
            let names = self.changed.entry(dir).or_default();
            let above_is_noted = !names.is_empty();
            names.insert(name);
            if above_is_noted || dir == FileId::ROOT {
                return Ok(());
            }
            let Some(place) = self.new.name_entry(self.src, dir)? else {
                return Ok(());
            };
            dir = place.parent;
            name = place.name;
        }
    }

    fn run(&self) -> RecordResult<Oid> {
        let root = vec![FileId::ROOT];
        let mut stack = vec![self.open(Vec::new(), &root)?];
        loop {
            let depth = stack.len();
            let Some(top) = stack.last_mut() else {
                return git_tree::put(self.src.objs, Vec::new());
            };
            if let Some((name, dirs)) = top.subdirs.pop() {
                match self.reusable_tree(&dirs)? {
                    Some(kept) => insert_tree(top, name, kept),
                    None if depth < DEPTH_MAX => stack.push(self.open(name, &dirs)?),
                    None => {}
                }
                continue;
            }
            let Some(done) = stack.pop() else { continue };
            let tree = match done.old {
                Some(old) => git_tree::edit(self.src.objs, &old, done.entries)?,
                None => {
                    let entries = done.entries.into_values().flatten();
                    git_tree::put(self.src.objs, entries.collect())?
                }
            };
            let Some(above) = stack.last_mut() else {
                return Ok(tree);
            };
            if tree != self.empty {
                insert_tree(above, done.name, Some(tree));
            }
        }
    }

    /// Returns the old tree of an unchanged directory: `Some(None)` if empty, `None` if a rebuild
    /// is needed.
    fn reusable_tree(&self, dirs: &[FileId]) -> RecordResult<Option<Option<Oid>>> {
        if dirs.iter().any(|d| self.changed.contains_key(d)) {
            return Ok(None);
        }
        self.old_tree(dirs)
    }

    /// Returns the directory's old tree, provided the directory had the same ids in the old state.
    fn old_tree(&self, dirs: &[FileId]) -> RecordResult<Option<Option<Oid>>> {
        let (Some((old, root)), Some(first)) = (self.old, dirs.first()) else {
            return Ok(None);
        };
        let mut names = Vec::new();
        let mut at = *first;
        while at != FileId::ROOT && names.len() < DEPTH_MAX {
            let Some(place) = old.name_entry(self.src, at)? else {
                return Ok(None);
            };
            names.push(place.name);
            at = place.parent;
        }

        let mut group = vec![FileId::ROOT];
        let mut tree = Some(root);
        for name in names.iter().rev() {
            group = visible::dirs_at(self.src, old, &group, name)?;
            let name = escape(self.src, name.as_bytes(), FileKind::Dir, &NO_BLOB)?;
            let entry =
                tree.map_or(Ok(None), |tree| git_tree::find(self.src.objs, &tree, &name))?;
            tree = entry.filter(TreeEntry::is_tree).map(|e| e.id);
        }
        Ok((group == dirs).then_some(tree))
    }

    fn open(&self, name: Vec<u8>, dirs: &[FileId]) -> RecordResult<ProjectionFrame> {
        let mut frame = ProjectionFrame {
            name,
            old: None,
            entries: GitTreeEdits::new(),
            subdirs: Vec::new(),
        };
        let changed = dirs.iter().filter_map(|d| self.changed.get(d));
        let names: BTreeSet<&EntryName> = changed.flatten().collect();
        // A name that affects its siblings forces a full rebuild of the directory.
        let simple = !names.iter().copied().any(conflict::affects_siblings);
        let kept = if simple { self.old_tree(dirs)? } else { None };
        let (Some(kept), Some((old, _))) = (kept, self.old) else {
            for visible in visible::list(self.src, self.new, dirs)? {
                self.add(&mut frame, &visible)?;
            }
            return Ok(frame);
        };
        frame.old = kept;
        for name in &names {
            for visible in visible::entries_for_name(self.src, old, dirs, name)? {
                frame.entries.insert(git_name(self.src, &visible)?, None);
            }
        }
        for name in &names {
            for visible in visible::entries_for_name(self.src, self.new, dirs, name)? {
                self.add(&mut frame, &visible)?;
            }
        }
        Ok(frame)
    }

    fn add(&self, frame: &mut ProjectionFrame, visible: &VisibleEntry) -> RecordResult<()> {
        if !visible.kind.is_in_git() {
            return Ok(());
        }
        let name = git_name(self.src, visible)?;
        if visible.kind == FileKind::Dir {
            frame.subdirs.push((name, visible.dirs.clone()));
            return Ok(());
        }
        let blob = blob_of(self.src.objs, visible)?;
        let entry = TreeEntry::new(mode_of(visible), name.clone(), blob);
        frame.entries.insert(name, Some(entry));
        Ok(())
    }
}

fn insert_tree(frame: &mut ProjectionFrame, name: Vec<u8>, tree: Option<Oid>) {
    if let Some(id) = tree {
        let entry = TreeEntry::new(TREE, name.clone(), id);
        frame.entries.insert(name, Some(entry));
    }
}

/// Returns the blob for a git tree: the content, or a git-lfs pointer for a large file.
///
/// # Errors
/// Fails if the store cannot be read or written.
pub fn blob_of(objs: &dyn ObjectStore, visible: &VisibleEntry) -> RecordResult<Oid> {
    if visible.kind != FileKind::Large {
        return Ok(visible.blob);
    }
    // Only a faulty member writes an invalid manifest head. Expose the raw blob instead of failing.
    match manifest::parse_head(&objs.get(&visible.blob, ObjectKind::Blob)?) {
        Ok(head) => Ok(objs.put(ObjectKind::Blob, pointer::pointer(&head))?),
        Err(_) => Ok(visible.blob),
    }
}

/// Returns the git mode of an entry.
#[must_use]
pub fn mode_of(visible: &VisibleEntry) -> u32 {
    match visible.kind {
        FileKind::Dir => TREE,
        FileKind::File | FileKind::Large if visible.mode & 0o100 != 0 => EXECUTABLE,
        FileKind::Symlink => LINK,
        FileKind::Gitlink => GITLINK,
        _ => FILE,
    }
}
