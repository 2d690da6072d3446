//! Resolves a user's revision text to a snapshot.
//!
//! Precedence: branches and tags, then versions of the HTTP API, then times, then commit ids.

use cellfs_base::id::Oid;
use cellfs_base::{calendar, clock};
use cellfs_model::merge::join;
use cellfs_model::merge::join::MergeHead;
use cellfs_model::merge::view::{EXPORT_HEADER, MERGE_HEADER, dot_of};
use cellfs_model::record::commit;
use cellfs_model::record::git_commit;
use cellfs_storage::git::closure::peeled_commit;
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};

use super::expired::seconds;
use super::original::{OriginalCandidate, find_original, may_be_original, select_exact};
use super::snapshot::{SnapshotSource, VolumeSnapshot};
use super::timeline::HistoryAncestry;
use super::{HistoryError, HistoryResult, HistoryTip, VolumeHistory};

/// Maximum number of ids listed for an ambiguous prefix.
const NAMED_MAX: usize = 5;

/// The commits that were made up to a time.
#[derive(Debug, Default)]
pub(super) struct CommitsUpTo {
    /// The commits from which all others can be reached.
    pub(super) tips: Vec<Oid>,
    /// The time of the earliest commit that was made later.
    pub(super) next_ms: Option<u64>,
    /// A later commit has lost its parents, so commits around the time may be missing.
    pub(super) has_hole: bool,
}

impl VolumeHistory {
    /// Resolves a branch, tag, time or commit id prefix. In a ref name, `:` can replace `/`.
    ///
    /// # Errors
    /// Fails if the text is invalid or matches no snapshot.
    pub fn snapshot_at(&self, now: &HistoryTip, spec: &str) -> HistoryResult<VolumeSnapshot> {
        self.repo
            .read_across_prunes(|| self.resolve_spec(now, spec))
            .map_err(|error| self.blame_cut(now, error))
    }

    fn resolve_spec(&self, now: &HistoryTip, spec: &str) -> HistoryResult<VolumeSnapshot> {
        let refs = now.state.refs(self.source(&*now.stage))?;
        let default = refs.default_branch(&*now.stage)?;
        let is_default = default == format!("refs/heads/{}", spec.replace(':', "/"));
        if is_default || spec == "main" && self.by_ref(spec)?.is_none() {
            return Ok(self.current_snapshot(now));
        }
        if let Some(id) = self.by_ref(spec)? {
            return self.at_commit(now, id, spec);
        }
        if let Some(snapshot) = self.at_version(now, spec)? {
            return Ok(snapshot);
        }

        let ms = i64::try_from(clock::now_ms()).unwrap_or(i64::MAX);
        if let Some(period) = calendar::parse(spec, ms) {
            // Check only the start: today's date ends in the future.
            if period.first_ms > ms {
                return Err(HistoryError::Future(spec.to_owned()));
            }
            return self.at_time(now, period.last_ms);
        }

        let ids = self.commits_starting(now, spec)?;
        match ids.as_slice() {
            [] => Err(HistoryError::NoSpec(spec.to_owned())),
            [id] => self.at_commit(now, *id, spec),
            many => Err(HistoryError::Ambiguous {
                spec: spec.to_owned(),
                ids: many.iter().take(NAMED_MAX).map(Oid::to_string).collect(),
            }),
        }
    }

    /// Replaces a relative time such as `10min` by the moment that it means now. Any other revision stays as it is.
    ///
    /// # Errors
    /// Fails if a branch or tag cannot be read.
    pub fn fix_relative_time(&self, spec: &str) -> HistoryResult<String> {
        let moment = |now_ms| calendar::parse(spec, now_ms).map(|period| period.last_ms);
        let now_ms = i64::try_from(clock::now_ms()).unwrap_or(i64::MAX);
        let relative = moment(now_ms).filter(|ms| moment(0) != Some(*ms));
        match relative {
            Some(ms) if self.by_ref(spec)?.is_none() => {
                let second = calendar::format_utc(ms.div_euclid(1000));
                let second = second.trim_end_matches('Z');
                Ok(format!("{second}.{:03}Z", ms.rem_euclid(1000)))
            }
            _ => Ok(spec.to_owned()),
        }
    }

