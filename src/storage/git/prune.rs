//! Removes objects from a repository by packing those that stay and deleting all other packs. A pack of which
//! every object stays is left as it is, so a prune needs room only for the packs that lose something.
//!
//! Invariant: the removal is all or nothing. A stored tree is trusted to have its entries, so a
//! half-finished removal would corrupt later commits. The file `pruning` therefore lists the files
//! to delete, and the next start completes the deletion after a crash.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs;
use std::io::{self, Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::MutexGuard;

use cellfs_base::durable;
use cellfs_base::id::Oid;
use cellfs_base::io_error::ignore_not_found;
use rustix::fs::{MemfdFlags, memfd_create};

use super::gc::{install_packs, pack_objects};
use super::repack::{git, list_ids, list_indexes, open_index, run, run_at_low_priority};
use super::repair::is_intact_index;
use super::repo::{BareRepo, PrunePermit};

const INTENT_FILE: &str = "pruning";
/// git groups objects for its delta search by the last bytes of their names.
const NAME_BYTES: usize = 16;
/// The bytes that an object takes in the index and the reverse index of its pack.
const INDEX_BYTES_PER_OBJECT: u64 = 32;
/// The digits of an object's id.
const ID_DIGITS: usize = 40;

/// Objects with their names, as input for git.
#[derive(Debug, Default)]
pub struct ObjectList(Vec<u8>);

impl ObjectList {
    /// Adds an object under its name in a tree.
    pub fn push(&mut self, id: &Oid, name: &[u8]) {
        self.0.extend(format!("{id} ").bytes());
        let tail = name.iter().skip(name.len().saturating_sub(NAME_BYTES));
        self.0.extend(tail.filter(|byte| byte.is_ascii_graphic()));
        self.0.push(b'\n');
    }

    /// Lists each object's id with its line.
    fn entries(&self) -> impl Iterator<Item = (Oid, &[u8])> {
        let lines = self.0.split_inclusive(|byte| *byte == b'\n');
        lines.filter_map(|line| Some((Oid::from_hex(line.get(..ID_DIGITS)?).ok()?, line)))
    }

    /// Estimates the room for a new pack of the objects.
    ///
    /// # Errors
    /// Fails if git does.
    pub fn estimate_pack_bytes(&self, repo: &BareRepo) -> io::Result<u64> {
        let index_bytes = self.entries().count() as u64 * INDEX_BYTES_PER_OBJECT;
        Ok(self.disk_bytes(repo)? + index_bytes)
    }

    /// Returns the bytes that the objects take in their packs.
    ///
    /// # Errors
    /// Fails if git does.
    pub fn disk_bytes(&self, repo: &BareRepo) -> io::Result<u64> {
        let format = "--batch-check=%(objectsize:disk) %(rest)";
        let out = run(git(repo.path())
            .args(["cat-file", "--buffer", format])
            .stdin(self.to_input()?))?;
        let size = |line: &str| {
            let (size, _) = line
                .split_once(' ')
                .filter(|(_, rest)| *rest != "missing")?;
            size.parse::<u64>().ok()
        };
        Ok(out.lines().filter_map(size).sum())
    }

    fn to_input(&self) -> io::Result<fs::File> {
        // A file in memory needs neither a thread that feeds git, nor room on a full disk.
        let mut input = fs::File::from(memfd_create("objects", MemfdFlags::CLOEXEC)?);
        input.write_all(&self.0)?;
        input.rewind()?;
        Ok(input)
    }
}

/// No repack runs while the lock is held.
#[derive(Debug)]
pub struct PruneLock<'a>(#[expect(dead_code, reason = "held for its drop")] MutexGuard<'a, ()>);

/// Waits for a running repack, and prevents further ones.
#[must_use]
pub fn lock(repo: &BareRepo) -> PruneLock<'_> {
    PruneLock(repo.lock_packing())
}

/// The packs that outlast a removal, by the paths of their indexes.
#[derive(Debug, Default)]
pub struct KeptPacks(BTreeSet<PathBuf>);

