//! A node that keeps backups: what they cost, when they go, and that no fault and no member takes one.

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use harness::whole_cell::cell::{Cell, items};
use harness::whole_cell::ledger::Node;

use super::{
    command, health_codes, join_as, pass_seconds, simulate_without_ledger, wait_for,
    wait_for_same_heads, write_file,
};
use crate::whole_cell::lab::SimulatedCell;

/// The node with the backups.
pub(super) const VAULT: Node = 4;

/// The content of each file of an export.
pub(super) type ExportedTree = BTreeMap<String, Vec<u8>>;

fn list_files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir)
        .into_iter()
        .flatten()
        .map(|entry| entry.expect("an entry").path());
    paths
        .flat_map(|path| {
            if path.is_dir() {
                list_files(&path)
            } else {
                vec![path]
            }
        })
        .collect()
}

/// Lists the directories of the backups, oldest first.
pub(super) fn list_backups(cell: &Cell) -> Vec<String> {
    let report = cell.run(VAULT, &["node", "backups", "--json"]).json();
    let paths = items(&report["backups"])
        .iter()
        .filter_map(|backup| backup["path"].as_str());
    paths.map(str::to_owned).collect()
}

/// Returns whether the vault had all that it knew of when it made a backup.
pub(super) fn is_complete(cell: &Cell, path: &str) -> bool {
    let report = cell.run(VAULT, &["node", "backups", "--json"]).json();
    items(&report["backups"])
        .iter()
        .any(|backup| backup["path"] == path && backup["complete"] == true)
}

/// Exports from a state directory or a backup, without the ignore file.
pub(super) fn export(cell: &Cell, state: &str, flags: &[&str]) -> Result<ExportedTree, String> {
    let dir = cell.scratch();
    let target = dir.display().to_string();
    let reply = cell.run(
        VAULT,
        &[&["volume", "export", &target, "--state", state], flags].concat(),
    );
    if !reply.is_ok() {
        return Err(reply.text());
    }
    let read = |path: PathBuf| {
        let name = path
            .strip_prefix(&dir)
            .expect("below the top")
            .display()
            .to_string();
        (name, fs::read(&path).expect("readable"))
    };
    Ok(list_files(&dir)
        .into_iter()
        .map(read)
        .filter(|(name, _)| !name.starts_with('.'))
        .collect())
}

pub(super) fn draw_bytes(cell: &mut Cell, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    cell.rng().fill(&mut bytes);
    bytes
}

/// Returns the bytes of a directory, with those of a linked file counted once.
fn measure(dir: &Path) -> u64 {
    let mut inodes = HashSet::new();
    let files = list_files(dir)
        .into_iter()
        .filter_map(|path| path.metadata().ok());
    files
        .filter(|file| inodes.insert(file.ino()))
        .map(|file| file.len())
        .sum()
}

fn purge_state(cell: &Cell) -> String {
    let report = cell.run(1, &["volume", "purge", "--json"]).json();
    let mut nodes = items(&report["purges"][0]["nodes"]).iter();
    let vault = nodes
        .find(|node| node["name"] == "n4")
        .expect("the vault is listed");
    vault["state"].as_str().expect("a state").to_owned()
}

#[test]
fn a_small_edit_of_a_large_file_costs_a_backup_only_its_chunks() {
    simulate_without_ledger(1, |cell| {
        let first = draw_bytes(cell, 24 << 20);
        write_file(cell, 1, "image", &first);
        join_as(cell, VAULT, "reader", &["--backups", "30d"]);
        wait_for("the first backup", || {
            list_backups(cell).len() == 1 && health_codes(cell, VAULT).is_empty()
        });
        let before = measure(cell.state(VAULT));

        let mut second = first.clone();
        second[5 << 20] ^= 1;
        write_file(cell, 1, "image", &second);
        wait_for_same_heads(cell, &[1, VAULT]);
        pass_seconds(120);
        command(cell, VAULT, "node backups --now");

        let growth = measure(cell.state(VAULT)) - before;
        assert!(growth < 3 << 20, "{growth} bytes");
        for (backup, bytes) in list_backups(cell).iter().zip([first, second]) {
            assert!(
                export(cell, backup, &[]).expect("exported")["image"] == bytes,
                "{backup}"
            );
        }
    });
}

#[test]
fn a_backup_is_readable_after_its_second_disk_has_moved() {
    simulate_without_ledger(1, |cell| {
        let bytes = draw_bytes(cell, cell.lab.large_file_bytes() + 1000);
        write_file(cell, 1, "large", &bytes);
        let [old, new] = ["old-disk", "new-disk"]
            .map(|name| cell.scratch().with_file_name(name).display().to_string());
        fs::create_dir(&old).expect("a directory");
        join_as(
            cell,
            VAULT,
            "reader",
            &["--backups", "30d", "--content-dir", &old],
        );
        wait_for("the first backup", || {
            list_backups(cell).len() == 1 && health_codes(cell, VAULT).is_empty()
        });
        let backup = list_backups(cell).remove(0);
        cell.lab.stop(VAULT);

        fs::rename(&old, &new).expect("moved");
        assert!(export(cell, &backup, &[]).is_err());
        assert!(
            export(cell, &backup, &["--content-dir", &new]).expect("exported")["large"] == bytes
        );
        cell.try_start(VAULT, &["--content-dir", &new])
            .expect("a start");
        command(cell, VAULT, "node scrub");
        assert!(export(cell, &backup, &[]).expect("exported")["large"] == bytes);
    });
}

