//! Turns a batch of writes, new directories and links, attributes, deletions, moves and copies into one commit.
//!
//! Invariants: conditions are evaluated on the volume's worker, against the view that the commit
//! builds on, so two conditional writes to one node cannot both succeed. Every change of a batch sees
//! that view, and nothing is committed unless all changes can be.

mod trees;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use cellfs_base::clock;
use cellfs_base::commit_time::CommitTimes;
use cellfs_base::id::{FileId, Oid};
use cellfs_base::limit::SYMLINK_BYTES_MAX;
use cellfs_base::memory;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_commits::view::View;
use cellfs_model::merge::intent;
use cellfs_model::merge::intent::{EntryTarget, IntentContext, TypedBlob};
use cellfs_model::merge::visible;
use cellfs_model::merge::visible::VisibleEntry;
use cellfs_model::record::change::{MetadataUpdate, RecordChange};
use cellfs_model::record::model::{FileKind, XattrName};
use cellfs_past::version::parse_tag;
use cellfs_storage::git::objects::{MemoryStore, ObjectKind, ObjectStore};

use super::change::{PathChange, PathEdit, WriteAttributes, check_independent, list_copy_sources};
use super::save::SavePlanner;
use super::{PathRefusal, PathResult, is_reserved};
use crate::error::VolumeError;
use crate::fs::xattr::CAPABILITY;
use crate::fs::{acl, patches};
use crate::history::paths::ViewPathResolver;
use crate::inodes::inode_table::null_oid;
use crate::ordered::CommitMode;
use crate::{ChangeRequest, Volume, VolumeResult};

/// What a planned change does.
struct PathEditSummary {
    is_created: bool,
    /// The commit message.
    message: String,
}

const UMASK: u32 = 0o022;
/// The set-user-id and set-group-id bits, which a write removes.
const SET_IDS: u32 = 0o6000;

type Xattrs = BTreeMap<XattrName, Vec<u8>>;

/// The content of a write.
#[derive(Debug)]
pub enum NewContent {
    /// The bytes of a small file.
    Bytes(Vec<u8>),
    /// The manifest head of a large file whose chunks are durable.
    Large(Oid),
}

/// The changes of one commit, with their author.
#[derive(Debug)]
pub struct EditRequest {
    /// The changes. Only a write uses its content.
    pub changes: Vec<(PathChange, NewContent)>,
    /// The name of the token.
    pub author: String,
    /// The author may change only some paths, so a write must not reach a file's other names.
    pub is_confined: bool,
}

/// The result of a batch.
#[derive(Debug)]
pub struct EditOutcome {
    /// For each change, whether the written path did not exist before.
    pub created: Vec<bool>,
    /// The view directly after the commit.
    pub view: View,
}

/// Commits a batch of changes durably.
///
/// # Errors
/// Fails without any change if a condition does not hold, an entry is in the way, two changes depend
/// on each other, or the disk fails.
pub fn edit(volume: &Arc<Volume>, request: EditRequest) -> PathResult<EditOutcome> {
    edit_in(volume, request, CommitMode::Ordinary)
}

/// Like [`edit`], for a caller that has the leases of `mode`.
pub(super) fn edit_in(
    volume: &Arc<Volume>,
    request: EditRequest,
    mode: CommitMode,
) -> PathResult<EditOutcome> {
    check_independent(request.changes.iter().map(|(change, _)| change))?;
    let changes = request.changes.iter().map(|(change, _)| change);
    let paths = changes.flat_map(|change| [&change.path].into_iter().chain(change.destination()));
    volume.settle(&paths.collect::<Vec<_>>())?;
    for source in list_copy_sources(request.changes.iter().map(|(change, _)| change)) {
        check_copy_source(volume, source)?;
    }

    let source = volume.clone();
    let is_confined = request.is_confined;
    let author = request.author.clone();
    let done = volume.apply_client_changes(request.author, mode, move |view, stage, allocate| {
        EditPlanner::new(&source, view, stage, allocate, &author, is_confined)
            .plan_batch(request.changes)
    });
    let (created, view) = done??;
    Ok(EditOutcome { created, view })
}

/// Verifies the large files at or below `path`, whose chunks a copy will share. This may wait for other nodes, and so
/// cannot be part of the plan, which runs on the worker.
fn check_copy_source(volume: &Volume, path: &VolumePath) -> VolumeResult<()> {
    let view = volume.view();
    for file in ViewPathResolver::new(&volume.store, &view).large_files_below(path)? {
        for head in &file.heads {
            volume.large.check_for_copy(head)?;
        }
    }
    Ok(())
}

