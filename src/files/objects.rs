//! Reads, stores, lists and deletes objects, after the checks.
//!
//! Invariant: a read token gets nothing by id that clones leave out, and cannot tell such content
//! from missing content. Threads: the runtime, with disk access on blocking threads.

use std::sync::Arc;

use bytes::Bytes;
use cellfs_base::access::{AccessGrant, AccessRights};
use cellfs_base::cid::Cid;
use cellfs_base::id::VolumeName;
use cellfs_base::listing::{EntryDescription, ListingPage, ListingQuery, PageEntry};
use cellfs_base::memory::ClaimedBytes;
use cellfs_base::path::VolumePath;
use cellfs_base::precondition::RequestConditions;
use cellfs_cell::objects::SharedObjectBytes;
use cellfs_cell::objects::catalog::{CatalogEntry, CatalogListing, ObjectFate};
use cellfs_cell::objects::commands::ObjectQuery;
use cellfs_replication::levels::wire::{ReplicaClaim, ReplicaItem};
use cellfs_storage::chunk::Sha256;
use cellfs_volume::Volume;
use cellfs_volume::fs::by_path::PathRefusal;

use super::error::{FilesError, FilesResult};
use super::operation::{PathContents, StoredContent, WriteReceipt, WrittenEntry};
use super::store::{FilesStore, LocalWrite};
use super::upload::ReceivedBody;

fn describe(id: Cid, size: u64, time_ms: u64) -> EntryDescription {
    EntryDescription {
        kind: "object".into(),
        size,
        modified: i64::try_from(time_ms / 1000).unwrap_or(i64::MAX),
        etag: id.to_string(),
    }
}

fn check_conditions(
    conditions: Option<&RequestConditions>,
    id: Option<Cid>,
    exists: bool,
) -> FilesResult<()> {
    let id = id.map(|id| id.to_string()).unwrap_or_default();
    if conditions.is_none_or(|conditions| conditions.permit_write(exists.then_some(id.as_str()))) {
        return Ok(());
    }
    let name = VolumePath::new(id.as_bytes()).unwrap_or_default();
    Err(PathRefusal::ConditionFailed(name, exists.then_some(id)).into())
}

impl FilesStore {
    fn is_listed(&self, volume: &Volume, id: Cid) -> FilesResult<bool> {
        Ok(self
            .catalog_entry(volume, id)?
            .is_some_and(|entry| entry.fate != ObjectFate::Deleted))
    }

    fn catalog_entry(&self, volume: &Volume, id: Cid) -> FilesResult<Option<CatalogEntry>> {
        match id {
            Cid::File(sha256) => Ok(self.objects.catalog.entry(volume.name(), &sha256)?),
            Cid::Git(_) => Ok(None),
        }
    }

    pub(super) async fn read_object(
        self: &Arc<Self>,
        grant: &AccessGrant,
        volume: Arc<Volume>,
        id: Cid,
    ) -> FilesResult<PathContents> {
        let not_found = || FilesError::NoObject(id, volume.name().clone());
        let listed = self.catalog_entry(&volume, id)?;
        if listed.is_none() {
            let settled = self.objects.settle_unless_known(&volume, id).await;
            settled.map_err(FilesError::failed)?;
        }
        if listed.is_some_and(|entry| entry.fate == ObjectFate::Deleted)
            || listed.is_none()
                && grant.rights == AccessRights::Read
                && self.is_unexported(volume.clone(), id).await?
        {
            return Err(not_found());
        }

        let opened = match id {
            Cid::File(sha256) => self
                .objects
                .open_by_sha256(&volume, Sha256(sha256))
                .await
                .map(|reader| Ok(StoredContent::Streamed(reader))),
            Cid::Git(id) => self
                .objects
                .find_git_object(&volume, id)
                .await
                .map(|found| {
                    let bytes = ClaimedBytes::new(SharedObjectBytes(found.object.data));
                    bytes.map(|bytes| StoredContent::Buffered(Bytes::from_owner(bytes)))
                }),
        };
        let content = opened.map_err(|failure| match listed {
            None => not_found(),
            Some(_) => FilesError::ObjectUnavailable(failure.to_string()),
        })??;
        Ok(PathContents::File {
            description: describe(id, content.size(), 0),
            version: None,
            content,
        })
    }

