//! The job that publishes edits, marks replaced versions, and ends the drafts that are purged, too old or too many.
//!
//! Invariant: the version that an upload replaces has its mark before the upload's bytes expire.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cellfs_base::id::Oid;
use cellfs_base::jobs::{self, Jobs};
use cellfs_base::path::VolumePath;
use cellfs_base::sync::lock;
use cellfs_base::{clock, tasks};
use cellfs_model::record::removal::HistoryRemovals;
use cellfs_model::record::removal::findings::{UnlistedFate, UnlistedVersion};
use cellfs_storage::git::objects::{ObjectKind, id_of};
use cellfs_volume::Volume;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::draft::{DraftFile, DraftKind, DraftRecord, InheritedDrafts};
use super::marks::OwedUploadMark;
use super::shared_file::{OpenDraft, SharedFile, SharedFileTurn};
use super::{UploadError, UploadPlace, UploadResult, UploadService};

/// How long a draft stays after its last write.
const DRAFT_LIFETIME_MS: u64 = 7 * 24 * 3600 * 1000;
/// The most unfinished uploads of a node. The oldest one makes room for another.
const UNFINISHED_MAX: usize = 500;
/// The most uploads that `cellfs status` lists.
const LISTED_MAX: usize = 100;
/// The pause between two reviews of all drafts.
const REVIEW_PAUSE: Duration = Duration::from_secs(30);
/// The pause after a commit has failed for a reason that may pass.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// An upload that the volume does not have yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadStatus {
    /// The volume's name.
    pub volume: String,
    /// The path in the volume.
    pub path: VolumePath,
    /// The name of the client's token.
    pub token: String,
    /// The bytes that have arrived.
    pub bytes: u64,
    /// Whether a client has the file open for writing.
    pub open: bool,
    /// When the bytes go unless the client resumes, in seconds since 1970.
    pub expires: i64,
}

/// What the purges since the beginning of a draft mean for that draft.
pub(super) enum DraftPurge {
    /// The draft would be a version of a file that this purge has listed, and goes.
    Removes(Oid),
    /// The draft is a new document, which stays. It holds the purges once the volume has these findings.
    Spares(Arc<Volume>, BTreeSet<UnlistedVersion>),
}

/// Lists the purges that concern a draft at `path`, unless they came before the draft.
pub(super) fn list_covering_purges(
    removals: &HistoryRemovals,
    path: &VolumePath,
    kind: DraftKind,
) -> Vec<Oid> {
    let mut notes = Vec::new();
    for (note, order) in &removals.purges {
        let is_whole = order
            .scope
            .as_ref()
            .is_some_and(|scope| scope.before_ms.is_none());
        // An edit is the present content, which a purge of old versions leaves alone.
        if (is_whole || kind == DraftKind::Upload)
            && removals.extended_by(note).is_none()
            && !removals.void.contains(&note.to)
            && VolumePath::new(&order.label).is_ok_and(|top| path.starts_with(&top))
        {
            notes.push(note.to);
        }
    }
    notes
}

/// Returns how many of the unfinished uploads stay. `uploads` has the age and the length of each, newest first.
fn count_staying(uploads: &[(u64, u64)], free_bytes: u64) -> usize {
    // Together they may take half of the room that the disk would have without them.
    let all: u64 = uploads.iter().map(|(_, len)| len).sum();
    let room = all.saturating_add(free_bytes) / 2;
    let mut taken = 0;
    let stays = |(index, upload): &(usize, &(u64, u64))| {
        let (age_ms, len) = **upload;
        taken += len;
        age_ms < DRAFT_LIFETIME_MS && *index < UNFINISHED_MAX && (*index == 0 || taken <= room)
    };
    uploads.iter().enumerate().take_while(stays).count()
}

impl UploadService {
    /// Takes over the drafts of an earlier run, and starts the job. The volumes must be open, and no client served yet.
    pub fn start(self: &Arc<Self>, jobs: &Jobs) {
        for volume in self.volumes.all() {
            if let Err(error) = self.load_drafts(&volume) {
                tracing::warn!(volume = %volume.name(), %error, "cannot read the unfinished uploads");
            }
        }
        jobs.spawn_for("uploads", self, Self::run);
    }

