//! Finds which item of a list is which, and merges the lists by that identity.
//!
//! A position identifies nothing: one removal and one addition keep the length of a list. An item
//! of a side continues an item of the base if the two are equal, or if it has the base item's
//! *marks*. These are the first of the following that no other item of the base has:
//!
//! 1. the fields that are called like an id or a name;
//! 2. all its strings;
//! 3. its keys.
//!
//! Invariant: the changes of two sides meet in one item only if both continue the same base item.
//! In doubt the lists conflict.

use std::collections::HashMap;
use std::hash::Hash;

use gix_diff::blob::Token;

use super::parsed::{ParsedKind, ParsedValue};
use super::sequence::{self, TokenTable};

/// What the items of a list are.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ListKind {
    Items,
    /// The documents of a file, which keep their places while their strings change.
    Documents,
}

/// An item of the merged list, by its positions in the inputs.
pub(super) enum MergedItem {
    /// The item as one side (0 or 1) has it.
    OfSide(usize, usize),
    /// An item of the base that both sides continue.
    Shared { was: usize, now: [usize; 2] },
}

/// A key of an item, or of a map in the item as in `metadata.name`.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct ItemField<'a> {
    parent: Option<&'a str>,
    key: &'a str,
    /// `None` stands for the presence of the key.
    value: Option<&'a ParsedValue>,
}

impl ItemField<'_> {
    fn is_text(&self) -> bool {
        matches!(self.value.map(ParsedValue::kind), Some(ParsedKind::Text(_)))
    }

    /// Returns how surely the field names its item, with 0 as the best. A field such as `owner_id`
    /// may as well refer to something else, and has no rank.
    fn rank(&self) -> Option<usize> {
        const IDS: [&str; 5] = ["id", "_id", "uuid", "guid", "uid"];
        const NAMES: [&str; 6] = ["key", "name", "username", "login", "slug", "title"];
        self.value?;
        if self.parent.is_some_and(|parent| parent != "metadata") {
            return None;
        }
        let mut known = IDS.iter().chain(&NAMES);
        known.position(|word| self.key.eq_ignore_ascii_case(word))
    }

    /// Returns whether the value is too short to be a random id.
    fn may_be_reused(&self) -> bool {
        const RANDOM_CHARS_MIN: usize = 16;
        let kind = self.value.map(ParsedValue::kind);
        !matches!(kind, Some(ParsedKind::Text(text)) if text.len() >= RANDOM_CHARS_MIN)
    }

    /// Returns whether another value in the field may mean another item.
    fn may_identify(&self) -> bool {
        let is_id = ["_id", "-id", "Id", "ID"].map(|end| self.key.ends_with(end));
        self.is_text() || (self.value.is_some() && is_id.contains(&true))
    }
}

/// Lists the keys and the scalar fields of an item.
fn list_fields(item: &ParsedValue) -> Vec<ItemField<'_>> {
    let mut fields = Vec::new();
    let mut maps = vec![(None, item)];
    while let Some((parent, map)) = maps.pop() {
        let ParsedKind::Map(members) = map.kind() else {
            continue;
        };
        for (key, value) in members {
            let field = |value| ItemField { parent, key, value };
            fields.push(field(None));
            match value.kind() {
                ParsedKind::Text(_) | ParsedKind::Literal(_) => fields.push(field(Some(value))),
                _ if parent.is_none() => maps.push((Some(key.as_str()), value)),
                _ => {}
            }
        }
    }
    fields
}

/// The positions of the things that occur once. A repeated thing has `None`.
struct UniquePositions<T>(HashMap<T, Option<usize>>);

impl<T: Eq + Hash> UniquePositions<T> {
    fn new(all: impl Iterator<Item = (usize, T)>) -> Self {
        let mut positions = HashMap::new();
        for (at, thing) in all {
            let entry = positions.entry(thing);
            entry.and_modify(|known| *known = None).or_insert(Some(at));
        }
        Self(positions)
    }

    fn get(&self, thing: &T) -> Option<usize> {
        *self.0.get(thing)?
    }
}

/// A list with the indexes that matching needs.
struct IndexedList<'a> {
    items: &'a [ParsedValue],
    fields: Vec<Vec<ItemField<'a>>>,
    by_value: UniquePositions<&'a ParsedValue>,
    by_field: UniquePositions<ItemField<'a>>,
}

impl<'a> IndexedList<'a> {
    fn new(items: &'a [ParsedValue]) -> Self {
        let fields = Vec::from_iter(items.iter().map(list_fields));
        let each = fields.iter().enumerate();
        let all = each.flat_map(|(at, own)| own.iter().map(move |field| (at, *field)));
        Self {
            items,
            by_value: UniquePositions::new(items.iter().enumerate()),
            by_field: UniquePositions::new(all),
            fields,
        }
    }

