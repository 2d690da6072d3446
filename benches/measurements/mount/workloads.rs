//! The workloads of the mount benchmark.

use std::fmt;
use std::fs::{self, File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use harness::shell::sh;
use harness::tree::real_tree;
use harness::{rounds, run};
use testkit::SeededRng;

const MIB: usize = 1 << 20;
const PAGE: usize = 4096;

/// A timed operation and the setup steps.
pub(super) struct BenchWorkload {
    /// The row label in the result table.
    pub(super) name: &'static str,
    /// Whether to remount before the run.
    pub(super) remount: bool,
    /// The target speed as a fraction of ext4's speed.
    pub(super) goal: Option<f64>,
    /// Returns the amount of work and the unit of the rate.
    pub(super) amount: fn(&BenchInputs) -> (f64, &'static str),
    /// Creates the input files.
    pub(super) prepare: fn(&BenchInputs, &Path, usize),
    /// Runs untimed on the same mount, just before the measurement.
    pub(super) warm: fn(&BenchInputs, &Path),
    /// Runs the workload and returns the duration.
    pub(super) run: fn(&BenchInputs, &Path, usize) -> Duration,
}

/// The sizes and input data shared by every file system.
#[derive(Debug)]
pub(super) struct BenchInputs {
    files: usize,
    large: usize,
    random: usize,
    loops: usize,
    threads: usize,
    entries: usize,
    /// Tar archives of a source tree, without and with a git repository.
    tar: PathBuf,
    repository: PathBuf,
    /// The bytes of `tar`, used as content for large files.
    bytes: Vec<u8>,
    /// Random page numbers within the large file.
    pages: Vec<u64>,
    names: Vec<String>,
}

impl fmt::Display for BenchInputs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} files of 4 KiB, a file of {} MiB, {} random pages, a tree of {} entries ({:.0} MB)",
            self.files,
            self.large / MIB,
            self.random,
            self.entries,
            self.bytes.len() as f64 / 1e6
        )
    }
}

fn timed(what: impl FnOnce()) -> Duration {
    let begin = Instant::now();
    what();
    begin.elapsed()
}

/// Returns a deterministic pseudorandom sequence.
fn numbers(seed: u64) -> impl Iterator<Item = u64> {
    let mut rng = SeededRng::new(seed);
    std::iter::repeat_with(move || rng.next_u64())
}

impl BenchInputs {
    pub(super) fn new(disk: &Path) -> Self {
        let home = disk.join("given");
        let tree = home.join("tree");
        real_tree(&tree, rounds("CELLFS_BENCH_TREE", 4_500));
        let entries = run(Command::new("find").arg(&tree)).lines().count();
        let tar = home.join("tree.tar");
        let repository = home.join("repository.tar");
        sh(&home, "tar cf tree.tar tree");
        let git = "git -c user.name=n -c user.email=e@example.invalid";
        sh(
            &home,
            &format!(
                "git init -q tree; cd tree; git add -fA .; {git} commit -qm all; git gc -q; \
                 cd ..; tar cf repository.tar tree; rm -rf tree"
            ),
        );
        let large = rounds("CELLFS_BENCH_LARGE_MIB", 128) * MIB;
        let random = rounds("CELLFS_BENCH_RANDOM", 10_000);
        let files = rounds("CELLFS_BENCH_SMALL", 5_000);
        let pages = (large / PAGE) as u64;
        Self {
            files,
            large,
            random,
            loops: rounds("CELLFS_BENCH_MAILS", 50),
            threads: rounds("CELLFS_BENCH_THREADS", 4),
            entries,
            bytes: fs::read(&tar).expect("a tar file"),
            tar,
            repository,
            pages: numbers(7).map(|n| n % pages).take(random).collect(),
            names: (0..files).map(|n| format!("file-{n:05}")).collect(),
        }
    }

