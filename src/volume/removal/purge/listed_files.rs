//! Tells the later versions of the files that a purge has listed from new documents at the purged path. Pure.
//!
//! Invariant: content that the trace cannot connect with a listed version counts as a new document.

use std::collections::{HashMap, HashSet};

use cellfs_base::id::Oid;
use cellfs_base::path::VolumePath;
use cellfs_model::merge::databases::database_name;
use cellfs_model::record::conflict;
use cellfs_storage::git::objects::{ObjectKind, id_of};

use super::places::{BlobChanges, PlacedBlob, added_by, is_within};

/// The changes of a history, by what the author of a purge knew of them.
#[derive(Debug, Default)]
pub(super) struct TracedHistory {
    /// The history of the heads that have seen the purge.
    pub(super) known: Vec<BlobChanges>,
    /// The commits that those heads have seen and cut off.
    pub(super) cut: Vec<BlobChanges>,
    /// All other commits.
    pub(super) late: Vec<BlobChanges>,
}

/// What a purge of a whole path may take from that path. A conflict copy counts under the name of its file.
#[derive(Debug)]
pub(super) struct ListedFiles {
    /// The content that the purge has listed.
    blobs: HashSet<Oid>,
    /// The versions of the listed files, and the versions that a cut has hidden from the list.
    versions: HashSet<PlacedBlob>,
    /// The paths at which the late commits have had no other file than a listed one.
    paths: HashSet<VolumePath>,
}

fn normalize(place: &PlacedBlob) -> PlacedBlob {
    (conflict::strip_marks(&place.0), place.1)
}

/// Returns the places to which a commit takes the files that have one of `versions`.
fn follow_commit(commit: &BlobChanges, versions: &HashSet<PlacedBlob>) -> Vec<PlacedBlob> {
    let added: HashSet<PlacedBlob> = commit.added.iter().map(normalize).collect();
    // A file that only yields its name in a conflict is neither edited nor moved.
    let has_left = |place: &PlacedBlob| versions.contains(place) && !added.contains(place);

    let replaced = commit.replaced.iter().map(normalize).filter(has_left);
    let edited: HashSet<VolumePath> = replaced.map(|(path, _)| path).collect();
    let deleted = commit.deleted.iter().map(normalize).filter(has_left);
    let mut moved: HashSet<Oid> = deleted.map(|(_, blob)| blob).collect();
    // Every empty file has this blob.
    moved.remove(&id_of(ObjectKind::Blob, b""));

    let continued = added
        .iter()
        .filter(|(path, blob)| edited.contains(path) || moved.contains(blob));
    continued.cloned().collect()
}

/// Returns the path of the database whose journal or log would be at `path`.
fn database_of(path: &VolumePath) -> Option<VolumePath> {
    let mut names = path.names();
    let database = database_name(&names.pop()?)?;
    Some(VolumePath::from_names(&names).join(&database))
}

impl ListedFiles {
    /// Follows the files that had the listed `blobs` at `target` through their edits and moves. The trace must include
    /// the empty blob, because a save can begin with a truncation.
    pub(super) fn follow(target: &VolumePath, blobs: HashSet<Oid>, trace: &TracedHistory) -> Self {
        let list_inside = |commits: &[BlobChanges]| {
            let mut places = added_by(commits);
            places.retain(|(path, _)| is_within(path, target));
            Vec::from_iter(places.iter().map(normalize))
        };
        let hidden = list_inside(&trace.cut);
        let mut versions = HashSet::from_iter(list_inside(&trace.known));
        versions.extend(hidden.iter().cloned());
        versions.retain(|(_, blob)| blobs.contains(blob));

        // A late edit can build on a version of a listed file that the cut has hidden.
        let listed: HashSet<VolumePath> = versions.iter().map(|(path, _)| path.clone()).collect();
        let bases = hidden.iter().filter(|(path, _)| listed.contains(path));
        versions.extend(bases.cloned());
        loop {
            let count = versions.len();
            for commit in &trace.late {
                let continued = follow_commit(commit, &versions);
                versions.extend(continued);
            }
            if versions.len() == count {
                break;
            }
        }

        let mut is_undisputed: HashMap<VolumePath, bool> = HashMap::new();
        is_undisputed.extend(versions.iter().map(|(path, _)| (path.clone(), true)));
        versions.extend(hidden);
        for place in list_inside(&trace.late) {
            if !versions.contains(&place) {
                is_undisputed.insert(place.0, false);
            }
        }
        is_undisputed.retain(|_, is_undisputed| *is_undisputed);
        Self {
            blobs,
            versions,
            paths: is_undisputed.into_keys().collect(),
        }
    }

