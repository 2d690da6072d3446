//! The requests of git clients that need the volume's thread.
//!
//! [`cellfs_pushes`] decides pushes, and [`super::publish`] serves fetches. Each request here does its
//! slow part on the caller's thread, and then hands the rest to the worker.

use std::collections::HashSet;

use cellfs_base::clock;
use cellfs_base::id::{FileId, Oid};
use cellfs_base::metrics::{OperationLabel, OperationTimer};
use cellfs_base::ref_update::{FetchReport, PushAdvertisement};
use cellfs_base::stamp::Dot;
use cellfs_commits::view::View;
use cellfs_commits::writer::CommitWriter;
use cellfs_export::read_pointer;
use cellfs_model::record::change::{MetadataUpdate, RecordChange};
use cellfs_model::record::model::FileKind;
use cellfs_pushes::ReceiverSession;
use cellfs_pushes::{RefVerdict, UpstreamRelation, UpstreamRewrite};
use cellfs_storage::chunk::Sha256;

use super::publish::PublishOutcome;
use crate::committing::worker::VolumeWorker;
use crate::error::VolumeError;
use crate::{ChangeRequest, RequestedRefUpdate, Volume, VolumeResult};

/// The only version of a file, whose blob is a git-lfs pointer.
#[derive(Clone, Copy)]
struct PointerFile {
    id: FileId,
    dot: Dot,
    blob: Oid,
}

impl Volume {
    /// Fixes the view as a commit for git clients and points the default branch at it.
    ///
    /// # Errors
    /// If the store fails.
    pub fn publish_main(&self) -> VolumeResult<Option<Oid>> {
        self.settle_for_git()?;
        let (commit, _) = self.publish_with(|worker, served| worker.publish_main(served))?;
        Ok(commit)
    }

    /// Like [`Volume::publish_main`], but makes no commit. Returns whether git clients now get
    /// exactly what a writing member would give them.
    ///
    /// # Errors
    /// If the store fails.
    pub fn publish_without_commit(&self) -> VolumeResult<bool> {
        let (_, is_final) =
            self.publish_with(|worker, served| worker.publish_without_commit(served))?;
        Ok(is_final)
    }

