//! Tests of recovery from truncated and corrupted segments.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use cellfs_base::id::{BranchId, FileId, Oid};
use cellfs_base::stamp::{Dot, Hlc, Stamp};
use cellfs_model::record::change::{MetadataUpdate, RecordChange};
use cellfs_model::record::model::FileKind;
use proptest::prelude::{ProptestConfig, any, proptest};
use proptest::sample::Index;
use testkit::noise;

use super::{HeadRecord, Journal, JournalEntry, JournalPatch, ProposalRecord, ProposalTerms};

fn id(n: u64) -> FileId {
    FileId { branch: 7, n }
}

fn oid(n: u64) -> Oid {
    Oid::from([u8::try_from(n % 251).unwrap(); 20])
}

/// Generates entries and patches of varying kinds.
fn entry(n: u64) -> JournalEntry {
    let dot = Dot {
        branch: BranchId(7),
        seq: n,
    };
    let size = usize::try_from(n).unwrap();
    let patch = match n % 10 {
        1 if n % 20 == 11 => {
            let head = entry(1).head_record().unwrap().clone();
            let terms = ProposalTerms::default();
            return JournalEntry::Proposed(ProposalRecord { head, terms });
        }
        2 if n % 20 == 12 => return JournalEntry::Withdrawn,
        0 => return JournalEntry::Started(BranchId(n)),
        1 => {
            return JournalEntry::Committed(HeadRecord {
                stamp: Stamp {
                    hlc: Hlc::default(),
                    branch: BranchId(7),
                    seq: n,
                },
                head: oid(n),
                births: n,
                upto: n / 2,
                held: vec![id(1), id(n)],
            });
        }
        2 => return JournalEntry::Admitted(oid(n)),
        3 => return JournalEntry::Objects(noise(n, [40, 3_000, 70_000][size / 10 % 3])),
        4 => JournalPatch::Meta(RecordChange::Field {
            id: id(n),
            field: MetadataUpdate::SetMtime(i64::try_from(n).unwrap()),
        }),
        5 => JournalPatch::Open {
            id: id(n),
            base: vec![dot],
            kind: FileKind::File,
            blob: oid(n),
        },
        6 | 7 => JournalPatch::Bytes {
            id: id(n),
            at: n,
            // Long runs of zeros occur, for example when a journal file is itself stored in a
            // mount.
            data: match n % 20 {
                6 => vec![0; 5_000],
                _ => noise(n, size * 37 % 9_000),
            },
            mtime: 5,
        },
        8 => JournalPatch::Size {
            id: id(n),
            len: n,
            mtime: 6,
        },
        _ => JournalPatch::Overlay { id: id(n), file: n },
    };
    JournalEntry::Op(vec![patch.clone(), patch])
}

fn logs(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let all = fs::read_dir(dir).unwrap().map(Result::unwrap);
    let files = all.filter(|e| e.file_type().unwrap().is_file());
    files
        .map(|e| {
            let name = e.file_name().into_string().unwrap();
            (name, fs::read(e.path()).unwrap())
        })
        .collect()
}

/// Returns the end offsets of a segment's frames.
fn ends(bytes: &[u8]) -> Vec<usize> {
    let mut out = Vec::new();
    let mut at = 8;
    while let Some(len) = bytes.get(at..at + 4) {
        let len = u32::from_le_bytes(len.try_into().unwrap()) as usize;
        if len == 0 {
            break;
        }
        at += 8 + len;
        out.push(at);
    }
    out
}

fn is_op(e: &JournalEntry) -> bool {
    matches!(e, JournalEntry::Op(_))
}

/// Writes three segments. If `synced`, the last segment ends in preallocated zeros.
fn write(dir: &Path, first: u64, sizes: [u64; 3], synced: bool) -> Vec<JournalEntry> {
    let (j, _) = Journal::open(dir).unwrap();
    let mut all = Vec::new();
    for (n, size) in sizes.into_iter().enumerate() {
        if n > 0 {
            j.begin_segment().unwrap();
        }
        for _ in 0..size {
            let e = entry(first + all.len() as u64);
            j.append(&e).unwrap();
            all.push(e);
        }
    }
    if synced {
        j.sync(j.last()).unwrap();
    }
    all
}

