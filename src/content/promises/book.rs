//! The promises that this node has made, on disk and in the state machine.
//!
//! Invariants: a promise is durable before a peer receives the promise. A damaged file is never read
//! as empty, because a peer may be about to drop its copy.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use cellfs_base::format;
use cellfs_base::id::{NodeId, Oid, VolumeName};
use cellfs_base::state_file::{StateFileError, StateFormat};
use cellfs_base::sync::lock;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};

use super::machine::{CopyInput, CopyOutput, PromiseMachine, PromiseTable};

const FILE_FORMAT: StateFormat = StateFormat::new(format::PROMISES);
/// How long a successful verification of a file stays valid.
const VERIFIED_TTL: Duration = Duration::from_secs(6 * 3600);
/// Maximum number of cached verification results.
const VERIFIED_MAX: usize = 4096;
/// Identifies a large file by volume and manifest head.
pub(crate) type CopyKey = (VolumeName, Oid);
type StoredPromises = PromiseTable<CopyKey>;

/// A promise as the file stores it. The order of the fields is part of the format.
#[derive(Serialize, Deserialize)]
struct PromiseRecord {
    volume: VolumeName,
    head: [u8; 20],
    /// The member that has received the promise.
    node: [u8; 32],
    attempt: u64,
}

/// The promise state machine with persistence and a verification cache.
#[derive(Debug)]
pub struct PromiseBook {
    path: PathBuf,
    pub(super) machine: Mutex<PromiseMachine<CopyKey>>,
    /// The number of changes to the promises since the start. Changes only under the lock of `machine`.
    changes: AtomicU64,
    /// The number of changes that the file has.
    saved: watch::Sender<u64>,
    /// Held while the file is written. Taken before the lock of `machine`.
    writing: Mutex<()>,
    verified: Mutex<HashMap<CopyKey, Instant>>,
    /// Signals that the machine has had an input, and may need ticks again.
    pub(super) handled: Notify,
    started: Instant,
}

impl PromiseBook {
    /// Returns the path of the file in a state directory.
    pub fn path_in(state: &Path) -> PathBuf {
        state.join("promises")
    }

    /// Reads the promises that are stored at `path`.
    pub fn open(path: PathBuf) -> io::Result<Self> {
        let kept = load_promises(&path)?;
        Ok(Self {
            path,
            machine: Mutex::new(PromiseMachine::new(kept)),
            changes: AtomicU64::new(0),
            saved: watch::Sender::new(0),
            writing: Mutex::default(),
            verified: Mutex::default(),
            handled: Notify::new(),
            started: Instant::now(),
        })
    }

    /// Locks the promises.
    pub fn lock_promises(&self) -> PromiseGuard<'_> {
        PromiseGuard(lock(&self.machine))
    }

    pub(super) fn now(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX / 2)
    }

    /// Feeds an input to the state machine. The caller must execute a [`CopyOutput::Persist`] by [`Self::save`].
    pub(super) fn handle(&self, input: CopyInput<CopyKey>) -> Vec<CopyOutput<CopyKey>> {
        let mut machine = lock(&self.machine);
        self.handle_locked(&mut machine, input)
    }

    pub(super) fn handle_locked(
        &self,
        machine: &mut PromiseMachine<CopyKey>,
        input: CopyInput<CopyKey>,
    ) -> Vec<CopyOutput<CopyKey>> {
        let out = machine.handle(input, self.now());
        self.handled.notify_one();
        if out.contains(&CopyOutput::Persist) {
            self.changes.fetch_add(1, Ordering::SeqCst);
        }
        out
    }

    /// Returns the number of changes so far.
    pub(super) fn count_changes(&self) -> u64 {
        self.changes.load(Ordering::SeqCst)
    }

    /// Waits until the file has so many changes.
    pub(super) async fn await_saved(&self, changes: u64) {
        let mut saved = self.saved.subscribe();
        let _the_book_has_the_sender = saved.wait_for(|saved| *saved >= changes).await;
    }

    /// Makes all changes durable, unless the file has the first `changes` already. Blocking.
    pub(super) fn save(&self, changes: u64) -> io::Result<()> {
        let _writing = lock(&self.writing);
        if *self.saved.borrow() >= changes {
            return Ok(());
        }
        let (promises, changes) = {
            let machine = lock(&self.machine);
            (machine.promises().clone(), self.count_changes())
        };
        save_promises(&self.path, &promises)?;
        self.saved.send_replace(changes);
        Ok(())
    }

    /// Makes the next promise for each file read the file again.
    pub fn forget_verifications(&self) {
        lock(&self.verified).clear();
    }

    pub(super) fn is_verified(&self, file: &CopyKey) -> bool {
        let at = lock(&self.verified).get(file).copied();
        at.is_some_and(|at| at.elapsed() < VERIFIED_TTL)
    }

    pub(super) fn mark_verified(&self, file: &CopyKey) {
        let mut all = lock(&self.verified);
        if all.len() >= VERIFIED_MAX {
            all.retain(|_, at| at.elapsed() < VERIFIED_TTL);
            if all.len() >= VERIFIED_MAX {
                all.clear();
            }
        }
        all.insert(file.clone(), Instant::now());
    }
}

