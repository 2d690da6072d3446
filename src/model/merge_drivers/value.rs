//! Parsed values of structured text, used to verify format-preserving merges.
//!
//! Maps merge by key. Scalars and lists are atomic. A change to an entry wins over a concurrent
//! removal.

use std::collections::{BTreeMap, BTreeSet};

/// Maximum nesting depth.
pub(super) const DEPTH_MAX: usize = 100;

/// A parsed value, independent of formatting.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum StructuredValue {
    /// A scalar, compared by type and text.
    Scalar(String),
    /// A list.
    List(Vec<Self>),
    /// Values by key; the order does not matter.
    Map(BTreeMap<String, Self>),
}

/// Performs a three-way merge. Returns `None` on conflict.
pub(super) fn merge(
    base: Option<&StructuredValue>,
    a: &StructuredValue,
    b: &StructuredValue,
) -> Option<StructuredValue> {
    if a == b || base == Some(b) {
        return Some(a.clone());
    }
    if base == Some(a) {
        return Some(b.clone());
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
