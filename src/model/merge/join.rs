//! Merges the states of several heads (merge rules 1 to 8).
//!
//! Versions, locations and ref values follow observed-remove semantics: a part survives if some
//! head has the part and no head has seen and removed the part. The cost is proportional to the
//! differences between the heads.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::id::{BranchId, FileId, Oid};
use cellfs_base::stamp::{Dot, Stamp};

use crate::record::commit;
use crate::record::commit::{RecordCommit, UnrecordedCommit, has_seen};
use crate::record::draft::{DotResolver, StateDraft};
use crate::record::model::{FileKind, FileLocation, FileMetadata, FileVersion, Record};
use crate::record::refs::{RefValue, VolumeRefs};
use crate::record::state::RecordState;
use crate::record::{RecordResult, RecordStore, trie};

/// The fields of a record commit needed for merging.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MergeHead {
    /// The commit.
    pub commit: Oid,
    /// The dot and time of the commit.
    pub stamp: Stamp,
    /// The state at the commit.
    pub state: RecordState,
    /// Version vector including the commit, sorted by branch.
    pub seen: Vec<(BranchId, u64)>,
    /// Sorted commits known by content only.
    pub unrecorded: Vec<UnrecordedCommit>,
}

impl MergeHead {
    fn has_seen(&self, dot: Dot) -> bool {
        has_seen(&self.seen, dot)
    }

    /// Returns whether `other` belongs to a different commit with the same dot. Only a faulty or
    /// malicious member reuses a dot.
    fn has_duplicate_dot(&self, other: Stamp) -> bool {
        self.stamp.dot() == other.dot() && self.stamp != other
    }
}

impl From<&RecordCommit> for MergeHead {
    fn from(c: &RecordCommit) -> Self {
        Self {
            commit: c.id,
            stamp: c.head.stamp,
            state: c.state,
            seen: c.head.seen.clone(),
            unrecorded: c.head.unrecorded.clone(),
        }
    }
}

/// Returns the frontier: the heads without a descendant among `heads`, deduplicated and sorted by
/// id.
#[must_use]
pub fn maximal(heads: &[MergeHead]) -> Vec<&MergeHead> {
    let by_id: BTreeMap<Oid, &MergeHead> = heads.iter().map(|h| (h.commit, h)).collect();
    let all: Vec<&MergeHead> = by_id.into_values().collect();
    let below = |a: &MergeHead, b: &MergeHead| {
        // Commits with a duplicate dot appear as mutual ancestors. Keep the two sides of such a
        // fork.
        a.commit != b.commit && b.has_seen(a.stamp.dot()) && !a.has_seen(b.stamp.dot())
    };
    all.iter()
        .filter(|a| !all.iter().any(|b| below(a, b)))
        .copied()
        .collect()
}

/// Returns the merged state of `heads`.
///
/// # Errors
/// Fails if a state cannot be read or written.
pub fn join(
    src: RecordStore<'_>,
    dots: &dyn DotResolver,
    heads: &[MergeHead],
) -> RecordResult<RecordState> {
    let heads = maximal(heads);
    let [first, rest @ ..] = heads.as_slice() else {
        return RecordState::empty(src);
    };
    if rest.iter().all(|h| h.state == first.state) {
        return Ok(first.state);
    }

    let heads = JoinInputs::new(src, dots, &heads)?;
    let mut draft = StateDraft::new(src, dots, first.state, None)?;
    draft.merged_states = rest.iter().map(|h| h.state).collect();
    let roots: Vec<Oid> = heads.all.iter().map(|h| h.state.ids).collect();
    trie::visit_differing(src, &roots, &mut |id, row: &[Option<&Record>]| {
        draft.set(id, Some(join_record(id, &heads, row)))
    })?;
    if rest.iter().any(|h| h.state.refs != first.state.refs) {
        let all: RecordResult<Vec<_>> = heads.all.iter().map(|h| h.state.refs(src)).collect();
        *draft.refs_mut()? = join_refs(&heads, &all?);
    }
    draft.derive_parts()?;
    draft.finish()
}

/// The heads being merged.
struct JoinInputs<'a> {
    all: Vec<&'a MergeHead>,
    /// Per head, the sorted dots known by content only. The dot in a content commit is an
    /// unverified claim and counts only if the record commit references the content commit.
    unrecorded: Vec<Vec<Dot>>,
}

