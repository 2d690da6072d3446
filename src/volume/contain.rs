//! Converts overlay files into chunk store containers, and back when a write arrives.
//!
//! - A new file without writers becomes a container at commit time. The overlay file is frozen,
//!   hashed and hard-linked into the chunk store. The next write thaws the file: the chunks move
//!   into packs and the container is removed.
//! - A modified copy of an earlier version becomes a container only after an idle period. Otherwise
//!   every rewrite would move the whole content.
//! - A container can back passthrough reads, for a single inode at a time, because a writer turns
//!   the container into the inode's overlay file.
//!
//! Invariants: a frozen file is never written. The overlay file named in the journal stays until
//! the content is committed, so after a crash the content is in the overlay or in the store.
//!
//! Threads: any, with no lock held unless noted. The worker and the prehash thread create
//! containers. Lock order: the freeze lock comes before the locks of the chunk store and of
//! [`super::large::LargeFileState`].

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::inode::{Data, Ino};
use super::large::{lock, node};
use super::spill::{Seal, Spill};
use super::{Volume, VolumeResult, look};
use crate::base::id::Oid;
use crate::chunk::store::{Adopted, ChunkError, Evicted};
use crate::chunk::{Sha256, Survey, manifest};
use crate::record::model::Kind;

/// Idle time after which a modified copy becomes a container.
const CONTAIN_AFTER: Duration = match cfg!(test) {
    true => Duration::from_millis(500),
    false => Duration::from_secs(60),
};
/// With more candidates than this limit, the oldest is converted immediately.
const CONTAIN_MAX: usize = 8;

impl Volume {
    /// Returns whether content without writers becomes a container at commit time. Only new files
    /// qualify, because a repeatedly rewritten file would be moved on every write.
    pub(super) fn is_for_container(&self, kind: Kind, data: &Data) -> bool {
        match data {
            Data::Spilled(s) => {
                self.is_large(kind, None, data)
                    && !s.is_derived()
                    && !s.is_watched()
                    && !s.has_reservation()
            }
            _ => false,
        }
    }

    /// Durably links a frozen overlay file into the store as a container. Returns false if the file
    /// was thawed since `generation`, when `survey` was computed.
    pub(super) fn contain(&self, s: &Arc<Spill>, turn: u64, survey: &Survey) -> VolumeResult<bool> {
        let chunks = self.chunks()?;
        self.sync_spill(s)?;
        let mut seal = s.sealed();
        match *seal {
            Seal::Sealed if s.turn() == turn => {}
            Seal::Container(..) => return Ok(true),
            _ => return Ok(false),
        }
        let link = s.path().with_extension("link");
        match fs::remove_file(&link) {
            Err(e) if e.kind() != ErrorKind::NotFound => return Err(e.into()),
            _ => {}
        }
        fs::hard_link(s.path(), &link)?;
        let adopted = chunks.adopt(&link, survey, true);
        let adopted = match adopted {
            Ok(adopted) => adopted,
            Err(e) => {
                let _first_error_counts = fs::remove_file(&link);
                return Err(e.into());
            }
        };
        // If the store already had the content, the overlay file was not linked.
        if adopted == Adopted::Container {
            let head = manifest::name(survey);
            *seal = Seal::Container(survey.sha256, head);
            lock(&self.large.held).insert((survey.sha256, head), Arc::downgrade(s));
        }
        Ok(true)
    }

    /// Makes a frozen overlay file writable again. If the file is a container, first moves the
    /// chunks into packs. The caller must not hold the table lock.
    pub(crate) fn open_seal(&self, s: &Arc<Spill>) -> VolumeResult<()> {
        let seal = s.sealed();
        if let Seal::Container(sha256, head) = *seal {
            let chunks = self.chunks()?;
            if let Err(e) = fs::metadata(s.path()) {
                if e.kind() != ErrorKind::NotFound {
                    return Err(e.into());
                }
                self.take_along(s, &sha256)?;
                self.list_overlay(s);
            }
            let is_first = lock(&self.large.leaving).insert(sha256);
            self.large.let_go(&sha256);
            let moved = chunks.evict_of(&sha256, &head, &mut |_| true);
            if is_first {
                lock(&self.large.leaving).remove(&sha256);
            }
            let moved = match moved {
                // The container was already removed, or replaced by the file that really has the
                // SHA-256.
                Err(ChunkError::Absent(..)) => Evicted::default(),
                moved => moved?,
            };
            if !moved.lost.is_empty() {
                tracing::error!(file = %sha256, pieces = moved.lost.len(), "an older version of a file is damaged");
            }
            lock(&self.large.held).remove(&(sha256, head));
        }
        s.open_seal(seal);
        Ok(())
    }

