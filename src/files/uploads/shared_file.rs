//! One file of one token: the volume's version, the draft on top of it, and the changes of that draft.
//!
//! Invariant: only the holder of the file's turn touches the state. Everyone else reads the summary, which never waits
//! for the disk. The methods of [`SharedFileState`] block.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use cellfs_base::disk_reserve::RoomUse;
use cellfs_base::path::VolumePath;
use cellfs_base::sync::lock;
use cellfs_base::tasks;
use cellfs_volume::Volume;
use cellfs_volume::committing::room::claim_disk_room;
use cellfs_volume::rules::limits::QuotaReservation;
use tokio::sync::OwnedMutexGuard;

use super::base::{DraftBase, DraftRelation};
use super::draft::{DraftFile, DraftKind, DraftRecord, read_content};
use super::upkeep::list_covering_purges;
use super::{
    OpenFileFacts, SharedFileTable, UploadClient, UploadError, UploadPlace, UploadResult,
    UploadService,
};
use crate::{CONTENT_BYTES_MAX, FilesError, StoredContent};

/// The age at which an edit is published, and an upload marks the version that it replaces.
pub(super) const DRAFT_PAUSE: Duration = Duration::from_secs(1);
const DEFAULT_MODE: u32 = 0o644;

/// A file with handles, or with a draft.
pub(super) struct SharedFile {
    pub(super) turn: Arc<tokio::sync::Mutex<()>>,
    state: Mutex<SharedFileState>,
    summary: Mutex<SharedFileSummary>,
}

/// What is known of a file without its turn.
pub(super) struct SharedFileSummary {
    pub(super) token: String,
    pub(super) place: UploadPlace,
    /// Whether the table has the file. A file without a name is never published.
    pub(super) is_named: bool,
    pub(super) handles: usize,
    pub(super) writers: usize,
    pub(super) draft: Option<DraftSummary>,
    /// When the job is to look at the draft.
    pub(super) due_at: Option<Instant>,
}

/// The state of a draft after its last change.
#[derive(Clone)]
pub(super) struct DraftSummary {
    pub(super) record: DraftRecord,
    pub(super) facts: OpenFileFacts,
    pub(super) changed_ms: u64,
}

impl SharedFileSummary {
    pub(super) fn leave_table(&mut self, table: &mut SharedFileTable) {
        if std::mem::take(&mut self.is_named) {
            table.remove(&(self.token.clone(), self.place.clone()));
        }
    }

    /// Returns the draft if it is an upload that no client has open.
    pub(super) fn unfinished_upload(&self) -> Option<&DraftSummary> {
        let draft = self.draft.as_ref()?;
        (self.writers == 0 && draft.record.kind == DraftKind::Upload).then_some(draft)
    }
}

/// The volume's version of a file, when it was last read.
#[derive(Default)]
pub(super) struct PublishedFile {
    pub(super) content: StoredContent,
    /// `None` if the file did not exist.
    pub(super) tag: Option<String>,
    pub(super) facts: OpenFileFacts,
}

/// A draft with its share of the quota.
pub(super) struct OpenDraft {
    pub(super) file: DraftFile,
    pub(super) record: DraftRecord,
    /// Covers what the draft would add to the volume.
    pub(super) reservation: Option<QuotaReservation>,
    /// Whether the version that the draft replaces is known to have the mark.
    pub(super) has_marked: bool,
}

impl OpenDraft {
    pub(super) fn new(file: DraftFile, record: DraftRecord) -> Self {
        Self {
            file,
            record,
            reservation: None,
            has_marked: false,
        }
    }

    fn describe(&self) -> OpenFileFacts {
        let written_s = i64::try_from(self.file.changed_ms / 1000).unwrap_or(0);
        let modified_ns = self.record.modified_ns;
        OpenFileFacts {
            mode: self.record.mode.unwrap_or(self.record.base_mode),
            size: self.file.len(),
            modified_s: modified_ns.map_or(written_s, |time| time / 1_000_000_000),
        }
    }

