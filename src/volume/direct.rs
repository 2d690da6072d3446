//! Tracks overlay files that programs access directly through FUSE passthrough.
//!
//! Passthrough reads and writes cause no FUSE request, and a mapping stays writable after the
//! descriptor is closed and the inode forgotten. So for a writable passthrough file:
//!
//! - The journal durably binds the overlay file before the first write ([`Patch::Bind`]). Recovery
//!   compares the content with the bound blob.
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

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, MutexGuard, PoisonError};

use super::commit::Blobs;
use super::inode::{Data, Direct, Dirty, Ino, Pages, Told};
use super::live::{Live, Stale};
use super::recover::{aside_of, move_aside};
use super::spill::Spill;
use super::{Volume, VolumeResult};
use crate::base::id::FileId;
use crate::base::stamp::Dot;
use crate::base::{clock, sys};
use crate::journal::{Entry, Patch};
use crate::record::change::{Change, OWN};

impl Live {
    /// Checks the overlay file's timestamps for passthrough writes. If the file changed, marks the
    /// inode dirty and returns true.
    pub fn observe(&mut self, ino: Ino) -> bool {
        let Some(i) = self.inodes.get_mut(&ino) else {
            return false;
        };
        let (true, Data::Spilled(s)) = (i.is_shared(), &i.data) else {
            return false;
        };
        if i.opens == 0 && s.detector.has_writers() {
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
        s.wrote();
        i.attr.mtime = times.shown_mtime(clock::now_ns());
        i.attr.ctime = i.attr.ctime.max(times.ctime).max(i.attr.mtime);
        if i.removed {
            return true;
        }
        i.dirty = Some(i.dirty.unwrap_or_else(|| Dirty::new(self.taken)).more());
        let id = i.id();
        self.dirty.insert(ino);
        if self.writer_of(id).is_none() {
            self.writing.insert(id, ino);
        }
        true
    }

    /// Returns the binding that the journal needs for a writable passthrough file. Returns `None`
    /// while journal entries for uncommitted content already reference the overlay file.
    fn bound(&self, ino: Ino, blobs: Option<&Blobs>) -> Option<Told> {
        let i = self.inodes.get(&ino)?;
        let base: Vec<Dot> = i.shown.versions.iter().map(|v| v.content).collect();
        if !i.is_shared() || i.removed || i.born || base.contains(&OWN) {
            return None;
        }
        let sealed = blobs.and_then(|b| b.get(&ino).copied());
        let (kind, blob) = match self.sealing.get(&ino) {
            Some(known) => sealed.or(*known)?,
            None => (i.shown.kind, i.shown.blob),
        };
        let id = i.id();
        let told = Told {
            id,
            base,
            kind,
            blob,
        };
        (!blob.is_null()).then_some(told)
    }
}

impl Volume {
    /// Journals that an inode's overlay file is open for passthrough writes. The overlay file must
    /// be durable and match the inode's content. The caller must sync the journal before allowing
    /// writes.
    pub(crate) fn bind(&self, live: &mut Live, ino: Ino) -> VolumeResult<()> {
        let Data::Spilled(s) = live.inode(ino)?.data.clone() else {
            return Ok(());
        };
        if live.inode(ino)?.is_shared() {
            s.detector.add_writer();
            return Ok(());
        }
        // A frozen file may also be a container, and must not be bound for writing.
        if s.is_sealed() {
            return Err(io::Error::from(io::ErrorKind::ResourceBusy).into());
        }
        s.detector.start(&*s.file()?)?;
        let i = live.inode_mut(ino)?;
        let d = i.direct.get_or_insert_default();
        d.writable = true;
        i.pages = Pages::Old;
        live.directs.insert(ino);
        if let Err(e) = self.tell_journal(live, ino, None) {
            live.directs.remove(&ino);
            if let Some(d) = &mut live.inode_mut(ino)?.direct {
                d.writable = false;
            }
            return Err(e);
        }
        Ok(())
    }

    fn tell_journal(&self, live: &mut Live, ino: Ino, blobs: Option<&Blobs>) -> VolumeResult<()> {
        let told = live.bound(ino, blobs);
        let i = live.inode_mut(ino)?;
        let number = overlay_number(&i.data);
        let (Some(d), Some(file)) = (&mut i.direct, number) else {
            return Ok(());
        };
        let last = self.journal.last();
        match told {
            Some(t) if d.told.as_ref() != Some(&t) => {
                let bind = bind_patch(&t, file);
                d.entry = self.journal.append(&Entry::Op(vec![bind]))?;
                d.told = Some(t);
            }
            _ => d.entry = d.entry.max(last),
        }
        Ok(())
    }

