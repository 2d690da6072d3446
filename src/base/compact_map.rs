//! An ordered map that nearly always has one entry, and then allocates nothing.
//!
//! A [`BTreeMap`] allocates room for eleven entries with its first one, which is too much for a map per file.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// See the module documentation. It is encoded like a [`BTreeMap`].
#[derive(Clone, Debug, Default)]
pub enum CompactMap<K, V> {
    /// No entry.
    #[default]
    Empty,
    /// One entry.
    One(K, V),
    /// Several entries.
    Many(BTreeMap<K, V>),
}

impl<K: Ord, V> CompactMap<K, V> {
    /// Returns whether the map has no entry.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Empty)
    }

    /// Lists the entries in the order of their keys.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        let (one, many) = match self {
            Self::Empty => (None, None),
            Self::One(key, value) => (Some((key, value)), None),
            Self::Many(map) => (None, Some(map)),
        };
        one.into_iter().chain(many.into_iter().flatten())
    }

    /// Lists the values in the order of their keys.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    /// Like [`Self::values`], for changing the values.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        let (one, many) = match self {
            Self::Empty => (None, None),
            Self::One(_, value) => (Some(value), None),
            Self::Many(map) => (None, Some(map.values_mut())),
        };
        one.into_iter().chain(many.into_iter().flatten())
    }

    /// Returns the value of a key, which gets the default value if it has none.
    pub fn get_or_default(&mut self, key: K) -> &mut V
    where
        K: Copy,
        V: Default,
    {
        *self = match std::mem::replace(self, Self::Empty) {
            Self::Empty => Self::One(key, V::default()),
            Self::One(other, value) if other != key => Self::Many([(other, value)].into()),
            unchanged => unchanged,
        };
        match self {
            Self::Empty => unreachable!("the map has just got an entry"),
            Self::One(_, value) => value,
            Self::Many(map) => map.entry(key).or_default(),
        }
    }
}

impl<K: Serialize + Ord, V: Serialize> Serialize for CompactMap<K, V> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Empty => to.collect_map(std::iter::empty::<(&K, &V)>()),
            Self::One(key, value) => to.collect_map([(key, value)]),
            Self::Many(map) => map.serialize(to),
        }
    }
}

impl<'de, K: Deserialize<'de> + Ord, V: Deserialize<'de>> Deserialize<'de> for CompactMap<K, V> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let mut map = BTreeMap::deserialize(from)?;
        if map.len() > 1 {
            return Ok(Self::Many(map));
        }
        let only = map.pop_first();
        Ok(only.map_or(Self::Empty, |(key, value)| Self::One(key, value)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_behaves_and_is_encoded_like_a_btree_map() {
        let mut compact = CompactMap::<u8, u32>::default();
        let mut usual = BTreeMap::<u8, u32>::new();
        for key in [5, 5, 2, 9, 2, 5] {
            let bytes = postcard::to_vec(&usual).unwrap();
            assert_eq!(postcard::to_vec(&compact).unwrap(), bytes);
            compact = postcard::from_bytes(&bytes).unwrap();
            assert_eq!(compact.is_empty(), usual.is_empty());

            *compact.get_or_default(key) += 1;
            *usual.entry(key).or_default() += 1;
            compact.values_mut().for_each(|value| *value *= 3);
            usual.values_mut().for_each(|value| *value *= 3);
            assert!(compact.iter().eq(usual.iter()));
        }
    }
}
