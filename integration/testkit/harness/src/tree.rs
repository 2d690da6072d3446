//! Helpers for building and comparing directory trees.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use super::run;

/// Time allowed for invalidations to reach the kernel.
const INVALIDATION_TIMEOUT: Duration = Duration::from_secs(60);

/// The mode, mtime and content hash of a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathSummary {
    pub mode: u32,
    pub mtime: (i64, i64),
    pub content: String,
}

/// Everything below `dir`: modes, times and content.
pub fn manifest(dir: &Path) -> BTreeMap<PathBuf, PathSummary> {
    let mut all = BTreeMap::new();
    walk(dir, Path::new(""), &mut all);
    all
}

fn walk(dir: &Path, below: &Path, all: &mut BTreeMap<PathBuf, PathSummary>) {
    let entries = std::fs::read_dir(dir).unwrap_or_else(|e| panic!("{}: {e}", dir.display()));
    for entry in entries {
        let entry = entry.expect("an entry");
        let path = entry.path();
        let name = below.join(entry.file_name());
        let meta = path
            .symlink_metadata()
            .unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        let content = if meta.is_symlink() {
            let to = std::fs::read_link(&path).expect("a link");
            format!("-> {}", to.display())
        } else if meta.is_file() {
            let bytes = std::fs::read(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
            assert_eq!(bytes.len() as u64, meta.len(), "{}", path.display());
            blake3::hash(&bytes).to_hex().to_string()
        } else {
            String::new()
        };
        if meta.is_dir() {
            walk(&path, &name, all);
        }
        let e = PathSummary {
            mode: meta.mode(),
            mtime: (meta.mtime(), meta.mtime_nsec()),
            content,
        };
        all.insert(name, e);
    }
}

/// Asserts that two directories are equal, listing the differing paths otherwise.
pub fn assert_same(a: &Path, b: &Path) {
    let x = manifest(a);
    let y = manifest(b);
    if x == y {
        return;
    }
    let mut differ: Vec<String> = x
        .keys()
        .chain(y.keys())
        .filter(|k| x.get(*k) != y.get(*k))
        .map(|k| format!("{}: {:?} and {:?}", k.display(), x.get(k), y.get(k)))
        .collect();
    differ.sort();
    differ.dedup();
    let n = differ.len();
    differ.truncate(20);
    panic!(
        "{} and {} differ in {n} paths:\n{}",
        a.display(),
        b.display(),
        differ.join("\n")
    );
}

/// Like [`assert_same`], but waits for pending kernel invalidations. Returns the time waited.
pub fn same_soon(a: &Path, b: &Path) -> Duration {
    let begin = Instant::now();
    while begin.elapsed() < INVALIDATION_TIMEOUT {
        if manifest(a) == manifest(b) {
            return begin.elapsed();
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    assert_same(a, b);
    begin.elapsed()
}

/// Fails unless `rsync` finds nothing to change in `b`: by content, mode, time and links.
pub fn assert_rsync_same(a: &Path, b: &Path) {
    let slash = |p: &Path| format!("{}/", p.display());
    let said = run(Command::new("rsync")
        .args(["-naci", "--delete"])
        .args([slash(a), slash(b)]));
    let lines: Vec<&str> = said.lines().collect();
    assert!(
        lines.is_empty(),
        "rsync would change {} paths: {:#?}",
        lines.len(),
        lines.iter().take(20).collect::<Vec<_>>()
    );
}

/// Copies with `cp -a`.
pub fn copy(from: &Path, to: &Path) {
    run(Command::new("cp").arg("-a").arg(from).arg(to));
}

/// Fills `to` with at least `files` real source files and a few symlinks.
pub fn real_tree(to: &Path, files: usize) -> usize {
    std::fs::create_dir_all(to).expect("made");
    let mut roots = sources();
    roots.sort();
    let mut have = 0;
    for root in roots {
        if have >= files {
            break;
        }
        let n = count(&root);
        // A huge package would make the tree much larger than requested.
        if n > files {
            continue;
        }
        copy(&root, to);
        have += n;
    }
    assert!(
        have >= files,
        "only {have} files of sources on this machine; CELLFS_TEST_TREE names more"
    );
    for (name, target) in [
        ("link", "Cargo.toml"),
        ("dangling", "no/such/place"),
        ("up", ".."),
    ] {
        std::os::unix::fs::symlink(target, to.join(name)).expect("linked");
    }
    have
}

/// Returns source directories: `CELLFS_TEST_TREE`, or else cargo's registry and `/usr/share/doc`.
fn sources() -> Vec<PathBuf> {
    if let Some(dir) = std::env::var_os("CELLFS_TEST_TREE") {
        return vec![dir.into()];
    }
    let home = std::env::var_os("CARGO_HOME").map_or_else(
        || Path::new(&std::env::var_os("HOME").unwrap_or_default()).join(".cargo"),
        PathBuf::from,
    );
    let mut found = Vec::new();
    for registry in entries(&home.join("registry/src")) {
        found.extend(entries(&registry));
    }
    found.extend(entries(Path::new("/usr/share/doc")));
    found
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    let Ok(all) = std::fs::read_dir(dir) else {
        return Vec::new();
    };
    all.filter_map(|e| Some(e.ok()?.path()))
        .filter(|p| p.is_dir() && !p.is_symlink())
        .filter(|p| {
            let name = p.file_name().unwrap_or_default();
            // Separate tests cover `.git` directories.
            name.as_bytes() != b".git"
        })
        .collect()
}

fn count(dir: &Path) -> usize {
    let Ok(all) = std::fs::read_dir(dir) else {
        return 0;
    };
    all.filter_map(Result::ok)
        .map(|e| match e.file_type() {
            Ok(t) if t.is_dir() => count(&e.path()),
            _ => 1,
        })
        .sum()
}

/// Returns the bytes that a directory takes on the disk.
pub fn disk_use(path: &Path) -> u64 {
    // The node may remove files during the walk.
    let own = std::fs::symlink_metadata(path).map_or(0, |metadata| metadata.blocks() * 512);
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    own + entries.map(|entry| disk_use(&entry.path())).sum::<u64>()
}

/// Returns the bytes that a node's chunks of the volume `cell` take on the disk.
pub fn chunk_bytes(node: &super::RunningNode) -> u64 {
    disk_use(&node.state().join("volumes/cell/chunks"))
}
