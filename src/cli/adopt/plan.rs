//! Finds the originals that no earlier adoption has taken in, and checks that there is room for them.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use cellfs_base::directory_trail::open_directory;
use cellfs_base::limit::LARGE_FILE_THRESHOLD;
use cellfs_base::name::{EntryName, SNAPSHOT_DIR_NAME};
use cellfs_base::path::VolumePath;
use cellfs_base::readable::format_bytes;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_plain::adoption::commands::{OriginalFate, OutdatedOriginal};
use cellfs_plain::adoption::exceptions::{IgnoreFilePair, is_newly_released};
use cellfs_plain::adoption::ledger::{AdoptionFact, AdoptionLedger};
use cellfs_plain::adoption::originals::{
    DEPTH_MAX, EntryDigest, OriginalStat, database_name, find_linked_rules, list_names,
    sidecar_names,
};
use rustix::fs::{FileType, StatVfs, fstatvfs, statvfs};

use super::copy::is_database;
use super::repository::read_file;
use super::skipped::SkippedOriginals;

/// Small files are in the journal and in a pack at once, up to about this size.
const JOURNAL_BYTES_MAX: u64 = 128 << 20;
const RELEASED_REASON: &str = "its own .cellfsignore keeps it on this machine, but the patterns in the folder would share it; \
    change those patterns, or copy the original yourself";

/// The entries of a directory that are to be adopted, sorted by name.
#[derive(Clone, Debug, Default)]
pub(super) struct PendingDirectory {
    pub(super) files: Vec<EntryName>,
    pub(super) directories: Vec<(EntryName, Self)>,
}

impl PendingDirectory {
    pub(super) fn is_empty(&self) -> bool {
        self.files.is_empty() && self.directories.is_empty()
    }

    fn list_paths(&self, dir: &VolumePath, paths: &mut Vec<String>) {
        paths.extend(self.files.iter().map(|name| dir.join(name).to_string()));
        for (name, below) in &self.directories {
            let path = dir.join(name);
            paths.extend(below.is_empty().then(|| format!("{path}/")));
            below.list_paths(&path, paths);
        }
    }

    /// Returns the entries with the selected names, and the others.
    pub(super) fn split(&self, is_selected: impl Fn(&EntryName) -> bool) -> (Self, Self) {
        let mut selected = self.clone();
        let Self { files, directories } = &mut selected;
        let others = Self {
            files: Vec::from_iter(files.extract_if(.., |name| !is_selected(name))),
            directories: Vec::from_iter(directories.extract_if(.., |(name, _)| !is_selected(name))),
        };
        (selected, others)
    }
}

/// The work of one adoption.
#[derive(Debug, Default)]
pub(super) struct AdoptionPlan {
    pub(super) top: PendingDirectory,
    pub(super) files: u64,
    pub(super) bytes: u64,
    /// The number of files that earlier adoptions have taken in.
    pub(super) earlier: u64,
    /// An adopted name of each file that has several, by the identity of the original.
    pub(super) links: HashMap<(u64, u64), VolumePath>,
    /// The entries that cannot be adopted, each with the reason.
    pub(super) left_out: Vec<String>,
    /// The entries that the cell has outlived.
    pub(super) skipped: SkippedOriginals,
    /// The files that this or an earlier adoption has skipped, and whose content the cell may not have.
    pub(super) last_copies: Vec<String>,
    /// The entries that may be skipped.
    outdated: HashMap<VolumePath, OutdatedOriginal>,
    /// The bytes that the folder probably lacks, and those of them that are in small files.
    new_bytes: u64,
    new_small_bytes: u64,
    counted_links: HashSet<(u64, u64)>,
    /// The ignore files from the root down to the directory that is being surveyed.
    ignore_files: Vec<IgnoreFilePair>,
}

/// The entries of one directory, by what is to become of them.
#[derive(Default)]
struct SortedEntries {
    pending: PendingDirectory,
    /// The files that an earlier adoption has taken in.
    known: BTreeSet<EntryName>,
    outdated: Vec<(EntryName, OriginalStat, OutdatedOriginal)>,
}

/// A directory of originals, and the directory at the same path in the folder.
#[derive(Clone, Copy)]
struct SurveyedDirectory<'a> {
    source: &'a OwnedFd,
    target: Option<&'a OwnedFd>,
    path: &'a VolumePath,
    depth: usize,
}

impl AdoptionPlan {
    pub(super) fn make(
        covered: &OwnedFd,
        folder: &OwnedFd,
        ledger: &mut AdoptionLedger,
        outdated: Vec<OutdatedOriginal>,
    ) -> io::Result<Self> {
        let by_path = |original: OutdatedOriginal| (original.path.clone(), original);
        let mut plan = Self {
            outdated: outdated.into_iter().map(by_path).collect(),
            ..Self::default()
        };
        let top = SurveyedDirectory {
            source: covered,
            target: Some(folder),
            path: VolumePath::ROOT,
            depth: 0,
        };
        plan.top = plan.survey(top, ledger)?;
        Ok(plan)
    }

