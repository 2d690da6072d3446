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
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::config::NodeOptions;
use cellfs_base::encoding::{DecodeError, EncodeError};
use cellfs_base::format::RESTART_STATE;
use cellfs_base::id::VolumeName;
use cellfs_base::mount_options::MountOptions;
use cellfs_base::sync::lock;
use cellfs_base::sys;
use cellfs_base::volume_limits::VolumeLimits;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::restart::{CHECKS_SETTINGS, TAKES_OVER};
use cellfs_interfaces::fuse::{FuseMount, MountRestartState, devices};
use cellfs_services::copies::keep::rules::PinRules;
use cellfs_services::copies::promises::book::PromiseBook;
use cellfs_services::retention::clocks::SaveOccasion;
use cellfs_services::volumes::MountedFolders as _;
use cellfs_services::volumes::content_disk::ContentDisk;
use cellfs_volume::Volume;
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

impl NodeRestartState {
    /// Appends the mounts' levels, locks and covered directories to the record. An older release ignores the extra bytes.
    fn encode(&self) -> Result<Vec<u8>, EncodeError> {
        let levels: Vec<_> = self.mounts.iter().map(|(_, m)| m.options.level).collect();
        let locks: Vec<_> = self.mounts.iter().map(|(_, m)| &m.locks).collect();
        let covered: Vec<_> = self.mounts.iter().map(|(_, m)| m.covered).collect();
        postcard::to_vec(&(self, levels, locks, covered))
    }

    fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let (mut record, rest) = postcard::take_from_bytes::<Self>(bytes)?;
        let (levels, rest): (Vec<_>, _) = postcard::take_from_bytes(rest).unwrap_or_default();
        let (locks, rest): (Vec<_>, _) = postcard::take_from_bytes(rest).unwrap_or_default();
        let covered: Vec<_> = postcard::from_bytes(rest).unwrap_or_default();
        for ((_, mount), covered) in record.mounts.iter_mut().zip(covered) {
            mount.covered = covered;
        }
        for ((_, mount), locks) in record.mounts.iter_mut().zip(locks) {
            mount.locks = locks;
        }
        for ((_, mount), level) in record.mounts.iter_mut().zip(levels) {
            mount.options.level = level;
        }
        Ok(record)
    }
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
        let record = record.and_then(|b| NodeRestartState::decode(&b).map_err(|e| e.to_string()));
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

/// Checks that `program` supports the current restart format. Returns its `version --json`.
fn ask_version(program: &Path) -> CommandResult<Value> {
    let name = program.display();
    let cannot = |why: String| {
        CommandError::failed(format!("{name} cannot take over: {why}")).hint(
            "stop this node and start the new version; programs lose their open files: cellfs \
             umount --all",
        )
    };
    let out = Command::new(program)
        .args(["version", "--json"])
        .output()
        .map_err(|e| cannot(e.to_string()))?;
    let said: Value = serde_json::from_slice(&out.stdout)
        .map_err(|_| cannot("it is not a cellfs binary".to_owned()))?;
    if said["disk"]["handed"] != RESTART_STATE {
        return Err(cannot("its handover format is incompatible".to_owned()));
    }
    Ok(said)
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

    let (mount, level): (MountOptions, _) =
        serde_json::from_slice(&output.stdout).map_err(CommandError::bug)?;
    if has_mounts && (MountOptions { level, ..mount }) != options.mount {
        let what =
            "the node keeps running: a restart cannot change the options of a mounted folder";
        return Err(CommandError::usage(what)
            .hint("undo the change of `options`, or run cellfs umount --all and mount again"));
    }
    Ok(())
}

/// Refuses a program that would fail on a state file after the exec, and names every such file.
fn check_state_files(
    program: &Path,
    formats: &Value,
    state: &Path,
    volumes: &[PathBuf],
) -> CommandResult<()> {
    let known = |name: &str| formats[name].as_u64().unwrap_or(0);
    let mut files: Vec<_> = volumes
        .iter()
        .map(|volume| PinRules::path_in(volume))
        .collect();
    files.retain(|file| !PinRules::is_readable_by(known("pins"), file));
    let promises = PromiseBook::path_in(state);
    let stored = std::fs::read(&promises).unwrap_or_default();
    if stored
        .first()
        .is_some_and(|version| u64::from(*version) > known("promises"))
    {
        files.push(promises);
    }
    if files.is_empty() {
        return Ok(());
    }

    let files: Vec<_> = files
        .iter()
        .map(|file| file.display().to_string())
        .collect();
    let name = program.display();
    let files = files.join(" and ");
    let what = format!("{name} cannot take over: it is too old to read {files}");
    Err(CommandError::failed(what).hint(format!(
        "while no other node drops a copy or leaves, stop this node, remove {files}, start the \
         older version, and repeat each `cellfs copies pin` and `cellfs copies drop`; programs lose their open \
         files: cellfs umount --all"
    )))
}

