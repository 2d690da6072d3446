//! Finds the objects that a volume's repository has lost, and gets them from other nodes.
//!
//! Invariant: a volume does not open without the latest commits that its journal names, because it would show an older
//! state or none. Threads: any that may block, but not the worker.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use cellfs_base::id::Oid;
use cellfs_base::stamp::Dot;
use cellfs_commits::chain;
use cellfs_commits::chain::CommitContext;
use cellfs_commits::derive;
use cellfs_commits::journal::{Journal, JournalEntry};
use cellfs_commits::view::HeadInfo;
use cellfs_model::record::cache::TrieCache;
use cellfs_model::record::removal::HistoryRemovals;
use cellfs_model::record::{RecordStore, git_commit};
use cellfs_storage::git::batch::ObjectBatch;
use cellfs_storage::git::completion::{
    FetchObjects, FetchingStore, HistoryCheck, HistoryCompletion, PurgedContent, StoreObjects,
};
use cellfs_storage::git::objects::{GitObject, ObjectError, ObjectStore};
use cellfs_storage::git::repo::BareRepo;

use super::recover::{ReplayInput, known_heads, read_head_refs};
use crate::{Volume, VolumeResult};

/// A commit that the journal names as one of the last heads.
#[derive(Debug, PartialEq, Eq)]
struct LatestHead {
    id: Oid,
    /// Known for a commit of this node, which a later head may include.
    dot: Option<Dot>,
}

/// Returns the heads at the end of `entries`, if those end with the start of a segment.
fn find_opening_heads(entries: &[(u64, JournalEntry)]) -> Option<Vec<Oid>> {
    let mut heads = Vec::new();
    for (_, entry) in entries.iter().rev() {
        match entry {
            JournalEntry::Admitted(id) => heads.push(*id),
            JournalEntry::Started(_) if !heads.is_empty() => return Some(heads),
            _ => break,
        }
    }
    None
}

/// Lists the commits that no cut can have removed: the last own and the last admitted one since the start of the last
/// segment, or else the heads at that start. Every prune starts a segment.
fn list_latest_heads(entries: &[(u64, JournalEntry)]) -> Vec<LatestHead> {
    let admitted = |id| LatestHead { id, dot: None };
    let mut heads = Vec::new();
    for (position, (_, entry)) in entries.iter().enumerate().rev() {
        match entry {
            // The start of a segment repeats the last own commit, however old.
            JournalEntry::Committed(record)
                if find_opening_heads(&entries[..position]).is_none() =>
            {
                heads.push(LatestHead {
                    id: record.head,
                    dot: Some(record.stamp.dot()),
                });
                break;
            }
            JournalEntry::Admitted(id) => {
                let opening = find_opening_heads(&entries[..=position]);
                if heads.is_empty() {
                    let ids = opening.clone().unwrap_or_else(|| vec![*id]);
                    heads.extend(ids.into_iter().map(admitted));
                }
                if opening.is_some() {
                    break;
                }
            }
            _ => {}
        }
    }
    heads
}

/// Fails if the repository has lost one of the latest commits. The journal must be undamaged, and its objects restored.
pub(super) fn require_latest_heads(
    context: &CommitContext<'_>,
    found: &ReplayInput<'_>,
) -> VolumeResult<()> {
    for head in list_latest_heads(found.entries) {
        if context.objects.has(&head.id)? {
            continue;
        }
        let stored = known_heads(context, found)?;
        let is_included = |dot| stored.iter().any(|later| later.has_seen(dot));
        if !head.dot.is_some_and(is_included) {
            return Err(ObjectError::Missing(head.id).into());
        }
    }
    Ok(())
}

/// Completes the history of `heads`, and what `manifests` reach.
fn complete_history(
    objects: &FetchingStore<'_>,
    heads: &[HeadInfo],
    removals: &HistoryRemovals,
    manifests: Vec<Oid>,
    store: StoreObjects<'_>,
) -> VolumeResult<HistoryCheck> {
    let cache = TrieCache::default();
    let source = RecordStore::new(objects, &cache);
    let mut current = Vec::new();
    let mut roots = manifests;
    for head in heads {
        // Purged content in a head that has applied every purge was written again.
        if head.unseen_purges(removals).next().is_none() {
            let content = head
                .content
                .and_then(|id| git_commit::read(objects, &id).ok());
            current.extend(content.map(|commit| commit.tree));
            current.extend([head.state.ids, head.state.names, head.state.refs]);
        }
        // The walk from the head reports an unreadable blob of refs.
        roots.extend(head.state.ref_values(source).unwrap_or_default());
        roots.push(head.id);
    }

    let mut walk = HistoryCompletion::new(objects, &removals.objects, store);
    walk.add(current, PurgedContent::Fetch)?;
    walk.add(roots, PurgedContent::Skip)?;
    Ok(walk.finish()?)
}

