//! `cellfs volume export`: writes a volume as plain files, from the state directory alone.
//!
//! The extraction runs in the command's process, with or without a node. `plan` lists the entries,
//! `content` reads their bytes, and `target` creates them. A running node only commits its
//! pending writes first, and supplies the content that the disk lacks (`node_link`). Before an
//! extraction takes the place of a folder, `survey` measures it and fetches that content.
//!
//! Invariants: the extraction writes nothing to the state directory. A file gets its name only when it
//! is complete, and all stored content is verified by its hash. Whatever is missing from the result
//! is in [`ExtractionReport::problems`]. Threads: the caller's.

mod content;
mod node_link;
mod plan;
mod survey;
mod target;

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::{fs, io};

use cellfs_backups::list_renamed_volumes;
use cellfs_base::calendar::typed::{self, DayEnd};
use cellfs_base::config;
use cellfs_base::descriptors;
use cellfs_base::id::VolumeName;
use cellfs_base::io_error::if_present;
use cellfs_base::path::VolumePath;
use cellfs_cell::members::standing::NodeStanding;
use cellfs_cell::volumes::awaited::{AwaitedMarks, NotReceived};
use cellfs_cell::volumes::content_disk::ContentDisk;
use cellfs_commits::state_files::expected;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::lock::StateLock;
use cellfs_past::{HistoryTip, VolumeHistory};
use cellfs_volume::fs::history_tip;
use cellfs_volume::large::content_dir;
use cellfs_volume::recovery::offline::OfflineVolume;
use rustix::fs::FileType;
use serde::Serialize;

use self::content::{ContentFailure, ExtractionContentReader};
use self::node_link::RunningNodeLink;
use self::plan::{ExtractionItem, ItemContent, ItemSource, RescueNames, plan_items};
pub use self::survey::ExtractionSurvey;
use self::target::{ExtractionTarget, is_out_of_space};

/// What to extract, and where.
#[derive(Debug)]
pub struct ExtractionOptions<'a> {
    /// The state directory.
    pub state: &'a Path,
    /// The second disk, if it is not where the state directory remembers it.
    pub content_dir: Option<&'a Path>,
    /// The directory to fill. Must be absent or empty.
    pub dir: &'a Path,
    /// The volume, or `None` for the node's own.
    pub volume: Option<VolumeName>,
    /// The revision, or `None` for what the folder shows.
    pub at: Option<&'a str>,
}

/// What an extraction is doing.
#[derive(Debug, Clone, Copy, Default)]
pub enum ExtractionPhase {
    /// The node fetches large files from other members.
    Fetching,
    /// The entries are created.
    #[default]
    Writing,
    /// The entries are read back.
    Verifying,
}

/// How far an extraction has come.
#[derive(Debug, Clone, Copy, Default)]
pub struct ExtractionProgress {
    /// The phase, to which the counts belong.
    pub phase: ExtractionPhase,
    /// The entries that are finished, directories included.
    pub entries: usize,
    /// All entries.
    pub total: usize,
    /// The bytes of content so far.
    pub bytes: u64,
}

/// Something that the extraction lacks, or has in an unusual place.
#[derive(Debug, Serialize)]
pub struct ExtractionRemark {
    /// The path in the volume, if the remark concerns one.
    pub path: Option<VolumePath>,
    /// What happened.
    pub reason: String,
    /// Where the extraction has what remains of the content.
    pub saved_as: Option<VolumePath>,
}

impl ExtractionRemark {
    fn new(path: Option<&VolumePath>, reason: impl ToString) -> Self {
        Self {
            path: path.cloned(),
            reason: reason.to_string(),
            saved_as: None,
        }
    }
}

/// The result of an extraction.
#[derive(Debug, Default, Serialize)]
pub struct ExtractionReport {
    /// The name of the volume.
    pub volume: String,
    /// The entries written, other than directories.
    pub files: u64,
    /// The directories written, without the top one.
    pub directories: u64,
    /// The size of the regular files written. Hard links count once.
    pub bytes: u64,
    /// What could not be read or written. The extraction is whole only if this list is empty.
    pub problems: Vec<ExtractionRemark>,
    /// What else the user should know.
    pub notes: Vec<ExtractionRemark>,
    /// How many of the problems the target has caused.
    #[serde(skip)]
    target_problems: usize,
}

