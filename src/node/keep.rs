//! Retention of large files, and on-demand fetching of missing content.
//!
//! After a view changes, a background scan finds the new large files and fetches the missing
//! content of wanted files. [`rules`] defines the wanted files, [`state`] caches the decisions, and
//! [`eviction`] removes unwanted content.
//!
//! Invariant: a scan starts after every scan request, although requests are coalesced. Tasks: a
//! single task, running scans on blocking threads.

pub(super) mod desk;
pub(super) mod rules;
pub(super) mod scrub;
pub(super) mod tags;
pub(super) mod tidy;

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use super::NodeInner;
use super::transfer::{Library, Transfers};
use crate::base::id::{Oid, VolumeName};
use crate::chunk::store::Chunks;
use crate::store::objects::Objects;
use crate::volume::error::Lacking;
use crate::volume::large::{Meeting, Supply};
use crate::volume::{Volume, VolumeResult};

/// Delay before retrying a failed scan.
const AGAIN: Duration = Duration::from_secs(2);

/// Gives the transfer service access to the node's volumes.
pub(super) struct Volumes(pub(super) Weak<NodeInner>);

impl Library for Volumes {
    fn chunks(&self, volume: &VolumeName) -> Option<Arc<Chunks>> {
        let v = self.0.upgrade()?.volume(volume)?;
        let opened = v.chunks();
        opened
            .map_err(|e| tracing::warn!(%volume, error = %e, "cannot open the chunk store"))
            .ok()
    }

    fn objects(&self, volume: &VolumeName) -> Option<Arc<dyn Objects>> {
        let v = self.0.upgrade()?.volume(volume)?;
        let repo: Arc<dyn Objects> = v.repo().clone();
        Some(repo)
    }

    fn is_whole(&self, volume: &VolumeName, head: &Oid) {
        let v = self.0.upgrade().and_then(|n| n.volume(volume));
        if let Some(Err(e)) = v.map(|v| v.count_in(&[*head])) {
            tracing::warn!(%volume, %head, error = %e, "cannot mark the file as retained");
        }
    }

    fn replaces(&self, volume: &VolumeName, old: &Oid, new: &Oid) {
        let v = self.0.upgrade().and_then(|n| n.volume(volume));
        if let Some(Err(e)) = v.map(|v| v.give_up_version(old, new)) {
            tracing::warn!(%volume, %old, error = %e, "cannot release the container of an older version");
        }
    }

    fn is_cached(&self, volume: &VolumeName, head: &Oid) -> bool {
        let v = self.0.upgrade().and_then(|n| n.volume(volume));
        v.is_some_and(|v| v.is_away(head))
    }
}

/// Fetches a volume's missing content from peers.
pub(super) struct FromPeers {
    pub(super) node: Weak<NodeInner>,
    pub(super) volume: VolumeName,
    pub(super) transfers: Transfers,
}

impl Supply for FromPeers {
    fn fetch(&self, head: Oid, range: Range<u64>, deadline: Instant) -> Result<(), Lacking> {
        // A read can arrive before the background scan has seen the file. Scan first, so the
        // transfer can use the previous version as a delta base.
        if let Some(node) = self.node.upgrade()
            && let Some(v) = node.volume(&self.volume)
            && let Ok(one) = node.looks.looking.try_lock()
            && node.look(&v, &one).is_err()
        {
            node.looks.ask(&self.volume);
        }
        let came = self.transfers.fetch(&self.volume, head, range, deadline);
        came.map_err(|e| Lacking(e.0))
    }
}

/// The volumes waiting for a scan.
#[derive(Debug, Default)]
pub(super) struct Looks {
    volumes: Mutex<BTreeSet<VolumeName>>,
    asked: Notify,
    /// Held for the duration of a scan.
    looking: Mutex<()>,
}

impl Looks {
    /// Requests a scan after a volume's view has changed.
    pub(super) fn ask(&self, volume: &VolumeName) {
        let mut all = self.volumes.lock().unwrap_or_else(PoisonError::into_inner);
        all.insert(volume.clone());
        drop(all);
        self.asked.notify_one();
    }

    fn next(&self) -> Option<VolumeName> {
        let mut all = self.volumes.lock().unwrap_or_else(PoisonError::into_inner);
        all.pop_first()
    }
}

/// Runs requested scans until the node stops.
pub(super) async fn run(node: Arc<NodeInner>) {
    loop {
        tokio::select! {
            () = node.stop.cancelled() => return,
            () = node.looks.asked.notified() => {}
        }
        while let Some(name) = node.looks.next() {
            let Some(v) = node.volume(&name) else {
                continue;
            };
            let n = node.clone();
            let looked = tokio::task::spawn_blocking(move || {
                let one = n.looks.looking.lock();
                n.look(&v, &one.unwrap_or_else(PoisonError::into_inner))
            });
            let looked = looked.await;
            let why = match looked {
                Ok(Ok(())) => continue,
                Ok(Err(e)) => e.to_string(),
                Err(e) => e.to_string(),
            };
            tracing::warn!(volume = %name, error = why, "large-file scan failed; retrying");
            let n = node.clone();
            tokio::spawn(async move {
                tokio::time::sleep(AGAIN).await;
                n.looks.ask(&name);
            });
        }
    }
}

impl NodeInner {
    /// Scans a volume immediately. Blocking.
    pub(super) fn look_now(&self, v: &Arc<Volume>) -> VolumeResult<()> {
        let one = self.looks.looking.lock();
        self.look(v, &one.unwrap_or_else(PoisonError::into_inner))
    }

    /// Scans a volume under the scan lock, so a second caller finds the downloads already started.
    fn look(&self, v: &Arc<Volume>, _one: &MutexGuard<'_, ()>) -> VolumeResult<()> {
        let met = v.meet()?;
        let done = self.wish(v, &met);
        if done.is_err() {
            // The changes are consumed, so the next scan must visit every file.
            v.meet_anew();
        }
        done
    }

    fn wish(&self, v: &Arc<Volume>, m: &Meeting) -> VolumeResult<()> {
        let w = self.wishes(v, m)?;
        // git-lfs requests files by the SHA-256 in the pointer.
        let heads = m.met.iter().map(|m| m.head);
        let noted = self.shelf(v).and_then(|s| s.note(heads));
        if let Err(e) = noted {
            tracing::warn!(volume = %v.name(), error = %e, "cannot index large files for git-lfs");
        }
        let back: Vec<Oid> = w.wanted.iter().map(|(h, _)| *h).collect();
        v.take_back(&back)?;
        let met: HashMap<Oid, bool> = m.met.iter().map(|m| (m.head, m.lacks)).collect();
        let (mut lacking, mut whole) = (Vec::new(), Vec::new());
        for (head, over) in w.wanted {
            let lacks = match met.get(&head) {
                Some(lacks) => *lacks,
                None => !v.lacks(&head, 1)?.is_empty(),
            };
            match lacks {
                true => lacking.push((head, over)),
                false => whole.push(head),
            }
        }
        let met = m.met.iter().filter(|m| !m.lacks);
        whole.extend(met.map(|m| m.head));
        v.count_in(&whole)?;
        if !lacking.is_empty() {
            self.transfers.keep(v.name(), lacking);
        }
        if !w.unwanted.is_empty() {
            self.transfers.unkeep(v.name(), w.unwanted.clone());
            self.forgo(v, &w.unwanted)?;
            self.tidying.notify_one();
        }
        Ok(())
    }
}
