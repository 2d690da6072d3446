//! Reports automatic merges: merged texts, merged directories and conflict copies.
//!
//! Merges happen where several heads join, and where a commit applies changes based on an older
//! state. The result is compared with the input states, at a cost proportional to the difference.
//! The walk stops after enough merges, or at a limit on commits.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde::Serialize;

use super::conflicts::path_of;
use super::{HistoryCommit, HistoryResult, HistoryTip, VolumeHistory};
use crate::base::id::{FileId, Oid};
use crate::base::name::EntryName;
use crate::base::path::VolumePath;
use crate::base::stamp::{Dot, Stamp};
use crate::model::merge::visible;
use crate::model::record::model::{FileKind, Record};
use crate::model::record::state::RecordState;
use crate::model::record::{RecordStore, git_commit, trie};
use crate::storage::git::objects::MemoryStore;

/// Maximum number of commits inspected.
const STEPS_MAX: usize = 20_000;

/// The outcome of merging concurrent changes to a path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MergeLogEntry {
    /// `text`: edits were combined. `directory`: directories with the same name were united.
    /// `copy`: the losing versions became conflict copies.
    pub what: &'static str,
    /// The merged path.
    pub path: VolumePath,
    /// When the later of the changes was made, in seconds since 1970.
    pub time: i64,
    /// The changes.
    pub sides: Vec<MergeLogSide>,
}

/// An input of a merge.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MergeLogSide {
    /// The id of the authoring node.
    pub node: String,
    /// The node's name at the time, or empty if unknown.
    pub name: String,
    /// When, in seconds since 1970.
    pub time: i64,
    /// The commit with the side's unmerged version.
    pub commit: String,
    /// The command for restoring the side's version.
    pub undo: String,
}

/// The result of [`VolumeHistory::merges`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MergeLog {
    /// The merges, newest first.
    pub merges: Vec<MergeLogEntry>,
    /// False if the walk hit the commit limit before finding enough merges.
    pub complete: bool,
}

/// A merge before authors and paths are resolved.
struct DetectedMerge {
    what: &'static str,
    id: FileId,
    at: (FileId, EntryName),
    stamps: BTreeSet<Stamp>,
}

/// The input states and the result of a merge.
struct MergeComparison<'a> {
    src: RecordStore<'a>,
    before: Vec<RecordState>,
    after: RecordState,
    /// Whether to look for name collisions as well as concurrent versions.
    names: bool,
}

