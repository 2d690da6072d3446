//! Gathers this node's facts about each piece of large content, and has the inventory classify the content.
//!
//! Invariant: a survey deletes nothing. Threads: any that may block.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use cellfs_base::clock;
use cellfs_base::id::{FileId, NodeId, Oid, VolumeName};
use cellfs_base::retention_policy::RetentionPolicy;
use cellfs_base::stamp::Stamp;
use cellfs_cell::inventory::InventoryService;
use cellfs_cell::inventory::kinds::{ContentKind, SnapshotJudge, classify};
use cellfs_cell::inventory::policy::PolicySetting;
use cellfs_cell::members::MemberService;
use cellfs_cell::objects::ObjectService;
use cellfs_cell::objects::catalog::ObjectFate;
use cellfs_cell::volumes::VolumeService;
use cellfs_commits::view::View;
use cellfs_content::keep::KeepService;
use cellfs_content::promises::book::PromiseBook;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_model::evidence::ContentEvidence;
use cellfs_model::lifetime::{CatalogChange, ContentFacts, KeepReason, RetentionJudge};
use cellfs_storage::chunk::Sha256;
use cellfs_volume::removal::versions::{ContentHistory, DeletedFile, VersionIndex};
use cellfs_volume::{Volume, VolumeResult};

use super::ledger::SaveUrgency;
use super::presence::PresenceTracker;

/// Judges which large content this node has a reason to keep.
pub struct ContentSurveyor {
    pub(crate) members: Arc<MemberService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) objects: Arc<ObjectService>,
    /// The kind of each piece of content.
    pub inventory: Arc<InventoryService>,
    pub(crate) keep: Arc<KeepService>,
    pub(crate) promise_book: Arc<PromiseBook>,
    pub(crate) presence: Arc<PresenceTracker>,
}

cellfs_base::opaque_debug!(ContentSurveyor);

/// The verdict on one piece of content.
#[derive(Debug)]
pub struct SurveyedContent {
    /// The kind of the content.
    pub kind: ContentKind,
    /// The manifests that claim the content's SHA-256.
    pub heads: BTreeSet<Oid>,
    /// `None` if the content has expired.
    pub(crate) reason: Option<KeepReason>,
    /// Whether this node may store a part of the content.
    pub(crate) is_stored: bool,
    /// The last file to have the content, and the commit that took the content from the file.
    pub file: Option<(FileId, Option<Stamp>)>,
    /// The deleted file that had the content.
    pub deleted: Option<Arc<DeletedFile>>,
}

/// The verdicts on all large content of a volume.
#[derive(Debug)]
pub struct ContentSurvey {
    pub(crate) volume: VolumeName,
    pub(crate) view: View,
    pub(crate) decided_ms: u64,
    pub(crate) setting: Option<PolicySetting>,
    /// The policy of `setting`, if that policy applies to the volume.
    pub(crate) policy: Option<RetentionPolicy>,
    /// The verdict on each piece of content.
    pub contents: HashMap<Sha256, SurveyedContent>,
    /// The expired content that this node stores and has promised to no member.
    pub(crate) deletable: Vec<Sha256>,
    /// The times of the uploads that no commit names yet.
    pending_uploads: BTreeMap<[u8; 32], u64>,
}

impl ContentSurvey {
    pub(crate) fn has_expired_content(&self) -> bool {
        self.contents
            .values()
            .any(|content| content.reason.is_none())
    }

    /// Returns the manifest heads of the content that the policy itself no longer keeps.
    fn expired_heads(&self) -> HashSet<Oid> {
        let expired = self
            .contents
            .values()
            .filter(|content| matches!(content.reason, None | Some(KeepReason::AbsentMember(_))));
        expired
            .flat_map(|content| &content.heads)
            .copied()
            .collect()
    }
}

/// The content that a survey judges.
#[derive(Clone, Copy, Debug)]
pub enum SurveyScope<'a> {
    /// All large content of the volume.
    All,
    /// May leave out the content of the view's large files, except the listed content. Such content always has a reason
    /// to stay, and a volume can have very much of it.
    BeyondFiles(&'a [Sha256]),
}

/// Returns whether the current version of a file is to be kept here and has not arrived completely.
fn is_incomplete(volume: &Volume, index: &VersionIndex, file: FileId) -> VolumeResult<bool> {
    let large = &volume.large;
    let is_lacking = |head: &Oid| {
        !large.is_retained(head)
            && !large.is_cached_only(head)
            && !large.is_complete(head).unwrap_or(false)
    };
    Ok(index.current_heads(volume, file)?.iter().any(is_lacking))
}

