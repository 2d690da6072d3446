//! Mounting and unmounting.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cellfs_base::consistency::ConsistencyLevel;
use cellfs_base::container;
use cellfs_base::dead_mount;
use cellfs_base::mount_options::MountOptions;
use cellfs_base::path::VolumePath;
use cellfs_base::sync::lock;
use cellfs_base::{mount_table, sys};
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_volume::committing::mapped_stores;
use cellfs_volume::fs::{CallerCredentials, VolumeFs};
use cellfs_volume::inodes::inode::InodeNumber;
use cellfs_volume::inodes::locks::FileLock;
use cellfs_volume::{MountId, Volume};
use fuser::{BackgroundSession, Config, MountOption, Session, SessionACL};
use rustix::fs::{CWD, Mode, OFlags};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, UnmountFlags, fsconfig_create,
    fsconfig_set_flag, fsconfig_set_string, fsmount, fsopen, move_mount,
};
use serde::{Deserialize, Serialize};

use super::backing::InheritedBacking;
use super::covered::{CoveredDirectory, open_covered};
use super::mount_failure::{CONTAINER_HINT, describe_failure};
use super::notify::KernelInvalidator;
use super::{FuseAdapter, SharedMountState, resume};

/// Number of FUSE worker threads per mount.
pub(super) const WORKERS: usize = 4;
/// How long an attempt to pause a mount blocks new requests while waiting for the current requests.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// How long requests are served between attempts to pause.
const DRAIN_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A mounted volume. Call [`FuseMount::unmount`] to unmount.
#[derive(Debug)]
pub struct FuseMount {
    id: MountId,
    dir: PathBuf,
    volume: Arc<Volume>,
    options: MountOptions,
    shared: Arc<SharedMountState>,
    /// The `/dev/fuse` descriptor.
    device: RawFd,
    session: BackgroundSession,
}

/// The state that the next process needs to take over a mount.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MountRestartState {
    /// The mount point.
    pub dir: PathBuf,
    /// The mount options.
    pub options: MountOptions,
    /// The `/dev/fuse` descriptor.
    pub device: RawFd,
    offered: u64,
    handles: u64,
    backings: Vec<InheritedBacking>,
    locks: Vec<(InodeNumber, FileLock)>,
    /// The descriptor of the covered directory.
    pub covered: Option<RawFd>,
}

impl FuseMount {
    /// Mounts a volume on `dir` and returns once the mount is usable.
    ///
    /// # Errors
    /// Fails without FUSE, or if the kernel or `fusermount3` refuses.
    pub fn new(
        volume: Arc<Volume>,
        dir: &Path,
        id: MountId,
        options: MountOptions,
        is_node_read_only: bool,
    ) -> CommandResult<Self> {
        if !Path::new("/dev/fuse").exists() {
            let error = CommandError::failed("this machine has no FUSE: /dev/fuse does not exist");
            return Err(error.hint(if container::is_inside() {
                CONTAINER_HINT
            } else {
                "load the module: modprobe fuse"
            }));
        }

        let refused = |e: io::Error| describe_failure(dir, options, &e);
        let source = format!("{}{}", mount_table::SOURCE_PREFIX, volume.name());
        let (adapter, mut config) = adapter(volume, id, options, is_node_read_only);
        let is_root = rustix::process::geteuid().is_root();
        // fusermount3 cannot replace a mount atomically.
        if !is_root && dead_mount::is_dead(dir) {
            detach(dir).map_err(refused)?;
        }
        *lock(&adapter.shared.covered) = open_covered(dir).map(CoveredDirectory::new);
        let session = if is_root {
            let device = mount_as_root(dir, &source, options).map_err(refused)?;
            Session::from_fd(adapter.clone(), device, config.acl, config)
        } else {
            config.mount_options = fusermount_options(source, options);
            Session::new(adapter.clone(), dir, &config)
        };
        let session = session.map_err(refused)?;
        Self::start_session(session, adapter, dir, id, options).map_err(refused)
    }

    /// Gives a mount its locks back. All mounts need theirs before the first one resumes.
    pub fn restore_locks(volume: &Arc<Volume>, id: MountId, saved: &MountRestartState) {
        locks_of(volume, id).restore_locks(&saved.locks);
    }

