//! Tracks overlay files that programs access directly through FUSE passthrough.
//!
//! Passthrough reads and writes cause no FUSE request, and a mapping stays writable after the
//! descriptor is closed and the inode forgotten. So for a writable passthrough file:
//!
//! - The journal durably binds the overlay file before the first write ([`JournalPatch::Bind`]).
//!   Recovery compares the content with the bound blob.
//! - Writes are detected by timestamp ([`InodeTable::detect_writes`]): periodically, and on every
//!   stat, sync, close or further operation on the file.
//! - The file stays bound until the last close, and until a lease proves that no writable mapping
//!   remains ([`Volume::unbind_if_idle`]).
//!
//! A program that outlives the daemon can keep writing, because the kernel does not revoke
//! passthrough. The next start commits the writes made so far and moves the file to `aside/`. The
//! file is deleted after the program closes it, unless the program wrote more.
//!
//! Invariant: an inode's open handles never mix passthrough and cached I/O, because the kernel does
//! not support the mix. Threads: any, under the table lock unless noted.

use std::fmt::Display;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard};
use std::time::Instant;

use cellfs_base::id::FileId;
use cellfs_base::io_error::if_present;
use cellfs_base::stamp::Dot;
use cellfs_base::{clock, sys};
use cellfs_commits::journal::{JournalEntry, JournalPatch};
use cellfs_model::record::change::{PENDING_DOT, RecordChange};

use super::commit::CommittedBlobs;
use crate::inodes::inode::{
    InodeContent, InodeNumber, PageCacheState, PassthroughBinding, PassthroughState, VolumeInode,
};
use crate::inodes::inode_table::{CacheInvalidation, InodeTable};
use crate::inodes::overlay_file::OverlayFile;
use crate::large::content_dir::aside_dir;
use crate::{Volume, VolumeResult};

impl InodeTable {
    /// Checks the overlay file's timestamps for passthrough writes. If the file changed, marks the
    /// inode dirty and returns true.
    pub fn detect_writes(&mut self, ino: InodeNumber) -> bool {
        let Some(i) = self.inodes.get_mut(&ino) else {
            return false;
        };
        if !i.is_write_passthrough() {
            return false;
        }

        let InodeContent::Overlay(s) = &i.data else {
            return false;
        };
        // A reader must not keep a file without room from becoming a container.
        let is_closed = i.opens == 0 || i.writers == 0 && s.refused_room().is_some();
        if is_closed && s.detector.has_writers() {
            // A commit that reads the file after its last writer saves the final comparison.
            let _the_detector_keeps_the_answer = s.has_writers();
        }

        let times = match s.changed() {
            Ok(Some(t)) => t,
            Ok(None) => return false,
            Err(e) => {
                tracing::warn!(ino, error = %e, "cannot stat an overlay file");
                return false;
            }
        };
        s.detector.note_write(times);
        // With whole seconds, the next write would otherwise get no modification time of its own.
        if times.is_coarse()
            && let Err(error) = s.file().and_then(|file| s.detector.rearm(&file))
        {
            tracing::warn!(ino, %error, "cannot set the time of an overlay file");
        }
        s.count_write();
        i.attr.mtime = times.shown_mtime(clock::now_ns());
        i.attr.ctime = i.attr.ctime.max(times.ctime).max(i.attr.mtime);
        if i.removed {
            return true;
        }

        if self.other_writer(ino).is_none() {
            self.note_write(ino);
        } else {
            self.uncommitted.note_competing_write(ino, Instant::now());
        }
        true
    }

    /// Keeps the journal from growing while files [change too fast](super::capture) or lack room. Recovery finds the
    /// writes to such a file by its binding, which each new segment repeats.
    pub(super) fn release_entries_of_busy_files(&mut self) {
        let is_covered = |ino: &InodeNumber| {
            let inode = self.inodes.get(ino);
            let binding = inode.and_then(|inode| inode.passthrough.as_ref()?.binding.clone());
            self.inodes.overlay_of(*ino).is_some_and(|file| {
                file.failed_capture().is_some() || file.refused_room().is_some()
            }) && !self.uncommitted.is_touched(*ino)
                && binding.is_some()
                && binding == self.required_binding(*ino, None)
        };
        for ino in Vec::from_iter(self.uncommitted.passthrough_inodes().filter(is_covered)) {
            self.uncommitted.rely_on_binding(ino);
        }
    }

