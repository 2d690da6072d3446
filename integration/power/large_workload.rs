//! The traced workload for changes in containers, and for deltas of wide trees.

use std::path::Path;

use cellfs_base::metrics::{self, OperationLabel};
use cellfs_base::thresholds::Thresholds;
use cellfs_storage::chunk::cut;

use super::workload::{WorkloadRun, bytes, open, pull};

/// The phases in order. Every phase runs in a new process that exits abruptly.
pub(crate) const PHASES: [fn(&Path); 3] = [grow_and_edit, patch, edit_wide_directory];

const PART_BYTES: usize = 1_200_000;

fn start(base: &Path) -> WorkloadRun {
    let thresholds = Thresholds {
        in_place_bytes: 0,
        ..Thresholds::default()
    };
    thresholds.install();
    WorkloadRun::start(base)
}

fn assert_reached(steps: &[&'static str]) {
    for step in steps {
        assert!(metrics::count(OperationLabel::Volume(step)) > 0, "{step}");
    }
}

fn grow_and_edit(base: &Path) {
    let run = start(base);
    let file = run.create("large");
    for part in 0..2 {
        run.write(
            "large",
            file,
            part as usize * PART_BYTES,
            &bytes(part, PART_BYTES),
        );
        run.commit();
    }
    run.close(file);
    let file = run.open("large", false);
    run.write("large", file, 2 * PART_BYTES, b"appended");
    run.close(file);
    run.commit();

    let file = run.open("large", false);
    run.write("large", file, 100, b"overwritten");
    run.fsync("large", file);
    run.write("large", file, 2 * PART_BYTES + 8, b", and appended again");
    run.fsync("large", file);
    run.close(file);
    run.commit();
    assert_reached(&["grow", "lend", "rehash"]);
    run.v.stop().expect("stopped");
}

/// Receives a new version as a download does, and leaves an append for the next start.
fn patch(base: &Path) {
    let run = start(base);
    let old = run.now("large");
    let mut new = old[..old.len() - 50_000].to_vec();
    new[PART_BYTES..][..7].copy_from_slice(b"patched");
    let peer = open(&base.join("other"), 2).expect("opened");
    pull(&run.v, &peer);
    run.on_peer(&peer).put("large", &new, false);
    peer.flush_all().expect("committed");

    let [from, to] = [&old, &new]
        .map(|content| cut::chunk_bytes_into(content, &mut |_, _| Ok(())).expect("chunked"));
    let store = run.v.large.chunks().expect("opened");
    let mut take = || {
        assert!(
            store
                .take_over_container(&from.sha256, to.sha256, &to.chunks)
                .expect("patched")
        );
    };
    run.v
        .large
        .unless_container_is_open(&from.sha256, &mut take);
    let mut rest = &new[..];
    for (index, chunk) in (0..).zip(&to.chunks) {
        let content = rest.split_off(..chunk.len as usize).expect("there");
        store.fill(&to.sha256, index, content).expect("filled");
    }
    store.flush().expect("flushed");
    run.intend("large", Some(&new));
    pull(&peer, &run.v);
    run.done();
    peer.stop().expect("stopped");

    let file = run.open("large", false);
    run.write("large", file, new.len(), b"left in the overlay");
    run.fsync("large", file);
    assert_reached(&["patch", "lend"]);
}

fn edit_wide_directory(base: &Path) {
    let run = start(base);
    let peer = open(&base.join("other"), 2).expect("opened");
    let name = |number: usize| format!("{number:0250}");
    pull(&run.v, &peer);
    let other = run.on_peer(&peer);
    for number in 0..250 {
        other.put(&name(number), b"", false);
        run.intend(&name(number), Some(b""));
    }
    peer.flush_all().expect("committed");
    pull(&peer, &run.v);
    run.done();
    peer.stop().expect("stopped");

    for number in 0..4 {
        run.put(&name(number * 70), b"edited", true);
        run.wait_for_commits(0);
    }
    assert_reached(&["delta"]);
    run.commit();
}
