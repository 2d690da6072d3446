//! Shares out the free space of a node's disks, so that the node can always commit and delete.
//!
//! | Who needs room | What must stay free |
//! |---|---|
//! | A background download | `--disk-reserve`, and the room that pending writes need for their commits |
//! | A fetch of commits | A part of `--disk-reserve`, and the room for those commits |
//! | A write, or a read of absent content | At least [`FLOOR_BYTES`], and the room for those commits |
//! | A commit, a deletion or a purge | Nothing. These also get the room of the file `reserve` in the state directory. |
//!
//! Threads: any that may block. A caller that measures must hold no lock of a volume.

use std::fs;
use std::io;
use std::iter::Sum;
use std::ops::Add;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, Weak};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use crate::disk_space::{self, DiskMeasurement};
use crate::durable;
use crate::sync::lock;

const HELD_FILE: &str = "reserve";
/// The size of the file `reserve`.
pub const HELD_BYTES: u64 = 2 << 20;
/// The file is removed below this much free space.
const FULL_BELOW_BYTES: u64 = 1 << 20;
/// The file is written again above this much free space.
const ROOMY_ABOVE_BYTES: u64 = 8 << 20;
/// The room for the trees, records and indexes of commits, which no count of pending writes includes.
pub const FLOOR_BYTES: u64 = 512 << 10;
/// Deleting many files takes room too, so a large disk keeps a thousandth of its size, up to this much.
const FLOOR_BYTES_MAX: u64 = 64 << 20;
/// The default of `--disk-reserve` is a fiftieth of the disk, and at most this.
const DEFAULT_RESERVE_BYTES_MAX: u64 = 1 << 30;
/// The least and the most of a large `--disk-reserve` that a fetch of commits leaves.
const HISTORY_RESERVE_BYTES: (u64, u64) = (32 << 20, 1 << 30);
/// Other programs use the disk too, so a measurement serves only this long.
const MEASUREMENT_LIFE: Duration = Duration::from_millis(250);

/// A number of bytes for each disk of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskBytes {
    /// For the disk with the journals and the repositories.
    pub state: u64,
    /// For the disk with the overlay files and the chunks, which is usually the same one.
    pub content: u64,
}

impl DiskBytes {
    /// Returns whether each disk has at least these bytes in `room`.
    #[must_use]
    pub fn fits_in(self, room: Self) -> bool {
        self.state <= room.state && self.content <= room.content
    }
}

impl Add for DiskBytes {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            state: self.state.saturating_add(other.state),
            content: self.content.saturating_add(other.content),
        }
    }
}

impl Sum for DiskBytes {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), Self::add)
    }
}

/// The writes of a volume that wait for their commit.
pub trait CommitBacklog: Send + Sync {
    /// Returns the room that the commits will take, beyond what the writes take now.
    fn count_needed_room(&self) -> DiskBytes;
}

/// What is to take room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoomUse {
    /// A write that stays in the journal and the repository.
    SmallWrite,
    /// A write to an overlay file.
    LargeWrite,
    /// Chunks for which a reader waits.
    Read,
    /// Chunks that no reader waits for.
    Download,
    /// The commits of other nodes.
    Fetch,
}

/// The disks of a node at one moment.
#[derive(Clone, Copy, Debug)]
struct DiskFacts {
    state: DiskMeasurement,
    /// `None` if the content shares the disk of the state.
    content: Option<DiskMeasurement>,
    needed: DiskBytes,
}

impl DiskFacts {
    /// Returns the bytes that `purpose` may take. `chosen_reserve` is the value of `--disk-reserve`.
    fn room_for(&self, purpose: RoomUse, chosen_reserve: Option<u64>) -> u64 {
        let needed = self.needed;
        let (state_need, content_need, state_choice) = match self.content {
            Some(_) => (needed.state, needed.content, None),
            None => {
                let both = needed.state.saturating_add(needed.content);
                (both, both, chosen_reserve)
            }
        };
        let content = self.content.unwrap_or(self.state);
        let on_state = |reserve| count_room(self.state, state_need, reserve);
        let on_content = |reserve| count_room(content, content_need, reserve);

        match purpose {
            RoomUse::SmallWrite => on_state(0),
            RoomUse::LargeWrite => on_state(0).min(on_content(0)),
            RoomUse::Read => on_content(0),
            RoomUse::Download => on_content(choose_reserve(content, chosen_reserve)),
            RoomUse::Fetch => {
                // Downloads fill a disk up to its reserve, and the node must still follow the history then.
                let reserve = choose_reserve(self.state, state_choice);
                let (least, most) = HISTORY_RESERVE_BYTES;
                on_state((reserve / 2).clamp(least, most).min(reserve))
            }
        }
    }
}

