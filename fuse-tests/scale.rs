//! Costs scale with the size of a change, not with the size of the volume.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use harness::{RunningNode, TestCluster, TestNodeBuilder, git, rounds, wait_converged};

/// Files per directory in [`wide_repository`].
const FILES_PER_DIRECTORY: usize = 20;

/// Creates a bare repository with at least `files` files on `main`, in small directories.
fn wide_repository(at: PathBuf, files: usize) -> PathBuf {
    fs::create_dir_all(&at).expect("made");
    git::git(&at, &["init", "-q", "--bare", "-b", "main"]);
    let mut import = git::command(&at, &["fast-import", "--quiet"]);
    let mut import = import.stdin(Stdio::piped()).spawn().expect("git starts");
    let mut to = BufWriter::new(import.stdin.take().expect("piped"));
    let who = "A U Thor <author@example.invalid> 1700000000 +0000";
    write!(
        to,
        "commit refs/heads/main\ncommitter {who}\ndata 4\nmany\n"
    )
    .expect("git reads");
    for d in 0..files.div_ceil(FILES_PER_DIRECTORY) {
        for f in 0..FILES_PER_DIRECTORY {
            let text = format!("file {f} of directory {d}\n");
            let path = format!("{}/f{f}", wide_directory(d));
            let len = text.len();
            write!(to, "M 100644 inline {path}\ndata {len}\n{text}\n").expect("git reads");
        }
    }
    drop(to.into_inner().expect("written"));
    assert!(import.wait().expect("it ends").success());
    at
}

fn wide_directory(d: usize) -> String {
    format!("a{}/b{}/c{d}", d % 50, d / 50 % 20)
}

/// Starts a node and measures the time until the mount responds.
fn timed_start(setup: TestNodeBuilder) -> (RunningNode, Duration) {
    let begin = Instant::now();
    let node = setup.start();
    (node, begin.elapsed())
}

#[slow]
#[needs::fuse]
#[test]
fn a_large_volume_mounts_quickly() {
    let files = rounds("CELLFS_TEST_VOLUME_FILES", 2_000);
    let timeout = Duration::from_secs(240) + Duration::from_millis(files as u64);
    let lab = TestCluster::with_timeout(timeout);
    let from = wide_repository(lab.path("from"), files);
    let node = lab.first("n1");
    let begin = Instant::now();
    git::git(&from, &["push", "-q", &node.url("cell"), "main"]);
    let pushed = begin.elapsed();
    let push_memory = node.memory_mib();
    let begin = Instant::now();
    let other = lab.node("n2").join(&node.invite(1)).start();
    wait_converged(&[&node, &other], "cell", timeout);
    let joined = begin.elapsed();
    let join_memory = other.memory_mib();
    let text = |d: usize| format!("file 7 of directory {d}\n");
    let path = |d: usize| format!("{}/f7", wide_directory(d));
    assert_eq!(other.read(&path(3)), text(3));
    other.stop();
    eprintln!(
        "{files} files: push {pushed:.1?}, memory and its peak MiB {push_memory:?}; \
         join {joined:.1?}, {join_memory:?}"
    );

    let mut setup = node.stop();
    let mut best = Duration::MAX;
    // Take the best of three runs, because the machine may be busy.
    for _ in 0..3 {
        let (node, took) = timed_start(setup);
        best = best.min(took);
        setup = node.stop();
    }
    let node = setup.start();
    let mounted = node.memory_mib().0;
    let begin = Instant::now();
    let names = fs::read_dir(node.dir()).expect("listed").count();
    let listed = begin.elapsed();
    assert_eq!(names, files.div_ceil(FILES_PER_DIRECTORY).min(50));
    assert_eq!(node.read(&path(1)), text(1));
    let before = head(&node);
    let begin = Instant::now();
    node.write(&path(2), "another text\n");
    harness::wait_until(
        harness::SOON,
        || head(&node) != before,
        || "no commit".to_owned(),
    );
    let committed = begin.elapsed();
    node.wait_committed();
    let (edited, peak) = node.memory_mib();
    eprintln!(
        "mounted in {best:.1?} with {mounted} MiB, listed in {listed:.1?}, an edit committed in \
         {committed:.1?}, then {edited} MiB, peak {peak} MiB"
    );
    assert!(peak < 150, "{peak} MiB to mount, list and edit");
    node.stop();
}

/// Returns the only head of a volume with a single writer.
fn head(n: &RunningNode) -> String {
    let heads = n.cell().heads;
    assert_eq!(heads.len(), 1, "{heads:?}");
    heads[0].id.clone()
}

/// Returns the object ids of every pack in a repository, by index path.
fn packs(repo: &Path) -> BTreeMap<PathBuf, Vec<String>> {
    let all = fs::read_dir(repo.join("objects/pack")).expect("listed");
    let all = all.map(|e| e.expect("an entry").path());
    all.filter(|p| p.extension().is_some_and(|e| e == "idx"))
        .map(|p| {
            let output = git::git(repo, &["verify-pack", "-v", &p.display().to_string()]);
            let id = |l: &str| {
                let (id, rest) = l.split_once(' ')?;
                let kind = rest.split(' ').next()?;
                let is_object = ["commit", "tree", "blob", "tag"].contains(&kind);
                (is_object && id.len() == 40).then(|| id.to_owned())
            };
            (p, output.lines().filter_map(id).collect())
        })
        .collect()
}

