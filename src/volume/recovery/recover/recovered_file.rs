//! The content and the modification time of a file that is rebuilt from the journal.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

use cellfs_base::id::FileId;
use cellfs_model::record::model::FileKind;

use super::WriteBase;
use crate::inodes::inode::InodeContent;
use crate::inodes::overlay_file::OverlayFile;

#[derive(Debug)]
pub(super) struct RecoveredFile {
    pub(super) base: WriteBase,
    pub(super) kind: FileKind,
    pub(super) data: InodeContent,
    pub(super) mtime: i64,
}

impl RecoveredFile {
    pub(super) fn empty(over: WriteBase, kind: FileKind, mtime: i64) -> Self {
        Self {
            base: over,
            kind,
            data: InodeContent::Memory(Arc::default()),
            mtime,
        }
    }

    pub(super) fn write(&mut self, at: u64, bytes: &[u8], mtime: i64) {
        self.mtime = mtime;
        if let InodeContent::Memory(m) = &mut self.data
            && let Ok(at) = usize::try_from(at)
        {
            let m = Arc::make_mut(m);
            let end = at.saturating_add(bytes.len());
            if m.len() < end {
                m.resize(end, 0);
            }
            m[at..end].copy_from_slice(bytes);
        }
    }

    pub(super) fn resize(&mut self, len: u64, mtime: i64) {
        self.mtime = mtime;
        if len == 0 && matches!(self.data, InodeContent::Blob { .. }) {
            self.data = InodeContent::Memory(Arc::default());
        }
        if let InodeContent::Memory(m) = &mut self.data
            && let Ok(len) = usize::try_from(len)
        {
            Arc::make_mut(m).resize(len, 0);
        }
    }

    /// Switches the content to an overlay file. If the file is missing, keeps the in-memory
    /// content.
    pub(super) fn use_overlay(&mut self, overlay: &Path, number: u64) {
        let overlay_file = match OverlayFile::open(overlay, number) {
            Ok(s) => s,
            Err(e) => {
                tracing::warn!(error = %e, number, "cannot open an overlay file named in the journal");
                return;
            }
        };
        if let Ok(t) = overlay_file.times() {
            self.mtime = t.last_write();
        }
        self.data = InodeContent::Overlay(Arc::new(overlay_file));
    }
}

/// The modification times that programs have set on files in overlay files.
///
/// Writes to an overlay file are not in the journal. So an empty write comes before each such time, and says when the
/// overlay file was last written. The time wins unless the overlay file shows a later write.
#[derive(Debug, Default)]
pub(super) struct AssignedTimes {
    last_writes: HashMap<FileId, i64>,
    assigned: HashMap<FileId, AssignedTime>,
}

#[derive(Debug)]
struct AssignedTime {
    mtime: i64,
    last_write: i64,
}

impl AssignedTimes {
    pub(super) fn note_last_write(&mut self, id: FileId, last_write: i64) {
        self.last_writes.insert(id, last_write);
    }

    pub(super) fn assign(&mut self, id: FileId, mtime: i64) {
        match self.last_writes.remove(&id) {
            Some(last_write) => self.assigned.insert(id, AssignedTime { mtime, last_write }),
            None => self.assigned.remove(&id),
        };
    }

    /// Forgets the time of a file whose content has changed since.
    pub(super) fn forget(&mut self, id: FileId) {
        self.assigned.remove(&id);
    }

    pub(super) fn apply(&self, id: FileId, file: &mut RecoveredFile) {
        if let Some(time) = self.assigned.get(&id)
            && let Some(overlay) = file.data.overlay()
            && let Ok(times) = overlay.times()
            && !times.shows_write_after(time.last_write)
        {
            file.mtime = time.mtime;
        }
    }
}
