//! The promises that this node has made, on disk and in the state machine.
//!
//! Invariant: a promise is durable before a peer receives the promise.
//!
//! The `promises` file holds a version byte followed by the postcard-encoded promises.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use super::machine::{CopyInput, CopyOutput, PromiseMachine};
use crate::base::id::{NodeId, Oid, VolumeName};
use crate::base::sync::lock;
use crate::base::{durable, format};

/// How long a successful verification of a file stays valid.
pub(crate) const VERIFIED_TTL: Duration = Duration::from_secs(6 * 3600);
/// Maximum number of cached verification results.
pub(crate) const VERIFIED_MAX: usize = 4096;
/// Identifies a large file by volume and manifest head.
pub(crate) type CopyKey = (VolumeName, Oid);
pub(crate) type StoredPromises = BTreeMap<CopyKey, BTreeMap<NodeId, u64>>;
pub(crate) type PromiseRecord = (VolumeName, [u8; 20], [u8; 32], u64);

/// The promise state machine with persistence and a verification cache.
#[derive(Debug)]
pub(crate) struct PromiseBook {
    path: PathBuf,
    pub(super) machine: Mutex<PromiseMachine<CopyKey>>,

    verified: Mutex<HashMap<CopyKey, Instant>>,
    started: Instant,
}

impl PromiseBook {
    pub(crate) fn open(path: PathBuf) -> io::Result<Self> {
        let kept = load_promises(&path)?;
        Ok(Self {
            path,
            machine: Mutex::new(PromiseMachine::new(kept)),

            verified: Mutex::default(),
            started: Instant::now(),
        })
    }

    pub(crate) fn lock_promises(&self) -> PromiseGuard<'_> {
        PromiseGuard(lock(&self.machine))
    }

    pub(super) fn now(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX / 2)
    }

    /// Feeds an input to the state machine. New promises are durable on return. Blocking.
    pub(super) fn handle(&self, input: CopyInput<CopyKey>) -> Vec<CopyOutput<CopyKey>> {
        let mut machine = lock(&self.machine);
        self.handle_locked(&mut machine, input)
    }

    pub(super) fn handle_locked(
        &self,
        machine: &mut PromiseMachine<CopyKey>,
        input: CopyInput<CopyKey>,
    ) -> Vec<CopyOutput<CopyKey>> {
        let mut out = machine.handle(input, self.now());
        if out.iter().any(|o| matches!(o, CopyOutput::Persist))
            && let Err(e) = save_promises(&self.path, machine.promises())
        {
            tracing::warn!(error = %e, "cannot save promises; refusing the request");
            // Refuse, so no peer relies on the unsaved promise. A release or a later inquiry clears
            // the promise from memory.
            for o in &mut out {
                if let CopyOutput::Answer { promised, .. } = o {
                    *promised = false;
                }
            }
        }
        out
    }

    /// Makes the next promise for each file read the file again.
    pub(crate) fn forget_verifications(&self) {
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
pub(crate) struct PromiseGuard<'a>(MutexGuard<'a, PromiseMachine<CopyKey>>);

impl PromiseGuard<'_> {
    /// Returns whether a peer relies on the local copy, or a drop attempt is running.
    pub(crate) fn is_bound(&self, volume: &VolumeName, head: &Oid) -> bool {
        let file = (volume.clone(), *head);
        self.0.has_attempt(&file) || !self.0.promised_to(&file).is_empty()
    }
}

fn load_promises(path: &Path) -> io::Result<StoredPromises> {
    let bytes = match std::fs::read(path) {
        Ok(bytes) => bytes,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(StoredPromises::new()),
        Err(e) => return Err(e),
    };
    let parsed = match bytes.split_first() {
        Some((&format::PROMISES, body)) => postcard::from_bytes::<Vec<PromiseRecord>>(body).ok(),
        _ => None,
    };
    let Some(lines) = parsed else {
        let why = format!(
            "{} is damaged or has an unsupported version",
            path.display()
        );
        return Err(io::Error::other(why));
    };
    let mut out = StoredPromises::new();
    for (volume, head, node, attempt) in lines {
        let of = out.entry((volume, Oid::from(head))).or_default();
        of.insert(NodeId(node), attempt);
    }
    Ok(out)
}

pub(crate) fn raw(head: &Oid) -> [u8; 20] {
    <[u8; 20]>::try_from(head.as_slice()).unwrap_or([0; 20])
}

pub(crate) fn save_promises(path: &Path, promises: &StoredPromises) -> io::Result<()> {
    let mut lines: Vec<PromiseRecord> = Vec::new();
    for ((volume, head), all) in promises {
        lines.extend(
            all.iter()
                .map(|(node, attempt)| (volume.clone(), raw(head), node.0, *attempt)),
        );
    }
    let bytes = postcard::to_extend(&lines, vec![format::PROMISES]).map_err(io::Error::other)?;
    durable::replace(path, &bytes, 0o600)
}