    /// Returns the binding that the journal needs for a writable passthrough file. Returns `None`
    /// while journal entries for uncommitted content already reference the overlay file.
    fn required_binding(
        &self,
        ino: InodeNumber,
        blobs: Option<&CommittedBlobs>,
    ) -> Option<PassthroughBinding> {
        let i = self.inodes.get(&ino)?;
        let base: Vec<Dot> = i.shown.versions.iter().map(|v| v.content).collect();
        if !i.is_write_passthrough() || i.removed || i.is_new || base.contains(&PENDING_DOT) {
            return None;
        }

        let committed = blobs.and_then(|b| b.get(&ino).copied());
        let (kind, blob) = if self.uncommitted.is_committing_content(ino) {
            committed.or_else(|| self.uncommitted.committing_blob(ino))?
        } else {
            (i.shown.kind, i.shown.blob)
        };
        (!blob.is_null()).then(|| PassthroughBinding {
            id: i.id(),
            base,
            kind,
            blob,
        })
    }
}

impl Volume {
    /// Journals that an inode's overlay file is open for passthrough writes. The overlay file must
    /// be durable and match the inode's content. The caller must sync the journal before allowing
    /// writes.
    pub(crate) fn bind_passthrough(
        &self,
        table: &mut InodeTable,
        ino: InodeNumber,
    ) -> VolumeResult<()> {
        let InodeContent::Overlay(s) = table.inode(ino)?.data.clone() else {
            return Ok(());
        };
        if table.inode(ino)?.is_write_passthrough() {
            s.detector.add_writer();
            return Ok(());
        }

        // Such a file may also be a container, and must not be bound for writing.
        if s.needs_thaw() {
            return Err(io::Error::from(io::ErrorKind::ResourceBusy).into());
        }
        // A running pass must not take the writes that it cannot know of for damage.
        s.record.change(0..u64::MAX, || ());
        s.detector.start(&*s.file()?)?;
        let i = table.inode_mut(ino)?;
        let d = i.passthrough.get_or_insert_default();
        d.writable = true;
        i.pages = PageCacheState::Old;
        table.uncommitted.begin_passthrough(ino);
        if let Err(e) = self.journal_binding(table, ino, None) {
            table.uncommitted.end_passthrough(ino);
            if let Some(d) = &mut table.inode_mut(ino)?.passthrough {
                d.writable = false;
            }
            return Err(e);
        }
        Ok(())
    }

    fn journal_binding(
        &self,
        table: &mut InodeTable,
        ino: InodeNumber,
        blobs: Option<&CommittedBlobs>,
    ) -> VolumeResult<()> {
        let binding = table.required_binding(ino, blobs);
        let i = table.inode_mut(ino)?;
        let number = i.data.overlay().map(|s| s.number);
        let (Some(d), Some(file)) = (&mut i.passthrough, number) else {
            return Ok(());
        };
        let last = self.journal.last();
        match binding {
            Some(t) if d.binding.as_ref() != Some(&t) => {
                let bind = bind_patch(&t, file);
                d.entry = self.journal.append(&JournalEntry::Op(vec![bind]))?;
                d.binding = Some(t);
            }
            _ => d.entry = d.entry.max(last),
        }
        Ok(())
    }

    /// Rebinds writable passthrough files to the blobs about to be committed. Must run before the
    /// head record is appended.
    pub(super) fn rebind_to_committed(&self, blobs: &CommittedBlobs) -> VolumeResult<()> {
        let mut table = self.lock();
        for (ino, blob) in blobs {
            table.uncommitted.note_blob(*ino, *blob);
        }
        let all: Vec<InodeNumber> = table.uncommitted.passthrough_inodes().collect();
        for ino in all {
            self.journal_binding(&mut table, ino, Some(blobs))?;
        }
        Ok(())
    }

