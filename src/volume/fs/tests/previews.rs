//! Tests of previews: a small change of a large file appears on a peer before its commit.

use cellfs_storage::chunk::manifest;
use cellfs_storage::chunk::patch::{BytePatch, PATCHES_BYTES_MAX};
use testkit::{SeededRng, noise};

use super::containers::write_at;
use super::large::{LEN, TEST_THRESHOLD, bytes, connect_fetcher, put_bytes};
use super::*;
use crate::inodes::preview_table::FilePreview;

/// Two nodes with the large file `big`. The author commits only on request.
struct PreviewPair {
    author: Arc<Volume>,
    peer: Arc<Volume>,
    content: Vec<u8>,
    dir: tempfile::TempDir,
}

impl PreviewPair {
    fn new() -> Self {
        ABOVE.set(TEST_THRESHOLD);
        let dir = tempfile::tempdir().unwrap();
        let [author, peer] = [1, 2].map(|n| volume(&dir.path().join(n.to_string()), n));
        let content = noise(1, LEN);
        author.pause_commits();
        put_bytes(&fs(&author), "big", &content);
        let pair = Self {
            author,
            peer,
            content,
            dir,
        };
        pair.deliver_commit();
        pair
    }

    fn edit(&mut self, at: usize, new: &[u8]) -> Option<FilePreview> {
        let folder = fs(&self.author);
        write_at(&folder, "big", at as u64, new);
        self.content[at..at + new.len()].copy_from_slice(new);
        self.author
            .make_preview(walk(&folder, "big"), &|| true)
            .unwrap()
    }

    /// Returns the inode that has the name afterwards.
    fn offer(&self, preview: Option<FilePreview>) -> InodeNumber {
        self.peer.offer_preview(preview.expect("a preview"));
        self.peer.flush_held().unwrap();
        walk(&fs(&self.peer), "big")
    }

    fn deliver_commit(&self) {
        self.author.flush_all().unwrap();
        pull(&self.author, &self.peer);
    }

    fn peer_contents(&self) -> Vec<Vec<u8>> {
        let all = tree_contents(&fs(&self.peer));
        all.into_values().map(|entry| entry.3).collect()
    }
}

impl Drop for PreviewPair {
    fn drop(&mut self) {
        for volume in [&self.author, &self.peer] {
            assert!(volume.stop().is_ok() || std::thread::panicking());
        }
    }
}

#[test]
fn a_preview_shows_the_change_and_becomes_the_committed_version() {
    let mut pair = PreviewPair::new();
    let mut rng = SeededRng::new(1);
    let folder = fs(&pair.peer);
    for round in 0..4 {
        let old_ino = walk(&folder, "big");
        let old = pair.content.clone();
        pair.edit([0, LEN - 100][round % 2], &noise(round as u64 + 2, 100));
        let preview = pair.edit(rng.below(LEN - 9000), &noise(9, 9000));
        let view = pair.peer.view().tree;
        let ino = pair.offer(preview.clone());
        assert!(tree_contents(&folder) == tree_contents(&fs(&pair.author)));
        assert!(folder.read(old_ino, 0, u32::MAX).unwrap() == old);
        assert_eq!((pair.peer.view().tree, pair.peer.dirty()), (view, 0));
        pair.deliver_commit();
        assert_eq!(pair.offer(preview), ino, "a late preview changes nothing");
        assert!(!folder.awaits_commit(ino) && bytes(&folder, "big") == pair.content);
    }
    assert_eq!(pair.edit(0, &noise(7, PATCHES_BYTES_MAX + 1)), None);
}

