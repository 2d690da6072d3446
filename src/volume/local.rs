//! Stores the paths that stay on this node, as plain files below `local/` in the volume's directory.
//!
//! A local entry of a replicated directory is `local/DIRECTORY-ID/NAME`, so the entry follows every
//! rename of that directory. Everything below a local directory is local too. No local path reaches
//! the journal or a commit.
//!
//! Invariants: only this module changes the stored tree, and only under its lock. A path built from
//! the table therefore leads through directories alone, never through a symbolic link. An open file
//! always has a path: after its last name is removed, the file is linked into `local/unlinked/`.
//! The entries of a removed directory are an exception: no folder shows them, and others may delete them.
//! Threads: any. The lock is not held for reads, writes or syncs.

mod files;
mod leaving;
mod names;
mod staging;

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, RwLock};
use std::time::Instant;

use serde::{Deserialize, Serialize};

pub(crate) use self::leaving::LeavingFile;
pub(crate) use self::names::AdoptedInode;
pub use self::names::NewLocalEntry;
use cellfs_base::id::FileId;
use cellfs_base::io_error::if_present;
use cellfs_base::name::EntryName;
use cellfs_base::sync::{lock, read_lock, write_lock};

use crate::VolumeResult;
use crate::error::VolumeError;
use crate::inodes::inode::InodeNumber;
use crate::inodes::vacated::RecentNames;

pub(crate) use self::staging::StagedFile;

/// The three top bits, set together only in the numbers of local inodes.
const RANGE: InodeNumber = 7 << 61;
/// Marks a number that is not derived from the number of the stored file.
const ALIAS: InodeNumber = 1 << 60;
/// The directory of the tree, in the directory of its volume.
pub(crate) const LOCAL_DIR: &str = "local";
const UNLINKED_DIR: &str = "unlinked";
/// The table for the next process, during a restart.
const RESTART_FILE: &str = "handed";

/// Returns whether an inode is local for good. [`LocalTree::contains`] also knows the files that a
/// rename has made local or may make replicated. Directories never change sides.
#[must_use]
pub fn is_local_inode(ino: InodeNumber) -> bool {
    ino & RANGE == RANGE
}

/// Returns the usual number of the local inode for a stored file.
#[must_use]
pub fn local_inode_number(stored_ino: u64) -> InodeNumber {
    RANGE | stored_ino & (ALIAS - 1)
}

/// A directory that can hold local entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LocalParent {
    /// A replicated directory.
    Replicated(FileId),
    /// A local directory.
    Local(InodeNumber),
}

/// The name of a local entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LocalName {
    /// The directory.
    pub parent: LocalParent,
    /// The name in the directory.
    pub name: EntryName,
}

/// The attributes of a local inode.
#[derive(Clone, Debug)]
pub struct LocalStat {
    /// The number that the kernel knows.
    pub ino: InodeNumber,
    /// The attributes of the stored file.
    pub metadata: Metadata,
    /// The number of names in the folder.
    pub nlink: u64,
}

