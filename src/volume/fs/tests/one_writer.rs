//! Holds one writer against a plain directory.
//!
//! A seed chooses the calls, the start and the end of each commit, and the kills. Every answer and
//! every listing must equal that of a plain directory, no commit may have a conflict, and a receiving
//! node must show the same tree at the end. `CELLFS_TEST_WRITER_STEPS` sets the length of the test,
//! and `CELLFS_TEST_WRITER_SEED` its first seed.

mod kernel;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;

use cellfs_base::id::FileId;
use cellfs_model::merge::visible::{self, EntryRole};
use testkit::SeededRng;
use testkit::one_writer::{
    CallGenerator, FolderCall, HANDLES, IGNORE_RULES, OpenKind, OrdinaryDirectory, repeat_call,
};

use self::kernel::SimulatedKernel;
use super::large::TEST_THRESHOLD;
use super::*;
use crate::committing::demand::{CommitDemand, DemandScope};
use crate::committing::plan::CommitPurpose;

const STEPS_PER_RUN: usize = 250;

#[derive(Clone, Debug)]
enum WriterStep {
    Call(FolderCall),
    /// Ends the running commit, and takes what is due for the next one.
    BeginCommit,
    /// Like [`Self::BeginCommit`], but also takes the file of a handle.
    BeginCommitOf(usize),
    EndCommit,
    /// The file of a handle has been open for long enough.
    AgeOpenFile(usize),
    /// The new files have waited for long enough.
    EndWaits,
    DropCaches,
    Compare,
    /// The other node receives the commits so far.
    Replicate,
    Kill,
}

struct WriterRun {
    home: PathBuf,
    kernel: SimulatedKernel,
    plain: OrdinaryDirectory,
    receiver: Arc<Volume>,
    has_ignore_rules: bool,
}

impl Drop for WriterRun {
    fn drop(&mut self) {
        let _may_have_failed = self.kernel.folder.volume.stop();
        let _may_have_failed = self.receiver.stop();
    }
}

impl WriterRun {
    fn start(dir: &Path, has_ignore_rules: bool) -> Self {
        ABOVE.set(TEST_THRESHOLD);
        let home = dir.join("writer");
        let writer = volume(&home, 1);
        writer.pause_commits();
        let top = dir.join("plain");
        std::fs::create_dir(&top).unwrap();
        let mut run = Self {
            home,
            kernel: SimulatedKernel::new(fs_of_this_user(&writer)),
            plain: OrdinaryDirectory::new(&top),
            receiver: volume(&dir.join("receiver"), 2),
            has_ignore_rules,
        };
        if has_ignore_rules {
            for call in [
                FolderCall::Open(0, ".cellfsignore", OpenKind::Keep, 0o600),
                FolderCall::Close(0),
            ] {
                run.take_step(&WriterStep::Call(call)).unwrap();
            }
            put(&run.kernel.folder, ".cellfsignore", IGNORE_RULES);
            std::fs::write(top.join(".cellfsignore"), IGNORE_RULES).unwrap();
        }
        run
    }

