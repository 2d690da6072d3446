//! Benchmarks a mount against the underlying ext4 and bindfs. Run by `packaging/bench.sh mount`.
//!
//! The file systems share a disk: an ext4 image in memory if loop devices are available. Rounds
//! alternate between the file systems, so that background load affects them equally. Input files
//! are created, committed and synced before the clock starts.

use std::fmt::Write as _;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use harness::{RunningNode, TestCluster, TestNodeBuilder, rounds, run};
use rustix::mount::UnmountFlags;

mod workloads;

use workloads::{BenchInputs, BenchWorkload};

/// The minimum free memory in MiB for an in-memory disk image.
const MEMORY_MIN_MIB: u64 = 6 << 10;

#[needs::fuse]
#[test]
fn beside_ext4_and_bindfs() {
    let lab = TestCluster::with_timeout(Duration::from_secs(2 * 3600));
    let disk = BenchDisk::new(&lab);
    let world = BenchInputs::new(&disk.dir);
    println!("{}; {world}", disk.description);
    let mut systems = vec![
        BenchFileSystem::native(&disk),
        BenchFileSystem::cellfs(&lab, &disk, None),
    ];
    if let Some(other) = std::env::var_os("CELLFS_BENCH_BESIDE") {
        systems.push(BenchFileSystem::cellfs(&lab, &disk, Some(other.into())));
    }
    systems.extend(BenchFileSystem::bindfs(&lab, &disk));
    let only = std::env::var("CELLFS_BENCH_ONLY").unwrap_or_default();
    let only: Vec<&str> = only.split(',').filter(|o| !o.is_empty()).collect();
    let rounds = rounds("CELLFS_BENCH_ROUNDS", 5);
    println!("{}", heading(&systems));
    let mut below = Vec::new();
    for work in workloads::ALL {
        if !only.is_empty() && !only.iter().any(|o| work.name.starts_with(o)) {
            continue;
        }
        let taken = measure(work, &world, &mut systems, rounds);
        let (line, is_below) = row(work, &world, &taken, &systems);
        println!("{line}");
        if is_below {
            below.push(work.name);
        }
    }
    println!("cellfs is below its goal in: {}", below.join(", "));
    let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    println!("load at the end: {}", load.trim());
}

/// Returns the durations of a workload, by file system and round.
fn measure(
    work: &BenchWorkload,
    inputs: &BenchInputs,
    systems: &mut [BenchFileSystem],
    rounds: usize,
) -> Vec<Vec<Duration>> {
    let mut taken = vec![Vec::new(); systems.len()];
    for s in systems.iter_mut() {
        s.cpu_seconds.clear();
    }
    for round in 0..rounds {
        for (s, times) in systems.iter_mut().zip(&mut taken) {
            (work.prepare)(inputs, s.root(), round);
            s.wait_idle();
            if work.remount {
                s.remount();
            }
            (work.warm)(inputs, s.root());
            let before = s.cpu();
            times.push((work.run)(inputs, s.root(), round));
            s.wait_idle();
            s.cpu_seconds.push(s.cpu() - before);
        }
    }
    taken
}

fn heading(systems: &[BenchFileSystem]) -> String {
    let mut out = format!("{:<34}{:>14}", "", "ext4");
    for s in systems.iter().skip(1) {
        let _ = write!(out, "{:>18}", s.label);
    }
    let _ = write!(out, "{:>8}", "goal");
    for s in systems
        .iter()
        .filter(|s| matches!(s.backend, BenchBackend::Cellfs(_)))
    {
        let _ = write!(
            out,
            "{:>9}",
            s.label.replace("cellfs", "CPU s").replace("CPU s, ", "")
        );
    }
    out
}

fn best(times: &[Duration]) -> f64 {
    times.iter().min().map_or(f64::NAN, Duration::as_secs_f64)
}

fn median(times: &[Duration]) -> f64 {
    let mut sorted = times.to_vec();
    sorted.sort();
    let middle = sorted.get(sorted.len() / 2);
    middle.map_or(f64::NAN, Duration::as_secs_f64)
}

