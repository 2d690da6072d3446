//! Serves `cellfs deleted`, `cellfs restore` without a revision, and the tag that guards the deletion of a directory.
//!
//! Threads: a blocking thread of the runtime.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::id::Oid;
use cellfs_base::{calendar, clock};
use cellfs_cell::inventory::InventoryItem;
use cellfs_cell::inventory::kinds::ContentKind;
use cellfs_cell::volumes::commands::PathRequest;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_handover::holdings;
use cellfs_handover::holdings::HoldingCheck;
use cellfs_handover::wire::ContentName;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::record::model::FileKind;
use cellfs_past::deleted::{DeletionList, DeletionQuery, FileDeletion};
use cellfs_past::version::tree_tag;
use cellfs_programs::saves::names::is_transient_path;
use cellfs_volume::Volume;
use cellfs_volume::error::VolumeError;
use cellfs_volume::fs::history_tip;
use cellfs_volume::removal::versions::RefDeletion;
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::commands::{DeletedFilesCommand, RestoreCommand};
use super::entries::reports::shorten_json;
use super::reports::{
    ChangeReport, DeletedDirectory, DeletedFiles, DeletedRef, RestorableFile, SkipReason,
    SkippedPath,
};
use super::restore::shorten_to_fit;
use super::{FULL_LIST_BYTES_MAX, HistoryService, use_current_name};

/// The most files in a report.
const FILES_MAX: u32 = 100_000;
/// The search for files that are not temporary ends at this number of files.
const SEARCHED_FILES_MAX: usize = 4096;

/// How long the list waits for the members to say which content they have.
const ANSWER_PATIENCE: Duration = Duration::from_secs(5);

/// Returns the start of a time, in milliseconds since 1970.
fn parse_since(text: &str) -> CommandResult<u64> {
    let now_ms = i64::try_from(clock::now_ms()).unwrap_or(i64::MAX);
    let period = calendar::parse(text, now_ms).ok_or_else(|| {
        CommandError::usage(format!("{text:?} is not a time"))
            .hint("give an age such as 2d, or a date such as 2026-11-21")
    })?;
    Ok(u64::try_from(period.first_ms).unwrap_or(0))
}

impl HistoryService {
    pub(super) fn list_deleted(&self, request: DeletedFilesCommand) -> CommandResult<DeletedFiles> {
        let volume = self.volumes.require_received(request.volume)?;
        let query = DeletionQuery {
            since_ms: request.since.as_deref().map_or(Ok(0), parse_since)?,
            below: request.below,
            limit: request.limit.min(FILES_MAX) as usize,
        };
        drop(volume.settled_view(&query.below));
        let list = self.list_with_temporary_last(&volume, &query)?;
        if list
            .files
            .iter()
            .any(|file| file.content.0 == FileKind::Large)
        {
            self.surveyor.refresh_expired(&volume)?;
        }

        let large = list
            .files
            .iter()
            .filter(|file| file.content.0 == FileKind::Large);
        let unavailable = self.find_unavailable(&volume, large.map(|large| large.content.1));
        let names = self.members.names();
        let describe = |file: FileDeletion| {
            let refusal = volume.check_readable(file.content.0, file.content.1).err();
            let purged = matches!(refusal, Some(VolumeError::Purged));
            let author = file.author.map(|(node, name)| (node.to_string(), name));
            let (node, mut name) = author.unwrap_or_default();
            use_current_name(&mut name, &node, &names);
            RestorableFile {
                expired: !purged
                    && (file.size.is_none() || matches!(refusal, Some(VolumeError::Expired))),
                purged,
                unavailable: unavailable.contains(&file.content.1),
                path: file.path,
                former_path: file.former_path,
                directory: file.content.0 == FileKind::Dir,
                size: file.size.filter(|size| !purged || *size > 0),
                time: file.time,
                node,
                name,
                revision: file.revision,
            }
        };
        let mut files: Vec<_> = list.files.into_iter().map(describe).collect();
        let unlisted = shorten_json(&mut files, FULL_LIST_BYTES_MAX);
        let mut refs = self.list_deleted_refs(&volume, &query)?;
        let more_refs = refs.len() > query.limit;
        refs.truncate(query.limit);
        Ok(DeletedFiles {
            volume: volume.name().to_string(),
            more: list.has_more || unlisted > 0,
            files,
            directory: list
                .directory
                .map(|(path, revision)| DeletedDirectory { path, revision }),
            refs,
            more_refs,
        })
    }