    fn take_step(&mut self, step: &WriterStep) -> Result<(), String> {
        let writer = self.kernel.folder.volume.clone();
        let begin = |demand| {
            let begun = writer.work.run(move |worker| worker.begin_commit(demand));
            begun
                .unwrap()
                .map_err(|error| format!("a commit fails: {error}"))?;
            require_no_conflict(&writer, &[FileId::ROOT])
        };
        match step {
            WriterStep::Call(call) => {
                let answer = self.kernel.call(call);
                return repeat_call(&mut self.plain, call, answer, self.has_ignore_rules)
                    .map_or(Ok(()), Err);
            }
            WriterStep::BeginCommit => begin(CommitDemand::background())?,
            WriterStep::BeginCommitOf(handle) => {
                let scope = DemandScope::Inodes(Vec::from_iter(self.kernel.handles[*handle]));
                begin(CommitDemand::new(CommitPurpose::Call, scope))?;
            }
            WriterStep::EndCommit => {
                let ended = writer.work.run(|worker| worker.end_commit());
                ended
                    .unwrap()
                    .map_err(|error| format!("a commit fails: {error}"))?;
                require_no_conflict(&writer, &[FileId::ROOT])?;
            }
            WriterStep::AgeOpenFile(handle) => {
                if let Some(ino) = self.kernel.handles[*handle] {
                    writer.lock().uncommitted.hurry(ino);
                }
            }
            WriterStep::EndWaits => writer.lock().waiting.end_all(0),
            WriterStep::DropCaches => self.kernel.drop_caches(),
            WriterStep::Compare => self.compare()?,
            WriterStep::Replicate => pull(&writer, &self.receiver),
            WriterStep::Kill => {
                self.plain.close_all();
                let recovered = crash(&writer, &self.home, 1);
                recovered.pause_commits();
                self.kernel = SimulatedKernel::new(fs_of_this_user(&recovered));
                require_no_conflict(&recovered, &[FileId::ROOT])?;
                self.compare()?;
            }
        }
        Ok(())
    }

    fn compare(&mut self) -> Result<(), String> {
        let seen = self.kernel.observe(&|_, _| true)?;
        seen.find_difference(&self.plain.observe().unwrap())
            .map_or(Ok(()), Err)
    }

    /// Commits everything, and compares the folder and the receiving node with the plain directory.
    fn finish(&mut self) -> Result<(), String> {
        self.compare()?;
        (0..HANDLES).for_each(|handle| self.kernel.close(handle));
        self.plain.close_all();
        let writer = self.kernel.folder.volume.clone();
        writer
            .flush_all()
            .map_err(|error| format!("the last commit fails: {error}"))?;
        if writer.dirty() > 0 {
            return Err("a flush has left changes behind".to_owned());
        }
        require_no_conflict(&writer, &[FileId::ROOT])?;
        self.kernel.drop_caches();
        self.compare()?;

        pull(&writer, &self.receiver);
        let shared = self.kernel.observe(&|folder, ino| !folder.is_local(ino))?;
        let received =
            SimulatedKernel::new(fs_of_this_user(&self.receiver)).observe(&|_, _| true)?;
        let difference = received.find_difference(&shared);
        difference.map_or(Ok(()), |difference| {
            Err(format!("on the receiving node, {difference}"))
        })
    }
}

/// Fails if two files or directories share a name in the view, or a file has two versions.
fn require_no_conflict(volume: &Volume, dirs: &[FileId]) -> Result<(), String> {
    let view = volume.view();
    for entry in visible::list(volume.source(&view), &view.state, dirs).unwrap() {
        let is_single =
            entry.versions.len() <= 1 && entry.link_records.len() <= 1 && entry.dirs.len() <= 1;
        if entry.role != EntryRole::Main || !is_single {
            return Err(format!("a commit has a conflict at {}", entry.name));
        }
        if entry.kind.has_bytes() && entry.blob.is_null() {
            return Err(format!("a commit has no content for {}", entry.name));
        }
        if entry.kind == FileKind::Dir {
            require_no_conflict(volume, &entry.dirs)?;
        }
    }
    Ok(())
}

/// Returns the number of steps that were taken before the first failure, and that failure.
fn find_failure(steps: &[WriterStep], has_ignore_rules: bool) -> Option<(usize, String)> {
    // The test makes thousands of commits, and its kills lose nothing that is not synced.
    let dir = tempfile::tempdir_in("/dev/shm")
        .or_else(|_| tempfile::tempdir())
        .unwrap();
    let mut taken = 0;
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let mut run = WriterRun::start(dir.path(), has_ignore_rules);
        for step in steps {
            taken += 1;
            run.take_step(step)?;
        }
        run.finish()
    }));
    let failure = outcome
        .unwrap_or_else(|_| Err("a step panics".to_owned()))
        .err();
    failure.map(|failure| (taken, failure))
}

