//! Removes from exported commits the files that were committed before their `.gitignore` pattern.
//!
//! The functions are pure, visit changed directories only, and never change the newest tree. The walks keep explicit
//! stacks because trees can be thousands of levels deep.

use std::collections::{BTreeSet, HashMap, HashSet};

use cellfs_base::id::Oid;
use cellfs_model::record::commit_graph::CommitGraph;
use cellfs_model::record::{RecordResult, git_commit};
use cellfs_programs::saves::names::is_temporary_name;
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};

use super::commits::{ANONYMOUS_MESSAGE, rewrite};
use super::former_rules::DirectoryWithRules;
use super::generated;
use super::listing::{
    self, ATTRIBUTES_FILE, DirectoryPath, IGNORE_FILE, ListedObject, TreeListing, join,
};
use super::rules::DirectoryRules;
use super::tree::ExportFindings;

/// The number of random characters at the end of the names of rsync's temporary files.
const RANDOM_SUFFIX_LEN: usize = 6;

/// A version of a file that a commit has, and that no parent of the commit has.
pub(super) struct AddedFile {
    pub(super) name: Vec<u8>,
    pub(super) blob: Oid,
    pub(super) commit: Oid,
}

/// The changes of a range of commits to one directory.
#[derive(Default)]
pub(super) struct DirectoryChanges {
    pub(super) added: Vec<AddedFile>,
    /// Temporary names that went while a hidden file changed. That file may be gone by now.
    pub(super) hidden_saves: HashSet<Vec<u8>>,
    /// The latest tree of the directory that has a `.gitignore`.
    pub(super) last_with_rules: Option<Oid>,
}

/// A directory of the newest commit, which may lack the directory.
pub(super) struct NewestDirectory {
    pub(super) path: DirectoryPath,
    content: TreeListing,
    exported: TreeListing,
    rules: DirectoryRules,
    /// `content` is from an earlier commit.
    is_gone: bool,
}

impl NewestDirectory {
    /// Whether clones have no file of this name.
    pub(super) fn is_absent(&self, name: &[u8]) -> bool {
        self.exported.get(name).is_none_or(ListedObject::is_tree)
    }

    pub(super) fn is_hidden(&self, name: &[u8]) -> bool {
        self.is_absent(name) && self.rules.ignores_file(name)
    }

    /// Lists the blobs of the files that clones lack, also while the `.gitignore` that named them is missing.
    pub(super) fn hidden_blobs(&self) -> impl Iterator<Item = Oid> {
        let is_withheld =
            |name: &[u8]| self.is_hidden(name) || !self.is_gone && self.is_absent(name);
        let hidden = self
            .content
            .iter()
            .filter(move |(name, _)| is_withheld(name));
        hidden.filter_map(|(_, entry)| (!entry.is_tree()).then_some(entry.id))
    }
}

/// The versions of files that the newest rules ignore, in commits whose own rules do not.
#[derive(Default)]
pub(super) struct LeakedFiles {
    /// Names and blobs by directory. Every directory above such a file has an entry too.
    files: HashMap<DirectoryPath, HashSet<(Vec<u8>, Oid)>>,
    /// The commits that add such a version.
    adding_commits: HashSet<Oid>,
    /// Each tree without the leaked files, and the number of removed files.
    cleaned: HashMap<(DirectoryPath, Oid), (Oid, usize)>,
}

