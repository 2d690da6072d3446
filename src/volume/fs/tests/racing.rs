//! Two nodes save the same file concurrently, in the ways editors do, under continuous replication.
//! A line may disappear only if a writer read and then removed the line.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Barrier};
use std::time::Duration;

use cellfs_base::name::EntryName;
use testkit::SeededRng;

use super::random_ops::{describe_root, env_number, lines};
use super::*;
use crate::CacheInvalidator;
use crate::inodes::inode_table::CacheInvalidation;

/// Edits per writer between checks.
const EDITS: usize = 10;
const LINES_MAX: usize = 60;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SaveMethod {
    InPlace,
    Renamed,
    Truncated,
    Append,
}

const ALL: [SaveMethod; 4] = [
    SaveMethod::InPlace,
    SaveMethod::Renamed,
    SaveMethod::Truncated,
    SaveMethod::Append,
];

/// A fake kernel that caches names and delays invalidations, forgets and releases.
struct LaggingKernel {
    fs: VolumeFs,
    table: Mutex<LaggingKernelState>,
}

#[derive(Default)]
struct LaggingKernelState {
    names: BTreeMap<EntryName, InodeNumber>,
    /// Lookup counts by inode.
    lookups: BTreeMap<InodeNumber, u64>,
    /// Invalidations not applied yet.
    invalidated: Vec<EntryName>,
    /// Closed handles not released yet.
    closed: Vec<(InodeNumber, bool)>,
}

impl CacheInvalidator for LaggingKernel {
    fn invalidate(&self, stale: &[CacheInvalidation]) {
        let mut t = self.table.lock().unwrap();
        for s in stale {
            if let CacheInvalidation::Entry { dir, name } = s
                && *dir == ROOT_INO
            {
                t.invalidated.push(name.clone());
            }
        }
    }
}

impl LaggingKernel {
    fn new(v: &Arc<Volume>) -> Arc<Self> {
        let k = Arc::new(Self {
            fs: fs(v),
            table: Mutex::default(),
        });
        v.mounts.add(1, k.clone());
        k
    }

    fn lookup(&self, name: &EntryName) -> Option<InodeNumber> {
        if let Some(ino) = self.table.lock().unwrap().names.get(name) {
            return Some(*ino);
        }
        let ino = self.fs.lookup(ROOT_INO, name.as_bytes()).unwrap()?.ino;
        self.count_lookup(ino);
        self.table.lock().unwrap().names.insert(name.clone(), ino);
        Some(ino)
    }

    fn count_lookup(&self, ino: InodeNumber) {
        *self.table.lock().unwrap().lookups.entry(ino).or_default() += 1;
    }

    fn close(&self, ino: InodeNumber, write: bool) {
        self.table.lock().unwrap().closed.push((ino, write));
    }

    /// Applies the delayed invalidations, releases and forgets.
    fn catch_up(&self, held: &[InodeNumber]) {
        let mut t = self.table.lock().unwrap();
        for name in std::mem::take(&mut t.invalidated) {
            t.names.remove(&name);
        }
        let closed = std::mem::take(&mut t.closed);
        let named: BTreeSet<InodeNumber> = t.names.values().copied().collect();
        let mut gone = Vec::new();
        t.lookups.retain(|ino, n| {
            let kept = named.contains(ino) || held.contains(ino);
            if !kept {
                gone.push((*ino, *n));
            }
            kept
        });
        drop(t);
        for (ino, write) in closed {
            self.fs.release(ino, write);
        }
        for (ino, n) in gone {
            self.fs.forget(ino, n);
        }
    }

    fn rename(&self, from: &EntryName, to: &EntryName) {
        let a = RawFolderName::new(ROOT_INO, from.as_bytes());
        let b = RawFolderName::new(ROOT_INO, to.as_bytes());
        self.fs.rename(a, b, RenameMode::Replace).unwrap();
        let mut t = self.table.lock().unwrap();
        match t.names.remove(from) {
            Some(ino) => t.names.insert(to.clone(), ino),
            None => t.names.remove(to),
        };
    }
}

struct RacingEditor {
    k: Arc<LaggingKernel>,
    rng: SeededRng,
    name: &'static str,
    count: u64,
    made: BTreeSet<String>,
    /// Lines that the editor read and then removed.
    gone: BTreeSet<String>,
    blind: bool,
    log: Vec<String>,
}

fn text(of: &[String]) -> Vec<u8> {
    of.iter()
        .flat_map(|l| [l.as_bytes(), b"\n"].concat())
        .collect()
}

impl RacingEditor {
    fn new(v: &Arc<Volume>, name: &'static str, seed: u64) -> Self {
        Self {
            k: LaggingKernel::new(v),
            rng: SeededRng::new(seed),
            name,
            count: 0,
            made: BTreeSet::new(),
            gone: BTreeSet::new(),
            blind: false,
            log: Vec::new(),
        }
    }

    fn wait(&mut self) {
        match self.rng.below(10) {
            0..5 => {}
            5..8 => std::thread::sleep(Duration::from_micros(self.rng.below(300))),
            _ => std::thread::sleep(Duration::from_micros(self.rng.below(4_000))),
        }
    }

