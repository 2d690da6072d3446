//! Commits a draft to the volume.
//!
//! Invariant: appends move behind the changes that other clients have made meanwhile.

use std::time::Instant;

use cellfs_base::precondition::RequestConditions;
use cellfs_base::tasks;
use cellfs_past::upload_marks::UPLOAD_MARK_XATTR;
use cellfs_volume::fs::by_path::{PathChange, PathEdit, PathRefusal, PathStatus, WriteAttributes};

use super::draft::{DraftFile, DraftKind};
use super::shared_file::{OpenDraft, PublishedFile, SharedFileTurn};
use super::upkeep::DraftPurge;
use super::{OpenFileFacts, UploadError, UploadResult};
use crate::{FilesCall, FilesError, PathContents, ReadTarget, ReceivedBody, WriteOperation};

/// An append becomes a conflict after other clients have come first this often.
const APPEND_ATTEMPTS_MAX: usize = 1000;

impl SharedFileTurn<'_> {
    fn begin_call(&self) -> FilesCall {
        self.service.begin_call(self.client, &self.place().volume)
    }

    async fn write(
        &self,
        mut call: FilesCall,
        edit: PathEdit,
        conditions: RequestConditions,
        mut body: ReceivedBody,
    ) -> UploadResult<()> {
        let change = PathChange {
            path: self.place().path,
            edit,
            conditions,
        };
        let operation = WriteOperation::Paths(vec![change]);
        let written = self.service.files.write(&mut call, operation, &mut body);
        Box::pin(written).await?;
        Ok(())
    }

    /// Reads the volume's version, whose `status` the caller has asked for.
    pub(super) async fn load(&self, status: Option<&PathStatus>) -> UploadResult<()> {
        let published = self.read_published(status).await?;
        self.file
            .with_state(|state| state.published = Some(published));
        Ok(())
    }

    pub(super) async fn read_published(
        &self,
        status: Option<&PathStatus>,
    ) -> UploadResult<PublishedFile> {
        let mut published = PublishedFile::default();
        if let Some(status) = status {
            let target = ReadTarget::Path {
                path: self.place().path,
                at: None,
                page: Default::default(),
            };
            let read = self
                .service
                .files
                .read(&mut self.begin_call(), target)
                .await?;
            let PathContents::File {
                content,
                description,
                ..
            } = read
            else {
                return Err(UploadError::IsDirectory);
            };
            published.facts = OpenFileFacts {
                mode: status.mode,
                size: content.size(),
                modified_s: status.description.modified,
            };
            published.tag = Some(description.etag);
            published.content = content;
        }
        Ok(published)
    }

    pub(super) async fn reload(&self) -> UploadResult<()> {
        let status = self
            .service
            .find_published(self.client, &self.place())
            .await?;
        self.load(status.as_ref()).await
    }

    /// Commits attributes of the volume's version.
    pub(super) async fn commit_attributes(&self, attributes: WriteAttributes) -> UploadResult<()> {
        let edit = PathEdit::SetAttributes(attributes);
        let conditions = RequestConditions::default();
        self.write(self.begin_call(), edit, conditions, ReceivedBody::default())
            .await
    }

    /// Commits an empty file, unless the name is taken.
    pub(super) async fn commit_creation(&self, mode: Option<u32>) -> UploadResult<()> {
        let edit = PathEdit::Write(WriteAttributes {
            mode,
            ..WriteAttributes::default()
        });
        let conditions = RequestConditions {
            if_none_match: Some(vec!["*".to_owned()]),
            ..RequestConditions::default()
        };
        self.write(self.begin_call(), edit, conditions, ReceivedBody::default())
            .await
    }

    /// Publishes the draft at a client's request. `own_handles` of the file's handles are about to close.
    pub(super) async fn publish(&self, own_handles: usize) -> UploadResult<()> {
        self.check_not_failed()?;
        let is_upload = self
            .draft()
            .is_some_and(|draft| draft.record.kind == DraftKind::Upload);
        match self.try_publish(own_handles).await {
            // A client that tries again would take an upload of the right length for stored.
            Err(failure) if is_upload || failure.is_final() => Err(self.fail(failure).await),
            published => published,
        }
    }

    /// Publishes the draft. After a failure the draft stays, unless the disk has failed too.
    pub(super) async fn try_publish(&self, own_handles: usize) -> UploadResult<()> {
        if !self.is_named() || self.draft().is_none() {
            return Ok(());
        }
        self.follow_settled_directory().await?;
        match self.service.find_purge(&self.file) {
            Some(DraftPurge::Removes(_)) => return Err(UploadError::Purged),
            // The commit of the draft has seen the purge, and would pass for a deliberate write.
            Some(DraftPurge::Spares(volume, findings)) => {
                let noted = tasks::spawn_blocking(move || volume.commit_findings(findings));
                noted.await.map_err(std::io::Error::other)??;
            }
            None => {}
        }

        let began = Instant::now();
        if let Err(failure) = self.commit_draft().await {
            let restored = self.on_disk(|state, volume| {
                if let Some(draft) = &mut state.draft {
                    draft.claim_room(volume);
                    draft.file.unshare()?;
                }
                Ok(())
            });
            return match restored.await {
                Ok(()) => Err(failure),
                Err(_) => Err(self.fail(failure).await),
            };
        }
        self.drop_draft().await;
        self.file.summary().due_at = None;
        self.file.with_state(|state| {
            state.published = None;
            state.publishing_time = began.elapsed();
        });

        let stays_open = self.file.summary().handles > own_handles;
        if stays_open && let Err(failure) = self.reload().await {
            // The draft is stored, and only the remaining handles cannot go on.
            self.service.remove_name(&self.file);
            self.file.with_state(|state| state.failure = Some(failure));
        }
        Ok(())
    }

    async fn commit_draft(&self) -> UploadResult<()> {
        for attempt in 1.. {
            let mut place = None;
            if self.file.with_state(|state| {
                state
                    .draft
                    .as_ref()
                    .is_some_and(|draft| draft.file.is_long())
            }) {
                let path = self.place().path;
                let file = self
                    .service
                    .files
                    .create_spool(&mut self.begin_call(), &path)
                    .await?;
                place = Some(file.into_temp_path());
            }
            let sharing = self.on_disk(move |state, _| {
                let draft = state.draft.as_mut().ok_or(UploadError::NotFound)?;
                if attempt == APPEND_ATTEMPTS_MAX {
                    draft.record.base.note_edit();
                }
                let body = draft.file.share(place)?;
                // The commit counts the bytes by itself.
                draft.reservation = None;
                Ok((draft.record.clone(), body))
            });
            let (record, body) = sharing.await?;
            let (edit, conditions) = record.base.plan_commit(WriteAttributes {
                mode: record.mode,
                modified_ns: record.modified_ns,
                xattrs: vec![(UPLOAD_MARK_XATTR.to_vec(), None)],
            });
            match self.write(self.begin_call(), edit, conditions, body).await {
                Err(UploadError::Files(FilesError::Path(PathRefusal::ConditionFailed(..)))) => {
                    self.move_appends().await?;
                }
                written => return written,
            }
        }
        unreachable!("the last attempt has no condition")
    }

    /// Puts the appended bytes of the draft behind the volume's present version.
    async fn move_appends(&self) -> UploadResult<()> {
        self.reload().await?;
        self.on_disk(|state, volume| {
            let published = state.published.get_or_insert_default();
            let old = state.draft.as_mut().ok_or(UploadError::NotFound)?;
            let mut record = old.record.clone();
            record.base.tag.clone_from(&published.tag);
            record.base.size = published.facts.size;

            let mut file = DraftFile::create(volume)?;
            let moved = file
                .append_content(&mut published.content, u64::MAX)
                .and_then(|()| file.append_tail(&old.file, old.record.base.size))
                .and_then(|()| file.save_record(&record));
            if let Err(error) = moved {
                file.unlink();
                return Err(error.into());
            }
            old.file.unlink();
            *old = OpenDraft::new(file, record);
            Ok(())
        })
        .await
    }
}
