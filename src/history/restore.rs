//! Serves `cellfs restore`, which commits no file whose content is gone or about to go.
//!
//! A first plan finds the content that would come back. Large content is held against expiry, and all
//! content is read here or on a member. The second plan leaves out what cannot be read, and is committed.
//! Threads: a blocking thread of the runtime.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use cellfs_base::id::{FileId, Oid};
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_cell::inventory::kinds::{ContentKind, CopyHolding};
use cellfs_cell::inventory::{InventoryItem, own_holding};
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_handover::holdings::{self, HoldingCheck};
use cellfs_handover::wire::ContentName;
use cellfs_model::record::git_commit;
use cellfs_model::record::model::FileKind;
use cellfs_past::HistoryResult;
use cellfs_past::restore::{RestorePlan, RestoreSource};
use cellfs_past::snapshot::{SnapshotEntry, VolumeSnapshot};
use cellfs_storage::chunk::Sha256;
use cellfs_storage::chunk::pointer::{POINTER_BYTES_MAX, parse_pointer};
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};
use cellfs_volume::error::VolumeError;
use cellfs_volume::fs::history_tip;
use cellfs_volume::removal::expire::ContentHold;
use cellfs_volume::removal::unfinished::require_at_rest;
use cellfs_volume::{ChangeRequest, Volume};
use tokio::runtime::Handle;

use super::commands::RestoreCommand;
use super::entries::reports::shorten_json;
use super::reports::{ChangeReport, RestorePreview, SkipReason, SkippedPath};
use super::stores::{await_closed_store, require_unused};
use super::unprotected::list_unprotected;
use super::{FULL_LIST_BYTES_MAX, HistoryService, commit_plan};

/// The most bytes of paths in a report, which must fit one response.
const REPORTED_BYTES_MAX: usize = 128 << 10;

/// For each manifest head, why its content cannot be read, if it cannot.
type LargeVerdicts = HashMap<Oid, Option<SkipReason>>;

/// Identifies an entry of a past state.
#[derive(Debug, PartialEq, Eq, Hash)]
struct EntryKey {
    id: Option<FileId>,
    name: EntryName,
    blob: Oid,
}

fn key_of(entry: &SnapshotEntry) -> EntryKey {
    EntryKey {
        id: entry.id,
        name: entry.name.clone(),
        blob: entry.blob,
    }
}

/// Tells which content of a past state can come back.
struct RestorableContent {
    volume: Arc<Volume>,
    past: VolumeSnapshot,
    /// See [`RestoreSource::follows_file`].
    follows_file: bool,
    /// See [`RestoreSource::former_path`].
    former_path: Option<VolumePath>,
    /// See [`RestoreSource::pointers`].
    pointers: HashMap<Oid, Oid>,
    /// The entries that must not come back to their paths.
    barred: HashMap<EntryKey, SkipReason>,
    /// The small content that is damaged, and that no member has repaired.
    damaged: HashSet<Oid>,
    /// The verdicts on large content. `None` during the first plan.
    large: Option<LargeVerdicts>,
}

impl RestorableContent {
    fn find_obstacle(&self, entry: &SnapshotEntry) -> Option<SkipReason> {
        let volume = &self.volume;
        let blob = entry.blob;
        if let Some(reason) = self.barred.get(&key_of(entry)) {
            return Some(*reason);
        }
        if !entry.kind.has_bytes() {
            return None;
        }
        if let Err(VolumeError::Purged) = volume.remover.check_not_purged(entry.kind, blob) {
            return Some(SkipReason::Purged);
        }
        if matches!(volume.repo.has(&blob), Ok(false)) && self.past.bytes(&blob).is_err() {
            return Some(SkipReason::Expired);
        }
        if self.damaged.contains(&blob) || self.read_pointer(entry).is_some() {
            return Some(SkipReason::Unavailable);
        }

        let large = self
            .large
            .as_ref()
            .filter(|_| entry.kind == FileKind::Large)?;
        // Content without a verdict was in the folder during the first plan.
        large.get(&blob).copied().unwrap_or_else(|| {
            let is_complete = own_holding(volume, &blob) != CopyHolding::Incomplete;
            (!is_complete).then_some(SkipReason::Unavailable)
        })
    }