/// Walks the history of an open volume, and fetches what is missing. `list_manifests` returns the further roots: the
/// nodes of the manifests that the node keeps although no commit may name them.
///
/// # Errors
/// Fails if an object is malformed, or the fetched objects cannot be stored.
pub fn complete_open_volume(
    volume: &Volume,
    list_manifests: impl FnOnce() -> Vec<Oid>,
    fetch: FetchObjects<'_>,
) -> VolumeResult<HistoryCheck> {
    let _no_prune = volume.repo.lease();
    let view = volume.view();
    // The commits of a recovery on a full disk exist only in memory.
    let mut heads = view.heads.to_vec();
    if volume.is_waiting_for_space() {
        heads.retain(|head| volume.repo.has(&head.id).unwrap_or(true));
    }

    let objects = FetchingStore::new(&volume.repo, fetch);
    let store = |fetched: Vec<(Oid, GitObject)>| {
        chain::flush(&*volume.store, fetched).map_err(io::Error::other)
    };
    let manifests = list_manifests();
    let mut fetched = 0;
    loop {
        let removals = volume.remover.removals()?;
        let mut check = complete_history(&objects, &heads, &removals, manifests.clone(), &store)?;
        if check.fetched > 0 {
            volume.export.forget_lost_objects();
            volume.remover.forget_lost_notes();
        }
        fetched += check.fetched;
        // A note that has come back changes what the history needs.
        if check.fetched == 0 || volume.remover.removals()?.notes().eq(removals.notes()) {
            check.fetched = fetched;
            return Ok(check);
        }
    }
}

/// Like [`complete_open_volume`], for the directory of a volume that does not open, and its repository.
///
/// # Errors
/// Also fails if no node supplies the latest commits.
pub fn complete_closed_volume(
    dir: &Path,
    repo: &BareRepo,
    fetch: FetchObjects<'_>,
) -> VolumeResult<HistoryCheck> {
    let entries = Journal::read(&dir.join("journal"))?.entries;
    let objects = FetchingStore::new(repo, fetch);
    let mut named = read_head_refs(repo.path());
    for (_, entry) in &entries {
        match entry {
            // A commit that no other node has yet may be here, as a delta from a lost object.
            JournalEntry::Objects(pack) => {
                let batch = ObjectBatch::decode(pack, &objects).unwrap_or_default();
                for (id, object) in batch.into_objects() {
                    objects.stage(id, object);
                }
            }
            JournalEntry::Admitted(id) => named.push(*id),
            JournalEntry::Committed(record) => named.push(record.head),
            _ => {}
        }
    }

    // An earlier head that is missing may lie behind a cut.
    named.retain(|id| objects.has(id).unwrap_or(false));
    named.extend(list_latest_heads(&entries).iter().map(|head| head.id));
    let cache = TrieCache::default();
    let source = RecordStore::new(&objects, &cache);
    let mut heads = Vec::new();
    for id in BTreeSet::from_iter(named) {
        heads.push(derive::read_head(source, id)?);
    }
    let heads = derive::frontier_of(heads);

    let removals = HistoryRemovals::read(&objects, heads.iter().map(|head| head.state.refs))?;
    let store = |fetched: Vec<(Oid, GitObject)>| repo.flush(fetched);
    complete_history(&objects, &heads, &removals, Vec::new(), &store)
}

#[cfg(test)]
mod tests {
    use cellfs_commits::journal::HeadRecord;

    use super::*;
    use crate::history::counters::BranchCounters;

    /// Reads `s` as a start, `o` as objects, `aN` as an admission and `cN` as a commit of the head `N`.
    fn parse_entry(word: &str) -> JournalEntry {
        let counters = BranchCounters::begin(1);
        let head = Oid::from([*word.as_bytes().last().unwrap(); 20]);
        match &word[..1] {
            "s" => JournalEntry::Started(counters.branch),
            "o" => JournalEntry::Objects(Vec::new()),
            "a" => JournalEntry::Admitted(head),
            _ => JournalEntry::Committed(HeadRecord {
                stamp: counters.peek_stamp(0),
                head,
                births: 0,
                upto: 0,
                held: Vec::new(),
            }),
        }
    }

    #[test]
    fn only_heads_that_no_cut_can_have_removed_are_required() {
        let cases = [
            ("s", ""),
            ("s o c1", "1"),
            ("s o c1 o c2", "2"),
            ("s o c1 a2 a3", "31"),
            ("s o a1 o c2", "2"),
            // The start of a segment has all heads, and an own commit that may be gone.
            ("s o c1 s a2 a3 c1", "32"),
            ("s o c1 s a2 c1 o a3", "3"),
            ("s a1 c1 c2", "2"),
            // A restart in place repeats no heads.
            ("s a2 c1 s", "2"),
        ];
        for (journal, expected) in cases {
            let entries = Vec::from_iter((1..).zip(journal.split(' ').map(parse_entry)));
            let heads = list_latest_heads(&entries);
            let names = heads.iter().map(|head| char::from(head.id.as_slice()[0]));
            assert_eq!(String::from_iter(names), expected, "{journal}");
        }
    }
}