/// What became of one request of a group.
pub(super) enum GroupVerdict {
    /// Whether the path was created, or why the request changes nothing.
    Planned(PathResult<bool>),
    /// The path is a directory or one of several names of a file, so the request was left out.
    Alone(EditRequest),
}

/// Commits the requests that [`super::group`] has put together, and returns the view after the commit.
pub(super) fn edit_group(
    volume: &Arc<Volume>,
    requests: Vec<EditRequest>,
    mode: CommitMode,
) -> VolumeResult<(Vec<GroupVerdict>, View)> {
    let first = requests.first().ok_or(VolumeError::Invalid("no request"))?;
    let source = volume.clone();
    let is_confined = first.is_confined;
    let author = first.author.clone();
    let done =
        volume.apply_client_changes(first.author.clone(), mode, move |view, stage, allocate| {
            Ok(
                EditPlanner::new(&source, view, stage, allocate, &author, is_confined)
                    .plan_group(requests),
            )
        });
    done.flatten()
}

fn has_other_names(entry: &VisibleEntry) -> bool {
    entry.links > 0 || !entry.link_records.is_empty()
}

/// A directory, with the attributes that new entries inherit.
#[derive(Clone)]
struct ParentAttributes {
    dirs: Vec<FileId>,
    owner: (Option<u32>, Option<u32>),
    mode: u32,
    xattrs: Xattrs,
}

impl From<VisibleEntry> for ParentAttributes {
    fn from(entry: VisibleEntry) -> Self {
        Self {
            dirs: entry.dirs,
            owner: (entry.uid, entry.gid),
            mode: entry.mode,
            xattrs: entry.xattrs,
        }
    }
}

/// What the search for a path does about missing directories above the path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MissingParents {
    Create,
    GiveUp,
}

/// A name in an existing or planned directory, with the entry that has the name now.
struct EditTarget {
    parent: ParentAttributes,
    name: EntryName,
    entry: Option<VisibleEntry>,
}

impl EditTarget {
    fn place(&self) -> EntryTarget<'_> {
        EntryTarget {
            dirs: &self.parent.dirs,
            name: &self.name,
        }
    }
}

struct EditPlanner<'a> {
    saves: SavePlanner<'a>,
    context: IntentContext<'a>,
    stage: &'a MemoryStore,
    allocate: &'a mut dyn FnMut() -> FileId,
    now: i64,
    times: CommitTimes,
    is_confined: bool,
    is_empty_volume: bool,
    changes: Vec<RecordChange>,
    /// The planned directories by parent and name, which several changes can share.
    new_directories: HashMap<(Vec<FileId>, EntryName), ParentAttributes>,
    /// The attributes that the client has asked for.
    attributes: Vec<RecordChange>,
    /// The entries that the plan creates or deletes, and the most that fit into the memory.
    entry_count: u64,
    entries_max: u64,
}

impl<'a> EditPlanner<'a> {
    fn new(
        volume: &'a Volume,
        view: &'a View,
        stage: &'a MemoryStore,
        allocate: &'a mut dyn FnMut() -> FileId,
        author: &'a str,
        is_confined: bool,
    ) -> Self {
        Self {
            saves: SavePlanner {
                volume,
                view,
                author,
                is_alone: false,
            },
            context: IntentContext {
                src: volume.source(view),
                state: &view.state,
            },
            stage,
            allocate,
            now: clock::now_ns(),
            times: volume.store.commit_times().clone(),
            is_confined,
            is_empty_volume: view.heads.is_empty(),
            changes: Vec::new(),
            new_directories: HashMap::new(),
            attributes: Vec::new(),
            entry_count: 0,
            entries_max: memory::changed_entries_max(),
        }
    }

