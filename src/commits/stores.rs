//! Keeps the note of the [unsettled stores](cellfs_model::merge::stores) up to date, as a part of other commits.
//!
//! Invariant: a commit on several heads notes the stores that the heads have mixed, so no meeting is forgotten.
//! Threads: any.

use cellfs_base::id::{FileId, Oid};
use cellfs_base::stamp::Dot;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::stores::formats::MemberPart;
use cellfs_model::merge::stores::note::{StoreIdentity, UnsettledStore, has_noted, note_stores};
use cellfs_model::merge::stores::{StoreMeeting, find_changed};
use cellfs_model::record::draft::DotResolver;
use cellfs_model::record::ref_markers::UNSETTLED_STORES;
use cellfs_model::record::{RecordStore, commit};
use cellfs_storage::git::objects::MemoryStore;

use super::ancestry::HeadAncestry;
use super::chain::{CommitContext, PreparedCommit};
use super::store::VolumeStore;
use super::view::View;
use crate::VolumeResult;

/// A store that another node has changed while a program of this node had it open for writing.
#[derive(Clone, Debug)]
pub struct OvertakenStore {
    /// The store.
    pub identity: StoreIdentity,
    /// The heads that had the store as the program knows it.
    pub heads: Vec<Oid>,
    /// The file is an ordinary one until the program writes a log beside it.
    pub lacks_log: bool,
}

/// What the author of a commit knows about stores, beyond what the heads show.
#[derive(Clone, Debug, Default)]
pub struct StoreEvidence {
    /// The commit corrects the join. A side that did no work has yielded in its state.
    pub is_correction: bool,
    /// The commit merges a push with changes that the pusher had not seen. The pusher's state then counts as a further head.
    pub pusher_state: Option<Oid>,
    /// The stores that other nodes have changed under a local program.
    pub overtaken: Vec<OvertakenStore>,
    /// The node cannot go on watching the overtaken stores, so they count even if the commit does not change them.
    pub is_last_chance: bool,
    /// The files of which the folder shows an earlier version, each with the commit of that version.
    pub earlier_versions: Vec<(FileId, Dot)>,
}

impl VolumeStore {
    /// Lists the unsettled stores of a view.
    pub fn list_unsettled(&self, view: &View) -> VolumeResult<Vec<UnsettledStore>> {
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
    let may_be_outdated =
        !next.stores.overtaken.is_empty() || !next.stores.earlier_versions.is_empty();
    let mut heads = base.head_ids();
    heads.extend(next.stores.pusher_state);
    if heads.len() < 2 && !may_be_outdated || has_own_note(src, next)? {
        return Ok(());
    }

    let own_state = next.state;
    let joined = IntentContext {
        src,
        state: if next.stores.is_correction || next.stores.pusher_state.is_some() {
            &own_state
        } else {
            &base.state
        },
    };
    let dots = HeadAncestry::new(context.objects.clone(), &base.heads);
    let meeting = StoreMeeting::new(joined, &dots, &heads)?;
    let mut stores = meeting.list_unsettled()?;
    if may_be_outdated {
        let written = find_changed(src, &base.state, &own_state)?;
        let author = context.author;
        for OvertakenStore {
            identity, heads, ..
        } in list_outdated(joined, &dots, &next.stores, &written)?
        {
            let path = identity.follow(joined)?.path();
            if stores.iter().all(|store| store.identity.path() != path) {
                stores.extend(meeting.describe_overtaken(
                    &identity,
                    &heads,
                    next.stamp.dot(),
                    author.node,
                    &author.name,
                )?);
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
    next.apply_to_state(context, base, stage, &[note_stores(own, &stores, None)?])
}

/// Lists the stores that a commit has `written` although their programs knew an earlier state than `base`.
fn list_outdated(
    base: IntentContext<'_>,
    dots: &dyn DotResolver,
    evidence: &StoreEvidence,
    written: &[StoreIdentity],
) -> VolumeResult<Vec<OvertakenStore>> {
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
            if file.is_some_and(|(place, path)| place.part_of(&path) == Some(MemberPart::Data)) {
                // After a cut, the search can end at a later commit.
                let found = dots
                    .record_commit(*dot)?
                    .map(|id| commit::decode(base.src.objs, &id));
                let found = found
                    .transpose()?
                    .filter(|found| found.head.stamp.dot() == *dot);
                outdated.push(OvertakenStore {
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
fn has_own_note(src: RecordStore<'_>, next: &PreparedCommit) -> VolumeResult<bool> {
    let refs = next.state.refs(src)?;
    let mut values = refs.values(UNSETTLED_STORES).iter();
    Ok(values.any(|value| value.stamp == next.stamp))
}