impl ExtractionReport {
    /// Returns whether some problem lies in the volume, and not in the target.
    #[must_use]
    pub fn lacks_content(&self) -> bool {
        self.problems.len() > self.target_problems
    }

    fn add_target_problem(&mut self, path: &VolumePath, reason: impl ToString) {
        self.add_problem(Some(path), reason);
        self.target_problems += 1;
    }

    fn add_problem(&mut self, path: Option<&VolumePath>, reason: impl ToString) {
        self.problems.push(ExtractionRemark::new(path, reason));
    }

    fn add_note(&mut self, reason: impl ToString) {
        self.notes.push(ExtractionRemark::new(None, reason));
    }
}

/// Extracts a volume, and calls `show` after each step.
///
/// # Errors
/// Fails if the extraction cannot start, or if the target runs out of space. Damage is no error.
pub fn extract(
    options: &ExtractionOptions<'_>,
    show: &mut dyn FnMut(ExtractionProgress),
) -> CommandResult<ExtractionReport> {
    plan_extraction(options)?.write(ExtractionPurpose::Copy, show)
}

/// Like [`extract`], and reads every entry back from the disk. An entry that differs is a problem in the report.
///
/// The files that [`ExtractionSurvey::fetch_absent`] has put into `fetched` move into the extraction.
///
/// # Errors
/// See [`extract`].
pub fn extract_verified(
    options: &ExtractionOptions<'_>,
    fetched: &Path,
    show: &mut dyn FnMut(ExtractionProgress),
) -> CommandResult<ExtractionReport> {
    plan_extraction(options)?.write(ExtractionPurpose::Replacement { fetched }, show)
}

#[derive(Clone, Copy)]
enum ExtractionPurpose<'a> {
    Copy,
    /// The extraction is to take the place of a folder.
    Replacement {
        fetched: &'a Path,
    },
}

/// An extraction of which nothing is written yet.
struct PlannedExtraction {
    dir: PathBuf,
    reader: ExtractionContentReader,
    items: Vec<ExtractionItem>,
    names: RescueNames,
    report: ExtractionReport,
    volume: OfflineVolume,
}

impl PlannedExtraction {
    fn write(
        self,
        purpose: ExtractionPurpose<'_>,
        show: &mut dyn FnMut(ExtractionProgress),
    ) -> CommandResult<ExtractionReport> {
        let dir = self.dir;
        let cannot_write = |error| {
            CommandError::failed(format!("cannot write to {}: {error}", dir.display())).hint(
                match purpose {
                    ExtractionPurpose::Copy => {
                        "remove the incomplete export, and use a writable disk with enough space"
                    }
                    ExtractionPurpose::Replacement { .. } => {
                        "make room on that disk, and repeat the command"
                    }
                },
            )
        };
        let run = ExtractionRun {
            reader: self.reader,
            target: ExtractionTarget::create(&dir).map_err(cannot_write)?,
            progress: ExtractionProgress::default(),
            names: self.names,
            report: self.report,
            purpose,
            show,
        };
        run.write_all(&self.items).map_err(cannot_write)
    }
}