impl LeakedFiles {
    /// Examines exported `commits`, children first, by the rules of the content tree `content`,
    /// which exports as the tree `exported`.
    pub(super) fn find(
        objects: &dyn ObjectStore,
        commits: &[Oid],
        content: Oid,
        exported: Oid,
    ) -> RecordResult<Self> {
        let changes = read_changes(objects, commits)?;
        let mut leaks = Self::default();
        let last_with_rules = |changed: &DirectoryChanges| changed.last_with_rules;
        let trees = [content, exported];
        visit_directories(objects, &changes, last_with_rules, trees, |dir, changed| {
            let mut ignored = select_ignored(objects, &changed.added, dir)?;
            ignored.extend(changed.added.iter().filter(|file| {
                changed.hidden_saves.contains(&file.name) && dir.is_absent(&file.name)
            }));
            for files in ignored.chunk_by(|a, b| a.commit == b.commit) {
                // A file that is exported against its commit's own rules is tracked.
                let root = git_commit::read(objects, &files[0].commit)?.tree;
                let own = DirectoryWithRules::read(objects, root, &dir.path)?.rules;
                for file in files.iter().filter(|file| !own.ignores_file(&file.name)) {
                    leaks.insert(&dir.path, file);
                }
            }
            Ok(())
        })?;
        Ok(leaks)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    fn insert(&mut self, path: &[Vec<u8>], file: &AddedFile) {
        if !self.files.contains_key(path) {
            for depth in 0..path.len() {
                self.files.entry(path[..depth].to_vec()).or_default();
            }
        }
        let files = self.files.entry(path.to_vec()).or_default();
        files.insert((file.name.clone(), file.blob));
        self.adding_commits.insert(file.commit);
    }

    /// Writes copies of `commits`, children first, without the files. Returns the copy of `tip`.
    pub(super) fn remove_from(
        mut self,
        graph: CommitGraph<'_>,
        commits: &[Oid],
        tip: Oid,
    ) -> RecordResult<Oid> {
        let mut copies: HashMap<Oid, (Oid, usize)> = HashMap::new();
        for id in commits.iter().rev() {
            let commit = git_commit::read(graph.objs, id)?;
            let (tree, removed) = self.clean_tree(graph.objs, commit.tree)?;
            let copy_of = |id: &Oid| copies.get(id).copied().unwrap_or((*id, 0));
            if removed == 0
                && commit
                    .parents
                    .iter()
                    .all(|parent| copy_of(parent).0 == *parent)
            {
                continue;
            }
            // The message of a commit that adds, changes or deletes such a file contains the file's name.
            let findings = ExportFindings {
                needs_refresh: false,
                hidden_changed: self.adding_commits.contains(id)
                    || commit
                        .parents
                        .iter()
                        .any(|parent| copy_of(parent).1 > removed),
            };
            let parents: BTreeSet<Oid> = commit
                .parents
                .iter()
                .map(|parent| copy_of(parent).0)
                .collect();
            let mut parents = Vec::from_iter(parents);
            if parents.len() > 1 {
                parents = graph.independent(&parents)?;
            }
            let copy = rewrite(graph.objs, &commit, tree, parents, &findings)?;
            copies.insert(*id, (copy, removed));
        }
        Ok(copies.get(&tip).map_or(tip, |copy| copy.0))
    }

    /// Returns a root tree without the leaked files, and the number of removed files.
    fn clean_tree(&mut self, objects: &dyn ObjectStore, root: Oid) -> RecordResult<(Oid, usize)> {
        let mut stack = vec![(DirectoryPath::new(), root)];
        let mut result = (root, 0);
        while let Some((path, tree)) = stack.pop() {
            let mut entries = listing::read(objects, Some(tree))?;
            let subtrees = entries.iter().filter(|(_, entry)| entry.is_tree());
            let (done, missing): (Vec<_>, Vec<_>) = subtrees
                .map(|(name, entry)| (join(&path, name), entry.id))
                .filter(|(path, _)| self.files.contains_key(path))
                .partition(|key| self.cleaned.contains_key(key));
            if !missing.is_empty() {
                stack.push((path, tree));
                stack.extend(missing);
                continue;
            }
            let mut removed = self.remove_files(objects, &path, &mut entries)?;
            for key in &done {
                let (id, count) = self.cleaned[key];
                let name = &key.0[path.len()];
                removed += count;
                if id.is_empty_tree() {
                    entries.remove(name);
                } else {
                    entries.insert(name.clone(), ListedObject::tree(id));
                }
            }
            result = match removed {
                0 => (tree, 0),
                _ => (listing::write(objects, entries)?, removed),
            };
            self.cleaned.insert((path, tree), result);
        }
        Ok(result)
    }

    /// Removes the files of one directory with their generated lines, and counts the files.
    fn remove_files(
        &self,
        objects: &dyn ObjectStore,
        path: &[Vec<u8>],
        entries: &mut TreeListing,
    ) -> RecordResult<usize> {
        let Some(files) = self.files.get(path).filter(|paths| !paths.is_empty()) else {
            return Ok(0);
        };
        let mut patterns = HashSet::new();
        entries.retain(|name, entry| {
            let is_leak = files.contains(&(name.clone(), entry.id));
            patterns.extend(is_leak.then(|| generated::pattern(name)));
            !is_leak
        });
        let attributes = listing::read_file(objects, entries.get(ATTRIBUTES_FILE))?;
        let (text, mut lines) = generated::split(&attributes);
        let count = lines.len();
        lines.retain(|pattern, _| !patterns.contains(pattern));
        if lines.len() < count
            && let Some(entry) = entries.remove(ATTRIBUTES_FILE)
            && !(text.is_empty() && lines.is_empty())
        {
            let id = objects.put(ObjectKind::Blob, generated::append(text, &lines))?;
            entries.insert(ATTRIBUTES_FILE.to_vec(), ListedObject { id, ..entry });
        }
        Ok(patterns.len())
    }
}

/// Visits each directory with `changes` as the newest commit has it. `trees` are that commit's content tree and its
/// exported tree.
pub(super) fn visit_directories<T>(
    objects: &dyn ObjectStore,
    changes: &HashMap<DirectoryPath, T>,
    last_with_rules: impl Fn(&T) -> Option<Oid>,
    trees: [Oid; 2],
    mut visit: impl FnMut(&NewestDirectory, &T) -> RecordResult<()>,
) -> RecordResult<()> {
    let mut children: HashMap<&[Vec<u8>], Vec<&Vec<u8>>> = HashMap::new();
    for (name, parent) in changes.keys().filter_map(|path| path.split_last()) {
        children.entry(parent).or_default().push(name);
    }

    let mut stack = vec![(
        DirectoryPath::new(),
        trees.map(Some),
        DirectoryRules::default(),
    )];
    while let Some((path, [content_tree, exported_tree], mut rules)) = stack.pop() {
        let Some(changed) = changes.get(&path) else {
            continue;
        };

        // A directory that was renamed or removed meanwhile is judged by the directory's last rules.
        let content = listing::read(objects, content_tree.or_else(|| last_with_rules(changed)))?;
        let exported = listing::read(objects, exported_tree)?;
        rules.load(objects, &content)?;
        for name in children.get(path.as_slice()).into_iter().flatten() {
            let subtrees = [
                content_tree.and_then(|_| listing::subtree(&content, name)),
                listing::subtree(&exported, name),
            ];
            stack.push((join(&path, name), subtrees, rules.enter(name)));
        }

        let dir = NewestDirectory {
            path,
            content,
            exported,
            rules,
            is_gone: content_tree.is_none(),
        };
        visit(&dir, changed)?;
    }
    Ok(())
}

/// Compares each of `commits`, children first, with its parents.
pub(super) fn read_changes(
    objects: &dyn ObjectStore,
    commits: &[Oid],
) -> RecordResult<HashMap<DirectoryPath, DirectoryChanges>> {
    let mut changes: HashMap<DirectoryPath, DirectoryChanges> = HashMap::new();
    for id in commits.iter().rev() {
        let commit = git_commit::read(objects, id)?;
        let mut trees = Vec::new();
        for parent in &commit.parents {
            trees.push(git_commit::read(objects, parent)?.tree);
        }
        if commit.message == ANONYMOUS_MESSAGE {
            for parent in &trees {
                note_hidden_saves(objects, *parent, commit.tree, &mut changes)?;
            }
        }
        let mut stack = vec![(DirectoryPath::new(), commit.tree, trees)];
        while let Some((path, tree, trees)) = stack.pop() {
            let parents = trees
                .into_iter()
                .map(|tree| listing::read(objects, Some(tree)));
            let parents = parents.collect::<RecordResult<Vec<_>>>()?;
            let changed = changes.entry(path.clone()).or_default();
            for (name, entry) in listing::read(objects, Some(tree))? {
                if name == IGNORE_FILE {
                    changed.last_with_rules = Some(tree);
                }
                if entry.is_submodule()
                    || parents
                        .iter()
                        .any(|parent| parent.get(&name) == Some(&entry))
                {
                    continue;
                }
                if entry.is_tree() {
                    let trees = parents
                        .iter()
                        .filter_map(|parent| listing::subtree(parent, &name));
                    stack.push((join(&path, &name), entry.id, trees.collect()));
                } else {
                    let blob = entry.id;
                    let commit = *id;
                    changed.added.push(AddedFile { name, blob, commit });
                }
            }
        }
    }
    Ok(changes)
}

/// Notes the temporary names that the tree `old` has, and that `new` lacks.
fn note_hidden_saves(
    objects: &dyn ObjectStore,
    old: Oid,
    new: Oid,
    changes: &mut HashMap<DirectoryPath, DirectoryChanges>,
) -> RecordResult<()> {
    let mut stack = vec![(DirectoryPath::new(), old, Some(new))];
    while let Some((path, old, new)) = stack.pop() {
        let after = listing::read(objects, new)?;
        let changed = changes.entry(path.clone()).or_default();
        for (name, entry) in listing::read(objects, Some(old))? {
            if entry.is_tree() && after.get(&name) != Some(&entry) {
                stack.push((
                    join(&path, &name),
                    entry.id,
                    listing::subtree(&after, &name),
                ));
            } else if !after.contains_key(&name) && is_temporary_name(&name) {
                changed.hidden_saves.insert(name);
            }
        }
    }
    Ok(())
}

/// Returns the files among a directory's `added` files that clones now lack because of the rules.
pub(super) fn select_ignored<'a>(
    objects: &dyn ObjectStore,
    added: &'a [AddedFile],
    dir: &NewestDirectory,
) -> RecordResult<Vec<&'a AddedFile>> {
    let is_hidden = |name: &[u8]| dir.is_hidden(name);
    let absent = added.iter().filter(|file| dir.is_absent(&file.name));
    let (mut selected, others): (Vec<_>, Vec<_>) = absent.partition(|file| is_hidden(&file.name));
    if others.is_empty() {
        return Ok(selected);
    }

    // Many programs write a file under a temporary name, which no pattern matches.
    let blobs: HashSet<Oid> = dir
        .hidden_blobs()
        .chain(selected.iter().map(|version| version.blob))
        .collect();
    for file in others {
        let is_copy =
            blobs.contains(&file.blob) && !objects.get(&file.blob, ObjectKind::Blob)?.is_empty();
        // The name of sed's file does not tell the original, whose content may have changed again.
        let may_be_save = !blobs.is_empty() && is_temporary_name(&file.name);
        let mut originals = final_names(&file.name).into_iter().flatten();
        if is_copy || may_be_save || originals.any(is_hidden) {
            selected.push(file);
        }
    }
    Ok(selected)
}

