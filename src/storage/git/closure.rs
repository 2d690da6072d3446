//! Computes the objects reachable from a set of commits but missing on a peer.
//!
//! Invariant: adding the result of [`missing`] to a store with the closure of `have` completes the
//! closure of `want`. The result may include objects the peer already has, such as content restored
//! from old history, but never omits a needed object.

mod commit_walk;
mod similar;
mod verify;

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;

use self::commit_walk::MissingCommitWalk;
pub use self::similar::find_similar;
use self::similar::{DEPTH_MAX, FILES_PER_DIRECTORY_MAX, SavedFile};
pub use self::verify::verify;
pub(super) use self::verify::{ClosureGaps, find_gaps};
use cellfs_base::id::Oid;

use super::id_filter::IdFilter;
use super::links::{CommitLinks, TreeCursor, parse_commit, parse_tag, parse_tree};
use super::objects::{CutStore, GitObject, ObjectError, ObjectKind, ObjectStore, RemovedObjects};

/// The entries of the peer's trees that are searched for each entry of a directory at a new path.
const SEARCHED_PER_NEW_ENTRY: usize = 200;

fn find_kind(objs: &dyn ObjectStore, id: &Oid) -> Result<Option<ObjectKind>, ObjectError> {
    Ok(objs.find(id)?.map(|object| object.kind))
}

fn read_links(objs: &dyn ObjectStore, id: &Oid) -> Result<CommitLinks, ObjectError> {
    let mut links = parse_commit(id, &objs.get(id, ObjectKind::Commit)?)?;
    let count = links.parents.len();
    links
        .parents
        .retain(|parent| !objs.hides_parent(id, parent));
    links.is_shallow = links.parents.len() < count;
    Ok(links)
}

/// Follows annotated tags to the final target, appending the visited tags to `tags`.
fn peel(objs: &dyn ObjectStore, id: Oid, tags: &mut Vec<Oid>) -> Result<Option<Oid>, ObjectError> {
    let mut at = id;
    while let Some(object) = objs.find(&at)? {
        if object.kind != ObjectKind::Tag {
            return Ok(Some(at));
        }
        tags.push(at);
        at = parse_tag(&at, &object.data)?.0;
    }
    Ok(None)
}

/// Resolves `id` through any tags to a commit. Returns `None` if the target is not a commit.
///
/// # Errors
/// Fails if a tag or the target is malformed or missing.
pub fn peeled_commit(objs: &dyn ObjectStore, id: Oid) -> Result<Option<Oid>, ObjectError> {
    let at = match peel(objs, id, &mut Vec::new()) {
        // Only blobs are purged, and an earlier value of a tag may be one.
        Err(ObjectError::Purged(_)) => return Ok(None),
        peeled => peeled?.ok_or(ObjectError::Missing(id))?,
    };
    Ok((find_kind(objs, &at)? == Some(ObjectKind::Commit)).then_some(at))
}

/// Returns the objects needed to extend the closure of `have` to the closure of `want`, commits
/// before trees and blobs. Ignores unknown ids in `have`.
///
/// # Errors
/// Fails if an object reachable from `want` is missing or malformed.
pub fn missing(
    objs: &dyn ObjectStore,
    want: &[Oid],
    have: &[Oid],
) -> Result<Vec<Oid>, ObjectError> {
    missing_with_predecessors(objs, want, have, &RemovedObjects::default())
        .map(|missing| missing.ids)
}

/// The objects that a peer lacks.
#[derive(Debug, Default)]
pub struct MissingObjects {
    /// Tags, then commits, then trees and blobs with those of earlier commits first.
    pub ids: Vec<Oid>,
    /// For a tree or blob, what a parent commit has at the same path.
    pub predecessors: HashMap<Oid, Oid>,
    /// The blobs for which [`find_similar`] may look further.
    saved_files: Vec<SavedFile>,
}