/// Fails with the shortest list of steps that it can find, if `steps` show a difference.
fn check_steps(mut steps: Vec<WriterStep>, has_ignore_rules: bool, label: &str) {
    let Some((taken, mut failure)) = find_failure(&steps, has_ignore_rules) else {
        return;
    };
    steps.truncate(taken);
    for width in [64, 32, 16, 8, 4, 2, 1, 3, 2, 1, 1] {
        let mut start = 0;
        while start < steps.len() {
            let mut shorter = steps.clone();
            shorter.drain(start..steps.len().min(start + width));
            if let Some((taken, found)) = find_failure(&shorter, has_ignore_rules) {
                shorter.truncate(taken);
                steps = shorter;
                failure = found;
            } else {
                start += width;
            }
        }
    }
    let steps = Vec::from_iter(steps.iter().map(|step| format!("{step:?}"))).join(", ");
    panic!("{label}, ignore rules {has_ignore_rules}: {failure}\nafter {steps}");
}

fn draw_steps(seed: u64, calls: &mut CallGenerator) -> Vec<WriterStep> {
    let mut rng = SeededRng::new(!seed);
    let events_percent = rng.one_of(&[10, 25, 50]);
    let has_kills = rng.one_in(2);
    let mut steps = Vec::new();
    while steps.len() < STEPS_PER_RUN {
        for call in calls.draw() {
            steps.push(WriterStep::Call(call));
            while rng.percent(events_percent) {
                steps.push(match rng.below(100) {
                    0..25 => WriterStep::BeginCommit,
                    25..32 => WriterStep::BeginCommitOf(rng.below(HANDLES)),
                    32..55 => WriterStep::EndCommit,
                    55..63 => WriterStep::AgeOpenFile(rng.below(HANDLES)),
                    63..68 => WriterStep::EndWaits,
                    68..77 => WriterStep::DropCaches,
                    77..79 => WriterStep::Replicate,
                    79..83 if has_kills => WriterStep::Kill,
                    _ => WriterStep::Compare,
                });
            }
        }
    }
    steps
}

#[test]
fn one_writer_sees_a_plain_directory_whenever_commits_and_kills_come() {
    let runs = testkit::sized("CELLFS_TEST_WRITER_STEPS", 10_000, 100_000) / STEPS_PER_RUN;
    let first = random_ops::env_number("CELLFS_TEST_WRITER_SEED", 0);
    for seed in (first..).take(runs) {
        let mut calls = CallGenerator::new(seed);
        let steps = draw_steps(seed, &mut calls);
        check_steps(steps, calls.has_ignore_rules, &format!("seed {seed}"));
    }
}

#[test]
fn a_new_file_can_take_the_name_that_an_open_file_has_left() {
    use FolderCall::{Close, Open, Rename, Write};
    use WriterStep::{BeginCommit, Call, EndCommit};

    let steps = vec![
        Call(Open(0, "log", OpenKind::Keep, 0o644)),
        Call(Close(0)),
        BeginCommit,
        Call(Open(0, "log", OpenKind::Keep, 0o644)),
        Call(Write(0, None, 1, 10)),
        Call(Rename("log", "log.1")),
        Call(Open(1, "log", OpenKind::Exclusive, 0o644)),
        Call(Close(1)),
        BeginCommit,
        EndCommit,
    ];
    check_steps(steps, false, "a rotated log");
}

#[test]
fn a_backup_that_was_saved_over_with_the_same_bytes_is_not_continued() {
    use FolderCall::{Close, Open, Rename};
    use WriterStep::{BeginCommit, Call, EndCommit};

    let steps = vec![
        Call(Open(0, "f", OpenKind::Keep, 0o644)),
        Call(Close(0)),
        BeginCommit,
        Call(Rename("f", "f_original")),
        Call(Open(0, ".f.swp", OpenKind::Keep, 0o644)),
        Call(Close(0)),
        Call(Rename(".f.swp", "f_original")),
        BeginCommit,
        EndCommit,
        Call(Open(0, "f", OpenKind::Keep, 0o644)),
    ];
    check_steps(steps, false, "a save over a backup");
}