/// Returns the names that rsync may give to its temporary file `.NAME.XXXXXX`.
fn final_names(name: &[u8]) -> Option<[&[u8]; 2]> {
    let (stem, random) = name.split_last_chunk::<RANDOM_SUFFIX_LEN>()?;
    let dotted = stem.strip_suffix(b".")?;
    let plain = dotted.strip_prefix(b".").filter(|rest| !rest.is_empty())?;
    random
        .iter()
        .all(u8::is_ascii_alphanumeric)
        .then_some([plain, dotted])
}

#[cfg(test)]
mod tests {
    use cellfs_model::record::commit_graph::GraphCache;
    use cellfs_model::record::git_commit::GitCommit;
    use cellfs_model::record::git_tree::FILE;
    use cellfs_storage::git::objects::MemoryStore;

    use super::*;
    use crate::suspects::ChangeSummary;

    /// Writes a tree from words of the form `PATH=CONTENT`.
    fn tree(objects: &MemoryStore, files: &str) -> Oid {
        let mut entries = TreeListing::new();
        let mut below = HashMap::<&str, String>::new();
        for file in files.split_whitespace() {
            if let Some((dir, rest)) = file.split_once('/') {
                below.entry(dir).or_default().extend([rest, " "]);
            } else {
                let (name, text) = file.split_once('=').unwrap();
                let id = objects.put(ObjectKind::Blob, text.into()).unwrap();
                entries.insert(name.into(), ListedObject { mode: FILE, id });
            }
        }
        for (dir, files) in below {
            entries.insert(dir.into(), ListedObject::tree(tree(objects, &files)));
        }
        listing::write(objects, entries).unwrap()
    }

