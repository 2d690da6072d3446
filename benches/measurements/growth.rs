//! Measures the disk usage of 10,000 single-line commits, before and after `cellfs node gc`. Run by
//! `packaging/bench.sh`.

use std::collections::HashMap;
use std::time::Instant;

use cellfs_base::stamp::Dot;
use cellfs_base::thresholds::Thresholds;
use cellfs_model::record::change::{MetadataUpdate, RecordChange};
use cellfs_model::record::model::FileKind;
use cellfs_storage::git::gc::{gc, size};
use cellfs_storage::git::objects::{MemoryStore, ObjectKind, ObjectStore};
use cellfs_storage::git::repack::{count_packs, repack};
use harness::{TestCluster, rounds};
use testkit::SeededRng;

use crate::derive::{BASE, BenchRepo, file, stamp};

/// The numbers of files in the tree, of edited files, and of lines per edited file.
const FILES: u64 = 10_000;
const EDITED: u64 = 100;
const LINES: u64 = 100;

#[test]
fn small_edits() {
    let lab = TestCluster::with_timeout(std::time::Duration::from_secs(1800));
    let edits = rounds("CELLFS_BENCH_EDITS", 10_000) as u64;
    let path = lab.path("repo");
    let b = BenchRepo::open(&path);
    let mut view = b.tree(FILES);
    b.repo.flush_held().expect("a pack");
    gc(&b.repo).expect("small");
    let empty = size(&path).expect("a size");
    let mut rng = SeededRng::new(1);
    let mut texts: HashMap<u64, Vec<u64>> = HashMap::new();
    let mut last: HashMap<u64, Dot> = HashMap::new();
    for n in 1..=edits {
        let f = n % EDITED * (FILES / EDITED);
        let lines = texts.entry(f).or_insert_with(|| vec![0; 100]);
        lines[rng.below(100)] = rng.next_u64();
        let text: String = (0..LINES)
            .zip(lines.iter())
            .map(|(i, l)| format!("line {i} of file {f}: {l:x}\n"))
            .collect();
        let stage = MemoryStore::over(view.stage.clone());
        let blob = stage
            .put(ObjectKind::Blob, text.into_bytes())
            .expect("memory");
        let at = stamp(2, n);
        let base = last.insert(f, at.dot()).unwrap_or(BASE);
        let field =
            MetadataUpdate::SetMtime(1_700_000_000_000_000_000 + i64::try_from(n).unwrap_or(0));
        let id = file(f);
        let changes = [
            RecordChange::Write {
                id,
                base: vec![base],
                kind: FileKind::File,
                blob,
            },
            RecordChange::Field { id, field },
        ];
        view = b.commit(&view, at, &stage, &changes);
        // Write a pack per commit, as a node does when edits are infrequent.
        b.repo.flush_held().expect("a pack");
        if n % 64 == 0 && count_packs(&path).expect("packs") > Thresholds::current().git_packs {
            repack(&b.repo).expect("fewer");
        }
    }
    let kept = size(&path).expect("a size");
    let begin = Instant::now();
    let small = gc(&b.repo).expect("small").after;
    let took = begin.elapsed().as_secs_f64();
    let each = |bytes: u64| bytes.saturating_sub(empty.bytes) / edits;
    println!("{edits} commits of one line each, {FILES} files");
    for (when, s) in [("as kept", kept), ("after gc", small)] {
        println!(
            "{when:<9}{:>4} packs{:>8} objects{:>10} kB{:>7} bytes a commit{:>8} MB for 86,400 of them",
            s.packs,
            s.objects,
            s.bytes / 1000,
            each(s.bytes),
            each(s.bytes) * 86_400 / 1_000_000,
        );
    }
    println!("gc took {took:.1} s");
}
