//! Finds damaged packs by their checksums, and replaces them with intact ones.
//!
//! Invariant: a damaged pack is removed only after a durable pack holds every object of it, each
//! checked against its id. The exception is an unreadable object that no history needs. Threads: any that may block.

use std::fs::File;
use std::io::{self, Read};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, OnceLock};
use std::time::{Duration, Instant};

use cellfs_base::id::Oid;
use cellfs_base::sync::lock;
use cellfs_base::{clock, durable};
use gix_hash::Kind::Sha1;
use gix_pack::Bundle;
use gix_pack::cache::lru::MemoryCappedHashmap;
use gix_pack::cache::{DecodeEntry, Never};

use super::objects::{GitObject, ObjectError, ObjectKind, ObjectStore, id_of};
use super::pack::PackWriter;
use super::repack::{git, list_by_offset, list_indexes, open_index, remove, run};
use super::repo::BareRepo;

/// The bytes hashed between two calls of a check's `pause`.
const STEP_BYTES: u64 = 1 << 20;
/// Each start verifies the indexes up to this size. Larger ones are left to the scrub.
const SMALL_INDEX_BYTES: u64 = 1 << 20;
/// Memory for delta bases while a pack is rewritten.
const DELTA_CACHE_BYTES: usize = 32 << 20;
/// How long a read of a damaged object waits for the repair.
const REPAIR_WAIT: Duration = Duration::from_secs(10);
/// After a repair that did not help, reads fail at once for this long.
const FAILURE_PAUSE: Duration = Duration::from_secs(60);

/// Lets a read that hits a damaged object wait for the repair.
#[derive(Default)]
pub(super) struct DamageAlarm {
    listener: OnceLock<Box<dyn Fn() + Send + Sync>>,
    state: Mutex<DamageAlarmState>,
    answered: Condvar,
    /// Whether a reader has missed an object since the last [`BareRepo::take_missing_report`].
    has_missed: AtomicBool,
}

#[derive(Default)]
struct DamageAlarmState {
    /// The objects that readers wait for.
    unreadable: Vec<Oid>,
    failed_at: Option<Instant>,
}

impl DamageAlarm {
    pub(super) fn report_missing(&self) {
        if !self.has_missed.swap(true, Ordering::Relaxed)
            && let Some(listener) = self.listener.get()
        {
            listener();
        }
    }

    /// Reports an unreadable object, waits for the repair, and returns the result of `retry`.
    pub(super) fn repair_and_retry<T, E>(
        &self,
        id: &Oid,
        retry: impl FnOnce() -> Result<T, E>,
    ) -> Option<T> {
        let listener = self.listener.get()?;
        let mut state = lock(&self.state);
        let is_recent = |at: Instant| at.elapsed() < FAILURE_PAUSE;
        if state.failed_at.is_some_and(is_recent) {
            return None;
        }
        state.unreadable.push(*id);
        listener();
        drop(
            self.answered
                .wait_timeout_while(state, REPAIR_WAIT, |state| state.unreadable.contains(id)),
        );
        let result = retry().ok();
        if result.is_none() {
            lock(&self.state).failed_at = Some(Instant::now());
        }
        result
    }
}

impl BareRepo {
    /// Sets the function that starts [`Self::answer_readers`] on another thread. It also runs when a reader misses an
    /// object.
    pub fn on_unreadable_object(&self, listener: impl Fn() + Send + Sync + 'static) {
        self.damage.listener.get_or_init(|| Box::new(listener));
    }

    /// Returns whether a reader has missed an object since the last call. The history need not name that object.
    #[must_use]
    pub fn take_missing_report(&self) -> bool {
        self.damage.has_missed.swap(false, Ordering::Relaxed)
    }

