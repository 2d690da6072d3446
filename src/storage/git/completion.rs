//! Walks a history, and fetches the objects that the repository has lost.
//!
//! Invariant: a fetched object is stored only after everything that it names, because a stored tree or commit is trusted
//! to have its closure. Nothing behind a cut is fetched. Memory: up to 21 bytes for each reached object. Threads: any that may
//! block.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::sync::Mutex;

use cellfs_base::id::Oid;
use cellfs_base::sync::lock;

use super::links::{parse_commit, parse_tag, parse_tree};
use super::objects::{GitObject, ObjectError, ObjectKind, ObjectStore, RemovedObjects, id_of};
use super::repo::BareRepo;

/// The most blobs that are requested at once.
const REQUESTS_MAX: usize = 8;
/// Fetched objects go to a pack whenever they take this much memory.
const QUEUED_BYTES_MAX: usize = 32 << 20;
/// The number of sets in [`ReachedObjects`].
const SHARDS: usize = 32;

/// Gets objects from other nodes. Returns one result for each id, in the same order.
pub type FetchObjects<'a> = &'a (dyn Fn(&[Oid]) -> Vec<Result<GitObject, String>> + Sync);

/// Durably adds objects to the repository.
pub type StoreObjects<'a> = &'a dyn Fn(Vec<(Oid, GitObject)>) -> io::Result<()>;

/// Reads a repository, and gets from other nodes what is lost or unreadable there. Changes nothing on the disk.
pub struct FetchingStore<'a> {
    repo: &'a BareRepo,
    fetch: FetchObjects<'a>,
    staged: Mutex<HashMap<Oid, GitObject>>,
}

impl std::fmt::Debug for FetchingStore<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FetchingStore").finish_non_exhaustive()
    }
}

impl<'a> FetchingStore<'a> {
    /// Creates a store over `repo`.
    #[must_use]
    pub fn new(repo: &'a BareRepo, fetch: FetchObjects<'a>) -> Self {
        Self {
            repo,
            fetch,
            staged: Mutex::default(),
        }
    }

    /// Offers an object that then needs no fetch.
    pub fn stage(&self, id: Oid, object: GitObject) {
        lock(&self.staged).insert(id, object);
    }

    /// Fetches and stages those of `ids` that are not staged. Returns the failures.
    fn fetch_all(&self, ids: &[Oid]) -> HashMap<Oid, String> {
        let mut wanted = ids.to_vec();
        wanted.retain(|id| !lock(&self.staged).contains_key(id));
        let mut failures = HashMap::new();
        if wanted.is_empty() {
            return failures;
        }

        let mut results = (self.fetch)(&wanted).into_iter();
        for id in wanted {
            match results.next() {
                Some(Ok(object)) if id_of(object.kind, &object.data) == id => {
                    self.stage(id, object);
                }
                Some(Err(why)) => drop(failures.insert(id, why)),
                _ => drop(failures.insert(id, "wrong content".to_owned())),
            }
        }
        failures
    }

    /// Returns an object, or else why no other node supplies it.
    fn obtain(&self, id: &Oid) -> Result<GitObject, String> {
        if let Ok(Some(object)) = self.repo.find_without_repair(id) {
            return Ok(object);
        }
        let failure = self.fetch_all(&[*id]).remove(id);
        let staged = lock(&self.staged).get(id).cloned();
        staged.ok_or_else(|| failure.unwrap_or_default())
    }

    fn unstage(&self, id: &Oid) -> Option<GitObject> {
        lock(&self.staged).remove(id)
    }
}

impl ObjectStore for FetchingStore<'_> {
    fn find(&self, id: &Oid) -> Result<Option<GitObject>, ObjectError> {
        let object = self.obtain(id);
        object
            .map(Some)
            .map_err(|why| ObjectError::store("fetching a lost object", why))
    }

    fn put(&self, kind: ObjectKind, data: Vec<u8>) -> Result<Oid, ObjectError> {
        let id = id_of(kind, &data);
        self.stage(id, GitObject::new(kind, data));
        Ok(id)
    }

    fn has(&self, id: &Oid) -> Result<bool, ObjectError> {
        let is_staged = lock(&self.staged).contains_key(id);
        Ok(is_staged || self.repo.has(id)?)
    }
}

/// The objects that a walk has reached, by fingerprints of 64 bits. Whole ids would take most of a small machine's memory.
///
/// Each walk draws a new key, so nobody can make two fingerprints equal. By chance, one in a million walks of five million
/// objects takes an object for another.
#[derive(Debug, Default)]
struct ReachedObjects {
    key: RandomState,
    /// A set that grows needs its old and its new table at once, so there are many small sets.
    shards: [HashSet<u64>; SHARDS],
}

