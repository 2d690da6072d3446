//! The value of a JSON, TOML or YAML file, and the merge of such values.
//!
//! A driver accepts a merged text only if the text has the merged value. Maps merge by key, and
//! lists by the identity of their items. A change of a key wins over a concurrent removal.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::rc::Rc;

use super::items::{self, ListKind, MergedItem};
use super::value::changed_side;

/// A value without its formatting. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ParsedValue {
    /// Equal values have equal fingerprints. Without it, a merge would compare a deeply nested
    /// value once for each level above it.
    fingerprint: u64,
    kind: Rc<ParsedKind>,
}

#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) enum ParsedKind {
    /// A string.
    Text(String),
    /// Another scalar, such as a number.
    Literal(String),
    /// A scalar that both sides have changed. Their changes may lie in different lines.
    AnyScalar,
    List(Vec<ParsedValue>),
    /// The documents of a YAML file.
    Documents(Vec<ParsedValue>),
    Map(BTreeMap<String, ParsedValue>),
}

impl Hash for ParsedValue {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.fingerprint);
    }
}

impl From<ParsedKind> for ParsedValue {
    fn from(kind: ParsedKind) -> Self {
        let mut hasher = DefaultHasher::new();
        kind.hash(&mut hasher);
        Self {
            fingerprint: hasher.finish(),
            kind: Rc::new(kind),
        }
    }
}

impl ParsedValue {
    /// Returns a map, or `None` if a key occurs twice.
    pub(super) fn map(members: Vec<(String, Self)>) -> Option<Self> {
        let count = members.len();
        let map = BTreeMap::from_iter(members);
        (map.len() == count).then(|| ParsedKind::Map(map).into())
    }

    pub(super) fn kind(&self) -> &ParsedKind {
        &self.kind
    }

    fn is_scalar(&self) -> bool {
        matches!(self.kind(), ParsedKind::Text(_) | ParsedKind::Literal(_))
    }

    /// Returns the number of items in the longest list, at any depth.
    pub(super) fn count_longest_list(&self) -> usize {
        match self.kind() {
            ParsedKind::List(items) | ParsedKind::Documents(items) => {
                let inner = items.iter().map(Self::count_longest_list);
                inner.fold(items.len(), usize::max)
            }
            ParsedKind::Map(members) => {
                let inner = members.values().map(Self::count_longest_list);
                inner.fold(0, usize::max)
            }
            _ => 0,
        }
    }

    /// Returns whether `found` is this value, with any scalar for [`ParsedKind::AnyScalar`].
    pub(super) fn admits(&self, found: &Self) -> bool {
        use ParsedKind::{AnyScalar, Documents, List, Map};
        match (self.kind(), found.kind()) {
            (AnyScalar, _) => found.is_scalar(),
            (List(wanted), List(found)) | (Documents(wanted), Documents(found)) => {
                wanted.len() == found.len() && wanted.iter().zip(found).all(|(x, y)| x.admits(y))
            }
            (Map(wanted), Map(found)) => {
                let mut values = wanted.values().zip(found.values());
                wanted.keys().eq(found.keys()) && values.all(|(x, y)| x.admits(y))
            }
            (wanted, found) => wanted == found,
        }
    }
}

/// Performs a three-way merge. Returns `None` on conflict.
pub(super) fn merge(
    base: Option<&ParsedValue>,
    a: &ParsedValue,
    b: &ParsedValue,
) -> Option<ParsedValue> {
    use ParsedKind::{AnyScalar, Documents, List, Map};

    if let Some(changed) = changed_side(base, a, b) {
        return Some(changed.clone());
    }
    let kind = match (base.map(ParsedValue::kind), a.kind(), b.kind()) {
        (None, Map(a), Map(b)) => Map(merge_maps(&BTreeMap::new(), a, b)?),
        (Some(Map(base)), Map(a), Map(b)) => Map(merge_maps(base, a, b)?),
        (Some(List(base)), List(a), List(b)) => List(merge_lists(ListKind::Items, base, [a, b])?),
        // A file without a document has no keys yet.
        (Some(Documents(base)), Documents(a), Documents(b))
            if base.len() <= 1 && a.len() == 1 && b.len() == 1 =>
        {
            Documents(vec![merge(base.first(), &a[0], &b[0])?])
        }
        (Some(Documents(base)), Documents(a), Documents(b)) => {
            Documents(merge_lists(ListKind::Documents, base, [a, b])?)
        }
        _ if base?.is_scalar() && a.is_scalar() && b.is_scalar() => AnyScalar,
        _ => return None,
    };
    Some(kind.into())
}

type ParsedMap = BTreeMap<String, ParsedValue>;

fn merge_maps(base: &ParsedMap, a: &ParsedMap, b: &ParsedMap) -> Option<ParsedMap> {
    let mut merged = BTreeMap::new();
    for key in BTreeSet::from_iter(a.keys().chain(b.keys())) {
        let was = base.get(key);
        let kept = match (a.get(key), b.get(key)) {
            (Some(x), Some(y)) => Some(merge(was, x, y)?),
            (one, other) => one.or(other).filter(|one| was != Some(one)).cloned(),
        };
        merged.extend(kept.map(|value| (key.clone(), value)));
    }
    Some(merged)
}

fn merge_lists(
    kind: ListKind,
    base: &[ParsedValue],
    sides: [&[ParsedValue]; 2],
) -> Option<Vec<ParsedValue>> {
    let merge_item = |item| match item {
        MergedItem::OfSide(side, at) => Some(sides[side][at].clone()),
        MergedItem::Shared { was, now } => {
            merge(Some(&base[was]), &sides[0][now[0]], &sides[1][now[1]])
        }
    };
    let items = items::merge(kind, base, sides)?;
    items.into_iter().map(merge_item).collect()
}