    fn load_drafts(&self, volume: &Volume) -> UploadResult<()> {
        let InheritedDrafts { mut drafts, failed } = DraftFile::load_all(volume)?;
        let find_place = |record: &DraftRecord| {
            Some(UploadPlace {
                volume: volume.name().clone(),
                path: VolumePath::new(&record.path).ok()?,
            })
        };
        for (file, record) in failed {
            let (Some(place), Some(mark)) = (find_place(&record), record.plan_mark()) else {
                file.delete();
                continue;
            };
            lock(&self.state.owed_marks).push(Arc::new(OwedUploadMark {
                place,
                client: record.client,
                mark,
                record: file,
            }));
        }

        // A crash can leave a draft beside its successor.
        drafts.sort_by_key(|(file, _)| std::cmp::Reverse(file.changed_ms));
        for (mut file, record) in drafts {
            let token = record.client.token.clone();
            let place = find_place(&record);
            let Some(place) = place.filter(|place| self.find_file(&record.client, place).is_none())
            else {
                file.unlink();
                continue;
            };
            let shared = SharedFile::new(token.clone(), place.clone());
            let mut draft = OpenDraft::new(file, record);
            draft.claim_room(volume);
            shared.with_state(|state| state.draft = Some(draft));
            shared.summary().due_at = Some(Instant::now());
            lock(&self.state.table).insert((token, place), shared);
        }
        Ok(())
    }

    async fn run(self: Arc<Self>) {
        let mut running = FuturesUnordered::new();
        let mut review_at = Instant::now();
        loop {
            let now = Instant::now();
            let mut wake_at = review_at;
            let mut unfinished = 0;
            for file in self.list_files() {
                let mut summary = file.summary();
                unfinished += usize::from(summary.unfinished_upload().is_some());
                if summary.due_at.take_if(|due_at| *due_at <= now).is_some() {
                    running.push(self.tend(file.clone()));
                }
                wake_at = summary.due_at.map_or(wake_at, |due_at| due_at.min(wake_at));
            }
            // The review waits for turns, which the running work may hold.
            if running.is_empty() && (now >= review_at || unfinished > UNFINISHED_MAX) {
                self.review().await;
                review_at = Instant::now() + REVIEW_PAUSE;
                jobs::note_run();
            }
            let pause = wake_at
                .saturating_duration_since(now)
                .max(Duration::from_millis(50));
            tokio::select! {
                Some(()) = running.next() => {}
                () = self.state.has_work.notified() => {}
                () = sleep(pause) => {}
            }
        }
    }

    /// Publishes an edit, or marks the version that an upload replaces.
    async fn tend(&self, file: Arc<SharedFile>) {
        let Some(client) = file
            .summary()
            .draft
            .as_ref()
            .map(|draft| draft.record.client.clone())
        else {
            return;
        };
        let turn = SharedFileTurn::take(self, &client, &file).await;
        let Some(draft) = turn.draft().filter(|_| turn.is_named()) else {
            return;
        };
        let tended = match draft.record.kind {
            DraftKind::Upload => turn.mark_replaced_version().await,
            DraftKind::Edit => turn.publish_edit().await,
        };
        let Err(failure) = tended else { return };

        let is_abandoned = draft.record.kind == DraftKind::Edit && file.summary().writers == 0;
        let has_expired = clock::now_ms().saturating_sub(draft.changed_ms) >= DRAFT_LIFETIME_MS;
        if is_abandoned && (failure.is_final() || has_expired) {
            turn.note_discarded(&format!("it cannot be stored: {failure}"));
            turn.fail(failure).await;
        } else if failure.is_final() {
            // The client may yet write the rest, and learns of a refusal at its close.
            tracing::debug!(place = ?turn.place(), %failure, "a draft stays uncommitted");
        } else {
            tracing::warn!(place = ?turn.place(), %failure, "cannot commit for an SFTP client; will retry");
            file.summary().due_at = Some(Instant::now() + RETRY_PAUSE);
        }
    }

