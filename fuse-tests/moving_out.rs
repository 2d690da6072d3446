//! `cellfs umount --export` and `cellfs node leave --export`: a folder becomes a plain directory with the same files.

use std::fs::{self, File, Permissions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use cellfs_base::known_folders::KnownFolders;
use cellfs_base::mount_table;
use cellfs_plain::adoption::originals::UNMOUNTED_NOTE;
use harness::shell::sh;
use harness::tree::assert_same;
use harness::{RunningNode, SOON, TestCluster, cellfs, program, run, wait_until};
use rustix::fs::{Mode, OFlags};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::ordered::sqlite;
use crate::ordinary_user::as_ordinary_user;

/// Fills the current directory with entries of every kind that an ordinary user can make.
const EVERY_KIND: &str = r#"
    printf 'build/\n*.o\n' > .cellfsignore
    mkdir -p deep/er locked empty build/sub
    echo text > deep/er/file; ln deep/er/file locked/hard; ln -s ../outside link
    seq 700000 > large; ln large deep/large; truncate -s 9M hole; echo end >> hole
    echo odd > $'new\nline \xe9'; mkfifo pipe; : > nothing; echo sealed > sealed
    echo local > build/sub/out; ln build/sub/out build/again; ln -s sub build/link; echo o > deep/a.o
    find . -mindepth 1 -exec touch -h -d '2001-02-03 04:05:06.789' {} +
    chmod 440 deep/er/file; chmod 750 large; chmod 0 sealed; chmod 500 locked
"#;

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

fn export(node: &RunningNode) -> Output {
    node.try_cli(&["umount", "--export", text(node.dir())])
}

fn is_mounted(dir: &Path) -> bool {
    mount_table::folder_on(dir).is_some()
}

fn read(path: PathBuf) -> String {
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Lists the directories in which exports are made.
fn list_work_areas(parent: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(parent)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    entries
        .filter(|path| text(path).contains("/.cellfs-export-"))
        .collect()
}

#[track_caller]
fn assert_fails_with(output: &Output, words: &str) {
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && said.contains(words),
        "{output:?}"
    );
}

/// Asserts that a directory is no folder any more, and that nothing of the export lies around.
#[track_caller]
fn assert_moved_out(state: &Path, dir: &Path) {
    assert!(!is_mounted(dir));
    let known = KnownFolders::of(state).read().unwrap();
    assert!(known.iter().all(|folder| folder.dir() != dir), "{known:?}");
    assert_eq!(list_work_areas(dir.parent().unwrap()), [] as [PathBuf; 0]);
}

#[track_caller]
fn assert_still_a_folder(node: &RunningNode) {
    assert!(is_mounted(node.dir()));
    node.write("still-writable", "yes");
    assert_eq!(
        list_work_areas(node.dir().parent().unwrap()),
        [] as [PathBuf; 0]
    );
}

/// Returns a command of `cellfs` that gets a signal at one of its system calls. The command is the direct child.
fn signal_at_call(node: &RunningNode, injection: &str, trace: &Path, args: &[&str]) -> Command {
    let mut command = Command::new("strace");
    command
        .args(["-D", &format!("--inject={injection}"), "-o"])
        .arg(trace);
    command
        .arg(program())
        .args(args)
        .env("CELLFS_STATE", node.state());
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// An export that has written its files, and is stopped before their verification. Dropping it kills the command.
struct PausedExport(Option<Child>);

impl PausedExport {
    fn start(lab: &TestCluster, node: &RunningNode) -> Self {
        let trace = lab.path("paused.trace");
        fs::write(&trace, "").unwrap();
        let args = ["umount", "--export", text(node.dir())];
        let mut command = signal_at_call(node, "syncfs:signal=STOP:when=1", &trace, &args);
        let paused = Self(Some(command.spawn().unwrap()));
        let is_stopped = || read(trace.clone()).contains("stopped by SIGSTOP");
        wait_until(SOON, is_stopped, || read(trace.clone()));
        paused
    }

    fn resume(mut self) -> Output {
        let child = self.0.take().unwrap();
        kill_process(Pid::from_child(&child), Signal::CONT).unwrap();
        child.wait_with_output().unwrap()
    }
}

impl Drop for PausedExport {
    fn drop(&mut self) {
        if let Some(mut child) = self.0.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// A small disk in memory, which is unmounted at the end of the test.
fn mount_small_disk(lab: &TestCluster, name: &str) -> PathBuf {
    let disk = lab.mount_point(name);
    run(Command::new("mount")
        .args(["-t", "tmpfs", "-o", "size=20m", "none"])
        .arg(&disk));
    disk
}

#[needs::fuse]
#[test]
fn the_folder_becomes_a_plain_directory_with_the_same_files() {
    let lab = TestCluster::new();
    let plain = lab.dir("plain");
    sh(&plain, EVERY_KIND);
    let setup = lab.node("a");
    fs::write(setup.dir.join("original"), "hidden").unwrap();
    fs::write(lab.dir("a.mnt.before-export").join("other"), "earlier").unwrap();
    let node = setup.start();
    sh(node.dir(), EVERY_KIND);
    let former = File::open(node.dir()).unwrap();

    // A killed attempt leaves directories without the permission to write.
    let args = ["umount", "--export", "--json", text(node.dir())];
    let trace = lab.path("trace");
    let killed = signal_at_call(&node, "syncfs:signal=KILL:when=2", &trace, &args).output();
    assert_eq!(killed.unwrap().status.code(), None);
    let printed: Value = serde_json::from_str(&node.cli(&args)).unwrap();

    assert_moved_out(node.state(), node.dir());
    assert_same(&plain, node.dir());
    let stat = |path: &str| node.at(path).metadata().unwrap();
    for (one, other) in [
        ("deep/er/file", "locked/hard"),
        ("large", "deep/large"),
        ("build/again", "build/sub/out"),
    ] {
        assert_eq!(stat(one).ino(), stat(other).ino());
    }
    assert!(stat("hole").blocks() < 100);
    assert_eq!(printed["exports"][0]["report"]["files"], 15, "{printed}");
    assert_eq!(
        printed["exports"][0]["hidden"],
        text(&lab.path("a.mnt.before-export-2"))
    );
    assert_eq!(read(lab.path("a.mnt.before-export-2/original")), "hidden");
    assert_eq!(read(lab.path("a.mnt.before-export/other")), "earlier");

    // A shell that stays in the former folder must not write where nobody looks any more.
    let flags = OFlags::CREATE | OFlags::WRONLY | OFlags::CLOEXEC;
    let late = rustix::fs::openat(&former, "late", flags, Mode::RWXU);
    assert_eq!(late.err(), Some(rustix::io::Errno::ROFS));
    assert_fails_with(
        &export(&node),
        "neither a mounted folder nor a remembered one",
    );
    assert_fails_with(&node.try_cli(&["mount"]), "no folder has been mounted");
    assert_same(&plain, node.dir());
    sh(&lab.path(""), "chmod u+w plain/locked a.mnt/locked");
}

#[needs::fuse]
#[test]
fn an_ordinary_user_gets_the_same_files() {
    as_ordinary_user(the_folder_becomes_a_plain_directory_with_the_same_files);
}

fn export_over_a_private_directory() {
    let lab = TestCluster::new();
    let setup = lab.node("a");
    fs::set_permissions(&setup.dir, Permissions::from_mode(0o700)).unwrap();
    let node = setup.start();
    sh(node.dir(), "echo secret > file");
    node.cli(&["umount", "--export", text(node.dir())]);
    assert_eq!(node.dir().metadata().unwrap().mode() & 0o777, 0o700);
}

#[needs::fuse]
#[test]
fn the_private_directory_of_an_ordinary_user_stays_private() {
    as_ordinary_user(export_over_a_private_directory);
}

#[needs::fuse]
#[test]
fn a_file_that_is_open_for_writing_keeps_the_folder_and_the_membership() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    node.write(".cellfsignore", "*.log\n");
    node.write("read", "only");
    let _reader = File::open(node.at("read")).unwrap();
    let umount = ["umount", "--export", text(node.dir())];
    let leave = ["node", "leave", "--export", "--force"];
    for (name, args) in [("shared.txt", &umount[..]), ("local.log", &leave[..])] {
        let mut file = File::create(node.at(name)).unwrap();
        file.write_all(b"before ").unwrap();
        assert_fails_with(&node.try_cli(args), &format!("a program has {name} open"));
        file.write_all(b"after").unwrap();
        assert_still_a_folder(&node);
    }

    assert_fails_with(&node.try_cli(&leave[..3]), "last member");
    assert_still_a_folder(&node);
    node.cli(&leave);
    assert_moved_out(node.state(), node.dir());
    assert_eq!(
        [node.read("shared.txt"), node.read("local.log")],
        ["before after"; 2]
    );
}

#[needs::fuse]
#[test]
fn writes_stop_during_the_export_and_resume_when_it_fails() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    sh(
        node.dir(),
        "echo '*.log' > .cellfsignore; echo right > file; echo old > local.log",
    );
    let second = lab.mount_point("second");
    node.cli(&["mount", text(&second)]);

    let paused = PausedExport::start(&lab, &node);
    for name in ["file", "new", "local.log", "new.log"] {
        let refusal = fs::write(node.at(name), "lost").unwrap_err();
        assert_eq!(refusal.kind(), ErrorKind::ReadOnlyFilesystem, "{name}");
    }
    for name in ["file", "local.log"] {
        let path = node.at(name);
        let refusals = [
            File::options().write(true).open(&path).map(drop),
            fs::set_permissions(&path, Permissions::from_mode(0o600)),
            fs::rename(&path, node.at("moved.log")),
            fs::remove_file(&path),
        ];
        let refusals = refusals.map(|refusal| refusal.map_err(|error| error.kind()));
        assert_eq!(refusals, [Err(ErrorKind::ReadOnlyFilesystem); 4], "{name}");
    }
    assert_eq!(node.read("file"), "right\n");
    fs::write(second.join("elsewhere"), "goes on").unwrap();
    assert_fails_with(&export(&node), "another command is exporting it");
    drop(paused);
    node.write("after-kill", "kept");

    let paused = PausedExport::start(&lab, &node);
    sh(
        &lab.path(""),
        "echo wrong | tee .cellfs-export-*.files/file",
    );
    assert_fails_with(&paused.resume(), "file: the exported entry differs");
    assert_still_a_folder(&node);

    // The new process takes writes that the paused export lacks.
    let paused = PausedExport::start(&lab, &node);
    let node = node.stop().start();
    node.write("after-restart", "kept");
    assert_fails_with(&paused.resume(), "has restarted");
    assert!(export(&node).status.success());
    assert_moved_out(node.state(), node.dir());
    assert_eq!(
        [node.read("after-kill"), node.read("after-restart")],
        ["kept"; 2]
    );
}

#[needs::fuse]
#[needs::programs("sqlite3", "prlimit")]
#[test]
fn a_change_that_cannot_be_committed_keeps_the_folder() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    let in_both = |statements: &str| {
        let other = node.at("other.db");
        format!("attach '{}' as o; {statements}", text(&other))
    };
    let query = |statements: &str| sqlite(&node.at("app.db"), &in_both(statements));
    query("create table t(x); create table o.t(x); insert into o.t values(zeroblob(300000))");
    node.cli(&["sync"]);

    // The program dies after it has written one of the two databases.
    let mut crash = Command::new("prlimit");
    crash.args(["--fsize=200000", "--core=0"]);
    crash.arg(harness::tool("sqlite3")).arg(node.at("app.db"));
    crash.arg(in_both(
        "begin; insert into main.t values(1); insert into o.t values(zeroblob(9000)); commit",
    ));
    assert_eq!(crash.status().unwrap().code(), None);
    assert_fails_with(&export(&node), "attached databases is unfinished");
    assert_still_a_folder(&node);

    let count = "select count(*), (select count(*) from o.t) from main.t";
    assert_eq!(query(count), "0|1");
    node.cli(&["umount", "--export", text(node.dir())]);
    assert_moved_out(node.state(), node.dir());
    assert_eq!(query(count), "0|1");
}

#[needs::fuse]
#[test]
fn the_note_of_an_unmounted_folder_is_not_kept() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    node.write("file", "current");
    for (name, mode) in [("own", 0o444), ("edited", 0o644)] {
        let dir = lab.mount_point(name);
        let note = dir.join(UNMOUNTED_NOTE);
        fs::write(&note, name).unwrap();
        fs::set_permissions(&note, Permissions::from_mode(mode)).unwrap();
        node.cli(&["mount", text(&dir)]);
        node.cli(&["umount", "--export", text(&dir)]);
        assert!(dir.join("file").exists() && !note.exists());
    }
    assert!(!lab.path("own.before-export").exists());
    let kept = lab.path("edited.before-export").join(UNMOUNTED_NOTE);
    assert_eq!(read(kept), "edited");
}

