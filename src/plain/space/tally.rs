//! Decides whether stored bytes belong to a current file, an old version or a deleted file, and sums them up by path. Pure.
//!
//! Paths decide, and not file ids: a file that another file has replaced is an old version of its path.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::Stamp;
use cellfs_model::record::model::FileKind;

use super::parts::SpacePart;

/// The name that a file has, or had last.
#[derive(Clone, Debug)]
pub(super) struct KnownPlace {
    pub(super) parent: FileId,
    pub(super) name: EntryName,
    pub(super) kind: FileKind,
    pub(super) is_present: bool,
    /// The latest commit that is known to have changed the file while it had a name.
    pub(super) noted: Option<Stamp>,
}

/// The bytes that one path has in one part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TalliedPath {
    pub(super) part: SpacePart,
    pub(super) path: VolumePath,
    pub(super) is_directory: bool,
    pub(super) bytes: u64,
}

/// A path that some file has, or had last.
#[derive(Default)]
struct TallyNode<'a> {
    parent: usize,
    /// `None` for the root.
    name: Option<&'a EntryName>,
    is_present: bool,
    is_directory: bool,
    current_bytes: u64,
    past_bytes: u64,
}

/// See the module documentation.
pub(super) struct PathTally<'a> {
    /// The root comes first, and each directory before its entries.
    nodes: Vec<TallyNode<'a>>,
    /// `None` for a file whose directories do not lead to the root.
    by_file: HashMap<FileId, Option<usize>>,
}

impl<'a> PathTally<'a> {
    pub(super) fn new(places: &'a BTreeMap<FileId, KnownPlace>) -> Self {
        let root = TallyNode {
            is_present: true,
            ..TallyNode::default()
        };
        let mut nodes = vec![root];
        let mut by_file = HashMap::with_capacity(places.len() + 1);
        by_file.insert(FileId::ROOT, Some(0));
        let mut by_name = HashMap::with_capacity(places.len());
        let mut below = Vec::new();
        for id in places.keys() {
            let mut at = *id;
            let mut found = loop {
                if let Some(known) = by_file.get(&at) {
                    break *known;
                }
                let Some(place) = places.get(&at) else {
                    break None;
                };
                // The last names of deleted directories can form a cycle, which ends at this mark.
                by_file.insert(at, None);
                below.push((at, place));
                at = place.parent;
            };
            while let Some((id, place)) = below.pop() {
                let Some(parent) = found else { continue };
                let index = *by_name.entry((parent, &place.name)).or_insert_with(|| {
                    nodes.push(TallyNode {
                        parent,
                        name: Some(&place.name),
                        ..TallyNode::default()
                    });
                    nodes.len() - 1
                });
                nodes[index].is_present |= place.is_present;
                nodes[index].is_directory |= place.kind == FileKind::Dir;
                found = Some(index);
                by_file.insert(id, found);
            }
        }

        // A file that has lost its first name lives on under a hard link.
        for (id, link) in places.iter().filter(|(_, place)| place.is_present) {
            if let Some(target) = link.kind.link_target()
                && !places.get(&target).is_some_and(|place| place.is_present)
            {
                by_file.insert(target, by_file[id]);
            }
        }
        Self { nodes, by_file }
    }

    /// Adds the bytes of a version, and returns the part to which they belong.
    pub(super) fn add(&mut self, file: FileId, is_current: bool, bytes: u64) -> SpacePart {
        let index = self.by_file.get(&file).copied().flatten();
        match index.map(|index| &mut self.nodes[index]) {
            Some(node) if is_current => {
                node.current_bytes += bytes;
                SpacePart::Current
            }
            Some(node) => {
                node.past_bytes += bytes;
                if node.is_present {
                    SpacePart::OldVersions
                } else {
                    SpacePart::Deleted
                }
            }
            None if is_current => SpacePart::Current,
            None => SpacePart::Deleted,
        }
    }

