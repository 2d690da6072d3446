//! Remembers what a node has yet to receive for the first time: the cell's list of volumes, and single volumes.
//!
//! Each awaited thing is a file in `STATE/awaited`, so a state directory without such files has received
//! everything. The file is empty, unless the node has had the volume and lost it. The job in `cellfs-services-replicas` that asks the members removes the files.
//!
//! Invariant: a mark is durable before the membership or the volume to which it belongs. Threads: any.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cellfs_base::damage_notes::DamageNotes;
use cellfs_base::id::VolumeName;
use cellfs_base::io_error::if_present;
use cellfs_base::known_folders::KnownFolders;
use cellfs_base::sync::lock;
use cellfs_base::{config, durable, local_wait};
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_volume::Volume;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::VolumeService;
use crate::members::state_keys::HEADS_PREFIX;

const MARKS_DIR: &str = "awaited";
/// The mark for the list of volumes. No volume can have this name.
const LIST_MARK: &str = ".list";
/// How long a client waits for a volume before it is told to try again.
pub const RECEIPT_WAIT: Duration = Duration::from_secs(10);

/// A client has asked for a volume that the node cannot show yet.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this node has not received volume {0} yet; try again later, or use another node")]
pub struct NotReceived(pub VolumeName);

impl From<NotReceived> for CommandError {
    fn from(error: NotReceived) -> Self {
        Self::failed(error).hint("`cellfs status` shows the progress")
    }
}

/// The marks on the disk. Blocking.
#[derive(Clone, Copy, Debug)]
pub struct AwaitedMarks<'a>(pub &'a Path);

impl AwaitedMarks<'_> {
    fn dir(self) -> PathBuf {
        self.0.join(MARKS_DIR)
    }

    /// Creates a mark, or returns the existing one unchanged.
    fn add(self, mark: &str) -> io::Result<File> {
        durable::create_dirs_with_mode(&self.dir(), 0o700)?;
        let path = self.dir().join(mark);
        let file = File::options().append(true).create(true).open(path)?;
        durable::sync_dir(&self.dir())?;
        Ok(file)
    }

    fn remove(self, mark: &str) -> io::Result<()> {
        match if_present(fs::remove_file(self.dir().join(mark)))? {
            Some(()) => durable::sync_dir(&self.dir()),
            None => Ok(()),
        }
    }

    /// Marks a volume whose history this state directory lacks.
    pub fn mark(self, id: &VolumeName) -> io::Result<()> {
        self.add(id.as_str()).map(drop)
    }

    /// Marks a volume that this node has had, and has lost.
    pub fn mark_lost(self, id: &VolumeName) -> io::Result<()> {
        // A length needs no free block on the disk.
        let file = self.add(id.as_str())?;
        file.set_len(1)?;
        file.sync_all()
    }

    /// Returns whether a volume has the mark of [`Self::mark_lost`].
    pub fn is_lost(self, id: &VolumeName) -> io::Result<bool> {
        let metadata = if_present(self.dir().join(id.as_str()).metadata())?;
        Ok(metadata.is_some_and(|metadata| metadata.len() > 0))
    }

    /// Marks the list of volumes and each stored volume, before the node becomes a member of a cell.
    pub fn begin_join(self) -> io::Result<()> {
        self.add(LIST_MARK)?;
        let stored = list_names(&self.0.join("volumes"))?;
        stored.iter().try_for_each(|id| self.mark(id))
    }

    /// Lists the volumes that have the mark of [`Self::mark_lost`].
    pub fn list_lost(self) -> io::Result<BTreeSet<VolumeName>> {
        let mut lost = BTreeSet::new();
        for id in list_names(&self.dir())? {
            if self.is_lost(&id)? {
                lost.insert(id);
            }
        }
        Ok(lost)
    }

    /// Removes all marks but those of lost volumes, because the node begins a cell with what it has.
    pub fn clear(self) -> io::Result<()> {
        let lost = self.list_lost()?;
        if !lost.is_empty() {
            for id in list_names(&self.dir())?.difference(&lost) {
                self.remove(id.as_str())?;
            }
            return self.remove(LIST_MARK);
        }
        match if_present(fs::remove_dir_all(self.dir()))? {
            Some(()) => durable::sync_dir(self.0),
            None => Ok(()),
        }
    }

    /// Like [`Self::clear`], but leaves a note for each volume that a former cell had yet to send.
    pub fn give_up(self) -> io::Result<()> {
        // A join that has failed has marked whole volumes too.
        if !self.dir().join(LIST_MARK).try_exists()? {
            for id in list_names(&self.dir())?.difference(&self.list_lost()?) {
                let note = format!("volume {id} had not arrived when this node began a new cell");
                DamageNotes::in_dir(self.0).add(&note)?;
            }
        }
        self.clear()
    }

    /// Returns whether a node that is not running has yet to receive a volume.
    pub fn includes(self, id: &VolumeName) -> io::Result<bool> {
        Ok(
            self.dir().join(LIST_MARK).try_exists()?
                || self.dir().join(id.as_str()).try_exists()?,
        )
    }
}