fn plan_extraction(options: &ExtractionOptions<'_>) -> CommandResult<PlannedExtraction> {
    descriptors::raise_limit();
    let volumes = list_volumes(options.state)?;
    let dir = target::check_destination(options.dir, options.state)?;
    let mut report = ExtractionReport::default();
    let node = RunningNodeLink::connect(options.state, options.volume.clone());
    let node = node.unwrap_or_else(|why| {
        report.add_note(format!("reading without the node: {why}"));
        None
    });
    let named = options.volume.as_ref();
    let name = node.as_ref().map(|node| &node.volume).or(named);
    let renamed = list_renamed_volumes(options.state);
    let id = renamed
        .iter()
        .find(|(_, later)| Some(later) == name)
        .map(|(id, _)| id);
    let chosen = choose_volume(id.or(name), &volumes);
    let wanted = chosen.as_ref().ok().or(name);
    if let Some(wanted) = wanted {
        require_receipt(options.state, wanted, node.as_ref(), &mut report)?;
    }
    let name = chosen?;
    report.volume = name.to_string();

    // After the commit, the journal has only writes that came later than this command.
    let is_committed = node.as_ref().is_some_and(RunningNodeLink::commit_writes);
    let volume_dir = options.state.join("volumes").join(name.as_str());
    let content_dir = locate_content(options, &name, &mut report)?;
    let volume = OfflineVolume::read(&volume_dir, content_dir, !is_committed).map_err(|error| {
        CommandError::failed(format!("cannot read {}: {error}", volume_dir.display()))
            .hint("export on another node, or from a backup of the state directory")
    })?;
    let damage = volume
        .damage
        .iter()
        .map(|damage| ExtractionRemark::new(None, damage));
    report.problems.extend(damage);
    if volume.torn_bytes > 0 && node.is_none() {
        let note = "the journal ends in an incomplete entry, as after a crash during a write";
        report.add_note(note);
    }

    let history = VolumeHistory::new(volume.repo.clone());
    let now = history_tip(&volume.view);
    let snapshot = match options.at {
        Some(name) if history.is_ref(name)? => history.snapshot_at(&now, name)?,
        Some(text) => {
            let meant = typed::complete(text, DayEnd::Last);
            let meant = meant.map_err(|why| CommandError::usage(format!("{text}: {why}")))?;
            history.snapshot_at(&now, meant.as_deref().unwrap_or(text))?
        }
        None => history.current_snapshot(&now),
    };
    let is_past = options.at.is_some();
    if !is_past {
        note_unsettled_stores(&history, &now, &mut report);
    }
    let (items, names) = plan_items(&volume, &volume_dir, &snapshot, is_past, &mut report);
    Ok(PlannedExtraction {
        reader: ExtractionContentReader::new(&volume_dir, &volume.content_dir, snapshot, node),
        dir,
        items,
        names,
        report,
        volume,
    })
}

/// Lists the volumes that a node has lost, also if it has not started since.
fn list_lost_volumes(state: &Path) -> io::Result<BTreeSet<VolumeName>> {
    let mut lost = AwaitedMarks(state).list_lost()?;
    // A running node lists a volume for some seconds after its removal.
    if !StateLock::is_held(state) {
        lost.extend(expected::list_missing_volumes(state));
    }
    Ok(lost)
}

/// Fails if the node has lost the volume or has yet to receive it, because the export would look whole.
fn require_receipt(
    state: &Path,
    volume: &VolumeName,
    node: Option<&RunningNodeLink>,
    report: &mut ExtractionReport,
) -> CommandResult<()> {
    let may_arrive = || NodeStanding::read(state).has_other_members();
    let is_lost = || list_lost_volumes(state).map(|lost| lost.contains(volume));
    let is_received = match node {
        Some(node) if !is_lost()? || may_arrive() => node.await_receipt()?,
        _ => false,
    };
    if is_lost()? {
        let what = format!(
            "volume {volume} is lost: its files are missing, and the node has not received them from a member"
        );
        let hint = "export on another node, or from an earlier backup; `cellfs status` has the other remedies";
        return Err(CommandError::failed(what).hint(hint));
    }
    if is_received {
        return Ok(());
    }
    if node.is_some() {
        return Err(NotReceived(volume.clone()).into());
    }
    if !AwaitedMarks(state).includes(volume)? {
        return Ok(());
    }

    let standing = NodeStanding::read(state);
    if standing.has_other_members() {
        let hint =
            "start the node, and wait until `cellfs status` no longer calls the volume incomplete";
        return Err(CommandError::from(NotReceived(volume.clone())).hint(hint));
    }
    // No member can complete the volume, and the export may be the only way to this node's own files.
    if standing.membership().is_some() {
        report
            .add_note("this node has not finished its last join, so other machines may have more");
    } else {
        let reason = "the node had not received this volume yet; export from another node, or from a later backup";
        report.problems.push(ExtractionRemark::new(None, reason));
    }
    Ok(())
}

