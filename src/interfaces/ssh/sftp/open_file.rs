//! An open file of an SFTP session: its draft, and how the draft becomes a commit.
//!
//! Invariant: a draft that has lost a write is never saved.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use cellfs_base::precondition::RequestConditions;
use cellfs_base::sync::lock;
use cellfs_base::tasks;
use cellfs_services::files::{FileDraft, FilesResult, StoredContent};
use cellfs_services::tokens::now_s;
use cellfs_volume::fs::by_path::{CLIENT_MODE_BITS, PathEdit, WriteAttributes};
use tokio::sync::OwnedSemaphorePermit;

use super::base::DraftBase;
use super::tree::{SftpPath, SftpTree};
use super::wire::{SftpAttributes, SftpFailure, SftpResult};

/// An append becomes a conflict after other clients have come first this often.
const APPEND_ATTEMPTS_MAX: usize = 1000;

/// A file with one or more handles.
pub(super) struct OpenSftpFile {
    /// `None` once the file has lost its name.
    pub(super) path: Option<SftpPath>,
    pub(super) draft: Arc<Mutex<FileDraft>>,
    /// The mode and the time when the file was opened.
    pub(super) found: SftpAttributes,
    /// The attributes that the next save sets.
    pub(super) attributes: WriteAttributes,
    pub(super) conditions: RequestConditions,
    pub(super) base: DraftBase,
    /// Where a temporary file belongs, also after the file has lost its name.
    pub(super) opened_at: SftpPath,
    /// Whether the file was opened for writing, so that later opens of the path share the file.
    pub(super) is_shared: bool,
    pub(super) is_unsaved: bool,
    pub(super) failure: Option<SftpFailure>,
    pub(super) _slot: OwnedSemaphorePermit,
}

pub(super) fn to_write_attributes(asked: &SftpAttributes) -> SftpResult<WriteAttributes> {
    let mode = asked.mode.map(|mode| mode & 0o7777);
    if asked
        .owner
        .is_some_and(|owner| owner != SftpAttributes::OWNER)
        || mode.is_some_and(|mode| mode & !CLIENT_MODE_BITS != 0)
    {
        return Err(SftpFailure::denied(
            "SFTP cannot set an owner or a set-id bit",
        ));
    }
    Ok(WriteAttributes {
        mode,
        modified_ns: asked
            .modified
            .map(|seconds| i64::from(seconds) * 1_000_000_000),
        xattrs: Vec::new(),
    })
}

/// What becomes of a file once its draft is committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AfterSave {
    /// The draft begins again from the committed content.
    StayOpen,
    /// No handle needs the draft any more.
    Close,
}

impl OpenSftpFile {
    pub(super) fn describe(&self) -> SftpAttributes {
        let mode = self
            .attributes
            .mode
            .map(|mode| libc::S_IFREG | mode)
            .or(self.found.mode);
        let written = || {
            if self.is_unsaved {
                now_s()
            } else {
                self.found.modified.unwrap_or(0).into()
            }
        };
        let modified = self
            .attributes
            .modified_ns
            .map_or_else(written, |nanoseconds| nanoseconds / 1_000_000_000);
        SftpAttributes::new(
            mode.unwrap_or(libc::S_IFREG | 0o644),
            lock(&self.draft).size(),
            modified,
        )
    }

