//! Does the work of the next fetch while the volume rests: exports the new commits, and summarizes those that no git
//! client has got.
//!
//! Invariant: this work moves no ref and makes no commit, so it publishes nothing. A `.gitignore` that comes later
//! still takes its files out of all these commits. Threads: one that may block, but not the volume's.

use std::time::Duration;

use cellfs_base::id::Oid;
use cellfs_base::interrupt;
use cellfs_commits::VolumeResult;
use cellfs_commits::chain;
use cellfs_commits::error::VolumeError;
use cellfs_commits::view::View;
use cellfs_model::record::commit_graph::CommitGraph;
use cellfs_model::record::removal::oid_list;
use serde::{Deserialize, Serialize};

use super::HistoryExport;
use super::suspects::ChangeSummary;
use super::unpublished::stored_commits;

const RANGE_FILE: &str = "unpublished-range";
const SUMMARY_FILE: &str = "unpublished-changes";
/// The commits that are compared with their parents between two looks at an interrupt.
const SUMMARIZED_AT_ONCE: usize = 4096;
/// The pause between two batches, in which a waiting thread gets the exporter's lock.
const BATCH_PAUSE: Duration = Duration::from_millis(1);

/// The exported commits that a saved summary covers: the history of `tips`, without pushes and without that of `shown`.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct SummarizedRange {
    /// The commit that the default branch has shown to git clients, if any.
    #[serde(with = "oid_list")]
    shown: Vec<Oid>,
    #[serde(with = "oid_list")]
    tips: Vec<Oid>,
    /// Whether `shown` is in the history of `tips`.
    contains_shown: bool,
}

fn check_interrupt() -> VolumeResult<()> {
    if interrupt::is_requested() {
        return Err(VolumeError::Interrupted);
    }
    Ok(())
}

impl HistoryExport {
    /// Exports and summarizes the history of `view`, which was taken at this count of prunes.
    pub fn prepare_fetch(&self, view: &View, prune_count: u64) -> VolumeResult<()> {
        let mut tips = Vec::new();
        for content in view.contents() {
            tips.push(self.export_in_batches(view, content, prune_count)?);
        }

        let graph = self.store.graph(&*self.repo);
        let shown = stored_commits(graph, self.store.shown_commit(view)?)?;
        let (before, mut summary) = self.load_summary(graph, &shown)?.unwrap_or_default();
        let pushed = self.store.ref_table(view)?.stored.pushed_commits();
        let hidden = [&stored_commits(graph, pushed)?, &shown[..], &before.tips].concat();
        let new = graph.range(&tips, &hidden)?;
        for commits in new.rchunks(SUMMARIZED_AT_ONCE) {
            check_interrupt()?;
            summary.add(&*self.repo, commits)?;
        }

        let contains_shown =
            before.shows_within(graph, &tips)? || graph.range(&shown, &tips)?.is_empty();
        let range = SummarizedRange {
            shown,
            tips,
            contains_shown,
        };
        let repo = &self.repo;
        repo.save_derived(SUMMARY_FILE, prune_count, &(&range, summary))?;
        Ok(repo.save_derived(RANGE_FILE, prune_count, &range)?)
    }

    /// Like [`Self::commit_in`], but lets other threads use the export in between.
    fn export_in_batches(&self, view: &View, tip: Oid, prune_count: u64) -> VolumeResult<Oid> {
        let keep = |objects| chain::flush(&*self.store, objects);
        let mut stack = Vec::new();
        loop {
            check_interrupt()?;
            let exported = self.with_exporter(|exporter| {
                if prune_count != self.repo.prune_count() {
                    return Err(VolumeError::Interrupted);
                }
                // A failure on another thread resets the exporter, even below the commits on the stack.
                self.seed_unless_exported(exporter, &view.heads, tip)?;
                if stack.is_empty() {
                    stack.push(tip);
                }
                self.export_batch(exporter, &view.heads, &mut stack, self.repo.clone(), &keep)?;
                let exported = exporter.index.get(&tip);
                if exported.is_some() {
                    exporter.release_memory();
                }
                Ok(exported)
            })?;
            if let Some(exported) = exported {
                return Ok(exported.id);
            }
            std::thread::sleep(BATCH_PAUSE);
        }
    }

    /// Returns the saved range, unless the default branch has moved since.
    fn load_range(
        &self,
        graph: CommitGraph<'_>,
        shown: &[Oid],
    ) -> VolumeResult<Option<SummarizedRange>> {
        let range: Option<SummarizedRange> = self.repo.load_derived(RANGE_FILE);
        let Some(range) = range.filter(|range| range.shown == shown) else {
            return Ok(None);
        };
        // A power loss can take commits away.
        let is_stored = stored_commits(graph, range.tips.iter().copied())? == range.tips;
        Ok(is_stored.then_some(range))
    }

    fn load_summary(
        &self,
        graph: CommitGraph<'_>,
        shown: &[Oid],
    ) -> VolumeResult<Option<(SummarizedRange, ChangeSummary)>> {
        let Some(range) = self.load_range(graph, shown)? else {
            return Ok(None);
        };
        let saved: Option<(SummarizedRange, ChangeSummary)> = self.repo.load_derived(SUMMARY_FILE);
        Ok(saved.filter(|(own, _)| *own == range))
    }

    /// Returns `true` if the summary shows that no commit between `published` and `tip` leaks a file by the rules of
    /// the view. `exported` is the tree of `tip`.
    pub(super) fn rules_out_leaks(
        &self,
        graph: CommitGraph<'_>,
        view: &View,
        [tip, exported]: [Oid; 2],
        published: &[Oid],
    ) -> VolumeResult<bool> {
        let shown = stored_commits(graph, self.store.shown_commit(view)?)?;
        let Some((range, mut summary)) = self.load_summary(graph, &shown)? else {
            return Ok(false);
        };
        let recent = graph.range(&[tip], &[published, &range.tips].concat())?;
        summary.add(graph.objs, &recent)?;
        Ok(!summary.may_leak(graph.objs, view.tree, exported)?)
    }

    /// Returns `true` if the saved range shows that `served` is in the history of `tips`.
    pub(super) fn is_known_ancestor(
        &self,
        graph: CommitGraph<'_>,
        served: Oid,
        tips: &[Oid],
    ) -> VolumeResult<bool> {
        let range = self.load_range(graph, &[served])?;
        range.unwrap_or_default().shows_within(graph, tips)
    }
}

impl SummarizedRange {
    /// Returns `true` if a short walk shows that `shown` is in the history of `later`.
    fn shows_within(&self, graph: CommitGraph<'_>, later: &[Oid]) -> VolumeResult<bool> {
        Ok(self.contains_shown && graph.range(&self.tips, later)?.is_empty())
    }
}
