//! Reads and commits by path, after the checks.
//!
//! Invariant: large content is durable in the chunk store before the commit that names it. Threads:
//! the runtime, with disk access on blocking threads.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use cellfs_base::access::AccessGrant;
use cellfs_base::clock;
use cellfs_base::consistency::ConsistencyLevel;
use cellfs_base::content::ContentReader;
use cellfs_base::disk_reserve::RoomUse;
use cellfs_base::id::VolumeName;
use cellfs_base::listing::ListingQuery;
use cellfs_base::memory::{self, ClaimedBytes};
use cellfs_base::path::VolumePath;
use cellfs_cell::objects::SharedObjectBytes;
use cellfs_cell::volumes::large_file_index::head_id;
use cellfs_model::record::model::FileKind;
use cellfs_past::snapshot::SnapshotEntry;
use cellfs_replication::levels::wire::ReplicaItem;
use cellfs_storage::chunk::{cut, manifest};
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};
use cellfs_volume::Volume;
use cellfs_volume::committing::room::claim_disk_room;
use cellfs_volume::fs::by_path::PathVisibility;
use cellfs_volume::fs::by_path::{
    EditRequest, NewContent, PathChange, PathEdit, PathError, PathReader, PathRefusal,
};
use cellfs_volume::fs::history_tip;
use cellfs_volume::inodes::inode::InodeContent;
use cellfs_volume::ordered::CommitMode;

use super::error::{FilesError, FilesResult};
use super::hot_files::HotFileKey;
use super::operation::{PathContents, StoredContent, WriteReceipt, WrittenEntry};
use super::sight::ClientSight;
use super::store::{FilesStore, LocalWrite};
use super::upload::ReceivedBody;
use super::upload::UploadRoom;

/// Reads a large file, and fetches missing chunks from other nodes.
struct LargeFileReader {
    volume: Arc<Volume>,
    content: InodeContent,
}

impl ContentReader for LargeFileReader {
    fn len(&self) -> u64 {
        self.content.len()
    }

    fn read(&mut self, at: u64, max_len: usize) -> io::Result<Bytes> {
        let len = u32::try_from(max_len).unwrap_or(u32::MAX);
        let read = || self.volume.contents.read(&self.content, at, len);
        self.volume
            .large
            .retry_with_fetch(read)
            .map(Bytes::from)
            .map_err(io::Error::other)
    }
}

/// What is known of the content of a write.
#[derive(Clone, Copy, Debug)]
pub(super) enum KnownUpload<'a> {
    /// The content has not arrived. The client may have stated its length.
    Length(Option<u64>),
    /// The content itself.
    Body(&'a ReceivedBody),
}

impl KnownUpload<'_> {
    /// Returns whether the content may be that of the file `old` with `len` bytes. The commit decides in the end.
    fn may_repeat(self, volume: &Volume, old: &SnapshotEntry, len: u64) -> io::Result<bool> {
        let body = match self {
            Self::Length(stated) => return Ok(stated.is_none_or(|stated| stated == len)),
            Self::Body(body) if body.size() != len => return Ok(false),
            Self::Body(body) => body,
        };
        let (ReceivedBody::Spooled(file, _) | ReceivedBody::Chunked(file, _)) = body else {
            return Ok(true);
        };
        if old.kind != FileKind::Large {
            return Ok(true);
        }
        let head = volume
            .repo
            .get(&old.blob, ObjectKind::Blob)
            .map_err(io::Error::other)?;
        let head = manifest::parse_head(&head).map_err(io::Error::other)?;
        Ok(cut::sha256(&std::fs::File::open(file)?)? == head.sha256)
    }
}

impl FilesStore {
    pub(super) async fn read_path(
        self: &Arc<Self>,
        volume: Arc<Volume>,
        key: HotFileKey,
        at: Option<String>,
        page: ListingQuery,
    ) -> FilesResult<PathContents> {
        if at.is_none()
            && let Some(view) = volume.view_if_settled(&key.path)
            && let Some(contents) = self.hot_files.get(&key, &view)
        {
            return Ok(contents);
        }
        self.read_on_disk(move |store| {
            let reader = key.sight.open(store, &volume, &key.path, at.as_deref())?;
            let contents = read_contents(&volume, &reader, &key.path, &page)?;
            if at.is_none() {
                store.hot_files.put(key, &reader.view, &contents);
            }
            Ok(contents)
        })
        .await
    }

