//! Per-file records with the metadata missing from git trees, stored in tries of git objects.
//!
//! A state consists of two tries (file id to record; directory and name to file id) and a blob of
//! refs. A record commit references a state.
//!
//! Invariant: the objects are a pure function of the entries, so equal states have equal ids on
//! every node. Starts no threads and accesses storage only through
//! [`cellfs_storage::git::objects::ObjectStore`].

pub mod ancestry;
mod applier;
pub mod attributes;
pub mod cache;
pub mod change;
pub mod commit;
pub mod commit_graph;
pub mod conflict;
mod cycle;
pub mod draft;
mod fields;
mod fill;
pub mod git_commit;
pub mod git_tree;
pub mod local_history;
pub(crate) mod merged_time;
pub mod model;
pub mod partial_versions;
pub mod ref_markers;
pub mod refs;
pub mod removal;
mod skip;
pub mod state;
pub mod substitute;
mod temporary;
pub mod tenure;
mod text;
pub mod tree_difference;
pub mod trie;

use std::sync::Arc;

use cellfs_base::encoding::EncodeError;
use cellfs_base::id::{FileId, Oid};
use cellfs_base::sync::lock;
use cellfs_storage::git::objects::{ObjectError, ObjectStore};

use self::model::Record;

/// Why records could not be read or written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecordError {
    /// An underlying git object is missing, malformed or inaccessible.
    #[error("{0}")]
    Objects(#[from] ObjectError),
    /// The commit is not a record commit or is inconsistent.
    #[error("commit {id} is not a valid record commit: {why}")]
    Commit {
        /// The commit.
        id: Oid,
        /// Description of the defect.
        why: &'static str,
    },
    /// The commit would exceed the parent limit.
    #[error("a record commit has at most {max} parents, this one would have {count}")]
    TooManyParents {
        /// The required number of parents.
        count: usize,
        /// The limit.
        max: usize,
    },
    /// Serialization failed.
    #[error("a record could not be encoded: {0}")]
    Encode(EncodeError),
    /// The rule files that apply to a directory would not fit into the node's memory.
    #[error(
        "the .gitignore and .gitattributes files for /{0} have too many lines for the memory of this node; \
         shorten them before a push, and give the node more memory if the history has them already"
    )]
    TooManyRules(String),
    /// The files of a push would not fit into the node's memory once their encodings and line ends are converted.
    #[error(
        "the push has too much text to convert for the memory of this node; \
         push the files in parts, or to a node with more memory"
    )]
    TooMuchToConvert,
}

impl RecordError {
    pub(crate) fn malformed(id: Oid, expected: &'static str, why: impl Into<String>) -> Self {
        Self::Objects(ObjectError::Malformed {
            id,
            expected,
            why: why.into(),
        })
    }
}

/// Result of record operations.
pub type RecordResult<T> = Result<T, RecordError>;

/// An object store paired with a cache of decoded trie nodes.
#[derive(Clone, Copy)]
pub struct RecordStore<'a> {
    /// The underlying object store.
    pub objs: &'a dyn ObjectStore,
    /// Decoded nodes of the tries.
    pub cache: &'a cache::TrieCache,
}

impl<'a> RecordStore<'a> {
    /// Pairs `objs` with `cache`.
    #[must_use]
    pub fn new(objs: &'a dyn ObjectStore, cache: &'a cache::TrieCache) -> Self {
        Self { objs, cache }
    }

    /// Visits each record that differs between two tries of records, in its old and its new form.
    ///
    /// # Errors
    /// Fails if a trie cannot be read or `visit` fails.
    pub fn visit_changed(
        self,
        [old, new]: [Oid; 2],
        mut visit: impl FnMut(FileId, Option<&Record>, Option<&Record>) -> RecordResult<()>,
    ) -> RecordResult<()> {
        const CACHED_RECORDS_MAX: usize = 32;
        let cached = lock(&self.cache.differences).get(&[old, new]).cloned();
        if let Some(difference) = cached {
            return difference
                .iter()
                .try_for_each(|(id, old, new)| visit(*id, old.as_ref(), new.as_ref()));
        }

        let mut difference = Vec::new();
        trie::visit_differing(self, &[old, new], &mut |id, row: &[Option<&Record>]| {
            if difference.len() <= CACHED_RECORDS_MAX {
                difference.push((id, row[0].cloned(), row[1].cloned()));
            }
            visit(id, row[0], row[1])
        })?;
        if (1..=CACHED_RECORDS_MAX).contains(&difference.len()) {
            lock(&self.cache.differences).put([old, new], Arc::new(difference), 1);
        }
        Ok(())
    }
}

impl std::fmt::Debug for RecordStore<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RecordStore").finish_non_exhaustive()
    }
}