/// Formats a table row: the best ext4 rate, the relative speeds by best and by median, and the
/// minimum CPU time per node. Also returns whether cellfs misses the goal by both measures.
fn row(
    work: &BenchWorkload,
    inputs: &BenchInputs,
    taken: &[Vec<Duration>],
    systems: &[BenchFileSystem],
) -> (String, bool) {
    let (amount, unit) = (work.amount)(inputs);
    let native = taken.first().map_or(&[][..], Vec::as_slice);
    let rate = amount / best(native);
    let rate = if rate >= 10_000.0 {
        format!("{:.1} k {unit}", rate / 1e3)
    } else if rate >= 10.0 {
        format!("{rate:.0} {unit}")
    } else {
        format!("{rate:.2} {unit}")
    };
    let mut line = format!("{:<34}{rate:>14}", work.name);
    let mut is_below = false;
    for (n, times) in taken.iter().enumerate().skip(1) {
        let b = best(native) / best(times);
        let m = median(native) / median(times);
        let _ = write!(line, "{:>18}", format!("{b:.3} ({m:.3})"));
        is_below |= n == 1 && work.goal.is_some_and(|g| b.max(m) < g);
    }
    let goal = work.goal.map_or(String::new(), |g| format!("{g}"));
    let _ = write!(line, "{goal:>8}");
    for s in systems
        .iter()
        .filter(|s| matches!(s.backend, BenchBackend::Cellfs(_)))
    {
        let least = s.cpu_seconds.iter().copied().fold(f64::INFINITY, f64::min);
        let _ = write!(line, "{least:>9.2}");
    }
    (line, is_below)
}

/// The disk shared by the compared file systems.
#[derive(Debug)]
struct BenchDisk {
    dir: PathBuf,
    description: String,
    /// The image file, deleted on drop.
    _image: Option<tempfile::NamedTempFile>,
}

impl BenchDisk {
    /// Mounts an in-memory image, or falls back to a plain directory.
    fn new(lab: &TestCluster) -> Self {
        let dir = lab.mount_point("disk");
        let image = match Self::image(&dir) {
            Ok(image) => {
                let what = "an ext4 image in memory".to_owned();
                return Self {
                    dir,
                    description: what,
                    _image: Some(image),
                };
            }
            Err(why) => why,
        };
        let kind = run(Command::new("stat").args(["-f", "-c", "%T"]).arg(&dir));
        let what = format!(
            "no ext4 image in memory ({image}): a directory on {}, whatever else uses that disk",
            kind.trim()
        );
        Self {
            dir,
            description: what,
            _image: None,
        }
    }

    fn image(dir: &Path) -> Result<tempfile::NamedTempFile, String> {
        let memory = PathBuf::from("/dev/shm");
        let at = std::env::var_os("CELLFS_BENCH_MEMORY").map_or(memory, PathBuf::from);
        let stats = rustix::fs::statvfs(&at).map_err(|e| format!("{}: {e}", at.display()))?;
        let mib = (stats.f_bavail * stats.f_frsize) >> 20;
        if mib < MEMORY_MIN_MIB {
            return Err(format!("{mib} MiB in {}", at.display()));
        }
        let image = tempfile::Builder::new()
            .prefix("cellfs-bench-")
            .tempfile_in(&at)
            .map_err(|e| e.to_string())?;
        image
            .as_file()
            .set_len((mib - 1024) << 20)
            .map_err(|e| e.to_string())?;
        let mut make = Command::new("mkfs.ext4");
        make.args(["-q", "-F", "-m", "0"])
            .args(["-E", "lazy_itable_init=0,lazy_journal_init=0"])
            .arg(image.path());
        let mut mount = Command::new("mount");
        mount.args(["-o", "loop"]).arg(image.path()).arg(dir);
        for mut c in [make, mount] {
            let out = c.stdin(Stdio::null()).output();
            let out = out.map_err(|e| format!("{c:?}: {e}"))?;
            if !out.status.success() {
                return Err(String::from_utf8_lossy(&out.stderr).trim().to_owned());
            }
        }
        Ok(image)
    }

    fn sub(&self, name: &str) -> PathBuf {
        let dir = self.dir.join(name);
        std::fs::create_dir_all(&dir).expect("made");
        dir
    }
}

/// A file system under measurement.
#[derive(Debug)]
struct BenchFileSystem {
    label: String,
    root: PathBuf,
    disk: File,
    backend: BenchBackend,
    /// The node's CPU seconds per round of the last workload, including commits.
    cpu_seconds: Vec<f64>,
}

