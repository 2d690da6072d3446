//! `mount` on a directory with files: warns of the hidden files, offers to take them in, and does so.
//!
//! `plan` finds the originals that no earlier adoption has taken, `merge` decides about each, and `copy` writes it.
//! `moving` then puts the originals beside the folder. `docs/dev/adoption.md` has the rules.

mod copy;
mod deferral;
mod failure;
mod merge;
pub(super) mod mixing;
mod moving;
mod plan;
mod progress;
mod relocation;
mod repository;
mod skipped;

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use cellfs_base::directory_trail::open_directory;
use cellfs_base::id::VolumeName;
use cellfs_base::known_folders::KnownFolders;
use cellfs_base::path::VolumePath;
use cellfs_base::readable::{format_bytes, format_count};
use cellfs_base::sync::lock;
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::readiness::{StartupEvent, StartupListener};
use cellfs_plain::adoption::commands::{
    CatchUpCommand, CoveredCommand, CoveredReport, OriginalsPlace, OutdatedCommand,
    OutdatedOriginal, SupplyCommand, SupplyProgress,
};
use cellfs_plain::adoption::ledger::AdoptionLedger;
use cellfs_plain::adoption::originals::{HiddenFiles, OriginalStat};
use rustix::fs::{CWD, Mode, OFlags};

use self::deferral::SharedDeferral;
use self::merge::{AdoptionRun, AdoptionTally};
use self::mixing::VolumeClash;
use self::plan::AdoptionPlan;
use self::progress::{AdoptionProgress, AdoptionProgressDisplay};
use super::cells::{LocalCell, folders};
use super::mount_point;
use super::output::{can_ask, confirm, print_note};
use super::paths::quoted;
use super::start::RespawnFn;

/// The most entries that a report names.
const NAMED_MAX: usize = 20;

const QUESTION: &str =
    "Copy them into the folder, for every machine of the cell? The originals are kept.";

/// What the user wants for the files that a folder hides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AdoptionWish {
    /// Ask on a terminal, and otherwise name the command.
    Offer,
    Adopt,
    /// The user has declined before the mount.
    Declined,
}

/// What the user has said about a directory's files.
#[derive(Clone, Debug)]
pub(super) struct AdoptionTerms {
    pub(super) wish: AdoptionWish,
    /// The volume, if the user has named one. The files may then be mixed with those of another folder.
    pub(super) volume: Option<VolumeName>,
    /// Whether the originals are to go to a directory beside the folder.
    pub(super) moves_originals: bool,
    deferral: SharedDeferral,
}

impl AdoptionTerms {
    pub(super) fn new(wish: AdoptionWish, moves_originals: bool) -> Self {
        Self {
            wish,
            volume: None,
            moves_originals,
            deferral: SharedDeferral::default(),
        }
    }

    /// Keeps the node from downloading what the originals may have, if they are to be adopted.
    pub(super) fn defer_downloads(&self, state: &Path) {
        if self.wish == AdoptionWish::Adopt {
            self.deferral.begin(state);
        }
    }
}

/// Returns the flag with which a command in a message finds the node, after a space.
fn name_node(state: &Path) -> String {
    match LocalCell::with_state(state).filter(|cell| !cell.is_default()) {
        Some(cell) => format!(" --cell {}", cell.name),
        None => format!(" --state {}", quoted(state)),
    }
}

/// Names an entry in a report. The path of the directory itself is empty.
fn name_entry(path: &VolumePath) -> String {
    if path.is_root() {
        "the top directory".to_owned()
    } else {
        path.to_string()
    }
}

/// A folder that may hide files.
#[derive(Debug)]
pub(super) struct AdoptingFolder {
    dir: PathBuf,
    state: PathBuf,
    wish: AdoptionWish,
    named_volume: Option<VolumeName>,
    moves_originals: bool,
    deferral: SharedDeferral,
    /// Whether this process has seen files in the directory before the mount.
    had_files: bool,
}

impl AdoptingFolder {
    pub(super) fn before_mount(dir: &Path, state: &Path, terms: &AdoptionTerms) -> Self {
        Self {
            had_files: mount_point::has_files(dir),
            ..Self::mounted(dir, state, terms)
        }
    }

    pub(super) fn mounted(dir: &Path, state: &Path, terms: &AdoptionTerms) -> Self {
        Self {
            dir: dir.to_owned(),
            state: state.to_owned(),
            wish: terms.wish,
            named_volume: terms.volume.clone(),
            moves_originals: terms.moves_originals,
            deferral: terms.deferral.clone(),
            had_files: false,
        }
    }

