//! Finds the paths at which commits have certain blobs, and tells a purged file's other names from
//! other files.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use cellfs_base::id::Oid;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_commits::VolumeResult;
use cellfs_commits::view::{HeadInfo, View};
use cellfs_model::record::commit::{has_seen, join_seen};
use cellfs_model::record::git_tree::GITLINK;
use cellfs_model::record::model::Record;
use cellfs_model::record::state::RecordState;
use cellfs_model::record::tree_difference::{DifferingEntry, walk_difference};
use cellfs_model::record::{RecordResult, RecordStore, commit, conflict, git_commit, trie};
use cellfs_programs::saves::names::is_unfinished_name;
use cellfs_storage::git::objects::ObjectStore;

use crate::kept::{contents_of, walk_records};
use crate::select::logs_of;
use crate::{HistoryRemover, git_blob};

/// A pushed commit can repeat a directory so often that the commit has more paths than memory holds.
const DIRECTORY_REPEATS_MAX: u32 = 10_000;

/// A blob at a path.
pub(crate) type PlacedBlob = (VolumePath, Oid);

/// The changes of one commit to the wanted blobs.
#[derive(Debug, Default)]
pub(crate) struct BlobChanges {
    pub(crate) added: Vec<PlacedBlob>,
    /// The path has other content afterwards.
    pub(super) replaced: Vec<PlacedBlob>,
    /// The path has no file afterwards.
    pub(super) deleted: Vec<PlacedBlob>,
}

/// Returns whether a path is at or below `target`, or is a conflict copy or a log of `target`.
pub fn is_within(path: &VolumePath, target: &VolumePath) -> bool {
    path.starts_with(target)
        || logs_of(target).contains(path)
        || conflict::strip_marks(path).starts_with(target)
}

/// Returns whether a path has a name that programs give to a file which they rename when it is complete.
pub(super) fn is_temporary(path: &VolumePath) -> bool {
    let name = path.names().pop();
    name.is_some_and(|name| is_unfinished_name(name.as_bytes()))
}

/// Returns the stored path of each name of a file.
fn list_paths(
    src: RecordStore<'_>,
    state: &RecordState,
    record: &Record,
) -> RecordResult<Vec<VolumePath>> {
    let mut paths = Vec::new();
    for entry in state.name_entries(src, record)? {
        paths.push(state.directory_path(src, entry.parent)?.join(&entry.name));
    }
    Ok(paths)
}

/// Compares two trees. Without `old`, every wanted blob of `new` counts as added.
pub(crate) fn compare_trees(
    objs: &dyn ObjectStore,
    old: Option<Oid>,
    new: Oid,
    wanted: &HashSet<Oid>,
) -> RecordResult<BlobChanges> {
    let mut changes = BlobChanges::default();
    let mut repeats = HashMap::new();
    let enters = |trees| {
        let count = repeats.entry(trees).or_insert(0_u32);
        *count += 1;
        *count <= DIRECTORY_REPEATS_MAX
    };
    for entry in walk_difference(objs, [old, Some(new)], enters) {
        let DifferingEntry { path, files, .. } = entry?;
        let ids = files.map(|file| Some(file.filter(|file| file.mode != GITLINK)?.id));
        let [before, after] = ids.map(|id| id.filter(|id| ids[0] != ids[1] && wanted.contains(id)));
        let place = |id| {
            let names = path.split(|byte| *byte == b'/').flat_map(EntryName::new);
            (VolumePath::from_names(&Vec::from_iter(names)), id)
        };
        let left = match ids[1] {
            Some(_) => &mut changes.replaced,
            None => &mut changes.deleted,
        };
        left.extend(before.map(place));
        changes.added.extend(after.map(place));
    }
    Ok(changes)
}

/// Returns every place that the commits add.
pub(super) fn added_by(commits: &[BlobChanges]) -> BTreeSet<PlacedBlob> {
    commits
        .iter()
        .flat_map(|commit| &commit.added)
        .cloned()
        .collect()
}

/// Returns the places outside a purged path that are only other names of the purged files. There are two cases: a file
/// that was renamed to the path, like an editor's temporary file, and a file that was renamed from the path and then
/// deleted, like an editor's backup. The first case applies only to the places that `may_be_source` accepts.
pub(super) fn find_other_names(
    commits: &[BlobChanges],
    is_purged: impl Fn(&PlacedBlob) -> bool,
    may_be_source: impl Fn(&PlacedBlob) -> bool,
) -> BTreeSet<PlacedBlob> {
    let deleted: HashSet<&PlacedBlob> = commits.iter().flat_map(|commit| &commit.deleted).collect();
    let mut names = BTreeSet::new();
    loop {
        let count = names.len();
        for commit in commits {
            let is_own = |place: &&PlacedBlob| is_purged(place) || names.contains(*place);
            let arrived = commit.added.iter().filter(is_own);
            let arrived: HashSet<Oid> = arrived.map(|(_, blob)| *blob).collect();
            let left = commit.deleted.iter().chain(&commit.replaced);
            let left: HashSet<Oid> = left
                .filter(|place| is_purged(place))
                .map(|(_, blob)| *blob)
                .collect();
            let sources = commit
                .deleted
                .iter()
                .filter(|place| arrived.contains(&place.1) && may_be_source(place));
            let backups = commit.added.iter();
            let backups = backups
                .filter(|(_, blob)| left.contains(blob))
                .filter(|place| deleted.contains(place));
            let found = sources.chain(backups).filter(|place| !is_purged(place));
            names.extend(found.cloned());
        }
        if names.len() == count {
            return names;
        }
    }
}

