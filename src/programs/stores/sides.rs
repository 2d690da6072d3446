//! Chooses the sides of one store among the states that heads and notes offer.

use cellfs_base::id::BranchId;
use cellfs_base::stamp::Dot;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::view::dot_of;
use cellfs_model::merge::visible::EntryRole;
use cellfs_model::record::ancestry::{Ancestry, AncestryOrder};
use cellfs_model::record::commit::{self, RecordCommit, has_seen};
use cellfs_model::record::draft::DotResolver;
use cellfs_model::record::model::FileKind;
use cellfs_model::record::{RecordResult, RecordStore, git_commit};

use super::contents::{StoreContents, StoreFingerprint};
use super::formats::StoreFormat;
use super::note::{StoreIdentity, StoreSide};

/// Ends the search for the name of a node that has written no file lately. The list of members then supplies the name.
const NAME_SEARCH_COMMITS_MAX: usize = 64;

/// A state of a store that may be a side.
#[derive(Clone, Debug)]
pub(super) struct SideCandidate {
    pub(super) side: StoreSide,
    /// Whether the side comes from a note, which names its author already.
    is_noted: bool,
    /// `None` if a cut has removed the commit.
    state: Option<CandidateState>,
}

#[derive(Clone, Debug)]
struct CandidateState {
    seen: Vec<(BranchId, u64)>,
    contents: StoreContents,
    fingerprint: StoreFingerprint,
}

impl CandidateState {
    fn new(commit: &RecordCommit, contents: StoreContents) -> Self {
        Self {
            seen: commit.head.seen.clone(),
            fingerprint: contents.fingerprint(),
            contents,
        }
    }
}

impl SideCandidate {
    /// Reads the store in a commit.
    pub(super) fn of_commit(
        src: RecordStore<'_>,
        commit: &RecordCommit,
        identity: &StoreIdentity,
        format: &'static StoreFormat,
    ) -> RecordResult<Self> {
        let state = &commit.state;
        let at = IntentContext { src, state };
        let side = StoreSide {
            commit: commit.id,
            dot: commit.head.stamp.dot(),
            path: identity.follow(at)?.path,
            node: commit.head.node,
            name: String::new(),
            changed: commit.head.stamp,
            is_mixture: false,
            known_after: None,
        };
        let contents = StoreContents::read(at, &side.place(format))?;
        Ok(Self {
            side,
            is_noted: false,
            state: Some(CandidateState::new(commit, contents)),
        })
    }

    /// Reads a side that a note has.
    pub(super) fn of_note(
        src: RecordStore<'_>,
        side: &StoreSide,
        format: &'static StoreFormat,
    ) -> RecordResult<Self> {
        let mut state = None;
        if let Some(contents) = side.read_contents(src, format)? {
            let commit = commit::decode(src.objs, &side.commit)?;
            state = Some(CandidateState::new(&commit, contents));
        }
        Ok(Self {
            side: side.clone(),
            is_noted: true,
            state,
        })
    }

    pub(super) fn fingerprint(&self) -> Option<StoreFingerprint> {
        self.state.as_ref().map(|state| state.fingerprint)
    }

    fn has_seen(&self, dot: Dot) -> bool {
        let state = self.state.as_ref();
        state.is_some_and(|state| has_seen(&state.seen, dot))
    }

    /// Returns whether `other` knows all that this side has done to the store.
    pub(super) fn is_known_to(&self, other: &Self) -> bool {
        // That commit alone is not enough, because the side may have written to the store since.
        if self
            .side
            .known_after
            .is_some_and(|dot| !other.has_seen(dot))
        {
            return false;
        }
        let has_no_news = match (&self.state, &other.state) {
            (Some(own), Some(theirs)) => {
                let contents = &own.contents;
                !contents.has_change_unknown_to(&own.seen, &theirs.contents, &theirs.seen)
            }
            _ => false,
        };
        has_no_news || other.has_seen(self.side.dot) || other.has_seen(self.side.origin())
    }

    fn is_same_state(&self, other: &Self) -> bool {
        self.side.commit == other.side.commit
            || self.state.is_some() && self.fingerprint() == other.fingerprint()
    }

