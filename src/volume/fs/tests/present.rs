//! Tests that clients without a mount see what programs have closed, and nothing half-written.

use std::io;
use std::os::unix::fs::FileExt;

use cellfs_base::path::VolumePath;
use cellfs_base::precondition::RequestConditions;
use cellfs_past::VolumeHistory;
use testkit::noise;

use super::large::{LEN, TEST_THRESHOLD, put_bytes, soon};
use super::*;
use crate::CloseSource;
use crate::fs::by_path::{self, EditRequest, NewContent, PathChange, PathEdit};
use crate::fs::history_tip;

/// A mount whose kernel has not delivered some closes yet.
struct LateMount {
    fs: VolumeFs,
    /// `None` makes the mount too busy to tell.
    closed: Mutex<Option<Vec<InodeNumber>>>,
}

impl CloseSource for LateMount {
    fn await_closes(&self, _: Instant) -> io::Result<()> {
        let mut closed = self.closed.lock().unwrap();
        for ino in closed.as_mut().ok_or(io::ErrorKind::TimedOut)?.drain(..) {
            self.fs.release(ino, true);
        }
        Ok(())
    }
}

impl LateMount {
    fn close(&self, ino: InodeNumber) {
        self.closed.lock().unwrap().as_mut().unwrap().push(ino);
    }

    /// Opens a file, replaces its content, and leaves it open.
    fn begin_rewrite(&self, at: &str, text: &str) -> InodeNumber {
        let ino = walk(&self.fs, at);
        self.fs.open(ino, true, true).unwrap();
        self.fs.write(ino, 0, text.as_bytes()).unwrap();
        ino
    }

    /// Returns the size that a client of the path is told.
    fn size(&self, at: &str) -> Option<u64> {
        let volume = self.fs.volume();
        let tip = history_tip(&volume.settled_view(&path(at)));
        let snapshot = VolumeHistory::new(volume.repo.clone()).current_snapshot(&tip);
        let entry = snapshot.find(&path(at)).unwrap()?;
        Some(snapshot.size(&entry).unwrap())
    }
}

fn path(text: &str) -> VolumePath {
    VolumePath::new(text.as_bytes()).unwrap()
}

/// Runs a test on a volume with the files `d/a` and `b` of one byte, and no background commits.
fn with_mount(test: impl FnOnce(&Arc<Volume>, &LateMount)) {
    ABOVE.set(TEST_THRESHOLD);
    let dir = tempfile::tempdir().unwrap();
    let v = volume(dir.path(), 1);
    let mount = Arc::new(LateMount {
        fs: fs(&v),
        closed: Mutex::new(Some(Vec::new())),
    });
    let source = Arc::downgrade(&mount);
    v.mounts.add_close_source(source);
    mount.fs.mkdir(ROOT_INO, b"d", 0o755, ME).unwrap();
    put(&mount.fs, "d/a", "1");
    put(&mount.fs, "b", "1");
    v.pause_commits();
    v.flush_all().unwrap();
    test(&v, &mount);
    v.stop().unwrap();
}

#[test]
fn a_late_close_counts_and_an_open_file_does_not() {
    with_mount(|v, mount| {
        let ino = mount.begin_rewrite("d/a", "22");
        // The file must not become due by age on a slow machine.
        let mut table = v.lock();
        let later = Instant::now() + Duration::from_secs(3600);
        table.uncommitted.set_first_write_time(ino, later);
        drop(table);
        assert_eq!(mount.size("d/a"), Some(1));
        mount.close(ino);
        assert!(v.view_if_settled(&path("d/a")).is_none());
        soon("a view", || v.view_if_settled(&path("b")).is_some());
        assert_eq!(mount.size("d/a"), Some(2));
    });
}

#[test]
fn open_files_count_as_closed_if_the_mount_cannot_tell() {
    with_mount(|_, mount| {
        mount.begin_rewrite("b", "22");
        *mount.closed.lock().unwrap() = None;
        assert_eq!(mount.size("b"), Some(2));
    });
}