    /// Makes one durable commit of a batch. Blocking.
    pub(super) fn commit(
        &self,
        grant: &AccessGrant,
        name: &VolumeName,
        batch: Vec<(PathChange, ReceivedBody)>,
        level: ConsistencyLevel,
        mode: CommitMode,
    ) -> FilesResult<LocalWrite> {
        // The node may have begun to leave during the upload.
        self.check_takes_writes()?;
        let (creates_volume, removes_source) = match batch.as_slice() {
            [(only, _)] => match only.edit {
                PathEdit::MakeDirectory(_) => (only.path.is_root(), false),
                PathEdit::Delete { .. }
                | PathEdit::Transfer { is_copy: false, .. }
                | PathEdit::Rename(_) => (false, true),
                _ => (false, false),
            },
            _ => (false, false),
        };
        let volume = match self.volume(name) {
            Err(error @ FilesError::NotReceived(_)) => return Err(error),
            Err(_) if creates_volume => self.volumes.open_or_create(name)?,
            found => found?,
        };
        // The directory of a link may have gone while the content arrived.
        if grant.terms.link {
            let reader = ClientSight::of(grant).open(self, &volume, &grant.path, None)?;
            reader.require(&grant.path)?;
        }
        if removes_source {
            volume.make_room();
        } else if batch.iter().any(|(change, _)| change.edit.has_content()) {
            let bytes = batch.iter().map(|(_, body)| body.count_stored_room()).sum();
            claim_disk_room(&volume, RoomUse::SmallWrite, bytes)?;
        }
        for (change, _) in &batch {
            if let Some(to) = change.destination() {
                self.check_paths_below(&volume, &change.path, to)?;
            }
        }
        let mut changes = Vec::new();
        let mut results = Vec::new();
        let paths: Vec<_> = batch.iter().map(|(change, _)| &change.path).collect();
        let mut thresholds = volume.large_thresholds(&paths)?;
        // Content below its threshold passes through memory whole.
        let whole_max = memory::whole_object_bytes_max();
        for threshold in &mut thresholds {
            *threshold = whole_max.min(*threshold);
        }
        // Refused content must not stay in the chunk store.
        let is_large = batch
            .iter()
            .zip(&thresholds)
            .any(|((_, body), limit)| body.size() > *limit);
        if is_large && volume.limits.current() != Default::default() {
            let changes = batch
                .iter()
                .map(|(change, body)| (change, KnownUpload::Body(body)));
            let room = self.find_room(&volume, changes)?;
            room.take(batch.iter().map(|(_, body)| body.size()).sum())?;
        }
        for ((change, body), threshold) in batch.into_iter().zip(thresholds) {
            let is_write = change.edit.has_content();
            let to = change.destination();
            // A lazy rename or copy does not examine the large files that it concerns.
            let counts_content = is_write || level.waits() && to.is_some();
            results.push((to.unwrap_or(&change.path).clone(), counts_content));
            let content = if is_write {
                self.store_body(&volume, threshold, body)?
            } else {
                NewContent::Bytes(Vec::new())
            };
            changes.push((change, content));
        }

        let request = EditRequest {
            changes,
            author: grant.name.clone(),
            is_confined: !grant.path.is_root(),
        };
        // A directory that exists already needs no commit.
        let has_committed = request.changes.iter().any(|change| {
            !matches!(
                change.0.edit,
                PathEdit::MakeDirectory(_) | PathEdit::SetAttributes(_)
            )
        });
        let (created, view, missing) = match self.edits.edit(&volume, request, mode) {
            Ok(done) => (done.created, done.view, None),
            Err(missing @ PathError::Refused(PathRefusal::NotFound(_))) if removes_source => {
                (vec![false], volume.view(), Some(missing.into()))
            }
            Err(error) => return Err(error.into()),
        };
        let history = self.volumes.history(&volume);
        let snapshot = history.current_snapshot(&history_tip(&view));
        let mut receipt = WriteReceipt {
            version: history.version_of(&snapshot)?,
            ..WriteReceipt::default()
        };
        let mut claim = self.levels.claim_for(&volume, &view, None)?;
        // Every member keeps the commits, but a large file counts only the members that keep it.
        let commits = std::mem::take(&mut claim.items);
        let mut needs_commits = false;
        for ((path, counts_content), is_created) in results.iter().zip(created) {
            let etag = snapshot.find(path)?.map(|entry| entry.tag());
            receipt.entries.push(WrittenEntry { is_created, etag });
            let counted = counts_content.then_some(path);
            for item in self.levels.claim_for(&volume, &view, counted)?.items {
                match item {
                    ReplicaItem::Commits => needs_commits = true,
                    large => claim.items.push(large),
                }
            }
        }
        if needs_commits {
            claim.items.splice(..0, commits);
        }
        Ok(LocalWrite {
            receipt,
            claim,
            has_committed: has_committed && missing.is_none(),
            missing,
        })
    }

