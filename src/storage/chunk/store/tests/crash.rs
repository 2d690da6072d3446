//! Simulates a power loss after every disk operation.
//!
//! File content and directory entries survive as of the last sync. Any subset of the unsynced
//! operations may survive.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use testkit::SeededRng;

use super::tape::{self, ChunkDiskOp};
use super::*;
use crate::chunk::manifest;

#[derive(Debug, Default, Clone)]
struct SimulatedFile {
    kept: Vec<u8>,
    waiting: Vec<ChunkDiskOp>,
}

fn apply(op: &ChunkDiskOp, to: &mut Vec<u8>) {
    match op {
        ChunkDiskOp::Write(_, at, b) => {
            let at = usize::try_from(*at).unwrap();
            if to.len() < at + b.len() {
                to.resize(at + b.len(), 0);
            }
            to[at..at + b.len()].copy_from_slice(b);
        }
        ChunkDiskOp::Length(_, n) => to.resize(usize::try_from(*n).unwrap(), 0),
        _ => unreachable!("no change of bytes"),
    }
}

type Change = (PathBuf, Option<usize>);

#[derive(Debug, Default)]
struct PowerLossModel {
    now: BTreeMap<PathBuf, usize>,
    kept: BTreeMap<PathBuf, usize>,
    waiting: Vec<Vec<Change>>,
    files: Vec<SimulatedFile>,
}

fn rename(names: &mut BTreeMap<PathBuf, usize>, changes: &[Change]) {
    for (path, to) in changes {
        match to {
            Some(n) => names.insert(path.clone(), *n),
            None => names.remove(path),
        };
    }
}

impl PowerLossModel {
    fn name(&mut self, changes: Vec<Change>) {
        rename(&mut self.now, &changes);
        self.waiting.push(changes);
    }

    fn step(&mut self, op: &ChunkDiskOp) {
        match op {
            ChunkDiskOp::Create(path) => match self.now.get(path) {
                Some(n) => self.files[*n]
                    .waiting
                    .push(ChunkDiskOp::Length(path.clone(), 0)),
                None => {
                    self.files.push(SimulatedFile::default());
                    self.name(vec![(path.clone(), Some(self.files.len() - 1))]);
                }
            },
            ChunkDiskOp::Write(path, ..) | ChunkDiskOp::Length(path, _) => {
                let n = self.now[path];
                self.files[n].waiting.push(op.clone());
            }
            ChunkDiskOp::Sync(path) => {
                let f = &mut self.files[self.now[path]];
                for op in f.waiting.drain(..) {
                    apply(&op, &mut f.kept);
                }
            }
            ChunkDiskOp::SyncDir(dir) => {
                let here = |(p, _): &Change| p.parent() == Some(dir);
                for changes in std::mem::take(&mut self.waiting) {
                    if changes.iter().any(here) {
                        rename(&mut self.kept, &changes);
                    } else {
                        self.waiting.push(changes);
                    }
                }
            }
            ChunkDiskOp::Rename(from, to) => {
                let n = self.now[from];
                self.name(vec![(from.clone(), None), (to.clone(), Some(n))]);
            }
            ChunkDiskOp::Remove(path) => {
                if self.now.contains_key(path) {
                    self.name(vec![(path.clone(), None)]);
                }
            }
        }
    }

    /// Writes a post-crash image to `to`. `chance` selects the surviving unsynced operations.
    fn write_crash_image(&self, base: &Path, to: &Path, chance: &mut dyn FnMut(bool) -> bool) {
        for sub in ["packs", "containers", "lost"] {
            fs::create_dir(to.join(sub)).unwrap();
        }
        let mut names = self.kept.clone();
        for changes in &self.waiting {
            if chance(true) {
                rename(&mut names, changes);
            }
        }
        for (path, n) in names {
            let f = &self.files[n];
            let mut bytes = f.kept.clone();
            for op in &f.waiting {
                if chance(false) {
                    apply(op, &mut bytes);
                }
            }
            fs::write(to.join(path.strip_prefix(base).unwrap()), bytes).unwrap();
        }
    }
}