    fn read(&self, ino: InodeNumber) -> Vec<String> {
        lines(&self.k.fs.read(ino, 0, u32::MAX).unwrap())
    }

    fn token(&mut self) -> String {
        self.count += 1;
        let line = format!("{}-{:06}", self.name, self.count);
        self.made.insert(line.clone());
        line
    }

    fn change(&mut self, seen: &[String]) -> Vec<String> {
        let mut all = seen.to_vec();
        let new = self.token();
        if all.len() > LINES_MAX {
            let from = self.rng.below(all.len() / 2);
            all.drain(from..from + all.len() / 2);
        }
        let at = self.rng.below(all.len() + 1);
        if at < all.len() && self.rng.below(3) == 0 {
            all[at] = new;
        } else {
            all.insert(at, new);
        }
        self.gone
            .extend(seen.iter().filter(|l| !all.contains(l)).cloned());
        all
    }

    fn sync(&mut self, ino: InodeNumber) {
        if self.rng.below(5) == 0 {
            self.k.fs.fsync(ino).unwrap();
        }
    }

    /// Describes an inode for the failure log.
    fn state(&self, ino: InodeNumber) -> String {
        let table = self.k.fs.volume.lock();
        let told = table.inodes.get(&ino).map(|i| {
            let versions: Vec<_> = i
                .shown
                .versions
                .iter()
                .map(|v| (v.content.branch.0 % 1000, v.content.seq))
                .collect();
            let dirty = table.uncommitted.dirty(ino).map(|d| d.is_flushed);
            format!(
                "place {} removed {} born {} dirty {dirty:?} writers {} {versions:?}",
                i.place.is_some(),
                i.removed,
                i.is_new,
                i.writers
            )
        });
        format!("{told:?}")
    }

    fn edit(&mut self, how: SaveMethod) {
        let k = self.k.clone();
        let f = &k.fs;
        let name = EntryName::new("f").unwrap();
        let ino = k.lookup(&name).expect("f");
        let size = |len: usize| SetAttr {
            size: Some(len as u64),
            ..SetAttr::default()
        };
        let before = self.count;
        let was = self.state(ino);
        let late = |k: &LaggingKernel, rng: &mut SeededRng, held: &[InodeNumber]| {
            if rng.below(3) == 0 {
                k.catch_up(held);
            }
        };
        late(&k, &mut self.rng, &[ino]);
        match how {
            SaveMethod::InPlace => {
                f.open(ino, true, false).unwrap();
                let seen = self.read(ino);
                let all = self.change(&seen);
                let same = seen.iter().zip(&all).take_while(|(a, b)| a == b).count();
                let end = if seen.len() == all.len() {
                    same + 1
                } else {
                    all.len()
                };
                self.wait();
                late(&k, &mut self.rng, &[ino]);
                let at = text(&all[..same]).len() as u64;
                f.write(ino, at, &text(&all[same..end])).unwrap();
                if all.len() < seen.len() {
                    f.setattr(ino, size(text(&all).len())).unwrap();
                }
                self.sync(ino);
                k.close(ino, true);
            }
            SaveMethod::Renamed => {
                let before = (self.made.clone(), self.gone.clone());
                f.open(ino, false, false).unwrap();
                let seen = self.read(ino);
                let all = self.change(&seen);
                let tmp = EntryName::new(format!(".tmp-{}", self.name)).unwrap();
                let new = f.create(ROOT_INO, tmp.as_bytes(), 0o644, ME);
                let new = new.unwrap_or_else(|e| {
                    eprintln!("{e}: {tmp} {}\n{:#?}", describe_root(&f.volume), self.log);
                    std::process::exit(1)
                });
                k.count_lookup(new.ino);
                k.table.lock().unwrap().names.insert(tmp.clone(), new.ino);
                f.write(new.ino, 0, &text(&all)).unwrap();
                self.sync(new.ino);
                k.close(new.ino, true);
                self.wait();
                late(&k, &mut self.rng, &[ino, new.ino]);
                let now = f.lookup(ROOT_INO, name.as_bytes()).unwrap().expect("f").ino;
                k.count_lookup(now);
                // A remote append keeps the inode.
                if now == ino && self.read(ino) == seen {
                    k.rename(&tmp, &name);
                    self.blind |= f.getattr(ino).unwrap().nlink > 0 || self.read(ino) != seen;
                } else {
                    // The file changed on disk, so a careful editor cancels the save.
                    f.unlink(ROOT_INO, tmp.as_bytes()).unwrap();
                    k.table.lock().unwrap().names.remove(&tmp);
                    (self.made, self.gone) = before;
                }
                k.close(ino, false);
            }
            SaveMethod::Truncated => {
                f.open(ino, false, false).unwrap();
                let seen = self.read(ino);
                let all = self.change(&seen);
                let new = k.lookup(&name).expect("f");
                f.open(new, true, false).unwrap();
                self.blind |= self.read(new) != seen;
                f.setattr(new, size(0)).unwrap();
                self.wait();
                late(&k, &mut self.rng, &[ino, new]);
                f.write(new, 0, &text(&all)).unwrap();
                self.sync(new);
                k.close(new, true);
                k.close(ino, false);
                self.blind |= new != ino;
            }
            SaveMethod::Append => {
                f.open(ino, true, false).unwrap();
                let line = self.token();
                self.wait();
                late(&k, &mut self.rng, &[ino]);
                let end = f.getattr(ino).unwrap().size;
                f.write(ino, end, &text(&[line])).unwrap();
                self.sync(ino);
                k.close(ino, true);
            }
        }

        let now = self.state(ino);
        self.log.push(format!(
            "{} {how:?} {ino} {} to {}, blind {} was {was} now {now}",
            self.name,
            before + 1,
            self.count,
            self.blind
        ));
    }
}