    /// Commits the owed marks, and ends the drafts that are purged, superseded, too old or too many.
    async fn review(self: &Arc<Self>) {
        let owed_marks = lock(&self.state.owed_marks).clone();
        for owed in owed_marks {
            self.settle_owed_mark(owed).await;
        }
        for volume in self.volumes.all() {
            self.follow_directories(volume.name()).await;
        }
        let mut unfinished = Vec::new();
        for file in self.list_files() {
            let place = file.summary().place.clone();
            // A volume that is closed for a moment keeps its directory.
            if !self.volumes.dir().join(place.volume.as_str()).exists() {
                self.remove_name(&file);
                continue;
            }
            let upload = file.summary().unfinished_upload().cloned();
            if let Some(upload) = upload {
                let found = self.describe_file(&upload.record.client, &file).await;
                unfinished.extend((found != Ok(None)).then_some((upload, file)));
            }
        }
        if self.list_files().is_empty() {
            return;
        }

        let this = self.clone();
        let measured = tasks::spawn_blocking(move || {
            let mut free_bytes = u64::MAX;
            for volume in this.volumes.all() {
                this.drop_purged(&volume);
                let disk = rustix::fs::statvfs(volume.content_dir());
                free_bytes = disk.map_or(free_bytes, |disk| {
                    free_bytes.min(disk.f_bavail * disk.f_frsize)
                });
            }
            free_bytes
        });
        let free_bytes = measured.await.unwrap_or(u64::MAX);
        unfinished.sort_by_key(|(upload, _)| std::cmp::Reverse(upload.changed_ms));
        let now_ms = clock::now_ms();
        let sizes: Vec<_> = unfinished
            .iter()
            .map(|(upload, _)| (now_ms.saturating_sub(upload.changed_ms), upload.facts.size))
            .collect();
        for (upload, file) in unfinished.split_off(count_staying(&sizes, free_bytes)) {
            let turn = SharedFileTurn::take(self, &upload.record.client, &file).await;
            let marked = turn.mark_replaced_version().await;
            if file.summary().handles == 0 && marked.err().is_none_or(|failure| failure.is_final())
            {
                turn.note_discarded("it was too old, or later uploads needed its room");
                turn.drop_draft().await;
            }
        }
    }

    /// Returns what is still to be done about the purges that have covered the path of a draft since the draft began.
    pub(super) fn find_purge(&self, file: &SharedFile) -> Option<DraftPurge> {
        let place = file.summary().place.clone();
        let volume = self.volumes.get(&place.volume)?;
        let removals = volume.remover.removals().ok()?;
        let summary = file.summary();
        let draft = summary.draft.as_ref()?;
        let record = &draft.record;
        let is_held = |note: Oid| {
            let mut kept = removals.unlisted(UnlistedFate::Kept);
            kept.any(|noted| {
                noted.version.purge == note && noted.version.path == place.path.as_bytes()
            })
        };
        let mut purges = list_covering_purges(&removals, &place.path, record.kind);
        purges.retain(|note| !record.earlier_purges.contains(&note.to_string()) && !is_held(*note));
        let latest = *purges.first()?;
        if record.base.size > 0 {
            return Some(DraftPurge::Removes(latest));
        }

        // A draft has no blob yet, so the empty one stands in.
        let findings = purges.into_iter().map(|purge| UnlistedVersion {
            purge,
            path: place.path.as_bytes().to_vec(),
            blob: id_of(ObjectKind::Blob, b""),
            bytes: draft.facts.size,
            fate: UnlistedFate::Kept,
        });
        Some(DraftPurge::Spares(volume, findings.collect()))
    }