impl ReachedObjects {
    /// Returns the position of an object's set, and the object's fingerprint.
    fn locate(&self, id: &Oid) -> (usize, u64) {
        let fingerprint = self.key.hash_one(id.as_slice());
        let [low_byte, ..] = fingerprint.to_le_bytes();
        (usize::from(low_byte) % SHARDS, fingerprint)
    }

    /// Returns whether the object is new.
    fn insert(&mut self, id: Oid) -> bool {
        let (shard, fingerprint) = self.locate(&id);
        self.shards[shard].insert(fingerprint)
    }

    fn contains(&self, id: &Oid) -> bool {
        let (shard, fingerprint) = self.locate(id);
        self.shards[shard].contains(&fingerprint)
    }
}

/// What a walk has found.
#[derive(Debug, Default)]
pub struct HistoryCheck {
    /// The number of lost objects that the repository has again.
    pub fetched: u64,
    /// The number of objects that are still lost. Further ones can lie behind them.
    pub missing: u64,
    /// Why the first of those could not be fetched.
    pub failure: Option<String>,
    reached: ReachedObjects,
}

impl HistoryCheck {
    /// Returns whether the history is whole, and does not need an object.
    #[must_use]
    pub fn can_spare(&self, id: &Oid) -> bool {
        self.missing == 0 && !self.reached.contains(id)
    }
}

/// Whether a walk fetches the purged blobs that it meets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PurgedContent {
    /// The blobs are the content that was purged.
    Skip,
    /// The blobs were written again after the purge. A blob that no other node supplies counts as purged.
    Fetch,
}

enum WalkStep {
    Visit(Oid),
    /// The walk has visited everything that a fetched object names.
    Store(Oid, GitObject, Vec<Oid>),
}

/// A walk in progress. See the module documentation.
pub struct HistoryCompletion<'a> {
    objects: &'a FetchingStore<'a>,
    removed: &'a RemovedObjects,
    store: StoreObjects<'a>,
    check: HistoryCheck,
    /// The reached objects that the repository will still lack after the walk.
    absent: HashSet<Oid>,
    queued: Vec<(Oid, GitObject)>,
    queued_bytes: usize,
    /// The commits that have lost a parent behind a cut, and that git does not know as shallow.
    shallow: Vec<Oid>,
}

impl std::fmt::Debug for HistoryCompletion<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HistoryCompletion").finish_non_exhaustive()
    }
}

impl<'a> HistoryCompletion<'a> {
    /// Begins a walk. No prune may run before its end.
    #[must_use]
    pub fn new(
        objects: &'a FetchingStore<'a>,
        removed: &'a RemovedObjects,
        store: StoreObjects<'a>,
    ) -> Self {
        Self {
            objects,
            removed,
            store,
            check: HistoryCheck::default(),
            absent: HashSet::new(),
            queued: Vec::new(),
            queued_bytes: 0,
            shallow: Vec::new(),
        }
    }

