//! Reads the files below one directory of a state, by relative paths such as `refs/heads/main`.
//!
//! Invariant: no read waits for the network. Threads: any.

use std::sync::Arc;

use cellfs_base::id::{FileId, Oid};
use cellfs_base::memory;
use cellfs_base::name::EntryName;
use cellfs_base::path::{components, join_paths, split_last_name};
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::visible::{self, EntryRole, VisibleEntry};
use cellfs_model::record::model::FileKind;
use cellfs_model::record::{RecordError, RecordResult};
use cellfs_storage::chunk::Sha256;
use cellfs_storage::git::objects::{ObjectError, ObjectKind};

/// A longer file counts as unreadable. The index of a million files has about 100 MiB.
const WHOLE_FILE_BYTES_MAX: u64 = 256 << 20;

/// Returns the most bytes that a file of a repository may have, or expand to. A merge holds three versions of it.
pub(crate) fn decoded_bytes_max() -> usize {
    let bytes = WHOLE_FILE_BYTES_MAX.min(memory::whole_object_bytes_max() / 2);
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// Reads the parts of large files that this node has.
pub trait StoredContentReader {
    /// Returns the length of the large file with the manifest `head`.
    fn len(&self, head: &Oid) -> Option<u64>;

    /// Returns the hash of the whole file, which the manifest has even if the content is elsewhere.
    fn sha256(&self, _head: &Oid) -> Option<Sha256> {
        None
    }

    /// Returns up to `len` bytes from `offset`, or `None` if this node lacks some of them.
    fn read(&self, head: &Oid, offset: u64, len: u32) -> Option<Vec<u8>>;
}

/// Why a file of a repository could not be read.
#[derive(Debug)]
pub(crate) enum RepositoryError {
    /// The content of a large file is not on this node.
    NotHere,
    /// The state cannot be read.
    Record(RecordError),
}

impl From<RecordError> for RepositoryError {
    fn from(error: RecordError) -> Self {
        Self::Record(error)
    }
}

impl From<ObjectError> for RepositoryError {
    fn from(error: ObjectError) -> Self {
        Self::Record(error.into())
    }
}

pub(crate) type RepositoryResult<T> = Result<T, RepositoryError>;

/// Turns content that is not on this node into `None`.
pub(crate) fn if_here<T>(result: RepositoryResult<T>) -> RecordResult<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(RepositoryError::NotHere) => Ok(None),
        Err(RepositoryError::Record(error)) => Err(error),
    }
}

/// Returns the ids of the directory at a path below the directory `dirs`.
pub(crate) fn ids_below(
    at: IntentContext<'_>,
    mut dirs: Vec<FileId>,
    path: &[u8],
) -> RecordResult<Vec<FileId>> {
    for name in components(path) {
        dirs = match EntryName::new(name) {
            Ok(name) => visible::dirs_at(at.src, at.state, &dirs, &name)?,
            Err(_) => Vec::new(),
        };
    }
    Ok(dirs)
}

/// A directory of a state. A directory that does not exist reads as an empty one.
#[derive(Clone)]
pub(crate) struct StateDirectory<'a> {
    pub(crate) at: IntentContext<'a>,
    pub(crate) large: &'a dyn StoredContentReader,
    /// The ids of the unified directory, or none if the directory does not exist.
    pub(crate) dirs: Vec<FileId>,
}

impl<'a> StateDirectory<'a> {
    /// Returns the root directory of a state.
    pub(crate) fn root(at: IntentContext<'a>, large: &'a dyn StoredContentReader) -> Self {
        let dirs = vec![FileId::ROOT];
        Self { at, large, dirs }
    }

    /// Returns the directory with the ids `dirs` in the same state.
    pub(crate) fn with_dirs(&self, dirs: Vec<FileId>) -> Self {
        Self {
            at: self.at,
            large: self.large,
            dirs,
        }
    }

    /// Returns the root directory of the same state.
    pub(crate) fn volume_root(&self) -> Self {
        Self::root(self.at, self.large)
    }