/// A local file that the kernel knows.
#[derive(Debug, Default, Serialize, Deserialize)]
struct LocalInode {
    stored_ino: u64,
    /// The names that the kernel has looked up.
    names: Vec<LocalName>,
    /// The kernel's references, summed over the mounts.
    lookups: u64,
    opens: u32,
    /// The file has a link in [`UNLINKED_DIR`].
    is_parked: bool,
    #[serde(skip)]
    reader: Option<Arc<File>>,
    #[serde(skip)]
    writer: Option<Arc<File>>,
    /// The attributes at the removal of the last known name.
    #[serde(skip)]
    last_metadata: Option<Box<Metadata>>,
    /// How many of the handles are known not to write.
    #[serde(skip)]
    readers: u32,
    /// Counts the changes of a file that may become replicated.
    #[serde(skip)]
    changes: u64,
    /// This process has created the file, and no program has synced it.
    #[serde(skip)]
    is_unsynced: bool,
    /// Handles from the time in the inode table may write without a request.
    #[serde(skip)]
    may_have_passthrough: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct LocalInodeTable {
    inodes: HashMap<InodeNumber, LocalInode>,
    /// The inodes of the stored files that still exist.
    by_stored_ino: HashMap<u64, InodeNumber>,
    aliases: u64,
    /// Shared with [`LocalTree::adopted`].
    #[serde(skip)]
    adopted: Arc<RwLock<HashSet<InodeNumber>>>,
}

/// The local paths of a volume. See the module documentation.
#[derive(Debug)]
pub struct LocalTree {
    root: PathBuf,
    table: Mutex<LocalInodeTable>,
    /// The replicated directories that have local entries. Taken after any other lock.
    parents: RwLock<HashSet<FileId>>,
    /// The inodes that have their number from the inode table. Every request asks, so the set has a
    /// lock of its own, which is taken after any other lock.
    adopted: Arc<RwLock<HashSet<InodeNumber>>>,
    /// The number of files staged so far.
    staged: AtomicU64,
    vacated: Mutex<RecentNames<LocalName, (), Instant>>,
}

/// Passes an error of the stored tree on to the calling program.
pub(crate) fn local_error(error: impl Into<io::Error>) -> VolumeError {
    let error = error.into();
    match error.kind() {
        io::ErrorKind::AlreadyExists => VolumeError::Exists,
        _ => VolumeError::Local(error),
    }
}

/// Returns where the tree at `root` stores the local path `names` of a replicated directory.
pub(crate) fn stored_path(root: &Path, dir: FileId, names: &[EntryName]) -> PathBuf {
    let mut path = root.join(dir.to_string());
    path.extend(names.iter().map(|name| OsStr::from_bytes(name.as_bytes())));
    path
}

fn parse_directory_id(name: &OsStr) -> Option<FileId> {
    let (branch, n) = name.to_str()?.split_once('.')?;
    Some(FileId {
        branch: u64::from_str_radix(branch, 16).ok()?,
        n: u64::from_str_radix(n, 16).ok()?,
    })
}

impl LocalInode {
    fn descriptor_mut(&mut self, write: bool) -> &mut Option<Arc<File>> {
        if write {
            &mut self.writer
        } else {
            &mut self.reader
        }
    }

    /// The link of a parked file is no name in the folder.
    fn stat(&self, ino: InodeNumber, metadata: Metadata) -> LocalStat {
        LocalStat {
            ino,
            nlink: metadata.nlink().saturating_sub(self.is_parked.into()),
            metadata,
        }
    }
}

impl LocalInodeTable {
    fn inode_mut(&mut self, ino: InodeNumber) -> VolumeResult<&mut LocalInode> {
        self.inodes.get_mut(&ino).ok_or(VolumeError::Stale)
    }

    /// Counts a kernel reference to the file at `name`. A regular file or symbolic link that has no
    /// inode yet gets `number`, if there is one.
    fn add_lookup(
        &mut self,
        name: &LocalName,
        metadata: Metadata,
        number: Option<InodeNumber>,
    ) -> LocalStat {
        let ino = *self.by_stored_ino.entry(metadata.ino()).or_insert_with(|| {
            if let Some(number) = number.filter(|_| metadata.is_file() || metadata.is_symlink()) {
                write_lock(&self.adopted).insert(number);
                return number;
            }
            // The disk reuses the number of a removed file before the kernel has forgotten it.
            let usual = local_inode_number(metadata.ino());
            if !self.inodes.contains_key(&usual) {
                return usual;
            }
            self.aliases += 1;
            RANGE | ALIAS | self.aliases
        });
        let inode = self.inodes.entry(ino).or_default();
        inode.stored_ino = metadata.ino();
        inode.lookups += 1;
        if !inode.names.contains(name) {
            inode.names.push(name.clone());
        }
        inode.stat(ino, metadata)
    }

