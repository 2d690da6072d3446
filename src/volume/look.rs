//! Large files are read beside the commits that they go into.
//!
//! To know what a file is made of, all of it is read, a second for each GiB or two. So a commit takes
//! only what was read before it, and holds nobody up. A thread reads one file at a time:
//!
//! - one that becomes a container as it is sealed, and read ([`super::contain`]);
//! - of any other, which somebody may write to, the pieces are put into the store as they are read.
//!   What was written to it since that was begun is for the next commit, and the journal knows that
//!   before this one is made ([`Volume::goes_on`]).
//!
//! When nothing waits for a commit, the thread makes containers of files that nobody touched for a
//! while, and takes out of packs what containers have. Whoever asks for a commit of all that is closed waits until it is read on the volume's thread.
//!
//! Invariant: one such thread at a time, and none when the volume has stopped.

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

/// Files of so many bytes are read beside the commits, before they are in one.
const BESIDE_BYTES: u64 = if cfg!(test) { 30_000 } else { 32 << 20 };

/// The thread that reads, if there is one.
#[derive(Debug, Default)]
pub(super) struct Looking {
    thread: Option<JoinHandle<()>>,
    /// It is to end at once.
    ends: Arc<AtomicBool>,
}

impl Looking {
    fn is_under_way(&self) -> bool {
        self.thread.as_ref().is_some_and(|t| !t.is_finished())
    }

    /// Returns when nothing is read any more.
    #[cfg(test)]
    pub(super) fn wait(&mut self) {
        if let Some(Err(e)) = self.thread.take().map(JoinHandle::join) {
            std::panic::resume_unwind(e);
        }
    }

    /// Ends what is under way.
    pub(super) fn end(&mut self) {
        self.ends.store(true, Ordering::Relaxed);
        if let Some(Err(_)) = self.thread.take().map(JoinHandle::join) {
            tracing::error!("the thread that reads large files died");
        }
        self.ends.store(false, Ordering::Relaxed);
    }
}

/// What is read next.
#[derive(Debug)]
enum Next {
    /// For a commit; with the turn of the look.
    Commit(Arc<Spill>, u64),
    /// Passed-through files to compare with their commits.
    Compare(Vec<Ino>),
    /// To become a container.
    Container(Ino),
    /// Packs, for what containers have, too.
    Packs,
}

impl Looking {
    /// Has a large file read that is to be committed, or made a container. A commit takes it when
    /// that is done.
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
            // It is read when it is committed.
            Err(e) => {
                tracing::warn!(error = %e, "no thread to read a large file");
                if let Some((s, turn)) = of {
                    s.end_look(turn, None);
                }
            }
        }
    }
}

/// Reads what a file is made of, as long as that is to go on.
pub(super) fn survey(s: &Spill, goes_on: &dyn Fn() -> bool) -> io::Result<Survey> {
    cut::survey_into(&*s.file()?, &mut |_, _| match goes_on() {
        true => Ok(()),
        false => Err(io::ErrorKind::Interrupted.into()),
    })
}

impl Volume {
    /// A large file that is to be read before it is in a commit, and whether it is to become a
    /// container as it is.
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
            // What is known of it by now is read.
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
                tracing::error!(error = %e, "a large file is not durable");
            }
        };
        let found = std::thread::scope(|scope| {
            // The disk has time while the processor hashes.
            scope.spawn(sync);
            match s.is_sealed() {
                true => survey(s, goes_on).map_err(Into::into),
                false => self.put_pieces(s, goes_on),
            }
        });
        let found = found.map_err(|e| tracing::warn!(error = %e, "a large file is not read"));
        // What was written since. The commit of a container does that, too, and has nothing left to wait
        // for.
        if goes_on() {
            sync();
        }
        s.end_look(turn, found.ok());
    }

    /// A commit takes what an inode was when it was read, and more was written to it since: that is
    /// for the next one. False if the journal cannot be told; then the file is to be read again.
    pub(super) fn goes_on(&self, live: &mut Live, ino: Ino, wrote: Dirty) -> bool {
        let mut again = || -> VolumeResult<()> {
            let i = live.inode(ino)?;
            let id = i.id();
            // Of one that programs write to by themselves the journal knows already.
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
        done.map_err(|e| tracing::warn!(error = %e, "a large file is read once more"))
            .is_ok()
    }
}