    /// Returns whether content at a path belongs to a listed file. That includes the file's merged text, the form in
    /// which clones get the file, and the logs of a database.
    pub(super) fn contains(&self, path: &VolumePath, blob: Oid) -> bool {
        let path = conflict::strip_marks(path);
        self.blobs.contains(&blob)
            || self.paths.contains(&path)
            || database_of(&path).is_some_and(|database| self.paths.contains(&database))
            || self.versions.contains(&(path, blob))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `path=content`.
    fn parse_place(text: &str) -> PlacedBlob {
        let (path, content) = text.split_once('=').unwrap();
        let path = VolumePath::new(path.as_bytes()).unwrap();
        (path, id_of(ObjectKind::Blob, content.as_bytes()))
    }

    /// Parses commits, which `;` separates. In each word, `+` adds a place, `~` replaces it and `-` deletes it.
    fn parse_commits(text: &str) -> Vec<BlobChanges> {
        let parse = |commit: &str| {
            let mut changes = BlobChanges::default();
            for (sign, place) in commit.split_whitespace().map(|word| word.split_at(1)) {
                let list = match sign {
                    "+" => &mut changes.added,
                    "~" => &mut changes.replaced,
                    _ => &mut changes.deleted,
                };
                list.push(parse_place(place));
            }
            changes
        };
        text.split(';').map(parse).collect()
    }

    #[test]
    fn a_purge_takes_the_edits_of_listed_files_and_no_new_document() {
        // The commits that a cut hid, the late commits, the places that go, and those that stay.
        let cases = [
            ("", "+d/new=n", "", "d/new=n"),
            ("", "~d/a=key +d/a=1; ~d/a=1 +d/a=2", "d/a=1 d/a=2", ""),
            ("", "~d/a=key +d/a=; ~d/a= +d/a=1", "d/a=1", ""),
            ("", "-d/a=key +d/b=key; ~d/b=key +d/b=1", "d/b=1", ""),
            ("", "+d/b=key; ~d/b=key +d/b=n", "d/b=key", "d/b=n"),
            ("", "-d/a=key; +d/a=n", "", "d/a=n"),
            ("", "~d/a=key +d/a=1; -d/a=1; +d/a=n", "d/a=1", "d/a=n"),
            ("", "+d/new=n; ~d/a=key +d/a=n", "d/a=n", "d/new=n"),
            ("", "+d/a-wal=1 +d/b-wal=n", "d/a-wal=1", "d/b-wal=n"),
            (
                "",
                "+d/a=n; ~d/a=key +d/a=n +d/a.conflict-01234567=key",
                "",
                "d/a=n",
            ),
            ("+d/a=old", "~d/a=old +d/a=1", "d/a=old d/a=1", ""),
            ("+d/b=old", "~d/b=old +d/b=n", "d/b=old", "d/b=n"),
        ];
        for (cut, late, gone, spared) in cases {
            let trace = TracedHistory {
                known: parse_commits("+d/a=key"),
                cut: parse_commits(cut),
                late: parse_commits(late),
            };
            let target = VolumePath::new(b"d").unwrap();
            let files = ListedFiles::follow(&target, [parse_place("d/a=key").1].into(), &trace);
            for (places, goes) in [(gone, true), (spared, false)] {
                for (path, blob) in places.split_whitespace().map(parse_place) {
                    assert_eq!(files.contains(&path, blob), goes, "{late}: {path}");
                }
            }
        }
    }
}
