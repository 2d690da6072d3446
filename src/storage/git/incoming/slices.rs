//! Keeps the older parts of a long history in quarantine on the disk, so that the memory of a fetch stays that of one part.
//!
//! Each *slice* is a pack that builds only on earlier slices and on the repository. The slices lie in a repository of their own.
//! They become visible with the last pack of the fetch, because only that pack has the signed heads, and the notes that
//! excuse what a cut or a purge has removed.
//!
//! Invariant: a pack is durable before the list names it, and a pack that the list lacks is deleted.
//! Threads: one that may block, and that holds a lease of the repository.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use cellfs_base::durable;
use cellfs_base::id::Oid;
use cellfs_base::io_error::ignore_not_found;
use serde::{Deserialize, Serialize};
use tempfile::TempPath;

use super::{IncomingError, QuarantinedPack, format_error};
use crate::git::closure::{ClosureGaps, find_gaps};
use crate::git::objects::{GitObject, ObjectError, ObjectKind, ObjectStore, RemovedObjects};
use crate::git::pack::{SyncedPack, move_pack};
use crate::git::repo::BareRepo;

const LIST_FILE: &str = "slices";
/// In the receiving repository, has the packs of a complete fetch while they are moved.
const ADMITTED_DIR: &str = "incoming/admitted";
/// A repository opens only a few thousand packs.
const SLICES_MAX: usize = 4000;

/// What is known of the stored slices.
#[derive(Debug, Default, Serialize, Deserialize)]
struct SliceList {
    /// The names of the packs, the oldest first.
    packs: Vec<String>,
    objects: u64,
    /// The commits at which the latest slice ends.
    ends: Vec<[u8; 20]>,
    gaps: ClosureGaps,
}

/// The slices of one fetch. The default has none, and can take none.
#[derive(Debug, Default)]
pub struct QuarantinedSlices {
    dir: PathBuf,
    /// `None` until the first slice arrives.
    store: Option<BareRepo>,
    list: SliceList,
}

impl QuarantinedSlices {
    /// Opens the slices in a directory, which need not exist.
    ///
    /// # Errors
    /// Fails on an I/O error, and if a slice has disappeared.
    pub fn open(dir: &Path) -> io::Result<Self> {
        let mut slices = Self {
            dir: dir.to_owned(),
            ..Self::default()
        };
        if !dir.exists() {
            return Ok(slices);
        }

        let store = BareRepo::create(dir)?;
        let list: SliceList = store.load_derived(LIST_FILE).unwrap_or_default();
        let files = list
            .packs
            .iter()
            .flat_map(|name| files_of(&store.pack_dir(), name));
        let listed = BTreeSet::from_iter(files);
        if !listed.iter().all(|file| file.exists()) {
            return Err(io::Error::other("a received pack has disappeared"));
        }
        store.replace_packs(|| {
            for entry in fs::read_dir(store.pack_dir())? {
                let file = entry?.path();
                if !listed.contains(&file) {
                    fs::remove_file(file)?;
                }
            }
            Ok(())
        })?;
        slices.store = Some(store);
        slices.list = list;
        Ok(slices)
    }

