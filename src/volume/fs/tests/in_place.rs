//! Tests of writes that change a large file in its container.

use std::cell::Cell;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;

use cellfs_storage::chunk::{ChunkedFile, cut};
use testkit::{SeededRng, noise};

use super::containers::{try_passthrough, write_at};
use super::large::{TEST_THRESHOLD, bytes, connect_fetcher, head, is_contained, put_bytes, soon};
use super::*;
use crate::inodes::inode::InodeContent;
use crate::large::hashing::PassLimits;
use crate::large::in_place::in_place_bytes_min;

/// A volume with the file `big` in a container.
struct ContainedFile {
    dir: tempfile::TempDir,
    volume: Arc<Volume>,
    content: Vec<u8>,
    /// The manifest heads of the committed versions, with their content.
    versions: Vec<(Oid, Vec<u8>)>,
}

impl ContainedFile {
    fn new(seed: u64) -> Self {
        ABOVE.set(TEST_THRESHOLD);
        let dir = tempfile::tempdir().unwrap();
        let volume = volume(&dir.path().join("v"), 1);
        let content = noise(
            seed,
            usize::try_from(in_place_bytes_min()).unwrap() + 100_000,
        );
        volume.pause_commits();
        put_bytes(&fs(&volume), "big", &content);
        let mut file = Self {
            dir,
            volume,
            content,
            versions: Vec::new(),
        };
        file.commit();
        file
    }

    fn home(&self) -> PathBuf {
        self.dir.path().join("v")
    }

    fn commit(&mut self) {
        self.volume.flush_all().unwrap();
        self.versions
            .push((head(&self.volume, "big"), self.content.clone()));
    }

    fn restart(&mut self) {
        self.volume.stop().unwrap();
        self.volume = volume(&self.home(), 1);
        self.volume.pause_commits();
    }

    fn write(&mut self, at: usize, new: &[u8]) {
        write_at(&fs(&self.volume), "big", at as u64, new);
        self.note_write(at, new);
    }

    fn note_write(&mut self, at: usize, new: &[u8]) {
        self.content
            .resize(self.content.len().max(at + new.len()), 0);
        self.content[at..at + new.len()].copy_from_slice(new);
    }

    fn container_path(&self, version: usize) -> PathBuf {
        let head = self.volume.large.manifest_head(&self.versions[version].0);
        self.home()
            .join(format!("chunks/containers/{}.data", head.unwrap().sha256))
    }

    /// Returns whether the file's content is in the container of its first version.
    fn is_in_first_container(&self) -> bool {
        let ino = walk(&fs(&self.volume), "big");
        let data = self.volume.lock().inode(ino).unwrap().data.clone();
        let container = self
            .container_path(0)
            .metadata()
            .map(|metadata| metadata.ino())
            .ok();
        matches!(data, InodeContent::Overlay(overlay) if Some(overlay.metadata().unwrap().ino()) == container)
    }

    fn damage(&self, at: u64) {
        let file = std::fs::File::options()
            .write(true)
            .open(self.container_path(0));
        file.unwrap().write_all_at(b"rot", at).unwrap();
    }

    fn check(&self, what: &str) {
        assert!(bytes(&fs(&self.volume), "big") == self.content, "{what}");
        for (index, (id, content)) in self.versions.iter().enumerate() {
            let id = *id;
            let len = content.len() as u64;
            let chunked = true;
            let stored = InodeContent::Blob { id, len, chunked };
            let found = self.volume.contents.read(&stored, 0, u32::MAX);
            assert!(found.unwrap() == *content, "{what}: version {index}");
        }
        let scrub = self.volume.chunks().unwrap().scrub(u64::MAX).unwrap();
        assert_eq!(scrub.damaged, [], "{what}");
    }
}

#[test]
fn the_first_change_copies_only_the_chunks_that_it_touches() {
    for has_restarted in [false, true] {
        let mut file = ContainedFile::new(1);
        if has_restarted {
            file.restart();
        }
        file.write(2_000_000, b"change");
        assert!(file.is_in_first_container());
        assert!(file.volume.chunks().unwrap().stats().live_bytes < 1 << 21);
        file.commit();
        file.check("committed");
        // A stop turns the file into the container of the new version.
        file.restart();
        assert!(!file.container_path(0).exists() && file.container_path(1).exists());
        assert!(file.volume.chunks().unwrap().stats().live_bytes < 3 << 20);
        file.check("restarted");
        file.volume.stop().unwrap();
    }
}

