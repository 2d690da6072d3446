//! Keeps dated copies of all volumes, on a node that was started with `--backups`.
//!
//! `shelf` has the existing backups, which `store` writes and `damage` verifies, prompted by `scrub`. `schedule` decides
//! when a backup is made and when it goes, and `guard` holds up deletions. `rules` words the cell's settings for a backup,
//! and `rescue` founds a cell from one. `docs/dev/backups.md` has the design.
//!
//! Invariants: nothing that a member sends removes or changes a backup. A deletion waits until the latest backup has what
//! it deletes. Tasks: one job.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cellfs_base::clock;
use cellfs_base::config::NodeOptions;
use cellfs_base::id::{NodeId, Oid, VolumeName};
use cellfs_base::jobs::{self, Jobs};
use cellfs_base::sync::lock;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::inventory::InventoryService;
use cellfs_cell::members::MemberService;
use cellfs_cell::members::state_keys::BACKUPS_KEY;
use cellfs_cell::service;
use cellfs_cell::volumes::VolumeService;
use cellfs_cell::volumes::content_disk::ContentDisk;
use cellfs_cell::wiring::CellServices;
use cellfs_content::keep::KeepService;
use cellfs_content::scrub::ScrubService;
use cellfs_content::wiring::ContentServices;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_mirrors::MirrorService;
use cellfs_network::transfer::TransferService;
use cellfs_ordering::OrderingService;
use cellfs_removal::PurgeProgress;
use cellfs_replication::ReplicationService;
use cellfs_replication::wiring::ReplicaServices;
use cellfs_volume::Volume;
use tokio::sync::Notify;

use self::rules::RuleFinder;
pub use self::schedule::longest_hold;
use self::schedule::{BackupNeed, BackupPace};
use self::shelf::BackupShelf;
use self::store::{BackupRecord, SavedVolume};
pub use self::store::{list_renamed_volumes, refuse_start_in_backup};

pub mod commands;
mod damage;
pub mod former_copies;
mod guard;
mod problems;
pub mod rescue;
pub(crate) mod rules;
mod schedule;
mod scrub;
mod shelf;
mod store;

/// Makes and expires the backups of this node.
pub struct BackupService {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) members: Arc<MemberService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) inventory: Arc<InventoryService>,
    pub(crate) keep: Arc<KeepService>,
    pub(crate) scrub: Arc<ScrubService>,
    pub(crate) replication: Arc<ReplicationService>,
    pub(crate) transfers: TransferService,
    pub(crate) rules: Arc<RuleFinder>,
    pub(crate) state: BackupState,
}

cellfs_base::opaque_debug!(BackupService);

/// The backups, and what waits for the next one.
pub struct BackupState {
    shelf: BackupShelf,
    /// The volumes in which a deletion waits, each with the large files that are to go.
    awaited: Mutex<BTreeMap<VolumeName, BTreeSet<Oid>>>,
    is_awaited: Notify,
    /// The time for which the node has run as a connected member, which limits how fast backups expire.
    running_ms: Mutex<u64>,

    failure: Mutex<Option<String>>,
}

cellfs_base::opaque_debug!(BackupState);

impl BackupState {
    /// Reads the backups in a state directory. They hold purges even if the node makes no more.
    pub fn load(options: &NodeOptions) -> CommandResult<Self> {
        let shelf = BackupShelf::load(&options.state)
            .map_err(|error| CommandError::failed(format!("cannot read the backups: {error}")))?;
        let last_ms = shelf.records().iter().map(|record| record.running_ms).max();
        Ok(Self {
            running_ms: Mutex::new(shelf.dir.read_clock().max(last_ms.unwrap_or(0))),
            shelf,
            awaited: Mutex::default(),
            is_awaited: Notify::new(),

            failure: Mutex::default(),
        })
    }
}

/// Returns the purges of which nothing is left on the disk.
fn list_finished_purges(volume: &Volume) -> CommandResult<BTreeSet<Oid>> {
    let removals = volume.remover.removals()?;
    let uncompacted = volume.remover.uncompacted_purges();
    let mut purges = volume.remover.purge_progress()?;
    purges.retain(|(note, progress)| {
        *progress == PurgeProgress::Done
            && !removals.void.contains(note)
            && !uncompacted.contains(note)
    });
    Ok(purges.into_iter().map(|(note, _)| note).collect())
}

impl BackupService {
    /// Builds the service, without starting any job.
    pub fn new(
        cell: &CellServices,
        content: &ContentServices,
        replicas: &ReplicaServices,
        ordering: &Arc<OrderingService>,
        mirrors: &Arc<MirrorService>,
        backup_state: BackupState,
    ) -> Arc<Self> {
        let rules = service!(RuleFinder
            cell[options, members, roles, volumes, inventory, tokens] [ordering, mirrors]
        );
        service!(Self
            cell[options, members, volumes, inventory] content[keep, scrub, transfers]
            replicas[replication] [rules], state: backup_state
        )
    }

