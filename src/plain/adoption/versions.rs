//! Lists the versions at a name, and adds an original as a further one. Threads: any that may block.

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_commits::view::View;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_model::merge::intent::{EntryTarget, IntentContext};
use cellfs_model::merge::visible::VisibleEntry;
use cellfs_model::merge::{intent, visible};
use cellfs_model::record::change::{PENDING_DOT, RecordChange};
use cellfs_model::record::model::{FileKind, TypedBlob};
use cellfs_model::record::{RecordResult, RecordStore};
use cellfs_past::snapshot::VolumeSnapshot;
use cellfs_programs::saves::names::companion_originals;
use cellfs_storage::chunk::manifest;
use cellfs_volume::error::VolumeError;
use cellfs_volume::fs::history_tip;
use cellfs_volume::inodes::entry_class::EntryClass;
use cellfs_volume::local::{LocalName, is_local_inode};
use cellfs_volume::{ChangeRequest, Volume};
use ring::digest::{SHA256, digest};
use rustix::fs::FileType;

use super::AdoptionService;
use super::commands::{AddVersionCommand, InspectNamesCommand, InspectedName};
use super::originals::EntryDigest;

pub(super) fn context_of<'a>(volume: &'a Volume, view: &'a View) -> IntentContext<'a> {
    IntentContext {
        src: RecordStore::new(&*view.stage, volume.cache()),
        state: &view.state,
    }
}

/// Returns the entry at `path`, and the conflict copies of that name.
pub(super) fn entries_at(
    context: IntentContext<'_>,
    path: &VolumePath,
) -> RecordResult<Vec<VisibleEntry>> {
    let mut names = path.names();
    let Some(name) = names.pop() else {
        return Ok(Vec::new());
    };
    let dirs = context.directory_ids(&names)?;
    if dirs.is_empty() {
        return Ok(Vec::new());
    }
    let mut entries = visible::entries_for_name(context.src, context.state, &dirs, &name)?;
    if entries.iter().all(|entry| entry.name != name) {
        // The name may be that of another name's conflict copy.
        entries.extend(visible::lookup(context.src, context.state, &dirs, &name)?);
    }
    Ok(entries)
}

fn list_entries(
    context: IntentContext<'_>,
    dir: &VolumePath,
    name: &EntryName,
) -> CommandResult<Vec<VisibleEntry>> {
    Ok(entries_at(context, &dir.join(name)).map_err(VolumeError::from)?)
}

/// Describes the content of a version. A large file need not be on this node.
pub(super) fn digest_of(
    snapshot: &VolumeSnapshot,
    content: TypedBlob,
) -> CommandResult<EntryDigest> {
    let (kind, blob) = content;
    let bytes = || snapshot.bytes(&blob);
    Ok(match kind {
        FileKind::File => EntryDigest::of_file(digest(&SHA256, &bytes()?).as_ref()),
        FileKind::Large => {
            let head = manifest::parse_head(&bytes()?).map_err(CommandError::failed)?;
            EntryDigest::of_file(&head.sha256.0)
        }
        FileKind::Symlink => EntryDigest::of_link(&bytes()?),
        FileKind::Fifo => EntryDigest::of_special(FileType::Fifo, 0),
        FileKind::Socket => EntryDigest::of_special(FileType::Socket, 0),
        FileKind::CharDevice(number) => {
            EntryDigest::of_special(FileType::CharacterDevice, number.into())
        }
        FileKind::BlockDevice(number) => {
            EntryDigest::of_special(FileType::BlockDevice, number.into())
        }
        FileKind::Dir | FileKind::Gitlink | FileKind::Link(_) => {
            EntryDigest::of_special(FileType::Directory, 0)
        }
    })
}

/// Returns whether a new file would stay on this node, also as an editor's backup of such a file.
fn is_ignored(volume: &Volume, dir: u64, name: &EntryName) -> CommandResult<bool> {
    if is_local_inode(dir) {
        return Ok(true);
    }
    let documents = companion_originals(name.as_bytes());
    let documents = documents.filter_map(|document| EntryName::new(document).ok());
    for candidate in documents.chain([name.clone()]) {
        let rules = &volume.local_rules;
        if rules.ignores(dir, &candidate, EntryClass::NonDirectory)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns whether a name has a local entry. The entry stays local even if no pattern names it any more.
fn has_local_entry(volume: &Volume, dirs: &[FileId], name: &EntryName) -> CommandResult<bool> {
    for parent in volume.local.parents_among(dirs) {
        let name = name.clone();
        if volume.local.peek(&LocalName { parent, name })?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

impl AdoptionService {
    pub(super) fn inspect_names(
        &self,
        command: &InspectNamesCommand,
    ) -> CommandResult<Vec<InspectedName>> {
        let volume = self.volume_of(&command.folder)?;
        let mut answers = Vec::new();
        for name in &command.names {
            answers.push(InspectedName {
                is_ignored: is_ignored(&volume, command.inode, name)?,
                versions: Vec::new(),
            });
        }
        if !command.lists_versions || is_local_inode(command.inode) {
            return Ok(answers);
        }

        let view = volume.settled_view(&command.dir);
        let history = self.volumes.history(&volume);
        let snapshot = history.current_snapshot(&history_tip(&view));
        let context = context_of(&volume, &view);
        let names = command.dir.names();
        let dirs = context.directory_ids(&names).map_err(VolumeError::from)?;
        for (name, answer) in command.names.iter().zip(&mut answers) {
            if has_local_entry(&volume, &dirs, name)? {
                answer.is_ignored = true;
                continue;
            }
            for entry in list_entries(context, &command.dir, name)? {
                let digest = digest_of(&snapshot, entry.content())?;
                answer.versions.push((entry.name, digest));
            }
        }
        Ok(answers)
    }

    pub(super) fn add_version(&self, command: AddVersionCommand) -> CommandResult<EntryName> {
        let volume = self.volume_of(&command.folder)?;
        let dir = command.dir.clone();
        let name = command.name.clone();
        let path = dir.join(&name);
        volume.settle(&[&dir.join(&command.staged), &path])?;

        let source = volume.clone();
        let made = volume.apply_changes_at(&path, move |view, _, allocate| {
            let context = context_of(&source, view);
            let find = |name: &EntryName| -> CommandResult<_> {
                let mut entries = list_entries(context, &command.dir, name)?.into_iter();
                Ok(entries.find(|entry| entry.name == *name))
            };
            let staged = find(&command.staged)?
                .ok_or_else(|| CommandError::failed("its copy in the folder has disappeared"))?;
            let is_newer = find(&command.name)?.is_none_or(|holder| staged.mtime > holder.mtime);

            let target = EntryTarget {
                dirs: &staged.parents,
                name: &command.name,
            };
            let moved = intent::rename(context, &staged, target, None, allocate());
            let mut changes = moved.map_err(VolumeError::from)?;
            // The latest move takes the name, unless its version is marked.
            if staged.kind != FileKind::Dir && !(command.may_take_name && is_newer) {
                changes.extend(
                    staged
                        .versions
                        .iter()
                        .map(|version| RecordChange::MarkCopy {
                            id: version.id,
                            content: version.content,
                            location: PENDING_DOT,
                        }),
                );
            }
            CommandResult::Ok(ChangeRequest {
                changes,
                message: format!("adopt {}", command.name),
                output: staged.content(),
            })
        });
        let (content, _commit) = made??;

        let view = volume.view();
        let mut entries = list_entries(context_of(&volume, &view), &dir, &name)?.into_iter();
        let shown = entries.find(|entry| entry.content() == content);
        Ok(shown.map_or(name, |entry| entry.name))
    }
}
