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

use super::notify::Notices;
use super::{Adapter, Shared, resume};
use crate::base::dead_mount;
use crate::base::mount_options::MountOptions;
use crate::base::sys;
use crate::fs::{Caller, Fs};
use crate::volume::inode::Ino;
use crate::volume::{MountId, Volume};

/// Threads that answer the kernel.
const WORKERS: usize = 4;
/// How long new requests wait for those that are worked on, when a mount is to be still.
const STILL_WITHIN: Duration = Duration::from_millis(500);
/// And how long those that wait are served before it is tried again.
const BREATH: Duration = Duration::from_millis(100);

/// Why a folder could not be mounted.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MountError {
    /// No FUSE on this machine.
    #[error("this machine has no FUSE: {0}")]
    NoFuse(String),
    /// The kernel or fusermount3 refused.
    #[error("cannot mount on {}: {why}", dir.display())]
    Refused {
        /// Where.
        dir: PathBuf,
        /// Why.
        why: String,
    },
}

/// A mounted volume. Dropping it leaves the mount to [`Mount::unmount`].
#[derive(Debug)]
pub struct Mount {
    id: MountId,
    dir: PathBuf,
    volume: Arc<Volume>,
    options: MountOptions,
    shared: Arc<Shared>,
    /// The number of the descriptor that leads to the kernel.
    device: RawFd,
    session: Option<BackgroundSession>,
}

/// A mount for the process after this one.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HandedMount {
    /// Where it is.
    pub dir: PathBuf,
    options: MountOptions,
    /// The descriptor that leads to the kernel.
    pub device: RawFd,
    offered: u64,
    handles: u64,
    backings: Vec<(Ino, u32, u32)>,
}

impl Mount {
    /// Mounts a volume on `dir` and returns when the kernel answers for it.
    ///
    /// # Errors
    /// See [`MountError`].
    pub fn new(
        volume: Arc<Volume>,
        dir: &Path,
        id: MountId,
        options: MountOptions,
    ) -> Result<Self, MountError> {
        if !Path::new("/dev/fuse").exists() {
            return Err(MountError::NoFuse("/dev/fuse does not exist".to_owned()));
        }
        let refused = |e: io::Error| refused(dir, &e);
        let shared = Arc::new(Shared::default());
        let (adapter, mut config) = adapter(&volume, id, options, &shared);
        let session = if rustix::process::geteuid().is_root() {
            let source = format!("cellfs:{}", volume.name());
            let device = mount_as_root(dir, &source, options).map_err(refused)?;
            let acl = config.acl;
            Session::from_fd(adapter, device, acl, config)
        } else {
            config.mount_options = by_helper(format!("cellfs:{}", volume.name()), options);
            // By the helper there is no way to put one mount in the place of another.
            if dead_mount::is_dead(dir) {
                detach(dir).map_err(refused)?;
            }
            Session::new(adapter, dir, &config)
        };
        let session = session.map_err(refused)?;
        Self::begin(session, volume, dir, (id, options), shared)
    }

    /// Goes on with a mount of the process before this one, whose `device` this is.
    ///
    /// # Errors
    /// See [`MountError`]. The mount is dead then.
    pub fn take_over(
        volume: Arc<Volume>,
        id: MountId,
        handed: &HandedMount,
        device: OwnedFd,
    ) -> Result<Self, MountError> {
        let (dir, options) = (handed.dir.as_path(), handed.options);
        let refused = |e: io::Error| refused(dir, &e);
        let shared = Arc::new(Shared::default());
        shared.handles.store(handed.handles, Ordering::Relaxed);
        let (adapter, config) = adapter(&volume, id, options, &shared);
        let session = resume::session(adapter, &device, handed.offered, config.acl, config);
        let session = session.map_err(refused)?;
        resume::resend(&device).map_err(refused)?;
        shared.backings.take_over(device, &handed.backings);
        Self::begin(session, volume, dir, (id, options), shared)
    }

