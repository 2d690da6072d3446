//! Mounting on a directory that has files, and the warnings about what a mount hides or leaves dead.

mod moving;
mod outdated;

use std::fs;
use std::io::{BufRead, BufReader, read_to_string};
use std::os::unix::fs::chown;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use harness::shell::sh;
use harness::tree::manifest;
use harness::{RunningNode, SOON, TestCluster, wait_converged, wait_until};
use testkit::git_work::run_script;

use crate::ordinary_user::{FuseDeviceGuard, USER, UnprivilegedUser};

/// The part of a node's id that is in the name of a file that it is copying.
const SHORT_ID_LENGTH: usize = 10;
/// Makes entries of every kind, with every attribute that needs no privilege.
const VARIED_TREE: &str = r#"
    mkdir -p d/empty closed; echo text > d/f; ln d/f hard; ln -s d/f soft; ln -s nowhere dangling
    mkfifo -m 646 pipe; : > empty; echo odd > "$(printf 'line\nbreak \377')"; echo long > "$(printf %0255d 0)"
    head -c 5M /dev/urandom > large; truncate -s 20M sparse; echo middle >> sparse; truncate -s 40M sparse
    echo kept > closed/f; setfattr -n user.colour -v red closed/f closed; setfacl -m u:12345:r d/f
    setfacl -d -m u:12345:rx d; chmod 400 closed/f; chmod 555 closed; chmod 4755 large
    touch -h -d '2001-02-03 04:05:06.789' soft pipe d/f d/empty d closed"#;
/// Prints what [`manifest`] leaves out.
const DESCRIBE_TREE: &str = r#"
    find . -printf '%p %y %m %U:%G %T@ %l\n' | sort | tr -c '\n -~' '?'
    stat -c '%a %u %h' d/f; getfattr -d -m - -e hex d d/f closed closed/f"#;

fn adopt_command(node: &RunningNode, wrapper: &[&str]) -> Command {
    let mut command = Command::new("env");
    command.args(wrapper).arg(harness::program());
    command.args(["mount", "--adopt"]).arg(node.dir());
    command.env("CELLFS_STATE", node.state());
    command.stdin(Stdio::null()).stderr(Stdio::piped());
    command
}

pub(crate) fn try_adopt(node: &RunningNode) -> Output {
    adopt_command(node, &[]).output().expect("it starts")
}

/// Adopts the files below a node's folder, and returns the report.
fn adopt(node: &RunningNode) -> String {
    let out = try_adopt(node);
    assert!(out.status.success(), "{out:?}");
    String::from_utf8_lossy(&out.stderr).into_owned()
}

fn warnings(node: &RunningNode) -> String {
    node.status().warnings.join("\n")
}

fn list_conflicts(node: &RunningNode) -> Vec<String> {
    let report: serde_json::Value =
        serde_json::from_str(&node.cli(&["conflicts", "--json"])).expect("JSON");
    let conflicts = report["conflicts"].as_array().expect("a list").iter();
    let paths = conflicts.map(|conflict| conflict["path"].as_str().expect("text").to_owned());
    paths.collect()
}

#[needs::fuse]
#[test]
fn adoption_keeps_every_attribute_and_brings_nothing_back() {
    let lab = TestCluster::new();
    let setup = lab.node("n1");
    sh(&setup.dir, VARIED_TREE);
    sh(
        &setup.dir,
        "mknod null c 1 3; chown -h 7:8 . d/empty soft empty",
    );
    let before = manifest(&setup.dir);
    let described = sh(&setup.dir, DESCRIBE_TREE);
    let a = setup.start();
    assert!(a.log().contains("\n  cellfs mount "), "{}", a.log());
    assert!(warnings(&a).contains("--adopt"), "{}", warnings(&a));

    adopt(&a);
    let b = lab.node("n2").join(&a.invite(1)).start();
    a.wait_committed();
    wait_converged(&[&a, &b], "cell", SOON);
    for node in [&a, &b] {
        assert_eq!(manifest(node.dir()), before);
        assert_eq!(sh(node.dir(), DESCRIBE_TREE), described);
    }
    assert!(warnings(&a).contains("the originals"), "{}", warnings(&a));

    // The originals stay, and one that is merely touched is no new file.
    sh(a.dir(), "rm -r d; echo changed > empty; mv large moved");
    let setup = a.stop();
    assert_eq!(manifest(&setup.dir), before);
    sh(&setup.dir, "touch d/f large; echo saved > closed/later");
    let a = setup.start().kill().start();
    assert!(warnings(&a).contains("not replicated"), "{}", warnings(&a));
    let mut expected = manifest(a.dir());
    assert!(adopt(&a).contains("Adopted 1 file;"));
    assert_eq!(a.read("closed/later"), "saved\n");
    let mut after = manifest(a.dir());
    for tree in [&mut expected, &mut after] {
        tree.retain(|path, _| !path.starts_with("closed"));
    }
    assert_eq!(after, expected);
    assert!(warnings(&a).contains("the originals"), "{}", warnings(&a));

    let setup = a.stop();
    sh(&setup.dir, "find . -mindepth 1 -delete");
    assert_eq!(warnings(&setup.start()), "");
}

