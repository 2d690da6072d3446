//! Decides for one original whether it is equal to the folder's file, new, or a further version, and copies it.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::Ordering;

use cellfs_base::name::EntryName;
use cellfs_control::client::ControlClient;
use cellfs_plain::adoption::commands::{AddVersionCommand, InspectedName};
use cellfs_plain::adoption::ledger::AdoptionFact;
use cellfs_plain::adoption::originals::{
    EntryDigest, OriginalStat, SHARED_MEMORY, database_name, is_state_entry, open_parent,
    sidecar_names,
};
use rustix::fs::{self, AtFlags, FileType, RenameFlags};
use rustix::io::Errno;

use super::{AdoptionRun, DirectoryPair, IGNORED_CLASH, NameClaim, find_entry};
use crate::cli::adopt::copy::{
    EntryAt, UNFINISHED_MODE, copy_attributes, copy_content, is_database,
};
use crate::cli::adopt::failure::{EntryFailure, EntryResult};

/// The journal has the content of a file up to this size, so syncing the folder makes the file durable.
const JOURNALED_BYTES_MAX: u64 = 128 << 10;

/// An original, and the name that it wants in the folder.
struct OriginalFile<'a> {
    name: &'a EntryName,
    stat: OriginalStat,
    wanted: EntryName,
    claim: NameClaim,
}

impl AdoptionRun<'_> {
    pub(super) fn adopt_file(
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
                return Err(EntryFailure::left_out(IGNORED_CLASH));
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
        let path = self.links.get(&file.stat.identity())?;
        let (parent, name) = open_parent(&self.root, path).ok()?;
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
    pub(super) fn add_version(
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
    pub(super) fn remove_staged(&self, dir: &DirectoryPair) {
        let remove = |flags| fs::unlinkat(&dir.target, self.staging.as_bytes(), flags);
        if remove(AtFlags::empty()) == Err(Errno::ISDIR) {
            let _reported_later = remove(AtFlags::REMOVEDIR);
        }
    }
}
