//! Makes a [preview](crate::inodes::preview_table) of a closed large file before the file is hashed.
//!
//! Invariant: the content is durable before the preview leaves the node, so recovery commits the
//! same change. The commit does not depend on anything computed here. Threads: the prehash thread.

use std::io;

use cellfs_base::id::Oid;
use cellfs_storage::chunk::manifest::KnownNodes;
use cellfs_storage::chunk::patch::{self, BytePatch};
use cellfs_storage::chunk::{ChunkRef, ChunkedFile, Sha256, cut, manifest};

use super::hashing::valid_part;
use super::read_manifest_node;
use crate::inodes::blobs::read_at;
use crate::inodes::inode::{InodeContent, InodeNumber};
use crate::inodes::preview_table::{FilePreview, previewable_version};
use crate::{Volume, VolumeResult};

/// A commit that has less to hash is quick enough on any processor.
const PREVIEW_BYTES_MIN: u64 = if cfg!(test) { 1 << 20 } else { 32 << 20 };

impl Volume {
    /// Sends a preview if a few bytes of the file were overwritten or appended, and peers can receive it.
    pub(crate) fn send_preview(
        &self,
        ino: InodeNumber,
        should_continue: &(dyn Fn() -> bool + Sync),
    ) {
        if !self.listener.wants_previews() {
            return;
        }
        match self.make_preview(ino, should_continue) {
            Ok(Some(preview)) => self.listener.previewed(self.name(), preview),
            Ok(None) => {}
            Err(error) => tracing::debug!(ino, %error, "cannot make a preview"),
        }
    }

    pub(crate) fn make_preview(
        &self,
        ino: InodeNumber,
        should_continue: &(dyn Fn() -> bool + Sync),
    ) -> VolumeResult<Option<FilePreview>> {
        let table = self.lock();
        let inode = table.inode(ino)?;
        let (InodeContent::Overlay(overlay), Some((file, base))) =
            (inode.data.clone(), previewable_version(&inode.shown))
        else {
            return Ok(None);
        };
        // A preview would show a database without its journal, or a change that no voter has accepted.
        let is_database = inode
            .place
            .as_ref()
            .is_some_and(|(dir, name)| table.database_at(*dir, name).is_some());
        if is_database || inode.lease.is_some() {
            return Ok(None);
        }
        // During a commit, the inode has the new dot but still the old manifest.
        if inode.writers > 0 || inode.is_new || table.uncommitted.is_committing(ino) {
            return Ok(None);
        }
        let base_head = inode.shown.blob;
        let mtime = inode.attr.mtime;
        let writes = overlay.write_count();
        drop(table);

        let len = overlay.len();
        let base_manifest = self.large.manifest_head(&base_head)?;
        let base_len = base_manifest.len;
        let known = valid_part(&overlay, &overlay.record.known());
        let is_small_growth = len
            .checked_sub(base_len)
            .is_some_and(patch::is_small_growth);
        if !is_small_growth || !known.leaves_unhashed(len, PREVIEW_BYTES_MIN) {
            return Ok(None);
        }
        let mut old_nodes = KnownNodes::new();
        let mut read_node = |id: &Oid, kind| {
            let node = read_manifest_node(&*self.repo, id, kind);
            node.inspect(|bytes| {
                old_nodes.insert(bytes.clone(), *id);
            })
        };
        let old = manifest::read(&base_manifest, &mut read_node)?.chunks;
        let store = self.chunks()?;
        let content = overlay.file()?;
        let read_old = |chunk: &ChunkRef| {
            let bytes = store.read(&chunk.id).map_err(io::Error::other)?;
            bytes.ok_or_else(|| io::ErrorKind::NotFound.into())
        };
        let is_wanted = || should_continue() && overlay.write_count() == writes;
        let searched = if known.chunks().iter().map(|place| &place.chunk).eq(&old) {
            Vec::from_iter(known.changed().map(|place| place.at..place.end()))
        } else {
            Vec::from_iter(std::iter::once(0..base_len))
        };
        let mut patches = patch::find_patches(&content, &searched, &old, &read_old, &is_wanted)?;
        if let Some(patches) = patches.as_mut().filter(|_| len > base_len) {
            let bytes = read_at(&content, base_len, len - base_len)?;
            patches.push(BytePatch {
                at: base_len,
                bytes,
            });
        }
        let Some(patches) = patches.filter(|all| !all.is_empty() && patch::are_small(all)) else {
            return Ok(None);
        };
        let changed: Vec<_> = patches.iter().map(BytePatch::range).collect();
        let new = ChunkedFile {
            len,
            sha256: Sha256([0; 32]),
            chunks: cut::rechunk_file(&content, &old, &changed)?,
        };
        let new_top = manifest::top_id(&new, &old_nodes);
        self.sync_overlay(&overlay)?;
        self.journal.sync(self.journal.last())?;
        // A write during the search could make the preview a state that the file never had.
        self.lock().detect_writes(ino);
        Ok(is_wanted().then_some(FilePreview {
            file,
            base,
            base_head,
            new_top,
            len,
            mtime,
            patches,
        }))
    }
}