#[needs::fuse]
#[test]
fn a_joining_node_waits_for_the_cells_files_and_the_newer_file_keeps_the_name() {
    let lab = TestCluster::new();
    let a = lab.first("n1");
    let setup = lab.node("n2").join(&a.invite(1));
    let large = "head -c 5M <(yes) > large; echo same > same; ln -s same link";
    sh(&setup.dir, large);
    sh(
        &setup.dir,
        "echo b > older; echo b > newer; echo b > is-dir; mkdir is-file; echo b > is-file/f; : > blank
         touch -d '2 days ago' older",
    );
    let b = setup.args(["--keep", "none"]).start();
    b.cli(&["node", "pause"]);
    sh(a.dir(), large);
    sh(
        a.dir(),
        "for f in older newer is-file blank; do echo a > $f; done; mkdir is-dir
         touch -d '1 day ago' older newer blank",
    );
    a.wait_committed();

    let mut adoption = adopt_command(&b, &[]).spawn().expect("it starts");
    let mut said = BufReader::new(adoption.stderr.take().expect("piped"));
    let mut line = String::new();
    said.read_line(&mut line).expect("a line");
    assert!(line.starts_with("Waiting for the cell's files"), "{line}");
    b.cli(&["node", "resume"]);
    let report = read_to_string(said).expect("text");
    assert!(adoption.wait().expect("a child").success(), "{report}");
    assert!(report.contains("3 in the folder already"), "{report}");

    b.wait_committed();
    wait_converged(&[&a, &b], "cell", SOON);
    for node in [&a, &b] {
        for (path, text) in [("older", "a\n"), ("newer", "b\n"), ("blank", "a\n")] {
            node.wait_for(path, text);
        }
        node.wait_for("is-file/f", "b\n");
        let mut conflicts = list_conflicts(node);
        conflicts.retain(|path| path != "blank");
        assert_eq!(conflicts, ["is-dir", "is-file", "newer", "older"]);
    }
    assert_eq!(
        sh(b.dir(), "cat older.conflict-* newer.conflict-*"),
        "b\na\n"
    );

    let newer = b.at("newer").display().to_string();
    let log = b.cli(&["log", &newer]);
    assert!(
        log.contains("created") && !log.contains("cellfs-adopting"),
        "{log}"
    );

    a.cli(&["resolve", "older", "--volume", "cell", "--take", "node:n2"]);
    b.wait_for("older", "b\n");
    assert!(adopt(&b).contains("Adopted 0 files"));
    assert!(!list_conflicts(&b).contains(&"older".to_owned()));
}

#[needs::fuse]
#[test]
fn a_killed_adoption_shows_no_partial_file_and_goes_on() {
    let lab = TestCluster::new();
    let setup = lab.node("n1");
    sh(
        &setup.dir,
        "echo '*.o' > .cellfsignore; mkdir d; for f in a b.o c; do head -c 3M /dev/urandom > d/$f; done
         chmod 750 d; touch -d 2001-02-03 d",
    );
    let before = manifest(&setup.dir);
    let node = setup.start();
    // The first write is that of the rules, and each file takes three. So the kills hit a, b.o and c.
    for (write, absent) in [(3, "d/a"), (5, "d/c"), (5, "d/c")] {
        let inject = format!("inject=pwrite64:signal=KILL:when={write}");
        let strace = ["strace", "-o", "/dev/null", "-e", &inject];
        let out = adopt_command(&node, &strace).output().expect("it starts");
        assert!(!out.status.success(), "{out:?}");
        assert!(!node.at(absent).exists(), "{absent}");
    }
    adopt(&node);
    assert_eq!(manifest(node.dir()), before);
    assert_eq!(node.cli(&["volume", "ignore"]), "d/b.o");
    assert_eq!(list_conflicts(&node), [""; 0]);
}

#[needs::fuse]
#[test]
fn a_database_keeps_its_own_log_and_a_repository_its_own_state() {
    let lab = TestCluster::new();
    let make = |who: &str| {
        format!(
            "printf 'db\\0{who}' > db; printf 'log\\0{who}' > db-wal; git init -q -b main r; cd r; echo {who} > {who}
             git add .; git -c user.name=n -c user.email=n@example.org commit -q -m {who}"
        )
    };
    let setup = lab.node("n1");
    sh(&setup.dir, &make("here"));
    sh(&setup.dir, "find . -exec touch -d tomorrow {} +");
    let node = setup.start();
    sh(node.dir(), &make("cell"));
    sh(node.dir(), "git -C r pack-refs --all");

    adopt(&node);
    let pairs = sh(
        node.dir(),
        "for f in db db.conflict-????????; do cat $f $f-wal; done",
    );
    assert_eq!(pairs, "db\0celllog\0celldb\0herelog\0here");
    let script =
        "git fsck 2>&1; git log --format=%s; git status --short; git log --all --format=%s | sort";
    assert_eq!(sh(&node.at("r"), script), "cell\ncell\nhere\n");
}

