//! Drives the owner of the uncommitted writes and the planner with seeded events, without a thread.

use cellfs_base::name::EntryName;
use cellfs_model::record::change::{PENDING_DOT, RecordChange};
use cellfs_model::record::model::FileKind;
use testkit::SeededRng;

use super::*;
use crate::history::paths::new_place;
use crate::inodes::inode_table::null_oid;
use crate::inodes::uncommitted::PendingName;

const PURPOSES: [CommitPurpose; 10] = [
    CommitPurpose::Background,
    CommitPurpose::ClosedFiles,
    CommitPurpose::Read,
    CommitPurpose::Fetch,
    CommitPurpose::Call,
    CommitPurpose::Fsync,
    CommitPurpose::Sync,
    CommitPurpose::Purge,
    CommitPurpose::Barrier,
    CommitPurpose::Exit,
];
const WAITS: [StayReason; 3] = [
    StayReason::PrivateTemporary,
    StayReason::Temporary,
    StayReason::BesideLocalFile,
];
const OTHER_REASONS: [StayReason; 8] = [
    StayReason::Damaged,
    StayReason::ChangingTooFast,
    StayReason::Unread,
    StayReason::Open,
    StayReason::Reopened,
    StayReason::Hashing,
    StayReason::DatabaseResting,
    StayReason::Transaction,
];

type Places = BTreeMap<FileId, (FileId, EntryName)>;

/// A folder that is only names, and the tree that its commits have made.
struct ModelFolder {
    rng: SeededRng,
    now: Instant,
    writes: UncommittedWrites,
    last_entry: u64,
    inodes: BTreeMap<FileId, InodeNumber>,
    directories: Vec<FileId>,
    shown: Places,
    committed: Places,
    reasons: BTreeMap<FileId, Vec<StayReason>>,
}

fn file_id(n: u64) -> FileId {
    FileId { branch: 1, n }
}

fn list_ancestors(places: &Places, id: FileId) -> Vec<FileId> {
    let parent = |id: &FileId| places.get(id).map(|(parent, _)| *parent);
    std::iter::successors(Some(id), parent)
        .take(places.len() + 2)
        .collect()
}

impl ModelFolder {
    fn new(seed: u64) -> Self {
        Self {
            rng: SeededRng::new(seed),
            now: Instant::now(),
            writes: UncommittedWrites::default(),
            last_entry: 0,
            inodes: BTreeMap::from([(FileId::ROOT, 1)]),
            directories: vec![FileId::ROOT],
            shown: Places::new(),
            committed: Places::new(),
            reasons: BTreeMap::new(),
        }
    }

    /// Journals one change, and applies it to the folder.
    fn change_name(&mut self, change: RecordChange) {
        let id = change.id().unwrap();
        let old = self.shown.remove(&id);
        let new = new_place(&change).map(|(_, (dir, name))| (dir, name.clone()));
        self.shown.extend(new.clone().map(|place| (id, place)));
        self.last_entry += 1;
        self.writes
            .queue(self.last_entry, None, vec![change], self.now);
        for (dir_id, name) in old.into_iter().chain(new) {
            let dir = self.inodes[&dir_id];
            self.writes
                .note_name(self.last_entry, PendingName { dir, dir_id, name });
        }
    }

    fn write(&mut self, id: FileId) {
        self.writes.note_write(self.inodes[&id], id, self.now);
        let all = [&WAITS[..], &OTHER_REASONS[..]].concat();
        let count = self.rng.below(3);
        self.reasons
            .insert(id, (0..count).map(|_| self.rng.one_of(&all)).collect());
    }

