//! `copy_file_range` within a mount, without passing the data through the FUSE connection.

use cellfs_base::id::Oid;
use cellfs_commits::journal::JournalPatch;
use cellfs_model::record::model::FileKind;

use super::{FsResult, VolumeFs};
use crate::error::VolumeError;
use crate::inodes::inode::{InodeContent, InodeNumber, VolumeInode};
use crate::inodes::inode_table::{CacheInvalidation, InodeTable};

/// Bytes copied per step. The table lock is released between steps.
const STEP_BYTES: u32 = 1 << 20;
/// Maximum bytes copied per request. The caller repeats a short copy.
const REQUEST_MAX: u64 = 64 << 20;
/// Maximum byte count reported for a copy by reference.
const REPORTED_BYTES_MAX: u32 = 1 << 30;

impl VolumeFs {
    /// Copies a byte range between files and returns the number of bytes copied. The copy is short
    /// at end of file, at the per-request limit, or after a later step fails.
    ///
    /// # Errors
    /// See [`VolumeFs::read_handle`] and [`VolumeFs::write`].
    pub fn copy_range(
        &self,
        from: InodeNumber,
        handle: u64,
        at: u64,
        to: InodeNumber,
        to_at: u64,
        len: u64,
    ) -> FsResult<u32> {
        // After this error the kernel copies by itself.
        if self.is_local(from) || self.is_local(to) {
            return Err(VolumeError::CrossesLocalBorder);
        }
        if let Some((head, size)) = self.find_copy_source(from)
            && at == to_at
            && from != to
        {
            // Only the first request of a copy of the whole file begins to share chunks.
            if at == 0 && len >= size {
                self.check_inode_writable(to)?;
                self.volume.large.check_for_copy(&head)?;
            }
            let by_reference = || self.copy_by_reference(from, head, to, at, len);
            if let Some(n) = self.volume.limits.with_room(by_reference)? {
                return Ok(n);
            }
        }

        let len = len.min(REQUEST_MAX);
        let mut done = 0;
        while done < len {
            let step = u32::try_from(len - done).map_or(STEP_BYTES, |left| left.min(STEP_BYTES));
            let read = self.read_handle(from, handle, at + done, step);
            let copied = read.and_then(|bytes| {
                if bytes.is_empty() {
                    Ok(0)
                } else {
                    self.write(to, to_at + done, &bytes)
                }
            });
            match copied {
                Ok(0) => break,
                Ok(n) => done += u64::from(n),
                Err(e) if done == 0 => return Err(e),
                Err(_) => break,
            }
        }
        Ok(u32::try_from(done).unwrap_or(u32::MAX))
    }

    /// Returns whether a copy from a file must verify stored content, which takes long and may wait for other nodes.
    #[must_use]
    pub fn copy_needs_check(&self, from: InodeNumber) -> bool {
        let large = &self.volume.large;
        self.find_copy_source(from)
            .is_some_and(|(head, _)| large.needs_check_for_copy(&head).unwrap_or(false))
    }

    fn find_copy_source(&self, from: InodeNumber) -> Option<(Oid, u64)> {
        let table = self.volume.lock();
        committed_manifest(&table, table.inodes.get(&from)?)
    }

    /// Copies a whole committed large file into an empty file by sharing the manifest. If the
    /// reported count is short, the follow-up requests find the content already in place. Returns
    /// `None` if the shortcut does not apply, or if the source no longer has the manifest `checked`.
    fn copy_by_reference(
        &self,
        from: InodeNumber,
        checked: Oid,
        to: InodeNumber,
        at: u64,
        len: u64,
    ) -> FsResult<Option<u32>> {
        self.check_inode_writable(to)?;
        let mut table = self.lock_as_sole_writer(|_| Ok(vec![to]))?;
        table.detect_writes(from);
        let source = table.inodes.get(&from);
        let source = source.and_then(|inode| committed_manifest(&table, inode));
        let i = table.inode(to)?;
        let Some((blob, size)) = source.filter(|(head, _)| *head == checked) else {
            return Ok(None);
        };
        let already_copied = matches!(&i.data, InodeContent::Blob { id, .. } if *id == blob);
        let is_empty = i.data.is_empty() && i.kind == FileKind::File && i.passthrough.is_none();
        if !already_copied {
            if at > 0 || len < size || !is_empty || i.removed {
                return Ok(None);
            }
            self.volume.limits.charge(to, || size)?;
            let patch = JournalPatch::Open {
                id: i.id(),
                base: i.shown.versions.iter().map(|v| v.content).collect(),
                kind: FileKind::Large,
                blob,
            };
            self.volume.log(&mut table, vec![patch])?;
            table.inode_mut(to)?.data = InodeContent::Blob {
                id: blob,
                len: size,
                chunked: true,
            };
            self.mark_written(&mut table, to)?;
            drop(table);
            self.invalidate_other_mounts(vec![CacheInvalidation::Content { ino: to }]);
        }
        let copied = len.min(size.saturating_sub(at));
        Ok(u32::try_from(copied.min(REPORTED_BYTES_MAX.into())).ok())
    }
}

/// Returns the manifest head and size of a large file without uncommitted writes.
fn committed_manifest(table: &InodeTable, i: &VolumeInode) -> Option<(Oid, u64)> {
    let head = match i.readable_content() {
        InodeContent::Blob { id, chunked, .. } if *chunked => *id,
        InodeContent::Overlay(s) if !i.is_write_passthrough() => s.container_id()?.1,
        _ => return None,
    };
    let is_known =
        i.shown.kind == FileKind::Large && i.shown.blob == head && !table.is_dirty(i.ino);
    is_known.then(|| (head, i.data.len()))
}
