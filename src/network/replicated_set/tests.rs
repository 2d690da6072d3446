//! Tests of the schedule, alone and in simulated cells, and of the frames of an offer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures::executor::block_on;

use super::schedule::{LinkSerial, OfferSchedule};
use super::*;

const SECOND: Duration = Duration::from_secs(1);
const EAGER: OfferPace = OfferPace {
    settle: Duration::ZERO,
    retry: Duration::from_secs(5),
    fan_out: usize::MAX,
};
const PATIENT: OfferPace = OfferPace {
    settle: Duration::from_secs(2),
    retry: Duration::from_secs(10),
    fan_out: 3,
};

#[test]
fn receiver_that_lacks_nothing_ends_the_offer() {
    let format = OfferFormat {
        items_prefix: &[],
        frame_bytes_max: 9,
    };
    let mut answered = Vec::new();
    let mut sent = Vec::new();
    let store = |_: Vec<u8>| async { panic!("nothing is to be stored") };
    block_on(format.receive(&mut answered, &b""[..], None::<Vec<u8>>, store)).unwrap();
    assert_eq!(answered, b"\x01\0\0\0\0");
    let send = format.send(&mut sent, &answered[..], |_: &HashSet<u8>| vec![7_u8]);
    assert!(block_on(send).unwrap() && sent.is_empty());
}

/// Returns the seconds, within a minute, at which one link gets offers that all end alike.
fn offer_times(pace: OfferPace, gossiped: Option<&str>, outcome: OfferOutcome) -> Vec<u32> {
    let start = Instant::now();
    let links = [(1, gossiped.map(str::to_owned))].into();
    let mut schedule = OfferSchedule::new(pace, start);
    let gets_offer = |second: &u32| {
        let digest = if *second < 33 { "a" } else { "b" };
        let now = start + SECOND * *second;
        let due = schedule.start_due(digest.to_owned(), true, &links, now);
        due.iter()
            .for_each(|member| schedule.finish(*member, outcome, now));
        !due.is_empty()
    };
    (0..60).filter(gets_offer).collect()
}

#[test]
fn outcome_and_gossip_decide_about_repetitions() {
    use OfferOutcome::{Failed, Sent, Stored};
    // The node's digest changes from "a" to "b" after 33 s.
    assert_eq!(offer_times(EAGER, Some("other"), Stored), [0, 33]);
    assert_eq!(offer_times(EAGER, Some("b"), Stored), [0]);
    assert_eq!(offer_times(EAGER, Some("a"), Failed).len(), 12);
    assert_eq!(offer_times(EAGER, None, Failed), [0]);
    assert_eq!(offer_times(PATIENT, Some("a"), Sent), [0, 35, 45, 55]);
    assert_eq!(offer_times(PATIENT, Some("b"), Sent), [0, 10, 20, 30]);
    assert_eq!(offer_times(PATIENT, None, Sent), [0, 35]);
}

#[test]
fn offers_are_bounded_and_take_turns() {
    let start = Instant::now();
    let links: BTreeMap<_, _> = (0..10)
        .map(|member| (member, Some("other".to_owned())))
        .collect();
    let own = || "own".to_owned();
    let mut eager = OfferSchedule::new(EAGER, start);
    assert_eq!(eager.start_due(own(), true, &links, start).len(), 8);
    assert!(eager.start_due(own(), true, &links, start).is_empty());
    eager.finish(0, OfferOutcome::Stored, start);
    assert_eq!(eager.start_due(own(), true, &links, start), [8]);
    let mut patient = OfferSchedule::new(PATIENT, start);
    let mut offers = Vec::new();
    for now in (0..=40).map(|second| start + SECOND * second) {
        for link in patient.start_due(own(), false, &links, now) {
            patient.finish(link, OfferOutcome::Sent, now);
            offers.push(link);
        }
    }
    assert_eq!(offers, [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 0, 1]);
}

impl ReplicatedSet for BTreeSet<u32> {
    type Id = u32;
    type Item = u32;

