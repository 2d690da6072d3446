//! Walks a plan, and decides for each original: equal to the folder's, new, or a further version.
//!
//! Invariants: nothing in the folder is replaced. A replicated name shows a file only once it is complete. The
//! ledger learns of a file only after the file is durable, so a killed adoption can be repeated.

use std::borrow::Cow;
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_services::adoption::commands::{
    AddRepositoryCommand, AddVersionCommand, CoveredReport, InspectNamesCommand, InspectedName,
    RivalStoresCommand,
};
use cellfs_services::adoption::ledger::{AdoptionFact, AdoptionLedger};
use cellfs_services::adoption::originals::{
    ADOPTION_PREFIX, EntryDigest, GIT_DIRECTORY, OriginalStat, SHARED_MEMORY, database_name,
    is_git_directory, is_operation_entry, is_state_entry, list_names, open_subdirectory,
    sidecar_names,
};
use cellfs_services::volumes::syncthing::SYNCTHING_MARKER;
use rustix::fs::{self, AtFlags, FileType, Mode, RenameFlags};
use rustix::io::Errno;

use super::copy::{EntryAt, UNFINISHED_MODE, copy_attributes, copy_content, is_database};
use super::failure::{EntryFailure, EntryResult};
use super::plan::{AdoptionPlan, PendingDirectory};
use super::progress::{AdoptionProgress, AdoptionProgressDisplay};
use super::repository::{AdoptedWorkingTree, describe_missing_objects};
use super::{AdoptingFolder, name_entry};

/// These decide how their neighbours are stored, so they come first.
const RULE_FILES: [&[u8]; 3] = [b".cellfsignore", b".gitignore", b".gitattributes"];
/// The names in one question to the node.
const BATCH_MAX: usize = 128;
const SAVE_INTERVAL: Duration = Duration::from_secs(2);
/// The journal has the content of a file up to this size, so syncing the folder makes the file durable.
const JOURNALED_BYTES_MAX: u64 = 128 << 10;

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

