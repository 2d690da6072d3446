//! Commits the single writes and deletions that wait for one volume together.
//!
//! One caller at a time leads. The leader commits its own request together with the requests that can share the commit,
//! answers the other callers, and passes the lead on. No caller waits for a group to fill.
//!
//! Invariants: the requests of a group have one author and unrelated paths, so the order makes no difference, and a
//! refused request leaves the other requests alone. No caller is answered before the commit is durable. Threads: any
//! that may block; the lock is a leaf.

use std::collections::{HashMap, VecDeque};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};

use cellfs_base::sync::lock;
use cellfs_base::volume_limits::VolumeLimits;

use super::edit::{EditOutcome, EditRequest, GroupVerdict, NewContent, edit_group, edit_in};
use super::{PathChange, PathEdit, PathResult};
use crate::Volume;
use crate::error::VolumeError;
use crate::ordered::CommitMode;

const GROUP_REQUESTS_MAX: usize = 128;
/// A longer file takes more time to store than to sync, and would delay the other requests.
const GROUPED_BYTES_MAX: usize = 64 << 10;

/// The message to a waiting caller.
enum EditTurn {
    Lead,
    /// The request depends on more than its path, and needs a separate commit.
    Alone(EditRequest),
    Done(PathResult<EditOutcome>),
}

type WaitingEdit = (EditRequest, Sender<EditTurn>);

/// The address of a volume, and the branch of the commit.
type QueueKey = (usize, CommitMode);

/// The requests that wait for a commit. A key has an entry while a request with the key leads.
#[derive(Debug, Default)]
pub struct EditQueue {
    waiting: Mutex<HashMap<QueueKey, VecDeque<WaitingEdit>>>,
    #[cfg(test)]
    arrivals: std::sync::atomic::AtomicUsize,
}

/// Passes the lead on when dropped, also after a panic.
struct GroupLead<'a>(&'a EditQueue, QueueKey);

impl Drop for GroupLead<'_> {
    fn drop(&mut self) {
        let mut queues = lock(&self.0.waiting);
        match queues.get(&self.1).and_then(VecDeque::front) {
            Some((_, next)) => drop(next.send(EditTurn::Lead)),
            None => drop(queues.remove(&self.1)),
        }
    }
}

/// Returns the change of a request that may share a commit.
fn groupable_change(request: &EditRequest) -> Option<&PathChange> {
    let [(change, content)] = &request.changes[..] else {
        return None;
    };
    let is_long = matches!(content, NewContent::Bytes(bytes) if bytes.len() > GROUPED_BYTES_MAX);
    let is_simple = matches!(change.edit, PathEdit::Write(_) | PathEdit::Delete { .. });
    (is_simple && !is_long).then_some(change)
}

fn can_share_commit(a: &EditRequest, b: &EditRequest) -> bool {
    let are_unrelated = |(a, b): (&PathChange, &PathChange)| {
        !a.path.starts_with(&b.path) && !b.path.starts_with(&a.path)
    };
    (&a.author, a.is_confined) == (&b.author, b.is_confined)
        && groupable_change(a)
            .zip(groupable_change(b))
            .is_some_and(are_unrelated)
}

/// Takes the first request, and the later requests that can share the commit.
fn take_group<T>(waiting: &mut VecDeque<(EditRequest, T)>) -> Vec<(EditRequest, T)> {
    let mut group: Vec<(EditRequest, T)> = Vec::new();
    for next in std::mem::take(waiting) {
        let fits = group.len() < GROUP_REQUESTS_MAX
            && group
                .iter()
                .all(|(request, _)| can_share_commit(request, &next.0));
        if fits {
            group.push(next);
        } else {
            waiting.push_back(next);
        }
    }
    group
}

