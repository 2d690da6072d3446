//! Tells the later versions of the files that a purge has listed from new documents at the purged path. Pure.
//!
//! Invariant: content that the trace cannot connect with a listed version counts as a new document.

use std::collections::{HashMap, HashSet};

use cellfs_base::id::Oid;
use cellfs_base::path::VolumePath;
use cellfs_model::merge::similarity::{WriteMethod, is_edit, is_text};
use cellfs_model::record::conflict;
use cellfs_programs::{DATABASE_MAGIC, JOURNAL_MAGIC, database_name};
use cellfs_storage::chunk::pointer::parse_pointer;

use super::places::{BlobChanges, PlacedBlob, added_by, is_temporary, is_within};

/// The starts of a rollback journal, of a write-ahead log in both byte orders, and of the log's index.
const LOG_MAGICS: [&[u8]; 4] = [
    &JOURNAL_MAGIC,
    &[0x37, 0x7f, 0x06, 0x82],
    &[0x37, 0x7f, 0x06, 0x83],
    &[0x18, 0xe2, 0x2d, 0x00],
];

/// Returns the bytes of a blob, if the node can read them.
pub(super) type BlobReader<'a> = &'a dyn Fn(Oid) -> Option<Vec<u8>>;

/// The changes of a history, by what the author of a purge knew of them.
#[derive(Debug, Default)]
pub(super) struct TracedHistory {
    /// The history of the heads that have seen the purge.
    pub(super) known: Vec<BlobChanges>,
    /// The commits that those heads have seen and cut off.
    pub(super) cut: Vec<BlobChanges>,
    /// All other commits.
    pub(super) late: Vec<BlobChanges>,
    /// The content with which the late commits have created or moved files. Trees show such a file as an edit if its
    /// name has had another file just before.
    pub(super) placed: Vec<PlacedBlob>,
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

/// Returns the places to which a commit brings the content of a file that had another name, and no temporary one.
fn list_moved_documents(commit: &BlobChanges) -> Vec<PlacedBlob> {
    let mut sources: HashMap<Oid, Vec<VolumePath>> = HashMap::new();
    for place in commit.deleted.iter().chain(&commit.replaced) {
        if !place.1.is_empty_blob() && !is_temporary(&place.0) {
            sources.entry(place.1).or_default().push(normalize(place).0);
        }
    }
    let is_moved = |(path, blob): &PlacedBlob| {
        let mut sources = sources.get(blob).into_iter().flatten();
        sources.any(|source| source != path)
    };
    let added = commit.added.iter().map(normalize);
    added.filter(is_moved).collect()
}

/// Returns whether content that has taken the name of a file consists largely of that file's content.
fn resembles(old: &[u8], new: &[u8]) -> bool {
    // Pointers resemble each other, and a short file can be part of any long document.
    parse_pointer(new).is_none()
        && new.len() <= 2 * old.len()
        && is_edit(old, new, WriteMethod::Recreated)
}

/// Follows files through the late commits.
struct FileFollower<'a> {
    read: BlobReader<'a>,
    /// [`TracedHistory::placed`], without the marks of conflict copies.
    placed: HashSet<PlacedBlob>,
    /// The result of [`list_moved_documents`] for all commits, because a merge shows such a move as a plain edit.
    moved_documents: HashSet<PlacedBlob>,
}

