//! The log of a single file, followed by id across edits and renames.
//!
//! A record holds the dots of the commits that set the record's parts. The walk therefore inspects
//! only the commits named by the current and earlier records, plus commits that moved an ancestor
//! directory. While the file is absent, as before a restore, the commits that remove a name are inspected.

use std::collections::BTreeSet;
use std::sync::Arc;

use cellfs_base::id::{FileId, Oid};
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::{Dot, Stamp};
use cellfs_model::merge::git_import::PATH_BIT;
use cellfs_model::record::RecordStore;
use cellfs_model::record::model::{FileKind, FileMetadata, LwwRegister, Record};
use cellfs_model::record::state::RecordState;
use serde::Serialize;

use super::snapshot::VolumeSnapshot;
use super::{HistoryCommit, HistoryError, HistoryResult, HistoryTip, VolumeHistory};

/// A commit's effect on a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct FileHistoryEvent {
    /// The content commit, usable with git and cellfs. If the content did not change, the record
    /// commit, usable only with cellfs.
    pub id: String,
    /// When, in seconds since 1970.
    pub time: i64,
    /// The id of the authoring node.
    pub node: String,
    /// The node's name at the time (empty if unknown), or the git author of a pushed commit.
    pub author: String,
    /// The subject line of a pushed commit.
    pub message: Option<String>,
    /// `created`, `edited`, `moved`, `mode`, `owner`, `time`, `deleted`, `restored`. Where the
    /// history is cut, `snapshot` marks a version whose own commit is gone.
    pub what: Vec<&'static str>,
    /// The path after the commit, or the last path of a deleted file.
    pub path: VolumePath,
    /// The previous path of a moved file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<VolumePath>,
    /// The type and the blob of the file after the commit.
    #[serde(skip)]
    pub content: Option<(FileKind, Oid)>,
}

/// A file's record and path at a commit, with the dots that determine the record and path.
struct FileAtCommit {
    record: Record,
    path: VolumePath,
    dots: BTreeSet<Dot>,
    /// The dots that set the location of the file or of an ancestor.
    places: BTreeSet<Dot>,
}

fn file_at(
    src: RecordStore<'_>,
    state: &RecordState,
    id: FileId,
) -> HistoryResult<Option<FileAtCommit>> {
    let Some(record) = state.record(src, id)? else {
        return Ok(None);
    };
    let Some(place) = record.name_entry() else {
        return Ok(None);
    };
    let mut places: BTreeSet<Dot> = BTreeSet::new();
    let mut at = Some(record.clone());
    let mut visited = BTreeSet::new();
    while let Some(r) = at.take() {
        let Some(l) = r.visible_location().filter(|_| visited.insert(r.id)) else {
            break;
        };
        places.insert(l.stamp.dot());
        at = state.record(src, l.parent)?;
    }

    let f = &record.fields;
    let fields = [f.mode.map(|m| m.stamp), f.mtime.map(|m| m.stamp)];
    let owner = [f.uid.map(|u| u.stamp), f.gid.map(|g| g.stamp)];
    let content = record.visible_versions().iter().map(|c| c.stamp);
    let stamps = content.chain(fields.into_iter().chain(owner).flatten());
    let mut dots: BTreeSet<Dot> = stamps.map(Stamp::dot).collect();
    dots.extend(&places);
    Ok(Some(FileAtCommit {
        path: state.directory_path(src, place.parent)?.join(&place.name),
        record,
        dots,
        places,
    }))
}

/// Walk state for a followed file.
struct FollowedFile {
    id: FileId,
    /// The file was absent at the last inspected commit.
    absent: bool,
    /// Index of the last event if `restored`. The event becomes `created` if nothing older is
    /// found.
    restored_at: Option<usize>,
    done: bool,
}

impl FollowedFile {
    /// Returns whether the branch of a commit has allocated the file's id.
    fn is_from_branch_of(&self, stamp: Stamp) -> bool {
        self.id.branch & PATH_BIT == 0 && self.id.branch == stamp.branch.0
    }
}

