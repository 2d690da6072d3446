//! Tests of what a folder shows while the content of a newer state has not arrived.

use std::collections::HashSet;
use std::num::NonZeroU64;

use cellfs_base::id::LeaseId;
use cellfs_base::path::VolumePath;
use cellfs_model::lease::OrderedDirectory;
use cellfs_removal::PurgeSelection;
use tempfile::TempDir;
use testkit::{SeededRng, noise, read_seed};

use super::*;
use crate::committing::holds::{ContentOutlook, ShownMeanwhile};
use crate::committing::worker::VolumeWorker;
use crate::error::{ContentFetchError, VolumeError};
use crate::large::ContentFetcher;
use crate::large::evict::KnownFilesFn;

const THRESHOLD: u64 = 1000;

fn large(seed: u64) -> Vec<u8> {
    noise(seed, 3000)
}

/// Writes a file, and creates its directories.
fn save(v: &Arc<Volume>, path: &str, bytes: &[u8]) {
    let f = fs(v);
    let (dirs, name) = split(path);
    let mut dir = ROOT_INO;
    for name in dirs.split('/').filter(|name| !name.is_empty()) {
        let found = f.lookup(dir, name.as_bytes()).unwrap();
        let make = || f.mkdir(dir, name.as_bytes(), 0o750, ME).unwrap();
        dir = found.unwrap_or_else(make).ino;
    }
    let ino = match f.lookup(dir, name.as_bytes()).unwrap() {
        Some(entry) => f.open(entry.ino, true, true).map(|_| entry.ino).unwrap(),
        None => f.create(dir, name.as_bytes(), 0o644, ME).unwrap().ino,
    };
    f.write(ino, 0, bytes).unwrap();
    f.release(ino, true);
}

fn remove(v: &Arc<Volume>, path: &str) {
    let f = fs(v);
    let (dir, name) = split(path);
    f.unlink(walk(&f, dir), name.as_bytes()).unwrap();
}

fn rename(v: &Arc<Volume>, from: &str, to: &str) {
    let from = RawFolderName::new(ROOT_INO, from.as_bytes());
    let to = RawFolderName::new(ROOT_INO, to.as_bytes());
    fs(v).rename(from, to, RenameMode::Replace).unwrap();
}

/// What a folder has at a path.
#[derive(Debug, PartialEq, Eq)]
enum FoundFile {
    Nothing,
    Unreadable,
    Content(blake3::Hash),
}

fn with(bytes: &[u8]) -> FoundFile {
    FoundFile::Content(blake3::hash(bytes))
}

fn find(v: &Arc<Volume>, path: &str) -> FoundFile {
    let f = fs(v);
    let mut ino = ROOT_INO;
    for name in path.split('/') {
        match f.lookup(ino, name.as_bytes()).unwrap() {
            Some(entry) => ino = entry.ino,
            None => return FoundFile::Nothing,
        }
    }
    f.read(ino, 0, u32::MAX)
        .map_or(FoundFile::Unreadable, |bytes| with(&bytes))
}

fn path(text: &str) -> VolumePath {
    VolumePath::new(text.as_bytes()).unwrap()
}

/// A desktop that writes, and a laptop that receives commits and content separately.
struct DesktopAndLaptop {
    root: TempDir,
    desktop: Arc<Volume>,
    laptop: Arc<Volume>,
}

impl DesktopAndLaptop {
    fn sharing(files: &[(&str, &[u8])]) -> Self {
        ABOVE.set(THRESHOLD);
        let root = tempfile::tempdir().unwrap();
        let pair = Self {
            desktop: volume(&root.path().join("desktop"), 1),
            laptop: volume(&root.path().join("laptop"), 2),
            root,
        };
        pair.laptop.holds.set_reviewer(Box::new(|| ()));
        for (path, bytes) in files {
            save(&pair.desktop, path, bytes);
        }
        pair.send_commits();
        pair.send_all_content();
        pair
    }

    fn send_commits(&self) {
        self.desktop.flush_all().unwrap();
        pull_records(&self.desktop, &self.laptop);
    }