#[needs::fuse]
#[test]
fn exactly_the_new_objects_are_sent() {
    let files = rounds("CELLFS_TEST_SENT_FILES", 1_000);
    let lab = TestCluster::with_timeout(Duration::from_secs(600));
    let from = wide_repository(lab.path("from"), files);
    let nodes = lab.cell(2);
    let [a, b] = &nodes[..] else { panic!("two") };
    git::git(&from, &["push", "-q", &a.url("cell"), "main"]);
    wait_converged(&[a, b], "cell", Duration::from_secs(300));
    let path = |d: usize| format!("{}/f3", wide_directory(d));
    let edit: [(&str, &dyn Fn()); 3] = [
        ("one file changed", &|| a.write(&path(4), "new\n")),
        ("one file moved", &|| {
            fs::rename(a.at(path(5)), a.at(path(6) + "-moved")).expect("renamed");
        }),
        ("one file removed", &|| {
            fs::remove_file(a.at(path(7))).expect("removed");
        }),
    ];
    for (what, edit) in edit {
        let old = head(a);
        let before = packs(&b.repo("cell"));
        edit();
        harness::wait_until(harness::SOON, || head(a) != old, || "no commit".to_owned());
        wait_converged(&[a, b], "cell", harness::SOON);
        let new = head(a);
        // Small commits start in the journal, which git cannot read.
        for n in [a, b] {
            let there = ["cat-file", "-e", &new];
            let packed = || git::try_git(&n.repo("cell"), &there).status.success();
            harness::wait_until(harness::SOON, packed, || "not in a pack".to_owned());
        }
        let range = ["rev-list", "--objects", "--no-object-names", &new, "--not"];
        let output = git::git(&a.repo("cell"), &[&range[..], &[&old]].concat());
        let want: BTreeSet<&str> = output.lines().collect();
        let after = packs(&b.repo("cell"));
        let received = after.iter().filter(|(p, _)| !before.contains_key(*p));
        let received: Vec<&str> = received.flat_map(|(_, o)| o).map(String::as_str).collect();
        let set: BTreeSet<&str> = received.iter().copied().collect();
        let differ: Vec<_> = want.symmetric_difference(&set).collect();
        eprintln!("{what} of {files} files: {} objects came", received.len());
        assert!(
            differ.is_empty(),
            "{what}: {differ:?} are not on both sides"
        );
        assert_eq!(set.len(), received.len(), "{what}: none came twice");
    }
}

/// Returns the first bytes of every FUSE request in an `strace` log.
fn requests(log: &Path) -> Vec<Vec<u8>> {
    let text = fs::read_to_string(log).expect("a trace");
    let mut waits = BTreeSet::new();
    let mut all = Vec::new();
    for line in text.lines() {
        let Some((thread, call)) = line.split_once(' ') else {
            continue;
        };
        let call = call.trim_start();
        let from_kernel = if call.starts_with("<... ") {
            waits.remove(thread)
        } else {
            // `/dev/fuse`, hex-encoded by `strace -xx`.
            call.contains(r"<\x2f\x64\x65\x76\x2f\x66\x75\x73\x65>")
        };
        if !from_kernel {
            continue;
        }
        if call.ends_with("<unfinished ...>") {
            waits.insert(thread);
            continue;
        }
        let Some(bytes) = call.split('"').nth(1) else {
            continue;
        };
        let bytes = bytes.split(r"\x").skip(1);
        let bytes = bytes.filter_map(|h| u8::from_str_radix(h, 16).ok());
        all.push(bytes.collect());
    }
    all
}

#[slow]
#[needs::fuse]
#[test]
fn a_quiet_folder_serves_stat_from_the_kernel_cache() {
    let seconds = rounds("CELLFS_TEST_STATS_S", 2) as u64;
    let files = 50;
    let rounds = 20;
    let lab = TestCluster::new();
    let log = lab.path("trace");
    let mut strace: Vec<OsString> = vec!["strace".into(), "-f".into(), "-y".into()];
    strace.extend(["-xx", "-s", "128", "-e", "trace=read,readv", "-o"].map(Into::into));
    strace.push(log.clone().into());
    let a = lab.node("a").under(strace).start();
    let b = lab.node("b").join(&a.invite(1)).start();
    for i in 0..files {
        a.write(&format!("f{i}"), "x");
    }
    wait_converged(&[&a, &b], "cell", harness::SOON);
    let stat_all = || {
        for i in 0..files {
            a.at(format!("f{i}")).metadata().expect("there");
        }
    };
    stat_all();
    std::thread::sleep(Duration::from_secs(1));
    // Lookups of unique names mark positions in the trace.
    let mark = |name: &str| a.at(name).metadata().expect_err("no such name");
    mark("mark-1");
    for _ in 0..rounds {
        stat_all();
        std::thread::sleep(Duration::from_millis(seconds * 1000 / rounds));
    }
    mark("mark-2");
    a.terminate();
    drop(b);
    let all = requests(&log);
    let at = |mark: &str| {
        let is = |r: &Vec<u8>| r.windows(mark.len()).any(|w| w == mark.as_bytes());
        let at = all.iter().position(is);
        at.unwrap_or_else(|| panic!("no {mark} in {} requests", all.len()))
    };
    let between = &all[at("mark-1") + 1..at("mark-2")];
    let stats = files * rounds;
    let codes: Vec<_> = between.iter().map(|r| r.get(4).copied()).collect();
    eprintln!(
        "{stats} stats in {seconds} s: {} requests of {} in all",
        between.len(),
        all.len()
    );
    assert!(between.len() <= 10, "{stats} stats made requests {codes:?}");
    assert!(all.len() > 100, "the trace shows the requests of writing");
}