    /// Plans requests of one change each. A refused request leaves nothing in the plan.
    fn plan_group(mut self, requests: Vec<EditRequest>) -> ChangeRequest<Vec<GroupVerdict>> {
        let mut output = Vec::new();
        let mut messages = Vec::new();
        let is_single = requests.len() == 1;
        self.saves.is_alone = is_single;
        for mut request in requests {
            // A request must not be refused for the entries of the others.
            let has_room = self.entry_count < self.entries_max / 2;
            let fits = |(change, _): &mut (PathChange, _)| {
                is_single || has_room && self.is_plain(&change.path)
            };
            let Some((change, content)) = request.changes.pop_if(fits) else {
                output.push(GroupVerdict::Alone(request));
                continue;
            };
            let change_count = self.changes.len();
            let attribute_count = self.attributes.len();
            let directories = self.new_directories.clone();
            let planned = self.plan(&change, content);
            if planned.is_err() {
                self.changes.truncate(change_count);
                self.attributes.truncate(attribute_count);
                self.new_directories = directories;
            }
            output.push(GroupVerdict::Planned(planned.map(
                |PathEditSummary {
                     is_created,
                     message,
                 }| {
                    messages.push(message);
                    is_created
                },
            )));
        }
        self.into_request(messages, output)
    }

    /// Returns whether a path is free and no part of a save, or the only name of a file with one version.
    fn is_plain(&mut self, path: &VolumePath) -> bool {
        let target = self.locate(path, MissingParents::GiveUp);
        let is_plain = |target: EditTarget| match &target.entry {
            Some(entry) => intent::is_plain_file(entry) && entry.versions.len() == 1,
            None => self.saves.find_backed_up(target.place()).is_none(),
        };
        target.is_ok_and(|target| target.is_none_or(is_plain))
    }

    fn into_request<T>(mut self, mut messages: Vec<String>, output: T) -> ChangeRequest<T> {
        let message = match messages.len() {
            0 | 1 => messages.pop().unwrap_or_default(),
            count => format!("Change {count} paths"),
        };
        // These come last, or a new entry would reset the time that was given to its directory.
        self.changes.append(&mut self.attributes);
        ChangeRequest {
            changes: self.changes,
            message,
            output,
        }
    }

    fn plan_batch(
        mut self,
        batch: Vec<(PathChange, NewContent)>,
    ) -> PathResult<ChangeRequest<Vec<bool>>> {
        let mut output = Vec::new();
        let mut messages = Vec::new();
        let mut alterers = HashMap::new();
        self.saves.is_alone = batch.len() == 1;
        for (index, (change, content)) in batch.into_iter().enumerate() {
            let start = self.changes.len();
            let PathEditSummary {
                is_created,
                message,
            } = self.plan(&change, content)?;
            self.check_entry_count(&change.path)?;

            // Hard links and conflict copies give one file several paths.
            let planned = self.changes[start..].iter();
            let altering = planned.filter(|change| !matches!(change, RecordChange::Field { .. }));
            let mut altered = altering.filter_map(RecordChange::id);
            if altered.any(|id| *alterers.entry(id).or_insert(index) != index) {
                return Err(PathRefusal::Overlap(change.path).into());
            }
            output.push(is_created);
            messages.push(message);
        }
        Ok(self.into_request(messages, output))
    }

    /// A short batch can copy one directory again and again, or create thousands of directories for each path.
    fn check_entry_count(&self, path: &VolumePath) -> PathResult<()> {
        if self.entry_count > self.entries_max {
            return Err(PathRefusal::TooManyEntries(path.clone()).into());
        }
        Ok(())
    }