    /// Clears an inode's binding, if any, and returns the `Unbind` patch for the journal.
    pub(crate) fn take_unbind_patch(
        table: &mut InodeTable,
        ino: InodeNumber,
    ) -> Option<JournalPatch> {
        let i = table.inodes.get_mut(&ino)?;
        let file = i.data.overlay()?.number;
        i.passthrough.as_mut()?.binding.take()?;
        Some(JournalPatch::Unbind { file })
    }

    /// Clears the bindings of the files that `changes` delete, and returns the `Unbind` patches.
    pub(crate) fn unbind_deleted(
        table: &mut InodeTable,
        changes: &[RecordChange],
    ) -> Vec<JournalPatch> {
        let ended = |id: FileId| {
            changes.iter().any(|c| {
                matches!(c, RecordChange::Drop { id: d, content, .. } if *d == id && !content.is_empty())
            })
        };
        let is_deleted = |i: &&VolumeInode| {
            let binding = i
                .passthrough
                .as_ref()
                .and_then(|passthrough| passthrough.binding.as_ref());
            binding.is_some_and(|binding| binding.id == i.id() && ended(binding.id))
        };
        let open = table
            .uncommitted
            .passthrough_inodes()
            .filter_map(|ino| table.inodes.get(&ino));
        let deleted: Vec<InodeNumber> = open.filter(is_deleted).map(|i| i.ino).collect();
        let unbind = |ino| Self::take_unbind_patch(table, ino);
        deleted.into_iter().filter_map(unbind).collect()
    }

    /// Returns the current bindings as patches, to repeat in a new journal segment.
    pub(super) fn current_bindings(table: &InodeTable) -> Vec<JournalPatch> {
        let each = table.uncommitted.passthrough_inodes().filter_map(|ino| {
            let i = table.inodes.get(&ino)?;
            let binding = i.passthrough.as_ref()?.binding.as_ref()?;
            Some(bind_patch(binding, i.data.overlay()?.number))
        });
        each.collect()
    }

    /// Watches the files in `aside/`, which programs from an earlier run may still write.
    pub(crate) fn watch_orphans(&self) -> VolumeResult<()> {
        for path in self.list_aside()? {
            // Users may add and remove files in `aside/`.
            match File::open(&path) {
                Ok(file) => self.orphans().push((path, file)),
                Err(e) => warn_kept(&path, &e),
            }
        }
        Ok(())
    }

    /// Lists the files in `aside/`, which may hold uncommitted data.
    ///
    /// # Errors
    /// Fails if the directory cannot be read.
    fn list_aside(&self) -> io::Result<Vec<PathBuf>> {
        let all = if_present(std::fs::read_dir(aside_dir(&self.contents.overlay_dir)))?;
        let mut files = Vec::new();
        for e in all.into_iter().flatten() {
            let e = e?;
            if e.file_type()?.is_file() {
                files.push(e.path());
            }
        }
        Ok(files)
    }

    /// Returns the `aside/` directory and the number of files there that will never be committed,
    /// if any. The user should rescue the data and delete the files.
    #[must_use]
    pub fn kept_aside(&self) -> Option<(PathBuf, usize)> {
        let all = self.list_aside().unwrap_or_default();
        let watched = self.orphans();
        let left = all.iter().filter(|p| !watched.iter().any(|(w, _)| w == *p));
        match left.count() {
            0 => None,
            n => Some((aside_dir(&self.contents.overlay_dir), n)),
        }
    }