    /// Makes the draft count for the quota with its present size, whether that fits or not.
    pub(super) fn claim_room(&mut self, volume: &Volume) {
        let growth = self.file.len().saturating_sub(self.record.base.size);
        self.reservation = Some(volume.limits.reserve_anyway(growth));
    }

    /// Fails unless the draft may grow to `len` bytes.
    fn reserve_room(&mut self, volume: &Volume, len: u64) -> UploadResult<()> {
        let reserved = self.reservation.as_ref().map_or(0, QuotaReservation::bytes);
        let growth = len.saturating_sub(self.record.base.size);
        if growth > reserved {
            let more = volume.limits.reserve(growth - reserved)?;
            match &mut self.reservation {
                Some(reservation) => reservation.absorb(more),
                None => self.reservation = Some(more),
            }
        }
        Ok(())
    }
}

/// A change of the content.
#[derive(Clone, Debug)]
pub(super) enum ContentChange {
    WriteAt(u64, Bytes),
    Append(Bytes),
    SetSize(u64),
}

/// The content of a file.
#[derive(Default)]
pub(super) struct SharedFileState {
    /// `None` until a client needs it.
    pub(super) published: Option<PublishedFile>,
    pub(super) draft: Option<OpenDraft>,
    /// Why the draft was dropped. Every further request fails with it.
    pub(super) failure: Option<UploadError>,
    /// How long the last publication took.
    pub(super) publishing_time: Duration,
}

impl SharedFileState {
    pub(super) fn describe(&self) -> OpenFileFacts {
        match (&self.draft, &self.published) {
            (Some(draft), _) => draft.describe(),
            (None, Some(published)) => published.facts,
            (None, None) => OpenFileFacts::default(),
        }
    }

    pub(super) fn read(&mut self, at: u64, len: usize) -> UploadResult<Bytes> {
        if let Some(draft) = &self.draft {
            return Ok(draft.file.read(at, len)?);
        }
        let content = &mut self.published.get_or_insert_default().content;
        // Some clients take a short read for the end of the file.
        let first = read_content(content, at, len).map_err(FilesError::failed)?;
        let mut pieces = vec![first];
        let mut count = pieces[0].len();
        while count < len && at.saturating_add(count as u64) < content.size() {
            let piece = read_content(content, at + count as u64, len - count);
            let piece = piece.map_err(FilesError::failed)?;
            count += piece.len();
            pieces.push(piece);
        }
        Ok(match &pieces[..] {
            [only] => only.clone(),
            all => all.concat().into(),
        })
    }

    /// Begins a draft with the first `kept` bytes of the volume's version.
    pub(super) fn begin_draft(
        &mut self,
        volume: &Volume,
        mut record: DraftRecord,
        kept: u64,
    ) -> UploadResult<()> {
        debug_assert!(self.draft.is_none(), "a file has one draft");
        record.note_directory(volume)?;
        let published_bytes = self
            .published
            .as_ref()
            .map_or(0, |published| published.content.size());
        claim_disk_room(volume, RoomUse::LargeWrite, kept.min(published_bytes))?;
        let mut file = DraftFile::create(volume)?;
        let copied = match &mut self.published {
            Some(published) => file.append_content(&mut published.content, kept),
            None => Ok(()),
        };
        if let Err(error) = copied.and_then(|()| file.save_record(&record)) {
            file.unlink();
            return Err(error.into());
        }
        self.draft = Some(OpenDraft::new(file, record));
        Ok(())
    }