/// Like [`missing`], for a history with removals. Lists purged blobs whether or not they are
/// stored, and names the objects against which deltas are small.
///
/// # Errors
/// See [`missing`].
pub fn missing_with_predecessors(
    objs: &dyn ObjectStore,
    want: &[Oid],
    have: &[Oid],
    removed: &RemovedObjects,
) -> Result<MissingObjects, ObjectError> {
    let objs: &dyn ObjectStore = &CutStore { objs, removed };
    let mut walk = MissingCommitWalk::new(objs);
    let mut scratch = Vec::new();
    for id in have {
        if let Some(c) = peel(objs, *id, &mut scratch)? {
            walk.push_theirs(c)?;
        }
    }

    let known_tags: HashSet<Oid> = scratch.into_iter().collect();
    let mut tags = Vec::new();
    let mut plain = Vec::new();
    for id in want {
        let c = peel(objs, *id, &mut tags)?.ok_or(ObjectError::Missing(*id))?;
        if find_kind(objs, &c)? == Some(ObjectKind::Commit) {
            walk.push_wanted(c)?;
        } else if !have.contains(id) {
            plain.push(c);
        }
    }

    let commits = walk.run()?;
    let mut trees = MissingTreeWalk::default();
    let ours: HashSet<Oid> = commits.iter().copied().collect();
    let mut their_roots = Vec::new();
    // A tree is compared only once, so the base trees must be listed first. In timestamp order a
    // child could precede the parent, and two trees could mutually exclude a shared entry.
    for c in walk.parents_first(&commits, &ours) {
        let Some(l) = walk.links.get(&c).cloned() else {
            continue;
        };
        let mut bases = Vec::new();
        for p in &l.parents {
            let tree = match walk.links.get(p) {
                Some(l) => l.tree,
                None => read_links(objs, p)?.tree,
            };
            bases.push((tree, !ours.contains(p)));
        }
        if l.is_shallow {
            bases.extend(walk.spare_bases(have)?.into_iter().map(|tree| (tree, true)));
        }
        their_roots.extend(
            bases
                .iter()
                .filter(|(_, is_theirs)| *is_theirs)
                .map(|(tree, _)| *tree),
        );
        trees.compare(objs, l.tree, &bases, l.parents.first().copied())?;
    }
    for id in plain {
        match find_kind(objs, &id)?.ok_or(ObjectError::Missing(id))? {
            ObjectKind::Tree => trees.compare(objs, id, &[], None)?,
            _ => trees.listed.extend(trees.seen.insert(id).then_some(id)),
        }
    }
    trees.note_known_entries()?;
    trees.find_moved(objs, their_roots);
    tags.retain(|t| !known_tags.contains(t));
    let mut all = tags;
    all.extend(commits);
    let old = trees.old;
    // A tree of the peer does not prove that the peer has a purged blob.
    let is_new = |id: &Oid| !old.contains(id) || removed.blobs.contains(id);
    all.extend(trees.listed.into_iter().filter(is_new));
    let mut once = HashSet::new();
    all.retain(|id| once.insert(*id));
    Ok(MissingObjects {
        ids: all,
        predecessors: trees.predecessors,
        saved_files: trees.saved_files,
    })
}

/// Compares trees with those of their parents, to find what a commit adds.
#[derive(Default)]
struct MissingTreeWalk {
    listed: Vec<Oid>,
    seen: HashSet<Oid>,
    /// Objects that the peer has. Complete only for those that are listed.
    old: HashSet<Oid>,
    /// The peer's trees that were compared.
    their_trees: HashMap<Oid, Arc<Vec<u8>>>,
    predecessors: HashMap<Oid, Oid>,
    saved_files: Vec<SavedFile>,
    /// The trees at paths where no base has one, and the number of their entries.
    placed_trees: Vec<Oid>,
    placed_entries: usize,
}

/// Maps a name to the id and the kind of a tree or blob. Excludes submodules.
type TreeEntryMap = BTreeMap<Vec<u8>, (Oid, ObjectKind)>;

fn read_entries(objs: &dyn ObjectStore, id: &Oid) -> Result<TreeEntryMap, ObjectError> {
    let data = objs.get(id, ObjectKind::Tree)?;
    let entries = parse_tree(id, &data);
    let stored =
        entries.filter(|parsed| !parsed.as_ref().is_ok_and(|entry| entry.kind.is_commit()));
    stored
        .map(|parsed| parsed.map(|entry| (entry.name.to_vec(), (entry.id, entry.kind))))
        .collect()
}