    /// Plans one change.
    ///
    /// The message names no deleted or moved-away file, because clones may not know of that file.
    fn plan(&mut self, change: &PathChange, content: NewContent) -> PathResult<PathEditSummary> {
        let path = &change.path;
        if path.is_root() && change.edit == PathEdit::MakeDirectory(WriteAttributes::default()) {
            // Other nodes learn of a new volume through its first commit.
            if self.is_empty_volume {
                self.touch(&[FileId::ROOT]);
            }
            return Ok(PathEditSummary {
                is_created: self.is_empty_volume,
                message: "Create the volume".to_owned(),
            });
        }
        if let (true, PathEdit::SetAttributes(attributes)) = (path.is_root(), &change.edit) {
            let root = self.describe_root()?;
            self.set_attributes(path, &root.dirs, &root.xattrs, attributes)?;
            return Ok(PathEditSummary {
                is_created: false,
                message: "Change attributes".to_owned(),
            });
        }

        let creates = change.edit.has_content()
            || matches!(
                change.edit,
                PathEdit::MakeDirectory(_) | PathEdit::MakeLink(_)
            );
        let parents = if creates {
            MissingParents::Create
        } else {
            MissingParents::GiveUp
        };
        let target = self.locate(path, parents)?;
        let source = target.as_ref().and_then(|target| target.entry.clone());
        self.check_conditions(change, source.as_ref())?;
        let missing = || PathRefusal::NotFound(path.clone());
        let target = target.ok_or_else(missing)?;
        match &change.edit {
            PathEdit::Write(attributes) | PathEdit::Revise(attributes, _) => {
                let content = match content {
                    NewContent::Large(head) => (FileKind::Large, head),
                    NewContent::Bytes(bytes) => {
                        let blob = self.stage.put(ObjectKind::Blob, bytes);
                        (FileKind::File, blob.map_err(VolumeError::from)?)
                    }
                };
                let (id, xattrs) = match &change.edit {
                    PathEdit::Revise(_, tag) => self.revise(path, &target, content, tag)?,
                    _ => self.write(path, &target, content, 0o666)?,
                };
                self.set_attributes(path, &[id], &xattrs, attributes)?;
                Ok(PathEditSummary {
                    is_created: source.is_none(),
                    message: format!("Write {}", target.name),
                })
            }
            PathEdit::MakeDirectory(attributes) => {
                let is_created = source.is_none();
                let dir = match source {
                    None => self.create_directory(&target.parent, &target.name),
                    Some(entry) if entry.kind == FileKind::Dir => entry.into(),
                    Some(_) => return Err(PathRefusal::NotDirectory(path.clone()).into()),
                };
                self.set_attributes(path, &dir.dirs, &dir.xattrs, attributes)?;
                Ok(PathEditSummary {
                    is_created,
                    message: "Create a directory".to_owned(),
                })
            }
            PathEdit::MakeLink(text) => {
                self.create_link(path, &target, text)?;
                Ok(PathEditSummary {
                    is_created: true,
                    message: format!("Link {}", target.name),
                })
            }
            PathEdit::SetAttributes(attributes) => {
                let entry = source.ok_or_else(missing)?;
                if self.is_confined && has_other_names(&entry) {
                    let why = "the file has other names, which the token may not cover".to_owned();
                    return Err(PathRefusal::InvalidAttributes(path.clone(), why).into());
                }
                let is_directory = entry.kind == FileKind::Dir;
                let ids = if is_directory {
                    entry.dirs.clone()
                } else {
                    vec![entry.id()]
                };
                self.set_attributes(path, &ids, &entry.xattrs, attributes)?;
                Ok(PathEditSummary {
                    is_created: false,
                    message: "Change attributes".to_owned(),
                })
            }
            PathEdit::Delete { is_recursive } => {
                self.delete(path, source.ok_or_else(missing)?, *is_recursive)?;
                self.touch(&target.parent.dirs);
                Ok(PathEditSummary {
                    is_created: false,
                    message: "Delete".to_owned(),
                })
            }
            PathEdit::Transfer {
                to,
                is_copy,
                overwrites,
            } => {
                let source = source.ok_or_else(missing)?;
                if to.starts_with(path) {
                    return Err(PathRefusal::IntoItself(path.clone()).into());
                }
                let destination = self
                    .locate(to, MissingParents::Create)?
                    .ok_or_else(missing)?;
                match &destination.entry {
                    Some(old) if old.kind == FileKind::Dir => {
                        return Err(PathRefusal::IsDirectory(to.clone()).into());
                    }
                    Some(_) if !overwrites || source.kind == FileKind::Dir => {
                        return Err(PathRefusal::Exists(to.clone()).into());
                    }
                    _ if *is_copy => self.copy(path, source, to, &destination)?,
                    _ => self.rename(&source, &destination)?,
                }
                let verb = if *is_copy { "Copy" } else { "Move" };
                let message = format!("{verb} to {}", destination.name);
                Ok(PathEditSummary {
                    is_created: destination.entry.is_none(),
                    message,
                })
            }
            PathEdit::Rename(to) => {
                let source = source.ok_or_else(missing)?;
                if to.starts_with(path) {
                    return Err(PathRefusal::IntoItself(path.clone()).into());
                }
                let destination = self
                    .locate(to, MissingParents::Create)?
                    .ok_or_else(missing)?;
                if let Some(old) = &destination.entry {
                    self.check_replaceable(to, old, &source)?;
                }
                self.rename(&source, &destination)?;
                let message = format!("Move to {}", destination.name);
                Ok(PathEditSummary {
                    is_created: destination.entry.is_none(),
                    message,
                })
            }
        }
    }