#[derive(Debug, Default, Clone)]
struct DurableSet {
    /// Chunks guaranteed to survive.
    chunks: BTreeSet<u64>,
    /// Files guaranteed to be complete containers.
    files: BTreeSet<Vec<u64>>,
}

/// Runs a workload. Returns the disk operations and the durability guarantees by operation index.
fn run_workload(dir: &Path) -> (Vec<ChunkDiskOp>, Vec<(usize, DurableSet)>) {
    let mut log: Vec<(usize, DurableSet)> = Vec::new();
    let mut p = DurableSet::default();
    tape::record();
    let mut c = open(dir);
    let mut say = |p: &DurableSet| log.push((tape::len(), p.clone()));
    let given = dir.join("given");
    let adopt = |c: &ChunkStore, ns: &[u64]| {
        let (chunked_file, bytes) = file_of(ns);
        let file = disk::create(&given).unwrap();
        disk::write(&given, &file, &bytes, 0).unwrap();
        c.adopt(&given, &chunked_file, true).unwrap();
        chunked_file.sha256
    };
    for n in 0..14 {
        c.put(&chunk(n).0, &chunk(n).1).unwrap();
        if n % 5 == 4 {
            c.flush().unwrap();
            p.chunks.extend(0..=n);
            say(&p);
        }
    }

    let first = adopt(&c, &[20, 21, 1]);
    p.chunks.extend((0..14).chain([20, 21]));
    p.files.insert(vec![20, 21, 1]);
    say(&p);
    // Crash and reopen with an unflushed chunk.
    c.put(&chunk(14).0, &chunk(14).1).unwrap();
    drop(c);
    c = open(dir);
    c.put(&chunk(14).0, &chunk(14).1).unwrap();
    c.flush().unwrap();
    p.chunks.insert(14);
    say(&p);
    let gone = [2, 3, 4, 6, 7, 8];
    p.chunks.retain(|n| !gone.contains(n));
    say(&p);
    c.remove(&gone.map(|n| chunk(n).0)).unwrap();
    let (second, _) = file_of(&[20, 22, 23]);
    c.create_container(second.sha256, &second.chunks).unwrap();
    for (index, n) in [(0, 20), (1, 22)] {
        c.fill(&second.sha256, index, &chunk(n).1).unwrap();
    }
    c.flush().unwrap();
    p.chunks.insert(22);
    say(&p);
    p.files.clear();
    say(&p);
    c.evict(&first, &mut |_| true).unwrap();
    c.fill(&second.sha256, 2, &chunk(23).1).unwrap();
    c.flush().unwrap();
    p.chunks.insert(23);
    p.files.insert(vec![20, 22, 23]);
    say(&p);
    c.put(&chunk(3).0, &chunk(3).1).unwrap();
    c.flush().unwrap();
    p.chunks.insert(3);
    say(&p);
    // Adopt a file over a partial container. The container supersedes the packed copies.
    let (third, _) = file_of(&[10, 24, 25]);
    c.create_container(third.sha256, &third.chunks).unwrap();
    c.fill(&third.sha256, 1, &chunk(24).1).unwrap();
    c.flush().unwrap();
    p.chunks.insert(24);
    say(&p);
    adopt(&c, &[10, 24, 25]);
    p.chunks.insert(25);
    p.files.insert(vec![10, 24, 25]);
    say(&p);
    c.reclaim().unwrap();
    // A container with a false hash absorbs a packed chunk, then the real file replaces the
    // container.
    let (named, _) = file_of(&[26, 27]);
    let (other, _) = file_of(&[13, 28]);
    c.create_container(named.sha256, &other.chunks).unwrap();
    for (index, n) in [(0, 13), (1, 28)] {
        c.fill(&named.sha256, index, &chunk(n).1).unwrap();
    }
    c.flush().unwrap();
    p.chunks.insert(28);
    say(&p);
    adopt(&c, &[26, 27]);
    p.chunks.extend([26, 27]);
    p.files.insert(vec![26, 27]);
    say(&p);
    // A writer borrows a container, overwrites a chunk, and gives the file back.
    let (lent, _) = file_of(&[29, 30, 31]);
    adopt(&c, &[29, 30, 31]);
    p.chunks.extend([29, 30, 31]);
    say(&p);
    let data = container::data_path(dir, &lent.sha256);
    let link = dir.join("link");
    fs::hard_link(&data, &link).unwrap();
    let file = disk::open(&link).unwrap();
    assert!((c.lend(&lent.sha256, &manifest::head_id(&lent), &file)).unwrap());
    c.release(&lent.sha256, &file, &[1]).unwrap();
    disk::write(&data, &file, b"changed", lent.chunks[0].len.into()).unwrap();
    fs::remove_file(link).unwrap();
    c.restore_returned_containers();
    p.files.insert(vec![29, 30, 31]);
    say(&p);
    // An early upload with a wrong last chunk becomes a container.
    let (early, _) = file_of(&[32, 33]);
    let file = c.create_nameless_file().unwrap();
    file.write_all_at(&file_of(&[32, 0]).1, 0).unwrap();
    assert!((c.create_container_from(early.sha256, &early.chunks, Some((file, &[0])))).unwrap());
    c.fill(&early.sha256, 1, &chunk(33).1).unwrap();
    c.flush().unwrap();
    p.chunks.extend([32, 33]);
    p.files.insert(vec![32, 33]);
    say(&p);
    (tape::stop(), log)
}

