//! Replaces folders by plain files, for `cellfs umount --export` and `cellfs node leave --export`.
//!
//! Each step runs for all folders before the next one begins, so a failure before the first unmount leaves every folder as
//! it was. A folder is forgotten last, so a repeated command finds what a killed one has left. `docs/dev/moving-out.md` has
//! the steps.

use std::fs::File;
use std::path::{Path, PathBuf};

use cellfs_base::id::VolumeName;
use cellfs_base::known_folders::KnownFolders;
use cellfs_cell::lifecycle::{DetachStoppedCommand, FinishWritesCommand};
use cellfs_cell::volumes::commands::ListVolumesCommand;
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_health::commands::StatusCommand;
use cellfs_plain::extraction::{
    ExtractionOptions, ExtractionReport, ExtractionSurvey, extract_verified,
};
use serde::Serialize;

use super::obstacles::{RoomClaims, check_own_state, check_place, suggest_plain_export};
use super::work_area::{ExportWorkArea, was_interrupted};
use super::{describe_amounts, print_remarks, with_progress};
use crate::cli::cells::{LocalCell, folders};
use crate::cli::mount_point::{detach_dead_mount, is_cellfs_mount, is_dead};
use crate::cli::output::{print_json_list, print_line, print_note};
use crate::cli::paths::quoted;
use crate::cli::service;

/// A folder that is to become plain files.
#[derive(Debug)]
pub(in crate::cli) struct FolderToExport {
    pub(in crate::cli) dir: PathBuf,
    pub(in crate::cli) volume: VolumeName,
    /// Whether the running node serves the folder. Any other folder is a remembered one.
    is_served: bool,
    /// The time of the last mount, if the node remembers the folder.
    mounted_ms: Option<u64>,
}

/// The result for one folder.
#[derive(Debug, Serialize)]
struct ExportedFolder {
    dir: String,
    /// Where the files are that the folder has hidden.
    hidden: Option<String>,
    /// `None` if an interrupted command has made the export.
    report: Option<ExtractionReport>,
}

/// Lists the folders that the node serves, and then the others that it remembers.
fn list_folders(state: &Path) -> CommandResult<Vec<FolderToExport>> {
    let mut all: Vec<FolderToExport> = Vec::new();
    if let Some(mut client) = ControlClient::try_connect(state)? {
        let mounts = client.call(&StatusCommand)?.mounts;
        for mount in mounts.into_iter().rev() {
            // The node lists a folder for a while after a plain `umount`.
            let is_served = is_cellfs_mount(&mount.dir) && !is_dead(&mount.dir);
            if is_served && all.iter().all(|other| other.dir != mount.dir) {
                all.push(FolderToExport {
                    volume: mount.volume.parse().map_err(CommandError::failed)?,
                    dir: mount.dir,
                    is_served,
                    mounted_ms: None,
                });
            }
        }
        all.reverse();
    }

    for known in folders::read_known(state)? {
        let dir = known.dir().to_owned();
        let is_of_another_node = is_cellfs_mount(&dir) && !is_dead(&dir);
        let mounted_ms = Some(known.mounted_ms);
        if let Some(served) = all.iter_mut().find(|served| served.dir == dir) {
            served.mounted_ms = mounted_ms;
        } else if !is_of_another_node {
            all.push(FolderToExport {
                dir,
                volume: known.volume,
                is_served: false,
                mounted_ms,
            });
        }
    }
    Ok(all)
}

/// The folders of a node that one command exports together, and what that leaves out.
#[derive(Debug)]
pub(in crate::cli) struct NodeExport {
    /// The mounted folders, and those that an interrupted export has unmounted.
    pub(in crate::cli) folders: Vec<FolderToExport>,
    /// A sentence for each volume that has files, but no such folder.
    pub(in crate::cli) omissions: Vec<String>,
}

