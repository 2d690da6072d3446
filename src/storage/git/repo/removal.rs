//! What a repository knows of cuts and purges: git's `shallow` file, and the purged blobs.
//!
//! Invariant: a commit is durably listed as shallow before it is stored without a parent, and
//! before a parent is removed.

use std::collections::{BTreeSet, HashSet};
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, RwLock};

use cellfs_base::durable;
use cellfs_base::id::Oid;
use cellfs_base::io_error::ignore_not_found;
use cellfs_base::sync::{lock, read_lock, write_lock};

use super::BareRepo;
use crate::git::objects::{GitObject, ObjectError, ObjectKind, ObjectStore, RemovedObjects};

pub(super) const SHALLOW_FILE: &str = "shallow";

#[derive(Debug)]
pub(super) struct RepoRemovals {
    shallow: RwLock<HashSet<Oid>>,
    /// Held while the `shallow` file is written.
    writing: Mutex<()>,
    declared: RwLock<Arc<RemovedObjects>>,
}

impl RepoRemovals {
    pub(super) fn load(repo: &Path) -> io::Result<Self> {
        let text = ignore_not_found(std::fs::read(repo.join(SHALLOW_FILE)))?;
        let ids = text.split(|byte| *byte == b'\n');
        Ok(Self {
            shallow: RwLock::new(ids.filter_map(|hex| Oid::from_hex(hex).ok()).collect()),
            writing: Mutex::default(),
            declared: RwLock::default(),
        })
    }
}

pub(super) fn write_shallow(repo: &Path, commits: &HashSet<Oid>) -> io::Result<()> {
    let path = repo.join(SHALLOW_FILE);
    if commits.is_empty() {
        // For git, an empty file still marks a shallow repository.
        return ignore_not_found(std::fs::remove_file(path));
    }
    let lines: BTreeSet<String> = commits.iter().map(|id| format!("{id}\n")).collect();
    durable::replace(&path, String::from_iter(lines).as_bytes(), 0o666)
}

/// A repository whose commits have every parent that is stored, even behind a cut.
#[derive(Clone, Copy, Debug)]
pub struct StoredHistory<'a>(pub &'a BareRepo);

impl ObjectStore for StoredHistory<'_> {
    fn find(&self, id: &Oid) -> Result<Option<GitObject>, ObjectError> {
        self.0.find(id)
    }

    fn put(&self, kind: ObjectKind, data: Vec<u8>) -> Result<Oid, ObjectError> {
        self.0.put(kind, data)
    }

    fn has(&self, id: &Oid) -> Result<bool, ObjectError> {
        self.0.has(id)
    }

    fn hides_parent(&self, child: &Oid, parent: &Oid) -> bool {
        self.0.is_shallow(child) && matches!(self.0.has(parent), Ok(false))
    }
}

impl BareRepo {
    /// Tells `git fsck` that purged blobs can have the names whose content it checks. It does so
    /// even in the trees that only records reach.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn excuse_purged_blobs(&self) -> io::Result<()> {
        const SECTION: &str =
            "[fsck]\n\tgitattributesMissing = ignore\n\tgitmodulesMissing = ignore\n";
        let path = self.path().join("config");
        let config = std::fs::read_to_string(&path)?;
        if config.contains(SECTION) {
            return Ok(());
        }
        durable::replace(&path, (config + SECTION).as_bytes(), 0o644)
    }

    /// Returns whether a commit may lack parents.
    #[must_use]
    pub fn is_shallow(&self, commit: &Oid) -> bool {
        read_lock(&self.removed.shallow).contains(commit)
    }

    /// Returns a hash of the commits that may lack parents.
    pub(super) fn digest_shallow(&self) -> [u8; 32] {
        let shallow = read_lock(&self.removed.shallow);
        let mut hasher = blake3::Hasher::new();
        for id in BTreeSet::from_iter(shallow.iter()) {
            hasher.update(id.as_slice());
        }
        hasher.finalize().into()
    }

    /// Durably lists further commits as shallow.
    ///
    /// # Errors
    /// Fails on I/O errors, without changing the list.
    pub fn add_shallow(&self, commits: impl IntoIterator<Item = Oid>) -> io::Result<()> {
        self.edit_shallow(|all| all.extend(commits))
    }

    pub(in crate::git) fn edit_shallow(
        &self,
        edit: impl FnOnce(&mut HashSet<Oid>),
    ) -> io::Result<()> {
        let _writing = lock(&self.removed.writing);
        let mut all = read_lock(&self.removed.shallow).clone();
        edit(&mut all);
        if all == *read_lock(&self.removed.shallow) {
            return Ok(());
        }

        write_shallow(&self.path, &all)?;
        *write_lock(&self.removed.shallow) = all;
        Ok(())
    }

    /// Makes reads of erased blobs fail with [`ObjectError::Purged`].
    pub fn declare_removed(&self, removed: Arc<RemovedObjects>) {
        *write_lock(&self.removed.declared) = removed;
    }

    /// Returns the objects of the last [`Self::declare_removed`].
    #[must_use]
    pub fn declared_removed(&self) -> Arc<RemovedObjects> {
        read_lock(&self.removed.declared).clone()
    }

    /// Fails if an object that the repository lacks was purged.
    pub(super) fn check_missing(&self, id: &Oid) -> Result<(), ObjectError> {
        if self.declared_removed().blobs.contains(id) {
            Err(ObjectError::Purged(*id))
        } else {
            Ok(())
        }
    }
}
