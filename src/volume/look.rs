//! Hashes large files in the background, ahead of the commit.
//!
//! Chunking reads the whole file, at 1 to 2 GiB per second. To avoid delaying small files, a
//! background commit takes only large files that are already hashed. A thread hashes one file at a
//! time:
//!
//! - A file that becomes a container in place is frozen and then hashed ([`super::containers`]).
//! - A file that may still change has the chunks copied into the store while hashing. Writes since
//!   the start of hashing belong to the next commit, and are journaled as such before the current
//!   commit ([`Volume::carry_over_writes`]).
//!
//! When idle, the thread converts unused overlay files to containers and removes duplicate chunks
//! from packs. An explicit commit of closed files hashes on the worker instead, and the caller
//! waits.
//!
//! Invariant: at most one prehash thread runs per volume, and the thread ends before the volume
//! stops.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use super::commit::is_due;
use super::inode::{Data, Dirty, Ino, Inode};
use super::live::{Live, null_oid};
use super::spill::Spill;
use super::{Volume, VolumeResult};
use crate::base::clock;
use crate::chunk::{Survey, cut};
use crate::journal::Patch;

/// Minimum size of a file for prehashing.
const BESIDE_BYTES: u64 = if cfg!(test) { 30_000 } else { 32 << 20 };

/// Handle of the prehash thread, if started.
#[derive(Debug, Default)]
pub(super) struct Looking {
    thread: Option<JoinHandle<()>>,
    /// Tells the thread to stop early.
    ends: Arc<AtomicBool>,
}

impl Looking {
    fn is_under_way(&self) -> bool {
        self.thread.as_ref().is_some_and(|t| !t.is_finished())
    }

    /// Waits for the thread to finish.
    #[cfg(test)]
    pub(super) fn wait(&mut self) {
        if let Some(Err(e)) = self.thread.take().map(JoinHandle::join) {
            std::panic::resume_unwind(e);
        }
    }

    /// Cancels the current task and joins the thread.
    pub(super) fn end(&mut self) {
        self.ends.store(true, Ordering::Relaxed);
        if let Some(Err(_)) = self.thread.take().map(JoinHandle::join) {
            tracing::error!("the prehash thread panicked");
        }
        self.ends.store(false, Ordering::Relaxed);
    }
}

/// A task for the prehash thread.
#[derive(Debug)]
enum Next {
    /// Hash an overlay file for a commit, at the given generation.
    Commit(Arc<Spill>, u64),
    /// Passed-through files to compare with their commits.
    Compare(Vec<Ino>),
    /// Convert an idle overlay file to a container.
    Container(Ino),
    /// Remove chunks from packs that containers also hold.
    Packs,
}

impl Looking {
    /// Starts the next background task, unless a task is running. The thread wakes the worker when
    /// done.
    pub(super) fn look_beside(&mut self, volume: &Arc<Volume>) {
        if self.is_under_way() {
            return;
        }
        let for_commit = volume.begin_next_look();
        let next = for_commit.or_else(|| {
            let due = volume.due_comparisons(false);
            (!due.is_empty()).then_some(Next::Compare(due))
        });
        let next = next.or_else(|| volume.next_container().map(Next::Container));
        let Some(next) = next.or_else(|| volume.has_repeats().then_some(Next::Packs)) else {
            return;
        };
        let (volume, ends) = (volume.clone(), self.ends.clone());
        let of = match &next {
            Next::Commit(s, turn) => Some((s.clone(), *turn)),
            Next::Compare(_) | Next::Container(_) | Next::Packs => None,
        };
        let looks = std::thread::Builder::new()
            .name("vol-look".to_owned())
            .spawn(move || {
                let goes_on = || !ends.load(Ordering::Relaxed);
                match next {
                    Next::Commit(s, turn) => volume.look(&s, turn, &goes_on),
                    Next::Compare(inos) => volume.compare_with_commits(&inos, &goes_on),
                    Next::Container(ino) => volume.contain_or_warn(ino, &goes_on),
                    Next::Packs => volume.reclaim_or_warn(),
                }
                volume.wake();
            });
        match looks {
            Ok(t) => self.thread = Some(t),
            // The commit hashes the file instead.
            Err(e) => {
                tracing::warn!(error = %e, "cannot start the prehash thread");
                if let Some((s, turn)) = of {
                    s.end_look(turn, None);
                }
            }
        }
    }
}