    fn send_content(&self, heads: &[Oid]) {
        let here = self.laptop.chunks().unwrap();
        let large = &self.laptop.large;
        for head in heads {
            for place in large.missing_chunks(head, usize::MAX).unwrap() {
                let bytes = self.desktop.chunks().unwrap().read(&place.chunk.id);
                here.put(&place.chunk.id, &bytes.unwrap().unwrap()).unwrap();
            }
        }
        here.flush().unwrap();
        large.mark_retained_unless_cached(heads).unwrap();
        self.review(&ContentOutlook::default());
    }

    fn send_all_content(&self) {
        self.send_content(&self.desktop.large.retained_files());
    }

    fn awaited(&self) -> HashSet<Oid> {
        let awaited = self.laptop.holds.awaited();
        awaited.iter().map(|content| content.head).collect()
    }

    fn review(&self, outlook: &ContentOutlook) {
        self.laptop.holds.review(outlook).unwrap();
    }

    fn cut_link(&self) {
        self.review(&ContentOutlook {
            unobtainable: self.awaited(),
            ..ContentOutlook::default()
        });
    }

    fn crash_laptop(&mut self, last: impl FnOnce(&Arc<Volume>) + Send + 'static) {
        let laptop = self.laptop.clone();
        let dir = self.root.path().join("laptop");
        self.laptop = crash_after(&self.laptop, &dir, 2, move || last(&laptop));
        self.laptop.holds.set_reviewer(Box::new(|| ()));
    }

    fn shows(&self, path: &str) -> FoundFile {
        find(&self.laptop, path)
    }

    /// Exchanges everything, and returns what both folders then show.
    fn converge(&self) -> BTreeMap<String, Vec<u8>> {
        for _ in 0..2 {
            self.laptop.flush_all().unwrap();
            pull(&self.laptop, &self.desktop);
            self.send_commits();
            self.send_all_content();
        }
        assert_eq!(self.laptop.holds.awaited(), []);
        assert!(!self.root.path().join("laptop/holds").exists());
        let [desktop, laptop] = [&self.desktop, &self.laptop].map(|v| {
            let entries = tree_contents(&fs(v)).into_iter();
            BTreeMap::from_iter(entries.map(|(path, entry)| (path, entry.3)))
        });
        assert!(
            desktop == laptop,
            "{:?}, {:?}",
            desktop.keys(),
            laptop.keys()
        );
        laptop
    }
}

impl Drop for DesktopAndLaptop {
    fn drop(&mut self) {
        let _ = self.desktop.stop();
        let _ = self.laptop.stop();
    }
}

#[test]
fn one_of_several_files_of_a_store_does_not_fall_back() {
    let paths = ["store/table", "alone.duckdb"];
    let first = large(1);
    let pair = DesktopAndLaptop::sharing(&[
        (".gitattributes", b"store store"),
        ("store/index", b"first"),
        (paths[0], &first),
        (paths[1], &first),
    ]);
    save(&pair.desktop, "store/index", b"second");
    for path in paths {
        save(&pair.desktop, path, &large(2));
    }
    pair.send_commits();
    pair.cut_link();
    assert_eq!(
        paths.map(|path| pair.shows(path)),
        [FoundFile::Unreadable, with(&first)]
    );
    assert_eq!(pair.converge()["/store/table"], large(2));
}

#[test]
fn a_log_beside_the_earlier_version_of_its_database_makes_the_store_unsettled() {
    let pair = DesktopAndLaptop::sharing(&[("app.db", &large(1))]);
    save(&pair.desktop, "app.db", &large(2));
    pair.send_commits();
    pair.cut_link();
    assert_eq!(pair.shows("app.db"), with(&large(1)));
    save(&pair.laptop, "app.db.wal", b"rows");
    pair.converge();
    let stores = pair
        .desktop
        .store
        .list_unsettled(&pair.desktop.view())
        .unwrap();
    let names = stores
        .iter()
        .flat_map(|store| &store.sides)
        .map(|side| side.name.as_str());
    assert_eq!(Vec::from_iter(names), ["n2", "n1"]);
}