    /// Names the entries that the folder has not taken in as they are now.
    pub(super) fn list_unadopted(&self) -> Vec<String> {
        let mut paths = self.left_out.clone();
        self.top.list_paths(VolumePath::ROOT, &mut paths);
        paths
    }

    fn survey(
        &mut self,
        dir: SurveyedDirectory<'_>,
        ledger: &mut AdoptionLedger,
    ) -> io::Result<PendingDirectory> {
        let mut entries = SortedEntries::default();
        let names = list_names(dir.source, dir.path)?;
        self.ignore_files.push(read_ignore_files(dir));
        for name in names {
            if let Err(error) = self.survey_entry(dir, &name, ledger, &mut entries) {
                let path = dir.path.join(&name);
                self.left_out.push(format!("{path}: {error}"));
            }
        }
        self.ignore_files.pop();

        let SortedEntries {
            mut pending,
            mut known,
            outdated,
        } = entries;
        let has_others = !pending.is_empty();
        for (name, stat, original) in outdated {
            // Without its ignore file, a directory would publish the files that have always stayed on this machine.
            let is_needed = has_others && guards_neighbours(dir, &name, original.fate);
            if is_needed {
                self.count_file(dir, &name, &stat);
                pending.files.push(name);
            } else {
                self.skip_file(original, &stat, ledger);
            }
        }

        // A log means nothing without its own version of the database, so both are adopted again.
        for name in pending.files.clone() {
            let database = database_name(&name).unwrap_or(name);
            let mut group: Vec<_> = sidecar_names(&database).chain([database.clone()]).collect();
            group.retain(|name| known.contains(name));
            if !group.is_empty() && is_database(dir.source, &database) {
                for name in group {
                    self.count_file(
                        dir,
                        &name,
                        &OriginalStat::read(dir.source, name.as_bytes())?,
                    );
                    known.remove(&name);
                    pending.files.push(name);
                }
            }
        }
        pending.files.sort_unstable();
        self.earlier += known.len() as u64;
        Ok(pending)
    }

    /// The ledger does not learn the content, so an original that is touched later is adopted.
    fn skip_file(
        &mut self,
        original: OutdatedOriginal,
        stat: &OriginalStat,
        ledger: &mut AdoptionLedger,
    ) {
        if original.other_copy.is_missing() {
            ledger.note(&original.path, AdoptionFact::LastCopy(stat));
            self.last_copies.push(original.path.to_string());
        }
        ledger.note(&original.path, AdoptionFact::Unchanged(stat));
        self.skipped.files.push(original);
    }

    fn survey_entry(
        &mut self,
        dir: SurveyedDirectory<'_>,
        name: &EntryName,
        ledger: &mut AdoptionLedger,
        entries: &mut SortedEntries,
    ) -> io::Result<()> {
        if dir.path.is_root() && name.as_bytes() == SNAPSHOT_DIR_NAME {
            return Err(io::Error::other(
                "the folder shows its history under this name",
            ));
        }
        let path = dir.path.join(name);
        let stat = OriginalStat::read(dir.source, name.as_bytes())?;
        // A program may have changed the original since the node compared it.
        let outdated = self.outdated.remove(&path);
        let outdated = outdated.filter(|original| original.marker == stat.change_marker());
        if stat.kind() != FileType::Directory {
            if is_adopted(dir.source, name, &path, &stat, ledger)? {
                entries.known.insert(name.clone());
                if ledger.earlier.has(&path, AdoptionFact::LastCopy(&stat)) {
                    self.last_copies.push(path.to_string());
                }
                if stat.0.stx_nlink > 1 {
                    self.links.insert(stat.identity(), path);
                }
            } else if let Some(original) = outdated {
                entries.outdated.push((name.clone(), stat, original));
            } else {
                if is_newly_released(&self.ignore_files, &path, false) && !is_in_folder(dir, name) {
                    return Err(io::Error::other(RELEASED_REASON));
                }
                self.count_file(dir, name, &stat);
                entries.pending.files.push(name.clone());
            }
            return Ok(());
        }

        if stat.is_mount_point() {
            return Err(io::Error::other("another file system is mounted there"));
        }
        if dir.depth == DEPTH_MAX {
            return Err(io::Error::other("the directories are nested too deeply"));
        }
        if is_newly_released(&self.ignore_files, &path, true)
            && !ledger.earlier.has(&path, AdoptionFact::Directory)
        {
            return Err(io::Error::other(RELEASED_REASON));
        }
        let source = open_directory(dir.source, name.as_bytes())?;
        let target = dir
            .target
            .and_then(|target| open_directory(target, name.as_bytes()).ok());
        let below = SurveyedDirectory {
            source: &source,
            target: target.as_ref(),
            path: &path,
            depth: dir.depth + 1,
        };
        let skipped_before = self.skipped.files.len();
        let below = self.survey(below, ledger)?;
        if below.is_empty() && ledger.earlier.has(&path, AdoptionFact::Directory) {
            return Ok(());
        }
        if below.is_empty() && (outdated.is_some() || self.skipped.files.len() > skipped_before) {
            ledger.note(&path, AdoptionFact::Directory);
            self.skipped.directories.extend(outdated);
        } else {
            entries.pending.directories.push((name.clone(), below));
        }
        Ok(())
    }

