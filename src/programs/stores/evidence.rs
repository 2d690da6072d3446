//! Plans the note of the unsettled stores that a commit carries, from its heads and from what its author has seen.
//!
//! Invariant: a commit on several heads notes the stores that the heads have mixed, so no meeting is forgotten.
//! Pure except for reading objects. Threads: any.

use cellfs_base::id::{FileId, NodeId, Oid};
use cellfs_base::stamp::{Dot, Stamp};
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::record::change::RecordChange;
use cellfs_model::record::draft::DotResolver;
use cellfs_model::record::ref_markers::UNSETTLED_STORES;
use cellfs_model::record::state::RecordState;
use cellfs_model::record::{RecordResult, RecordStore, commit};

use super::note::{StoreIdentity, has_noted, note_stores};
use super::{StoreMeeting, find_changed_in_use};

/// A store that another node has changed while a program of this node had it open for writing.
#[derive(Clone, Debug)]
pub struct OvertakenGroup {
    /// The store.
    pub identity: StoreIdentity,
    /// The heads that had the store as the program knows it.
    pub heads: Vec<Oid>,
    /// The file is an ordinary one until the program writes a log beside it.
    pub lacks_log: bool,
}

/// What the author of a commit knows about stores, beyond what the heads show.
#[derive(Clone, Debug, Default)]
pub struct GroupEvidence {
    /// The commit corrects the join. A side that did no work has yielded in its state.
    pub is_correction: bool,
    /// The commit merges a push with changes that the pusher had not seen. The pusher's state then counts as a further head.
    pub pusher_state: Option<Oid>,
    /// The stores that have changed under their programs.
    pub overtaken: Vec<OvertakenGroup>,
    /// The node cannot go on watching the overtaken stores, so they count even if the commit does not change them.
    pub is_last_chance: bool,
    /// The files of which the folder shows an earlier version, each with the commit of that version.
    pub earlier_versions: Vec<(FileId, Dot)>,
}

/// The commit that is to carry a note.
#[derive(Debug)]
pub struct NotingCommit<'a> {
    /// The state with the commit's changes.
    pub state: RecordState,
    /// The stamp of the commit.
    pub stamp: Stamp,
    /// The author.
    pub node: NodeId,
    /// The name of the author.
    pub node_name: &'a str,
}

impl GroupEvidence {
    /// Returns the change that gives a commit on `heads` its note, if it needs one. `base` is the join of the heads.
    pub fn plan_note(
        &self,
        base: IntentContext<'_>,
        mut heads: Vec<Oid>,
        dots: &dyn DotResolver,
        next: &NotingCommit<'_>,
    ) -> RecordResult<Option<RecordChange>> {
        let may_be_outdated = !self.overtaken.is_empty() || !self.earlier_versions.is_empty();
        let src = base.src;
        heads.extend(self.pusher_state);
        if heads.len() < 2 && !may_be_outdated || has_own_note(src, next)? {
            return Ok(None);
        }

        let own_state = next.state;
        let joined = IntentContext {
            src,
            state: if self.is_correction || self.pusher_state.is_some() {
                &own_state
            } else {
                base.state
            },
        };
        let meeting = StoreMeeting::new(joined, dots, &heads)?;
        let mut stores = meeting.list_unsettled()?;
        if may_be_outdated {
            let changed = find_changed_in_use(src, base.state, &own_state, &|_, _| false)?;
            let written = Vec::from_iter(changed.into_iter().map(|(store, _)| store));
            for outdated in list_outdated(joined, dots, self, &written)? {
                let path = outdated.identity.follow(joined)?.path();
                if stores.iter().all(|store| store.identity.path() != path) {
                    stores.extend(meeting.describe_overtaken(
                        &outdated.identity,
                        &outdated.heads,
                        next.stamp.dot(),
                        next.node,
                        next.node_name,
                    )?);
                }
            }
        }

        let own = IntentContext {
            src,
            state: &own_state,
        };
        if has_noted(own, &stores)? {
            return Ok(None);
        }
        note_stores(own, &stores, None).map(Some)
    }
}

/// Lists the stores that a commit has `written` although their programs knew an earlier state than `base`.
fn list_outdated(
    base: IntentContext<'_>,
    dots: &dyn DotResolver,
    evidence: &GroupEvidence,
    written: &[StoreIdentity],
) -> RecordResult<Vec<OvertakenGroup>> {
    let mut outdated = Vec::new();
    for store in &evidence.overtaken {
        let path = store.identity.follow(base)?.path();
        if evidence.is_last_chance && !store.lacks_log
            || written.iter().any(|other| other.path() == path)
        {
            outdated.push(store.clone());
        }
    }

    for identity in written {
        for (id, dot) in &evidence.earlier_versions {
            let file = identity.place().zip(base.path_of(*id)?);
            if file.is_some_and(|(place, path)| place.has_data_at(&path)) {
                // After a cut, the search can end at a later commit.
                let found = dots
                    .record_commit(*dot)?
                    .map(|id| commit::decode(base.src.objs, &id));
                let found = found
                    .transpose()?
                    .filter(|found| found.head.stamp.dot() == *dot);
                outdated.push(OvertakenGroup {
                    identity: identity.clone(),
                    heads: found.iter().map(|found| found.id).collect(),
                    lacks_log: false,
                });
            }
        }
    }
    Ok(outdated)
}

/// Returns whether the commit settles a store, and so has written the note itself.
fn has_own_note(src: RecordStore<'_>, next: &NotingCommit<'_>) -> RecordResult<bool> {
    let refs = next.state.refs(src)?;
    let mut values = refs.values(UNSETTLED_STORES).iter();
    Ok(values.any(|value| value.stamp == next.stamp))
}