/// Chunks and hashes an overlay file. Aborts when `should_continue` returns false.
pub(super) fn survey(s: &Spill, goes_on: &dyn Fn() -> bool) -> io::Result<Survey> {
    cut::survey_into(&*s.file()?, &mut |_, _| match goes_on() {
        true => Ok(()),
        false => Err(io::ErrorKind::Interrupted.into()),
    })
}

impl Volume {
    /// If the inode needs prehashing, returns the overlay file and whether the file becomes a
    /// container in place.
    pub(super) fn to_be_read<'a>(&self, i: &'a Inode) -> Option<(&'a Arc<Spill>, bool)> {
        let Data::Spilled(s) = &i.data else {
            return None;
        };
        let is_large = || i.data.len() >= BESIDE_BYTES && self.is_large(i.kind, None, &i.data);
        if !is_large() || s.contained().is_some() {
            return None;
        }
        let as_it_is = i.writers == 0 && self.is_for_container(i.kind, &i.data);
        let is_read = match as_it_is {
            true => s.is_known(),
            false => s.was_looked_at(),
        };
        (!is_read).then_some((s, as_it_is))
    }

    fn begin_next_look(&self) -> Option<Next> {
        let mut live = self.lock();
        let now = clock::now_ms();
        let due: Vec<Ino> = {
            let waits = live.dirty.iter().filter_map(|ino| live.inodes.get(ino));
            let due = waits.filter(|i| is_due(i, now) && self.to_be_read(i).is_some());
            due.map(|i| i.ino).collect()
        };
        due.into_iter().find_map(|ino| {
            // Account for earlier passthrough writes now, since the hash will include the writes.
            live.observe(ino);
            let (s, as_it_is) = self.to_be_read(live.inodes.get(&ino)?)?;
            if as_it_is && !s.seal() {
                return None;
            }
            Some(Next::Commit(s.clone(), s.begin_look()?))
        })
    }

    fn look(&self, s: &Arc<Spill>, turn: u64, goes_on: &dyn Fn() -> bool) {
        let sync = || {
            if let Err(e) = self.sync_spill(s) {
                tracing::error!(error = %e, "cannot sync a large file");
            }
        };
        let found = std::thread::scope(|scope| {
            // Overlap the fsync with hashing.
            scope.spawn(sync);
            match s.is_sealed() {
                true => survey(s, goes_on).map_err(Into::into),
                false => self.put_pieces(s, goes_on),
            }
        });
        let found = found.map_err(|e| tracing::warn!(error = %e, "cannot prehash a large file"));
        // Sync data written in the meantime, so the fsync during the commit is quick.
        if goes_on() {
            sync();
        }
        s.end_look(turn, found.ok());
    }

    /// Keeps an inode dirty when a commit takes the prehashed content and newer writes exist.
    /// Returns false if journaling fails; the file must then be hashed again.
    pub(super) fn goes_on(&self, live: &mut Live, ino: Ino, wrote: Dirty) -> bool {
        let mut again = || -> VolumeResult<()> {
            let i = live.inode(ino)?;
            let id = i.id();
            // A passthrough file is already bound in the journal.
            if let (Data::Spilled(s), false) = (&i.data, i.is_shared()) {
                let s = s.clone();
                let (open, file) = (i.open_patch(null_oid()), s.number);
                self.log(live, vec![open, Patch::Spill { id, file }])?;
                s.told();
            }
            let behind = live.taken;
            live.inode_mut(ino)?.dirty = Some(Dirty {
                since_ms: clock::now_ms(),
                behind,
                ..wrote
            });
            live.dirty.insert(ino);
            live.writing.insert(id, ino);
            Ok(())
        };
        let done = again();
        done.map_err(|e| tracing::warn!(error = %e, "cannot journal later writes; hashing the large file again"))
            .is_ok()
    }
}