fn check(dir: &Path, p: &DurableSet, what: &str) {
    let c = open(dir);
    for n in 0..34 {
        let (id, bytes) = chunk(n);
        match c.read(&id) {
            Ok(Some(got)) => assert_eq!(got, bytes, "{what}: {n}"),
            got => assert!(!p.chunks.contains(&n), "{what}: {n}: {got:?}"),
        }
    }
    for ns in [
        vec![20, 21, 1],
        vec![20, 22, 23],
        vec![10, 24, 25],
        vec![26, 27],
        vec![29, 30, 31],
        vec![32, 33],
    ] {
        let (chunked_file, bytes) = file_of(&ns);
        // A lookup by SHA-256 alone could return the false container.
        let head = manifest::head_id(&chunked_file);
        let got = c.container_matching(&chunked_file.sha256, &head).unwrap();
        let is_complete = got.is_some_and(|OpenedContainer { file, is_complete }| {
            if is_complete {
                let mut all = vec![0; bytes.len()];
                FileExt::read_exact_at(&file, &mut all, 0).unwrap();
                assert_eq!(all, bytes, "{what}: {ns:?}");
            }
            is_complete
        });
        assert!(is_complete || !p.files.contains(&ns), "{what}: {ns:?}");
    }

    // Every chunk can be stored and read after recovery.
    for n in 0..34 {
        c.put(&chunk(n).0, &chunk(n).1).unwrap();
    }
    c.flush().unwrap();
    for n in 0..34 {
        assert_eq!(
            c.read(&chunk(n).0).unwrap(),
            Some(chunk(n).1),
            "{what}: {n}"
        );
    }
}

#[test]
fn flushed_data_survives_power_loss_at_any_point() {
    let dir = folder();
    let (ops, log) = run_workload(dir.path());
    assert!(ops.len() > 120, "{}", ops.len());
    let mut power = PowerLossModel::default();
    let mut rng = SeededRng::new(9);
    let mut random = move || rng.one_in(2);
    let mut disks = 0;
    for n in 0..=ops.len() {
        let said = log.iter().rev().find(|(at, _)| *at <= n);
        let promise = said.map(|(_, p)| p.clone()).unwrap_or_default();
        for variant in ["nothing", "names", "all", "some", "others", "others again"] {
            let mut chance = |is_name| match variant {
                "nothing" => false,
                "names" => is_name,
                "all" => true,
                _ => random(),
            };
            let to = folder();
            power.write_crash_image(dir.path(), to.path(), &mut chance);
            check(
                to.path(),
                &promise,
                &format!("{variant} left at change {n}"),
            );
            disks += 1;
        }
        if let Some(op) = ops.get(n) {
            power.step(op);
        }
    }
    println!("{} changes, {disks} disks", ops.len());
}