    /// Resumes a mount of the previous process on the inherited `device`.
    ///
    /// # Errors
    /// Fails if the kernel refuses. The mount is dead after a failure.
    pub fn take_over(
        volume: Arc<Volume>,
        id: MountId,
        saved: &MountRestartState,
        device: OwnedFd,
        covered: Option<OwnedFd>,
        is_node_read_only: bool,
    ) -> CommandResult<Self> {
        let dir = saved.dir.as_path();
        let options = saved.options;
        let refused = |e: io::Error| describe_failure(dir, options, &e);
        let (adapter, config) = adapter(volume, id, options, is_node_read_only);
        let shared = &adapter.shared;
        let covered = covered.or_else(|| open_covered(dir));
        *lock(&shared.covered) = covered.map(CoveredDirectory::new);
        shared.handles.store(saved.handles, Ordering::Relaxed);
        let session = resume::session(adapter.clone(), &device, saved.offered, config);
        let session = session.map_err(refused)?;
        resume::resend(&device).map_err(refused)?;
        shared.backings.take_over(device, &saved.backings);
        Self::start_session(session, adapter, dir, id, options).map_err(refused)
    }

    /// Starts the threads of a session that serves a clone of `adapter`.
    fn start_session(
        session: Session<FuseAdapter>,
        adapter: FuseAdapter,
        dir: &Path,
        id: MountId,
        options: MountOptions,
    ) -> io::Result<Self> {
        let volume = adapter.fs.volume().clone();
        let shared = adapter.shared;
        let device = session.as_fd().as_raw_fd();
        shared.backings.probe(session.as_fd(), volume.content_dir());
        shared.mappable.note_inherited(volume.list_cached_writers());
        shared.device.enable_polling(device);
        shared.mount.follow(dir, options);
        let session = session.spawn()?;
        let kernel = session.notifier();
        let events = &shared.events;
        let reader = VolumeFs::new(volume.clone(), id, mount_owner()).into_read_only();
        let invalidator =
            KernelInvalidator::start(kernel, device, reader.clone(), id, events.clone())?;
        events.start(reader, dir, session.notifier())?;
        let _it_is_set_once = shared.pages.set(session.notifier());
        volume.mounts.add(id, Arc::new(invalidator));
        Ok(Self {
            id,
            dir: dir.to_owned(),
            volume,
            options,
            shared,
            device,
            session,
        })
    }

    /// Returns whether the kernel can resend requests, as required for a restart in place.
    #[must_use]
    pub fn can_be_handed_over(&self) -> bool {
        self.shared.offered.load(Ordering::Relaxed) & resume::OFFERS_RESEND != 0
    }

    /// Drains the requests in progress and blocks new requests until [`Self::unpause`]. Returns
    /// false on timeout, typically because a request is waiting for remote content.
    #[must_use]
    pub fn pause(&self, timeout: Duration) -> bool {
        let began = Instant::now();
        self.shared.events.suspend();
        while !self.shared.gate.close(DRAIN_TIMEOUT) {
            if began.elapsed() > timeout {
                self.shared.events.resume();
                return false;
            }
            std::thread::sleep(DRAIN_RETRY_DELAY);
        }
        true
    }

    /// Undoes [`Self::pause`].
    pub fn unpause(&self) {
        self.shared.gate.open();
        self.shared.events.resume();
    }

    /// Returns the state for the next process. The mount must be paused.
    ///
    /// # Errors
    /// Fails if the process is out of descriptors.
    pub fn prepare_restart(&self) -> io::Result<MountRestartState> {
        let connection = sys::duplicate(self.device)?;
        Ok(MountRestartState {
            dir: self.dir.clone(),
            options: self.options,
            device: self.device,
            offered: self.shared.offered.load(Ordering::Relaxed),
            handles: self.shared.handles.load(Ordering::Relaxed),
            backings: self.shared.backings.prepare_restart(connection),
            locks: locks_of(&self.volume, self.id).list_locks(),
            covered: None,
        })
    }