impl FileFollower<'_> {
    /// Returns whether the content at `place` is an edit of the content `old`, which it has replaced.
    fn is_edit_of(&self, old: Oid, place: &PlacedBlob) -> bool {
        if self.moved_documents.contains(place) {
            return false;
        }
        if !self.placed.contains(place) {
            return true;
        }
        // Some editors save by creating the file again, so only the content tells a save from a new document.
        match ((self.read)(old), (self.read)(place.1)) {
            (Some(old), Some(new)) => resembles(&old, &new),
            _ => false,
        }
    }

    /// Returns the further places to which a commit takes the files that have one of `versions`.
    fn follow_commit(
        &self,
        commit: &BlobChanges,
        versions: &HashSet<PlacedBlob>,
    ) -> Vec<PlacedBlob> {
        let added: HashSet<PlacedBlob> = commit.added.iter().map(normalize).collect();
        // A file that only yields its name in a conflict is neither edited nor moved.
        let has_left = |place: &&PlacedBlob| {
            let place = normalize(place);
            versions.contains(&place) && !added.contains(&place)
        };

        let replaced = commit.replaced.iter().filter(has_left);
        let replaced: HashMap<VolumePath, Oid> = replaced.cloned().collect();
        let replaced_blobs: HashSet<Oid> = replaced.values().copied().collect();
        let deleted = commit.deleted.iter().filter(has_left);
        let mut moved: HashSet<Oid> = deleted.map(|(_, blob)| *blob).collect();
        // Every empty file has this blob.
        moved.retain(|blob| !blob.is_empty_blob());

        let mut continued = Vec::new();
        for shown in &commit.added {
            let place = normalize(shown);
            if versions.contains(&place) {
                continue;
            }
            // A listed backup can get the previous version of its document.
            let is_backup = !place.1.is_empty_blob() && replaced_blobs.contains(&place.1);
            let old = replaced.get(&shown.0);
            if moved.contains(&place.1)
                || old.is_some_and(|old| is_backup || self.is_edit_of(*old, &place))
            {
                continued.push(place);
            }
        }
        continued
    }
}

/// Returns the path of the database whose journal or log would be at `path`.
fn database_of(path: &VolumePath) -> Option<VolumePath> {
    let mut names = path.names();
    let database = database_name(&names.pop()?)?;
    Some(VolumePath::from_names(&names).join(&database))
}

/// Returns whether two contents are a database of SQLite and its journal or log. An encrypted or large file does not
/// show what it is, so the mark of one of the two is enough.
fn is_database_with_log(database: &[u8], log: &[u8]) -> bool {
    let may_be_of_database = |bytes: &[u8]| !is_text(bytes) || parse_pointer(bytes).is_some();
    let has_mark = database.starts_with(DATABASE_MAGIC)
        || LOG_MAGICS.iter().any(|magic| log.starts_with(magic));
    has_mark && may_be_of_database(database) && may_be_of_database(log)
}

/// Returns the paths of `versions` that have none of the `strangers`.
fn list_undisputed(
    versions: &HashSet<PlacedBlob>,
    strangers: &[PlacedBlob],
) -> HashSet<VolumePath> {
    let mut paths: HashSet<VolumePath> = versions.iter().map(|(path, _)| path.clone()).collect();
    for (path, _) in strangers {
        paths.remove(path);
    }
    paths
}

impl ListedFiles {
    /// Follows the files that had the listed `blobs` at `target` through their edits and moves. The trace must include
    /// the empty blob, because a save can begin with a truncation.
    pub(super) fn follow(
        target: &VolumePath,
        blobs: HashSet<Oid>,
        trace: &TracedHistory,
        read: BlobReader<'_>,
    ) -> Self {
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
        let follower = FileFollower {
            read,
            placed: trace.placed.iter().map(normalize).collect(),
            moved_documents: trace.late.iter().flat_map(list_moved_documents).collect(),
        };
        loop {
            let count = versions.len();
            for commit in &trace.late {
                let continued = follower.follow_commit(commit, &versions);
                versions.extend(continued);
            }
            if versions.len() == count {
                break;
            }
        }

        let hidden: HashSet<PlacedBlob> = hidden.into_iter().collect();
        let mut strangers = list_inside(&trace.late);
        strangers.retain(|place| !versions.contains(place) && !hidden.contains(place));

        let databases = list_undisputed(&versions, &strangers);
        let is_log = |(path, blob): &PlacedBlob| {
            let Some(database) = database_of(path).filter(|path| databases.contains(path)) else {
                return false;
            };
            let own = versions.iter().filter(|(path, _)| *path == database);
            let mut contents = own.filter_map(|(_, blob)| read(*blob));
            read(*blob)
                .is_some_and(|log| contents.any(|content| is_database_with_log(&content, &log)))
        };
        let (logs, strangers): (Vec<_>, Vec<_>) = strangers.into_iter().partition(is_log);
        versions.extend(logs);

        let paths = list_undisputed(&versions, &strangers);
        versions.extend(hidden);
        Self {
            blobs,
            versions,
            paths,
        }
    }

