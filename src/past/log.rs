//! Supplies what `git log` cannot tell of a volume: true times, and the local history.

use cellfs_base::id::Oid;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_model::merge::view::{MERGE_HEADER, time_of_content};
use cellfs_model::record::{git_commit, git_tree};

use super::{HistoryResult, HistoryTip, VolumeHistory};

/// A content commit of the local history.
#[derive(Clone, Debug)]
pub struct LocalLogEntry {
    /// The content commit.
    pub id: Oid,
    /// When, in seconds since 1970.
    pub time: i64,
    /// The name of the node, or the author of a pushed commit.
    pub author: String,
    /// The first line of the message.
    pub subject: String,
}

impl VolumeHistory {
    /// Returns the time of a content commit in seconds, or `None` for a commit of a git client.
    ///
    /// # Errors
    /// Fails if the commit cannot be read.
    pub fn content_time(&self, id: &Oid) -> HistoryResult<Option<i64>> {
        let commit = git_commit::read(&*self.repo, id)?;
        if commit.header(MERGE_HEADER).is_none() {
            let time = time_of_content(&commit, self.repo.commit_times());
            return Ok(time.map(|time| time.seconds()));
        }
        // A derived merge copies the date of its latest parent.
        let mut latest = None;
        for parent in &commit.parents {
            let parent = git_commit::read(&*self.repo, parent)?;
            let time = time_of_content(&parent, self.repo.commit_times());
            let seconds = time.map_or_else(|| parent.seconds(), |time| time.seconds());
            latest = latest.max(Some(seconds));
        }
        Ok(latest)
    }

    /// Lists the commits of the local history that change something below `path`, latest first.
    ///
    /// # Errors
    /// Fails if a commit cannot be read.
    pub fn local_log(
        &self,
        now: &HistoryTip,
        path: &VolumePath,
        limit: usize,
    ) -> HistoryResult<Vec<LocalLogEntry>> {
        let removals = now.removals()?;
        let mut entries = Vec::new();
        let mut walk = self.walk(&self.local_history().tips);
        while entries.len() < limit
            && let Some(step) = walk.try_next()?
        {
            let is_local = removals.stand_in(step.stamp.dot()).is_some();
            let Some(id) = step.content.filter(|_| is_local) else {
                continue;
            };
            let own = self.entry_at(Some(id), path)?;
            let mut is_change = own.is_some() || !step.frontier.is_empty();
            for parent in &step.frontier {
                is_change &= self.entry_at(self.load_commit(parent)?.content, path)? != own;
            }
            if is_change {
                let commit = git_commit::read(&*self.repo, &id)?;
                entries.push(LocalLogEntry {
                    id,
                    time: self.time_of(step.stamp).seconds(),
                    author: commit.author_name(),
                    subject: commit.subject(),
                });
            }
        }
        Ok(entries)
    }

    /// Returns the tree or blob at a path of a content commit.
    fn entry_at(&self, content: Option<Oid>, path: &VolumePath) -> HistoryResult<Option<Oid>> {
        let Some(content) = content else {
            return Ok(None);
        };
        let tree = git_commit::read(&*self.repo, &content)?.tree;
        let names = path.names();
        let found = git_tree::find_path(&*self.repo, tree, names.iter().map(EntryName::as_bytes))?;
        Ok(found.map(|(_, id)| id))
    }
}