    /// Returns the content that an entry stands for. Only the tree of a pushed commit has pointers
    /// instead of large files.
    fn read_pointer(&self, entry: &SnapshotEntry) -> Option<Sha256> {
        let may_be_pointer = entry.id.is_none()
            && entry.kind == FileKind::File
            && self
                .past
                .size(entry)
                .is_ok_and(|size| size < POINTER_BYTES_MAX as u64);
        let bytes = may_be_pointer.then(|| self.past.bytes(&entry.blob).ok())??;
        parse_pointer(&bytes).map(|(sha256, _)| sha256)
    }

    /// Gets the manifests for the pointers at or below a path, as far as any node has them.
    fn follow_pointers(
        &mut self,
        service: &HistoryService,
        path: &VolumePath,
    ) -> CommandResult<()> {
        let mut stack = Vec::from_iter(self.past.plain_commit().and(self.past.find(path)?));
        while let Some(entry) = stack.pop() {
            if let Some(dir) = &entry.dir {
                stack.extend(self.past.list(dir)?);
            } else if let Some(sha256) = self.read_pointer(&entry) {
                let _skipped_later = Handle::current()
                    .block_on(service.objects.learn_manifest(&self.volume, sha256));
                let head = service.objects.object_head(&self.volume, sha256.0)?;
                self.pointers.extend(head.map(|head| (entry.blob, head)));
            }
        }
        Ok(())
    }

    /// Plans the restore without committing.
    fn plan_trial(
        &self,
        service: &HistoryService,
        request: &RestoreCommand,
    ) -> CommandResult<RestorePlan> {
        let mut n = 0;
        let mut unused_id = || {
            n += 1;
            FileId {
                branch: u64::MAX,
                n,
            }
        };
        let plan = service.volumes.history(&self.volume).restore(
            &history_tip(&self.volume.view()),
            &request.of.path,
            &self.source(&request.at, &|entry| self.find_obstacle(entry).is_none()),
            &mut unused_id,
            None,
        )?;
        Ok(plan)
    }

    fn source<'a>(
        &'a self,
        spec: &'a str,
        is_readable: &'a dyn Fn(&SnapshotEntry) -> bool,
    ) -> RestoreSource<'a> {
        RestoreSource {
            snapshot: &self.past,
            spec,
            follows_file: self.follows_file,
            former_path: self.former_path.as_ref(),
            pointers: &self.pointers,
            is_readable,
        }
    }

    /// Finds the paths of the entries that a plan has left out.
    fn list_skipped(
        &self,
        source: &RestoreSource<'_>,
        top: &VolumePath,
        plan: &RestorePlan,
    ) -> HistoryResult<Vec<SkippedPath>> {
        let keys: HashSet<_> = plan.skipped.iter().map(key_of).collect();
        let start = plan.origin.clone();
        let mut stack = Vec::from_iter(
            start
                .filter(|_| !keys.is_empty())
                .map(|entry| (top.clone(), entry)),
        );
        let mut skipped = Vec::new();
        while let Some((path, entry)) = stack.pop() {
            let entry = source.follow_pointer(entry);
            if let Some(dir) = entry
                .dir
                .as_ref()
                .filter(|_| !keys.contains(&key_of(&entry)))
            {
                let below = self.past.list(dir)?.into_iter().rev();
                stack.extend(below.map(|entry| (path.join(&entry.name), entry)));
            } else if keys.contains(&key_of(&entry)) {
                let reason = self
                    .find_obstacle(&entry)
                    .unwrap_or(SkipReason::Unavailable);
                skipped.push(SkippedPath { path, reason });
            }
        }
        Ok(skipped)
    }
}

/// Returns the manifest heads in the changes of a plan.
fn list_large(plan: &RestorePlan) -> BTreeSet<Oid> {
    let large = plan
        .changes
        .iter()
        .filter(|change| change.kind() == Some(FileKind::Large));
    large.filter_map(|change| change.blob()).collect()
}

/// Reads the small files and links in the changes of a plan, and returns the blobs that cannot be read. A read of a
/// damaged blob waits for its repair.
fn list_damaged_blobs(volume: &Volume, plan: &RestorePlan) -> HashSet<Oid> {
    let is_small = |kind: FileKind| kind.has_bytes() && kind != FileKind::Large;
    let small = plan
        .changes
        .iter()
        .filter(|change| change.kind().is_some_and(is_small));
    let mut blobs: HashSet<Oid> = small.filter_map(|change| change.blob()).collect();

    // A merged text may be in no pack. The plan stores it.
    let repo = &volume.repo;
    blobs.retain(|blob| {
        !matches!(repo.has(blob), Ok(false)) && repo.get(blob, ObjectKind::Blob).is_err()
    });
    blobs
}

