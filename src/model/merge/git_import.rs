//! Converts a commit pushed by a git client into record changes (merge rules 12 and 13).
//!
//! The importer compares the pushed tree with the content tree of the base state and treats every
//! differing path as a user operation. A removed and an added path count as a move if git would
//! call them a rename. New entries take the stored owner of their directory.
//!
//! New files get ids derived from the path, so nodes importing the same commit independently agree.
//! The upper half is a hash of the directory path, keeping siblings close in the tries, with the
//! top bit set. Random branch ids must have the top bit clear. The lower half is a hash of the name
//! and, if the id is taken, of the commit id.

mod directories;
mod moved_directories;
pub(super) mod renames;
mod times;

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::id::{FileId, Oid};
use cellfs_base::name::EntryName;
use cellfs_storage::git::objects::{ObjectKind, id_of};

use self::directories::PushedDirectories;
use self::moved_directories::MovedDirectories;
pub use self::moved_directories::lookup_git_path;
use self::renames::RenameCandidate;
use self::times::TouchedFiles;
use crate::merge::directory_renames::DirectoryRename;
use crate::merge::escape::{git_name, unescape};
use crate::merge::intent;
use crate::merge::intent::{EntryTarget, IntentContext};
use crate::merge::project::{blob_of, mode_of};
use crate::merge::unrecorded::UnrecordedCommits;
use crate::merge::visible;
use crate::merge::visible::{EntryRole, VersionRef, VisibleEntry, default_mode};
use crate::record::change::{MetadataUpdate, RecordChange};
use crate::record::git_tree;
use crate::record::git_tree::{EXECUTABLE, TreeEntry};
use crate::record::model::{FileKind, NO_BLOB};
use crate::record::state::RecordState;
use crate::record::{RecordResult, RecordStore};

/// Marks path-derived file ids, in the `branch` field.
pub const PATH_BIT: u64 = 1 << 63;

/// The result of importing a pushed commit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImportedChanges {
    /// The changes, relative to the base state.
    pub changes: Vec<RecordChange>,
    /// Paths skipped because a name is invalid on Linux.
    pub refused: Vec<Vec<u8>>,
}

/// A pushed commit and the base state of the commit.
#[derive(Clone, Copy, Debug)]
pub struct PushedCommit<'a> {
    /// The base state.
    pub base: &'a RecordState,
    /// The content tree of the base state, after `directory_moves`.
    pub base_tree: Oid,
    /// The directories that move with all their entries.
    pub directory_moves: &'a [DirectoryRename],
    /// The commit.
    pub commit: Oid,
    /// The commit's tree.
    pub tree: Oid,
    /// The current, possibly newer state. Used to avoid reusing file ids.
    pub current: &'a RecordState,
    /// Ancestor commits without local records.
    pub unrecorded: &'a UnrecordedCommits,
    /// The modification time of what the push changes, in nanoseconds since 1970. The date of the commit
    /// would not do, because it can be old.
    pub now_ns: i64,
}

/// Computes the record changes for a pushed commit.
///
/// # Errors
/// Fails if a tree or state cannot be read.
pub fn import_commit(
    src: RecordStore<'_>,
    pushed: PushedCommit<'_>,
) -> RecordResult<ImportedChanges> {
    let state = pushed.base;
    let ctx = IntentContext { src, state };
    let mut importer = CommitImporter {
        ctx,
        pushed,
        moved: MovedDirectories::read(ctx, pushed.directory_moves)?,
        touched: TouchedFiles::default(),
        todo: Vec::new(),
        added: Vec::new(),
        removed: Vec::new(),
        removed_paths: Vec::new(),
        directories: PushedDirectories::default(),
        rewritten: BTreeSet::new(),
        acted: Vec::new(),
        out: ImportedChanges::default(),
    };
    let root = visible::root_fields(src, pushed.base)?;
    importer.todo.push(ImportTreePair {
        path: Vec::new(),
        dirs: vec![FileId::ROOT],
        owner: InheritedOwner {
            uid: root.owner(),
            gid: root.group(),
        },
        old: Some(pushed.base_tree),
        new: pushed.tree,
    });
    while let Some(pair) = importer.todo.pop() {
        importer.compare(&pair)?;
    }
    importer.finish()
}

