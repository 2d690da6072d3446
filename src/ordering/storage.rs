//! A voter's storage for openraft: the log with the vote, and the registers with their snapshot.
//!
//! The log and the registers are in memory too. After a start, the registers come from the snapshot until the leader
//! says how much of the log counts. Threads: the runtime, with disk access on blocking threads.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cellfs_base::id::{LeaseId, NodeId};
use cellfs_base::state_file::StateFormat;
use cellfs_base::sync::lock;
use cellfs_base::tasks;
use cellfs_base::{durable, format};
use cellfs_model::lease::registers::{LeaseCommand, LeaseOutcome, LeaseRegisters};
use futures::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, IOFlushed, RaftLogStorage, RaftStateMachine};
use openraft::type_config::alias::{EntryOf, LogIdOf, SnapshotMetaOf, StoredMembershipOf, VoteOf};
use openraft::{
    EntryPayload, LogIdOptionExt, LogState, RaftLogReader, RaftSnapshotBuilder, Snapshot,
    SnapshotMeta, StoredMembership,
};
use serde::{Deserialize, Serialize};

use super::config::VoterSets;
use super::log_file::{LogFile, replace_lost_log};
use super::snapshot_parts::VoterSnapshot;
use super::wire::LogTypes;

const SNAPSHOT_FORMAT: StateFormat = StateFormat::new(format::ORDERING);

type VoterMembership = StoredMembershipOf<LogTypes>;
type StoredSnapshot = (SnapshotMetaOf<LogTypes>, Vec<u8>);

async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let done = tasks::spawn_blocking(work).await;
    done.map_err(io::Error::other).flatten()
}

fn encode(value: &impl Serialize) -> io::Result<Vec<u8>> {
    postcard::to_vec(value).map_err(io::Error::other)
}

pub(super) fn voter_sets(membership: &VoterMembership) -> VoterSets {
    let sets = membership.membership().get_joint_config().iter();
    VoterSets(
        sets.map(|set| set.iter().map(|voter| NodeId(voter.0)).collect())
            .collect(),
    )
}

/// One record of the log file.
#[derive(Serialize, Deserialize)]
enum LogChange {
    Vote(VoteOf<LogTypes>),
    Append(Vec<EntryOf<LogTypes>>),
    /// Removes the entries from this index on.
    Truncate(u64),
    /// Removes the entries up to and including this log id.
    Purge(LogIdOf<LogTypes>),
}

#[derive(Debug, Default)]
struct LogContent {
    vote: Option<VoteOf<LogTypes>>,
    /// See [`LogFile::is_copy`].
    is_copy: bool,
    purged: Option<LogIdOf<LogTypes>>,
    entries: BTreeMap<u64, EntryOf<LogTypes>>,
}

impl LogContent {
    fn apply(&mut self, change: LogChange) {
        match change {
            LogChange::Vote(vote) => self.vote = Some(vote),
            LogChange::Append(entries) => self
                .entries
                .extend(entries.into_iter().map(|entry| (entry.log_id.index, entry))),
            LogChange::Truncate(index) => drop(self.entries.split_off(&index)),
            LogChange::Purge(last) => {
                self.entries = self.entries.split_off(&(last.index + 1));
                self.purged = Some(last);
            }
        }
    }
}

/// The log. Clones share the same log.
#[derive(Clone, Debug)]
pub(super) struct VoterLog {
    content: Arc<Mutex<LogContent>>,
    file: Arc<Mutex<LogFile>>,
}

impl VoterLog {
    /// Returns whether the log was restored or moved, and so may have forgotten votes and entries.
    pub(super) fn is_copy(&self) -> bool {
        lock(&self.content).is_copy
    }

    /// Returns the id of the last entry, which may have been purged.
    pub(super) fn last_id(&self) -> Option<LogIdOf<LogTypes>> {
        let content = lock(&self.content);
        let last = content.entries.last_key_value();
        last.map(|(_, entry)| entry.log_id).or(content.purged)
    }

    /// Makes a copied log count as complete if the log contains the leader's last committed entry.
    pub(super) async fn note_committed(&self, committed: LogIdOf<LogTypes>) -> io::Result<()> {
        let is_caught_up = {
            let content = lock(&self.content);
            content.is_copy
                && content
                    .entries
                    .get(&committed.index)
                    .is_some_and(|entry| entry.log_id == committed)
        };
        if is_caught_up {
            let file = self.file.clone();
            on_disk(move || lock(&file).mark_original()).await?;
            lock(&self.content).is_copy = false;
        }
        Ok(())
    }

    async fn record(&self, change: LogChange) -> io::Result<()> {
        let file = self.file.clone();
        let record = encode(&change)?;
        on_disk(move || lock(&file).append(&record)).await?;
        lock(&self.content).apply(change);
        Ok(())
    }
}

