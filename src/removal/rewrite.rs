//! Writes a git history anew without certain blobs.
//!
//! Invariants: an object that reaches none of the blobs keeps its id. The result depends only on
//! the objects, the blobs and the spared places, so nodes that rewrite a shared history get the same commits.

use std::collections::{HashMap, HashSet};

use bstr::ByteSlice;
use cellfs_base::id::Oid;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_model::record::git_tree::{self, TreeEntry};
use cellfs_model::record::{RecordResult, git_commit};
use cellfs_storage::git::closure;
use cellfs_storage::git::objects::{GitObject, ObjectError, ObjectKind, ObjectStore};

use super::purge::places::PlacedBlob;

/// Headers that would be false in a rewritten commit: signatures, and the links to records.
const DROPPED_HEADERS: [&[u8]; 5] = [b"tree ", b"parent ", b"gpgsig", b"mergetag ", b"cellfs-"];

/// Rewrites objects, and remembers the results.
pub(super) struct HistoryFilter<'a> {
    objs: &'a dyn ObjectStore,
    blobs: HashSet<Oid>,
    /// `None` for an object of which nothing remains.
    results: HashMap<Oid, Option<Oid>>,
    /// The paths at which a commit keeps one of the blobs, and the directories above those paths.
    spared: HashSet<PlacedBlob>,
    spared_dirs: HashSet<VolumePath>,
    /// Like `results`, for the trees at `spared_dirs`.
    placed_results: HashMap<(VolumePath, Oid), Option<Oid>>,
    /// The number of commits that got a new id.
    pub(super) rewritten_commits: u64,
}

impl<'a> HistoryFilter<'a> {
    pub(super) fn new(objs: &'a dyn ObjectStore, blobs: HashSet<Oid>) -> Self {
        let results = blobs.iter().map(|id| (*id, None)).collect();
        Self {
            objs,
            blobs,
            results,
            spared: HashSet::new(),
            spared_dirs: HashSet::new(),
            placed_results: HashMap::new(),
            rewritten_commits: 0,
        }
    }

    /// Lets commits keep blobs at certain paths.
    pub(super) fn sparing(mut self, places: impl Iterator<Item = PlacedBlob>) -> Self {
        for place in places {
            let names = place.0.names();
            let dirs = (0..names.len()).map(|len| VolumePath::from_names(&names[..len]));
            self.spared_dirs.extend(dirs);
            self.spared.insert(place);
        }
        self
    }

    /// Returns the result for a child. A child without a result cannot change.
    fn new_form(&self, id: Oid) -> Option<Oid> {
        self.results.get(&id).copied().unwrap_or(Some(id))
    }

    fn put_unless_empty(&self, entries: Vec<TreeEntry>) -> RecordResult<Option<Oid>> {
        let id = (!entries.is_empty()).then(|| git_tree::put(self.objs, entries));
        id.transpose()
    }

    /// Returns the new form of the tree at `dir`. `results` must have the tree.
    fn rewrite_dir(&mut self, dir: VolumePath, tree: Oid) -> RecordResult<Option<Oid>> {
        let plain = self.results[&tree];
        let key = (dir, tree);
        if plain == Some(tree) || !self.spared_dirs.contains(&key.0) {
            return Ok(plain);
        }
        if let Some(result) = self.placed_results.get(&key) {
            return Ok(*result);
        }

        let entries = git_tree::read(self.objs, &tree)?;
        let mut left = Vec::new();
        for entry in &entries {
            let new = match EntryName::new(entry.name.clone()).map(|name| key.0.join(&name)) {
                Ok(path) if entry.is_tree() => self.rewrite_dir(path, entry.id)?,
                Ok(path) if self.spared.contains(&(path.clone(), entry.id)) => Some(entry.id),
                _ => self.new_form(entry.id),
            };
            left.extend(new.map(|id| TreeEntry {
                id,
                ..entry.clone()
            }));
        }

        let result = if left == entries {
            Some(tree)
        } else {
            self.put_unless_empty(left)?
        };
        self.placed_results.insert(key, result);
        Ok(result)
    }

    /// Returns the new form of an object, or `None` if nothing of it remains.
    pub(super) fn rewrite(&mut self, root: Oid) -> RecordResult<Option<Oid>> {
        // An explicit stack, because a history can be far deeper than the call stack.
        let mut stack = vec![root];
        while let Some(&id) = stack.last() {
            if self.results.contains_key(&id) {
                stack.pop();
                continue;
            }
            let object = self.objs.find(&id)?.ok_or(ObjectError::Missing(id))?;
            let children = self.children(id, &object)?;
            let open = stack.len();
            stack.extend(
                children
                    .iter()
                    .filter(|child| !self.results.contains_key(*child)),
            );
            if stack.len() == open {
                let mut new: Vec<_> = children.iter().map(|child| self.results[child]).collect();
                if object.kind == ObjectKind::Commit {
                    new[0] = self.rewrite_dir(VolumePath::default(), children[0])?;
                }
                let result = if children
                    .iter()
                    .zip(&new)
                    .all(|(old, new)| Some(*old) == *new)
                {
                    Some(id)
                } else {
                    self.build(id, &object, &new)?
                };
                self.results.insert(id, result);
            }
        }
        Ok(self.results[&root])
    }