#[derive(Debug)]
enum BenchBackend {
    Native,
    /// `None` during a restart.
    Cellfs(Option<Box<RunningNode>>),
    Bindfs(PathBuf, Option<Child>),
}

impl BenchFileSystem {
    fn new(label: &str, root: PathBuf, disk: &BenchDisk, what: BenchBackend) -> Self {
        Self {
            label: label.to_owned(),
            root,
            disk: File::open(&disk.dir).expect("opened"),
            backend: what,
            cpu_seconds: Vec::new(),
        }
    }

    fn native(disk: &BenchDisk) -> Self {
        Self::new("ext4", disk.sub("native"), disk, BenchBackend::Native)
    }

    fn cellfs(lab: &TestCluster, disk: &BenchDisk, other: Option<PathBuf>) -> Self {
        let label = other.as_ref().map_or("cellfs", |_| "cellfs, other");
        let mut setup: TestNodeBuilder = lab.node(&label.replace(", ", "-"));
        setup.state = disk.sub("states").join(setup.name.clone());
        if let Some(program) = other {
            setup = setup.program(program);
        }
        let node = setup.start();
        let root = node.dir().to_owned();
        Self::new(
            label,
            root,
            disk,
            BenchBackend::Cellfs(Some(Box::new(node))),
        )
    }

    fn bindfs(lab: &TestCluster, disk: &BenchDisk) -> Option<Self> {
        let there = Command::new("bindfs").arg("--version").output();
        if !there.is_ok_and(|o| o.status.success()) || !rustix::process::geteuid().is_root() {
            println!("bindfs: left out; it must be installed, and needs root here");
            return None;
        }
        let from = disk.sub("bound");
        let root = lab.mount_point("bindfs");
        let mut s = Self::new("bindfs", root, disk, BenchBackend::Bindfs(from, None));
        s.remount();
        Some(s)
    }

    fn root(&self) -> &Path {
        &self.root
    }

    fn cpu(&self) -> f64 {
        match &self.backend {
            BenchBackend::Cellfs(Some(node)) => node.cpu(),
            _ => 0.0,
        }
    }

    /// Waits until earlier writes are committed and synced.
    fn wait_idle(&self) {
        if let BenchBackend::Cellfs(Some(node)) = &self.backend {
            node.wait_committed();
            // The node writes packs and refs after a short idle period.
            std::thread::sleep(Duration::from_millis(150));
        }
        rustix::fs::syncfs(&self.disk).expect("synced");
    }

    /// Restarts the process and the mount to clear their caches. The underlying disk stays warm.
    fn remount(&mut self) {
        let root = self.root.clone();
        match &mut self.backend {
            BenchBackend::Native => {}
            BenchBackend::Cellfs(node) => {
                let setup = node.take().expect("it runs").stop();
                *node = Some(Box::new(setup.start()));
            }
            BenchBackend::Bindfs(from, child) => {
                unmount_and_wait(&root, child.take());
                let new = Command::new("bindfs")
                    .arg("-f")
                    .arg(from)
                    .arg(&root)
                    .spawn();
                *child = Some(new.expect("it starts"));
                let is_there = || {
                    let here = root.metadata();
                    let above = root.join("..").metadata();
                    let device = |m: std::io::Result<std::fs::Metadata>| {
                        m.map(|m| std::os::unix::fs::MetadataExt::dev(&m)).ok()
                    };
                    device(here) != device(above)
                };
                harness::wait_until(harness::SOON, is_there, || "no mount".to_owned());
            }
        }
    }
}

/// Unmounts and waits for the file system process to exit.
fn unmount_and_wait(root: &Path, child: Option<Child>) {
    let Some(mut child) = child else { return };
    let _ = rustix::mount::unmount(root, UnmountFlags::DETACH);
    let since = Instant::now();
    while child.try_wait().is_ok_and(|s| s.is_none()) {
        if since.elapsed() > Duration::from_secs(10) {
            let _ = child.kill();
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

impl Drop for BenchFileSystem {
    fn drop(&mut self) {
        if let BenchBackend::Bindfs(_, child) = &mut self.backend {
            unmount_and_wait(&self.root, child.take());
        }
    }
}