    async fn is_unexported(self: &Arc<Self>, volume: Arc<Volume>, id: Cid) -> FilesResult<bool> {
        self.on_disk(move |store| {
            Ok(match id {
                // A file that only other nodes know may belong to a commit that has not arrived.
                Cid::File(sha256) => {
                    store.objects.object_head(&volume, sha256)?.is_none()
                        || !volume.unexported_files(vec![Sha256(sha256)])?.is_empty()
                }
                Cid::Git(id) => {
                    volume.publish_main()?;
                    !volume.export.unexported_objects(vec![id])?.is_empty()
                }
            })
        })
        .await
    }

    pub(super) fn list_objects(
        &self,
        volume: &VolumeName,
        page: &ListingQuery,
    ) -> FilesResult<PathContents> {
        let list = |entry: CatalogEntry| {
            let description = describe(Cid::File(entry.sha256), entry.len, entry.time_ms);
            let name = VolumePath::new(description.etag.as_bytes()).unwrap_or_default();
            PageEntry {
                name,
                description,
                mode: 0o444,
            }
        };
        let CatalogListing { entries, has_more } = self.objects.catalog.list(volume, page)?;
        Ok(PathContents::Directory(ListingPage {
            entries: entries.into_iter().map(list).collect(),
            has_more,
            version: None,
        }))
    }

    pub(super) async fn store_object(
        self: &Arc<Self>,
        volume: Arc<Volume>,
        expected: Option<Cid>,
        body: ReceivedBody,
        conditions: Option<&RequestConditions>,
    ) -> FilesResult<LocalWrite> {
        // Refused content must not reach the chunk store, where its id would find it.
        let is_listed = expected.map_or(Ok(false), |id| self.is_listed(&volume, id))?;
        check_conditions(conditions, expected, is_listed)?;
        let _room = self
            .objects
            .reserve_room(&volume, if is_listed { 0 } else { body.size() })
            .await?;
        let expected = match expected {
            Some(Cid::File(sha256)) => Some(Sha256(sha256)),
            Some(id) => return Err(FilesError::WrongId(format!("{id} names a git object"))),
            None => None,
        };
        let index = self.objects.open_large_file_index(&volume);
        let into = volume.clone();
        let index = index.await?;
        let add = move |store: &Self| Ok(index.add_expecting(store.spool(&into, body)?, expected)?);
        let head = self.on_disk(add).await?;
        let id = Cid::File(head.sha256.0);
        let _changing = self.object_changes.lock().await;
        let is_created = !self.is_listed(&volume, id)?;
        check_conditions(conditions, Some(id), !is_created)?;
        let written = WrittenEntry {
            is_created,
            etag: Some(id.to_string()),
        };
        self.record(
            &volume,
            head.sha256,
            head.len,
            ObjectFate::Replicated,
            written,
        )
        .await
    }

    pub(super) async fn delete_object(
        &self,
        volume: &Arc<Volume>,
        id: Cid,
        conditions: Option<&RequestConditions>,
    ) -> FilesResult<LocalWrite> {
        let not_found = || FilesError::NoObject(id, volume.name().clone());
        let Cid::File(sha256) = id else {
            return Err(not_found());
        };
        let len = match self.catalog_entry(volume, id)? {
            Some(entry) => entry.len,
            // The entry may still be on its way, and stored content may have none.
            None => {
                let volume = Some(volume.name().clone());
                let found = self.objects.object(ObjectQuery { volume, id }).await;
                found.map_err(|_| not_found())?.length
            }
        };
        let _changing = self.object_changes.lock().await;
        let known = self.catalog_entry(volume, id)?;
        let was_deleted = known.is_some_and(|entry| entry.fate == ObjectFate::Deleted);
        let exists = !was_deleted;
        if exists {
            check_conditions(conditions, Some(id), exists)?;
            volume.limits.require_unprotected(id)?;
            self.members.refuse_if_writer()?;
        }

        let written = WrittenEntry::default();
        let mut done = self
            .record(volume, Sha256(sha256), len, ObjectFate::Deleted, written)
            .await?;
        done.missing = was_deleted.then(not_found);
        Ok(done)
    }

    async fn record(
        &self,
        volume: &Volume,
        sha256: Sha256,
        len: u64,
        fate: ObjectFate,
        written: WrittenEntry,
    ) -> FilesResult<LocalWrite> {
        let entry = self
            .objects
            .record_object(volume, sha256, len, fate)
            .await?;
        Ok(LocalWrite {
            has_committed: false,
            receipt: WriteReceipt {
                entries: vec![written],
                ..WriteReceipt::default()
            },
            claim: ReplicaClaim {
                volume: volume.name().clone(),
                heads: Vec::new(),
                items: vec![ReplicaItem::Object(entry)],
            },
            missing: None,
        })
    }
}