    /// Returns whether no slice has arrived.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.list.packs.is_empty()
    }

    /// Returns the number of objects in all slices.
    #[must_use]
    pub fn count_objects(&self) -> u64 {
        self.list.objects
    }

    /// Returns the commits at which the latest slice ends.
    #[must_use]
    pub fn ends(&self) -> &[[u8; 20]] {
        &self.list.ends
    }

    /// Returns a view of the slices layered over `repo`.
    #[must_use]
    pub fn layered_over<'a>(&'a self, repo: &'a BareRepo) -> impl ObjectStore + 'a {
        SliceView {
            slices: self.store.as_ref(),
            repo,
        }
    }

    /// Verifies and stores the next slice, which has the history up to `ends`. The objects of `repo` must be durable.
    ///
    /// # Errors
    /// Fails on an I/O error, and on a malformed or missing object that no removal could excuse.
    pub fn add(
        &mut self,
        repo: &BareRepo,
        pack: QuarantinedPack,
        ends: Vec<[u8; 20]>,
    ) -> Result<(), IncomingError> {
        assert!(!self.dir.as_os_str().is_empty(), "slices need a directory");
        if self.list.packs.len() == SLICES_MAX {
            return Err(format_error("too many slices"));
        }
        let want = Vec::from_iter(ends.iter().copied().map(Oid::from));
        let gaps = self.find_gaps_of(repo, &pack, &want)?;

        let store = match &mut self.store {
            Some(store) => store,
            none => none.insert(BareRepo::create(&self.dir)?),
        };
        let synced = pack.pack.index_and_sync()?;
        let name = synced.name().to_owned();
        synced.install(&store.pack_dir())?;
        store.refresh();

        if !self.list.packs.contains(&name) {
            self.list.packs.push(name);
        }
        self.list.objects += pack.ids.len() as u64;
        self.list.ends = ends;
        self.list.gaps.add(gaps);
        Ok(store.save_derived(LIST_FILE, store.prune_count(), &self.list)?)
    }

    fn find_gaps_of(
        &self,
        repo: &BareRepo,
        pack: &QuarantinedPack,
        want: &[Oid],
    ) -> Result<ClosureGaps, ObjectError> {
        let held = self.layered_over(repo);
        find_gaps(&pack.layered_over(&held), &held, want, &pack.ids)
    }

    /// Checks that the slices and the last pack complete the closure of `want`. Returns the commits that lack a parent.
    pub(super) fn verify_with_last(
        &self,
        repo: &BareRepo,
        last: &QuarantinedPack,
        want: &[Oid],
        removed: &RemovedObjects,
    ) -> Result<Vec<Oid>, ObjectError> {
        let last_gaps = self.find_gaps_of(repo, last, want)?;
        let held = self.layered_over(repo);
        let arrived = last.layered_over(&held);
        let mut shallow = Vec::new();
        for gaps in [&self.list.gaps, &last_gaps] {
            gaps.check(removed)?;
            for (child, parent) in gaps.edges() {
                // A later slice has the parent if another commit keeps it.
                if !arrived.has(&parent)? {
                    shallow.push(child);
                }
            }
        }
        Ok(shallow)
    }

    /// Makes the slices and the last pack visible. After a crash, the repository has all of them or none.
    pub(super) fn install_with_last(self, repo: &BareRepo, last: SyncedPack) -> io::Result<()> {
        if self.is_empty() {
            return repo.install(last);
        }

        let names = self.seal(repo, last)?;
        // The oldest goes first, so that a failure leaves no object without those that it names.
        let admitted = repo.path().join(ADMITTED_DIR);
        let moved = names.iter().try_for_each(|name| {
            let [pack, index] = files_of(&admitted, name).map(TempPath::try_from_path);
            move_pack(pack?, index?, name, &repo.pack_dir())
        });
        repo.refresh();
        // What a failure leaves must not wait for the next start, because a prune may remove its base meanwhile.
        let removed = fs::remove_dir_all(admitted);
        moved.and(removed)
    }

    /// Puts all packs into [`ADMITTED_DIR`] in one step. Returns their names, the oldest first.
    fn seal(self, repo: &BareRepo, last: SyncedPack) -> io::Result<Vec<String>> {
        let packs = self.store.expect("a slice has a store").pack_dir();
        let mut names = self.list.packs;
        if !names.iter().any(|name| name == last.name()) {
            names.push(last.name().to_owned());
        }
        last.install(&packs)?;

        let admitted = repo.path().join(ADMITTED_DIR);
        ignore_not_found(fs::remove_dir_all(&admitted))?;
        fs::rename(packs, admitted)?;
        durable::sync_dir(&repo.incoming_dir())?;
        Ok(names)
    }
}

