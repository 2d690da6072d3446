//! Power-loss test. Traces a workload's system calls and, at every point, rebuilds the disk states
//! that a power loss could leave. The volume must open and contain every acknowledged write.
//!
//! The default run samples the points; `packaging/test.sh --soak power::` checks every point.

mod check;
mod disk;
mod large_workload;
mod workload;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use harness::trace::{self, SyscallTrace, TraceStep, TracedCall};

use check::{RecoveryCache, WorkloadLog, find_violations};
use disk::{CrashImage, CrashVariant, DiskModel};

const ENV_BASE: &str = "CELLFS_POWER_BASE";
const ENV_LARGE: &str = "CELLFS_POWER_LARGE";
const ENV_PHASE: &str = "CELLFS_POWER_PHASE";

#[test]
#[ignore = "the program that the test traces"]
fn program() {
    let Some(base) = std::env::var_os(ENV_BASE).map(PathBuf::from) else {
        return;
    };
    let is_large = std::env::var_os(ENV_LARGE).is_some();
    let phases: &[fn(&Path)] = if is_large {
        &large_workload::PHASES
    } else {
        &workload::PHASES
    };
    if let Ok(n) = std::env::var(ENV_PHASE) {
        let n: usize = n.parse().expect("a number");
        phases[n](&base);
        // Exit without cleanup, as if killed.
        std::process::exit(0);
    }
    for n in 0..phases.len() {
        let done = workload_command()
            .env(ENV_PHASE, n.to_string())
            .status()
            .expect("runs");
        assert!(done.success(), "phase {n}");
    }
}

fn workload_command() -> Command {
    let mut c = Command::new(std::env::current_exe().expect("a test program"));
    c.args([
        "--exact",
        "power::program",
        "--ignored",
        "--nocapture",
        "--test-threads=1",
    ]);
    c
}

/// Runs the workload under strace in a temporary directory. `variables` choose the workload.
fn record(variables: &[(&str, &str)]) -> (tempfile::TempDir, PathBuf, SyscallTrace) {
    for _ in 0..5 {
        let dir = tempfile::tempdir().expect("tempdir");
        let base = dir.path().canonicalize().expect("there");
        let trace = record_in(&base, variables);
        // Retry if a process exited while a thread was inside a call.
        if trace.interrupted == 0 {
            return (dir, base, trace);
        }
    }
    panic!("each run ended within a call");
}

fn record_in(base: &Path, variables: &[(&str, &str)]) -> SyscallTrace {
    std::fs::create_dir(base.join("states")).expect("made");
    let program = workload_command();
    let done = Command::new("strace")
        .args(["-f", "-y", "-xx", "--seccomp-bpf", "-s", "16777216", "-e"])
        .arg(format!("trace={}", trace::CALLS))
        .arg("-o")
        .arg(base.join("trace"))
        .arg(program.get_program())
        .args(program.get_args())
        .env(ENV_BASE, base)
        .envs(variables.iter().copied())
        .output()
        .expect("strace is needed: apt-get install strace");
    assert!(
        done.status.success(),
        "{}{}",
        String::from_utf8_lossy(&done.stdout),
        String::from_utf8_lossy(&done.stderr)
    );
    trace::read(&base.join("trace"))
}

struct ImageCheck {
    at: usize,
    variant: CrashVariant,
    image: CrashImage,
    promises: std::sync::Arc<WorkloadLog>,
}

#[derive(Default)]
struct ReplayFindings {
    prefixes: usize,
    disks: usize,
    recoveries: usize,
    wrong: BTreeMap<usize, Vec<String>>,
}

