//! The volumes of this node, with what the services cache for each.
//!
//! Invariant: a volume is opened at most once. No other lock is taken under the lock of the failures.
//! Threads: any, but opening blocks.

pub mod admission;
mod attribute_warnings;
pub mod awaited;
pub mod commands;
pub mod content_disk;
mod created;
mod damaged;
pub mod git_setup;
pub mod incoming_room;
pub mod large_file_index;
pub mod left_behind;
pub mod local_paths;
pub mod lost;
pub mod names;
mod publish;
pub mod reports;
mod store_warnings;
pub mod syncthing;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, RwLock, Weak};
use std::time::{Duration, Instant};
use std::{fmt, io};

use cellfs_base::config::NodeOptions;
use cellfs_base::damage_notes::DamageNotes;
use cellfs_base::disk_reserve::DiskReserve;
use cellfs_base::durable;
use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::jobs::Jobs;
use cellfs_base::kernel::RestartMethod;
use cellfs_base::sync::{lock, read_lock, write_lock};
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_past::VolumeHistory;
use cellfs_programs::syncthing::SyncthingIndex;
use cellfs_volume::committing::latest_rules::adopt_latest_rules;
use cellfs_volume::error::VolumeError;
use cellfs_volume::rules::attribute_scan::AttributeScanner;
use cellfs_volume::{Volume, VolumeResult};
use tempfile::NamedTempFile;
use tokio::sync::Notify;
use tokio::time::timeout;

use self::awaited::AwaitedVolumes;
use self::large_file_index::{LargeFileIndex, LargeFileIndexError};
use self::reports::MountStatus;
use crate::blocking::Blocking;
use crate::members::MemberService;
use crate::members::state_keys::SETTINGS_KEY;
use crate::roles::RoleService;
use crate::settings::SettingsService;

/// The longest wait for an arrival, after which the caller checks again.
const ARRIVAL_WAIT: Duration = Duration::from_millis(100);
/// How long an unknown volume waits for the settings of the member that announced it.
pub(crate) const SETTINGS_WAIT: Duration = Duration::from_millis(2500);
/// Maximum number of volumes per node, so a peer cannot fill the disk with empty volumes.
pub(crate) const VOLUMES_MAX: usize = 1024;

// Each volume gossips its heads under one key. Membership and tags need keys too.
const _: () = assert!(
    VOLUMES_MAX + cellfs_gossip::limits::KEYS_MAX + 256 <= cellfs_network::peers::STATE_KEYS_MAX
);

/// Opens the volumes of this node, and finds them by name.
pub struct VolumeService {
    /// The settings with which the node was started.
    pub options: Arc<NodeOptions>,
    pub(crate) members: Arc<MemberService>,
    pub(crate) settings: Arc<SettingsService>,
    /// The roles of the members, such as the hosts of each volume.
    pub roles: Arc<RoleService>,
    /// The room that the node holds back for a full disk.
    pub reserve: Arc<DiskReserve>,
    /// What this node has yet to receive for the first time.
    pub awaited: AwaitedVolumes,
    pub(crate) wiring: Weak<dyn VolumeWiring>,
    pub(crate) state: VolumeTable,
}

impl fmt::Debug for VolumeService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VolumeService").finish_non_exhaustive()
    }
}

/// The open volumes.
#[derive(Default)]
pub(crate) struct VolumeTable {
    volumes: RwLock<BTreeMap<VolumeName, Arc<Volume>>>,
    chunker: Arc<large_file_index::chunker::FileChunker>,
    /// Held while opening a volume.
    opening: Mutex<()>,
    /// Why volumes on disk could not be opened.
    open_failures: Mutex<BTreeMap<VolumeName, String>>,
    damaged: damaged::DamagedVolumes,
    /// When this node first heard of each volume that it has not opened.
    announced: Mutex<BTreeMap<VolumeName, Instant>>,
    /// Signalled when commits or large files have arrived from other nodes.
    arrivals: Notify,
    large_file_indexes: Mutex<BTreeMap<VolumeName, Arc<LargeFileIndex>>>,
    histories: Mutex<BTreeMap<VolumeName, VolumeHistory>>,
    syncthing_indexes: Mutex<BTreeMap<VolumeName, Arc<Mutex<SyncthingIndex>>>>,
    attribute_scanners: Mutex<BTreeMap<VolumeName, AttributeScanner>>,
}

