//! Paths that a `.cellfsignore` keeps on one node.

mod rules;
mod saves;

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{FileExt, MetadataExt, chown};
use std::path::Path;

use harness::git::{self, git};
use harness::shell::sh;
use harness::{RunningNode, SOON, TestCluster, wait_converged, wait_until};

use crate::ordinary_user::{FuseDeviceGuard, USER, UnprivilegedUser};

/// Returns every path of a directory tree, sorted and separated by spaces. If the tree changes
/// meanwhile, the word `failed` may be among them.
fn paths(dir: &Path) -> String {
    sh(
        dir,
        "(find . -mindepth 1 -printf '%P\\n' || echo failed) | LC_ALL=C sort | xargs",
    )
    .trim()
    .to_owned()
}

fn settle(nodes: &[RunningNode]) {
    for node in nodes {
        node.cli(&["sync"]);
    }
    wait_converged(&nodes.iter().collect::<Vec<_>>(), "cell", SOON);
}

fn wait_for_paths(dir: &Path, expected: &str) {
    wait_until(SOON, || paths(dir) == expected, || paths(dir));
}

fn wait_for_warning(node: &RunningNode, text: &str) -> String {
    let find = || {
        node.status()
            .warnings
            .into_iter()
            .find(|warning| warning.contains(text))
    };
    wait_until(SOON, || find().is_some(), || node.cli(&["status"]));
    find().expect("it is still there")
}

#[slow]
#[needs::fuse]
#[test]
fn ignored_paths_stay_on_their_node_and_survive_a_kill() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    sh(
        nodes[0].dir(),
        "printf 'node_modules/\\n*.o\\n' >.cellfsignore; echo '*.log' >.gitignore
         mkdir -p app/node_modules/x sub; echo secret >app/node_modules/x/index.js
         echo '!keep.o' >sub/.cellfsignore; touch a.o sub/keep.o sub/b.o run.log",
    );
    settle(&nodes);
    let shared = ".cellfsignore .gitignore app run.log sub sub/.cellfsignore sub/keep.o";
    wait_for_paths(nodes[1].dir(), shared);
    let [a, b] = nodes.try_into().expect("two nodes");
    assert_eq!(
        a.cli(&["volume", "ignore"]),
        "a.o\napp/node_modules\nsub/b.o"
    );
    assert!(a.cli(&["status"]).contains("3 paths stay on this node"));
    let why = a.cli(&["info", "--volume", "cell", "app/node_modules/x/index.js"]);
    assert!(
        why.starts_with("app/node_modules stays on this node"),
        "{why}"
    );
    a.cli(&["node", "gc"]);
    let objects = git(
        &a.repo("cell"),
        &["cat-file", "--batch-all-objects", "--batch-check"],
    );
    let secret = sh(a.dir(), "echo secret | git hash-object --stdin");
    assert!(!objects.contains(secret.trim()));

    // The rules reach other nodes, and a local entry follows its directory.
    sh(
        b.dir(),
        "mkdir app/node_modules; touch app/node_modules/of-b; mv app web",
    );
    let a = a.kill().start();
    a.wait_for("web/node_modules/x/index.js", "secret\n");
    assert_eq!(paths(&b.at("web")), "node_modules node_modules/of-b");
    assert!(!a.at("web/node_modules/of-b").exists());
    let error = fs::remove_dir(a.at("web")).expect_err("it has a local entry");
    assert_eq!(error.kind(), ErrorKind::DirectoryNotEmpty);

    fs::remove_dir_all(b.at("web")).expect("removed");
    a.wait_gone("web");
    let warning = wait_for_warning(&a, "a local entry was removed");
    let stored = warning.split(' ').find(|word| word.starts_with('/'));
    let stored = Path::new(stored.expect("a path").trim_end_matches(','));
    assert_eq!(
        fs::read(stored.join("x/index.js")).expect("kept"),
        b"secret\n"
    );
    fs::remove_dir_all(stored).expect("removed");
    assert_eq!(a.status().warnings, [""; 0]);
    git::fsck(&a.repo("cell"));
}