#[needs::fuse]
#[test]
fn a_clone_that_is_ahead_brings_its_work_as_refs() {
    let lab = TestCluster::new();
    let setup = lab.node("n1");
    let start = "git init -qb main --template= first; cd first; commit a b c d";
    run_script(&lab.path(""), "start", start);
    let clone = format!("git clone -q --template= {} p", lab.path("first").display());
    let work =
        "cd p; git rm -q b; commit a e/new; git branch topic; change c; git stash -q; git gc -q
                change c; git add c; change d untracked";
    run_script(&setup.dir, "here", &format!("{clone}; {work}"));
    let node = setup.start();
    run_script(node.dir(), "cell", &clone);

    adopt(&node);
    assert_eq!(list_conflicts(&node), ["p/.git", "p/d"]);
    let check = "git fsck; subjects main start; subjects topic 'here start'; cat untracked
                 saved 'refs/cellfs/n1/staged refs/cellfs/n1/stash refs/heads/cellfs/n1/main'
                 same \"$(git show cellfs/n1/staged:c)\" 'start here'
                 git merge -q cellfs/n1/main; same \"$(cat a c e/new)\" 'start here start here'";
    run_script(&node.at("p"), "check", check);
    assert!(adopt(&node).contains("Adopted 0 files"));
}

#[needs::fuse]
#[test]
fn a_stopped_rebase_does_not_reach_the_cells_checkout() {
    let lab = TestCluster::new();
    let setup = lab.node("n1");
    let start = "git init -qb main --template= p; cd p; commit a b";
    let rebase = "git switch -qc topic; commit a; git switch -q main; echo x >>a; git commit -qam x
                  change b; ! git rebase -q --autostash topic";
    run_script(&setup.dir, "here", &format!("{start}; {rebase}"));
    let node = setup.start();
    run_script(node.dir(), "cell", start);

    adopt(&node);
    let check = "git fsck; ! git rebase --abort || exit 1; branch main; subjects main cell
                 subjects cellfs/n1/main 'x here'
                 git for-each-ref refs/cellfs | grep stash";
    run_script(&node.at("p"), "check", check);
}

#[needs::fuse]
#[test]
fn clones_that_lack_objects_are_named_and_leave_the_cells_repositories_whole() {
    let lab = TestCluster::new();
    let setup = lab.node("n1");
    let start = |name: &str| format!("git init -qb main --template= {name}; cd {name}; commit a");
    let origin = format!(
        "{}; commit b; git config uploadpack.allowFilter true",
        start("p")
    );
    run_script(&lab.path(""), "here", &origin);
    let clones = [
        ("shallow", "--depth 1 file://", "--unshallow"),
        ("partial", "--filter=blob:none file://", "partial clone"),
        ("shared", "--shared ", "alternates"),
    ];
    for (name, flags, _) in clones {
        let clone = format!("git clone -q {flags}{} {name}", lab.path("p").display());
        run_script(&setup.dir, "here", &clone);
    }
    let node = setup.start();
    for (name, ..) in clones {
        run_script(node.dir(), "cell", &start(name));
    }

    let refused = try_adopt(&node);
    assert_eq!(refused.status.code(), Some(1), "{refused:?}");
    for (name, _, advice) in clones {
        assert!(String::from_utf8_lossy(&refused.stderr).contains(advice));
        run_script(&node.at(name), "check", "git fsck; saved ''");
    }
}

#[needs::fuse]
#[test]
fn adoption_into_a_protected_volume_removes_what_a_killed_one_left() {
    let lab = TestCluster::new();
    let setup = lab.node("n1");
    sh(&setup.dir, "echo text > a");
    let node = setup.start();
    let status = crate::conflicts::json(&node, &["status"]);
    let id = &status["node"].as_str().expect("an id")[..SHORT_ID_LENGTH];
    node.write(&format!("cellfs-adopting-{id}"), "half of a file");
    node.cli(&["volume", "protect"]);
    adopt(&node);
    assert_eq!(sh(node.dir(), "ls"), "a\n");
}