impl MergeComparison<'_> {
    fn detect_merges(&self) -> HistoryResult<Vec<DetectedMerge>> {
        let mut out = Vec::new();
        let mut names: BTreeSet<(FileId, EntryName)> = BTreeSet::new();
        let mut roots: Vec<Oid> = self.before.iter().map(|s| s.ids).collect();
        roots.push(self.after.ids);
        trie::visit_differing(self.src, &roots, &mut |id, row: &[Option<&Record>]| {
            let Some((Some(after), before)) = row.split_last() else {
                return Ok(());
            };
            let Some(place) = after.name_entry() else {
                return Ok(());
            };
            let had = |b: &Option<&Record>| b.and_then(|b| b.name_entry()).as_ref() == Some(&place);
            if self.names && !before.iter().all(had) {
                names.insert((place.parent, place.name.clone()));
            }
            let stamps = |r: &Record| -> BTreeSet<Stamp> {
                match &r.derived.text {
                    Some(t) => {
                        let all = r.content.iter().map(|c| c.stamp);
                        all.filter(|s| t.versions.contains(&s.dot())).collect()
                    }
                    None => r.content.iter().map(|c| c.stamp).collect(),
                }
            };
            let is_dir = after.kind() == Some(FileKind::Dir);
            let now = stamps(after);
            let text = after.derived.text.is_some();
            let fewer = |r: &Record| {
                stamps(r).len() < now.len() || (r.derived.text.is_some() != text && text)
            };
            let blobs: BTreeSet<&Oid> = after.content.iter().map(|c| &c.blob).collect();
            if !is_dir
                && now.len() > 1
                && blobs.len() > 1
                && before.iter().flatten().all(|r| fewer(r))
            {
                out.push(DetectedMerge {
                    what: if text { "text" } else { "copy" },
                    id,
                    at: (place.parent, place.name),
                    stamps: now,
                });
            }
            Ok(())
        })?;
        if self.names {
            for (parent, name) in names {
                out.extend(self.detect_name_collision(parent, name)?);
            }
        }
        Ok(out)
    }

    /// Detects files that the merge brought to the same name.
    fn detect_name_collision(
        &self,
        parent: FileId,
        name: EntryName,
    ) -> HistoryResult<Option<DetectedMerge>> {
        let at = |state: &RecordState| -> HistoryResult<Vec<FileId>> {
            let mut out = Vec::new();
            for dir in visible::unified_dir_ids(self.src, state, parent)? {
                out.extend(state.files_at(self.src, dir, &name)?);
            }
            Ok(out)
        };
        let now = at(&self.after)?;
        if now.len() < 2 {
            return Ok(None);
        }
        for state in &self.before {
            if at(state)?.len() >= now.len() {
                return Ok(None);
            }
        }
        let mut dirs = BTreeSet::new();
        let mut files = BTreeSet::new();
        let mut blobs = BTreeSet::new();
        for id in &now {
            let Some(r) = self.after.record(self.src, *id)? else {
                continue;
            };
            let born = r.visible_versions().first().map(|c| c.stamp);
            let came = r.visible_location().map(|l| l.stamp);
            let stamp = born.max(came);
            if r.kind() == Some(FileKind::Dir) {
                dirs.extend(stamp);
            } else {
                blobs.extend(r.visible_versions().iter().map(|c| c.blob));
                files.extend(stamp);
            }
        }
        let id = now.first().copied().unwrap_or_default();
        let found = |what, stamps| DetectedMerge {
            what,
            id,
            at: (parent, name.clone()),
            stamps,
        };
        if dirs.len() > 1 {
            return Ok(Some(found("directory", dirs)));
        }
        let copies = blobs.len() > 1 || !dirs.is_empty();
        files.extend(dirs);
        Ok((copies && files.len() > 1).then(|| found("copy", files)))
    }
}