    fn lookup(&self, dirs: &[FileId], name: &EntryName) -> PathResult<Option<VisibleEntry>> {
        let IntentContext { src, state } = self.context;
        Ok(visible::lookup(src, state, dirs, name)?)
    }

    fn describe_root(&self) -> PathResult<ParentAttributes> {
        let root = visible::root_fields(self.context.src, self.context.state)?;
        let owner = (root.owner(), root.group());
        let xattrs = root.xattrs.into_iter();
        Ok(ParentAttributes {
            dirs: vec![FileId::ROOT],
            owner,
            mode: root.mode.map_or(0, |mode| mode.value),
            xattrs: xattrs.filter_map(|(k, v)| Some((k, v.value?))).collect(),
        })
    }

    /// Finds the parent of a path. Returns `None` if the parent is missing and is not to be created.
    fn locate(
        &mut self,
        path: &VolumePath,
        parents: MissingParents,
    ) -> PathResult<Option<EditTarget>> {
        let mut names = path.names();
        let name = names.pop().filter(|_| !is_reserved(path));
        let name = name.ok_or_else(|| PathRefusal::Reserved(path.clone()))?;
        let mut parent = self.describe_root()?;
        for (depth, step) in names.iter().enumerate() {
            parent = match self.lookup(&parent.dirs, step)? {
                Some(entry) if entry.kind == FileKind::Dir => entry.into(),
                _ if parents == MissingParents::GiveUp => return Ok(None),
                Some(entry) if entry.kind != FileKind::Gitlink => {
                    let blocker = VolumePath::from_names(&names[..=depth]);
                    return Err(PathRefusal::NotDirectory(blocker).into());
                }
                _ => self.create_directory(&parent, step),
            };
        }

        let entry = self.lookup(&parent.dirs, &name)?;
        if entry.as_ref().map(|entry| entry.kind) == Some(FileKind::Gitlink) {
            return Err(PathRefusal::IsDirectory(path.clone()).into());
        }
        Ok(Some(EditTarget {
            parent,
            name,
            entry,
        }))
    }

    fn set_fields(&mut self, id: FileId, fields: impl IntoIterator<Item = MetadataUpdate>) {
        let changes = fields.into_iter();
        self.changes
            .extend(changes.map(|field| RecordChange::Field { id, field }));
    }

    /// Gives the client's attributes to the files `ids`, which have the extended attributes `old`.
    fn set_attributes(
        &mut self,
        path: &VolumePath,
        ids: &[FileId],
        old: &Xattrs,
        attributes: &WriteAttributes,
    ) -> PathResult<()> {
        let invalid = |why: &str| PathRefusal::InvalidAttributes(path.clone(), why.to_owned());
        let fields = attributes.updates(old).map_err(invalid)?;
        for &id in ids {
            let fields = fields.iter().cloned();
            self.attributes
                .extend(fields.map(|field| RecordChange::Field { id, field }));
        }
        Ok(())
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
        parent: &ParentAttributes,
        name: &EntryName,
        content: TypedBlob,
        mode: u32,
    ) -> ParentAttributes {
        self.entry_count += 1;
        let id = (self.allocate)();
        let dirs = &parent.dirs;
        self.changes
            .extend(intent::create(EntryTarget { dirs, name }, id, content));
        self.inherit_attributes(parent, id, content.0.posix_kind(), mode)
    }

    /// Gives a file the attributes of a new entry in `parent`.
    fn inherit_attributes(
        &mut self,
        parent: &ParentAttributes,
        id: FileId,
        kind: FileKind,
        mode: u32,
    ) -> ParentAttributes {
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
        self.touch(&parent.dirs);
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
        let key = (parent.dirs.clone(), name.clone());
        if let Some(planned) = self.new_directories.get(&key) {
            return planned.clone();
        }
        let planned = self.create(parent, name, (FileKind::Dir, null_oid()), 0o777);
        self.new_directories.insert(key, planned.clone());
        planned
    }

