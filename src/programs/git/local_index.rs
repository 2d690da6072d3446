//! Gives git's index the `stat` data of this node, so that git reads only the files that have changed.
//!
//! A commit stores the [shared form](super::index_stat) of an index. Before a program first
//! opens that form, the node fills in an entry if the staged id is that of the file's blob. A large file, a filtered
//! file and a repository with SHA-256 have other ids, so the node also remembers which versions its own git has accepted.
//!
//! Invariant: the index hides no edit. An entry without such a proof keeps its zeros, and git compares the content.
//! Pure. Threads: any.

use std::collections::BTreeSet;

use cellfs_base::id::{FileId, InodeNumber};
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::record::RecordResult;
use cellfs_model::record::model::{FileKind, TypedBlob};

use super::directory::{StoredContentReader, decoded_bytes_max};
use super::index_stat::{IndexBytes, IndexedFile, NodeStat};
use super::layout::find_working_tree;

/// The name under which git writes the next index.
pub const NEXT_INDEX_NAME: &[u8] = b"index.lock";
/// git compares whole seconds, so it could miss a further edit of a file that has changed within this time.
const SETTLING_NS: i64 = 2_000_000_000;

/// The digests of entries together with the stored content for which this node's git has written them.
pub type AcceptedVersions = BTreeSet<[u8; 16]>;

fn digest_version(entry: &IndexedFile<'_>, content: TypedBlob) -> [u8; 16] {
    let (kind, blob) = content;
    let mut hasher = blake3::Hasher::new();
    hasher.update(&[u8::from(kind == FileKind::Large)]);
    hasher.update(blob.as_slice());
    hasher.update(&entry.size.to_le_bytes());
    hasher.update(&entry.id.len().to_le_bytes());
    hasher.update(entry.id);
    // The path selects the filters.
    hasher.update(entry.path);
    let mut digest = [0; 16];
    hasher.finalize_xof().fill(&mut digest);
    digest
}

fn has_staged_id(entry: &IndexedFile<'_>, content: TypedBlob) -> bool {
    let (kind, blob) = content;
    kind != FileKind::Large && blob.as_slice() == entry.id
}

/// Returns whether an index is short enough to be read whole.
#[must_use]
pub fn fits_in_memory(len: u64) -> bool {
    len <= decoded_bytes_max() as u64
}

/// A directory with an index whose working tree is in the volume.
#[derive(Clone, Debug)]
pub struct IndexedCheckout {
    /// The directory.
    pub dir: FileId,
    /// The path of the working tree from the root of the volume.
    pub top: Vec<u8>,
    /// The user and the group of files without a stored owner.
    owner: [u32; 2],
}

/// What a saved index proves.
#[derive(Debug, Default)]
pub struct IndexProof {
    /// The versions that git trusts.
    pub accepted: AcceptedVersions,
    /// Some of the accepted content is in no commit yet.
    pub is_incomplete: bool,
}

/// A file of a working tree, as the folder has it.
#[derive(Debug)]
pub struct WorkingFile {
    /// The number on this node.
    pub ino: InodeNumber,
    /// The time of the last change, in nanoseconds.
    pub ctime: i64,
    /// The stored user and group.
    pub owner: [Option<u32>; 2],
    /// `None` while programs may change the content, or no commit has it.
    pub content: Option<TypedBlob>,
}

impl IndexedCheckout {
    /// Describes the directory `dir` at `path`, if that is a checkout and the state has its working tree.
    pub fn find(
        at: IntentContext<'_>,
        large: &dyn StoredContentReader,
        dir: FileId,
        path: &[u8],
        owner: [u32; 2],
    ) -> RecordResult<Option<Self>> {
        Ok(find_working_tree(at, large, path)?.map(|top| Self { dir, top, owner }))
    }

    /// Returns the name under which a node stores the accepted versions.
    #[must_use]
    pub fn derived_name(&self) -> String {
        format!("git-accepted-{:032x}", self.dir.as_u128())
    }

    fn node_stat(&self, file: &WorkingFile) -> NodeStat {
        let owner = [0, 1].map(|part| file.owner[part].unwrap_or(self.owner[part]));
        NodeStat::new(file.ctime, file.ino, owner)
    }

    /// Returns an index in its shared form with the `stat` data that this node can vouch for.
    pub fn fill<E>(
        &self,
        shared: &IndexBytes,
        now_ns: i64,
        mut find: impl FnMut(&[u8]) -> Result<Option<WorkingFile>, E>,
        list_accepted: impl Fn() -> Result<AcceptedVersions, E>,
    ) -> Result<Option<Vec<u8>>, E> {
        let settled_before = now_ns - SETTLING_NS;
        let mut accepted = None;
        shared.fill(|entry| {
            let Some(file) = find(entry.path)? else {
                return Ok(None);
            };
            let Some(content) = file.content.filter(|_| file.ctime < settled_before) else {
                return Ok(None);
            };
            if !has_staged_id(entry, content) {
                let accepted = match &mut accepted {
                    Some(accepted) => accepted,
                    None => accepted.insert(list_accepted()?),
                };
                if !accepted.contains(&digest_version(entry, content)) {
                    return Ok(None);
                }
            }
            Ok(Some(self.node_stat(&file)))
        })
    }

    /// Finds the entries of an index that git trusts, and whose files have not changed since git looked at them.
    pub fn examine<E>(
        &self,
        bytes: Vec<u8>,
        mtime: i64,
        mut find: impl FnMut(&[u8]) -> Result<Option<WorkingFile>, E>,
    ) -> Result<IndexProof, E> {
        let mut proof = IndexProof::default();
        let Some(index) = IndexBytes::parse(bytes) else {
            return Ok(proof);
        };

        index.visit_files(|entry| {
            if !entry.is_as_young_as(mtime)
                && let Some(file) = find(entry.path)?
                && self.node_stat(&file) == entry.node_stat
            {
                match file.content {
                    Some(content) if has_staged_id(entry, content) => {}
                    Some(content) => drop(proof.accepted.insert(digest_version(entry, content))),
                    None => proof.is_incomplete = true,
                }
            }
            Ok::<_, E>(())
        })?;
        Ok(proof)
    }
}
