//! The desktop's trash in a folder. The tests make the calls of the freedesktop.org specification.

mod own;

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};

use harness::shell::sh;
use harness::tree::same_soon;
use harness::{RunningNode, SOON, TestCluster, wait_converged, wait_until};

use crate::conflicts::json;
use crate::ordinary_user::{USER, UnprivilegedUser};

/// Defines `trash PATH`, to be called at the top of a folder.
const TRASH: &str = r#"trash() {
    top=.Trash-$(id -u) name=$(basename "$1")
    mkdir -p -m 700 "$top" "$top/files" "$top/info"
    printf '[Trash Info]\nPath=%s\n' "$1" >"$top/info/$name.trashinfo"
    mv "$1" "$top/files/$name"
}"#;

fn run_in_folder(node: &RunningNode, script: &str) -> String {
    sh(
        node.dir(),
        &format!(
            "{TRASH}
{script}"
        ),
    )
}

/// Runs a script on each of two nodes while they are apart, and lets them meet.
fn apart(nodes: &[RunningNode], scripts: [&str; 2]) {
    nodes[0].cli(&["sync"]);
    nodes[1].cli(&["node", "pause"]);
    for (node, script) in nodes.iter().zip(scripts) {
        run_in_folder(node, script);
        node.cli(&["sync", "--level", "1"]);
    }
    nodes[1].cli(&["node", "resume"]);
    wait_converged(&Vec::from_iter(nodes), "cell", SOON);
}

fn assert_no_conflict(node: &RunningNode) {
    let report = json(node, &["conflicts"]);
    assert_eq!(report["conflicts"], serde_json::json!([]), "{report}");
}

#[needs::fuse]
#[test]
fn a_concurrent_edit_keeps_a_trashed_file() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    run_in_folder(
        &nodes[0],
        "mkdir -p dir/sub; for f in file quiet dir/sub/edited dir/untouched; do seq 3 >$f; done",
    );
    let edit = "echo 4 >>file; echo 4 >>dir/sub/edited; echo new >dir/added";
    apart(&nodes, ["trash file; trash quiet; trash dir", edit]);
    let listing = "(find . -type f ! -name '*.trashinfo' -printf '%P=%s\\n' || echo failed) | LC_ALL=C sort | xargs";
    let expected = ".Trash-0/files/dir/sub/edited=6 .Trash-0/files/dir/untouched=6 \
                    .Trash-0/files/file=6 .Trash-0/files/quiet=6 dir/added=4 dir/sub/edited=8 file=8";
    for node in &nodes {
        wait_until(
            SOON,
            || run_in_folder(node, listing).trim() == expected,
            || run_in_folder(node, listing),
        );
        assert_no_conflict(node);
    }

    // The file comes back with its history, also on another node.
    run_in_folder(&nodes[1], "mv .Trash-0/files/quiet quiet");
    nodes[0].wait_for("quiet", "1\n2\n3\n");
    let log = json(&nodes[0], &["log", "quiet", "--volume", "cell"]);
    let first = log["log"].as_array().unwrap().last().unwrap();
    assert!(first["author"] == "n1" && first["path"] == "quiet", "{log}");
    let deleted = nodes[0].cli(&["deleted"]);
    assert!(
        deleted.contains("dir/untouched") && !deleted.contains("quiet"),
        "{deleted}"
    );
}

#[needs::fuse]
#[test]
fn items_of_one_name_keep_their_information_files() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    run_in_folder(
        &nodes[0],
        "mkdir -p a/dir b/dir; for f in {a,b}/{notes.txt,dir/file} both; do echo $f >$f; done",
    );
    let scripts =
        ["a", "b"].map(|top| format!("trash {top}/notes.txt; trash {top}/dir; trash both"));
    apart(&nodes, [&scripts[0], &scripts[1]]);

    // Each line has the origin that an information file names, and the content of its item.
    let pairs = r#"cd .Trash-0; for item in files/*; do
        echo "$(sed -n s/^Path=//p "info/${item#*/}.trashinfo")=$(find "$item" -type f -exec cat {} +)"
    done | LC_ALL=C sort | xargs; ls info | wc -l"#;
    let expected = "a/dir=a/dir/file a/notes.txt=a/notes.txt b/dir=b/dir/file \
                    b/notes.txt=b/notes.txt both=both both=both\n6";
    for node in &nodes {
        wait_until(
            SOON,
            || run_in_folder(node, pairs).trim() == expected,
            || run_in_folder(node, pairs),
        );
        assert_no_conflict(node);
    }
}