    /// Returns whether a revision names a branch or a tag, which goes before any other meaning.
    ///
    /// # Errors
    /// Fails if that branch or tag cannot be read.
    pub fn is_ref(&self, spec: &str) -> HistoryResult<bool> {
        Ok(self.by_ref(spec)?.is_some())
    }

    /// Returns a snapshot of the current view.
    pub fn current_snapshot(&self, now: &HistoryTip) -> VolumeSnapshot {
        let source = SnapshotSource::Records(now.state);
        VolumeSnapshot::new(self.clone(), source, now.stage.clone(), &now.heads)
    }

    fn by_ref(&self, spec: &str) -> HistoryResult<Option<Oid>> {
        let name = spec.replace(':', "/");
        let odd = name.starts_with('/') || name.split('/').any(|p| matches!(p, "" | "." | ".."));
        if odd || name.contains('\0') {
            return Ok(None);
        }
        for kind in ["heads", "tags"] {
            if let Some(id) = self.repo.get_ref(&format!("refs/{kind}/{name}")) {
                return Ok(peeled_commit(&*self.repo, id)?);
            }
        }
        Ok(None)
    }

    fn commits_starting(&self, now: &HistoryTip, hex: &str) -> HistoryResult<Vec<Oid>> {
        let mut ids = self.repo.find_by_prefix(hex)?;
        if let Some(view) = now.commit
            && hex.len() >= 4
            && view.to_string().starts_with(&hex.to_ascii_lowercase())
            && !ids.contains(&view)
        {
            // The view's derived commit may not be on disk.
            ids.push(view);
        }
        let mut out = Vec::new();
        for id in ids {
            let kind = now.stage.find(&id)?.map(|o| o.kind);
            if kind == Some(ObjectKind::Commit) {
                out.push(id);
            }
        }
        Ok(out)
    }

    /// Returns the merge of the locally known commits made up to `at`, in milliseconds since 1970.
    fn at_time(&self, now: &HistoryTip, at: i64) -> HistoryResult<VolumeSnapshot> {
        let at_ms = u64::try_from(at).unwrap_or(0);
        if let Some(snapshot) = self.before_cut(now, at_ms)? {
            return Ok(snapshot);
        }
        let found = self.commits_up_to(&now.heads, at_ms)?;
        match (found.tips.is_empty(), found.next_ms) {
            (true, None) => Err(HistoryError::Empty),
            (true, Some(ms)) => Err(HistoryError::BeforeFirst { first: seconds(ms) }),
            (false, None) => Ok(self.current_snapshot(now)),
            (false, Some(_)) => self.merged_snapshot(&found.tips),
        }
    }

    /// Checks that every commit is known to be either before or after a time.
    ///
    /// # Errors
    /// Fails with [`HistoryError::UnreliableTime`], or if a commit cannot be read.
    pub fn check_time(&self, now: &HistoryTip, at_ms: u64) -> HistoryResult<()> {
        self.commits_up_to(&self.all_tips(now), at_ms).map(drop)
    }

    pub(super) fn commits_up_to(&self, heads: &[Oid], at_ms: u64) -> HistoryResult<CommitsUpTo> {
        let mut walk = self.walk(heads);
        let mut found = CommitsUpTo::default();
        while let Some(step) = walk.try_next()? {
            let time = self.time_of(step.stamp);
            if time.ms <= at_ms {
                found.tips.push(step.id);
                walk.skip_parents();
                continue;
            }
            if time.is_in_doubt_at(at_ms) {
                return Err(HistoryError::UnreliableTime {
                    from: seconds(time.earliest_ms),
                    until: seconds(time.latest_ms),
                });
            }
            found.next_ms = Some(found.next_ms.map_or(time.ms, |ms| ms.min(time.ms)));
            found.has_hole |= step.lacks_parents;
        }
        Ok(found)
    }