fn cases() -> u32 {
    let set = std::env::var("CELLFS_TEST_JOURNAL").ok();
    set.and_then(|n| n.parse().ok()).unwrap_or(200)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases()))]
    #[test]
    fn corruption_yields_a_prefix_or_a_damage_report(
        first in 0u64..60,
        sizes in [0u64..14, 0u64..14, 1u64..14],
        synced in any::<bool>(),
        which in any::<Index>(),
        place in any::<Index>(),
        near in any::<bool>(),
        bit in 0u8..12,
    ) {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let all = write(dir, first, sizes, synced);
        let before = logs(dir);
        let names: Vec<&String> = before.keys().collect();
        let name = names[which.index(names.len())].clone();
        let is_last = Some(&name) == before.keys().last();
        let mut bytes = before[&name].clone();
        let ends = ends(&bytes);
        // Half of the cases hit near a frame boundary.
        let end = ends.get(place.index(ends.len().max(1))).copied().unwrap_or(8);
        let at = if near {
            (end + place.index(24)).saturating_sub(12).min(bytes.len() - 1)
        } else {
            place.index(bytes.len())
        };
        let is_cut = bit >= 8;
        if is_cut {
            bytes.truncate(at);
        } else {
            bytes[at] ^= 1 << bit;
        }
        fs::write(dir.join(&name), &bytes).unwrap();
        // An emptied first segment is indistinguishable from the leftover of a failed rotation.
        if bytes.len() <= 8 && Some(&name) == before.keys().next() && !is_last {
            return Ok(());
        }

        let (j, r) = match Journal::open(dir) {
            Ok(ok) => ok,
            Err(e) => {
                // The format version was hit. The error names the file, and the file is untouched.
                assert!(at == 7 && !is_cut, "{e}");
                assert!(e.to_string().contains(&name), "{e}");
                assert_eq!(fs::read(dir.join(&name)).unwrap(), bytes);
                return Ok(());
            }
        };
        // The recovered entries are a subsequence of the written entries.
        let mut rest = all.iter();
        for (_, e) in &r.entries {
            assert!(rest.any(|a| a == e), "an entry that nobody wrote");
        }
        assert!(r.entries.windows(2).all(|w| w[0].0 < w[1].0));
        let ops: Vec<&JournalEntry> = r.entries.iter().map(|(_, e)| e).filter(|e| is_op(e)).collect();
        let wrote: Vec<&JournalEntry> = all.iter().filter(|e| is_op(e)).collect();
        assert_eq!(ops, wrote[..ops.len()]);

        let before_it = ends.iter().filter(|e| **e <= at).count();
        let behind = ends.len() - before_it;
        let is_hit = behind > 0 || (at < 8 && !is_cut);
        // Whether valid data follows the corruption.
        let more = !is_last || (behind > 1 && !is_cut);
        let later = before.range(name.clone()..).skip(1).any(|(_, b)| b.len() > 8);
        match &r.damage {
            None => {
                let got: Vec<&JournalEntry> = r.entries.iter().map(|(_, e)| e).collect();
                assert_eq!(got, all[..got.len()].iter().collect::<Vec<_>>());
                assert!(!(is_hit && more && (later || behind > 1) && !is_cut), "damage at {at} of {name} is not told");
                if !is_hit {
                    assert_eq!(got.len(), all.len());
                }
            }
            Some(d) => {
                assert!(is_hit, "{d}");
                assert_eq!(d.file.parent(), Some(dir));
                assert!(d.offset <= at as u64 || d.offset == 0, "{d} and not {at}");
                // The skipped operations are among the lost entries.
                let lost = all.len() - r.entries.len();
                assert!(lost as u64 >= d.skipped_ops, "{d}");
            }
        }
        // The journal stays usable, and the damaged segment is preserved.
        let opening = entry(0);
        j.restart(vec![opening.clone()]).unwrap();
        if r.damage.is_some() {
            let kept = logs(&dir.join("damaged"));
            assert_eq!(kept.get(&name).map_or(&bytes, |b| b), &bytes);
            assert!(!kept.is_empty());
        }
        let n = j.append(&entry(6)).unwrap();
        drop(j);
        let (_, again) = Journal::open(dir).unwrap();
        assert!(again.damage.is_none());
        assert_eq!(again.entries, vec![(n - 1, opening), (n, entry(6))]);
    }
}