    /// Returns a 1 MiB block of file content, unique per `n` and `round`.
    fn block(&self, n: usize, round: usize) -> Vec<u8> {
        let at = n * MIB % self.bytes.len();
        let mut block = Vec::with_capacity(2 * MIB);
        block.extend_from_slice(&self.bytes[at..self.bytes.len().min(at + MIB)]);
        while block.len() < MIB {
            let more = (MIB - block.len()).min(self.bytes.len());
            block.extend_from_slice(&self.bytes[..more]);
        }
        let tag = format!("{n} {round}");
        for (to, b) in block.iter_mut().zip(tag.bytes()) {
            *to = b;
        }
        block
    }

    fn write_large(&self, mut to: &File, round: usize) -> Duration {
        let blocks: Vec<Vec<u8>> = (0..16).map(|n| self.block(n, round)).collect();
        timed(|| {
            for n in 0..self.large / MIB {
                to.write_all(&blocks[n % blocks.len()]).expect("written");
            }
        })
    }
}

fn large_amount(w: &BenchInputs) -> (f64, &'static str) {
    (w.large as f64 / 1e6, "MB/s")
}

fn random_amount(w: &BenchInputs) -> (f64, &'static str) {
    (w.random as f64, "/s")
}

fn files_amount(w: &BenchInputs) -> (f64, &'static str) {
    (w.files as f64, "/s")
}

fn entries_amount(w: &BenchInputs) -> (f64, &'static str) {
    (w.entries as f64, "/s")
}

fn once(_: &BenchInputs) -> (f64, &'static str) {
    (1.0, "/s")
}

fn mails(w: &BenchInputs) -> (f64, &'static str) {
    ((w.loops * w.threads) as f64, "/s")
}

fn no_warm_up(_: &BenchInputs, _: &Path) {}

fn no_preparation(_: &BenchInputs, _: &Path, _: usize) {}

// Large files.

fn prepare_large(w: &BenchInputs, at: &Path, _: usize) {
    let path = at.join("large");
    if !path.exists() {
        w.write_large(&File::create(path).expect("made"), 0);
    }
}

fn remove_new(_: &BenchInputs, at: &Path, _: usize) {
    let _ = fs::remove_file(at.join("new"));
}

fn write_new(w: &BenchInputs, at: &Path, round: usize) -> Duration {
    let begin = Instant::now();
    let file = File::create(at.join("new")).expect("made");
    let made = begin.elapsed();
    let wrote = w.write_large(&file, round);
    made + wrote + timed(|| drop(file))
}

fn overwrite(w: &BenchInputs, at: &Path, round: usize) -> Duration {
    let file = OpenOptions::new().write(true).open(at.join("large"));
    let file = file.expect("opened");
    w.write_large(&file, round + 1) + timed(|| drop(file))
}

fn read_large(_: &BenchInputs, at: &Path, _: usize) -> Duration {
    let mut buffer = vec![0; MIB];
    timed(|| {
        let mut file = File::open(at.join("large")).expect("opened");
        while file.read(&mut buffer).expect("read") > 0 {}
    })
}

fn warm_read(w: &BenchInputs, at: &Path) {
    read_large(w, at, 0);
}

/// Reads the last byte, so that a committed large file is unpacked before the measurement.
fn read_last_byte(w: &BenchInputs, at: &Path) {
    let file = File::open(at.join("large")).expect("opened");
    file.read_at(&mut [0], w.large as u64 - 1).expect("read");
}

fn read_pages(w: &BenchInputs, at: &Path, _: usize) -> Duration {
    let mut buffer = [0; PAGE];
    let file = File::open(at.join("large")).expect("opened");
    timed(|| {
        for page in &w.pages {
            let n = file.read_at(&mut buffer, page * PAGE as u64);
            assert_eq!(n.expect("read"), PAGE);
        }
    })
}

fn warm_read_pages(w: &BenchInputs, at: &Path) {
    read_pages(w, at, 0);
}