    /// Notices the files of packs that have disappeared since the repository was opened. Their objects stay readable
    /// from caches and open files until then, and would be lost at the next start.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn notice_lost_packs(&self) -> io::Result<()> {
        // A pack that is being installed or removed lacks a partner too, so a lone file needs a second look.
        if !list_lone_files(self.path())?.is_empty() {
            let _no_repack = self.lock_packing();
            index_lone_packs(self.path())?;
            for path in list_lone_files(self.path())? {
                if path.extension().is_some_and(|extension| extension == "idx") {
                    self.replace_packs(|| remove(&path))?;
                }
            }
        }
        self.refresh();
        self.forget_cached_objects();
        Ok(())
    }

    /// Returns whether an object is stored but damaged, even after an attempt to repair it.
    #[must_use]
    pub fn is_unreadable(&self, id: &Oid) -> bool {
        matches!(self.has(id), Ok(true)) && matches!(self.find(id), Err(ObjectError::Store { .. }))
    }

    /// Durably stores objects in a pack of their own, from which [`repair_pack`] replaces damaged copies.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn add_spares(&self, objects: &[GitObject]) -> io::Result<()> {
        let count = u32::try_from(objects.len() + 1).map_err(io::Error::other)?;
        let mut writer = PackWriter::create(&self.incoming_dir(), count)?;
        for object in objects {
            writer.add(object.kind, &object.data)?;
        }
        // As in `repair_pack`, the pack must not get the name of the damaged one.
        let note = format!("spares at {}\n", clock::now_ns());
        writer.add(ObjectKind::Blob, note.as_bytes())?;
        self.install(writer.finish()?)?;
        lock(&self.damage.state).failed_at = None;
        Ok(())
    }

    /// Calls `repair` with the index of each pack that has an object which a reader could not read.
    /// Then wakes the readers.
    pub fn answer_readers(&self, mut repair: impl FnMut(&Path)) {
        let ids = lock(&self.damage.state).unreadable.clone();
        if ids.is_empty() {
            return;
        }
        for path in list_packs(self).unwrap_or_default() {
            let index = open_index(&path).ok();
            if index.is_none_or(|index| ids.iter().any(|id| index.lookup(id).is_some())) {
                repair(&path);
            }
        }
        lock(&self.damage.state)
            .unreadable
            .retain(|id| !ids.contains(id));
        self.damage.answered.notify_all();
    }
}

/// Returns the paths of the pack indexes, sorted.
///
/// # Errors
/// Fails on I/O errors.
pub fn list_packs(repo: &BareRepo) -> io::Result<Vec<PathBuf>> {
    Ok(list_indexes(repo.path())?.into_iter().collect())
}

/// Returns whether a file ends with the SHA-1 of its other bytes, as packs and indexes do.
fn has_checksum(path: &Path, pause: &mut dyn FnMut(u64)) -> io::Result<bool> {
    let mut file = File::open(path)?;
    let Some(mut left) = file.metadata()?.len().checked_sub(20) else {
        return Ok(false);
    };
    let mut hasher = gix_hash::hasher(Sha1);
    let mut bytes = Vec::new();
    while left > 0 {
        let step = left.min(STEP_BYTES);
        bytes.resize(usize::try_from(step).unwrap_or_default(), 0);
        file.read_exact(&mut bytes)?;
        hasher.update(&bytes);
        left -= step;
        pause(step);
    }
    let mut stored = [0; 20];
    file.read_exact(&mut stored)?;
    let computed = hasher.try_finalize();
    Ok(computed.is_ok_and(|sum| sum.as_slice() == stored))
}

/// Returns whether a pack or its index is damaged. `pause` gets the number of bytes after each read.
///
/// # Errors
/// Fails on an I/O error that is no sign of damage.
pub fn is_damaged(index: &Path, pause: &mut dyn FnMut(u64)) -> io::Result<bool> {
    for path in ["idx", "pack", "rev"].map(|extension| index.with_extension(extension)) {
        match has_checksum(&path, pause) {
            Ok(true) => {}
            Ok(false) => return Ok(true),
            // A repack has replaced the pack, or git has written no reverse index for it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(error) if error.raw_os_error() == Some(libc::EIO) => return Ok(true),
            Err(error) => return Err(error),
        }
    }
    Ok(false)
}