    /// Runs `attempt` on the worker, and once more with the members' answer if it asks for one. Returns the commit that
    /// git clients get, and whether that is final.
    fn publish_with(
        &self,
        attempt: fn(&mut VolumeWorker<'_>, Option<&[Oid]>) -> VolumeResult<PublishOutcome>,
    ) -> VolumeResult<(Option<Oid>, bool)> {
        let mut served: Option<Vec<Oid>> = None;
        loop {
            self.export.catch_up()?;
            match self
                .work
                .run(move |worker| attempt(worker, served.as_deref()))??
            {
                PublishOutcome::Final(commit) => return Ok((commit, true)),
                PublishOutcome::Provisional(commit) => return Ok((commit, false)),
                PublishOutcome::AskMembers(ids) => served = Some(self.export.ask_members(&ids)),
            }
        }
    }

    /// Reveals the files whose `.gitignore` pattern was removed, as a fetch does.
    pub(crate) fn release_unignored_files(&self) -> VolumeResult<()> {
        if self.export.is_withholding()? {
            self.publish_main()?;
        }
        Ok(())
    }

    /// Returns those of `files` that the history names only outside the export. An upload that no
    /// commit names yet is not among them.
    ///
    /// # Errors
    /// Fails if the refs or the history cannot be read.
    pub fn unexported_files(&self, files: Vec<Sha256>) -> VolumeResult<Vec<Sha256>> {
        let export = &self.export;
        let files = self.export.invisible_files(files)?;
        if files.is_empty() {
            return Ok(files);
        }
        // The client may have its pointer from another node, ahead of this node's refs.
        self.publish_main()?;
        export.recorded_files(export.invisible_files(files)?)
    }

    /// Updates the ref files and returns what a pushing client is told about the default branch.
    ///
    /// # Errors
    /// If the store or the journal fails.
    pub fn advertise_for_push(&self) -> VolumeResult<PushAdvertisement> {
        self.work.run(|worker| worker.push_session().advertise())?
    }

    /// Notes that a client with write access is receiving a pack.
    ///
    /// # Errors
    /// If the store fails.
    pub fn note_fetch(&self, fetch: FetchReport) -> VolumeResult<()> {
        self.work
            .run(move |worker| worker.push_session().note_fetch(&fetch))?
    }

    /// Applies the ref updates of a git push. The pushed objects must be durable in the repository.
    /// With `atomic`, a single rejected update rejects the whole push.
    ///
    /// # Errors
    /// Fails on an object store error. A rejected ref is reported as a verdict, not as an error.
    pub fn push(
        &self,
        updates: Vec<RequestedRefUpdate>,
        atomic: bool,
    ) -> VolumeResult<Vec<RefVerdict>> {
        self.settle_for_git()?;
        self.repo.refresh();
        self.export.catch_up()?;
        self.pushes.check_replicable(&updates)?;
        // Only the default branch counts, but other branches must not bring more than fits either.
        if self.limits.current().quota.is_some() {
            self.limits
                .reserve(self.pushes.measure_other_branches(&updates)?)?;
        }

        let verdicts = self.ordered.commit_anywhere(move |worker| {
            let _timer = OperationTimer::start(OperationLabel::Volume("push"));
            let volume = worker.volume;
            if volume.limits.current().is_protected
                && let Some(name) = volume.pushes.find_rewritten_ref(&updates)?
            {
                volume.limits.require_unprotected(name)?;
            }
            worker.push_session().push(&updates, atomic)
        })?;
        // The pusher may look at the folder as soon as git returns.
        self.mounts.wait_until_applied();
        Ok(verdicts)
    }

    /// Makes the folder show another branch. The previous default becomes an ordinary branch.
    ///
    /// # Errors
    /// If the store or the journal fails. The inner error explains why the branch is unsuitable.
    pub fn set_default_branch(&self, branch: &str) -> VolumeResult<RefVerdict> {
        let branch = branch.to_owned();
        // The history of the previous default becomes visible, so it must leak no ignored file.
        self.publish_main()?;
        let verdict = self
            .ordered
            .commit_anywhere(move |worker| worker.push_session().switch_default(&branch));
        self.mounts.wait_until_applied();
        verdict
    }

    /// Returns the blobs of the git-lfs pointers that the folder shows in place of files.
    ///
    /// # Errors
    /// Fails if the store does.
    pub fn pointers_in_folder(&self) -> VolumeResult<Vec<Oid>> {
        let files = self.pointer_files(&self.view())?;
        Ok(files.into_iter().map(|file| file.blob).collect())
    }

    /// Converts those pointers into large files, if the node has their content as a container.
    ///
    /// # Errors
    /// Fails if the store or the journal does.
    pub fn promote_pointers_in_folder(&self) -> VolumeResult<()> {
        let before = self.view();
        let mut files = self.pointer_files(&before)?;
        self.ordered.commit_anywhere(move |worker| {
            worker.commit_closed()?;
            let v = worker.volume;
            let mut changed = HashSet::new();
            v.store
                .visit_changed_records(Some(&before), &v.view(), |id, _, _| {
                    changed.insert(id);
                })?;
            files.retain(|file| !changed.contains(&file.id));
            worker.promote_files(&files)
        })?;
        self.mounts.wait_until_applied();
        Ok(())
    }

    /// Returns the files whose only version is a git-lfs pointer.
    fn pointer_files(&self, view: &View) -> VolumeResult<Vec<PointerFile>> {
        let mut files = Vec::new();
        let mut pointers = Vec::new();
        self.store
            .visit_changed_records(None, view, |id, _, record| {
                if let Some([version]) = record.map(|record| &record.content[..])
                    && version.kind == FileKind::File
                {
                    files.push(PointerFile {
                        id,
                        dot: version.stamp.dot(),
                        blob: version.blob,
                    });
                }
            })?;
        for file in files {
            pointers.extend(read_pointer(&self.repo, &file.blob)?.map(|_| file));
        }
        Ok(pointers)
    }

    /// Finds out where a commit of another repository stands.
    ///
    /// # Errors
    /// Fails if the store does.
    pub fn relation_to(&self, commit: Oid) -> VolumeResult<UpstreamRelation> {
        if !self.pushes.load_history_of(commit)? {
            return Ok(UpstreamRelation::Unknown);
        }
        self.work.run(move |worker| {
            let relation = worker.push_session().relation_to(commit)?;
            if !matches!(relation, UpstreamRelation::Ahead(_)) || !worker.may_commit() {
                return Ok(relation);
            }
            // An absent member may have sent the commit before this node replaced it.
            let volume = worker.volume;
            volume.export.keep_served(worker, commit)?;
            worker.push_session().relation_to(commit)
        })?
    }

    /// Describes the move of a server's branch from `seen` to `tip`, if the move drops commits of
    /// the default branch. Commits up to `sent` count as the volume's own.
    ///
    /// # Errors
    /// Fails if the store does.
    pub fn find_rewrite(
        &self,
        seen: Oid,
        tip: Oid,
        sent: Option<Oid>,
    ) -> VolumeResult<Option<UpstreamRewrite>> {
        if seen == tip
            || !self.pushes.load_history_of(seen)?
            || !self.pushes.load_history_of(tip)?
        {
            return Ok(None);
        }
        self.work
            .run(move |worker| worker.push_session().find_rewrite(seen, tip, sent))?
    }
}

impl VolumeWorker<'_> {
    pub(super) fn push_session(&mut self) -> ReceiverSession<'_> {
        self.volume.pushes.session(self)
    }

    /// Commits large files in place of pointers whose content has arrived after them.
    fn promote_files(&mut self, files: &[PointerFile]) -> VolumeResult<()> {
        let v = self.volume;
        let done = self.commit_changes(None, |_, stage, _| {
            let mut changes = Vec::new();
            for PointerFile { id, dot, blob } in files {
                if let Some(head) = v.large.resolve_lfs_pointer(stage, blob)? {
                    changes.push(RecordChange::Write {
                        id: *id,
                        base: vec![*dot],
                        kind: FileKind::Large,
                        blob: head,
                    });
                    // Programs may have read the pointer.
                    let field = MetadataUpdate::SetMtime(clock::now_ns());
                    changes.push(RecordChange::Field { id: *id, field });
                }
            }
            Ok::<_, VolumeError>(ChangeRequest {
                changes,
                message: "large files of a push\n".to_owned(),
                output: (),
            })
        })?;
        done.map(drop)
    }
}