    /// Asks before a new node hides any files. Later, only the node knows whether the files are adopted already.
    pub(super) fn ask_before_first_mount(&mut self) {
        let is_new = !self.state.join("cell").exists();
        if self.wish != AdoptionWish::Offer || !self.had_files || !is_new || !can_ask() {
            return;
        }
        print_note(format!(
            "{} has files. The folder will hide them, unless they are copied into it.",
            quoted(&self.dir)
        ));
        self.wish = if confirm(QUESTION) {
            self.deferral.begin(&self.state);
            AdoptionWish::Adopt
        } else {
            AdoptionWish::Declined
        };
    }

    /// Adopts the hidden files, moves them or warns of them, once a node in another process serves the folder.
    pub(super) fn after_mount(&self) -> CommandResult<()> {
        let covered = self.ask_covered();
        if self.wish == AdoptionWish::Adopt {
            return self.adopt(covered?);
        }
        if self.moves_originals {
            return self.move_originals(covered?.as_ref());
        }
        match covered {
            Ok(Some(report)) => match report.hidden {
                HiddenFiles::Nothing => {}
                HiddenFiles::Adopted => self.explain_originals(),
                _ if report.read_only => self.warn_without_remedy(),
                _ if self.offer() => return self.adopt(self.ask_covered()?),
                _ => {}
            },
            // The mount has succeeded, also if the question has failed.
            _ if self.had_files => self.warn_without_remedy(),
            _ => {}
        }
        Ok(())
    }

    /// Like [`Self::after_mount`], for a node in this process. A child adopts once that node is ready.
    pub(super) fn follow_start<L: StartupListener>(
        self,
        inner: L,
        respawn: RespawnFn<'_>,
    ) -> CommandResult<AdoptingListener<L>> {
        let mut child = None;
        let adopts = self.wish == AdoptionWish::Adopt
            || self.had_files && !self.moves_originals && self.offer();
        if adopts {
            self.deferral.begin(&self.state);
        }
        if adopts || self.moves_originals {
            let mut words = vec![
                "mount".into(),
                self.dir.into(),
                "--state".into(),
                self.state.into(),
            ];
            words.extend(adopts.then(|| "--adopt".into()));
            words.extend(self.moves_originals.then(|| "--move-originals".into()));
            words.extend(
                self.named_volume
                    .map(|volume| format!("--volume={volume}").into()),
            );
            let mut command = respawn(&words)?;
            command.stdin(Stdio::null());
            child = Some(command);
        }
        let child = Mutex::new(child);
        Ok(AdoptingListener {
            inner,
            child,
            deferral: self.deferral,
        })
    }

    fn ask_covered(&self) -> CommandResult<Option<CoveredReport>> {
        let folder = self.dir.clone();
        ControlClient::connect(&self.state)?.call(&CoveredCommand { folder })
    }

    fn adopt_command(&self) -> String {
        let dir = quoted(&self.dir);
        let volume = self
            .named_volume
            .as_ref()
            .map(|volume| format!(" --volume {volume}"));
        let node = name_node(&self.state);
        let moves = if self.moves_originals {
            " --move-originals"
        } else {
            ""
        };
        format!(
            "cellfs mount {dir} --adopt{moves}{}{node}",
            volume.unwrap_or_default()
        )
    }

    fn umount_command(&self) -> String {
        let dir = quoted(&self.dir);
        format!("cellfs umount {dir}{}", name_node(&self.state))
    }

    fn warn(&self) {
        print_note(format!(
            "Warning: {} is not empty. Its files are hidden while the folder is mounted, and are not replicated.",
            quoted(&self.dir)
        ));
    }

    fn warn_without_remedy(&self) {
        self.warn();
        print_note(format!("`{}` uncovers them.", self.umount_command()));
    }

    /// Returns whether the user wants the files taken in now. Otherwise prints the command for later.
    fn offer(&self) -> bool {
        self.warn();
        if let Err(clash) = self.refuse_mixing() {
            print_note(format!("They are not copied into it: {}.", clash.what));
            print_note(format!("Hint: {}", clash.hint.unwrap_or_default()));
            return false;
        }
        if self.wish == AdoptionWish::Offer && can_ask() && confirm(QUESTION) {
            return true;
        }
        print_note("To copy them into the folder, while it stays mounted:");
        print_note(format!("  {}", self.adopt_command()));
        false
    }

    /// Fails if the mounted volume has another folder, unless the user has named it.
    fn refuse_mixing(&self) -> CommandResult<()> {
        if self.named_volume.is_some() {
            return Ok(());
        }
        let known = folders::read_known(&self.state)?;
        let own = known.iter().find(|folder| folder.dir() == self.dir);
        match own.and_then(|own| VolumeClash::find(&self.dir, &own.volume, &known)) {
            Some(clash) => Err(clash.to_error(&self.state)),
            None => Ok(()),
        }
    }