#[test]
fn a_container_with_a_reader_or_a_further_link_is_copied() {
    for has_reader in [false, true] {
        let mut file = ContainedFile::new(2);
        file.restart();
        let path = file.container_path(0);
        let backup = file.dir.path().join("backup");
        let reader = if has_reader {
            let head = file
                .volume
                .large
                .manifest_head(&file.versions[0].0)
                .unwrap();
            let found = file.volume.chunks().unwrap().container(&head.sha256);
            found.unwrap().unwrap().file
        } else {
            std::fs::hard_link(&path, &backup).unwrap();
            std::fs::File::open(backup).unwrap()
        };
        file.write(0, b"change");
        let mut start = [0; 6];
        reader.read_exact_at(&mut start, 0).unwrap();
        assert_eq!(start, file.versions[0].1[..6]);
        file.volume.stop().unwrap();
    }
}

#[test]
fn the_container_is_restored_when_the_changed_file_is_deleted() {
    let mut file = ContainedFile::new(3);
    file.restart();
    file.write(2_000_000, b"secret");
    assert!(file.is_in_first_container());
    let folder = fs(&file.volume);
    let ino = walk(&fs(&file.volume), "big");
    folder.unlink(ROOT_INO, b"big").unwrap();
    folder.forget(ino, u64::MAX);
    file.volume.flush_all().unwrap();
    soon("the old bytes", || {
        file.volume.contents.sweep_overlays();
        std::fs::read(file.container_path(0)).unwrap() == file.versions[0].1
    });
    file.volume.stop().unwrap();
}

#[test]
fn damage_in_the_container_reaches_no_new_version() {
    let mut file = ContainedFile::new(4);
    let peer = volume(&file.dir.path().join("peer"), 2);
    pull(&file.volume, &peer);
    file.restart();
    connect_fetcher(&peer, &file.volume);
    // One place is in the chunk that is written, and one is far from it.
    file.damage(2_000_010);
    file.damage(4_000_000);
    file.write(2_000_000, b"change");
    file.commit();
    file.check("repaired");
    assert_eq!(file.volume.warnings().lines(), [""; 0]);
    file.volume.stop().unwrap();
    peer.stop().unwrap();
}

#[test]
fn damage_without_another_copy_refuses_a_write_to_that_chunk_and_every_copy() {
    for (at, has_reader) in [(3_999_999, false), (3_999_999, true), (0, true)] {
        let mut file = ContainedFile::new(5);
        file.restart();
        let folder = fs(&file.volume);
        let ino = walk(&fs(&file.volume), "big");
        // The first read would find earlier damage.
        folder.read(ino, 0, 1).unwrap();
        let _reader = has_reader.then(|| try_passthrough(&folder, ino, false).unwrap());
        file.damage(4_000_000);
        for _attempt in 0..2 {
            assert!(folder.write(ino, at, b"change").is_err(), "{at}");
        }
        file.volume.flush_all().unwrap();
        assert_eq!(head(&file.volume, "big"), file.versions[0].0);
        file.volume.stop().unwrap();
    }
}

