//! Turns a request to write, create, delete, rename or copy a path into one commit.
//!
//! Invariant: conditions are evaluated on the volume's worker, against the view that the commit
//! builds on. Two conditional writes to one node can therefore not both succeed.

use std::collections::BTreeMap;

use super::{PathError, PathResult, TREE_ENTRIES_MAX, is_reserved};
use crate::base::clock;
use crate::base::id::{FileId, Oid};
use crate::base::name::EntryName;
use crate::base::path::VolumePath;
use crate::base::precondition::{ConditionVerdict, RequestConditions};
use crate::fs::acl;
use crate::model::history::snapshot::SnapshotEntry;
use crate::model::merge::intent;
use crate::model::merge::intent::{EntryTarget, IntentContext, TypedBlob};
use crate::model::merge::visible;
use crate::model::merge::visible::VisibleEntry;
use crate::model::record::change::{MetadataUpdate, RecordChange};
use crate::model::record::model::{FileKind, XattrName};
use crate::volume::inode_table::null_oid;
use crate::volume::view::View;
use crate::volume::{ChangeRequest, Volume};

const UMASK: u32 = 0o022;
/// The set-user-id and set-group-id bits, which a write removes.
const SET_IDS: u32 = 0o6000;
const CAPABILITY_XATTR: &[u8] = b"security.capability";

/// The content of a write.
#[derive(Debug)]
pub enum NewContent {
    /// The bytes of a small file.
    Bytes(Vec<u8>),
    /// The manifest head of a large file whose chunks are durable.
    Large(Oid),
}

/// A change of one path. Missing parent directories are created.
#[derive(Debug)]
pub enum PathEdit {
    /// Creates or replaces a file.
    Write(NewContent),
    /// Creates a directory, unless it exists.
    MakeDirectory,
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
}

/// A change with its conditions and author.
#[derive(Debug)]
pub struct EditRequest {
    /// The path to change.
    pub path: VolumePath,
    /// The change.
    pub edit: PathEdit,
    /// Conditions on the entry at `path`.
    pub conditions: RequestConditions,
    /// The name of the token.
    pub author: String,
    /// The author may change only some paths, so a write must not reach a file's other names.
    pub is_confined: bool,
}

/// The result of a change.
#[derive(Debug)]
pub struct EditOutcome {
    /// Whether the written path did not exist before.
    pub is_created: bool,
    /// The view directly after the change.
    pub view: View,
}

/// Commits a change durably.
///
/// # Errors
/// Fails without any change if a condition does not hold, an entry is in the way, or the disk fails.
pub fn edit(volume: &std::sync::Arc<Volume>, mut request: EditRequest) -> PathResult<EditOutcome> {
    // A large file that was just closed at the path must be committed first.
    drop(volume.settled_view(&request.path));
    if let PathEdit::Transfer { to, .. } = &request.edit {
        drop(volume.settled_view(to));
    }
    let bytes = match &mut request.edit {
        PathEdit::Write(NewContent::Bytes(bytes)) => Some(std::mem::take(bytes)),
        _ => None,
    };
    let (author, source) = (request.author.clone(), volume.clone());
    let done = volume.apply_client_changes(author, bytes, move |view, blob, allocate| {
        let mut planner = EditPlanner {
            context: IntentContext {
                src: source.source(view),
                state: &view.state,
            },
            allocate,
            now: clock::now_ns(),
            is_confined: request.is_confined,
            is_empty_volume: view.heads.is_empty(),
            changes: Vec::new(),
        };
        let (output, message) = planner.plan(&request, blob)?;
        PathResult::Ok(ChangeRequest {
            changes: planner.changes,
            message,
            output,
        })
    });
    let (is_created, view) = done??;
    Ok(EditOutcome { is_created, view })
}

/// A directory, with the attributes that new entries inherit.
struct ParentAttributes {
    dirs: Vec<FileId>,
    owner: (Option<u32>, Option<u32>),
    mode: u32,
    xattrs: BTreeMap<XattrName, Vec<u8>>,
}

/// A name in an existing or planned directory, with the entry that has the name now.
struct EditTarget {
    parent: ParentAttributes,
    name: EntryName,
    entry: Option<VisibleEntry>,
}

