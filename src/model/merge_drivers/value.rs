//! The rules of merges by key, and the parsed values that verify format-preserving merges.
//!
//! Maps merge by key. Scalars and lists are atomic. A change to an entry wins over a concurrent
//! removal.

use std::collections::{BTreeMap, BTreeSet};

/// Maximum nesting depth.
pub(crate) const DEPTH_MAX: usize = 100;

/// A parsed value, independent of formatting.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum StructuredValue {
    /// A scalar, compared by type and text.
    Scalar(String),
    /// A list.
    List(Vec<Self>),
    /// Values by key; the order does not matter.
    Map(BTreeMap<String, Self>),
}

/// Returns the changed side, or `None` if the sides changed differently.
pub(crate) fn changed_side<'a, T: PartialEq>(
    base: Option<&T>,
    a: &'a T,
    b: &'a T,
) -> Option<&'a T> {
    if a == b || base == Some(b) {
        return Some(a);
    }
    (base == Some(a)).then_some(b)
}

/// Merges lists of entries by key, in the order of `a`. `merge_entry` combines the entries that
/// both sides have. Returns `None` on conflict or for duplicate keys.
pub(crate) fn merge_keyed<T: Clone + PartialEq>(
    [base, a, b]: [&[T]; 3],
    key: fn(&T) -> &str,
    merge_entry: fn(Option<&T>, &T, &T) -> Option<T>,
) -> Option<Vec<T>> {
    let [old, _, right] = [by_key(base, key)?, by_key(a, key)?, by_key(b, key)?];
    let mut out = Vec::new();
    for x in a {
        let was = old.get(key(x)).copied();
        match right.get(key(x)) {
            Some(y) => out.push(merge_entry(was, x, y)?),
            // Removed in `b` and unchanged in `a`.
            None if was == Some(x) => {}
            None => out.push(x.clone()),
        }
    }

    let positions: BTreeMap<&str, usize> = out.iter().map(key).zip(0..).collect();
    // The entries found only in `b`, by the position in `out` before which they go. Each follows
    // its predecessor in `b`.
    let mut additions: BTreeMap<usize, Vec<T>> = BTreeMap::new();
    let mut at = 0;
    for y in b {
        if let Some(i) = positions.get(key(y)) {
            at = i + 1;
        } else if old.get(key(y)).copied() != Some(y) {
            // Skip entries added by `a` at the same position.
            let is_new = |e: &&T| !old.contains_key(key(e)) && !right.contains_key(key(e));
            at += out[at..].iter().take_while(is_new).count();
            additions.entry(at).or_default().push(y.clone());
        }
    }

    let mut merged = additions.remove(&0).unwrap_or_default();
    for (entry, next) in out.into_iter().zip(1..) {
        merged.push(entry);
        merged.extend(additions.remove(&next).into_iter().flatten());
    }
    Some(merged)
}

/// Indexes entries by key. Returns `None` for duplicate keys.
fn by_key<T>(entries: &[T], key: fn(&T) -> &str) -> Option<BTreeMap<&str, &T>> {
    let all: BTreeMap<&str, &T> = entries.iter().map(|e| (key(e), e)).collect();
    (all.len() == entries.len()).then_some(all)
}

/// Performs a three-way merge. Returns `None` on conflict.
pub(crate) fn merge(
    base: Option<&StructuredValue>,
    a: &StructuredValue,
    b: &StructuredValue,
) -> Option<StructuredValue> {
    if let Some(changed) = changed_side(base, a, b) {
        return Some(changed.clone());
    }
    let (StructuredValue::Map(a), StructuredValue::Map(b)) = (a, b) else {
        return None;
    };
    let none = BTreeMap::new();
    let base = match base {
        Some(StructuredValue::Map(base)) => base,
        None => &none,
        Some(_) => return None,
    };
    let mut out = BTreeMap::new();
    let keys: BTreeSet<&String> = a.keys().chain(b.keys()).collect();
    for key in keys {
        let was = base.get(key);
        let kept = match (a.get(key), b.get(key)) {
            (Some(x), Some(y)) => Some(merge(was, x, y)?),
            (Some(one), None) | (None, Some(one)) => (was != Some(one)).then(|| one.clone()),
            (None, None) => None,
        };
        out.extend(kept.map(|v| (key.clone(), v)));
    }
    Some(StructuredValue::Map(out))
}
