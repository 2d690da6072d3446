//! Implements `cellfs node gc`: rewrites a repository into a single well-compressed pack.
//!
//! Invariant: no object is deleted. The new pack includes unreachable objects, so gc needs no
//! knowledge of heads, journals, running pushes or fetches. An old pack is removed only after a
//! durable pack contains every object of the old pack. git writes to a scratch directory under
//! `incoming/`, and [`super::pack::sweep`] cleans up after a crash.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use cellfs_base::durable;
use cellfs_base::io_error::if_present;
use serde::{Deserialize, Serialize};
use walkdir::WalkDir;

use super::repack::{
    discard_partial_packs, git, list_indexes, open_index, redundant_packs, remove, run,
    run_at_low_priority,
};
use super::repo::BareRepo;

/// Disk usage of a repository's objects.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepoSize {
    /// Number of packs.
    pub packs: u64,
    /// Number of packed and loose objects. An object in two packs counts twice.
    pub objects: u64,
    /// Allocated bytes on disk, including indexes.
    pub bytes: u64,
}

/// The size of a repository before and after [`gc`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GcSizes {
    /// The size before compaction.
    pub before: RepoSize,
    /// The size after compaction.
    pub after: RepoSize,
}

/// Measures a repository.
///
/// # Errors
/// Fails on I/O errors.
pub fn size(repo: &Path) -> io::Result<RepoSize> {
    let mut out = RepoSize::default();
    for i in list_indexes(repo)? {
        match open_index(&i) {
            Ok(i) => {
                out.packs += 1;
                out.objects += u64::from(i.num_objects());
            }
            // A concurrent repack removed the pack.
            Err(_) if !i.exists() => {}
            Err(e) => return Err(e),
        }
    }

    for entry in WalkDir::new(repo.join("objects")).min_depth(1) {
        let path = entry?.into_path();
        if let Some(file) = if_present(path.symlink_metadata())?.filter(|file| !file.is_dir()) {
            let group = path.parent().and_then(Path::file_name);
            out.bytes += file.blocks() * 512;
            out.objects += u64::from(group.is_some_and(|name| name.len() == 2));
        }
    }
    Ok(out)
}

/// Merges every pack into a single pack and writes the commit-graph. Returns the sizes before and
/// after.
///
/// Safe against concurrent readers, writers, git processes and power loss. Waits for a running
/// repack, and runs git at the lowest CPU priority.
///
/// # Errors
/// Fails on I/O or git errors, without losing objects.
pub fn gc(repo: &BareRepo) -> io::Result<GcSizes> {
    let _guard = repo.lock_packing();
    let before = size(repo.path())?;
    let scratch = tempfile::Builder::new()
        .prefix("gc-")
        .tempdir_in(repo.incoming_dir())?;
    let old = write_combined_pack(repo, scratch.path())?;
    repo.replace_packs(|| {
        old.iter().try_for_each(|p| remove(p))?;
        if has_loose(repo.path())? {
            run(git(repo.path()).args(["prune-packed", "-q"]))?;
        }
        durable::sync_dir(&repo.pack_dir())
    })?;
    write_commit_graph(repo, scratch.path())?;
    Ok(GcSizes {
        before,
        after: size(repo.path())?,
    })
}

/// Durably writes the combined pack. Returns the index paths of the now redundant packs.
fn write_combined_pack(repo: &BareRepo, scratch: &Path) -> io::Result<Vec<PathBuf>> {
    let before = list_indexes(repo.path())?;
    let everything = [
        "--all",
        "--keep-unreachable",
        "--pack-loose-unreachable",
        "--honor-pack-keep",
    ];
    let output = run_at_low_priority(&mut pack_objects(repo, scratch, &[], &everything));
    let new = install_packs(repo, scratch, output)?;
    let old: BTreeSet<PathBuf> = before.difference(&new).cloned().collect();
    redundant_packs(old, &new)
}