/// Removes the commit-graph if it is damaged. git works without it, and the next `gc` writes a new one.
///
/// # Errors
/// Fails if the file cannot be removed.
pub fn drop_damaged_commit_graph(repo: &BareRepo) -> io::Result<()> {
    let path = repo.path().join("objects/info/commit-graph");
    match has_checksum(&path, &mut |_| {}) {
        Ok(true) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Ok(false) | Err(_) => {
            tracing::warn!(path = %path.display(), "removing a damaged commit-graph");
            std::fs::remove_file(path)
        }
    }
}

/// Returns whether a pack index is readable and has its checksum.
pub(super) fn is_intact_index(index: &Path) -> bool {
    has_checksum(index, &mut |_| ()).unwrap_or(false)
}

/// Writes an index of a pack into the empty directory `scratch`, and returns its path.
fn build_index(repo: &Path, pack: &Path, scratch: &Path) -> io::Result<PathBuf> {
    let index = scratch.join("rebuilt.idx");
    // git compares each object with the repository's own, which it would read through the damaged index.
    run(git(repo)
        .env("GIT_OBJECT_DIRECTORY", scratch)
        .args(["index-pack", "-o"])
        .arg(&index)
        .arg(pack))?;
    Ok(index)
}

/// Lists the packs without an index, and the indexes without a pack.
fn list_lone_files(repo: &Path) -> io::Result<Vec<PathBuf>> {
    let mut lone = Vec::new();
    for entry in std::fs::read_dir(repo.join("objects/pack"))? {
        let entry = entry?;
        let path = entry.path();
        let partner = match path.extension().and_then(|extension| extension.to_str()) {
            Some("pack") => path.with_extension("idx"),
            Some("idx") => path.with_extension("pack"),
            _ => continue,
        };
        if entry.file_name().to_string_lossy().starts_with("pack-") && !partner.exists() {
            lone.push(path);
        }
    }
    Ok(lone)
}

fn rebuild_index(repo: &Path, index: &Path) -> io::Result<()> {
    std::fs::create_dir_all(repo.join("incoming"))?;
    let scratch = tempfile::tempdir_in(repo.join("incoming"))?;
    let rebuilt = build_index(repo, &index.with_extension("pack"), scratch.path())?;
    durable::replace(index, &std::fs::read(rebuilt)?, 0o444)
}

/// Gives each intact pack without an index a new one.
///
/// Such a pack may be the only copy of its objects. If a crash has left it instead, it is complete or redundant, and so
/// does no harm: a prune lists the files to delete beforehand.
pub(super) fn index_lone_packs(repo: &Path) -> io::Result<()> {
    for pack in list_lone_files(repo)? {
        let is_pack = pack
            .extension()
            .is_some_and(|extension| extension == "pack");
        if !is_pack || !has_checksum(&pack, &mut |_| ()).unwrap_or(false) {
            continue;
        }
        let synced = File::open(&pack).and_then(|file| file.sync_all());
        match synced.and_then(|()| rebuild_index(repo, &pack.with_extension("idx"))) {
            Ok(()) => tracing::warn!(path = %pack.display(), "rebuilt the lost index of a pack"),
            Err(error) => {
                tracing::warn!(path = %pack.display(), %error, "cannot rebuild a lost index");
            }
        }
    }
    Ok(())
}

/// Replaces the damaged indexes of small packs, before the repository is first read.
///
/// A damaged index hides objects. The journal or a fetch can then bring the same pack again, under the same name, and
/// the reader would keep the damaged index of that name until the next start.
pub(super) fn rebuild_small_indexes(repo: &Path) -> io::Result<()> {
    let is_small = |index: &PathBuf| {
        index
            .metadata()
            .is_ok_and(|file| file.len() <= SMALL_INDEX_BYTES)
    };
    for index in list_indexes(repo)?.into_iter().filter(is_small) {
        if is_intact_index(&index) {
            continue;
        }
        match rebuild_index(repo, &index) {
            Ok(()) => {
                tracing::warn!(path = %index.display(), "rebuilt the damaged index of a pack");
            }
            Err(error) => {
                tracing::warn!(path = %index.display(), %error, "cannot rebuild a damaged index");
            }
        }
    }
    Ok(())
}