/// Replays a trace without the `struck` calls, and recovers disk images along the way.
///
/// The image with only synced data is checked every `CELLFS_TEST_POWER_STRIDE` changes, and images
/// with more data every `every` changes. A `control` run checks only the first kind, every `every`
/// changes, and stops at the first loss.
fn replay(
    base: &Path,
    t: &SyscallTrace,
    omit: &dyn Fn(&TracedCall) -> bool,
    every: usize,
    control: bool,
) -> (ReplayFindings, DiskModel) {
    let mut disk = DiskModel::new(base);
    let mut promises = std::sync::Arc::new(WorkloadLog::default());
    let recoveries = RecoveryCache::default();
    let disks = AtomicUsize::new(0);
    let wrong = Mutex::new(BTreeMap::new());
    let mut prefixes = 0;
    let stride = testkit::sized("CELLFS_TEST_POWER_STRIDE", 53, 7).max(1);
    // By default the variants take turns, because each recovery opens the volume twice.
    let all_variants = std::env::var_os("CELLFS_POWER_EVERY").is_some();
    let events = base.join("events");
    let ours = |c: &TracedCall| -> bool {
        // Only paths under `volumes` are modelled. The rest belongs to the test.
        let here = base.join("volumes");
        let is = |p: &Path| p.starts_with(&here) || p == base;
        let mut paths = c.args.iter().flat_map(|a| {
            let direct = a.path.clone();
            let named = (!a.bytes.is_empty()).then(|| {
                use std::os::unix::ffi::OsStrExt;
                PathBuf::from(std::ffi::OsStr::from_bytes(
                    &a.bytes[..a.bytes.len().min(4096)],
                ))
            });
            direct.into_iter().chain(named)
        });
        paths.any(|p| is(&p))
    };
    let (send, receive) = std::sync::mpsc::sync_channel::<ImageCheck>(8);
    let receive = Mutex::new(receive);
    std::thread::scope(|s| {
        for _ in 0..2 {
            s.spawn(|| {
                loop {
                    let job = receive.lock().expect("lock").recv();
                    let Ok(job) = job else { return };
                    let cell = recoveries.of(&job.image);
                    let got = cell.get().expect("recovered");
                    disks.fetch_add(1, Ordering::Relaxed);
                    let mut found = find_violations(&job.promises, job.variant, got);
                    for f in &mut found {
                        *f = format!("{:?}: {f}", job.variant);
                    }
                    if !found.is_empty() {
                        let mut w = wrong.lock().expect("lock");
                        w.entry(job.at).or_insert_with(Vec::new).extend(found);
                    }
                }
            });
        }
        let send = send;
        let mut changes = 0;
        for step in &t.steps {
            let (TraceStep::Began(n) | TraceStep::Ended(n)) = *step;
            let c = &t.calls[n];
            if omit(c) {
                continue;
            }
            if *step == TraceStep::Began(n) {
                disk.began(n, c);
                continue;
            }
            let mut should_check = false;
            if c.name == "write" && c.args[0].path.as_deref() == Some(events.as_path()) {
                let p = std::sync::Arc::make_mut(&mut promises);
                for line in String::from_utf8_lossy(&c.args[1].bytes).lines() {
                    p.apply_line(line, &base.join("states"));
                    should_check |= line.starts_with('A');
                }
            } else if ours(c) && disk.ended(n, c) {
                should_check = true;
            }
            if !should_check {
                continue;
            }
            changes += 1;
            if control && changes % every != 0 {
                continue;
            }
            if control && !wrong.lock().expect("lock").is_empty() {
                break;
            }
            prefixes += 1;
            let others = [
                CrashVariant::LeastZeros,
                CrashVariant::Names,
                CrashVariant::NamesZeros,
                CrashVariant::Some(n as u64),
                CrashVariant::All,
            ];
            let more = !control && (changes % every == 0 || is_sync(c, "/overlay"));
            let others: &[CrashVariant] = match (more, all_variants) {
                (false, _) => &[],
                (true, true) => &others,
                (true, false) => std::slice::from_ref(&others[changes % others.len()]),
            };
            let least = (control || changes % stride == 0).then_some(CrashVariant::Least);
            for variant in least.into_iter().chain(others.iter().copied()) {
                let image = disk.image(variant);
                let promises = promises.clone();
                send.send(ImageCheck {
                    at: n,
                    variant,
                    image,
                    promises,
                })
                .expect("sent");
            }
        }
        drop(send);
    });
    let found = ReplayFindings {
        prefixes,
        disks: disks.into_inner(),
        recoveries: recoveries.count(),
        wrong: wrong.into_inner().expect("lock"),
    };
    println!(
        "{} prefixes, {} disks, {} of them different, {} paths acknowledged, {} prefixes wrong",
        found.prefixes,
        found.disks,
        found.recoveries,
        promises.acknowledged(),
        found.wrong.len()
    );
    (found, disk)
}