/// Builds the command that writes well-compressed packs into `scratch`, with bounded memory.
pub(super) fn pack_objects(
    repo: &BareRepo,
    scratch: &Path,
    settings: &[OsString],
    options: &[&str],
) -> Command {
    let mut command = git(repo.path());
    command
        .args(["-c", "pack.windowMemory=64m"])
        .args(["-c", "pack.deltaCacheSize=64m"])
        .args(["-c", "core.bigFileThreshold=16m"])
        .args(["-c", "core.deltaBaseCacheLimit=32m"])
        .args(["-c", "core.packedGitWindowSize=16m"])
        .args(["-c", "core.packedGitLimit=256m"]);
    for setting in settings {
        command.arg("-c").arg(setting);
    }
    command
        .args(["pack-objects", "-q", "--non-empty", "--delta-base-offset"])
        .args(options)
        .arg(scratch.join("pack"));
    command
}

/// Durably installs the packs that the output of [`pack_objects`] names. Returns their indexes.
pub(super) fn install_packs(
    repo: &BareRepo,
    scratch: &Path,
    output: io::Result<String>,
) -> io::Result<BTreeSet<PathBuf>> {
    let hashes = output.inspect_err(|_| discard_partial_packs(repo.path()))?;
    let names = hashes.split_whitespace().map(|hash| format!("pack-{hash}"));
    let indexes = names.map(|name| install(&scratch.join(&name), &repo.pack_dir().join(&name)));
    let indexes = indexes.collect::<io::Result<_>>()?;
    durable::sync_dir(&repo.pack_dir())?;
    Ok(indexes)
}

/// Moves a pack into the pack directory. The index moves last and makes the pack visible.
fn install(from: &Path, to: &Path) -> io::Result<PathBuf> {
    let idx = to.with_extension("idx");
    // Pack names are content hashes, so an existing pack is identical.
    if idx.exists() {
        return Ok(idx);
    }
    for ext in ["pack", "rev", "idx"] {
        let from = from.with_extension(ext);
        if ext == "rev" && !from.exists() {
            continue;
        }
        File::open(&from)?.sync_all()?;
        fs::rename(&from, to.with_extension(ext))?;
    }
    Ok(idx)
}

/// Writes the commit-graph, making git's walks of long histories several times faster. A removal of
/// objects deletes the graph.
fn write_commit_graph(repo: &BareRepo, scratch: &Path) -> io::Result<()> {
    let objects = scratch.join("objects");
    fs::create_dir(&objects)?;
    let alternate = std::path::absolute(repo.path().join("objects"))?;
    let mut command = git(repo.path());
    command
        .env("GIT_OBJECT_DIRECTORY", &objects)
        .env("GIT_ALTERNATE_OBJECT_DIRECTORIES", alternate)
        .args(["commit-graph", "write", "--reachable"]);
    run_at_low_priority(&mut command)?;
    let from = objects.join("info/commit-graph");
    // git writes no graph for a repository that is shallow or has no commits.
    if !from.exists() {
        return Ok(());
    }
    let info = repo.path().join("objects/info");
    File::open(&from)?.sync_all()?;
    fs::rename(from, info.join("commit-graph"))?;
    durable::sync_dir(&info)
}