/// Kills an export at each of its calls of these kinds, and repeats it.
fn sweep_kills(kinds: &[&str]) {
    let lab = TestCluster::new();
    let node = lab.first("a");
    node.write("file", "current");
    node.cli(&["umount", text(node.dir())]);
    for (index, calls) in kinds.iter().enumerate() {
        for number in 1.. {
            let parent = lab.dir(&format!("{index}-{number}"));
            let dir = lab.mount_point(&format!("{index}-{number}/folder"));
            fs::write(dir.join("original"), "hidden").unwrap();
            node.cli(&["mount", text(&dir)]);
            let args = ["umount", "--export", text(&dir)];
            let injection = format!("{calls}:signal=KILL:when={number}");
            let first = signal_at_call(&node, &injection, &lab.path("trace"), &args)
                .output()
                .unwrap();
            if first.status.success() {
                assert!(number > 1, "the export makes no call {calls}");
                break;
            }
            assert_eq!(first.status.code(), None, "{first:?}");

            // The user goes on working wherever the files are, in the folder or in the plain directory.
            let has_files = dir.join("file").exists();
            let work = format!("after {injection}");
            if has_files {
                fs::write(dir.join("work"), &work).unwrap();
            }
            let second = node.try_cli(&args);
            if !second.status.success() {
                // Only the empty work area and the message were left to do.
                assert_fails_with(&second, "plain files already");
                list_work_areas(&parent)
                    .iter()
                    .for_each(|area| fs::remove_dir_all(area).unwrap());
            }
            assert_moved_out(node.state(), &dir);
            assert_eq!(read(dir.join("file")), "current", "{injection}");
            assert!(!has_files || read(dir.join("work")) == work, "{injection}");
            assert_eq!(read(parent.join("folder.before-export/original")), "hidden");
            assert_eq!(fs::read_dir(&parent).unwrap().count(), 2, "{injection}");
        }
    }
}

