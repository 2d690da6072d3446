//! The trash of the node's own user, on machines where that user has different ids. trash-cli is the reader.

use std::os::unix::fs::{MetadataExt, chown};
use std::path::PathBuf;

use harness::shell::sh;
use harness::{RunningNode, SOON, TestCluster, free_port, wait_until};

use crate::ordinary_user::{FuseDeviceGuard, USER, UnprivilegedUser};

/// Defines `listed`, which prints the names in this user's trash of the current directory.
const LISTED: &str = r#"export XDG_DATA_HOME=/nonexistent
listed() { (trash-list 2>/dev/null || true) | sed -n "s|^.* $PWD/||p" | LC_ALL=C sort | xargs; }"#;

/// A node that an ordinary user runs.
struct UserMachine {
    user: UnprivilegedUser,
    dir: PathBuf,
}

impl UserMachine {
    fn join(lab: &TestCluster, server: &RunningNode) -> Self {
        let user = UnprivilegedUser::new(lab);
        let dir = lab.mount_point("laptop");
        chown(&dir, Some(USER), Some(USER)).unwrap();
        let folder = dir.display().to_string();
        let listen = format!("127.0.0.1:{}", free_port());
        let ticket = server.invite(1);
        user.cellfs(&["mount", &folder, "--listen", &listen, "--join", &ticket]);
        lab.adopt(&user.state);
        Self { user, dir }
    }

    fn sh(&self, script: &str) -> String {
        let dir = self.dir.display();
        let output = self.user.sh(&format!("cd {dir}; {LISTED}\n{script}"));
        output.trim().to_owned()
    }

    fn wait_for(&self, script: &str, expected: &str) {
        wait_until(SOON, || self.sh(script) == expected, || self.sh(script));
    }
}

fn as_root(node: &RunningNode, script: &str) -> String {
    let output = sh(node.dir(), &format!("{LISTED}\n{script}"));
    output.trim().to_owned()
}

#[needs::fuse]
#[needs::programs("trash-put", "fusermount3")]
#[test]
fn the_own_trash_follows_its_user_and_no_other_does() {
    let _device = FuseDeviceGuard::open_to_all();
    let lab = TestCluster::new();
    let server = lab.first("server");
    let script = "echo a >a; echo b >b; install -d -o 1234 -g 1234 his; touch his/c";
    as_root(&server, script);
    let laptop = UserMachine::join(&lab, &server);
    laptop.wait_for("ls | xargs", "a b his");

    // Each machine makes the trash while they are apart.
    server.cli(&["node", "pause"]);
    laptop.sh("trash-put a");
    let as_other = "setpriv --reuid 1234 --regid 1234 --clear-groups";
    as_root(&server, &format!("trash-put b; {as_other} trash-put his/c"));
    server.cli(&["node", "resume"]);
    laptop.wait_for("listed", "a b");
    let listed = || as_root(&server, "listed");
    wait_until(SOON, || listed() == "a b", listed);
    laptop.wait_for(
        "LC_ALL=C ls -A | xargs",
        &format!(".Trash-1234 .Trash-{USER} his"),
    );
    let export = lab.mount_point("export");
    chown(&export, Some(USER), Some(USER)).unwrap();
    let target = export.display().to_string();
    laptop.user.cellfs(&["volume", "export", &target]);
    assert!(export.join(format!(".Trash-{USER}/files/b")).exists());
    assert_eq!(
        laptop.sh("ls .Trash-1234 .Trash-0 2>/dev/null | wc -l || true"),
        "0"
    );

    // Commands take the path that the folder shows.
    let item = laptop.dir.join(format!(".Trash-{USER}/files/b"));
    let log = laptop.user.cellfs(&["log", item.to_str().unwrap()]);
    assert!(log.contains("server"), "{log}");

    assert_eq!(
        laptop.sh("echo 0 | trash-restore $PWD/b >/dev/null; cat b"),
        "b"
    );
    server.wait_for("b", "b\n");
    assert_eq!(server.at("b").metadata().unwrap().uid(), 0);

    // The kernel must forget the shown name when the stored one goes or comes.
    let has_trash = format!("if [ -e .Trash-{USER} ]; then echo yes; else echo no; fi");
    as_root(&server, "rm -r .Trash-0");
    laptop.wait_for(&has_trash, "no");
    as_root(&server, "trash-put b");
    laptop.wait_for("listed", "b");
    laptop.sh(&format!("rm -r .Trash-{USER}"));
    server.wait_gone(".Trash-0");

    // The same holds for the trashes in a sticky `.Trash`.
    as_root(&server, "mkdir -m 1777 .Trash; echo d >d");
    laptop.wait_for("ls -d .Trash d 2>/dev/null | wc -l || true", "2");
    assert_eq!(laptop.sh("trash-put d; ls .Trash"), USER.to_string());
    server.wait_for(".Trash/0/files/d", "d\n");
}

#[needs::fuse]
#[needs::programs("trash-put", "fusermount3")]
#[test]
fn a_user_whom_the_folder_knows_by_id_keeps_the_trash_of_that_id() {
    let _device = FuseDeviceGuard::open_to_all();
    let lab = TestCluster::new();
    let server = lab.first("server");
    as_root(&server, &format!("install -d -o {USER} -g {USER} hers"));
    let laptop = UserMachine::join(&lab, &server);
    laptop.wait_for("ls", "hers");

    laptop.sh("echo a >hers/a; trash-put hers/a");
    server.wait_for(&format!(".Trash-{USER}/files/a"), "a\n");
    as_root(&server, "echo b >b; trash-put b");
    laptop.wait_for("cat .Trash-0/files/b 2>/dev/null || true", "b");
    assert_eq!(laptop.sh("listed"), "hers/a");
}