impl ContentSurveyor {
    /// Updates what `LargeFiles::has_expired` answers. Returns whether the volume has a policy.
    pub fn refresh_expired(&self, volume: &Arc<Volume>) -> CommandResult<bool> {
        let survey = self.survey_if_needed(volume, &self.members.connected())?;
        Ok(survey.is_some_and(|survey| survey.policy.is_some()))
    }

    /// Like [`Self::survey_stored_policy`], but saves the walk over the history if nothing can expire.
    pub(crate) fn survey_if_needed(
        &self,
        volume: &Arc<Volume>,
        asked: &[NodeId],
    ) -> CommandResult<Option<ContentSurvey>> {
        // Until the recovery is stored, a volume has a view whose commits are not on the disk.
        if self.inventory.stored_policy(volume.name()).is_none()
            || volume.is_waiting_for_space()
            || self.volumes.large_file_index(volume)?.is_empty()
                && volume.large.retained_files().is_empty()
        {
            volume.large.set_expired(volume.view(), HashSet::new());
            return Ok(None);
        }
        self.survey_stored_policy(volume, asked, SurveyScope::BeyondFiles(&[]))
            .map(Some)
    }

    /// Surveys a volume under its policy, and records the outcome in the volume and the ledger.
    pub(crate) fn survey_stored_policy(
        &self,
        volume: &Arc<Volume>,
        asked: &[NodeId],
        scope: SurveyScope<'_>,
    ) -> CommandResult<ContentSurvey> {
        let setting = self.inventory.stored_policy(volume.name());
        let mut survey = self.survey_part(volume, setting, asked, scope)?;
        volume
            .large
            .set_expired(survey.view.clone(), survey.expired_heads());
        let store = &self.presence.ledger;
        let uploads = &mut survey.pending_uploads;
        store
            .lock()
            .set_uploads(volume.name(), std::mem::take(uploads));
        // The volume forgets uploads at a restart, and only the ledger protects the uploads afterwards.
        store.save(SaveUrgency::Now);
        Ok(survey)
    }

    /// Judges all content under `setting`. The members in `asked` speak for themselves.
    pub(crate) fn survey(
        &self,
        volume: &Arc<Volume>,
        setting: Option<PolicySetting>,
        asked: &[NodeId],
    ) -> CommandResult<ContentSurvey> {
        self.survey_part(volume, setting, asked, SurveyScope::All)
    }

    /// Like `survey`, for the content in `scope`.
    pub fn survey_part(
        &self,
        volume: &Arc<Volume>,
        setting: Option<PolicySetting>,
        asked: &[NodeId],
        scope: SurveyScope<'_>,
    ) -> CommandResult<ContentSurvey> {
        let survey =
            |index: &mut VersionIndex| self.survey_with(volume, index, setting, asked, scope);
        self.inventory
            .with_version_index(volume, survey)
            .map_err(|error| {
                let name = volume.name();
                CommandError::failed(format!("cannot read the history of volume {name}: {error}"))
            })
    }

    fn survey_with(
        &self,
        volume: &Arc<Volume>,
        index: &mut VersionIndex,
        setting: Option<PolicySetting>,
        asked: &[NodeId],
        scope: SurveyScope<'_>,
    ) -> VolumeResult<ContentSurvey> {
        // The time comes first: whatever happens during the survey is then newer than the verdict.
        let decided_ms = clock::now_ms();
        let view = volume.view();
        // The scan takes the cached mark off content that has returned to the view.
        self.keep.scan_now(volume)?;
        index.update(volume, &view)?;
        let mut survey = ContentSurvey {
            volume: volume.name().clone(),
            view,
            decided_ms,
            setting,
            policy: setting.and_then(|setting| setting.policy_for(index)),
            contents: HashMap::new(),
            deletable: Vec::new(),
            pending_uploads: BTreeMap::new(),
        };
        let heads = self.list_contents(volume, index, scope)?;

        let judge = self.deletion_judge(volume, &survey.view, survey.policy, decided_ms, asked);
        self.judge_contents(volume, index, &judge, heads, &mut survey)?;
        // A member that is dropping its copy relies on this node's copy, even if the content has expired here.
        let promises = self.promise_book.lock_promises();
        let deletable = survey.contents.iter().filter(|(_, content)| {
            let is_promised = |head| promises.is_bound(volume.name(), head);
            content.reason.is_none() && content.is_stored && !content.heads.iter().any(is_promised)
        });
        survey.deletable = deletable.map(|(sha256, _)| *sha256).collect();
        Ok(survey)
    }