#[needs::fuse]
#[test]
fn an_export_can_be_repeated_after_a_kill_at_each_rename() {
    sweep_kills(&["/^rename(at)?$"]);
}

#[slow]
#[needs::fuse]
#[test]
fn an_export_can_be_repeated_after_a_kill_at_any_other_step() {
    sweep_kills(&["/^mkdir", "/^unlink", "fsync", "flock", "connect"]);
}

#[needs::fuse]
#[test]
fn an_export_that_a_later_mount_has_hidden_is_made_again() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    node.write("file", "old");
    let args = ["umount", "--export", text(node.dir())];
    // The first sync follows the mark of the verified export, and the second one follows its rename.
    let killed =
        signal_at_call(&node, "fsync:signal=KILL:when=2", &lab.path("trace"), &args).output();
    assert_eq!(killed.unwrap().status.code(), None);
    assert!(!is_mounted(node.dir()) && node.has("file", "old"));

    node.cli(&["mount"]);
    node.write("file", "new");
    node.cli(&["umount", text(node.dir())]);
    node.cli(&args);
    assert_eq!(node.read("file"), "new");
    assert_eq!(read(lab.path("a.mnt.before-export/file")), "old");
}

#[needs::fuse]
#[test]
fn the_dead_folder_of_a_killed_node_is_exported_with_its_uncommitted_writes() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    let mut file = File::create(node.at("open")).unwrap();
    file.write_all(b"synced").unwrap();
    file.sync_all().unwrap();
    let setup = node.kill();
    drop(file);

    let output = cellfs(&setup.state, &["umount", "--export", text(&setup.dir)]);
    assert!(output.status.success(), "{output:?}");
    assert_moved_out(&setup.state, &setup.dir);
    assert_eq!(read(setup.dir.join("open")), "synced");
}

