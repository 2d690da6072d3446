//! Mounting and unmounting.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use fuser::{BackgroundSession, Config, MountOption, Session, SessionACL};
use rustix::fs::{CWD, Mode, OFlags};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, UnmountFlags, fsconfig_create,
    fsconfig_set_flag, fsconfig_set_string, fsmount, fsopen, move_mount,
};
use serde::{Deserialize, Serialize};

use super::notify::KernelInvalidator;
use super::{FuseAdapter, SharedMountState, resume};
use crate::base::dead_mount;
use crate::base::mount_options::MountOptions;
use crate::base::sys;
use crate::fs::{CallerCredentials, VolumeFs};
use crate::volume::inode::InodeNumber;
use crate::volume::{MountId, Volume};

/// Number of FUSE worker threads per mount.
const WORKERS: usize = 4;
/// How long an attempt to pause a mount blocks new requests while waiting for the current requests.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// How long requests are served between attempts to pause.
const DRAIN_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Why a folder could not be mounted.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MountError {
    /// FUSE is not available.
    #[error("this machine has no FUSE: {0}")]
    NoFuse(String),
    /// The kernel or fusermount3 refused.
    #[error("cannot mount on {}: {why}", dir.display())]
    Refused {
        /// The mount point.
        dir: PathBuf,
        /// The reported error.
        why: String,
    },
}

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
    session: Option<BackgroundSession>,
}

/// The state that the next process needs to take over a mount.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MountHandover {
    /// The mount point.
    pub dir: PathBuf,
    /// The mount options. Their level is not serialized.
    pub options: MountOptions,
    /// The `/dev/fuse` descriptor.
    pub device: RawFd,
    offered: u64,
    handles: u64,
    backings: Vec<(InodeNumber, u32, u32)>,
}

impl FuseMount {
    /// Mounts a volume on `dir` and returns once the mount is usable.
    ///
    /// # Errors
    /// See [`MountError`].
    pub fn new(
        volume: Arc<Volume>,
        dir: &Path,
        id: MountId,
        options: MountOptions,
        is_node_read_only: bool,
    ) -> Result<Self, MountError> {
        if !Path::new("/dev/fuse").exists() {
            return Err(MountError::NoFuse("/dev/fuse does not exist".to_owned()));
        }
        let refused = |e: io::Error| refused(dir, &e);
        let shared = Arc::new(SharedMountState {
            is_node_read_only,
            sync_level: options.level,
            ..SharedMountState::default()
        });
        let (adapter, mut config) = adapter(&volume, id, options, &shared);
        let session = if rustix::process::geteuid().is_root() {
            let source = format!("cellfs:{}", volume.name());
            let device = mount_as_root(dir, &source, options).map_err(refused)?;
            let acl = config.acl;
            Session::from_fd(adapter, device, acl, config)
        } else {
            config.mount_options = fusermount_options(format!("cellfs:{}", volume.name()), options);
            // fusermount3 cannot replace a mount atomically.
            if dead_mount::is_dead(dir) {
                detach(dir).map_err(refused)?;
            }
            Session::new(adapter, dir, &config)
        };
        let session = session.map_err(refused)?;
        Self::start_session(session, volume, dir, (id, options), shared)
    }

    /// Resumes a mount of the previous process on the inherited `device`.
    ///
    /// # Errors
    /// See [`MountError`]. The mount is dead after a failure.
    pub fn take_over(
        volume: Arc<Volume>,
        id: MountId,
        handover: &MountHandover,
        device: OwnedFd,
        is_node_read_only: bool,
    ) -> Result<Self, MountError> {
        let (dir, options) = (handover.dir.as_path(), handover.options);
        let refused = |e: io::Error| refused(dir, &e);
        let shared = Arc::new(SharedMountState {
            is_node_read_only,
            sync_level: options.level,
            ..SharedMountState::default()
        });
        shared.handles.store(handover.handles, Ordering::Relaxed);
        let (adapter, config) = adapter(&volume, id, options, &shared);
        let session = resume::session(adapter, &device, handover.offered, config.acl, config);
        let session = session.map_err(refused)?;
        resume::resend(&device).map_err(refused)?;
        shared.backings.take_over(device, &handover.backings);
        Self::start_session(session, volume, dir, (id, options), shared)
    }

