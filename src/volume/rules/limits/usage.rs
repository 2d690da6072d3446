//! Counts the bytes in a volume's current files, at the cost of the changes since the last count.
//!
//! Invariant: between two counts, the meter has every byte that this node has added.

use std::collections::HashMap;

use cellfs_base::id::Oid;
use cellfs_base::sync::lock;
use cellfs_base::volume_limits::LimitRefusal;
use cellfs_commits::store::VolumeStore;
use cellfs_commits::view::View;
use cellfs_model::record::model::{FileKind, Record};
use cellfs_model::record::{RecordResult, RecordStore, trie};
use cellfs_storage::chunk::pointer::POINTER_BYTES;
use cellfs_storage::chunk::{Sha256, manifest, pointer};
use cellfs_storage::git::objects::{LayeredStore, ObjectKind, ObjectStore};

use super::LimitEnforcer;
use crate::VolumeResult;
use crate::inodes::inode::InodeNumber;

const CREDITS_MAX: usize = 1024;

/// The bytes that count for the quota, apart from objects. Pure.
#[derive(Debug)]
pub(super) struct QuotaMeter {
    /// The result of the last count.
    counted: u64,
    /// The growth of files in folders since the last count began.
    charged: u64,
    reserved: u64,
    /// By file, the bytes that truncations have freed since anything else grew. A save may reuse the freed bytes.
    credits: HashMap<InodeNumber, u64>,
    /// Whether files may have grown without a charge.
    pub(super) is_stale: bool,
}

impl Default for QuotaMeter {
    fn default() -> Self {
        Self {
            counted: 0,
            charged: 0,
            reserved: 0,
            credits: HashMap::new(),
            is_stale: true,
        }
    }
}

impl QuotaMeter {
    pub(super) fn used(&self, objects: u64) -> u64 {
        [self.counted, self.charged, self.reserved]
            .into_iter()
            .fold(objects, u64::saturating_add)
    }

    pub(super) fn check(
        &self,
        bytes: u64,
        quota: Option<u64>,
        objects: u64,
    ) -> Result<(), LimitRefusal> {
        match quota.filter(|quota| bytes > quota.saturating_sub(self.used(objects))) {
            Some(quota) => Err(LimitRefusal::OverQuota(quota)),
            None => Ok(()),
        }
    }

    /// Checks growth that no credit covers. Such growth ends all credits, because the growth may take the freed room.
    fn admit(&mut self, bytes: u64, quota: Option<u64>, objects: u64) -> Result<(), LimitRefusal> {
        self.check(bytes, quota, objects)?;
        if bytes > 0 {
            self.credits.clear();
        }
        Ok(())
    }

    pub(super) fn credit(&mut self, ino: InodeNumber, bytes: u64) {
        if self.credits.len() >= CREDITS_MAX {
            self.credits.clear();
        }
        *self.credits.entry(ino).or_default() += bytes;
    }

    pub(super) fn charge(
        &mut self,
        ino: InodeNumber,
        bytes: u64,
        quota: Option<u64>,
        objects: u64,
    ) -> Result<(), LimitRefusal> {
        match self
            .credits
            .get_mut(&ino)
            .filter(|credit| **credit >= bytes)
        {
            Some(credit) => *credit -= bytes,
            None => self.admit(bytes, quota, objects)?,
        }
        self.charged = self.charged.saturating_add(bytes);
        // Without a quota, writes can bypass the node.
        self.is_stale |= quota.is_none();
        Ok(())
    }

    pub(super) fn reserve(
        &mut self,
        bytes: u64,
        quota: Option<u64>,
        objects: u64,
    ) -> Result<(), LimitRefusal> {
        self.admit(bytes, quota, objects)?;
        self.reserved = self.reserved.saturating_add(bytes);
        Ok(())
    }

    /// Ends a reservation. The bytes stay charged until a count shows the actual use.
    pub(super) fn release(&mut self, bytes: u64) {
        self.reserved = self.reserved.saturating_sub(bytes);
        self.charged = self.charged.saturating_add(bytes);
        self.is_stale = true;
    }
}

/// The bytes in the files of a view.
#[derive(Debug)]
pub(super) struct CountedView {
    view: View,
    /// The repository's count of prunes. A prune may remove the view or the view's content.
    prunes: u64,
    bytes: i128,
}

/// Returns the length of a version. For a large file, or a git-lfs pointer to a large file, also returns the SHA-256.
/// Purged or unreadable content has the length 0.
pub(super) fn describe_content(
    store: &VolumeStore,
    objects: &dyn ObjectStore,
    kind: FileKind,
    blob: &Oid,
) -> (u64, Option<Sha256>) {
    let read = || objects.get(blob, ObjectKind::Blob).ok();
    let described = match kind {
        FileKind::Large => read()
            .and_then(|bytes| manifest::parse_head(&bytes).ok())
            .map(|manifest| (manifest.len, Some(manifest.sha256))),
        FileKind::File => match store.repo.size(blob) {
            Ok(len) if !POINTER_BYTES.contains(&len) => Some((len, None)),
            _ => read().map(|bytes| {
                pointer::parse_pointer(&bytes)
                    .map_or((bytes.len() as u64, None), |(sha256, len)| {
                        (len, Some(sha256))
                    })
            }),
        },
        _ => None,
    };
    described.unwrap_or_default()
}

