//! POSIX ACLs through mounts on two nodes: enforcement, inheritance, and tools that copy ACLs.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::process::Command;

use harness::shell::sh;
use harness::{RunningNode, SOON, TestCluster, run, tool, wait_converged, wait_until};
use rustix::fs::{XattrFlags, listxattr, setxattr};
use rustix::io::Errno;

/// The uid of the user `nobody`.
const USER: u32 = 65534;
/// The uid of a second unprivileged user.
const OTHER: u32 = 54321;

/// Returns whether a shell command succeeds as `user`, without supplementary groups.
fn succeeds_as(user: u32, line: &str) -> bool {
    let id = [format!("--reuid={user}"), format!("--regid={user}")];
    let out = Command::new(tool("setpriv"))
        .args(id)
        .args(["--clear-groups", "sh", "-c", line])
        .output();
    out.expect("runs").status.success()
}

fn can_read(user: u32, path: &Path) -> bool {
    succeeds_as(user, &format!("cat {} > /dev/null", path.display()))
}

fn can_write(user: u32, path: &Path) -> bool {
    succeeds_as(user, &format!("printf x >> {}", path.display()))
}

fn setfacl(args: &[&str], path: &Path) {
    run(Command::new(tool("setfacl")).args(args).arg(path));
}

/// Returns the ACL of a path on a single line, with numeric ids.
fn acl(path: &Path) -> String {
    let mut c = Command::new(tool("getfacl"));
    let text = run(c.args(["-cpnE"]).arg(path));
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Returns the ACLs of a directory tree.
fn acls(dir: &Path) -> String {
    let mut c = Command::new(tool("getfacl"));
    let text = run(c.args(["-RpnE", "."]).current_dir(dir));
    let mut files: Vec<&str> = text.split("\n\n").collect();
    files.sort_unstable();
    files.join("\n\n")
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).expect("there").mode() & 0o7777
}

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).expect("we may");
}

/// Creates a test cluster whose directory is accessible to every user.
fn lab() -> TestCluster {
    let lab = TestCluster::new();
    chmod(&lab.path(""), 0o755);
    lab
}

fn wait_for_acl(node: &RunningNode, path: &str, wanted: &str) {
    let at = node.at(path);
    let same = || at.exists() && acl(&at) == wanted;
    wait_until(SOON, same, || {
        format!("{} has {path} as {}", node.name(), acl(&at))
    });
}

#[needs::fuse]
#[test]
fn acl_is_enforced_on_all_nodes() {
    let lab = lab();
    let nodes = lab.cell(2);
    let a = &nodes[0];
    let b = &nodes[1];
    a.write("f", "f");
    a.write("open", "open");
    chmod(&a.at("f"), 0o640);
    a.wait_committed();
    let there = || b.at("f").exists() && b.at("open").exists() && mode(&b.at("f")) == 0o640;
    wait_until(SOON, there, || "b lacks them".into());
    // These reads make the kernel cache the absence of an ACL in both mounts.
    for n in [a, b] {
        assert!(!can_read(USER, &n.at("f")));
        assert!(can_read(USER, &n.at("open")));
    }
    setfacl(&["-m", "u:65534:rw,g::-"], &a.at("f"));
    setfacl(&["-m", "u:65534:-"], &a.at("open"));
    let wanted = "user::rw- user:65534:rw- group::--- mask::rw- other::---";
    for n in [a, b] {
        wait_for_acl(n, "f", wanted);
        wait_for_acl(
            n,
            "open",
            "user::rw- user:65534:--- group::r-- mask::r-- other::r--",
        );
        assert!(can_read(USER, &n.at("f")) && can_write(USER, &n.at("f")));
        assert!(!can_read(OTHER, &n.at("f")));
        assert!(!can_read(USER, &n.at("open")) && can_read(OTHER, &n.at("open")));
        // The group bits show the ACL mask.
        assert_eq!(mode(&n.at("f")), 0o660);
    }
    // chmod changes the mask and so limits the ACL entries.
    chmod(&b.at("f"), 0o640);
    let wanted = "user::rw- user:65534:rw- group::--- mask::r-- other::---";
    for n in [b, a] {
        wait_for_acl(n, "f", wanted);
        assert!(can_read(USER, &n.at("f")) && !can_write(USER, &n.at("f")));
    }
    chmod(&a.at("f"), 0o600);
    let shut = || !can_read(USER, &b.at("f"));
    wait_until(SOON, shut, || acl(&b.at("f")));
    chmod(&a.at("f"), 0o660);
    wait_until(SOON, || can_write(USER, &b.at("f")), || acl(&b.at("f")));
    // An ACL equivalent to the mode bits is not stored. Removing an ACL leaves the mode bits.
    setfacl(&["-b", "-m", "u::rwx,g::r,o::-"], &a.at("f"));
    setfacl(&["-x", "u:65534"], &b.at("open"));
    setfacl(&["-b"], &b.at("open"));
    setfacl(&["-k"], &b.at("open"));
    for n in [a, b] {
        wait_for_acl(n, "f", "user::rwx group::r-- other::---");
        wait_for_acl(n, "open", "user::rw- group::r-- other::r--");
        assert_eq!(mode(&n.at("f")), 0o740);
        assert!(can_read(USER, &n.at("open")) && !can_read(USER, &n.at("f")));
        for name in ["f", "open"] {
            let n = listxattr(n.at(name), &mut [0u8; 64][..]).expect("listed");
            assert_eq!(n, 0, "{name}");
        }
    }
    for n in nodes {
        n.stop();
    }
}