    /// Returns the marks of an item; see the module documentation.
    fn marks(&self, at: usize) -> Vec<ItemField<'a>> {
        let own = self.fields[at].iter().copied();
        let unique = own.filter(|field| self.by_field.get(field).is_some());
        let ranked = unique.clone().filter(|field| field.rank().is_some());
        if let Some(best) = ranked.clone().min_by_key(ItemField::rank) {
            // A counter hands the id of a removed item out again, so the name must stay too.
            let confirms = |field: &ItemField<'_>| {
                best.may_be_reused() && !field.key.eq_ignore_ascii_case("title")
            };
            return std::iter::once(best)
                .chain(ranked.filter(confirms))
                .collect();
        }
        if unique.clone().any(|field| field.may_identify()) {
            return unique.filter(ItemField::may_identify).collect();
        }

        // Keys tell items apart if each has a shape of its own.
        let mut keys = self.fields[at].clone();
        keys.retain(|field| field.parent.is_none() && field.value.is_none());
        if self.items.len() == 1 || keys.iter().any(|key| self.by_field.get(key).is_none()) {
            keys.clear();
        }
        keys
    }

    /// Returns the position in `side` of the item that continues the item `at`, if that is certain.
    fn find_in(&self, side: &Self, at: usize, kind: ListKind) -> Option<usize> {
        let item = &self.items[at];
        self.by_value.get(&item)?;
        if side.by_value.0.contains_key(item) {
            return side.by_value.get(&item);
        }

        let marks = self.marks(at);
        let holder = marks.first().and_then(|mark| side.by_field.get(mark));
        let has_all = |holder: &usize| {
            let mut holders = marks.iter().map(|mark| side.by_field.get(mark));
            holders.all(|other| other == Some(*holder))
        };
        let names = |list: &Self| {
            let fields = list.fields[at].iter().copied();
            Vec::from_iter(fields.filter(|field| field.rank().is_some()))
        };
        let found = holder.filter(has_all).or_else(|| {
            let is_in_place = kind == ListKind::Documents && self.items.len() == side.items.len();
            (is_in_place && names(self) == names(side)).then_some(at)
        })?;

        // Ids that a program numbers by position move on to the next item after a removal.
        let is_of_another = |field: &ItemField<'a>| {
            field.is_text()
                && self
                    .by_field
                    .get(field)
                    .is_some_and(|owner| owner != at && side.by_field.get(field).is_some())
        };
        let is_another = self.by_value.0.contains_key(&side.items[found])
            || side.fields[found].iter().any(is_of_another);
        (!is_another).then_some(found)
    }

    /// Returns for each item its position in `side`. No two items share a position.
    fn match_with(&self, side: &Self, kind: ListKind) -> Vec<Option<usize>> {
        let found = Vec::from_iter((0..self.items.len()).map(|at| self.find_in(side, at, kind)));
        let each = found.iter().enumerate();
        let claims = UniquePositions::new(each.filter_map(|(at, now)| Some((at, (*now)?))));
        let is_sole = |now: &usize| claims.get(now).is_some();
        found.iter().map(|now| now.filter(is_sole)).collect()
    }
}

/// Merges two lists. Returns `None` on conflict.
pub(super) fn merge(
    kind: ListKind,
    base: &[ParsedValue],
    sides: [&[ParsedValue]; 2],
) -> Option<Vec<MergedItem>> {
    let indexed = IndexedList::new(base);
    let matches = sides.map(|side| indexed.match_with(&IndexedList::new(side), kind));

    // An item that continues a base item gets that item's token, whatever has changed in it.
    let mut table = TokenTable::new();
    let old = Vec::from_iter(base.iter().map(|item| table.token(item)));
    let mut new = sides.map(|side| Vec::from_iter(side.iter().map(|item| table.token(item))));
    for (tokens, matches) in new.iter_mut().zip(&matches) {
        for (token, now) in old.iter().zip(matches) {
            if let Some(now) = now {
                tokens[*now] = *token;
            }
        }
    }
    let merged = sequence::merge(&old, [&new[0], &new[1]])?;

    let mut counts: HashMap<Token, usize> = HashMap::new();
    for (side, at) in &merged {
        *counts.entry(new[*side][*at]).or_default() += 1;
    }
    let mut shared = HashMap::new();
    for (was, token) in old.iter().enumerate() {
        let count = counts.get(token).copied().unwrap_or(0);
        let is_changed =
            |side: usize| matches[side][was].is_some_and(|now| sides[side][now] != base[was]);
        match (matches[0][was], matches[1][was]) {
            (Some(first), Some(second)) if count == 1 => {
                shared.insert(*token, (was, [first, second]));
            }
            // The sides have moved the item to different places.
            (Some(_), Some(_)) => return None,
            // One side has changed the item, and the other has removed or replaced it.
            _ if is_changed(0) || is_changed(1) => return None,
            // One side has moved the item, and the other has removed it.
            (Some(_), None) | (None, Some(_)) if count == 1 => return None,
            _ => {}
        }
    }
    let item = |side: usize, at: usize| match shared.get(&new[side][at]) {
        Some(&(was, now)) => MergedItem::Shared { was, now },
        None => MergedItem::OfSide(side, at),
    };
    Some(
        merged
            .into_iter()
            .map(|(side, at)| item(side, at))
            .collect(),
    )
}
