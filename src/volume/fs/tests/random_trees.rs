//! Three nodes create, move and remove directories with the same few names, and meet now and then. Each folder, seen through
//! a fake kernel that caches until it is invalidated, must show exactly its view.

use std::collections::BTreeSet;

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_model::merge::visible;
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};
use testkit::{SeededRng, read_seed, sized};

use super::*;
use crate::CacheInvalidator;
use crate::inodes::inode_table::CacheInvalidation;

const STEPS: usize = 250;
/// In these histories a directory is united with another one, or parted from it, while its inode has lost its name or
/// has a second inode beside it.
const REGRESSION_SEEDS: [u64; 5] = [59, 87, 105, 133, 203];

/// What a kernel remembers of a folder.
#[derive(Default)]
struct TreeCache {
    names: BTreeMap<(InodeNumber, EntryName), Option<InodeNumber>>,
    listings: BTreeMap<InodeNumber, Vec<(EntryName, FileKind)>>,
    lookups: BTreeMap<InodeNumber, u64>,
}

struct TreeKernel {
    fs: VolumeFs,
    cache: Mutex<TreeCache>,
}

impl CacheInvalidator for TreeKernel {
    fn invalidate(&self, stale: &[CacheInvalidation]) {
        for notice in stale {
            match notice {
                CacheInvalidation::Entry { dir, name } => self.drop_name(*dir, name),
                CacheInvalidation::Content { ino } => {
                    self.cache.lock().unwrap().listings.remove(ino);
                }
                _ => {}
            }
        }
    }
}

/// An entry of a folder, with the directory that has it.
#[derive(Clone, Debug)]
struct TreeEntry {
    path: String,
    dir: InodeNumber,
    name: EntryName,
    ino: InodeNumber,
    is_dir: bool,
}

impl TreeKernel {
    fn drop_name(&self, dir: InodeNumber, name: &EntryName) {
        let mut cache = self.cache.lock().unwrap();
        cache.names.remove(&(dir, name.clone()));
        cache.listings.remove(&dir);
    }

    fn note_name(&self, dir: InodeNumber, name: &EntryName, ino: Option<InodeNumber>) {
        let mut cache = self.cache.lock().unwrap();
        cache.names.insert((dir, name.clone()), ino);
        if let Some(ino) = ino {
            *cache.lookups.entry(ino).or_default() += 1;
        }
    }

    fn lookup(&self, dir: InodeNumber, name: &EntryName) -> Option<InodeNumber> {
        if let Some(known) = self.cache.lock().unwrap().names.get(&(dir, name.clone())) {
            return *known;
        }
        let found = self.fs.lookup(dir, name.as_bytes()).unwrap();
        let ino = found.map(|stat| stat.ino);
        self.note_name(dir, name, ino);
        ino
    }

    fn list(&self, dir: InodeNumber) -> Vec<(EntryName, FileKind)> {
        if let Some(known) = self.cache.lock().unwrap().listings.get(&dir) {
            return known.clone();
        }
        let entries = self.fs.list(dir).unwrap().into_iter();
        let mut listing = Vec::from_iter(entries.map(|entry| (entry.name, entry.kind)));
        listing.sort_by(|a, b| a.0.cmp(&b.0));
        let mut cache = self.cache.lock().unwrap();
        cache.listings.insert(dir, listing.clone());
        listing
    }

    /// Lists the entries of the directories that `enters` accepts.
    fn walk(&self, mut enters: impl FnMut() -> bool) -> Vec<TreeEntry> {
        let mut found = Vec::new();
        let mut pending = vec![(String::new(), ROOT_INO)];
        while let Some((above, dir)) = pending.pop() {
            for (name, kind) in self.list(dir) {
                let path = format!("{above}/{name}");
                let ino = self.lookup(dir, &name);
                let ino = ino.unwrap_or_else(|| panic!("{path} is listed, but missing"));
                let is_dir = kind == FileKind::Dir;
                if is_dir && enters() {
                    pending.push((path.clone(), ino));
                }
                found.push(TreeEntry {
                    path,
                    dir,
                    name,
                    ino,
                    is_dir,
                });
            }
        }
        found
    }

    /// Forgets the inodes to which no cached name leads. A real kernel does that soon, unless a program uses them.
    fn forget_unreachable(&self) {
        let mut cache = self.cache.lock().unwrap();
        let mut reached = BTreeSet::from([ROOT_INO]);
        let mut count = 0;
        while std::mem::replace(&mut count, reached.len()) < reached.len() {
            let names = cache.names.iter();
            let below = names.filter(|((dir, _), _)| reached.contains(dir));
            let below = Vec::from_iter(below.filter_map(|(_, ino)| *ino));
            reached.extend(below);
        }
        cache.names.retain(|(dir, _), _| reached.contains(dir));
        cache.listings.retain(|dir, _| reached.contains(dir));
        let gone = Vec::from_iter(
            cache
                .lookups
                .extract_if(.., |ino, _| !reached.contains(ino)),
        );
        drop(cache);
        for (ino, lookups) in gone {
            self.fs.forget(ino, lookups);
        }
    }