/// The stored owner and group that a new entry gets.
#[derive(Clone, Copy)]
struct InheritedOwner {
    uid: Option<u32>,
    gid: Option<u32>,
}

impl InheritedOwner {
    fn of(entry: &VisibleEntry) -> Self {
        Self {
            uid: entry.uid,
            gid: entry.gid,
        }
    }

    fn changes(self, id: FileId) -> impl Iterator<Item = RecordChange> {
        let uid = self.uid.map(MetadataUpdate::SetUid);
        let fields = uid.into_iter().chain(self.gid.map(MetadataUpdate::SetGid));
        fields.map(move |field| RecordChange::Field { id, field })
    }
}

/// The old (optional) and new tree of a directory.
struct ImportTreePair {
    path: Vec<u8>,
    /// The ids of the unified directory.
    dirs: Vec<FileId>,
    owner: InheritedOwner,
    old: Option<Oid>,
    new: Oid,
}

/// A file added by the pushed commit.
struct PushedNewFile {
    path: Vec<u8>,
    dirs: Vec<FileId>,
    owner: InheritedOwner,
    name: EntryName,
    entry: TreeEntry,
}

struct CommitImporter<'a> {
    ctx: IntentContext<'a>,
    pushed: PushedCommit<'a>,
    moved: MovedDirectories,
    touched: TouchedFiles,
    todo: Vec<ImportTreePair>,
    added: Vec<PushedNewFile>,
    removed: Vec<VisibleEntry>,
    /// The path of each entry in `removed`.
    removed_paths: Vec<Vec<u8>>,
    directories: PushedDirectories,
    /// Rewritten paths. Such paths need no re-assertion against unrecorded commits.
    rewritten: BTreeSet<Vec<u8>>,
    /// Entries rewritten, moved or deleted.
    acted: Vec<VisibleEntry>,
    out: ImportedChanges,
}