fn write_pages(w: &BenchInputs, at: &Path, round: usize) -> Duration {
    let buffer = [u8::try_from(round % 251).expect("small"); PAGE];
    let file = OpenOptions::new().write(true).open(at.join("large"));
    let file = file.expect("opened");
    let wrote = timed(|| {
        for page in &w.pages {
            file.write_all_at(&buffer, page * PAGE as u64)
                .expect("written");
        }
    });
    wrote + timed(|| drop(file))
}

/// Runs a Python script that prints a duration in seconds.
fn python(script: &str, at: &Path) -> Duration {
    let output = run(Command::new("python3").args(["-c", script]).current_dir(at));
    let seconds = output.trim().parse::<f64>();
    Duration::from_secs_f64(seconds.expect("seconds"))
}

const MAP: &str = "
import mmap, os, time
f = os.open('large', os.O_RDONLY)
begin = time.perf_counter()
m = mmap.mmap(f, 0, prot=mmap.PROT_READ)
n = 0
for at in range(0, len(m), 1 << 16):
    n += len(m[at:at + (1 << 16)])
print(time.perf_counter() - begin)
";

fn map_large(_: &BenchInputs, at: &Path, _: usize) -> Duration {
    python(MAP, at)
}

fn warm_map(_: &BenchInputs, at: &Path) {
    python(MAP, at);
}

// Many small files.

fn prepare_create(_: &BenchInputs, at: &Path, _: usize) {
    let _ = fs::remove_dir_all(at.join("made"));
    fs::create_dir(at.join("made")).expect("made");
}

fn make_files(w: &BenchInputs, dir: &Path, round: usize) -> Duration {
    let mut buffer = w.block(0, round);
    buffer.truncate(PAGE);
    let paths: Vec<PathBuf> = w.names.iter().map(|n| dir.join(n)).collect();
    timed(|| {
        for path in &paths {
            let mut file = File::create_new(path).expect("made");
            file.write_all(&buffer).expect("written");
        }
    })
}

fn create(w: &BenchInputs, at: &Path, round: usize) -> Duration {
    make_files(w, &at.join("made"), round)
}

fn prepare_unlink(w: &BenchInputs, at: &Path, round: usize) {
    prepare_create(w, at, round);
    make_files(w, &at.join("made"), round);
}

fn unlink(w: &BenchInputs, at: &Path, _: usize) -> Duration {
    let dir = at.join("made");
    let paths: Vec<PathBuf> = w.names.iter().map(|n| dir.join(n)).collect();
    timed(|| {
        for path in &paths {
            fs::remove_file(path).expect("removed");
        }
    })
}

fn prepare_files(w: &BenchInputs, at: &Path, _: usize) {
    let dir = at.join("files");
    if !dir.exists() {
        fs::create_dir(&dir).expect("made");
        make_files(w, &dir, 0);
    }
}

fn stat(w: &BenchInputs, at: &Path, _: usize) -> Duration {
    let dir = at.join("files");
    let paths: Vec<PathBuf> = w.names.iter().map(|n| dir.join(n)).collect();
    timed(|| {
        for path in &paths {
            path.symlink_metadata().expect("there");
        }
    })
}

fn warm_stat(w: &BenchInputs, at: &Path) {
    stat(w, at, 0);
}

fn open_files(w: &BenchInputs, at: &Path, _: usize) -> Duration {
    let dir = at.join("files");
    let paths: Vec<PathBuf> = w.names.iter().map(|n| dir.join(n)).collect();
    let mut buffer = [0; PAGE];
    timed(|| {
        for path in &paths {
            let mut file = File::open(path).expect("opened");
            assert_eq!(file.read(&mut buffer).expect("read"), PAGE);
        }
    })
}

fn warm_open(w: &BenchInputs, at: &Path) {
    open_files(w, at, 0);
}

fn stat_missing(w: &BenchInputs, at: &Path, _: usize) -> Duration {
    let dir = at.join("files");
    let paths: Vec<PathBuf> = w
        .names
        .iter()
        .map(|n| dir.join(format!("no-{n}")))
        .collect();
    timed(|| {
        for path in &paths {
            assert!(path.symlink_metadata().is_err());
        }
    })
}