/// Notes the stores that the extraction has as a mixture, with the revisions that have them whole.
fn note_unsettled_stores(history: &VolumeHistory, now: &HistoryTip, report: &mut ExtractionReport) {
    let stores = match history.unsettled_stores(now) {
        Ok(stores) => stores,
        Err(error) => {
            return report.add_note(format!("cannot tell whether a store is mixed: {error}"));
        }
    };
    for store in stores.iter() {
        let sides = Vec::from_iter(
            store
                .sides
                .iter()
                .map(|side| format!("--at {}", side.commit)),
        );
        let reason = format!(
            "this store is a mixture of two machines' files; a further export has it whole with {}",
            sides.join(" or ")
        );
        report
            .notes
            .push(ExtractionRemark::new(Some(&store.identity.path()), reason));
    }
}

/// Returns the directory with a volume's large content. Notes a second disk that the options do not name.
fn locate_content(
    options: &ExtractionOptions<'_>,
    name: &VolumeName,
    report: &mut ExtractionReport,
) -> CommandResult<PathBuf> {
    let volume_dir = options.state.join("volumes").join(name.as_str());
    if let Ok(link) = fs::read_link(volume_dir.join("chunks")) {
        return locate_content_of_backup(volume_dir, &link, options.content_dir, report);
    }
    let Some(disk) = ContentDisk(options.state).status() else {
        return Ok(volume_dir);
    };
    let Some(named) = options.content_dir else {
        let dir = disk.dir.display();
        report.add_note(if disk.place.is_dir() {
            format!("large files are read from the second disk {dir}")
        } else {
            format!("the second disk {dir} is missing; name its copy with --content-dir DIR")
        });
        return Ok(content_dir::locate(&volume_dir));
    };
    let place = named.join(disk.place.file_name().unwrap_or_default());
    if !place.is_dir() {
        let what = format!("--content-dir: there is no directory {}", place.display());
        let hint = format!("name a copy of {}", disk.dir.display());
        return Err(CommandError::usage(what).hint(hint));
    }
    Ok(content_dir::locate_with(
        &volume_dir,
        place.join(name.as_str()),
    ))
}

/// Returns where a backup has its large content, whose `link` leads to a second disk. `named` is a copy of that disk.
fn locate_content_of_backup(
    volume_dir: PathBuf,
    link: &Path,
    named: Option<&Path>,
    report: &mut ExtractionReport,
) -> CommandResult<PathBuf> {
    let Some(named) = named else {
        if !volume_dir.join("chunks").is_dir() {
            report.add_note(
                "the second disk of this backup is missing; name its copy with --content-dir DIR"
                    .to_owned(),
            );
        }
        return Ok(volume_dir);
    };

    // The disk has a directory for each node.
    let below_node: PathBuf = link
        .iter()
        .skip_while(|name| *name != content_dir::LINK)
        .skip(1)
        .collect();
    let nodes = fs::read_dir(named).into_iter().flatten().flatten();
    let chunks = nodes
        .map(|node| node.path().join(&below_node))
        .find(|chunks| chunks.ends_with("chunks") && chunks.is_dir());
    chunks
        .and_then(|chunks| Some(chunks.parent()?.to_owned()))
        .ok_or_else(|| {
            CommandError::usage(format!(
                "--content-dir: {} lacks the content of this backup",
                named.display()
            ))
        })
}

fn join<'a>(names: impl Iterator<Item = &'a VolumeName>) -> String {
    Vec::from_iter(names.map(VolumeName::as_str)).join(", ")
}

/// Lists the volumes in a state directory.
///
/// # Errors
/// Fails if the directory cannot be read.
pub fn list_volumes(state: &Path) -> CommandResult<Vec<VolumeName>> {
    let entries = fs::read_dir(state.join("volumes")).map_err(|error| {
        let state = state.display();
        let what = format!("cannot read the volumes of state {state}: {error}");
        CommandError::failed(what).hint(match error.kind() {
            io::ErrorKind::PermissionDenied => "run the command as the user who runs the node",
            _ => "name the node's state directory: --state DIR",
        })
    })?;
    let names = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let mut names: Vec<VolumeName> = names.collect();
    // Another volume must not be taken for the only one.
    names.extend(list_lost_volumes(state)?);
    names.sort();
    names.dedup();
    Ok(names)
}