#[slow]
#[needs::fuse]
#[test]
fn new_entries_inherit_the_default_acl() {
    let lab = lab();
    let mut nodes = lab.cell(2);
    let a = nodes.remove(0);
    let b = nodes.remove(0);
    let make = |n: &RunningNode, line: &str| {
        sh(n.dir(), &format!("umask 077; {line}"));
    };
    fs::create_dir(a.at("d")).expect("made");
    chmod(&a.at("d"), 0o755);
    setfacl(&["-d", "-m", "u:65534:rwx,g::rx,o::-"], &a.at("d"));
    make(
        &a,
        "mkdir d/e; touch d/f; mkfifo d/p; ln -s f d/l; mkdir plain; touch plain/f",
    );
    let dir = "user::rwx user:65534:rwx group::r-x mask::rwx other::--- default:user::rwx \
               default:user:65534:rwx default:group::r-x default:mask::rwx default:other::---";
    let file = "user::rw- user:65534:rwx group::r-x mask::rw- \
                other::---";
    for n in [&a, &b] {
        wait_for_acl(n, "d/e", dir);
        for name in ["d/f", "d/p"] {
            wait_for_acl(n, name, file);
            assert_eq!(mode(&n.at(name)), 0o660, "{name}");
        }
        // Without a default ACL, the umask applies.
        wait_until(SOON, || n.at("plain/f").exists(), || "not there".into());
        assert_eq!(
            (mode(&n.at("plain")), mode(&n.at("plain/f"))),
            (0o700, 0o600)
        );
    }
    // Inheritance continues a level down, on the second node and for a user named in the ACL.
    make(
        &b,
        "mkdir d/e/g; touch d/e/f; cp plain/f d/e/cp; mkdir -m 711 d/e/m",
    );
    assert!(succeeds_as(
        USER,
        &format!("umask 0; echo 1 > {}", b.at("d/e/g/by").display())
    ));
    assert!(!succeeds_as(
        OTHER,
        &format!(": > {}", b.at("d/e/g/no").display())
    ));
    for n in [&b, &a] {
        wait_for_acl(n, "d/e/g", dir);
        wait_for_acl(n, "d/e/f", file);
        wait_for_acl(n, "d/e/g/by", file);
        wait_until(SOON, || n.at("d/e/m").exists(), || "not there".into());
        assert_eq!(
            (mode(&n.at("d/e/cp")), mode(&n.at("d/e/m"))),
            (0o600, 0o711)
        );
        assert_eq!(n.at("d/e/g/by").metadata().expect("there").uid(), USER);
    }
    // A recreated file does not get the ACL of the deleted file.
    setfacl(&["-m", "u:54321:rw"], &a.at("d/f"));
    a.wait_committed();
    fs::remove_file(a.at("d/f")).expect("removed");
    make(&a, "touch d/f");
    wait_for_acl(&a, "d/f", file);
    wait_converged(&[&a, &b], "cell", SOON);
    wait_for_acl(&b, "d/f", file);
    let all = acls(a.dir());
    assert_eq!(acls(b.dir()), all);
    b.stop();
    // The journal restores uncommitted ACLs.
    make(&a, "mkdir d/last; touch d/last/f");
    let a = a.kill().start();
    wait_for_acl(&a, "d/last", dir);
    wait_for_acl(&a, "d/last/f", file);
    let a = a.stop().start();
    wait_for_acl(&a, "d/last", dir);
    wait_for_acl(&a, "d/last/f", file);
    a.stop();
}

