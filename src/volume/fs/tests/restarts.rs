//! Deletions and open files across restarts in place, stops and crashes.

use super::identity::{assert_files, meet};
use super::*;
use crate::CacheInvalidator;
use crate::inodes::inode_table::CacheInvalidation;
use crate::inodes::locks::{FileLock, LockFamily};

/// Opens the volume in `dir` as the next process does, up to the moment before it takes the mounts over.
fn take_over(old: &VolumeFs, dir: &Path, node: u8) -> VolumeFs {
    let frozen = old.volume().freeze().unwrap();
    let handed = dir.with_extension("handed");
    copy_state(dir, &handed);
    // The next process knows the local files by their inode numbers.
    let local = dir.join(crate::local::LOCAL_DIR);
    if local.exists() {
        let status = Command::new("cp")
            .arg("-alf")
            .args([&local, &handed])
            .status();
        assert!(status.unwrap().success());
    }
    drop(frozen);
    old.volume().stop().unwrap();
    std::fs::remove_dir_all(dir).unwrap();
    std::fs::rename(handed, dir).unwrap();
    fs(&open_volume(dir, node, VolumeStart::TakeOver))
}

/// Restarts a node in place, so that its programs keep their inodes and locks.
pub(super) fn restart_in_place(old: &VolumeFs, dir: &Path, node: u8) -> VolumeFs {
    let locks = old.list_locks();
    let new = take_over(old, dir, node);
    new.restore_locks(&locks);
    new
}

fn copy_state(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-a").args([from, to]).status();
    assert!(status.unwrap().success());
}

fn start_nodes<const COUNT: usize>(dir: &Path) -> [VolumeFs; COUNT] {
    std::array::from_fn(|index| {
        let node = u8::try_from(index + 1).unwrap();
        fs(&volume(&dir.join(node.to_string()), node))
    })
}

fn stop_nodes(nodes: &[&VolumeFs]) {
    for node in nodes {
        node.volume().stop().unwrap();
    }
}

/// Commits the writes of one node, and sends them to another.
fn send(from: &VolumeFs, to: &VolumeFs) {
    from.volume().flush_all().unwrap();
    pull(from.volume(), to.volume());
}

fn open_for_writing(f: &VolumeFs, path: &str) -> InodeNumber {
    let ino = walk(f, path);
    f.open(ino, true, false).unwrap();
    ino
}

fn shared_lock(f: &VolumeFs) -> FileLock {
    FileLock {
        family: LockFamily::Range,
        owner: 1,
        start: 0x4000_0002,
        end: 0x4000_01ff,
        is_exclusive: false,
        pid: 1,
        handle: f.lock_handle(1),
    }
}

/// Opens `db` and its log as SQLite does in WAL mode, and returns the log.
fn connect(f: &VolumeFs) -> InodeNumber {
    f.restore_locks(&[(open_for_writing(f, "db"), shared_lock(f))]);
    open_for_writing(f, "db-wal")
}

fn create_database(f: &VolumeFs) {
    put(f, "db", "\0pages");
    put(f, "db-wal", "\0log 1");
}

/// Deletes the log, and ends the connection.
fn disconnect(f: &VolumeFs, log: InodeNumber) {
    let database = walk(f, "db");
    f.write(database, 0, b"\0newer").unwrap();
    f.release(log, true);
    f.unlink(ROOT_INO, b"db-wal").unwrap();
    f.unlock_owner(database, 1);
    f.release(database, true);
    f.volume().flush_all().unwrap();
}

#[test]
fn a_log_that_a_reader_has_deleted_and_the_writer_has_brought_back_ends_after_restarts() {
    for restarts in 0..3 {
        let dir = tempfile::tempdir().unwrap();
        let [mut writer, reader] = start_nodes(dir.path());
        create_database(&writer);
        meet(&writer, &reader);
        let log = connect(&writer);
        reader.unlink(ROOT_INO, b"db-wal").unwrap();
        send(&reader, &writer);
        writer.write(log, 0, b"\0log 2").unwrap();
        writer.volume().flush_all().unwrap();

        for _ in 0..restarts {
            writer = restart_in_place(&writer, &dir.path().join("1"), 1);
        }
        disconnect(&writer, log);
        assert_files(&writer, &writer, &[("db", "\0newer")]);
        stop_nodes(&[&writer, &reader]);
    }
}

#[test]
fn a_database_keeps_its_log_until_the_next_process_has_the_locks() {
    let dir = tempfile::tempdir().unwrap();
    let [writer, reader] = start_nodes(dir.path());
    create_database(&writer);
    meet(&writer, &reader);
    let log = connect(&writer);

    let locks = writer.list_locks();
    let writer = take_over(&writer, &dir.path().join("1"), 1);
    reader.unlink(ROOT_INO, b"db-wal").unwrap();
    send(&reader, &writer);
    writer.restore_locks(&locks);
    assert_eq!(walk(&writer, "db-wal"), log);

    disconnect(&writer, log);
    put(&reader, "other", "");
    meet(&writer, &reader);
    assert_files(&writer, &reader, &[("db", "\0newer"), ("other", "")]);
    stop_nodes(&[&writer, &reader]);
}

