//! Copies one large file into a temporary file of the checkout, unless the checkout has its content.
//!
//! Threads: a blocking thread of its own, because missing content is fetched from other nodes.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use cellfs_base::id::{Oid, VolumeName};
use cellfs_base::path::VolumePath;
use cellfs_base::sha256::Sha256Hasher;
use cellfs_storage::chunk::manifest::ManifestHead;
use cellfs_volume::Volume;
use cellfs_volume::inodes::inode::InodeContent;
use tempfile::NamedTempFile;
use tokio_util::sync::CancellationToken;

const BLOCK_BYTES: u32 = 1 << 20;

/// The work on one version of a large file.
pub(super) struct LargeFileCopy {
    pub(super) source: Arc<Volume>,
    pub(super) path: VolumePath,
    /// The id of the manifest's head, and that head.
    pub(super) manifest: (Oid, ManifestHead),
    /// The file that has the name now, while it may have the right content.
    pub(super) candidate: Option<File>,
    pub(super) file: NamedTempFile,
    /// Cancelled when the node stops, or the content is purged.
    pub(super) stop: CancellationToken,
}

impl LargeFileCopy {
    pub(super) fn volume(&self) -> &VolumeName {
        self.source.name()
    }

    /// Afterwards the content is in `candidate` if that remains, and otherwise durably in `file`.
    pub(super) fn run(&mut self) -> io::Result<()> {
        let stop = &self.stop;
        let (id, head) = self.manifest;
        if let Some(candidate) = &self.candidate
            && hash_file(candidate, stop).is_ok_and(|hash| hash == head.sha256.0)
        {
            return Ok(());
        }
        self.candidate = None;
        let content = InodeContent::Blob {
            id,
            len: head.len,
            chunked: true,
        };
        let file = self.file.as_file();
        let mut at = 0;
        while at < head.len {
            check_running(stop)?;
            let read = || self.source.contents.read(&content, at, BLOCK_BYTES);
            let block = self
                .source
                .large
                .retry_with_fetch(read)
                .map_err(io::Error::other)?;
            if block.is_empty() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            // Zeros become holes, as they may be in the folder.
            if block.iter().any(|byte| *byte != 0) {
                file.write_all_at(&block, at)?;
            }
            at += block.len() as u64;
        }
        file.set_len(head.len)?;
        file.sync_all()
    }
}

fn check_running(stop: &CancellationToken) -> io::Result<()> {
    if stop.is_cancelled() {
        Err(io::Error::other("the copy was stopped"))
    } else {
        Ok(())
    }
}

pub(super) fn hash_file(mut file: impl Read, stop: &CancellationToken) -> io::Result<[u8; 32]> {
    let mut hasher = Sha256Hasher::default();
    let mut block = vec![0; BLOCK_BYTES as usize];
    while let len @ 1.. = file.read(&mut block)? {
        check_running(stop)?;
        hasher.update(&block[..len]);
    }
    Ok(hasher.finish())
}