impl VolumeHistory {
    /// Returns the events of the file at `path`, newest first. For a vacant path, follows the last
    /// file at the path.
    ///
    /// # Errors
    /// Fails if the path never existed or is a directory.
    pub fn file_log(
        &self,
        current: &HistoryTip,
        path: &VolumePath,
        limit: usize,
    ) -> HistoryResult<Vec<FileHistoryEvent>> {
        let ids = self
            .ids_at(current, path)
            .map_err(|error| self.blame_cut(current, error))?;
        if limit == 0 {
            return Ok(Vec::new());
        }
        let src = self.source(&*current.stage);
        let mut wanted = BTreeSet::new();
        let mut tracks = Vec::new();
        for id in ids {
            let seen = file_at(src, &current.state, id)?;
            tracks.push(FollowedFile {
                id,
                absent: seen.is_none(),
                restored_at: None,
                done: false,
            });
            wanted.extend(seen.into_iter().flat_map(|s| s.dots));
        }

        let mut out: Vec<FileHistoryEvent> = Vec::new();
        let tips = self.tips_with_snapshots(current)?;
        let mut walk = self.walk_outlines(&tips);
        let tips = BTreeSet::from_iter(tips);
        let local_tips = self.local_history().tips;
        while let Some(step) = walk.next()? {
            let open = |t: &FollowedFile| !t.done && (out.len() < limit || t.restored_at.is_some());
            if !tracks.iter().any(open) {
                break;
            }
            // The commits that lead from here to the cut may be missing, and so may their dots.
            if local_tips.contains(&step.id) {
                for track in &mut tracks {
                    let found = file_at(src, &self.load_commit(&step.id)?.state, track.id)?;
                    track.absent |= found.is_none();
                    wanted.extend(found.into_iter().flat_map(|entry| entry.dots));
                }
            }
            let named = wanted.contains(&step.stamp.dot());
            for t in tracks.iter_mut().filter(|t| !t.done) {
                let may_find = t.absent && (step.removes_names || tips.contains(&step.id));
                if named || may_find || step.lacks_parents {
                    self.inspect_commit(&self.load_commit(&step.id)?, t, &mut wanted, &mut out)?;
                }
                if t.is_from_branch_of(step.stamp) && (step.births < t.id.n || step.stamp.seq == 1)
                {
                    // The id was not allocated in any older commit.
                    t.done = true;
                }
            }
        }

        // A file's earliest appearance is a creation.
        for at in tracks.iter().filter_map(|t| t.restored_at) {
            if let Some(w) = out.get_mut(at).and_then(|e| e.what.first_mut()) {
                *w = "created";
            }
        }
        out.truncate(limit);
        Ok(out)
    }

    fn inspect_commit(
        &self,
        step: &Arc<HistoryCommit>,
        t: &mut FollowedFile,
        wanted: &mut BTreeSet<Dot>,
        out: &mut Vec<FileHistoryEvent>,
    ) -> HistoryResult<()> {
        let stage = self.stage();
        let src = self.source(&*stage);
        let after = file_at(src, &step.state, t.id)?;
        let mut before = Vec::new();
        // Unknown if the previous commit of the branch is hidden behind that of another node.
        let mut last_births = (step.stamp.seq == 1).then_some(0);
        for p in &step.frontier {
            let p = self.load_commit(p)?;
            if p.stamp.branch == step.stamp.branch {
                last_births = Some(p.births);
            }
            before.push(file_at(src, &p.state, t.id)?);
        }

        let all_had = !before.is_empty() && before.iter().all(Option::is_some);
        let none_had = before.iter().all(Option::is_none);
        for s in before.iter().flatten() {
            wanted.extend(&s.dots);
        }

        let was = before.iter().flatten().next();
        let version = after
            .as_ref()
            .and_then(|after| after.record.visible_versions().first());
        let content = version.map(|version| (version.kind, version.blob));
        let (what, path, from) = match &after {
            Some(current)
                if step.lacks_parents
                    && version.is_some_and(|version| {
                        version.stamp != step.stamp || !version.replaces.is_empty()
                    }) =>
            {
                wanted.extend(&current.dots);
                t.absent = false;
                // The oldest entry for the same content stands for all kept states that have it.
                out.pop_if(|last| last.what == ["snapshot"] && last.content == content);
                (vec!["snapshot"], current.path.clone(), None)
            }
            None if all_had => {
                t.absent = false;
                let Some(was) = was else { return Ok(()) };
                (vec!["deleted"], was.path.clone(), None)
            }
            None => {
                t.absent = none_had;
                return Ok(());
            }
            Some(current) if none_had => {
                t.absent = true;
                wanted.extend(&current.dots);
                let born = t.is_from_branch_of(step.stamp)
                    && last_births.is_some_and(|last| t.id.n > last);
                t.done |= born;
                let what = if born { "created" } else { "restored" };
                (vec![what], current.path.clone(), None)
            }
            Some(current) => {
                t.absent = false;
                wanted.extend(&current.dots);
                let (what, from) = classify_changes(step.stamp.dot(), current, &before);
                if what.is_empty() {
                    return Ok(());
                }
                (what, current.path.clone(), from)
            }
        };
        t.restored_at = (what == ["restored"]).then_some(out.len());
        let id = self.display_id(step)?;
        let (author, message) = match self.client_author_and_subject(id) {
            Some(client) => (client.author, Some(client.subject)),
            None => (self.node_name(step), None),
        };
        out.push(FileHistoryEvent {
            content,
            id: id.to_string(),
            time: self.time_of(step.stamp).seconds(),
            node: step.node.to_string(),
            author,
            message,
            what,
            path,
            from,
        });
        Ok(())
    }