    fn begin(
        session: Session<Adapter>,
        volume: Arc<Volume>,
        dir: &Path,
        (id, options): (MountId, MountOptions),
        shared: Arc<Shared>,
    ) -> Result<Self, MountError> {
        let refused = |e: io::Error| refused(dir, &e);
        let device = resume::device_of(&session);
        shared.door.watch(device);
        shared.mount.follow(dir, options);
        let session = session.spawn().map_err(refused)?;
        let notices = Notices::start(
            session.notifier(),
            (volume.clone(), id),
            shared.events.clone(),
        )
        .map_err(refused)?;
        let reader = Fs::new(volume.clone(), id, true, mount_owner());
        shared
            .events
            .start(reader, dir, session.notifier())
            .map_err(refused)?;
        let _it_is_set_once = shared.pages.set(session.notifier());
        volume.watch(id, Arc::new(notices));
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

    /// Whether another process could go on with it: the kernel has to know how.
    #[must_use]
    pub fn can_be_handed_over(&self) -> bool {
        self.shared.offered.load(Ordering::Relaxed) & resume::OFFERS_RESEND != 0
    }

    /// Waits until no request is worked on, and begins no more until [`Self::go_on`]. False if that
    /// took too long: a program waits for bytes that are elsewhere.
    #[must_use]
    pub fn be_still(&self, patience: Duration) -> bool {
        let began = Instant::now();
        self.shared.events.suspend();
        while !self.shared.gate.close(STILL_WITHIN) {
            if began.elapsed() > patience {
                self.shared.events.resume();
                return false;
            }
            std::thread::sleep(BREATH);
        }
        true
    }

    /// Ends [`Self::be_still`].
    pub fn go_on(&self) {
        self.shared.gate.open();
        self.shared.events.resume();
    }

    /// What the next process needs to go on with it. While it is still.
    ///
    /// # Errors
    /// When there are no descriptors left.
    pub fn hand_over(&self) -> io::Result<HandedMount> {
        let connection = sys::duplicate(self.device)?;
        Ok(HandedMount {
            dir: self.dir.clone(),
            options: self.options,
            device: self.device,
            offered: self.shared.offered.load(Ordering::Relaxed),
            handles: self.shared.handles.load(Ordering::Relaxed),
            backings: self.shared.backings.hand_over(connection),
        })
    }

    /// Where it is mounted.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The volume that is mounted.
    #[must_use]
    pub fn volume(&self) -> &Arc<Volume> {
        &self.volume
    }

    /// Whether writes are refused.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.shared.mount.is_read_only()
    }

    /// Whether the folder is still on its directory. Open files can keep a detached mount alive.
    #[must_use]
    pub fn is_attached(&self) -> bool {
        self.shared.mount.is_attached()
    }

    /// Whether the kernel still sends requests: false after a `umount` by somebody else.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        self.session
            .as_ref()
            .is_some_and(|s| !s.guard.is_finished())
    }

    /// Takes the folder away. Programs that still have files open keep them until they close
    /// them or the node ends.
    ///
    /// # Errors
    /// As `umount2`.
    pub fn unmount(mut self) -> io::Result<()> {
        let done = if self.is_alive() && self.is_attached() {
            detach(&self.dir)
        } else {
            Ok(())
        };
        self.volume.unwatch(self.id);
        if let Some(s) = self.session.take() {
            // Its destructor would unmount once more, by then perhaps somebody else's mount,
            // and would wait for open files.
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

fn mount_owner() -> Caller {
    Caller {
        uid: rustix::process::geteuid().as_raw(),
        gid: rustix::process::getegid().as_raw(),
        umask: 0,
    }
}

/// What answers the kernel, and how it is to be asked.
fn adapter(
    volume: &Arc<Volume>,
    id: MountId,
    options: MountOptions,
    shared: &Arc<Shared>,
) -> (Adapter, Config) {
    let owner = mount_owner();
    // The kernel enforces `ro`, and a remount can lift it without telling the node.
    let fs = Fs::new(volume.clone(), id, false, owner);
    let mut config = Config::default();
    config.n_threads = Some(WORKERS);
    config.clone_fd = true;
    config.acl = match owner.uid == 0 || options.allow_other {
        true => SessionACL::All,
        false => SessionACL::Owner,
    };
    (Adapter::new(fs, shared.clone()), config)
}

/// Detaches whatever is mounted on `dir`, also when it is in use or dead.
///
/// # Errors
/// As `umount2`, or what `fusermount3` said.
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

/// The same for `fusermount3`, by whom an ordinary user mounts.
fn by_helper(source: String, options: MountOptions) -> Vec<MountOption> {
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

/// Mounts on `dir`, with a type of our own (`fuse.cellfs`) by which others know the mount; the
/// adapter's own way leaves it a plain `fuse`. Gives the connection to the kernel.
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

/// Puts a mount on `dir`, in the place of a dead one if that is there. Programs never see what is below
/// them: what they wrote there would be hidden a moment later.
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
            // Before Linux 6.5.
            Err(e) => tracing::debug!(error = %e, "the folder was without a mount for a moment"),
        }
    }
    Ok(put(MoveMountFlags::empty())?)
}