#[test]
fn a_wrong_bit_in_the_last_entry_is_damage_and_a_cut_is_not() {
    let dir = tempfile::tempdir().unwrap();
    let (journal, _) = Journal::open(dir.path()).unwrap();
    for n in [8, 18] {
        journal.append(&entry(n)).unwrap();
    }
    drop(journal);
    let (name, whole) = logs(dir.path()).pop_first().unwrap();
    let ends = ends(&whole);
    let read = |bytes: &[u8]| {
        fs::write(dir.path().join(&name), bytes).unwrap();
        let found = Journal::read(dir.path()).unwrap();
        assert_eq!(found.entries, [(1, entry(8))]);
        found.damage
    };
    for at in ends[0]..ends[1] {
        assert!(read(&whole[..at]).is_none(), "cut at {at}");
        for bit in 0..8 {
            let mut damaged = whole[..ends[1]].to_vec();
            damaged[at] ^= 1 << bit;
            assert!(read(&damaged).is_some(), "bit {bit} of byte {at}");
        }
    }
}

#[test]
fn every_kind_of_entry_is_read_back() {
    let dir = tempfile::tempdir().unwrap();
    let (journal, _) = Journal::open(dir.path()).unwrap();
    let written = Vec::from_iter((1..=20).map(|n| (journal.append(&entry(n)).unwrap(), entry(n))));
    assert_eq!(Journal::read(dir.path()).unwrap().entries, written);
}

#[test]
fn failed_rotation_loses_no_entries() {
    let dir = tempfile::tempdir().unwrap();
    let (j, _) = Journal::open(dir.path()).unwrap();
    for n in 1..=4 {
        j.append(&entry(n)).unwrap();
    }

    // Simulate a failed directory sync after creating a segment.
    fs::write(dir.path().join("0000000000000003.log"), b"cellfsJ1").unwrap();
    j.begin_segment().unwrap();
    for n in 5..=6 {
        j.append(&entry(n)).unwrap();
    }
    fs::write(dir.path().join("0000000000000006.log"), b"").unwrap();
    drop(j);
    let (j, r) = Journal::open(dir.path()).unwrap();
    let want: Vec<_> = (1..=6).map(|n| (n, entry(n))).collect();
    assert_eq!((r.entries, r.damage), (want, None));
    assert_eq!(j.append(&entry(7)).unwrap(), 7);
    drop(j);
    let (_, r) = Journal::open(dir.path()).unwrap();
    assert_eq!(r.entries.len(), 7);
}

#[test]
fn heads_and_objects_after_damage_are_recovered() {
    let dir = tempfile::tempdir().unwrap();
    let (j, _) = Journal::open(dir.path()).unwrap();
    let committed = |upto| {
        let JournalEntry::Committed(c) = entry(1) else {
            unreachable!()
        };
        JournalEntry::Committed(HeadRecord { upto, ..c })
    };
    let all = [
        entry(4),
        entry(6),
        entry(3),
        entry(8),
        committed(3),
        entry(9),
    ];
    for e in &all {
        j.append(e).unwrap();
    }
    drop(j);
    let path = dir.path().join("0000000000000001.log");
    let mut bytes = fs::read(&path).unwrap();
    let at = ends(&bytes)[0] + 20;
    bytes[at] ^= 1;
    fs::write(&path, &bytes).unwrap();
    let (j, r) = Journal::open(dir.path()).unwrap();
    let got: Vec<JournalEntry> = r.entries.iter().map(|(_, e)| e.clone()).collect();
    assert_eq!(got, [entry(4), entry(3), committed(3)]);
    let d = r.damage.unwrap();
    assert_eq!(
        (d.file.as_path(), d.offset, d.skipped_ops),
        (path.as_path(), ends(&bytes)[0] as u64, 2)
    );
    // The new number must not be covered by the head record.
    assert!(j.append(&entry(4)).unwrap() > 5);
}
