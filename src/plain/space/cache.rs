//! Keeps a count for each volume between two questions, and visits what has changed in between.
//!
//! Invariant: a count starts afresh after an error and after a prune. Threads: any that may block.

use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use cellfs_base::id::FileId;
use cellfs_base::metrics::{OperationLabel, OperationTimer};
use cellfs_base::sync::lock;
use cellfs_commits::view::View;
use cellfs_model::record::model::Record;
use cellfs_model::record::{RecordStore, trie};
use cellfs_storage::git::objects::LayeredStore;
use cellfs_volume::{Volume, VolumeResult};

/// A count that nobody has asked for in this time is dropped.
const IDLE_MAX: Duration = Duration::from_secs(1800);
/// The step of reading one changed file, in the metrics.
pub(super) const FILE_STEP: OperationLabel = OperationLabel::Volume("space-file");

/// A count, with the repository's number of prunes when the count began.
type SharedCount<T> = Arc<Mutex<Option<(u64, T)>>>;

struct CachedCount<T> {
    volume: Weak<Volume>,
    used_at: Instant,
    count: SharedCount<T>,
}

/// See the module documentation.
#[derive(Default)]
pub(super) struct VolumeCache<T>(Mutex<Vec<CachedCount<T>>>);

impl<T: Default> VolumeCache<T> {
    fn find_or_add(&self, volume: &Arc<Volume>) -> SharedCount<T> {
        let mut all = lock(&self.0);
        let volume = Arc::downgrade(volume);
        if let Some(known) = all.iter_mut().find(|known| known.volume.ptr_eq(&volume)) {
            known.used_at = Instant::now();
            return known.count.clone();
        }
        let count = SharedCount::default();
        all.push(CachedCount {
            volume,
            used_at: Instant::now(),
            count: count.clone(),
        });
        count
    }

    /// Runs `work` on the count of a volume. Callers for the same volume take turns.
    pub(super) fn with<R>(
        &self,
        volume: &Arc<Volume>,
        work: impl Fn(&mut T) -> VolumeResult<R>,
    ) -> VolumeResult<R> {
        let shared = self.find_or_add(volume);
        volume.repo.read_across_prunes(|| {
            let mut slot = lock(&shared);
            let prunes = volume.repo.prune_count();
            // A commit that waits for disk space exists in memory only, and may be made anew.
            let is_stored = !volume.is_waiting_for_space();
            let kept = slot.take().filter(|(began, _)| *began == prunes);
            let (_, mut count) = kept.unwrap_or_default();
            let result = work(&mut count)?;
            *slot = is_stored.then_some((prunes, count));
            Ok(result)
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        lock(&self.0).is_empty()
    }

    /// Drops the counts of closed volumes, and those that are not in use.
    pub(super) fn release_idle(&self) {
        lock(&self.0)
            .retain(|known| known.volume.strong_count() > 0 && known.used_at.elapsed() < IDLE_MAX);
    }
}

/// Visits the records that differ between two views, each in its earlier and its later form.
pub(super) fn visit_changes(
    volume: &Volume,
    before: Option<&View>,
    view: &View,
    mut visit: impl FnMut(FileId, Option<&Record>, Option<&Record>),
) -> VolumeResult<()> {
    let both = LayeredStore::new(before.unwrap_or(view).stage.clone(), view.stage.clone());
    let src = RecordStore::new(&both, volume.cache());
    let earlier = match before {
        Some(before) => before.state.ids,
        None => trie::empty::<Record>(src)?,
    };
    src.visit_changed([earlier, view.state.ids], |id, old, new| {
        let _timer = OperationTimer::start(FILE_STEP);
        visit(id, old, new);
        Ok(())
    })?;
    Ok(())
}