#[needs::fuse]
#[test]
fn copy_tools_preserve_acls() {
    let lab = lab();
    let nodes = lab.cell(2);
    let a = &nodes[0];
    let b = &nodes[1];
    let from = lab.dir("from");
    fs::create_dir_all(from.join("d/e")).expect("made");
    for name in ["f", "d/g", "d/e/h"] {
        fs::write(from.join(name), name).expect("written");
    }
    setfacl(&["-m", "u:65534:r,g:7:rwx"], &from.join("f"));
    setfacl(&["-R", "-m", "u:65534:rX,m:rx"], &from.join("d"));
    setfacl(&["-R", "-d", "-m", "u:54321:rwx"], &from.join("d"));
    let wanted = acls(&from);
    assert!(wanted.contains("default:user:54321:rwx"), "{wanted}");
    run(Command::new("cp").arg("-a").arg(&from).arg(a.at("cp")));
    let source = format!("{}/", from.display());
    run(Command::new(tool("rsync"))
        .arg("-aA")
        .arg(&source)
        .arg(a.at("rsync")));
    fs::create_dir(a.at("tar")).expect("made");
    let archive = lab.path("a.tar");
    let tar = |args: &[&str], dir: &Path| {
        let mut c = Command::new(tool("tar"));
        run(c
            .arg("--acls")
            .args(args)
            .arg(&archive)
            .arg("-C")
            .arg(dir)
            .arg("."));
    };
    tar(&["-cf"], &from);
    tar(&["-xpf"], &a.at("tar"));
    run(Command::new("cp")
        .arg("-r")
        .arg(&from)
        .arg(a.at("restored")));
    let text = lab.path("lists");
    fs::write(&text, &wanted).expect("written");
    let mut restore = Command::new(tool("setfacl"));
    restore.arg(format!("--restore={}", text.display()));
    run(restore.current_dir(a.at("restored")));
    wait_converged(&[a, b], "cell", SOON);
    for n in [a, b] {
        for copy in ["cp", "rsync", "tar", "restored"] {
            assert_eq!(acls(&n.at(copy)), wanted, "{copy} on {}", n.name());
        }
    }
    // Copy the tree back out of the second node's mount.
    let back = lab.path("back");
    run(Command::new("cp").arg("-a").arg(b.at("cp")).arg(&back));
    assert_eq!(acls(&back), wanted);
    let mut again = Command::new(tool("rsync"));
    let out = again
        .args(["-aAXnci", "--delete", &source])
        .arg(b.at("rsync"));
    let out = out.output().expect("runs");
    assert!(out.status.success() && out.stdout.is_empty(), "{out:?}");
    for n in nodes {
        n.stop();
    }
}

#[needs::fuse]
#[test]
fn malformed_acl_is_rejected() {
    let lab = lab();
    let node = lab.first("n1");
    node.write("f", "f");
    let set = |name: &str, value: &[u8]| setxattr(node.at("f"), name, value, XattrFlags::empty());
    let access = "system.posix_acl_access";
    let some = b"\x02\0\0\0\x01\0\x07\0\xff\xff\xff\xff\x04\0\x05\0\xff\xff\xff\xff";
    let other = b"\x20\0\x04\0\xff\xff\xff\xff";
    for bytes in [&some[..], &some[..5], b"\x02", b"\x03\0\0\0", &[0xff; 100]] {
        let done = set(access, bytes);
        assert!(
            matches!(done, Err(Errno::INVAL | Errno::OPNOTSUPP)),
            "{done:?}"
        );
    }
    assert_eq!(set("system.posix_acl_other", b"x"), Err(Errno::OPNOTSUPP));
    let whole = [&some[..], &other[..]].concat();
    set(access, &whole).expect("a list");
    assert_eq!(mode(&node.at("f")), 0o754);
    let default = set("system.posix_acl_default", &whole);
    assert_eq!(default, Err(Errno::ACCESS), "a file has no default");
    // Only the owner may set an ACL.
    let line = format!("setfacl -m u:65534:rwx {}", node.at("f").display());
    assert!(!succeeds_as(USER, &line));
    chown(node.at("f"), Some(USER), Some(USER)).expect("we may");
    assert!(succeeds_as(USER, &line));
    node.stop();
}