#[test]
fn a_close_counts_although_another_program_goes_on_writing() {
    with_mount(|_, mount| {
        let ino = mount.begin_rewrite("b", "22");
        mount.fs.open(ino, true, false).unwrap();
        mount.fs.release(ino, true);
        mount.fs.write(ino, 2, b"3").unwrap();
        assert_eq!(mount.size("b"), Some(3));
    });
}

#[test]
fn a_close_counts_for_every_hard_link() {
    with_mount(|v, mount| {
        mount
            .fs
            .link(walk(&mount.fs, "d/a"), ROOT_INO, b"link")
            .unwrap();
        v.flush_all().unwrap();
        mount.close(mount.begin_rewrite("d/a", "22"));
        assert_eq!(mount.size("link"), Some(2));
    });
}

#[test]
fn a_fetch_has_a_late_close() {
    with_mount(|v, mount| {
        let before = v.publish_main().unwrap();
        mount.close(mount.begin_rewrite("b", "22"));
        assert_ne!(v.publish_main().unwrap(), before);
    });
}

#[test]
fn a_large_file_is_gone_from_the_name_that_it_left_before_hashing() {
    with_mount(|_, mount| {
        put_bytes(&mount.fs, "b", &noise(1, LEN));
        let from = RawFolderName::new(ROOT_INO, b"b");
        let to = RawFolderName::new(ROOT_INO, b"c");
        mount.fs.rename(from, to, RenameMode::Replace).unwrap();
        assert_eq!(mount.size("b"), None);
    });
}

#[test]
fn the_copy_of_a_directory_has_a_large_file_that_was_not_hashed_yet() {
    with_mount(|v, mount| {
        put_bytes(&mount.fs, "large", &noise(2, LEN));
        let from = RawFolderName::new(ROOT_INO, b"large");
        let to = RawFolderName::new(walk(&mount.fs, "d"), b"large");
        mount.fs.rename(from, to, RenameMode::Replace).unwrap();
        let copy = PathChange {
            path: path("d"),
            edit: PathEdit::Transfer {
                to: path("copy"),
                is_copy: true,
                overwrites: false,
            },
            conditions: RequestConditions::default(),
        };
        let request = EditRequest {
            changes: vec![(copy, NewContent::Bytes(Vec::new()))],
            author: "token".into(),
            is_confined: false,
        };
        by_path::edit(v, request).unwrap();
        assert_eq!(mount.size("copy/large"), Some(LEN as u64));
    });
}

#[test]
fn a_late_close_counts_for_writes_through_passthrough() {
    with_mount(|v, mount| {
        let ino = put_bytes(&mount.fs, "b", &noise(3, LEN));
        v.flush_all().unwrap();
        let access = OpenAccess {
            write: true,
            keeps_content: true,
            passthrough: true,
            is_supervised: false,
        };
        let OpenMode::Passthrough(overlay) = mount.fs.open_with_access(ino, access).unwrap() else {
            panic!("the file is not passed through");
        };
        let file = std::fs::File::options().write(true).open(overlay.path());
        file.unwrap().write_all_at(b"more", LEN as u64).unwrap();
        drop(overlay);
        mount.close(ino);
        assert!(v.view_if_settled(&path("b")).is_none());
        assert_eq!(mount.size("b"), Some(LEN as u64 + 4));
    });
}

#[test]
fn a_directory_with_a_waiting_temporary_file_is_not_empty() {
    with_mount(|v, mount| {
        put(&mount.fs, ".cellfsignore", "*.bak\n");
        mount.fs.mkdir(ROOT_INO, b"e", 0o755, ME).unwrap();
        v.flush_all().unwrap();
        put(&mount.fs, "e/x.bak.new", "22");
        let ino = walk(&mount.fs, "e/x.bak.new");
        assert!(v.lock().waiting.contains(ino));
        let deletion = PathChange {
            path: path("e"),
            edit: PathEdit::Delete {
                is_recursive: false,
            },
            conditions: RequestConditions::default(),
        };
        let request = EditRequest {
            changes: vec![(deletion, NewContent::Bytes(Vec::new()))],
            author: "token".into(),
            is_confined: false,
        };
        let refusal = by_path::edit(v, request).unwrap_err();
        assert_eq!(refusal.to_string(), "/e is not empty");
    });
}
