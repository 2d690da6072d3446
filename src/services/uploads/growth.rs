//! Lets the readers of a file see what others append to it, as `tail -f` expects.
//!
//! Invariant: a reader gets a newer version only if that begins with all bytes of the reader's version.

use std::io;

use super::UploadResult;
use super::draft::read_content;
use super::shared_file::SharedFileTurn;
use crate::files::StoredContent;

/// The longest file that is followed. Each growth costs a comparison of the whole file.
const FOLLOWED_BYTES_MAX: u64 = 64 << 20;
const BLOCK_BYTES: usize = 256 << 10;

/// Blocking.
fn begins_with(content: &mut StoredContent, start: &mut StoredContent) -> io::Result<bool> {
    let mut at = 0;
    while at < start.size() {
        let expected = read_content(start, at, BLOCK_BYTES)?;
        let found = read_content(content, at, expected.len())?;
        if found.is_empty() || !expected.starts_with(&found) {
            return Ok(false);
        }
        at += found.len() as u64;
    }
    Ok(true)
}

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
            if let Some(published) = &mut state.published
                && begins_with(&mut newer.content, &mut published.content)?
            {
                *published = newer;
            }
            Ok(())
        })
        .await
    }
}
