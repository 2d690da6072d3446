//! Random operations on a few files on two nodes, through fake kernels that cache entries until
//! invalidated. `CELLFS_SEED` and `CELLFS_HISTORIES` work as in the merge property tests.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_model::merge::visible;
use testkit::SeededRng;

use super::*;
use crate::CacheInvalidator;
use crate::error::VolumeError;
use crate::inodes::inode::{ChildEntry, VolumeInode};
use crate::inodes::inode_table::CacheInvalidation;

/// Returns a number less than `bound`. The regression seeds below replay their histories only if
/// the lowest bit of each random number stays unused.
fn choose(rng: &mut SeededRng, bound: usize) -> usize {
    rng.below(2 * bound) / 2
}

/// A fake kernel's cache of the root directory.
#[derive(Default)]
struct RootDirCache {
    names: BTreeMap<EntryName, Option<InodeNumber>>,
    listing: Option<BTreeSet<EntryName>>,
    /// Invalidation counter. A reply that raced with an invalidation is not cached.
    invalidations: u64,
}

pub(super) struct CachingKernel {
    pub(super) fs: VolumeFs,
    cached: Mutex<RootDirCache>,
}

impl CacheInvalidator for CachingKernel {
    fn invalidate(&self, stale: &[CacheInvalidation]) {
        let mut c = self.cached.lock().unwrap();
        c.invalidations += 1;
        for s in stale {
            match s {
                CacheInvalidation::Entry { dir, name } if *dir == ROOT_INO => {
                    c.names.remove(name);
                }
                CacheInvalidation::Content { ino } if *ino == ROOT_INO => c.listing = None,
                _ => {}
            }
        }
    }
}

impl CachingKernel {
    pub(super) fn new(v: &Arc<Volume>) -> Arc<Self> {
        let k = Arc::new(Self {
            fs: fs(v),
            cached: Mutex::default(),
        });
        v.mounts.add(1, k.clone());
        k
    }

    pub(super) fn lookup(&self, name: &EntryName) -> Option<InodeNumber> {
        let invalidations = {
            let c = self.cached.lock().unwrap();
            if let Some(known) = c.names.get(name) {
                return *known;
            }
            c.invalidations
        };
        let found = self.fs.lookup(ROOT_INO, name.as_bytes());
        let found =
            found.unwrap_or_else(|e| panic!("{name}: {e}\n{}", describe_root(&self.fs.volume)));
        let ino = found.map(|s| s.ino);
        let mut c = self.cached.lock().unwrap();
        if c.invalidations == invalidations {
            c.names.insert(name.clone(), ino);
        }
        ino
    }

    fn list(&self) -> BTreeSet<EntryName> {
        let invalidations = {
            let c = self.cached.lock().unwrap();
            if let Some(known) = &c.listing {
                return known.clone();
            }
            c.invalidations
        };
        let all = self.fs.list(ROOT_INO).unwrap();
        let names: BTreeSet<EntryName> = all.into_iter().map(|e| e.name).collect();
        let mut c = self.cached.lock().unwrap();
        if c.invalidations == invalidations {
            c.listing = Some(names.clone());
        }
        names
    }

    /// Drops the cache entries affected by the kernel's own operation.
    pub(super) fn forget_names(&self, names: &[&EntryName]) {
        let mut c = self.cached.lock().unwrap();
        c.listing = None;
        for n in names {
            c.names.remove(*n);
        }
    }

    /// Asserts that the cache matches the file system.
    fn check(&self, about: &str) {
        let all = self.fs.list(ROOT_INO).unwrap();
        let now: BTreeSet<EntryName> = all.into_iter().map(|e| e.name).collect();
        let c = self.cached.lock().unwrap();
        if let Some(known) = &c.listing {
            assert_eq!(known, &now, "{about}: the listing");
        }
        for (name, ino) in &c.names {
            let found = self.fs.lookup(ROOT_INO, name.as_bytes()).unwrap();
            assert_eq!(*ino, found.map(|s| s.ino), "{about}: {name}");
        }
    }
}

/// A node and the state of the simulated programs.
struct RandomOpsNode {
    v: Arc<Volume>,
    k: Arc<CachingKernel>,
    name: &'static str,
    held: Vec<InodeNumber>,
    count: u64,
    /// The lines written, and the lines deliberately removed after being read.
    made: BTreeSet<String>,
    gone: BTreeSet<String>,
    /// A commit came between a lookup and an operation, so the replaced content is unknown.
    blind: bool,
    /// If set, decides when to commit between calls, in place of background commits.
    commits: Option<SeededRng>,
}

