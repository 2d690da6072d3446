//! What nodes tell each other about their copies.
//!
//! A node offers the changes of its claims as a feed, in which a restart or a compaction begins a
//! new run. A member uses the old run until it has read all of the new one.

use std::collections::HashMap;
use std::sync::Arc;

use cellfs_network::feed::{FeedCursor, FeedLog, FeedPage};
use serde::{Deserialize, Serialize};

use super::leading_word;

/// The most claims in a page, which keeps an encoded page under 1 MiB.
const PAGE_CLAIMS_MAX: usize = 65_536;
/// The most claims that a node stores of one member.
const CLAIMS_MAX: usize = 20_000_000;

/// Identifies content of a volume. A collision can misplace a copy, but cannot cause a drop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ContentKey(u64);

impl ContentKey {
    /// Combines the hash of a volume's name with the SHA-256 of content.
    #[must_use]
    pub fn new(volume_hash: &[u8; 32], sha256: &[u8; 32]) -> Self {
        Self(leading_word(volume_hash) ^ leading_word(sha256))
    }
}

/// What a node's own rules say about content, apart from the layout.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum KeepStance {
    /// The node takes no copy: a drop rule covers the content, or there is no room.
    Declines,
    /// The layout decides.
    #[default]
    Neutral,
    /// The node keeps a copy because of `--keep all`, a pin or a tag.
    Keeps,
}

/// A node's statement about one piece of content.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyClaim {
    /// The node has a complete copy that goes only with promises.
    pub is_held: bool,
    /// See [`KeepStance`].
    pub stance: KeepStance,
}

/// The claims of one node, without the default claims.
pub type ClaimMap = HashMap<ContentKey, CopyClaim>;

/// A part of a node's feed.
pub type ClaimPage = FeedPage<(ContentKey, CopyClaim)>;

/// The local node's claims.
#[derive(Debug)]
pub struct ClaimLog {
    changes: FeedLog<(ContentKey, CopyClaim)>,
    current: Arc<ClaimMap>,
}

impl ClaimLog {
    /// Creates an empty log. `run` must differ from the runs of earlier processes.
    #[must_use]
    pub fn new(run: u64) -> Self {
        Self {
            changes: FeedLog::new(run),
            current: Arc::default(),
        }
    }

    /// Returns the current claims.
    #[must_use]
    pub fn current(&self) -> Arc<ClaimMap> {
        self.current.clone()
    }

    /// Replaces all claims, and logs the differences.
    pub fn replace(&mut self, mut claims: ClaimMap) {
        claims.retain(|_, claim| *claim != CopyClaim::default());
        if self.changes.entries().len() > 2 * claims.len() + 1024 {
            self.changes.restart();
            self.current = Arc::default();
        }
        let withdrawn = self.current.keys().filter(|key| !claims.contains_key(key));
        self.changes
            .append(withdrawn.map(|key| (*key, CopyClaim::default())));
        let changed = claims
            .iter()
            .filter(|(key, claim)| self.current.get(key) != Some(claim));
        self.changes
            .append(changed.map(|(key, claim)| (*key, *claim)));
        self.current = Arc::new(claims);
    }

    /// Returns the position after the last change.
    #[must_use]
    pub fn end(&self) -> FeedCursor {
        self.changes.end()
    }

    /// Returns the changes after a cursor. A cursor of another run starts at the beginning.
    #[must_use]
    pub fn page_after(&self, cursor: FeedCursor) -> ClaimPage {
        self.changes.page_after(cursor, PAGE_CLAIMS_MAX)
    }
}

/// The local copy of a member's claims.
#[derive(Debug, Default)]
pub struct MemberClaims {
    cursor: FeedCursor,
    complete: Option<Arc<ClaimMap>>,
    /// The part of a new run that has arrived.
    incoming: Option<ClaimMap>,
}

impl MemberClaims {
    /// Returns where to go on reading.
    #[must_use]
    pub fn cursor(&self) -> FeedCursor {
        self.cursor
    }

    /// Returns the claims, or `None` before the first complete read.
    #[must_use]
    pub fn current(&self) -> Option<Arc<ClaimMap>> {
        self.complete.clone()
    }

    /// Applies the page that follows [`Self::cursor`]. Returns whether more pages follow.
    pub fn apply(&mut self, page: ClaimPage) -> bool {
        if !page.next.is_in_run_of(self.cursor) {
            self.incoming = Some(ClaimMap::new());
        }
        let claims = match &mut self.incoming {
            Some(claims) => claims,
            None => Arc::make_mut(self.complete.get_or_insert_default()),
        };
        for (key, claim) in page.entries {
            if claim == CopyClaim::default() {
                claims.remove(&key);
            } else if claims.len() < CLAIMS_MAX {
                claims.insert(key, claim);
            }
        }
        self.cursor = page.next;
        if let Some(claims) = self.incoming.take_if(|_| !page.has_more) {
            self.complete = Some(Arc::new(claims));
        }
        page.has_more
    }
}