    fn make_call(&mut self) {
        let parent = self.rng.one_of(&self.directories);
        let name = EntryName::new(self.rng.one_of(&["a", "b", "c"])).unwrap();
        let is_free = !self
            .shown
            .values()
            .any(|place| *place == (parent, name.clone()));
        let existing = self.rng.pick(&Vec::from_iter(self.shown.keys().copied()));
        match (self.rng.below(5), existing) {
            (0, _) if is_free => self.create(parent, name),
            (1 | 2, Some(id)) if is_free && !list_ancestors(&self.shown, parent).contains(&id) => {
                if self.directories.contains(&id) {
                    self.writes
                        .note_directory_move(id, list_ancestors(&self.shown, parent));
                }
                self.change_name(RecordChange::Move {
                    id,
                    base: Vec::new(),
                    parent,
                    name,
                    prev: None,
                });
            }
            (3, Some(id)) if !self.shown.values().any(|(parent, _)| *parent == id) => {
                self.change_name(RecordChange::drop_versions(id, vec![PENDING_DOT]));
                self.directories.retain(|dir| *dir != id);
                self.writes.discard_content(self.inodes[&id]);
            }
            (4, Some(id)) if !self.directories.contains(&id) => self.write(id),
            _ => {}
        }
    }

    fn create(&mut self, parent: FileId, name: EntryName) {
        let number = self.inodes.len() as u64 + 1;
        let id = file_id(number);
        self.inodes.insert(id, number);
        let kind = self.rng.one_of(&[FileKind::File, FileKind::Dir]);
        self.change_name(RecordChange::Create {
            id,
            parent,
            name,
            kind,
            blob: null_oid(),
        });
        if kind == FileKind::Dir {
            self.directories.push(id);
        } else {
            self.write(id);
        }
    }

    fn gather_facts(&mut self) -> CommitFacts {
        let dirty = self
            .inodes
            .iter()
            .filter(|(_, ino)| self.writes.is_dirty(**ino));
        let describe = |(id, ino): (&FileId, &InodeNumber)| DirtyContent {
            ino: *ino,
            id: *id,
            is_ordered: false,
            is_passthrough: false,
            can_lag: false,
            earlier: None,
            reasons: self.reasons[id].clone(),
        };
        CommitFacts {
            contents: dirty.map(describe).collect(),
            is_command_running: self.rng.one_in(8),
            loose_objects: self
                .inodes
                .keys()
                .copied()
                .filter(|_| self.rng.one_in(8))
                .collect(),
            ..CommitFacts::default()
        }
    }

    fn draw_demand(&mut self) -> PlannedDemand {
        let mut files = HashSet::from_iter(self.inodes.keys().copied());
        let share = self.rng.one_of(&[2, 6]);
        for id in self.inodes.keys() {
            if !self.rng.one_in(share) {
                files.remove(id);
            }
        }
        PlannedDemand {
            purpose: self.rng.one_of(&PURPOSES),
            files: Some(files),
            until: self.writes.position(),
            began: self.now,
        }
    }

    fn uncommitted_files(&self) -> BTreeSet<FileId> {
        let changed = self
            .writes
            .changes()
            .iter()
            .filter_map(|pending| pending.change.id());
        let dirty = self
            .inodes
            .iter()
            .filter(|(_, ino)| self.writes.is_dirty(**ino));
        changed.chain(dirty.map(|(id, _)| *id)).collect()
    }

    /// Carries a plan out, and checks that the commit is a tree.
    fn commit(&mut self, plan: &CommitPlan, facts: &CommitFacts) {
        for change in self.writes.take_changes(&plan.held, self.last_entry) {
            self.committed.remove(&change.id().unwrap());
            let place = new_place(&change).map(|(id, (dir, name))| (id, (dir, name.clone())));
            self.committed.extend(place);
        }
        for taken in &plan.contents {
            let content = facts
                .contents
                .iter()
                .find(|content| content.ino == taken.ino);
            assert!(
                self.writes
                    .take_content(taken.ino, content.unwrap().id)
                    .is_some()
            );
        }
        self.writes.start_commit(|_| false);
        self.writes.take_committed_names(self.last_entry);
        self.writes.finish_commit();

        let places = BTreeSet::from_iter(self.committed.values());
        assert_eq!(places.len(), self.committed.len(), "two files share a name");
        for id in self.committed.keys() {
            let top = list_ancestors(&self.committed, *id).pop();
            assert_eq!(
                top,
                Some(FileId::ROOT),
                "a file is in a missing directory, or in a cycle"
            );
        }
    }