#[test]
fn a_purge_is_held_until_no_backup_has_the_content() {
    simulate_without_ledger(1, |cell| {
        let secret = draw_bytes(cell, 2 << 20);
        write_file(cell, 1, "top", b"stays");
        join_as(cell, VAULT, "reader", &["--backups", "600s"]);
        wait_for("the first backup", || !list_backups(cell).is_empty());
        write_file(cell, 1, "secret", &secret);
        wait_for_same_heads(cell, &[1, VAULT]);
        pass_seconds(10);

        command(cell, 1, "volume purge secret --yes");
        wait_for("the hold", || purge_state(cell) == "held");
        let has_secret = |backup: &String| {
            export(cell, backup, &[]).expect("exported").get("secret") == Some(&secret)
        };
        assert!(list_backups(cell).iter().any(has_secret));
        assert!(command(cell, 1, "volume purge").contains("Backups on n4 keep the content"));

        pass_seconds(600);
        wait_for("the end of the hold", || purge_state(cell) == "done");
        let has_bytes = |path: &PathBuf| {
            fs::read(path).is_ok_and(|bytes| bytes.windows(32).any(|part| part == &secret[..32]))
        };
        assert_eq!(
            list_files(cell.state(VAULT)).into_iter().find(has_bytes),
            None
        );
        assert_eq!(list_backups(cell).len(), 1, "the latest stays");
    });
}

#[test]
fn no_kill_full_disk_or_wrong_clock_takes_a_backup() {
    simulate_without_ledger(2, |cell| {
        join_as(cell, VAULT, "reader", &["--backups", "1d"]);
        for text in ["first", "second"] {
            write_file(cell, 1, "top", text.as_bytes());
            wait_for_same_heads(cell, &[1, VAULT]);
            command(cell, VAULT, "node backups --now");
        }
        let export_all = |cell: &Cell| {
            Vec::from_iter(list_backups(cell).into_iter().map(|backup| {
                let tree = export(cell, &backup, &[]).expect("exported");
                (backup, tree)
            }))
        };
        let before = export_all(cell);

        // The command is given up after a moment, and the node dies in the middle of the backup.
        let moment = std::time::Duration::from_micros(cell.rng().u64(..30_000));
        cell.run_within(VAULT, &["node", "backups", "--now"], moment);
        cell.kill(VAULT);
        cell.lab
            .start(VAULT, &[], 365)
            .expect("the node remembers the setting");
        pass_seconds(300);

        write_file(cell, 1, "top", b"third");
        wait_for_same_heads(cell, &[1, VAULT]);
        // The room that the node holds back for a purge would be enough for this backup.
        fs::remove_file(cell.state(VAULT).join("reserve")).expect("room is held back");
        cell.simulation_mut().fill_disk(VAULT, 0);
        let _it_waits_for_the_vault = cell.run_briefly(1, &["volume", "purge", "top", "--yes"]);
        wait_for("a warning", || {
            health_codes(cell, VAULT).contains(&"backup-incomplete".to_owned())
        });
        cell.simulation_mut().make_room(VAULT);
        wait_for("the purge", || !cell.folder(VAULT).exists("top"));

        let after = export_all(cell);
        assert_eq!(after[..before.len()], before);
        assert!(
            after
                .iter()
                .any(|(_, tree)| tree.get("top").is_some_and(|bytes| bytes == b"third"))
        );
    });
}

#[test]
fn an_object_that_is_removed_before_the_daily_backup_comes_back() {
    simulate_without_ledger(1, |cell| {
        write_file(cell, 1, "top", b"top");
        join_as(cell, VAULT, "reader", &["--backups", "30d"]);
        wait_for("the first backup", || !list_backups(cell).is_empty());
        let file = cell.scratch().with_file_name("object");
        fs::write(&file, draw_bytes(cell, 1 << 20)).expect("written");
        let id = command(
            cell,
            1,
            &format!("object add {} --level all", file.display()),
        );
        let id = id.split_whitespace().next().expect("an id");

        command(cell, 1, &format!("object remove {id}"));
        wait_for("the removal", || {
            !command(cell, VAULT, "object list").contains(id)
        });
        let backup = list_backups(cell).pop().expect("a backup");
        harness::run(
            Command::new("cp")
                .args(["-RLT", &backup])
                .arg(cell.state(2)),
        );
        cell.try_start(2, &[]).expect("the copy starts");
        let copy = file.with_extension("copy");
        command(cell, 2, &format!("object get {id} {}", copy.display()));
        assert!(fs::read(copy).expect("readable") == fs::read(file).expect("readable"));
    });
}