impl CommitImporter<'_> {
    fn compare(&mut self, pair: &ImportTreePair) -> RecordResult<()> {
        let objs = self.ctx.src.objs;
        if pair.old == Some(pair.new) && !self.moved.reaches(&pair.path) {
            return Ok(());
        }
        let old = git_tree::read_by_name(objs, pair.old)?;
        let new = git_tree::read_by_name(objs, Some(pair.new))?;
        // List the state too, because the old git tree omits entries such as empty directories.
        let mut seen: BTreeMap<Vec<u8>, VisibleEntry> = BTreeMap::new();
        for s in self.moved.list_staying(self.ctx, &pair.dirs)? {
            seen.insert(git_name(self.ctx.src, &s)?, s);
        }
        for (name, visible) in &seen {
            if old.contains_key(name) && !new.contains_key(name) {
                self.remove_entry(&pair.path, visible)?;
            }
        }
        for (name, entry) in new {
            let is_on_the_way =
                || entry.is_tree() && self.moved.reaches(&git_tree::join_path(&pair.path, &name));
            if old.get(&name) != Some(&entry) || is_on_the_way() {
                let was = old.get(&name).filter(|o| o.is_tree()).map(|o| o.id);
                self.import_entry(pair, seen.get(&name), was, entry)?;
            }
        }
        Ok(())
    }

    fn import_entry(
        &mut self,
        pair: &ImportTreePair,
        visible: Option<&VisibleEntry>,
        was: Option<Oid>,
        entry: TreeEntry,
    ) -> RecordResult<()> {
        let path = git_tree::join_path(&pair.path, &entry.name);
        let Ok(name) = EntryName::new(unescape(&entry.name)) else {
            self.out.refused.push(path);
            return Ok(());
        };
        // A file that becomes a directory, or the reverse, is removed and created anew.
        let kept = visible.filter(|s| (s.kind == FileKind::Dir) == entry.is_tree());
        if let (Some(replaced), None) = (visible, kept) {
            self.remove_entry(&pair.path, replaced)?;
        }
        if entry.is_tree() {
            let arriving = self.moved.arriving_at(&path).cloned();
            if let Some(dir) = &arriving {
                let target = EntryTarget {
                    dirs: &pair.dirs,
                    name: &name,
                };
                let made = intent::rename(self.ctx, dir, target, None, dir.id())?;
                self.out.changes.extend(made);
                self.touched.note_departure(dir);
            }
            let kept = arriving.as_ref().or(kept);
            let dirs = match kept {
                Some(dir) => dir.dirs.clone(),
                None => vec![self.make_dir(pair, &name, &path)?],
            };
            self.todo.push(ImportTreePair {
                path,
                dirs,
                owner: kept.map_or(pair.owner, InheritedOwner::of),
                old: was,
                new: entry.id,
            });
        } else if let Some(file) = kept {
            self.rewrite(&path, file, &entry)?;
        } else {
            self.added.push(PushedNewFile {
                path,
                dirs: pair.dirs.clone(),
                owner: pair.owner,
                name,
                entry,
            });
        }
        Ok(())
    }

    fn make_dir(
        &mut self,
        parent: &ImportTreePair,
        name: &EntryName,
        path: &[u8],
    ) -> RecordResult<FileId> {
        let dirs = &parent.dirs;
        let id = self.id_for_new(dirs, name, path)?;
        let target = EntryTarget { dirs, name };
        let made = intent::create(target, id, (FileKind::Dir, NO_BLOB));
        self.out.changes.extend(made);
        if !self.is_unrecorded(target, id) {
            self.out.changes.extend(parent.owner.changes(id));
            self.directories.created.insert(path.to_vec(), id);
        }
        Ok(id)
    }

    /// Returns whether another node has created an entry, whose attributes come with that node's records.
    fn is_unrecorded(&self, at: EntryTarget<'_>, id: FileId) -> bool {
        let mut unrecorded = self.pushed.unrecorded.ids(at.dirs, at.name);
        unrecorded.any(|known| known == id)
    }

    fn rewrite(
        &mut self,
        path: &[u8],
        visible: &VisibleEntry,
        entry: &TreeEntry,
    ) -> RecordResult<()> {
        let fresh = self.id_for(path)?;
        self.rewritten.insert(path.to_vec());
        self.acted.push(visible.clone());
        let (kind, blob) = self.content_of(visible, entry)?;
        let mut made = if visible.links > 0 {
            // git has no hard links, so the changed name becomes an independent file.
            let mut made = intent::delete(self.ctx, visible)?;
            made.extend(intent::create(visible.target(), fresh, (kind, blob)));
            made
        } else if kind == FileKind::Gitlink
            && visible.kind == kind
            && visible.role != EntryRole::Main
        {
            // A link beside its submodule's directory keeps its id, which ties the two together.
            let base = visible.versions.iter().map(|v| v.content).collect();
            vec![RecordChange::write(visible.id(), base, (kind, blob))]
        } else {
            intent::write(self.ctx, visible, (kind, blob), fresh)?
        };
        self.supersede_unrecorded(&mut made, path);
        if (kind, blob) != visible.content() {
            self.touched.note_content(&made);
        }
        // Writing a conflict copy may create a new file, still without a mode.
        let added = intent::creates_file(&made);
        self.out.changes.extend(made);
        if added {
            let owner = InheritedOwner::of(visible);
            self.out.changes.extend(owner.changes(fresh));
        }
        if entry.mode != mode_of(visible) && kind.posix_kind() == FileKind::File {
            let field = set_mode(visible.mode, entry.mode);
            let changes = if added {
                vec![RecordChange::Field { id: fresh, field }]
            } else {
                intent::set_fields(visible, &[field])
            };
            self.out.changes.extend(changes);
        }
        Ok(())
    }

    /// Returns the new content for a tree entry. A pointer to the current large file means
    /// unchanged content.
    fn content_of(
        &self,
        visible: &VisibleEntry,
        entry: &TreeEntry,
    ) -> RecordResult<intent::TypedBlob> {
        let kind = entry.kind();
        let is_same_pointer = kind == FileKind::File
            && visible.kind == FileKind::Large
            && blob_of(self.ctx.src.objs, visible)? == entry.id;
        Ok(if is_same_pointer {
            (visible.kind, visible.blob)
        } else {
            (kind, entry.id)
        })
    }

    /// Removes an entry recursively. File deletions are deferred for move detection.
    fn remove_entry(&mut self, dir_path: &[u8], visible: &VisibleEntry) -> RecordResult<()> {
        self.touched.note_departure(visible);
        let mut dirs = Vec::new();
        let path = git_tree::join_path(dir_path, visible.name.as_bytes());
        let mut todo = vec![(path, visible.clone())];
        while let Some((path, s)) = todo.pop() {
            if s.kind == FileKind::Dir {
                for child in self.moved.list_staying(self.ctx, &s.dirs)? {
                    todo.push((git_tree::join_path(&path, child.name.as_bytes()), child));
                }
                self.directories.removed.insert(path, s.clone());
                dirs.push(s);
            } else {
                self.removed.push(s);
                self.removed_paths.push(path);
            }
        }
        // Inner directories first.
        for dir in dirs.iter().rev() {
            let made = intent::delete(self.ctx, dir)?;
            self.out.changes.extend(made);
        }
        Ok(())
    }

    fn finish(mut self) -> RecordResult<ImportedChanges> {
        self.reassert_reverted()?;
        let mut moves = self.detect_moves()?;
        for (path, index) in &moves {
            self.directories
                .note_move(&self.removed_paths[*index], path);
        }
        for DirectoryRename { from, to } in self.pushed.directory_moves {
            self.directories.note_move(from, to);
        }
        self.out.changes.extend(self.directories.changes());
        moves.extend(self.pair_namesakes(&moves));

        let added = std::mem::take(&mut self.added);
        let mut removed = std::mem::take(&mut self.removed);
        for new in &added {
            let from = moves.get(&new.path).and_then(|i| removed.get(*i));
            self.create_or_move(new, from)?;
        }

        let moved: BTreeSet<usize> = moves.into_values().collect();
        let ended: Vec<VersionRef> = removed.iter().flat_map(|s| s.versions.clone()).collect();
        for (i, visible) in removed.iter().enumerate() {
            if !moved.contains(&i) {
                let made = intent::delete_in_batch(self.ctx, visible, &ended)?;
                self.out.changes.extend(made);
            }
        }
        self.acted.append(&mut removed);
        self.preserve_link_copies()?;
        self.touched
            .append_to(&mut self.out.changes, self.pushed.now_ns);
        Ok(self.out)
    }

    /// Turns the untouched conflict copies of a hard-linked file into independent files if the
    /// commit removes every name. The copies would otherwise vanish, because no single deletion
    /// sees the last name.
    fn preserve_link_copies(&mut self) -> RecordResult<()> {
        let src = self.ctx.src;
        let base = self.pushed.base;
        let linked = self.acted.iter().filter(|s| s.has_other_names());
        let files: BTreeSet<FileId> = linked.map(VisibleEntry::id).collect();
        for id in files {
            let Some(record) = base.record(src, id)? else {
                continue;
            };
            let is_acted = |s: &VisibleEntry| self.acted.iter().any(|a| is_same(a, s));
            let mut all_gone = true;
            let mut copies = Vec::new();
            for place in base.name_entries(src, &record)? {
                let dirs = visible::unified_dir_ids(src, base, place.parent)?;
                let mut group = visible::entries_for_name(src, base, &dirs, &place.name)?;
                group.retain(|s| s.versions.iter().any(|v| v.id == id));
                // If a different file won the name, the linked file appears as a conflict copy.
                let is_name =
                    |s: &VisibleEntry| s.role == EntryRole::Main || !s.link_records.is_empty();
                all_gone &= match group.iter().find(|s| is_name(s)) {
                    Some(name) => is_acted(name),
                    None => group.iter().all(is_acted),
                };
                copies.extend(group.into_iter().filter(|s| !is_name(s) && !is_acted(s)));
            }
            if !all_gone {
                continue;
            }
            for copy in copies {
                let dir = copy.parents.first().copied().unwrap_or(FileId::ROOT);
                let place = [&dir.as_u128().to_be_bytes()[..], copy.name.as_bytes()].concat();
                let own = path_id(&place, Some(self.pushed.commit));
                let mut made = intent::delete(self.ctx, &copy)?;
                made.extend(intent::create_from(copy.target(), own, &copy));
                self.out.changes.extend(made);
            }
        }
        Ok(())
    }

    /// Detects moves. Maps an added path to the index of the matching removed entry.
    fn detect_moves(&self) -> RecordResult<BTreeMap<Vec<u8>, usize>> {
        let mut removed: BTreeMap<intent::TypedBlob, Vec<usize>> = BTreeMap::new();
        for (i, visible) in self.removed.iter().enumerate() {
            // A moved link needs a new id: its directory may stay at the old place.
            if visible.kind == FileKind::Gitlink {
                continue;
            }
            let blob = blob_of(self.ctx.src.objs, visible)?;
            let bytes = (visible.kind.posix_kind(), blob);
            removed.entry(bytes).or_default().push(i);
        }

        let mut added: BTreeMap<intent::TypedBlob, Vec<&PushedNewFile>> = BTreeMap::new();
        for new in &self.added {
            let bytes = (new.entry.kind(), new.entry.id);
            added.entry(bytes).or_default().push(new);
        }

        let mut out = BTreeMap::new();
        let mut taken = BTreeSet::new();
        // File ids in unrecorded commits identify moves exactly.
        let ids: BTreeMap<FileId, usize> = self
            .removed
            .iter()
            .enumerate()
            .map(|(i, visible)| (visible.id(), i))
            .collect();
        for new in &self.added {
            let mut known = self.pushed.unrecorded.ids(&new.dirs, &new.name);
            if let Some(i) = known.find_map(|id| ids.get(&id))
                && taken.insert(*i)
            {
                out.insert(new.path.clone(), *i);
            }
        }

        // Otherwise match by unique content. Empty files are equal by coincidence and never match.
        let empty = id_of(ObjectKind::Blob, b"");
        for (bytes, removed) in removed.iter().filter(|((_, blob), _)| *blob != empty) {
            let new = added.get(bytes).map(Vec::as_slice);
            if let ([i], Some([new])) = (removed.as_slice(), new)
                && !out.contains_key(&new.path)
                && taken.insert(*i)
            {
                out.insert(new.path.clone(), *i);
            }
        }
        out.extend(self.pair_similar_files(&out, &taken)?);
        Ok(out)
    }

    /// Finds the moves among the regular files that `moves` and `taken` leave over.
    fn pair_similar_files(
        &self,
        moves: &BTreeMap<Vec<u8>, usize>,
        taken: &BTreeSet<usize>,
    ) -> RecordResult<Vec<(Vec<u8>, usize)>> {
        // git sees only the pointer of a large file. An edit of a hard link would change other paths.
        let mut indices = Vec::new();
        let mut removed = Vec::new();
        for (i, (old, path)) in self.removed.iter().zip(&self.removed_paths).enumerate() {
            if old.kind == FileKind::File && intent::is_plain_file(old) && !taken.contains(&i) {
                let blob = old.blob;
                indices.push(i);
                removed.push(RenameCandidate { path, blob });
            }
        }
        let mut added = Vec::new();
        for new in &self.added {
            // A file that a node has made has an identity already, whatever it resembles.
            let is_known = self
                .pushed
                .unrecorded
                .ids(&new.dirs, &new.name)
                .next()
                .is_some();
            if new.entry.kind() == FileKind::File && !is_known && !moves.contains_key(&new.path) {
                let path = &new.path;
                let blob = new.entry.id;
                added.push(RenameCandidate { path, blob });
            }
        }

        let read = |blob: &Oid| renames::read_blob_or_nothing(self.ctx.src.objs, blob);
        let pairs = renames::find_renames(&removed, &added, &read)?.into_iter();
        let to_move = |(old, new): (usize, usize)| (added[new].path.to_vec(), indices[old]);
        Ok(pairs.map(to_move).collect())
    }

    /// Finds the files that keep their names in a renamed directory, however much they change.
    fn pair_namesakes(&self, moves: &BTreeMap<Vec<u8>, usize>) -> Vec<(Vec<u8>, usize)> {
        let taken = BTreeSet::from_iter(moves.values());
        let mut left_over = BTreeMap::new();
        for (i, (old, path)) in self.removed.iter().zip(&self.removed_paths).enumerate() {
            if intent::is_plain_file(old) && !taken.contains(&i) {
                left_over.insert(path, i);
            }
        }
        let pair = |new: &PushedNewFile| {
            let mut known = self.pushed.unrecorded.ids(&new.dirs, &new.name);
            let is_paired = known.next().is_some() || moves.contains_key(&new.path);
            if is_paired || new.entry.kind() != FileKind::File {
                return None;
            }
            let old = left_over.remove(&self.directories.former_path(&new.path)?)?;
            Some((new.path.clone(), old))
        };
        self.added.iter().filter_map(pair).collect()
    }

    fn create_or_move(
        &mut self,
        new: &PushedNewFile,
        from: Option<&VisibleEntry>,
    ) -> RecordResult<()> {
        let dirs = &new.dirs;
        let name = &new.name;
        let fresh = self.id_for_new(dirs, name, &new.path)?;
        let target = EntryTarget { dirs, name };
        let bytes = match from {
            Some(from) => self.content_of(from, &new.entry)?,
            None => (new.entry.kind(), new.entry.id),
        };
        let kind = bytes.0;
        let mut made = match from {
            Some(from) => intent::rename(self.ctx, from, target, None, fresh)?,
            None => intent::create(target, fresh, bytes),
        };
        self.write_pushed_content(&mut made, new, from, bytes, fresh);
        if from.is_none_or(|from| from.content() != bytes) {
            self.touched.note_content(&made);
        }
        let is_here = |c: &RecordChange| match c {
            RecordChange::Move { id, .. } => Some((*id, from.map_or(0o644, |f| f.mode))),
            RecordChange::Create { id, .. } => {
                Some((*id, from.map_or_else(|| default_mode(kind), |f| f.mode)))
            }
            _ => None,
        };
        let here = made.iter().find_map(is_here);
        self.out.changes.extend(made);
        if let Some((id, _)) = here
            && from.is_none_or(|moved| moved.uid.is_none() && moved.gid.is_none())
            && !self.is_unrecorded(target, id)
        {
            let owner = self.directories.owner_above(&new.path);
            let changes = owner.unwrap_or(new.owner).changes(id);
            self.out.changes.extend(changes);
        }
        if let Some((id, mode)) = here
            && kind.posix_kind() == FileKind::File
            && (mode & 0o100 != 0) != (new.entry.mode == EXECUTABLE)
        {
            let field = set_mode(mode, new.entry.mode);
            self.out.changes.push(RecordChange::Field { id, field });
        }
        Ok(())
    }

    /// Returns the id for a new file. Prefers an unused id that an unrecorded commit has assigned.
    fn id_for_new(&self, dirs: &[FileId], name: &EntryName, path: &[u8]) -> RecordResult<FileId> {
        for id in self.pushed.unrecorded.ids(dirs, name) {
            let is_born = |c: &RecordChange| matches!(c, RecordChange::Create { id: other, .. } if *other == id);
            if !self.out.changes.iter().any(is_born) && !self.is_taken(id)? {
                return Ok(id);
            }
        }
        self.id_for(path)
    }

    fn is_taken(&self, id: FileId) -> RecordResult<bool> {
        Ok(self.ctx.record(id)?.is_some()
            || self.pushed.current.record(self.ctx.src, id)?.is_some())
    }

    /// Makes the writes also replace the versions from unrecorded commits.
    fn supersede_unrecorded(&self, made: &mut [RecordChange], path: &[u8]) {
        for change in made {
            if let RecordChange::Write { base, .. } = change {
                base.extend(self.pushed.unrecorded.dots(path));
            }
        }
    }

    /// Adds a write for a created or moved file if the content changed or unrecorded versions must
    /// be replaced.
    fn write_pushed_content(
        &self,
        made: &mut Vec<RecordChange>,
        new: &PushedNewFile,
        from: Option<&VisibleEntry>,
        content: intent::TypedBlob,
        fresh: FileId,
    ) {
        let dots = self.pushed.unrecorded.dots(&new.path);
        let same = from.is_none_or(|f| f.content() == content);
        if same && dots.is_empty() {
            return;
        }

        let moved = made.iter().find_map(|c| match c {
            RecordChange::Move { id, .. } => Some(*id),
            _ => None,
        });
        let id = moved.unwrap_or(fresh);
        let versions = from.map_or(&[][..], |f| &f.versions);
        let own = versions.iter().filter(|v| v.id == id).map(|v| v.content);
        made.push(RecordChange::write(id, own.chain(dots).collect(), content));
    }

    /// Re-asserts files changed by an unrecorded commit and reverted by the push. The late records
    /// would otherwise undo the revert.
    fn reassert_reverted(&mut self) -> RecordResult<()> {
        let unrecorded = self.pushed.unrecorded;
        for path in unrecorded.paths() {
            if self.rewritten.contains(path) || self.added.iter().any(|b| b.path == path) {
                continue;
            }
            let Some(visible) = lookup_git_path(self.ctx, path)? else {
                continue;
            };
            if visible.kind == FileKind::Dir || self.removed.iter().any(|g| is_same(g, &visible)) {
                continue;
            }
            let fresh = self.id_for(path)?;
            let mut made = intent::reassert(self.ctx, &visible, fresh)?;
            self.supersede_unrecorded(&mut made, path);
            // On the node that made the unrecorded commit, the content changes back.
            self.touched.note_content(&made);
            self.out.changes.extend(made);
        }
        Ok(())
    }

    fn id_for(&self, path: &[u8]) -> RecordResult<FileId> {
        let mut id = path_id(path, None);
        let mut salt = self.pushed.commit;
        // A file that the folder moved elsewhere still has the id of its first path.
        while self.is_taken(id)? {
            id = path_id(path, Some(salt));
            salt = id_of(ObjectKind::Blob, salt.as_slice());
        }
        Ok(id)
    }
}

