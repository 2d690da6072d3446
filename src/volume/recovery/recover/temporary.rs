//! Keeps the temporary file of an interrupted save on this node.
//!
//! A crash can come before the rename that would have made a temporary file local. Recovery would
//! commit that file, with the content of a local file. An uncommitted file with a temporary name
//! beside a local file therefore becomes local under its own name, and leaves the journal.
//! Threads: the one that opens the volume.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_commits::journal::entry::patches_of;
use cellfs_commits::journal::{JournalEntry, JournalPatch};
use cellfs_model::record::change::{MetadataUpdate, PENDING_DOT, RecordChange};
use cellfs_model::record::model::FileKind;
use cellfs_programs::saves::names::{is_generated_name, is_temporary_name, temporary_originals};
use rustix::fs::RenameFlags;

use super::{JournalTail, PreviousRunState, RecoveredFile, ReplayInput};
use crate::committing::commit::WriteBase;
use crate::error::VolumeError;
use crate::inodes::inode::InodeAttr;
use crate::local::{LocalName, LocalParent, LocalTree};
use crate::{Volume, VolumeResult};

type NumberedJournalEntry = (u64, JournalEntry);

/// Returns the files that the journal creates under a temporary name, and never moves or links.
fn find_temporary_files(entries: &[NumberedJournalEntry]) -> BTreeMap<FileId, LocalName> {
    let mut found = BTreeMap::new();
    for patch in patches_of(entries) {
        match patch {
            JournalPatch::Meta(RecordChange::Create {
                id,
                parent,
                name,
                kind: FileKind::File,
                ..
            }) if is_temporary_name(name.as_bytes()) => {
                let parent = LocalParent::Replicated(*parent);
                let name = name.clone();
                found.insert(*id, LocalName { parent, name });
            }
            JournalPatch::Meta(
                RecordChange::Move { id, .. }
                | RecordChange::Drop { id, .. }
                | RecordChange::Create {
                    kind: FileKind::Link(id),
                    ..
                },
            ) => drop(found.remove(id)),
            _ => {}
        }
    }
    found
}

/// A fixed name such as `notes.tmp` must stay replicated unless `notes` is local: the next save of a
/// replicated file would reuse the local entry, and fail with `EXDEV`.
fn may_replace_local_file(local: &LocalTree, temporary: &LocalName) -> bool {
    let parent = temporary.parent;
    let name = temporary.name.as_bytes();
    if is_generated_name(name) {
        return local.has_file_in(parent).unwrap_or(false);
    }
    let mut originals =
        temporary_originals(name).filter_map(|original| EntryName::new(original).ok());
    originals.any(|name| matches!(local.peek(&LocalName { parent, name }), Ok(Some(_))))
}

/// Returns the entries that recovery needs to rebuild the given files.
fn entries_about(
    entries: &[NumberedJournalEntry],
    ids: &BTreeSet<FileId>,
) -> Vec<NumberedJournalEntry> {
    let is_wanted = |patch: &&JournalPatch| patch.id().is_some_and(|id| ids.contains(&id));
    let select = |(number, entry): &NumberedJournalEntry| match entry {
        JournalEntry::Op(patches) => {
            let wanted = patches.iter().filter(is_wanted).cloned();
            Some((*number, JournalEntry::Op(wanted.collect())))
        }
        JournalEntry::Started(_) | JournalEntry::Committed(_) | JournalEntry::Proposed(_) => {
            Some((*number, entry.clone()))
        }
        JournalEntry::Admitted(_) | JournalEntry::Objects(_) | JournalEntry::Withdrawn => None,
    };
    entries.iter().filter_map(select).collect()
}

fn attributes_of(id: FileId, file: &RecoveredFile, changes: &[RecordChange]) -> InodeAttr {
    let mut attr = InodeAttr {
        mode: 0o600,
        uid: None,
        gid: None,
        mtime: file.mtime,
        ctime: file.mtime,
        atime: file.mtime,
    };
    for change in changes.iter().filter(|change| change.id() == Some(id)) {
        if let RecordChange::Field { field, .. } = change {
            match field {
                MetadataUpdate::SetMode(mode) => attr.mode = *mode,
                MetadataUpdate::SetUid(uid) => attr.uid = Some(*uid),
                MetadataUpdate::SetGid(gid) => attr.gid = Some(*gid),
                MetadataUpdate::SetMtime(_) | MetadataUpdate::SetXattr { .. } => {}
            }
        }
    }
    attr
}

/// Moves the temporary files that a crash left beside local files into the local tree.
///
/// # Errors
/// Fails on an I/O or journal error. The remaining files stay in the journal.
pub(crate) fn keep_temporary_files_local(
    volume: &Volume,
    previous_run: &mut PreviousRunState,
) -> VolumeResult<()> {
    let local = &volume.local;
    // Entries appended behind a damaged place would not be replayed.
    if local.is_empty() || previous_run.recovered.damage.is_some() {
        return Ok(());
    }

    let mut names = find_temporary_files(&previous_run.recovered.entries);
    names.retain(|_, name| may_replace_local_file(local, name));
    if names.is_empty() {
        return Ok(());
    }

    let ids = names.keys().copied().collect();
    let entries = entries_about(&previous_run.recovered.entries, &ids);
    let input = ReplayInput {
        entries: &entries,
        ..previous_run.replay_input()
    };
    let tail = JournalTail::read(&*volume.repo, &input, previous_run.now_ns, &[])?;
    let mut kept = Vec::new();
    for (id, name) in names {
        let is_uncommitted = |file: &&RecoveredFile| matches!(file.base, WriteBase::Nothing);
        let Some(file) = tail.files.get(&id).filter(is_uncommitted) else {
            continue;
        };
        let staged = volume.local_rules.stage_local_file(file.data.clone())?;
        staged.set_attributes(&attributes_of(id, file, &tail.changes))?;
        staged.sync()?;
        match local.install(&staged, &name, RenameFlags::NOREPLACE, || Ok(None)) {
            // An earlier recovery was interrupted at this point.
            Ok(_) | Err(VolumeError::Exists) => local.sync_dir(name.parent)?,
            Err(error) => return Err(error),
        }
        let deletion = JournalEntry::Op(vec![JournalPatch::Meta(RecordChange::Drop {
            id,
            content: vec![PENDING_DOT],
            location: vec![PENDING_DOT],
        })]);
        let number = volume.journal.append(&deletion)?;
        previous_run.recovered.entries.push((number, deletion));
        volume.journal.sync(number)?;
        kept.push(name.name.to_string());
    }
    if !kept.is_empty() {
        let text = format!(
            "a crash interrupted a save, so these temporary files stay on this node: {:.200}; \
             `cellfs volume ignore` lists their paths",
            kept.join(", ")
        );
        volume.warnings().set("interrupted save", Some(text));
    }
    Ok(())
}
