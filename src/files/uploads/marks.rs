//! The mark on a version that an upload is going to replace.
//!
//! A client that finds that version in place of its upload would take the old length for its progress.
//!
//! Invariant: the record of a failed upload stays on the disk until its mark is committed. Meanwhile this node treats
//! the version as marked.

use std::sync::Arc;

use cellfs_base::precondition::RequestConditions;
use cellfs_base::sync::lock;
use cellfs_base::tasks;
use cellfs_past::upload_marks::{UPLOAD_MARK_XATTR, UploadMark};
use cellfs_volume::fs::by_path::{PathChange, PathEdit, PathStatus, WriteAttributes};

use super::draft::FailedUploadRecord;
use super::shared_file::SharedFileTurn;
use super::{UploadClient, UploadPlace, UploadResult, UploadService};
use crate::{ReceivedBody, WriteOperation};

/// The mark of a failed upload, which a full disk or a missing majority can delay.
pub(super) struct OwedUploadMark {
    pub(super) place: UploadPlace,
    pub(super) client: UploadClient,
    pub(super) mark: UploadMark,
    pub(super) record: FailedUploadRecord,
}

/// Returns the committed mark of this very version.
pub(super) fn read_mark(status: &PathStatus) -> Option<UploadMark> {
    let mut xattrs = status.xattrs.iter();
    let value = xattrs.find(|(name, _)| name == UPLOAD_MARK_XATTR);
    let mark = value.and_then(|(_, value)| UploadMark::parse(value));
    mark.filter(|mark| mark.tag == status.description.etag)
}

impl UploadService {
    /// Returns whether an upload over this very version has not finished.
    pub(super) fn is_marked(&self, place: &UploadPlace, status: &PathStatus) -> bool {
        let is_about_version = |owed: &Arc<OwedUploadMark>| {
            owed.place == *place && owed.mark.tag == status.description.etag
        };
        read_mark(status).is_some() || lock(&self.state.owed_marks).iter().any(is_about_version)
    }

    /// Commits a mark, unless the version that `status` describes has that mark or is another one.
    async fn commit_mark(
        &self,
        client: &UploadClient,
        place: &UploadPlace,
        mark: &UploadMark,
        status: Option<PathStatus>,
    ) -> UploadResult<()> {
        let needs_mark = |status: PathStatus| {
            status.description.etag == mark.tag && read_mark(&status).as_ref() != Some(mark)
        };
        if !status.is_some_and(needs_mark) {
            return Ok(());
        }

        let change = PathChange {
            path: place.path.clone(),
            edit: PathEdit::SetAttributes(WriteAttributes {
                xattrs: vec![(UPLOAD_MARK_XATTR.to_vec(), Some(mark.encode()))],
                ..WriteAttributes::default()
            }),
            conditions: RequestConditions {
                if_match: Some(vec![mark.tag.clone()]),
                ..RequestConditions::default()
            },
        };
        let mut call = self.begin_call(client, &place.volume);
        call.needs_approval = false;
        let operation = WriteOperation::Paths(vec![change]);
        let mut body = ReceivedBody::default();
        Box::pin(self.files.write(&mut call, operation, &mut body)).await?;
        Ok(())
    }

    /// Tries to commit an owed mark, and forgets the mark unless a later try may succeed.
    pub(super) async fn settle_owed_mark(&self, owed: Arc<OwedUploadMark>) {
        let UploadPlace { volume, path } = &owed.place;
        let committed = async {
            let status = self.find_published(&owed.client, &owed.place).await?;
            self.commit_mark(&owed.client, &owed.place, &owed.mark, status)
                .await
        };
        if let Err(why) = committed.await {
            tracing::warn!(%volume, ?path, %why, "cannot mark the file of a failed upload");
            if !why.is_final() {
                return;
            }
        }
        lock(&self.state.owed_marks).retain(|other| !Arc::ptr_eq(other, &owed));
        let deleted = tasks::spawn_blocking(move || owed.record.delete());
        let _a_panic_is_reported_by_itself = deleted.await;
    }
}

impl SharedFileTurn<'_> {
    /// Returns whether another upload has put its mark over that of the draft.
    pub(super) fn has_lost_mark(&self, status: Option<&PathStatus>) -> bool {
        let Some(mark) = status.and_then(read_mark) else {
            return false;
        };
        self.file.with_state(|state| {
            state.draft.as_ref().is_some_and(|draft| {
                (draft.has_marked || draft.file.is_inherited) && draft.record.is_overtaken_by(&mark)
            })
        })
    }

    /// Returns the mark that the replaced version still needs.
    fn plan_mark(&self) -> Option<UploadMark> {
        self.file.with_state(|state| {
            let draft = state.draft.as_ref().filter(|draft| !draft.has_marked)?;
            draft.record.plan_mark()
        })
    }

    /// Marks the version that the draft replaces.
    pub(super) async fn mark_replaced_version(&self) -> UploadResult<()> {
        let Some(mark) = self.plan_mark() else {
            return Ok(());
        };
        let place = self.place();
        // The draft of an earlier run may have had its mark, which a later upload has replaced.
        let status = self.service.find_published(self.client, &place).await?;
        let present = status.as_ref().and_then(read_mark);
        let is_overtaken = self.file.with_state(|state| {
            let inherited = state.draft.as_ref().filter(|draft| draft.file.is_inherited);
            let both = inherited.zip(present.as_ref());
            both.is_some_and(|(draft, mark)| draft.record.is_overtaken_by(mark))
        });
        if !is_overtaken {
            // A second look could find the mark of a later upload, which this one would then replace.
            self.service
                .commit_mark(self.client, &place, &mark, status)
                .await?;
        }
        self.file.with_state(|state| {
            if let Some(draft) = &mut state.draft {
                draft.has_marked = true;
            }
        });
        Ok(())
    }

    /// Drops the draft of a failed upload, and marks the version that the draft was to replace.
    pub(super) async fn drop_failed_draft(&self) {
        let Some(mark) = self.plan_mark().filter(|_| self.is_named()) else {
            return self.drop_draft().await;
        };
        // The mark may need the room that the content has taken.
        let file = self.file.clone();
        let emptied = tasks::spawn_blocking(move || {
            file.with_state(|state| state.draft.take()?.file.keep_only_record())
        });
        let Ok(Some(record)) = emptied.await else {
            return;
        };

        let owed = Arc::new(OwedUploadMark {
            place: self.place(),
            client: self.client.clone(),
            mark,
            record,
        });
        lock(&self.service.state.owed_marks).push(owed.clone());
        self.service.settle_owed_mark(owed).await;
    }
}