impl KeptPacks {
    /// Keeps each pack that has only listed objects. Returns the listed objects that no such pack has. The caller must
    /// hold the [`PruneLock`].
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn keep_whole_packs(
        &mut self,
        repo: &BareRepo,
        objects: &ObjectList,
    ) -> io::Result<ObjectList> {
        let mut is_kept: HashMap<Oid, bool> =
            objects.entries().map(|(id, _)| (id, false)).collect();
        for path in list_indexes(repo.path())? {
            // A damaged index may hide an object that must go.
            if !is_intact_index(&path) {
                continue;
            }
            let index = open_index(&path)?;
            if list_ids(&index).all(|id| is_kept.contains_key(&id)) {
                is_kept.extend(list_ids(&index).map(|id| (id, true)));
                self.0.insert(path);
            }
        }

        let mut rest = ObjectList::default();
        for (id, line) in objects.entries() {
            if is_kept.get(&id) == Some(&false) {
                rest.0.extend_from_slice(line);
            }
        }
        Ok(rest)
    }

    /// Durably packs objects that stay. The caller must hold the [`PruneLock`].
    ///
    /// # Errors
    /// Fails on I/O or git errors, without losing objects.
    pub fn add(
        &mut self,
        repo: &BareRepo,
        objects: &ObjectList,
        in_background: bool,
    ) -> io::Result<()> {
        let scratch = tempfile::tempdir_in(repo.incoming_dir())?;
        let mut pack = pack_objects(repo, scratch.path(), &[], &[]);
        pack.stdin(objects.to_input()?);
        let output = if in_background {
            run_at_low_priority(&mut pack)
        } else {
            run(&mut pack)
        };
        self.0.extend(install_packs(repo, scratch.path(), output)?);
        Ok(())
    }

    /// Deletes all other packs and all loose objects. `shallow` lists the kept commits that lose a
    /// parent. No thread may add a pack meanwhile.
    ///
    /// # Errors
    /// Fails on I/O errors. The next start finishes a deletion that has begun.
    pub fn remove_others(
        &self,
        repo: &BareRepo,
        shallow: HashSet<Oid>,
        _: &PrunePermit,
    ) -> io::Result<()> {
        let objects = repo.path().join("objects");
        let mut doomed = String::from("info/commit-graph\n");
        for dir in fs::read_dir(&objects)? {
            let dir = dir?.file_name().to_string_lossy().into_owned();
            if dir != "pack" && dir.len() != 2 {
                continue;
            }
            for file in fs::read_dir(objects.join(&dir))? {
                let file = file?;
                if !self.0.contains(&file.path().with_extension("idx")) {
                    doomed += &format!("{dir}/{}\n", file.file_name().to_string_lossy());
                }
            }
        }
        repo.remove_derived()?;
        repo.add_shallow(shallow.iter().copied())?;
        durable::replace(&repo.path().join(INTENT_FILE), doomed.as_bytes(), 0o600)?;
        // A reader that misses an object must already see the new count.
        repo.forget_removed_objects();
        let deleted = repo.replace_packs(|| finish(repo.path()));
        repo.forget_removed_objects();
        deleted?;
        repo.edit_shallow(|all| *all = shallow)
    }
}

