//! Walks a plan, and brings its directories and files into the folder.
//!
//! Invariants: nothing in the folder is replaced. A replicated name shows a file only once it is complete. The
//! ledger learns of a file only after the file is durable, so a killed adoption can be repeated.

mod files;
mod repositories;

use std::borrow::Cow;
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cellfs_base::directory_trail::open_directory;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_cell::volumes::syncthing::SYNCTHING_MARKER;
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_plain::adoption::commands::{
    CommitAdoptedCommand, CoveredReport, InspectNamesCommand, InspectedName, RivalStoresCommand,
};
use cellfs_plain::adoption::ledger::{AdoptionFact, AdoptionLedger};
use cellfs_plain::adoption::originals::{
    ADOPTION_PREFIX, OriginalStat, find_linked_rules, is_git_directory, is_operation_entry,
    list_names,
};
use rustix::fs::{self, FileType, Mode};
use rustix::io::Errno;

use super::copy::{EntryAt, copy_attributes};
use super::failure::{EntryFailure, EntryResult};
use super::plan::{AdoptionPlan, PendingDirectory};
use super::progress::{AdoptionProgress, AdoptionProgressDisplay};
use super::repository::AdoptedWorkingTree;
use super::{AdoptingFolder, name_entry};

/// These decide how their neighbours are stored, so they come first.
const RULE_FILES: [&[u8]; 3] = [b".cellfsignore", b".gitignore", b".gitattributes"];
const IGNORED_CLASH: &str =
    "the folder has another file there, and an ignored path can have no conflict copy";
/// The names in one question to the node.
const BATCH_MAX: usize = 128;
const SAVE_INTERVAL: Duration = Duration::from_secs(2);

/// What an adoption has done.
#[derive(Debug, Default)]
pub(super) struct AdoptionTally {
    pub(super) copied: u64,
    pub(super) equal: u64,
    pub(super) earlier: u64,
    /// The files that were not copied, because a ref in the cell's repository keeps what they hold.
    pub(super) in_git: u64,
    /// The git directories that have gained refs.
    pub(super) repositories: Vec<String>,
    /// The names that have got a further version.
    pub(super) conflicts: u64,
    pub(super) left_out: Vec<String>,
    pub(super) lost_attributes: Vec<String>,
}

/// What an original may do to the name that it wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NameClaim {
    /// Takes a free name, or the name of an older file.
    IfNewer,
    IfFree,
    /// Becomes a conflict copy in any case.
    Never,
}

/// A directory of originals, and its counterpart in the folder.
struct DirectoryPair {
    source: OwnedFd,
    target: OwnedFd,
    path: VolumePath,
    /// Whether this run has created the target.
    is_fresh: bool,
    /// The strongest claim of a file here.
    claim: NameClaim,
    /// The mode to give back to a target that had to be made writable.
    locked_mode: Option<u32>,
    /// The name that shows each database with a journal, or `None` if the database was left out.
    databases: HashMap<EntryName, Option<EntryName>>,
    /// Whether an entry with the staging name would stay on this node.
    is_staging_ignored: bool,
}

/// One adoption.
pub(super) struct AdoptionRun<'a> {
    folder: &'a AdoptingFolder,
    report: &'a CoveredReport,
    root: OwnedFd,
    ledger: AdoptionLedger,
    /// The name of an entry until it is complete. Each node has its own.
    staging: EntryName,
    links: HashMap<(u64, u64), VolumePath>,
    progress: Arc<AdoptionProgress>,
    tally: AdoptionTally,
    /// The working trees around the current directory, the innermost last.
    working_trees: Vec<AdoptedWorkingTree>,
    /// The git directory whose work the cell's repository has taken in last.
    last_repository: Option<VolumePath>,
    saved_at: Instant,
    /// Whether local paths, which have no journal, were written since the last save.
    has_unsynced_local: bool,
}

