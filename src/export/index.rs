//! Remembers the exported form of each content commit across restarts.
//!
//! The file is a cache and its appends are not synced: the export recomputes whatever is missing.
//! Each record holds the content commit, the exported commit and a status byte.

use std::collections::HashMap;
use std::path::PathBuf;

use cellfs_base::id::Oid;
use cellfs_base::record_file::RecordFile;
use cellfs_model::record::removal::ExportSeed;
use cellfs_storage::git::objects::ObjectStore;

/// Changes with the rules: an index with another magic may have applied other rules to the same commits.
const MAGIC: [u8; 8] = *b"cellfsX3";

type IndexRecord = [u8; 41];

/// How the export treats a content commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExportStatus {
    /// A git client made or brought the commit, so it keeps its id.
    Pushed = 0,
    /// Clones may have the commit from a release without the export, so it keeps its id.
    Legacy = 1,
    /// The export rules apply.
    Current = 2,
    /// The export rules apply, and files that are no longer ignored wait for a refresh commit.
    Withholding = 3,
}

/// The exported form of a content commit.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExportedCommit {
    pub(super) id: Oid,
    pub(super) status: ExportStatus,
}

/// The map between content commits and exported commits.
#[derive(Debug, Default)]
pub(super) struct ExportIndex {
    /// `None` if the file cannot be used.
    file: Option<RecordFile<41>>,
    by_content: HashMap<Oid, ExportedCommit>,
    /// The latest content commit for each exported commit, where the two differ.
    by_exported: HashMap<Oid, Oid>,
    unsaved: Vec<IndexRecord>,
}

impl ExportIndex {
    /// Loads the records up to the first damaged one.
    pub(super) fn load(path: PathBuf, objects: &dyn ObjectStore) -> Self {
        let mut index = Self::default();
        let is_stored = |id: &Oid| objects.has(id).unwrap_or(false);
        let file = open(path, |content, exported| {
            let is_usable =
                content == exported.id || is_stored(&content) && is_stored(&exported.id);
            is_usable.then(|| index.insert(content, exported))
        });
        Self {
            file,
            unsaved: Vec::new(),
            ..index
        }
    }

    /// Lists the commits of a file whose exported forms are other commits, parents first.
    pub(super) fn list_rewritten(path: PathBuf) -> Vec<Oid> {
        let mut rewritten = Vec::new();
        open(path, |content, exported| {
            rewritten.extend((content != exported.id).then_some(content));
            Some(())
        });
        rewritten
    }

    /// Drops from the file the records whose commits are no longer stored.
    pub(super) fn compact(path: PathBuf, objects: &dyn ObjectStore) {
        let is_stored = |id| objects.has(&id).unwrap_or(false);
        let mut kept = Vec::new();
        let file = open(path, |content, exported| {
            kept.extend(
                (is_stored(content) && is_stored(exported.id)).then(|| encode(content, exported)),
            );
            Some(())
        });
        if let Some(Err(error)) = file.map(|mut file| file.replace(&kept)) {
            tracing::warn!(%error, "cannot save the index of exported commits");
        }
    }

    /// Takes over the exported form that the note of a cut gives for a commit.
    pub(super) fn seed(&mut self, seed: &ExportSeed, objects: &dyn ObjectStore) {
        let id = seed.exported;
        if self.get(&seed.content).is_none()
            && let Some(status) = decode_status(seed.status)
            && objects.has(&id).unwrap_or(false)
        {
            self.insert(seed.content, ExportedCommit { id, status });
        }
    }

    pub(super) fn get(&self, content: &Oid) -> Option<ExportedCommit> {
        self.by_content.get(content).copied()
    }

    pub(super) fn content_behind(&self, exported: &Oid) -> Option<Oid> {
        self.by_exported.get(exported).copied()
    }

    pub(super) fn insert(&mut self, content: Oid, exported: ExportedCommit) {
        self.by_content.insert(content, exported);
        if content != exported.id {
            self.by_exported.insert(exported.id, content);
        }
        self.unsaved.push(encode(content, exported));
    }

    /// Appends the new records. Their objects must be in the repository.
    pub(super) fn save(&mut self) {
        match self.file.as_mut().map(|file| file.append(&self.unsaved)) {
            Some(Err(error)) => tracing::warn!(%error, "cannot save the index of exported commits"),
            _ => self.unsaved = Vec::new(),
        }
    }
}

fn decode_status(byte: u8) -> Option<ExportStatus> {
    use ExportStatus::{Current, Legacy, Pushed, Withholding};
    [Pushed, Legacy, Current, Withholding]
        .get(usize::from(byte))
        .copied()
}

/// Passes the records of the file to `load`, until that returns `None`.
fn open(
    path: PathBuf,
    mut load: impl FnMut(Oid, ExportedCommit) -> Option<()>,
) -> Option<RecordFile<41>> {
    let file = RecordFile::open(path.clone(), MAGIC, |record: &IndexRecord| {
        let (content, rest) = record.split_first_chunk::<20>()?;
        let id = Oid::from(*rest.first_chunk::<20>()?);
        let status = decode_status(rest[20])?;
        load(Oid::from(*content), ExportedCommit { id, status })
    });
    // A file from a release with other rules starts over.
    let file = file.or_else(|_| {
        std::fs::remove_file(&path).and_then(|()| RecordFile::open(path, MAGIC, |_| None))
    });
    let warn = |error: &std::io::Error| tracing::warn!(%error, "cannot open the index of exported commits");
    file.inspect_err(warn).ok().map(RecordFile::without_sync)
}

fn encode(content: Oid, exported: ExportedCommit) -> IndexRecord {
    let mut record = [exported.status as u8; 41];
    record[..20].copy_from_slice(content.as_slice());
    record[20..40].copy_from_slice(exported.id.as_slice());
    record
}
