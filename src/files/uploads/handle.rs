//! Opens files, and serves the requests on their handles.
//!
//! Invariant: a handle that is dropped without a close, as after a disconnect, publishes no upload.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use cellfs_base::sync::lock;
use cellfs_volume::fs::by_path::{PathStatus, WriteAttributes};

use super::base::{DraftBase, DraftRelation};
use super::draft::DraftKind;
use super::marks::read_mark;
use super::shared_file::{ContentChange, SharedFile, SharedFileTurn};
use super::{OpenFileFacts, UploadClient, UploadError, UploadPlace, UploadResult, UploadService};

/// How a client opens a file, as with the flags of open(2).
#[derive(Clone, Copy, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct OpenFileRequest {
    /// The client may read. Reads work without it too.
    pub reads: bool,
    /// The client may write.
    pub writes: bool,
    /// Every write goes to the end.
    pub appends: bool,
    /// A missing file is created.
    pub creates: bool,
    /// With `creates`, an existing file is an error.
    pub is_exclusive: bool,
    /// An existing file is emptied.
    pub truncates: bool,
    /// The permissions of a new file.
    pub mode: Option<u32>,
}

/// An open file of one client.
pub struct OpenFileHandle {
    service: Arc<UploadService>,
    client: UploadClient,
    file: Arc<SharedFile>,
    request: OpenFileRequest,
    /// The kind of the drafts that this handle begins, or `None` if the handle only reads.
    kind: Option<DraftKind>,
    /// The file has the mark of a broken upload, so the client must write it from the start.
    must_start_over: bool,
}

cellfs_base::opaque_debug!(OpenFileHandle);

impl Drop for OpenFileHandle {
    fn drop(&mut self) {
        let mut summary = self.file.summary();
        summary.handles -= 1;
        summary.writers -= usize::from(self.kind.is_some());
        if self.kind.is_some() && summary.writers == 0 && summary.draft.is_some() {
            summary.due_at = Some(Instant::now());
            self.service.state.has_work.notify_one();
        }
        drop(summary);
        self.service.forget_if_unused(&self.file);
    }
}

impl UploadService {
    /// Opens a regular file. Judges the client's rights, the protection and an exclusive creation.
    pub async fn open(
        self: &Arc<Self>,
        client: &UploadClient,
        place: &UploadPlace,
        request: OpenFileRequest,
    ) -> UploadResult<OpenFileHandle> {
        self.follow_directories(&place.volume).await;
        loop {
            let mut handle = self.attach(client, place, request);
            let turn = SharedFileTurn::take(self, client, &handle.file).await;
            // The file may have been renamed, removed or replaced during the wait.
            if !turn.is_named() || turn.place() != *place {
                continue;
            }
            let status = self.find_published(client, place).await?;
            turn.drop_superseded_upload(status.as_ref()).await;
            if turn.leave_to_readers(status.as_ref()) {
                continue;
            }
            handle.begin(&turn, status.as_ref()).await?;
            return Ok(handle);
        }
    }

    fn attach(
        self: &Arc<Self>,
        client: &UploadClient,
        place: &UploadPlace,
        request: OpenFileRequest,
    ) -> OpenFileHandle {
        let mut table = lock(&self.state.table);
        let entry = table.entry((client.token.clone(), place.clone()));
        let file = entry.or_insert_with(|| SharedFile::new(client.token.clone(), place.clone()));
        file.summary().handles += 1;
        OpenFileHandle {
            service: self.clone(),
            client: client.clone(),
            file: file.clone(),
            request,
            kind: None,
            must_start_over: false,
        }
    }

    /// Returns whether a client of another token is writing a file at the place.
    fn is_written_by_others(&self, token: &str, place: &UploadPlace) -> bool {
        lock(&self.state.table).iter().any(|(key, file)| {
            key.0 != token && key.1 == *place && {
                let summary = file.summary();
                summary.handles > 0 && summary.draft.is_some()
            }
        })
    }
}

fn tag_of(status: Option<&PathStatus>) -> Option<&String> {
    status.map(|status| &status.description.etag)
}