#[needs::fuse]
#[test]
fn adoption_checks_the_room_and_names_what_it_leaves_out() {
    let lab = TestCluster::new();
    let setup = lab.node("n1");
    sh(
        &setup.dir,
        "echo small > a; head -c 2M /dev/urandom > b; mkdir .cellfs",
    );
    let node = setup.start();
    node.cli(&["volume", "quota", "1M"]);
    let refused = try_adopt(&node);
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(said.contains("not enough room"), "{said}");
    assert!(!refused.status.success() && !node.at("a").exists());

    node.cli(&["volume", "quota", "none"]);
    let partial = try_adopt(&node);
    let said = String::from_utf8_lossy(&partial.stderr);
    assert!(said.contains("- .cellfs: "), "{said}");
    assert_eq!(partial.status.code(), Some(1));
    assert_eq!(node.read("a"), "small\n");
    assert!(warnings(&node).contains(".cellfs"), "{}", warnings(&node));
}

#[needs::fuse]
#[test]
fn a_foreground_node_adopts_once_it_is_ready() {
    let lab = TestCluster::new();
    let setup = lab.node("n1").args(["--adopt"]);
    fs::write(setup.dir.join("f"), "mine").expect("written");
    setup.start().wait_for("f", "mine");
}

#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn an_ordinary_user_adopts_after_a_restart_of_the_node() {
    let _device = FuseDeviceGuard::open_to_all();
    let lab = TestCluster::new();
    let user = UnprivilegedUser::new(&lab);
    let dir = lab.mount_point("mnt");
    chown(&dir, Some(USER), Some(USER)).expect("we may");
    let folder = dir.display().to_string();
    user.sh(&format!("cd {folder}; {VARIED_TREE}"));
    let describe = format!("cd {folder}; {DESCRIBE_TREE}; cat hard sparse large | cksum");
    let before = user.sh(&describe);

    user.mount(&dir);
    lab.adopt(&user.state);
    user.cellfs(&["node", "restart"]);
    assert!(user.cellfs(&["status"]).contains("--adopt"));
    user.cellfs(&["mount", &folder, "--adopt"]);
    assert_eq!(user.sh(&describe), before);

    user.cellfs(&["umount", &folder]);
    user.sh(&format!(
        "cd {folder}; chmod u+w closed; echo later > closed/g"
    ));
    user.cellfs(&["mount", &folder, "--adopt"]);
    let script = format!("cd {folder}; cat closed/g; stat -c %a closed");
    assert_eq!(user.sh(&script), "later\n555\n");
    user.cellfs(&["node", "stop"]);
}

#[needs::fuse]
#[test]
fn status_names_the_bind_mounts_that_a_crash_left_dead() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    let bound = lab.mount_point("bound");
    fs::create_dir(node.at("d")).expect("made");
    rustix::mount::mount_bind(node.at("d"), &bound).expect("we may mount");
    assert_eq!(warnings(&node), "");

    // The second start must still know the first mount.
    let node = node.kill().start().stop().start();
    let name = bound.display().to_string();
    assert!(warnings(&node).contains(&name), "{}", warnings(&node));
    let health = node.try_cli(&["status", "--check"]).stdout;
    assert!(String::from_utf8_lossy(&health).contains(&name));

    sh(Path::new("/"), &format!("umount -l {name}"));
    wait_until(SOON, || warnings(&node).is_empty(), || warnings(&node));
}

#[needs::fuse]
#[test]
fn a_missing_directory_is_created_and_its_disk_is_free_after_a_plain_umount() {
    let lab = TestCluster::new();
    let node = lab.node("n1").serve().start();
    let disk = lab.mount_point("disk");
    sh(&lab.path(""), "mount -t tmpfs none disk");
    let folder = disk.join("new/folder");
    node.cli(&["mount", &folder.display().to_string()]);
    for dir in [folder, disk] {
        rustix::mount::unmount(&dir, rustix::mount::UnmountFlags::empty()).expect("not busy");
    }
}

#[needs::fuse]
#[test]
fn a_new_node_asks_before_it_hides_files_and_before_it_moves_them() {
    let lab = TestCluster::new();
    for answer in ["yy", "yn", "n"] {
        let dir = lab.mount_point(&format!("folder-{answer}"));
        let state = lab.path(&format!("state-{answer}"));
        fs::write(dir.join("mine"), "mine").unwrap();
        let line = format!(
            "echo {answer} | fold -w 1 | script -qec '{} mount {} --state {} --listen 127.0.0.1:0' /dev/null",
            harness::program().display(),
            dir.display(),
            state.display()
        );
        let screen = sh(&lab.path(""), &line);
        lab.adopt(&state);
        assert_eq!(screen.matches("[y/N]").count(), answer.len(), "{screen}");
        assert!(screen.find("[y/N]") < screen.find("Mounted"), "{screen}");
        assert_eq!(dir.join("mine").exists(), answer != "n", "{screen}");
        let moved = dir.with_extension("originals").join("mine");
        assert_eq!(moved.exists(), answer == "yy", "{screen}");
    }
}