struct EditPlanner<'a> {
    context: IntentContext<'a>,
    allocate: &'a mut dyn FnMut() -> FileId,
    now: i64,
    is_confined: bool,
    is_empty_volume: bool,
    changes: Vec<RecordChange>,
}

impl EditPlanner<'_> {
    /// Plans the changes. Returns whether a path is created, and the commit message.
    ///
    /// The message names no deleted or moved-away file, because clones may not know of that file.
    fn plan(&mut self, request: &EditRequest, blob: Option<Oid>) -> PathResult<(bool, String)> {
        let path = &request.path;
        if path.is_root() && matches!(request.edit, PathEdit::MakeDirectory) {
            // Other nodes learn of a new volume through its first commit.
            if self.is_empty_volume {
                self.touch(&[FileId::ROOT]);
            }
            return Ok((self.is_empty_volume, "Create the volume".to_owned()));
        }
        let creates = matches!(request.edit, PathEdit::Write(_) | PathEdit::MakeDirectory);
        let target = self.locate(path, creates)?;
        let source = target.as_ref().and_then(|it| it.entry.clone());
        check_conditions(request, source.as_ref())?;
        let missing = || PathError::NotFound(path.clone());
        let target = target.ok_or_else(missing)?;
        match &request.edit {
            PathEdit::Write(content) => {
                let content = match content {
                    NewContent::Large(head) => (FileKind::Large, *head),
                    NewContent::Bytes(_) => (FileKind::File, blob.unwrap_or_else(null_oid)),
                };
                self.write(path, &target, content, 0o666)?;
                Ok((source.is_none(), format!("Write {}", target.name)))
            }
            PathEdit::MakeDirectory => {
                match &source {
                    None => drop(self.create_directory(&target.parent, &target.name)),
                    Some(entry) if entry.kind == FileKind::Dir => {}
                    Some(_) => return Err(PathError::NotDirectory(path.clone())),
                }
                Ok((source.is_none(), "Create a directory".to_owned()))
            }
            PathEdit::Delete { is_recursive } => {
                self.delete(path, source.ok_or_else(missing)?, *is_recursive)?;
                self.touch(&target.parent.dirs);
                Ok((false, "Delete".to_owned()))
            }
            PathEdit::Transfer {
                to,
                is_copy,
                overwrites,
            } => {
                let source = source.ok_or_else(missing)?;
                if to.starts_with(path) {
                    return Err(PathError::IntoItself(path.clone()));
                }
                let destination = self.locate(to, true)?.ok_or_else(missing)?;
                match &destination.entry {
                    Some(old) if old.kind == FileKind::Dir => {
                        return Err(PathError::IsDirectory(to.clone()));
                    }
                    Some(_) if !overwrites || source.kind == FileKind::Dir => {
                        return Err(PathError::Exists(to.clone()));
                    }
                    _ if *is_copy => self.copy((path, source), (to, &destination))?,
                    _ => self.rename(&source, &destination)?,
                }
                let verb = if *is_copy { "Copy" } else { "Move" };
                let message = format!("{verb} to {}", destination.name);
                Ok((destination.entry.is_none(), message))
            }
        }
    }

    fn lookup(&self, dirs: &[FileId], name: &EntryName) -> PathResult<Option<VisibleEntry>> {
        let IntentContext { src, state } = self.context;
        Ok(visible::lookup(src, state, dirs, name)?)
    }

    /// Finds the parent of a path. Returns `None` if the parent is missing, unless `creates`.
    fn locate(&mut self, path: &VolumePath, creates: bool) -> PathResult<Option<EditTarget>> {
        let mut names = path.names();
        let name = names.pop().filter(|_| !is_reserved(path));
        let name = name.ok_or_else(|| PathError::Reserved(path.clone()))?;
        let root = visible::root_fields(self.context.src, self.context.state)?;
        let xattrs = root.xattrs.into_iter();
        let mut parent = ParentAttributes {
            dirs: vec![FileId::ROOT],
            owner: (root.uid.map(|it| it.value), root.gid.map(|it| it.value)),
            mode: root.mode.map_or(0, |it| it.value),
            xattrs: xattrs.filter_map(|(k, v)| Some((k, v.value?))).collect(),
        };
        for (depth, step) in names.iter().enumerate() {
            parent = match self.lookup(&parent.dirs, step)? {
                Some(entry) if entry.kind == FileKind::Dir => ParentAttributes {
                    dirs: entry.dirs,
                    owner: (entry.uid, entry.gid),
                    mode: entry.mode,
                    xattrs: entry.xattrs,
                },
                _ if !creates => return Ok(None),
                Some(entry) if entry.kind != FileKind::Gitlink => {
                    let blocker = VolumePath::from_names(&names[..=depth]);
                    return Err(PathError::NotDirectory(blocker));
                }
                _ => self.create_directory(&parent, step),
            };
        }
        let entry = self.lookup(&parent.dirs, &name)?;
        if entry
            .as_ref()
            .is_some_and(|it| it.kind == FileKind::Gitlink)
        {
            return Err(PathError::IsDirectory(path.clone()));
        }
        Ok(Some(EditTarget {
            parent,
            name,
            entry,
        }))
    }

    fn set_fields(&mut self, id: FileId, fields: impl IntoIterator<Item = MetadataUpdate>) {
        let changes = fields.into_iter();
        (self.changes).extend(changes.map(|field| RecordChange::Field { id, field }));
    }

    /// Sets the modification time of a directory, so that programs that poll it see the change.
    fn touch(&mut self, dirs: &[FileId]) {
        if let Some(dir) = dirs.first() {
            self.set_fields(*dir, [MetadataUpdate::SetMtime(self.now)]);
        }
    }

    /// Creates an entry with the owner and default ACL of its directory.
    fn create(
        &mut self,
        (parent, name): (&ParentAttributes, &EntryName),
        content: TypedBlob,
        mode: u32,
    ) -> ParentAttributes {
        let (id, kind) = ((self.allocate)(), content.0.posix_kind());
        let dirs = &parent.dirs;
        (self.changes).extend(intent::create(EntryTarget { dirs, name }, id, content));
        let acl::InitialPermissions { mut mode, xattrs } =
            acl::inherit(&parent.xattrs, kind, mode, UMASK);
        match kind {
            FileKind::Dir => mode |= parent.mode & libc::S_ISGID,
            FileKind::Symlink => mode = 0o777,
            _ => {}
        }
        let mut fields = MetadataUpdate::diff_xattrs(&BTreeMap::new(), &xattrs);
        fields.push(MetadataUpdate::SetMode(mode));
        fields.push(MetadataUpdate::SetMtime(self.now));
        fields.extend(parent.owner.0.map(MetadataUpdate::SetUid));
        fields.extend(parent.owner.1.map(MetadataUpdate::SetGid));
        self.set_fields(id, fields);
        self.touch(dirs);
        ParentAttributes {
            dirs: vec![id],
            owner: parent.owner,
            mode,
            xattrs,
        }
    }

    fn create_directory(
        &mut self,
        parent: &ParentAttributes,
        name: &EntryName,
    ) -> ParentAttributes {
        self.create((parent, name), (FileKind::Dir, null_oid()), 0o777)
    }

    /// Writes a file. `mode` applies to a new file.
    fn write(
        &mut self,
        path: &VolumePath,
        target: &EditTarget,
        content: TypedBlob,
        mode: u32,
    ) -> PathResult<()> {
        let place = (&target.parent, &target.name);
        let Some(old) = &target.entry else {
            self.create(place, content, mode);
            return Ok(());
        };
        if old.kind == FileKind::Dir {
            return Err(PathError::IsDirectory(path.clone()));
        }
        let are_files = [old.kind, content.0].map(FileKind::posix_kind) == [FileKind::File; 2];
        let has_other_names = old.links > 0 || !old.link_records.is_empty();
        if !are_files || self.is_confined && has_other_names {
            self.changes.extend(intent::delete(self.context, old)?);
            self.create(
                place,
                content,
                if are_files { old.mode & 0o777 } else { mode },
            );
            return Ok(());
        }
        // Equal content is a new version too, so that it outranks an earlier concurrent write.
        let written = intent::write_always(self.context, old, content, (self.allocate)())?;
        let written_file = written.iter().rfind(|change| change.blob().is_some());
        let id = written_file.and_then(RecordChange::id);
        let id = id.unwrap_or_else(|| old.id());
        let is_same_file = old.versions.iter().any(|version| version.id == id);
        let mut fields = match is_same_file {
            true => Vec::new(),
            false => intent::attributes_of(old),
        };
        fields.push(MetadataUpdate::SetMtime(self.now));
        if old.mode & SET_IDS != 0 {
            fields.push(MetadataUpdate::SetMode(old.mode & !SET_IDS));
        }
        if old.xattrs.contains_key(CAPABILITY_XATTR) {
            let name = CAPABILITY_XATTR.to_vec();
            fields.push(MetadataUpdate::SetXattr { name, value: None });
        }
        self.changes.extend(written);
        self.set_fields(id, fields);
        Ok(())
    }

    fn children(&self, dir: &VisibleEntry) -> PathResult<Vec<VisibleEntry>> {
        let IntentContext { src, state } = self.context;
        Ok(visible::list(src, state, &dir.dirs)?)
    }

    fn delete(&mut self, path: &VolumePath, top: VisibleEntry, recurses: bool) -> PathResult<()> {
        let mut doomed = vec![top];
        let mut next = 0;
        while let Some(entry) = doomed.get(next) {
            doomed.extend(self.children(entry)?);
            next += 1;
            if doomed.len() > 1 && !recurses {
                return Err(PathError::NotEmpty(path.clone()));
            }
            if doomed.len() > TREE_ENTRIES_MAX {
                return Err(PathError::TooManyEntries(path.clone()));
            }
        }
        // Only conflict copies and hard links depend on what else the commit deletes.
        let is_shared = |it: &&VisibleEntry| it.role != visible::EntryRole::Main || it.links > 0;
        let shared = doomed.iter().filter(is_shared);
        let versions: Vec<_> = shared.flat_map(|it| it.versions.clone()).collect();
        for entry in doomed.iter().rev() {
            (self.changes).extend(intent::delete_in_batch(self.context, entry, &versions)?);
        }
        Ok(())
    }

    fn rename(&mut self, source: &VisibleEntry, to: &EditTarget) -> PathResult<()> {
        let target = EntryTarget {
            dirs: &to.parent.dirs,
            name: &to.name,
        };
        let replaced = to.entry.as_ref();
        let moved = match replaced {
            // Both names are hard links to one file, so only the old name has to go.
            Some(old) if old.id() == source.id() && source.links > 0 => {
                intent::delete(self.context, source)?
            }
            _ => intent::rename(self.context, source, target, replaced, (self.allocate)())?,
        };
        self.changes.extend(moved);
        self.touch(&source.parents);
        self.touch(&to.parent.dirs);
        Ok(())
    }

    fn copy(
        &mut self,
        (from, source): (&VolumePath, VisibleEntry),
        (to, target): (&VolumePath, &EditTarget),
    ) -> PathResult<()> {
        if source.kind != FileKind::Dir {
            return self.write(to, target, (source.kind, source.blob), source.mode & 0o777);
        }
        let place = (&target.parent, &target.name);
        let top = self.create(place, (source.kind, source.blob), source.mode & 0o777);
        let (mut stack, mut count) = (vec![(source, top)], 0);
        while let Some((dir, copy)) = stack.pop() {
            for entry in self.children(&dir)? {
                count += 1;
                if count > TREE_ENTRIES_MAX {
                    return Err(PathError::TooManyEntries(from.clone()));
                }
                let content = (entry.kind, entry.blob);
                let inner = self.create((&copy, &entry.name), content, entry.mode & 0o777);
                if entry.kind == FileKind::Dir {
                    stack.push((entry, inner));
                }
            }
        }
        Ok(())
    }
}

fn check_conditions(request: &EditRequest, entry: Option<&VisibleEntry>) -> PathResult<()> {
    let current = entry.cloned().map(SnapshotEntry::from);
    let current = current.map(|it| (it.tag(), it.mtime.div_euclid(1_000_000_000)));
    let compared = current.as_ref().map(|(tag, at)| (tag.as_str(), Some(*at)));
    match request.conditions.evaluate(compared) {
        ConditionVerdict::Proceed => Ok(()),
        _ => Err(PathError::ConditionFailed(
            request.path.clone(),
            current.map(|(tag, _)| tag),
        )),
    }
}