    /// Starts the jobs.
    pub fn start(self: &Arc<Self>, jobs: &Jobs) {
        self.gossip_period();
        if self.options.backups.is_some() {
            jobs.spawn_for("backups", self, Self::run);
            jobs.spawn_for("scrub-backups", self, Self::scrub_backups);
        }
    }

    /// Returns the latest backup, unless it may be damaged.
    fn latest_intact(&self) -> Option<Arc<BackupRecord>> {
        self.state
            .shelf
            .latest()
            .filter(|latest| !latest.has_damage() && !self.has_unverified_repairs())
    }

    /// Returns whether the node has repaired files, which backups may share, since those were verified.
    fn has_unverified_repairs(&self) -> bool {
        !self.state.shelf.is_verified(self.scrub.count_repairs())
    }

    /// Returns whether a backup was made before a purge was finished here.
    pub fn may_have_purged_content(&self, volume: &VolumeName, purge: Oid) -> bool {
        self.state.shelf.records().iter().any(|record| {
            record.is_damaged
                || record
                    .volumes
                    .get(volume)
                    .is_some_and(|saved| !saved.finished_purges.contains(&purge))
        })
    }

    /// Returns whether this node has set a copy of a volume aside, which no purge searches.
    pub fn has_former_copy(&self, volume: &VolumeName) -> bool {
        former_copies::has_former_copy(&self.options.state, volume)
    }

    /// Returns for how long a member keeps backups, if it has or makes any.
    pub fn period_of(&self, member: NodeId) -> Option<Duration> {
        let peers = self.members.peers()?;
        let text = if member == self.members.id() {
            peers.own_state(BACKUPS_KEY)
        } else {
            peers.state_value(member, BACKUPS_KEY)
        };
        // The longest period has ten digits.
        let seconds: u32 = text?.parse().ok()?;
        Some(Duration::from_secs(seconds.into()))
    }

    fn gossip_period(&self) {
        let Some(peers) = self.members.peers() else {
            return;
        };
        let gossiped = match self.options.backups {
            Some(period) => peers.set_state(BACKUPS_KEY, &period.as_secs().to_string()),
            // Backups that no longer expire still hold purges.
            None if self.state.shelf.latest().is_some() => peers.set_state(BACKUPS_KEY, "0"),
            None => peers.delete_state(BACKUPS_KEY),
        };
        if let Err(error) = gossiped {
            tracing::warn!(%error, "cannot tell the members of the backups");
        }
    }

    /// Returns whether commits or large files are on their way.
    fn is_receiving(&self) -> bool {
        let downloads = self.transfers.status();
        downloads.files + downloads.waiting > 0
            || self
                .volumes
                .all()
                .iter()
                .map(|volume| volume.name())
                .any(|id| self.replication.behind(id) > 0 || self.volumes.is_awaited(id))
    }

    /// Describes a volume as a backup would have it now. Blocking.
    fn describe(&self, volume: &Arc<Volume>) -> CommandResult<SavedVolume> {
        self.keep.scan_now(volume)?;
        let large = &volume.large;
        let awaited = lock(&self.state.awaited)
            .get(volume.name())
            .cloned()
            .unwrap_or_default();
        let mut files = BTreeSet::from_iter(large.retained_files());
        files.extend(
            awaited
                .into_iter()
                .filter(|head| large.is_complete(head).unwrap_or(false)),
        );
        Ok(SavedVolume {
            name: self.volumes.name_of(volume.name()),
            is_awaited: self.volumes.is_awaited(volume.name()),
            heads: volume.view().head_ids(),
            files,
            finished_purges: list_finished_purges(volume)?,
            policy: self
                .inventory
                .stored_policy(volume.name())
                .map(|setting| setting.policy),
        })
    }

    /// Blocking.
    fn find_need(&self) -> CommandResult<BackupNeed> {
        if !lock(&self.state.awaited).is_empty() {
            return Ok(BackupNeed::Deletion);
        }
        let volumes = self.volumes.all();
        let Some(latest) = self.latest_intact() else {
            let has_content = volumes.iter().any(|volume| !volume.view().heads.is_empty());
            return Ok(if has_content {
                BackupNeed::Completion
            } else {
                BackupNeed::Nothing
            });
        };

        let mut is_changed = volumes.len() != latest.volumes.len()
            || latest.objects_len != self.state.shelf.dir.objects_len()
            || latest.rules != Some(self.rules.list_current());
        for volume in &volumes {
            let now = self.describe(volume)?;
            is_changed |= latest.volumes.get(volume.name()).is_none_or(|saved| {
                saved.heads != now.heads
                    || saved.finished_purges != now.finished_purges
                    || !now.files.is_subset(&saved.files)
            });
        }
        Ok(match (is_changed, latest.is_complete) {
            (true, true) => BackupNeed::Change,
            (false, true) => BackupNeed::Nothing,
            (_, false) => BackupNeed::Completion,
        })
    }

