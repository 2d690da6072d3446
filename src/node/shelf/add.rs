//! Adds and looks up files by content hash.
//!
//! Small files go into chunk packs, because a container costs two files on disk. Large files become
//! containers without copying. In addition to the index's invariants, an incoming file stays in
//! `adding` until complete, and opening the index empties `adding`.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use tempfile::{NamedTempFile, TempPath};

use super::source::Pieces;
use super::{Shelf, ShelfError, failed, id, survey};
use crate::base::durable;
use crate::base::sha256::Sha256Hasher;
use crate::chunk::manifest::{self, Head};
use crate::chunk::{Sha256, Survey};
use crate::doors::lfs::Source;
use crate::node::LARGE_ABOVE;
use crate::volume::Volume;

/// How much of a file is stored locally, in chunks and bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::node) struct Part {
    pub(in crate::node) pieces: u64,
    pub(in crate::node) pieces_here: u64,
    pub(in crate::node) bytes_here: u64,
}

/// Removes incomplete files left by an earlier run.
pub(super) fn sweep(volume: &Volume) -> io::Result<()> {
    let dir = volume.dir().join("adding");
    match std::fs::remove_dir_all(&dir) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
        _ => {}
    }
    durable::dirs_with(&dir, 0o700)
}

impl Shelf {
    /// Creates a temporary file for incoming content.
    pub(in crate::node) fn begin(&self) -> Result<NamedTempFile, ShelfError> {
        let made = NamedTempFile::new_in(self.volume.dir().join("adding"));
        made.map_err(failed("store the incoming file"))
    }

    /// Durably stores a file under its hash. Returns the SHA-256 and the length.
    pub(in crate::node) fn add(&self, path: TempPath) -> Result<(Sha256, u64), ShelfError> {
        let open = || File::open(&path).map_err(failed("read the received file"));
        let survey = survey::survey(open()?).map_err(failed("read the received file"))?;
        let named = (survey.sha256, survey.len);
        if survey.len > LARGE_ABOVE {
            self.keep(&survey, path)?;
            return Ok(named);
        }
        let head = self.keep_manifest(&survey)?;
        let _still = self.volume.keep_still();
        self.note_proven(head)?;
        self.counts(&head)?;
        self.put_pieces(&open()?, &survey)?;
        Ok(named)
    }

    /// Durably writes a file's chunks to packs.
    fn put_pieces(&self, file: &File, survey: &Survey) -> Result<(), ShelfError> {
        let mut at = 0;
        for piece in &survey.pieces {
            let mut bytes = vec![0; piece.len as usize];
            let read = file.read_exact_at(&mut bytes, at);
            read.map_err(failed("read the received file"))?;
            self.chunks.put(&piece.id, &bytes)?;
            at += u64::from(piece.len);
        }
        Ok(self.chunks.flush()?)
    }

    /// Counts the locally stored chunks and bytes of a file.
    pub(in crate::node) fn part(&self, head: &Head) -> Result<Part, ShelfError> {
        let mut part = Part {
            pieces: 0,
            pieces_here: 0,
            bytes_here: 0,
        };
        let mut get = |id: &_, kind| self.node(id, kind);
        for place in manifest::pieces(head, &mut get) {
            let piece = place?.piece;
            part.pieces += 1;
            if self.chunks.has(&piece.id) {
                part.pieces_here += 1;
                part.bytes_here += u64::from(piece.len);
            }
        }
        Ok(part)
    }

    /// Fetches the first missing chunk, to confirm that a peer can serve the file.
    pub(in crate::node) fn begin_to_bring(&self, head: &Head) -> Result<(), ShelfError> {
        let id = id(head);
        match self.volume.lacks(&id, 1)?.first() {
            Some(p) => Ok(self
                .volume
                .bring(&id, p.at..p.at + u64::from(p.piece.len))?),
            None => Ok(()),
        }
    }

    /// Fetches and hashes a whole file, and durably indexes the untrusted `head` if the SHA-256
    /// matches. Hashing overlaps with the download.
    pub(in crate::node) fn check_in(self: &Arc<Self>, head: &Head) -> Result<(), ShelfError> {
        let mut bytes = Pieces::new(self.clone(), head);
        let (mut hash, mut at) = (Sha256Hasher::default(), 0);
        while at < head.len {
            let some = bytes.read(at, usize::MAX);
            let some = some.map_err(failed("fetch and read the whole file"))?;
            hash.update(&some);
            at += some.len() as u64;
        }
        let is_true = Sha256(hash.finish()) == head.sha256;
        self.judge(head, is_true);
        if !is_true {
            return Err(ShelfError::Wrong(head.sha256));
        }
        self.chunks.flush()?;
        self.note_proven(*head)
    }
}
