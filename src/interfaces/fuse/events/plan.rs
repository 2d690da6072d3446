//! Turns a batch of changes into the events that a local file system would have raised.
//!
//! Order: moves, then removals with children before their directory, then everything else.
//! Pure. Threads: any.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};

use cellfs_model::record::model::FileKind;
use cellfs_volume::inodes::name_change::{NameChange, NamedFile};

use super::ChangeBatch;

/// What happened at the name of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WatchEvent<'a> {
    MovedTo(&'a NameChange),
    Removed,
    Created,
    Written,
    Retouched,
}

/// Returns whether a name has a file of the given kind.
pub(super) fn has_kind(file: Option<NamedFile>, kind: FileKind) -> bool {
    file.is_some_and(|file| file.kind == kind)
}

/// Returns the events of a batch. `depth` gives the number of directories above a name.
pub(super) fn plan_events(
    batch: &ChangeBatch,
    depth: impl Fn(&NameChange) -> usize,
) -> Vec<(&NameChange, WatchEvent<'_>)> {
    let replaced = || batch.values().filter(|c| c.before != c.after);
    let mut arrivals: HashMap<_, _> = replaced().filter_map(|c| Some((c.after?.id, c))).collect();
    let mut events = Vec::new();
    let mut removals = Vec::new();
    let mut moved = HashSet::new();
    let mut vacated = HashSet::new();
    for change in replaced() {
        let Some(before) = change.before else {
            continue;
        };
        // A move onto a name that is vacated later would be reported in the wrong order.
        let target = arrivals.remove(&before.id).filter(|to| to.before.is_none());
        if let Some(to) = target {
            events.push((change, WatchEvent::MovedTo(to)));
            moved.insert((to.dir, &to.name));
        } else if has_kind(change.before, FileKind::File) && has_kind(change.after, FileKind::File)
        {
            continue;
        } else {
            removals.push((change, WatchEvent::Removed));
        }
        vacated.insert((change.dir, &change.name));
    }
    removals.sort_by_cached_key(|(change, _)| Reverse(depth(change)));
    events.extend(removals);
    for change in batch.values() {
        let Some(after) = change.after else { continue };
        let key = (change.dir, &change.name);
        let is_new = (change.before.is_none() || vacated.contains(&key)) && !moved.contains(&key);
        let is_replaced = change.before.is_some_and(|before| before != after);
        let is_written = match after.kind {
            FileKind::File => is_new || is_replaced || change.is_written,
            kind => kind == FileKind::Symlink && !is_new && change.is_written,
        };
        events.extend(is_new.then_some((change, WatchEvent::Created)));
        events.extend(is_written.then_some((change, WatchEvent::Written)));
        events.extend((change.is_retouched && !is_new).then_some((change, WatchEvent::Retouched)));
    }
    events
}
