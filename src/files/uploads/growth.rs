//! Lets the readers of a file see what others append to it, as `tail -f` expects.
//!
//! Invariant: a reader gets a newer version only if that begins with all bytes of the reader's version.

use super::UploadResult;
use super::draft::{BLOCK_BYTES, begins_with, read_content};
use super::shared_file::SharedFileTurn;

/// The longest file that is followed. Each growth costs a comparison of the whole file.
const FOLLOWED_BYTES_MAX: u64 = 64 << 20;

impl SharedFileTurn<'_> {
    /// Takes the volume's present version if it extends the one that the file's readers have.
    pub(super) async fn follow_growth(&self) {
        if let Err(error) = self.try_follow_growth().await {
            tracing::debug!(place = ?self.place(), %error, "a reader keeps its version");
        }
    }

    async fn try_follow_growth(&self) -> UploadResult<()> {
        let size = self.file.with_state(|state| {
            let published = state.published.as_ref().filter(|_| state.draft.is_none());
            published.map(|published| published.facts.size)
        });
        let has_writers = self.file.summary().writers > 0;
        let Some(size) = size.filter(|size| *size <= FOLLOWED_BYTES_MAX && !has_writers) else {
            return Ok(());
        };
        let status = self
            .service
            .find_published(self.client, &self.place())
            .await?;
        let Some(status) = status.filter(|status| status.description.size > size) else {
            return Ok(());
        };

        let mut newer = self.read_published(Some(&status)).await?;
        self.on_disk(move |state, _| {
            let Some(published) = &mut state.published else {
                return Ok(());
            };
            let len = published.content.size();
            let read_block = |at| read_content(&mut published.content, at, BLOCK_BYTES);
            if begins_with(&mut newer.content, len, read_block)? {
                *published = newer;
            }
            Ok(())
        })
        .await
    }
}