/// Where the first commits of a volume come from, if this node has no directory for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum VolumeOrigin {
    ThisNode,
    OtherMembers,
}

/// Connects a volume to the services above this one.
pub trait VolumeWiring: Send + Sync {
    /// Opens the volume in `dir`, with its listener and its ways to other nodes. Blocking.
    fn open(&self, dir: &Path, name: &VolumeName) -> VolumeResult<Arc<Volume>>;

    /// Tells the services of a volume that has entered the table. Blocking.
    fn announce(&self, name: &VolumeName);

    /// Enters the new large files of the view into the volume's index. Blocking.
    fn scan_large_files(&self, volume: &Arc<Volume>) -> VolumeResult<()>;
}

/// How long a question waits while many hidden originals are compared with the list of adopted files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HiddenFilesWait {
    /// About a second. The previous result then counts.
    Brief,
    /// Until the comparison has ended.
    UntilCompared,
}

/// The folders on which volumes are mounted.
pub trait MountedFolders: Send + Sync {
    /// Returns the state of each mounted folder.
    fn list(&self) -> Vec<MountStatus>;

    /// Returns a warning for each folder that hides files. Blocking.
    fn describe_hidden_files(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns a warning for each folder of `volume` that hides files which no adoption has taken in. Blocking.
    fn describe_unadopted_files(&self, _volume: &Volume, _wait: HiddenFilesWait) -> Vec<String> {
        Vec::new()
    }

    /// Lists the folders that hide files, without looking at those files. Blocking.
    fn list_hiding_files(&self) -> Vec<PathBuf> {
        Vec::new()
    }

    /// Returns a warning for each mount that an earlier run has left dead. Blocking.
    fn describe_dead_mounts(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns a warning for each folder in which a program has locked a file that the node cannot see.
    fn describe_unseen_programs(&self) -> Vec<String> {
        Vec::new()
    }

    /// Unmounts every folder. Blocking.
    fn unmount_all(&self);
}

impl VolumeService {
    /// Starts the job that opens created volumes. The volumes on disk must be open, and no gateway
    /// may serve yet.
    pub fn start(self: &Arc<Self>, jobs: &Jobs) {
        if let Err(error) = std::fs::remove_dir_all(self.uploads_dir())
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, "cannot remove the uploads of an earlier run");
        }
        jobs.spawn_for("volumes", self, Self::open_created);
    }

    /// Returns the directory for files that no later run needs.
    fn uploads_dir(&self) -> PathBuf {
        // No volume can have this name.
        self.dir().join(".uploads")
    }

    /// Creates a temporary file for content on its way to a volume that this node lacks. Blocking.
    pub fn create_transit_file(&self) -> io::Result<NamedTempFile> {
        let dir = self.uploads_dir();
        if !dir.is_dir() {
            durable::create_dirs_with_mode(&dir, 0o700)?;
        }
        NamedTempFile::new_in(dir)
    }

    /// Returns whether this node has a volume, or is to get it.
    pub fn stores(&self, name: &VolumeName) -> bool {
        self.get(name).is_some() || self.roles.hosts_volume(self.members.id(), name)
    }