impl RaftLogReader<LogTypes> for VoterLog {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<EntryOf<LogTypes>>> {
        Ok(lock(&self.content)
            .entries
            .range(range)
            .map(|(_, entry)| entry.clone())
            .collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<LogTypes>>> {
        Ok(lock(&self.content).vote)
    }

    /// A message has a fixed time, so long entries must not pile up in one message.
    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> io::Result<Vec<EntryOf<LogTypes>>> {
        const BYTES_MAX: usize = 32 << 10;
        let mut entries = self.try_get_log_entries(start..end).await?;
        let mut bytes = 0;
        entries.retain(|entry| {
            let has_room = bytes < BYTES_MAX;
            bytes += encode(entry).map_or(BYTES_MAX, |bytes| bytes.len());
            has_room
        });
        Ok(entries)
    }
}

impl RaftLogStorage<LogTypes> for VoterLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<LogTypes>> {
        let last_log_id = self.last_id();
        Ok(LogState {
            last_purged_log_id: lock(&self.content).purged,
            last_log_id,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<LogTypes>) -> io::Result<()> {
        let stored = lock(&self.content).vote;
        debug_assert!(
            !stored.is_some_and(|stored| *vote < stored),
            "a vote never goes back"
        );
        self.record(LogChange::Vote(*vote)).await
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<LogTypes>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<LogTypes>> + Send,
    {
        self.record(LogChange::Append(entries.into_iter().collect()))
            .await?;
        flushed.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<LogTypes>>) -> io::Result<()> {
        self.record(LogChange::Truncate(last.next_index())).await
    }

    async fn purge(&mut self, last: LogIdOf<LogTypes>) -> io::Result<()> {
        let changes = {
            let mut content = lock(&self.content);
            content.apply(LogChange::Purge(last));
            let entries = LogChange::Append(content.entries.values().cloned().collect());
            // The vote comes last, so that damage to the entries cannot pass for a torn end.
            [LogChange::Purge(last), entries]
                .into_iter()
                .chain(content.vote.map(LogChange::Vote))
        };
        let file = self.file.clone();
        on_disk(move || {
            lock(&file).replace(
                &changes
                    .map(|change| encode(&change))
                    .collect::<io::Result<Vec<_>>>()?,
            )
        })
        .await
    }
}

/// The registers, and the position up to which the log is applied.
#[derive(Debug)]
pub(super) struct AppliedState {
    pub(super) registers: LeaseRegisters,
    last: Option<LogIdOf<LogTypes>>,
    membership: VoterMembership,
    /// When this voter applied the latest grant or renewal of each lease. The time is later than the holder's request.
    renewed_at: HashMap<LeaseId, Instant>,
    loaded_at: Instant,
}

impl AppliedState {
    fn from_snapshot(snapshot: Option<&StoredSnapshot>) -> io::Result<Self> {
        let registers =
            snapshot.map(|(_, bytes)| postcard::from_bytes(bytes).map_err(io::Error::other));
        Ok(Self {
            registers: registers.transpose()?.unwrap_or_default(),
            last: snapshot.and_then(|(meta, _)| meta.last_log_id),
            membership: snapshot
                .map(|(meta, _)| meta.last_membership.clone())
                .unwrap_or_default(),
            renewed_at: HashMap::new(),
            loaded_at: Instant::now(),
        })
    }

    pub(super) fn voters(&self) -> VoterSets {
        voter_sets(&self.membership)
    }

    /// Returns a time for which a lease has certainly not been renewed.
    pub(super) fn age_of(&self, lease: LeaseId) -> Duration {
        self.renewed_at
            .get(&lease)
            .unwrap_or(&self.loaded_at)
            .elapsed()
    }

    fn apply_entry(&mut self, entry: EntryOf<LogTypes>) -> LeaseOutcome {
        debug_assert!(
            Some(entry.log_id) > self.last,
            "entries apply once, in order"
        );
        self.last = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Normal(command) => return self.apply(entry.log_id.index, command),
            EntryPayload::Membership(new) => {
                self.membership = StoredMembership::new(Some(entry.log_id), new);
            }
            EntryPayload::Blank => {}
        }
        LeaseOutcome::Done
    }

    fn apply(&mut self, index: u64, command: LeaseCommand) -> LeaseOutcome {
        let leases = match &command {
            LeaseCommand::Accept { leases, .. } => leases.iter().map(|(lease, _)| *lease).collect(),
            LeaseCommand::Take { lease, .. } | LeaseCommand::HandOver((lease, _), _) => {
                vec![*lease]
            }
            _ => Vec::new(),
        };
        let voters = self.voters();
        let outcome = self
            .registers
            .apply(index, command, |nodes| voters.is_majority(nodes));
        if matches!(outcome, LeaseOutcome::Done | LeaseOutcome::Granted(_)) {
            self.renewed_at
                .extend(leases.into_iter().map(|lease| (lease, Instant::now())));
        }
        outcome
    }
}

/// The state machine. Clones share the same state.
#[derive(Clone, Debug)]
pub(super) struct VoterRegisters {
    pub(super) applied: Arc<Mutex<AppliedState>>,
    /// Locked while the file is written, so that an older snapshot never replaces a newer snapshot.
    snapshot: Arc<tokio::sync::Mutex<Option<StoredSnapshot>>>,
    path: PathBuf,
}

fn to_snapshot(stored: StoredSnapshot) -> VoterSnapshot {
    let (meta, snapshot) = stored;
    Snapshot { meta, snapshot }
}

impl VoterRegisters {
    async fn save(&self, new: StoredSnapshot) -> io::Result<()> {
        let mut current = self.snapshot.lock().await;
        let path = self.path.clone();
        let (new_meta, _) = &new;
        if current
            .as_ref()
            .is_none_or(|(meta, _)| meta.last_log_id <= new_meta.last_log_id)
        {
            *current =
                Some(on_disk(move || SNAPSHOT_FORMAT.write(&path, &new).map(|()| new)).await?);
        }
        Ok(())
    }
}

impl RaftSnapshotBuilder<LogTypes> for VoterRegisters {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<VoterSnapshot> {
        let snapshot = {
            let applied = lock(&self.applied);
            let meta = SnapshotMeta {
                last_log_id: applied.last,
                last_membership: applied.membership.clone(),
            };
            (meta, encode(&applied.registers)?)
        };
        self.save(snapshot.clone()).await?;
        Ok(to_snapshot(snapshot))
    }
}

impl RaftStateMachine<LogTypes> for VoterRegisters {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<LogTypes>>, VoterMembership)> {
        let applied = lock(&self.applied);
        Ok((applied.last, applied.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<LogTypes>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let outcome = lock(&self.applied).apply_entry(entry);
            if let Some(responder) = responder {
                responder.send(outcome);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<LogTypes>,
        bytes: Vec<u8>,
    ) -> io::Result<()> {
        let snapshot = (meta.clone(), bytes);
        let applied = AppliedState::from_snapshot(Some(&snapshot))?;
        self.save(snapshot).await?;
        *lock(&self.applied) = applied;
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<VoterSnapshot>> {
        Ok(self.snapshot.lock().await.clone().map(to_snapshot))
    }
}

/// Opens or creates the storage in a directory. Blocking.
pub(super) fn open(dir: &Path) -> io::Result<(VoterLog, VoterRegisters)> {
    durable::create_dirs_with_mode(dir, 0o700)?;
    let log_path = dir.join("log");
    let path = dir.join("snapshot");
    // A snapshot shows that this voter had a log, whose votes and entries are now forgotten.
    if path.try_exists()? && !log_path.try_exists()? {
        replace_lost_log(&log_path)?;
    }
    let (file, records) = LogFile::open(&log_path)?;
    let mut content = LogContent::default();
    for record in records {
        content.apply(postcard::from_bytes(&record).map_err(io::Error::other)?);
    }
    content.is_copy = file.is_copy();
    // With a committed vote for itself, a voter stands for election as it starts.
    content
        .vote
        .iter_mut()
        .for_each(|vote| vote.committed &= !content.is_copy);
    let snapshot: Option<StoredSnapshot> = SNAPSHOT_FORMAT.read(&path)?;
    let applied = Arc::new(Mutex::new(AppliedState::from_snapshot(snapshot.as_ref())?));
    let log = VoterLog {
        content: Arc::new(Mutex::new(content)),
        file: Arc::new(Mutex::new(file)),
    };
    Ok((
        log,
        VoterRegisters {
            applied,
            snapshot: Arc::new(snapshot.into()),
            path,
        },
    ))
}

#[cfg(test)]
mod tests {
    use openraft::testing::log::{StoreBuilder, Suite};
    use openraft::testing::{blank_ent, log_id};
    use openraft::{StorageError, Vote};
    use tempfile::TempDir;

    use super::*;
    use crate::wire::VoterId;

    impl From<u64> for VoterId {
        fn from(number: u64) -> Self {
            let mut id = [0; 32];
            id[24..].copy_from_slice(&number.to_be_bytes());
            Self(id)
        }
    }

    struct FreshStorage;

    impl StoreBuilder<LogTypes, VoterLog, VoterRegisters, TempDir> for FreshStorage {
        async fn build(
            &self,
        ) -> Result<(TempDir, VoterLog, VoterRegisters), StorageError<LogTypes>> {
            let dir = tempfile::tempdir().unwrap();
            let (log, registers) = open(dir.path()).unwrap();
            Ok((dir, log, registers))
        }
    }

    #[tokio::test]
    async fn the_suite_of_openraft_passes() {
        Suite::test_all(FreshStorage).await.unwrap();
    }

    /// openraft's types decide these bytes, and stored voters must open with any later version of openraft.
    #[tokio::test]
    async fn the_stored_forms_of_the_log_and_the_snapshot_open() {
        let voter = VoterId([7; 32]);
        let id = |index: u8| [&[2][..], &voter.0, &[index]].concat();
        let one_voter = [&[1, 1][..], &voter.0, &[1], &voter.0].concat();
        let records = [
            [&[3][..], &id(4)].concat(),
            [
                &[1, 3][..],
                &id(5),
                &[0],
                &id(6),
                &[2],
                &one_voter,
                &id(7),
                &[1, 6, 1, 9],
            ]
            .concat(),
            [&[0, 2][..], &voter.0, &[1]].concat(),
        ];
        let registers = encode(&LeaseRegisters::default()).unwrap();
        let registers = encode(&registers).unwrap();
        let snapshot = [
            &[1][..],
            &id(4),
            &[1],
            &id(0),
            &one_voter,
            b"\x02id",
            &registers,
        ]
        .concat();

        let dir = tempfile::tempdir().unwrap();
        let (mut file, _) = LogFile::open(&dir.path().join("log")).unwrap();
        for record in records {
            file.append(&record).unwrap();
        }
        let snapshot: StoredSnapshot = postcard::from_bytes(&snapshot).unwrap();
        SNAPSHOT_FORMAT
            .write(&dir.path().join("snapshot"), &snapshot)
            .unwrap();

        let (mut log, registers) = open(dir.path()).unwrap();
        assert_eq!(
            log.read_vote().await.unwrap(),
            Some(Vote::new_committed(2, voter))
        );
        let entries = log.try_get_log_entries(..).await.unwrap();
        let unlock = LeaseCommand::UnlockPath(LeaseId(std::num::NonZeroU64::MIN), 9);
        assert_eq!(entries[2].payload, EntryPayload::Normal(unlock));
        assert_eq!(log.last_id(), Some(log_id::<LogTypes>(2, voter, 7)));
        let applied = lock(&registers.applied);
        assert_eq!(applied.last, Some(log_id::<LogTypes>(2, voter, 4)));
        assert_eq!(applied.voters().0, [[NodeId(voter.0)]]);
    }

    #[tokio::test]
    async fn a_log_that_was_lost_beside_its_snapshot_counts_as_a_copy() {
        let (dir, log, mut registers) = FreshStorage.build().await.unwrap();
        assert!(!log.is_copy());
        let entry = blank_ent::<LogTypes>(1, VoterId::from(1), 0);
        lock(&registers.applied).apply_entry(entry);
        registers.build_snapshot().await.unwrap();
        assert!(!open(dir.path()).unwrap().0.is_copy());

        std::fs::remove_file(dir.path().join("log")).unwrap();
        assert!(open(dir.path()).unwrap().0.is_copy());
        assert!(
            open(dir.path()).unwrap().0.is_copy(),
            "also at the next start"
        );
    }

    /// The suite never opens a storage a second time.
    #[tokio::test]
    async fn everything_is_there_after_a_restart() {
        let (dir, mut log, mut registers) = FreshStorage.build().await.unwrap();
        let voter = VoterId::from(1);
        let lease = LeaseId(std::num::NonZeroU64::MIN);
        let mut entries =
            Vec::from_iter((0..6).map(|index| blank_ent::<LogTypes>(1, voter, index)));
        entries[1].payload = EntryPayload::Normal(LeaseCommand::Create(lease, Vec::new()));
        log.save_vote(&Vote::new(3, voter)).await.unwrap();
        log.record(LogChange::Append(entries.clone()))
            .await
            .unwrap();
        for entry in &entries[..3] {
            lock(&registers.applied).apply_entry(entry.clone());
        }
        registers.build_snapshot().await.unwrap();
        log.purge(entries[2].log_id).await.unwrap();
        log.truncate_after(Some(entries[4].log_id)).await.unwrap();

        let (mut log, mut registers) = open(dir.path()).unwrap();
        assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(3, voter)));
        assert_eq!(log.try_get_log_entries(..).await.unwrap(), entries[3..5]);
        assert_eq!(
            registers.applied_state().await.unwrap().0,
            Some(entries[2].log_id)
        );
        assert_eq!(
            lock(&registers.applied)
                .registers
                .state(lease)
                .unwrap()
                .fence,
            1
        );
    }
}