    /// Returns up to `limit` paths for each part, largest first. A deleted directory stands for all that it held.
    pub(super) fn into_largest(mut self, limit: usize) -> Vec<TalliedPath> {
        for index in (1..self.nodes.len()).rev() {
            let parent = self.nodes[index].parent;
            if !self.nodes[index].is_present && !self.nodes[parent].is_present {
                let bytes = std::mem::take(&mut self.nodes[index].past_bytes);
                self.nodes[parent].past_bytes += bytes;
            }
        }

        let mut largest = Vec::new();
        for part in [
            SpacePart::Current,
            SpacePart::OldVersions,
            SpacePart::Deleted,
        ] {
            let bytes_of = |node: &TallyNode<'_>| match (part, node.is_present) {
                (SpacePart::Current, _) => node.current_bytes,
                (SpacePart::OldVersions, true) | (SpacePart::Deleted, false) => node.past_bytes,
                _ => 0,
            };
            let sizes = self.nodes.iter().map(bytes_of).enumerate();
            let sizes = sizes.filter(|(_, bytes)| *bytes > 0);
            let mut sizes = Vec::from_iter(sizes.map(|(index, bytes)| (Reverse(bytes), index)));
            if sizes.len() > limit {
                sizes.select_nth_unstable(limit);
                sizes.truncate(limit);
            }
            sizes.sort_unstable();
            for (Reverse(bytes), index) in sizes {
                largest.push(TalliedPath {
                    part,
                    path: self.path_of(index),
                    is_directory: self.nodes[index].is_directory,
                    bytes,
                });
            }
        }
        largest
    }

    fn path_of(&self, mut index: usize) -> VolumePath {
        let mut names = Vec::new();
        while let Some(name) = self.nodes[index].name {
            names.push(name.clone());
            index = self.nodes[index].parent;
        }
        names.reverse();
        VolumePath::from_names(&names)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(n: u64) -> FileId {
        match n {
            0 => FileId::ROOT,
            n => FileId { branch: 7, n },
        }
    }

    /// Takes the file, its directory, its name, its kind and whether it is present.
    fn places(rows: &[(u64, u64, &str, FileKind, bool)]) -> BTreeMap<FileId, KnownPlace> {
        let mut all = BTreeMap::new();
        for &(file, parent, name, kind, is_present) in rows {
            let place = KnownPlace {
                parent: id(parent),
                name: EntryName::new(name).unwrap(),
                kind,
                is_present,
                noted: None,
            };
            all.insert(id(file), place);
        }
        all
    }

    fn largest(tally: PathTally<'_>) -> Vec<String> {
        let describe = |row: TalliedPath| format!("{:?} {} {}", row.part, row.path, row.bytes);
        tally.into_largest(2).into_iter().map(describe).collect()
    }

    #[test]
    fn a_replaced_file_is_an_old_version_and_a_deleted_directory_is_one_path() {
        let places = places(&[
            (1, 9, "a", FileKind::File, false),
            (2, 3, "a", FileKind::File, true),
            (3, 0, "docs", FileKind::Dir, true),
            (4, 5, "x", FileKind::File, false),
            (5, 6, "2020", FileKind::Dir, false),
            (6, 3, "scans", FileKind::Dir, false),
            (7, 6, "y", FileKind::File, false),
            (8, 0, "small", FileKind::File, false),
            (9, 0, "docs", FileKind::Dir, false),
            (10, 0, "smaller", FileKind::File, false),
        ]);
        let mut tally = PathTally::new(&places);
        assert_eq!(tally.add(id(2), true, 5), SpacePart::Current);
        assert_eq!(tally.add(id(2), false, 1), SpacePart::OldVersions);
        assert_eq!(tally.add(id(1), false, 2), SpacePart::OldVersions);
        for (file, bytes) in [(4, 10), (7, 20), (8, 25), (10, 24)] {
            assert_eq!(tally.add(id(file), false, bytes), SpacePart::Deleted);
        }
        let expected = [
            "Current docs/a 5",
            "OldVersions docs/a 3",
            "Deleted docs/scans 30",
            "Deleted small 25",
        ];
        assert_eq!(largest(tally), expected);
    }

    #[test]
    fn a_file_follows_its_remaining_link_and_a_cycle_has_no_path() {
        let places = places(&[
            (1, 0, "first", FileKind::File, false),
            (2, 0, "second", FileKind::Link(id(1)), true),
            (3, 4, "a", FileKind::Dir, false),
            (4, 3, "b", FileKind::Dir, false),
            (5, 4, "c", FileKind::File, false),
        ]);
        let mut tally = PathTally::new(&places);
        assert_eq!(tally.add(id(1), false, 3), SpacePart::OldVersions);
        assert_eq!(tally.add(id(5), false, 4), SpacePart::Deleted);
        assert_eq!(tally.add(id(99), true, 4), SpacePart::Current);
        assert_eq!(largest(tally), ["OldVersions second 3"]);
    }
}
