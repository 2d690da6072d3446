//! Derives the view from a set of heads. Pure, apart from reading objects.
//!
//! Invariant: the view depends only on the heads. A missing object causes an error, never a partial
//! view.

use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_model::merge::{join, project, view as merge_view};
use cellfs_model::record::cache::TrieCache;
use cellfs_model::record::commit::{self, has_seen};
use cellfs_model::record::state::RecordState;
use cellfs_model::record::{RecordStore, git_commit};
use cellfs_storage::git::objects::{MemoryStore, ObjectStore};

use super::view::{HeadInfo, View, rules_of};
use crate::VolumeResult;
use crate::ancestry;

/// Reads a head's record commit.
///
/// # Errors
/// Fails if the object is missing or is not a record commit.
pub fn read_head(src: RecordStore<'_>, id: Oid) -> VolumeResult<HeadInfo> {
    let c = commit::decode(src.objs, &id)?;
    Ok(HeadInfo {
        node: c.head.node,
        stamp: c.head.stamp,
        id,
        content: c.head.content,
        seen: Arc::new(c.head.seen),
        unrecorded: Arc::new(c.head.unrecorded),
        state: c.state,
        rules: c.head.rules,
    })
}

/// Like [`read_head`], for several heads.
pub fn read_heads(src: RecordStore<'_>, ids: &[Oid]) -> VolumeResult<Vec<HeadInfo>> {
    ids.iter().map(|id| read_head(src, *id)).collect()
}

/// Returns the frontier: the heads that are not ancestors of any head in the list, sorted by id.
#[must_use]
pub fn frontier_of(mut heads: Vec<HeadInfo>) -> Vec<HeadInfo> {
    heads.sort_by_key(|h| h.id);
    heads.dedup_by_key(|h| h.id);
    // A faulty member may sign two commits with the same dot. Neither commit covers its twin.
    let below = |h: &HeadInfo, o: &HeadInfo| {
        o.id != h.id && has_seen(&o.seen, h.stamp.dot()) && !has_seen(&h.seen, o.stamp.dot())
    };
    let covered = |h: &HeadInfo| heads.iter().any(|o| below(h, o));
    heads.iter().filter(|h| !covered(h)).cloned().collect()
}

/// Returns the view extended by the heads `ids`, or `None` if the frontier does not change.
///
/// # Errors
/// Fails if a required object is missing or malformed.
pub fn extend_view(
    objects: Arc<dyn ObjectStore>,
    cache: &TrieCache,
    base: &View,
    ids: &[Oid],
) -> VolumeResult<Option<View>> {
    let src = RecordStore::new(&*base.stage, cache);
    let mut heads = base.heads.as_ref().clone();
    for id in ids {
        if !heads.iter().any(|h| h.id == *id) {
            heads.push(read_head(src, *id)?);
        }
    }
    if heads.len() == base.heads.len() {
        return Ok(None);
    }

    let heads = frontier_of(heads);
    if heads == *base.heads {
        return Ok(None);
    }
    derive_view(objects, cache, heads).map(Some)
}

/// Derives the view of a frontier. Objects created by the merge are kept in the view's stage.
///
/// # Errors
/// Fails if a required object is missing or malformed.
pub fn derive_view(
    objects: Arc<dyn ObjectStore>,
    cache: &TrieCache,
    heads: Vec<HeadInfo>,
) -> VolumeResult<View> {
    derive_view_within(objects, cache, heads, &[])
}

/// Like [`derive_view`], for states that hold versions of commits outside their own ancestry. The
/// merge finds those commits in the ancestry of `history`.
pub fn derive_view_within(
    objects: Arc<dyn ObjectStore>,
    cache: &TrieCache,
    heads: Vec<HeadInfo>,
    history: &[HeadInfo],
) -> VolumeResult<View> {
    let stage = Arc::new(MemoryStore::over(objects.clone()));
    let src = RecordStore::new(&*stage, cache);
    let Some(first) = heads.first().cloned() else {
        let state = RecordState::empty(src)?;
        let tree = project::project(src, None, &state)?;
        return Ok(View {
            heads: Arc::default(),
            state,
            tree,
            commit: None,
            stage,
        });
    };
    let alike = |h: &HeadInfo| h.content == first.content && h.state == first.state;
    let first_tree = match first.content {
        Some(c) => git_commit::read(src.objs, &c)?.tree,
        None => project::project(src, None, &first.state)?,
    };
    // Heads with the same state and content need no merge.
    if heads.iter().all(alike) {
        return Ok(View {
            state: first.state,
            tree: first_tree,
            commit: first.content,
            heads: Arc::new(heads),
            stage,
        });
    }

    let found = ancestry::HeadAncestry::new(objects, &[&heads, history].concat());
    let joined: Vec<join::MergeHead> = heads
        .iter()
        .map(|h| join::MergeHead {
            commit: h.id,
            stamp: h.stamp,
            state: h.state,
            seen: h.seen.as_ref().clone(),
            unrecorded: h.unrecorded.as_ref().clone(),
        })
        .collect();
    let state = join::join(src, &found, &joined)?;
    let tree = project::project(src, Some((&first.state, first_tree)), &state)?;
    let mut contents: Vec<Oid> = heads.iter().filter_map(|h| h.content).collect();
    contents.sort_unstable();
    contents.dedup();
    let rules = rules_of(&heads).unwrap_or_default();
    let commit = merge_view::view_commit(src.objs, &contents, tree, rules)?;
    Ok(View {
        heads: Arc::new(heads),
        state,
        tree,
        commit,
        stage,
    })
}