    /// Hard-links a container that is open for passthrough into the overlay directory.
    ///
    /// Fails with `ResourceBusy` if the file that really has the SHA-256 has replaced the
    /// container. The old container has no path then, and writes must wait until the readers close.
    fn take_along(&self, s: &Spill, sha256: &Sha256) -> VolumeResult<()> {
        let busy = || io::Error::from(ErrorKind::ResourceBusy);
        let linked = fs::hard_link(self.container_path(sha256), s.path());
        linked.map_err(|e| match e.kind() {
            ErrorKind::NotFound => busy(),
            _ => e,
        })?;
        let (named, had) = (fs::metadata(s.path())?, s.metadata()?);
        if (named.dev(), named.ino()) != (had.dev(), had.ino()) {
            fs::remove_file(s.path())?;
            return Err(busy().into());
        }
        Ok(())
    }

    fn container_path(&self, sha256: &Sha256) -> PathBuf {
        let dir = self.dir.join("chunks/containers");
        dir.join(format!("{sha256}.data"))
    }

    /// Opens a large file's container for passthrough reads of a single inode. Returns `None` if
    /// the container is incomplete or already in use.
    pub(crate) fn hand_container(&self, head: &Oid) -> VolumeResult<Option<Arc<Spill>>> {
        let sha256 = self.known(head)?.head.sha256;
        let mut held = lock(&self.large.held);
        let is_held = held
            .get(&(sha256, *head))
            .is_some_and(|s| s.strong_count() > 0);
        if is_held || lock(&self.large.leaving).contains(&sha256) {
            return Ok(None);
        }
        let Some((file, true)) = self.chunks()?.container_of(&sha256, head)? else {
            return Ok(None);
        };
        let number = self.next_spill();
        let s = Spill::container(&self.overlay_dir(), number, file, (sha256, *head));
        let s = Arc::new(s);
        held.insert((sha256, *head), Arc::downgrade(&s));
        Ok(Some(s))
    }

    /// Queues a committed inode's overlay file for conversion to a container.
    pub(super) fn wait_to_contain(&self, ino: Ino) {
        lock(&self.large.waiting).insert(ino, Instant::now());
    }

    /// Dequeues the next inode that is due for conversion to a container.
    pub(super) fn next_container(&self) -> Option<Ino> {
        let mut waiting = lock(&self.large.waiting);
        let (ino, since) = waiting.iter().min_by_key(|(_, since)| **since)?;
        let (ino, is_due) = (*ino, since.elapsed() >= CONTAIN_AFTER);
        (is_due || waiting.len() > CONTAIN_MAX).then(|| {
            waiting.remove(&ino);
            ino
        })
    }

    /// Converts an inode's overlay file to a container if the inode is still clean. Logs failures.
    pub(super) fn contain_or_warn(&self, ino: Ino, goes_on: &dyn Fn() -> bool) {
        match self.contain_inode(ino, goes_on) {
            Err(e) if goes_on() => {
                tracing::warn!(ino, error = %e, "cannot convert a large file to a container; keeping its overlay file");
            }
            _ => {}
        }
    }

    /// Converts the queued files to containers, within `timeout`. Runs at shutdown: the next
    /// process has no overlay files and would have to read the files chunk by chunk.
    pub(super) fn contain_all(&self, patience: Duration) {
        let began = Instant::now();
        let goes_on = || began.elapsed() < patience;
        let waiting = std::mem::take(&mut *lock(&self.large.waiting));
        for ino in waiting.into_keys() {
            if goes_on() {
                self.contain_or_warn(ino, &goes_on);
            }
        }
    }