/// Returns an object from an intact pack other than `except`.
fn find_in_other_packs(repo: &BareRepo, except: &Path, id: &Oid) -> Option<GitObject> {
    let read = |path: &PathBuf| {
        let index = open_index(path)
            .ok()
            .filter(|index| index.lookup(id).is_some())?;
        if is_damaged(path, &mut |_| ()).ok()? {
            return None;
        }
        let pack = gix_pack::data::File::at(path.with_extension("pack"), Sha1).ok()?;
        read_object(&Bundle { pack, index }, id, &mut Never)
    };
    let packs = list_packs(repo).ok()?;
    packs.iter().filter(|pack| *pack != except).find_map(read)
}

/// Reads an object from one pack, without checking its hash.
pub(super) fn read_object(
    bundle: &Bundle,
    id: &Oid,
    cache: &mut dyn DecodeEntry,
) -> Option<GitObject> {
    let mut data = Vec::new();
    let mut inflate = gix_zlib::Inflate::default();
    let (found, _) = bundle.find(id, &mut data, &mut inflate, cache).ok()??;
    Some(GitObject::new(found.kind, found.data.to_vec()))
}

/// Replaces a damaged pack. `fetch` supplies the objects that the pack no longer yields.
///
/// # Errors
/// Fails if an object is not available or on an I/O error. The damaged pack then stays.
pub fn repair_pack(
    repo: &BareRepo,
    index_path: &Path,
    fetch: &mut dyn FnMut(&Oid) -> Result<GitObject, String>,
) -> io::Result<()> {
    repair_pack_without(repo, index_path, fetch, &|_| false)
}

