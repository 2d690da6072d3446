//! Finds delta bases for files whose parent commit has nothing similar at the same path.
//!
//! Many programs save by writing a temporary file, or by removing the old one first, and a commit can
//! catch that moment. The old version is then beside the new one, or in a slightly older commit.
//!
//! Invariants: the result depends only on the history. A base is reachable from a parent of the file's
//! commit. The work is proportional to the size of the new files, and ends after a few misses.

use std::collections::HashMap;

use bstr::ByteSlice;
use cellfs_base::id::Oid;

use super::{MissingObjects, TreeEntryMap, read_entries, read_links};
use crate::git::objects::{ObjectKind, ObjectStore};
use crate::git::repo::BareRepo;

/// A commit with more changed files in one directory is no save.
pub(super) const FILES_PER_DIRECTORY_MAX: usize = 4;
/// Deeper files are left out, because each directory copies its path.
pub(super) const DEPTH_MAX: usize = 32;
/// A smaller file is not worth the search.
const FILE_BYTES_MIN: u64 = 16 << 10;
/// The size of one neighbor is looked up for this many bytes of the file.
const BYTES_PER_NEIGHBOR: u64 = 512;
/// The commits before the parent in which the same path is tried.
const EARLIER_COMMITS: usize = 3;
/// The neighbors of the most similar size whose content is compared.
const COMPARED_NEIGHBORS: usize = 3;
const SAMPLE_BYTES: usize = 128;
const MISSES_MAX: usize = 8;

/// A file that a commit has changed, with few others in its directory.
#[derive(Debug)]
pub(super) struct SavedFile {
    pub(super) blob: Oid,
    pub(super) parent: Oid,
    /// The names from the root, ending with that of the file.
    pub(super) path: Vec<Vec<u8>>,
}

/// Returns bases that are better than the `predecessors`. An unreadable object only costs a base.
#[must_use]
pub fn find_similar(repo: &BareRepo, missing: &MissingObjects) -> HashMap<Oid, Oid> {
    let mut found = HashMap::new();
    let mut misses = 0;
    let size = |id: &Oid| repo.size(id).unwrap_or(0);
    for file in &missing.saved_files {
        let len = size(&file.blob);
        // A commit can also catch a file right after it was created or truncated.
        let earlier_len = || missing.predecessors.get(&file.blob).map_or(0, size);
        if len < FILE_BYTES_MIN || earlier_len() >= len / 2 {
            continue;
        }
        match find_base(repo, file, len) {
            Some(base) => drop(found.insert(file.blob, base)),
            None if misses == MISSES_MAX => break,
            None => misses += 1,
        }
    }
    found
}

fn read_directory(repo: &BareRepo, root: Oid, path: &[Vec<u8>]) -> Option<TreeEntryMap> {
    let top = read_entries(repo, &root).ok()?;
    path.iter()
        .try_fold(top, |dir, name| read_entries(repo, &dir.get(name)?.0).ok())
}

fn find_base(repo: &BareRepo, file: &SavedFile, len: u64) -> Option<Oid> {
    let (name, path) = file.path.split_last()?;
    let mut commits = std::iter::successors(read_links(repo, &file.parent).ok(), |commit| {
        read_links(repo, commit.parents.first()?).ok()
    });
    let with_size_gap = |(id, kind): (Oid, ObjectKind)| {
        let size = (kind == ObjectKind::Blob).then(|| repo.size(&id).ok())??;
        let gap = size.abs_diff(len);
        (gap <= len / 4).then_some((gap, id))
    };
    let mut before = read_directory(repo, commits.next()?.tree, path).unwrap_or_default();
    // A temporary name often begins like the real one, so the nearest names come first.
    let after = before.split_off(name);
    let count = usize::try_from(len / BYTES_PER_NEIGHBOR / 2).ok()?;
    let nearest = before
        .into_values()
        .rev()
        .take(count)
        .chain(after.into_values().take(count));
    let mut neighbors: Vec<_> = nearest.filter_map(with_size_gap).collect();
    neighbors.sort_by_key(|(size_gap, _)| *size_gap);
    neighbors.truncate(COMPARED_NEIGHBORS);
    let earlier = commits
        .take(EARLIER_COMMITS)
        .filter_map(|commit| with_size_gap(*read_directory(repo, commit.tree, path)?.get(name)?));
    let mut candidates = neighbors
        .into_iter()
        .chain(earlier)
        .map(|(_, id)| id)
        .peekable();
    candidates.peek()?;
    let content = repo.get(&file.blob, ObjectKind::Blob).ok()?;
    let samples = [1, 2, 3].map(|quarter| &content[content.len() / 4 * quarter..][..SAMPLE_BYTES]);
    candidates.find(|id| {
        let other = repo.get(id, ObjectKind::Blob).unwrap_or_default();
        samples
            .iter()
            .filter(|sample| other.contains_str(sample))
            .count()
            >= 2
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::git::closure::missing_with_predecessors;
    use crate::git::objects::{RemovedObjects, id_of};

    /// Commits each state of a directory. Returns the base found for the last entry of the last state.
    fn base_after(states: &[&[(&str, &[u8])]]) -> Option<Oid> {
        let dir = tempfile::tempdir().unwrap();
        let repo = BareRepo::create(&dir.path().join("r")).unwrap();
        let mut commits = Vec::<Oid>::new();
        let put = |kind, bytes: Vec<u8>| repo.put(kind, bytes).unwrap();
        for files in states {
            let entries = files.iter().flat_map(|(name, bytes)| {
                let blob = put(ObjectKind::Blob, bytes.to_vec());
                [format!("100644 {name}\0").as_bytes(), blob.as_slice()].concat()
            });
            let inner = put(ObjectKind::Tree, entries.collect());
            let tree = put(ObjectKind::Tree, [b"40000 d\0", inner.as_slice()].concat());
            let parent = commits
                .last()
                .map(|parent| format!("parent {parent}\n"))
                .unwrap_or_default();
            let who = format!("a <a@b> {} +0000", commits.len());
            let text = format!("tree {tree}\n{parent}author {who}\ncommitter {who}\n\nm\n");
            commits.push(put(ObjectKind::Commit, text.into()));
        }

        let (have, want) = commits.split_at(commits.len() - 1);
        let missing =
            missing_with_predecessors(&repo, want, have, &RemovedObjects::default()).unwrap();
        let saved = id_of(ObjectKind::Blob, states.last()?.last()?.1);
        find_similar(&repo, &missing).remove(&saved)
    }

    #[test]
    fn old_version_is_found_however_the_file_was_saved() {
        let mut noise = vec![0; 100_000];
        blake3::Hasher::new().finalize_xof().fill(&mut noise);
        let old = &noise[..50_000];
        let other = &noise[50_010..];
        let new = &noise[10..50_000];
        let base = Some(id_of(ObjectKind::Blob, old));
        let start = &[("a", other), ("text", old)];
        assert_eq!(
            base_after(&[start, &[start[0], start[1], ("tmp1", new)]]),
            base
        );
        assert_eq!(
            base_after(&[start, &[("a", other)], &[("a", other), ("text", new)]]),
            base
        );
        assert_eq!(
            base_after(&[start, &[("text", b"")], &[("text", new)]]),
            base
        );
        assert_eq!(
            base_after(&[&[("a", other)], &[("a", other), ("text", new)]]),
            None
        );
    }
}