/// While the guard is held, no promise is made and no drop attempt starts.
#[derive(Debug)]
pub struct PromiseGuard<'a>(MutexGuard<'a, PromiseMachine<CopyKey>>);

impl PromiseGuard<'_> {
    /// Returns whether a peer relies on the local copy, or a drop attempt is running.
    pub fn is_bound(&self, volume: &VolumeName, head: &Oid) -> bool {
        let file = (volume.clone(), *head);
        self.0.has_attempt(&file) || !self.0.promised_to(&file).is_empty()
    }
}

fn load_promises(path: &Path) -> io::Result<StoredPromises> {
    let records: Option<Vec<PromiseRecord>> = FILE_FORMAT.read(path).map_err(|error| {
        let fix = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
            Some(StateFileError::Damaged) => {
                "; remove the file while no other node drops a copy or leaves, and start again"
            }
            _ => "",
        };
        io::Error::new(error.kind(), format!("{}: {error}{fix}", path.display()))
    })?;
    let mut promises = StoredPromises::new();
    for record in records.unwrap_or_default() {
        let of_file = promises
            .entry((record.volume, Oid::from(record.head)))
            .or_default();
        of_file.insert(NodeId(record.node), record.attempt);
    }
    Ok(promises)
}

fn save_promises(path: &Path, promises: &StoredPromises) -> io::Result<()> {
    let mut records: Vec<PromiseRecord> = Vec::new();
    for ((volume, head), of_file) in promises {
        let head = <[u8; 20]>::try_from(head.as_slice()).map_err(io::Error::other)?;
        for (node, attempt) in of_file {
            records.push(PromiseRecord {
                volume: volume.clone(),
                head,
                node: node.0,
                attempt: *attempt,
            });
        }
    }
    FILE_FORMAT.write(path, &records)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::fs;

    use super::*;

    #[test]
    fn a_damaged_file_is_an_error_that_names_the_file_and_the_fix() {
        let dir = tempfile::tempdir().unwrap();
        let path = PromiseBook::path_in(dir.path());
        assert!(load_promises(&path).unwrap().is_empty());
        let file: CopyKey = ("cell".parse().unwrap(), Oid::from([7_u8; 20]));
        let promises = StoredPromises::from([(file, BTreeMap::from([(NodeId([9; 32]), 300)]))]);
        save_promises(&path, &promises).unwrap();
        assert_eq!(load_promises(&path).unwrap(), promises);
        let intact = fs::read(&path).unwrap();
        for at in 0..intact.len() {
            let mut changed = intact.clone();
            changed[at] ^= 3;
            for damaged in [&changed[..], &intact[..at]] {
                fs::write(&path, damaged).unwrap();
                let error = load_promises(&path).unwrap_err().to_string();
                assert!(error.contains(path.to_str().unwrap()), "{error}");
                assert!(error.contains("remove the file"), "{error}");
            }
        }
    }
}