/// Reads large content here, or has a member read it.
fn verify_large(
    service: &HistoryService,
    volume: &Arc<Volume>,
    heads: BTreeSet<Oid>,
    expired: &HashSet<Oid>,
) -> LargeVerdicts {
    let mut verdicts = HashMap::new();
    let mut lacking = Vec::new();
    for head in heads {
        let verdict = match volume.large.manifest_head(&head) {
            Ok(_) if holdings::retain_if_intact(volume, &head) => None,
            // Other members may be deleting their copies at this moment.
            Ok(_) if expired.contains(&head) => Some(SkipReason::Expired),
            Ok(manifest) => {
                let item = InventoryItem::new(
                    volume,
                    ContentKind::OldVersion,
                    manifest.sha256,
                    Some(head),
                );
                lacking.push(ContentName::of(&item));
                Some(SkipReason::Unavailable)
            }
            Err(_) => Some(SkipReason::Unavailable),
        };
        verdicts.insert(head, verdict);
    }

    // One intact copy is enough, so the members are asked in turn.
    for peer in service.members.connected() {
        let members = [peer];
        let asking = service
            .holdings
            .ask_members(volume, &lacking, HoldingCheck::Verify, &members);
        let mut answers = Handle::current().block_on(asking).into_iter();
        lacking.retain(|name| {
            let is_held = answers
                .next()
                .is_some_and(|answer| holdings::is_held(&answer));
            verdicts.extend(name.head().filter(|_| is_held).map(|head| (head, None)));
            !is_held
        });
    }
    verdicts
}

/// Cuts off the paths that do not fit a report, and returns their number.
pub(super) fn shorten_to_fit(skipped: &mut Vec<SkippedPath>) -> u64 {
    let count = skipped.len();
    let mut bytes = 0;
    skipped.retain(|entry| {
        bytes += entry.path.as_bytes().len() + 32;
        bytes <= REPORTED_BYTES_MAX
    });
    (count - skipped.len()) as u64
}

fn refusal(path: &VolumePath, spec: &str, reason: SkipReason) -> CommandError {
    let what = format!("cannot restore {path} as of {spec}: {}", reason.describe());
    CommandError::failed(what).hint(reason.hint())
}

/// Refuses to restore a directory from a commit that a purge has rewritten, and whose records are
/// unknown. Such a tree lacks the files that clones do not see, so the restore would delete those.
fn refuse_filtered_tree(
    volume: &Volume,
    past: &VolumeSnapshot,
    request: &RestoreCommand,
) -> CommandResult<()> {
    let commit = past
        .plain_commit()
        .map(|id| git_commit::read(&*volume.repo, &id));
    let is_filtered = commit.is_some_and(|read| read.is_ok_and(|commit| commit.is_by_node()));
    if is_filtered
        && past
            .find(&request.of.path)?
            .is_some_and(|entry| entry.dir.is_some())
    {
        let what = format!("{} shows the folder only as clones see it", request.at);
        return Err(CommandError::failed(what).hint("use a time, or an id from: cellfs log FILE"));
    }
    Ok(())
}

/// Returns a fingerprint of what a plan removes.
fn hash_removals(plan: &RestorePlan) -> String {
    let mut hasher = blake3::Hasher::new();
    for path in &plan.removed_paths {
        hasher.update(path.as_bytes()).update(b"\0");
    }
    hasher.finalize().to_hex()[..32].to_owned()
}

impl HistoryService {
    /// Finds the requested state, and commits the pending writes at the path.
    fn prepare_restore(&self, request: &RestoreCommand) -> CommandResult<RestorableContent> {
        let volume = self.volumes.require_received(request.of.volume.clone())?;
        let history = self.volumes.history(&volume);
        let path = request.of.path.clone();
        let spec = request.at.clone();
        // Resolve the time before committing pending writes, so `1s` means a second before the command.
        let past = history.snapshot_at(&history_tip(&volume.view()), &spec)?;
        refuse_filtered_tree(&volume, &past, request)?;
        volume.flush_for_command(&path)?;
        // A git commit says nothing about the files that clones do not see, so those stay.
        let past = if past.plain_commit().is_some()
            && past.find(&path)?.is_some_and(|entry| entry.dir.is_some())
        {
            (past.map_tree(|stage, tree| volume.export.tree_as_in_folder(stage, tree)))?
        } else {
            past
        };
        let unprotected = list_unprotected(&volume, &past, &path)?.into_iter();
        let mut barred =
            HashMap::from_iter(unprotected.map(|entry| (key_of(&entry), SkipReason::Unprotected)));
        for local in volume.local_rules.paths()? {
            if path.starts_with(&local) {
                return Err(refusal(&path, &spec, SkipReason::Local));
            }
            barred.extend(
                past.find(&local)?
                    .map(|entry| (key_of(&entry), SkipReason::Local)),
            );
        }

        let mut content = RestorableContent {
            volume,
            past,
            barred,
            follows_file: request.follows_file,
            former_path: request.former_path.clone(),
            pointers: HashMap::new(),
            damaged: HashSet::new(),
            large: None,
        };
        content.follow_pointers(self, request.former_path.as_ref().unwrap_or(&path))?;
        Ok(content)
    }

