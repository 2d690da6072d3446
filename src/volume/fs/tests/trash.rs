//! Random moves into and out of the trash, which programs must see as plain renames.
//! `CELLFS_SEED` and `CELLFS_HISTORIES` work as in the merge property tests.

use testkit::SeededRng;

use super::identity::{assert_files, meet, with_two_nodes};
use super::random_ops::env_number;
use super::*;

const TRASH: &str = "/.Trash-0/files";

/// What a plain file system would have. Paths begin with a slash.
#[derive(Default)]
struct PlainTree {
    contents: Vec<String>,
    /// The index of each name's content, or `None` for a directory.
    names: BTreeMap<String, Option<usize>>,
}

impl PlainTree {
    fn paths_below(&self, top: &str) -> Vec<String> {
        let is_below = |path: &&String| *path == top || path.starts_with(&format!("{top}/"));
        self.names.keys().filter(is_below).cloned().collect()
    }

    fn check(&self, f: &VolumeFs, story: &[String]) {
        let mut shown = tree_contents(f);
        shown.retain(|path, _| !TRASH.starts_with(path));
        let story = story.join("\n");
        let missing = Vec::from_iter(self.names.keys().filter(|path| !shown.contains_key(*path)));
        let extra = Vec::from_iter(shown.keys().filter(|path| !self.names.contains_key(*path)));
        assert!(
            missing.is_empty() && extra.is_empty(),
            "missing {missing:?}, extra {extra:?}: {story}"
        );
        for (path, file) in &self.names {
            let Some(index) = file else {
                continue;
            };
            assert_eq!(get(f, path), self.contents[*index], "{path}: {story}");
            let links = self.names.values().filter(|other| *other == file).count();
            let stat = f.getattr(walk(f, path)).unwrap();
            assert_eq!(stat.nlink as usize, links, "{path}: {story}");
        }
    }
}

/// A file that is open for writing.
#[derive(Clone, Copy)]
struct WritingHandle {
    ino: InodeNumber,
    /// The index of the file's content.
    index: usize,
}

/// A node that takes each step in its folder and in the model.
struct TrashUser {
    f: VolumeFs,
    tree: PlainTree,
    handles: Vec<WritingHandle>,
}

impl TrashUser {
    fn name<'a>(&self, path: &'a str) -> RawFolderName<'a> {
        let (dir, name) = split(path);
        RawFolderName::new(walk(&self.f, dir), name.as_bytes())
    }

    fn choose(&self, rng: &mut SeededRng, fits: impl Fn(&str, bool) -> bool) -> Option<String> {
        let mut names = Vec::from_iter(&self.tree.names);
        names.retain(|(path, file)| fits(path, file.is_some()));
        let (path, _) = names.get(rng.below(names.len().max(1)))?;
        Some((*path).clone())
    }

    fn create(&mut self, path: &str, text: &str) {
        put(&self.f, path, text);
        let index = self.tree.contents.len();
        self.tree.names.insert(path.to_owned(), Some(index));
        self.tree.contents.push(text.to_owned());
    }

    fn open(&self, path: &str) -> WritingHandle {
        let ino = walk(&self.f, path);
        self.f.open(ino, true, false).unwrap();
        let index = self.tree.names[path].unwrap();
        WritingHandle { ino, index }
    }

    fn append(&mut self, handle: WritingHandle, text: &str) {
        let content = &mut self.tree.contents[handle.index];
        let end = content.len() as u64;
        self.f.write(handle.ino, end, text.as_bytes()).unwrap();
        content.push_str(text);
    }

    fn rename(&mut self, from: &str, to: &str) {
        // The kernel looks up what it renames.
        walk(&self.f, from);
        let mode = RenameMode::Replace;
        self.f.rename(self.name(from), self.name(to), mode).unwrap();
        for path in self.tree.paths_below(from) {
            let file = self.tree.names.remove(&path).unwrap();
            self.tree.names.insert(path.replacen(from, to, 1), file);
        }
    }

    fn remove(&mut self, top: &str) {
        for path in self.tree.paths_below(top).iter().rev() {
            let at = self.name(path);
            match self.tree.names.remove(path).unwrap() {
                Some(_) => self.f.unlink(at.dir, at.name).unwrap(),
                None => self.f.rmdir(at.dir, at.name).unwrap(),
            }
        }
    }

    fn close_all(&mut self) {
        for handle in self.handles.drain(..) {
            self.f.release(handle.ino, true);
        }
    }

    /// Takes a random step, and describes it. Returns `None` if the step does not apply.
    fn step(&mut self, rng: &mut SeededRng, number: usize) -> Option<String> {
        let is_trashed = |path: &str| path.starts_with(TRASH);
        let file = self.choose(rng, |_, is_file| is_file);
        let kept = self.choose(rng, |path, _| !is_trashed(path));
        let trashed = self.choose(rng, |path, _| is_trashed(path));
        let dir = self.choose(rng, |path, is_file| !is_file && !is_trashed(path));
        let dir = dir.filter(|_| rng.below(4) > 0).unwrap_or_default();
        let new = format!("{dir}/n{number}");
        let text = format!("text {number}\n");

        let kind = rng.below(18);
        let description = match kind {
            0..=2 => format!("create {new}"),
            3 | 4 => format!("mkdir {new}"),
            5..=7 => format!("trash {kept:?} as t{number}"),
            8..=10 => format!("restore {trashed:?} as {new}"),
            11 => format!("remove {trashed:?}"),
            12 => format!("open and append to {file:?}"),
            13 => "append and close all".to_owned(),
            14 => format!("link {file:?} as {new}"),
            15 | 16 => format!("save {file:?}"),
            _ => format!("move {kept:?} to {new}"),
        };
        match kind {
            0..=2 => self.create(&new, &text),
            3 | 4 => {
                let at = self.name(&new);
                self.f.mkdir(at.dir, at.name, 0o755, ME).unwrap();
                self.tree.names.insert(new, None);
            }
            5..=7 => self.rename(&kept?, &format!("{TRASH}/t{number}")),
            8..=10 => self.rename(&trashed?, &new),
            11 => self.remove(&trashed?),
            12 => {
                let handle = self.open(&file?);
                self.append(handle, &text);
                self.handles.push(handle);
            }
            13 => {
                self.append(*self.handles.first()?, &text);
                self.close_all();
            }
            14 => {
                let file = file?;
                let at = self.name(&new);
                self.f.link(walk(&self.f, &file), at.dir, at.name).unwrap();
                self.tree.names.insert(new, self.tree.names[&file]);
            }
            15 | 16 => {
                let file = file?;
                let temporary = format!("{file}.tmp");
                self.create(&temporary, &text);
                self.rename(&temporary, &file);
            }
            _ => self.rename(&kept.filter(|kept| !new.starts_with(kept))?, &new),
        }
        Some(description)
    }
}