    /// Makes one random call, and describes it.
    fn step(&self, rng: &mut SeededRng, text: &str) -> String {
        let entries = self.walk(|| rng.below(4_u8) > 0);
        let dirs = entries.iter().filter(|entry| entry.is_dir);
        let mut dirs = Vec::from_iter(dirs.map(|entry| (entry.path.as_str(), entry.ino)));
        dirs.push(("", ROOT_INO));
        let (above, dir) = dirs[rng.below(dirs.len())];
        let old = entries.get(rng.below(entries.len().max(1)));
        let action = rng.below(8_u8);
        let makes_file = action < 2 || action > 3 && old.is_some_and(|old| !old.is_dir);
        let letter = if makes_file { 'f' } else { 'd' };
        let name = EntryName::new(format!("{letter}{}", rng.below(3_u8))).unwrap();
        let path = format!("{above}/{name}");
        let taken = self.lookup(dir, &name);

        let (done, what) = match (action, old, taken) {
            (0 | 1, _, None) => {
                let made = self.fs.create(dir, name.as_bytes(), 0o644, ME).unwrap();
                self.fs.write(made.ino, 0, text.as_bytes()).unwrap();
                self.fs.release(made.ino, true);
                self.drop_name(dir, &name);
                self.note_name(dir, &name, Some(made.ino));
                (Ok(()), format!("create {path}"))
            }
            (0 | 1, _, Some(ino)) => {
                self.fs.open(ino, true, true).unwrap();
                self.fs.write(ino, 0, text.as_bytes()).unwrap();
                self.fs.release(ino, true);
                (Ok(()), format!("write {path}"))
            }
            (2 | 3, _, None) => {
                let made = self.fs.mkdir(dir, name.as_bytes(), 0o755, ME).unwrap();
                self.drop_name(dir, &name);
                self.note_name(dir, &name, Some(made.ino));
                (Ok(()), format!("mkdir {path}"))
            }
            (4 | 5, Some(old), None) if !path.starts_with(&format!("{}/", old.path)) => {
                let from = RawFolderName::new(old.dir, old.name.as_bytes());
                let to = RawFolderName::new(dir, name.as_bytes());
                let done = self.fs.rename(from, to, RenameMode::Replace);
                self.drop_name(old.dir, &old.name);
                self.drop_name(dir, &name);
                (done, format!("mv {} {path}", old.path))
            }
            (6 | 7, Some(old), _) => {
                let done = if old.is_dir {
                    self.fs.rmdir(old.dir, old.name.as_bytes())
                } else {
                    self.fs.unlink(old.dir, old.name.as_bytes())
                };
                self.drop_name(old.dir, &old.name);
                (done, format!("rm {}", old.path))
            }
            _ => (Ok(()), "ls".to_owned()),
        };
        format!("{what}: {done:?}")
    }

    /// Returns the paths of the folder, each with its content unless it is a directory.
    fn read_tree(&self) -> BTreeSet<(String, Option<Vec<u8>>)> {
        let read = |entry: TreeEntry| {
            let content = (!entry.is_dir).then(|| self.fs.read(entry.ino, 0, 100).unwrap());
            (entry.path, content)
        };
        self.walk(|| true).into_iter().map(read).collect()
    }
}

/// Like [`TreeKernel::read_tree`], for the view.
fn read_view(volume: &Volume) -> BTreeSet<(String, Option<Vec<u8>>)> {
    let view = volume.view();
    let mut found = BTreeSet::new();
    let mut pending = vec![(String::new(), vec![FileId::ROOT])];
    while let Some((above, ids)) = pending.pop() {
        for entry in visible::list(volume.source(&view), &view.state, &ids).unwrap() {
            let path = format!("{above}/{}", entry.name);
            if entry.kind == FileKind::Dir {
                found.insert((path.clone(), None));
                pending.push((path, entry.dirs));
            } else {
                let content = view.stage.get(&entry.blob, ObjectKind::Blob).unwrap();
                found.insert((path, Some(content.to_vec())));
            }
        }
    }
    found
}

fn run_history(seed: u64) {
    let mut rng = SeededRng::new(seed);
    let scratch = tempfile::tempdir().unwrap();
    let nodes = [1, 2, 3].map(|number| {
        let volume = volume(&scratch.path().join(number.to_string()), number);
        volume.pause_commits();
        let kernel = Arc::new(TreeKernel {
            fs: fs(&volume),
            cache: Mutex::default(),
        });
        volume.mounts.add(1, kernel.clone());
        (volume, kernel)
    });

    let mut story = Vec::new();
    for step in 0..STEPS {
        let number = rng.below(nodes.len());
        let (volume, kernel) = &nodes[number];
        let what = match rng.below(12_u8) {
            0 | 1 => {
                let other = (number + 1 + rng.below(2_usize)) % nodes.len();
                pull(&nodes[other].0, volume);
                format!("takes the commits of {other}")
            }
            2 | 3 => {
                volume.flush_all().unwrap();
                "commits".to_owned()
            }
            4 => {
                kernel.forget_unreachable();
                "forgets".to_owned()
            }
            _ => kernel.step(&mut rng, &format!("{step}\0")),
        };
        story.push(format!("{number}: {what}"));
        if volume.dirty() == 0 && rng.below(2_u8) == 0 {
            let [shown, wanted] = [kernel.read_tree(), read_view(volume)];
            let surplus = Vec::from_iter(shown.difference(&wanted));
            let missing = Vec::from_iter(wanted.difference(&shown));
            assert!(
                shown == wanted,
                "seed {seed}: surplus {surplus:?}, missing {missing:?}\n{}",
                story.join("\n")
            );
        }
    }
    for (volume, _) in &nodes {
        volume.mounts.remove(1);
        volume.stop().unwrap();
    }
}

#[test]
fn each_folder_shows_its_view_after_concurrent_changes_of_directories() {
    let first = read_seed("CELLFS_TEST_SEED");
    let count = sized("CELLFS_TEST_RANDOM_TREES", 1, 50) as u64;
    for seed in REGRESSION_SEEDS.into_iter().chain(first..first + count) {
        run_history(seed);
    }
}
