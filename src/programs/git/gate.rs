//! Keeps commits and merges out of a running git command, as a SQLite transaction keeps them out.
//!
//! git takes a lock file before it changes its index or a ref. A command counts as running while it
//! has such a lock, and for a moment afterwards while its process lives. Commits wait for the end
//! of the command, so other nodes see no half of it. A merge into a git directory waits too, and
//! then keeps new locks waiting, so git never writes over a state that it has not read.
//!
//! Invariant: every wait is short, because a lock can stay for good. A merge can therefore overtake a
//! lock, and the gate tells which. Threads: any. The lock of the gate is taken last.

use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use cellfs_base::id::{InodeNumber, Oid};
use cellfs_base::name::EntryName;
use cellfs_base::sync::lock;
use lru::LruCache;

/// A commit or a merge waits this long for git. An older lock, as that of an open editor, no longer counts.
pub const COMMAND_PATIENCE: Duration = Duration::from_secs(3);
/// The longest pause between two locks of one command.
const STEP_PAUSE_MAX: Duration = Duration::from_millis(500);
/// A new lock waits this long for a merge.
const MERGE_PATIENCE: Duration = Duration::from_secs(5);
/// How often a waiting worker looks whether the command has ended.
pub const COMMAND_POLL_INTERVAL: Duration = Duration::from_millis(10);
const LOCK_DIRECTORIES_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");

/// A lock that exists.
#[derive(Debug)]
struct ExistingLock {
    git_dir: InodeNumber,
    /// The content of the locked file when the lock was taken.
    content: Option<Oid>,
    /// The merges that had ended by then.
    merge_count: u64,
}

/// A lock during which a merge has gone ahead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OvertakenLock {
    /// The locked file had this content when the lock was taken.
    Known(Option<Oid>),
    /// The lock is older than this process.
    Inherited,
}

/// The locks and processes of git commands. Pure: callers pass in the time.
#[derive(Debug, Default)]
struct GitCommands {
    /// When each lock was taken.
    locks: HashMap<(InodeNumber, EntryName), Instant>,
    /// Each lock that this process has seen taken and that exists, however old it is.
    existing: HashMap<(InodeNumber, EntryName), ExistingLock>,
    /// The threads that took a lock, and when any lock was last taken or released after that.
    threads: HashMap<u32, Instant>,
    /// Since when a commit has waited.
    commit_waits_since: Option<Instant>,
    is_merging: bool,
    /// The merges that have ended.
    merge_count: u64,
}

impl GitCommands {
    fn note_step(&mut self, now: Instant) {
        let is_recent = |at: &Instant| now < *at + STEP_PAUSE_MAX;
        self.threads.retain(|_, at| is_recent(at));
        // A command's own steps may be those of its child processes.
        self.threads.values_mut().for_each(|at| *at = now);
    }

    fn is_running(&mut self, now: Instant, is_alive: impl Fn(u32) -> bool) -> bool {
        self.locks.retain(|_, at| now < *at + COMMAND_PATIENCE);
        let has_lock = !self.locks.is_empty();
        self.threads
            .retain(|thread, at| (has_lock || now < *at + STEP_PAUSE_MAX) && is_alive(*thread));
        has_lock || !self.threads.is_empty()
    }

    fn delays_commit(&mut self, now: Instant, is_alive: impl Fn(u32) -> bool) -> bool {
        let since = self.commit_waits_since.take().unwrap_or(now);
        // A merge has waited for the end of the commands already.
        let delays =
            !self.is_merging && self.is_running(now, is_alive) && now < since + COMMAND_PATIENCE;
        self.commit_waits_since = delays.then_some(since);
        delays
    }
}

fn is_thread_alive(thread: u32) -> bool {
    Path::new(&format!("/proc/{thread}")).exists()
}

/// See the module documentation.
#[derive(Debug)]
pub struct CommandGate {
    commands: Mutex<GitCommands>,
    merge_ended: Condvar,
    /// The directories in which git has taken locks.
    directories: Mutex<LruCache<InodeNumber, ()>>,
    /// Spares a volume without git the locks above.
    is_used: AtomicBool,
}

impl Default for CommandGate {
    fn default() -> Self {
        Self {
            commands: Mutex::default(),
            merge_ended: Condvar::new(),
            directories: Mutex::new(LruCache::new(LOCK_DIRECTORIES_MAX)),
            is_used: AtomicBool::new(false),
        }
    }
}

/// Keeps new locks waiting until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct ClosedCommandGate<'a>(&'a CommandGate);

impl Drop for ClosedCommandGate<'_> {
    fn drop(&mut self) {
        let mut commands = lock(&self.0.commands);
        commands.is_merging = false;
        commands.merge_count += 1;
        self.0.merge_ended.notify_all();
    }
}

