//! Describes the content that the layout places: large files of a view, objects and old versions.

use std::collections::HashMap;
use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_cell::objects::catalog::CatalogEntry;

use crate::rules::claims::KeepStance;
use crate::rules::verdict::KeepBasis;
use crate::rules::{PlacedContent, object_slot};

/// Why content is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ItemKind {
    /// A large file of the view has the content.
    File,
    Object,
    /// The retention policy keeps the content.
    OldVersion,
}

/// The versions of the large files in a view, by manifest head.
pub(crate) type StoredItems = HashMap<Oid, StoredItem>;

/// A version of a large file, or an object.
#[derive(Clone, Debug)]
pub struct StoredItem {
    pub(crate) sha256: [u8; 32],
    pub(crate) len: u64,
    pub(crate) slot: u16,
    /// `None` if the content has no number of copies.
    pub copies: Option<u8>,
    pub(crate) tags: Arc<[String]>,
    /// What this node's own rules say.
    pub(crate) stance: KeepStance,
    pub(crate) written_ms: u64,
    /// `None` for content whose manifest is not here.
    pub(crate) head: Option<Oid>,
    /// Another version that can serve as the base of deltas.
    pub(crate) previous: Option<Oid>,
    pub(crate) kind: ItemKind,
}

impl StoredItem {
    pub(crate) fn placed(&self) -> Option<PlacedContent<'_>> {
        Some(PlacedContent {
            slot: self.slot,
            len: self.len,
            copies: self.copies?,
            tags: &self.tags,
        })
    }

    pub(super) fn of_object(entry: &CatalogEntry, head: Option<Oid>, basis: KeepBasis) -> Self {
        Self {
            sha256: entry.sha256,
            len: entry.len,
            slot: object_slot(&entry.sha256),
            copies: basis.number.count(),
            tags: Arc::default(),
            stance: basis.stance_without_path(),
            written_ms: entry.time_ms,
            head,
            previous: None,
            kind: ItemKind::Object,
        }
    }
}

/// The old versions of a volume that have a number of copies.
#[derive(Debug, Default)]
pub(crate) struct OldVersions {
    /// By file, and latest first. Each has its successor as `previous`, and counts with the bytes
    /// that the successor lacks.
    pub(crate) items: Vec<StoredItem>,
    positions: HashMap<Oid, usize>,
    /// The same by SHA-256, for content whose manifest is not here.
    content_positions: HashMap<[u8; 32], usize>,
}

impl OldVersions {
    pub(super) fn new(items: Vec<StoredItem>) -> Self {
        let heads = items
            .iter()
            .zip(0..)
            .filter_map(|(item, at)| Some((item.head?, at)));
        Self {
            positions: heads.collect(),
            content_positions: items.iter().map(|item| item.sha256).zip(0..).collect(),
            items,
        }
    }

    pub(crate) fn find(&self, head: &Oid) -> Option<&StoredItem> {
        self.positions.get(head).map(|at| &self.items[*at])
    }

    pub(super) fn find_content(&self, sha256: &[u8; 32]) -> Option<&StoredItem> {
        self.items.get(*self.content_positions.get(sha256)?)
    }
}

/// Returns 100 bytes of content that is to have one copy. All bytes of its ids are `n`.
#[cfg(test)]
pub(crate) fn test_item(n: u8, slot: u16, kind: ItemKind) -> StoredItem {
    StoredItem {
        sha256: [n; 32],
        len: 100,
        slot,
        copies: Some(1),
        tags: Arc::default(),
        stance: KeepStance::Neutral,
        written_ms: 0,
        head: Some(Oid::from([n; 20])),
        previous: None,
        kind,
    }
}