    /// Drops the purged drafts of a volume, and lets the spared ones hold their purges. Returns the purges for which that
    /// is not possible just now. Blocking.
    pub fn drop_purged(&self, volume: &Volume) -> Vec<Oid> {
        let mut pending = Vec::new();
        for file in self.list_files() {
            let is_in_volume = file.summary().place.volume == *volume.name();
            let note = match is_in_volume.then(|| self.find_purge(&file)).flatten() {
                None => continue,
                Some(DraftPurge::Removes(note)) => note,
                Some(DraftPurge::Spares(volume, findings)) => {
                    let purges = Vec::from_iter(findings.iter().map(|finding| finding.purge));
                    if let Err(error) = volume.commit_findings(findings) {
                        tracing::warn!(%error, "cannot note that an upload holds a purge");
                        pending.extend(purges);
                    }
                    continue;
                }
            };
            let Ok(_turn) = file.turn.try_lock() else {
                pending.push(note);
                continue;
            };
            self.remove_name(&file);
            file.with_state(|state| {
                state.failure = Some(UploadError::Purged);
                state.drop_draft();
            });
        }
        pending
    }

    /// Lists the first uploads, for `cellfs status`.
    pub fn list_uploads(&self) -> Vec<UploadStatus> {
        let describe = |file: Arc<SharedFile>| {
            let summary = file.summary();
            let draft = summary.draft.as_ref()?;
            let expires_s = (draft.changed_ms + DRAFT_LIFETIME_MS) / 1000;
            (draft.record.kind == DraftKind::Upload).then(|| UploadStatus {
                volume: self.volumes.name_of(&summary.place.volume).to_string(),
                path: summary.place.path.clone(),
                token: summary.token.clone(),
                bytes: draft.facts.size,
                open: summary.writers > 0,
                expires: i64::try_from(expires_s).unwrap_or(i64::MAX),
            })
        };
        let files = self.list_files().into_iter();
        files.filter_map(describe).take(LISTED_MAX).collect()
    }

    /// Names the unfinished uploads that were discarded lately, for `cellfs status`.
    pub fn describe_discarded(&self) -> Vec<String> {
        self.state.discarded.list()
    }

    /// Returns the token of an upload at or below a place.
    pub fn find_uploader(&self, top: &UploadPlace) -> Option<String> {
        self.list_files().iter().find_map(|file| {
            let summary = file.summary();
            let is_there = summary.draft.is_some() && summary.place.starts_with(top);
            is_there.then(|| summary.token.clone())
        })
    }
}

impl SharedFileTurn<'_> {
    /// Lets `cellfs status` say that the draft is being discarded, and why.
    pub(super) fn note_discarded(&self, cause: &str) {
        let UploadPlace { volume, path } = self.place();
        let volume = self.service.volumes.name_of(&volume);
        let token = self.file.summary().token.clone();
        self.service.state.discarded.note(format!(
            "volume {volume}: the unfinished SFTP upload of {path} by {token} was discarded, because {cause}; \
             if the file lacks that content, upload it again from its start"
        ));
    }

    /// Publishes an edit that no client has closed.
    async fn publish_edit(&self) -> UploadResult<()> {
        // A crash can come between the commit of a draft and the deletion of its files.
        let is_inherited = self.file.with_state(|state| {
            state
                .draft
                .as_ref()
                .is_some_and(|draft| draft.file.is_inherited)
        });
        if is_inherited {
            self.reload().await?;
            self.on_disk(|state, _| {
                let published = state.published.get_or_insert_default();
                let draft = state.draft.as_mut().ok_or(UploadError::NotFound)?;
                if published.tag != draft.record.base.tag
                    && published.facts.size == draft.file.len()
                    && draft.file.is_start_of(&mut published.content)?
                {
                    state.drop_draft();
                }
                Ok(())
            })
            .await?;
        }
        self.try_publish(0).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unfinished_uploads_are_bounded_by_age_number_and_room() {
        assert_eq!(count_staying(&[(0, 1), (DRAFT_LIFETIME_MS, 1)], 100), 1);
        assert_eq!(
            count_staying(&[(0, 0); 2 * UNFINISHED_MAX], 0),
            UNFINISHED_MAX
        );
        assert_eq!(count_staying(&[(1, 40), (2, 30), (3, 30)], 40), 2);
        // The newest upload may still finish on a nearly full disk.
        assert_eq!(count_staying(&[(1, 90), (2, 1)], 10), 1);
    }
}