#[needs::fuse]
#[test]
fn a_place_that_cannot_take_the_files_is_refused_beforehand() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    sh(
        node.dir(),
        "seq 900000 > large; truncate -s 40M hole; mkdir inner",
    );
    let export = |dir: &Path| node.try_cli(&["umount", "--export", text(dir)]);

    let disk = mount_small_disk(&lab, "disk");
    node.cli(&["mount", text(&disk)]);
    assert_fails_with(&export(&disk), "also the mount point of a disk");
    node.cli(&["umount", text(&disk)]);

    let inner = mount_small_disk(&lab, "a.mnt/inner");
    assert_fails_with(&export(node.dir()), "is mounted inside it");
    run(Command::new("umount").arg(inner));
    assert_still_a_folder(&node);

    let cramped = lab.mount_point("disk/folder");
    node.cli(&["mount", text(&cramped)]);
    assert_fails_with(&export(&cramped), "has only 20");
    fs::remove_file(cramped.join("large")).unwrap();
    // Holes need no room.
    assert!(export(&cramped).status.success());
    assert_moved_out(node.state(), &cramped);
}

/// Returns a command of the current user, whose home is the test's directory.
fn run_at_home(lab: &TestCluster, args: &[&str]) -> Output {
    let mut command = Command::new(program());
    command.args(args).env_clear().env("HOME", lab.path(""));
    command.env("PATH", std::env::var_os("PATH").unwrap());
    command
        .current_dir("/")
        .stdin(Stdio::null())
        .output()
        .unwrap()
}