#[test]
fn a_kill_during_the_first_commit_of_a_file_keeps_its_next_save() {
    use FolderCall::{Close, Open, Unlink, Write};
    use WriterStep::{BeginCommit, Call, Kill};

    let steps = vec![
        Call(Open(0, "a", OpenKind::Keep, 0o644)),
        Call(Close(0)),
        BeginCommit,
        Call(Unlink("a")),
        Call(Open(0, "a", OpenKind::Keep, 0o644)),
        Call(Write(0, None, 1, 10)),
        Kill,
    ];
    check_steps(steps, false, "a save that removes first");
}

#[test]
fn a_file_that_becomes_local_shares_nothing_with_a_running_commit() {
    use FolderCall::{Close, Open, Rename, Write};
    use WriterStep::{BeginCommit, Call, EndWaits};

    let steps = vec![
        Call(Open(0, ".env", OpenKind::Keep, 0o600)),
        Call(Open(0, ".env.new", OpenKind::Keep, 0o600)),
        Call(Write(0, None, 1, 200_000)),
        Call(Close(0)),
        EndWaits,
        BeginCommit,
        Call(Rename(".env.new", ".env")),
    ];
    check_steps(steps, true, "a late save of a local file");
}

#[test]
fn a_kill_during_a_commit_makes_no_conflict_with_the_next_save() {
    use FolderCall::{Close, Open, Unlink};
    use WriterStep::{BeginCommit, Call, Kill};

    let empty_file = Call(Open(0, "a", OpenKind::Truncate, 0o644));
    let save = [empty_file.clone(), Call(Close(0)), BeginCommit];
    let steps = [&save[..], &save[..], &[Call(Unlink("a")), empty_file, Kill]].concat();
    check_steps(steps, false, "a save that removes first");
}

#[test]
fn a_save_that_removes_first_brings_back_no_directory_that_the_file_has_left() {
    use FolderCall::{Close, MakeDir, Open, RemoveDir, Rename, Unlink};
    use WriterStep::{BeginCommit, BeginCommitOf, Call, EndCommit};

    for commits in [[BeginCommitOf(0), BeginCommit], [BeginCommit, EndCommit]] {
        let before = [
            Call(MakeDir("d")),
            Call(Open(1, "d/e", OpenKind::Truncate, 0o644)),
            Call(Close(1)),
            BeginCommitOf(1),
            Call(Rename("d/e", "f")),
            Call(RemoveDir("d")),
            Call(Unlink("f")),
        ];
        let after = [Call(Open(1, "f", OpenKind::Truncate, 0o644))];
        let steps = [&before[..], &commits[..], &after[..]].concat();
        check_steps(steps, false, "a save after a move");
    }
}

#[test]
fn a_rename_replaces_a_hard_link_after_another_has_come_and_gone() {
    use FolderCall::{Link, Open, Rename, Unlink};
    use WriterStep::{BeginCommit, Call};

    let steps = vec![
        Call(Open(1, "d", OpenKind::Truncate, 0o644)),
        Call(Link("d", "a")),
        Call(Open(0, "b", OpenKind::Exclusive, 0o600)),
        Call(Link("a", "c")),
        Call(Unlink("c")),
        BeginCommit,
        Call(Rename("b", "d")),
    ];
    check_steps(steps, false, "a rename over a hard link");
}

#[test]
fn a_large_local_file_that_becomes_shared_keeps_its_time_through_a_kill() {
    use FolderCall::{Open, Rename, SetTime, Write};
    use WriterStep::{Call, Kill};

    let steps = vec![
        Call(Open(0, "f.tmp", OpenKind::Keep, 0o644)),
        Call(Write(0, None, 1, 200_000)),
        Call(SetTime(0, 1000)),
        Call(Rename("f.tmp", "f")),
        Kill,
    ];
    check_steps(steps, true, "a save from a local name");
}