fn warm_stat_missing(w: &BenchInputs, at: &Path) {
    stat_missing(w, at, 0);
}

/// Times a command and discards the output.
fn time_command(line: &[&str], at: &Path) -> Duration {
    let mut c = Command::new(line[0]);
    c.args(&line[1..])
        .current_dir(at)
        .env("GIT_OPTIONAL_LOCKS", "0")
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    timed(|| assert!(c.status().expect("it starts").success(), "{line:?}"))
}

fn list(_: &BenchInputs, at: &Path, _: usize) -> Duration {
    time_command(&["ls", "-l", "files"], at)
}

fn warm_list(w: &BenchInputs, at: &Path) {
    list(w, at, 0);
}

// A tree.

fn prepare_untar(_: &BenchInputs, at: &Path, _: usize) {
    let _ = fs::remove_dir_all(at.join("untar"));
    fs::create_dir(at.join("untar")).expect("made");
}

fn untar(w: &BenchInputs, at: &Path, _: usize) -> Duration {
    let tar = w.tar.to_str().expect("UTF-8");
    time_command(&["tar", "xf", tar], &at.join("untar"))
}

fn prepare_remove_tree(w: &BenchInputs, at: &Path, round: usize) {
    prepare_untar(w, at, round);
    untar(w, at, round);
}

fn remove_tree(_: &BenchInputs, at: &Path, _: usize) -> Duration {
    time_command(&["rm", "-rf", "untar"], at)
}

fn prepare_tree(w: &BenchInputs, at: &Path, _: usize) {
    let dir = at.join("tree");
    if !dir.exists() {
        fs::create_dir(&dir).expect("made");
        time_command(&["tar", "xf", w.tar.to_str().expect("UTF-8")], &dir);
    }
}

fn grep(_: &BenchInputs, at: &Path, _: usize) -> Duration {
    // Ignore the exit status, which depends on whether any file matches.
    time_command(&["sh", "-c", "grep -rc nobody-wrote-this tree || true"], at)
}

fn warm_grep(w: &BenchInputs, at: &Path) {
    grep(w, at, 0);
}

fn find(_: &BenchInputs, at: &Path, _: usize) -> Duration {
    time_command(&["find", "tree", "-newer", "."], at)
}

fn warm_find(w: &BenchInputs, at: &Path) {
    find(w, at, 0);
}

fn prepare_repository(w: &BenchInputs, at: &Path, _: usize) {
    let dir = at.join("repository");
    if !dir.exists() {
        fs::create_dir(&dir).expect("made");
        time_command(&["tar", "xf", w.repository.to_str().expect("UTF-8")], &dir);
        run(Command::new("git")
            .args(["-c", "safe.directory=*", "status"])
            .current_dir(dir.join("tree")));
    }
}

fn git_status(_: &BenchInputs, at: &Path, _: usize) -> Duration {
    let line = ["git", "-c", "safe.directory=*", "status"];
    time_command(&line, &at.join("repository/tree"))
}

fn warm_git_status(w: &BenchInputs, at: &Path) {
    git_status(w, at, 0);
}

// Databases and mail.

const DATABASE: &str = "
import os, sqlite3, sys, time
mode = 'MODE'
for f in ('db', 'db-wal', 'db-shm', 'db-journal'):
    if os.path.exists(f): os.unlink(f)
begin = time.perf_counter()
db = sqlite3.connect('db', isolation_level=None)
db.execute('pragma journal_mode=' + mode)
db.execute('create table t (k integer primary key, v text)')
for n in range(200):
    db.execute('begin')
    for m in range(10):
        db.execute('insert into t (v) values (?)', ('value %d ' % n * 8,))
    db.execute('commit')
db.execute('begin')
db.executemany('insert into t (v) values (?)', (('row %d ' % n * 12,) for n in range(50000)))
db.execute('commit')
db.execute('create index i on t (v)')
for n in range(100):
    db.execute('update t set v = ? where k = ?', ('new %d' % n, n * 500 + 1))