impl VolumeHistory {
    /// Returns up to `limit` merges, newest first. `volume` is the name used in the undo commands.
    ///
    /// # Errors
    /// Fails if the records cannot be read.
    pub fn merges(&self, now: &HistoryTip, volume: &str, limit: usize) -> HistoryResult<MergeLog> {
        let mut reported: HashSet<(&'static str, FileId, Vec<Dot>)> = HashSet::new();
        let mut out: Vec<MergeLogEntry> = Vec::new();
        if now.heads.len() > 1 {
            let found = self.merges_of_heads(&now.heads, now.state, &now.stage)?;
            self.describe_merges(
                now,
                volume,
                (&now.heads, now.state, &now.stage),
                found,
                &mut reported,
                &mut out,
            )?;
        }
        let mut walk = self.walk(&now.heads)?;
        let mut left = STEPS_MAX;
        while out.len() < limit
            && left > 0
            && let Some(step) = walk.next()?
        {
            left -= 1;
            self.collect_merges_at(now, volume, &step, &mut reported, &mut out)?;
        }
        out.sort_by_key(|m| std::cmp::Reverse(m.time));
        let complete = left > 0 || out.len() >= limit;
        out.truncate(limit);
        Ok(MergeLog {
            merges: out,
            complete,
        })
    }

    fn merges_of_heads(
        &self,
        heads: &[Oid],
        after: RecordState,
        stage: &MemoryStore,
    ) -> HistoryResult<Vec<DetectedMerge>> {
        let mut before = Vec::with_capacity(heads.len());
        for h in heads {
            before.push(self.load_commit(h)?.state);
        }
        let src = self.source(stage);
        let comparison = MergeComparison {
            src,
            before,
            after,
            names: true,
        };
        comparison.detect_merges()
    }

    fn collect_merges_at(
        &self,
        now: &HistoryTip,
        volume: &str,
        step: &HistoryCommit,
        reported: &mut HashSet<(&'static str, FileId, Vec<Dot>)>,
        out: &mut Vec<MergeLogEntry>,
    ) -> HistoryResult<()> {
        let frontier = step.frontier.as_slice();
        if frontier.is_empty() || step.lacks_parents {
            return Ok(());
        }
        let base = self.merged_snapshot(frontier)?;
        let Some(joined) = base.state() else {
            return Ok(());
        };
        let stage = base.stage();
        if frontier.len() > 1 {
            let found = self.merges_of_heads(frontier, joined, stage)?;
            self.describe_merges(now, volume, (frontier, joined, stage), found, reported, out)?;
        }
        if joined.ids == step.state.ids {
            return Ok(());
        }
        let names = match step.content {
            // A push based on an older state can cause name collisions.
            Some(c) => git_commit::read(&**stage, &c)?
                .message
                .starts_with(b"merge a push"),
            None => false,
        };
        let comparison = MergeComparison {
            src: self.source(&**stage),
            before: vec![joined],
            after: step.state,
            names,
        };
        let found = comparison.detect_merges()?;
        self.describe_merges(
            now,
            volume,
            (&[step.id], step.state, stage),
            found,
            reported,
            out,
        )
    }

    /// Appends the unreported merges to `out`, with authors and undo commands.
    fn describe_merges(
        &self,
        now: &HistoryTip,
        volume: &str,
        (heads, state, stage): (&[Oid], RecordState, &MemoryStore),
        found: Vec<DetectedMerge>,
        reported: &mut HashSet<(&'static str, FileId, Vec<Dot>)>,
        out: &mut Vec<MergeLogEntry>,
    ) -> HistoryResult<()> {
        let fresh: Vec<DetectedMerge> = found
            .into_iter()
            .filter(|f| {
                let dots = f.stamps.iter().map(|s| s.dot()).collect();
                reported.insert((f.what, f.id, dots))
            })
            .collect();
        let stamps = fresh
            .iter()
            .flat_map(|f| f.stamps.iter().copied())
            .collect();
        let steps = self.commits_by_stamp(heads, &stamps)?;
        let src = self.source(stage);
        for f in fresh {
            let path = path_of(src, &state, f.at.0)?.join(&f.at.1);
            let sides = self.sides(now, volume, &f, &path, &steps)?;
            let last = f.stamps.last().map_or(0, |s| self.time_of(*s).ms / 1000);
            out.push(MergeLogEntry {
                what: f.what,
                path,
                time: i64::try_from(last).unwrap_or(0),
                sides,
            });
        }
        Ok(())
    }

    fn sides(
        &self,
        now: &HistoryTip,
        volume: &str,
        f: &DetectedMerge,
        path: &VolumePath,
        steps: &BTreeMap<Dot, std::sync::Arc<HistoryCommit>>,
    ) -> HistoryResult<Vec<MergeLogSide>> {
        // The file may have been renamed since.
        let src = self.source(&*now.stage);
        let place = now.state.record(src, f.id)?.and_then(|r| r.name_entry());
        let path = match place {
            Some(p) => path_of(src, &now.state, p.parent)?.join(&p.name),
            None => path.clone(),
        };
        let mut out = Vec::new();
        for step in f.stamps.iter().filter_map(|s| steps.get(&s.dot())) {
            let o = self.origin(step);
            let commit = self.display_id(step)?.to_string();
            let short: String = commit.chars().take(12).collect();
            out.push(MergeLogSide {
                node: o.node.to_string(),
                name: o.name.unwrap_or_default(),
                time: i64::try_from(o.time_ms / 1000).unwrap_or(0),
                undo: format!(
                    "cellfs restore {} --at {short} --volume {volume}",
                    path.for_shell()
                ),
                commit,
            });
        }
        Ok(out)
    }
}