fn has_loose(repo: &Path) -> io::Result<bool> {
    for e in fs::read_dir(repo.join("objects"))? {
        if e?.file_name().len() == 2 {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use cellfs_base::id::Oid;

    use super::*;
    use crate::git::objects::{ObjectKind, ObjectStore};

    /// Stores `n` versions of a text as unreachable blobs.
    fn texts(repo: &BareRepo, n: u32) -> Vec<(Oid, Vec<u8>)> {
        let text = |i: u32| -> Vec<u8> {
            let lines = (0..400).map(|l| format!("line {} {l}\n", if l == i { i } else { 0 }));
            lines.collect::<String>().into_bytes()
        };
        let put = |i| {
            let t = text(i);
            (repo.put(ObjectKind::Blob, t.clone()).unwrap(), t)
        };
        (0..n).map(put).collect()
    }

    fn commit(repo: &BareRepo, tree: Oid, parent: Option<Oid>, n: usize) -> Oid {
        let parent = parent.map_or(String::new(), |p| format!("parent {p}\n"));
        let who = format!("a <a@b> {} +0000", 1_700_000_000 + n);
        let text = format!("tree {tree}\n{parent}author {who}\ncommitter {who}\n\nm\n");
        repo.put(ObjectKind::Commit, text.into_bytes()).unwrap()
    }

    fn verify(repo: &BareRepo, all: &[(Oid, Vec<u8>)]) {
        let fresh = BareRepo::open(repo.path()).unwrap();
        for (id, bytes) in all {
            for r in [repo, &fresh] {
                assert_eq!(&*r.get(id, ObjectKind::Blob).unwrap(), bytes);
            }
        }
        run(git(repo.path()).args(["fsck", "--strict", "--no-dangling"])).unwrap();
    }

    #[test]
    fn keeps_reachable_and_unreachable_objects() {
        let dir = tempfile::tempdir().unwrap();
        let repo = BareRepo::create(&dir.path().join("r")).unwrap();
        gc(&repo).unwrap();
        let mut all = texts(&repo, 40);
        // Make some blobs reachable from a ref, and add a loose object.
        let mut at = None;
        for (n, (id, _)) in all.iter().take(10).enumerate() {
            let mut tree = b"100644 f\0".to_vec();
            tree.extend_from_slice(id.as_slice());
            let tree = repo.put(ObjectKind::Tree, tree).unwrap();
            at = Some(commit(&repo, tree, at, n));
        }
        repo.set_ref("refs/heads/main", at.as_ref()).unwrap();
        let loose = dir.path().join("loose");
        fs::write(&loose, b"loose").unwrap();
        run(git(repo.path()).args(["hash-object", "-w"]).arg(&loose)).unwrap();
        let id = crate::git::objects::id_of(ObjectKind::Blob, b"loose");
        all.push((id, b"loose".to_vec()));
        repo.refresh();
        let GcSizes { before, after } = gc(&repo).unwrap();
        assert_eq!((before.packs, before.objects), (60, 61));
        assert_eq!((after.packs, after.objects), (1, 61));
        assert!(after.bytes < before.bytes / 4, "{before:?} {after:?}");
        assert!(!has_loose(repo.path()).unwrap() || size(repo.path()).unwrap() == after);
        assert!(repo.path().join("objects/info/commit-graph").exists());
        assert_eq!(fs::read_dir(repo.incoming_dir()).unwrap().count(), 0);
        verify(&repo, &all);
        let GcSizes {
            before: again,
            after: same,
        } = gc(&repo).unwrap();
        assert_eq!((again.objects, same.packs, same.objects), (61, 1, 61));
        verify(&repo, &all);
    }

    #[test]
    fn preserves_concurrent_writes_and_keep_packs() {
        let dir = tempfile::tempdir().unwrap();
        let repo = BareRepo::create(&dir.path().join("r")).unwrap();
        let mut all = texts(&repo, 20);
        let kept = list_indexes(repo.path())
            .unwrap()
            .into_iter()
            .next()
            .unwrap();
        fs::write(kept.with_extension("keep"), b"").unwrap();
        std::thread::scope(|s| {
            let worker = s.spawn(|| gc(&repo).unwrap());
            for n in 0..30u8 {
                let bytes = vec![n; 5000];
                let id = repo.put(ObjectKind::Blob, bytes.clone()).unwrap();
                all.push((id, bytes));
                for (id, bytes) in &all {
                    assert_eq!(repo.size(id).unwrap(), bytes.len() as u64);
                }
            }
            worker.join().unwrap();
        });
        assert!(kept.exists());
        verify(&repo, &all);
    }

    #[test]
    fn failure_leaves_the_repository_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let repo = BareRepo::create(&dir.path().join("r")).unwrap();
        let all = texts(&repo, 5);
        let missing = Oid::from([7; 20]);
        repo.set_ref("refs/heads/main", Some(&missing)).unwrap();
        gc(&repo).unwrap_err();
        assert_eq!(size(repo.path()).unwrap().packs, 5);
        assert_eq!(fs::read_dir(repo.incoming_dir()).unwrap().count(), 0);
        repo.set_ref("refs/heads/main", None).unwrap();
        verify(&repo, &all);
    }
}
