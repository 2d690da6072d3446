//! Serves `cellfs log`. For a volume or a directory, `git log` lists the replicated part.
//!
//! Threads: the runtime, with disk access on blocking threads.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use cellfs_base::git_program::install_hint;
use cellfs_base::id::Oid;
use cellfs_base::path::VolumePath;
use cellfs_cell::blocking::Blocking;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_model::record::model::FileKind;
use cellfs_past::file::FileHistoryEvent;
use cellfs_past::{HistoryError, VolumeHistory};
use cellfs_programs::saves::names::ADOPTION_PREFIX;
use cellfs_volume::Volume;
use cellfs_volume::error::VolumeError;
use cellfs_volume::fs::history_tip;

use super::commands::LogCommand;
use super::reports::LogEntry;
use super::{HistoryService, use_current_name};

/// git lists so many more commits of a volume, because a child with an equal or a wrong time comes after its parent.
const ORDERING_MARGIN: u32 = 200;
const GIT_COUNT_MAX: u32 = i32::MAX.cast_unsigned();

/// Corrects the times of `entries`, and continues below the cut of the history up to `limit`.
pub(crate) fn complete(
    history: &VolumeHistory,
    volume: &Volume,
    path: &VolumePath,
    entries: &mut Vec<LogEntry>,
    limit: usize,
) -> CommandResult<()> {
    let now = history_tip(&volume.view());
    let times = volume.store.commit_times();
    for entry in entries.iter_mut() {
        if let Ok(id) = Oid::from_hex(entry.id.as_bytes()) {
            entry.time = history.content_time(&id)?.unwrap_or(entry.time);
        }
    }

    let listed: HashSet<_> = entries.iter().map(|entry| entry.id.clone()).collect();
    let local = history.local_log(&now, path, limit.saturating_sub(entries.len()))?;
    let local = local.into_iter().map(|commit| LogEntry {
        id: commit.id.to_string(),
        time: commit.time,
        author: commit.author,
        summary: commit.subject,
        ..LogEntry::default()
    });
    entries.extend(local.filter(|commit| !listed.contains(&commit.id)));
    entries.extend(history.complete_from(&now)?.map(cut_entry));
    for commit in history.kept_snapshots(&now)? {
        entries.push(LogEntry {
            id: commit.id.to_string(),
            time: times.time_of(commit.stamp).seconds(),
            summary: "snapshot".to_owned(),
            ..LogEntry::default()
        });
    }
    entries.truncate(limit);
    Ok(())
}

/// Returns the entry of a log that stands for the commits before a cut.
pub(crate) fn cut_entry(time: i64) -> LogEntry {
    LogEntry {
        time,
        summary: "earlier changes".to_owned(),
        expired: true,
        ..LogEntry::default()
    }
}

/// Lists the commits leading to the view, newest first. Runs `git log`, to reuse git's path
/// filtering.
pub(crate) async fn log(
    v: &Volume,
    path: Option<VolumePath>,
    limit: u32,
) -> CommandResult<Vec<LogEntry>> {
    let heads: Vec<String> = v
        .view()
        .heads
        .iter()
        .filter_map(|h| h.content.map(|c| c.to_string()))
        .collect();
    if heads.is_empty() {
        return Ok(Vec::new());
    }

    let mut git = tokio::process::Command::new("git");
    git.env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap_or_default())
        .env("GIT_CONFIG_NOSYSTEM", "1")
        .arg("--git-dir")
        .arg(v.repo.path())
        .args(["log", "--parents", "--format=%H%x00%P%x00%at%x00%an%x00%s"])
        .arg(format!(
            "--max-count={}",
            limit.saturating_add(ORDERING_MARGIN).min(GIT_COUNT_MAX)
        ))
        .args(heads)
        .arg("--");
    if let Some(p) = path.filter(|p| !p.is_root()) {
        let spec = [b":(top,literal)", p.as_bytes()].concat();
        git.arg(OsStr::from_bytes(&spec));
    }

    let out = git.output().await.map_err(|e| {
        CommandError::failed(format!("git cannot be run: {e}")).hint(install_hint())
    })?;
    if !out.status.success() {
        return Err(CommandError::failed(
            String::from_utf8_lossy(&out.stderr).trim().to_owned(),
        ));
    }

    let text = String::from_utf8_lossy(&out.stdout);
    let entry = |line: &str| {
        let mut parts = line.split('\0');
        let id = parts.next()?.to_owned();
        let parents = parts
            .next()?
            .split_whitespace()
            .map(str::to_owned)
            .collect();
        let entry = LogEntry {
            id,
            time: parts.next()?.parse().ok()?,
            author: parts.next()?.to_owned(),
            summary: parts.next()?.to_owned(),
            ..LogEntry::default()
        };
        Some((entry, parents))
    };
    let mut entries = put_children_first(text.lines().filter_map(entry).collect());
    entries.truncate(usize::try_from(limit).unwrap_or(usize::MAX));
    Ok(entries)
}

