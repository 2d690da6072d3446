//! Passthrough files under truncation, rename, unlink, hard links and kills of the node.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;

use harness::{SOON, TestCluster, git, wait_converged, wait_until};

use super::{
    FileProcess, LINE, READ_THRESHOLD_LINES, UNBIND_WAIT, WRITE_THRESHOLD_LINES, converge_and_fsck,
    has, lines, requests, wait_for_content, write_committed,
};

const PUNCH: u32 = 3;
const ZERO: u32 = 16;

#[needs::fuse]
#[test]
fn resize_punch_and_append_match_local_file_system() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let a = &nodes[0];
    let b = &nodes[1];
    let disk = lab.dir("disk").join("f");
    fs::write(&disk, write_committed(a, "f", READ_THRESHOLD_LINES)).expect("written");
    let steps = [
        "pwrite f 1000000 INSIDE".to_owned(),
        "ftruncate f 600000".to_owned(),
        "ftruncate f 900000".to_owned(),
        "pwrite f 899990 ACROSS-THE-END".to_owned(),
        format!("fallocate f {PUNCH} 1234 70000"),
        format!("fallocate f {ZERO} 950000 70000"),
        "fallocate f 0 2000000 1000".to_owned(),
        "fallocate f 1 2000000 100000".to_owned(),
        "pwrite f 2500000 BEHIND".to_owned(),
        "map m f".to_owned(),
        "store m 2000 MAPPED".to_owned(),
        "ftruncate f 150".to_owned(),
        "pwrite f 500 AGAIN".to_owned(),
        "ftruncate f 0".to_owned(),
        "pwrite f 0 ANEW".to_owned(),
        "ftruncate f 300000".to_owned(),
        "store m 2000 MAPPED".to_owned(),
        "msync m".to_owned(),
    ];
    let mut here = FileProcess::with(&a.at("f"), "both");
    let mut there = FileProcess::with(&disk, "both");
    let before = requests(a.pid());
    here.run("burst f 2000 by-itself");
    there.run("burst f 2000 by-itself");
    assert!(
        requests(a.pid()) - before < 1_000,
        "it is not passed through"
    );
    for step in &steps {
        assert_eq!(here.try_run(step), there.try_run(step), "{step}");
        let want = fs::read(&disk).expect("read");
        assert!(has(a, "f", &want), "{step}: other bytes");
        assert_eq!(here.run("size f"), want.len().to_string(), "{step}");
        let len = a.at("f").metadata().expect("there").len();
        assert_eq!(len, want.len() as u64, "{step}");
    }
    // Truncate through a second descriptor while the file is open.
    for f in [&a.at("f"), &disk] {
        let file = fs::OpenOptions::new().write(true).open(f).expect("opened");
        file.set_len(250_000).expect("cut");
    }
    assert_eq!(here.run("size f"), "250000");
    here.run("fsync f");
    let want = fs::read(&disk).expect("read");
    wait_for_content(&[a, b], "f", &want);
    // Two programs append.
    let mut p = FileProcess::with(&a.at("f"), "append");
    let mut q = FileProcess::with(&a.at("f"), "append");
    p.send("appends f one 3000");
    q.send("appends f two 3000");
    p.receive().expect("appended");
    q.receive().expect("appended");
    drop((p, q, here));
    let is = fs::read(a.at("f")).expect("read");
    assert_eq!(is.len(), want.len() + 6_000 * 9);
    assert!(is.starts_with(&want));
    let text = String::from_utf8_lossy(&is[want.len()..]).into_owned();
    let all: BTreeSet<&str> = text.lines().collect();
    assert_eq!(all.len(), 6_000, "each line once");
    wait_for_content(&[a, b], "f", &is);
    // Open with `O_TRUNC`.
    let mut p = FileProcess::with(&a.at("f"), "trunc");
    p.run("pwrite f 0 SHORT");
    drop(p);
    wait_for_content(&[a, b], "f", b"SHORT");
    converge_and_fsck(nodes);
}