impl MissingTreeWalk {
    /// Lists the objects in `new` not found at the same path in any of `bases`. The flag on a base
    /// is true if the peer has the base.
    fn compare(
        &mut self,
        objs: &dyn ObjectStore,
        new: Oid,
        bases: &[(Oid, bool)],
        parent: Option<Oid>,
    ) -> Result<(), ObjectError> {
        let mut stack = vec![(new, bases.to_vec(), Some(Vec::new()))];
        while let Some((new, bases, path)) = stack.pop() {
            if bases.iter().any(|(b, _)| *b == new) || !self.seen.insert(new) {
                continue;
            }
            self.listed.push(new);
            self.predecessors
                .extend(bases.first().map(|(base, _)| (new, *base)));
            let mut old = Vec::new();
            for (base, theirs) in &bases {
                let data = objs.get(base, ObjectKind::Tree)?;
                if *theirs {
                    self.their_trees.insert(*base, data.clone());
                }
                old.push(data);
            }
            let mut cursors: Vec<_> = old.iter().map(|tree| TreeCursor(tree)).collect();
            let mut changed = Vec::new();
            let mut before = Vec::new();
            self.placed_trees.extend(bases.is_empty().then_some(new));
            let data = objs.get(&new, ObjectKind::Tree)?;
            for entry in parse_tree(&new, &data) {
                let entry = entry?;
                let id = entry.id;
                let kind = entry.kind;
                if kind == ObjectKind::Commit {
                    continue;
                }
                self.placed_entries += usize::from(bases.is_empty());
                before.clear();
                for (cursor, (_, theirs)) in cursors.iter_mut().zip(&bases) {
                    let found = cursor
                        .seek(&entry)
                        .filter(|(_, old_kind)| *old_kind == kind);
                    before.extend(found.map(|(old_id, _)| (old_id, *theirs)));
                }
                if before.iter().any(|(old_id, _)| *old_id == id) {
                    continue;
                }
                let name = entry.name.to_vec();
                let mut before = before.iter().copied();
                if kind == ObjectKind::Tree {
                    let trees: Vec<_> = before.collect();
                    let above = path.as_ref().filter(|path| path.len() < DEPTH_MAX);
                    stack.push((id, trees, above.map(|above| [&above[..], &[name]].concat())));
                } else if self.seen.insert(id) {
                    self.listed.push(id);
                    self.predecessors
                        .extend(before.next().map(|(old_id, _)| (id, old_id)));
                    changed.push((id, name));
                }
            }
            let is_save = !bases.is_empty() && changed.len() <= FILES_PER_DIRECTORY_MAX;
            if let Some((parent, path)) = parent.zip(path).filter(|_| is_save) {
                self.saved_files
                    .extend(changed.into_iter().map(|(blob, name)| {
                        let path = [&path[..], &[name]].concat();
                        SavedFile { blob, parent, path }
                    }));
            }
        }
        Ok(())
    }

    /// Adds to `old` the listed objects that the compared trees of the peer have under any name.
    fn note_known_entries(&mut self) -> Result<(), ObjectError> {
        let listed: IdFilter = self.listed.iter().copied().collect();
        for (tree, data) in std::mem::take(&mut self.their_trees) {
            self.old.insert(tree);
            for entry in parse_tree(&tree, &data) {
                let entry = entry?;
                if listed.may_contain(&entry.id) && entry.kind != ObjectKind::Commit {
                    self.old.insert(entry.id);
                }
            }
        }
        Ok(())
    }

    /// Adds to `old` what the peer has elsewhere, so that a moved or copied directory is not sent again.
    /// The work is proportional to the directories at new paths, so a large volume is searched in part.
    fn find_moved(&mut self, objs: &dyn ObjectStore, their_roots: Vec<Oid>) {
        let moved = self.placed_trees.iter().filter(|id| self.old.contains(*id));
        let mut queue: VecDeque<Oid> = moved.copied().chain(their_roots).collect();
        let placed: HashSet<Oid> = self.placed_trees.iter().copied().collect();
        let mut budget = self.placed_entries * SEARCHED_PER_NEW_ENTRY;
        let mut visited = HashSet::new();
        while budget > 0
            && let Some(tree) = queue.pop_front()
        {
            if !visited.insert(tree) {
                continue;
            }
            // An unreadable tree only costs bytes.
            let entries = read_entries(objs, &tree).unwrap_or_default();
            budget = budget.saturating_sub(entries.len());
            for (id, kind) in entries.into_values() {
                self.old.insert(id);
                if placed.contains(&id) {
                    queue.push_front(id);
                } else if kind == ObjectKind::Tree {
                    queue.push_back(id);
                }
            }
        }
    }
}

