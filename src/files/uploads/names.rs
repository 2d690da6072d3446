//! The requests by path that must know of drafts: attributes, listings, renames and removals.
//!
//! Invariant: no file is published while its name changes. Turns are taken in the order of the files' addresses.

use std::sync::Arc;

use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_volume::fs::by_path::WriteAttributes;

use super::shared_file::{SharedFile, SharedFileTurn};
use super::{
    OpenFileFacts, OpenFileRequest, UploadClient, UploadError, UploadPlace, UploadResult,
    UploadService,
};

impl UploadService {
    fn list_own_files(&self, client: &UploadClient, top: &UploadPlace) -> Vec<Arc<SharedFile>> {
        let mut files = self.list_files();
        files.retain(|file| {
            let summary = file.summary();
            summary.token == client.token && summary.place.starts_with(top)
        });
        files
    }

    /// Describes the draft of a file, unless a later write of someone else has superseded it.
    pub(super) async fn describe_file(
        &self,
        client: &UploadClient,
        file: &Arc<SharedFile>,
    ) -> UploadResult<Option<OpenFileFacts>> {
        if file.summary().unfinished_upload().is_some() {
            let turn = SharedFileTurn::take(self, client, file).await;
            let status = self.find_published(client, &turn.place()).await?;
            turn.drop_superseded_upload(status.as_ref()).await;
        }
        let summary = file.summary();
        let draft = summary.draft.as_ref().filter(|_| summary.is_named);
        Ok(draft.map(|draft| draft.facts))
    }

    /// Describes the draft that the client sees at a place. The caller must check that the client may see the place.
    pub async fn describe_draft(
        &self,
        client: &UploadClient,
        place: &UploadPlace,
    ) -> UploadResult<Option<OpenFileFacts>> {
        self.follow_directories(&place.volume).await;
        match self.find_file(client, place) {
            Some(file) => self.describe_file(client, &file).await,
            None => Ok(None),
        }
    }

    /// Like [`Self::describe_draft`], for the entries of a directory.
    pub async fn list_drafts(
        &self,
        client: &UploadClient,
        dir: &UploadPlace,
    ) -> UploadResult<Vec<(EntryName, OpenFileFacts)>> {
        self.follow_directories(&dir.volume).await;
        let mut drafts = Vec::new();
        for file in self.list_own_files(client, dir) {
            let mut names = file.summary().place.path.names();
            if let Some(name) = names
                .pop()
                .filter(|_| names.len() == dir.path.names().len())
                && let Some(facts) = self.describe_file(client, &file).await?
            {
                drafts.push((name, facts));
            }
        }
        Ok(drafts)
    }

    /// Changes the size and the attributes of a regular file. Returns `false` if only the volume has the file, and
    /// nothing but attributes is to change.
    pub async fn set_attributes(
        self: &Arc<Self>,
        client: &UploadClient,
        place: &UploadPlace,
        size: Option<u64>,
        attributes: WriteAttributes,
    ) -> UploadResult<bool> {
        if let Some(size) = size {
            let request = OpenFileRequest {
                writes: true,
                ..OpenFileRequest::default()
            };
            let mut handle = self.open(client, place, request).await?;
            handle.set_size(size).await?;
            handle.set_attributes(attributes).await?;
            handle.finish_request().await?;
            return Ok(true);
        }
        let Some(file) = self.find_file(client, place) else {
            return Ok(false);
        };
        let turn = SharedFileTurn::take(self, client, &file).await;
        if !turn.is_named() || turn.place() != *place {
            return Ok(false);
        }
        turn.set_attributes(attributes).await.map(|()| true)
    }

    /// Takes the turns of the client's files at or below some places.
    async fn take_turns<'a>(
        &'a self,
        client: &'a UploadClient,
        tops: &[&UploadPlace],
    ) -> Vec<SharedFileTurn<'a>> {
        let mut files = Vec::new();
        for top in tops {
            files.extend(self.list_own_files(client, top));
        }
        files.sort_by_key(Arc::as_ptr);
        files.dedup_by(|a, b| Arc::ptr_eq(a, b));
        let mut turns = Vec::new();
        for file in &files {
            turns.push(SharedFileTurn::take(self, client, file).await);
        }
        turns.retain(SharedFileTurn::is_named);
        turns
    }

    /// Removes a name. `commit` removes it from the volume. Open files stay usable, and are never published.
    pub async fn remove<E: From<UploadError>>(
        &self,
        client: &UploadClient,
        place: &UploadPlace,
        commit: impl Future<Output = Result<(), E>>,
    ) -> Result<(), E> {
        let call = self.begin_call(client, &place.volume);
        let permitted = self.files.check_draft(&call, &place.path);
        permitted.map_err(UploadError::from)?;
        let turns = self.take_turns(client, &[place]).await;
        commit.await?;
        for turn in turns.iter().filter(|turn| turn.place() == *place) {
            turn.remove_name().await;
        }
        Ok(())
    }

    /// Publishes the file at `from`, lets `commit` rename the path in the volume, and moves the open files along.
    pub async fn rename<E: From<UploadError>>(
        &self,
        client: &UploadClient,
        from: &UploadPlace,
        to: &UploadPlace,
        commit: impl Future<Output = Result<(), E>>,
    ) -> Result<(), E> {
        let turns = self.take_turns(client, &[from, to]).await;
        // A rename gives a file a new tag, and its handles must not count as outdated for that.
        let mut needs_new_tag = false;
        for turn in turns.iter().filter(|turn| turn.place() == *from) {
            turn.publish(0).await?;
            let has_writers = turn.file.summary().writers > 0;
            needs_new_tag = has_writers || turn.has_current_version().await?;
        }
        commit.await?;
        for turn in turns.iter().filter(|turn| turn.place() == *to) {
            turn.remove_name().await;
        }
        for turn in &turns {
            let names = turn.place().path.names();
            if turn.is_named() && turn.place().starts_with(from) {
                let below = &names[from.path.names().len()..];
                let path = VolumePath::from_names(&[&to.path.names(), below].concat());
                turn.move_to(path).await?;
                if below.is_empty() && needs_new_tag {
                    turn.reload().await?;
                }
            }
        }
        Ok(())
    }
}

impl SharedFileTurn<'_> {
    pub(super) async fn remove_name(&self) {
        self.service.remove_name(&self.file);
        if self.file.summary().handles == 0 {
            self.drop_draft().await;
        } else {
            self.file.with_state(|_| ());
        }
    }

    /// Gives the file another path.
    pub(super) async fn move_to(&self, path: VolumePath) -> UploadResult<()> {
        {
            let mut table = cellfs_base::sync::lock(&self.service.state.table);
            let mut summary = self.file.summary();
            summary.leave_table(&mut table);
            summary.place.path = path.clone();
            summary.is_named = true;
            // A file that a client has opened at the new path meanwhile was opened just before the rename.
            let key = (summary.token.clone(), summary.place.clone());
            if let Some(replaced) = table.insert(key, self.file.clone()) {
                replaced.summary().is_named = false;
            }
        }
        if self.draft().is_none() {
            return Ok(());
        }
        let earlier_purges = self.list_earlier_purges(&path)?;
        self.on_disk(move |state, volume| {
            if let Some(draft) = &mut state.draft {
                draft.record.path = path.as_bytes().to_vec();
                draft.record.note_directory(volume)?;
                draft.record.earlier_purges = earlier_purges;
                draft.file.save_record(&draft.record)?;
            }
            Ok(())
        })
        .await
    }
}