impl<'a> JoinInputs<'a> {
    fn new(
        src: RecordStore<'_>,
        dots: &dyn DotResolver,
        all: &[&'a MergeHead],
    ) -> RecordResult<Self> {
        let mut unrecorded = Vec::with_capacity(all.len());
        for h in all {
            let mut own = Vec::new();
            for c in h.unrecorded.iter().filter(|c| !h.has_seen(c.dot)) {
                if all.iter().any(|o| o.has_seen(c.dot))
                    && let Some(id) = dots.record_commit(c.dot)?
                    && commit::decode(src.objs, &id)?.head.content == Some(c.content)
                {
                    own.push(c.dot);
                }
            }
            own.sort_unstable();
            unrecorded.push(own);
        }
        Ok(Self {
            all: all.to_vec(),
            unrecorded,
        })
    }

    /// Returns the parts not removed by any head. `lists` has a list per head. For parts accepted
    /// by `in_git`, knowing the content commit counts as having seen the part.
    fn survivors<T: Clone>(
        &self,
        lists: &[&[T]],
        stamp: fn(&T) -> Stamp,
        in_git: impl Fn(&T) -> bool,
    ) -> Vec<T> {
        let mut parts: BTreeMap<Stamp, &T> = BTreeMap::new();
        for part in lists.iter().copied().flatten() {
            parts.entry(stamp(part)).or_insert(part);
        }
        let heads = || self.all.iter().zip(&self.unrecorded).zip(lists);
        let survives = |at: Stamp, in_git: bool| {
            heads().all(|((h, unrecorded), list)| {
                let unrecorded = in_git && unrecorded.binary_search(&at.dot()).is_ok();
                let seen = unrecorded || h.has_seen(at.dot()) && !h.has_duplicate_dot(at);
                !seen || list.iter().any(|p| stamp(p) == at)
            })
        };
        parts
            .into_iter()
            .filter(|(at, part)| survives(*at, in_git(part)))
            .map(|(_, part)| part.clone())
            .collect()
    }
}

/// Merges the asserted parts of a record. Derived parts are computed later.
fn join_record(id: FileId, heads: &JoinInputs<'_>, row: &[Option<&Record>]) -> Record {
    let empty = Record::new(id);
    let rows: Vec<&Record> = row.iter().map(|r| r.unwrap_or(&empty)).collect();
    let contents: Vec<&[FileVersion]> = rows.iter().map(|r| r.content.as_slice()).collect();
    let locations: Vec<&[FileLocation]> = rows.iter().map(|r| r.location.as_slice()).collect();
    let mut record = Record::new(id);
    // Content commits reveal files, but not the existence of directories.
    let in_git = |c: &FileVersion| {
        c.kind != FileKind::Dir && (c.kind.is_in_git() || c.kind.link_target().is_some())
    };
    record.content = heads.survivors(&contents, |c| c.stamp, in_git);
    for c in &mut record.content {
        // Marks only grow.
        let same = contents.iter().copied().flatten();
        let same = same.filter(|o| o.stamp == c.stamp);
        let all = |marks: fn(&FileVersion) -> &[Dot]| -> Vec<Dot> {
            let all = same.clone().flat_map(marks).copied();
            all.collect::<BTreeSet<Dot>>().into_iter().collect()
        };
        let copy_at = all(|c| &c.copy_at);
        let gone_from = all(|c| &c.unlinked_from);
        c.copy_at = copy_at;
        c.unlinked_from = gone_from;
    }

    let mut kinds = contents.iter().copied().flatten().peekable();
    let is_file = kinds.peek().is_some() && kinds.all(in_git);
    record.location = heads.survivors(&locations, |l| l.stamp, |_| is_file);
    record.fields = join_fields(rows);
    record
}

/// Merges the metadata of records, taking the latest value per field.
pub(super) fn join_fields<'a>(records: impl IntoIterator<Item = &'a Record>) -> FileMetadata {
    let mut sum = FileMetadata::default();
    for Record { fields, .. } in records {
        sum.mode = sum.mode.max(fields.mode);
        sum.mtime = sum.mtime.max(fields.mtime);
        sum.uid = sum.uid.max(fields.uid);
        sum.gid = sum.gid.max(fields.gid);
        for (name, value) in &fields.xattrs {
            if sum.xattrs.get(name) < Some(value) {
                sum.xattrs.insert(name.clone(), value.clone());
            }
        }
    }
    sum
}

fn join_refs(heads: &JoinInputs<'_>, all: &[VolumeRefs]) -> VolumeRefs {
    let names: BTreeSet<&String> = all.iter().flat_map(|r| r.0.keys()).collect();
    let mut out = VolumeRefs::default();
    for name in names {
        let lists: Vec<&[RefValue]> = all.iter().map(|r| r.values(name)).collect();
        let mut left = heads.survivors(&lists, |v| v.stamp, |_| false);
        left.sort_unstable_by(|a, b| b.cmp(a));
        if !left.is_empty() {
            out.0.insert(name.clone(), left);
        }
    }
    out
}
