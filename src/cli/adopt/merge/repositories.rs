//! Adopts a git repository that the folder has too, and the working tree around it.

use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::Ordering;

use cellfs_base::directory_trail::open_directory;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_control::client::ControlClient;
use cellfs_plain::adoption::commands::AddRepositoryCommand;
use cellfs_plain::adoption::ledger::AdoptionFact;
use cellfs_plain::adoption::originals::{EntryDigest, GIT_DIRECTORY, OriginalStat, is_state_entry};

use super::{AdoptionRun, DirectoryPair};
use crate::cli::adopt::failure::{EntryFailure, EntryResult};
use crate::cli::adopt::plan::PendingDirectory;
use crate::cli::adopt::repository::{AdoptedWorkingTree, describe_missing_objects};

impl AdoptionRun<'_> {
    /// Adopts the entries of a directory. The git directory of a working tree comes first.
    pub(super) fn adopt_tree(
        &mut self,
        dir: &mut DirectoryPair,
        pending: &PendingDirectory,
    ) -> EntryResult<()> {
        let is_git = |(name, _): &(EntryName, _)| name.as_bytes() == GIT_DIRECTORY;
        let git_dir = pending.directories.iter().find(|entry| is_git(entry));
        let is_shared = open_directory(&dir.target, GIT_DIRECTORY).is_ok();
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
    pub(super) fn adopt_repository(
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
            self.note_all_in_git(&open_directory(source, name.as_bytes())?, &path, below)?;
            self.ledger.note(&path, AdoptionFact::Directory);
        }
        Ok(())
    }

    /// Counts an original as adopted without a copy.
    pub(super) fn note_in_git(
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
}