impl EditQueue {
    /// Like [`super::edit()`], but the commit may also have the changes of other callers.
    ///
    /// # Errors
    /// See [`super::edit()`].
    pub fn edit(
        &self,
        volume: &Arc<Volume>,
        request: EditRequest,
        mode: CommitMode,
    ) -> PathResult<EditOutcome> {
        // A limit refuses a whole commit.
        let is_unlimited = volume.limits.current() == VolumeLimits::default();
        let Some(change) = groupable_change(&request).filter(|_| is_unlimited) else {
            return edit_in(volume, request, mode);
        };
        volume.settle(&[&change.path])?;
        let key = (Arc::as_ptr(volume).addr(), mode.clone());
        let (reply, turns) = channel();
        let mut queues = lock(&self.waiting);
        let is_first = !queues.contains_key(&key);
        queues
            .entry(key.clone())
            .or_default()
            .push_back((request, reply));
        #[cfg(test)]
        self.arrivals
            .fetch_add(1, std::sync::atomic::Ordering::SeqCst);
        drop(queues);
        let mut turn = if is_first {
            Ok(EditTurn::Lead)
        } else {
            turns.recv()
        };
        loop {
            match turn.map_err(|_| VolumeError::Stopped)? {
                EditTurn::Lead => self.lead(volume, &key),
                EditTurn::Alone(request) => return edit_in(volume, request, mode),
                EditTurn::Done(outcome) => return outcome,
            }
            turn = turns.recv();
        }
    }

    /// Returns how many requests have entered the queue.
    #[cfg(test)]
    pub(super) fn arrivals(&self) -> usize {
        self.arrivals.load(std::sync::atomic::Ordering::SeqCst)
    }

    /// Commits the group of the first request, which is the caller's.
    fn lead(&self, volume: &Arc<Volume>, key: &QueueKey) {
        let lead = GroupLead(self, key.clone());
        let group = lock(&self.waiting).get_mut(key).map(take_group);
        let (requests, callers): (Vec<_>, Vec<_>) = group.into_iter().flatten().unzip();
        let done = edit_group(volume, requests, key.1.clone());
        drop(lead);
        let turns: Vec<_> = match done {
            Ok((verdicts, view)) => {
                Vec::from_iter(verdicts.into_iter().map(|verdict| match verdict {
                    GroupVerdict::Alone(request) => EditTurn::Alone(request),
                    GroupVerdict::Planned(planned) => {
                        EditTurn::Done(planned.map(|is_created| EditOutcome {
                            created: vec![is_created],
                            view: view.clone(),
                        }))
                    }
                }))
            }
            Err(error) => {
                let copies = (1..callers.len()).map(|_| error.duplicate());
                let mut errors: Vec<_> = copies.collect();
                errors.insert(0, error);
                Vec::from_iter(
                    errors
                        .into_iter()
                        .map(|error| EditTurn::Done(Err(error.into()))),
                )
            }
        };
        for (caller, turn) in callers.iter().zip(turns) {
            let _never_leaves_early = caller.send(turn);
        }
    }
}

#[cfg(test)]
mod tests {
    use cellfs_base::path::VolumePath;

    use super::*;

    fn write(author: &str, path: &str) -> (EditRequest, String) {
        let change = PathChange {
            path: VolumePath::new(path.as_bytes()).unwrap(),
            edit: PathEdit::Write(Default::default()),
            conditions: Default::default(),
        };
        let request = EditRequest {
            changes: vec![(change, NewContent::Bytes(Vec::new()))],
            author: author.to_owned(),
            is_confined: false,
        };
        (request, format!("{author}:{path}"))
    }

    #[test]
    fn a_group_has_one_author_and_unrelated_paths() {
        let all = [
            ("x", "a/b"),
            ("y", "c"),
            ("x", "a"),
            ("x", "a/b"),
            ("x", "a/bc"),
            ("x", "d"),
        ];
        let mut waiting: VecDeque<_> = all.iter().map(|case| write(case.0, case.1)).collect();
        let mut next =
            || Vec::from_iter(take_group(&mut waiting).into_iter().map(|queued| queued.1));
        assert_eq!(next(), ["x:a/b", "x:a/bc", "x:d"]);
        assert_eq!(next(), ["y:c"]);
        assert_eq!(next(), ["x:a"]);
        assert_eq!(next(), ["x:a/b"]);
        assert!(next().is_empty());
    }
}