/// Deletes the files that an unfinished removal has listed.
pub(super) fn finish(repo: &Path) -> io::Result<()> {
    let intent = repo.join(INTENT_FILE);
    let list = match fs::read_to_string(&intent) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        list => list?,
    };
    let objects = repo.join("objects");
    let mut files: Vec<PathBuf> = list.lines().map(|line| objects.join(line)).collect();
    // Readers find a pack through its index.
    files.sort_by_key(|file| file.extension().is_none_or(|extension| extension != "idx"));
    let mut dirs = BTreeSet::new();
    for file in &files {
        ignore_not_found(fs::remove_file(file))?;
        dirs.extend(file.parent().filter(|dir| dir.exists()));
    }
    dirs.into_iter().try_for_each(durable::sync_dir)?;
    fs::remove_file(intent)?;
    durable::sync_dir(repo)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::git::objects::{GitObject, ObjectKind, ObjectStore, id_of};

    fn repo_with_blobs(dir: &Path) -> (BareRepo, [Oid; 3]) {
        let repo = BareRepo::create(&dir.join("r")).unwrap();
        let ids = [1, 2, 3].map(|n| repo.put(ObjectKind::Blob, vec![n; 1000]).unwrap());
        (repo, ids)
    }

    #[test]
    fn only_listed_objects_stay() {
        let dir = tempfile::tempdir().unwrap();
        let (repo, ids) = repo_with_blobs(dir.path());
        // Fill the cache of decoded objects.
        repo.get(&ids[1], ObjectKind::Blob).unwrap();
        let mut list = ObjectList::default();
        let mut packs = KeptPacks::default();
        list.push(&ids[0], b"a name\nwith a break");
        assert!((1..100).contains(&list.disk_bytes(&repo).unwrap()));
        packs.add(&repo, &list, false).unwrap();
        repo.save_derived("names", 0, &"a purged name").unwrap();
        let permit = repo.permit_prune(Duration::ZERO).unwrap();
        packs.remove_others(&repo, HashSet::new(), &permit).unwrap();
        assert!(!repo.path().join("derived").exists());
        for repo in [&repo, &BareRepo::open(repo.path()).unwrap()] {
            assert_eq!(ids.map(|id| repo.has(&id).unwrap()), [true, false, false]);
        }
    }

    #[test]
    fn only_a_pack_that_loses_an_object_is_written_again() {
        let dir = tempfile::tempdir().unwrap();
        let (repo, ids) = repo_with_blobs(dir.path());
        let shared = [4, 5].map(|n| GitObject::new(ObjectKind::Blob, vec![n; 1000]));
        let shared = shared.map(|object| (id_of(object.kind, &object.data), object));
        let [stays, goes] = [shared[0].0, shared[1].0];
        repo.flush(Vec::from(shared)).unwrap();
        let mut list = ObjectList::default();
        for id in [ids[0], ids[1], stays] {
            list.push(&id, b"name");
        }

        let mut packs = KeptPacks::default();
        let rest = packs.keep_whole_packs(&repo, &list).unwrap();
        assert_eq!(Vec::from_iter(rest.entries().map(|(id, _)| id)), [stays]);
        packs.add(&repo, &rest, false).unwrap();
        let permit = repo.permit_prune(Duration::ZERO).unwrap();
        packs.remove_others(&repo, HashSet::new(), &permit).unwrap();
        let stored = [ids[0], ids[1], stays, ids[2], goes].map(|id| repo.has(&id).unwrap());
        assert_eq!(stored, [true, true, true, false, false]);
    }

    #[test]
    fn a_read_starts_again_only_after_a_removal() {
        let dir = tempfile::tempdir().unwrap();
        let (repo, ids) = repo_with_blobs(dir.path());
        let runs = std::cell::Cell::new(0);
        let result = repo.read_across_prunes(|| {
            if runs.replace(runs.get() + 1) == 0 {
                let permit = repo.permit_prune(Duration::ZERO).unwrap();
                let removed = KeptPacks::default().remove_others(&repo, HashSet::new(), &permit);
                removed.unwrap();
            }
            repo.get(&ids[0], ObjectKind::Blob)
        });
        assert_eq!((result.is_err(), runs.get()), (true, 2));
    }

    #[test]
    fn opening_finishes_an_interrupted_removal() {
        let dir = tempfile::tempdir().unwrap();
        let (repo, ids) = repo_with_blobs(dir.path());
        let files = fs::read_dir(repo.pack_dir())
            .unwrap()
            .map(|entry| entry.unwrap().file_name());
        let list: Vec<String> = files
            .map(|name| format!("pack/{}", name.display()))
            .collect();
        fs::write(repo.path().join(INTENT_FILE), list.join("\n")).unwrap();
        fs::remove_file(repo.path().join("objects").join(&list[0])).unwrap();
        let reopened = BareRepo::open(repo.path()).unwrap();
        assert_eq!(ids.map(|id| reopened.has(&id).unwrap()), [false; 3]);
        assert!(!repo.path().join(INTENT_FILE).exists());
    }
}