    /// Makes a backup of all volumes. Blocking.
    fn make(&self) -> CommandResult<()> {
        self.state.shelf.add(|latest| self.write_after(latest))?;
        lock(&self.state.awaited).clear();
        *lock(&self.state.failure) = None;
        Ok(())
    }

    /// Blocking.
    fn write_after(&self, latest: Option<&BackupRecord>) -> CommandResult<BackupRecord> {
        ContentDisk(&self.options.state).require_presence()?;
        let mut volumes = Vec::new();
        for volume in self.volumes.all() {
            let saved = self.describe(&volume)?;
            volumes.push((volume, saved));
        }

        let mut record = BackupRecord::after(latest, clock::now_ms() / 1000);
        record.rules = Some(self.rules.list_current());
        record.running_ms = *lock(&self.state.running_ms);
        record.is_complete = !self.is_receiving() && self.volumes.open_failures().is_empty();
        let written = self.state.shelf.dir.write(record, latest, volumes);
        written.map_err(|error| CommandError::failed(format!("cannot make a backup: {error}")))
    }

    /// Blocking.
    fn remove(&self, name: &str) -> CommandResult<()> {
        self.state.shelf.remove(name)?;
        self.gossip_period();
        Ok(())
    }

    /// Returns whether the node would learn of a theft, as far as it can tell.
    fn is_in_touch(&self) -> bool {
        self.members.peers().is_some_and(|peers| {
            let has_company = self.members.has_connected_peers() || peers.members().len() == 1;
            has_company
                && peers.is_member(self.members.id())
                && !peers.is_refused_as_forgotten()
                && peers.list_disputes().is_empty()
        })
    }

    /// Makes the backup that is due, and removes those that have expired. Blocking.
    fn keep_up(&self, pace: &mut BackupPace, elapsed: Duration) -> CommandResult<()> {
        if self.has_unverified_repairs() {
            self.state.shelf.verify(self.scrub.count_repairs())?;
        }

        let now_s = clock::now_ms() / 1000;
        let latest_s = self.state.shelf.latest().map(|latest| latest.time_s);
        let is_receiving = self.is_receiving();
        let is_awaited = !lock(&self.state.awaited).is_empty();
        let is_incomplete = self
            .latest_intact()
            .is_none_or(|latest| !latest.is_complete);
        pace.advance(elapsed);

        // Finding out what has changed takes time for each large file, so it waits until the answer matters.
        let likely = match (is_awaited, is_incomplete) {
            (true, _) => BackupNeed::Deletion,
            (false, true) => BackupNeed::Completion,
            (false, false) => BackupNeed::Change,
        };
        if pace.is_due(likely, latest_s, now_s, is_receiving) {
            let need = self.find_need()?;
            if pace.is_due(need, latest_s, now_s, is_receiving) {
                self.make()?;
                pace.note_backup(need);
            }
        }

        // An earlier backup may be the last copy of a lost volume.
        if self.is_in_touch() && self.volumes.list_lost()?.is_empty() {
            let mut running_ms = lock(&self.state.running_ms);
            *running_ms += u64::try_from(elapsed.as_millis()).unwrap_or(0);
            let now = (now_s, *running_ms);
            drop(running_ms);
            self.state.shelf.dir.write_clock(now.1)?;

            let records = self.state.shelf.records();
            let times = Vec::from_iter(
                records
                    .iter()
                    .map(|record| (record.time_s, record.running_ms)),
            );
            for record in &records[..pace.count_expired(&times, now)] {
                self.remove(&record.name)?;
            }
        }
        Ok(())
    }

    async fn run(self: Arc<Self>) {
        let mut pace = BackupPace::new(self.options.backups.unwrap_or_default());
        let cleaned = self.blocking(|this| Ok(this.state.shelf.remove_leftovers()?));
        jobs::try_round("cannot remove an unfinished backup", cleaned).await;

        let mut last_round = Instant::now();
        loop {
            let elapsed = std::mem::replace(&mut last_round, Instant::now()).elapsed();
            let mut next = pace.clone();
            let round = self.blocking(move |this| {
                let outcome = this.keep_up(&mut next, elapsed);
                Ok((next, outcome))
            });
            if let Ok((next, outcome)) = round.await {
                pace = next;
                *lock(&self.state.failure) = outcome.as_ref().err().map(|error| error.what.clone());
                jobs::try_round("cannot keep the backups", async { outcome }).await;
            }

            let is_incomplete = self
                .state
                .shelf
                .latest()
                .is_none_or(|latest| !latest.is_complete);
            let is_waiting = is_incomplete || !lock(&self.state.awaited).is_empty();
            if lock(&self.state.failure).is_some() {
                tokio::time::sleep(pace.pause(false)).await;
            } else {
                let _either =
                    tokio::time::timeout(pace.pause(is_waiting), self.state.is_awaited.notified())
                        .await;
            }
        }
    }
}
