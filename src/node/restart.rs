//! Restarts the node with the currently installed binary while applications keep files open.
//!
//! The process calls `exec`, and so keeps the process id and the FUSE descriptors. Mounts are
//! paused and volumes frozen first; new requests queue in the kernel. The restart state is written
//! to files named `handed`, in the state directory and beside every repository.
//!
//! Invariant: a failure before [`exec_successor`] rolls everything back. Afterwards either the new
//! process serves the mounts, or the mounts are dead as after a kill. No acknowledged write is lost
//! in either case. Threads: a blocking thread of the runtime, then the main task.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use cellfs_base::config::NodeOptions;
use cellfs_base::format::RESTART_STATE;
use cellfs_base::id::VolumeName;
use cellfs_base::mount_options::MountOptions;
use cellfs_base::sync::lock;
use cellfs_base::{process_facts, sys};
use cellfs_cell::volumes::MountedFolders as _;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::restart::{CHECKS_SETTINGS, TAKES_OVER};
use cellfs_interfaces::fuse::{FuseMount, MountRestartState};
use cellfs_retention::clocks::SaveOccasion;
use cellfs_volume::recovery::restart::FrozenVolume;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::NodeInner;

/// Name of the restart file in the state directory.
const RESTART_FILE: &str = "handed";
/// How long to wait for requests blocked on large-file content.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(45);

#[derive(Debug, Serialize, Deserialize)]
struct NodeRestartState {
    /// The bound address. The port is reused if the configured port is 0.
    listen: SocketAddr,
    volumes: BTreeSet<VolumeName>,
    mounts: Vec<(VolumeName, MountRestartState)>,
    /// Every FUSE descriptor, since any descriptor may have unanswered requests, and the covered directories.
    devices: Vec<RawFd>,
}

/// A prepared restart. The volumes stay frozen until the value is dropped.
#[derive(Debug)]
pub(super) struct PendingRestart {
    program: PathBuf,
    devices: Vec<RawFd>,
    _covered: Vec<OwnedFd>,
    _volumes: Vec<FrozenVolume>,
}

/// State inherited from the previous process.
#[derive(Debug, Default)]
pub(super) struct InheritedState {
    pub(super) volumes: BTreeSet<VolumeName>,
    pub(super) mounts: InheritedMounts,
}

#[derive(Debug, Default)]
pub(super) struct InheritedMounts {
    all: Vec<(VolumeName, MountRestartState)>,
    devices: BTreeMap<RawFd, OwnedFd>,
}

impl InheritedState {
    /// Reads and deletes the restart file, and adopts the previous port. Ignores the file unless
    /// the process was started by a restart.
    pub(super) fn read(options: &mut NodeOptions) -> Self {
        let path = options.state.join(RESTART_FILE);
        let bytes = std::fs::read(&path);
        if bytes.is_ok()
            && let Err(e) = std::fs::remove_file(&path)
        {
            tracing::warn!(error = %e, "cannot remove the handover file");
        }
        if !cellfs_control::restart::takes_over() {
            return Self::default();
        }

        let record = bytes.map_err(|e| e.to_string());
        let record = record.and_then(|bytes| {
            postcard::from_bytes::<NodeRestartState>(&bytes).map_err(|e| e.to_string())
        });
        match record {
            Ok(r) => {
                if options.listen.port() == 0 {
                    options.listen.set_port(r.listen.port());
                }
                // Take ownership before the descriptor numbers can be reused.
                let own = |n: &RawFd| Some((*n, sys::inherit(*n).ok()?));
                let mounts = InheritedMounts {
                    all: r.mounts,
                    devices: r.devices.iter().filter_map(own).collect(),
                };
                Self {
                    volumes: r.volumes,
                    mounts,
                }
            }
            Err(error) => {
                tracing::error!(error, "folders cannot be taken over");
                Self::default()
            }
        }
    }
}

/// The error for a restart or a stop that another one has preceded.
pub(super) fn ending_error() -> CommandError {
    CommandError::failed("the node is already restarting or shutting down")
        .hint("see whether it runs with cellfs status, then repeat the command")
}

/// Checks that `program` has the same restart format.
fn check_format(program: &Path) -> CommandResult<()> {
    let name = program.display();
    let cannot = |why: String| CommandError::failed(format!("{name} cannot take over: {why}"));
    let out = Command::new(program)
        .args(["version", "--json"])
        .output()
        .map_err(|e| cannot(e.to_string()))?;
    let said: Value = serde_json::from_slice(&out.stdout)
        .map_err(|_| cannot("it is not a cellfs binary".to_owned()))?;
    if said["disk"]["handed"] != RESTART_STATE {
        return Err(cannot("its handover format is incompatible".to_owned()));
    }
    Ok(())
}

/// Lets `program` read the settings now. After the exec, a wrong one would leave the folders dead.
fn check_settings(program: &Path, options: &NodeOptions, has_mounts: bool) -> CommandResult<()> {
    let held = [Some(options.listen), options.ssh.listen]
        .into_iter()
        .flatten();
    let held = Vec::from_iter(held.map(|address| address.to_string()));
    let output = crate::cli::repeat_start(program, options)
        .env(CHECKS_SETTINGS, held.join(" "))
        .output()?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        let why = said
            .lines()
            .next()
            .unwrap_or_default()
            .trim_start_matches("Error: ");
        return Err(
            CommandError::usage(format!("the node keeps running: {why}"))
                .hint("correct the setting, and restart again"),
        );
    }

    let mount: MountOptions = serde_json::from_slice(&output.stdout).map_err(CommandError::bug)?;
    if has_mounts && mount != options.mount {
        let what =
            "the node keeps running: a restart cannot change the options of a mounted folder";
        return Err(CommandError::usage(what)
            .hint("undo the change of `options`, or run cellfs node stop and mount again"));
    }
    Ok(())
}