#[slow]
#[needs::fuse]
#[test]
fn open_files_survive_rename_unlink_and_link() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let a = &nodes[0];
    let b = &nodes[1];
    let put = |bytes: &mut [u8], at: usize, what: &str| {
        bytes[at..at + what.len()].copy_from_slice(what.as_bytes());
    };
    let mut new = write_committed(a, "new", READ_THRESHOLD_LINES);
    let mut old = write_committed(a, "old", WRITE_THRESHOLD_LINES);
    write_committed(a, "removed", WRITE_THRESHOLD_LINES);
    let mut linked = write_committed(a, "linked", READ_THRESHOLD_LINES);
    wait_converged(&[a, b], "cell", SOON);
    let [mut p, mut q, mut r, mut s] =
        ["new", "old", "removed", "linked"].map(|name| FileProcess::with(&a.at(name), "both"));
    p.run("pwrite f 100 BEFORE");
    q.run("map m f");
    q.run("store m 100 BEFORE");
    fs::rename(a.at("new"), a.at("old")).expect("renamed over");
    p.run("pwrite f 200 AFTER");
    q.run("store m 200 AFTER");
    q.run("pwrite f 300 AFTER");
    for b in [&mut new, &mut old] {
        put(b, 100, "BEFORE");
        put(b, 200, "AFTER");
    }
    put(&mut old, 300, "AFTER");
    assert!(has(a, "old", &new), "the name is that of the new file");
    assert_eq!(q.run("pread f 200 5"), "AFTER");
    assert_eq!(q.run("pread f 300 5"), "AFTER");

    fs::remove_file(a.at("removed")).expect("removed");
    r.run("pwrite f 0 STILL-THERE");
    r.run("fsync f");
    r.run(&format!("pwrite f {} LONGER", WRITE_THRESHOLD_LINES * LINE));
    assert_eq!(r.run("pread f 0 11"), "STILL-THERE");
    assert_eq!(
        r.run("size f"),
        (WRITE_THRESHOLD_LINES * LINE + 6).to_string()
    );
    b.wait_gone("removed");

    fs::hard_link(a.at("linked"), a.at("name")).expect("linked");
    s.run("pwrite f 0 BY-A-LINK");
    put(&mut linked, 0, "BY-A-LINK");
    assert!(has(a, "name", &linked) && has(a, "linked", &linked));
    let mut t = FileProcess::with(&a.at("name"), "both");
    t.run("pwrite f 100 BY-THE-OTHER");
    put(&mut linked, 100, "BY-THE-OTHER");
    assert_eq!(s.run("pread f 100 12"), "BY-THE-OTHER");
    fs::remove_file(a.at("linked")).expect("removed");
    s.run("pwrite f 200 THE-LAST");
    put(&mut linked, 200, "THE-LAST");
    // Commits and polls do not change the content of open files.
    std::thread::sleep(2 * UNBIND_WAIT);
    assert_eq!(r.run("pread f 0 11"), "STILL-THERE");
    assert_eq!(q.run("load m 200 5"), "AFTER");
    p.run("pwrite f 400 AT-LAST");
    put(&mut new, 400, "AT-LAST");
    drop((p, q, r, s, t));
    wait_for_content(&[a, b], "old", &new);
    wait_for_content(&[a, b], "name", &linked);
    b.wait_gone("linked");
    b.wait_gone("new");
    assert_eq!(b.at("name").metadata().expect("there").nlink(), 1);
    wait_converged(&[a, b], "cell", SOON);
    let names = fs::read_dir(a.dir()).expect("listed").count();
    assert_eq!(names, 2, "no copies");
    converge_and_fsck(nodes);
}

