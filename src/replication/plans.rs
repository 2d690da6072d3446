//! Plans the response to a request for git objects, and keeps what took long to plan.
//!
//! A link may be up for less time than the planning takes, so a repeated request must not plan again.
//! Threads: any that may block.

use std::collections::{HashSet, VecDeque};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cellfs_base::id::{NodeId, Oid};
use cellfs_base::sync::lock;
use cellfs_base::sys;
use cellfs_base::thresholds::Thresholds;
use cellfs_network::replicator::exchange::{HaveSet, oid_to_bytes};
use cellfs_network::replicator::slicing::{HistorySlicer, SliceEnds};
use cellfs_network::replicator::stream::SendPlan;
use cellfs_storage::git::closure::MissingObjects;
use cellfs_storage::git::incoming::IncomingError;
use cellfs_volume::Volume;
use serde::Serialize;

use super::wire::SliceHeader;

/// A plan that took longer is kept until it is sent.
const SLOW_PLAN_TIME: Duration = Duration::from_millis(200);
const KEPT_MAX: usize = 4;

/// The plans of interrupted streams.
static KEPT_PLANS: KeptResults<PlannedStream> = KeptResults::new();
/// Where the slices of the latest long histories end. Choosing the ends reads the whole history.
static KEPT_ENDS: KeptResults<SliceEnds> = KeptResults::new();

/// A few results, by a hash of all that they depend on.
struct KeptResults<T>(Mutex<VecDeque<(blake3::Hash, Arc<T>)>>);

impl<T> KeptResults<T> {
    const fn new() -> Self {
        Self(Mutex::new(VecDeque::new()))
    }

    fn find(&self, key: blake3::Hash) -> Option<Arc<T>> {
        let all = lock(&self.0);
        let found = all.iter().find(|(kept_key, _)| *kept_key == key);
        found.map(|(_, result)| result.clone())
    }

    fn keep(&self, key: blake3::Hash, result: Arc<T>) {
        let mut all = lock(&self.0);
        all.push_front((key, result));
        all.truncate(KEPT_MAX);
    }

    fn remove(&self, key: blake3::Hash) {
        lock(&self.0).retain(|(kept_key, _)| *kept_key != key);
    }
}

fn hash_of(value: &impl Serialize) -> io::Result<blake3::Hash> {
    let bytes = postcard::to_vec(value).map_err(io::Error::other)?;
    Ok(blake3::hash(&bytes))
}

/// A stream that is ready to be sent.
pub(super) struct PlannedStream {
    key: blake3::Hash,
    pub(super) slice: SliceHeader,
    pub(super) plan: SendPlan,
}

impl PlannedStream {
    /// Stops keeping the plan, because nobody will resume its stream.
    pub(super) fn release(&self) {
        KEPT_PLANS.remove(self.key);
    }
}

/// Plans the response to one request.
pub(super) struct ResponsePlanner<'a> {
    volume: &'a Volume,
    want: &'a [Oid],
    have: &'a HaveSet,
    withheld: HashSet<Oid>,
    /// Identifies the request and the state of the history.
    key: blake3::Hash,
}

impl<'a> ResponsePlanner<'a> {
    pub(super) fn new(
        own_id: NodeId,
        volume: &'a Volume,
        want: &'a [Oid],
        have: &'a HaveSet,
    ) -> io::Result<Self> {
        let prunes = volume.repo.prune_count();
        let withheld = volume.remover.withheld_blobs();
        let withheld = withheld.map_err(io::Error::other)?;
        let heads = Vec::from_iter(want.iter().map(oid_to_bytes));
        let history = (own_id, volume.name(), prunes, withheld.len());
        Ok(Self {
            volume,
            want,
            have,
            withheld,
            key: hash_of(&(history, heads, have))?,
        })
    }

    /// Lists the slice after the one that ended at `received`.
    fn list_slice(&self, received: &[Oid]) -> Result<(SliceHeader, MissingObjects), IncomingError> {
        let slicer = HistorySlicer {
            held: &*self.volume.repo,
            cache: self.volume.cache(),
            want: self.want,
            have: self.have,
        };
        let all = KEPT_ENDS.find(self.key).unwrap_or_else(|| {
            let all = Arc::new(slicer.choose_ends(Thresholds::current().slice_objects));
            if !all.is_empty() {
                KEPT_ENDS.keep(self.key, all.clone());
            }
            all
        });
        let slice = slicer.list_next(&all, received, &|id| self.withheld.contains(id))?;
        let header = SliceHeader {
            ends: slice.ends,
            slices_left: u32::try_from(slice.slices_left).unwrap_or(u32::MAX),
        };
        Ok((header, slice.objects))
    }

    /// Plans the slice after the one that ended at `received`.
    pub(super) fn plan(
        &self,
        received: &[Oid],
        uses_held_bases: bool,
    ) -> Result<Arc<PlannedStream>, IncomingError> {
        let ends = Vec::from_iter(received.iter().map(oid_to_bytes));
        let key = hash_of(&(self.key.as_bytes(), ends, uses_held_bases))?;
        if let Some(kept) = KEPT_PLANS.find(key) {
            return Ok(kept);
        }

        let began = Instant::now();
        let (slice, missing) = self.list_slice(received)?;
        let plan = SendPlan::new(&self.volume.repo, &missing, uses_held_bases);
        drop(missing);
        if !slice.ends.is_empty() {
            // Each slice is planned on another thread, whose arena would keep as much again until the next upkeep.
            sys::release_free_memory();
        }

        let planned = Arc::new(PlannedStream { key, slice, plan });
        if began.elapsed() >= SLOW_PLAN_TIME {
            KEPT_PLANS.keep(key, planned.clone());
        }
        Ok(planned)
    }
}