/// Returns a pair whose laptop has version 1 of `talk`, and only the name of version 2.
fn half_arrived_talk() -> DesktopAndLaptop {
    let pair = DesktopAndLaptop::sharing(&[("talk", &large(1))]);
    save(&pair.desktop, "talk", &large(2));
    pair.send_commits();
    pair
}

#[test]
fn last_complete_version_is_offered_only_while_the_new_one_cannot_come() {
    let mut pair = half_arrived_talk();
    assert_eq!(pair.shows("talk"), FoundFile::Unreadable);
    pair.cut_link();
    assert_eq!(pair.shows("talk"), with(&large(1)));
    let shown = pair.laptop.holds.shown_at(&path("talk")).unwrap();
    assert_eq!(shown, Some(ShownMeanwhile::EarlierVersion));
    assert_eq!(pair.laptop.view().state, pair.desktop.view().state);

    pair.review(&ContentOutlook {
        obtainable: pair.awaited(),
        ..ContentOutlook::default()
    });
    assert_eq!(pair.shows("talk"), FoundFile::Unreadable);
    assert_eq!(pair.laptop.holds.held_paths().unwrap(), []);

    pair.crash_laptop(|laptop| save(laptop, "notes", b"unrelated"));
    assert_eq!(pair.shows("talk"), with(&large(1)));
    assert!(pair.converge()["/talk"] == large(2));
}

#[test]
fn open_of_a_version_without_a_source_leads_to_the_earlier_one() {
    let pair = half_arrived_talk();
    let ino = walk(&fs(&pair.laptop), "talk");
    let confirmed = pair.laptop.holds.confirm_source(ino);
    assert!(
        matches!(confirmed, Err(VolumeError::Stale)),
        "{confirmed:?}"
    );
    assert_eq!(pair.shows("talk"), with(&large(1)));
}

#[test]
fn open_without_room_for_the_content_fails_and_offers_nothing() {
    struct FullDiskFetcher;
    impl ContentFetcher for FullDiskFetcher {
        fn fetch(
            &self,
            _: Oid,
            _: std::ops::Range<u64>,
            _: Duration,
        ) -> Result<(), ContentFetchError> {
            Err(ContentFetchError::NoRoom)
        }
    }

    let pair = half_arrived_talk();
    pair.laptop.large.set_fetcher(Arc::new(FullDiskFetcher));
    let ino = walk(&fs(&pair.laptop), "talk");
    let refusal = pair.laptop.holds.confirm_source(ino).unwrap_err();
    assert_eq!(crate::fs::errno(&refusal), libc::ENOSPC);
    assert_eq!(pair.laptop.holds.held_paths().unwrap(), []);
}

#[test]
fn version_from_the_middle_of_a_write_is_not_offered() {
    // The first part is a small or a large file. The write goes on at its end, or in its place.
    for (first_len, offset) in [(500, 500), (3000, 3000), (3000, 0)] {
        let pair = DesktopAndLaptop::sharing(&[]);
        let desktop = fs(&pair.desktop);
        let ino = desktop.create(ROOT_INO, b"film", 0o644, ME).unwrap().ino;
        desktop.write(ino, 0, &noise(1, first_len)).unwrap();
        pair.send_commits();
        pair.send_all_content();

        // The laptop never shows this version.
        desktop.write(ino, 0, b"header").unwrap();
        pair.desktop.flush_all().unwrap();
        desktop.write(ino, offset, &large(2)).unwrap();
        desktop.release(ino, true);
        pair.send_commits();
        pair.cut_link();
        assert_eq!(
            pair.shows("film"),
            FoundFile::Unreadable,
            "{first_len}, {offset}"
        );
    }
}