impl NodeExport {
    /// An unmounted directory may serve another purpose by now, so only a command that names it replaces it.
    pub(in crate::cli) fn plan(state: &Path) -> CommandResult<Self> {
        let (folders, unmounted): (Vec<_>, Vec<_>) = list_folders(state)?
            .into_iter()
            .partition(|folder| folder.is_served || was_interrupted(&folder.dir));
        let mut client = ControlClient::connect(state)?;
        let statuses = client.call(&StatusCommand)?.volumes;

        let mut omissions = Vec::new();
        for volume in client.call(&ListVolumesCommand)? {
            let shows_it = |folder: &&FolderToExport| folder.volume.as_str() == volume.name;
            let has_local_paths = statuses
                .iter()
                .any(|status| status.name == volume.name && status.local > 0);
            let has_files = volume.view.is_some() || volume.error.is_some() || has_local_paths;
            if !has_files || folders.iter().any(|folder| shows_it(&folder)) {
                continue;
            }
            let name = volume.shown_name();
            let way = match unmounted.iter().find(shows_it) {
                Some(folder) => format!(
                    "`cellfs umount --export {}` writes its files there",
                    quoted(&folder.dir)
                ),
                None => suggest_plain_export(name),
            };
            omissions.push(format!(
                "The volume {name} is not mounted, so it is not exported; {way}."
            ));
        }
        Ok(Self { folders, omissions })
    }
}

/// Exports the folder that is mounted or remembered on `dir`.
pub(in crate::cli) fn export_folder(state: &Path, dir: &Path, json: bool) -> CommandResult<()> {
    let mut known = list_folders(state)?.into_iter();
    if let Some(folder) = known.find(|folder| folder.dir == dir) {
        return export_folders(state, &[folder], json);
    }

    let shown = quoted(dir);
    if is_cellfs_mount(dir) {
        let what = format!("{shown} is no folder of the node in {}", quoted(state));
        return Err(CommandError::failed(what).hint(
            "name the folder itself and not a bind mount of it, or name its node with --state DIR",
        ));
    }
    // A command was killed after it had forgotten the folder.
    if was_interrupted(dir) {
        let area = ExportWorkArea::open(dir)?;
        if area.is_placed(None) {
            let exported = end_export(state, dir, &area, None)?;
            return report_all(&[exported], json);
        }
    }
    let what = format!("{shown} is neither a mounted folder nor a remembered one");
    Err(CommandError::failed(what).hint(
        "after an export it has plain files already; `cellfs status` lists the mounted folders",
    ))
}

/// Replaces folders of one node by plain files, and reports the result.
pub(in crate::cli) fn export_folders(
    state: &Path,
    folders: &[FolderToExport],
    json: bool,
) -> CommandResult<()> {
    check_own_state(state)?;
    for folder in folders {
        check_place(&folder.dir, folder.volume.as_str())
            .map_err(|failure| attribute(failure, folder))?;
    }

    let working_dir = std::env::current_dir().unwrap_or_default();
    let mut exports = Vec::new();
    let mut exported = Vec::new();
    let outcome = run_steps(state, folders, &mut exports, &mut exported);
    // The folders that are done must be reported, whatever has happened to the others.
    let reported = if outcome.is_ok() || !exported.is_empty() {
        report_all(&exported, json)
    } else {
        Ok(())
    };
    for export in &exports[exported.len()..] {
        if export.area.abandon() {
            let kept = quoted(&export.area.dir);
            print_note(format!("{kept} stays for the next attempt."));
        }
    }
    let mut replaced = folders[..exported.len()].iter();
    if replaced.any(|folder| working_dir.starts_with(&folder.dir)) {
        print_note(format!(
            "Your shell is still in the former folder. To get to the plain files: cd {}",
            quoted(&working_dir)
        ));
    }
    outcome.and(reported)
}

fn attribute(failure: CommandError, folder: &FolderToExport) -> CommandError {
    CommandError {
        what: format!("cannot export {}: {}", quoted(&folder.dir), failure.what),
        ..failure
    }
}