impl HistoryRemover {
    /// Compares each commit with files to its first parent. Does the same for the commit's exported form.
    pub(super) fn trace_blobs(
        &self,
        view: &View,
        commits: impl IntoIterator<Item = Oid>,
        wanted: &HashSet<Oid>,
    ) -> VolumeResult<Vec<BlobChanges>> {
        let objs = &*view.stage;
        let mut all = Vec::new();
        for content in commits {
            let exported = self.export.known(content)?.map(|(exported, _)| exported);
            for id in std::iter::once(content).chain(exported.filter(|id| *id != content)) {
                let commit = git_commit::read(objs, &id)?;
                if commit.is_internal() {
                    continue;
                }
                let parent = commit.parents.first().map(|id| git_commit::read(objs, id));
                let base = parent.transpose()?.filter(|parent| !parent.is_internal());
                let changes = compare_trees(objs, base.map(|base| base.tree), commit.tree, wanted)?;
                if changes.added.len() + changes.replaced.len() + changes.deleted.len() > 0 {
                    all.push(changes);
                }
            }
        }
        Ok(all)
    }

    /// Returns the wanted blobs with which files were created or moved, in the commits that the `informed` heads have
    /// not seen. Only the records show that, because a tree has no sign of a file that was removed and created again.
    pub(super) fn list_placed_files(
        &self,
        view: &View,
        informed: &[HeadInfo],
        wanted: &HashSet<Oid>,
    ) -> VolumeResult<Vec<PlacedBlob>> {
        let objs = &*view.stage;
        let src = self.store.source(view);
        let seen = join_seen(informed.iter().map(|head| head.seen.as_slice()));
        let walk = walk_records(objs, view.head_ids(), |late| {
            has_seen(&seen, late.stamp.dot())
        })?;
        let empty = trie::empty::<Record>(src)?;
        let mut places = Vec::new();
        for late in &walk.passed {
            let parent = late.frontier.first().map(|id| commit::state_of(objs, id));
            let parent = parent.transpose()?;
            let before = parent.as_ref().map_or(empty, |parent| parent.ids);
            src.visit_changed([before, late.state.ids], |_, earlier, record| {
                let Some(record) = record else { return Ok(()) };
                let mut blobs = Vec::new();
                for (kind, blob) in contents_of(record) {
                    blobs.push(git_blob(objs, kind, blob)?);
                }
                blobs.retain(|blob| wanted.contains(blob));
                if blobs.is_empty() {
                    return Ok(());
                }

                let mut paths = list_paths(src, &late.state, record)?;
                let mut locations = record.location.iter();
                if !locations.any(|location| location.stamp.dot() == late.stamp.dot()) {
                    // The file has kept its directory, but that directory may have moved.
                    let Some((parent, earlier)) = parent.as_ref().zip(earlier) else {
                        return Ok(());
                    };
                    let former = list_paths(src, parent, earlier)?;
                    paths.retain(|path| !former.contains(path));
                }
                for blob in blobs {
                    places.extend(paths.iter().map(|path| (path.clone(), blob)));
                }
                Ok(())
            })?;
        }
        Ok(places)
    }

    /// Returns the places that the branches and tags have now, each with one such ref. Leaves out
    /// the default branch.
    pub(super) fn places_in_refs(
        &self,
        view: &View,
        wanted: &HashSet<Oid>,
    ) -> VolumeResult<BTreeMap<PlacedBlob, String>> {
        let objs = &*view.stage;
        let mut places = BTreeMap::new();
        let mut previous = None;
        for (name, entry) in &self.store.ref_table(view)?.visible {
            let Some(tip) = cellfs_storage::git::closure::peeled_commit(objs, entry.to)? else {
                continue;
            };
            let tree = git_commit::read(objs, &tip)?.tree;
            for place in compare_trees(objs, previous.replace(tree), tree, wanted)?.added {
                places.entry(place).or_insert_with(|| name.clone());
            }
        }
        Ok(places)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(text: &str) -> VolumePath {
        VolumePath::new(text.as_bytes()).unwrap()
    }

    /// Each commit is a list of words: `+path` adds the blob, `~path` replaces it, `-path` deletes it.
    fn other_names(commits: &[&str]) -> Vec<String> {
        let parse = |words: &&str| {
            let mut changes = BlobChanges::default();
            for (sign, name) in words.split(' ').map(|word| word.split_at(1)) {
                let list = match sign {
                    "+" => &mut changes.added,
                    "~" => &mut changes.replaced,
                    _ => &mut changes.deleted,
                };
                list.push((path(name), Oid::from([1; 20])));
            }
            changes
        };
        let commits: Vec<_> = commits.iter().map(parse).collect();
        let names = find_other_names(
            &commits,
            |place| is_within(&place.0, &path("key")),
            |place| is_temporary(&place.0),
        );
        names.iter().map(|name| name.0.to_string()).collect()
    }

    #[test]
    fn temporary_files_are_other_names_but_copies_are_not() {
        let renames = ["+essay", "-essay +a.tmp", "-a.tmp +b.tmp", "-b.tmp +key"];
        assert_eq!(other_names(&renames), ["a.tmp", "b.tmp"]);
        assert_eq!(other_names(&["+key", "~key +key~", "-key~"]), ["key~"]);
        for other_file in [
            &["+copy", "+key"][..],
            &["+copy", "~copy +key"],
            &["+essay", "-essay +key"],
            &["+copy", "+key", "-copy"],
            &["+key", "+copy", "-copy"],
            &["+key", "-key +moved"],
            &["+key", "-key +moved", "~moved"],
        ] {
            assert_eq!(other_names(other_file), [""; 0], "{other_file:?}");
        }
    }

    #[test]
    fn conflict_copy_belongs_to_its_file() {
        assert!(is_within(
            &path("d/a.conflict-01234567.txt"),
            &path("d/a.txt")
        ));
        assert!(!is_within(&path("d/a.txt2"), &path("d/a.txt")));
    }
}