    /// Applies a change to the draft, which must exist.
    pub(super) fn change_draft(
        &mut self,
        volume: &Volume,
        change: &ContentChange,
    ) -> UploadResult<()> {
        let draft = self.draft.as_mut().expect("the caller has begun a draft");
        let len = draft.file.len();
        let end = match change {
            ContentChange::WriteAt(at, bytes) => at.saturating_add(bytes.len() as u64),
            ContentChange::Append(bytes) => len + bytes.len() as u64,
            ContentChange::SetSize(size) => *size,
        };
        if end > CONTENT_BYTES_MAX {
            return Err(FilesError::ContentTooLong.into());
        }
        draft.reserve_room(volume, end)?;
        if let ContentChange::WriteAt(_, bytes) | ContentChange::Append(bytes) = change {
            claim_disk_room(volume, RoomUse::LargeWrite, bytes.len() as u64)?;
        }
        draft.record.modified_ns = None;
        if !matches!(change, ContentChange::Append(_)) {
            draft.record.base.note_edit();
        }
        draft.file.save_record(&draft.record)?;
        match change {
            ContentChange::WriteAt(at, bytes) => draft.file.write(*at, bytes)?,
            ContentChange::Append(bytes) => draft.file.write(len, bytes)?,
            ContentChange::SetSize(size) => draft.file.set_len(*size)?,
        }
        if draft.file.len() < len {
            draft.claim_room(volume);
        }
        Ok(())
    }

    pub(super) fn drop_draft(&mut self) {
        if let Some(mut draft) = self.draft.take() {
            draft.file.unlink();
        }
    }
}

impl SharedFile {
    pub(super) fn new(token: String, place: UploadPlace) -> Arc<Self> {
        Arc::new(Self {
            turn: Arc::default(),
            state: Mutex::default(),
            summary: Mutex::new(SharedFileSummary {
                token,
                place,
                is_named: true,
                handles: 0,
                writers: 0,
                draft: None,
                due_at: None,
            }),
        })
    }

    pub(super) fn summary(&self) -> MutexGuard<'_, SharedFileSummary> {
        lock(&self.summary)
    }

    /// Works on the state, and brings the summary up to date. The caller has the turn.
    pub(super) fn with_state<T>(&self, work: impl FnOnce(&mut SharedFileState) -> T) -> T {
        let mut state = lock(&self.state);
        let outcome = work(&mut state);
        let mut summary = self.summary();
        // No start may find the draft of a file that has no name.
        if let Some(draft) = state.draft.as_mut().filter(|_| !summary.is_named) {
            draft.file.unlink();
        }
        summary.draft = state.draft.as_ref().map(|draft| DraftSummary {
            record: draft.record.clone(),
            facts: draft.describe(),
            changed_ms: draft.file.changed_ms,
        });
        outcome
    }
}

/// The right to work on a file, in the name of a client.
pub(super) struct SharedFileTurn<'a> {
    pub(super) service: &'a UploadService,
    pub(super) client: &'a UploadClient,
    pub(super) file: Arc<SharedFile>,
    _guard: OwnedMutexGuard<()>,
}

impl Drop for SharedFileTurn<'_> {
    fn drop(&mut self) {
        self.service.forget_if_unused(&self.file);
    }
}

impl<'a> SharedFileTurn<'a> {
    pub(super) async fn take(
        service: &'a UploadService,
        client: &'a UploadClient,
        file: &Arc<SharedFile>,
    ) -> Self {
        Self {
            service,
            client,
            file: file.clone(),
            _guard: file.turn.clone().lock_owned().await,
        }
    }

    pub(super) fn place(&self) -> UploadPlace {
        self.file.summary().place.clone()
    }

    pub(super) fn is_named(&self) -> bool {
        self.file.summary().is_named
    }

    pub(super) fn draft(&self) -> Option<DraftSummary> {
        self.file.summary().draft.clone()
    }

    /// Repeats the failure of an earlier request on this file.
    pub(super) fn check_not_failed(&self) -> UploadResult<()> {
        match lock(&self.file.state).failure.clone() {
            Some(failure) => Err(failure),
            None => Ok(()),
        }
    }

