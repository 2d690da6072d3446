//! Derives the unsettled stores of a view from its heads.
//!
//! A head is *whole* for a store if its note does not list the store. A head that lists the store has a mixture, and
//! offers the sides of its note instead of its own state. The cost follows the differences between the heads, plus
//! the size of each store that all heads differ in.

use std::collections::BTreeMap;

use cellfs_base::format::MergeRules;
use cellfs_base::id::Oid;
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::Dot;

use super::contents::StoreContents;
use super::finder::{StoreFinder, StorePlace};
use super::formats::{MemberPart, StoreFormat};
use super::note::{StoreIdentity, UnsettledStore, read_noted};
use super::sides::{SideCandidate, describe_sides, keep_latest};
use crate::merge::intent::IntentContext;
use crate::record::commit::{self, RecordCommit};
use crate::record::draft::DotResolver;
use crate::record::model::Record;
use crate::record::state::{NameEntry, RecordState};
use crate::record::{RecordResult, RecordStore};

/// Stores by their paths in the later of two states.
type StoresByPath = BTreeMap<VolumePath, StoreIdentity>;

/// The names of the files whose content or place differs between two states.
#[derive(Debug, Default)]
struct ChangedNames {
    /// The names in the later state.
    present: Vec<NameEntry>,
    /// The names that only the earlier state has.
    lost: Vec<NameEntry>,
}

impl ChangedNames {
    fn between(old: IntentContext<'_>, new: IntentContext<'_>) -> RecordResult<Self> {
        let names = |at: IntentContext<'_>, record: Option<&Record>| match record {
            Some(record) => at.state.name_entries(at.src, record),
            None => Ok(Vec::new()),
        };
        let mut changed = Self::default();
        let roots = [old.state.ids, new.state.ids];
        new.src.visit_changed(roots, |_, before, after| {
            let has_same_versions =
                before.map(Record::visible_versions) == after.map(Record::visible_versions);
            let mut before = names(old, before)?;
            let after = names(new, after)?;
            if !has_same_versions || before != after {
                before.retain(|name| !after.contains(name));
                changed.lost.extend(before);
                changed.present.extend(after);
            }
            Ok(())
        })?;
        Ok(changed)
    }

    /// Finds the stores whose data has a name of the later state.
    fn find_written(&self, new: &mut StoreFinder<'_>) -> RecordResult<StoresByPath> {
        let mut stores = StoresByPath::new();
        for name in &self.present {
            if let Some((place, _)) = find_data(new, name)?
                && !stores.contains_key(&place.path)
            {
                stores.insert(place.path.clone(), StoreIdentity::of(new.at, &place)?);
            }
        }
        Ok(stores)
    }

    /// Finds the stores whose data has lost a name.
    fn find_reduced(
        &self,
        old: IntentContext<'_>,
        new: &mut StoreFinder<'_>,
    ) -> RecordResult<ReducedStores> {
        let mut old_finder = StoreFinder::new(old);
        let mut by_old_path = BTreeMap::new();
        for name in &self.lost {
            if let Some((place, path)) = find_data(&mut old_finder, name)? {
                by_old_path
                    .entry(place.path.clone())
                    .or_insert((place, path));
            }
        }

        let mut reduced = ReducedStores::default();
        for (place, member) in by_old_path.into_values() {
            let identity = StoreIdentity::of(old, &place)?.follow(new.at)?;
            let moved = StorePlace {
                format: place.format,
                path: identity.path(),
            };
            let member = place.key_of(&member).and_then(|key| moved.path_of(key));
            match member
                .map(|path| new.store_of(&path))
                .transpose()?
                .flatten()
            {
                Some(store) => {
                    let identity = StoreIdentity::of(new.at, &store)?;
                    reduced.recognized.insert(store.path, identity)
                }
                None => reduced.unrecognized.insert(moved.path, identity),
            };
        }
        Ok(reduced)
    }
}

/// The stores from which files have gone.
#[derive(Debug, Default)]
struct ReducedStores {
    recognized: StoresByPath,
    /// The stores that have lost their markers too.
    unrecognized: StoresByPath,
}