    /// Returns and clears the flag that packs may duplicate a container's chunks. Duplicates come
    /// from commits made while the file was still being written.
    pub(super) fn has_repeats(&self) -> bool {
        self.large.repeats.swap(false, Ordering::Relaxed)
    }

    /// Removes chunks from packs if a container also holds the chunks.
    pub(super) fn reclaim_or_warn(&self) {
        if let Err(e) = self.chunks().and_then(|c| Ok(c.reclaim()?)) {
            tracing::warn!(error = %e, "cannot remove duplicate chunks from packs");
        }
    }

    fn contain_inode(&self, ino: Ino, goes_on: &dyn Fn() -> bool) -> VolumeResult<()> {
        let (s, blob) = {
            let live = self.lock();
            let is_clean = Self::is_clean(&live, ino);
            let Some(i) = live.inodes.get(&ino).filter(|_| is_clean) else {
                return Ok(());
            };
            let Data::Spilled(s) = &i.data else {
                return Ok(());
            };
            if i.shown.kind != Kind::Large || s.has_reservation() || !s.seal() {
                return Ok(());
            }
            (s.clone(), i.shown.blob)
        };
        if s.contained().is_none() {
            let turn = s.turn();
            let survey = look::survey(&s, goes_on)?;
            if manifest::name(&survey) != blob {
                // The file changed after the commit. The writer has marked the inode dirty by now.
                return self.open_seal(&s);
            }
            self.contain(&s, turn, &survey)?;
        }
        drop(s);
        self.unspill_if_clean(&mut self.lock(), ino);
        self.give_up_replaced(ino, &blob)?;
        self.chunks()?.reclaim()?;
        Ok(())
    }

    /// Records that the inode's content supersedes the version with manifest `head`.
    pub(super) fn replaces(&self, ino: Ino, head: Oid) {
        lock(&self.large.replaced)
            .entry(ino)
            .or_default()
            .push(head);
    }

    /// Dissolves the containers of superseded versions that mostly overlap the inode's current
    /// version.
    fn give_up_replaced(&self, ino: Ino, now: &Oid) -> VolumeResult<()> {
        let olds = lock(&self.large.replaced).remove(&ino).unwrap_or_default();
        for old in olds.iter().filter(|o| *o != now) {
            self.give_up_version(old, now)?;
        }
        Ok(())
    }

    /// Dissolves the container of `old` if version `now` shares at least half of the content. The
    /// unshared chunks move into packs.
    ///
    /// # Errors
    /// Fails on a chunk store error.
    pub fn give_up_version(&self, old: &Oid, now: &Oid) -> VolumeResult<()> {
        let (from, to) = (self.known(now)?.head, self.known(old)?.head);
        if self.chunks()?.container_of(&to.sha256, old)?.is_none() {
            return Ok(());
        }
        let mut get = |id: &Oid, kind| node(&*self.repo, id, kind);
        let alone = manifest::diff(&from, &to, &mut get)?.bytes();
        if alone <= to.len / 2 {
            self.give_container_up(&to.sha256)?;
        }
        Ok(())
    }

    /// Moves a container's unshared chunks into packs and removes the container, unless open for
    /// passthrough. Use this method to free disk space: the chunk store does not track open
    /// containers.
    ///
    /// # Errors
    /// Fails on a chunk store error.
    pub fn give_container_up(&self, sha256: &Sha256) -> VolumeResult<()> {
        let sha256 = *sha256;
        if !self.begin_leaving(&sha256) {
            return Ok(());
        }
        let done = self.move_into_packs(&sha256);
        lock(&self.large.leaving).remove(&sha256);
        done
    }

    fn move_into_packs(&self, sha256: &Sha256) -> VolumeResult<()> {
        let chunks = self.chunks()?;
        if chunks.container(sha256)?.is_none() {
            return Ok(());
        }
        self.large.let_go(sha256);
        chunks.evict(sha256, &mut |_| true)?;
        Ok(())
    }
}