    /// Returns the volumes that could not be opened, each with a message for `cellfs status`.
    pub fn open_failures(&self) -> MutexGuard<'_, BTreeMap<VolumeName, String>> {
        lock(&self.state.open_failures)
    }

    /// Opens a volume of the cell. If the volume is new on this node, clients wait until it has been received. Blocking.
    pub fn open(&self, name: &VolumeName) -> CommandResult<Arc<Volume>> {
        self.open_from(name, VolumeOrigin::OtherMembers)
    }

    /// Opens the volume that a user has named, which is a new and empty one if nothing is known of it. Blocking.
    pub fn open_or_create(&self, name: &VolumeName) -> CommandResult<Arc<Volume>> {
        self.open_from(name, self.find_origin(name))
    }

    /// Blocking.
    fn find_origin(&self, name: &VolumeName) -> VolumeOrigin {
        if self.may_exist_elsewhere(name) {
            VolumeOrigin::OtherMembers
        } else {
            VolumeOrigin::ThisNode
        }
    }

    /// Opens or creates a volume, and remembers a failure. Blocking.
    fn open_from(&self, name: &VolumeName, origin: VolumeOrigin) -> CommandResult<Arc<Volume>> {
        let result = self.try_open(name, origin);
        let dir = self.dir().join(name.as_str());
        match result {
            Err(failure) if dir.exists() && self.state.damaged.contains(name) => {
                let remedy = damaged::describe_remedy(&dir);
                let message = format!("{}; {remedy}", failure.what);
                self.open_failures().insert(name.clone(), message);
                Err(failure.hint(remedy))
            }
            Err(failure) if dir.exists() => {
                let message = format!(
                    "{}. Repair {}, then run: {}",
                    failure.what,
                    dir.display(),
                    RestartMethod::of_this_kernel().steps()
                );
                self.open_failures().insert(name.clone(), message);
                let hint = format!(
                    "if files in {} are damaged, get out what is readable with cellfs volume export DIR --volume {name}; then move that \
                     directory away, and other members send the volume again",
                    dir.display()
                );
                Err(failure.hint(hint))
            }
            result => {
                self.open_failures().remove(name);
                result
            }
        }
    }

    /// Returns the directory that holds all volumes.
    pub fn dir(&self) -> PathBuf {
        self.options.state.join("volumes")
    }

    /// Returns the open volume with the given name.
    pub fn get(&self, name: &VolumeName) -> Option<Arc<Volume>> {
        let v = read_lock(&self.state.volumes);
        v.get(name).cloned()
    }

    /// Returns the open volumes.
    pub fn all(&self) -> Vec<Arc<Volume>> {
        let v = read_lock(&self.state.volumes);
        v.values().cloned().collect()
    }

    /// Opens a volume, creating the volume if necessary. Blocking.
    fn try_open(&self, name: &VolumeName, origin: VolumeOrigin) -> CommandResult<Arc<Volume>> {
        let _guard = lock(&self.state.opening);
        if let Some(v) = self.get(name) {
            return Ok(v);
        }
        self.check_may_open(name)?;
        self.state.damaged.refuse_during_repair(name)?;
        if self.all().len() >= VOLUMES_MAX {
            return Err(CommandError::failed(format!(
                "this node has reached the limit of {VOLUMES_MAX} volumes"
            )));
        }

        let wiring = self.wiring.upgrade();
        let wiring = wiring.ok_or_else(|| CommandError::failed("the node is shutting down"))?;
        let dir = self.dir().join(name.as_str());
        let is_new = dir.try_exists().is_ok_and(|exists| !exists);
        let may_have_history =
            origin == VolumeOrigin::OtherMembers && !self.members.others().is_empty();
        if is_new && (may_have_history || self.awaited.lacks_list()) {
            self.awaited.mark(name)?;
        }
        let v = self.open_at(&*wiring, &dir, name).inspect_err(|_| {
            // Half a new volume would count as a damaged one, which is never tried again.
            if is_new {
                let _it_may_not_exist = std::fs::remove_dir_all(&dir);
            }
        })?;
        if self.has_lost_all_commits(&v) {
            // A later attempt must not find this thread still writing the journal.
            self.awaited
                .mark_lost(name)
                .inspect_err(|_| drop(v.stop()))?;
        }
        v.is_lost
            .store(self.awaited.is_lost(name), Ordering::Release);
        write_lock(&self.state.volumes).insert(name.clone(), v.clone());
        wiring.announce(name);
        self.awaited.note_opening();
        Ok(v)
    }

    fn open_at(
        &self,
        wiring: &dyn VolumeWiring,
        dir: &Path,
        name: &VolumeName,
    ) -> CommandResult<Arc<Volume>> {
        git_setup::sweep(&dir.join("git")).map_err(CommandError::failed)?;
        let opened = wiring.open(dir, name);
        self.state.damaged.note_attempt(name, opened.as_ref().err());
        let v = opened
            .map_err(|e| CommandError::failed(format!("volume {name} cannot be opened: {e}")))?;
        if self.members.is_read_only {
            v.write_stops.refuse_commits();
        }
        adopt_latest_rules(&v);

        let exe = std::env::current_exe()?;
        if let Err(e) = git_setup::configure(v.repo.path(), &exe) {
            // A later attempt must not find this thread still writing the journal.
            v.stop()?;
            return Err(CommandError::failed(format!(
                "volume {name} cannot be opened: {e}"
            )));
        }
        Ok(v)
    }

    /// Returns a volume's large-file index, opening the index on first use. Blocking.
    pub fn large_file_index(
        &self,
        volume: &Arc<Volume>,
    ) -> Result<Arc<LargeFileIndex>, LargeFileIndexError> {
        let mut all = lock(&self.state.large_file_indexes);
        if let Some(s) = all.get(volume.name()) {
            return Ok(s.clone());
        }
        // An index of a closed volume would outlive it, and create its directory again.
        if !self
            .get(volume.name())
            .is_some_and(|open| Arc::ptr_eq(&open, volume))
        {
            return Err(VolumeError::Stopped.into());
        }
        let s = Arc::new(LargeFileIndex::open(
            volume.clone(),
            self.state.chunker.clone(),
        )?);
        all.insert(volume.name().clone(), s.clone());
        Ok(s)
    }

    /// Returns the named or the default volume, and fails unless that volume is open.
    pub fn require(&self, name: Option<VolumeName>) -> CommandResult<Arc<Volume>> {
        let name = name.unwrap_or_else(|| self.default_id());
        if let Some(why) = self.open_failures().get(&name) {
            return Err(CommandError::failed(why));
        }
        self.get(&name).ok_or_else(|| {
            if let Err(removed) = self.refuse_if_removed(&name) {
                return removed;
            }
            if !self.roles.hosts_volume(self.members.id(), &name) {
                return CommandError::failed(format!(
                    "volume {name} is not on this node; `cellfs volume list` names the nodes that store it"
                ))
                .hint(match self.roles.volume_hosts(&name) {
                    Some(hosts) if hosts.private => "run the command on one of them".to_owned(),
                    _ => format!("mount it first: cellfs mount DIR --volume {name}"),
                });
            }
            CommandError::failed(format!("there is no volume {name} here")).hint("list the volumes: cellfs volume list")
        })
    }

    /// Returns a reader of the volume's past states.
    pub fn history(&self, v: &Volume) -> VolumeHistory {
        let mut all = lock(&self.state.histories);
        all.entry(v.name().clone())
            .or_insert_with(|| VolumeHistory::with_stored_index(v.repo.clone()))
            .clone()
    }

    /// Wakes the callers of [`Self::check_or_wait`].
    pub fn note_arrival(&self) {
        self.state.arrivals.notify_waiters();
    }

    /// Waits for new commits or content, or for a moment. `check` runs after the wait is armed, so
    /// no change is missed; the wait is skipped if `check` returns a value.
    pub async fn check_or_wait<T>(&self, check: impl Future<Output = Option<T>>) -> Option<T> {
        let mut arrival = std::pin::pin!(self.state.arrivals.notified());
        arrival.as_mut().enable();
        let found = check.await;
        if found.is_none() {
            let _checked_again = timeout(ARRIVAL_WAIT, arrival).await;
        }
        found
    }

    /// Returns whether this node is to fetch the commits of a volume that `peer` has announced.
    pub fn follows(&self, volume: &VolumeName, peer: NodeId) -> bool {
        if self.get(volume).is_some() {
            return true;
        }
        // The setting that restricts a new volume may arrive a moment after the volume's heads.
        let theirs = self
            .members
            .peers()
            .and_then(|peers| peers.state_value(peer, SETTINGS_KEY));
        if theirs
            .is_some_and(|digest| digest != format!("{:032x}", self.settings.current().digest()))
        {
            let mut announced = lock(&self.state.announced);
            if announced.len() < VOLUMES_MAX
                && announced
                    .entry(volume.clone())
                    .or_insert_with(Instant::now)
                    .elapsed()
                    < SETTINGS_WAIT
            {
                return false;
            }
        }
        self.roles.hosts_volume(self.members.id(), volume)
    }

    /// Fails if the volume has been removed.
    pub fn refuse_if_removed(&self, id: &VolumeName) -> CommandResult<()> {
        if !self.roles.is_removed(id) {
            return Ok(());
        }
        let name = self.name_of(id);
        let hint = match self.live_id_of(name.clone()) {
            live if live == *id => {
                format!("to start an empty volume of that name: cellfs volume create {name}")
            }
            live => format!("to mean the later volume of that name, call it {live}"),
        };
        Err(CommandError::refused(format!("volume {name} was removed")).hint(hint))
    }

    /// Returns a warning for each removed volume that is still here.
    pub fn describe_removed(&self) -> Vec<String> {
        let mut kept = self.all();
        kept.retain(|volume| self.roles.is_removed(volume.name()));
        let describe = |volume: &Arc<Volume>| {
            let name = self.name_of(volume.name());
            let reason = if volume.limits.current().is_protected {
                format!(
                    "it is protected. To give it up, run: cellfs volume protect --off --volume {name}"
                )
            } else {
                format!(
                    "it is in use, comes from a backup, or has later changes, local paths, uploads or files that \
                     were set aside. Copy what you need, then run: cellfs volume remove {name}"
                )
            };
            format!(
                "volume {name} was removed, and is no longer synced. This node keeps it, because {reason}"
            )
        };
        kept.iter().map(describe).collect()
    }

    /// Returns a warning for each loss that the node has found in its files. Blocking.
    pub fn describe_damage(&self) -> Vec<String> {
        let mut dirs = std::collections::BTreeSet::from([self.options.state.clone()]);
        for volume in self.all() {
            dirs.insert(volume.dir().to_owned());
            dirs.extend([volume.content_dir().to_owned(), volume.dir().join("lfs")]);
        }
        let notes = dirs.iter().map(|dir| DamageNotes::in_dir(dir));
        notes.flat_map(|notes| notes.list_warnings()).collect()
    }

    /// Frees the room that the node holds back, if the disk is full. Commands that delete call this first.
    pub async fn make_room(self: &Arc<Self>) -> CommandResult<()> {
        self.blocking(|this| {
            this.reserve.release_if_full();
            // A volume that was opened on the full disk takes no change before its recovery is stored.
            for volume in this.all() {
                volume.make_room();
            }
            Ok(())
        })
        .await
    }

    /// Frees what is cached for a closed volume.
    pub fn forget(&self, id: &VolumeName) {
        lock(&self.state.large_file_indexes).remove(id);
        lock(&self.state.histories).remove(id);
        lock(&self.state.syncthing_indexes).remove(id);
        lock(&self.state.attribute_scanners).remove(id);
    }

    /// Closes a volume, and deletes it from this node if `may_go` holds once all its writes are committed.
    /// Returns whether the volume is gone. Blocking.
    pub fn delete(&self, id: &VolumeName, may_go: impl Fn(&Volume) -> bool) -> CommandResult<bool> {
        let disk = content_disk::ContentDisk(&self.options.state);
        disk.require_presence()?;
        let guard = lock(&self.state.opening);
        let closed = write_lock(&self.state.volumes).remove(id);
        if let Some(volume) = closed {
            let is_stopped = volume.stop().is_ok();
            self.forget(id);
            if !is_stopped || !may_go(&volume) {
                drop((guard, volume));
                return self.open(id).map(|_| false);
            }
        }
        if !self.dir().join(id.as_str()).exists() {
            disk.remove_volume(id)?;
            return Ok(true);
        }

        // After a crash, a node without other members would report the volume as lost.
        if self.members.others().is_empty() {
            cellfs_commits::state_files::expected::remove(&self.options.state)?;
        }
        // After a crash, half a volume must not be opened.
        durable::create_dirs_with_mode(&self.uploads_dir(), 0o700)?;
        let trash = self.uploads_dir().join(id.as_str());
        std::fs::rename(self.dir().join(id.as_str()), &trash)?;
        std::fs::File::open(self.dir())?.sync_all()?;
        drop(guard);
        self.open_failures().remove(id);
        self.awaited.unmark(id)?;
        std::fs::remove_dir_all(trash)?;
        disk.remove_volume(id)?;
        Ok(true)
    }

    /// Refuses to create a removed volume, or a private volume on a node that is not one of its hosts.
    fn check_may_open(&self, volume: &VolumeName) -> CommandResult<()> {
        if self.dir().join(volume.as_str()).exists() {
            return Ok(());
        }
        self.refuse_if_removed(volume)?;
        let is_private = self
            .roles
            .volume_hosts(volume)
            .is_some_and(|hosts| hosts.private);
        if !is_private || self.roles.hosts_volume(self.members.id(), volume) {
            return Ok(());
        }
        let names = self.roles.host_names(volume).unwrap_or_default().join(", ");
        Err(CommandError::refused(format!("volume {volume} may be mounted only on these nodes: {names}"))
            .hint(format!("use one of them, or repeat without --private: cellfs volume create {volume} --nodes LIST")))
    }
}