/// Accepts `NotFound`, because an invalidation may still be pending.
fn assert_ok_or_not_found(f: &VolumeFs, done: FsResult<()>) {
    assert!(
        matches!(done, Ok(()) | Err(VolumeError::NotFound)),
        "{done:?}\n{}",
        describe_root(&f.volume)
    );
}

pub(super) fn lines(text: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(text);
    text.lines().map(ToOwned::to_owned).collect()
}

impl RandomOpsNode {
    fn read(&self, ino: InodeNumber) -> Vec<String> {
        lines(&self.k.fs.read(ino, 0, u32::MAX).unwrap())
    }

    fn token(&mut self, rng: &mut SeededRng) -> String {
        self.count += 1;
        let line = format!("{}-{}-{}", self.name, self.count, choose(rng, 10));
        self.made.insert(line.clone());
        line
    }

    fn changed(&mut self, rng: &mut SeededRng, ino: InodeNumber) -> String {
        let mut all = self.read(ino);
        let seen = all.clone();
        let at = choose(rng, all.len() + 1);
        let new = self.token(rng);
        if at < all.len() && choose(rng, 2) == 0 {
            all[at] = new;
        } else {
            all.insert(at, new);
        }
        self.gone
            .extend(seen.into_iter().filter(|l| !all.contains(l)));
        all.join("\n") + "\n"
    }

    /// Randomly commits between two calls.
    fn maybe_commit(&mut self) {
        if let Some(rng) = &mut self.commits
            && choose(rng, 3) == 0
        {
            self.v.commit_now().unwrap();
        }
    }

    fn names(&self, ino: InodeNumber) -> u32 {
        self.k.fs.getattr(ino).map_or(0, |s| s.nlink)
    }

    /// Sets `blind` unless the operation reduced the inode's link count from `names`.
    fn check_unlinked(&mut self, ino: InodeNumber, names: u32) {
        self.blind |= self.names(ino) > names.saturating_sub(1);
    }

    /// Marks a file's lines as removed, including uncommitted lines in further inodes of the file.
    fn expect_removal(&mut self, ino: Option<InodeNumber>) {
        let Some(ino) = ino else {
            return;
        };
        let same: Vec<InodeNumber> = {
            let table = self.v.lock();
            let ids = |i: &VolumeInode| -> BTreeSet<FileId> {
                i.shown.versions.iter().map(|v| v.id).collect()
            };
            let file = table.inodes.get(&ino).map(ids).unwrap_or_default();
            let is_it = |i: &&VolumeInode| {
                // With equal ids, a named inode is a conflict copy and survives. An inode without
                // a name is an older version of the same file that is still open.
                let mut entries = table.inodes[&ROOT_INO].children.iter();
                let is_named = entries.any(
                    |(_, entry)| matches!(entry, ChildEntry::Bound { ino, .. } if *ino == i.ino),
                );
                let shares = !ids(i).is_disjoint(&file) && (ids(i) != file || !is_named);
                i.ino == ino || (table.is_dirty(i.ino) && shares)
            };
            let all = table.inodes.values().filter(is_it);
            all.map(|i| i.ino).collect()
        };
        for ino in same {
            let all = self.read(ino);
            self.gone.extend(all);
        }
    }