#[test]
fn a_damaged_backup_is_named_and_a_purge_waits_for_an_intact_one() {
    simulate_without_ledger(2, |cell| {
        // One is stored in the journal and a git pack, and the other in a pack of chunks.
        let len = [50_000, 2 << 20][cell.rng().usize(..2)];
        let bytes = draw_bytes(cell, len);
        write_file(cell, 1, "top", &bytes);
        join_as(cell, VAULT, "reader", &["--backups", "30d"]);
        wait_for("the first backup", || {
            !list_backups(cell).is_empty() && health_codes(cell, VAULT).is_empty()
        });

        let backup = list_backups(cell).pop().expect("a backup");
        let largest = list_files(Path::new(&backup))
            .into_iter()
            .max_by_key(|path| path.metadata().expect("a file").len());
        let pack = fs::File::options()
            .write(true)
            .open(largest.expect("a pack"))
            .expect("opened");
        pack.write_all_at(b"damage", 30_000).expect("written");
        // A repaired chunk can land in the same pack, where the backup finds it.
        let scrub = cell.run(VAULT, &["node", "scrub"]);
        let is_intact = export(cell, &backup, &[]).is_ok();
        assert!(
            is_intact || scrub.text().contains("these backups are damaged"),
            "{}",
            scrub.text()
        );

        command(cell, 1, "volume purge top --yes");
        wait_for("the purge", || !cell.folder(VAULT).exists("top"));
        let has_file = |backup: &String| {
            export(cell, backup, &[]).is_ok_and(|tree| tree.get("top") == Some(&bytes))
        };
        assert!(list_backups(cell).iter().any(has_file));
        assert!(is_intact || health_codes(cell, VAULT).contains(&"backup-incomplete".to_owned()));
    });
}

/// Damages a git pack of the first backup, and waits until the node says so.
fn check_paced_scrub(cell: &mut Cell, damage: fn(&Path)) {
    let bytes = draw_bytes(cell, 50_000);
    write_file(cell, 1, "top", &bytes);
    join_as(cell, VAULT, "reader", &["--backups", "30d"]);
    wait_for("the first backup", || {
        !list_backups(cell).is_empty() && health_codes(cell, VAULT).is_empty()
    });

    let backup = list_backups(cell).pop().expect("a backup");
    let mut packs = list_files(Path::new(&backup));
    packs.retain(|path| path.extension().is_some_and(|found| found == "pack"));
    damage(&packs[0]);
    wait_for("the warning", || {
        command(cell, VAULT, "node backups --json").contains("is damaged on the disk")
    });
}

#[test]
fn the_paced_scrub_finds_damage_that_only_a_backup_has() {
    simulate_without_ledger(2, |cell| {
        check_paced_scrub(cell, |pack| {
            // A new file leaves the node's own link to the pack intact.
            let mut bytes = fs::read(pack).expect("a pack");
            bytes[20] ^= 1;
            fs::remove_file(pack).expect("removed");
            fs::write(pack, bytes).expect("written");
        });
    });
}

#[test]
fn the_paced_scrub_misses_no_pack_that_a_backup_has_lost_with_its_index() {
    simulate_without_ledger(2, |cell| {
        check_paced_scrub(cell, |pack| {
            fs::remove_file(pack).expect("removed");
            fs::remove_file(pack.with_extension("idx")).expect("removed");
        });
    });
}

#[test]
fn a_volume_for_other_nodes_is_reported_as_missing_from_the_backups() {
    simulate_without_ledger(1, |cell| {
        join_as(cell, VAULT, "reader", &["--backups", "30d"]);
        command(cell, 1, "volume create media --nodes n1");
        wait_for("the warning", || {
            cell.run(VAULT, &["status", "--check"])
                .text()
                .contains("volume media is only for other nodes")
        });
    });
}

#[test]
fn a_backup_knows_a_volume_by_its_later_name() {
    simulate_without_ledger(1, |cell| {
        command(cell, 1, "volume create photos");
        assert!(
            cell.call_http(1, "PUT", "/v1/files/photos/photo", b"photo")
                .expect("sent")
                .is_ok()
        );
        command(cell, 1, "volume rename photos album");
        join_as(cell, VAULT, "reader", &["--backups", "30d"]);
        wait_for_same_heads(cell, &[1, VAULT]);
        command(cell, VAULT, "node backups --now");

        let backup = list_backups(cell).pop().expect("a backup");
        assert_eq!(
            export(cell, &backup, &["--volume", "album"]).expect("exported")["photo"],
            b"photo"
        );
        harness::run(
            Command::new("cp")
                .args(["-RLT", &backup])
                .arg(cell.state(2)),
        );
        cell.try_start(2, &["--volume", "album"])
            .expect("the copy starts");
        assert!(command(cell, 2, "log --volume album").contains("n1"));
    });
}