/// Returns the store and the path of a name, if the name is data of a store.
fn find_data(
    finder: &mut StoreFinder<'_>,
    name: &NameEntry,
) -> RecordResult<Option<(StorePlace, VolumePath)>> {
    let Some(path) = finder.path_in(name.parent, &name.name)? else {
        return Ok(None);
    };
    let store = finder.store_of(&path)?;
    let store = store.filter(|store| store.part_of(&path) == Some(MemberPart::Data));
    Ok(store.map(|store| (store, path)))
}

/// Lists the stores whose data differs between two states, at their paths in `old`.
///
/// # Errors
/// Fails if a state cannot be read.
pub fn find_changed(
    src: RecordStore<'_>,
    old: &RecordState,
    new: &RecordState,
) -> RecordResult<Vec<StoreIdentity>> {
    let [old, new] = [old, new].map(|state| IntentContext { src, state });
    let names = ChangedNames::between(old, new)?;
    let mut finder = StoreFinder::new(new);
    let mut stores = names.find_written(&mut finder)?;
    let reduced = names.find_reduced(old, &mut finder)?;
    stores.extend(reduced.recognized);
    stores.extend(reduced.unrecognized);
    stores.values().map(|store| store.follow(old)).collect()
}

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
        // Older releases would neither keep the sides through a cut, nor carry the note through a merge.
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
        let mut stores = BTreeMap::<VolumePath, ExaminedStore>::new();
        let mut add = |identity: StoreIdentity, noted: Option<(usize, UnsettledStore)>| {
            let store = stores
                .entry(identity.path())
                .or_insert_with(|| ExaminedStore {
                    identity: identity.clone(),
                    noted: vec![Vec::new(); self.heads.len()],
                });
            store.identity.ids.extend(identity.ids);
            if let Some((position, entry)) = noted {
                store.noted[position].push(entry);
            }
        };
        for (position, head) in self.heads.iter().enumerate() {
            for entry in read_noted(self.state_of(head))? {
                add(entry.identity.follow(self.joined)?, Some((position, entry)));
            }
        }
        for identity in self.find_contested()?.into_values() {
            add(identity, None);
        }

        let mut unsettled = Vec::new();
        for store in stores.into_values() {
            unsettled.extend(self.judge(store)?);
        }
        Ok(unsettled)
    }

    /// Finds the stores that may differ from those of every head.
    fn find_contested(&self) -> RecordResult<StoresByPath> {
        if self.heads.len() < 2 {
            return Ok(StoresByPath::new());
        }
        let mut differences = Vec::new();
        for head in &self.heads {
            let old = self.state_of(head);
            differences.push((old, ChangedNames::between(old, self.joined)?));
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
        Ok(unrecognized)
    }

    /// Returns the entry of a store, unless the store is in a state that a program or a person has chosen.
    fn judge(&self, store: ExaminedStore) -> RecordResult<Option<UnsettledStore>> {
        let ExaminedStore { identity, noted } = store;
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

        let offered = self.collect_candidates(&identity, place.format, &noted)?;
        let mixture = StoreContents::read(self.joined, &place)?.fingerprint();
        let is_whole = |head: &SideCandidate| head.fingerprint() == Some(mixture);
        if offered.noted.is_empty() && offered.whole.iter().any(is_whole) {
            return Ok(None);
        }
        let latest = keep_latest([offered.noted, offered.whole, offered.settled].concat());
        Ok(Some(UnsettledStore {
            identity,
            sides: describe_sides(self.joined.src, self.dots, &latest)?,
            mixture: Some(mixture).filter(|_| !offered.has_changed),
        }))
    }

    fn collect_candidates(
        &self,
        identity: &StoreIdentity,
        format: &'static StoreFormat,
        noted: &[Vec<UnsettledStore>],
    ) -> RecordResult<OfferedStates> {
        let src = self.joined.src;
        let mut offered = OfferedStates::default();
        let mut mixed = Vec::new();
        for (head, entries) in self.heads.iter().zip(noted) {
            let own = SideCandidate::of_commit(src, head, identity, format)?;
            if entries.is_empty() {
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
    /// `dot` on these heads. Returns `None` if the heads have the data that the program had.
    ///
    /// # Errors
    /// Fails if a state cannot be read.
    pub fn describe_overtaken(
        &self,
        identity: &StoreIdentity,
        earlier: &[Oid],
        dot: Dot,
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
            candidate.side.overtaken_in = Some(dot);
        }
        sides.extend(own);
        Ok(Some(UnsettledStore {
            sides: describe_sides(src, self.dots, &sides)?,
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