assert db.execute('pragma integrity_check').fetchone()[0] == 'ok'
db.close()
print(time.perf_counter() - begin)
";

fn sqlite_wal(_: &BenchInputs, at: &Path, _: usize) -> Duration {
    python(&DATABASE.replace("MODE", "wal"), at)
}

fn sqlite_rollback(_: &BenchInputs, at: &Path, _: usize) -> Duration {
    python(&DATABASE.replace("MODE", "delete"), at)
}

/// A mail server workload modelled on filebench: create, append to and read a message, then delete
/// an older message.
fn mail(w: &BenchInputs, at: &Path, _: usize) -> Duration {
    let dir = at.join("mail");
    let _ = fs::remove_dir_all(&dir);
    fs::create_dir(&dir).expect("made");
    let block = &w.block(0, 0)[..16 << 10];
    let one = |thread: usize| {
        let mut buffer = vec![0; 64 << 10];
        let path = |n: usize| dir.join(format!("{thread}-{n}"));
        for n in 0..w.loops {
            let mut f = File::create_new(path(n)).expect("made");
            f.write_all(block).expect("written");
            f.sync_all().expect("synced");
            drop(f);
            let mut f = OpenOptions::new().read(true).append(true).open(path(n));
            let f = f.as_mut().expect("opened");
            while f.read(&mut buffer).expect("read") > 0 {}
            f.write_all(block).expect("written");
            f.sync_all().expect("synced");
            fs::read(path(n)).expect("read");
            if n >= 8 {
                fs::remove_file(path(n - 8)).expect("removed");
            }
        }
    };
    timed(|| {
        std::thread::scope(|s| {
            for t in 0..w.threads {
                s.spawn(move || one(t));
            }
        });
    })
}