fn find_entry(dir: &OwnedFd, name: &[u8]) -> io::Result<Option<OriginalStat>> {
    match OriginalStat::read(dir, name) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        found => found.map(Some),
    }
}

impl DirectoryPair {
    /// Lets an ordinary user add entries to a read-only directory of their own.
    fn make_writable(&mut self) -> io::Result<()> {
        let stat = OriginalStat::read(&self.target, b"")?;
        let user = rustix::process::geteuid();
        if stat.mode() & 0o200 == 0 && !user.is_root() && stat.0.stx_uid == user.as_raw() {
            fs::fchmod(&self.target, Mode::from_raw_mode(stat.mode() | 0o200))?;
            self.locked_mode = Some(stat.mode());
        }
        Ok(())
    }
}

impl<'a> AdoptionRun<'a> {
    pub(super) fn new(
        folder: &'a AdoptingFolder,
        report: &'a CoveredReport,
        ledger: AdoptionLedger,
        root: OwnedFd,
    ) -> CommandResult<Self> {
        let staging = EntryName::new(format!("{ADOPTION_PREFIX}{}", report.node));
        Ok(Self {
            folder,
            report,
            root,
            ledger,
            staging: staging.map_err(CommandError::bug)?,
            links: HashMap::new(),
            progress: Arc::default(),
            tally: AdoptionTally::default(),
            working_trees: Vec::new(),
            last_repository: None,
            saved_at: Instant::now(),
            has_unsynced_local: false,
        })
    }

    pub(super) fn execute(
        mut self,
        covered: OwnedFd,
        plan: AdoptionPlan,
    ) -> CommandResult<AdoptionTally> {
        let _display = AdoptionProgressDisplay::start(
            "adopting",
            self.progress.clone(),
            plan.files,
            plan.bytes,
        );
        self.links = plan.links;
        self.tally.earlier = plan.earlier;
        self.tally.left_out = plan.left_out;
        // A special file gets its mode when it is created.
        rustix::process::umask(Mode::empty());

        let walked = self.adopt_top(covered, &plan.top);
        let walked = self.settle(VolumePath::ROOT, walked);
        let saved = self.save();
        walked.and(saved)?;

        let folder = self.folder.dir.clone();
        ControlClient::connect(&self.folder.state)?.call(&CommitAdoptedCommand { folder })?;
        Ok(self.tally)
    }

    /// Makes the adopted files durable, and then their facts.
    fn save(&mut self) -> CommandResult<()> {
        if std::mem::take(&mut self.has_unsynced_local) {
            fs::syncfs(File::open(&self.report.ledger)?).map_err(io::Error::from)?;
        }
        fs::fsync(&self.root).map_err(io::Error::from)?;
        self.ledger.save()?;
        self.saved_at = Instant::now();
        Ok(())
    }

    /// Notes an entry that was left out, and passes a fatal failure on.
    fn settle(&mut self, path: &VolumePath, outcome: EntryResult<()>) -> CommandResult<()> {
        match outcome {
            Ok(()) => {}
            Err(EntryFailure::LeftOut(why)) => self
                .tally
                .left_out
                .push(format!("{}: {why}", name_entry(path))),
            Err(EntryFailure::Fatal(failure)) => return Err(failure),
        }
        if self.saved_at.elapsed() > SAVE_INTERVAL {
            self.save()?;
        }
        Ok(())
    }

    fn note_refused(&mut self, path: &VolumePath, refused: &[String]) {
        if !refused.is_empty() {
            let line = format!("{}: {}", name_entry(path), refused.join(", "));
            self.tally.lost_attributes.push(line);
        }
    }

    fn adopt_top(&mut self, covered: OwnedFd, pending: &PendingDirectory) -> EntryResult<()> {
        if pending.is_empty() {
            return Ok(());
        }
        let path = VolumePath::ROOT;
        // The top of a folder that is in use keeps its owner and mode.
        let is_fresh = list_names(&self.root, path)?.is_empty()
            && !self.ledger.earlier.has(path, AdoptionFact::Directory);
        if is_fresh {
            self.ledger.begin(path)?;
        }
        let target = self.root.try_clone()?;
        self.fill_directory(covered, target, path, is_fresh, NameClaim::IfNewer, pending)
    }