fn export_all_cells_of_a_user() {
    let lab = TestCluster::new();
    let [default, trip] = [("a", "cellfs"), ("b", "cellfs-cells/trip")].map(|(name, state)| {
        let mut setup = lab.node(name);
        setup.state = lab.dir(".local/state").join(state);
        setup.start()
    });
    default.write("diary", "private");
    trip.write("plan", "shared");
    // The other cell has had this directory before, and remembers it too.
    let reused = lab.mount_point("locked/reused");
    trip.cli(&["mount", text(&reused)]);
    trip.cli(&["umount", text(&reused)]);
    let mounted = run_at_home(
        &lab,
        &[
            "mount",
            text(&reused),
            "--cell",
            "default",
            "--volume",
            "cell",
        ],
    );
    assert!(mounted.status.success(), "{mounted:?}");
    let drop_in = lab
        .dir(".config/systemd/user/cellfs.service.d")
        .join("folders.conf");
    let commands = format!(
        "# Written by `cellfs service enable`, which replaces this file.\n\
         ExecStart=\"/bin/cellfs\" mount -f --state \"/s\" --volume=cell -o rw \"{}\"\n",
        text(default.dir())
    );
    fs::write(&drop_in, commands).unwrap();

    sh(&lab.path(""), "chmod 555 locked");
    assert_fails_with(
        &run_at_home(&lab, &["umount", "--export", text(&reused)]),
        "takes no new entry",
    );
    assert!(is_mounted(&reused));
    sh(&lab.path(""), "chmod 755 locked");

    let output = run_at_home(&lab, &["umount", "--all", "--export"]);
    assert!(output.status.success(), "{output:?}");
    assert_moved_out(default.state(), default.dir());
    assert_moved_out(trip.state(), trip.dir());
    assert_eq!(
        [default.read("diary"), read(reused.join("diary"))],
        ["private"; 2]
    );
    assert_eq!(trip.read("plan"), "shared");
    assert!(read(drop_in).ends_with(" serve -f --state \"/s\" --volume=cell\n"));
    assert_fails_with(&run_at_home(&lab, &["mount"]), "no folder has been mounted");
    assert!(default.terminate() && trip.terminate());
}