/// Asserts that the model's final state equals the real disk.
fn compare(base: &Path, disk: &DiskModel) {
    let model = disk.now();
    let mut real = BTreeMap::new();
    let mut queue = vec![base.join("volumes")];
    while let Some(p) = queue.pop() {
        let name = p.strip_prefix(base).expect("below").to_owned();
        if p.is_dir() {
            queue.extend(
                std::fs::read_dir(&p)
                    .expect("read")
                    .map(|e| e.expect("read").path()),
            );
            real.insert(name, None);
        } else {
            real.insert(
                name,
                Some(std::sync::Arc::new(std::fs::read(&p).expect("read"))),
            );
        }
    }
    let names = |m: &BTreeMap<PathBuf, Option<disk::Bytes>>| m.keys().cloned().collect::<Vec<_>>();
    let only = |a: Vec<PathBuf>, b: Vec<PathBuf>| -> Vec<PathBuf> {
        a.into_iter().filter(|p| !b.contains(p)).collect()
    };
    assert_eq!(
        (
            only(names(&model), names(&real)),
            only(names(&real), names(&model))
        ),
        (Vec::new(), Vec::new()),
        "names that only the model or only the disk has"
    );
    for (p, b) in &real {
        assert!(model[p] == *b, "the model has other bytes of {p:?}");
    }
}

fn describe(t: &SyscallTrace, found: &ReplayFindings) -> String {
    let mut out = String::new();
    for (at, wrong) in found.wrong.iter().take(12) {
        let c = &t.calls[*at];
        let place = c.args.iter().find_map(|a| a.path.clone());
        out += &format!("after call {at}, {} {place:?}:\n", c.name);
        for w in wrong.iter().take(6) {
            out += &format!("    {w}\n");
        }
    }
    out
}

fn is_sync(c: &TracedCall, below: &str) -> bool {
    let path = c.args.first().and_then(|a| a.path.as_deref());
    c.name.contains("sync") && path.is_some_and(|p| p.to_string_lossy().contains(below))
}

#[needs::programs("strace")]
#[test]
fn nothing_acknowledged_is_lost_by_power_loss_at_any_point() {
    check_workload(&[], 300, &["/objects/pack", "/journal", "/overlay"]);
}

#[slow]
#[needs::programs("strace")]
#[test]
fn changes_in_containers_and_deltas_of_trees_survive_a_power_loss() {
    check_workload(&[(ENV_LARGE, "1")], 100, &["/chunks", "/journal"]);
}

/// Checks at least `points` points of a workload, and that it needs the syncs in each of the `synced` places.
fn check_workload(variables: &[(&str, &str)], points: usize, synced: &[&str]) {
    let (dir, base, t) = record(variables);
    if std::env::var_os("CELLFS_POWER_KEEP").is_some() {
        std::mem::forget(dir);
        println!("{}", base.display());
    }
    // The interval, in calls, for checking disks that keep unsynced data.
    let every = testkit::sized("CELLFS_POWER_EVERY", 101, 17);
    let (found, disk) = replay(&base, &t, &|_| false, every, false);
    print!("{}", describe(&t, &found));
    compare(&base, &disk);
    assert!(found.wrong.is_empty(), "{}", describe(&t, &found));
    assert!(found.prefixes > points, "too little was traced");
    // Control: without the fsyncs, the check must detect lost data.
    for below in synced {
        let (found, _) = replay(&base, &t, &|c| is_sync(c, below), 20, true);
        assert!(
            !found.wrong.is_empty(),
            "nothing is lost without fsyncs of {below}"
        );
    }
}