/// Takes commits with their parents, and moves each behind its children. git's own `--date-order` would read the whole
/// history first.
fn put_children_first(commits: Vec<(LogEntry, Vec<String>)>) -> Vec<LogEntry> {
    let ids = commits.iter().map(|(entry, _)| entry.id.as_str());
    let positions: HashMap<&str, usize> = ids.zip(0..).collect();
    let parents_of = |at: usize| {
        let parents = commits[at].1.iter();
        parents.filter_map(|id| positions.get(id.as_str()).copied())
    };
    let mut children = vec![0_usize; commits.len()];
    for parent in (0..commits.len()).flat_map(parents_of) {
        children[parent] += 1;
    }

    let mut ready = BTreeSet::from_iter((0..commits.len()).filter(|at| children[*at] == 0));
    let mut ordered = Vec::new();
    while let Some(at) = ready.pop_first() {
        ordered.push(commits[at].0.clone());
        for parent in parents_of(at) {
            children[parent] -= 1;
            ready.extend((children[parent] == 0).then_some(parent));
        }
    }
    ordered
}

/// Lets an adopted file begin when it got its own name.
fn hide_adoption_names(events: &mut Vec<FileHistoryEvent>) {
    let is_staged = |path: &VolumePath| {
        let name = path.names().pop();
        name.is_some_and(|name| name.as_bytes().starts_with(ADOPTION_PREFIX.as_bytes()))
    };
    let is_adoption = |event: &FileHistoryEvent| event.from.as_ref().is_some_and(is_staged);
    if let Some(at) = events.iter().position(is_adoption) {
        events.truncate(at + 1);
        events[at].what = vec!["created"];
        events[at].from = None;
    }
}

impl HistoryService {
    /// Lists the commits of a file, a directory or a volume, newest first.
    pub(crate) async fn list_commits(
        self: &Arc<Self>,
        what: LogCommand,
    ) -> CommandResult<Vec<LogEntry>> {
        let v = self.volumes.require_received(what.volume.clone())?;
        let of = what.clone();
        match self.blocking(move |this| this.file_log(&of)).await? {
            Some(entries) => Ok(entries),
            None => {
                self.blocking_with(&v, |_, volume| Ok(volume.flush_held()?))
                    .await?;
                let mut entries = log(&v, what.path.clone(), what.limit).await?;
                let limit = usize::try_from(what.limit).unwrap_or(usize::MAX);
                let extend = move |this: &Arc<Self>| {
                    let path = what.path.unwrap_or_default();
                    complete(&this.volumes.history(&v), &v, &path, &mut entries, limit)
                        .map(|()| entries)
                };
                self.blocking(extend).await
            }
        }
    }

    /// Returns the history of a file, or `None` if the path is a directory.
    pub(crate) fn file_log(&self, what: &LogCommand) -> CommandResult<Option<Vec<LogEntry>>> {
        let v = self.volumes.require_received(what.volume.clone())?;
        // The log of a directory, which follows this call, relies on the commit too.
        drop(v.settled_view(what.path.as_ref().unwrap_or(VolumePath::ROOT)));
        let Some(path) = what.path.as_ref().filter(|p| !p.is_root()) else {
            return Ok(None);
        };
        let limit = usize::try_from(what.limit).unwrap_or(usize::MAX);
        let history = self.volumes.history(&v);
        let read = || history.file_log(&history_tip(&v.view()), path, limit);
        let mut events = match v.repo.read_across_prunes(read) {
            Ok(events) => events,
            Err(HistoryError::NotFile(_)) => return Ok(None),
            Err(e) => return Err(e.into()),
        };
        hide_adoption_names(&mut events);
        if events
            .iter()
            .any(|e| matches!(e.content, Some((FileKind::Large, _))))
        {
            self.surveyor.refresh_expired(&v)?;
        }

        let is_cut = events.len() < limit
            && events
                .last()
                .is_none_or(|event| !event.what.contains(&"created"));
        let names = self.members.names();
        let entry = |e: FileHistoryEvent| {
            let refusal = e
                .content
                .and_then(|(kind, blob)| v.check_readable(kind, blob).err());
            let mut author = e.author;
            if e.message.is_none() {
                use_current_name(&mut author, &e.node, &names);
            }
            let mut summary = e.what.join(", ");
            if let Some(from) = &e.from {
                summary += &format!(" from {from}");
            }
            if let Some(message) = &e.message {
                summary += &format!(": {message}");
            }
            LogEntry {
                id: e.id,
                time: e.time,
                author,
                summary,
                node: Some(e.node),
                what: e.what.iter().map(|w| (*w).to_owned()).collect(),
                path: Some(e.path),
                from: e.from,
                content: e.content.map(|(_, blob)| blob.to_string()),
                expired: matches!(refusal, Some(VolumeError::Expired)),
                purged: matches!(refusal, Some(VolumeError::Purged)),
            }
        };
        let mut entries: Vec<_> = events.into_iter().map(entry).collect();
        let from = self
            .volumes
            .history(&v)
            .complete_from(&history_tip(&v.view()))?;
        entries.extend(from.filter(|_| is_cut).map(cut_entry));
        Ok(Some(entries))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_parent_that_git_lists_early_moves_behind_its_last_child() {
        let commit = |(id, parents): (&str, &str)| {
            let entry = LogEntry {
                id: id.to_owned(),
                ..LogEntry::default()
            };
            (
                entry,
                parents.split_whitespace().map(str::to_owned).collect(),
            )
        };
        let listed = [
            ("m", "a b"),
            ("a", "p"),
            ("p", "o"),
            ("o", "unlisted"),
            ("b", "p"),
        ];
        let ordered = put_children_first(listed.map(commit).into());
        let ids = Vec::from_iter(ordered.iter().map(|entry| entry.id.as_str()));
        assert_eq!(ids, ["m", "a", "b", "p", "o"]);
    }
}