#[test]
fn damage_elsewhere_holds_back_only_that_file_until_a_copy_is_there() {
    for crashes in [false, true] {
        let mut file = ContainedFile::new(6);
        let peer = volume(&file.dir.path().join("peer"), 2);
        pull(&file.volume, &peer);
        file.damage(4_000_000);
        file.write(0, b"change");
        put_bytes(&fs(&file.volume), "other", b"other");
        let error = file.volume.flush_all().unwrap_err().to_string();
        assert!(
            error.contains("big") && error.contains("damaged"),
            "{error}"
        );
        assert_eq!(
            (head(&file.volume, "big"), file.volume.dirty()),
            (file.versions[0].0, 1)
        );
        assert_eq!(file.volume.warnings().lines().len(), 1);

        if crashes {
            file.volume = crash(&file.volume, &file.home(), 1);
            assert_eq!(head(&file.volume, "big"), file.versions[0].0);
            soon("the file is reported", || {
                file.volume.kept_aside().is_some()
            });
            let (aside, count) = file.volume.kept_aside().unwrap();
            let kept = std::fs::read_dir(aside).unwrap().next().unwrap().unwrap();
            assert!(count == 1 && std::fs::read(kept.path()).unwrap().starts_with(b"change"));
        } else {
            connect_fetcher(&peer, &file.volume);
            file.commit();
            file.check("repaired");
            assert_eq!(file.volume.warnings().lines(), [""; 0]);
        }
        file.volume.stop().unwrap();
        peer.stop().unwrap();
    }
}

fn count_bytes_read_by_this_thread() -> u64 {
    let counts = std::fs::read_to_string("/proc/thread-self/io").unwrap();
    counts.split_whitespace().nth(1).unwrap().parse().unwrap()
}

#[test]
fn a_write_does_not_read_the_whole_file() {
    let mut file = ContainedFile::new(7);
    file.write(file.content.len(), &noise(8, 30 << 20));
    file.restart();
    let before = count_bytes_read_by_this_thread();
    file.write(2_000_000, b"change");
    file.write(file.content.len(), b"appended");
    let read = count_bytes_read_by_this_thread() - before;
    assert!(read < 10 << 20, "{read}");
    file.volume.stop().unwrap();
}

#[test]
fn a_growing_file_is_stored_once_and_may_be_overwritten_later() {
    let mut file = ContainedFile::new(9);
    let folder = fs(&file.volume);
    let ino = walk(&folder, "big");
    folder.open(ino, true, false).unwrap();
    for part in 0..3 {
        file.write(file.content.len(), &noise(part, 3 << 20));
        file.commit();
    }
    // Only the last chunk of each earlier version is in a pack.
    let stats = file.volume.chunks().unwrap().stats();
    assert!(
        stats.containers == 1 && stats.live_bytes + stats.dead_bytes < 3 << 20,
        "{stats:?}"
    );
    file.write(0, b"header");
    folder.release(ino, true);
    file.commit();
    file.check("overwritten");
    file.volume.stop().unwrap();
}

#[test]
fn passthrough_is_for_images_and_for_files_that_had_many_writes() {
    let mut file = ContainedFile::new(10);
    let is_passed_through = |file: &mut ContainedFile, name| {
        let folder = fs(&file.volume);
        let ino = walk(&folder, name);
        let overlay = try_passthrough(&folder, ino, true);
        folder.release(ino, true);
        overlay.is_some()
    };
    assert!(!is_passed_through(&mut file, "big"));
    put_bytes(
        &fs(&file.volume),
        "guest.img",
        &noise(11, file.content.len()),
    );
    file.commit();
    assert!(is_passed_through(&mut file, "guest.img"));

    let folder = fs(&file.volume);
    let ino = walk(&folder, "big");
    folder.open(ino, true, false).unwrap();
    for at in 0..40 {
        folder.write(ino, at * 10, b"x").unwrap();
    }
    folder.release(ino, true);
    assert!(is_passed_through(&mut file, "big"));
    file.volume.stop().unwrap();
}