fn count_room(disk: DiskMeasurement, needed: u64, reserve: u64) -> u64 {
    let floor = (disk.total_bytes / 1000).clamp(FLOOR_BYTES, FLOOR_BYTES_MAX);
    let kept = needed.saturating_add(reserve.max(floor));
    disk.usable_bytes().saturating_sub(kept)
}

/// Returns the reserve of a disk, given the value of `--disk-reserve`.
#[must_use]
pub fn choose_reserve(disk: DiskMeasurement, chosen: Option<u64>) -> u64 {
    chosen.unwrap_or_else(|| DEFAULT_RESERVE_BYTES_MAX.min(disk.total_bytes / 50))
}

/// A measurement, and the bytes that were promised since.
#[derive(Debug)]
struct RoomEstimate {
    facts: DiskFacts,
    measured_at: Instant,
    claimed: u64,
}

/// The room of one node. See the module documentation.
pub struct DiskReserve {
    state_dir: PathBuf,
    /// Exists only if the content has a disk of its own.
    content_dir: PathBuf,
    chosen_reserve: Option<u64>,
    /// Held while the file is written or removed.
    path: Mutex<PathBuf>,
    volumes: Mutex<Vec<Weak<dyn CommitBacklog>>>,
    estimate: Mutex<Option<RoomEstimate>>,
    /// The claim of the last write that was refused, until it would fit.
    refused_write: Mutex<Option<(RoomUse, u64)>>,
    shortage: Notify,
}

crate::opaque_debug!(DiskReserve);

impl DiskReserve {
    /// Returns the room of a state directory. `chosen_reserve` is the value of `--disk-reserve`. Creates nothing.
    #[must_use]
    pub fn new(state_dir: &Path, content_dir: PathBuf, chosen_reserve: Option<u64>) -> Self {
        Self {
            state_dir: state_dir.to_owned(),
            content_dir,
            chosen_reserve,
            path: Mutex::new(state_dir.join(HELD_FILE)),
            volumes: Mutex::default(),
            estimate: Mutex::default(),
            refused_write: Mutex::default(),
            shortage: Notify::new(),
        }
    }

    /// Keeps room for the commits of a volume, as long as the volume exists.
    pub fn add_volume(&self, volume: Weak<dyn CommitBacklog>) {
        let mut volumes = lock(&self.volumes);
        volumes.retain(|known| known.strong_count() > 0);
        volumes.push(volume);
    }

    fn measure(&self) -> io::Result<DiskFacts> {
        let volumes = lock(&self.volumes).clone();
        let volumes = volumes.iter().filter_map(Weak::upgrade);
        let mut needed: DiskBytes = volumes.map(|volume| volume.count_needed_room()).sum();
        // The room of the file stays with commits and deletions after they have removed the file.
        if !self.state_dir.join(HELD_FILE).exists() {
            needed.state = needed.state.saturating_add(HELD_BYTES);
        }

        // The disks come last, so a commit that runs meanwhile counts twice rather than not at all.
        let content = match fs::metadata(&self.content_dir) {
            Ok(dir) if dir.dev() != fs::metadata(&self.state_dir)?.dev() => {
                Some(disk_space::measure(&self.content_dir)?)
            }
            _ => None,
        };
        Ok(DiskFacts {
            state: disk_space::measure(&self.state_dir)?,
            content,
            needed,
        })
    }

    /// Returns whether `bytes` more may be written for a purpose, and counts them if so.
    ///
    /// Usually makes no system call. A refusal always rests on a new measurement.
    #[must_use]
    pub fn claim(&self, purpose: RoomUse, bytes: u64) -> bool {
        let take = |estimate: &mut RoomEstimate| {
            let claimed = estimate.claimed.saturating_add(bytes);
            let fits = claimed < estimate.facts.room_for(purpose, self.chosen_reserve);
            if fits {
                estimate.claimed = claimed;
            }
            fits
        };
        if let Some(estimate) = &mut *lock(&self.estimate)
            && estimate.measured_at.elapsed() < MEASUREMENT_LIFE
            && take(estimate)
        {
            return true;
        }

        // If the disk cannot be measured, the write itself reports what is wrong.
        let Ok(facts) = self.measure() else {
            return true;
        };
        let fresh = RoomEstimate {
            facts,
            measured_at: Instant::now(),
            claimed: 0,
        };
        let fits = take(lock(&self.estimate).insert(fresh));
        if !fits {
            self.shortage.notify_one();
        }
        fits
    }

    /// Waits until a claim has been refused. For the one job that frees the cache.
    pub async fn await_shortage(&self) {
        self.shortage.notified().await;
    }

    /// Takes note of a claim for which a write has failed.
    pub fn note_refused_write(&self, purpose: RoomUse, bytes: u64) {
        *lock(&self.refused_write) = Some((purpose, bytes));
    }