    /// Completes everything that `roots` reach. No object is visited twice, so the roots with
    /// [`PurgedContent::Fetch`] must come first.
    ///
    /// # Errors
    /// Fails if an object is malformed, or the fetched objects cannot be stored.
    pub fn add(&mut self, roots: Vec<Oid>, purged: PurgedContent) -> Result<(), ObjectError> {
        let mut stack = Vec::from_iter(roots.into_iter().map(WalkStep::Visit));
        while let Some(step) = stack.pop() {
            match step {
                WalkStep::Visit(id) if self.removed.blobs.contains(&id) => {
                    self.complete_blobs(&[id], purged)?;
                }
                WalkStep::Visit(id) => self.visit(id, purged, &mut stack)?,
                WalkStep::Store(id, object, children) => {
                    if children.iter().any(|child| self.absent.contains(child)) {
                        self.absent.insert(id);
                    } else {
                        self.queue(id, object)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Stores the rest of the fetched objects.
    ///
    /// # Errors
    /// Fails if they cannot be stored.
    pub fn finish(mut self) -> Result<HistoryCheck, ObjectError> {
        self.store_queued()?;
        self.check.missing = self.absent.len() as u64;
        Ok(self.check)
    }

    fn is_stored(&self, id: &Oid) -> bool {
        matches!(self.objects.repo.has(id), Ok(true))
    }

    fn visit(
        &mut self,
        id: Oid,
        purged: PurgedContent,
        stack: &mut Vec<WalkStep>,
    ) -> Result<(), ObjectError> {
        if !self.check.reached.insert(id) {
            return Ok(());
        }
        let object = match self.objects.obtain(&id) {
            Ok(object) => object,
            Err(why) => {
                self.note_absent(id, &why);
                return Ok(());
            }
        };
        self.objects.unstage(&id);

        let mut blobs = Vec::new();
        let mut others = Vec::new();
        match object.kind {
            ObjectKind::Blob => {}
            ObjectKind::Tag => others.push(parse_tag(&id, &object.data)?.0),
            ObjectKind::Commit => {
                let commit = parse_commit(&id, &object.data)?;
                others = commit.parents;
                others.retain(|parent| self.follows_parent(id, *parent));
                others.push(commit.tree);
            }
            ObjectKind::Tree => {
                for entry in parse_tree(&id, &object.data) {
                    let entry = entry?;
                    match entry.kind {
                        ObjectKind::Blob => blobs.push(entry.id),
                        ObjectKind::Tree => others.push(entry.id),
                        // The commit of a submodule is in another repository.
                        ObjectKind::Commit | ObjectKind::Tag => {}
                    }
                }
            }
        }
        self.complete_blobs(&blobs, purged)?;

        // An object that is stored but unreadable comes back with the repair of its pack.
        if !self.is_stored(&id) {
            blobs.extend(&others);
            stack.push(WalkStep::Store(id, object, blobs));
        }
        others.retain(|child| !self.check.reached.contains(child));
        stack.extend(others.into_iter().map(WalkStep::Visit));
        Ok(())
    }

    fn follows_parent(&mut self, child: Oid, parent: Oid) -> bool {
        let repo = self.objects.repo;
        if !self.removed.edges.contains(&(child, parent)) {
            // Any absent parent of a shallow commit looks cut, but a note that names the commit tells which are.
            let is_named = || self.removed.edges.iter().any(|(named, _)| *named == child);
            return !repo.hides_parent(&child, &parent) || is_named();
        }
        if !repo.is_shallow(&child) && !self.is_stored(&parent) {
            self.shallow.push(child);
        }
        false
    }

    fn complete_blobs(&mut self, ids: &[Oid], purged: PurgedContent) -> Result<(), ObjectError> {
        let mut lost = Vec::new();
        for id in ids {
            let is_skipped = purged == PurgedContent::Skip && self.removed.blobs.contains(id);
            if !is_skipped && self.check.reached.insert(*id) && !self.is_stored(id) {
                lost.push(*id);
            }
        }

        for batch in lost.chunks(REQUESTS_MAX) {
            let mut failures = self.objects.fetch_all(batch);
            for id in batch {
                if let Some(object) = self.objects.unstage(id) {
                    self.queue(*id, object)?;
                } else if !self.removed.blobs.contains(id) {
                    self.note_absent(*id, &failures.remove(id).unwrap_or_default());
                }
            }
        }
        Ok(())
    }

    fn note_absent(&mut self, id: Oid, why: &str) {
        self.absent.insert(id);
        self.check
            .failure
            .get_or_insert_with(|| format!("object {id}: {why}"));
    }

    fn queue(&mut self, id: Oid, object: GitObject) -> Result<(), ObjectError> {
        self.queued_bytes += object.data.len();
        self.queued.push((id, object));
        if self.queued_bytes >= QUEUED_BYTES_MAX {
            self.store_queued()?;
        }
        Ok(())
    }

    fn store_queued(&mut self) -> Result<(), ObjectError> {
        let failed = |error: io::Error| ObjectError::store("storing fetched objects", error);
        if !self.shallow.is_empty() {
            let shallow = std::mem::take(&mut self.shallow);
            self.objects.repo.add_shallow(shallow).map_err(failed)?;
        }
        if !self.queued.is_empty() {
            let count = self.queued.len() as u64;
            (self.store)(std::mem::take(&mut self.queued)).map_err(failed)?;
            self.queued_bytes = 0;
            self.check.fetched += count;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::git::closure;
    use crate::git::objects::MemoryStore;

    /// A line of commits, oldest first, each with a directory that gains a file.
    struct SampleHistory {
        objects: HashMap<Oid, GitObject>,
        commits: Vec<Oid>,
        blobs: Vec<Oid>,
    }

    fn create_history() -> SampleHistory {
        let store = MemoryStore::default();
        let mut commits: Vec<Oid> = Vec::new();
        let mut blobs = Vec::new();
        let mut entries = Vec::new();
        for number in 0..5u8 {
            let blob = store.put(ObjectKind::Blob, vec![number]).unwrap();
            blobs.push(blob);
            entries.extend(format!("100644 f{number}\0").bytes());
            entries.extend(blob.as_slice());
            let directory = store.put(ObjectKind::Tree, entries.clone()).unwrap();
            let top = [b"40000 d\0", directory.as_slice()].concat();
            let tree = store.put(ObjectKind::Tree, top).unwrap();
            let parent = commits.last().map(|id| format!("parent {id}\n"));
            let text = format!(
                "tree {tree}\n{}author a <a> 1 +0000\ncommitter a <a> 1 +0000\n\n",
                parent.unwrap_or_default()
            );
            commits.push(store.put(ObjectKind::Commit, text.into_bytes()).unwrap());
        }
        SampleHistory {
            objects: store.into_objects().into_iter().collect(),
            commits,
            blobs,
        }
    }

    /// Completes the history from a node that has the objects which `is_offered` accepts.
    fn complete(
        repo: &BareRepo,
        history: &SampleHistory,
        removed: &RemovedObjects,
        is_offered: impl Fn(&Oid) -> bool + Sync,
    ) -> HistoryCheck {
        let fetch = |ids: &[Oid]| {
            let find = |id: &Oid| history.objects.get(id).filter(|_| is_offered(id)).cloned();
            Vec::from_iter(ids.iter().map(|id| find(id).ok_or_else(String::new)))
        };
        let store = |objects: Vec<(Oid, GitObject)>| repo.flush(objects);
        let objects = FetchingStore::new(repo, &fetch);
        let mut walk = HistoryCompletion::new(&objects, removed, &store);
        walk.add(vec![history.commits[4]], PurgedContent::Skip)
            .unwrap();
        walk.finish().unwrap()
    }

    #[test]
    fn any_loss_is_found_and_no_object_is_stored_before_its_children() {
        let history = create_history();
        let mut all = Vec::from_iter(history.objects.clone());
        all.sort_by_key(|(id, _)| *id);
        let removed = RemovedObjects::default();
        for seed in 0..40 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let (kept, lost): (Vec<_>, Vec<_>) = all.iter().cloned().partition(|_| rng.bool());
            let dir = tempfile::tempdir().unwrap();
            let repo = BareRepo::create(dir.path()).unwrap();
            repo.flush(kept).unwrap();

            let withheld = lost[rng.usize(..lost.len())].0;
            let first = complete(&repo, &history, &removed, |id| *id != withheld);
            assert!(first.missing > 0 && first.failure.is_some(), "seed {seed}");
            assert!(!first.can_spare(&Oid::from([7; 20])));
            for (id, object) in lost.iter().filter(|(id, _)| repo.has(id).unwrap()) {
                let mut children = Vec::new();
                closure::children(id, object, &mut children).unwrap();
                assert!(children.iter().all(|child| repo.has(child).unwrap()));
            }

            let second = complete(&repo, &history, &removed, |_| true);
            assert_eq!(second.missing, 0, "seed {seed}");
            assert_eq!(first.fetched + second.fetched, lost.len() as u64);
            assert!(second.can_spare(&Oid::from([7; 20])) && !second.can_spare(&withheld));
        }
    }

    #[test]
    fn nothing_that_was_cut_or_purged_is_fetched() {
        let history = create_history();
        let removed = RemovedObjects {
            edges: [(history.commits[3], history.commits[2])].into(),
            blobs: [history.blobs[0]].into(),
        };
        let dir = tempfile::tempdir().unwrap();
        let repo = BareRepo::create(dir.path()).unwrap();

        let check = complete(&repo, &history, &removed, |_| true);
        // Two commits with two trees each, and four of the five files.
        assert_eq!((check.fetched, check.missing), (10, 0));
        assert!(!repo.has(&history.blobs[0]).unwrap() && !repo.has(&history.commits[2]).unwrap());
        assert!(repo.is_shallow(&history.commits[3]));
    }

    #[test]
    fn a_lost_parent_is_fetched_although_another_one_is_cut() {
        let history = create_history();
        let dir = tempfile::tempdir().unwrap();
        let repo = BareRepo::create(dir.path()).unwrap();
        repo.add_shallow([history.commits[3]]).unwrap();
        let removed = RemovedObjects {
            edges: [(history.commits[3], Oid::from([7; 20]))].into(),
            ..RemovedObjects::default()
        };

        assert_eq!(complete(&repo, &history, &removed, |_| true).missing, 0);
        assert!(repo.has(&history.commits[2]).unwrap());
    }
}
