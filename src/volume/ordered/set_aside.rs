//! Sets the unaccepted changes of a replaced holder aside, as plain files in the state directory.
//!
//! Invariant: the files are durable before the journal withdraws the proposal, and no view contains
//! the proposal afterwards. Threads: the volume's; any may list.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use cellfs_base::id::LeaseId;
use cellfs_base::io_error::if_present;
use cellfs_base::path::VolumePath;
use cellfs_base::{calendar, clock, durable};
use cellfs_commits::journal::JournalEntry;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::record::model::FileKind;
use cellfs_programs::related_names;
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};

use crate::committing::demand::DemandScope;
use crate::committing::holds::HoldCause;
use crate::committing::plan::CommitPurpose;
use crate::committing::show::{NextView, ViewChange};
use crate::committing::worker::VolumeWorker;
use crate::history::changes::ViewComparison;
use crate::inodes::inode::VolumeInode;
use crate::inodes::inode_table::{CacheInvalidation, InodeTable};
use crate::inodes::ordering::proposal::PendingProposal;
use crate::{Volume, VolumeResult};

const DIRECTORY: &str = "set-aside";
/// Lists the changed paths, beside the directory `files`.
const LIST_FILE: &str = "changes.txt";
const FILES: &str = "files";
const UNFINISHED: &str = ".unfinished";

/// Lists the directories with changes that were set aside, oldest first.
#[must_use]
pub fn list(volume_dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(volume_dir.join(DIRECTORY))
        .into_iter()
        .flatten()
        .flatten();
    let finished = entries.filter(|entry| entry.file_name() != UNFINISHED);
    Vec::from_iter(BTreeSet::from_iter(finished.map(|entry| entry.path())))
}

/// Returns whether some changes that were set aside have content at or below `path`.
#[must_use]
pub fn has_content(volume_dir: &Path, path: &VolumePath) -> bool {
    let below = Path::new(FILES).join(std::ffi::OsStr::from_bytes(path.as_bytes()));
    list(volume_dir).iter().any(|dir| dir.join(&below).exists())
}

/// Writes the files that a proposal has changed. Returns the new directory, if there are changes.
fn export(volume: &Volume, proposal: &PendingProposal) -> VolumeResult<Option<PathBuf>> {
    let view = proposal.join(&volume.store.commit_context(), &proposal.shared)?;
    let ViewComparison {
        differences: changes,
        is_complete,
    } = volume
        .history()
        .changed_paths(&proposal.shared, &view, VolumePath::ROOT)?;
    if changes.is_empty() {
        return Ok(None);
    }

    let parent = volume.dir().join(DIRECTORY);
    let unfinished = parent.join(UNFINISHED);
    if_present(fs::remove_dir_all(&unfinished))?;
    durable::create_dirs_with_mode(&unfinished, 0o700)?;
    let at = IntentContext {
        src: volume.source(&view),
        state: &view.state,
    };
    let mut text = String::new();
    let mut paths = BTreeSet::new();
    for change in &changes {
        let _infallible = writeln!(text, "{} {}", change.change, change.path.for_shell());
        paths.insert(change.path.clone());
        // A database is of no use without its journal, nor the journal without the database.
        let mut names = change.path.names();
        let related = names.pop().map(|name| related_names(&name));
        paths.extend(
            related
                .iter()
                .flatten()
                .map(|name| VolumePath::from_names(&names).join(name)),
        );
    }
    if !is_complete {
        text.push_str("further changes are not listed\n");
    }
    for path in paths {
        let entry = at.lookup_path(&path.names())?;
        let Some(entry) = entry.filter(|entry| entry.kind.posix_kind() == FileKind::File) else {
            continue;
        };
        // Content that this node lacks was only moved or copied, and the worker must not fetch.
        if entry.kind == FileKind::Large && !volume.large.missing_chunks(&entry.blob, 1)?.is_empty()
        {
            continue;
        }
        let to = unfinished
            .join(FILES)
            .join(std::ffi::OsStr::from_bytes(path.as_bytes()));
        let dir = to.parent().unwrap_or(&unfinished);
        durable::create_dirs(dir)?;
        let mut file = File::create(&to)?;
        match entry.kind {
            FileKind::Large => drop(volume.large.fetch_and_copy(&entry.blob, &file)?),
            _ => file.write_all(&view.stage.get(&entry.blob, ObjectKind::Blob)?)?,
        }
        file.sync_all()?;
        durable::sync_dir(dir)?;
    }
    durable::replace(&unfinished.join(LIST_FILE), text.as_bytes(), 0o600)?;
    let time = calendar::format_utc(clock::now_ns() / 1_000_000_000).replace(' ', "T");
    let names = (1..).map(|number| parent.join(format!("{}-{number}", time.replace(':', ""))));
    let done = { names }
        .find(|path| !path.exists())
        .ok_or_else(|| io::Error::other("no free name"))?;
    fs::rename(&unfinished, &done)?;
    durable::sync_dir(&parent)?;
    Ok(Some(done))
}