#[needs::fuse]
#[test]
fn no_cell_and_no_service_brings_an_exported_folder_back() {
    as_ordinary_user(export_all_cells_of_a_user);
}

/// Starts two nodes, of which only the first stores the large files, and returns a plain directory with the same files.
fn start_with_absent_content(lab: &TestCluster) -> (RunningNode, RunningNode, PathBuf) {
    let desktop = lab.first("desktop");
    let laptop = lab
        .node("laptop")
        .join(&desktop.invite(1))
        .args(["--keep", "none"])
        .start();
    let plain = lab.dir("plain");
    sh(
        &plain,
        "seq 800000 > film; cp film same; echo small > small",
    );
    sh(
        &plain,
        &format!("cp -p film same small {}", text(desktop.dir())),
    );
    laptop.wait_for("small", "small\n");
    assert!(harness::tree::chunk_bytes(&laptop) < 1 << 20);
    (desktop, laptop, plain)
}

#[needs::fuse]
#[test]
fn leave_offers_plain_files_and_names_the_volumes_without_a_folder() {
    let lab = TestCluster::new();
    let (desktop, laptop, plain) = start_with_absent_content(&lab);
    let [work, idle] = ["work", "idle"].map(|name| {
        let dir = lab.mount_point(name);
        laptop.cli(&["mount", text(&dir), "--volume", name]);
        fs::write(dir.join("file"), name).unwrap();
        dir
    });
    laptop.cli(&["umount", text(&idle)]);
    desktop.cli(&["sync", "--level", "1"]);

    assert_fails_with(&laptop.try_cli(&["node", "leave", "--export"]), "--yes");
    let (code, screen) = laptop.cli_on_terminal("node leave", "y\nn\n");
    assert!(
        code == Some(1) && screen.contains("The volume idle is not mounted"),
        "{screen}"
    );
    assert_still_a_folder(&laptop);
    fs::remove_file(laptop.at("still-writable")).unwrap();

    // This kill leaves the first folder unmounted, and not yet replaced.
    let injection = "/^rename(at)?$:signal=KILL:when=3";
    let killed = signal_at_call(
        &laptop,
        injection,
        &lab.path("trace"),
        &["node", "leave", "--export", "--yes"],
    )
    .output();
    assert_eq!(killed.unwrap().status.code(), None);

    let (code, screen) = laptop.cli_on_terminal("node leave", "y\ny\n");
    assert!(
        code == Some(0) && screen.contains("has left the cell"),
        "{screen}"
    );
    assert_moved_out(laptop.state(), laptop.dir());
    assert_moved_out(laptop.state(), &work);
    assert_same(&plain, laptop.dir());
    assert_eq!(read(work.join("file")), "work");

    // The command that the screen has named works without the node.
    laptop.cli(&["umount", "--export", text(&idle)]);
    assert_eq!(read(idle.join("file")), "idle");
}

#[slow]
#[needs::fuse]
#[test]
fn content_that_no_member_can_send_keeps_the_folder() {
    let lab = TestCluster::new();
    let (desktop, laptop, plain) = start_with_absent_content(&lab);
    let stopped = desktop.stop();
    assert_fails_with(
        &laptop.try_cli(&["node", "leave", "--export", "--force"]),
        "start a machine that has this file",
    );
    assert_still_a_folder(&laptop);
    fs::remove_file(laptop.at("still-writable")).unwrap();

    let desktop = stopped.start();
    desktop.write("small", "again");
    laptop.wait_for("small", "again");
    sh(&plain, &format!("cp -p {} .", text(&desktop.at("small"))));
    let output = export(&laptop);
    assert!(output.status.success(), "{output:?}");
    assert_same(&plain, laptop.dir());
}
