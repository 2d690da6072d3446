//! Handlers for the history and conflict commands.

pub mod commands;
pub mod reports;
pub(crate) mod restore;
#[cfg(test)]
mod tests;
pub(crate) mod volume_log;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use self::commands::{
    ConflictsCommand, DiffCommand, LogCommand, MergesCommand, RequestedResolution, ResolveCommand,
};
use self::reports::{
    ChangeReport, ConflictCheckout, ConflictPage, DiffExport, LogEntry, MergesResponse,
};
use crate::base::config::NodeOptions;
use crate::base::id::Oid;
use crate::base::name::EntryName;
use crate::base::path::VolumePath;
use crate::control::failure::{CommandError, CommandResult};
use crate::fs::history_tip;
use crate::model::history::snapshot::{SnapshotDirId, SnapshotEntry, VolumeSnapshot};
use crate::model::history::{HistoryError, resolve};
use crate::model::record::model::FileKind;
use crate::services::blocking::Blocking;
use crate::services::handover::HandoverService;
use crate::services::members::MemberService;
use crate::services::objects::ObjectService;
use crate::services::retention::RetentionService;
use crate::services::volumes::VolumeService;
use crate::services::volumes::commands::PathRequest;
use crate::services::volumes::commands::ref_conflicts;
use crate::services::volumes::reports::ConflictReport;
use crate::storage::git::objects::{ObjectKind, ObjectStore};
use crate::volume::error::VolumeError;
use crate::volume::{ChangeRequest, Volume};

/// Maximum number of conflicts per response.
const CONFLICTS_MAX: usize = 500;
/// Maximum number of differing files per diff.
const DIFFERING_MAX: usize = 1_000;

/// Serves the commands that read or restore the past.
pub(crate) struct HistoryService {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) members: Arc<MemberService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) objects: Arc<ObjectService>,
    pub(crate) retention: Arc<RetentionService>,
    pub(crate) handover: Arc<HandoverService>,
}

impl From<HistoryError> for CommandError {
    fn from(e: HistoryError) -> Self {
        const LOG: &str = "cellfs log lists what was changed, and when";
        let f = Self::failed(&e);
        let word = |p: &VolumePath| p.for_shell();
        match &e {
            HistoryError::NoPath(_)
            | HistoryError::BeforeFirst { .. }
            | HistoryError::Empty
            | HistoryError::Expired { .. }
            | HistoryError::UnknownOrExpired { .. } => f.hint(LOG),
            HistoryError::NotNow(p) => f.hint(format!("see its history: cellfs log {}", word(p))),
            HistoryError::NotThen { path, .. } => {
                f.hint(format!("see when it existed: cellfs log {}", word(path)))
            }
            HistoryError::NoSpec(_) => {
                f.hint("times are like 2026-11-21T10:00 (UTC) or 10min; commits are in cellfs log")
            }
            HistoryError::Ambiguous { .. } => {
                f.hint("give more of the commit's id: cellfs log --json")
            }
            HistoryError::Future(_) => f.hint("times are UTC; use main for the current state"),
            HistoryError::NoConflict(_) => f.hint("cellfs conflicts"),
            HistoryError::IsCopy { copy, of } => {
                f.hint(format!("cellfs resolve {} --take {}", word(of), word(copy)))
            }
            HistoryError::NoVersion { path, .. } | HistoryError::ManyVersions { path, .. } => f
                .hint(format!(
                    "cellfs resolve {} --take COPY, one of those that cellfs conflicts lists",
                    word(path)
                )),
            HistoryError::IsDirectory(p) | HistoryError::NotDirectory(p) => {
                f.hint(format!("move the blocking entry: mv {} OTHER", word(p)))
            }
            HistoryError::NotFile(p) => f.hint(format!("cellfs log {}", word(p))),
            HistoryError::ReservedName(_) => f.hint("copy the files you need with cp"),
            _ => f,
        }
    }
}