/// The workloads in table order.
pub(super) const ALL: &[BenchWorkload] = &[
    BenchWorkload {
        name: "write 1 MiB pieces, new file",
        remount: false,
        goal: Some(0.9),
        amount: large_amount,
        prepare: remove_new,
        warm: no_warm_up,
        run: write_new,
    },
    BenchWorkload {
        name: "overwrite",
        remount: false,
        goal: Some(0.9),
        amount: large_amount,
        prepare: prepare_large,
        warm: no_warm_up,
        run: overwrite,
    },
    BenchWorkload {
        name: "read 1 MiB pieces, first",
        remount: true,
        goal: Some(0.9),
        amount: large_amount,
        prepare: prepare_large,
        warm: read_last_byte,
        run: read_large,
    },
    BenchWorkload {
        name: "read again",
        remount: false,
        goal: Some(0.9),
        amount: large_amount,
        prepare: prepare_large,
        warm: warm_read,
        run: read_large,
    },
    BenchWorkload {
        name: "mmap read, first",
        remount: true,
        goal: Some(0.9),
        amount: large_amount,
        prepare: prepare_large,
        warm: read_last_byte,
        run: map_large,
    },
    BenchWorkload {
        name: "mmap read again",
        remount: false,
        goal: Some(0.9),
        amount: large_amount,
        prepare: prepare_large,
        warm: warm_map,
        run: map_large,
    },
    BenchWorkload {
        name: "random read of 4 KiB, first",
        remount: true,
        goal: Some(0.85),
        amount: random_amount,
        prepare: prepare_large,
        warm: read_last_byte,
        run: read_pages,
    },
    BenchWorkload {
        name: "random read again",
        remount: false,
        goal: Some(0.85),
        amount: random_amount,
        prepare: prepare_large,
        warm: warm_read_pages,
        run: read_pages,
    },
    BenchWorkload {
        name: "random write of 4 KiB",
        remount: false,
        goal: Some(0.9),
        amount: random_amount,
        prepare: prepare_large,
        warm: no_warm_up,
        run: write_pages,
    },
    BenchWorkload {
        name: "create, write, close",
        remount: false,
        goal: Some(0.19),
        amount: files_amount,
        prepare: prepare_create,
        warm: no_warm_up,
        run: create,
    },
    BenchWorkload {
        name: "unlink",
        remount: false,
        goal: None,
        amount: files_amount,
        prepare: prepare_unlink,
        warm: no_warm_up,
        run: unlink,
    },
    BenchWorkload {
        name: "stat, first",
        remount: true,
        goal: None,
        amount: files_amount,
        prepare: prepare_files,
        warm: no_warm_up,
        run: stat,
    },
    BenchWorkload {
        name: "stat again",
        remount: false,
        goal: Some(0.85),
        amount: files_amount,
        prepare: prepare_files,
        warm: warm_stat,
        run: stat,
    },
    BenchWorkload {
        name: "ls -l, first",
        remount: true,
        goal: None,
        amount: files_amount,
        prepare: prepare_files,
        warm: no_warm_up,
        run: list,
    },
    BenchWorkload {
        name: "ls -l again",
        remount: false,
        goal: None,
        amount: files_amount,
        prepare: prepare_files,
        warm: warm_list,
        run: list,
    },
    BenchWorkload {
        name: "open, read, close, first",
        remount: true,
        goal: None,
        amount: files_amount,
        prepare: prepare_files,
        warm: no_warm_up,
        run: open_files,
    },
    BenchWorkload {
        name: "open, read, close again",
        remount: false,
        goal: Some(0.12),
        amount: files_amount,
        prepare: prepare_files,
        warm: warm_open,
        run: open_files,
    },
    BenchWorkload {
        name: "names that are not there, first",
        remount: true,
        goal: None,
        amount: files_amount,
        prepare: prepare_files,
        warm: no_warm_up,
        run: stat_missing,
    },
    BenchWorkload {
        name: "names that are not there, again",
        remount: false,
        goal: None,
        amount: files_amount,
        prepare: prepare_files,
        warm: warm_stat_missing,
        run: stat_missing,
    },
    BenchWorkload {
        name: "tar x",
        remount: false,
        goal: Some(0.125),
        amount: entries_amount,
        prepare: prepare_untar,
        warm: no_warm_up,
        run: untar,
    },
    BenchWorkload {
        name: "rm -rf",
        remount: false,
        goal: None,
        amount: entries_amount,
        prepare: prepare_remove_tree,
        warm: no_warm_up,
        run: remove_tree,
    },
    BenchWorkload {
        name: "grep -r, first",
        remount: true,
        goal: None,
        amount: entries_amount,
        prepare: prepare_tree,
        warm: no_warm_up,
        run: grep,
    },
    BenchWorkload {
        name: "grep -r again",
        remount: false,
        goal: None,
        amount: entries_amount,
        prepare: prepare_tree,
        warm: warm_grep,
        run: grep,
    },
    BenchWorkload {
        name: "find, first",
        remount: true,
        goal: None,
        amount: entries_amount,
        prepare: prepare_tree,
        warm: no_warm_up,
        run: find,
    },
    BenchWorkload {
        name: "find again",
        remount: false,
        goal: None,
        amount: entries_amount,
        prepare: prepare_tree,
        warm: warm_find,
        run: find,
    },
    BenchWorkload {
        name: "git status again",
        remount: false,
        goal: None,
        amount: entries_amount,
        prepare: prepare_repository,
        warm: warm_git_status,
        run: git_status,
    },
    BenchWorkload {
        name: "SQLite, WAL",
        remount: false,
        goal: None,
        amount: once,
        prepare: no_preparation,
        warm: no_warm_up,
        run: sqlite_wal,
    },
    BenchWorkload {
        name: "SQLite, rollback journal",
        remount: false,
        goal: None,
        amount: once,
        prepare: no_preparation,
        warm: no_warm_up,
        run: sqlite_rollback,
    },
    BenchWorkload {
        name: "mail: create, append, fsync, read",
        remount: false,
        goal: Some(0.5),
        amount: mails,
        prepare: no_preparation,
        warm: no_warm_up,
        run: mail,
    },
];