/// Installs the verified packs that a crash has left on their way into the repository.
pub(in crate::git) fn finish_admission(repo: &Path) -> io::Result<()> {
    let files = match fs::read_dir(repo.join(ADMITTED_DIR)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        files => files?,
    };
    let pack_dir = repo.join("objects/pack");
    for file in files {
        let file = file?;
        fs::rename(file.path(), pack_dir.join(file.file_name()))?;
    }
    durable::sync_dir(&pack_dir)
}

fn files_of(dir: &Path, name: &str) -> [PathBuf; 2] {
    ["pack", "idx"].map(|extension| dir.join(format!("{name}.{extension}")))
}

/// See [`QuarantinedSlices::layered_over`].
struct SliceView<'a> {
    slices: Option<&'a BareRepo>,
    repo: &'a BareRepo,
}

impl ObjectStore for SliceView<'_> {
    fn find(&self, id: &Oid) -> Result<Option<GitObject>, ObjectError> {
        if let Some(slices) = self.slices
            && let Some(object) = slices.find(id)?
        {
            return Ok(Some(object));
        }
        self.repo.find(id)
    }

    fn has(&self, id: &Oid) -> Result<bool, ObjectError> {
        let is_in_slice = self.slices.map_or(Ok(false), |slices| slices.has(id))?;
        Ok(is_in_slice || self.repo.has(id)?)
    }

    fn put(&self, _: ObjectKind, _: Vec<u8>) -> Result<Oid, ObjectError> {
        let why = "the quarantine is read-only";
        Err(ObjectError::store("verifying received objects", why))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::git::incoming::{list_to_send, receive, send_listed};

    /// A chain of commits on a sender, each with another blob.
    struct SlicedHistory {
        _dir: tempfile::TempDir,
        sender: BareRepo,
        receiver: BareRepo,
        commits: Vec<Oid>,
        blobs: Vec<Oid>,
    }

    impl SlicedHistory {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let [sender, receiver] =
                ["a", "b"].map(|name| BareRepo::create(&dir.path().join(name)).unwrap());
            let mut commits = Vec::<Oid>::new();
            let mut blobs = Vec::new();
            for version in 0..4 {
                let blob = sender.put(ObjectKind::Blob, vec![version]).unwrap();
                let tree = [b"100644 f\0", blob.as_slice()].concat();
                let tree = sender.put(ObjectKind::Tree, tree).unwrap();
                let parent = commits.last().map(|id| format!("parent {id}\n"));
                let parent = parent.unwrap_or_default();
                let who = format!("a <a@b> {version} +0000");
                let text = format!("tree {tree}\n{parent}author {who}\ncommitter {who}\n\nm\n");
                commits.push(sender.put(ObjectKind::Commit, text.into()).unwrap());
                blobs.push(blob);
            }
            Self {
                _dir: dir,
                sender,
                receiver,
                commits,
                blobs,
            }
        }

        fn dir(&self) -> PathBuf {
            self.receiver.unfinished_dir().join("slices")
        }

        /// Opens the slices, as after a restart.
        fn open(&self) -> QuarantinedSlices {
            QuarantinedSlices::open(&self.dir()).unwrap()
        }

        /// Receives what one commit adds, except `withheld`.
        fn receive(&self, at: usize, withheld: Option<Oid>) -> QuarantinedPack {
            let want = [self.commits[at]];
            let removed = RemovedObjects::default();
            let is_withheld = |id: &Oid| Some(*id) == withheld;
            let have = &self.commits[..at];
            let missing = list_to_send(&self.sender, &want, have, &removed, &is_withheld);
            let mut stream = Vec::new();
            send_listed(&self.sender, &missing.unwrap().ids, &mut stream).unwrap();
            receive(&self.receiver, stream.as_slice()).unwrap()
        }

        fn add(&self, at: usize, withheld: Option<Oid>) {
            let ends = vec![self.commits[at].as_slice().try_into().unwrap()];
            let pack = self.receive(at, withheld);
            self.open().add(&self.receiver, pack, ends).unwrap();
        }

        fn admit(&self, removed: &RemovedObjects) -> Result<(), IncomingError> {
            let last = self.receive(3, None);
            let want = [self.commits[3]];
            last.admit_around(&self.receiver, self.open(), &want, removed, || Ok(()))
        }

        fn list_visible(&self) -> Vec<bool> {
            let commits = self.commits.iter();
            commits.map(|id| self.receiver.has(id).unwrap()).collect()
        }
    }

    #[test]
    fn slices_outlast_a_restart_and_become_visible_only_with_the_last_pack() {
        let history = SlicedHistory::new();
        (0..3).for_each(|at| history.add(at, None));
        assert_eq!(history.open().count_objects(), 9);
        assert_eq!(history.list_visible(), [false; 4]);

        history.admit(&RemovedObjects::default()).unwrap();
        assert_eq!(history.list_visible(), [true; 4]);
        let mut fsck = std::process::Command::new("git");
        fsck.args(["fsck", "--strict", "--full"]);
        let checked = fsck.current_dir(history.receiver.path()).output().unwrap();
        assert!(checked.status.success(), "{checked:?}");
    }

    #[test]
    fn the_next_start_completes_an_interrupted_move() {
        for moved_files in 0..=8 {
            let history = SlicedHistory::new();
            let receiver = &history.receiver;
            (0..3).for_each(|at| history.add(at, None));
            let last = history.receive(3, None).pack.index_and_sync().unwrap();
            let names = history.open().seal(receiver, last).unwrap();
            let admitted = receiver.path().join(ADMITTED_DIR);
            let files = names.iter().flat_map(|name| files_of(&admitted, name));
            for file in files.take(moved_files) {
                fs::rename(&file, receiver.pack_dir().join(file.file_name().unwrap())).unwrap();
            }

            let reopened = BareRepo::open(receiver.path()).unwrap();
            for id in history.commits.iter().chain(&history.blobs) {
                assert!(reopened.has(id).unwrap(), "after {moved_files} files");
            }
            assert!(!admitted.exists());
        }
    }

    #[test]
    fn what_a_slice_lacks_needs_a_cut_or_a_purge() {
        let history = SlicedHistory::new();
        history.add(1, Some(history.blobs[1]));
        history.add(2, None);
        let cut = RemovedObjects {
            edges: [(history.commits[1], history.commits[0])].into(),
            ..RemovedObjects::default()
        };
        let purge = RemovedObjects {
            blobs: [history.blobs[1]].into(),
            ..RemovedObjects::default()
        };
        for (removed, missing) in [(&cut, history.blobs[1]), (&purge, history.commits[0])] {
            let Err(IncomingError::Objects(ObjectError::Missing(id))) = history.admit(removed)
            else {
                panic!("{missing} was not missed");
            };
            assert_eq!(id, missing);
            assert_eq!(history.list_visible(), [false; 4]);
        }

        let both = RemovedObjects {
            edges: cut.edges,
            blobs: purge.blobs,
        };
        history.admit(&both).unwrap();
        assert_eq!(history.list_visible(), [false, true, true, true]);
        assert!(history.receiver.is_shallow(&history.commits[1]));
    }

    #[test]
    fn a_slice_counts_only_with_its_files_and_its_entry_in_the_list() {
        let history = SlicedHistory::new();
        let list_file = history.dir().join("derived").join(LIST_FILE);
        (0..2).for_each(|at| history.add(at, None));
        let older_list = fs::read(&list_file).unwrap();
        history.add(2, Some(history.blobs[2]));

        // A power loss brings back the list that does not know of the missing blob.
        fs::write(&list_file, older_list).unwrap();
        assert!(history.admit(&RemovedObjects::default()).is_err());
        assert_eq!(history.list_visible(), [false; 4]);

        let slices = history.open();
        let [pack, _] = files_of(&slices.store.unwrap().pack_dir(), &slices.list.packs[0]);
        fs::remove_file(pack).unwrap();
        assert!(QuarantinedSlices::open(&history.dir()).is_err());
    }
}
