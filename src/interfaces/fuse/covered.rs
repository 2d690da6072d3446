//! The directory that a folder covers: a descriptor from before the mount, and what the directory holds.
//!
//! Threads: any that may block. A thread of its own compares the directory with the ledger, which takes long if
//! many originals are left.

use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use cellfs_base::mount_table::{self, FS_TYPE, MountEntry};
use cellfs_base::named_cells::format_node_flag;
use cellfs_base::path::{VolumePath, quote_for_shell};
use cellfs_base::sync::lock;
use cellfs_cell::volumes::HiddenFilesWait;
use cellfs_plain::adoption::commands::CoveredReport;
use cellfs_plain::adoption::ledger::AdoptedFacts;
use cellfs_plain::adoption::originals::{HiddenFiles, OriginalStat, find_unadopted, list_names};
use cellfs_volume::Volume;
use rustix::fs::{CWD, Mode, OFlags, openat};
use rustix::mount::{OpenTreeFlags, open_tree};

/// How long a question waits for the comparison.
const SURVEY_PATIENCE: Duration = Duration::from_secs(1);
/// A comparison that takes less is repeated for every question.
const CHEAP_SURVEY: Duration = Duration::from_millis(20);
/// The result of a longer comparison serves for this many times its duration.
const SURVEY_LIFETIME_FACTOR: u32 = 100;

/// The directory below a folder.
#[derive(Debug)]
pub struct CoveredDirectory {
    descriptor: OwnedFd,
    survey: Mutex<CoveredSurvey>,
    survey_ended: Condvar,
}

/// The latest comparison of the directory with the ledger.
#[derive(Debug, Default)]
struct CoveredSurvey {
    is_running: bool,
    found: Option<HiddenFiles>,
    /// The length of the ledger that was compared.
    ledger_len: u64,
    valid_until: Option<Instant>,
}

/// Opens the directory that a folder on `dir` covers, or is about to cover. Returns `None` if it is out of reach.
pub(super) fn open_covered(dir: &Path) -> Option<OwnedFd> {
    let mounts = mount_table::read()?;
    let mut folders = mounts.iter().filter(|mount| mount.fs_type == FS_TYPE);
    // A directory of another folder is in a cell, and a node that waits for its own folder cannot be killed.
    if folders.any(|folder| folder.dir != dir && dir.starts_with(&folder.dir)) {
        return None;
    }

    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let clone = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let here: Vec<_> = mounts.iter().filter(|mount| mount.dir == dir).collect();
    if here.iter().all(|mount| mount.fs_type != FS_TYPE) {
        // A clone, which only root can make, does not keep the disk busy in the moment after a plain `umount`.
        // But it would show a mount point below the directory as an empty directory.
        let is_below = |mount: &MountEntry| mount.dir != dir && mount.dir.starts_with(dir);
        if !mounts.iter().any(is_below)
            && let Ok(tree) = open_tree(CWD, dir, clone)
        {
            return openat(tree, ".", flags, Mode::empty()).ok();
        }
        return openat(CWD, dir, flags, Mode::empty()).ok();
    }
    if here.len() > 1 {
        return None;
    }
    // Root replaces a dead mount without uncovering the directory. A clone of the parent's mount lacks the folder.
    let parent = open_tree(CWD, dir.parent()?, clone).ok()?;
    openat(parent, dir.file_name()?, flags, Mode::empty()).ok()
}

impl CoveredDirectory {
    pub(super) fn new(descriptor: OwnedFd) -> Arc<Self> {
        Arc::new(Self {
            descriptor,
            survey: Mutex::default(),
            survey_ended: Condvar::new(),
        })
    }

    /// Returns a further descriptor of the directory, for the next process.
    ///
    /// # Errors
    /// Fails if the process is out of descriptors.
    pub fn duplicate(&self) -> std::io::Result<OwnedFd> {
        self.descriptor.try_clone()
    }

    /// Tells a command how to reach the directory, which a folder of `volume` covers.
    pub(super) fn report(
        self: &Arc<Self>,
        volume: &Volume,
        read_only: bool,
    ) -> Option<CoveredReport> {
        let ledger = AdoptedFacts::path_in(volume.dir());
        Some(CoveredReport {
            hidden: self.find_hidden(&ledger),
            pid: std::process::id(),
            descriptor: self.descriptor.as_raw_fd(),
            identity: OriginalStat::read(&self.descriptor, b"").ok()?.identity(),
            ledger,
            node: volume.node().short(),
            read_only,
        })
    }