/// The program keeps its lock and never syncs, so only its journal tells that the transaction has ended.
#[test]
fn a_journal_from_before_a_restart_covers_the_rest_of_its_transaction() {
    let dir = tempfile::tempdir().unwrap();
    let [writer, reader] = start_nodes(dir.path());
    put(&writer, "db", "\0pages");
    put(&writer, "db-journal", "earlier pages");
    meet(&writer, &reader);
    let [database, journal] = ["db", "db-journal"].map(|name| open_for_writing(&writer, name));
    let exclusive = FileLock {
        start: 0x4000_0000,
        is_exclusive: true,
        ..shared_lock(&writer)
    };
    writer.restore_locks(&[(database, exclusive)]);

    let writer = restart_in_place(&writer, &dir.path().join("1"), 1);
    writer.write(database, 0, b"\0newer").unwrap();
    writer.write(journal, 0, &[0; 13]).unwrap();
    send(&writer, &reader);
    assert_eq!(tree_contents(&reader)["/db"].3, b"\0newer");
    stop_nodes(&[&writer, &reader]);
}

/// Deletes a file while an uncommitted change keeps its inode from matching the view.
fn change_and_delete(f: &VolumeFs, name: &str) {
    let folder = fs(f.volume());
    let name = name.to_owned();
    let done = f.volume().while_quiescent(move || {
        let set = SetAttr {
            mode: Some(0o600),
            ..SetAttr::default()
        };
        folder.setattr(walk(&folder, &name), set).unwrap();
        folder.unlink(ROOT_INO, name.as_bytes()).unwrap();
    });
    done.unwrap();
    f.volume().flush_all().unwrap();
}

#[test]
fn a_deletion_covers_a_move_from_before_a_stop_or_a_crash() {
    for crashes in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let home = dir.path().join("1");
        let [a, b] = start_nodes(dir.path());
        put(&a, "file", "text");
        meet(&a, &b);
        for (node, name) in [(&a, "earlier"), (&b, "later")] {
            let [from, to] = ["file", name].map(|at| RawFolderName::new(ROOT_INO, at.as_bytes()));
            node.rename(from, to, RenameMode::Replace).unwrap();
            node.volume().flush_all().unwrap();
            std::thread::sleep(Duration::from_millis(5));
        }
        meet(&a, &b);

        let a = if crashes {
            fs(&crash(a.volume(), &home, 1))
        } else {
            a.volume().stop().unwrap();
            drop(a);
            fs(&volume(&home, 1))
        };
        let a = restart_in_place(&a, &home, 1);
        change_and_delete(&a, "later");
        meet(&a, &b);
        assert_files(&a, &b, &[]);
        stop_nodes(&[&a, &b]);
    }
}

#[test]
fn a_deletion_spares_what_a_copy_of_the_node_has_written() {
    let dir = tempfile::tempdir().unwrap();
    let [original] = start_nodes(dir.path());
    create_database(&original);
    original.volume().flush_all().unwrap();
    let [home, backup] = ["1", "backup"].map(|name| dir.path().join(name));
    let target = backup.clone();
    let copied = original
        .volume()
        .while_quiescent(move || copy_state(&home, &target));
    copied.unwrap();
    put(&original, "db-wal", "\0unseen");

    let restored = fs(&volume(&backup, 1));
    let log = connect(&restored);
    send(&original, &restored);
    let restored = restart_in_place(&restored, &backup, 1);
    assert_eq!(get(&restored, "db-wal"), "\0log 1");
    disconnect(&restored, log);
    let files = tree_contents(&restored);
    assert!(
        files.values().any(|file| file.3 == b"\0unseen"),
        "{files:?}"
    );
    stop_nodes(&[&original, &restored]);
}

#[test]
fn the_lock_file_of_a_store_stays_until_it_is_closed_or_the_data_changes() {
    let stores = [
        ("data.mdb", "lock.mdb"),
        ("mail.lmdb", "mail.lmdb-lock"),
        ("declared.kv", "declared.kv-shm"),
    ];
    for (data, lock) in stores {
        for changes_data in [false, true] {
            eprintln!("{lock}, the data changes: {changes_data}");
            let dir = tempfile::tempdir().unwrap();
            let [server, reader] = start_nodes(dir.path());
            put(&server, ".gitattributes", "*.kv store");
            put(&server, data, "\0data");
            put(&server, lock, "\0server");
            meet(&server, &reader);
            server.open(walk(&server, data), false, false).unwrap();
            let held = open_for_writing(&server, lock);

            put(&reader, lock, "\0reader");
            send(&reader, &server);
            assert_eq!(walk(&server, lock), held);
            let server = restart_in_place(&server, &dir.path().join("1"), 1);
            server.volume().flush_all().unwrap();
            assert_eq!(walk(&server, lock), held);

            if changes_data {
                put(&reader, data, "\0other data");
                send(&reader, &server);
            } else {
                server.release(held, true);
                server.volume().flush_all().unwrap();
            }
            assert_eq!(get(&server, lock), "\0reader");
            stop_nodes(&[&server, &reader]);
        }
    }
}