/// Converts between two types with the same JSON representation.
fn convert_via_json<T: Serialize, U: DeserializeOwned>(value: &T) -> CommandResult<U> {
    let value = serde_json::to_value(value).map_err(CommandError::bug)?;
    serde_json::from_value(value).map_err(CommandError::bug)
}

fn to_failure(e: impl std::fmt::Display) -> CommandError {
    CommandError::failed(e)
}

impl HistoryService {
    /// Lists the commits of a file, a directory or a volume, newest first.
    pub(crate) async fn list_commits(
        self: &Arc<Self>,
        what: LogCommand,
    ) -> CommandResult<Vec<LogEntry>> {
        let v = self.volumes.require(what.volume.clone())?;
        let of = what.clone();
        match self.blocking(move |this| this.file_log(&of)).await? {
            Some(entries) => Ok(entries),
            None => {
                let w = v.clone();
                let settled = move |_: &_| w.flush_held().map_err(CommandError::failed);
                self.blocking(settled).await?;
                let mut entries = log(&v, what.path.clone(), what.limit).await?;
                let limit = usize::try_from(what.limit).unwrap_or(usize::MAX);
                let extend = move |this: &Arc<Self>| {
                    let path = what.path.unwrap_or_default();
                    volume_log::complete(&this.volumes.history(&v), &v, &path, &mut entries, limit)
                        .map(|()| entries)
                };
                self.blocking(extend).await
            }
        }
    }

    /// Creates a temporary directory. The client must remove the directory.
    fn create_scratch_dir(&self) -> CommandResult<PathBuf> {
        let all = self.options.state.join("tmp");
        fs::create_dir_all(&all).map_err(to_failure)?;
        let dir = tempfile::Builder::new()
            .tempdir_in(&all)
            .map_err(to_failure)?;
        Ok(dir.keep())
    }