impl NodeInner {
    /// Refuses a program that would miss this node's content, or ignore a quota or a protection.
    fn check_storage_features(&self, program: &Path, formats: &Value) -> CommandResult<()> {
        if !formats["content-dir"].is_null() {
            return Ok(());
        }
        let is_limited =
            |volume: &Arc<Volume>| volume.limits().current() != VolumeLimits::default();
        let (feature, hint) = if ContentDisk(&self.cell.options.state).status().is_some() {
            ("a second disk", "use release 0.2.0 or later on this node")
        } else if self.cell.volumes.all().iter().any(is_limited) {
            (
                "quotas and protected volumes",
                "first run cellfs volume quota none and cellfs volume protect --off for each volume",
            )
        } else {
            return Ok(());
        };
        let name = program.display();
        let what = format!("{name} cannot take over: it is too old for {feature}");
        Err(CommandError::failed(what).hint(hint))
    }

    /// Pauses the mounts, freezes the volumes and writes the restart state. Blocking.
    pub(super) fn prepare_restart(&self, program: PathBuf) -> CommandResult<()> {
        let version = ask_version(&program)?;
        self.check_storage_features(&program, &version["disk"])?;
        if version["checks_settings"] == true {
            check_settings(
                &program,
                &self.cell.options,
                !self.folders.list().is_empty(),
            )?;
        }

        let check_files = || {
            self.rule_switch.check_program(&program, &version["disk"])?;
            let volumes = self.cell.volumes.all();
            let dirs: Vec<_> = volumes
                .iter()
                .map(|volume| volume.dir().to_owned())
                .collect();
            check_state_files(&program, &version["disk"], &self.cell.options.state, &dirs)
        };
        check_files()?;
        self.folders.prune_dead_mounts();
        let mounts = lock(&self.folders.mounts);
        // Checked under the lock, because a concurrent restart holds the lock until it has succeeded.
        if self.cell.members.is_leaving() || self.cell.stop.is_cancelled() {
            return Err(ending_error());
        }
        if !mounts.iter().all(FuseMount::can_be_handed_over) {
            return Err(CommandError::failed(
                "this kernel cannot keep folders mounted during a restart: Linux 6.9 is required",
            )
            .hint("programs lose their open files: cellfs umount --all, then mount again"));
        }

        // An older release would answer every lock with "not implemented", and write without a lease.
        let has_ordered = self
            .cell
            .volumes
            .all()
            .iter()
            .any(|volume| !volume.ordered().directories().is_empty());
        if version["disk"]["ordering"].is_null()
            && (has_ordered || mounts.iter().any(FuseMount::sees_locks))
        {
            let what = format!(
                "{} cannot take over: it is too old to keep locks and ordered directories",
                program.display()
            );
            return Err(CommandError::failed(what).hint(
                "end all ordering with cellfs order --off; then stop this node with cellfs umount --all, and start the older version",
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

        // Pausing can take long, and a promise or a pin made meanwhile converts its file.
        check_files()?;
        let mut pending = lock(&self.pending_restart);
        if self.cell.stop.is_cancelled() {
            return Err(ending_error());
        }

        let failed =
            |e: std::io::Error| CommandError::failed(format!("cannot prepare the handover: {e}"));
        if version["disk"]["state-text"].is_null() {
            super::state_check::make_texts_bare(&self.cell.options.state).map_err(failed)?;
        }
        let mut devices = devices().map_err(failed)?;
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
        let bytes = record.encode().map_err(CommandError::bug)?;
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
                Ok(m) => {
                    // An earlier release has remembered no folder.
                    self.remember_folder(m.dir(), m.volume().name(), handed.options);
                    self.folders.insert(m);
                }
                Err(e) => {
                    tracing::error!(dir = %handed.dir.display(), error = %e.what, "cannot take over a mount");
                }
            }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_program_is_refused_with_all_files_that_it_cannot_read() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path();
        let volumes = [dir.path().to_owned()];
        let check = |format: u8| {
            let formats = serde_json::json!({"promises": format, "pins": format});
            check_state_files(Path::new("cellfs"), &formats, state, &volumes)
        };
        assert!(check(1).is_ok());
        std::fs::write(PromiseBook::path_in(state), [1, 0]).unwrap();
        assert!(check(1).is_ok());
        std::fs::write(PromiseBook::path_in(state), [2, 0]).unwrap();
        assert!(check(1).unwrap_err().what.ends_with("/promises"));
        std::fs::write(PinRules::path_in(state), [2, 0]).unwrap();
        let hint = check(1).unwrap_err().hint.unwrap();
        assert!(hint.contains("/pins and ") && hint.contains("/promises, start"));
        assert!(check(2).is_ok());
    }
}