    fn step(&mut self, rng: &mut SeededRng) -> String {
        self.maybe_commit();
        let k = self.k.clone();
        let f = &k.fs;
        let names: Vec<EntryName> = k.list().into_iter().collect();
        let name = match names.len() {
            0 => EntryName::new("f").unwrap(),
            n => names[choose(rng, n)].clone(),
        };
        let Some(ino) = k.lookup(&name) else {
            let s = f.create(ROOT_INO, name.as_bytes(), 0o644, ME).unwrap();
            k.forget_names(&[&name]);
            self.maybe_commit();
            f.write(s.ino, 0, b"1\n2\n3\n4\n5\n6\n").unwrap();
            self.maybe_commit();
            f.release(s.ino, true);
            return format!("create {name}");
        };
        self.maybe_commit();
        match choose(rng, 14) {
            0 | 1 => {
                f.open(ino, true, false).unwrap();
                let text = self.changed(rng, ino);
                f.write(ino, 0, text.as_bytes()).unwrap();
                self.maybe_commit();
                let size = SetAttr {
                    size: Some(text.len() as u64),
                    ..SetAttr::default()
                };
                f.setattr(ino, size).unwrap();
                self.maybe_commit();
                f.release(ino, true);
                format!("write {name}")
            }
            2 => {
                let text = self.changed(rng, ino);
                f.open(ino, true, true).unwrap();
                self.maybe_commit();
                f.write(ino, 0, text.as_bytes()).unwrap();
                self.maybe_commit();
                f.release(ino, true);
                format!("truncate and write {name}")
            }
            3 | 4 => {
                let text = self.changed(rng, ino);
                let tmp = EntryName::new(".tmp").unwrap();
                // The peer's temporary file may still exist, and gets overwritten.
                let theirs = f.lookup(ROOT_INO, b".tmp").unwrap();
                self.expect_removal(theirs.map(|s| s.ino));
                put(f, ".tmp", &text);
                self.maybe_commit();
                let from = RawFolderName::new(ROOT_INO, b".tmp");
                let to = RawFolderName::new(ROOT_INO, name.as_bytes());
                let names = self.names(ino);
                if names <= 1 {
                    let kept = lines(text.as_bytes());
                    let before = self.gone.clone();
                    self.expect_removal(Some(ino));
                    self.gone
                        .retain(|l| before.contains(l) || !kept.contains(l));
                }
                assert_ok_or_not_found(f, f.rename(from, to, RenameMode::Replace));
                k.forget_names(&[&tmp, &name]);
                self.check_unlinked(ino, names);
                format!("save {name}")
            }
            5 if self.held.len() < 3 => {
                f.open(ino, true, false).unwrap();
                self.held.push(ino);
                format!("open {name}")
            }
            5 | 6 if !self.held.is_empty() => {
                let at = choose(rng, self.held.len());
                f.release(self.held.remove(at), true);
                "close".to_owned()
            }
            7 | 8 if !self.held.is_empty() => {
                let at = choose(rng, self.held.len());
                let ino = self.held[at];
                let end = f.getattr(ino).unwrap().size;
                let line = self.token(rng);
                f.write(ino, end, (line.clone() + "\n").as_bytes()).unwrap();
                if f.getattr(ino).unwrap().nlink == 0 {
                    // A write to an unlinked file is discarded at the last close.
                    self.gone.insert(line);
                }
                format!("append to {ino}")
            }
            9 => {
                self.expect_removal(Some(ino));
                let names = self.names(ino);
                assert_ok_or_not_found(f, f.unlink(ROOT_INO, name.as_bytes()));
                k.forget_names(&[&name]);
                self.check_unlinked(ino, names);
                format!("rm {name}")
            }
            10 if name.as_bytes().len() < 60 => {
                let to = EntryName::new(format!("g{}", choose(rng, 3))).unwrap();
                // Names that were hard links at lookup time may refer to different files by now.
                let moved = k.lookup(&name);
                let over = k.lookup(&to);
                self.expect_removal(over.filter(|o| Some(*o) != moved));
                let from = RawFolderName::new(ROOT_INO, name.as_bytes());
                let target = RawFolderName::new(ROOT_INO, to.as_bytes());
                match over {
                    Some(over) => {
                        let names = self.names(over);
                        assert_ok_or_not_found(f, f.rename(from, target, RenameMode::Replace));
                        if Some(over) == moved {
                            self.blind |= self.names(over) < names;
                        } else {
                            self.check_unlinked(over, names);
                        }
                    }
                    None => self.blind |= f.rename(from, target, RenameMode::NoReplace).is_err(),
                }
                k.forget_names(&[&name, &to]);
                format!("mv {name} {to}")
            }
            11 => {
                let other = names[choose(rng, names.len())].clone();
                assert_ok_or_not_found(
                    f,
                    f.exchange(
                        RawFolderName::new(ROOT_INO, name.as_bytes()),
                        RawFolderName::new(ROOT_INO, other.as_bytes()),
                    ),
                );
                k.forget_names(&[&name, &other]);
                format!("exchange {name} {other}")
            }
            12 if name.as_bytes().len() < 60 => {
                let to = EntryName::new(format!("g{}", choose(rng, 3))).unwrap();
                let done = f.link(ino, ROOT_INO, to.as_bytes()).map(drop);
                let taken = matches!(done, Err(VolumeError::Exists));
                assert_ok_or_not_found(f, if taken { Ok(()) } else { done });
                k.forget_names(&[&to]);
                format!("ln {name} {to}")
            }
            _ => {
                for n in k.list() {
                    k.lookup(&n);
                }
                "ls".to_owned()
            }
        }
    }
}