#[test]
fn version_whose_writer_only_closes_the_file_after_the_commit_is_offered() {
    let pair = DesktopAndLaptop::sharing(&[]);
    let desktop = fs(&pair.desktop);
    let ino = desktop.create(ROOT_INO, b"talk", 0o644, ME).unwrap().ino;
    desktop.write(ino, 0, &large(1)).unwrap();
    pair.send_commits();
    pair.send_all_content();
    desktop.release(ino, true);

    desktop.open(ino, true, false).unwrap();
    for seed in [2, 3] {
        desktop.write(ino, 0, &large(seed)).unwrap();
        pair.send_commits();
    }
    desktop.release(ino, true);
    pair.cut_link();
    assert_eq!(pair.shows("talk"), with(&large(1)));
}

#[test]
fn edit_of_the_offered_version_is_concurrent() {
    for is_by_rename in [false, true] {
        let pair = half_arrived_talk();
        pair.cut_link();
        if is_by_rename {
            save(&pair.laptop, ".talk.tmp", &large(3));
            rename(&pair.laptop, ".talk.tmp", "talk");
        } else {
            save(&pair.laptop, "talk", &large(3));
        }
        pair.laptop.flush_all().unwrap();
        assert_eq!(pair.shows("talk"), with(&large(3)));
        let files = pair.converge();
        assert!(files["/talk"] == large(3) && files.len() == 2);
        assert!(files.values().any(|bytes| *bytes == large(2)));
    }
}

#[test]
fn deletion_of_the_offered_version_spares_the_new_one() {
    let pair = half_arrived_talk();
    pair.cut_link();
    remove(&pair.laptop, "talk");
    assert!(pair.converge()["/talk"] == large(2));
}

#[test]
fn offer_follows_a_save_by_a_rename_and_later_moves() {
    let pair = DesktopAndLaptop::sharing(&[("talk", &large(1))]);
    save(&pair.desktop, "draft", &large(2));
    pair.send_commits();
    rename(&pair.desktop, "draft", "talk");
    pair.send_commits();
    rename(&pair.desktop, "talk", "final");
    pair.send_commits();
    pair.cut_link();
    assert_eq!(pair.shows("final"), with(&large(1)));

    rename(&pair.laptop, "final", "mine");
    pair.laptop.flush_all().unwrap();
    assert_eq!(pair.shows("mine"), with(&large(1)));
    let files = pair.converge();
    assert!(files["/mine"] == large(2) && files.len() == 1);
}

#[test]
fn offer_follows_a_save_whose_steps_arrive_apart() {
    for keeps_backup in [true, false] {
        let pair = DesktopAndLaptop::sharing(&[("talk", &large(1))]);
        save(&pair.desktop, "draft", &large(2));
        if keeps_backup {
            rename(&pair.desktop, "talk", "old");
        } else {
            remove(&pair.desktop, "talk");
        }
        pair.send_commits();
        rename(&pair.desktop, "draft", "talk");
        pair.send_commits();
        pair.cut_link();
        assert_eq!(pair.shows("talk"), with(&large(1)));
        assert!(pair.converge()["/talk"] == large(2));
    }
}

#[test]
fn newest_complete_version_is_offered() {
    let pair = half_arrived_talk();
    let second = Vec::from_iter(pair.awaited());
    for seed in 3..10 {
        save(&pair.desktop, "talk", &large(seed));
        pair.send_commits();
    }
    pair.cut_link();
    assert_eq!(pair.shows("talk"), with(&large(1)));
    pair.send_content(&second);
    assert_eq!(pair.shows("talk"), with(&large(2)));
}

#[test]
fn purged_version_is_not_offered() {
    let mut pair = half_arrived_talk();
    pair.cut_link();
    let file = pair.root.path().join("laptop/holds");
    let saved = std::fs::read(&file).unwrap();
    let selection = PurgeSelection::Versions(path("talk"), Some(u64::MAX));
    let plan = pair.desktop.plan_purge(&selection).unwrap();
    assert!(pair.desktop.commit_purge(selection, plan).unwrap());
    pair.send_commits();
    pair.cut_link();
    assert_eq!(pair.shows("talk"), FoundFile::Unreadable);

    // The file is not synced, so a power loss can bring it back.
    pair.crash_laptop(move |_| std::fs::write(file, saved).unwrap());
    assert_eq!(pair.shows("talk"), FoundFile::Unreadable);
}

