//! The indexes and caches that the volume's thread keeps between pushes.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_base::stamp::Dot;
use cellfs_base::sync::lock;
use cellfs_commits::VolumeResult;
use cellfs_commits::view::View;
use cellfs_model::record::commit as record_commit;
use cellfs_model::record::removal::HistoryRemovals;
use cellfs_storage::git::objects::ObjectStore;

use super::PushReceiver;
use super::positions::ClientPositions;

/// What the volume's thread remembers between pushes.
#[derive(Debug, Default)]
pub(super) struct PushState {
    pub(super) records: ContentIndex,
    pub(super) clients: ClientPositions,
    pub(super) lineage: LineageCache,
}

impl PushReceiver {
    /// Forgets the commits that a prune has removed, and the clones that are older than the cut.
    pub fn forget_pruned(&self, removals: &HistoryRemovals) -> VolumeResult<()> {
        let repo = &*self.store.repo;
        let state = &mut *lock(&self.state);
        (state.records, state.lineage) = Default::default();
        let clients = &mut state.clients;
        clients.served.retain(|id| repo.has(id).unwrap_or(false));
        clients.positions.retain(|id| repo.has(id).unwrap_or(false));
        if let Some(point) = removals.points.first()
            && let Some(content) = record_commit::decode(repo, &point.commit)?.head.content
        {
            let graph = self.store.graph(repo);
            let oldest = self.export.commit(content)?;
            // A position after a forced push or a purge shares no history with the cut.
            let is_older =
                |id: &Oid| *id != oldest && graph.contains(oldest, &[*id]).unwrap_or(true);
            let is_snapshot = |id: &Oid| *id != oldest && repo.is_shallow(id);
            clients
                .positions
                .retain(|id| !is_older(id) && !is_snapshot(id));
        }
        clients.save(&self.store);
        Ok(())
    }
}

/// Finds record commits by their content commit or by their dot.
#[derive(Debug, Default)]
pub(super) struct ContentIndex {
    pub(super) by_content: HashMap<Oid, Oid>,
    pub(super) by_dot: HashMap<Dot, Oid>,
    indexed: HashSet<Oid>,
}

impl ContentIndex {
    /// Adds the history of the view. A failure leaves the index unchanged.
    pub(super) fn extend(&mut self, view: &View) -> VolumeResult<()> {
        let mut new = Self::default();
        let mut queue: VecDeque<Oid> = view.head_ids().into();
        while let Some(id) = queue.pop_front() {
            if self.indexed.contains(&id) || !new.indexed.insert(id) {
                continue;
            }
            let record = record_commit::decode(&*view.stage, &id)?;
            if let Some(content) = record.head.content {
                // The walk meets the latest record of a content commit first.
                new.by_content.entry(content).or_insert(id);
            }
            new.by_dot.insert(record.head.stamp.dot(), id);
            queue.extend(record.frontier);
        }
        self.by_content.extend(new.by_content);
        self.by_dot.extend(new.by_dot);
        self.indexed.extend(new.indexed);
        Ok(())
    }
}

/// Results that keep walks short. Each is valid for one blob of refs, whose id comes first.
#[derive(Debug, Default)]
pub(super) struct LineageCache {
    /// A content commit that reaches no replaced commit.
    pub(super) clean: Option<(Oid, Oid)>,
    /// The commits that forced pushes dropped.
    pub(super) replaced: Option<(Oid, Arc<HashSet<Oid>>)>,
    /// A content commit and its pushed tips.
    pub(super) tips: Option<(Oid, Oid, Vec<Oid>)>,
}