    /// Lists the children that can change. A commit's tree comes first.
    fn children(&self, id: Oid, object: &GitObject) -> RecordResult<Vec<Oid>> {
        let mut children = Vec::new();
        match object.kind {
            ObjectKind::Commit => {
                let commit = git_commit::read(self.objs, &id)?;
                children.push(commit.tree);
                children.extend(commit.parents);
            }
            ObjectKind::Tree => {
                let entries = git_tree::read(self.objs, &id)?.into_iter();
                let may_change =
                    |entry: &TreeEntry| entry.is_tree() || self.blobs.contains(&entry.id);
                children.extend(entries.filter(may_change).map(|entry| entry.id));
            }
            ObjectKind::Tag | ObjectKind::Blob => closure::children(&id, object, &mut children)?,
        }
        Ok(children)
    }

    /// Writes an object whose `children` have these new forms.
    fn build(
        &mut self,
        id: Oid,
        object: &GitObject,
        children: &[Option<Oid>],
    ) -> RecordResult<Option<Oid>> {
        let data = match (object.kind, children) {
            (ObjectKind::Commit, [tree, parents @ ..]) => {
                let tree = tree.map_or_else(|| git_tree::put(self.objs, Vec::new()), Ok)?;
                let mut lines = vec![format!("tree {tree}\n")];
                for line in parents.iter().flatten().map(|id| format!("parent {id}\n")) {
                    // Two parents that differed only in purged content have become one commit.
                    if !lines.contains(&line) {
                        lines.push(line);
                    }
                }
                self.rewritten_commits += 1;
                let rest = without_dropped_headers(&object.data);
                [lines.concat().into_bytes(), rest].concat()
            }
            (ObjectKind::Tag, [target]) => {
                let Some(target) = target else {
                    return Ok(None);
                };
                let rest = object.data.split_once_str("\n").unwrap_or_default().1;
                // The signature covers the old target, and would be invalid.
                let unsigned = rest.rfind("\n-----BEGIN ").map_or(rest, |at| &rest[..=at]);
                [format!("object {target}\n").as_bytes(), unsigned].concat()
            }
            _ => {
                let entries = git_tree::read(self.objs, &id)?.into_iter();
                let left = entries.filter_map(|entry| {
                    self.new_form(entry.id).map(|id| TreeEntry { id, ..entry })
                });
                return self.put_unless_empty(left.collect());
            }
        };
        Ok(Some(self.objs.put(object.kind, data)?))
    }
}

fn without_dropped_headers(commit: &[u8]) -> Vec<u8> {
    let (headers, message) = commit.split_at(commit.find("\n\n").map_or(commit.len(), |at| at + 1));
    let mut out = Vec::new();
    let mut is_dropped = false;
    for line in headers.lines_with_terminator() {
        // A line that starts with a space continues the header before it.
        if !line.starts_with(b" ") {
            is_dropped = DROPPED_HEADERS.iter().any(|name| line.starts_with(name));
        }
        if !is_dropped {
            out.extend_from_slice(line);
        }
    }
    [&out, message].concat()
}

#[cfg(test)]
mod tests {
    use cellfs_model::record::git_tree::{FILE, TREE};
    use cellfs_storage::git::objects::MemoryStore;

    use super::*;

    #[test]
    fn later_commits_and_tags_lose_the_blob_and_their_signatures() {
        let objs = MemoryStore::default();
        let put = |kind, text: String| objs.put(kind, text.into_bytes()).unwrap();
        let tree = |entries: &[(u32, &str, Oid)]| {
            let entry = |(mode, name, id): &(u32, &str, Oid)| TreeEntry {
                mode: *mode,
                name: (*name).into(),
                id: *id,
            };
            git_tree::put(&objs, entries.iter().map(entry).collect()).unwrap()
        };
        let [public, secret] =
            ["public", "secret"].map(|text| put(ObjectKind::Blob, text.to_owned()));
        let clean = tree(&[(FILE, "a", public)]);
        let leaky = tree(&[
            (FILE, "a", public),
            (TREE, "d", tree(&[(FILE, "s", secret)])),
        ]);
        let who = "author A <a@b> 1 +0000\ncommitter A <a@b> 1 +0000\n";
        let signed = format!("{who}gpgsig first\n second\nencoding latin1\n\nparent x\n");
        let first = put(ObjectKind::Commit, format!("tree {clean}\n{signed}"));
        let second = put(
            ObjectKind::Commit,
            format!("tree {leaky}\nparent {first}\n{signed}"),
        );
        let tag = |id, signature| {
            put(
                ObjectKind::Tag,
                format!("object {id}\ntype commit\ntag v\n\nnote\n{signature}"),
            )
        };

        let mut filter = HistoryFilter::new(&objs, HashSet::from([secret]));
        let expected = put(
            ObjectKind::Commit,
            format!("tree {clean}\nparent {first}\n{who}encoding latin1\n\nparent x\n"),
        );
        let signature = "-----BEGIN PGP SIGNATURE-----\nx\n";
        assert_eq!(
            filter.rewrite(tag(second, signature)).unwrap(),
            Some(tag(expected, ""))
        );
        assert_eq!(filter.rewrite(first).unwrap(), Some(first));
        assert_eq!(filter.rewrite(secret).unwrap(), None);
        assert_eq!(filter.rewritten_commits, 1);
    }
}