#[test]
fn damaged_list_of_void_purges_spares_the_purges_of_unknown_authors() {
    let mut pair = half_arrived_talk();
    let selection = PurgeSelection::Versions(path("talk"), Some(u64::MAX));
    let plan = pair.desktop.plan_purge(&selection).unwrap();
    assert!(pair.desktop.commit_purge(selection, plan).unwrap());
    pair.send_commits();
    let file = pair.root.path().join("laptop/void-purges");
    pair.crash_laptop(move |_| std::fs::write(file, b"damaged").unwrap());
    assert_eq!(pair.laptop.remover.removals().unwrap().void.len(), 1);
    pair.crash_laptop(|_| ());
    assert_eq!(pair.laptop.remover.removals().unwrap().void.len(), 1);
}

#[test]
fn damaged_file_of_holds_shows_the_current_state() {
    let mut pair = half_arrived_talk();
    pair.cut_link();
    let file = pair.root.path().join("laptop/holds");
    pair.crash_laptop(move |_| std::fs::write(file, b"\x01damaged").unwrap());
    assert_eq!(pair.shows("talk"), FoundFile::Unreadable);
}

#[test]
fn ordered_directory_never_shows_an_earlier_version() {
    let pair = DesktopAndLaptop::sharing(&[("d/talk", &large(1))]);
    save(&pair.desktop, "d/talk", &large(2));
    pair.send_commits();
    pair.cut_link();
    assert_eq!(pair.shows("d/talk"), with(&large(1)));
    let directory = OrderedDirectory {
        lease: LeaseId(NonZeroU64::MIN),
        path: path("d"),
    };
    pair.laptop
        .ordered
        .set_directories(vec![directory])
        .unwrap();
    assert!(!pair.laptop.holds.are_shown());

    save(&pair.desktop, "d/talk", &large(3));
    save(&pair.desktop, "d/talk-wal", b"log");
    pair.send_commits();
    pair.cut_link();
    assert!(!pair.laptop.holds.are_shown());
}

#[test]
fn ordered_directory_that_has_not_arrived_is_not_created_again() {
    let pair = DesktopAndLaptop::sharing(&[]);
    save(&pair.desktop, "above/ordered/counter", b"1");
    let directory = OrderedDirectory {
        lease: LeaseId(NonZeroU64::MIN),
        path: path("above/ordered"),
    };
    let ordered = &pair.laptop.ordered;
    ordered.set_directories(vec![directory]).unwrap();
    let folder = fs(&pair.laptop);
    let make = |name: &[u8]| {
        let make = || folder.mkdir(ROOT_INO, name, 0o755, ME);
        cellfs_base::interrupt::with_check(|| true, make)
    };

    assert!(matches!(make(b"above"), Err(VolumeError::Interrupted)));
    assert!(make(b"beside").is_ok());
    pair.send_commits();
    assert!(matches!(make(b"above"), Err(VolumeError::Exists)));
}

#[test]
fn offered_content_is_neither_evicted_nor_expired() {
    let pair = half_arrived_talk();
    let old = pair.laptop.large.retained_files();
    pair.laptop.large.mark_cached(&old).unwrap();
    let known: KnownFilesFn = Arc::new(Vec::new);
    assert!(
        pair.laptop
            .contents
            .evict(old.clone(), &known)
            .unwrap()
            .is_empty()
    );
    assert!(
        pair.laptop
            .expiry
            .contents_in_use()
            .unwrap()
            .contains(&old[0])
    );
    pair.cut_link();
    assert_eq!(pair.shows("talk"), with(&large(1)));

    pair.send_content(&Vec::from_iter(pair.awaited()));
    assert_eq!(
        pair.laptop.contents.evict(old.clone(), &known).unwrap(),
        old
    );
}