    /// Returns the directory below the folder, if it is within reach.
    #[must_use]
    pub fn covered(&self) -> Option<Arc<CoveredDirectory>> {
        lock(&self.shared.covered).clone()
    }

    /// Returns whether a program that the node cannot see has asked for a lock.
    pub(super) fn has_unseen_lockers(&self) -> bool {
        self.shared.has_unseen_lockers.load(Ordering::Relaxed)
    }

    pub(super) fn id(&self) -> MountId {
        self.id
    }

    /// Returns whether no request is in progress.
    pub(super) fn is_idle(&self) -> bool {
        self.shared.gate.is_empty()
    }

    /// Looks up the mount point in `table`. Returns the former path if the folder has another one now.
    pub(super) fn follow_move(&mut self, table: &[mount_table::MountEntry]) -> Option<PathBuf> {
        if !self.is_alive() {
            return None;
        }
        let dir = self
            .shared
            .mount
            .locate(table)
            .filter(|dir| *dir != self.dir)?;
        self.shared.events.set_mount_point(&dir);
        Some(std::mem::replace(&mut self.dir, dir))
    }

    /// Returns the mount point, as the node has last seen it.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the mounted volume.
    #[must_use]
    pub fn volume(&self) -> &Arc<Volume> {
        &self.volume
    }

    /// Whether writes are refused.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.shared.is_node_read_only || self.shared.mount.is_read_only()
    }

    /// The nodes that `fsync` waits for.
    #[must_use]
    pub fn sync_level(&self) -> ConsistencyLevel {
        self.shared.sync_level
    }

    /// Whether the folder is still on its directory. Open files can keep a detached mount alive.
    #[must_use]
    pub fn is_attached(&self) -> bool {
        self.shared.mount.is_attached()
    }

    /// Returns whether the FUSE session is running. False after an external `umount`.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        !self.shared.has_ended()
    }

    /// Detaches the mount. Open files stay usable until closed or until the node stops.
    ///
    /// # Errors
    /// Fails if `umount2` fails.
    pub fn unmount(self) -> io::Result<()> {
        // The kernel would send these stores only later, when the node may have stopped.
        if self.is_alive()
            && let Err(error) = mapped_stores::collect(&self.volume, VolumePath::ROOT)
        {
            tracing::warn!(dir = %self.dir.display(), %error, "cannot collect the stores to mapped files");
        }
        let done = if self.is_alive() && self.is_attached() {
            detach(&self.dir)
        } else {
            Ok(())
        };
        self.volume.mounts.remove(self.id);
        self.shared.release_covered();
        // The session's destructor would wait for open files and unmount again, possibly hitting a
        // newer mount.
        std::mem::forget(self.session);
        done
    }
}

fn locks_of(volume: &Arc<Volume>, id: MountId) -> VolumeFs {
    VolumeFs::new(volume.clone(), id, mount_owner()).into_read_only()
}

fn mount_owner() -> CallerCredentials {
    CallerCredentials {
        uid: rustix::process::geteuid().as_raw(),
        gid: rustix::process::getegid().as_raw(),
        umask: 0,
    }
}

/// Builds the adapter and the session configuration.
fn adapter(
    volume: Arc<Volume>,
    id: MountId,
    options: MountOptions,
    is_node_read_only: bool,
) -> (FuseAdapter, Config) {
    let owner = mount_owner();
    // The kernel enforces `ro`, and a remount can lift it without telling the node.
    let mut fs = VolumeFs::new(volume, id, owner);
    if is_node_read_only {
        fs = fs.into_read_only();
    }
    let shared = Arc::new(SharedMountState {
        is_node_read_only,
        sync_level: options.level,
        syncs_directories: options.dir_sync,
        ..SharedMountState::default()
    });
    let mut config = Config::default();
    config.n_threads = Some(WORKERS);
    config.clone_fd = true;
    config.acl = if owner.uid == 0 || options.allow_other {
        SessionACL::All
    } else {
        SessionACL::Owner
    };
    (FuseAdapter { fs, shared }, config)
}