    /// Rebinds writable passthrough files to the blobs about to be committed. Must run before the
    /// head record is appended.
    pub(super) fn pin(&self, blobs: &Blobs) -> VolumeResult<()> {
        let mut live = self.lock();
        for (ino, blob) in blobs {
            if let Some(known) = live.sealing.get_mut(ino) {
                *known = Some(*blob);
            }
        }
        let all: Vec<Ino> = live.directs.iter().copied().collect();
        for ino in all {
            self.tell_journal(&mut live, ino, Some(blobs))?;
        }
        Ok(())
    }

    /// Clears an inode's binding, if any, and returns the `Unbind` patch for the journal.
    pub(crate) fn unbind(live: &mut Live, ino: Ino) -> Option<Patch> {
        let i = live.inodes.get_mut(&ino)?;
        let file = overlay_number(&i.data)?;
        i.direct.as_mut()?.told.take()?;
        Some(Patch::Unbind { file })
    }

    /// Clears the bindings of the files that `changes` delete, and returns the `Unbind` patches.
    pub(super) fn unbind_ended(live: &mut Live, changes: &[Change]) -> Vec<Patch> {
        if live.directs.is_empty() {
            return Vec::new();
        }
        let ended = |id: FileId| {
            changes.iter().any(|c| {
                matches!(c, Change::Drop { id: d, content, .. } if *d == id && !content.is_empty())
            })
        };
        let all: Vec<Ino> = live.directs.iter().copied().collect();
        let mut out = Vec::new();
        for ino in all {
            let Some(i) = live.inodes.get_mut(&ino) else {
                continue;
            };
            let (id, number) = (i.id(), overlay_number(&i.data));
            let (Some(d), Some(file)) = (&mut i.direct, number) else {
                continue;
            };
            if d.told.as_ref().is_some_and(|t| t.id == id) && ended(id) {
                d.told = None;
                out.push(Patch::Unbind { file });
            }
        }
        out
    }

    /// Returns the current bindings as patches, to repeat in a new journal segment.
    pub(super) fn bound_now(live: &Live) -> Vec<Patch> {
        let each = live.directs.iter().filter_map(|ino| {
            let i = live.inodes.get(ino)?;
            let told = i.direct.as_ref()?.told.as_ref()?;
            Some(bind_patch(told, overlay_number(&i.data)?))
        });
        each.collect()
    }

    /// Moves overlay files that still have writers from an earlier run to `aside/`. The content so
    /// far must be committed. Also resumes watching the files already in `aside/`, whose writers
    /// may have exited.
    pub(super) fn keep_orphans(&self, bound: &[u64]) -> VolumeResult<()> {
        for path in self.aside()? {
            // Users may add and remove files in `aside/`.
            match File::open(&path) {
                Ok(file) => self.orphans().push((path, file)),
                Err(e) => tracing::warn!(path = %path.display(), error = %e, "cannot check or delete a file in aside/; keeping the file"),
            }
        }
        let mut kept = Vec::new();
        for number in bound {
            let file = match File::open(self.overlay_dir().join(number.to_string())) {
                Ok(f) => f,
                Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
                Err(e) => return Err(e.into()),
            };
            if sys::has_writers(&file).unwrap_or(false) {
                kept.push((*number, file));
            }
        }
        if kept.is_empty() {
            return Ok(());
        }
        // Recovery cannot find the overlay files after the move, so the commit must be durable
        // first.
        self.journal.sync(self.journal.last())?;
        for (number, file) in kept {
            let path = move_aside(&self.overlay_dir(), number)?;
            tracing::warn!(path = %path.display(), "a program still has this file open from before the node restarted");
            self.orphans().push((path, file));
        }
        Ok(())
    }

    /// Lists the files in `aside/`, which may hold uncommitted data.
    ///
    /// # Errors
    /// Fails if the directory cannot be read.
    fn aside(&self) -> io::Result<Vec<PathBuf>> {
        let all = match std::fs::read_dir(aside_of(&self.overlay_dir())) {
            Ok(all) => all,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(e) => return Err(e),
        };
        let mut files = Vec::new();
        for e in all {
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
        let all = self.aside().unwrap_or_default();
        let watched = self.orphans();
        let left = all.iter().filter(|p| !watched.iter().any(|(w, _)| w == *p));
        match left.count() {
            0 => None,
            n => Some((aside_of(&self.overlay_dir()), n)),
        }
    }

    fn orphans(&self) -> MutexGuard<'_, Vec<(PathBuf, File)>> {
        let all = self.blobs.orphans.lock();
        all.unwrap_or_else(PoisonError::into_inner)
    }

