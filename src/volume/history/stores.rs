//! Keeps the note of the [unsettled stores](cellfs_model::merge::stores) up to date, as a part of other commits.
//!
//! Invariant: a commit on several heads notes the stores that the heads have mixed, so no meeting is forgotten.
//! Threads: any.

use cellfs_base::id::Oid;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::stores::note::{StoreIdentity, UnsettledStore, has_noted, note_stores};
use cellfs_model::merge::stores::{StoreMeeting, find_changed};
use cellfs_model::record::RecordStore;
use cellfs_model::record::ref_markers::UNSETTLED_STORES;
use cellfs_storage::git::objects::MemoryStore;

use super::ancestry::HeadAncestry;
use super::chain::{CommitContext, PreparedCommit};
use super::store::VolumeStore;
use super::view::View;
use crate::VolumeResult;

/// A store that another node has changed while a program of this node had it open for writing.
#[derive(Clone, Debug)]
pub(crate) struct OvertakenStore {
    pub(crate) identity: StoreIdentity,
    /// The heads that had the store as the program knows it.
    pub(crate) heads: Vec<Oid>,
}

/// What the author of a commit knows about stores, beyond what the heads show.
#[derive(Clone, Debug, Default)]
pub(crate) struct StoreEvidence {
    /// The commit corrects the join. A side that did no work has yielded in its state.
    pub(crate) is_correction: bool,
    pub(crate) overtaken: Vec<OvertakenStore>,
}

impl VolumeStore {
    /// Lists the unsettled stores of a view.
    pub(crate) fn list_unsettled(&self, view: &View) -> VolumeResult<Vec<UnsettledStore>> {
        let joined = IntentContext {
            src: self.source(view),
            state: &view.state,
        };
        let dots = HeadAncestry::new(self.repo.clone(), &view.heads);
        Ok(StoreMeeting::new(joined, &dots, &view.head_ids())?.list_unsettled()?)
    }
}

/// Gives a commit on `base` the note of the stores that are unsettled after it.
pub(super) fn update_note(
    context: &CommitContext<'_>,
    base: &View,
    stage: &MemoryStore,
    next: &mut PreparedCommit,
) -> VolumeResult<()> {
    let src = context.source(stage);
    if base.heads.len() < 2 && next.stores.overtaken.is_empty() || has_own_note(src, next)? {
        return Ok(());
    }

    let own_state = next.state;
    let joined = IntentContext {
        src,
        state: if next.stores.is_correction {
            &own_state
        } else {
            &base.state
        },
    };
    let dots = HeadAncestry::new(context.objects.clone(), &base.heads);
    let meeting = StoreMeeting::new(joined, &dots, &base.head_ids())?;
    let mut stores = meeting.list_unsettled()?;
    if !next.stores.overtaken.is_empty() {
        let written = find_changed(src, &base.state, &own_state)?;
        for OvertakenStore { identity, heads } in &next.stores.overtaken {
            let path = identity.follow(joined)?.path();
            if written.iter().any(|store| store.path() == path)
                && stores.iter().all(|store| store.identity.path() != path)
            {
                stores.extend(meeting.describe_overtaken(identity, heads, next.stamp.dot())?);
            }
        }
    }

    let own = IntentContext {
        src,
        state: &own_state,
    };
    if has_noted(own, &stores)? {
        return Ok(());
    }
    next.apply_to_state(context, base, stage, &[note_stores(own, &stores)?])
}

/// Returns whether the commit settles a store, and so has written the note itself.
fn has_own_note(src: RecordStore<'_>, next: &PreparedCommit) -> VolumeResult<bool> {
    let refs = next.state.refs(src)?;
    let mut values = refs.values(UNSETTLED_STORES).iter();
    Ok(values.any(|value| value.stamp == next.stamp))
}
