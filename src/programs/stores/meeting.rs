//! Derives the unsettled stores of a view from its heads.
//!
//! A head is *whole* for a store if its note does not list the store. A head that lists the store has a mixture, and
//! offers the sides of its note instead of its own state. The cost follows the differences between the heads, plus
//! the size of each store that all heads differ in.

use std::collections::BTreeMap;

use cellfs_base::format::MergeRules;
use cellfs_base::id::{NodeId, Oid};
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::Dot;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::record::RecordResult;
use cellfs_model::record::commit::{self, RecordCommit};
use cellfs_model::record::draft::DotResolver;
use cellfs_model::record::model::NO_BLOB;

use super::contents::StoreContents;
use super::differences::{ChangedNames, StoresByPath};
use super::finder::StoreFinder;
use super::formats::StoreFormat;
use super::note::{StoreIdentity, StoreNote, StoreSide, UnsettledStore};
use super::sides::{SideCandidate, describe_sides, keep_latest};

/// The heads of a view, and the state in which they meet.
pub struct StoreMeeting<'a> {
    joined: IntentContext<'a>,
    dots: &'a dyn DotResolver,
    heads: Vec<RecordCommit>,
}

impl std::fmt::Debug for StoreMeeting<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoreMeeting").finish_non_exhaustive()
    }
}

/// What the heads know of one store.
#[derive(Debug)]
struct ExaminedStore {
    identity: StoreIdentity,
    /// For each head, its entries for the store. A move can bring two entries to one path.
    noted: Vec<Vec<UnsettledStore>>,
    /// For each head, a commit whose effect on the store the files do not show.
    unshown: Vec<Option<Dot>>,
}

/// The stores that a meeting has to judge, by their paths in the join.
#[derive(Debug)]
struct ExaminedStores {
    by_path: BTreeMap<VolumePath, ExaminedStore>,
    head_count: usize,
}

impl ExaminedStores {
    fn add(&mut self, identity: StoreIdentity) -> &mut ExaminedStore {
        let store = self
            .by_path
            .entry(identity.path())
            .or_insert_with(|| ExaminedStore {
                identity: identity.clone(),
                noted: vec![Vec::new(); self.head_count],
                unshown: vec![None; self.head_count],
            });
        store.identity.ids.extend(identity.ids);
        store
    }
}

impl<'a> StoreMeeting<'a> {
    /// Reads the heads. `dots` finds the commits in their history.
    ///
    /// # Errors
    /// Fails if a head cannot be read.
    pub fn new(
        joined: IntentContext<'a>,
        dots: &'a dyn DotResolver,
        heads: &[Oid],
    ) -> RecordResult<Self> {
        let heads = heads.iter().map(|id| commit::decode(joined.src.objs, id));
        let mut heads = heads.collect::<RecordResult<Vec<_>>>()?;
        // Under earlier rules, neither does a cut keep the sides, nor does a merge carry the note.
        if heads
            .iter()
            .all(|commit| commit.head.rules < MergeRules::V4)
        {
            heads.clear();
        }
        Ok(Self {
            joined,
            dots,
            heads,
        })
    }