    /// Returns whether the folder hides anything.
    pub(super) fn has_files(&self) -> bool {
        list_names(&self.descriptor, VolumePath::ROOT).is_ok_and(|names| !names.is_empty())
    }

    /// Returns what the folder hides, unless that is nothing but adopted originals, or is still being compared.
    pub(super) fn find_unadopted(
        self: &Arc<Self>,
        volume: &Volume,
        wait: HiddenFilesWait,
    ) -> Option<HiddenFiles> {
        let ledger = AdoptedFacts::path_in(volume.dir());
        let mut hidden = self.find_hidden(&ledger);
        if hidden == HiddenFiles::Unknown {
            let mut survey = lock(&self.survey);
            if wait == HiddenFilesWait::UntilCompared {
                let waited = self
                    .survey_ended
                    .wait_while(survey, |survey| survey.is_running);
                survey = waited.unwrap_or_else(PoisonError::into_inner);
            }
            // The previous result keeps the health steady during a long comparison.
            let is_same_ledger = ledger
                .metadata()
                .is_ok_and(|file| file.len() == survey.ledger_len);
            if survey.is_running && (survey.found.is_none() || !is_same_ledger) {
                return None;
            }
            hidden = survey.found.clone().unwrap_or(HiddenFiles::Unknown);
        }
        matches!(hidden, HiddenFiles::New(_) | HiddenFiles::Unknown).then_some(hidden)
    }

    fn find_hidden(self: &Arc<Self>, ledger: &Path) -> HiddenFiles {
        // A program that was in the directory before the mount can still write there.
        let names = list_names(&self.descriptor, VolumePath::ROOT).unwrap_or_default();
        let Some(first) = names.first() else {
            return HiddenFiles::Nothing;
        };
        let Ok(ledger_len) = ledger.metadata().map(|metadata| metadata.len()) else {
            return HiddenFiles::New(VolumePath::ROOT.join(first));
        };

        let mut survey = lock(&self.survey);
        let is_valid = survey.valid_until.is_some_and(|end| Instant::now() < end);
        if !survey.is_running && (!is_valid || survey.ledger_len != ledger_len) {
            let this = self.clone();
            let ledger = ledger.to_owned();
            let thread = std::thread::Builder::new().name("covered".to_owned());
            let started = thread.spawn(move || this.run_survey(&ledger, ledger_len));
            survey.is_running = started.is_ok();
        }
        let waited = self
            .survey_ended
            .wait_timeout_while(survey, SURVEY_PATIENCE, |survey| survey.is_running);
        let (survey, _timeout) = waited.unwrap_or_else(PoisonError::into_inner);
        // An outdated "adopted" would invite the removal of a file that exists nowhere else.
        let found = survey.found.clone().filter(|_| !survey.is_running);
        found.unwrap_or(HiddenFiles::Unknown)
    }

    fn run_survey(&self, ledger: &Path, ledger_len: u64) {
        let began = Instant::now();
        let found = AdoptedFacts::read(ledger).ok().map(|facts| {
            find_unadopted(&self.descriptor, &facts).map_or(HiddenFiles::Adopted, HiddenFiles::New)
        });
        let took = began.elapsed();
        *lock(&self.survey) = CoveredSurvey {
            is_running: false,
            found,
            ledger_len,
            valid_until: (took > CHEAP_SURVEY).then(|| began + took * SURVEY_LIFETIME_FACTOR),
        };
        self.survey_ended.notify_all();
    }
}

/// Returns the warning about what the folder on `dir` hides. `state` is the state directory of its node.
pub(super) fn describe_hidden(
    dir: &Path,
    hidden: &HiddenFiles,
    is_read_only: bool,
    state: &Path,
) -> Option<String> {
    let dir = quote_for_shell(dir);
    let node = format_node_flag(state);
    let advice = if is_read_only {
        format!("`cellfs umount {dir}{node}` uncovers them")
    } else {
        format!(
            "to take them in: cellfs mount {dir} --adopt{node}; to move them out instead: cellfs mount {dir} \
             --move-originals{node}"
        )
    };
    match hidden {
        HiddenFiles::Nothing => None,
        HiddenFiles::Adopted => Some(format!(
            "the originals of the adopted files are still hidden below the folder {dir}, and show in its place \
             while it is not mounted; to move them out: cellfs mount {dir} --move-originals{node}"
        )),
        HiddenFiles::New(example) => Some(format!(
            "files that are not replicated, such as {}, are hidden below the folder {dir}; {advice}",
            example.for_shell()
        )),
        HiddenFiles::Unknown => Some(format!(
            "files that may not be replicated are hidden below the folder {dir}; {advice}"
        )),
    }
}
