//! Hard links through a mount.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use harness::tree::assert_same;
use harness::{SOON, TestCluster, git, wait_converged, wait_until};

/// Returns the inode number, link count and content.
fn inspect_file(at: &Path) -> Option<(u64, u64, String)> {
    let m = fs::symlink_metadata(at).ok()?;
    Some((m.ino(), m.nlink(), fs::read_to_string(at).ok()?))
}

fn link_count(at: &Path) -> u64 {
    fs::symlink_metadata(at).map_or(0, |m| m.nlink())
}

#[needs::fuse]
#[test]
fn hard_links_share_an_inode_on_all_nodes() {
    let lab = TestCluster::new();
    let mut nodes = lab.cell(2);
    let a = nodes.remove(0);
    let b = nodes.remove(0);
    fs::create_dir(a.at("d")).expect("made");
    a.write("f", "one");
    fs::hard_link(a.at("f"), a.at("d/g")).expect("linked");
    assert_eq!(inspect_file(&a.at("f")), inspect_file(&a.at("d/g")));
    a.write("d/g", "two");
    assert_eq!(a.read("f"), "two");
    let again = fs::hard_link(a.at("f"), a.at("d/g")).expect_err("taken");
    assert_eq!(again.raw_os_error(), Some(libc::EEXIST));
    a.wait_committed();
    wait_converged(&[&a, &b], "cell", SOON);
    let there = inspect_file(&b.at("f")).expect("there");
    assert_eq!((there.1, there.2.as_str()), (2, "two"));
    assert_eq!(inspect_file(&b.at("d/g")), Some(there));
    // Remote links and unlinks update the link count cached by the kernel.
    let kept = fs::File::open(a.at("d/g")).expect("opened");
    let names = || kept.metadata().map_or(0, |m| m.nlink());
    assert_eq!((names(), link_count(&a.at("f"))), (2, 2));
    fs::remove_file(b.at("f")).expect("removed");
    wait_until(SOON, || names() == 1, || format!("{} names", names()));
    assert!(inspect_file(&a.at("f")).is_none());
    fs::hard_link(b.at("d/g"), b.at("h")).expect("linked");
    wait_until(SOON, || names() == 2, || format!("{} names", names()));
    assert_eq!(inspect_file(&a.at("h")), inspect_file(&a.at("d/g")));
    // A remote edit is visible through every link.
    b.write("h", "three");
    let by_other = || fs::read_to_string(a.at("d/g")).unwrap_or_default();
    wait_until(SOON, || by_other() == "three", by_other);
    drop(kept);
    // Uncommitted links and unlinks survive a crash.
    a.write("tmp", "late");
    fs::hard_link(a.at("tmp"), a.at("kept")).expect("linked");
    fs::remove_file(a.at("tmp")).expect("removed");
    fs::hard_link(a.at("h"), a.at("third")).expect("linked");
    fs::rename(a.at("d/g"), a.at("fourth")).expect("renamed");
    let a = a.kill().start();
    assert_eq!(a.read("kept"), "late");
    assert_eq!((link_count(&a.at("kept")), link_count(&a.at("h"))), (1, 3));
    assert!(inspect_file(&a.at("tmp")).is_none() && inspect_file(&a.at("d/g")).is_none());
    a.wait_committed();
    wait_converged(&[&a, &b], "cell", SOON);
    assert_same(a.dir(), b.dir());
    assert_eq!(inspect_file(&b.at("third")), inspect_file(&b.at("fourth")));
    let repo = a.repo("cell");
    assert_eq!([a, b].map(harness::RunningNode::stop).len(), 2);
    git::fsck(&repo);
}

#[slow]
#[needs::fuse]
#[test]
fn tools_that_use_hard_links_work() {
    let lab = TestCluster::new();
    let a = lab.first("n1");
    let sh = |script: &str| harness::shell::sh(a.dir(), script);
    // Git writes an object under a temporary name, links it, and removes the first name.
    sh("git init -q one; cd one; git config user.name n; git config user.email e");
    sh("cd one; for n in $(seq 60); do echo $n > $n; done; git add .; git commit -qm all");
    sh("cd one; git fsck --strict --full; git status --porcelain > ../status; [ ! -s ../status ]");
    // A local clone hard-links the objects.
    sh("git clone -q --local one two; cd two; git fsck --strict --full");
    let object = sh("cd two; find .git/objects -type f -path '*/??/*' -print -quit");
    let object = a.at("two").join(object.trim());
    assert_eq!(link_count(&object), 2, "{object:?}");
    // A hard-linked copy outlives the original tree.
    sh("cp -al one three; rm -rf one; cd three; git fsck --strict --full; cat 1 60");
    assert_eq!(link_count(&a.at("three/1")), 1);
    // rsync preserves hard links and then finds no difference.
    sh("mkdir src; cd src; echo x > a; ln a b; mkdir d; ln a d/c; ln -s a l");
    sh("rsync -aH src/ dst/");
    let inode = |p: &str| inspect_file(&a.at(p)).map(|f| (f.0, f.1));
    assert_eq!(inode("dst/a"), inode("dst/d/c"));
    assert_eq!(inode("dst/a").map(|f| f.1), Some(3));
    assert_eq!(sh("rsync -naciH --delete src/ dst/"), "");
    sh("tar -cf t.tar src; mkdir out; tar -xf t.tar -C out");
    assert_eq!(inode("out/src/b").map(|f| f.1), Some(3));
    a.wait_committed();
    let repo = a.repo("cell");
    a.stop();
    git::fsck(&repo);
}