    fn out_of_reach_error(&self, command: &str) -> CommandError {
        let what = format!(
            "the node cannot look below the folder {}",
            quoted(&self.dir)
        );
        CommandError::failed(what).hint(format!(
            "unless it lies inside another folder, run: {} && {command}",
            self.umount_command()
        ))
    }

    fn open_folder(&self, report: &CoveredReport) -> CommandResult<OwnedFd> {
        let folder = open_directory(CWD, self.dir.as_os_str().as_encoded_bytes())?;
        if OriginalStat::read(&folder, b"")?.identity() == report.identity {
            let dir = quoted(&self.dir);
            return Err(CommandError::failed(format!("{dir} is no longer mounted")));
        }
        Ok(folder)
    }

    /// Opens the covered directory through the node's descriptor, the only way there.
    fn open_covered(&self, report: &CoveredReport) -> CommandResult<OwnedFd> {
        let link = format!("/proc/{}/fd/{}", report.pid, report.descriptor);
        let open = || {
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
            let covered = rustix::fs::open(&link, flags, Mode::empty())?;
            if OriginalStat::read(&covered, b"")?.identity() != report.identity {
                return Err(io::Error::other("it is another directory"));
            }
            Ok(covered)
        };
        open().map_err(|error: io::Error| {
            CommandError::failed(format!("cannot open the hidden files at {link}: {error}"))
                .hint("run the command as the user of the node, and in its container if it has one")
        })
    }

    fn catch_up(&self) -> CommandResult<()> {
        let folder = self.dir.clone();
        let mut is_announced = false;
        let mut client = ControlClient::connect(&self.state)?;
        let is_current = client.call_with_progress(&CatchUpCommand { folder }, |_| {
            if !std::mem::replace(&mut is_announced, true) {
                print_note("Waiting for the cell's files, to compare with them.");
            }
        })?;
        if !is_current {
            print_note(
                "No other member answers, so the comparison is with the files that this node has.",
            );
        }
        Ok(())
    }

    /// Lets the node take the content that it lacks from the originals, and then download the rest.
    fn supply_content(&self, originals: OriginalsPlace) -> CommandResult<()> {
        let done = Arc::<AdoptionProgress>::default();
        let mut display = None;
        let show = |progress: Option<&SupplyProgress>| {
            let Some(progress) = progress else { return };
            done.files.store(progress.files, Ordering::Relaxed);
            done.bytes.store(progress.bytes, Ordering::Relaxed);
            display.get_or_insert_with(|| {
                AdoptionProgressDisplay::start(
                    "reading large files",
                    done.clone(),
                    progress.files_total,
                    progress.bytes_total,
                )
            });
        };
        let mut client = ControlClient::connect(&self.state)?;
        let bytes = client.call_with_progress(&SupplyCommand { originals }, show)?;
        drop(display);
        self.deferral.end();
        if bytes > 0 {
            print_note(format!(
                "The originals have supplied {}, which need no download.",
                format_bytes(bytes)
            ));
        }
        Ok(())
    }

    fn ask_outdated(&self, originals: OriginalsPlace) -> CommandResult<Vec<OutdatedOriginal>> {
        let mut json = Vec::new();
        ControlClient::connect(&self.state)?.download(&OutdatedCommand { originals }, &mut json)?;
        serde_json::from_slice(&json).map_err(|error| {
            CommandError::failed(format!("cannot read the node's answer: {error}"))
        })
    }