    /// Returns the merged snapshot of the given record commits.
    pub(super) fn merged_snapshot(&self, commits: &[Oid]) -> HistoryResult<VolumeSnapshot> {
        let stage = self.stage();
        let state = if let [one] = commits {
            self.load_commit(one)?.state
        } else {
            let mut heads = Vec::with_capacity(commits.len());
            for id in commits {
                heads.push(MergeHead::from(&commit::decode(&*self.repo, id)?));
            }
            let dots = HistoryAncestry::new(self, commits.to_vec());
            join::join(self.source(&*stage), &dots, &heads)?
        };
        let source = SnapshotSource::Records(state);
        Ok(VolumeSnapshot::new(self.clone(), source, stage, commits))
    }

    fn at_commit(&self, now: &HistoryTip, id: Oid, spec: &str) -> HistoryResult<VolumeSnapshot> {
        if self.load_commit(&id).is_ok() {
            return self.merged_snapshot(&[id]);
        }
        if let Some(state) = self.record_commit_for(now, id)? {
            return self.merged_snapshot(&[state]);
        }
        if now.commit == Some(id) {
            return Ok(self.current_snapshot(now));
        }
        // A plain git commit that no view has shown, and that has no records.
        let no_spec = |_| HistoryError::NoSpec(spec.to_owned());
        let commit = git_commit::read(&*self.repo, &id).map_err(no_spec)?;
        let source = SnapshotSource::Tree(commit.tree, commit.seconds());
        let stage = self.stage();
        Ok(VolumeSnapshot::new(self.clone(), source, stage, &[id]))
    }

    /// Returns the earliest record commit for a content commit. Later metadata-only commits share
    /// the content commit, but an id must always resolve to the same state.
    fn record_commit_for(&self, now: &HistoryTip, content: Oid) -> HistoryResult<Option<Oid>> {
        let c = git_commit::read(&*now.stage, &content)?;
        // `git commit --amend` copies the header, and changes the committer.
        let dot = dot_of(&c).filter(|_| c.author == c.committer);
        if let Some(dot) = dot {
            if let Some(id) = HistoryAncestry::new(self, self.all_tips(now)).exact_commit(dot)? {
                return Ok(Some(id));
            }
            let mut kept = self.kept_snapshots(now)?.into_iter();
            if let Some(snapshot) = kept.find(|snapshot| snapshot.content == Some(content)) {
                return Ok(Some(snapshot.id));
            }
        }

        // Search for the importing commit, or for a metadata-only commit that has outlasted a cut.
        // Clocks differ, so time cannot bound the walk.
        let is_derived_merge = c.header(MERGE_HEADER).is_some();
        if is_derived_merge && !self.repo.has(&content)? {
            return Ok(None);
        }

        let mut last = None;
        let mut candidates = Vec::new();
        let is_from_folder = c.is_by_node() || c.is_by_cellfs();
        // A purge also puts exported commits into the history, and an exported merge has no dot to find it by.
        let is_original_merge = is_derived_merge && c.header(EXPORT_HEADER).is_none();
        let may_be_rewritten = dot.is_none() && !is_original_merge && is_from_folder;
        let mut walk = self.walk(&self.all_tips(now));
        while let Some(step) = walk.try_next()? {
            // A purge rewrites commits without their headers, and keeps their authors and messages.
            if let Some(id) = step.content.filter(|_| may_be_rewritten)
                && let Ok(commit) = git_commit::read(&*now.stage, &id)
                && may_be_original(&commit, &c)
            {
                candidates.push(OriginalCandidate {
                    tree: commit.tree,
                    record: step.id,
                });
            }
            if step.content == Some(content) {
                last = Some(step.id);
                if is_derived_merge {
                    break;
                }
            }
        }
        if last.is_some() {
            return Ok(last);
        }

        candidates.reverse();
        let purged = &now.removals()?.objects.blobs;
        if c.is_by_cellfs() {
            candidates = select_exact(&*now.stage, c.tree, candidates, purged, now.export_check)?;
        }
        Ok(find_original(&*now.stage, c.tree, &candidates, purged)?)
    }
}