/// Returns the named volume, or else the only volume, or else the default volume.
fn choose_volume(named: Option<&VolumeName>, all: &[VolumeName]) -> CommandResult<VolumeName> {
    let wanted = match (named, all) {
        (Some(name), _) | (None, [name]) => name.as_str(),
        (None, _) => config::VOLUME,
    };
    let found = all.iter().find(|name| name.as_str() == wanted);
    found.cloned().ok_or_else(|| {
        let error = CommandError::failed(format!("the state directory has no volume {wanted}"));
        match all {
            [] => error.hint("name the node's state directory: --state DIR"),
            _ => error.hint(format!("choose with --volume from: {}", join(all.iter()))),
        }
    })
}

/// What an item has become in the target.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ExtractedEntry {
    Inode,
    /// A further name of a file, which gets its attributes through its first name.
    HardLink,
}

/// Writes the items of a plan.
struct ExtractionRun<'a> {
    reader: ExtractionContentReader,
    target: ExtractionTarget,
    names: RescueNames,
    report: ExtractionReport,
    progress: ExtractionProgress,
    purpose: ExtractionPurpose<'a>,
    show: &'a mut dyn FnMut(ExtractionProgress),
}

impl ExtractionRun<'_> {
    fn write_all(mut self, items: &[ExtractionItem]) -> io::Result<ExtractionReport> {
        self.progress.total = items.len();
        let mut first_names = HashMap::new();
        let mut written = Vec::new();
        let mut without_attributes = Vec::new();
        for item in items {
            (self.show)(self.progress);
            self.progress.entries += 1;
            let first_name = item
                .identity
                .and_then(|identity| first_names.get(&identity).copied());
            match self.write(item, first_name) {
                Ok(_) if matches!(item.content, ItemContent::Directory) => {
                    self.report.directories += u64::from(!item.path.is_root());
                    without_attributes.push(item);
                    written.push(item);
                }
                Ok(entry) => {
                    if entry == ExtractedEntry::Inode && self.is_verified() {
                        without_attributes.push(item);
                    }
                    written.push(item);
                    self.report.files += 1;
                    if let Some(identity) = item.identity {
                        first_names.entry(identity).or_insert(&item.path);
                    }
                }
                Err(ContentFailure::Write(error)) if is_out_of_space(&error) => return Err(error),
                Err(failure) => self.report_failure(item, failure),
            }
        }

        // The modes may forbid reading, so a verification precedes them.
        if self.is_verified() {
            self.verify_all(&written)?;
        }

        // Directories come last and from the inside out: creating an entry changes the time of its
        // directory, inherits a default ACL, and needs the permission to write.
        for item in without_attributes.iter().rev() {
            self.target.set_attributes(&item.path, &item.attributes);
        }
        (self.show)(self.progress);
        self.target.sync_entry(&self.names.dir);
        self.target.finish(&mut self.report)?;
        Ok(self.report)
    }

    fn is_verified(&self) -> bool {
        matches!(self.purpose, ExtractionPurpose::Replacement { .. })
    }

    fn verify_all(&mut self, items: &[&ExtractionItem]) -> io::Result<()> {
        self.target.sync()?;
        self.progress = ExtractionProgress {
            phase: ExtractionPhase::Verifying,
            entries: 0,
            total: items.len(),
            bytes: 0,
        };
        for item in items {
            (self.show)(self.progress);
            self.progress.entries += 1;
            let reason = match self.is_on_disk(item) {
                Ok(true) => continue,
                Ok(false) => "the exported entry differs from the folder's".to_owned(),
                Err(ContentFailure::Write(error)) => format!("cannot read it back: {error}"),
                Err(failure) => {
                    self.report.add_problem(Some(&item.path), failure);
                    continue;
                }
            };
            self.report.add_target_problem(&item.path, reason);
        }
        Ok(())
    }

    /// Returns whether the target has an item with the right type and content.
    fn is_on_disk(&mut self, item: &ExtractionItem) -> Result<bool, ContentFailure> {
        let path = &item.path;
        Ok(match &item.content {
            ItemContent::Directory => self.target.read_type(path)? == FileType::Directory,
            ItemContent::Special(kind, _) => self.target.read_type(path)? == *kind,
            ItemContent::Symlink(source) => {
                self.target.read_symlink(path)? == self.reader.read_link(source)?
            }
            ItemContent::File(source) => {
                let file = self.target.open_uncached(path)?;
                self.progress.bytes += file.metadata()?.len();
                self.reader.is_copy(source, &file)?
            }
        })
    }

    /// Moves a file that was fetched beforehand into place. Returns its length, or `None` if there is no such file.
    fn take_fetched(&mut self, path: &VolumePath, source: &ItemSource) -> io::Result<Option<u64>> {
        let (ExtractionPurpose::Replacement { fetched }, ItemSource::Large(head)) =
            (self.purpose, source)
        else {
            return Ok(None);
        };
        let file = survey::locate_fetched(fetched, head);
        let Some(metadata) = if_present(fs::metadata(&file))? else {
            return Ok(None);
        };
        self.target.take_file(&file)?;
        self.target.name_file(path)?;
        Ok(Some(metadata.len()))
    }

    fn write_file(
        &mut self,
        path: &VolumePath,
        source: &ItemSource,
    ) -> Result<u64, ContentFailure> {
        if let Some(len) = self.take_fetched(path, source)? {
            self.progress.bytes += len;
            return Ok(len);
        }

        let file = self.target.begin_file()?;
        let progress = &mut self.progress;
        let show = &mut *self.show;
        let written = self.reader.copy(source, &file, &mut |bytes| {
            progress.bytes += bytes;
            show(*progress);
        });
        if matches!(written, Err(ContentFailure::Write(_))) {
            self.target.discard_file();
        }
        let len = written?;
        self.target.name_file(path)?;
        Ok(len)
    }

    fn write(
        &mut self,
        item: &ExtractionItem,
        first_name: Option<&VolumePath>,
    ) -> Result<ExtractedEntry, ContentFailure> {
        let path = &item.path;
        if path.starts_with(&self.names.dir) {
            self.target.ensure_directory(&self.names.dir)?;
        }
        if let Some(first_name) = first_name {
            let Err(error) = self.target.link(first_name, path) else {
                return Ok(ExtractedEntry::HardLink);
            };
            let reason = format!("written as a copy, because a hard link failed: {error}");
            self.report.add_target_problem(path, reason);
        }
        match &item.content {
            ItemContent::Directory => {
                self.target.create_directory(path)?;
                return Ok(ExtractedEntry::Inode);
            }
            ItemContent::Special(kind, device) => self.target.create_node(path, *kind, *device)?,
            ItemContent::Symlink(source) => {
                let text = self.reader.read_link(source)?;
                self.target.create_symlink(path, &text)?;
            }
            ItemContent::File(source) => {
                let len = self.write_file(path, source)?;
                self.report.bytes += len;
            }
        }
        if !self.is_verified() {
            self.target.set_attributes(path, &item.attributes);
        }
        Ok(ExtractedEntry::Inode)
    }

    fn report_failure(&mut self, item: &ExtractionItem, failure: ContentFailure) {
        let mut problem = ExtractionRemark::new(Some(&item.path), &failure);
        if matches!(failure, ContentFailure::Partial(_)) {
            let name = item.path.names().pop();
            let place = self
                .names
                .allocate(name.as_ref().map_or(&[][..], |name| name.as_bytes()));
            let kept = self.target.ensure_directory(&self.names.dir);
            let kept = kept.and_then(|()| self.target.name_file(&place));
            if kept.is_ok() {
                self.target.sync_entry(&place);
                problem.saved_as = Some(place);
            }
        }
        self.report.target_problems += usize::from(matches!(failure, ContentFailure::Write(_)));
        self.target.discard_file();
        self.report.problems.push(problem);
    }
}