    pub(super) async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut FileDraft) -> FilesResult<T> + Send + 'static,
    ) -> SftpResult<T> {
        self.check_not_failed()?;
        let draft = self.draft.clone();
        let done = tasks::spawn_blocking(move || work(&mut lock(&draft))).await;
        Ok(done.map_err(SftpFailure::failed)??)
    }

    /// Changes the content. Afterwards the content has at most `len` bytes, or its earlier length if that was greater.
    async fn change(
        &mut self,
        tree: &SftpTree<'_>,
        len: u64,
        work: impl FnOnce(&mut FileDraft) -> FilesResult<()> + Send + 'static,
    ) -> SftpResult<()> {
        let done = async {
            if lock(&self.draft).needs_file(len) {
                let file = tree.create_spool(&self.opened_at).await?;
                self.on_disk(|draft| draft.use_file(file)).await?;
            }
            self.on_disk(work).await
        }
        .await;
        self.is_unsaved = true;
        self.attributes.modified_ns = None;
        self.note_failure(done)
    }

    pub(super) async fn write(
        &mut self,
        tree: &SftpTree<'_>,
        at: u64,
        bytes: Bytes,
    ) -> SftpResult<()> {
        self.base.note_edit();
        let end = at.saturating_add(bytes.len() as u64);
        self.change(tree, end, move |draft| draft.write(at, &bytes))
            .await
    }

    pub(super) async fn set_size(&mut self, tree: &SftpTree<'_>, len: u64) -> SftpResult<()> {
        self.base.note_edit();
        self.change(tree, len, move |draft| draft.set_size(len))
            .await
    }

    pub(super) async fn append(
        &mut self,
        tree: &SftpTree<'_>,
        content: StoredContent,
    ) -> SftpResult<()> {
        let end = lock(&self.draft).size() + content.size();
        self.change(tree, end, |draft| draft.append(content)).await
    }

    /// Begins the draft again from the volume's current content.
    async fn reload(&mut self, tree: &SftpTree<'_>, path: &SftpPath) -> SftpResult<()> {
        let (content, tag) = match tree.find(path).await? {
            Some(_) => tree
                .open(path)
                .await
                .map(|(content, tag)| (content, Some(tag)))?,
            None => Default::default(),
        };
        self.base = DraftBase::new(tag, Some(content.size()));
        *lock(&self.draft) = FileDraft::new(content);
        Ok(())
    }

    /// Commits the draft. Appends move behind the changes that other clients have made meanwhile.
    async fn commit(&mut self, tree: &SftpTree<'_>, path: &SftpPath) -> SftpResult<()> {
        let attributes = std::mem::take(&mut self.attributes);
        let asked = std::mem::take(&mut self.conditions);
        let mut attempts = 0;
        loop {
            let (edit, conditions) = self.base.plan_commit(attributes.clone(), asked.clone());
            let appended_from = self.base.appended_from();
            let (appended, body) = self
                .on_disk(move |draft| {
                    let appended = appended_from.map(|start| draft.share_tail(start));
                    Ok((appended.transpose()?, draft.finish()?))
                })
                .await?;
            let appended = match (tree.change(path, edit, conditions, body).await, appended) {
                (Err(failure), Some(appended)) if failure.is_outdated => appended,
                (outcome, _) => return outcome,
            };
            self.reload(tree, path).await?;
            self.append(tree, appended).await?;
            attempts += 1;
            if attempts == APPEND_ATTEMPTS_MAX {
                self.base.give_up_appending();
            }
        }
    }

    /// Repeats the failure of an earlier request on this file.
    fn check_not_failed(&self) -> SftpResult<()> {
        match &self.failure {
            Some(failure) => Err(failure.clone()),
            None => Ok(()),
        }
    }

    /// After a failure, the draft gives its disk space back.
    fn note_failure(&mut self, outcome: SftpResult<()>) -> SftpResult<()> {
        outcome.inspect_err(|failure| {
            self.failure = Some(failure.clone());
            self.is_unsaved = false;
            self.is_shared = false;
            *lock(&self.draft) = FileDraft::default();
        })
    }

    /// Commits the draft.
    pub(super) async fn save(&mut self, tree: &SftpTree<'_>, after: AfterSave) -> SftpResult<()> {
        self.check_not_failed()?;
        let Some(path) = self.path.clone().filter(|_| self.is_unsaved) else {
            return Ok(());
        };
        self.found = self.describe();
        let mut saved = self.commit(tree, &path).await;
        if let Err(failure) = &saved {
            // sshfs tells the calling program nothing about a failed close.
            let path = path.to_bytes();
            let why = failure.message();
            tracing::warn!(path = ?String::from_utf8_lossy(&path), why, "an SFTP upload is not stored");
        } else if after == AfterSave::StayOpen {
            saved = self.reload(tree, &path).await;
        }
        self.is_unsaved = false;
        self.note_failure(saved)
    }

    pub(super) async fn set_attributes(
        &mut self,
        tree: &SftpTree<'_>,
        asked: SftpAttributes,
    ) -> SftpResult<()> {
        let attributes = to_write_attributes(&asked)?;
        if let Some(size) = asked.size.filter(|size| *size != lock(&self.draft).size()) {
            self.set_size(tree, size).await?;
        }
        if self.is_unsaved || self.path.is_none() {
            self.attributes.mode = attributes.mode.or(self.attributes.mode);
            self.attributes.modified_ns = attributes.modified_ns.or(self.attributes.modified_ns);
        } else if let Some(path) = &self.path {
            self.check_not_failed()?;
            set_saved_attributes(tree, path, attributes).await?;
            self.found = tree.find(path).await?.unwrap_or(self.found);
        }
        Ok(())
    }
}

pub(super) async fn set_saved_attributes(
    tree: &SftpTree<'_>,
    path: &SftpPath,
    attributes: WriteAttributes,
) -> SftpResult<()> {
    if attributes == WriteAttributes::default() {
        Ok(())
    } else {
        tree.edit(path, PathEdit::SetAttributes(attributes)).await
    }
}