    /// Checks what becomes of a line of exported trees whose first commit is published.
    fn assert_cleaned(history: &[&str], hidden: &str, expected: &[&str]) {
        assert_cleaned_with(b"change\n", history, hidden, expected);
    }

    fn assert_cleaned_with(message: &[u8], history: &[&str], hidden: &str, expected: &[&str]) {
        let objects = MemoryStore::default();
        let cache = GraphCache::default();
        let mut commits = Vec::new();
        for files in history {
            let parents = Vec::from_iter(commits.first().copied());
            let commit = GitCommit::by_cellfs(tree(&objects, files), parents, 0, message);
            commits.insert(0, commit.put(&objects).unwrap());
        }

        let published = commits.pop();
        let newest = history[history.len() - 1];
        let content = tree(&objects, &format!("{newest} {hidden}"));
        let leaks = LeakedFiles::find(&objects, &commits, content, tree(&objects, newest)).unwrap();
        let mut summary = ChangeSummary::default();
        for commit in commits.iter().rev() {
            summary.add(&objects, &[*commit]).unwrap();
        }
        let is_suspect = summary.may_leak(&objects, content, tree(&objects, newest));
        assert!(leaks.is_empty() || is_suspect.unwrap(), "{history:?}");

        let graph = cache.over(&objects);
        let tip = leaks.remove_from(graph, &commits, commits[0]).unwrap();
        let cleaned = graph.range(&[tip], &[]).unwrap();
        assert_eq!(cleaned.last().copied(), published);
        let tree_of = |id: &Oid| git_commit::read(&objects, id).unwrap().tree;
        let actual: Vec<_> = cleaned.iter().rev().map(tree_of).collect();
        let expected: Vec<_> = expected
            .iter()
            .map(|entries| tree(&objects, entries))
            .collect();
        assert_eq!(actual, expected, "{history:?}");
    }