fn list_names(dir: &Path) -> io::Result<BTreeSet<VolumeName>> {
    let mut names = BTreeSet::new();
    for entry in if_present(fs::read_dir(dir))?.into_iter().flatten() {
        let name = entry?.file_name();
        names.extend(
            name.to_str()
                .and_then(|name| name.parse::<VolumeName>().ok()),
        );
    }
    Ok(names)
}

/// What a running node has yet to receive.
#[derive(Debug)]
pub struct AwaitedVolumes {
    state_dir: PathBuf,
    current: Mutex<AwaitedState>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct AwaitedState {
    lacks_list: bool,
    volumes: BTreeSet<VolumeName>,
    /// Those of `volumes` that the node has had.
    lost: BTreeSet<VolumeName>,
    /// The node knows no member that has anything, so it serves clients although the marks stay.
    is_suspended: bool,
}

impl AwaitedVolumes {
    /// Reads the marks of a state directory. Blocking.
    pub(crate) fn load(state_dir: &Path) -> io::Result<Self> {
        let dir = AwaitedMarks(state_dir).dir();
        let state = AwaitedState {
            lacks_list: dir.join(LIST_MARK).try_exists()?,
            volumes: list_names(&dir)?,
            lost: AwaitedMarks(state_dir).list_lost()?,
            is_suspended: false,
        };
        Ok(Self {
            state_dir: state_dir.to_owned(),
            current: Mutex::new(state),
            changed: Notify::new(),
        })
    }

    fn update(&self, change: impl FnOnce(&mut AwaitedState)) {
        change(&mut lock(&self.current));
        self.changed.notify_waiters();
    }

    /// Returns whether the node has yet to learn which volumes and objects the cell has.
    pub fn lacks_list(&self) -> bool {
        lock(&self.current).lacks_list
    }

    /// Returns whether clients are served although the marks stay.
    pub fn is_suspended(&self) -> bool {
        lock(&self.current).is_suspended
    }

    /// Returns whether clients must wait for the list of volumes.
    fn withholds_list(&self) -> bool {
        let state = lock(&self.current);
        state.lacks_list && !state.is_suspended
    }

    /// Returns whether a volume has a mark of its own.
    pub fn is_marked(&self, id: &VolumeName) -> bool {
        lock(&self.current).volumes.contains(id)
    }

    /// Returns whether the node has lost a volume, and withholds it from all clients.
    pub fn is_lost(&self, id: &VolumeName) -> bool {
        lock(&self.current).lost.contains(id)
    }

    /// Lists the volumes that have a mark of their own.
    pub(super) fn list_marked(&self) -> BTreeSet<VolumeName> {
        lock(&self.current).volumes.clone()
    }

    /// Waits until `condition` holds. Looks again after each change of the marks, and when a volume opens.
    pub async fn until(&self, condition: impl Fn() -> bool) {
        local_wait::until(&self.changed, condition).await;
    }

    /// Lets clients in, or keeps them out again, without a change of the marks.
    pub fn set_suspended(&self, is_suspended: bool) {
        if self.is_suspended() != is_suspended {
            self.update(|state| state.is_suspended = is_suspended);
        }
    }