    fn adopt_directory(
        &mut self,
        parent: &mut DirectoryPair,
        name: &EntryName,
        pending: &PendingDirectory,
    ) -> EntryResult<()> {
        // In a linked working tree, this directory would tie the cell's `HEAD` to the original's rebase.
        if parent.claim == NameClaim::Never && is_operation_entry(name.as_bytes()) {
            return Err(EntryFailure::left_out(
                "git has an unfinished operation there; finish it in the original, and adopt again",
            ));
        }
        let path = parent.path.join(name);
        let source = open_directory(&parent.source, name.as_bytes())?;
        let present = find_entry(&parent.target, name.as_bytes())?;
        let mut is_fresh = present.is_none_or(|stat| stat.kind() != FileType::Directory);
        if is_fresh {
            if present.is_some() {
                let answers = self.inspect(parent, std::slice::from_ref(name))?;
                if answers.iter().any(|answer| answer.is_ignored) {
                    return Err(EntryFailure::left_out(IGNORED_CLASH));
                }
            }
            parent.make_writable()?;
            self.ledger.begin(&path)?;
            if present.is_some() {
                // A directory always takes the name, and the file there becomes a conflict copy.
                fs::mkdirat(&parent.target, self.staging.as_bytes(), Mode::RWXU)?;
                let added = self.add_version(parent, name, NameClaim::IfNewer);
                added.inspect_err(|_| self.remove_staged(parent))?;
            } else {
                match fs::mkdirat(&parent.target, name.as_bytes(), Mode::RWXU) {
                    Err(Errno::EXIST) => is_fresh = false,
                    created => created?,
                }
            }
        }

        let target = open_directory(&parent.target, name.as_bytes())?;
        // A further object changes nothing in a git repository.
        let claim = match parent.claim {
            NameClaim::Never if name.as_bytes() == b"objects" => NameClaim::IfFree,
            claim => claim,
        };
        self.fill_directory(source, target, &path, is_fresh, claim, pending)
    }

    fn fill_directory(
        &mut self,
        source: OwnedFd,
        target: OwnedFd,
        path: &VolumePath,
        is_fresh: bool,
        parent_claim: NameClaim,
        pending: &PendingDirectory,
    ) -> EntryResult<()> {
        let stat = OriginalStat::read(&source, b"")?;
        let earlier = &self.ledger.earlier;
        let is_own = is_fresh
            || earlier.has(path, AdoptionFact::Begun)
                && !earlier.has(path, AdoptionFact::Directory);
        let claim = match parent_claim {
            _ if is_own => NameClaim::IfNewer,
            // The index and the refs of the cell's repository must stay a state that one machine had.
            NameClaim::IfNewer if is_git_directory(&target) => NameClaim::Never,
            claim => claim,
        };
        let mut dir = DirectoryPair {
            source,
            target,
            path: path.clone(),
            is_fresh,
            claim,
            locked_mode: None,
            databases: HashMap::new(),
            is_staging_ignored: false,
        };
        if !is_fresh && find_entry(&dir.target, self.staging.as_bytes())?.is_some() {
            self.remove_staged(&dir);
        }

        let pending = &self.leave_out_rival_stores(&dir, pending)?;
        let filled = if !is_own && [&dir.source, &dir.target].into_iter().all(is_git_directory) {
            self.adopt_repository(&mut dir, pending)
        } else {
            self.adopt_tree(&mut dir, pending)
        };
        if let Some(mode) = dir.locked_mode {
            fs::fchmod(&dir.target, Mode::from_raw_mode(mode))?;
        }
        filled?;
        if is_own {
            let [from, to] = [&dir.source, &dir.target].map(|dir| EntryAt { dir, name: b"." });
            let refused = copy_attributes(from, &stat, to, Some(dir.target.as_fd()))?;
            self.note_refused(path, &refused);
        }
        self.ledger.note(path, AdoptionFact::Directory);
        Ok(())
    }