    fn count_file(&mut self, dir: SurveyedDirectory<'_>, name: &EntryName, stat: &OriginalStat) {
        let bytes = stat.stored_bytes();
        self.files += 1;
        self.bytes += bytes;

        // Only reading both would tell whether two files of one size are equal. Most are.
        let there = dir
            .target
            .and_then(|target| OriginalStat::read(target, name.as_bytes()).ok());
        let is_there = there.is_some_and(|there| there.0.stx_size == stat.0.stx_size);
        let is_counted = stat.0.stx_nlink > 1 && !self.counted_links.insert(stat.identity());
        if !is_there && !is_counted {
            self.new_bytes += bytes;
            if stat.0.stx_size <= LARGE_FILE_THRESHOLD {
                self.new_small_bytes += bytes;
            }
        }
    }

    /// Fails if the folder, or the disk of `state_file` that takes the small files, is too small.
    pub(super) fn check_room(&self, folder: &OwnedFd, state_file: &Path) -> CommandResult<()> {
        let small_bytes = self.new_small_bytes + self.new_small_bytes.min(JOURNAL_BYTES_MAX);
        let check = |place: &str, needed: u64, disk: rustix::io::Result<StatVfs>| {
            let disk = disk.map_err(io::Error::from)?;
            let free = disk.f_bavail.saturating_mul(disk.f_frsize);
            if needed <= free {
                return Ok(());
            }
            Err(CommandError::failed(format!(
                "not enough room: the files need {} beside their originals, but {place} has {} free. Nothing was copied",
                format_bytes(needed),
                format_bytes(free)
            )))
        };
        check("the folder", self.new_bytes, fstatvfs(folder))?;
        check(
            "the disk of the state directory",
            small_bytes,
            statvfs(state_file),
        )
    }
}

/// Reads the `.cellfsignore` of a directory, or the file to which it links.
fn read_rules(dir: &OwnedFd) -> Option<Vec<u8>> {
    let own = EntryName::new(".cellfsignore").expect("a valid name");
    read_file(dir, &find_linked_rules(dir).unwrap_or(own)).ok()
}

fn read_ignore_files(dir: SurveyedDirectory<'_>) -> IgnoreFilePair {
    let original = read_rules(dir.source).unwrap_or_default();
    let current = dir.target.and_then(read_rules).unwrap_or_default();
    let mut pair = IgnoreFilePair::parse(&original, &current);

    let linked = find_linked_rules(dir.source).zip(dir.target);
    if linked
        .is_some_and(|(name, target)| read_file(target, &name).is_ok_and(|text| text != original))
    {
        pair.drop_original();
    }
    pair
}

/// Returns whether the folder has the bytes of an original at the same path.
fn is_in_folder(dir: SurveyedDirectory<'_>, name: &EntryName) -> bool {
    let read = |dir: &OwnedFd| read_file(dir, name).ok();
    let current = dir.target.and_then(read);
    current.is_some() && current == read(dir.source)
}

/// Returns whether an outdated original keeps neighbours from other machines, or from git, that nothing else keeps.
fn guards_neighbours(dir: SurveyedDirectory<'_>, name: &EntryName, fate: OriginalFate) -> bool {
    let is_replaced = fate == OriginalFate::Replaced;
    match name.as_bytes() {
        // The link is useless without the file that has its patterns.
        _ if find_linked_rules(dir.source).as_ref() == Some(name) => !is_replaced,
        b".gitignore" => !is_replaced,
        // The original becomes a conflict copy, whose rules count too.
        b".cellfsignore" if is_replaced => {
            let both = read_rules(dir.source).zip(dir.target.and_then(read_rules));
            both.is_none_or(|(original, current)| {
                !list_patterns(&original).is_subset(&list_patterns(&current))
            })
        }
        b".cellfsignore" => true,
        _ => false,
    }
}

/// Returns the lines of an ignore file that are neither comments nor exceptions.
fn list_patterns(text: &[u8]) -> HashSet<&[u8]> {
    let lines = text.split(|byte| *byte == b'\n');
    lines
        .filter(|line| !matches!(line.first(), None | Some(b'#' | b'!')))
        .collect()
}

/// Returns whether an earlier adoption has taken a file with this path and content.
fn is_adopted(
    dir: &OwnedFd,
    name: &EntryName,
    path: &VolumePath,
    stat: &OriginalStat,
    ledger: &mut AdoptionLedger,
) -> io::Result<bool> {
    let read = || EntryDigest::read(dir, name, stat);
    let is_known = ledger.earlier.has_file(path, stat, read)?;
    if is_known && !ledger.earlier.has(path, AdoptionFact::Unchanged(stat)) {
        ledger.note(path, AdoptionFact::Unchanged(stat));
    }
    Ok(is_known)
}