#[test]
fn database_and_log_move_together_while_other_files_flow() {
    let mut pair = DesktopAndLaptop::sharing(&[("db", &large(1)), ("db-wal", b"log 1")]);
    save(&pair.desktop, "db", &large(2));
    remove(&pair.desktop, "db-wal");
    save(&pair.desktop, "notes", b"flows");
    pair.send_commits();
    for _ in 0..2 {
        assert_eq!(pair.shows("db"), with(&large(1)));
        assert_eq!(pair.shows("db-wal"), with(b"log 1"));
        assert_eq!(pair.shows("notes"), with(b"flows"));
        pair.crash_laptop(|laptop| save(laptop, "mine", b"unrelated"));
    }
    assert_eq!(pair.shows("mine"), with(b"unrelated"));
    assert!(!pair.converge().contains_key("/db-wal"));
}

#[test]
fn earlier_database_does_not_meet_a_log_that_appears_later() {
    for is_cut_first in [false, true] {
        let pair = DesktopAndLaptop::sharing(&[("db", &large(1))]);
        save(&pair.desktop, "db", &large(2));
        pair.send_commits();
        if is_cut_first {
            pair.cut_link();
        }
        save(&pair.desktop, "db-wal", b"log 2");
        pair.send_commits();
        pair.cut_link();
        assert_eq!(pair.shows("db"), with(&large(1)));
        assert_eq!(pair.shows("db-wal"), FoundFile::Nothing);
        assert_eq!(pair.converge()["/db-wal"], b"log 2");
    }
}

#[test]
fn removed_log_does_not_stand_in_for_a_later_one() {
    let pair = DesktopAndLaptop::sharing(&[("db", &large(1)), ("db-wal", &large(2))]);
    remove(&pair.desktop, "db-wal");
    pair.send_commits();
    save(&pair.desktop, "db-wal", &large(3));
    pair.send_commits();
    pair.cut_link();
    assert_eq!(pair.shows("db-wal"), FoundFile::Nothing);
}

#[test]
fn group_does_not_wait_for_content_that_the_node_does_not_keep() {
    let pair = DesktopAndLaptop::sharing(&[("db", &large(1)), ("db-wal", b"log 1")]);
    save(&pair.desktop, "db", &large(2));
    save(&pair.desktop, "db-wal", b"log 2");
    pair.send_commits();
    pair.review(&ContentOutlook {
        not_kept: pair.awaited(),
        ..ContentOutlook::default()
    });
    pair.cut_link();
    assert_eq!(pair.shows("db"), FoundFile::Unreadable);
    assert_eq!(pair.shows("db-wal"), with(b"log 2"));
}

#[test]
fn loose_objects_stay_until_their_pack_has_come() {
    let loose = "r.git/objects/ab/old";
    let mut pair = DesktopAndLaptop::sharing(&[("r.git/HEAD", b"one"), (loose, b"object")]);
    save(&pair.desktop, "r.git/objects/pack/p.pack", &large(1));
    pair.send_commits();
    remove(&pair.desktop, loose);
    let f = fs(&pair.desktop);
    f.rmdir(walk(&f, "r.git/objects"), b"ab").unwrap();
    save(&pair.desktop, "r.git/HEAD", b"two");
    pair.send_commits();

    // The directory of this object exists only in the hold.
    save(&pair.laptop, "r.git/objects/ab/new", b"mine");
    pair.laptop.flush_all().unwrap();
    for _ in 0..2 {
        assert_eq!(pair.shows(loose), with(b"object"));
        assert_eq!(pair.shows("r.git/objects/ab/new"), with(b"mine"));
        assert_eq!(pair.shows("r.git/HEAD"), with(b"one"));
        assert_eq!(pair.shows("r.git/objects/pack/p.pack"), FoundFile::Nothing);
        pair.crash_laptop(|_| ());
    }

    let files = pair.converge();
    assert_eq!(files["/r.git/objects/ab/new"], b"mine");
    assert_eq!(files["/r.git/HEAD"], b"two");
    assert_eq!(fs(&pair.laptop).list(ROOT_INO).unwrap().len(), 1);
}