    /// Plans and makes one commit. Returns whether a file has stayed because of another.
    fn plan_and_commit(&mut self) -> bool {
        let facts = self.gather_facts();
        let demand = self.draw_demand();
        let wanted = demand.files.clone().unwrap();
        self.now += self.rng.one_of(&[0, 0, 200, 40_000]) * Duration::from_millis(1);
        let plan = plan_commit(
            &self.writes,
            &facts,
            CommitBranch::Ordinary,
            &demand,
            self.now,
        );
        let changed =
            HashSet::<FileId>::from_iter(self.writes.changes().iter().filter_map(placed_file));
        self.commit(&plan, &facts);

        let staying = self.uncommitted_files();
        assert!(
            plan.staying.keys().eq(&staying),
            "the plan names what stays"
        );
        for content in &facts.contents {
            let is_taken = !self.writes.is_dirty(content.ino);
            let has =
                |reasons: &[StayReason]| content.reasons.iter().any(|own| reasons.contains(own));
            let is_unrelated = !wanted.contains(&content.id) && !changed.contains(&content.id);
            let awaits_git = facts.is_command_running || facts.loose_objects.contains(&content.id);
            let must_stay = has(&[
                StayReason::Damaged,
                StayReason::ChangingTooFast,
                StayReason::Unread,
            ]) || has(&WAITS) && demand.purpose != CommitPurpose::Exit
                || is_unrelated && (!content.reasons.is_empty() || awaits_git);
            assert!(
                !(is_taken && must_stay),
                "{content:?} for {:?}",
                demand.purpose
            );
            if !changed.contains(&content.id) && content.reasons.is_empty() && !awaits_git {
                assert!(is_taken, "a finished file waits for no unrelated one");
            }
        }

        // A user's flush has ended the waits in its scope beforehand.
        let has_own_wait = |id| {
            self.reasons
                .get(id)
                .is_some_and(|all| all.iter().any(|own| WAITS.contains(own)))
        };
        let mut missed = staying
            .iter()
            .filter(|id| wanted.contains(id) && !has_own_wait(id));
        if demand.purpose == CommitPurpose::Sync && plan.progress == DemandProgress::Met {
            assert_eq!(
                missed.next(),
                None,
                "a flush succeeds although a change stays"
            );
        }
        plan.staying
            .values()
            .any(|change| change.cause != change.file)
    }
}

#[test]
fn every_commit_is_a_tree_and_every_plan_tells_what_stays() {
    let mut dependent_plans = 0;
    for seed in 0..testkit::sized("CELLFS_TEST_PLANS", 300, 5_000) {
        let mut folder = ModelFolder::new(seed as u64);
        for _ in 0..200 {
            folder.make_call();
            if folder.rng.one_in(10) {
                dependent_plans += usize::from(folder.plan_and_commit());
            }
        }

        folder.reasons.values_mut().for_each(Vec::clear);
        while !folder.uncommitted_files().is_empty() {
            folder.plan_and_commit();
        }
        assert_eq!(folder.committed, folder.shown, "seed {seed}");
        assert!(folder.writes.names().is_empty());
    }
    assert!(dependent_plans > 100, "{dependent_plans}");
}

#[test]
fn a_change_waits_for_an_open_file_for_one_second() {
    let mut folder = ModelFolder::new(0);
    let name = EntryName::new("log").unwrap();
    let [old, new] = [2, 3].map(file_id);
    folder.inodes.extend([(old, 2), (new, 3)]);
    folder.shown.insert(old, (FileId::ROOT, name.clone()));
    let move_to = |id, name| RecordChange::Move {
        id,
        base: Vec::new(),
        parent: FileId::ROOT,
        name,
        prev: None,
    };
    folder.change_name(move_to(old, EntryName::new("log.1").unwrap()));
    folder.change_name(move_to(new, name));
    folder.write(old);
    folder.reasons.insert(old, vec![StayReason::Open]);

    let facts = CommitFacts {
        is_command_running: false,
        loose_objects: HashSet::new(),
        ..folder.gather_facts()
    };
    let demand = PlannedDemand {
        purpose: CommitPurpose::Background,
        ..folder.draw_demand()
    };
    let plan_at = |now| plan_commit(&folder.writes, &facts, CommitBranch::Ordinary, &demand, now);
    assert_eq!(plan_at(folder.now).staying[&new].cause, old);
    assert!(plan_at(folder.now + OPEN_PATIENCE).staying.is_empty());
}