    pub(crate) fn subdirectory(&self, path: &[u8]) -> RecordResult<Self> {
        Ok(self.with_dirs(ids_below(self.at, self.dirs.clone(), path)?))
    }

    /// Returns the file or directory at a path.
    pub(crate) fn entry(&self, path: &[u8]) -> RecordResult<Option<VisibleEntry>> {
        let (parent, name) = split_last_name(path);
        let Ok(name) = EntryName::new(name) else {
            return Ok(None);
        };
        let parent = self.subdirectory(parent)?;
        let entry = visible::lookup(self.at.src, self.at.state, &parent.dirs, &name)?;
        Ok(entry.filter(|entry| entry.role == EntryRole::Main))
    }

    /// Returns the entry at a path, unless it is a directory.
    pub(crate) fn file(&self, path: &[u8]) -> RecordResult<Option<VisibleEntry>> {
        let entry = self.entry(path)?;
        Ok(entry.filter(|entry| entry.kind != FileKind::Dir))
    }

    /// Lists the conflict copies of the file at a path.
    pub(crate) fn list_copies(&self, path: &[u8]) -> RecordResult<Vec<VisibleEntry>> {
        let (parent, name) = split_last_name(path);
        let Ok(name) = EntryName::new(name) else {
            return Ok(Vec::new());
        };
        let dirs = self.subdirectory(parent)?.dirs;
        let mut entries = visible::entries_for_name(self.at.src, self.at.state, &dirs, &name)?;
        entries.retain(|entry| entry.role != EntryRole::Main);
        Ok(entries)
    }

    /// Lists the entries that are no conflict copies.
    pub(crate) fn list(&self) -> RecordResult<Vec<VisibleEntry>> {
        let mut entries = self.at.list(&self.dirs)?;
        entries.retain(|entry| entry.role == EntryRole::Main);
        Ok(entries)
    }

    /// Lists the paths of all files and directories below the directory.
    pub(crate) fn walk(&self) -> RecordResult<Vec<Vec<u8>>> {
        let mut paths = Vec::new();
        let mut pending = vec![(Vec::new(), self.dirs.clone())];
        while let Some((dir_path, dirs)) = pending.pop() {
            for entry in self.with_dirs(dirs).list()? {
                let path = join_paths(&dir_path, entry.name.as_bytes());
                if entry.kind == FileKind::Dir {
                    pending.push((path.clone(), entry.dirs));
                }
                paths.push(path);
            }
        }
        Ok(paths)
    }

    /// Returns the length of a file's content.
    pub(crate) fn len_of(&self, entry: &VisibleEntry) -> RepositoryResult<u64> {
        if entry.kind == FileKind::Large {
            return self.large.len(&entry.blob).ok_or(RepositoryError::NotHere);
        }
        Ok(self.content_of(entry)?.len() as u64)
    }

    /// Returns the whole content of a file.
    pub(crate) fn content_of(&self, entry: &VisibleEntry) -> RepositoryResult<Arc<Vec<u8>>> {
        match entry.kind {
            FileKind::File | FileKind::Symlink => {
                Ok(self.at.src.objs.get(&entry.blob, ObjectKind::Blob)?)
            }
            FileKind::Large => {
                let len = u32::try_from(self.len_of(entry)?).ok();
                let len = len.filter(|len| *len as usize <= decoded_bytes_max());
                let bytes = len.and_then(|len| self.large.read(&entry.blob, 0, len));
                bytes.map(Arc::new).ok_or(RepositoryError::NotHere)
            }
            _ => Ok(Arc::default()),
        }
    }

    /// Returns the content of the file at a path, or no bytes if there is no such file.
    pub(crate) fn read(&self, path: &[u8]) -> RepositoryResult<Arc<Vec<u8>>> {
        match self.file(path)? {
            Some(entry) => self.content_of(&entry),
            None => Ok(Arc::default()),
        }
    }
}