type TreeContents = BTreeMap<String, (FileKind, u32, i64, Vec<u8>)>;

fn assert_same_tree([a, b]: &[TreeContents; 2], about: &str) {
    let names: BTreeSet<&String> = a.keys().chain(b.keys()).collect();
    let text = |m: &TreeContents, n: &String| {
        let found = m.get(n);
        found.map(|e| (e.0, e.1, e.2, String::from_utf8_lossy(&e.3).into_owned()))
    };
    for n in names {
        let x = text(a, n);
        let y = text(b, n);
        assert!(x == y, "{n}: {x:?} and {y:?}\n{about}");
    }
}

/// Asserts that every written line is present unless deliberately removed.
fn assert_no_line_lost(shown: &TreeContents, sides: &[RandomOpsNode; 2], about: &str) {
    if sides.iter().any(|s| s.blind) {
        return;
    }
    let all: BTreeSet<String> = shown.values().flat_map(|e| lines(&e.3)).collect();
    for line in sides.iter().flat_map(|s| &s.made) {
        let gone = sides.iter().any(|s| s.gone.contains(line));
        assert!(
            gone || all.contains(line),
            "{line} is lost\n{all:?}\n{about}"
        );
    }
}

/// Describes the root directory in the view and in the inode table, for failure messages.
pub(super) fn describe_root(v: &Volume) -> String {
    let view = v.view();
    let all = visible::list(v.source(&view), &view.state, &[FileId::ROOT]).unwrap();
    let each = all
        .iter()
        .map(|s| format!("{} {:?} {}", s.name, s.id(), s.blob));
    let table = v.lock();
    let bound = table.inodes[&ROOT_INO].children.iter().map(|(name, c)| {
        let ino = match c {
            ChildEntry::Bound { ino, .. } => *ino,
            ChildEntry::Absent { .. } => 0,
        };
        let i = table.inodes.get(&ino);
        let i = i.map(|i| (i.id(), &i.shown.name, i.is_new, i.removed, i.opens));
        format!("{name} {c:?} {i:?}")
    });
    let bound: Vec<String> = bound.collect();
    let waits = (&table.stale, &table.uncommitted);
    let shown: Vec<String> = each.collect();
    format!(
        "view: {}\ntable: {}\n{waits:?}",
        shown.join(", "),
        bound.join(", ")
    )
}

/// Checks that every bound name refers to an inode that lists the name.
fn check_table(v: &Volume) -> Result<(), String> {
    let table = v.lock();
    for (name, c) in &table.inodes[&ROOT_INO].children {
        let ChildEntry::Bound { ino, .. } = c else {
            continue;
        };
        let Some(i) = table.inodes.get(ino) else {
            return Err(format!("{name} leads nowhere"));
        };
        if !i.places().any(|p| p == (ROOT_INO, name)) {
            return Err(format!(
                "{name} leads to {:?}, {:?}",
                i.place, i.other_names
            ));
        }
    }
    Ok(())
}

pub(super) fn env_number(name: &str, default: u64) -> u64 {
    let set = std::env::var(name).ok();
    set.and_then(|s| s.parse().ok()).unwrap_or(default)
}

/// Regression seeds. The bugs: a moved conflict copy stayed marked as a copy; an unlink removed
/// unseen content; a link pointed to a different file with equal content.
const REGRESSION_SEEDS: [u64; 3] = [605, 671, 923];

#[test]
fn random_operations_converge_with_coherent_caches() {
    run(&REGRESSION_SEEDS.map(|seed| (seed, 0)), 0, |_| None);
}

/// Regression seeds, paired with commit seeds. The bugs:
///
/// - A file's remote name survived a local rename.
/// - Writes made after a file lost the last name were dropped.
/// - A conflict copy renamed twice in a commit, via the main name, stayed a copy.
/// - Removing the main file replaced a conflict copy's content with an open writer's content.
/// - A file renamed back to the original name showed an old timestamp.
/// - A save racing with a commit removed a concurrent version.
/// - A rename between presumed hard links replaced a different file (a bug in the test).
/// - A file moved from two names in a commit kept the old names in the table.
/// - Renaming a vanished source unbound the file at the destination.
/// - Renaming a hard link over a link of the same file lost a name.
const REGRESSION_COMMIT_SEEDS: [(u64, u64); 10] = [
    (298, 1),
    (63785, 2),
    (104_135, 3),
    (402_749, 6),
    (209_226, 4),
    (806_344, 8),
    (709_329, 7),
    (1_301_260, 12),
    (7_509_504, 7),
    (14_611_308, 14),
];