    fn create_link(
        &mut self,
        path: &VolumePath,
        target: &EditTarget,
        text: &[u8],
    ) -> PathResult<()> {
        let refuse =
            |why: &str| Err(PathRefusal::InvalidAttributes(path.clone(), why.to_owned()).into());
        if target.entry.is_some() {
            return Err(PathRefusal::Exists(path.clone()).into());
        }

        // Programs that read the path through a folder would follow the link to other files.
        if self.is_confined {
            return refuse("a token for a path cannot make symbolic links");
        }
        if !(1..=SYMLINK_BYTES_MAX).contains(&text.len()) || text.contains(&0) {
            return refuse("the target of a link has 1 to 4095 bytes, and no zero byte");
        }
        let blob = self.stage.put(ObjectKind::Blob, text.to_vec());
        let content = (FileKind::Symlink, blob.map_err(VolumeError::from)?);
        self.create(&target.parent, &target.name, content, 0o777);
        Ok(())
    }

    /// Writes a file, and returns its id and its extended attributes. `mode` applies to a new file.
    fn write(
        &mut self,
        path: &VolumePath,
        target: &EditTarget,
        content: TypedBlob,
        mut mode: u32,
    ) -> PathResult<(FileId, Xattrs)> {
        if let Some(old) = &target.entry {
            if old.kind == FileKind::Dir {
                return Err(PathRefusal::IsDirectory(path.clone()).into());
            }
            let are_files = [old.kind, content.0].map(FileKind::posix_kind) == [FileKind::File; 2];
            if are_files && !(self.is_confined && has_other_names(old)) {
                return Ok((self.overwrite(old, content)?, old.xattrs.clone()));
            }
            self.changes.extend(intent::delete(self.context, old)?);
            mode = if are_files { old.mode & 0o777 } else { mode };
        } else if content.0.posix_kind() == FileKind::File
            && let Some(vacated) = self.saves.find_backed_up(target.place())
            && let Some(saved) = self.saves.resume(vacated, content)?
        {
            let id = saved.old.id();
            self.changes.extend(saved.changes);
            self.set_fields(
                id,
                MetadataUpdate::diff_xattrs(&saved.old.xattrs, &Xattrs::new()),
            );
            let new = self.inherit_attributes(&target.parent, id, FileKind::File, mode);
            return Ok((id, new.xattrs));
        }
        let new = self.create(&target.parent, &target.name, content, mode);
        Ok((new.dirs[0], new.xattrs))
    }

    /// Like [`Self::write`], but a version that `tag` does not name stays beside the new one.
    fn revise(
        &mut self,
        path: &VolumePath,
        target: &EditTarget,
        content: TypedBlob,
        tag: &str,
    ) -> PathResult<(FileId, Xattrs)> {
        let seen = parse_tag(tag).unwrap_or_default();
        let changed = target.entry.as_ref().filter(|old| {
            old.kind != FileKind::Dir
                && old
                    .versions
                    .iter()
                    .any(|version| !seen.contains(&version.content))
        });
        let Some(old) = changed else {
            return self.write(path, target, content, 0o666);
        };
        if !intent::is_plain_file(old) {
            // Two files with one name conflict too, and the other names keep their content.
            let new = self.create(&target.parent, &target.name, content, 0o666);
            return Ok((new.dirs[0], new.xattrs));
        }
        self.changes
            .push(RecordChange::write(old.id(), seen, content));
        self.note_write(old.id(), old, Vec::new());
        Ok((old.id(), old.xattrs.clone()))
    }

    /// Gives new content to a file, which keeps its attributes except for privileges.
    fn overwrite(&mut self, old: &VisibleEntry, content: TypedBlob) -> PathResult<FileId> {
        // Equal content is a new version too, like an unchanged save in a folder.
        let written = intent::write_always(self.context, old, content, (self.allocate)())?;
        let written_file = written.iter().rfind(|change| change.blob().is_some());
        let id = written_file.and_then(RecordChange::id);
        let id = id.unwrap_or_else(|| old.id());
        let is_same_file = old.versions.iter().any(|version| version.id == id);
        let fields = if is_same_file {
            Vec::new()
        } else {
            intent::attributes_of(old)
        };
        self.changes.extend(written);
        self.note_write(id, old, fields);
        Ok(id)
    }

    /// Sets `fields` of a written file, then its time, and removes its privileges.
    fn note_write(&mut self, id: FileId, old: &VisibleEntry, mut fields: Vec<MetadataUpdate>) {
        fields.push(MetadataUpdate::SetMtime(self.now));
        if old.mode & SET_IDS != 0 {
            fields.push(MetadataUpdate::SetMode(old.mode & !SET_IDS));
        }
        if old.xattrs.contains_key(CAPABILITY) {
            fields.push(patches::set_xattr(CAPABILITY, None));
        }
        self.set_fields(id, fields);
    }
}