impl SharedFileTurn<'_> {
    /// Drops an unfinished upload if the volume's version has changed since, or another upload has begun over it. The
    /// later write counts, as on a disk.
    pub(super) async fn drop_superseded_upload(&self, status: Option<&PathStatus>) {
        let Some(draft) = self.file.summary().unfinished_upload().cloned() else {
            return;
        };
        if draft.record.base.tag.as_ref() != tag_of(status) || self.has_lost_mark(status) {
            self.note_discarded("the file was written, deleted or uploaded again since");
            // Readers keep the bytes that they have opened.
            let has_readers = self.file.summary().handles > 1;
            if has_readers {
                self.service.remove_name(&self.file);
                self.file.with_state(|_| ());
            } else {
                self.drop_draft().await;
            }
        }
    }

    /// Takes the name from an outdated file that clients are reading, so that no download mixes two versions. Returns
    /// whether the file has no name now.
    fn leave_to_readers(&self, status: Option<&PathStatus>) -> bool {
        let is_outdated = self.file.with_state(|state| {
            let published = state.published.as_ref().filter(|_| state.draft.is_none());
            published.is_some_and(|published| published.tag.as_ref() != tag_of(status))
        });
        if is_outdated && self.file.summary().writers == 0 {
            self.service.remove_name(&self.file);
        }
        !self.is_named()
    }

    /// Makes the file empty, in a draft that wants nothing of the volume's version.
    async fn begin_empty_draft(
        &self,
        kind: DraftKind,
        base: DraftBase,
        status: Option<&PathStatus>,
        mode: Option<u32>,
    ) -> UploadResult<()> {
        let mut record = self.new_record(kind, base, status.map(|status| status.mode))?;
        record.earlier_upload_id = status.and_then(read_mark).map(|mark| mark.upload_id);
        record.mode = mode;
        self.on_disk(move |state, volume| {
            let Some(draft) = &mut state.draft else {
                return state.begin_draft(volume, record, 0);
            };
            // A crash in between must not leave an edit that has lost its bytes.
            record.mode = draft.record.mode;
            record.directory = draft.record.directory;
            draft.has_marked = false;
            draft.file.is_inherited = false;
            draft.file.save_record(&record)?;
            draft.record = record;
            state.change_draft(volume, &ContentChange::SetSize(0))
        })
        .await?;
        self.request_upkeep();
        Ok(())
    }

    /// Returns whether the file has read the volume's present version.
    pub(super) async fn has_current_version(&self) -> UploadResult<bool> {
        let status = self
            .service
            .find_published(self.client, &self.place())
            .await?;
        Ok(self.file.with_state(|state| {
            let published = state.published.as_ref();
            published.is_some_and(|published| published.tag.as_ref() == tag_of(status.as_ref()))
        }))
    }

    /// Changes the mode and the time, in the draft if there is one.
    pub(super) async fn set_attributes(&self, attributes: WriteAttributes) -> UploadResult<()> {
        self.check_not_failed()?;
        if attributes == WriteAttributes::default() {
            return Ok(());
        }
        let place = self.place();
        let call = self.service.begin_call(self.client, &place.volume);
        self.service.files.check_draft(&call, &place.path)?;
        if self.is_named() && self.draft().is_none() {
            self.commit_attributes(attributes.clone()).await?;
        }
        self.on_disk(move |state, _| {
            if let Some(draft) = &mut state.draft {
                draft.record.mode = attributes.mode.or(draft.record.mode);
                draft.record.modified_ns = attributes.modified_ns.or(draft.record.modified_ns);
                draft.file.save_record(&draft.record)?;
            } else if let Some(published) = &mut state.published {
                let facts = &mut published.facts;
                facts.mode = attributes.mode.unwrap_or(facts.mode);
                let modified_s = attributes.modified_ns.map(|time| time / 1_000_000_000);
                facts.modified_s = modified_s.unwrap_or(facts.modified_s);
            }
            Ok(())
        })
        .await
    }
}

impl OpenFileHandle {
    /// Carries out the open, on a path whose version in the volume has `status`.
    async fn begin(
        &mut self,
        turn: &SharedFileTurn<'_>,
        status: Option<&PathStatus>,
    ) -> UploadResult<()> {
        let request = self.request;
        let draft = turn.draft();
        let exists = draft.is_some() || status.is_some();
        if exists && request.creates && request.is_exclusive {
            return Err(UploadError::Exists);
        }
        if !exists && !request.creates {
            return Err(UploadError::NotFound);
        }
        if draft.is_none() && status.is_some_and(|status| status.description.kind == "directory") {
            return Err(UploadError::IsDirectory);
        }

        let starts_empty = !exists || request.truncates;
        let writes = request.writes || starts_empty;
        if writes {
            let place = turn.place();
            let mut call = self.service.begin_call(&self.client, &place.volume);
            self.service.files.check_draft(&call, &place.path)?;
            if status.is_some() {
                self.service
                    .files
                    .check_overwrite(&mut call, place.path)
                    .await?;
            }
        }
        let is_marked = status.is_some_and(|status| self.service.is_marked(&turn.place(), status));
        self.must_start_over = writes && !starts_empty && draft.is_none() && is_marked;
        if self.must_start_over && request.appends {
            return Err(UploadError::CannotResume);
        }

        let kind = if starts_empty {
            self.begin_empty(turn, status).await?
        } else if let Some(draft) = draft {
            draft.record.kind
        } else {
            turn.load(status).await?;
            DraftKind::Edit
        };
        if writes {
            self.kind = Some(kind);
            self.file.summary().writers += 1;
        }
        Ok(())
    }