fn run_history(seed: u64) {
    let dir = tempfile::tempdir().unwrap();
    let own_dir = dir.path().join("1");
    let other = volume(&dir.path().join("2"), 2);
    let mut own = volume(&own_dir, 1);
    own.pause_commits();
    let mut user = TrashUser {
        f: fs(&own),
        tree: PlainTree::default(),
        handles: Vec::new(),
    };
    for path in [split(TRASH).0, TRASH] {
        let at = user.name(path);
        user.f.mkdir(at.dir, at.name, 0o700, ME).unwrap();
    }

    let mut rng = SeededRng::new(seed);
    let mut story = vec![format!("seed {seed}")];
    for number in 0..80 {
        story.extend(user.step(&mut rng, number));
        match rng.below(30) {
            0..=3 => {
                story.push("commit".to_owned());
                own.commit_now().unwrap();
            }
            4 => {
                story.push("crash".to_owned());
                user.close_all();
                own = crash(&own, &own_dir, 1);
                own.pause_commits();
                user.f = fs(&own);
            }
            5..=12 => user.tree.check(&user.f, &story),
            _ => {}
        }
    }

    user.close_all();
    sync(&own, &other);
    for node in [own, other] {
        user.tree.check(&fs(&node), &story);
        node.stop().unwrap();
    }
}

#[test]
fn moves_through_the_trash_act_as_plain_renames() {
    let first = env_number("CELLFS_SEED", 0);
    (first..first + testkit::sized("CELLFS_HISTORIES", 4, 10) as u64).for_each(run_history);
}

#[test]
fn concurrent_edits_keep_the_files_of_a_tree_with_hard_links_and_a_writer() {
    with_two_nodes(|a, b| {
        for path in [split(TRASH).0, TRASH, "/d"] {
            let (dir, name) = split(path);
            a.mkdir(walk(a, dir), name.as_bytes(), 0o700, ME).unwrap();
        }
        let edited = ["d/both", "d/open", "d/plain", "d/shared"];
        edited.iter().for_each(|path| put(a, path, "old"));
        a.link(walk(a, "d/both"), walk(a, "d"), b"second").unwrap();
        a.link(walk(a, "d/shared"), ROOT_INO, b"outside").unwrap();
        meet(a, b);

        let open = walk(a, "d/open");
        a.open(open, true, false).unwrap();
        a.write(open, 3, b", more").unwrap();
        let from = RawFolderName::new(ROOT_INO, b"d");
        let to = RawFolderName::new(walk(a, TRASH), b"d");
        a.rename(from, to, RenameMode::Replace).unwrap();
        a.release(open, true);
        edited.iter().for_each(|path| put(b, path, "new"));
        meet(a, b);

        let expected = [
            (".Trash-0/files/d/both", "old"),
            (".Trash-0/files/d/open", "old, more"),
            (".Trash-0/files/d/plain", "old"),
            (".Trash-0/files/d/second", "old"),
            (".Trash-0/files/d/shared", "new"),
            ("d/both", "new"),
            ("d/open", "new"),
            ("d/plain", "new"),
            ("outside", "new"),
        ];
        assert_files(a, b, &expected);
    });
}