/// An original, and the name that it wants in the folder.
struct OriginalFile<'a> {
    name: &'a EntryName,
    stat: OriginalStat,
    wanted: EntryName,
    claim: NameClaim,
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
        let source = open_subdirectory(&parent.source, name.as_bytes())?;
        let present = find_entry(&parent.target, name.as_bytes())?;
        let mut is_fresh = present.is_none_or(|stat| stat.kind() != FileType::Directory);
        if is_fresh {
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

        let target = open_subdirectory(&parent.target, name.as_bytes())?;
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

    /// Adopts the entries of a directory. The git directory of a working tree comes first.
    fn adopt_tree(
        &mut self,
        dir: &mut DirectoryPair,
        pending: &PendingDirectory,
    ) -> EntryResult<()> {
        let is_git = |(name, _): &(EntryName, _)| name.as_bytes() == GIT_DIRECTORY;
        let git_dir = pending.directories.iter().find(|entry| is_git(entry));
        let is_shared = open_subdirectory(&dir.target, GIT_DIRECTORY).is_ok();
        let Some((name, _)) = git_dir.filter(|_| is_shared) else {
            return self.adopt_entries(dir, pending);
        };
        let (repository, others) = pending.split(|other| other == name);
        self.adopt_entries(dir, &repository)?;

        let depth = self.working_trees.len();
        if self.last_repository == Some(dir.path.join(name)) {
            let tree = AdoptedWorkingTree::read(&dir.source, &dir.path);
            self.working_trees.extend(tree);
        }
        let adopted = self.adopt_entries(dir, &others);
        self.working_trees.truncate(depth);
        adopted
    }

    /// Adopts a git directory that the folder has too. The node takes the work from the refs and the index.
    fn adopt_repository(
        &mut self,
        dir: &mut DirectoryPair,
        pending: &PendingDirectory,
    ) -> EntryResult<()> {
        if let Some(reason) = describe_missing_objects(&dir.source, &dir.target) {
            return Err(EntryFailure::left_out(reason));
        }
        let (state, others) = pending.split(|name| is_state_entry(name.as_bytes()));
        let left_out = self.tally.left_out.len();
        self.adopt_entries(dir, &others)?;
        if self.tally.left_out.len() > left_out {
            return Err(EntryFailure::left_out(
                "the refs may need objects that were left out",
            ));
        }

        let command = AddRepositoryCommand {
            folder: self.folder.dir.clone(),
            git_dir: dir.path.clone(),
            pid: std::process::id(),
            descriptor: dir.source.as_raw_fd(),
        };
        let Some(has_changed) = ControlClient::connect(&self.folder.state)?.call(&command)? else {
            return self.adopt_entries(dir, &state);
        };
        if has_changed {
            self.tally.repositories.push(dir.path.to_string());
        }
        self.last_repository = Some(dir.path.clone());
        self.note_all_in_git(&dir.source, &dir.path, &state)
    }

    fn note_all_in_git(
        &mut self,
        source: &OwnedFd,
        path: &VolumePath,
        pending: &PendingDirectory,
    ) -> EntryResult<()> {
        for name in &pending.files {
            self.note_in_git(source, name, &path.join(name))?;
            self.progress.files.fetch_add(1, Ordering::Relaxed);
        }
        for (name, below) in &pending.directories {
            let path = path.join(name);
            self.note_all_in_git(&open_subdirectory(source, name.as_bytes())?, &path, below)?;
            self.ledger.note(&path, AdoptionFact::Directory);
        }
        Ok(())
    }

    /// Counts an original as adopted without a copy.
    fn note_in_git(
        &mut self,
        source: &OwnedFd,
        name: &EntryName,
        path: &VolumePath,
    ) -> EntryResult<()> {
        let stat = OriginalStat::read(source, name.as_bytes())?;
        let digest = EntryDigest::read(source, name, &stat)?;
        self.ledger.note_file(path, &stat, digest);
        let bytes = stat.stored_bytes();
        self.progress.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.tally.in_git += 1;
        Ok(())
    }

    fn adopt_entries(
        &mut self,
        dir: &mut DirectoryPair,
        pending: &PendingDirectory,
    ) -> EntryResult<()> {
        let is_rule = |name: &EntryName| RULE_FILES.contains(&name.as_bytes());
        let (rules, files): (Vec<_>, Vec<_>) = pending.files.iter().cloned().partition(is_rule);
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

    fn adopt_file(
        &mut self,
        dir: &mut DirectoryPair,
        name: &EntryName,
        mut inspected: InspectedName,
    ) -> EntryResult<()> {
        // Tracked files follow the `HEAD` that stays, and git makes the caches in `info` again.
        let path = dir.path.join(name);
        let tree = self.working_trees.last();
        let is_cache = dir.claim != NameClaim::IfNewer
            && dir.path.as_bytes().ends_with(b"/info")
            && is_state_entry(name.as_bytes());
        if is_cache || tree.is_some_and(|tree| tree.is_unedited(&dir.source, name, &path)) {
            return self.note_in_git(&dir.source, name, &path);
        }

        let mut file = OriginalFile {
            name,
            stat: OriginalStat::read(&dir.source, name.as_bytes())?,
            wanted: name.clone(),
            claim: dir.claim,
        };
        let has_journal = sidecar_names(name).any(|sidecar| {
            let is_in = |side: &OwnedFd| OriginalStat::read(side, sidecar.as_bytes()).is_ok();
            is_in(&dir.source) || !inspected.versions.is_empty() && is_in(&dir.target)
        });
        let is_journaled = has_journal && is_database(&dir.source, name);
        if is_journaled {
            dir.databases.insert(name.clone(), None);
        }
        let database = database_name(name).filter(|database| dir.databases.contains_key(database));
        // No version of a database may meet the journal of another. An empty file displaces no content.
        if file.claim == NameClaim::IfNewer
            && (is_journaled || database.is_some() || file.stat.0.stx_size == 0)
        {
            file.claim = NameClaim::IfFree;
        }

        let digest = EntryDigest::read(&dir.source, name, &file.stat)?;
        let mut is_needed = true;
        if let Some(database) = &database {
            let shown = dir.databases.get(database).cloned().flatten();
            let shown = shown.ok_or_else(|| EntryFailure::left_out("its database was left out"))?;
            let suffix = &name.as_bytes()[database.as_bytes().len()..];
            if shown != *database {
                let beside = EntryName::new([shown.as_bytes(), suffix].concat());
                file.wanted = beside.map_err(io::Error::other)?;
                let mut answers = self.inspect(dir, std::slice::from_ref(&file.wanted))?;
                inspected = answers.pop().unwrap_or_default();
            }
            // SQLite rebuilds this file, so a second version is worth no conflict.
            is_needed = suffix != SHARED_MEMORY || inspected.versions.is_empty();
        }

        let bytes_before = self.progress.bytes.load(Ordering::Relaxed);
        if is_needed {
            let shown = self.place_file(dir, &file, digest, &inspected)?;
            if is_journaled {
                dir.databases.insert(name.clone(), Some(shown));
            }
        } else {
            self.tally.equal += 1;
        }
        let bytes = bytes_before + file.stat.stored_bytes();
        self.progress.bytes.store(bytes, Ordering::Relaxed);
        self.ledger.note_file(&path, &file.stat, digest);
        Ok(())
    }

    /// Makes the folder have the content of an original. Returns the name that shows the content.
    fn place_file(
        &mut self,
        dir: &mut DirectoryPair,
        file: &OriginalFile<'_>,
        digest: EntryDigest,
        inspected: &InspectedName,
    ) -> EntryResult<EntryName> {
        let wanted = &file.wanted;
        let path = dir.path.join(wanted);
        let mut present = find_entry(&dir.target, wanted.as_bytes())?;
        let is_unfinished = |stat: &mut OriginalStat| {
            stat.kind() == FileType::RegularFile
                && stat.mode() == UNFINISHED_MODE
                && self.ledger.earlier.has(&path, AdoptionFact::Begun)
                && !self.ledger.earlier.has(&path, AdoptionFact::File)
        };
        let mut versions = &inspected.versions[..];
        if present.take_if(is_unfinished).is_some() {
            fs::unlinkat(&dir.target, wanted.as_bytes(), AtFlags::empty())?;
            versions = &[];
        }

        let equal = match present {
            // The node lists no versions of a local path, or of a file that is still being written.
            Some(stat) if versions.is_empty() => {
                (EntryDigest::read(&dir.target, wanted, &stat)? == digest).then_some(wanted)
            }
            _ => {
                let equal = versions.iter().find(|(_, other)| *other == digest);
                equal.map(|(shown, _)| shown)
            }
        };
        let shown = if let Some(shown) = equal {
            self.tally.equal += 1;
            shown.clone()
        } else {
            let is_local = inspected.is_ignored && versions.is_empty();
            let is_contested = present.is_some() || file.claim == NameClaim::Never && !is_local;
            if is_contested && (is_local || dir.is_staging_ignored) {
                return Err(EntryFailure::left_out(
                    "the folder has another file there, and an ignored path can have no conflict copy",
                ));
            }
            dir.make_writable()?;
            let shown = if !is_contested && self.link_to_adopted(dir, file).is_some() {
                wanted.clone()
            } else if is_local || dir.is_staging_ignored {
                self.copy_in_place(dir, file)?
            } else {
                let copied = self.copy_by_staging(dir, file, is_contested);
                copied.inspect_err(|_| self.remove_staged(dir))?
            };
            self.tally.copied += 1;
            shown
        };
        if file.stat.0.stx_nlink > 1 && shown == *wanted {
            self.links.insert(file.stat.identity(), path);
        }
        Ok(shown)
    }

    /// Makes the wanted name a hard link, if the folder has another name of the original, unchanged.
    fn link_to_adopted(&self, dir: &DirectoryPair, file: &OriginalFile<'_>) -> Option<()> {
        let mut names = self.links.get(&file.stat.identity())?.names();
        let name = names.pop()?;
        let mut parent = self.root.try_clone().ok()?;
        for step in names {
            parent = open_subdirectory(&parent, step.as_bytes()).ok()?;
        }
        let describe = |stat: &OriginalStat| {
            let time = stat.0.stx_mtime;
            (stat.kind(), stat.0.stx_size, time.tv_sec, time.tv_nsec)
        };
        let adopted = OriginalStat::read(&parent, name.as_bytes()).ok()?;
        if describe(&adopted) != describe(&file.stat) {
            return None;
        }
        let wanted = file.wanted.as_bytes();
        fs::linkat(
            parent,
            name.as_bytes(),
            &dir.target,
            wanted,
            AtFlags::empty(),
        )
        .ok()
    }

    /// Writes a complete copy under `name`. A regular file is returned open.
    fn copy_to(
        &mut self,
        dir: &DirectoryPair,
        file: &OriginalFile<'_>,
        name: &EntryName,
    ) -> EntryResult<Option<File>> {
        let from = EntryAt {
            dir: &dir.source,
            name: file.name.as_bytes(),
        };
        let to = EntryAt {
            dir: &dir.target,
            name: name.as_bytes(),
        };
        let copy = copy_content(from.dir, file.name, &file.stat, to, &self.progress)?;
        if OriginalStat::read(from.dir, from.name)?.change_marker() != file.stat.change_marker() {
            return Err(EntryFailure::left_out("a program is changing the original"));
        }
        let refused = copy_attributes(from, &file.stat, to, copy.as_ref().map(File::as_fd))?;
        self.note_refused(&dir.path.join(file.name), &refused);
        if let Some(copy) = &copy
            && file.stat.0.stx_size > JOURNALED_BYTES_MAX
        {
            copy.sync_all()?;
        }
        Ok(copy)
    }

    /// Copies a file that no rename can bring to its name, because exactly the name decides where a file is stored.
    fn copy_in_place(
        &mut self,
        dir: &DirectoryPair,
        file: &OriginalFile<'_>,
    ) -> EntryResult<EntryName> {
        let name = &file.wanted;
        self.ledger.begin(&dir.path.join(name))?;
        self.has_unsynced_local = true;
        if let Err(failure) = self.copy_to(dir, file, name) {
            let left = OriginalStat::read(&dir.target, name.as_bytes());
            if left.is_ok_and(|stat| stat.mode() == UNFINISHED_MODE) {
                let _the_next_run_tries_again =
                    fs::unlinkat(&dir.target, name.as_bytes(), AtFlags::empty());
            }
            return Err(failure);
        }
        Ok(name.clone())
    }

    fn copy_by_staging(
        &mut self,
        dir: &DirectoryPair,
        file: &OriginalFile<'_>,
        is_contested: bool,
    ) -> EntryResult<EntryName> {
        let staging = self.staging.clone();
        // A small file that stays open until its rename is never committed under the staging name.
        let copy = self.copy_to(dir, file, &staging)?;
        if !is_contested {
            let from = staging.as_bytes();
            let to = file.wanted.as_bytes();
            match fs::renameat_with(&dir.target, from, &dir.target, to, RenameFlags::NOREPLACE) {
                Ok(()) => return Ok(file.wanted.clone()),
                // Another node has created the name meanwhile.
                Err(Errno::EXIST) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        drop(copy);
        self.add_version(dir, &file.wanted, file.claim)
    }

    /// Moves the staged entry to `name`, beside what is there.
    fn add_version(
        &mut self,
        dir: &DirectoryPair,
        name: &EntryName,
        claim: NameClaim,
    ) -> EntryResult<EntryName> {
        let command = AddVersionCommand {
            folder: self.folder.dir.clone(),
            dir: dir.path.clone(),
            staged: self.staging.clone(),
            name: name.clone(),
            may_take_name: claim == NameClaim::IfNewer,
        };
        let shown = ControlClient::connect(&self.folder.state)?.call(&command)?;
        self.tally.conflicts += 1;
        Ok(shown)
    }

    /// Removes what a failed or killed copy has left. If that fails, the next copy reports it.
    fn remove_staged(&self, dir: &DirectoryPair) {
        let remove = |flags| fs::unlinkat(&dir.target, self.staging.as_bytes(), flags);
        if remove(AtFlags::empty()) == Err(Errno::ISDIR) {
            let _reported_later = remove(AtFlags::REMOVEDIR);
        }
    }
}