impl CommandGate {
    /// Returns whether git has taken a lock in the volume since the node started.
    pub fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Acquire)
    }

    /// Returns whether git has taken a lock in a directory.
    pub fn has_seen_lock_in(&self, dir: InodeNumber) -> bool {
        self.is_used() && lock(&self.directories).contains(&dir)
    }

    /// Waits for a running merge, and counts a new lock. Returns `false` if the lock counts already.
    pub fn take_lock(&self, dir: InodeNumber, name: &EntryName) -> bool {
        self.is_used.store(true, Ordering::Release);
        lock(&self.directories).put(dir, ());
        let is_merging = |commands: &mut GitCommands| commands.is_merging;
        let (mut commands, _) = self
            .merge_ended
            .wait_timeout_while(lock(&self.commands), MERGE_PATIENCE, is_merging)
            .unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        commands.note_step(now);
        commands.locks.insert((dir, name.clone()), now).is_none()
    }

    /// Notes that the local file at a name is gone, which may have been a lock.
    pub fn release_lock(&self, dir: InodeNumber, name: &EntryName) {
        if !self.is_used() {
            return;
        }
        let mut commands = lock(&self.commands);
        let key = (dir, name.clone());
        commands.existing.remove(&key);
        if commands.locks.remove(&key).is_some() {
            let now = Instant::now();
            commands.threads.values_mut().for_each(|at| *at = now);
        }
    }

    /// Takes back a lock that could not be created. An older lock of that name may exist.
    pub fn cancel_lock(&self, dir: InodeNumber, name: &EntryName) {
        let mut commands = lock(&self.commands);
        commands.locks.remove(&(dir, name.clone()));
        let now = Instant::now();
        commands.threads.values_mut().for_each(|at| *at = now);
    }

    /// Notes that a lock in the git directory `git_dir` exists now, for a file with the given content.
    pub fn confirm_lock(
        &self,
        dir: InodeNumber,
        name: &EntryName,
        git_dir: InodeNumber,
        content: Option<Oid>,
    ) {
        let mut commands = lock(&self.commands);
        let existing = ExistingLock {
            git_dir,
            content,
            merge_count: commands.merge_count,
        };
        commands.existing.insert((dir, name.clone()), existing);
    }

    /// Returns whether git has a lock in a git directory.
    pub fn is_locked(&self, git_dir: InodeNumber) -> bool {
        let commands = lock(&self.commands);
        commands
            .existing
            .values()
            .any(|existing| existing.git_dir == git_dir)
    }

    /// Describes an existing lock if a merge may have changed its file.
    pub fn find_overtaken(&self, dir: InodeNumber, name: &EntryName) -> Option<OvertakenLock> {
        let commands = lock(&self.commands);
        let (overtaken, merge_count) = match commands.existing.get(&(dir, name.clone())) {
            Some(existing) => (OvertakenLock::Known(existing.content), existing.merge_count),
            None => (OvertakenLock::Inherited, 0),
        };
        (commands.is_merging || commands.merge_count > merge_count).then_some(overtaken)
    }

    /// Notes the thread that has just created a file, if that file is a lock.
    pub fn note_creator(&self, dir: InodeNumber, name: EntryName, thread: u32) {
        let mut commands = lock(&self.commands);
        if commands.locks.contains_key(&(dir, name)) {
            commands.threads.insert(thread, Instant::now());
        }
    }

    /// Returns whether the next commit should wait for a command.
    pub fn delays_commit(&self) -> bool {
        self.is_used() && lock(&self.commands).delays_commit(Instant::now(), is_thread_alive)
    }

    /// Returns whether a commit waits for a command.
    pub fn is_commit_waiting(&self) -> bool {
        self.is_used() && lock(&self.commands).commit_waits_since.is_some()
    }

    /// Waits until no command runs, and keeps new locks waiting. If commands follow each other
    /// without a pause, the merge takes the gap between two locks.
    pub fn close(&self) -> ClosedCommandGate<'_> {
        let began = Instant::now();
        loop {
            let mut commands = lock(&self.commands);
            let now = Instant::now();
            commands.is_merging = now >= began + COMMAND_PATIENCE;
            let is_running = commands.is_running(now, is_thread_alive);
            let is_in_gap = commands.is_merging && commands.locks.is_empty();
            if !is_running || is_in_gap || now >= began + 2 * COMMAND_PATIENCE {
                commands.is_merging = true;
                return ClosedCommandGate(self);
            }
            drop(commands);
            std::thread::sleep(COMMAND_POLL_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_lock(now: Instant) -> GitCommands {
        let mut commands = GitCommands::default();
        let name = EntryName::new("index.lock").unwrap();
        commands.locks.insert((1, name), now);
        commands.threads.insert(7, now);
        commands
    }

    #[test]
    fn command_runs_between_its_locks_and_ends_with_its_process() {
        let start = Instant::now();
        let mut commands = with_lock(start);
        assert!(commands.is_running(start, |_| true));
        commands.locks.clear();
        assert!(commands.is_running(start + STEP_PAUSE_MAX / 2, |_| true));
        assert!(!commands.is_running(start + STEP_PAUSE_MAX / 2, |_| false));
    }

    #[test]
    fn lock_that_stays_and_process_that_rests_stop_counting() {
        let start = Instant::now();
        let mut commands = with_lock(start);
        assert!(commands.delays_commit(start + COMMAND_PATIENCE / 2, |_| true));
        assert!(!commands.delays_commit(start + COMMAND_PATIENCE, |_| true));
    }

    #[test]
    fn commands_without_a_pause_let_a_commit_through() {
        let start = Instant::now();
        let mut commands = with_lock(start);
        let steps = (0..10).map(|step| start + COMMAND_PATIENCE * step / 8);
        let delays = steps.map(|now| {
            commands.locks.values_mut().for_each(|at| *at = now);
            commands.delays_commit(now, |_| true)
        });
        assert_eq!(delays.filter(|delays| !delays).count(), 1);
    }
}