    /// Runs the part of an operation that may block.
    pub(super) async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut SharedFileState, &Volume) -> UploadResult<T> + Send + 'static,
    ) -> UploadResult<T> {
        let volume = self.service.require_volume(&self.place().volume)?;
        let file = self.file.clone();
        let done = tasks::spawn_blocking(move || file.with_state(|state| work(state, &volume)));
        done.await.map_err(FilesError::failed)?
    }

    /// Drops the draft, and gives its room back.
    pub(super) async fn drop_draft(&self) {
        let file = self.file.clone();
        let dropped = tasks::spawn_blocking(move || file.with_state(SharedFileState::drop_draft));
        let _a_panic_is_reported_by_itself = dropped.await;
    }

    /// Drops the draft. The file's handles fail from now on, and a new open begins afresh.
    pub(super) async fn fail(&self, failure: UploadError) -> UploadError {
        // sshfs tells the calling program nothing about a failed close.
        let UploadPlace { volume, path } = self.place();
        tracing::warn!(%volume, ?path, why = %failure, "an SFTP upload is not stored");
        lock(&self.file.state).failure = Some(failure.clone());
        self.drop_failed_draft().await;
        self.service.remove_name(&self.file);
        failure
    }

    /// Returns the record of a draft that begins now, on a version with these permissions.
    pub(super) fn new_record(
        &self,
        kind: DraftKind,
        base: DraftBase,
        base_mode: Option<u32>,
    ) -> UploadResult<DraftRecord> {
        let place = self.place();
        Ok(DraftRecord {
            client: self.client.clone(),
            earlier_purges: self.list_earlier_purges(&place.path)?,
            path: place.path.as_bytes().to_vec(),
            directory: None,
            kind,
            base,
            base_mode: base_mode.unwrap_or(DEFAULT_MODE),
            mode: None,
            modified_ns: None,
            upload_id: getrandom::u64().map_err(FilesError::failed)?,
            earlier_upload_id: None,
        })
    }

    pub(super) fn list_earlier_purges(&self, path: &VolumePath) -> UploadResult<Vec<String>> {
        let volume = self.service.require_volume(&self.place().volume)?;
        let purges = list_covering_purges(&*volume.remover.removals()?, path, DraftKind::Upload);
        Ok(purges.iter().map(ToString::to_string).collect())
    }

    /// Has the job look at the draft soon, unless it is going to.
    pub(super) fn request_upkeep(&self) {
        // Each publication stores the whole file, and must leave most of the time to the client.
        let pause = DRAFT_PAUSE.max(10 * lock(&self.file.state).publishing_time);
        let mut summary = self.file.summary();
        if summary.due_at.is_none() {
            summary.due_at = Some(Instant::now() + pause);
            self.service.state.has_work.notify_one();
        }
    }

    /// Changes the content. `kind` applies if the file has no draft yet.
    pub(super) async fn change(&self, kind: DraftKind, change: ContentChange) -> UploadResult<()> {
        self.check_not_failed()?;
        let changed = self.try_change(kind, change).await;
        let kind = self.draft().map(|draft| draft.record.kind);
        match changed {
            Err(failure) if kind == Some(DraftKind::Upload) => Err(self.fail(failure).await),
            _ if kind == Some(DraftKind::Edit) => {
                self.request_upkeep();
                changed
            }
            _ => changed,
        }
    }

    async fn try_change(&self, kind: DraftKind, change: ContentChange) -> UploadResult<()> {
        let place = self.place();
        let mut call = self.service.begin_call(self.client, &place.volume);
        self.service.files.check_draft(&call, &place.path)?;
        let mut record = None;
        if self.file.summary().draft.is_none() {
            if self.is_named() {
                self.service
                    .files
                    .check_overwrite(&mut call, place.path)
                    .await?;
            }
            let (tag, facts) = self.file.with_state(|state| {
                let published = state.published.get_or_insert_default();
                (published.tag.clone(), published.facts)
            });
            let mode = tag.as_ref().map(|_| facts.mode);
            let base = DraftBase {
                tag,
                size: facts.size,
                relation: DraftRelation::Extends,
            };
            record = Some(self.new_record(kind, base, mode)?);
        }

        self.on_disk(move |state, volume| {
            let Some(record) = record else {
                return state.change_draft(volume, &change);
            };
            let kept = match change {
                ContentChange::SetSize(size) => size,
                _ => u64::MAX,
            };
            state.begin_draft(volume, record, kept)?;
            state
                .change_draft(volume, &change)
                .inspect_err(|_| state.drop_draft())
        })
        .await
    }
}