    /// Creates or truncates the file. Returns the kind of the handle.
    async fn begin_empty(
        &self,
        turn: &SharedFileTurn<'_>,
        status: Option<&PathStatus>,
    ) -> UploadResult<DraftKind> {
        let request = self.request;
        let place = turn.place();
        let is_new = status.is_none() && turn.draft().is_none();
        let mode = request.mode.filter(|_| is_new);
        let is_exclusive = request.creates && request.is_exclusive;
        // A protected volume takes a file only once.
        let volume = self.service.require_volume(&place.volume)?;
        let is_log = request.appends && !request.truncates && !volume.limits.current().is_protected;
        let kind = if is_log {
            DraftKind::Edit
        } else {
            DraftKind::Upload
        };

        let call = self.service.begin_call(&self.client, &place.volume);
        if is_exclusive && self.service.files.is_ordered(&call, &place.path) {
            // The name is a lock there, so the open itself must decide which client gets the name.
            turn.commit_creation(mode).await?;
            turn.reload().await?;
            return Ok(kind);
        }

        let relation = match kind {
            _ if is_exclusive => DraftRelation::Revises,
            DraftKind::Edit => DraftRelation::Extends,
            DraftKind::Upload => DraftRelation::Replaces,
        };
        let base = DraftBase {
            tag: tag_of(status).cloned(),
            size: status.map_or(0, |status| status.description.size),
            relation,
        };
        turn.begin_empty_draft(kind, base, status, mode).await?;
        // Of two tokens that race, each looks only after it has shown its own draft.
        if is_exclusive
            && self
                .service
                .is_written_by_others(&self.client.token, &place)
        {
            turn.drop_draft().await;
            return Err(UploadError::Exists);
        }
        Ok(kind)
    }

    async fn take_turn(&self) -> SharedFileTurn<'_> {
        SharedFileTurn::take(&self.service, &self.client, &self.file).await
    }

    /// Returns where the file is, or was when it lost its name.
    #[must_use]
    pub fn place(&self) -> UploadPlace {
        self.file.summary().place.clone()
    }

    /// Returns the attributes of the file.
    pub async fn describe(&self) -> OpenFileFacts {
        let turn = self.take_turn().await;
        turn.follow_growth().await;
        turn.file.with_state(|state| state.describe())
    }

    /// Reads `len` bytes, or fewer at the end of the file.
    pub async fn read(&self, at: u64, len: usize) -> UploadResult<Bytes> {
        let turn = self.take_turn().await;
        turn.check_not_failed()?;
        // sshfs reads the last page again, and takes a short answer for the end.
        let end = at.saturating_add(len as u64);
        if end > turn.file.with_state(|state| state.describe().size) {
            turn.follow_growth().await;
        }
        turn.on_disk(move |state, _| state.read(at, len)).await
    }

    /// Writes bytes at an offset, or at the end if the file was opened for appending. Judges the quota.
    pub async fn write(&mut self, at: u64, bytes: Bytes) -> UploadResult<()> {
        if bytes.is_empty() {
            return self.kind.map(drop).ok_or(UploadError::NotWritable);
        }
        let change = if self.request.appends {
            ContentChange::Append(bytes)
        } else {
            ContentChange::WriteAt(at, bytes)
        };
        self.change(change).await
    }

    /// Truncates or extends the file.
    pub async fn set_size(&mut self, size: u64) -> UploadResult<()> {
        let is_unchanged = self.describe().await.size == size;
        if self.kind.is_some() && is_unchanged && !self.must_start_over {
            return Ok(());
        }
        self.change(ContentChange::SetSize(size)).await
    }

    async fn change(&mut self, change: ContentChange) -> UploadResult<()> {
        let kind = self.kind.ok_or(UploadError::NotWritable)?;
        let starts_over = matches!(
            change,
            ContentChange::WriteAt(0, _) | ContentChange::SetSize(0)
        );
        if self.must_start_over && !starts_over {
            return Err(UploadError::CannotResume);
        }
        self.must_start_over = false;
        self.take_turn().await.change(kind, change).await
    }

    /// Changes the mode and the time.
    pub async fn set_attributes(&self, attributes: WriteAttributes) -> UploadResult<()> {
        self.take_turn().await.set_attributes(attributes).await
    }

    /// Publishes what the file's handles have written, and waits for the file's level. A missed level leaves the file
    /// and its handles as they are.
    pub async fn sync(&self) -> UploadResult<()> {
        let turn = self.take_turn().await;
        if self.kind.is_some() {
            turn.publish(0).await?;
        }
        let place = turn.is_named().then(|| turn.place());

        // The other clients of the file go on during the wait.
        drop(turn);
        match place {
            Some(place) => self.service.await_level(&self.client, &place).await,
            None => Ok(()),
        }
    }

    /// Closes the handle. A handle that may write publishes the file.
    pub async fn close(self) -> UploadResult<()> {
        // A client that resumes has nothing to write if the old version is as long as the new one.
        if self.must_start_over && !self.request.reads {
            return Err(UploadError::CannotResume);
        }
        let turn = self.take_turn().await;
        match self.kind {
            Some(_) => turn.publish(1).await,
            None => Ok(()),
        }
    }

    /// Closes a handle that has served one request by path. An upload stays unfinished.
    pub(super) async fn finish_request(self) -> UploadResult<()> {
        match self.kind {
            Some(DraftKind::Edit) => self.close().await,
            _ => Ok(()),
        }
    }
}