/// Like [`repair_pack`], but gives up the unreadable objects that `can_spare` accepts. No other node need have an
/// object that is in no history.
///
/// # Errors
/// See [`repair_pack`].
pub fn repair_pack_without(
    repo: &BareRepo,
    index_path: &Path,
    fetch: &mut dyn FnMut(&Oid) -> Result<GitObject, String>,
    can_spare: &dyn Fn(&Oid) -> bool,
) -> io::Result<()> {
    let _guard = repo.lock_packing();
    if !index_path.exists() {
        return Ok(());
    }
    let pack_path = index_path.with_extension("pack");
    let scratch = tempfile::tempdir_in(repo.incoming_dir())?;
    let index = if is_intact_index(index_path) {
        open_index(index_path)?
    } else {
        open_index(&build_index(repo.path(), &pack_path, scratch.path())?)?
    };
    let mut entries = list_by_offset(&index)?;
    // The pack is mapped into memory, where a bad sector would kill the process.
    let is_readable = has_checksum(&pack_path, &mut |_| ()).is_ok();
    let pack = is_readable.then(|| gix_pack::data::File::at(&pack_path, Sha1));
    let bundle = pack.and_then(Result::ok).map(|pack| Bundle { pack, index });
    let mut cache = MemoryCappedHashmap::new(DELTA_CACHE_BYTES);
    let mut salvage = |id: &Oid| {
        // gix trusts its files, and can panic on a damaged pack.
        let read = AssertUnwindSafe(|| read_object(bundle.as_ref()?, id, &mut cache));
        let object = catch_unwind(read).ok().flatten();
        object.filter(|object| id_of(object.kind, &object.data) == *id)
    };
    entries.retain(|(_, id)| !can_spare(id) || salvage(id).is_some());

    let count = u32::try_from(entries.len() + 1).map_err(io::Error::other)?;
    let mut writer = PackWriter::create(&repo.incoming_dir(), count)?;
    for (_, id) in &entries {
        let is_right = |object: &GitObject| id_of(object.kind, &object.data) == *id;
        let spare = || find_in_other_packs(repo, index_path, id).filter(is_right);
        let unreadable = |why: &str| io::Error::other(format!("object {id} is unreadable: {why}"));
        let object = match salvage(id).or_else(spare) {
            Some(object) => object,
            None => match fetch(id).map_err(|why| unreadable(&why))? {
                object if is_right(&object) => object,
                _ => return Err(unreadable("wrong content")),
            },
        };
        writer.add_with_id(*id, object.kind, &object.data)?;
    }

    // A pack is named after its checksum. Without this blob, the new pack could get the old name.
    let old_name = index_path.file_stem().unwrap_or_default();
    let note = format!("replaces {old_name:?} at {}\n", clock::now_ns());
    writer.add(ObjectKind::Blob, note.as_bytes())?;
    repo.install(writer.finish()?)?;
    repo.replace_packs(|| remove(index_path))?;
    durable::sync_dir(&repo.pack_dir())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::git::objects::ObjectStore;

    #[test]
    fn only_a_damaged_commit_graph_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let repo = BareRepo::create(dir.path()).unwrap();
        drop_damaged_commit_graph(&repo).unwrap();

        // A pack index ends with its checksum, as a commit-graph does.
        let blob = GitObject {
            kind: ObjectKind::Blob,
            data: b"text".to_vec().into(),
        };
        repo.flush(vec![(id_of(blob.kind, &blob.data), blob)])
            .unwrap();
        let mut bytes = std::fs::read(list_packs(&repo).unwrap().remove(0)).unwrap();
        let graph = dir.path().join("objects/info/commit-graph");
        std::fs::write(&graph, &bytes).unwrap();
        drop_damaged_commit_graph(&repo).unwrap();
        assert!(graph.exists());

        bytes[100] ^= 1;
        std::fs::write(&graph, &bytes).unwrap();
        drop_damaged_commit_graph(&repo).unwrap();
        assert!(!graph.exists());
    }

    #[test]
    fn a_damaged_index_is_rebuilt_at_the_start_and_keeps_its_pack_from_a_repack() {
        let dir = tempfile::tempdir().unwrap();
        let blob = GitObject::new(ObjectKind::Blob, b"text".to_vec());
        let id = id_of(blob.kind, &blob.data);
        let repo = BareRepo::create(dir.path()).unwrap();
        repo.flush(vec![(id, blob)]).unwrap();
        let index = list_packs(&repo).unwrap().remove(0);
        drop(repo);
        let intact = std::fs::read(&index).unwrap();
        let packs = std::collections::BTreeSet::from([index.clone()]);
        // The offsets are in the table of first bytes, the id, and the position of the object.
        for offset in [496, 1040, 1057] {
            let mut bytes = intact.clone();
            bytes[offset] ^= 0x40;
            // An index is read-only, which only root can ignore.
            std::fs::remove_file(&index).unwrap();
            std::fs::write(&index, bytes).unwrap();
            let redundant = super::super::repack::redundant_packs(packs.clone(), &packs);
            assert!(redundant.is_err() || redundant.is_ok_and(|packs| packs.is_empty()));

            let repo = BareRepo::open(dir.path()).unwrap();
            assert_eq!(std::fs::read(&index).unwrap(), intact);
            assert!(repo.find(&id).unwrap().is_some());
        }
    }

    /// Creates a repository with one pack of a blob. Returns the blob's id and the pack's index.
    fn create_with_blob(path: &Path) -> (BareRepo, Oid, PathBuf) {
        let repo = BareRepo::create(path).unwrap();
        let blob = GitObject::new(ObjectKind::Blob, b"text".to_vec());
        let id = id_of(blob.kind, &blob.data);
        repo.flush(vec![(id, blob)]).unwrap();
        let index = list_packs(&repo).unwrap().remove(0);
        (repo, id, index)
    }

    #[test]
    fn an_unreadable_index_fails_no_lookup_of_another_object() {
        let dir = tempfile::tempdir().unwrap();
        let (repo, id, index) = create_with_blob(dir.path());
        let other = index.with_file_name("pack-0.idx");
        std::fs::copy(index.with_extension("pack"), other.with_extension("pack")).unwrap();
        std::fs::write(&other, b"no index").unwrap();
        repo.refresh();
        repo.forget_cached_objects();

        let absent = id_of(ObjectKind::Blob, b"absent");
        assert!(repo.find_without_repair(&absent).unwrap().is_none());
        assert!(matches!(repo.size(&absent), Err(ObjectError::Missing(_))));
        assert!(repo.find_without_repair(&id).unwrap().is_some());
        repo.put(ObjectKind::Blob, b"absent".to_vec()).unwrap();
        repo.refresh();
        assert_eq!(repo.size(&absent).unwrap(), 6);
    }

    #[test]
    fn a_lost_index_is_rebuilt_and_a_lost_pack_is_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let (repo, id, index) = create_with_blob(dir.path());
        std::fs::remove_file(&index).unwrap();
        repo.notice_lost_packs().unwrap();
        assert!(repo.find(&id).unwrap().is_some());

        drop(repo);
        std::fs::remove_file(&index).unwrap();
        let repo = BareRepo::open(dir.path()).unwrap();
        assert!(repo.find(&id).unwrap().is_some() && !repo.take_missing_report());

        std::fs::remove_file(index.with_extension("pack")).unwrap();
        repo.notice_lost_packs().unwrap();
        assert!(!index.exists() && !repo.has(&id).unwrap());
        assert!(repo.get(&id, ObjectKind::Blob).is_err() && repo.take_missing_report());
    }

    #[test]
    fn only_an_unreadable_object_is_given_up() {
        for is_emptied in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let (repo, id, index) = create_with_blob(dir.path());
            drop(repo);
            if is_emptied {
                std::fs::remove_file(index.with_extension("pack")).unwrap();
                std::fs::write(index.with_extension("pack"), b"").unwrap();
            }
            let repo = BareRepo::open(dir.path()).unwrap();
            repair_pack_without(&repo, &index, &mut |_| Err(String::new()), &|_| true).unwrap();
            assert_eq!(repo.has(&id).unwrap(), !is_emptied);
        }
    }

    #[test]
    fn damage_anywhere_is_found_and_repaired_or_left_alone() {
        let blob = |n: u8| GitObject {
            kind: ObjectKind::Blob,
            data: (0..=255).map(|byte| byte ^ n).collect::<Vec<u8>>().into(),
        };
        let objects: Vec<_> = (0..3)
            .map(blob)
            .map(|object| (id_of(object.kind, &object.data), object))
            .collect();
        let cases = [
            ("pack", 1, 3),
            ("pack", 12, 1),
            ("pack", 400, 1),
            ("idx", 5, 0),
            ("idx", 1040, 0),
            ("idx", 1105, 0),
        ];
        for (extension, offset, fetches) in cases {
            let dir = tempfile::tempdir().unwrap();
            BareRepo::create(dir.path())
                .unwrap()
                .flush(objects.clone())
                .unwrap();
            let repo = BareRepo::open(dir.path()).unwrap();
            let index = list_packs(&repo).unwrap().remove(0);
            assert!(!is_damaged(&index, &mut |_| ()).unwrap());
            let mut bytes = std::fs::read(index.with_extension(extension)).unwrap();
            bytes[offset] ^= 0x55;
            std::fs::write(index.with_extension(extension), bytes).unwrap();
            assert!(is_damaged(&index, &mut |_| ()).unwrap());
            if fetches > 0 {
                assert!(repair_pack(&repo, &index, &mut |_| Ok(blob(9))).is_err());
                assert_eq!(list_packs(&repo).unwrap(), std::slice::from_ref(&index));
            }
            let mut fetched = 0;
            let mut fetch = |id: &Oid| {
                fetched += 1;
                Ok(objects
                    .iter()
                    .find(|object| object.0 == *id)
                    .unwrap()
                    .1
                    .clone())
            };
            repair_pack(&repo, &index, &mut fetch).unwrap();
            assert_eq!(fetched, fetches, "{extension} at {offset}");
            assert!(!index.exists());
            for (id, object) in &objects {
                assert_eq!(repo.find(id).unwrap().unwrap().data, object.data);
            }
        }
    }
}