#[test]
fn no_demand_waits_for_ever_for_git_and_a_transaction() {
    let mut folder = ModelFolder::new(0);
    let database = file_id(2);
    folder.inodes.insert(database, 2);
    folder.write(database);
    folder
        .reasons
        .insert(database, vec![StayReason::Transaction]);
    let facts = CommitFacts {
        is_command_running: true,
        ..folder.gather_facts()
    };
    for purpose in PURPOSES {
        let demand = PlannedDemand {
            purpose,
            files: None,
            ..folder.draw_demand()
        };
        let later = folder.now + Duration::from_secs(5);
        let plan = plan_commit(
            &folder.writes,
            &facts,
            CommitBranch::Ordinary,
            &demand,
            later,
        );
        assert_eq!(plan.progress, DemandProgress::Met, "{purpose:?}");
    }
}

#[test]
fn no_demand_takes_a_transaction_that_other_nodes_could_not_take_back() {
    for reason in [
        StayReason::UnloggedTransaction,
        StayReason::AttachedTransaction,
    ] {
        let mut folder = ModelFolder::new(0);
        let database = file_id(2);
        folder.inodes.insert(database, 2);
        folder.write(database);
        folder.reasons.insert(database, vec![reason]);
        let facts = CommitFacts {
            is_command_running: false,
            ..folder.gather_facts()
        };
        for purpose in PURPOSES {
            let demand = PlannedDemand {
                purpose,
                files: None,
                until: folder.writes.position(),
                began: folder.now,
            };
            let plan_at =
                |now| plan_commit(&folder.writes, &facts, CommitBranch::Ordinary, &demand, now);
            assert!(plan_at(folder.now).contents.is_empty(), "{purpose:?}");

            let plan = plan_at(folder.now + Duration::from_secs(5));
            assert!(plan.contents.is_empty(), "{purpose:?}");
            let must_fail = matches!(purpose, CommitPurpose::Sync | CommitPurpose::Exit);
            match plan.progress {
                DemandProgress::Failed(change) => assert!(must_fail && change.reason == reason),
                progress => assert!(!must_fail && progress == DemandProgress::Met),
            }
        }
    }
}

#[test]
fn a_busy_file_lets_its_followers_go_or_the_failure_names_them() {
    let mut folder = ModelFolder::new(0);
    let [busy, follower] = [2, 3].map(file_id);
    folder.inodes.extend([(busy, 2), (follower, 3)]);
    for (id, name) in [(busy, "a"), (busy, "b"), (follower, "a")] {
        folder.change_name(RecordChange::Move {
            id,
            base: Vec::new(),
            parent: FileId::ROOT,
            name: EntryName::new(name).unwrap(),
            prev: None,
        });
    }
    folder.write(busy);
    folder
        .reasons
        .insert(busy, vec![StayReason::ChangingTooFast, StayReason::Unread]);
    let mut sync = |earlier, files: &[FileId]| {
        let mut facts = folder.gather_facts();
        facts.is_command_running = false;
        facts.contents[0].is_passthrough = true;
        facts.contents[0].earlier = earlier;
        let demand = PlannedDemand {
            purpose: CommitPurpose::Sync,
            files: Some(files.iter().copied().collect()),
            ..folder.draw_demand()
        };
        plan_commit(
            &folder.writes,
            &facts,
            CommitBranch::Ordinary,
            &demand,
            folder.now,
        )
    };
    let failure_of = |file| {
        DemandProgress::Failed(StayingChange {
            file,
            cause: busy,
            reason: StayReason::ChangingTooFast,
        })
    };

    assert_eq!(sync(None, &[busy, follower]).progress, failure_of(follower));
    for earlier in [EarlierContent::LastVersion, EarlierContent::Empty] {
        assert_eq!(
            sync(Some(earlier), &[follower]).progress,
            DemandProgress::Met
        );
        let plan = sync(Some(earlier), &[busy, follower]);
        assert_eq!(plan.progress, failure_of(busy));
        assert!(plan.held.is_empty() && plan.contents.is_empty());
        assert_eq!(
            plan.empty_files.is_empty(),
            earlier != EarlierContent::Empty
        );
    }
}