/// Detaches the mount on `dir`, even if busy or dead.
///
/// # Errors
/// Returns the error of `umount2` or `fusermount3`.
fn detach(dir: &Path) -> io::Result<()> {
    match rustix::mount::unmount(dir, UnmountFlags::DETACH) {
        Ok(()) => Ok(()),
        Err(rustix::io::Errno::PERM) => {
            let out = Command::new("fusermount3")
                .args(["-u", "-z", "--"])
                .arg(dir)
                .output()?;
            if out.status.success() {
                return Ok(());
            }
            let why = String::from_utf8_lossy(&out.stderr);
            Err(io::Error::other(why.trim()))
        }
        Err(e) => Err(e.into()),
    }
}

/// Returns the options for mounting through `fusermount3`, as an unprivileged user.
fn fusermount_options(source: String, options: MountOptions) -> Vec<MountOption> {
    let mut out = vec![
        MountOption::FSName(source),
        MountOption::Subtype("cellfs".to_owned()),
        MountOption::DefaultPermissions,
        if options.read_only {
            MountOption::RO
        } else {
            MountOption::RW
        },
    ];
    out.extend(options.no_exec.then_some(MountOption::NoExec));
    out.extend(options.no_atime.then_some(MountOption::NoAtime));
    // `fusermount3` 3.14 rejects `nodiratime`, so the node applies that option itself.
    out.extend(options.sync.then_some(MountOption::Sync));
    out.extend(options.dir_sync.then_some(MountOption::DirSync));
    if options.no_sym_follow {
        out.push(MountOption::CUSTOM("nosymfollow".to_owned()));
    }
    out
}

/// Mounts on `dir` with the type `fuse.cellfs` and returns the FUSE connection. fuser's own mount
/// code cannot replace a dead mount atomically.
fn mount_as_root(dir: &Path, source: &str, options: MountOptions) -> io::Result<OwnedFd> {
    let device = rustix::fs::open("/dev/fuse", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?;
    let fs = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
    let number = device.as_raw_fd().to_string();
    for (key, value) in [
        ("source", source),
        ("subtype", "cellfs"),
        ("fd", &number),
        ("rootmode", "40000"),
        ("user_id", "0"),
        ("group_id", "0"),
    ] {
        fsconfig_set_string(&fs, key, value)?;
    }
    for (wanted, flag) in [
        (true, "default_permissions"),
        (true, "allow_other"),
        (options.read_only, "ro"),
        (options.sync, "sync"),
        (options.dir_sync, "dirsync"),
    ] {
        if wanted {
            fsconfig_set_flag(&fs, flag)?;
        }
    }
    fsconfig_create(&fs)?;
    let mut attributes = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV;
    attributes.set(MountAttrFlags::MOUNT_ATTR_RDONLY, options.read_only);
    attributes.set(MountAttrFlags::MOUNT_ATTR_NOEXEC, options.no_exec);
    attributes.set(MountAttrFlags::MOUNT_ATTR_NOATIME, options.no_atime);
    attributes.set(MountAttrFlags::MOUNT_ATTR_NODIRATIME, options.no_dir_atime);
    attributes.set(
        MountAttrFlags::MOUNT_ATTR_NOSYMFOLLOW,
        options.no_sym_follow,
    );
    let mount = fsmount(&fs, FsMountFlags::FSMOUNT_CLOEXEC, attributes)?;
    attach(&mount, dir)?;
    Ok(device)
}

/// Attaches a mount at `dir`, atomically replacing a dead mount. Programs must not see the
/// underlying directory, because files written there would be hidden a moment later.
fn attach(mount: &OwnedFd, dir: &Path) -> io::Result<()> {
    let put = |how| {
        let how = how | MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
        move_mount(mount, "", CWD, dir, how)
    };
    if dead_mount::is_dead(dir) {
        let beneath = put(MoveMountFlags::MOVE_MOUNT_BENEATH);
        detach(dir)?;
        match beneath {
            Ok(()) => return Ok(()),
            // MOVE_MOUNT_BENEATH requires Linux 6.5.
            Err(e) => tracing::debug!(error = %e, "cannot replace the dead mount atomically"),
        }
    }
    Ok(put(MoveMountFlags::empty())?)
}