    /// Notes that the list of volumes has arrived. Blocking.
    pub fn note_list(&self) -> io::Result<()> {
        AwaitedMarks(&self.state_dir).remove(LIST_MARK)?;
        self.update(|state| {
            state.lacks_list = false;
            state.is_suspended = false;
        });
        Ok(())
    }

    /// Notes that there is nothing to wait for but lost volumes. Blocking.
    pub fn clear(&self) -> io::Result<()> {
        AwaitedMarks(&self.state_dir).clear()?;
        self.update(|state| {
            *state = AwaitedState {
                volumes: state.lost.clone(),
                lost: state.lost.clone(),
                ..AwaitedState::default()
            };
        });
        Ok(())
    }

    /// Marks a volume that is about to be opened without its history. Blocking.
    pub(super) fn mark(&self, id: &VolumeName) -> io::Result<()> {
        AwaitedMarks(&self.state_dir).mark(id)?;
        self.update(|state| _ = state.volumes.insert(id.clone()));
        Ok(())
    }

    /// Marks a volume that has lost all its commits. Blocking.
    pub(super) fn mark_lost(&self, id: &VolumeName) -> io::Result<()> {
        AwaitedMarks(&self.state_dir).mark_lost(id)?;
        self.update(|state| _ = state.lost.insert(id.clone()));
        self.mark(id)
    }

    /// Removes the mark of a volume that has arrived, or is gone. Blocking.
    pub(super) fn unmark(&self, id: &VolumeName) -> io::Result<()> {
        AwaitedMarks(&self.state_dir).remove(id.as_str())?;
        self.update(|state| {
            state.volumes.remove(id);
            state.lost.remove(id);
        });
        Ok(())
    }

    /// Wakes the waiting clients, because a volume has been opened.
    pub(super) fn note_opening(&self) {
        self.changed.notify_waiters();
    }
}

impl VolumeService {
    /// Returns whether this node cannot yet tell what a volume has, or whether the volume exists.
    pub fn is_awaited(&self, id: &VolumeName) -> bool {
        self.awaited.is_lost(id) && self.get(id).is_some()
            || !self.awaited.is_suspended() && self.lacks_first_state(id)
    }

    /// Like [`Self::is_awaited`], also while the node serves clients for lack of a member that knows more.
    pub fn lacks_first_state(&self, id: &VolumeName) -> bool {
        if self.awaited.lacks_list() {
            return true;
        }
        if self.get(id).is_some() {
            return self.awaited.is_marked(id);
        }
        let has_failed = self.open_failures().contains_key(id);
        !has_failed && self.stores(id) && self.is_known(id)
    }

    /// Returns whether this node has heard of a volume, or has had it.
    fn is_known(&self, id: &VolumeName) -> bool {
        self.is_created(id) || self.awaited.is_marked(id) || self.has_gossiped_heads(id)
    }

    /// Lets clients and folders in, because the volume has arrived or its loss is accepted. Blocking.
    pub fn note_receipt(&self, volume: &Volume) -> io::Result<()> {
        // A client that the removal of the mark wakes may look into the folder at once.
        let was_lost = volume.is_lost.swap(false, Ordering::AcqRel);
        let unmarked = self.awaited.unmark(volume.name());
        unmarked.inspect_err(|_| volume.is_lost.store(was_lost, Ordering::Release))?;
        self.note_arrival();
        Ok(())
    }

    /// Waits briefly until this node has received a volume.
    pub async fn await_receipt(&self, id: &VolumeName) -> Result<(), NotReceived> {
        if !self.is_awaited(id) {
            return Ok(());
        }
        if self.awaited.is_lost(id) && self.members.others().is_empty() {
            return Err(NotReceived(self.name_of(id)));
        }
        let receipt = self.awaited.until(|| !self.is_awaited(id));
        let _looked_at_below = timeout(RECEIPT_WAIT, receipt).await;

        // The settings that have arrived meanwhile may say that the client's name is that of another volume.
        if self.is_awaited(id) || self.live_id_of(id.clone()) != *id {
            return Err(NotReceived(self.name_of(id)));
        }
        Ok(())
    }