    /// Implements [`super::backend::FilesBackend::measure_room`]. Blocking.
    pub(super) fn find_room<'a>(
        &self,
        volume: &Arc<Volume>,
        changes: impl Iterator<Item = (&'a PathChange, KnownUpload<'a>)>,
    ) -> FilesResult<UploadRoom> {
        let mut freed: u64 = 0;
        for (change, upload) in changes {
            let reader = self.open_reader(volume, &change.path, None, PathVisibility::Folder)?;
            let old = reader.find(&change.path)?;
            let len = match &old {
                None => 0,
                // What a deletion of a directory frees shows only in the commit.
                Some(old) if old.dir.is_some() => u64::MAX,
                Some(old) => reader.describe(old)?.size,
            };
            if change.edit.has_content() && (1..u64::MAX).contains(&len) {
                // A condition that does not hold is the better answer.
                reader.check_write(change)?;
                let limits = &volume.limits;
                if let Err(refusal) = limits.require_unprotected(format!("/{}", change.path))
                    && let Some(old) = &old
                    && !upload.may_repeat(volume, old, len)?
                {
                    return Err(refusal.into());
                }
            }
            freed = freed.saturating_add(len);
        }
        volume.settle(&[VolumePath::ROOT])?;
        let room = volume.limits.measure_room()?;
        Ok(UploadRoom(
            room.map(|room| (room.quota, room.free.saturating_add(freed))),
        ))
    }

    /// Stores a body in chunks if it is longer than `threshold`.
    fn store_body(
        &self,
        volume: &Arc<Volume>,
        threshold: u64,
        body: ReceivedBody,
    ) -> FilesResult<NewContent> {
        if body.size() > threshold {
            let index = self.volumes.large_file_index(volume)?;
            let head = match body {
                ReceivedBody::Chunked(file, chunks) => index.add_chunked(file, &chunks)?,
                body => index.add_expecting(self.spool(volume, body)?, None)?,
            };
            return Ok(NewContent::Large(head_id(&head)));
        }
        Ok(NewContent::Bytes(match body {
            ReceivedBody::Buffered(bytes) => bytes,
            ReceivedBody::Spooled(file, _) | ReceivedBody::Chunked(file, _) => std::fs::read(file)?,
        }))
    }
}

fn read_contents(
    volume: &Arc<Volume>,
    reader: &PathReader,
    path: &VolumePath,
    page: &ListingQuery,
) -> FilesResult<PathContents> {
    let entry = reader.require(path)?;
    if let Some(dir) = entry.dir {
        return Ok(PathContents::Directory(reader.list(path, dir, page)?));
    }
    let mut description = reader.describe(&entry)?;
    // A plain git commit has no such time, and its branch can move backwards at any moment.
    let changed = reader.snapshot.change_time(path)?;
    description.modified = changed.unwrap_or_else(|| clock::now_ns() / 1_000_000_000);
    volume.check_readable(entry.kind, entry.blob)?;
    let content = match entry.kind {
        FileKind::Large => StoredContent::Streamed(Box::new(LargeFileReader {
            volume: volume.clone(),
            content: InodeContent::Blob {
                id: entry.blob,
                len: description.size,
                chunked: true,
            },
        })),
        kind if kind.has_bytes() => {
            let bytes = SharedObjectBytes(reader.snapshot.bytes(&entry.blob)?);
            StoredContent::Buffered(Bytes::from_owner(ClaimedBytes::new(bytes)?))
        }
        _ => return Err(FilesError::NoContent(path.clone(), description.kind.into())),
    };
    Ok(PathContents::File {
        description,
        version: reader.version()?,
        content,
    })
}
