//! Builds the journal patches and record changes that several operations share. Threads: any.

use std::collections::BTreeMap;

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::stamp::Dot;
use cellfs_commits::journal::JournalPatch;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::visible::VersionRef;
use cellfs_model::record::change::{MetadataUpdate as Field, PENDING_DOT, RecordChange};
use cellfs_model::record::model::XattrName;

use super::{FsResult, VolumeFs};
use crate::inodes::inode::{InodeAttr, InodeContent, InodeNumber, VolumeInode};
use crate::inodes::inode_table::InodeTable;

/// A file id with content dots and location dots.
pub(super) struct FileDots {
    pub(super) id: FileId,
    pub(super) content: Vec<Dot>,
    pub(super) location: Vec<Dot>,
}

impl VolumeFs {
    /// Returns the table's view, for computing changes from it.
    pub(super) fn intent_context<'a>(&'a self, table: &'a InodeTable) -> IntentContext<'a> {
        let src = self.volume.source(&table.view);
        let state = &table.view.state;
        IntentContext { src, state }
    }

    /// Journals `patches` and the new modification time of `dirs` as one entry. Returns the entry's
    /// number.
    pub(super) fn log_name_change(
        &self,
        table: &mut InodeTable,
        mut patches: Vec<JournalPatch>,
        dirs: &[InodeNumber],
        now: i64,
    ) -> FsResult<u64> {
        for &dir in dirs {
            patches.extend(set_fields(table.inode(dir)?.id(), [Field::SetMtime(now)]));
        }
        self.volume.log(table, patches)
    }
}

pub(super) fn from_changes(changes: Vec<RecordChange>) -> Vec<JournalPatch> {
    changes.into_iter().map(JournalPatch::Meta).collect()
}

pub(super) fn set_fields(
    id: FileId,
    fields: impl IntoIterator<Item = Field>,
) -> impl Iterator<Item = JournalPatch> {
    let patch = move |field| JournalPatch::Meta(RecordChange::Field { id, field });
    fields.into_iter().map(patch)
}

/// Returns the fields that give a new record its attributes.
pub(super) fn initial_fields(attr: InodeAttr, xattrs: &BTreeMap<XattrName, Vec<u8>>) -> Vec<Field> {
    let mut fields = vec![Field::SetMode(attr.mode), Field::SetMtime(attr.mtime)];
    fields.extend(attr.uid.map(Field::SetUid));
    fields.extend(attr.gid.map(Field::SetGid));
    fields.extend(Field::diff_xattrs(&BTreeMap::new(), xattrs));
    fields
}

/// Returns the changes that create a file with the content and the attributes of an inode.
pub(super) fn recreation(
    inode: &VolumeInode,
    id: FileId,
    parent: FileId,
    name: &EntryName,
) -> impl Iterator<Item = RecordChange> + use<> {
    let creation = RecordChange::Create {
        id,
        parent,
        name: name.clone(),
        kind: inode.shown.kind,
        blob: inode.shown.blob,
    };
    let fields = initial_fields(inode.attr, &inode.shown.xattrs).into_iter();
    std::iter::once(creation).chain(fields.map(move |field| RecordChange::Field { id, field }))
}

pub(super) fn set_xattr(name: &[u8], value: Option<Vec<u8>>) -> Field {
    let name = name.to_vec();
    Field::SetXattr { name, value }
}

pub(super) fn write_bytes(id: FileId, at: u64, bytes: &[u8], mtime: i64) -> JournalPatch {
    JournalPatch::Bytes {
        id,
        at,
        data: bytes.to_vec(),
        mtime,
    }
}

/// Returns the patch that must come before a new modification time of content in an overlay file. With it, recovery can
/// tell whether a write came later.
pub(super) fn note_last_write(id: FileId, content: &InodeContent) -> Option<JournalPatch> {
    let times = content.overlay()?.times().ok()?;
    Some(write_bytes(id, 0, &[], times.last_write()))
}

/// Returns the patches that replace the whole content of a file.
pub(super) fn replace_content(id: FileId, bytes: &[u8], mtime: i64) -> [JournalPatch; 2] {
    let truncate = JournalPatch::Size { id, len: 0, mtime };
    [truncate, write_bytes(id, 0, bytes, mtime)]
}

/// Returns the change that keeps a version a conflict copy at `location`.
pub(super) fn mark_copy(version: &VersionRef, location: Dot) -> RecordChange {
    RecordChange::MarkCopy {
        id: version.id,
        content: version.content,
        location,
    }
}

/// Returns the only version of a file that no commit has yet.
pub(super) fn pending_version(id: FileId) -> VersionRef {
    VersionRef {
        id,
        content: PENDING_DOT,
        location: PENDING_DOT,
        is_latest: true,
    }
}