    /// Like [`Self::require`], for a command that would take a volume that has not arrived for an empty one.
    pub fn require_received(&self, name: Option<VolumeName>) -> CommandResult<Arc<Volume>> {
        let id = name.unwrap_or_else(|| self.default_id());
        if self.awaited.is_lost(&id) {
            return Err(CommandError::failed(self.describe_loss(&id)));
        }
        if self.is_awaited(&id) {
            return Err(NotReceived(self.name_of(&id)).into());
        }
        self.require(Some(id))
    }

    /// Waits briefly until this node knows which volumes the cell has.
    pub async fn await_list(&self) -> Result<(), NotReceived> {
        let arrival = self.awaited.until(|| !self.awaited.withholds_list());
        let waited = timeout(RECEIPT_WAIT, arrival).await;
        waited.map_err(|_| NotReceived(self.options.volume.clone()))
    }

    /// Lists the open volumes, and those that this node is about to open.
    pub fn list_expected(&self) -> BTreeSet<VolumeName> {
        let mut ids = self.list_unopened();
        ids.extend(self.all().iter().map(|volume| volume.name().clone()));

        let peers = self.members.peers();
        let states = peers.map(|peers| peers.states_with_keys(|key| key.starts_with(HEADS_PREFIX)));
        let keys = states
            .into_iter()
            .flatten()
            .flat_map(|(_, state)| state.into_keys());
        let gossiped = keys.filter_map(|key| key.strip_prefix(HEADS_PREFIX)?.parse().ok());
        for id in BTreeSet::<VolumeName>::from_iter(gossiped) {
            if !ids.contains(&id) && self.stores(&id) && self.is_awaited(&id) {
                ids.insert(id);
            }
        }
        ids
    }

    /// Returns whether anything here shows that a volume is not a new one. Blocking.
    pub(super) fn may_exist_elsewhere(&self, id: &VolumeName) -> bool {
        let folders = KnownFolders::of(&self.options.state).read();
        // The first volume of a cell has no record of its creation.
        id.as_str() == config::VOLUME
            || self.is_known(id)
            || folders.is_ok_and(|folders| folders.iter().any(|folder| folder.volume == *id))
    }

    fn has_gossiped_heads(&self, id: &VolumeName) -> bool {
        let key = format!("{HEADS_PREFIX}{id}");
        let is_gossiped = |peer| {
            let peers = self.members.peers();
            peers.is_some_and(|peers| peers.state_value(peer, &key).is_some())
        };
        self.members.connected().into_iter().any(is_gossiped)
    }

    /// Returns the warning about a volume that has not been received, for `cellfs mount` and the status.
    pub fn describe_awaited(&self, id: &VolumeName) -> Option<String> {
        if !self.is_awaited(id) {
            return None;
        }
        if self.awaited.is_lost(id) {
            return Some(self.describe_loss(id));
        }
        let remedy = if self.members.has_connected_peers() {
            "wait until a member has sent it"
        } else if self.members.require_administrator().is_err() {
            "connect to a member. If all others are permanently gone, copy your files out of the folder"
        } else {
            "connect to a member. If all others are permanently gone, run: cellfs node forget NODE"
        };
        Some(format!(
            "volume {} is incomplete: this node has not received it yet, so its folder lacks files and shares even \
             what the cell's .cellfsignore names, and git, HTTP, SFTP and exports must wait; {remedy}",
            self.name_of(id)
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_outlast_a_restart_and_end_one_by_one() {
        let state = tempfile::tempdir().unwrap();
        let marks = AwaitedMarks(state.path());
        let [old, new]: [VolumeName; 2] = ["old", "new"].map(|name| name.parse().unwrap());
        fs::create_dir_all(state.path().join("volumes/old")).unwrap();
        assert!(!marks.includes(&old).unwrap());

        marks.begin_join().unwrap();
        assert!(marks.includes(&new).unwrap());
        let awaited = AwaitedVolumes::load(state.path()).unwrap();
        assert!(awaited.lacks_list() && awaited.is_marked(&old) && !awaited.is_marked(&new));

        awaited.note_list().unwrap();
        assert!(marks.includes(&old).unwrap() && !marks.includes(&new).unwrap());
        awaited.unmark(&old).unwrap();
        assert!(!marks.includes(&old).unwrap());
    }
}
