//! Computes the objects reachable from a set of commits but missing on a peer.
//!
//! Invariant: adding the result of [`missing`] to a store with the closure of `have` completes the
//! closure of `want`. The result may include objects the peer already has, such as content restored
//! from old history, but never omits a needed object.

mod similar;

use std::cmp::Reverse;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, HashMap, HashSet, VecDeque};

pub use self::similar::find_similar;
use self::similar::{DEPTH_MAX, FILES_PER_DIRECTORY_MAX, SavedFile};
use super::links::{CommitLinks, parse_commit, parse_tag, parse_tree};
use super::objects::{CutStore, GitObject, ObjectError, ObjectKind, ObjectStore, RemovedObjects};
use crate::base::id::Oid;

/// The trees of the peer with which a commit that has lost a parent is compared.
const SPARE_BASES_MAX: usize = 8;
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

/// Walks commits until reaching history known to the peer.
struct MissingCommitWalk<'a> {
    objs: &'a dyn ObjectStore,
    links: HashMap<Oid, CommitLinks>,
    theirs: HashSet<Oid>,
    queued: HashSet<(Oid, bool)>,
    heap: BinaryHeap<(i64, bool, Reverse<Oid>)>,
    wanted_in_queue: usize,
}

impl MissingCommitWalk<'_> {
    fn push(&mut self, id: Oid, theirs: bool) -> Result<(), ObjectError> {
        if !self.queued.insert((id, theirs)) {
            return Ok(());
        }
        let time = match self.links.entry(id) {
            Entry::Occupied(known) => known.get().time,
            Entry::Vacant(unread) => match find_kind(self.objs, &id)? {
                Some(ObjectKind::Commit) | None => unread.insert(read_links(self.objs, &id)?).time,
                Some(_) => return Ok(()),
            },
        };
        if !theirs {
            self.wanted_in_queue += 1;
        }
        // On equal times, visit the peer's commits first to list fewer redundant commits.
        self.heap.push((time, theirs, Reverse(id)));
        Ok(())
    }

    /// Returns the commits reachable from the wanted commits but not from the peer's commits.
    fn run(&mut self) -> Result<Vec<Oid>, ObjectError> {
        let mut ours = Vec::new();
        let mut oldest = i64::MAX;
        while let Some((time, theirs, Reverse(id))) = self.heap.pop() {
            if self.wanted_in_queue == 0 && (!theirs || time < oldest) {
                break;
            }
            if theirs {
                self.theirs.insert(id);
            } else {
                self.wanted_in_queue -= 1;
                if self.theirs.contains(&id) {
                    continue;
                }
                ours.push(id);
                oldest = oldest.min(time);
            }
            let parents = self.links.get(&id).map(|l| l.parents.clone());
            for p in parents.unwrap_or_default() {
                self.push(p, theirs)?;
            }
        }
        ours.retain(|c| !self.theirs.contains(c));
        Ok(ours)
    }

    /// Returns the trees of the peer's first commits and of their parents.
    fn spare_bases(&self, have: &[Oid]) -> Result<Vec<Oid>, ObjectError> {
        let known = have.iter().filter_map(|id| Some((id, self.links.get(id)?)));
        let commits = known.flat_map(|(id, links)| links.parents.iter().rev().chain([id]));
        let trees = commits.map(|id| Ok(read_links(self.objs, id)?.tree));
        trees.take(SPARE_BASES_MAX).collect()
    }

    /// Sorts commits topologically, parents first.
    fn parents_first(&self, commits: &[Oid], ours: &HashSet<Oid>) -> Vec<Oid> {
        let mut out = Vec::with_capacity(commits.len());
        let mut visited = HashSet::new();
        // Start with the oldest commit to keep the path to visited commits short.
        let mut stack: Vec<(Oid, bool)> = commits.iter().map(|c| (*c, false)).collect();
        while let Some((id, parents_done)) = stack.pop() {
            if parents_done {
                out.push(id);
            } else if visited.insert(id) {
                stack.push((id, true));
                let parents = self.links.get(&id).map_or(&[][..], |l| &l.parents);
                let new = parents
                    .iter()
                    .filter(|p| ours.contains(*p) && !visited.contains(*p));
                stack.extend(new.map(|p| (*p, false)));
            }
        }
        out
    }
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
    missing_with_predecessors(objs, want, have, &RemovedObjects::default()).map(|it| it.ids)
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
    let mut walk = MissingCommitWalk {
        objs,
        links: HashMap::new(),
        theirs: HashSet::new(),
        queued: HashSet::new(),
        heap: BinaryHeap::new(),
        wanted_in_queue: 0,
    };
    let mut scratch = Vec::new();
    for id in have {
        if let Some(c) = peel(objs, *id, &mut scratch)? {
            walk.push(c, true)?;
        }
    }
    let known_tags: HashSet<Oid> = scratch.into_iter().collect();
    let mut tags = Vec::new();
    let mut plain = Vec::new();
    for id in want {
        let c = peel(objs, *id, &mut tags)?.ok_or(ObjectError::Missing(*id))?;
        if find_kind(objs, &c)? == Some(ObjectKind::Commit) {
            walk.push(c, false)?;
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
        their_roots.extend(bases.iter().filter(|it| it.1).map(|it| it.0));
        trees.compare(objs, l.tree, &bases, l.parents.first().copied())?;
    }
    for id in plain {
        match find_kind(objs, &id)?.ok_or(ObjectError::Missing(id))? {
            ObjectKind::Tree => trees.compare(objs, id, &[], None)?,
            _ => trees.listed.extend(trees.seen.insert(id).then_some(id)),
        }
    }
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
    /// Objects referenced by the peer's trees read so far.
    old: HashSet<Oid>,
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
    let entries = parse_tree(id, &data)?.into_iter();
    let stored = entries.filter(|e| e.kind != ObjectKind::Commit);
    Ok(stored.map(|e| (e.name.to_vec(), (e.id, e.kind))).collect())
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
                .extend(bases.first().map(|it| (new, it.0)));
            let mut old = Vec::new();
            for (b, theirs) in &bases {
                let e = read_entries(objs, b)?;
                if *theirs {
                    self.old.insert(*b);
                    self.old.extend(e.values().map(|(id, _)| *id));
                }
                old.push((e, *theirs));
            }
            let mut changed = Vec::new();
            let entries = read_entries(objs, &new)?;
            if bases.is_empty() {
                self.placed_trees.push(new);
                self.placed_entries += entries.len();
            }
            for (name, (id, kind)) in entries {
                let before =
                    (old.iter()).filter_map(|(base, theirs)| Some((*base.get(&name)?, *theirs)));
                if before.clone().any(|((old_id, _), _)| old_id == id) {
                    continue;
                }
                let mut before = before
                    .filter(|(entry, _)| entry.1 == kind)
                    .map(|(entry, theirs)| (entry.0, theirs));
                if kind == ObjectKind::Tree {
                    let trees: Vec<_> = before.collect();
                    let above = path.as_ref().filter(|it| it.len() < DEPTH_MAX);
                    stack.push((id, trees, above.map(|it| [&it[..], &[name]].concat())));
                } else if self.seen.insert(id) {
                    self.listed.push(id);
                    self.predecessors.extend(before.next().map(|it| (id, it.0)));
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

    /// Adds to `old` what the peer has elsewhere, so that a moved or copied directory is not sent again.
    /// The work is proportional to the directories at new paths, so a large volume is searched in part.
    fn find_moved(&mut self, objs: &dyn ObjectStore, their_roots: Vec<Oid>) {
        let moved = self.placed_trees.iter().filter(|id| self.old.contains(*id));
        let mut queue: VecDeque<Oid> = moved.copied().chain(their_roots).collect();
        let placed: HashSet<Oid> = self.placed_trees.iter().copied().collect();
        let (mut budget, mut visited) =
            (self.placed_entries * SEARCHED_PER_NEW_ENTRY, HashSet::new());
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
    match o.kind {
        ObjectKind::Blob => {}
        ObjectKind::Tag => out.push(parse_tag(id, &o.data)?.0),
        ObjectKind::Commit => {
            let c = parse_commit(id, &o.data)?;
            out.push(c.tree);
            out.extend(c.parents);
        }
        ObjectKind::Tree => {
            let all = parse_tree(id, &o.data)?.into_iter();
            out.extend(all.filter(|e| e.kind != ObjectKind::Commit).map(|e| e.id));
        }
    }
    Ok(())
}

/// Checks connectivity: every object reachable from `want` or `new` must be in `new` or `held`.
///
/// Objects in `held` must have a complete closure, and `objs` must contain the new objects. New
/// objects unreachable from `want` are checked too, because later checks trust every stored object.
///
/// # Errors
/// Reports the first missing or malformed object.
pub fn verify(
    objs: &dyn ObjectStore,
    held: &dyn ObjectStore,
    want: &[Oid],
    new: &BTreeSet<Oid>,
) -> Result<(), ObjectError> {
    verify_around(objs, held, want, new, &RemovedObjects::default()).map(drop)
}

/// Like [`verify`], but excuses the `removed` objects. Returns the new commits that lack a parent.
///
/// # Errors
/// See [`verify`].
pub fn verify_around(
    objs: &dyn ObjectStore,
    held: &dyn ObjectStore,
    want: &[Oid],
    new: &BTreeSet<Oid>,
    removed: &RemovedObjects,
) -> Result<BTreeSet<Oid>, ObjectError> {
    let mut shallow = BTreeSet::new();
    let roots = new.iter().chain(want);
    let mut stack: Vec<(Oid, Option<ObjectKind>)> = roots.map(|id| (*id, None)).collect();
    let mut seen = HashSet::new();
    while let Some((id, expected)) = stack.pop() {
        if !seen.insert((id, expected)) {
            continue;
        }
        if !new.contains(&id) {
            if held.has(&id)? || expected == Some(ObjectKind::Blob) && removed.blobs.contains(&id) {
                continue;
            }
            return Err(ObjectError::Missing(id));
        }
        if expected == Some(ObjectKind::Blob) && !objs.may_be_non_blob(&id) {
            // The blob was hashed on receipt and has no structure to check.
            continue;
        }
        let o = objs.find(&id)?.ok_or(ObjectError::Missing(id))?;
        if expected.is_some_and(|k| k != o.kind) {
            let expected = "of the kind declared by its parent";
            return Err(ObjectError::malformed(&id, expected, o.kind));
        }
        match o.kind {
            ObjectKind::Blob => {}
            ObjectKind::Tag => {
                let (target, kind) = parse_tag(&id, &o.data)?;
                stack.push((target, Some(kind)));
            }
            ObjectKind::Commit => {
                let l = read_links(objs, &id)?;
                stack.push((l.tree, Some(ObjectKind::Tree)));
                for parent in l.parents {
                    if removed.edges.contains(&(id, parent))
                        && !new.contains(&parent)
                        && !held.has(&parent)?
                    {
                        shallow.insert(id);
                    } else {
                        stack.push((parent, Some(ObjectKind::Commit)));
                    }
                }
            }
            ObjectKind::Tree => {
                super::check::tree(&id, &o.data)?;
                for (child, kind) in read_entries(objs, &id)?.into_values() {
                    stack.push((child, Some(kind)));
                }
            }
        }
    }
    Ok(shallow)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::git::objects::MemoryStore;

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

    fn commit(m: &MemoryStore, t: Oid, parents: &[Oid], time: u64) -> Oid {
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
        let (a, b, c) = (blob(&m, "a"), blob(&m, "b"), blob(&m, "c"));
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
    fn moved_and_copied_directories_are_not_listed_again() {
        let m = MemoryStore::default();
        let dir = |entries: &[(&str, Oid)]| {
            let entries: Vec<_> = entries.iter().map(|it| ("40000", it.0, it.1)).collect();
            tree(&m, &entries)
        };
        let (photo, note) = (blob(&m, "photo"), blob(&m, "note"));
        let album = tree(&m, &[("100644", "p", photo)]);
        let (year, extended) = (
            dir(&[("album", album)]),
            tree(&m, &[("100644", "n", note), ("100644", "p", photo)]),
        );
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
            let (a, b) = (blob(&m, a), blob(&m, b));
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
