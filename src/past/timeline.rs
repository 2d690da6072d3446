//! Walks record commits from newest to oldest.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_base::stamp::{Dot, Stamp};
use cellfs_model::merge::view::{MERGE_HEADER, TOKEN_TRAILER, dot_of};
use cellfs_model::record::ancestry::{Ancestry, AncestryOrder, WalkedCommit};
use cellfs_model::record::draft::DotResolver;
use cellfs_model::record::removal::HistoryRemovals;
use cellfs_model::record::{RecordResult, git_commit};
use cellfs_storage::git::repo::StoredHistory;

use super::{HistoryCommit, HistoryResult, VolumeHistory};

impl WalkedCommit for HistoryCommit {
    fn stamp_and_parents(&self) -> (Stamp, &[Oid]) {
        (self.stamp, &self.frontier)
    }
}

/// What a git client or an HTTP client says about its commit.
pub(super) struct ClientAttribution {
    pub(super) author: String,
    pub(super) subject: String,
}

impl VolumeHistory {
    /// Walks the history of `heads` in descending stamp order, through the cache of commits.
    pub(super) fn walk(&self, heads: &[Oid]) -> Ancestry<'_, Arc<HistoryCommit>> {
        let read = move |id: &Oid| self.load_commit(id);
        Ancestry::with_reader(read, heads.to_vec(), AncestryOrder::LatestFirst)
    }

    /// Returns the name that the author of a commit had at the time, or an empty name if unknown.
    pub(super) fn node_name(&self, step: &HistoryCommit) -> String {
        let content = step
            .content
            .and_then(|id| git_commit::read(&*self.repo, &id).ok());
        // The author of a pushed commit is a person, not a node.
        let own = content.filter(|c| dot_of(c) == Some(step.stamp.dot()));
        own.map(|c| c.author_name()).unwrap_or_default()
    }

    /// Returns the author and subject of a content commit from a git client or an HTTP client.
    pub(super) fn client_author_and_subject(&self, content: Oid) -> Option<ClientAttribution> {
        let c = git_commit::read(&*self.repo, &content).ok()?;
        let ours = dot_of(&c).is_some() || c.header(MERGE_HEADER).is_some();
        let author = c.author_name();
        let is_token = c
            .message
            .ends_with(format!("\n\n{TOKEN_TRAILER}{author}\n").as_bytes());
        if ours && !is_token || self.load_commit(&content).is_ok() {
            return None;
        }
        Some(ClientAttribution {
            author,
            subject: c.subject(),
        })
    }

    /// Returns the id shown to users: the content commit, or the record commit if a parent has the
    /// same content, as after a metadata change.
    pub(super) fn display_id(&self, step: &HistoryCommit) -> HistoryResult<Oid> {
        let Some(content) = step.content else {
            return Ok(step.id);
        };
        for p in &step.frontier {
            if self.load_commit(p)?.content == Some(content) {
                return Ok(step.id);
            }
        }
        Ok(content)
    }

    /// Finds the commits with the given stamps in the history of `heads`. Walks back to the
    /// earliest stamp.
    pub(super) fn commits_by_stamp(
        &self,
        heads: &[Oid],
        stamps: &BTreeSet<Stamp>,
    ) -> HistoryResult<BTreeMap<Dot, Arc<HistoryCommit>>> {
        let mut out = BTreeMap::new();
        let Some(first) = stamps.first() else {
            return Ok(out);
        };
        let mut walk = self.walk(heads);
        while out.len() < stamps.len()
            && let Some(step) = walk.try_next()?
        {
            if step.stamp < *first {
                break;
            }
            if stamps.contains(&step.stamp) {
                out.insert(step.stamp.dot(), step);
            }
        }
        Ok(out)
    }
}

/// The result of the search for a dot's commit.
struct DotMatch {
    commit: Oid,
    /// False if the history is cut, and `commit` is a descendant of the dot's commit.
    is_exact: bool,
}

/// Resolves dots in the history of a set of heads.
#[derive(Debug)]
pub(super) struct HistoryAncestry<'a> {
    history: &'a VolumeHistory,
    heads: Vec<Oid>,
    /// The purged blobs, if the history has removals.
    removals: Option<HistoryRemovals>,
}

impl<'a> HistoryAncestry<'a> {
    pub(super) fn new(history: &'a VolumeHistory, heads: Vec<Oid>) -> Self {
        let objects = history.repo.declared_removed();
        let has_removals = !(objects.edges.is_empty() && objects.blobs.is_empty());
        let removals = has_removals.then(|| HistoryRemovals {
            objects,
            ..HistoryRemovals::default()
        });
        Self {
            history,
            heads,
            removals,
        }
    }

    /// Returns the commit `dot`, unless the history is cut above it.
    pub(super) fn exact_commit(&self, dot: Dot) -> RecordResult<Option<Oid>> {
        Ok(self
            .search(dot)?
            .filter(|found| found.is_exact)
            .map(|found| found.commit))
    }

    /// Returns the commit `dot`, or else its earliest kept descendant.
    fn search(&self, dot: Dot) -> RecordResult<Option<DotMatch>> {
        let mut descendant: Option<(Stamp, Oid)> = None;
        let stored = StoredHistory(&self.history.repo);
        let mut walk = Ancestry::new(&stored, self.heads.to_vec(), AncestryOrder::BreadthFirst);
        while let Some(c) = walk.try_next()? {
            if c.head.stamp.dot() == dot {
                return Ok(Some(DotMatch {
                    commit: c.id,
                    is_exact: true,
                }));
            }
            // If a commit has not seen the dot, neither have the commit's ancestors.
            if c.head.has_seen(dot) {
                let candidate = c.lacks_parents().then_some((c.head.stamp, c.id));
                descendant = descendant.into_iter().chain(candidate).min();
            } else {
                walk.skip_parents();
            }
        }
        Ok(descendant.map(|(_, commit)| DotMatch {
            commit,
            is_exact: false,
        }))
    }
}

impl DotResolver for HistoryAncestry<'_> {
    fn record_commit(&self, dot: Dot) -> RecordResult<Option<Oid>> {
        Ok(self.search(dot)?.map(|found| found.commit))
    }

    fn removals(&self) -> RecordResult<Option<&HistoryRemovals>> {
        Ok(self.removals.as_ref())
    }
}