    /// Lists the directories with rescued files that a purge cannot search, and that only the user may delete.
    #[must_use]
    pub fn list_unsearched_dirs(&self) -> Vec<PathBuf> {
        let has_files = |dir: &PathBuf| {
            std::fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some())
        };
        let aside = aside_dir(&self.contents.overlay_dir);
        let dirs = [aside, self.journal.damaged_dir()];
        dirs.into_iter().filter(has_files).collect()
    }

    fn orphans(&self) -> MutexGuard<'_, Vec<(PathBuf, File)>> {
        cellfs_base::sync::lock(&self.contents.orphans)
    }

    /// Deletes the files of [`Self::watch_orphans`] that have no writers left and whose content
    /// is in the history.
    fn sweep_orphans(&self) {
        let all = std::mem::take(&mut *self.orphans());
        for (path, file) in all {
            if sys::has_writers(&file).unwrap_or(false) {
                self.orphans().push((path, file));
                continue;
            }
            let known = || {
                if file.metadata()?.len() > self.large.file_bytes_max() {
                    return Ok(false);
                }
                self.large.is_content_stored(&file)
            };
            match known() {
                Ok(true) => std::fs::remove_file(&path).unwrap_or_else(|e| warn_kept(&path, &e)),
                Ok(false) => {
                    tracing::error!(path = %path.display(), "a program wrote to a file opened before the node restarted; recover \
                         the data from this path (it is in no commit, and kept there)");
                }
                Err(e) => warn_kept(&path, &e),
            }
        }
    }

    /// Checks the writable passthrough files for writes, and unbinds the files without writers.
    pub(crate) fn poll_passthrough_files(&self) {
        self.sweep_orphans();
        let mut stale = Vec::new();
        let mut table = self.lock();
        let all: Vec<InodeNumber> = table.uncommitted.passthrough_inodes().collect();
        for ino in all {
            if table.detect_writes(ino) {
                stale.push(CacheInvalidation::Attr { ino });
            }
            if let Err(e) = self.unbind_if_idle(&mut table, ino, &mut stale) {
                tracing::warn!(ino, error = %e, "cannot unbind a passthrough file");
            }
        }
        drop(table);
        self.mounts.invalidate(None, &stale);
    }

    /// Undoes `bind_passthrough` once the file has no writers and is fully committed.
    fn unbind_if_idle(
        &self,
        table: &mut InodeTable,
        ino: InodeNumber,
        stale: &mut Vec<CacheInvalidation>,
    ) -> VolumeResult<()> {
        let busy = table.uncommitted.is_committing(ino);
        let (Some(i), Some(s)) = (table.inodes.get(&ino), table.inodes.overlay_of(ino)) else {
            table.uncommitted.end_passthrough(ino);
            return Ok(());
        };
        let waits = table.is_dirty(ino) || i.is_new;
        // An extra reference means that a read is in progress.
        let is_read = Arc::strong_count(s) > 1;
        if i.opens > 0 || is_read || (!i.removed && (busy || waits)) {
            return Ok(());
        }

        let s = s.clone();
        if s.has_writers()? || table.detect_writes(ino) {
            return Ok(());
        }
        let i = table.inode_mut(ino)?;
        if s.detector.is_unverified() && !i.removed {
            return Ok(());
        }

        let binding = i.passthrough.as_ref().is_some_and(|d| d.binding.is_some());
        if binding {
            let file = s.number;
            self.journal
                .append(&JournalEntry::Op(vec![JournalPatch::Unbind { file }]))?;
        }
        table.inode_mut(ino)?.passthrough = None;
        table.uncommitted.end_passthrough(ino);
        stale.push(CacheInvalidation::Content { ino });
        drop(s);
        self.contents.release_if_clean(table, ino);
        table.drop_if_idle(ino);
        Ok(())
    }

    /// Ends read-only passthrough after the last close.
    pub(crate) fn end_read_passthrough(&self, table: &mut InodeTable, ino: InodeNumber) {
        if let Some(i) = table.inodes.get_mut(&ino)
            && i.passthrough.as_ref().is_some_and(|d| !d.writable)
        {
            i.passthrough = None;
        }
        self.contents.release_if_clean(table, ino);
    }

    /// Switches an inode to passthrough on overlay file `s`.
    pub(crate) fn begin_passthrough(
        table: &mut InodeTable,
        ino: InodeNumber,
        s: Arc<OverlayFile>,
    ) -> VolumeResult<()> {
        let i = table.inode_mut(ino)?;
        i.data = InodeContent::Overlay(s);
        i.passthrough = Some(Box::<PassthroughState>::default());
        Ok(())
    }
}

fn warn_kept(path: &Path, error: &dyn Display) {
    tracing::warn!(path = %path.display(), %error, "cannot check or delete a file in aside/; keeping the file");
}

fn bind_patch(t: &PassthroughBinding, file: u64) -> JournalPatch {
    JournalPatch::Bind {
        id: t.id,
        kind: t.kind,
        base: t.base.clone(),
        blob: t.blob,
        file,
    }
}