    #[test]
    fn a_summary_suspects_every_leak_and_little_else() {
        let names = ["a", "b", ".env", "x.log", "sedAb3xYz", ".env.aB3xYz"];
        let [mut leaking, mut clean, mut false_alarms] = [0; 3];
        for seed in 0..2000 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let objects = MemoryStore::default();
            let draw = |rng: &mut fastrand::Rng, names: &[&str], count| {
                let mut files = String::new();
                for _ in 0..rng.usize(..count) {
                    let dir = ["", "p/"][rng.usize(..2)];
                    let name = names[rng.usize(..names.len())];
                    files += &format!("{dir}{name}={} ", rng.u8(..4));
                }
                let rules = ["", "", ".gitignore=.env", "p/.gitignore=*.log"];
                files + rules[rng.usize(..rules.len())]
            };

            let mut history = Vec::from_iter((0..3).map(|_| draw(&mut rng, &names, 3)));
            history.push(draw(&mut rng, &names[..2], 3));
            let mut commits = Vec::new();
            let mut summary = ChangeSummary::default();
            for files in &history {
                let parents = Vec::from_iter(commits.first().copied());
                let commit = GitCommit::by_cellfs(tree(&objects, files), parents, 0, b"change\n");
                commits.insert(0, commit.put(&objects).unwrap());
                summary.add(&objects, &commits[..1]).unwrap();
            }

            let exported = tree(&objects, &history[3]);
            let hidden = ["", ".env=1", "p/x.log=2"][rng.usize(..3)];
            let content = tree(&objects, &format!("{} {hidden}", history[3]));
            let leaks = LeakedFiles::find(&objects, &commits, content, exported).unwrap();
            let is_suspect = summary.may_leak(&objects, content, exported).unwrap();
            assert!(leaks.is_empty() || is_suspect, "seed {seed}");
            leaking += usize::from(!leaks.is_empty());
            clean += usize::from(leaks.is_empty());
            false_alarms += usize::from(leaks.is_empty() && is_suspect);
        }
        assert!(
            leaking > 100 && false_alarms < clean / 5,
            "{leaking} {false_alarms} {clean}"
        );
    }

    #[test]
    fn a_file_that_came_before_its_pattern_is_left_out() {
        let last = "a=2 p/.gitignore=.env";
        let history = ["a=1", "a=1 p/.env=s", "a=2 p/.env=t", last];
        assert_cleaned(&history, "p/.env=t", &["a=1", "a=2", last]);
        let last = "a=1 .gitignore=out";
        assert_cleaned(&["a=1", "a=1 out/x/y=s", last], "", &["a=1", last]);
    }

    #[test]
    fn temporary_names_of_an_ignored_file_are_left_out() {
        let rules = ".gitignore=.env";
        for name in [
            ".env.aB3xYz=part",
            "..env.aB3xYz=part",
            "copy=s",
            "sedAb3xYz=older",
        ] {
            let history = [rules, &format!("{rules} {name}"), rules];
            assert_cleaned(&history, ".env=s", &[rules]);
        }
    }

    #[test]
    fn the_save_of_a_hidden_file_is_left_out_after_that_file_is_gone() {
        for temporary in ["sedAb3xYz=s", "p/q/sedAb3xYz=s"] {
            let history = ["a=1", &format!("a=1 {temporary}"), "a=1"];
            assert_cleaned_with(ANONYMOUS_MESSAGE, &history, "", &["a=1"]);
        }
    }

    #[test]
    fn a_directory_that_is_gone_is_judged_by_its_last_rules() {
        let old = "a=1 p/.gitignore=.env";
        let new = "a=1 q/.gitignore=.env";
        let history = ["a=1", "a=1 p/.env=s", old, new];
        assert_cleaned(&history, "q/.env=s", &["a=1", old, new]);
    }

    #[test]
    fn published_tracked_and_deleted_files_stay() {
        let published = [".env=s", ".env=s a=1", ".gitignore=.env a=1"];
        assert_cleaned(&published, ".env=s", &published);
        let rules = ".gitignore=*.log";
        let tracked = [
            ".gitignore=*.log x.log=1",
            ".gitignore=*.log x.log=2",
            rules,
        ];
        assert_cleaned(&tracked, "", &tracked);
        let deleted = [rules, ".gitignore=*.log a=1 empty=", rules];
        assert_cleaned(&deleted, "x.log=", &deleted);
        let saved = [rules, ".gitignore=*.log sedAb3xYz=1", rules];
        assert_cleaned(&saved, "", &saved);
    }
}