#[needs::fuse]
#[test]
fn only_a_save_moves_an_entry_to_the_other_side() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let [a, b] = [&nodes[0], &nodes[1]];
    sh(
        a.dir(),
        "mkdir out; echo 1 >out/old; echo 1 >out/saved; echo 1 >plain
         printf 'out\\ncache\\ntarget\\n*.tmp\\n' >.cellfsignore
         echo 2 >out/old; echo new >out/new; mkdir cache; echo local >cache/file; echo t >x.tmp",
    );
    b.wait_for("out/old", "2\n");
    for (from, to) in [("plain", "cache/plain"), ("cache/file", "file")] {
        let errors = [
            fs::rename(a.at(from), a.at(to)),
            fs::hard_link(a.at(from), a.at(to)),
        ];
        let kinds = errors.map(|result| result.expect_err("refused").kind());
        assert_eq!(kinds, [ErrorKind::CrossesDevices; 2], "{from} {to}");
    }
    // `mv` copies across the border. cargo makes `target` by renaming a temporary directory.
    sh(
        a.dir(),
        "mv cache/file file; mv plain cache/; ln cache/plain y.tmp; mv x.tmp cache/x
         sed -i s/1/2/ out/saved
         mkdir fresh; touch fresh/TAG; mv fresh target; mkdir target/debug",
    );
    settle(&nodes);
    wait_for_paths(b.dir(), ".cellfsignore file out out/old target target/TAG");
    assert_eq!(b.read("file") + &a.read("out/saved"), "local\n2\n");
    let local = "cache\nout/new\nout/saved\ntarget/debug\ny.tmp";
    assert_eq!(a.cli(&["volume", "ignore"]), local);
    assert_eq!(fs::metadata(a.at("y.tmp")).expect("linked").nlink(), 2);

    // Without the rule the local entry stays local, and hides what another node puts there.
    a.write(".cellfsignore", "");
    b.wait_for(".cellfsignore", "");
    b.write("y.tmp", "from b");
    wait_for_warning(a, "the local y.tmp hides");
    assert_eq!(a.read("y.tmp"), "1\n");
    assert_eq!(paths(a.dir()).matches("y.tmp").count(), 1);
    fs::remove_file(a.at("y.tmp")).expect("removed");
    a.wait_for("y.tmp", "from b");
    assert_eq!(b.read("y.tmp"), "from b");
}

/// Uses most calls of a file system, and prints the outcome.
const WORKLOAD: &str = r#"
umask 027
mkdir -p d/e g; chmod 2775 g; chgrp 1234 g; mkdir g/sub; touch g/file
seq 50000 >big; cp big d/copy; echo more >>d/copy; truncate -s 100 big; ln big d/e/link
ln -s ../big d/symlink; mkfifo fifo; fallocate -l 65536 d/space; chown 1000:1000 d/space
printf '#!/bin/sh\necho ran\n' >script; chmod 755 script; ./script; cp /bin/true true; ./true
mv d moved; mv -T moved/copy big; sync big moved; touch -h -d 2001-02-03 moved/symlink big
rmdir moved 2>&1 || true; mkdir moved 2>&1 || true; cat moved/symlink | cksum
exec 3<>gone; echo unlinked >&3; rm gone; stat -L -c '%h %s' /dev/fd/3; echo other >new; cat /dev/fd/3
for i in $(seq 200); do echo $i >t; mv t many; done; mkdir w; (cd w; touch $(seq 300)); ls w | cksum; rm -r w
python3 -c '
import mmap, os
f = open("mapped", "w+b"); f.truncate(8192)
m = mmap.mmap(f.fileno(), 0); m[5000:5002] = b"hi"; m.close(); f.close()
print(open("mapped", "rb").read()[5000:5002], os.stat("big").st_mtime)'
touch setid; chmod 6777 setid; chmod 777 .
setpriv --reuid 1000 --regid 1000 --clear-groups sh -ec 'echo x >>setid; mkdir own; touch own/f; cat big 2>&1 || true'
find . -mindepth 1 -printf '%P %y %m %U:%G %l' \( -type d -o -printf ' %n %s' \) -printf '\n' | LC_ALL=C sort
"#;

