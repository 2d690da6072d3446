//! Property tests of the log under crashes, and of the member tracker under restarts.

use std::collections::BTreeMap;

use cellfs_base::disk_space::DiskSpace;
use cellfs_base::id::NodeId;
use proptest::prelude::*;

use super::entry::{CursorError, EventCursor, EventLogEntry, LogSummary, MemberChange};
use super::log::{EventLog, EventLogError};
use super::tracker::{MemberSighting, MemberTracker};

const SMALL_LOG_BYTES: usize = 4096;

fn numbered_entry(number: u64) -> EventLogEntry {
    EventLogEntry::Member {
        node: NodeId([1; 32]),
        name: number.to_string(),
        change: MemberChange::Lost,
    }
}

fn files_of(dir: &std::path::Path) -> BTreeMap<std::path::PathBuf, u64> {
    let files = std::fs::read_dir(dir).unwrap().flatten();
    files
        .map(|file| (file.path(), file.metadata().unwrap().len()))
        .collect()
}

#[test]
fn log_is_bounded_and_refuses_cursors_that_it_cannot_serve() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = EventLog::open(dir.path().into(), SMALL_LOG_BYTES).unwrap();
    let first = log.sync().unwrap();
    for number in 0..100 {
        log.append(0, &[numbered_entry(number)]).unwrap();
    }
    assert!(files_of(dir.path()).values().sum::<u64>() < 4500);
    let refusal = |log: &mut EventLog, cursor| match log.read(cursor, 1) {
        Err(EventLogError::Cursor(why)) => Some(why),
        _ => None,
    };
    let start = log.start();
    let end = log.sync().unwrap();
    let beyond = EventCursor {
        position: 101,
        ..end
    };
    assert_eq!(refusal(&mut log, first), Some(CursorError::Expired));
    assert_eq!(refusal(&mut log, beyond), Some(CursorError::Rewound));
    let oldest = log.read(start, 1).unwrap().remove(0);
    assert_eq!(oldest.entry, numbered_entry(start.position));

    std::fs::write(files_of(dir.path()).keys().last().unwrap(), "damaged").unwrap();
    let mut log = EventLog::open(dir.path().into(), SMALL_LOG_BYTES).unwrap();
    assert_eq!(refusal(&mut log, end), Some(CursorError::Foreign));
    assert_eq!(end.to_string().parse(), Ok(end));
    for text in ["", "-", "1-1", "0000000a-+1", "0000000a-1 ", "é"] {
        assert_eq!(text.parse::<EventCursor>(), Err(CursorError::Malformed));
    }
}