/// Derives the id of an imported file from `path`. Pass `commit` if the plain id is already taken.
#[must_use]
pub fn path_id(path: &[u8], commit: Option<Oid>) -> FileId {
    let slash = path.iter().rposition(|b| *b == b'/');
    let (dir, name) = path.split_at(slash.unwrap_or(0));
    let half = |bytes: &[u8], commit: Option<Oid>| {
        let mut hasher = blake3::Hasher::new();
        hasher.update(b"git\0");
        if let Some(commit) = commit {
            hasher.update(commit.as_slice());
        }
        hasher.update(bytes);
        let mut out = [0; 8];
        hasher.finalize_xof().fill(&mut out);
        u64::from_be_bytes(out)
    };
    FileId {
        branch: half(dir, None) | PATH_BIT,
        n: half(name, commit),
    }
}

fn is_same(a: &VisibleEntry, b: &VisibleEntry) -> bool {
    (&a.parents, &a.name) == (&b.parents, &b.name)
}

/// Applies git's executable flag to the mode `was`, preserving the remaining bits.
fn set_mode(was: u32, git: u32) -> MetadataUpdate {
    MetadataUpdate::SetMode(if git == EXECUTABLE {
        was | 0o100 | ((was & 0o444) >> 2)
    } else {
        was & !0o111
    })
}
