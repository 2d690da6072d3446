//! A feed: a log that one member writes and the others read, such as the object catalog or the claims
//! on copies.
//!
//! The writer gossips the end of its `FeedLog`. A member whose cursor is elsewhere asks for pages until
//! it has caught up (`FeedReader`). A restart or a compaction begins a new *run*, which readers read
//! from its beginning.
//!
//! Invariants: a reader gets the entries of a run in order and without gaps. A reader that has caught up
//! sends nothing.

#[cfg(test)]
mod tests;

use std::fmt;

use cellfs_base::id::NodeId;
use futures::StreamExt;
use serde::{Deserialize, Serialize};

/// The members that a reader asks at once.
const CONCURRENCY: usize = 8;

/// A position in a member's feed. Its text is what the member gossips for the end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedCursor {
    run: u64,
    position: usize,
}

impl fmt::Display for FeedCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}:{}", self.run, self.position)
    }
}

impl FeedCursor {
    /// The most bytes of an encoded cursor.
    pub const BYTES_MAX: usize = 20;

    /// Returns a position in the run of a writer that keeps its entries outside a [`FeedLog`].
    pub fn new(run: u64, position: usize) -> Self {
        Self { run, position }
    }

    /// Returns the position, or the beginning for a cursor of another run.
    pub fn position_in(self, run: u64) -> usize {
        if self.run == run { self.position } else { 0 }
    }

    /// Returns whether no entry precedes the cursor.
    pub fn is_at_start(self) -> bool {
        self.position == 0
    }

    /// Returns whether both positions belong to the same run of a node.
    pub fn is_in_run_of(self, other: Self) -> bool {
        self.run == other.run
    }
}

/// The entries that follow a cursor.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FeedPage<T> {
    /// The entries of this page, in the feed's order.
    pub entries: Vec<T>,
    /// The position at which the next page begins.
    pub next: FeedCursor,
    /// Whether the feed has entries beyond this page.
    pub has_more: bool,
}

/// The writer's side of a feed.
#[derive(Debug)]
pub struct FeedLog<T> {
    run: u64,
    entries: Vec<T>,
}

impl<T: Clone> FeedLog<T> {
    /// Creates an empty log. `run` must differ from the runs of earlier processes.
    pub fn new(run: u64) -> Self {
        let entries = Vec::new();
        Self { run, entries }
    }

    /// Drops all entries and begins a new run.
    pub fn restart(&mut self) {
        *self = Self::new(self.run.wrapping_add(1));
    }

    /// Adds entries to the end of the feed.
    pub fn append(&mut self, entries: impl IntoIterator<Item = T>) {
        self.entries.extend(entries);
    }

    /// Returns all entries, oldest first.
    pub fn entries(&self) -> &[T] {
        &self.entries
    }

    /// Returns the position after the last entry.
    pub fn end(&self) -> FeedCursor {
        let run = self.run;
        let position = self.entries.len();
        FeedCursor { run, position }
    }

    /// Returns up to `most` entries after a cursor. A cursor of another run starts at the beginning.
    pub fn page_after(&self, cursor: FeedCursor, most: usize) -> FeedPage<T> {
        let run = self.run;
        let len = self.entries.len();
        let start = cursor.position_in(run).min(len);
        let position = len.min(start + most);
        FeedPage {
            entries: self.entries[start..position].to_vec(),
            next: FeedCursor { run, position },
            has_more: position < len,
        }
    }
}

/// A node's copy of the feeds of the members. Several tasks may catch up at once.
pub trait FeedReader: Sync {
    /// An entry of the feed.
    type Entry: Send;
    /// The reason why reading a feed failed.
    type Error: Send;

    /// Returns how far the member's feed has been stored.
    fn cursor(&self, peer: NodeId) -> FeedCursor;

    /// Asks the member for the page after a cursor.
    fn request_page(
        &self,
        peer: NodeId,
        cursor: FeedCursor,
    ) -> impl Future<Output = Result<FeedPage<Self::Entry>, Self::Error>> + Send;

    /// Stores the page that follows `cursor`, and moves the cursor to its end. If another task has moved
    /// the cursor meanwhile, the page may be outdated: the reader may skip it and return false.
    fn store_page(
        &self,
        peer: NodeId,
        cursor: FeedCursor,
        page: FeedPage<Self::Entry>,
    ) -> impl Future<Output = Result<bool, Self::Error>> + Send;

    /// Reads a member's feed up to its present end.
    fn catch_up(&self, peer: NodeId) -> impl Future<Output = Result<(), Self::Error>> + Send {
        async move {
            loop {
                let cursor = self.cursor(peer);
                let page = self.request_page(peer, cursor).await?;
                let is_last = !page.has_more;
                if self.store_page(peer, cursor, page).await? && is_last {
                    return Ok(());
                }
            }
        }
    }

    /// Catches up with several members. Returns whether that has worked for all.
    fn catch_up_with_all(&self, peers: Vec<NodeId>) -> impl Future<Output = bool> + Send {
        let reads = futures::stream::iter(peers).map(|peer| self.catch_up(peer));
        let reads = reads.buffer_unordered(CONCURRENCY);
        reads.fold(true, |all, read| std::future::ready(all && read.is_ok()))
    }

    /// Like [`Self::catch_up_with_all`], for the members whose gossiped end is not at the cursor.
    fn follow(&self, ends: Vec<(NodeId, String)>) -> impl Future<Output = bool> + Send {
        let has_news = |(peer, end): &(NodeId, String)| *end != self.cursor(*peer).to_string();
        self.catch_up_with_all(
            ends.into_iter()
                .filter(has_news)
                .map(|(peer, _)| peer)
                .collect(),
        )
    }
}