    fn state_of(&self, head: &'a RecordCommit) -> IntentContext<'a> {
        IntentContext {
            src: self.joined.src,
            state: &head.state,
        }
    }

    /// Lists the unsettled stores, sorted by path.
    ///
    /// # Errors
    /// Fails if a state or a note cannot be read.
    pub fn list_unsettled(&self) -> RecordResult<Vec<UnsettledStore>> {
        let mut stores = ExaminedStores {
            by_path: BTreeMap::new(),
            head_count: self.heads.len(),
        };
        self.add_notes(&mut stores)?;
        if self.heads.len() > 1 {
            self.add_contested(&mut stores)?;
        }

        let mut unsettled = Vec::new();
        for store in stores.by_path.into_values() {
            unsettled.extend(self.judge(store)?);
        }
        Ok(unsettled)
    }

    fn is_seen_by_all(&self, dot: Dot) -> bool {
        self.heads.iter().all(|commit| commit.head.has_seen(dot))
    }

    /// Adds the stores that the heads list, and those that two people have settled without knowing of each other.
    fn add_notes(&self, stores: &mut ExaminedStores) -> RecordResult<()> {
        let mut settlements = Vec::new();
        for (position, head) in self.heads.iter().enumerate() {
            let note = StoreNote::read(self.state_of(head))?;
            for entry in note.unsettled {
                let identity = entry
                    .identity
                    .follow(self.state_of(head))?
                    .follow(self.joined)?;
                stores.add(identity).noted[position].push(entry);
            }
            for settlement in note.settlements {
                let dot = settlement.stamp.map(|stamp| stamp.dot());
                if let Some(dot) = dot.filter(|dot| !self.is_seen_by_all(*dot)) {
                    settlements.push((position, dot, settlement.identity.follow(self.joined)?));
                }
            }
        }

        // The settlements of a head are sorted latest first, and the latest one is to count.
        for (position, dot, identity) in settlements.iter().rev() {
            let has_rival = settlements.iter().any(|(other, other_dot, other_store)| {
                other_store.path == identity.path
                    && !self.heads[*other].head.has_seen(*dot)
                    && !self.heads[*position].head.has_seen(*other_dot)
            });
            if has_rival {
                stores.add(identity.clone()).unshown[*position] = Some(*dot);
            }
        }
        Ok(())
    }

    /// Adds the stores that may differ from those of every head, and those that have moved away from a new log.
    fn add_contested(&self, stores: &mut ExaminedStores) -> RecordResult<()> {
        let mut differences = Vec::new();
        for (position, head) in self.heads.iter().enumerate() {
            let old = self.state_of(head);
            let names = ChangedNames::between(old, self.joined)?;
            for (identity, written) in names.find_stranded_logs(old, self.joined)? {
                if !self.is_seen_by_all(written) {
                    stores.add(identity).unshown[position] = Some(written);
                }
            }
            differences.push((old, names));
        }
        // Most merges touch no store, which the shortest list shows soonest.
        differences.sort_by_key(|(_, names)| names.present.len());

        let mut finder = StoreFinder::new(self.joined);
        let mut unrecognized = StoresByPath::new();
        let mut common: Option<StoresByPath> = None;
        for (old, names) in &differences {
            let reduced = names.find_reduced(*old, &mut finder)?;
            unrecognized.extend(reduced.unrecognized);
            if common.as_ref().is_some_and(StoresByPath::is_empty) {
                continue;
            }
            let mut stores = names.find_written(&mut finder)?;
            stores.extend(reduced.recognized);
            if let Some(earlier) = &common {
                stores.retain(|path, _| earlier.contains_key(path));
            }
            common = Some(stores);
        }
        unrecognized.extend(common.into_iter().flatten());
        for identity in unrecognized.into_values() {
            stores.add(identity);
        }
        Ok(())
    }

    /// Returns the entry of a store, unless the store is in a state that a program or a person has chosen.
    fn judge(&self, store: ExaminedStore) -> RecordResult<Option<UnsettledStore>> {
        let ExaminedStore {
            identity,
            noted,
            unshown,
        } = store;
        let first = noted.iter().flatten().next();
        let is_same_everywhere = noted.iter().all(|own| {
            matches!(&own[..], [only] if Some(&only.sides) == first.map(|first| &first.sides))
        });
        let Some(place) = identity.place().filter(|_| !is_same_everywhere) else {
            // A node that does not know the format passes the entry on as it is.
            return Ok(first.map(|first| UnsettledStore {
                identity,
                ..first.clone()
            }));
        };

        let offered = self.collect_candidates(&identity, place.format, &noted, &unshown)?;
        let mixture = StoreContents::read(self.joined, &place)?.fingerprint();
        let is_whole = |head: &SideCandidate| head.fingerprint() == Some(mixture);
        let covers = |head: &SideCandidate, other: &SideCandidate| {
            other.side.known_after.is_none() || is_whole(other) || other.is_known_to(head)
        };
        let is_chosen = |head: &SideCandidate| {
            is_whole(head) && offered.whole.iter().all(|other| covers(head, other))
        };
        if offered.noted.is_empty() && offered.whole.iter().any(is_chosen) {
            return Ok(None);
        }
        let latest = keep_latest([offered.noted, offered.whole, offered.settled].concat());
        Ok(Some(UnsettledStore {
            identity,
            sides: describe_sides(self.joined.src, self.dots, &latest)?,
            mixture: (!offered.has_changed).then_some(mixture),
        }))
    }

    fn collect_candidates(
        &self,
        identity: &StoreIdentity,
        format: &'static StoreFormat,
        noted: &[Vec<UnsettledStore>],
        unshown: &[Option<Dot>],
    ) -> RecordResult<OfferedStates> {
        let src = self.joined.src;
        let mut offered = OfferedStates::default();
        let mut mixed = Vec::new();
        for ((head, entries), unshown) in self.heads.iter().zip(noted).zip(unshown) {
            let mut own = SideCandidate::of_commit(src, head, identity, format)?;
            if entries.is_empty() {
                own.side.known_after = *unshown;
                offered.whole.push(own);
            } else {
                mixed.push((own, entries));
            }
        }

        for (mut own, entries) in mixed {
            let mut sides = Vec::new();
            for side in entries.iter().flat_map(|entry| &entry.sides) {
                sides.push(SideCandidate::of_note(src, side, format)?);
            }
            // A whole head that knows all sides has seen them meet, so a person has settled them there.
            let has_settled =
                |whole: &SideCandidate| sides.iter().all(|side| side.is_known_to(whole));
            if offered.whole.iter().any(has_settled) {
                own.side.is_mixture = true;
                offered.settled.push(own);
            } else {
                offered.has_changed |= entries
                    .iter()
                    .any(|entry| entry.mixture != own.fingerprint());
                offered.noted.extend(sides);
            }
        }
        Ok(offered)
    }

    /// Returns the entry for a store that a program had open in the commits `earlier`, and has changed in the commit
    /// `dot` on these heads. `node` and `name` are its author. Returns `None` if the heads have the data that the program had.
    pub(crate) fn describe_overtaken(
        &self,
        identity: &StoreIdentity,
        earlier: &[Oid],
        dot: Dot,
        node: NodeId,
        name: &str,
    ) -> RecordResult<Option<UnsettledStore>> {
        let src = self.joined.src;
        let identity = identity.follow(self.joined)?;
        let Some(place) = identity.place().filter(|_| !self.heads.is_empty()) else {
            return Ok(None);
        };
        let read =
            |commit: &RecordCommit| SideCandidate::of_commit(src, commit, &identity, place.format);
        let mut own = Vec::new();
        for id in earlier {
            if src.objs.has(id)? {
                own.push(read(&commit::decode(src.objs, id)?)?);
            }
        }
        let mut own = keep_latest(own);
        let mut sides = keep_latest(self.heads.iter().map(read).collect::<RecordResult<_>>()?);

        let arrived = StoreContents::read(self.joined, &place)?.fingerprint();
        if own.iter().any(|side| side.fingerprint() == Some(arrived)) {
            return Ok(None);
        }
        for candidate in &mut own {
            candidate.side.known_after = Some(dot);
        }
        sides.extend(own);
        let mut sides = describe_sides(src, self.dots, &sides)?;
        // If a cut has removed the program's state, the entry shows that side as incomplete.
        if sides.iter().all(|side| side.known_after.is_none()) {
            let lost = sides.first().map(|side| StoreSide {
                commit: NO_BLOB,
                dot,
                known_after: Some(dot),
                ..side.clone()
            });
            sides.extend(lost);
        }
        for side in sides.iter_mut().filter(|side| side.known_after.is_some()) {
            side.node = node;
            name.clone_into(&mut side.name);
        }
        Ok(Some(UnsettledStore {
            sides,
            identity,
            mixture: None,
        }))
    }
}

/// The states of one store that the heads offer as its sides.
#[derive(Debug, Default)]
struct OfferedStates {
    /// The states of the heads that have no mixture.
    whole: Vec<SideCandidate>,
    /// The mixtures that a person has settled elsewhere. A change of one is a change that the person had not seen.
    settled: Vec<SideCandidate>,
    /// The sides in the notes of the remaining heads.
    noted: Vec<SideCandidate>,
    /// Whether one of those heads has changed its mixture.
    has_changed: bool,
}