impl NodeInner {
    /// Pauses the mounts, freezes the volumes and writes the restart state. Blocking.
    ///
    /// A refusal has no hint if only a stop and a new start help. The command then lists those steps.
    pub(super) fn prepare_restart(&self, program: PathBuf) -> CommandResult<()> {
        check_format(&program)?;
        let has_mounts = !self.folders.list().is_empty();
        check_settings(&program, &self.cell.options, has_mounts)?;

        self.folders.prune_dead_mounts();
        let mounts = lock(&self.folders.mounts);
        // Checked under the lock, because a concurrent restart holds the lock until it has succeeded.
        if self.cell.members.is_leaving() || self.cell.stop.is_cancelled() {
            return Err(ending_error());
        }
        if !mounts.iter().all(FuseMount::can_be_handed_over) {
            return Err(CommandError::failed(
                "this kernel cannot keep folders mounted during a restart: Linux 6.9 is required",
            ));
        }

        let mut paused = PausedMounts(Vec::new());
        for m in mounts.iter() {
            if !m.pause(PAUSE_TIMEOUT) {
                return Err(CommandError::failed(format!(
                    "a program waits for other nodes in {}",
                    m.dir().display()
                ))
                .hint("cellfs status names what is missing; try again later"));
            }
            paused.0.push(m);
        }

        let mut volumes = Vec::new();
        for v in self.cell.volumes.all() {
            volumes.push(v.freeze().map_err(|e| {
                CommandError::failed(format!(
                    "volume {}: cannot commit pending writes: {e}",
                    v.name()
                ))
                .hint("cellfs status")
            })?);
        }

        self.retention.clocks.save_times(SaveOccasion::Shutdown);

        let mut pending = lock(&self.pending_restart);
        if self.cell.stop.is_cancelled() {
            return Err(ending_error());
        }

        let failed =
            |e: std::io::Error| CommandError::failed(format!("cannot prepare the handover: {e}"));
        let mut devices = process_facts::list_fuse_devices().map_err(failed)?;
        let mut covered = Vec::new();
        let mut handed = Vec::new();
        for m in mounts.iter() {
            let mut saved = m.prepare_restart().map_err(failed)?;
            if let Some(directory) = m.covered() {
                let descriptor = directory.duplicate().map_err(failed)?;
                saved.covered = Some(descriptor.as_raw_fd());
                covered.push(descriptor);
            }
            devices.extend(saved.covered);
            handed.push((m.volume().name().clone(), saved));
        }

        let record = NodeRestartState {
            listen: self.cell.options.listen,
            volumes: self
                .cell
                .volumes
                .all()
                .iter()
                .map(|v| v.name().clone())
                .collect(),
            mounts: handed,
            devices: devices.clone(),
        };
        let bytes = postcard::to_vec(&record).map_err(CommandError::bug)?;
        std::fs::write(self.cell.options.state.join(RESTART_FILE), bytes).map_err(failed)?;
        // The restart state is complete: keep the mounts paused when the guard drops.
        paused.0.clear();
        let next = PendingRestart {
            program,
            devices,
            _covered: covered,
            _volumes: volumes,
        };
        *pending = Some(next);
        self.cell.stop.cancel();
        Ok(())
    }

    /// Resumes serving the previous process's mounts. Blocking.
    pub(super) fn take_over_mounts(&self) {
        let InheritedMounts { all, mut devices } = { std::mem::take(&mut *lock(&self.inherited)) };
        let all = Vec::from_iter(all.into_iter().map(|(name, handed)| {
            let volume = self.cell.volumes.open(&name);
            let id = self.folders.next_mount_number();
            volume
                .iter()
                .for_each(|volume| FuseMount::restore_locks(volume, id, &handed));
            (volume, id, handed)
        }));
        for (volume, id, handed) in all {
            let Some(device) = devices.remove(&handed.device) else {
                continue;
            };
            let covered = handed.covered.and_then(|number| devices.remove(&number));
            let read_only = self.cell.options.read_only;
            let done = volume
                .and_then(|v| FuseMount::take_over(v, id, &handed, device, covered, read_only));
            match done {
                Ok(m) => self.folders.insert(m),
                Err(e) => {
                    tracing::error!(dir = %handed.dir.display(), error = %e.what, "cannot take over a mount");
                }
            }
        }
        for volume in self.cell.volumes.all() {
            volume.end_take_over();
        }
        // The kernel has resent the requests pending on the remaining descriptors.
        drop(devices);
    }
}

/// Paused mounts, resumed on drop.
struct PausedMounts<'a>(Vec<&'a FuseMount>);

impl Drop for PausedMounts<'_> {
    fn drop(&mut self) {
        self.0.iter().for_each(|m| m.unpause());
    }
}

/// Replaces the process with the new binary. Returns only on failure.
pub(super) fn exec_successor(next: &PendingRestart, options: &NodeOptions) -> CommandError {
    for number in &next.devices {
        if let Err(e) = sys::clear_cloexec(*number) {
            tracing::warn!(error = %e, "cannot hand over a descriptor");
        }
    }
    let error = crate::cli::repeat_start(&next.program, options)
        .env(TAKES_OVER, std::process::id().to_string())
        .exec();
    CommandError::failed(format!("{}: {error}", next.program.display()))
}
