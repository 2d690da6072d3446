//! People can write what they put into their directories, whoever runs each node.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};

use harness::curl::CurlClient;
use harness::git::{commit_all, git};
use harness::{RunningNode, TestCluster, free_port};

use crate::ordinary_user::{FuseDeviceGuard, USER, UnprivilegedUser};

fn owner(node: &RunningNode, path: &str) -> (u32, u32) {
    let stat = fs::metadata(node.at(path)).expect(path);
    (stat.uid(), stat.gid())
}

#[needs::fuse]
#[test]
fn pushed_entries_belong_to_the_owner_of_their_directory() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    fs::create_dir(node.at("anna")).unwrap();
    chown(node.at("anna"), Some(1000), Some(100)).unwrap();
    node.write("anna/old", "old");
    node.cli(&["sync"]);

    git(&lab.path(""), &["clone", &node.url("cell"), "clone"]);
    let clone = lab.path("clone");
    fs::create_dir_all(clone.join("anna/sub")).unwrap();
    for path in ["anna/old", "anna/new", "anna/sub/new", "top"] {
        fs::write(clone.join(path), path).unwrap();
    }
    commit_all(&clone, "add");
    git(&clone, &["push"]);
    node.wait_for("anna/sub/new", "anna/sub/new");
    for path in ["anna/new", "anna/sub", "anna/sub/new"] {
        assert_eq!(owner(&node, path), (1000, 100), "{path}");
    }
    for path in ["anna/old", "top"] {
        assert_eq!(owner(&node, path), (0, 0), "{path}");
    }

    fs::set_permissions(node.at("anna"), fs::Permissions::from_mode(0o700)).unwrap();
    fs::set_permissions(node.at("anna/old"), fs::Permissions::from_mode(0o600)).unwrap();
    node.cli(&["sync"]);
    git(&clone, &["pull"]);
    git(&clone, &["mv", "anna", "private"]);
    fs::create_dir(clone.join("private/more")).unwrap();
    fs::write(clone.join("private/more/last"), "last").unwrap();
    fs::write(clone.join("private/old"), "wholly rewritten").unwrap();
    commit_all(&clone, "rename");
    git(&clone, &["push"]);
    node.wait_for("private/more/last", "last");
    for path in ["", "/sub", "/more", "/more/last"] {
        let path = format!("private{path}");
        assert_eq!(owner(&node, &path), (1000, 100), "{path}");
    }
    let mode = |path| fs::metadata(node.at(path)).unwrap().mode() & 0o777;
    assert_eq!(["private", "private/old"].map(mode), [0o700, 0o600]);
}

#[needs::fuse]
#[test]
fn entries_of_a_users_node_follow_the_mount_except_in_her_directory() {
    let _device = FuseDeviceGuard::open_to_all();
    let lab = TestCluster::new();
    let server = lab.first("server");
    fs::create_dir(server.at("hers")).unwrap();
    chown(server.at("hers"), Some(USER), Some(USER)).unwrap();
    server.cli(&["sync"]);

    let user = UnprivilegedUser::new(&lab);
    user.sh("mkdir -p cell source/sub; echo text >source/sub/file");
    let listen = format!("127.0.0.1:{}", free_port());
    let ticket = server.cli(&["invite"]);
    user.cellfs(&["mount", "cell", "--listen", &listen, "--join", &ticket]);
    user.sh(
        "for _ in $(seq 600); do [ -d cell/hers ] && break; sleep 0.1; done
         cp -a source cell/copied; cp -a source cell/hers/copied
         cp -r source cell/made; mv cell/made cell/hers/moved
         chown $(id -u):$(id -g) cell/hers; echo done >cell/last",
    );
    server.wait_for("last", "done\n");
    // Root takes a directory back, which then is like one that root has made.
    fs::create_dir(server.at("returned")).unwrap();
    for id in [1000, 0] {
        chown(server.at("returned"), Some(id), Some(id)).unwrap();
        server.cli(&["sync"]);
    }
    assert_eq!(owner(&server, "returned"), (0, 0));
    user.sh("for _ in $(seq 600); do touch cell/returned/file && exit; sleep 0.1; done; exit 1");
    user.cellfs(&["sync"]);
    user.cellfs(&["node", "stop"]);

    for path in ["copied", "copied/sub/file", "last"] {
        assert_eq!(owner(&server, path), (0, 0), "{path}");
    }
    for path in ["", "copied", "copied/sub/file", "moved", "moved/sub/file"] {
        let path = format!("hers/{path}");
        assert_eq!(owner(&server, &path), (USER, USER), "{path}");
    }
}

#[needs::fuse]
#[needs::programs("curl")]
#[test]
fn a_file_keeps_its_owner_when_a_client_renames_it_over_another() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    let http = CurlClient::writer(&node);
    for id in [1001, 0] {
        for (name, id) in [("new", id), ("old", 1002)] {
            node.write(name, name);
            chown(node.at(name), Some(id), Some(id)).unwrap();
        }
        node.cli(&["sync"]);
        http.call("POST new?rename-to=old");
        assert_eq!(node.read("old"), "new");
        assert_eq!(owner(&node, "old"), (id, id));
    }
}