    fn items(&self) -> impl Iterator<Item = (u32, &u32)> {
        self.iter().map(|member| (*member, member))
    }

    fn gossiped_digest(&self) -> String {
        format!("{self:?}")
    }
}

/// Members in a line, so that an item has to be passed on.
struct SimulatedCell {
    random: fastrand::Rng,
    confirms: bool,
    sets: Vec<BTreeSet<u32>>,
    schedules: Vec<(OfferSchedule, Instant)>,
    gossiped: Vec<Option<String>>,
    /// The link between each member and the next.
    links: Vec<LinkSerial>,
    now: Instant,
}

impl SimulatedCell {
    /// Runs one second, and returns the number of offers.
    fn step(&mut self, has_faults: bool) -> usize {
        self.now += SECOND;
        let mut offers = 0;
        for member in 0..self.sets.len() {
            if has_faults && self.random.u8(..20) == 0 {
                self.sets[member].insert(self.random.u32(..));
                self.schedules[member].1 = self.now;
            }
            if has_faults && self.random.u8(..40) == 0 {
                // A restart from a backup loses items, and gossip shows that only later.
                self.sets[member].pop_first();
                let around = member.saturating_sub(1)..self.links.len().min(member + 1);
                self.links[around].fill_with(|| self.random.u64(..));
            }
            if self.random.u8(..3) == 0 {
                self.gossiped[member] = Some(self.sets[member].gossiped_digest());
            }
            if self.schedules[member].1 <= self.now {
                offers += self.run_offers(member, has_faults);
            }
        }
        offers
    }

    fn run_offers(&mut self, member: usize, has_faults: bool) -> usize {
        let before = member
            .checked_sub(1)
            .map(|previous| (self.links[previous], previous));
        let after = self.links.get(member).map(|link| (*link, member + 1));
        let peers: BTreeMap<_, _> = before.into_iter().chain(after).collect();
        let gossip = peers
            .iter()
            .map(|(link, peer)| (*link, self.gossiped[*peer].clone()));
        let own = self.sets[member].gossiped_digest();
        let (schedule, next_look) = &mut self.schedules[member];
        let due = schedule.start_due(own, self.confirms, &gossip.collect(), self.now);
        for link in &due {
            let peer = peers[link];
            let is_lost = has_faults && self.random.bool();
            let ids = self.sets[peer].ids().into_iter().collect();
            let missing = self.sets[member].missing_from(&ids);
            self.sets[peer].extend(missing.into_iter().filter(|_| !is_lost));
            let outcome = match (self.confirms, is_lost) {
                (false, _) => OfferOutcome::Sent,
                (true, false) => OfferOutcome::Stored,
                (true, true) => OfferOutcome::Failed,
            };
            schedule.finish(*link, outcome, self.now);
        }
        *next_look = schedule.next_look(self.now);
        due.len()
    }
}

#[test]
fn cells_converge_after_faults_and_then_stay_quiet() {
    for seed in 0..200 {
        let confirms = seed % 2 == 0;
        let now = Instant::now();
        let pace = if confirms { EAGER } else { PATIENT };
        let mut cell = SimulatedCell {
            random: fastrand::Rng::with_seed(seed),
            confirms,
            sets: vec![BTreeSet::from([0, 1]); 5],
            schedules: (0..5)
                .map(|_| (OfferSchedule::new(pace, now), now))
                .collect(),
            gossiped: vec![None; 5],
            links: vec![0, 1, 2, 3],
            now,
        };
        let mut run = |seconds, has_faults| (0..seconds).map(|_| cell.step(has_faults)).sum();
        let offers: [usize; 3] = [run(100, true), run(200, false), run(100, false)];
        assert!(offers[0] > 0 && offers[2] == 0, "seed {seed}: {offers:?}");
        assert!(
            cell.sets.iter().all(|set| *set == cell.sets[0]),
            "seed {seed}"
        );
    }
}