#[needs::fuse]
#[test]
fn writes_before_and_after_a_kill_are_kept() {
    let lab = TestCluster::new();
    let mut nodes = lab.cell(2);
    let b = nodes.pop().expect("two");
    let mut a = nodes.pop().expect("two");
    let mut before = 0;
    for round in 0..3 {
        let name = |n: usize| format!("r{round}-{n}");
        let mut want = Vec::new();
        let mut programs = Vec::new();
        for n in 0..4 {
            a.write(
                &name(n),
                lines(if n % 2 == 0 {
                    WRITE_THRESHOLD_LINES
                } else {
                    READ_THRESHOLD_LINES
                }),
            );
        }
        wait_converged(&[&a, &b], "cell", SOON);
        for n in 0..4 {
            let mut bytes = lines(if n % 2 == 0 {
                WRITE_THRESHOLD_LINES
            } else {
                READ_THRESHOLD_LINES
            });
            let mut p = FileProcess::with(&a.at(name(n)), "both");
            let text = format!("WRITTEN-{round}-{n}");
            p.run(&format!("pwrite f {} {text}", 50 * n));
            bytes[50 * n..50 * n + text.len()].copy_from_slice(text.as_bytes());
            if n > 1 {
                p.run("map m f");
                p.run("store m 5000 STORED");
                bytes[5_000..5_006].copy_from_slice(b"STORED");
            }
            if n == 1 {
                p.run("fsync f");
            }
            want.push(bytes);
            programs.push(p);
        }
        // Kill before the poll, during the commit, or afterwards.
        std::thread::sleep(std::time::Duration::from_millis(round * 600));
        let setup = a.kill();
        git::fsck(&setup.state.join("volumes/cell/git"));
        // Calls that need the node fail. The kernel does not revoke passthrough access.
        let dead = Err("ENOTCONN".to_owned());
        for (n, p) in programs.iter_mut().enumerate() {
            // `fstat` is no such call: the kernel has its answer once any process has looked at the file.
            for what in ["fsync f", "ftruncate f 5"] {
                assert_eq!(p.try_run(what), dead, "{n}: {what}");
            }
            match p.try_run("pwrite f 10000 LATE") {
                Ok(_) => want[n][10_000..10_004].copy_from_slice(b"LATE"),
                Err(e) => assert_eq!(e, "ENOTCONN", "{n}"),
            }
        }
        a = setup.start();
        for (n, bytes) in want.iter().enumerate() {
            wait_for_content(&[&a, &b], &name(n), bytes);
        }
        if round == 1 {
            // Every start rescans `aside/`.
            a = a.kill().start();
        }
        // Later writes to an old descriptor do not reach the volume, but are kept in `aside/`.
        let aside = a.state().join("volumes/cell/aside");
        let kept = || {
            let all = fs::read_dir(&aside).into_iter().flatten();
            let files = all.filter_map(|e| fs::read(e.ok()?.path()).ok());
            files.collect::<Vec<_>>()
        };
        let late = programs[0].try_run("pwrite f 12000 TOO-LATE").is_ok();
        assert_eq!(programs[0].try_run("fsync f"), dead);
        // The same processes reopen the files through the new mount.
        for (n, p) in programs.iter_mut().enumerate() {
            p.open("g", &a.at(name(n)), "both");
            p.run("pwrite g 20000 AGAIN");
            p.run("close g");
            want[n][20_000..20_005].copy_from_slice(b"AGAIN");
        }
        for (n, bytes) in want.iter().enumerate() {
            wait_for_content(&[&a, &b], &name(n), bytes);
        }
        drop(programs);
        // Unmodified files are deleted from `aside/`, because the history has the content.
        let others = |k: &[Vec<u8>]| k.len() <= usize::from(late) + before;
        wait_until(
            SOON,
            || others(&kept()),
            || format!("{} files stay aside", kept().len()),
        );
        std::thread::sleep(UNBIND_WAIT);
        assert_eq!(kept().len(), usize::from(late) + before);
        before = kept().len();
        if late {
            let has = |b: &Vec<u8>| b[12_000..].starts_with(b"TOO-LATE");
            assert!(kept().iter().all(has));
            assert!(a.log().contains("it is in no commit, and kept there"));
            let told = a.status().warnings;
            let path = aside.display().to_string();
            assert!(told.iter().any(|w| w.contains(&path)), "{told:?}");
        }
    }
    wait_until(SOON, || a.cell().dirty == 0, || "it is dirty".to_owned());
    converge_and_fsck(vec![a, b]);
}
