//! Decides which paths lose a blob when several purges meet a late commit at once.
//!
//! Invariant: a purge of a whole path has no claim on a new document, nor on content that was written there after
//! that purge.

use std::collections::HashSet;
use std::rc::Rc;

use cellfs_base::id::Oid;
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::Dot;
use cellfs_commits::VolumeResult;
use cellfs_commits::view::View;
use cellfs_model::record::commit::has_seen;
use cellfs_model::record::commit_graph::GraphCache;

use super::listed_files::ListedFiles;
use super::places::{added_by, is_within};
use crate::HistoryRemover;
use crate::kept::walk_records;

/// A path that a purge removes whole.
#[derive(Clone, Debug)]
pub(super) struct WholePath {
    path: VolumePath,
    /// The commit of the purge.
    purge: Dot,
    /// `None` if the late commits have only listed content at the path.
    listed: Option<Rc<ListedFiles>>,
    /// The blobs that commits after the purge have put at the path.
    written_again: HashSet<Oid>,
}

impl WholePath {
    pub(super) fn new(path: VolumePath, purge: Dot, listed: Option<ListedFiles>) -> Self {
        Self {
            path,
            purge,
            listed: listed.map(Rc::new),
            written_again: HashSet::new(),
        }
    }

    /// Returns whether content at the purged path belongs to no file that the purge has listed.
    fn is_new_document(&self, path: &VolumePath, blob: Oid) -> bool {
        let listed = self.listed.as_ref();
        listed.is_some_and(|listed| !listed.contains(path, blob))
    }
}

/// The paths from which one purge may take content.
#[derive(Debug)]
pub(super) struct PurgeTargets {
    /// The commit of the purge.
    purge: Dot,
    /// The paths of the purge itself.
    own: Vec<VolumePath>,
    /// The paths that purges remove whole at the same time.
    whole: Vec<WholePath>,
}

impl PurgeTargets {
    pub(super) fn new(purge: Dot, own: Vec<VolumePath>, whole: Vec<WholePath>) -> Self {
        Self { purge, own, whole }
    }

    /// Finds out which of the wanted blobs were written to a whole path after its purge.
    pub(super) fn trace_later_writes(
        &mut self,
        remover: &HistoryRemover,
        view: &View,
        wanted: &HashSet<Oid>,
    ) -> VolumeResult<()> {
        let objs = &*view.stage;
        let cache = GraphCache::default();
        for whole in &mut self.whole {
            let informed = view.heads.iter().filter(|head| head.has_seen(whole.purge));
            let informed: Vec<Oid> = informed.map(|head| head.id).collect();
            let earlier = walk_records(objs, informed.clone(), |record| {
                !has_seen(&record.seen, whole.purge)
            })?;
            let earlier: Vec<Oid> = earlier.ends.iter().map(|record| record.id).collect();
            let later = cache.over(objs).range(&informed, &earlier)?;
            for (path, blob) in added_by(&remover.trace_blobs(view, later, wanted)?) {
                if is_within(&path, &whole.path) {
                    whole.written_again.insert(blob);
                }
            }
        }
        Ok(())
    }

    /// Returns whether the purge itself names the path.
    pub(super) fn is_own(&self, path: &VolumePath) -> bool {
        self.own.iter().any(|target| is_within(path, target))
    }

    /// Returns whether a purge of a whole path takes the blob from `path`.
    pub(super) fn is_removed_whole(&self, path: &VolumePath, blob: Oid) -> bool {
        self.whole.iter().any(|whole| {
            is_within(path, &whole.path)
                && !whole.written_again.contains(&blob)
                && !whole.is_new_document(path, blob)
        })
    }

    /// Returns whether this purge, or another one, may take the blob from `path`.
    pub(super) fn contains(&self, path: &VolumePath, blob: Oid) -> bool {
        let spares =
            |whole: &WholePath| whole.purge == self.purge && whole.is_new_document(path, blob);
        self.is_own(path) && !self.whole.iter().any(spares) || self.is_removed_whole(path, blob)
    }
}