/// Returns the bytes of a file and of its conflict copies.
fn measure_record(store: &VolumeStore, objects: &dyn ObjectStore, record: Option<&Record>) -> i128 {
    let Some(record) = record.filter(|record| record.is_visible()) else {
        return 0;
    };
    let merged = record.derived.text.as_deref();
    let unmerged = record
        .visible_versions()
        .iter()
        .filter(|version| merged.is_none_or(|text| !text.versions.contains(&version.stamp.dot())));
    let contents = unmerged
        .map(|version| (version.kind, version.blob))
        .chain(merged.map(|text| (FileKind::File, text.blob)));
    contents
        .map(|(kind, blob)| i128::from(describe_content(store, objects, kind, &blob).0))
        .sum()
}

/// Returns by how many bytes the files of the records `new` exceed the files of the records `old`.
pub(super) fn measure_growth(
    store: &VolumeStore,
    src: RecordStore<'_>,
    [old, new]: [Oid; 2],
) -> RecordResult<i128> {
    let mut growth = 0;
    src.visit_changed([old, new], |_, old, new| {
        growth += measure_record(store, src.objs, new) - measure_record(store, src.objs, old);
        Ok(())
    })?;
    Ok(growth)
}

/// Updates the meter to the files that the folders show.
pub(super) fn recount(state: &LimitEnforcer) -> VolumeResult<()> {
    let store = &*state.store;
    let prunes = store.repo.prune_count();
    let mut counted = lock(&state.counted);
    let (view, written, charged) = {
        let table = state.table.lock();
        let mut meter = lock(&state.meter);
        let committing = table.uncommitted.committing_inodes();
        let committing = committing.filter(|ino| !table.is_dirty(*ino));
        let committing = committing.filter_map(|ino| table.inodes.get(&ino));
        let inodes = table.dirty_inodes().chain(committing);
        let files = inodes.filter(|inode| inode.kind == FileKind::File && !inode.removed);
        meter.is_stale = false;
        (
            table.view.clone(),
            Vec::from_iter(files.map(|inode| (inode.id(), inode.data.len()))),
            meter.charged,
        )
    };
    let before = counted.take().filter(|counted| counted.prunes == prunes);
    let count = || -> RecordResult<(i128, i128)> {
        let earlier = before.as_ref().map_or(&view, |counted| &counted.view);
        let both = LayeredStore::new(earlier.stage.clone(), view.stage.clone());
        let src = store.source_of(&both);
        let (ids, bytes) = match &before {
            Some(counted) => (counted.view.state.ids, counted.bytes),
            None => (trie::empty::<Record>(src)?, 0),
        };
        let mut unsaved = 0;
        for (id, len) in written {
            let record = view.state.record(src, id)?;
            let growth = i128::from(len) - measure_record(store, src.objs, record.as_ref());
            // The inode stands for only one of several versions.
            unsaved += if record.is_some_and(|record| record.has_multiple_versions()) {
                growth.max(0)
            } else {
                growth
            };
        }
        Ok((
            bytes + measure_growth(store, src, [ids, view.state.ids])?,
            unsaved,
        ))
    };
    let (bytes, unsaved) = count().inspect_err(|_| lock(&state.meter).is_stale = true)?;
    *counted = Some(CountedView {
        view,
        prunes,
        bytes,
    });
    let mut meter = lock(&state.meter);
    meter.counted = u64::try_from((bytes + unsaved).max(0)).unwrap_or(u64::MAX);
    meter.charged = meter.charged.saturating_sub(charged);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn charges_and_reservations_share_the_room() {
        let mut meter = QuotaMeter::default();
        let quota = Some(100);
        assert_eq!(meter.reserve(50, quota, 10), Ok(()));
        assert_eq!(
            meter.charge(1, 41, quota, 10),
            Err(LimitRefusal::OverQuota(100))
        );
        assert_eq!(meter.charge(1, 40, quota, 10), Ok(()));
        meter.release(50);
        assert_eq!(meter.used(10), 100);
        assert_eq!(
            meter.charge(1, 0, Some(1), 10),
            Ok(()),
            "only growth is refused"
        );
        assert!(meter.reserve(u64::MAX, quota, 0).is_err());
    }

    #[test]
    fn a_truncated_file_may_grow_back_until_something_else_grows() {
        let mut meter = QuotaMeter::default();
        let quota = Some(100);
        meter.credit(1, 50);
        assert_eq!(meter.charge(1, 30, quota, 200), Ok(()));
        assert!(meter.charge(1, 21, quota, 200).is_err());
        assert!(meter.charge(2, 1, quota, 200).is_err());
        assert_eq!(meter.charge(2, 1, quota, 0), Ok(()));
        assert!(meter.charge(1, 1, quota, 200).is_err());
    }
}