/// Appends the ids referenced by an object to `out`, excluding submodules.
///
/// # Errors
/// Fails if the object is malformed.
pub fn children(id: &Oid, o: &GitObject, out: &mut Vec<Oid>) -> Result<(), ObjectError> {
    children_among(id, o, |_| true, out)
}

/// Like [`children`], but leaves out the entries of a tree that are not `wanted`.
///
/// # Errors
/// Fails if the object is malformed.
pub fn children_among(
    id: &Oid,
    o: &GitObject,
    wanted: impl Fn(&Oid) -> bool,
    out: &mut Vec<Oid>,
) -> Result<(), ObjectError> {
    match o.kind {
        ObjectKind::Blob => {}
        ObjectKind::Tag => out.push(parse_tag(id, &o.data)?.0),
        ObjectKind::Commit => {
            let c = parse_commit(id, &o.data)?;
            out.push(c.tree);
            out.extend(c.parents);
        }
        ObjectKind::Tree => {
            for entry in parse_tree(id, &o.data) {
                let entry = entry?;
                if wanted(&entry.id) && entry.kind != ObjectKind::Commit {
                    out.push(entry.id);
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::git::objects::MemoryStore;

    fn blob(m: &MemoryStore, s: &str) -> Oid {
        m.put(ObjectKind::Blob, s.as_bytes().to_vec()).unwrap()
    }

    fn tree(m: &MemoryStore, es: &[(&str, &str, Oid)]) -> Oid {
        let mut b = Vec::new();
        for (mode, name, id) in es {
            b.extend_from_slice(format!("{mode} {name}\0").as_bytes());
            b.extend_from_slice(id.as_slice());
        }
        m.put(ObjectKind::Tree, b).unwrap()
    }

    pub(super) fn commit(m: &MemoryStore, t: Oid, parents: &[Oid], time: u64) -> Oid {
        let mut s = format!("tree {t}\n");
        for p in parents {
            s += &format!("parent {p}\n");
        }
        s += &format!("author a <a@b> {time} +0000\ncommitter a <a@b> {time} +0000\n\nm\n");
        m.put(ObjectKind::Commit, s.into_bytes()).unwrap()
    }

    #[test]
    fn lists_changed_objects_but_not_moved_blobs() {
        let m = MemoryStore::default();
        let a = blob(&m, "a");
        let b = blob(&m, "b");
        let c = blob(&m, "c");
        let sub = tree(&m, &[("100644", "x", a)]);
        let t1 = tree(&m, &[("40000", "d", sub), ("100644", "f", b)]);
        let c1 = commit(&m, t1, &[], 1);
        let t2 = tree(
            &m,
            &[("40000", "d", sub), ("100644", "g", b), ("100644", "h", c)],
        );
        let c2 = commit(&m, t2, &[c1], 1);
        let got: BTreeSet<Oid> = missing(&m, &[c2], &[c1]).unwrap().into_iter().collect();
        assert_eq!(got, BTreeSet::from([c2, t2, c]));
        let all = missing(&m, &[c2], &[]).unwrap();
        assert_eq!(all.len(), 8);
        let new: BTreeSet<Oid> = all.into_iter().collect();
        verify(&m, &MemoryStore::default(), &[c2], &new).unwrap();
        let fewer: BTreeSet<Oid> = new.iter().copied().filter(|i| *i != a).collect();
        assert!(matches!(
            verify(&m, &MemoryStore::default(), &[c2], &fewer),
            Err(ObjectError::Missing(id)) if id == a
        ));
    }

    #[test]
    fn a_missing_entry_is_found_in_every_version_of_a_history() {
        let mut random = fastrand::Rng::with_seed(1);
        let all = MemoryStore::default();
        let names = ["a", "a.b", "a0", "b", "c"];
        let mut blobs = vec![blob(&all, "first"); names.len()];
        let mut commits = Vec::new();
        for step in 0..30 {
            blobs[random.usize(..names.len())] = blob(&all, &random.u8(..12).to_string());
            let files: Vec<_> = names
                .iter()
                .zip(&blobs)
                .map(|pair| ("100644", *pair.0, *pair.1))
                .collect();
            let root = tree(
                &all,
                &[("40000", "dir", tree(&all, &files[random.usize(..2)..]))],
            );
            commits.push(commit(&all, root, commits.last().copied().as_slice(), step));
        }

        let held = MemoryStore::default();
        let head = [commits[29]];
        for id in missing(&all, &[commits[3]], &[]).unwrap() {
            held.insert(id, all.staged(&id).unwrap());
        }

        let mut new = BTreeSet::from_iter(missing(&all, &head, &[commits[3]]).unwrap());
        new.retain(|id| !held.has(id).unwrap());
        assert_eq!(
            new.len() + held.count(),
            missing(&all, &head, &[]).unwrap().len()
        );
        let check = |new: &BTreeSet<Oid>| {
            let received = MemoryStore::default();
            received.absorb(&held);
            new.iter()
                .for_each(|id| received.insert(*id, all.staged(id).unwrap()));
            verify(&received, &held, &head, new)
        };
        check(&new).unwrap();
        for id in &new {
            let fewer = new.iter().copied().filter(|other| other != id).collect();
            assert!(matches!(check(&fewer), Err(ObjectError::Missing(missing)) if missing == *id));
        }
    }

    #[test]
    fn moved_and_copied_directories_are_not_listed_again() {
        let m = MemoryStore::default();
        let dir = |entries: &[(&str, Oid)]| {
            let entries: Vec<_> = entries
                .iter()
                .map(|entry| ("40000", entry.0, entry.1))
                .collect();
            tree(&m, &entries)
        };
        let photo = blob(&m, "photo");
        let note = blob(&m, "note");
        let album = tree(&m, &[("100644", "p", photo)]);
        let year = dir(&[("album", album)]);
        let extended = tree(&m, &[("100644", "n", note), ("100644", "p", photo)]);
        let before = commit(&m, dir(&[("a", year)]), &[], 1);
        for (root, further) in [
            (dir(&[("renamed", year)]), vec![]),
            (dir(&[("a", year), ("copy", album)]), vec![]),
            (dir(&[("moved", extended)]), vec![extended, note]),
        ] {
            let after = commit(&m, root, &[before], 2);
            assert_eq!(
                missing(&m, &[after], &[before]).unwrap(),
                [vec![after, root], further].concat()
            );
        }
    }

    #[test]
    fn reverted_tree_is_complete_despite_clock_skew() {
        let m = MemoryStore::default();
        let t = |a: &str, b: &str| {
            let a = blob(&m, a);
            let b = blob(&m, b);
            tree(&m, &[("100644", "a", a), ("100644", "b", b)])
        };
        let c1 = commit(&m, t("old", "1"), &[], 5);
        let c2 = commit(&m, t("new", "1"), &[c1], 5);
        // The author's clock runs behind.
        let c3 = commit(&m, t("new", "2"), &[c2], 1);
        let c4 = commit(&m, t("new", "1"), &[c3], 1);
        let merge = commit(&m, t("new", "3"), &[c4, c2], 9);
        let all: BTreeSet<Oid> = missing(&m, &[merge], &[]).unwrap().into_iter().collect();
        verify(&m, &MemoryStore::default(), &[merge], &all).unwrap();
    }

    #[test]
    fn skips_side_branches_known_to_the_peer() {
        let m = MemoryStore::default();
        let t = |n: u32| tree(&m, &[("100644", "f", blob(&m, &n.to_string()))]);
        let root = commit(&m, t(0), &[], 1);
        let left = commit(&m, t(1), &[root], 1);
        let right = commit(&m, t(2), &[root], 1);
        let merge = commit(&m, t(3), &[left, right], 1);
        let top = commit(&m, t(4), &[merge], 1);
        let got = missing(&m, &[top], &[left, right]).unwrap();
        assert_eq!(got.len(), 6, "two commits with a tree and a blob each");
        assert!(missing(&m, &[left], &[top]).unwrap().is_empty());
    }
}