    fn start_session(
        session: Session<FuseAdapter>,
        volume: Arc<Volume>,
        dir: &Path,
        (id, options): (MountId, MountOptions),
        shared: Arc<SharedMountState>,
    ) -> Result<Self, MountError> {
        let refused = |e: io::Error| refused(dir, &e);
        let device = resume::device_of(&session);
        shared.device.enable_polling(device);
        shared.mount.follow(dir, options);
        let session = session.spawn().map_err(refused)?;
        let invalidator = KernelInvalidator::start(
            session.notifier(),
            (volume.clone(), id),
            shared.events.clone(),
        )
        .map_err(refused)?;
        let reader = VolumeFs::new(volume.clone(), id, true, mount_owner());
        shared
            .events
            .start(reader, dir, session.notifier())
            .map_err(refused)?;
        let _it_is_set_once = shared.pages.set(session.notifier());
        volume.watch(id, Arc::new(invalidator));
        Ok(Self {
            id,
            dir: dir.to_owned(),
            volume,
            options,
            shared,
            device,
            session: Some(session),
        })
    }

    /// Returns whether the kernel can resend requests, as required for a handover.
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
    pub fn hand_over(&self) -> io::Result<MountHandover> {
        let connection = sys::duplicate(self.device)?;
        Ok(MountHandover {
            dir: self.dir.clone(),
            options: self.options,
            device: self.device,
            offered: self.shared.offered.load(Ordering::Relaxed),
            handles: self.shared.handles.load(Ordering::Relaxed),
            backings: self.shared.backings.hand_over(connection),
        })
    }

    /// Returns the mount point.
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

    /// Whether the folder is still on its directory. Open files can keep a detached mount alive.
    #[must_use]
    pub fn is_attached(&self) -> bool {
        self.shared.mount.is_attached()
    }

    /// Returns whether the FUSE session is running. False after an external `umount`.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        self.session
            .as_ref()
            .is_some_and(|s| !s.guard.is_finished())
    }

    /// Detaches the mount. Open files stay usable until closed or until the node stops.
    ///
    /// # Errors
    /// Fails if `umount2` fails.
    pub fn unmount(mut self) -> io::Result<()> {
        let done = if self.is_alive() && self.is_attached() {
            detach(&self.dir)
        } else {
            Ok(())
        };
        self.volume.unwatch(self.id);
        if let Some(s) = self.session.take() {
            // The session's destructor would wait for open files and unmount again, possibly
            // hitting a newer mount.
            std::mem::forget(s);
        }
        done
    }
}

fn refused(dir: &Path, e: &io::Error) -> MountError {
    MountError::Refused {
        dir: dir.to_owned(),
        why: e.to_string(),
    }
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
    volume: &Arc<Volume>,
    id: MountId,
    options: MountOptions,
    shared: &Arc<SharedMountState>,
) -> (FuseAdapter, Config) {
    let owner = mount_owner();
    // The kernel enforces `ro`, and a remount can lift it without telling the node.
    let fs = VolumeFs::new(volume.clone(), id, shared.is_node_read_only, owner);
    let mut config = Config::default();
    config.n_threads = Some(WORKERS);
    config.clone_fd = true;
    config.acl = match owner.uid == 0 || options.allow_other {
        true => SessionACL::All,
        false => SessionACL::Owner,
    };
    (FuseAdapter::new(fs, shared.clone()), config)
}

/// Detaches the mount on `dir`, even if busy or dead.
///
/// # Errors
/// Returns the error of `umount2` or `fusermount3`.
pub fn detach(dir: &Path) -> io::Result<()> {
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
            Err(io::Error::other(
                String::from_utf8_lossy(&out.stderr).trim().to_owned(),
            ))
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
        match options.read_only {
            true => MountOption::RO,
            false => MountOption::RW,
        },
    ];
    for (wanted, option) in [
        (options.no_exec, MountOption::NoExec),
        (options.no_atime, MountOption::NoAtime),
        // `fusermount3` 3.14 rejects `nodiratime`, so the node applies that option itself.
        (options.sync, MountOption::Sync),
    ] {
        out.extend(wanted.then_some(option));
    }
    out
}

/// Mounts on `dir` with the type `fuse.cellfs` and returns the FUSE connection. fuser's own mount
/// code would use the plain type `fuse`, which does not identify the mount.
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
    ] {
        if wanted {
            fsconfig_set_flag(&fs, flag)?;
        }
    }
    fsconfig_create(&fs)?;
    let mut attributes = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV;
    for (wanted, attribute) in [
        (options.read_only, MountAttrFlags::MOUNT_ATTR_RDONLY),
        (options.no_exec, MountAttrFlags::MOUNT_ATTR_NOEXEC),
        (options.no_atime, MountAttrFlags::MOUNT_ATTR_NOATIME),
        (options.no_dir_atime, MountAttrFlags::MOUNT_ATTR_NODIRATIME),
    ] {
        if wanted {
            attributes |= attribute;
        }
    }
    attach(
        &fsmount(&fs, FsMountFlags::FSMOUNT_CLOEXEC, attributes)?,
        dir,
    )?;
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