    pub(crate) fn clear_scratch(&self) {
        let dir = self.options.state.join("tmp");
        if let Err(e) = fs::remove_dir_all(&dir)
            && e.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(dir = %dir.display(), error = %e, "cannot remove the temporary directory");
        }
    }

    pub(crate) fn conflicts(&self, what: &ConflictsCommand) -> CommandResult<ConflictPage> {
        let v = self.volumes.require(what.volume.clone())?;
        let all = self
            .volumes
            .history(&v)
            .conflicts(&history_tip(&v.view()))?;
        let below = |p: &VolumePath| {
            let (p, top) = (p.as_bytes(), what.below.as_bytes());
            top.is_empty()
                || p.strip_prefix(top)
                    .is_some_and(|rest| rest.is_empty() || rest.starts_with(b"/"))
        };
        let hits: Vec<_> = all.iter().filter(|c| below(&c.path)).collect();
        let skip = usize::try_from(what.skip).unwrap_or(usize::MAX);
        let names = self.members.names();
        let mut out = Vec::new();
        for c in hits.iter().skip(skip).take(CONFLICTS_MAX) {
            out.push(with_current_names(convert_via_json(c)?, &names));
        }
        // Conflicts between refs follow those between files.
        let refs = match what.below.is_root() {
            true => ref_conflicts(&v)?,
            false => Vec::new(),
        };
        let page = refs
            .iter()
            .skip(skip.saturating_sub(hits.len()))
            .take(CONFLICTS_MAX - out.len());
        out.extend(page.map(|c| with_current_names(c.clone(), &names)));
        Ok(ConflictPage {
            warnings: if skip == 0 {
                self.volumes.conflict_warnings(&v, &out)
            } else {
                Vec::new()
            },
            conflicts: out,
            total: (hits.len() + refs.len()) as u64,
        })
    }

    pub(crate) fn resolve(&self, what: ResolveCommand) -> CommandResult<ChangeReport> {
        let v = self.volumes.require(what.of.volume.clone())?;
        let history = self.volumes.history(&v);
        let path = what.of.path.clone();
        let names = self.members.names();
        // `--take` refers to members by current name.
        let take = match &what.take {
            RequestedResolution::Main => Some(resolve::ConflictChoice::Main),
            RequestedResolution::Copy(p) => {
                let name = p.names().pop();
                Some(resolve::ConflictChoice::Copy(name.ok_or_else(|| {
                    CommandError::usage("--take needs the name of a copy").hint("cellfs conflicts")
                })?))
            }
            RequestedResolution::Node(n) => {
                let by_name = names.iter().find(|(_, name)| *name == n);
                Some(resolve::ConflictChoice::Node(
                    by_name.map_or_else(|| n.clone(), |(id, _)| id.clone()),
                ))
            }
            RequestedResolution::Edited { .. } => None,
        };
        let edited = match &what.take {
            RequestedResolution::Edited { file, seen } => {
                if !file.starts_with(self.options.state.join("tmp")) {
                    return Err(CommandError::usage(
                        "the edited file is outside the node's temporary directory",
                    ));
                }
                Some((fs::read(file).map_err(to_failure)?, seen.clone()))
            }
            _ => None,
        };
        let at = path.clone();
        v.flush_path(&path).map_err(to_failure)?;
        let made = v.apply_changes(move |view, stage, _| {
            let now = history_tip(view);
            let take = match (take, edited) {
                (Some(take), _) => take,
                (None, Some((bytes, seen))) => {
                    // Refuse the edit if the conflict's versions changed since the checkout.
                    if history.conflict_fingerprint(&now, &at)? != seen {
                        return Err(CommandError::failed(format!(
                            "{at} was changed while you edited it"
                        ))
                        .hint("your text is kept; edit again: cellfs resolve --edit"));
                    }
                    resolve::ConflictChoice::Bytes(
                        stage.put(ObjectKind::Blob, bytes).map_err(to_failure)?,
                    )
                }
                (None, None) => return Err(CommandError::bug("nothing to take")),
            };
            let mut keep = |_: &Oid, bytes: Arc<Vec<u8>>| {
                stage.put(ObjectKind::Blob, bytes.as_ref().clone())?;
                Ok(())
            };
            let changes = history.resolve(&now, &at, &take, &mut keep)?;
            Ok(ChangeRequest {
                changes,
                message: format!("resolve {at}"),
                output: (),
            })
        });
        let ((), commit) = made.map_err(to_failure)??;
        Ok(ChangeReport {
            path,
            commit: commit.map(|c| c.to_string()),
            changed: 1,
            ..ChangeReport::default()
        })
    }

    pub(crate) fn checkout(&self, what: &PathRequest) -> CommandResult<ConflictCheckout> {
        let v = self.volumes.require(what.volume.clone())?;
        let history = self.volumes.history(&v);
        let now = history_tip(&v.view());
        let conflict: ConflictReport = convert_via_json(&history.conflict(&now, &what.path)?)?;
        let conflict = with_current_names(conflict, &self.members.names());
        let seen = history.conflict_fingerprint(&now, &what.path)?;
        let past = history.snapshot_at(&now, "main")?;
        let dir = self.create_scratch_dir()?;
        let mut files = Vec::new();
        for (n, version) in conflict.main.iter().chain(&conflict.copies).enumerate() {
            let e = past.find(&version.path)?;
            let e =
                e.ok_or_else(|| CommandError::failed("the file changed during the checkout"))?;
            let file = dir.join(format!("version-{n}"));
            match e.dir {
                Some(_) => fs::write(&file, b""),
                None if e.kind == FileKind::Large => {
                    let to = fs::File::create(&file).map_err(to_failure)?;
                    v.fetch_and_copy(&e.blob, &to).map_err(to_failure)?;
                    Ok(())
                }
                None => fs::write(&file, past.bytes(&e.blob)?.as_slice()),
            }
            .map_err(to_failure)?;
            files.push(file);
        }
        let result = dir.join("result");
        fs::write(&result, b"").map_err(to_failure)?;
        Ok(ConflictCheckout {
            conflict,
            dir,
            files,
            result,
            seen,
        })
    }

    pub(crate) fn merges(&self, what: &MergesCommand) -> CommandResult<MergesResponse> {
        let v = self.volumes.require(what.volume.clone())?;
        let limit = usize::try_from(what.limit).unwrap_or(usize::MAX);
        let history = self.volumes.history(&v);
        let read = || history.merges(&history_tip(&v.view()), v.name().as_str(), limit);
        let found = v.repo().read_across_prunes(read)?;
        let mut found: MergesResponse = convert_via_json(&found)?;
        let names = self.members.names();
        for s in found.merges.iter_mut().flat_map(|m| &mut m.sides) {
            use_current_name(&mut s.name, &s.node, &names);
        }
        Ok(found)
    }

    pub(crate) fn diff(&self, what: &DiffCommand) -> CommandResult<DiffExport> {
        let v = self.volumes.require(what.of.volume.clone())?;
        let history = self.volumes.history(&v);
        let now = history_tip(&v.view());
        let (a, b) = (
            history.snapshot_at(&now, &what.a)?,
            history.snapshot_at(&now, &what.b)?,
        );
        let path = &what.of.path;
        let (x, y) = (a.find(path)?, b.find(path)?);
        if x.is_none() && y.is_none() {
            return Err(HistoryError::NotThen {
                path: path.clone(),
                when: format!("{} and at {}", what.a, what.b),
            }
            .into());
        }
        let paths = diff_entries(path, (&a, x), (&b, y))?;
        let dir = self.create_scratch_dir()?;
        for (path, x, y) in &paths {
            for (side, past, e) in [("a", &a, x), ("b", &b, y)] {
                if let Some(e) = e {
                    let to = dir.join(side).join(OsStr::from_bytes(path.as_bytes()));
                    export_entry(&to, past, e)?;
                }
            }
        }
        Ok(DiffExport {
            dir,
            paths: paths.into_iter().map(|(p, ..)| p).collect(),
        })
    }

    /// Returns the history of a file, or `None` if the path is a directory.
    pub(crate) fn file_log(&self, what: &LogCommand) -> CommandResult<Option<Vec<LogEntry>>> {
        let v = self.volumes.require(what.volume.clone())?;
        let Some(path) = what.path.as_ref().filter(|p| !p.is_root()) else {
            return Ok(None);
        };
        let limit = usize::try_from(what.limit).unwrap_or(usize::MAX);
        let history = self.volumes.history(&v);
        let read = || history.file_log(&history_tip(&v.view()), path, limit);
        let events = match v.repo().read_across_prunes(read) {
            Ok(events) => events,
            Err(HistoryError::NotFile(_)) => return Ok(None),
            Err(e) => return Err(e.into()),
        };
        if events
            .iter()
            .any(|e| matches!(e.content, Some((FileKind::Large, _))))
        {
            self.retention.refresh_expired(&v)?;
        }
        let is_cut =
            events.len() < limit && events.last().is_none_or(|it| !it.what.contains(&"created"));
        let names = self.members.names();
        let entry = |e: crate::model::history::file::FileHistoryEvent| {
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

/// Returns the entry of a log that stands for the commits before a cut.
pub(crate) fn cut_entry(time: i64) -> LogEntry {
    LogEntry {
        time,
        summary: "earlier changes".to_owned(),
        expired: true,
        ..LogEntry::default()
    }
}

/// Replaces the name recorded in a commit with the member's current name, if known.
fn use_current_name(name: &mut String, node: &str, names: &BTreeMap<String, String>) {
    if let Some(n) = names.get(node) {
        name.clone_from(n);
    } else if name.is_empty() {
        *name = node.chars().take(10).collect();
    }
}

fn with_current_names(mut c: ConflictReport, names: &BTreeMap<String, String>) -> ConflictReport {
    for v in c.main.iter_mut().chain(&mut c.copies) {
        use_current_name(&mut v.name, &v.node, names);
    }
    c
}

/// A differing path with the old and the new entry.
type DiffPair = (VolumePath, Option<SnapshotEntry>, Option<SnapshotEntry>);

/// Returns the files and symlinks that differ between two states of a path.
fn diff_entries(
    path: &VolumePath,
    (a, x): (&VolumeSnapshot, Option<SnapshotEntry>),
    (b, y): (&VolumeSnapshot, Option<SnapshotEntry>),
) -> CommandResult<Vec<DiffPair>> {
    let mut out = Vec::new();
    let mut todo = vec![(path.clone(), x, y)];
    while let Some((path, x, y)) = todo.pop() {
        let dir = |e: &Option<SnapshotEntry>| e.as_ref().and_then(|e| e.dir.clone());
        if dir(&x).is_some() || dir(&y).is_some() {
            let list = |past: &VolumeSnapshot,
                        d: Option<SnapshotDirId>|
             -> CommandResult<BTreeMap<EntryName, SnapshotEntry>> {
                let all = d.map(|d| past.list(&d)).transpose()?.unwrap_or_default();
                Ok(all.into_iter().map(|e| (e.name.clone(), e)).collect())
            };
            let (mut l, r) = (list(a, dir(&x))?, list(b, dir(&y))?);
            for (name, e) in r {
                let other = l.remove(&name);
                todo.push((path.join(&name), other, Some(e)));
            }
            for (name, e) in l {
                todo.push((path.join(&name), Some(e), None));
            }
        }
        let file = |e: Option<SnapshotEntry>| e.filter(|e| e.dir.is_none());
        let (x, y) = (file(x), file(y));
        let facts = |e: &Option<SnapshotEntry>| {
            let e = e.as_ref()?;
            Some((e.kind, e.blob, e.mode & 0o100))
        };
        if facts(&x) != facts(&y) {
            out.push((path, x, y));
        }
        if out.len() > DIFFERING_MAX {
            let what = format!("more than {DIFFERING_MAX} files differ");
            return Err(CommandError::failed(what).hint("compare a subdirectory instead"));
        }
    }
    out.sort_by(|a, b| a.0.cmp(&b.0));
    Ok(out)
}

fn export_entry(to: &Path, past: &VolumeSnapshot, e: &SnapshotEntry) -> CommandResult<()> {
    if let Some(above) = to.parent() {
        fs::create_dir_all(above).map_err(to_failure)?;
    }
    // A large file is exported as a git-lfs pointer, because a line diff of the content is useless.
    let bytes = past.git_bytes(e)?;
    if e.kind == FileKind::Symlink {
        return symlink(OsStr::from_bytes(&bytes), to).map_err(to_failure);
    }
    fs::write(to, bytes.as_slice()).map_err(to_failure)?;
    let mode = if e.mode & 0o100 == 0 { 0o644 } else { 0o755 };
    fs::set_permissions(to, fs::Permissions::from_mode(mode)).map_err(to_failure)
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
        .arg(v.repo().path())
        .args(["log", "--date-order", "--format=%H%x00%at%x00%an%x00%s"])
        .arg(format!("--max-count={limit}"))
        .args(heads)
        .arg("--");
    if let Some(p) = path.filter(|p| !p.is_root()) {
        let spec = [b":(top,literal)", p.as_bytes()].concat();
        git.arg(OsStr::from_bytes(&spec));
    }
    let out = git.output().await.map_err(|e| {
        CommandError::failed(format!("git cannot be run: {e}")).hint("apt-get install git")
    })?;
    if !out.status.success() {
        return Err(CommandError::failed(
            String::from_utf8_lossy(&out.stderr).trim().to_owned(),
        ));
    }
    let text = String::from_utf8_lossy(&out.stdout);
    let entry = |line: &str| {
        let mut parts = line.split('\0');
        Some(LogEntry {
            id: parts.next()?.to_owned(),
            time: parts.next()?.parse().ok()?,
            author: parts.next()?.to_owned(),
            summary: parts.next()?.to_owned(),
            ..LogEntry::default()
        })
    };
    Ok(text.lines().filter_map(entry).collect())
}
