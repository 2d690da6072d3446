//! Compares a checkout with its volume after seeded changes, restarts and damage.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use cellfs_base::id::NodeId;
use cellfs_base::path::VolumePath;
use cellfs_cell::test_kit::TestCellServices;
use cellfs_model::record::model::FileKind;
use cellfs_past::snapshot::{SnapshotDirId, VolumeSnapshot};
use cellfs_volume::fs::by_path::{self, EditRequest, NewContent, PathChange, PathEdit};

use super::*;

/// The content of each path. A directory has none, and the target of a link begins with `->`.
type TreeListing = BTreeMap<PathBuf, Option<Vec<u8>>>;

fn list_disk(top: &Path, below: &Path, listing: &mut TreeListing) {
    for entry in fs::read_dir(top.join(below)).unwrap().map(Result::unwrap) {
        let path = below.join(entry.file_name());
        let kind = entry.file_type().unwrap();
        let content = if kind.is_dir() {
            list_disk(top, &path, listing);
            None
        } else if kind.is_symlink() {
            Some(format!("->{}", fs::read_link(entry.path()).unwrap().display()).into())
        } else {
            assert_eq!(entry.metadata().unwrap().mode() & 0o222, 0);
            Some(fs::read(entry.path()).unwrap())
        };
        listing.insert(path, content);
    }
}

fn list_view(
    snapshot: &VolumeSnapshot,
    dir: &SnapshotDirId,
    dir_path: &Path,
    listing: &mut TreeListing,
) {
    for entry in snapshot.list(dir).unwrap() {
        let path = dir_path.join(entry.name.to_string());
        let content = entry.dir.is_none().then(|| {
            let mark = if entry.kind == FileKind::Symlink {
                "->"
            } else {
                ""
            };
            [mark.as_bytes(), &snapshot.bytes(&entry.blob).unwrap()].concat()
        });
        if let Some(id) = &entry.dir {
            list_view(snapshot, id, &path, listing);
        }
        listing.insert(path, content);
    }
}

fn choose_change(rng: &mut fastrand::Rng, outside: &Path) -> (PathChange, NewContent) {
    let mut choose_path = || {
        let names: Vec<_> = (0..rng.usize(1..=3))
            .map(|_| ["a", "b", "a.b"][rng.usize(..3)])
            .collect();
        VolumePath::new(names.join("/").as_bytes()).unwrap()
    };
    let path = choose_path();
    let to = choose_path();
    let edit = match rng.u8(..8) {
        0 => PathEdit::MakeLink(outside.as_os_str().as_encoded_bytes().to_vec()),
        1 | 2 => PathEdit::Delete { is_recursive: true },
        3 | 4 => PathEdit::Transfer {
            to,
            is_copy: rng.bool(),
            overwrites: true,
        },
        // All files have one size and one time, so that only their content tells them apart.
        _ => PathEdit::Write(by_path::WriteAttributes {
            modified_ns: Some(7),
            ..Default::default()
        }),
    };
    let change = PathChange {
        path,
        edit,
        conditions: Default::default(),
    };
    (change, NewContent::Bytes(vec![rng.u8(..)]))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_checkout_equals_its_volume_after_changes_restarts_and_damage() {
    let services = TestCellServices::new().await;
    for seed in 0..testkit::rounds("CELLFS_TEST_CHECKOUT_SEEDS", 6) as u64 {
        tokio::task::block_in_place(|| follow_changes(&services, seed));
    }
}

fn follow_changes(services: &TestCellServices, seed: u64) {
    let home = tempfile::tempdir().unwrap();
    let outside = tempfile::tempdir().unwrap();
    let name: VolumeName = format!("v{seed}").parse().unwrap();
    let volume = services.volumes.open(&name).unwrap();
    let top = home.path().join(name.as_str());
    let history = services.volumes.history(&volume);
    let open = || {
        let directory = CheckoutDirectory::open(home.path(), NodeId([1; 32]), [].iter());
        (
            directory.unwrap(),
            VolumeCheckout::new(volume.clone(), history.clone()),
        )
    };
    let rng = &mut fastrand::Rng::with_seed(seed);
    let (mut directory, mut checkout) = open();
    for step in 0..40 {
        for _ in 0..rng.u8(1..=3) {
            let request = EditRequest {
                changes: vec![choose_change(rng, outside.path())],
                author: "test".into(),
                is_confined: false,
            };
            let _may_be_refused = by_path::edit(&volume, request);
        }
        if rng.u8(..5) == 0 && !volume.view().heads.is_empty() && top.exists() {
            if rng.bool() {
                directory.save_index().unwrap();
            }
            drop(directory);
            fs::create_dir_all(top.join("stray/inner")).unwrap();
            if top
                .join("b")
                .symlink_metadata()
                .is_ok_and(|metadata| metadata.is_file())
            {
                fs::remove_file(top.join("b")).unwrap();
                fs::write(top.join("b"), "?").unwrap();
            }
            (directory, checkout) = open();
        }
        checkout.update(&mut directory, false, &CancellationToken::new());
        assert_eq!(checkout.describe_lag(), None, "seed {seed}, step {step}");
        let mut expected = TreeListing::new();
        let mut found = TreeListing::new();
        let snapshot = history.current_snapshot(&cellfs_volume::fs::history_tip(&volume.view()));
        list_view(&snapshot, &snapshot.root(), Path::new(""), &mut expected);
        list_disk(&top, Path::new(""), &mut found);
        assert_eq!(found, expected, "seed {seed}, step {step}");
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 0);
    }
}

#[test]
fn a_directory_of_somebody_else_is_not_taken() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("files");
    let state = home.path().join("state");
    let open =
        |dir: &Path, cell| CheckoutDirectory::open(dir, NodeId([cell; 32]), [&state].into_iter());
    let refusal = |dir: &Path, cell| open(dir, cell).err().unwrap().what;
    let first = open(&dir, 1).unwrap();
    assert!(refusal(&dir, 1).ends_with("another node uses the directory"));
    drop(first);
    assert!(refusal(&state.join("inner"), 1).contains("overlaps"));
    fs::create_dir_all(home.path().join("documents/letters")).unwrap();
    assert!(refusal(&home.path().join("documents"), 1).ends_with("has other files"));
    let claimed = home.path().join("claimed/.cellfs-checkout");
    fs::create_dir_all(&claimed).unwrap();
    fs::write(claimed.join("cell"), NodeId([2; 32]).to_string()).unwrap();
    fs::create_dir_all(home.path().join("claimed/cell/letters")).unwrap();
    assert!(refusal(&home.path().join("claimed"), 1).ends_with("of another cell"));
}
