//! Migrates a directory with a file of each earlier format, also with interruptions and damage.

use std::collections::BTreeMap;

use cellfs_base::id::NodeId;
use cellfs_base::state_origin::StateOrigin;
use cellfs_base::state_text;
use cellfs_commits::state_files::list_paths;
use cellfs_network::replicator::HeadAnnouncement;
use cellfs_retention::ledger::RetentionLedger;
use tempfile::TempDir;

use super::*;

type DirectoryContent = BTreeMap<PathBuf, Vec<u8>>;

fn write(state: &Path, name: &str, content: &[u8]) {
    let path = state.join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

fn read_all(state: &Path) -> DirectoryContent {
    let patterns = [
        "*",
        "mirrors/*",
        "volumes/*/*",
        "volumes/*/lfs/*",
        "backups/*/*",
    ];
    let paths = patterns
        .iter()
        .flat_map(|pattern| list_paths(state, pattern));
    let read = |path: PathBuf| Some((path.clone(), fs::read(state.join(path)).ok()?));
    paths.filter_map(read).collect()
}

/// Returns a directory as release 0.1.0 leaves it, with two files of later releases.
fn make_old_state() -> TempDir {
    let promise = [&b"\x01\x01\x04cell"[..], &[7; 20], &[9; 32], b"\xac\x02"].concat();
    let notice = [
        &b"\x01\x04cell"[..],
        &[9; 32],
        b"\x03\x05",
        &[7; 20],
        b"\x40",
        &[8; 64],
    ]
    .concat();
    let members = BTreeMap::from([(NodeId([9; 32]), (77_u64, false, true))]);
    let uploads = BTreeMap::from([([5_u8; 32], 88_u64)]);
    // Each zero stands for an empty map.
    let volumes = BTreeMap::from([("cell", (0_u8, 0_u8, 99_u64, 0_u8, uploads))]);
    let ledger = StateFormat::new(1).encode(&(members, volumes));

    let dir = tempfile::tempdir().unwrap();
    for (name, content) in [
        ("lock", &b"1\n"[..]),
        ("promises", &promise),
        ("retention", &ledger),
        ("tags", b""),
        ("kv.json", b"{\"region\":\"eu\"}"),
        ("mirrors/5e1f", b"3 abc"),
        ("merge-rules", b"rules"),
        ("upgraded-members", b"members"),
        ("volumes/cell/pins", b"cellfsP1-\0+a/\xff\0"),
        ("volumes/cell/notices", &notice),
        ("volumes/cell/lfs/locks", b"{}"),
    ] {
        write(dir.path(), name, content);
    }
    dir
}

#[test]
fn each_earlier_format_is_converted_once() {
    let dir = make_old_state();
    let state = dir.path();
    convert_state(state).unwrap();

    for (name, text) in [
        ("tags", ""),
        ("kv.json", "{\"region\":\"eu\"}"),
        ("mirrors/5e1f", "3 abc"),
        ("volumes/cell/lfs/locks", "{}"),
    ] {
        assert_eq!(state_text::read(&state.join(name)).unwrap().unwrap(), text);
    }
    let files = read_all(state);
    let file = |name: &str| &files[Path::new(name)];
    let volume = "cell".parse().unwrap();
    let ledger = RetentionLedger::decode(file("retention")).unwrap();
    assert_eq!(ledger.last_meetings(), [(NodeId([9; 32]), 77)]);
    assert_eq!(ledger.uploads(&volume), BTreeMap::from([([5; 32], 88)]));
    let promises: Promises = vec![(volume, [7; 20], [9; 32], 300)];
    assert_eq!(
        StateFormat::new(format::PROMISES).decode(file("promises")),
        Ok(promises)
    );
    let pins = BTreeMap::from([(Vec::new(), false), (b"a/\xff".to_vec(), true)]);
    assert_eq!(
        StateFormat::new(format::PINS).decode(file("volumes/cell/pins")),
        Ok(pins)
    );
    let heads: Vec<HeadAnnouncement> = StateFormat::new(format::NOTICES)
        .decode(file("volumes/cell/notices"))
        .unwrap();
    assert_eq!((heads.len(), heads[0].seq), (1, 5));
    assert!(OBSOLETE_FILES.iter().all(|name| !state.join(name).exists()));

    // From now on, a text without its envelope is damage.
    write(state, "kv.json", b"{}");
    assert_eq!(plan_migration(state).unwrap(), []);
}

#[test]
fn after_a_kill_at_any_step_old_programs_stay_out_and_the_next_start_finishes() {
    let whole = make_old_state();
    let count = plan_migration(whole.path()).unwrap().len();
    convert_state(whole.path()).unwrap();
    assert_eq!(count, 12);

    for done in 0..count {
        let dir = make_old_state();
        let state = dir.path();
        let steps = plan_migration(state).unwrap();
        for step in &steps[..done] {
            step.apply(state).unwrap();
        }
        if let MigrationStep::Replace { path, content } = &steps[done] {
            let unfinished = format!("{}.new", path.display());
            write(state, &unfinished, &content[..content.len() / 2]);
        }
        assert_eq!(read_version(state) > Some(4), done > 0, "{done}");

        convert_state(state).unwrap();
        assert_eq!(read_all(state), read_all(whole.path()), "{done}");
    }
}

#[test]
fn a_backup_keeps_the_file_to_which_it_has_a_link() {
    let dir = make_old_state();
    let state = dir.path();
    let link = state.join("backups/1/volumes/cell/lfs/locks");
    fs::create_dir_all(link.parent().unwrap()).unwrap();
    fs::hard_link(state.join("volumes/cell/lfs/locks"), &link).unwrap();
    convert_state(state).unwrap();
    assert_eq!(fs::read(link).unwrap(), b"{}");
}

#[test]
fn a_damaged_file_stays_as_it_is() {
    let mut cut_text = state_text::encode("{}");
    cut_text.pop();
    let mut promises = StateFormat::new(2).encode(&Promises::new());
    promises[0] = 1;
    for (name, content) in [
        ("kv.json", &cut_text[..]),
        ("kv.json", b""),
        ("promises", &promises),
        ("promises", b""),
        ("retention", b"\x01\0\0\0\0\0\0"),
        ("volumes/cell/pins", b"cellfsP1*a\0"),
        ("volumes/cell/pins", b"cellfsP1+a"),
        ("volumes/cell/notices", b"\x01\x04cell"),
    ] {
        let dir = make_old_state();
        write(dir.path(), name, content);
        convert_state(dir.path()).unwrap();
        assert_eq!(fs::read(dir.path().join(name)).unwrap(), content, "{name}");
    }
}

#[test]
fn a_flipped_or_cut_envelope_never_passes_for_a_bare_text() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), "kv.json", b"");
    let [(_, convert)] = formats::list_conversions(dir.path())[..] else {
        panic!("one file has one conversion");
    };
    let bytes = state_text::encode("a line of letters\n");
    for at in 0..bytes.len() {
        assert_eq!(convert(&bytes[..at]), None);
        for flipped in 1..=u8::MAX {
            let mut damaged = bytes.clone();
            damaged[at] ^= flipped;
            assert_eq!(convert(&damaged), None);
        }
    }
}

#[test]
fn empty_tags_are_damage_in_a_directory_with_an_origin() {
    let dir = make_old_state();
    let state = dir.path();
    StateOrigin::read(state).unwrap().store(state).unwrap();
    convert_state(state).unwrap();
    assert!(state_text::read(&state.join("tags")).is_err());
}

#[test]
fn promises_are_created_unless_that_would_hide_their_loss() {
    for is_expected in [false, true] {
        let dir = make_old_state();
        let state = dir.path();
        if is_expected {
            expected::renew(state, NodeActivity::Running).unwrap();
        }
        fs::remove_file(state.join(MARK_FILE)).unwrap();
        convert_state(state).unwrap();
        assert_eq!(state.join(MARK_FILE).exists(), !is_expected);
    }
}

#[test]
fn the_directory_of_a_later_release_is_refused_and_stays_as_it_is() {
    let dir = make_old_state();
    let state = dir.path();
    refuse_later_release(state).unwrap();
    let later = StateFormat::new(format::PROMISES + 1).encode(&"another content");
    write(state, MARK_FILE, &later);
    assert!(
        refuse_later_release(state)
            .unwrap_err()
            .what
            .contains("a later release")
    );
    assert_eq!(plan_migration(state).unwrap(), []);
}