impl InodeTable {
    /// Takes the names from the selected open files, and makes further requests on the files fail.
    pub(super) fn revoke(
        &mut self,
        is_selected: impl Fn(&Self, &VolumeInode) -> bool,
        stale: &mut Vec<CacheInvalidation>,
    ) {
        let selected = self
            .inodes
            .values()
            .filter(|inode| is_selected(self, inode));
        for ino in Vec::from_iter(selected.map(|inode| inode.ino)) {
            let Some(inode) = self.inodes.get_mut(&ino) else {
                continue;
            };
            let names = Vec::from_iter(inode.places().map(|(dir, name)| (dir, name.clone())));
            (inode.place, inode.other_names) = Default::default();
            inode.removed = true;
            inode.link_count = 0;
            self.uncommitted.discard_content(ino);
            self.by_id.retain(|_, bound| *bound != ino);
            self.ordered.revoked.insert(ino);
            for (dir, name) in names {
                self.inodes.remove_child(dir, &name, ino);
                stale.push(CacheInvalidation::Entry { dir, name });
            }
        }
    }
}

impl VolumeWorker<'_> {
    /// Ends the locks and the unaccepted changes under a lease that another node has had. The commits of a proposal
    /// build on each other, so the changes under the volume's other leases are set aside too.
    pub(super) fn set_aside(&mut self, lost: LeaseId) -> VolumeResult<()> {
        let volume = self.volume;
        let board = self.volume.ordered.board();
        let (proposal, exported, shown, mut table) = loop {
            self.commit(CommitPurpose::Call, DemandScope::OrderedDirectories)?;
            let proposal = volume.lock().ordered.proposal.clone();
            let Some(proposal) = proposal.filter(|proposal| proposal.leases().contains(&lost))
            else {
                board.lose_locks(lost);
                return Ok(());
            };
            // New operations stay out from here on, so only operations in progress can repeat the loop.
            for directory in volume.ordered.directories() {
                board.update(directory.lease, |tenure, _| {
                    tenure.fence().map(|fence| tenure.lose(fence))
                });
            }
            proposal
                .leases()
                .into_iter()
                .for_each(|lease| board.lose_locks(lease));
            let exported = export(volume, &proposal)?;
            let journal = &volume.journal;
            journal.sync(journal.append(&JournalEntry::Withdrawn)?)?;
            let shown = self.hold_back(&proposal.shared, HoldCause::Merge);
            let table = volume.lock();
            if table.uncommitted_leases().is_empty() {
                break (proposal, exported, shown, table);
            }
            drop(table);
            exported.map_or(Ok(()), fs::remove_dir_all)?;
        };
        let leases = proposal.leases();
        let mut stale = Vec::new();
        board.withdraw();
        table.begin_ordered_branch();
        let is_writer = |inode: &VolumeInode| {
            inode.writers > 0 && inode.lease.is_some_and(|lease| leases.contains(&lease))
        };
        table.revoke(|_, inode| is_writer(inode), &mut stale);
        table.ordered.proposal = None;
        let change = ViewChange {
            stale,
            ..ViewChange::from_elsewhere(NextView::Shown(shown))
        };
        let done = self.change_view(table, change);
        if let Some(path) = exported {
            tracing::warn!(volume = %volume.name(), path = %path.display(),
                "another node took an ordered directory; this node's unaccepted changes are set aside");
        }
        done
    }
}