    /// Returns the pending entries without the members of those stores that the folder has in another state.
    fn leave_out_rival_stores<'p>(
        &mut self,
        dir: &DirectoryPair,
        pending: &'p PendingDirectory,
    ) -> EntryResult<Cow<'p, PendingDirectory>> {
        let mut rest = Cow::Borrowed(pending);
        if dir.is_fresh {
            return Ok(rest);
        }
        let command = RivalStoresCommand {
            folder: self.folder.dir.clone(),
            dir: dir.path.clone(),
            pid: std::process::id(),
            descriptor: dir.source.as_raw_fd(),
        };
        let rivals = ControlClient::connect(&self.folder.state)?.call(&command)?;
        for store in rivals.iter().filter_map(|rival| rival.place()) {
            let (members, others) =
                rest.split(|name| store.part_of(&dir.path.join(name)).is_some());
            rest = Cow::Owned(others);
            if !members.is_empty() {
                let noun = store.format.noun;
                self.tally.left_out.push(format!(
                    "{}: the folder has another state of this {noun}, and the two must not be mixed; rename one of them, and adopt again",
                    name_entry(&store.path)
                ));
            }
        }
        Ok(rest)
    }

    fn adopt_entries(
        &mut self,
        dir: &mut DirectoryPair,
        pending: &PendingDirectory,
    ) -> EntryResult<()> {
        // The folder creates nothing beside an ignore file that links to a missing file.
        let is_linked = {
            let target = find_linked_rules(&dir.source);
            move |name: &EntryName| target.as_ref() == Some(name)
        };
        let is_rule = |name: &EntryName| RULE_FILES.contains(&name.as_bytes()) || is_linked(name);
        let (mut rules, files): (Vec<_>, Vec<_>) = pending.files.iter().cloned().partition(is_rule);
        rules.sort_by_key(|name| !is_linked(name));
        for batch in rules.chunks(1).chain(files.chunks(BATCH_MAX)) {
            let inspected = self.inspect(dir, batch)?;
            for (name, inspected) in batch.iter().zip(inspected) {
                let outcome = self.adopt_file(dir, name, inspected);
                self.progress.files.fetch_add(1, Ordering::Relaxed);
                self.settle(&dir.path.join(name), outcome)
                    .map_err(EntryFailure::Fatal)?;
            }
        }

        // Once Syncthing sees its marker, it deletes on all devices whatever the directory still lacks.
        let mut directories = Vec::from_iter(&pending.directories);
        directories.sort_by_key(|(name, _)| name.as_bytes() == SYNCTHING_MARKER.as_bytes());
        for (name, below) in directories {
            let outcome = self.adopt_directory(dir, name, below);
            self.settle(&dir.path.join(name), outcome)
                .map_err(EntryFailure::Fatal)?;
        }
        Ok(())
    }

    /// Asks the node about `names`, and about the staging name.
    fn inspect(
        &self,
        dir: &mut DirectoryPair,
        names: &[EntryName],
    ) -> EntryResult<Vec<InspectedName>> {
        let command = InspectNamesCommand {
            folder: self.folder.dir.clone(),
            dir: dir.path.clone(),
            inode: OriginalStat::read(&dir.target, b"")?.0.stx_ino,
            names: [names, std::slice::from_ref(&self.staging)].concat(),
            lists_versions: !dir.is_fresh,
        };
        let mut inspected = ControlClient::connect(&self.folder.state)?.call(&command)?;
        dir.is_staging_ignored = inspected.pop().is_some_and(|staging| staging.is_ignored);
        Ok(inspected)
    }
}
