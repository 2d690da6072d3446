//! Version names for clients: of a whole volume, and of a single file. Both lead back to a snapshot.
//!
//! A volume's version is the id that `cellfs log` shows, or the record commits of several heads
//! joined by dots. A file's tag is `BRANCH-SEQ` for each commit that wrote or placed the file,
//! joined by dots, then `_` and the start of the content's id. All nodes give the same names.

use cellfs_base::id::{BranchId, Oid};
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::Dot;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::visible::VisibleEntry;
use cellfs_model::record::RecordResult;

use super::snapshot::{SnapshotEntry, VolumeSnapshot};
use super::timeline::HistoryAncestry;
use super::{HistoryError, HistoryResult, HistoryTip, VolumeHistory};

/// The most commits in one name, which keeps names short enough for a header.
const PARTS_MAX: usize = 32;
/// Two files of one commit can follow each other at a name, so a tag includes the content's id.
const CONTENT_HEX_DIGITS: usize = 12;

/// Returns the sorted dots of the commits that wrote or placed an entry.
pub(super) fn dots_of(entry: &VisibleEntry) -> Vec<Dot> {
    let versions = entry.versions.iter().chain(&entry.link_records);
    let mut dots: Vec<Dot> = versions.flat_map(|v| [v.content, v.location]).collect();
    dots.retain(|dot| dot.seq > 0);
    dots.sort_unstable();
    dots.dedup();
    dots.truncate(PARTS_MAX);
    dots
}

impl SnapshotEntry {
    /// Returns the entry's tag, which changes with every write.
    #[must_use]
    pub fn tag(&self) -> String {
        let dots = self.dots.iter().map(|d| format!("{}-{}", d.branch, d.seq));
        let dots = dots.collect::<Vec<_>>().join(".");
        format!("{dots}_{}", self.blob.to_hex_with_len(CONTENT_HEX_DIGITS))
    }
}

/// The start of every [`tree_tag`].
pub const TREE_TAG_PREFIX: &str = "tree-";

/// Returns a tag that changes with every write at or below an entry. The entry's own tag covers only a directory's name.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn tree_tag(at: IntentContext<'_>, top: VisibleEntry) -> RecordResult<String> {
    let mut hasher = blake3::Hasher::new();
    for found in at.walk(VolumePath::ROOT, vec![top], |_| true) {
        let (path, entry) = found?;
        let tag = SnapshotEntry::from(entry).tag();
        hasher.update(&[path.as_bytes(), b"\0", tag.as_bytes(), b"\0"].concat());
    }
    Ok(format!(
        "{TREE_TAG_PREFIX}{:.32}",
        hasher.finalize().to_hex()
    ))
}

/// Returns the dots in a file's tag.
pub fn parse_tag(text: &str) -> Option<Vec<Dot>> {
    let (dots, content) = text.trim_matches('"').split_once('_')?;
    let parse_dot = |dot: &str| {
        let (branch, seq) = dot
            .split_once('-')
            .filter(|(branch, _)| branch.len() == 16)?;
        Some(Dot {
            branch: BranchId(u64::from_str_radix(branch, 16).ok()?),
            seq: seq.parse().ok()?,
        })
    };
    let dots: Option<Vec<Dot>> = dots.split('.').map(parse_dot).collect();
    dots.filter(|dots| dots.len() <= PARTS_MAX && content.len() == CONTENT_HEX_DIGITS)
}

fn parse_heads(text: &str) -> Option<Vec<Oid>> {
    let ids = text.split('.').map(|id| Oid::from_hex(id.as_bytes()).ok());
    let ids: Option<Vec<Oid>> = ids.collect();
    ids.filter(|ids| (2..=PARTS_MAX).contains(&ids.len()))
}

impl VolumeHistory {
    /// Returns the version of the volume that a snapshot shows. An empty volume has no version,
    /// and neither has a merge of very many heads.
    ///
    /// # Errors
    /// Fails if a commit cannot be read.
    pub fn version_of(&self, snapshot: &VolumeSnapshot) -> HistoryResult<Option<String>> {
        Ok(match snapshot.commits() {
            [commit] if snapshot.state().is_none() => Some(commit.to_string()),
            [head] => Some(self.display_id(&*self.load_commit(head)?)?.to_string()),
            heads if (2..=PARTS_MAX).contains(&heads.len()) => {
                let ids: Vec<String> = heads.iter().map(Oid::to_string).collect();
                Some(ids.join("."))
            }
            _ => None,
        })
    }

    /// Resolves a file's tag, or a version of several heads. Returns `None` for any other text.
    pub(super) fn at_version(
        &self,
        now: &HistoryTip,
        text: &str,
    ) -> HistoryResult<Option<VolumeSnapshot>> {
        let unknown = || HistoryError::NoSpec(text.to_owned());
        let mut commits = parse_heads(text).unwrap_or_default();
        let ancestry = HistoryAncestry::new(self, self.all_tips(now));
        for dot in parse_tag(text).unwrap_or_default() {
            commits.push(ancestry.exact_commit(dot)?.ok_or_else(unknown)?);
        }
        if commits.is_empty() {
            return Ok(None);
        }
        if commits.iter().any(|id| self.load_commit(id).is_err()) {
            return Err(unknown());
        }
        commits.sort_unstable();
        commits.dedup();
        self.merged_snapshot(&commits).map(Some)
    }
}