#[test]
fn random_operations_converge_for_any_commit_timing() {
    let commits = env_number("CELLFS_COMMITS", 1);
    run(&REGRESSION_COMMIT_SEEDS, commits, |seed| {
        Some(SeededRng::new(seed))
    });
}

/// A tiny threshold chunks small files too, so conflicts produce copies instead of merges.
#[test]
fn random_operations_on_large_files_converge() {
    ABOVE.set(20);
    run(&[], 0, |_| None);
    run(&[], env_number("CELLFS_COMMITS", 1), |seed| {
        Some(SeededRng::new(seed))
    });
}

/// `commits` returns a node's generator for commit timing, or `None` for background commits.
fn run(found: &[(u64, u64)], mixed: u64, commits: impl Fn(u64) -> Option<SeededRng>) {
    let first = env_number("CELLFS_SEED", 0);
    let fresh = (first..first + env_number("CELLFS_HISTORIES", 4)).map(|seed| (seed, mixed));
    for (seed, mixed) in found.iter().copied().chain(fresh) {
        // Shown only if the test fails.
        eprintln!("seed {seed}");
        let mut rng = SeededRng::new(seed);
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let mut n = 0;
        let mut sides = dirs.each_ref().map(|dir| {
            n += 1;
            let v = volume(dir.path(), n);
            let k = CachingKernel::new(&v);
            let commits = commits((seed + u64::from(n)) ^ mixed);
            if commits.is_some() {
                v.pause_commits();
            }
            RandomOpsNode {
                v,
                k,
                held: Vec::new(),
                name: ["", "a", "b"][usize::from(n)],
                count: 0,
                made: BTreeSet::new(),
                gone: BTreeSet::new(),
                blind: false,
                commits,
            }
        });
        let mut story = Vec::new();
        for _ in 0..60 {
            let side = choose(&mut rng, 2);
            let did = match choose(&mut rng, 20) {
                0 => {
                    sides[side].v.flush_all().unwrap();
                    "flush".to_owned()
                }
                1 | 2 => {
                    sides[side].v.commit_now().unwrap();
                    "commit".to_owned()
                }
                3..=5 => {
                    sides[side].v.flush_held().unwrap();
                    pull(&sides[side].v, &sides[1 - side].v);
                    "tells".to_owned()
                }
                6 => {
                    std::thread::sleep(Duration::from_millis(choose(&mut rng, 5) as u64));
                    continue;
                }
                7 => {
                    sync(&sides[0].v, &sides[1].v);
                    let shown = sides.each_ref().map(|s| tree_contents(&s.k.fs));
                    let about = format!("seed {seed}\n{}", story.join("\n"));
                    let about = format!(
                        "{}\n{}\n{about}",
                        describe_root(&sides[0].v),
                        describe_root(&sides[1].v)
                    );
                    assert_same_tree(&shown, &about);
                    assert_no_line_lost(&shown[0], &sides, &about);
                    sides.iter().for_each(|s| s.k.check(&about));
                    "sync".to_owned()
                }
                _ => sides[side].step(&mut rng),
            };
            story.push(format!("{}: {did}", ["a", "b"][side]));
            for s in &sides {
                if let Err(e) = check_table(&s.v) {
                    panic!(
                        "{e}\n{}\nseed {seed}\n{}",
                        describe_root(&s.v),
                        story.join("\n")
                    );
                }
            }
            if std::env::var_os("CELLFS_WATCH").is_some() {
                let last = story.last().unwrap();
                eprintln!(
                    "{last}\n  {}",
                    describe_root(&sides[side].v).replace('\n', "\n  ")
                );
            }
        }
        for s in &mut sides {
            for ino in std::mem::take(&mut s.held) {
                s.k.fs.release(ino, true);
            }
        }
        sync(&sides[0].v, &sides[1].v);
        let shown = sides.each_ref().map(|s| tree_contents(&s.k.fs));
        let about = format!("seed {seed}\n{}", story.join("\n"));
        let about = format!(
            "{}\n{}\n{about}",
            describe_root(&sides[0].v),
            describe_root(&sides[1].v)
        );
        assert_same_tree(&shown, &about);
        assert_no_line_lost(&shown[0], &sides, &about);
        for s in &sides {
            s.k.check(&about);
            assert_eq!(s.v.lock().dirty_count(), 0, "{about}");
            s.v.mounts.remove(1);
            s.v.stop().unwrap();
        }
    }
}
