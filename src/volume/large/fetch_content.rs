//! Fetches the missing content of large files for callers that may block.
//!
//! Invariant: each wait ends after a silence, or if the calling program is interrupted.
//! Threads: any that may block, never under the table's lock.

use std::ops::Range;
use std::time::{Duration, Instant};

use cellfs_base::id::Oid;
use cellfs_base::sync::lock;
use cellfs_base::{interrupt, timeouts};

use super::LargeFiles;
use super::STEP_BYTES;
use crate::VolumeResult;
use crate::error::{ContentUnavailable, VolumeError};
use crate::inodes::inode::InodeContent;

/// How long a failed fetch is remembered. A repeated request fails immediately in the meantime.
const FAILURE_TTL: Duration = Duration::from_secs(2);

/// How often a reader asks again for a range that an eviction has removed.
const REPEATED_FETCHES_MAX: u32 = 3;

impl LargeFiles {
    /// Tells the fetcher that chunks may be gone.
    pub(super) fn note_removal(&self) {
        if let Some(fetcher) = self.fetcher.get() {
            fetcher.note_removal();
        }
    }

    /// Fetches a byte range of a large file. May block on the network.
    ///
    /// # Errors
    /// Fails with [`VolumeError::FetchFailed`] if the range does not arrive, or because the disk is full.
    pub fn fetch_range(&self, head: &Oid, range: Range<u64>) -> VolumeResult<()> {
        self.fetch_range_within(head, range, timeouts::READ)
    }

    /// Like [`Self::fetch_range`], but gives up after a silence of `silence_max`.
    pub(crate) fn fetch_range_within(
        &self,
        head: &Oid,
        range: Range<u64>,
        silence_max: Duration,
    ) -> VolumeResult<()> {
        let Some(fetcher) = self.fetcher.get() else {
            return Err(ContentUnavailable("the volume has no content fetcher".to_owned()).into());
        };
        // The kernel retries a failed read-ahead. Fail fast instead of waiting twice.
        let asked = (*head, range.start);
        if let Some((at, why)) = lock(&self.failed).get(&asked)
            && at.elapsed() < FAILURE_TTL
        {
            return Err(why.clone().into());
        }

        let has_expired = self.has_expired(head);
        let timeout = if has_expired {
            timeouts::EXPIRED_READ
        } else {
            silence_max
        };
        let came = fetcher.fetch(*head, range, timeout);
        if came.is_err() && interrupt::is_requested() {
            return Err(VolumeError::Interrupted);
        }
        if came.is_err() && has_expired {
            return Err(VolumeError::Expired);
        }

        let mut failed = lock(&self.failed);
        match &came {
            Ok(()) => drop(failed.pop(&asked)),
            Err(why) => drop(failed.put(asked, (Instant::now(), why.clone()))),
        }
        Ok(came?)
    }

    /// Runs `work`, fetching missing content and retrying as needed. May block on the network.
    ///
    /// # Errors
    /// Fails with [`VolumeError::FetchFailed`] if a fetch fails.
    pub fn retry_with_fetch<T>(&self, work: impl Fn() -> VolumeResult<T>) -> VolumeResult<T> {
        let mut before = None;
        let mut repeats = 0;
        loop {
            let (head, range) = match work() {
                Err(VolumeError::ContentMissing { head, range }) => (head, range),
                done => return done,
            };
            if before.replace((head, range.clone())) == Some((head, range.clone())) {
                repeats += 1;
                if repeats > REPEATED_FETCHES_MAX {
                    let why = "the fetched chunks were removed before the read";
                    return Err(ContentUnavailable(why.to_owned()).into());
                }
                self.note_removal();
            } else {
                repeats = 0;
            }
            self.fetch_range(&head, range)?;
        }
    }

    /// Fetches every missing chunk of a large file. May block on the network.
    ///
    /// # Errors
    /// Fails with [`VolumeError::FetchFailed`] if a fetch fails. Chunks already received are kept.
    pub fn fetch_all(&self, head: &Oid) -> VolumeResult<()> {
        if self.is_in_one_file(head)? {
            return Ok(());
        }
        let manifest = self.manifest_head(head)?;
        let chunks = self.chunks()?;
        for p in self.chunks_from(&manifest, 0) {
            let p = p?;
            if !chunks.has(&p.chunk.id) {
                let step = p.at..manifest.len.min(p.at.saturating_add(STEP_BYTES));
                self.fetch_range(head, step)?;
            }
        }
        Ok(())
    }

    /// Returns whether accessing the content may require a fetch.
    ///
    /// # Errors
    /// Fails on a store error.
    pub(crate) fn may_need_fetch(&self, data: &InodeContent) -> VolumeResult<bool> {
        data.manifest()
            .map_or(Ok(false), |head| Ok(!self.is_in_one_file(&head)?))
    }

    /// Returns whether an overlay file or a container has all content of a large file.
    fn is_in_one_file(&self, head: &Oid) -> VolumeResult<bool> {
        if lock(&self.provisional).contains_key(head) {
            return Ok(true);
        }
        let file = self.open_large(head)?;
        Ok(self.with_container(&file, |_| ())?.is_some())
    }
}
