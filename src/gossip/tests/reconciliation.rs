//! The state table alone: deltas leave no gap, and digests stay small.

use std::collections::BTreeMap;

use proptest::prelude::*;

use crate::state::{StateDelta, VersionedState};
use crate::table::{RecordIdentity, StateTable};
use crate::transport::FRAME_BYTES_MAX;

proptest! {
    /// Replica 0 is the owner. Deltas of any size travel between any two replicas, and are dropped,
    /// repeated and reordered.
    #[test]
    fn a_replica_has_every_write_up_to_its_version(seed: u64) {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut replicas = vec![VersionedState::default(); 4];
        let mut reported = vec![BTreeMap::new(); 4];
        let mut latest: BTreeMap<String, (u64, Option<String>)> = BTreeMap::new();
        let mut in_flight: Vec<StateDelta> = Vec::new();
        for step in 0..600 {
            let from = rng.usize(..4);
            let to = rng.usize(1..4);
            match rng.u8(..8) {
                0..5 => {
                    let key = rng.u8(..80).to_string();
                    let value = rng.bool().then(|| step.to_string());
                    replicas[0].write(&key, value.as_deref());
                    latest.insert(key, (replicas[0].version(), value));
                }
                5 => in_flight.push(replicas[from].delta_since(replicas[to].version(), rng.usize(..2000))),
                _ => {
                    let Some(delta) = rng.choice(&in_flight) else { continue };
                    for (key, value) in replicas[to].apply(delta).into_iter().flatten() {
                        prop_assert_ne!(reported[to].insert(key, value.clone()).flatten(), value);
                    }
                    let replica = &replicas[to];
                    for (key, (_, value)) in latest.iter().filter(|(_, w)| w.0 <= replica.version()) {
                        prop_assert_eq!(replica.get(key), value.as_deref(), "key {}", key);
                        prop_assert_eq!(&reported[to].get(key).cloned().flatten(), value);
                    }
                }
            }
        }
    }
}

#[derive(Debug, Clone, serde::Serialize)]
struct NumberedMember(u64);

impl RecordIdentity for NumberedMember {
    fn key(&self) -> u64 {
        crate::hash::hash_numbers(&[self.0])
    }

    fn size(&self) -> usize {
        10
    }
}

fn table(number: u64, value: &str) -> StateTable<NumberedMember> {
    let mut table = StateTable::new(NumberedMember(number), 1 << 40);
    table.update(table.own_key(), |own| {
        for _ in 0..value.len() {
            own.state.write("key", Some(value));
        }
    });
    table
}

fn fits<T: serde::Serialize>(message: T) -> T {
    assert!(postcard::to_vec(&message).unwrap().len() < FRAME_BYTES_MAX);
    message
}

#[test]
fn two_tables_of_ten_thousand_members_converge_through_small_messages() {
    let mut a = table(0, "a");
    let mut b = table(1, "b");
    for number in 2..10_000 {
        // Each side lacks a third of the members, and half of the rest is outdated on each side.
        let values = [["old", "newer"], ["newer", "old"]][usize::from(number % 2 == 0)];
        for (side, (target, value)) in (0..).zip([&mut a, &mut b].into_iter().zip(values)) {
            let source = table(number, value);
            if number % 3 != side {
                target.apply(&source.delta(source.own_key(), 0).unwrap());
            }
        }
    }

    let mut rounds = 0;
    while let Some(digest) = fits(b.answer_summary(&a.summary())) {
        let answer = fits(a.answer_digest(&digest));
        for delta in &answer.deltas {
            b.apply(delta);
        }
        for delta in &fits(b.answer_wanted(&answer.wanted)).deltas {
            a.apply(delta);
        }
        rounds += 1;
        assert!(rounds <= 28, "the digests do not rotate");
    }

    let values = |table: &StateTable<_>| {
        let records = table.records();
        Vec::from_iter(records.map(|(_, r)| r.state.get("key").map(str::to_owned)))
    };
    assert_eq!((a.undoubted_count(), values(&a)), (10_000, values(&b)));
}