    /// Names the node that wrote the latest of the files that `others` lack. A side that has only deleted files keeps
    /// the author of its commit.
    fn find_author(
        &self,
        src: RecordStore<'_>,
        dots: &dyn DotResolver,
        others: &[Self],
    ) -> RecordResult<StoreSide> {
        let mut side = self.side.clone();
        let Some(state) = self.state.as_ref().filter(|_| !self.is_noted) else {
            return Ok(side);
        };
        let is_news = |dot: Dot| others.iter().any(|other| !other.has_seen(dot));
        let members = state.contents.data();
        let members = members.filter(|member| member.entry.role == EntryRole::Main);
        let written = members.filter_map(|member| {
            let dot = member
                .dots()
                .map(|(_, dot)| dot)
                .find(|dot| is_news(*dot))?;
            // The time of a directory is that of its last change, by any node.
            Some((member.entry.kind != FileKind::Dir, member.entry.mtime, dot))
        });
        let mut author = commit::decode(src.objs, &side.commit)?;
        if let Some(dot) = side
            .known_after
            .or_else(|| written.max().map(|(_, _, dot)| dot))
            && let Some(id) = dots.record_commit(dot)?
        {
            // After a cut, the search can end at another node's commit.
            let found = commit::decode(src.objs, &id)?;
            if found.head.stamp.branch == dot.branch {
                author = found;
            }
        }

        side.node = author.head.node;
        side.changed = author.head.stamp;
        side.name = find_author_name(src, &author)?.unwrap_or_default();
        Ok(side)
    }
}

/// Returns the name of a commit's node. Only content commits have names, and a commit that leaves the git tree as it
/// is, such as the removal of an empty directory, has no content commit of its own.
fn find_author_name(src: RecordStore<'_>, author: &RecordCommit) -> RecordResult<Option<String>> {
    let history = Ancestry::new(src.objs, vec![author.id], AncestryOrder::BreadthFirst);
    for record in history.take(NAME_SEARCH_COMMITS_MAX) {
        let head = record?.head;
        let content = head.content.filter(|_| head.node == author.head.node);
        let content = content.and_then(|id| git_commit::read(src.objs, &id).ok());
        let is_own = |dot: Dot| dot.branch == head.stamp.branch;
        if let Some(own) = content.filter(|content| dot_of(content).is_some_and(is_own)) {
            return Ok(Some(own.author_name()));
        }
    }
    Ok(None)
}

/// Leaves out each candidate that a different one has gone on from, and all but one of those that are equal.
pub(super) fn keep_latest(mut candidates: Vec<SideCandidate>) -> Vec<SideCandidate> {
    // A side keeps the commit under which it is listed already.
    candidates.sort_by_key(|candidate| {
        (
            !candidate.is_noted,
            candidate.side.changed,
            candidate.side.commit,
        )
    });
    let is_outdated = |own: &SideCandidate| {
        let mut others = candidates.iter().filter(|other| !own.is_same_state(other));
        // Nobody has chosen a mixture, so it replaces no whole state.
        others.any(|other| {
            (own.side.is_mixture || !other.side.is_mixture)
                && own.is_known_to(other)
                && !other.is_known_to(own)
        })
    };
    let mut latest: Vec<SideCandidate> = Vec::new();
    for candidate in candidates
        .iter()
        .filter(|candidate| !is_outdated(candidate))
    {
        if !latest.iter().any(|kept| kept.is_same_state(candidate)) {
            latest.push(candidate.clone());
        }
    }
    latest
}

/// Turns the remaining candidates into the sides of a note.
pub(super) fn describe_sides(
    src: RecordStore<'_>,
    dots: &dyn DotResolver,
    candidates: &[SideCandidate],
) -> RecordResult<Vec<StoreSide>> {
    let mut sides = Vec::new();
    for candidate in candidates {
        sides.push(candidate.find_author(src, dots, candidates)?);
    }
    sides.sort_by_key(|side| (side.changed, side.commit));
    Ok(sides)
}