#[needs::fuse]
#[test]
fn snapshots_and_restore_preserve_acls() {
    let lab = lab();
    let node = lab.first("n1");
    fs::create_dir(node.at("d")).expect("made");
    node.write("d/f", "f");
    setfacl(&["-m", "u:65534:-,g::-,g:7:rw"], &node.at("d/f"));
    setfacl(&["-d", "-m", "u:65534:r"], &node.at("d"));
    node.wait_committed();
    let list = acl(&node.at("d/f"));
    let default = acl(&node.at("d"));
    let first = node.cell().heads[0].id.clone();
    setfacl(&["-b"], &node.at("d/f"));
    setfacl(&["-b"], &node.at("d"));
    fs::rename(node.at("d/f"), node.at("d/g")).expect("moved");
    node.wait_committed();
    let then = node.at(format!(".cellfs/at/{first}/d"));
    assert_eq!(
        (acl(&then.join("f")), acl(&then)),
        (list.clone(), default.clone())
    );
    // The mode bits apply to users without an ACL entry.
    assert!(can_read(OTHER, &then.join("f")));
    assert!(!can_read(USER, &then.join("f")));
    fs::remove_file(node.at("d/g")).expect("removed");
    node.wait_committed();
    let d = node.at("d").display().to_string();
    node.cli(&["restore", &d, "--at", &first]);
    wait_until(SOON, || node.at("d/f").exists(), || "not there".into());
    assert_eq!((acl(&node.at("d/f")), acl(&node.at("d"))), (list, default));
    node.stop();
}

#[needs::fuse]
#[test]
fn setgid_directory_passes_its_group_to_new_entries() {
    let lab = lab();
    let nodes = lab.cell(2);
    let a = &nodes[0];
    let b = &nodes[1];
    fs::create_dir(a.at("d")).expect("made");
    chown(a.at("d"), None, Some(7)).expect("we may");
    chmod(&a.at("d"), 0o2777);
    a.write("d/f", "f");
    fs::create_dir(a.at("d/e")).expect("made");
    assert!(!succeeds_as(
        USER,
        &format!("touch {}/e/g", a.at("d").display())
    ));
    chmod(&a.at("d/e"), 0o2777);
    assert!(succeeds_as(
        USER,
        &format!("umask 022; mkdir {}/e/g", a.at("d").display())
    ));
    wait_converged(&[a, b], "cell", SOON);
    for n in [a, b] {
        let found = ["d/f", "d/e", "d/e/g"].map(|p| {
            let m = n.at(p).metadata().expect("there");
            (m.gid(), m.uid(), m.mode() & 0o7777)
        });
        assert_eq!(found, [(7, 0, 0o644), (7, 0, 0o2777), (7, USER, 0o2755)]);
    }
    for n in nodes {
        n.stop();
    }
}

#[needs::fuse]
#[test]
fn an_ignored_name_gets_no_wider_mode_than_the_default_acl_allows() {
    let lab = lab();
    let node = lab.first("a");
    node.write(".cellfsignore", ".env\n*.tmp\n");
    for (dir, default, wanted) in [
        ("private", "u::rwx,g::-,o::-", 0o600),
        ("named", "u::rwx,u:65534:rwx,g::-,o::-", 0o640),
        ("group", "u::rwx,g::rx,o::-", 0o640),
    ] {
        fs::create_dir(node.at(dir)).expect("made");
        setfacl(&["-d", "-m", default], &node.at(dir));
        let save = "umask 022; echo secret >.env; echo secret >doc.tmp; mv doc.tmp doc";
        sh(&node.at(dir), save);
        for name in [".env", "doc"] {
            assert_eq!(mode(&node.at(dir).join(name)), wanted, "{dir}/{name}");
        }
    }
    assert!(can_read(USER, &node.at("named/doc")) && !can_read(OTHER, &node.at("named/doc")));
}