#[test]
fn the_logs_in_a_subdirectory_of_rocksdb_are_replicated() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b] = start_nodes(dir.path());
    let a = fs_of_this_user(a.volume());
    put(&a, ".cellfsignore", "*.log");
    let owner = CallerCredentials {
        uid: rustix::process::geteuid().as_raw(),
        gid: rustix::process::getegid().as_raw(),
        umask: 0,
    };
    let paths = "db db/wal db/WAL db/wal_dir db/other wal";
    for path in paths.split(' ') {
        let (parent, name) = split(path);
        let made = a.mkdir(walk(&a, parent), name.as_bytes(), 0o755, owner);
        made.unwrap();
    }
    put(&a, "db/CURRENT", "MANIFEST-000001\n");
    for path in paths.split(' ') {
        let log = a.create(walk(&a, path), b"000003.log", 0o644, owner);
        a.release(log.unwrap().ino, true);
    }
    send(&a, &b);

    let has_log = |path: &&str| b.lookup(walk(&b, path), b"000003.log").unwrap().is_some();
    let replicated = Vec::from_iter(paths.split(' ').filter(has_log));
    assert_eq!(replicated, ["db", "db/wal", "db/WAL", "db/wal_dir"]);
    stop_nodes(&[&a, &b]);
}

/// A mount whose kernel never gets to process an invalidation.
#[derive(Default)]
struct StalledMount(Mutex<Vec<CacheInvalidation>>);

impl CacheInvalidator for StalledMount {
    fn invalidate(&self, stale: &[CacheInvalidation]) {
        self.0.lock().unwrap().extend_from_slice(stale);
    }

    fn list_unsent(&self) -> Vec<CacheInvalidation> {
        self.0.lock().unwrap().clone()
    }
}

#[test]
fn a_mount_learns_of_the_names_that_arrive_just_before_and_during_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b] = start_nodes(dir.path());
    a.volume().mounts.add(1, Arc::<StalledMount>::default());
    put(&b, "before", "text");
    send(&b, &a);
    let a = take_over(&a, &dir.path().join("1"), 1);
    put(&b, "during", "text");
    send(&b, &a);

    let list_names = |mount_id| {
        let mount = Arc::<StalledMount>::default();
        a.volume().mounts.add(mount_id, mount.clone());
        let notices = mount.list_unsent().into_iter();
        Vec::from_iter(notices.filter_map(|notice| match notice {
            CacheInvalidation::Entry { name, .. } => Some(name.to_string()),
            _ => None,
        }))
    };
    assert_eq!(list_names(1), ["before", "during"]);
    a.volume().end_take_over();
    assert!(list_names(2).is_empty());
    stop_nodes(&[&a, &b]);
}

#[test]
fn a_lock_of_git_cannot_replace_a_ref_that_a_merge_has_changed_meanwhile() {
    let own = ".git/refs/main";
    let other = ".git/refs/other";
    // Without a restart, the merge goes ahead once its patience ends.
    for (restarts, changed) in [(true, own), (true, other), (false, own), (false, other)] {
        let dir = tempfile::tempdir().unwrap();
        let [mut a, b] = start_nodes(dir.path());
        let git_dir = a.mkdir(ROOT_INO, b".git", 0o755, ME).unwrap().ino;
        a.mkdir(git_dir, b"objects", 0o755, ME).unwrap();
        let refs = a.mkdir(git_dir, b"refs", 0o755, ME).unwrap().ino;
        put(&a, ".git/HEAD", "ref: refs/main\n");
        put(&a, own, "base");
        send(&a, &b);

        // The commit of this write comes while git has the lock, and is no change.
        if changed == other {
            a.volume().pause_commits();
            put(&a, own, "earlier");
        }
        let lock = a.create(refs, b"main.lock", 0o644, ME).unwrap().ino;
        a.write(lock, 0, b"local").unwrap();
        a.release(lock, true);
        if restarts {
            a = restart_in_place(&a, &dir.path().join("1"), 1);
        }
        put(&b, changed, "remote");
        send(&b, &a);

        let [from, to] =
            ["main.lock", "main"].map(|name| RawFolderName::new(refs, name.as_bytes()));
        let is_replaced = a.rename(from, to, RenameMode::Replace).is_ok();
        let expected = if changed == own { "remote" } else { "local" };
        assert_eq!((is_replaced, &*get(&a, own)), (changed != own, expected));
        stop_nodes(&[&a, &b]);
    }
}