/// Adds each folder to `exports` when its work begins, and to `exported` when that has ended.
fn run_steps<'a>(
    state: &'a Path,
    folders: &'a [FolderToExport],
    exports: &mut Vec<FolderExport<'a>>,
    exported: &mut Vec<ExportedFolder>,
) -> CommandResult<()> {
    for folder in folders {
        let area =
            ExportWorkArea::open(&folder.dir).map_err(|failure| attribute(failure, folder))?;
        exports.push(FolderExport {
            state,
            folder,
            is_placed: area.is_placed(folder.mounted_ms),
            area,
            survey: None,
            write_stop: None,
            report: None,
        });
    }

    let mut room = RoomClaims::default();
    run_step(exports, |export| export.measure(&mut room))?;
    run_step(exports, FolderExport::fetch)?;
    run_step(exports, FolderExport::stop_writes)?;
    run_step(exports, FolderExport::write)?;
    for export in exports {
        let folder = export.folder;
        exported.push(
            export
                .finish()
                .map_err(|failure| attribute(failure, folder))?,
        );
    }
    Ok(())
}

/// Takes a step for each folder whose export is not in its place yet.
fn run_step<'a>(
    exports: &mut [FolderExport<'a>],
    mut step: impl FnMut(&mut FolderExport<'a>) -> CommandResult<()>,
) -> CommandResult<()> {
    for export in exports.iter_mut().filter(|export| !export.is_placed) {
        step(export).map_err(|failure| attribute(failure, export.folder))?;
    }
    Ok(())
}

/// The export of one folder, between its steps.
struct FolderExport<'a> {
    state: &'a Path,
    folder: &'a FolderToExport,
    area: ExportWorkArea,
    /// Whether an interrupted command has put its export in place.
    is_placed: bool,
    survey: Option<ExtractionSurvey>,
    /// The lock on the volume's directory. The folder refuses writes until this file is closed.
    write_stop: Option<File>,
    report: Option<ExtractionReport>,
}

impl FolderExport<'_> {
    fn options(&self) -> ExtractionOptions<'_> {
        ExtractionOptions {
            state: self.state,
            content_dir: None,
            dir: &self.area.files,
            volume: Some(self.folder.volume.clone()),
            at: None,
        }
    }

    /// Lets the node commit everything. The export of a stopped node reads the uncommitted changes from the journal.
    fn finish_writes(&self, stopped_folder: Option<PathBuf>) -> CommandResult<()> {
        let mut client = match ControlClient::try_connect(self.state)? {
            Some(client) => client,
            None if self.folder.is_served => {
                return Err(
                    CommandError::unreachable("the node has ended").hint("repeat the command")
                );
            }
            None => return Ok(()),
        };
        let command = FinishWritesCommand {
            volume: self.folder.volume.clone(),
            stopped_folder,
        };
        client.call(&command)
    }

    fn measure(&mut self, room: &mut RoomClaims) -> CommandResult<()> {
        // A program that is in the way should be named before a long download.
        self.finish_writes(None)?;
        self.area.discard_files().map_err(|error| {
            let files = quoted(&self.area.files);
            CommandError::failed(format!(
                "cannot remove the unfinished export {files}: {error}"
            ))
            .hint("remove it, and repeat the command")
        })?;
        let survey = ExtractionSurvey::take(&self.options(), &self.area.dir)?;
        room.add(
            &self.area.dir,
            survey.needed_bytes(),
            self.folder.volume.as_str(),
        )?;
        self.survey = Some(survey);
        Ok(())
    }

    fn fetch(&mut self) -> CommandResult<()> {
        let survey = self.survey.take().expect("the export was measured");
        with_progress(|show| survey.fetch_absent(show))
    }

    fn stop_writes(&mut self) -> CommandResult<()> {
        if !self.folder.is_served {
            return self.finish_writes(None);
        }
        let volume_dir = self.state.join("volumes").join(self.folder.volume.as_str());
        let lock = File::open(volume_dir)?;
        lock.lock_shared()?;
        self.write_stop = Some(lock);
        self.finish_writes(Some(self.folder.dir.clone()))
    }

    fn write(&mut self) -> CommandResult<()> {
        let report = with_progress(|show| extract_verified(&self.options(), &self.area.dir, show))?;
        if !report.problems.is_empty() {
            print_remarks(&report);
            let plain = suggest_plain_export(self.folder.volume.as_str());
            let hint = if report.lacks_content() {
                format!(
                    "only a running node fetches missing content; {plain}, as far as they can be read"
                )
            } else {
                format!("the disk of the folder has refused these entries or attributes; {plain}")
            };
            let what = "the export has the listed problems, so the folder stays";
            return Err(CommandError::failed(what).hint(hint));
        }
        self.report = Some(report);
        Ok(())
    }

    fn finish(&mut self) -> CommandResult<ExportedFolder> {
        let dir = &self.folder.dir;
        if !self.is_placed {
            self.area.mark_verified(self.folder.mounted_ms)?;
            if self.folder.is_served {
                let command = DetachStoppedCommand { dir: dir.clone() };
                ControlClient::connect(self.state)?.call(&command)?;
            }
            while is_dead(dir) {
                detach_dead_mount(dir)?;
            }
            self.area.take_place().map_err(|error| {
                CommandError::failed(format!("the plain files cannot take its place: {error}"))
                    .hint(format!(
                        "repeat the command, or get the folder back with: cellfs mount {}",
                        quoted(dir)
                    ))
            })?;
        }
        end_export(self.state, dir, &self.area, self.report.take())
    }
}

