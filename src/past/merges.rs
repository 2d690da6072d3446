//! Reports automatic merges: merged texts, merged directories and conflict copies.
//!
//! Merges happen where several heads join, and where a commit applies changes based on an older
//! state. The result is compared with the input states, at a cost proportional to the difference.
//! The walk stops after enough merges, or at a limit on commits.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use cellfs_base::id::{FileId, Oid};
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::{Dot, Stamp};
use cellfs_model::merge::visible;
use cellfs_model::record::model::{FileVersion, Record};
use cellfs_model::record::state::RecordState;
use cellfs_model::record::{RecordStore, git_commit, trie};
use cellfs_programs::stores::finder::StoreFinder;
use cellfs_storage::git::objects::MemoryStore;
use serde::{Deserialize, Serialize};

use super::{HistoryCommit, HistoryResult, HistoryTip, VolumeHistory};

/// Maximum number of commits inspected.
const STEPS_MAX: usize = 20_000;

/// The outcome of merging concurrent changes to a path.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MergeLogEntry {
    /// `text`: edits were combined. `directory`: directories with the same name were united.
    /// `copy`: the losing versions became conflict copies.
    pub what: String,
    /// The merged path.
    pub path: VolumePath,
    /// When the later of the changes was made, in seconds since 1970.
    pub time: i64,
    /// The changes.
    pub sides: Vec<MergeLogSide>,
}

/// An input of a merge.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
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
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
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
            // If some versions were merged into a text, only those count.
            let stamps = |r: &Record| -> BTreeSet<Stamp> {
                let counts =
                    |c: &&FileVersion| r.derived.text.is_none() || r.merged_blob(c).is_some();
                r.content.iter().filter(counts).map(|c| c.stamp).collect()
            };
            let now = stamps(after);
            let text = after.derived.text.is_some();
            let fewer =
                |r: &Record| stamps(r).len() < now.len() || (text && r.derived.text.is_none());
            let blobs: BTreeSet<&Oid> = after.content.iter().map(|c| &c.blob).collect();
            if !after.is_dir()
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
        for (parent, name) in names {
            out.extend(self.detect_name_collision(parent, name)?);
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
            if r.is_dir() {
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
        let mut reporter = MergeReporter {
            history: self,
            now,
            volume,
            reported: HashSet::new(),
            merges: Vec::new(),
        };
        reporter.add_join(&now.heads, now.state, &now.stage)?;
        let mut walk = self.walk(&now.heads);
        let mut left = STEPS_MAX;
        while reporter.merges.len() < limit
            && left > 0
            && let Some(step) = walk.try_next()?
        {
            left -= 1;
            reporter.add_commit(&step)?;
        }

        let mut merges = reporter.merges;
        merges.sort_by_key(|m| std::cmp::Reverse(m.time));
        let complete = left > 0 || merges.len() >= limit;
        merges.truncate(limit);
        Ok(MergeLog { merges, complete })
    }
}

/// Collects the merges of a history, each once.
struct MergeReporter<'a> {
    history: &'a VolumeHistory,
    now: &'a HistoryTip,
    volume: &'a str,
    reported: HashSet<(&'static str, FileId, Vec<Dot>)>,
    merges: Vec<MergeLogEntry>,
}

impl MergeReporter<'_> {
    /// Adds the merges that joining `heads` into the state `after` has made.
    fn add_join(
        &mut self,
        heads: &[Oid],
        after: RecordState,
        stage: &MemoryStore,
    ) -> HistoryResult<()> {
        if heads.len() < 2 {
            return Ok(());
        }
        let mut before = Vec::with_capacity(heads.len());
        for head in heads {
            before.push(self.history.load_commit(head)?.state);
        }

        let comparison = MergeComparison {
            src: self.history.source(stage),
            before,
            after,
            names: true,
        };
        self.add_detected(heads, &comparison)
    }

    /// Adds the merges of a commit's parents, and those of the commit's own changes.
    fn add_commit(&mut self, step: &HistoryCommit) -> HistoryResult<()> {
        let frontier = step.frontier.as_slice();
        if frontier.is_empty() || step.lacks_parents {
            return Ok(());
        }
        let base = self.history.merged_snapshot(frontier)?;
        let Some(joined) = base.state() else {
            return Ok(());
        };
        let stage = base.stage();
        self.add_join(frontier, joined, stage)?;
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
            src: self.history.source(&**stage),
            before: vec![joined],
            after: step.state,
            names,
        };
        self.add_detected(&[step.id], &comparison)
    }

    /// Adds the unreported merges that a comparison in the history of `heads` finds.
    fn add_detected(
        &mut self,
        heads: &[Oid],
        comparison: &MergeComparison<'_>,
    ) -> HistoryResult<()> {
        let mut fresh = comparison.detect_merges()?;
        fresh.retain(|f| {
            let dots = f.stamps.iter().map(|s| s.dot()).collect();
            self.reported.insert((f.what, f.id, dots))
        });
        let stamps = fresh.iter().flat_map(|f| &f.stamps).copied().collect();
        let steps = self.history.commits_by_stamp(heads, &stamps)?;
        for f in fresh {
            let dir = comparison.after.directory_path(comparison.src, f.at.0)?;
            let path = dir.join(&f.at.1);
            let last = f.stamps.last().map(|at| self.history.time_of(*at));
            self.merges.push(MergeLogEntry {
                what: f.what.to_owned(),
                sides: self.sides(&f, &path, &steps)?,
                path,
                time: last.map_or(0, |time| time.seconds()),
            });
        }
        Ok(())
    }

    fn sides(
        &self,
        f: &DetectedMerge,
        path: &VolumePath,
        steps: &BTreeMap<Dot, std::sync::Arc<HistoryCommit>>,
    ) -> HistoryResult<Vec<MergeLogSide>> {
        let history = self.history;
        let now = self.now;
        let volume = self.volume;
        // The file may have been renamed since.
        let src = history.source(&*now.stage);
        let path = match now.state.name_entry(src, f.id)? {
            Some(p) => now.state.directory_path(src, p.parent)?.join(&p.name),
            None => path.clone(),
        };
        // One file of a store would not fit the others.
        let store = StoreFinder::new(history.present(now)).store_of(&path)?;
        let path = store.map_or(path, |store| store.path).for_shell();
        let mut out = Vec::new();
        for step in f.stamps.iter().filter_map(|s| steps.get(&s.dot())) {
            let commit = history.display_id(step)?.to_string();
            let short: String = commit.chars().take(12).collect();
            out.push(MergeLogSide {
                node: step.node.to_string(),
                name: history.node_name(step),
                time: history.time_of(step.stamp).seconds(),
                undo: format!("cellfs restore {path} --at {short} --volume {volume}"),
                commit,
            });
        }
        Ok(out)
    }
}