    /// Lists what a restore would remove.
    pub(super) fn preview_restore(
        &self,
        request: &RestoreCommand,
    ) -> CommandResult<RestorePreview> {
        let volume = self.volumes.require_received(request.of.volume.clone())?;
        let history = self.volumes.history(&volume);
        let at = history.fix_relative_time(&request.at)?;
        let plan = self.prepare_restore(request)?.plan_trial(self, request)?;

        let seen = hash_removals(&plan);
        let mut removed_paths = plan.removed_paths;
        shorten_json(&mut removed_paths, FULL_LIST_BYTES_MAX);
        Ok(RestorePreview {
            at,
            removed: plan.removed,
            removed_paths,
            seen,
        })
    }

    /// Holds large content against expiry, and finds out which of it cannot be read.
    pub(super) fn secure_large(
        &self,
        volume: &Arc<Volume>,
        heads: BTreeSet<Oid>,
    ) -> CommandResult<(Vec<ContentHold>, LargeVerdicts)> {
        // Held content counts as in use, so what has expired is noted first.
        if !heads.is_empty() {
            self.surveyor.refresh_expired(volume)?;
        }

        let has_expired = |head: &Oid| volume.large.has_expired(head);
        let expired: HashSet<Oid> = heads.iter().copied().filter(has_expired).collect();
        let holds = heads.iter().map(|head| volume.expiry.hold_content(*head));
        Ok((holds.collect(), verify_large(self, volume, heads, &expired)))
    }

    /// Restores what can be read of a path, and reports the rest.
    pub(super) fn restore(&self, request: &RestoreCommand) -> CommandResult<ChangeReport> {
        let mut content = self.prepare_restore(request)?;
        let volume = content.volume.clone();
        let history = self.volumes.history(&volume);
        let path = request.of.path.clone();
        let spec = request.at.clone();
        let trial = content.plan_trial(self, request)?;
        for store in history.list_touched_stores(&history_tip(&volume.view()), &trial)? {
            await_closed_store(&volume, &store)?;
        }
        let (_holds, verdicts) = self.secure_large(&volume, list_large(&trial))?;
        content.damaged = list_damaged_blobs(&volume, &trial);
        drop(trial);
        content.large = Some(verdicts);
        let seen = request.seen.clone();
        commit_plan(&volume, &request.of.path, move |view, stage, mint| {
            let is_readable = |entry: &_| content.find_obstacle(entry).is_none();
            let source = content.source(&spec, &is_readable);
            let now = history_tip(view);
            let mut plan = history.restore(&now, &path, &source, mint, Some(stage))?;
            if seen.is_some_and(|seen| seen != hash_removals(&plan)) {
                return Err(CommandError::failed(RestoreCommand::OUTDATED).hint("try again"));
            }
            shorten_json(&mut plan.removed_paths, FULL_LIST_BYTES_MAX);
            for store in history.list_touched_stores(&now, &plan)? {
                require_unused(&content.volume, &history, &now, &store)?;
            }
            let mut skipped = content.list_skipped(&source, &path, &plan)?;
            if let [only] = skipped.as_slice()
                && only.path == path
            {
                return Err(refusal(&path, &spec, only.reason));
            }
            require_at_rest(&content.volume, &path)?;
            let more_skipped = shorten_to_fit(&mut skipped);
            let shown = if path.is_root() {
                "all".to_owned()
            } else {
                path.to_string()
            };
            Ok(ChangeRequest {
                message: format!("restore {shown} as of {spec}"),
                output: ChangeReport {
                    path,
                    commit: None,
                    made: plan.made,
                    changed: plan.changed,
                    removed: plan.removed,
                    removed_paths: plan.removed_paths,
                    more_skipped,
                    skipped,
                    ..ChangeReport::default()
                },
                changes: plan.changes,
            })
        })
    }
}