#[slow]
#[needs::fuse]
#[test]
fn local_directory_behaves_like_the_disk() {
    let lab = TestCluster::new();
    let expected = sh(&lab.dir("plain"), WORKLOAD);
    let node = lab.first("a");
    commit_rule(&node);
    let view = node.cell().view;
    assert_eq!(sh(&node.at("local"), WORKLOAD), expected);
    sh(node.dir(), "rm -r local");
    assert_eq!(node.cell().view, view);
    let stored = node.state().join("volumes/cell/local");
    wait_for_paths(&stored, "unlinked");
}

#[needs::fuse]
#[test]
fn local_paths_work_without_root_and_passthrough() {
    let _device = FuseDeviceGuard::open_to_all();
    let lab = TestCluster::new();
    let user = UnprivilegedUser::new(&lab);
    let dir = lab.mount_point("mnt");
    chown(&dir, Some(USER), Some(USER)).expect("we may");
    user.mount(&dir);
    lab.adopt(&user.state);
    let output = user.sh(&format!(
        "cd {}; echo local >.cellfsignore; mkdir local; cd local
         seq 99999 >a; echo end >>a; chmod 444 a; cp a b; cmp a b; tail -n 1 b
         exec 3<b; rm -f b; wc -l <&3; ls",
        dir.display()
    ));
    assert_eq!(output, "end\n100000\na\n");
    assert_eq!(user.cellfs(&["volume", "ignore"]), "local\n");
    user.cellfs(&["umount", "--all"]);
}

fn commit_rule(node: &RunningNode) {
    node.write(".cellfsignore", "local\n");
    node.wait_committed();
    fs::create_dir(node.at("local")).expect("created");
}

#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn open_local_files_survive_a_restart_and_a_second_folder_sees_changes() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    commit_rule(&node);
    let second = lab.mount_point("second");
    node.cli(&["mount", second.to_str().expect("UTF-8")]);
    assert_eq!(paths(&second), ".cellfsignore local");
    let open = |name| {
        let mut file = File::create_new(node.at(name)).expect("created");
        file.write_all(b"before").expect("written");
        file
    };
    let named = open("local/named");
    let unlinked = open("local/unlinked");
    fs::remove_file(node.at("local/unlinked")).expect("removed");
    wait_for_paths(&second, ".cellfsignore local local/named");

    node.cli(&["node", "restart"]);
    for file in [&named, &unlinked] {
        file.write_all_at(b" and after", 6).expect("written");
        file.set_len(12).expect("truncated");
        file.sync_all().expect("synced");
    }
    let mut bytes = [0; 12];
    unlinked.read_exact_at(&mut bytes, 0).expect("read");
    assert_eq!(&bytes, b"before and a");
    drop((named, unlinked));
    let read = || fs::read(second.join("local/named")).expect("read");
    wait_until(SOON, || read() == bytes, || format!("{:?}", read()));
    fs::remove_file(second.join("local/named")).expect("removed");
    node.wait_gone("local/named");
    wait_for_paths(&node.state().join("volumes/cell/local/unlinked"), "");
}

#[needs::fuse]
#[test]
fn suggestions_name_large_generated_directories() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    sh(
        node.dir(),
        "mkdir -p web/node_modules/x/node_modules env src/__pycache__ photos
         touch env/pyvenv.cfg src/__pycache__/small
         head -c 2000000 /dev/zero | tee env/lib photos/big >/dev/null
         cd web/node_modules/x/node_modules; touch $(seq 100)",
    );
    let output = node.cli(&["volume", "ignore", "--suggest"]);
    let rows: Vec<Vec<_>> = output
        .lines()
        .map(|line| line.split_whitespace().collect())
        .collect();
    assert_eq!(
        rows[1..3],
        [
            ["env", "2", "1.9", "MiB"],
            ["web/node_modules", "100", "0", "B"]
        ]
    );
    assert_eq!(rows.len(), 4, "{output}");
}