#[test]
fn random_changes_and_crashes_keep_every_version() {
    let mut in_place = 0;
    for seed in 0..random_ops::env_number("CELLFS_TEST_IN_PLACE_SEEDS", 6) {
        let mut file = ContainedFile::new(seed);
        let mut random = SeededRng::new(seed);
        for step in 0..14 {
            let folder = fs(&file.volume);
            let len = file.content.len();
            let ino = walk(&folder, "big");
            let at = random.below(len);
            let new = noise(
                seed * 100 + step,
                1 + random.below(400_000).min(len - at - 1),
            );
            let choice = if step == 0 { 15 } else { random.below(16) };
            match choice {
                0 => file.write(len - 10, &new),
                1 => {
                    let size = Some(len as u64 - 1000);
                    let set = SetAttr {
                        size,
                        ..SetAttr::default()
                    };
                    folder.setattr(ino, set).unwrap();
                    file.content.truncate(len - 1000);
                }
                2 => {
                    folder.open(ino, true, false).unwrap();
                    folder
                        .allocate(ino, PUNCH, at as u64, new.len() as u64)
                        .unwrap();
                    folder.release(ino, true);
                    file.note_write(at, &vec![0; new.len()]);
                }
                3 => {
                    let id = file.volume.lock().inode(ino).unwrap().id();
                    for _ in 0..40 {
                        file.volume.large.write_counts.note_write(id, 1, 1);
                    }
                    let overlay = try_passthrough(&folder, ino, true).unwrap();
                    overlay
                        .writer()
                        .unwrap()
                        .write_all_at(&new, at as u64)
                        .unwrap();
                    folder.release(ino, true);
                    file.note_write(at, &new);
                }
                // The first version returns.
                4 if len == file.versions[0].1.len() => {
                    let old = file.versions[0].1.clone();
                    let now = file.content.clone();
                    let parts = (0..).step_by(1 << 16).zip(old.chunks(1 << 16));
                    for (at, part) in parts.filter(|(at, part)| !now[*at..].starts_with(part)) {
                        file.write(at, part);
                    }
                }
                5 | 6 => file.commit(),
                10 => file.write(len, &new),
                7 => file.restart(),
                8 | 9 => {
                    folder.fsync(ino).unwrap();
                    file.volume = crash(&file.volume, &file.home(), 1);
                    file.volume.pause_commits();
                }
                _ => {
                    file.write(at, &new);
                    in_place += usize::from(file.is_in_first_container());
                }
            }
            file.check(&format!("seed {seed}, step {step}, choice {choice}"));
        }
        file.restart();
        assert!(is_contained(&file.volume, walk(&fs(&file.volume), "big")));
        file.check(&format!("seed {seed}"));
        file.volume.stop().unwrap();
    }
    assert!(in_place >= 6, "{in_place}");
}

/// Stores the chunks of the edited file, and runs `meanwhile` when the pass has begun.
fn pass_beside(file: &ContainedFile, meanwhile: impl FnOnce()) -> ChunkedFile {
    let ino = walk(&fs(&file.volume), "big");
    let data = file.volume.lock().inode(ino).unwrap().data.clone();
    let meanwhile = Cell::new(Some(meanwhile));
    let should_continue = || {
        if let Some(meanwhile) = meanwhile.take() {
            meanwhile();
        }
        true
    };
    let limits = PassLimits::in_background(&should_continue);
    file.volume
        .large
        .store_chunks(data.overlay().unwrap(), limits)
        .unwrap()
        .expect("a whole state")
}

#[test]
fn a_pass_finds_the_state_in_which_it_has_begun() {
    let mut file = ContainedFile::new(9);
    file.write(4_500_000, b"first");
    let passed = pass_beside(&file, || {
        write_at(&fs(&file.volume), "big", 4_500_002, b"second");
        write_at(&fs(&file.volume), "big", 4_499_999, b"the third");
    });
    assert_eq!(
        passed,
        cut::chunk_bytes_into(&file.content, &mut |_, _| Ok(())).unwrap()
    );
    file.note_write(4_499_999, b"the third");
    file.commit();
    file.check("after the pass");
    file.volume.stop().unwrap();
}

#[test]
fn a_pass_does_not_take_a_write_by_passthrough_for_damage() {
    let mut file = ContainedFile::new(10);
    // A further link makes the writer take a copy, which can then be passed through.
    std::fs::hard_link(file.container_path(0), file.dir.path().join("link")).unwrap();
    file.write(0, b"first");
    pass_beside(&file, || {
        let f = fs(&file.volume);
        let ino = walk(&f, "big");
        let overlay = try_passthrough(&f, ino, true).unwrap();
        let writer = std::fs::File::options().write(true).open(overlay.path());
        writer.unwrap().write_all_at(b"second", 4_500_000).unwrap();
        f.release(ino, true);
    });
    file.note_write(4_500_000, b"second");
    file.commit();
    file.check("after the pass");
    file.volume.stop().unwrap();
}