    /// Returns whether the last write that was refused would still be refused.
    #[must_use]
    pub fn refuses_writes(&self) -> bool {
        let Some((purpose, bytes)) = *lock(&self.refused_write) else {
            return false;
        };
        let is_refused = !self.claim(purpose, bytes);
        if !is_refused {
            *lock(&self.refused_write) = None;
        }
        is_refused
    }

    /// Makes the next claim measure, because something has taken room without a claim.
    pub fn forget_measurement(&self) {
        *lock(&self.estimate) = None;
    }

    fn free_bytes(&self) -> Option<u64> {
        Some(disk_space::measure(&self.state_dir).ok()?.free_bytes)
    }

    /// Holds room back unless the node has it, or the disk is short of space.
    pub fn take_if_roomy(&self) {
        if fs::metadata(&*lock(&self.path)).is_ok_and(|file| file.len() == HELD_BYTES) {
            return;
        }
        let is_roomy =
            |facts: DiskFacts| facts.room_for(RoomUse::SmallWrite, None) > ROOMY_ABOVE_BYTES;
        if self.free_bytes() <= Some(ROOMY_ABOVE_BYTES) || !self.measure().is_ok_and(is_roomy) {
            return;
        }

        // A disk that compresses would hold back no room for zeros.
        let mut noise = vec![0; usize::try_from(HELD_BYTES).unwrap_or_default()];
        blake3::Hasher::new().finalize_xof().fill(&mut noise);
        if let Err(error) = durable::replace(&lock(&self.path), &noise, 0o600) {
            tracing::warn!(%error, "cannot hold back room for a full disk");
        }
    }

    /// Frees the room that is held back, if the disk is full. Returns whether this call has freed it.
    pub fn release_if_full(&self) -> bool {
        let free = self.free_bytes();
        free.is_some_and(|free| free < FULL_BELOW_BYTES) && self.release()
    }

    /// Frees the room that is held back. Returns whether this call has freed it.
    pub fn release(&self) -> bool {
        if fs::remove_file(&*lock(&self.path)).is_err() {
            return false;
        }
        // The last measurement may be from before another program filled the disk, and would let writes take this room.
        *lock(&self.estimate) = None;
        // Some file systems reuse blocks only after the removal is durable.
        let _the_room_comes_later_otherwise = durable::sync_dir(&self.state_dir);
        tracing::warn!("the disk is full, so the node uses the room that it has held back");
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use RoomUse::{Download, Fetch, LargeWrite, Read, SmallWrite};

    const MIB: u64 = 1 << 20;

    fn disk(free_mib: u64, total_mib: u64) -> DiskMeasurement {
        DiskMeasurement {
            free_bytes: free_mib * MIB,
            total_bytes: total_mib * MIB,
        }
    }

    /// Returns the whole MiB for each purpose, while commits need 10 MiB for the state and 20 MiB for content.
    fn rooms(state: DiskMeasurement, content: Option<DiskMeasurement>, reserve: u64) -> [u64; 5] {
        let needed = DiskBytes {
            state: 10 * MIB,
            content: 20 * MIB,
        };
        let facts = DiskFacts {
            state,
            content,
            needed,
        };
        [SmallWrite, LargeWrite, Read, Download, Fetch]
            .map(|purpose| facts.room_for(purpose, Some(reserve * MIB)) / MIB)
    }

    #[test]
    fn pending_writes_come_first_and_downloads_last() {
        assert_eq!(rooms(disk(500, 1000), None, 200), [469, 469, 469, 270, 370]);
        assert_eq!(rooms(disk(100, 1000), None, 25), [69, 69, 69, 45, 45]);
        assert_eq!(rooms(disk(30, 1000), None, 0), [0; 5]);
    }

    #[test]
    fn a_full_disk_for_content_leaves_small_writes_and_the_history_alone() {
        let rooms = rooms(disk(100, 1000), Some(disk(20, 9000)), 200);
        assert_eq!(rooms, [89, 0, 0, 0, 70]);
    }

    #[test]
    fn no_write_gets_the_room_of_the_removed_file() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = DiskReserve::new(dir.path(), dir.path().join("content"), None);
        reserve.take_if_roomy();
        assert_eq!(reserve.measure().unwrap().needed.state, 0);
        assert!(reserve.claim(SmallWrite, 1));
        assert!(reserve.release());
        assert!(lock(&reserve.estimate).is_none());
        assert_eq!(reserve.measure().unwrap().needed.state, HELD_BYTES);
    }

    #[test]
    fn a_large_disk_keeps_more_room_for_deletions() {
        assert_eq!(rooms(disk(100, 20_000), None, 0), [50; 5]);
        assert_eq!(rooms(disk(100, 2_000_000), None, 0), [6; 5]);
    }

    #[test]
    fn a_disk_without_a_size_has_no_limit() {
        assert!(rooms(disk(0, 0), None, 200).iter().all(|room| *room > MIB));
    }
}