    fn adopt(&self, report: Option<CoveredReport>) -> CommandResult<()> {
        let dir = quoted(&self.dir);
        let report = report.ok_or_else(|| self.out_of_reach_error(&self.adopt_command()))?;
        if report.hidden == HiddenFiles::Nothing {
            if self.moves_originals {
                return self.move_originals(Some(&report));
            }
            print_note(format!("The folder {dir} hides no files."));
            return Ok(());
        }
        if report.read_only {
            let what = format!("cannot adopt files, because the folder {dir} is read-only");
            let hint = format!("`{}` uncovers them", self.umount_command());
            return Err(CommandError::failed(what).hint(hint));
        }

        if report.hidden != HiddenFiles::Adopted {
            self.refuse_mixing()?;
        }
        KnownFolders::of(&self.state).note_adoption(&self.dir)?;

        cellfs_base::descriptors::raise_limit();
        let covered = self.open_covered(&report)?;
        let mut ledger = AdoptionLedger::open(&report.ledger)?;
        self.deferral.begin(&self.state);
        self.catch_up()?;
        let originals = OriginalsPlace {
            folder: self.dir.clone(),
            pid: report.pid,
            descriptor: report.descriptor,
        };
        self.supply_content(originals.clone())?;
        let outdated = match report.hidden {
            HiddenFiles::Adopted => Vec::new(),
            _ => self.ask_outdated(originals)?,
        };

        let folder = self.open_folder(&report)?;
        let mut plan = AdoptionPlan::make(&covered, &folder, &mut ledger, outdated)?;
        let repeat = format!("to go on where it stopped: {}", self.adopt_command());
        plan.check_room(&folder, &report.ledger)
            .map_err(|failure| {
                failure.hint(format!("make room, then run: {}", self.adopt_command()))
            })?;
        // The ledger is about to count these as done, so a later run would not name them.
        let skipped = std::mem::take(&mut plan.skipped);
        let lines = skipped.list_lines();
        if !lines.is_empty() {
            print_note(
                "Skipping these originals, because the cell had them and has changed since:",
            );
        }
        for line in lines {
            print_note(format!("- {line}"));
        }
        if plan.files > 0 {
            let files = format_count(plan.files, "file", "files");
            print_note(format!("Adopting {files}, {}.", format_bytes(plan.bytes)));
        }

        let run = AdoptionRun::new(self, &report, ledger, folder)?;
        let mut tally = run.execute(covered, plan).map_err(|failure| {
            let remedy = failure.hint.map(|hint| hint + "; ").unwrap_or_default();
            CommandError::failed(format!("the adoption has stopped: {}", failure.what))
                .hint(format!("{remedy}the originals are untouched; {repeat}"))
        })?;
        tally.equal += skipped.count_equal();
        self.report(&tally, skipped.count_outdated())?;
        if self.moves_originals {
            self.move_originals(Some(&report))
        } else {
            self.offer_move(&report)
        }
    }

    fn report(&self, tally: &AdoptionTally, outdated: u64) -> CommandResult<()> {
        let mut parts = vec![format!(
            "Adopted {}",
            format_count(tally.copied, "file", "files")
        )];
        for (count, what) in [
            (tally.equal, "in the folder already"),
            (tally.in_git, "kept by git"),
            (tally.earlier, "adopted earlier"),
            (outdated, "skipped as outdated"),
        ] {
            parts.extend((count > 0).then(|| format!("{count} {what}")));
        }
        print_note(parts.join("; ") + ".");
        let dir = quoted(&self.dir);
        if tally.conflicts > 0 {
            print_note(format!(
                "{} from the cell's, and both versions are kept. See: cellfs conflicts {dir}",
                format_count(tally.conflicts, "file differs", "files differ")
            ));
        }
        print_list(
            &format!(
                "These repositories keep the cell's checkout, and have gained your work as refs. See: cellfs conflicts {dir}"
            ),
            &tally.repositories,
        );
        print_list(
            "Warning: the folder did not take these attributes:",
            &tally.lost_attributes,
        );
        print_list("These are not in the folder:", &tally.left_out);
        if tally.left_out.is_empty() {
            return Ok(());
        }

        let entries = format_count(tally.left_out.len() as u64, "entry", "entries");
        Err(
            CommandError::failed(format!("{entries} could not be adopted")).hint(format!(
                "keep the originals, which are still below the folder; to try again: {}; to move them out as they are: {}",
                self.adopt_command(),
                self.move_command()
            )),
        )
    }
}

fn print_list(heading: &str, lines: &[String]) {
    if !lines.is_empty() {
        print_note(heading);
    }
    for line in lines.iter().take(NAMED_MAX) {
        print_note(format!("- {line}"));
    }
    if lines.len() > NAMED_MAX {
        print_note(format!("- and {} more", lines.len() - NAMED_MAX));
    }
}

/// Starts the adopting child of a foreground node, which must not write to its own folder.
pub(super) struct AdoptingListener<L> {
    inner: L,
    child: Mutex<Option<Command>>,
    /// Lasts from before the node's start until the child has ended.
    deferral: SharedDeferral,
}

impl<L: StartupListener> StartupListener for AdoptingListener<L> {
    fn notify(&self, event: &StartupEvent) {
        self.inner.notify(event);
        if matches!(event, StartupEvent::Ready(_))
            && let Some(mut child) = lock(&self.child).take()
        {
            let deferral = self.deferral.clone();
            std::thread::spawn(move || {
                // The child reports its own failures.
                if let Err(error) = child.status() {
                    print_note(format!("Error: cannot start the adoption: {error}"));
                }
                deferral.end();
            });
        }
    }

    fn confirm_code(&self, code: &str) -> Option<bool> {
        self.inner.confirm_code(code)
    }
}