    fn remove_if_unused(&mut self, ino: InodeNumber) {
        let unused = self
            .inodes
            .get(&ino)
            .filter(|inode| inode.lookups == 0 && inode.opens == 0);
        if let Some(stored_ino) = unused.map(|inode| inode.stored_ino) {
            self.inodes.remove(&ino);
            if !is_local_inode(ino) {
                write_lock(&self.adopted).remove(&ino);
            }
            if self.by_stored_ino.get(&stored_ino) == Some(&ino) {
                self.by_stored_ino.remove(&stored_ino);
            }
        }
    }
}

impl LocalTree {
    /// Opens the tree at `root`, which need not exist. After a restart in place the kernel still knows the
    /// inodes of the previous process.
    pub(crate) fn open(root: PathBuf, is_restart: bool) -> io::Result<Self> {
        let mut parents = HashSet::new();
        let mut table = None;
        if let Some(entries) = if_present(fs::read_dir(&root))? {
            for entry in entries {
                parents.extend(parse_directory_id(&entry?.file_name()));
            }
            let saved = if_present(fs::read(root.join(RESTART_FILE)))?;
            table = saved
                .filter(|_| is_restart)
                .and_then(|bytes| postcard::from_bytes(&bytes).ok());
            if_present(fs::remove_file(root.join(RESTART_FILE)))?;
            if table.is_none() {
                if_present(fs::remove_dir_all(root.join(UNLINKED_DIR)))?;
            }
        }

        let table: LocalInodeTable = table.unwrap_or_default();
        let adopted = table.inodes.keys().filter(|ino| !is_local_inode(**ino));
        write_lock(&table.adopted).extend(adopted);
        Ok(Self {
            root,
            adopted: table.adopted.clone(),
            table: Mutex::new(table),
            parents: RwLock::new(parents),
            staged: AtomicU64::new(0),
            // A name that was forgotten early would let a save replicate a local file.
            vacated: Mutex::new(RecentNames::new(usize::MAX, Instant::now)),
        })
    }

    /// Writes the table for the next process. No mount may serve a request afterwards.
    pub(crate) fn save_for_restart(&self) -> io::Result<()> {
        let table = lock(&self.table);
        let path = self.root.join(RESTART_FILE);
        if table.inodes.is_empty() {
            return if_present(fs::remove_file(path)).map(drop);
        }
        let bytes = postcard::to_vec(&*table).map_err(io::Error::other)?;
        fs::write(path, bytes)
    }

    /// Locks the names that local files have just left. Take no other lock meanwhile.
    pub(crate) fn vacated_names(&self) -> MutexGuard<'_, RecentNames<LocalName, (), Instant>> {
        lock(&self.vacated)
    }