#[test]
fn a_change_of_a_previewed_file_waits_for_the_commit_and_causes_no_conflict() {
    let changes: [fn(&VolumeFs); 2] = [
        |folder| write_at(folder, "big", 0, b"peer"),
        |folder| folder.unlink(ROOT_INO, b"big").unwrap(),
    ];
    for (change, files) in changes.into_iter().zip([1, 0]) {
        let mut pair = PreviewPair::new();
        let preview = pair.edit(LEN / 2, b"author");
        pair.offer(preview);
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| change(&fs(&pair.peer)));
            std::thread::sleep(Duration::from_millis(200));
            assert!(!waiting.is_finished());
            // A write needs the chunks as soon as the commit is there.
            pair.author.flush_all().unwrap();
            connect_fetcher(&pair.author, &pair.peer);
            pair.deliver_commit();
        });
        pair.peer.flush_all().unwrap();
        pair.content[..4].copy_from_slice(b"peer");
        assert!(pair.peer_contents() == vec![pair.content.clone(); files]);
    }
}

#[test]
fn a_preview_gives_way_to_another_commit_and_expires_without_one() {
    let mut pair = PreviewPair::new();
    let folder = fs(&pair.peer);
    let preview = pair.edit(10, b"first");
    let ino = pair.offer(preview);
    let previewed = pair.content.clone();
    pair.edit(LEN / 2, b"second");
    pair.deliver_commit();
    assert!(bytes(&folder, "big") == pair.content);
    assert!(folder.read(ino, 0, u32::MAX).unwrap() == previewed);

    let committed = pair.content.clone();
    let preview = pair.edit(20, b"third");
    let mut outside = preview.clone();
    outside.as_mut().unwrap().patches[0].at = u64::MAX;
    assert_eq!(walk(&folder, "big"), pair.offer(outside));
    let ino = pair.offer(preview);
    folder.forget(ino, u64::MAX);
    assert!(bytes(&folder, "big") == pair.content);
    pair.peer
        .expire_previews(Instant::now() + Duration::from_secs(60));
    assert!(bytes(&folder, "big") == committed);
}

#[test]
fn a_write_that_stopped_waiting_keeps_both_versions_through_crashes() {
    let mut pair = PreviewPair::new();
    let preview = pair.edit(LEN / 2, b"author");
    let ino = pair.offer(preview);
    pair.peer.pause_commits();
    pair.peer.lock().stop_awaiting(ino);
    write_at(&fs(&pair.peer), "big", 0, b"peer");
    pair.peer = crash(&pair.peer, &pair.dir.path().join("2"), 2);
    pair.author = crash(&pair.author, &pair.dir.path().join("1"), 1);
    pair.deliver_commit();
    let found = pair.peer_contents();
    let mut both = pair.content.clone();
    both[..4].copy_from_slice(b"peer");
    assert!(found.len() == 2 && found.contains(&both) && found.contains(&pair.content));
}

#[test]
fn the_preview_of_an_append_keeps_the_inode() {
    let pair = PreviewPair::new();
    let folder = fs(&pair.peer);
    let ino = walk(&folder, "big");
    write_at(&fs(&pair.author), "big", LEN as u64, b"appended");
    let shown = pair.peer.lock().inode(ino).unwrap().shown.clone();
    let content = [&pair.content[..], b"appended"].concat();
    // The author would send none, because it knows the SHA-256 up to the old end.
    let chunked =
        cellfs_storage::chunk::cut::chunk_bytes_into(&content, &mut |_, _| Ok(())).unwrap();
    let preview = FilePreview {
        file: shown.id(),
        base: shown.versions[0].content,
        base_head: shown.blob,
        new_top: manifest::top_id(&chunked, &manifest::KnownNodes::new()),
        len: content.len() as u64,
        mtime: 1,
        patches: vec![BytePatch {
            at: LEN as u64,
            bytes: b"appended".to_vec(),
        }],
    };
    assert_eq!(pair.offer(Some(preview)), ino);
    assert!(folder.awaits_commit(ino) && folder.read(ino, 0, u32::MAX).unwrap() == content);
    pair.deliver_commit();
    assert_eq!(walk(&folder, "big"), ino);
    assert!(!folder.awaits_commit(ino) && folder.read(ino, 0, u32::MAX).unwrap() == content);
}