/// Keeps later mounts from hiding the plain files in `dir`, and removes the work area.
fn end_export(
    state: &Path,
    dir: &Path,
    area: &ExportWorkArea,
    report: Option<ExtractionReport>,
) -> CommandResult<ExportedFolder> {
    // Another cell that once had the directory would now count as the last to mount it. The own cell forgets last, so
    // that a repeated command still finds it.
    let others = LocalCell::list().into_iter().map(|cell| cell.state);
    let mut states = Vec::from_iter(others.filter(|other| other != state));
    states.push(state.to_owned());
    for state in &states {
        let forgotten = forget_folder(state, dir);
        forgotten.map_err(|failure| {
            let what = format!(
                "the plain files are in place, but a mount could hide them again: {}",
                failure.what
            );
            CommandError::failed(what).hint("remove the cause, and repeat the command")
        })?;
    }
    service::warn_of_fstab_entry(dir);

    let hidden = area.find_hidden();
    area.remove()?;
    Ok(ExportedFolder {
        dir: dir.display().to_string(),
        hidden: hidden.map(|place| place.display().to_string()),
        report,
    })
}

fn forget_folder(state: &Path, dir: &Path) -> CommandResult<()> {
    let is_known = folders::read_known(state)?
        .iter()
        .any(|folder| folder.dir() == dir);
    if is_known {
        service::remove_folder(state, dir)?;
        KnownFolders::of(state).forget(dir)?;
    }
    Ok(())
}

fn report_all(exported: &[ExportedFolder], json: bool) -> CommandResult<()> {
    if json {
        return print_json_list("exports", exported);
    }
    for folder in exported {
        let dir = quoted(Path::new(&folder.dir));
        match &folder.report {
            Some(report) => {
                print_line(format!(
                    "{dir} is a plain directory now: {}.",
                    describe_amounts(report)
                ))?;
                print_remarks(report);
            }
            None => print_line(format!("{dir} is a plain directory already."))?,
        }
        if let Some(hidden) = &folder.hidden {
            print_line(format!(
                "What the folder had hidden is in {}.",
                quoted(Path::new(hidden))
            ))?;
        }
    }
    Ok(())
}