#[test]
fn pack_that_needs_a_prehash_is_committed_with_the_deletions_that_follow_it() {
    let loose = "r.git/objects/ab/old";
    let pair = DesktopAndLaptop::sharing(&[("r.git/HEAD", b"one"), (loose, b"object")]);
    pair.desktop.pause_commits();
    save(
        &pair.desktop,
        "r.git/objects/pack/p.pack",
        &noise(1, 200_000),
    );
    remove(&pair.desktop, loose);
    // A merge first commits what is due, and waits for no prehash.
    let commit = |worker: &mut VolumeWorker<'_>| worker.admit_heads(&[]);
    pair.desktop.work.run(commit).unwrap().unwrap();
    assert_eq!(pair.desktop.dirty(), 0);

    pull_records(&pair.desktop, &pair.laptop);
    assert_eq!(pair.shows(loose), with(b"object"));
}

#[test]
fn write_to_a_held_database_stays_visible_and_is_concurrent() {
    let pair = DesktopAndLaptop::sharing(&[("db", &large(1)), ("db-wal", b"log\x001")]);
    save(&pair.desktop, "db", &large(2));
    save(&pair.desktop, "db-wal", b"log\x002");
    pair.send_commits();
    save(&pair.laptop, "db", &large(3));
    save(&pair.laptop, "db-wal", b"log\x003");
    pair.laptop.flush_all().unwrap();
    assert_eq!(pair.shows("db"), with(&large(3)));
    assert_eq!(pair.shows("db-wal"), with(b"log\x003"));
    assert_eq!(fs(&pair.laptop).list(ROOT_INO).unwrap().len(), 2);

    let files = pair.converge();
    for seed in [2, 3] {
        assert!(files.values().any(|bytes| *bytes == large(seed)), "{seed}");
    }
}

#[test]
fn file_stays_held_when_a_local_change_dissolves_its_group() {
    let mut pair = DesktopAndLaptop::sharing(&[("db", &large(1)), ("db-wal", b"log 1")]);
    save(&pair.desktop, "db", &large(2));
    remove(&pair.desktop, "db-wal");
    pair.send_commits();
    remove(&pair.laptop, "db-wal");
    pair.laptop.flush_all().unwrap();
    assert_eq!(pair.shows("db"), with(&large(1)));
    pair.crash_laptop(|_| ());
    assert_eq!(pair.shows("db"), with(&large(1)));
    assert!(pair.converge()["/db"] == large(2));
}

/// The desktop is always ahead of the content. The laptop must show matching files, never go back, and
/// not stay behind for good.
#[test]
fn group_that_keeps_changing_shows_only_whole_states_and_advances() {
    let first_seed = read_seed("CELLFS_TEST_SEED");
    for seed in first_seed..first_seed + 3 {
        let mut rng = SeededRng::new(seed);
        let log = |generation: u64| format!("log {generation}").into_bytes();
        let mut pair = DesktopAndLaptop::sharing(&[("db", &large(0)), ("db-wal", &log(0))]);
        let mut under_way = std::collections::VecDeque::new();
        let mut shown = 0;
        for generation in 1..=24 {
            save(&pair.desktop, "db", &large(generation));
            save(&pair.desktop, "db-wal", &log(generation));
            pair.send_commits();
            under_way.extend(pair.awaited());
            while under_way.len() > 1 + rng.below(4_usize) {
                pair.send_content(&Vec::from_iter(under_way.pop_front()));
            }
            match rng.below(12) {
                0 if generation < 12 => pair.crash_laptop(|_| ()),
                1 | 2 => pair.cut_link(),
                3 | 4 => {
                    save(&pair.laptop, "notes", &log(generation));
                    pair.laptop.flush_all().unwrap();
                }
                _ => {}
            }

            let database = pair.shows("db");
            let found = (shown..generation).find(|n| database == with(&large(*n)));
            shown = found.unwrap_or_else(|| panic!("seed {seed}, generation {generation}"));
            assert_eq!(pair.shows("db-wal"), with(&log(shown)), "seed {seed}");
        }
        assert!(shown >= 12, "seed {seed}: {shown}");
        assert!(pair.converge()["/db"] == large(24));
    }
}
