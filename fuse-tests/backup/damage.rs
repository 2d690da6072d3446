//! `cellfs volume export` on a state directory in which one file after the other is damaged.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use harness::TestCluster;
use harness::shell::sh;

use super::{assert_whole, commit, export};

/// Returns the content of the regular files that an export has under their own names.
fn contents(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let paths = sh(dir, "find * -type f ! -path 'cellfs-rescued/*'");
    let read = |path: &str| (path.to_owned(), fs::read(dir.join(path)).expect("a file"));
    paths.lines().map(read).collect()
}

fn stored_files(volume: &Path, pattern: &str) -> Vec<PathBuf> {
    let paths = sh(volume, &format!("ls {pattern}"));
    paths.lines().map(|path| volume.join(path)).collect()
}

#[slow]
#[needs::fuse]
#[test]
fn damage_is_reported_and_spares_the_other_files() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    let script =
        "for d in a b c; do mkdir $d; for n in $(seq 30); do seq $n 400 > $d/$n; done; done";
    sh(node.dir(), &format!("{script}; seq 700000 > large"));
    commit(&node);
    node.cli(&["node", "gc"]);
    let state = node.state().to_owned();
    let volume = node.state().join("volumes/cell");
    // After a restart, the journal has no second copy of any object.
    node.stop().start().stop();
    assert_whole(&export(&state, &lab.path("whole"), &[]));
    let whole = contents(&lab.path("whole"));
    assert_eq!(whole.len(), 91);

    // Flips one byte of a file for one export.
    let export_damaged_at = |path: &Path, offset: usize| {
        let original = fs::read(path).expect("a file");
        let mut damaged = original.clone();
        damaged[offset] ^= 0x55;
        fs::write(path, damaged).expect("written");
        let report = export(&state, &lab.path("out"), &[]);
        let found = fs::read_dir(lab.path("out")).expect("an export").next();
        let found = found.map_or_else(BTreeMap::new, |_| contents(&lab.path("out")));
        let case = format!("{} at {offset}: {report}", path.display());
        assert!(
            found
                .iter()
                .all(|entry| whole.get(entry.0) == Some(entry.1)),
            "{case}"
        );
        let problems = report["problems"].as_array().expect("a list");
        for missing in whole.keys().filter(|name| !found.contains_key(*name)) {
            let covers = |path: &str| Path::new(missing).starts_with(path);
            let mut named = problems.iter().map(|problem| problem["path"].as_str());
            assert!(
                named.any(|name| name.is_none_or(covers)),
                "{missing}, {case}"
            );
        }
        let rescued = fs::read(lab.path("out/cellfs-rescued/1-large")).ok();
        fs::write(path, original).expect("written");
        fs::remove_dir_all(lab.path("out")).expect("removed");
        (found.len(), problems.len(), rescued)
    };
    let export_damaged = |path: &Path, percent: usize| {
        let bytes = fs::read(path).expect("a file");
        let used = bytes.iter().rposition(|byte| *byte != 0).expect("content");
        export_damaged_at(path, used * percent / 100)
    };

    for index in stored_files(&volume, "git/objects/pack/*.idx") {
        assert_eq!(export_damaged(&index, 50), (91, 0, None));
    }
    let chunks = stored_files(&volume, "-S chunks/*/*").remove(0);
    let (files, problems, rescued) = export_damaged(&chunks, 50);
    let rescued = rescued.expect("the readable part");
    assert_eq!(
        (files, problems, rescued.len()),
        (90, 1, whole["large"].len())
    );
    assert!(rescued.ends_with(b"699999\n700000\n"));
    let journal = stored_files(&volume, "journal/*.log").remove(0);
    let (files, problems, _) = export_damaged(&journal, 10);
    assert!(files == 91 && problems > 0);

    let pack = stored_files(&volume, "-S git/objects/pack/*.pack").remove(0);
    for percent in (1..100).step_by(7) {
        export_damaged(&pack, percent);
    }
    // Most of the pack can be history, so one case aims at the middle of a current file's blob.
    let find_blob = format!(
        "git verify-pack -v {} | awk -v id=$(seq 400 | git hash-object --stdin) \
         '$1 == id {{ print $5 + int($4 / 2) }}'",
        pack.display()
    );
    let offset = sh(&volume.join("git"), &find_blob)
        .trim()
        .parse()
        .expect("an offset");
    let (files, problems, _) = export_damaged_at(&pack, offset);
    assert!(
        files > 0 && files < 91 && problems > 0,
        "{files} files, {problems} problems"
    );

    // Without a journal and refs, the packs still have the commits.
    sh(&volume, "rm -r journal git/refs");
    let report = export(&state, &lab.path("packs-only"), &[]);
    assert!(report["problems"].to_string().contains("journal"));
    assert!(contents(&lab.path("packs-only")) == whole);
}
