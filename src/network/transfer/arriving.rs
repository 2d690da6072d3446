//! Lists the chunks that are on their way from each peer. Two files or versions that share a chunk can then download
//! side by side, and the chunk comes once.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Arc, Mutex};

use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::sync::lock;
use cellfs_storage::chunk::ChunkId;
use tokio::sync::watch;

/// Includes the peer, because a request that waits for a slow peer would make its own peer look silent.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct ArrivalKey {
    pub(super) peer: NodeId,
    pub(super) volume: VolumeName,
    pub(super) chunk: ChunkId,
}

/// Each channel closes when its chunk is stored, or when the request has failed or was cancelled.
#[derive(Debug, Clone, Default)]
pub(super) struct ArrivingChunks(Arc<Mutex<HashMap<ArrivalKey, watch::Sender<()>>>>);

/// Keeps a chunk on the list until it is dropped.
#[derive(Debug)]
pub(super) struct ChunkArrival {
    list: ArrivingChunks,
    key: ArrivalKey,
}

impl ArrivingChunks {
    /// Puts a chunk on the list, after any earlier request for it has ended.
    pub(super) async fn begin_in_turn(&self, key: ArrivalKey) -> ChunkArrival {
        loop {
            match self.try_begin(key.clone()) {
                Ok(arrival) => return arrival,
                Err(mut earlier) => {
                    let _closed = earlier.changed().await;
                }
            }
        }
    }

    /// Puts a chunk on the list, or returns the channel of the request that is there.
    pub(super) fn try_begin(&self, key: ArrivalKey) -> Result<ChunkArrival, watch::Receiver<()>> {
        match lock(&self.0).entry(key.clone()) {
            Entry::Occupied(earlier) => Err(earlier.get().subscribe()),
            Entry::Vacant(place) => {
                place.insert(watch::Sender::new(()));
                let list = self.clone();
                Ok(ChunkArrival { list, key })
            }
        }
    }
}

impl Drop for ChunkArrival {
    fn drop(&mut self) {
        lock(&self.list.0).remove(&self.key);
    }
}