    /// Returns the ids of the files currently or most recently at a path.
    fn ids_at(&self, current: &HistoryTip, path: &VolumePath) -> HistoryResult<Vec<FileId>> {
        let mut entry = self.current_snapshot(current).find(path)?;
        if entry.is_none()
            && let Some(past) = self.last_snapshot_with(current, path)?
        {
            entry = past.find(path)?;
        }
        match entry {
            None => Err(HistoryError::NoPath(path.clone())),
            Some(entry) if entry.dir.is_some() => Err(HistoryError::NotFile(path.clone())),
            Some(entry) => Ok(Vec::from_iter(entry.id)),
        }
    }

    /// Returns the newest snapshot in which a path exists.
    pub(super) fn last_snapshot_with(
        &self,
        current: &HistoryTip,
        path: &VolumePath,
    ) -> HistoryResult<Option<VolumeSnapshot>> {
        let mut walk = self.walk(&self.tips_with_snapshots(current)?);
        let mut last: Option<Oid> = None;
        while let Some(step) = walk.try_next()? {
            // Most commits do not change the name trie.
            if last.replace(step.state.names) == Some(step.state.names) {
                continue;
            }
            let past = self.merged_snapshot(&[step.id])?;
            if past.find(path)?.is_some() {
                return Ok(Some(past));
            }
        }
        Ok(None)
    }
}

/// Classifies a commit's changes to an existing file.
fn classify_changes(
    own: Dot,
    current: &FileAtCommit,
    before: &[Option<FileAtCommit>],
) -> (Vec<&'static str>, Option<VolumePath>) {
    let mut what = Vec::new();
    let was: Vec<&FileAtCommit> = before.iter().flatten().collect();
    let mut from = None;
    if current.places.contains(&own) && !was.iter().any(|w| w.path == current.path) {
        what.push("moved");
        from = was.first().map(|w| w.path.clone());
    }

    let is_new = |blob: &Oid| {
        let all = was.iter().flat_map(|w| w.record.visible_versions());
        !all.into_iter().any(|c| c.blob == *blob)
    };
    let is_dir = current.record.is_dir();
    let fields = &current.record.fields;
    let mut own_content = current
        .record
        .content
        .iter()
        .filter(|c| c.stamp.dot() == own);
    if !is_dir && own_content.any(|c| is_new(&c.blob) || c.replaces.len() > 1) {
        what.push("edited");
    }
    if is_set(own, fields, &was, |f| f.mode) {
        what.push("mode");
    }
    if is_set(own, fields, &was, |f| f.uid) || is_set(own, fields, &was, |f| f.gid) {
        what.push("owner");
    }
    if is_set(own, fields, &was, |f| f.mtime) && what.is_empty() && !is_dir {
        what.push("time");
    }
    (what, from)
}

/// Returns whether the commit `own` gave a field a value that the field had in no parent.
fn is_set<T: PartialEq>(
    own: Dot,
    fields: &FileMetadata,
    parents: &[&FileAtCommit],
    field: fn(&FileMetadata) -> Option<LwwRegister<T>>,
) -> bool {
    let mut before = parents
        .iter()
        .filter_map(|parent| field(&parent.record.fields));
    field(fields)
        .is_some_and(|now| now.stamp.dot() == own && before.all(|before| before.value != now.value))
}