    /// Lists the deleted files. Those that programs delete in their ordinary work get only the places that remain.
    fn list_with_temporary_last(
        &self,
        volume: &Volume,
        query: &DeletionQuery,
    ) -> CommandResult<DeletionList> {
        let history = self.volumes.history(volume);
        let mut wider = query.clone();
        let mut list = loop {
            let read = || history.deleted_files(&history_tip(&volume.view()), &wider);
            let list = volume.repo.read_across_prunes(read)?;
            let missed = list
                .files
                .iter()
                .filter(|file| !is_transient_path(&file.path));
            if !list.has_more || missed.count() >= query.limit || wider.limit >= SEARCHED_FILES_MAX
            {
                break list;
            }
            wider.limit *= 4;
        };

        list.files
            .sort_by_cached_key(|file| is_transient_path(&file.path));
        list.has_more |= list.files.len() > query.limit;
        list.files.truncate(query.limit);
        let first = list.files.first();
        list.directory
            .take_if(|(dir, _)| first.is_none_or(|file| !file.path.starts_with(dir)));
        Ok(list)
    }

    /// Lists one more than the limit, if there are so many.
    fn list_deleted_refs(
        &self,
        volume: &Volume,
        query: &DeletionQuery,
    ) -> CommandResult<Vec<DeletedRef>> {
        // Until the recovery is stored, a volume has a view whose commits are not on the disk.
        if !query.below.is_root() || volume.is_waiting_for_space() {
            return Ok(Vec::new());
        }
        let deletions = self
            .surveyor
            .inventory
            .with_version_index(volume, |index| {
                index.update(volume, &volume.view())?;
                index.list_deleted_refs(volume, query.since_ms, query.limit + 1)
            })?;
        let describe = |deletion: RefDeletion| DeletedRef {
            full_name: deletion.name,
            commit: deletion.to.to_string(),
            time: deletion.time,
            node: deletion.node.to_string(),
            name: self.members.name_of(deletion.node),
        };
        Ok(deletions.into_iter().map(describe).collect())
    }

    /// Returns the large files that neither this node nor a connected one has, whatever the policy says
    /// today. Returns none if a member does not answer in time.
    fn find_unavailable(
        &self,
        volume: &Arc<Volume>,
        heads: impl Iterator<Item = Oid>,
    ) -> HashSet<Oid> {
        let is_lacking = |head: &Oid| {
            !volume.large.has_expired(head)
                && volume
                    .large
                    .missing_chunks(head, 1)
                    .is_ok_and(|missing| !missing.is_empty())
        };
        let name = |head| {
            let sha256 = volume.large.manifest_head(&head).ok()?.sha256;
            Some(ContentName::of(&InventoryItem::new(
                volume,
                ContentKind::OldVersion,
                sha256,
                Some(head),
            )))
        };
        let lacking: Vec<_> = heads.filter(is_lacking).filter_map(name).collect();
        let members = self.members.connected();
        let asking = self
            .holdings
            .ask_members(volume, &lacking, HoldingCheck::LookUp, &members);
        let answers = Handle::current().block_on(async { timeout(ANSWER_PATIENCE, asking).await });
        let all = lacking.iter().zip(answers.unwrap_or_default());
        all.filter(|(_, answers)| answers.iter().all(|(_, holding)| holding.is_some()))
            .filter(|(_, answers)| !holdings::is_held(answers))
            .filter_map(|(name, _)| name.head())
            .collect()
    }

    pub(super) fn read_tree_tag(&self, of: PathRequest) -> CommandResult<Option<String>> {
        let volume = self.volumes.require_received(of.volume)?;
        let view = volume.settled_view(&of.path);
        let at = IntentContext {
            src: volume.source(&view),
            state: &view.state,
        };
        let read = || {
            at.lookup_path(&of.path.names())?
                .map(|top| tree_tag(at, top))
                .transpose()
        };
        Ok(read().map_err(VolumeError::from)?)
    }

    pub(super) fn restore_deleted(&self, of: PathRequest) -> CommandResult<ChangeReport> {
        let volume = self.volumes.require_received(of.volume.clone())?;
        volume.flush_for_command(&of.path)?;
        let history = self.volumes.history(&volume);
        let find =
            || history.last_state(&history_tip(&volume.view()), &of.path, &is_transient_path);
        let last = volume.repo.read_across_prunes(find)?;
        let at = last.revision;
        let mut report = self.restore(&RestoreCommand::new(of, at))?;

        let reason = SkipReason::DeletedEarlier;
        let missed = last.deleted_earlier.into_iter();
        let skipped = &mut report.skipped;
        skipped.extend(missed.map(|path| SkippedPath { path, reason }));
        report.more_skipped += shorten_to_fit(skipped);
        Ok(report)
    }
}