    /// Returns whether the volume has no local path.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        read_lock(&self.parents).is_empty()
    }

    /// Returns whether an inode is a local file or directory.
    #[must_use]
    pub fn contains(&self, ino: InodeNumber) -> bool {
        is_local_inode(ino) || read_lock(&self.adopted).contains(&ino)
    }

    /// Returns whether a directory has a local entry that is not a directory.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn has_file_in(&self, dir: LocalParent) -> VolumeResult<bool> {
        let mut entries = self.read_dir(dir)?.into_iter().flatten().flatten();
        Ok(entries.any(|entry| entry.file_type().is_ok_and(|kind| !kind.is_dir())))
    }

    /// Returns those of a replicated directory's ids under which local entries are stored.
    #[must_use]
    pub fn parents_among(&self, ids: &[FileId]) -> Vec<LocalParent> {
        let parents = read_lock(&self.parents);
        let found = ids.iter().filter(|id| parents.contains(id));
        found.map(|id| LocalParent::Replicated(*id)).collect()
    }

    /// Returns the replicated directories that have local entries.
    pub(crate) fn parents(&self) -> Vec<FileId> {
        read_lock(&self.parents).iter().copied().collect()
    }

    fn parked_path(&self, ino: InodeNumber) -> PathBuf {
        self.root.join(UNLINKED_DIR).join(format!("{ino:x}"))
    }

    fn parent_path(&self, table: &LocalInodeTable, parent: LocalParent) -> VolumeResult<PathBuf> {
        let mut names = Vec::new();
        let mut at = parent;
        let id = loop {
            match at {
                LocalParent::Replicated(id) => break id,
                LocalParent::Local(ino) => {
                    let inode = table.inodes.get(&ino).ok_or(VolumeError::Stale)?;
                    let name = inode.names.first().ok_or(VolumeError::NotFound)?;
                    names.push(OsStr::from_bytes(name.name.as_bytes()));
                    at = name.parent;
                }
            }
        };
        let mut path = self.root.join(id.to_string());
        path.extend(names.into_iter().rev());
        Ok(path)
    }

    fn name_path(&self, table: &LocalInodeTable, name: &LocalName) -> VolumeResult<PathBuf> {
        let mut path = self.parent_path(table, name.parent)?;
        path.push(OsStr::from_bytes(name.name.as_bytes()));
        Ok(path)
    }

    /// Fails with `Stale` for an inode without a path, so that the kernel repeats its lookup.
    fn inode_path(&self, table: &LocalInodeTable, ino: InodeNumber) -> VolumeResult<PathBuf> {
        let inode = table.inodes.get(&ino).ok_or(VolumeError::Stale)?;
        if inode.is_parked {
            return Ok(self.parked_path(ino));
        }
        // The kernel may have forgotten the directory of one of several hard links.
        let mut paths = inode.names.iter().map(|name| self.name_path(table, name));
        paths.find_map(Result::ok).ok_or(VolumeError::Stale)
    }

    /// Runs `work` on the path of an inode while no name can change.
    ///
    /// # Errors
    /// Fails for an inode without a name, or if `work` fails.
    pub fn with_path<T>(
        &self,
        ino: InodeNumber,
        work: impl FnOnce(&Path) -> io::Result<T>,
    ) -> VolumeResult<T> {
        let table = lock(&self.table);
        work(&self.inode_path(&table, ino)?).map_err(local_error)
    }

    /// Returns the attributes at a name without counting a reference.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn peek(&self, name: &LocalName) -> VolumeResult<Option<Metadata>> {
        let table = lock(&self.table);
        if_present(fs::symlink_metadata(self.name_path(&table, name)?)).map_err(local_error)
    }

    /// Looks up a name, and counts a kernel reference. `number` is an unused number from the inode
    /// table, for a file that may become replicated.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn lookup(
        &self,
        name: &LocalName,
        number: Option<InodeNumber>,
    ) -> VolumeResult<Option<LocalStat>> {
        let mut table = lock(&self.table);
        let found = if_present(fs::symlink_metadata(self.name_path(&table, name)?));
        Ok(found
            .map_err(local_error)?
            .map(|metadata| table.add_lookup(name, metadata, number)))
    }

    /// Drops `n` kernel references.
    pub fn forget(&self, ino: InodeNumber, n: u64) {
        let mut table = lock(&self.table);
        if let Some(inode) = table.inodes.get_mut(&ino) {
            inode.lookups = inode.lookups.saturating_sub(n);
            table.remove_if_unused(ino);
        }
    }

    /// Returns the attributes of an inode.
    ///
    /// # Errors
    /// Fails for an unknown inode, or on an I/O error.
    pub fn stat(&self, ino: InodeNumber) -> VolumeResult<LocalStat> {
        let table = lock(&self.table);
        let inode = table.inodes.get(&ino).ok_or(VolumeError::Stale)?;
        let metadata = match inode.reader.as_ref().or(inode.writer.as_ref()) {
            Some(file) => file.metadata(),
            None => match (self.inode_path(&table, ino), &inode.last_metadata) {
                (Ok(path), _) => fs::symlink_metadata(path),
                (Err(error), None) => return Err(error),
                (Err(_), Some(last)) => {
                    return Ok(LocalStat {
                        ino,
                        nlink: if last.is_dir() { 0 } else { last.nlink() - 1 },
                        metadata: last.as_ref().clone(),
                    });
                }
            },
        };
        Ok(inode.stat(ino, metadata.map_err(local_error)?))
    }

    /// Returns the directory that holds an inode.
    #[must_use]
    pub fn parent_of(&self, ino: InodeNumber) -> Option<LocalParent> {
        Some(lock(&self.table).inodes.get(&ino)?.names.first()?.parent)
    }

    /// Opens a directory of the stored tree for listing. Returns `None` if it has no entries.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn read_dir(&self, dir: LocalParent) -> VolumeResult<Option<fs::ReadDir>> {
        let table = lock(&self.table);
        if_present(fs::read_dir(self.parent_path(&table, dir)?)).map_err(local_error)
    }
}