    /// Lists the content in `scope`, with the manifests that claim it.
    fn list_contents(
        &self,
        volume: &Arc<Volume>,
        index: &VersionIndex,
        scope: SurveyScope<'_>,
    ) -> VolumeResult<HashMap<Sha256, BTreeSet<Oid>>> {
        let large = &volume.large;
        let files = self.volumes.large_file_index(volume);
        let files = files.map_err(std::io::Error::other)?;
        let mut contents = files.list_unnamed(index);
        let retained = match scope {
            SurveyScope::All => {
                contents.extend(index.contents().keys());
                large.retained_files()
            }
            SurveyScope::BeyondFiles(listed) => {
                contents.extend(index.past_contents().map(|(sha256, _)| sha256));
                contents.extend(listed);
                // A client may rely on the content of a file, and push a pointer after the file has gone.
                contents.extend(volume.expiry.recent_uploads().into_keys());
                let earlier_uploads = self.presence.ledger.lock().uploads(volume.name());
                contents.extend(earlier_uploads.into_keys().map(Sha256));
                large.retained_beyond_view()?
            }
        };

        let mut found = HashMap::<_, BTreeSet<Oid>>::new();
        for sha256 in contents {
            let history = index.contents().get(&sha256);
            let mut heads = files.heads_of(&sha256);
            heads.extend(history.into_iter().flat_map(|history| &history.heads));
            if history.is_some() || !heads.is_empty() {
                found.entry(sha256).or_default().extend(heads);
            }
        }
        // An interrupted write or download can leave a copy that the index lacks.
        for head in retained {
            if let Ok(manifest) = large.manifest_head(&head) {
                found.entry(manifest.sha256).or_default().insert(head);
            }
        }
        Ok(found)
    }

    fn judge_contents(
        &self,
        volume: &Volume,
        index: &mut VersionIndex,
        judge: &RetentionJudge,
        mut heads: HashMap<Sha256, BTreeSet<Oid>>,
        survey: &mut ContentSurvey,
    ) -> VolumeResult<()> {
        let refs = index.ref_contents(volume, judge)?;
        let chunks = volume.chunks()?;
        let in_use = volume.expiry.contents_in_use()?;
        let earlier_uploads = self.presence.ledger.lock().uploads(volume.name());
        let recent_uploads = volume.expiry.recent_uploads();
        let snapshot_judge = SnapshotJudge::new(survey.policy, survey.decided_ms);
        // A ref can name git-lfs content of which this node has no manifest.
        for sha256 in refs.current.iter().chain(&refs.former) {
            let named = index.contents().get(sha256).into_iter();
            let named = named.flat_map(|history| &history.heads);
            heads.entry(*sha256).or_default().extend(named);
        }
        for (ref sha256, heads) in heads {
            let history = index.contents().get(sha256);
            let mut lacks_successor = false;
            let files = || history.into_iter().flat_map(|history| history.files.iter());
            // Current content has a better reason.
            if files().all(|(_, lifetime)| !lifetime.is_current) {
                for (file, _) in files() {
                    lacks_successor |= is_incomplete(volume, index, *file)?;
                }
            }
            let object = self.objects.catalog.entry(volume.name(), &sha256.0)?;
            let uploaded_ms = recent_uploads
                .get(sha256)
                .max(earlier_uploads.get(&sha256.0));
            let shared = index.evidence(volume, &refs, sha256);
            let facts = ContentFacts {
                object: object.map(|entry| CatalogChange {
                    is_deletion: entry.fate == ObjectFate::Deleted,
                    time_ms: entry.time_ms,
                }),
                uploaded_ms: uploaded_ms.copied(),
                ..shared.facts.clone()
            };
            let evidence = ContentEvidence {
                facts,
                is_in_use: heads.iter().any(|head| in_use.contains(head)),
                lacks_successor,
                ..shared
            };
            let (kind, reason) = classify(&evidence, judge, &snapshot_judge);
            let is_stored = heads.iter().any(|head| {
                !volume.large.is_cached_only(head) || chunks.container_head(sha256) == Some(*head)
            });
            if let Some(ms) = judge
                .pending_upload_ms(&evidence.facts)
                .filter(|_| is_stored)
            {
                survey.pending_uploads.insert(sha256.0, ms);
            }
            let file = history.and_then(ContentHistory::last_file);
            let content = SurveyedContent {
                kind,
                heads,
                reason,
                is_stored,
                file,
                deleted: file.and_then(|(id, _)| index.deleted_file(id)),
            };
            survey.contents.insert(*sha256, content);
        }
        Ok(())
    }
}
