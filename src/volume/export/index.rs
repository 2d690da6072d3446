//! Remembers the exported form of each content commit across restarts.
//!
//! The file is a cache and is never synced: the export recomputes whatever is missing. After the
//! magic, each record holds the content commit, the exported commit, a status byte and a CRC-32.

use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::base::id::Oid;
use crate::model::record::gaps::ExportSeed;
use crate::storage::git::objects::ObjectStore;

/// Changes with the rules: an earlier release may have exported later commits by its own rules.
const MAGIC: &[u8] = b"cellfsX2";
const RECORD_BYTES: usize = 45;

/// How the export treats a content commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::volume) enum ExportStatus {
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
#[derive(Debug)]
pub(super) struct ExportIndex {
    path: PathBuf,
    by_content: HashMap<Oid, ExportedCommit>,
    /// The latest content commit for each exported commit, where the two differ.
    by_exported: HashMap<Oid, Oid>,
    saved_bytes: u64,
    unsaved: Vec<u8>,
}

impl ExportIndex {
    /// Loads the records up to the first damaged one.
    pub(super) fn load(path: PathBuf, objects: &dyn ObjectStore) -> Self {
        let bytes = std::fs::read(&path).unwrap_or_default();
        let mut index = Self {
            path,
            by_content: HashMap::new(),
            by_exported: HashMap::new(),
            saved_bytes: 0,
            unsaved: MAGIC.to_vec(),
        };
        let Some(records) = bytes.strip_prefix(MAGIC) else {
            return index;
        };
        let is_stored = |id: &Oid| objects.has(id).unwrap_or(false);
        for (content, exported) in records.chunks_exact(RECORD_BYTES).map_while(decode) {
            if content != exported.id && !(is_stored(&content) && is_stored(&exported.id)) {
                break;
            }
            index.insert(content, exported);
        }
        index.saved_bytes = std::mem::take(&mut index.unsaved).len() as u64;
        index
    }

    /// Drops from the file the records whose commits are no longer stored.
    pub(super) fn compact(path: &Path, objects: &dyn ObjectStore) {
        let bytes = std::fs::read(path).unwrap_or_default();
        let records = bytes
            .strip_prefix(MAGIC)
            .unwrap_or_default()
            .chunks_exact(RECORD_BYTES);
        let is_stored = |id: Oid| objects.has(&id).unwrap_or(false);
        let is_valid =
            |record: &&[u8]| decode(record).is_some_and(|it| is_stored(it.0) && is_stored(it.1.id));
        let kept: Vec<&[u8]> = [MAGIC]
            .into_iter()
            .chain(records.filter(is_valid))
            .collect();
        if let Err(error) = std::fs::write(path, kept.concat()) {
            tracing::warn!(%error, "cannot save the index of exported commits");
        }
    }

    /// Takes over the exported form that the note of a cut gives for a commit.
    pub(super) fn seed(&mut self, seed: &ExportSeed, objects: &dyn ObjectStore) {
        if let (None, Some(status), Ok(true)) = (
            self.get(&seed.content),
            decode_status(seed.status),
            objects.has(&seed.exported),
        ) {
            self.insert(
                seed.content,
                ExportedCommit {
                    id: seed.exported,
                    status,
                },
            );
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
        let body = [
            content.as_slice(),
            exported.id.as_slice(),
            &[exported.status as u8],
        ]
        .concat();
        self.unsaved.extend_from_slice(&body);
        self.unsaved.extend(crc32fast::hash(&body).to_le_bytes());
    }

    /// Appends the new records. Their objects must be in the repository.
    pub(super) fn save(&mut self) {
        let end = self.saved_bytes + self.unsaved.len() as u64;
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(&self.path);
        let written = file.and_then(|file| {
            file.write_all_at(&self.unsaved, self.saved_bytes)?;
            file.set_len(end)
        });
        match written {
            Ok(()) => (self.saved_bytes, self.unsaved) = (end, Vec::new()),
            Err(error) => tracing::warn!(%error, "cannot save the index of exported commits"),
        }
    }
}

fn decode_status(byte: u8) -> Option<ExportStatus> {
    use ExportStatus::{Current, Legacy, Pushed, Withholding};
    [Pushed, Legacy, Current, Withholding]
        .get(usize::from(byte))
        .copied()
}

fn decode(record: &[u8]) -> Option<(Oid, ExportedCommit)> {
    let (body, checksum) = record.split_last_chunk::<4>()?;
    let (content, rest) = body.split_first_chunk::<20>()?;
    let (id, rest) = rest.split_first_chunk::<20>()?;
    let status = decode_status(*rest.first()?)?;
    let exported = ExportedCommit {
        id: Oid::from(*id),
        status,
    };
    (*checksum == crc32fast::hash(body).to_le_bytes()).then(|| (Oid::from(*content), exported))
}