    /// Deletes the files of [`Self::set_orphans_aside`] that have no writers left and whose content
    /// is in the history.
    fn end_orphans(&self) {
        let all = std::mem::take(&mut *self.orphans());
        for (path, file) in all {
            if sys::has_writers(&file).unwrap_or(false) {
                self.orphans().push((path, file));
                continue;
            }
            let known = || {
                if file.metadata()?.len() > self.file_bytes_max() {
                    return Ok(false);
                }
                self.has_bytes_of(&file)
            };
            match known() {
                Ok(true) => {
                    if let Err(e) = std::fs::remove_file(&path) {
                        tracing::warn!(path = %path.display(), error = %e, "cannot check or delete a file in aside/; keeping the file");
                    }
                }
                Ok(false) => {
                    tracing::error!(path = %path.display(), "a program wrote to a file opened before the node restarted; recover \
                         the data from this path (it is in no commit, and kept there)");
                }
                Err(e) => tracing::warn!(path = %path.display(), error = %e, "cannot check or delete a file in aside/; keeping the file"),
            }
        }
    }

    /// Checks the writable passthrough files for writes, and unbinds the files without writers.
    pub(super) fn watch_directs(&self) {
        self.end_orphans();
        let mut stale = Vec::new();
        let mut live = self.lock();
        let all: Vec<Ino> = live.directs.iter().copied().collect();
        for ino in all {
            if live.observe(ino) {
                stale.push(Stale::Attr { ino });
            }
            if let Err(e) = self.let_go(&mut live, ino, &mut stale) {
                tracing::warn!(ino, error = %e, "cannot unbind a passthrough file");
            }
        }
        drop(live);
        if !stale.is_empty() {
            self.tell(None, stale);
        }
    }

    /// Undoes `bind_passthrough` once the file has no writers and is fully committed.
    fn let_go(&self, live: &mut Live, ino: Ino, stale: &mut Vec<Stale>) -> VolumeResult<()> {
        let busy = live.committing.contains(&ino);
        let Some(i) = live.inodes.get(&ino) else {
            live.directs.remove(&ino);
            return Ok(());
        };
        let waits = i.dirty.is_some() || i.born;
        let Data::Spilled(s) = &i.data else {
            live.directs.remove(&ino);
            return Ok(());
        };
        // An extra reference means that a read is in progress.
        let is_read = Arc::strong_count(s) > 1;
        if i.opens > 0 || is_read || (!i.removed && (busy || waits)) {
            return Ok(());
        }
        let s = s.clone();
        if s.has_writers()? || live.observe(ino) {
            return Ok(());
        }
        let i = live.inode_mut(ino)?;
        if s.detector.is_unverified() && !i.removed {
            return Ok(());
        }
        let told = i.direct.as_ref().is_some_and(|d| d.told.is_some());
        if told {
            let file = s.number;
            self.journal
                .append(&Entry::Op(vec![Patch::Unbind { file }]))?;
        }
        live.inode_mut(ino)?.direct = None;
        live.directs.remove(&ino);
        stale.push(Stale::Content { ino });
        drop(s);
        self.unspill_if_clean(live, ino);
        live.drop_if_idle(ino);
        Ok(())
    }

    /// Ends read-only passthrough after the last close.
    pub(crate) fn end_reading(&self, live: &mut Live, ino: Ino) {
        if let Some(i) = live.inodes.get_mut(&ino)
            && i.direct.as_ref().is_some_and(|d| !d.writable)
        {
            i.direct = None;
        }
        self.unspill_if_clean(live, ino);
    }

    /// Switches an inode to passthrough on overlay file `s`.
    pub(crate) fn hand_over(live: &mut Live, ino: Ino, s: Arc<Spill>) -> VolumeResult<()> {
        let i = live.inode_mut(ino)?;
        i.data = Data::Spilled(s);
        i.direct = Some(Direct::default());
        Ok(())
    }
}

fn overlay_number(data: &Data) -> Option<u64> {
    match data {
        Data::Spilled(s) => Some(s.number),
        _ => None,
    }
}

fn bind_patch(t: &Told, file: u64) -> Patch {
    Patch::Bind {
        id: t.id,
        kind: t.kind,
        base: t.base.clone(),
        blob: t.blob,
        file,
    }
}