/// Replicates heads until `stop` is set.
fn replicate_until_stopped(from: &Volume, to: &Volume, stop: &AtomicBool, seed: u64) {
    let mut rng = SeededRng::new(seed);
    while !stop.load(Ordering::Acquire) {
        from.flush_held().unwrap();
        pull(from, to);
        std::thread::sleep(Duration::from_micros(rng.below(3_000)));
    }
}

fn round(v: [&Arc<Volume>; 2], w: &mut [RacingEditor; 2], hows: [SaveMethod; 2], seed: u64) {
    let stop = AtomicBool::new(false);
    let start = Barrier::new(2);
    let stop = &stop;
    let start = &start;
    std::thread::scope(|s| {
        s.spawn(move || replicate_until_stopped(v[0], v[1], stop, seed));
        s.spawn(move || replicate_until_stopped(v[1], v[0], stop, !seed));
        let [a, b] = w;
        let run = move |w: &mut RacingEditor, how| {
            for _ in 0..EDITS {
                start.wait();
                w.edit(how);
            }
        };
        let first = s.spawn(move || run(a, hows[0]));
        let second = s.spawn(move || run(b, hows[1]));
        let done = (first.join(), second.join());
        stop.store(true, Ordering::Release);
        done.0.unwrap();
        done.1.unwrap();
    });
}

#[test]
fn concurrent_saves_lose_no_line() {
    let first = env_number("CELLFS_SEED", 0);
    for seed in first..first + testkit::sized("CELLFS_HISTORIES", 1, 3) as u64 {
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let [a, b] = [volume(dirs[0].path(), 1), volume(dirs[1].path(), 2)];
        let mut w = [
            RacingEditor::new(&a, "a", seed),
            RacingEditor::new(&b, "b", seed + 1),
        ];
        let begin: Vec<String> = (0..30).map(|_| w[0].token()).collect();
        put(&fs(&a), "f", &String::from_utf8(text(&begin)).unwrap());
        sync(&a, &b);
        let mut excused = BTreeSet::new();
        let mut blind_looks = 0;
        for n in 0..16 {
            let hows = [ALL[n % 4], ALL[n / 4 % 4]];
            round([&a, &b], &mut w, hows, seed + n as u64);
            w.iter().for_each(|w| w.k.catch_up(&[]));
            sync(&a, &b);
            let shown = tree_contents(&w[0].k.fs);
            assert_eq!(shown, tree_contents(&w[1].k.fs));
            let all: BTreeMap<String, Vec<String>> = shown
                .iter()
                .map(|(n, e)| (n.clone(), lines(&e.3)))
                .collect();
            let there: BTreeSet<&String> = all.values().flatten().collect();
            let gone = |l: &String| w.iter().any(|w| w.gone.contains(l));
            let made = w.iter().flat_map(|w| &w.made);
            let lost: Vec<String> = made
                .filter(|l| !there.contains(l) && !gone(l) && !excused.contains(*l))
                .cloned()
                .collect();
            let blind = w.iter().any(|w| w.blind);
            assert!(
                lost.is_empty() || blind,
                "seed {seed}, {hows:?}: {lost:?}\n{:#?}\n{all:#?}",
                w.each_ref().map(|w| &w.log),
            );
            excused.extend(lost);
            blind_looks += usize::from(blind);
            for w in &mut w {
                w.blind = false;
                w.log.clear();
            }
            for copy in shown.keys().filter(|n| n.contains(".conflict-")) {
                let name = EntryName::new(copy.trim_start_matches('/')).unwrap();
                let lines = all[copy].clone();
                w[0].gone.extend(lines);
                w[0].k.fs.unlink(ROOT_INO, name.as_bytes()).unwrap();
                w[0].k.table.lock().unwrap().names.remove(&name);
            }
            sync(&a, &b);
        }
        eprintln!("seed {seed}: {blind_looks} of 16 looks after blind edits");
        for (v, w) in [&a, &b].into_iter().zip(&w) {
            assert_eq!(v.lock().dirty_count(), 0);
            v.mounts.remove(1);
            drop(w.k.clone());
            v.stop().unwrap();
        }
    }
}