#[needs::fuse]
#[test]
fn a_tree_of_all_kinds_goes_to_the_trash_and_back() {
    let lab = TestCluster::new();
    let mut nodes = lab.cell(2);
    run_in_folder(
        &nodes[0],
        "echo '/dir/out' >.cellfsignore; mkdir -p dir/empty dir/out; cd dir; echo local >out/file
         echo 1 >one; ln one two; ln one ../outside; ln -s one link; mkfifo pipe; chmod 640 one
         head -c 5M /dev/urandom >large; chown 7:8 large; seq 9 >merged; echo 0 >clash",
    );
    let sides = [
        "sed -i s/1/a/ dir/merged; echo a >dir/clash",
        "sed -i s/9/b/ dir/merged; echo b >dir/clash",
    ];
    apart(&nodes, sides);
    let other = nodes.remove(1);
    let mut node = nodes.remove(0);
    let mut open = File::create(node.at("dir/open")).unwrap();
    open.write_all(b"before ").unwrap();
    let describe = "find . -mindepth 1 -printf '%P %y %m %U %G %l\\n' | LC_ALL=C sort
                    find . -type f ! -name open -printf '%P %n %T@ ' -exec cksum {} \\; | LC_ALL=C sort";
    let before = run_in_folder(&node, &format!("cd dir; {describe}"));
    let ino = fs::metadata(node.at("dir/large")).unwrap().ino();

    run_in_folder(&node, "trash dir");
    open.write_all(b"after").unwrap();
    let item = ".Trash-0/files/dir";
    assert_eq!(
        fs::metadata(node.at(item).join("large")).unwrap().ino(),
        ino
    );
    assert_eq!(
        run_in_folder(&node, &format!("cd {item}; {describe}")),
        before
    );
    drop(open);
    node = node.kill().start();
    assert_eq!(
        run_in_folder(&node, &format!("cd {item}; {describe}")),
        before
    );
    other.wait_for(".Trash-0/files/dir/open", "before after");
    other.wait_gone("dir");

    for _ in 0..3 {
        run_in_folder(&node, &format!("mv {item} dir; trash dir"));
    }
    run_in_folder(&node, &format!("mv {item} dir; rm .Trash-0/info/*"));
    assert_eq!(run_in_folder(&node, &format!("cd dir; {describe}")), before);
    run_in_folder(
        &node,
        "trash dir/out; cat .Trash-0/files/out/file; rm -r .Trash-0",
    );
    node.cli(&["sync"]);
    wait_converged(&[&node, &other], "cell", SOON);
    other.wait_gone(".Trash-0");
    same_soon(node.dir(), other.dir());
}

#[needs::fuse]
#[test]
fn a_user_finds_a_trash_in_the_folder_of_root() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let node = &nodes[0];
    let user = UnprivilegedUser::new(&lab);
    let above = node.dir().parent().unwrap();
    fs::set_permissions(above, Permissions::from_mode(0o755)).unwrap();
    fs::create_dir(node.at("hers")).unwrap();
    chown(node.at("hers"), Some(USER), Some(USER)).unwrap();
    let enter = format!("cd {}; {TRASH}", node.dir().display());
    user.sh(&format!("{enter}; echo text >hers/file"));
    node.cli(&["sync"]);

    // Looking for the trash neither lists nor commits it.
    let view = node.cell().view;
    let top = format!(".Trash-{USER}");
    assert_eq!(
        user.sh(&format!(
            "{enter}; stat -c %u:%a {top}; ls -A . {top} | xargs"
        )),
        format!("{USER}:700\n.: hers {top}:\n")
    );
    node.cli(&["sync"]);
    assert_eq!(node.cell().view, view);

    user.sh(&format!("{enter}; trash hers/file"));
    for node in &nodes {
        node.wait_for(&format!("{top}/files/file"), "text\n");
        let names = || {
            let entries = fs::read_dir(node.dir()).unwrap();
            BTreeSet::from_iter(entries.map(|entry| entry.unwrap().file_name()))
        };
        wait_until(SOON, || names().len() == 2, || format!("{:?}", names()));
        assert_eq!(fs::metadata(node.at(&top)).unwrap().uid(), USER);
    }
}

/// A file that is being written holds back the commit of its move. Later changes must not overtake it.
#[needs::fuse]
#[test]
fn changes_after_the_move_of_an_open_file_keep_their_order() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let node = &nodes[0];
    run_in_folder(node, "mkdir -p top/dir from; touch top/dir/open from/open");
    node.cli(&["sync"]);
    // Each move to the trash commits what is due.
    run_in_folder(
        node,
        "exec 3>>top/dir/open 4>>from/open; echo 1 >&3; echo 1 >&4
         trash top/dir; mkdir .Trash-0/files/dir/late; rmdir top
         mv from/open moved; touch first; trash first; rmdir from
         touch last; trash last",
    );
    node.cli(&["sync"]);
    let listing = "(find . -mindepth 1 ! -path '*/info*' -printf '%P\\n' || echo failed) | LC_ALL=C sort | xargs";
    let expected = ".Trash-0 .Trash-0/files .Trash-0/files/dir .Trash-0/files/dir/late \
                    .Trash-0/files/dir/open .Trash-0/files/first .Trash-0/files/last moved";
    let other = &nodes[1];
    wait_until(
        SOON,
        || run_in_folder(other, listing).trim() == expected,
        || run_in_folder(other, listing),
    );
}

#[needs::fuse]
#[test]
fn a_purge_follows_a_file_into_the_trash_and_a_database_into_its_log() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    let steps = [
        r"echo secret 1 >file; printf 'a\0' >db; printf 'secret\0' >db-wal; echo text >db-journal",
        "echo secret 2 >file; rm db-wal",
        "trash file",
    ];
    for script in steps {
        run_in_folder(&node, script);
        node.cli(&["sync"]);
    }
    let log = json(&node, &["log"]);
    for path in [".Trash-0/files/file", "db"] {
        node.cli(&[
            "volume",
            "purge",
            "--yes",
            node.at(path).to_str().expect("text"),
        ]);
    }
    let commits = log["log"].as_array().expect("a list");
    assert!(commits.len() >= steps.len());
    for commit in commits {
        let id = commit["id"].as_str().expect("an id");
        // Only a purged version may be unreadable.
        let search = format!(
            "cd .cellfs/at/{id}; (LC_ALL=C grep -rl secret . 2>&1 || true) | sed '/: No data available$/d'"
        );
        assert_eq!(run_in_folder(&node, &search), "");
    }
    assert_eq!(run_in_folder(&node, "ls"), "db-journal\n");
}