#[test]
fn restored_log_refuses_later_cursors_and_continues_earlier_ones() {
    let home = tempfile::tempdir().unwrap();
    let open = |name| EventLog::open(home.path().join(name), 1 << 20).unwrap();
    let append = |log: &mut EventLog, numbers: std::ops::Range<u64>| {
        let entries: Vec<_> = numbers.map(numbered_entry).collect();
        log.append(0, &entries).unwrap();
        log.sync().unwrap()
    };
    let mut log = open("live");
    let early = append(&mut log, 0..2);
    let at_backup = append(&mut log, 2..4);
    std::fs::create_dir(home.path().join("backup")).unwrap();
    for path in files_of(&home.path().join("live")).keys() {
        let name = path.file_name().unwrap();
        std::fs::copy(path, home.path().join("backup").join(name)).unwrap();
    }
    let of_same_run = append(&mut log, 4..5);
    let mut log = open("live");
    assert_eq!(
        log.sync().unwrap(),
        of_same_run,
        "a restart renames nothing"
    );
    let of_next_run = append(&mut log, 5..6);

    // The restored log first ends before the lost cursors, and then grows beyond them.
    for added in [0, 10, 0] {
        let mut restored = open("backup");
        let end = append(&mut restored, 100..100 + added).position;
        let mut read = |cursor| match restored.read(cursor, 100) {
            Ok(entries) => Ok(entries.len() as u64),
            Err(EventLogError::Cursor(why)) => Err(why),
            Err(error) => panic!("{error}"),
        };
        assert_eq!(read(early), Ok(end - 2));
        assert_eq!(read(at_backup), Ok(end - 4));
        assert_eq!(read(of_same_run), Err(CursorError::Rewound));
        assert_eq!(read(of_next_run), Err(CursorError::Foreign));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    /// A power loss cuts the newest file anywhere behind the last sync. The writer derives the
    /// next entry from the summary, as the node does.
    #[test]
    fn reader_gets_every_entry_once_despite_crashes(
        steps in prop::collection::vec((0..4_u8, any::<u64>()), 40),
    ) {
        let dir = tempfile::tempdir().unwrap();
        let open = || EventLog::open(dir.path().into(), 4 * SMALL_LOG_BYTES).unwrap();
        let mut log = open();
        let mut cursor = log.sync().unwrap();
        let mut synced = files_of(dir.path());
        for (action, random) in steps {
            let last = log.summary().members.values().next();
            let next = last.map_or(0, |member| member.name.parse::<u64>().unwrap() + 1);
            prop_assert!(next >= cursor.position);
            if action == 0 {
                for read in log.read(cursor, 5).unwrap() {
                    prop_assert_eq!(&read.entry, &numbered_entry(cursor.position));
                    cursor = read.cursor();
                }
                synced = files_of(dir.path());
            } else if action == 1 {
                let (path, length) = files_of(dir.path()).pop_last().unwrap();
                if let Some(safe) = synced.get(&path) {
                    let file = std::fs::File::options().write(true).open(path).unwrap();
                    file.set_len(safe + random % (length - safe + 1)).unwrap();
                }
                log = open();
            } else {
                let batch: Vec<_> = (next..=next + random % 3).map(numbered_entry).collect();
                log.append(0, &batch).unwrap();
            }
        }
    }

    #[test]
    fn member_entries_follow_the_sightings_without_repeats(
        steps in prop::collection::vec((0..3_u8, 0..8_u8, 0..8000_u64), 200),
    ) {
        let mut tracker = MemberTracker::default();
        let mut summary = LogSummary::default();
        let mut world = BTreeMap::new();
        let mut now = 0;
        for (index, action, pause) in steps {
            let node = NodeId([index; 32]);
            let seen = world.entry(node).or_insert_with(|| MemberSighting {
                node,
                name: index.to_string(),
                departure: None,
                is_reachable: false,
                state: BTreeMap::new(),
                disk: None,
            });
            match action {
                0 | 1 => seen.is_reachable ^= true,
                2 => seen.departure = (pause < 2000).then_some("left"),
                3 => seen.state = BTreeMap::from([("tags".to_owned(), (pause % 2).to_string())]),
                4 => seen.disk = Some(DiskSpace { free_bytes: pause, is_low: pause < 4000 }),
                5 => tracker = MemberTracker::default(),
                6 => drop(world.remove(&node)),
                _ => {}
            }
            now += pause;
            let sightings: Vec<_> = world.values().cloned().collect();
            let (entries, deadline) = tracker.compare(&summary.members, &sightings, now);
            for entry in entries {
                let before = summary.clone();
                summary.apply(&entry);
                prop_assert_ne!(&before, &summary, "{:?} is a repeat", entry);
                let is_lost = matches!(entry, EventLogEntry::Member { change: MemberChange::Lost, .. });
                prop_assert!(!(is_lost && action == 5), "a restart loses no member");
            }
            for (node, logged) in &summary.members {
                let seen = world.get(node).filter(|seen| seen.departure.is_none());
                prop_assert_eq!(logged.has_left, seen.is_none());
                if let Some(seen) = seen {
                    let may_wait = !seen.is_reachable && deadline.is_some_and(|at| at > now);
                    prop_assert!(logged.is_lost != seen.is_reachable || may_wait);
                    prop_assert!(seen.state.is_empty() || seen.state == logged.state);
                    prop_assert!(seen.disk.is_none_or(|disk| disk.is_low == logged.is_disk_low));
                }
            }
        }
    }
}