    /// Returns whether content at a path belongs to a listed file. That includes the file's merged text, the form in
    /// which clones get the file, and the logs of a database.
    pub(super) fn contains(&self, path: &VolumePath, blob: Oid) -> bool {
        let path = conflict::strip_marks(path);
        self.blobs.contains(&blob)
            || self.paths.contains(&path)
            || self.versions.contains(&(path, blob))
    }
}

#[cfg(test)]
mod tests {
    use cellfs_storage::git::objects::{ObjectKind, id_of};

    use super::*;

    /// Parses `path=content`.
    fn parse_place(text: &str) -> PlacedBlob {
        let (path, content) = text.split_once('=').unwrap();
        let path = VolumePath::new(path.as_bytes()).unwrap();
        (path, id_of(ObjectKind::Blob, content.as_bytes()))
    }

    /// Parses commits, which `;` separates. In each word, `+` adds a place, `~` replaces it and `-` deletes it.
    /// `*` adds the place as a file that is created or moved there.
    fn parse_commits(text: &str) -> Vec<BlobChanges> {
        let parse = |commit: &str| {
            let mut changes = BlobChanges::default();
            for (sign, place) in commit.split_whitespace().map(|word| word.split_at(1)) {
                let list = match sign {
                    "+" | "*" => &mut changes.added,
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
            (
                "",
                "+d/a-journal=n +d/a-wal=\0",
                "",
                "d/a-journal=n d/a-wal=\0",
            ),
            ("", "~d/a=key *d/a=n; ~d/a=n +d/a=m", "", "d/a=n d/a=m"),
            ("", "~d/a=key *d/a=; ~d/a= +d/a=n", "", "d/a=n"),
            ("", "~d/a=key *d/a=key2", "d/a=key2", ""),
            ("", "~d/a=key *d/a=keyboards", "", "d/a=keyboards"),
            ("", "*essay=n; -essay=n ~d/a=key +d/a=n", "", "d/a=n"),
            ("", "-essay=n ~d/a=key +d/a=n; ~d/a=key +d/a=n", "", "d/a=n"),
            ("", "*a.tmp=1; -a.tmp=1 ~d/a=key +d/a=1", "d/a=1", ""),
            (
                "",
                "~d/a=key +d/a=1 +d/a.conflict-01234567=n",
                "d/a=1",
                "d/a.conflict-01234567=n",
            ),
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
            let words = Vec::from_iter(late.split([' ', ';']).filter(|word| !word.is_empty()));
            let placed = words.iter().filter_map(|word| word.strip_prefix('*'));
            let read = |blob: Oid| {
                let word = words
                    .iter()
                    .find(|word| parse_place(&word[1..]).1 == blob)?;
                Some(word.split_once('=')?.1.as_bytes().to_vec())
            };
            let trace = TracedHistory {
                placed: placed.map(parse_place).collect(),
                known: parse_commits("+d/a=key"),
                cut: parse_commits(cut),
                late: parse_commits(late),
            };
            let target = VolumePath::new(b"d").unwrap();
            let files =
                ListedFiles::follow(&target, [parse_place("d/a=key").1].into(), &trace, &read);
            for (places, goes) in [(gone, true), (spared, false)] {
                for (path, blob) in places.split_whitespace().map(parse_place) {
                    assert_eq!(files.contains(&path, blob), goes, "{late}: {path}");
                }
            }
        }
    }

    #[test]
    fn a_log_needs_the_mark_of_sqlite_on_itself_or_on_its_database() {
        let cases: [(&[u8], &[u8], bool); 5] = [
            (b"SQLite format 3\0", b"\0\0", true),
            (b"encrypted\0", b"\x37\x7f\x06\x82\0", true),
            (b"SQLite format 3\0", b"a diary", false),
            (b"a picture\0", b"another picture\0", false),
            (b"a text", b"\x37\x7f\x06\x82\0", false),
        ];
        for (database, log, expected) in cases {
            assert_eq!(is_database_with_log(database, log), expected, "{log:?}");
        }
    }
}
