//! Tests of feeds, with a writer and a reader in memory.

use std::sync::Mutex;

use cellfs_base::sync::lock;
use futures::executor::block_on;

use super::*;

const WRITER: NodeId = NodeId([1; 32]);

/// A writer, a reader, and an unreliable way between them.
struct World {
    random: fastrand::Rng,
    has_faults: bool,
    log: FeedLog<u32>,
    cursor: FeedCursor,
    copy: Vec<u32>,
    requests: usize,
}

impl World {
    fn new(seed: u64) -> Mutex<Self> {
        Mutex::new(Self {
            random: fastrand::Rng::with_seed(seed),
            has_faults: true,
            log: FeedLog::new(seed + 1),
            cursor: FeedCursor::default(),
            copy: Vec::new(),
            requests: 0,
        })
    }

    fn happens(&mut self, one_in: u8) -> bool {
        self.has_faults && self.random.u8(..one_in) == 0
    }

    fn write(&mut self) {
        if self.happens(10) {
            self.log.restart();
        }
        while !self.happens(3) && self.has_faults {
            self.log.append([self.random.u32(..)]);
        }
    }

    fn store(&mut self, page: FeedPage<u32>) {
        if !page.next.is_in_run_of(self.cursor) {
            self.copy.clear();
        }
        self.copy.extend(page.entries);
        self.cursor = page.next;
    }
}

impl FeedReader for Mutex<World> {
    type Entry = u32;
    type Error = ();

    fn cursor(&self, _: NodeId) -> FeedCursor {
        lock(self).cursor
    }

    async fn request_page(&self, _: NodeId, cursor: FeedCursor) -> Result<FeedPage<u32>, ()> {
        let world = &mut *lock(self);
        world.requests += 1;
        let page = world.log.page_after(cursor, 4);
        if world.happens(5) {
            // Another task stores a shorter page first.
            world.store(world.log.page_after(cursor, 1));
        }
        if world.happens(6) { Err(()) } else { Ok(page) }
    }

    async fn store_page(&self, _: NodeId, at: FeedCursor, page: FeedPage<u32>) -> Result<bool, ()> {
        let world = &mut *lock(self);
        Ok((world.cursor == at).then(|| world.store(page)).is_some())
    }
}

fn follow(world: &Mutex<World>) -> bool {
    let end = lock(world).log.end().to_string();
    block_on(world.follow(vec![(WRITER, end)]))
}

#[test]
fn reader_gets_every_entry_despite_restarts_and_failures() {
    for seed in 0..200 {
        let world = World::new(seed);
        let mut failures = 0;
        for _ in 0..100 {
            lock(&world).write();
            let is_complete = follow(&world);
            failures += usize::from(!is_complete);
            let world = lock(&world);
            assert!(
                !is_complete || world.copy == world.log.entries(),
                "seed {seed}"
            );
        }
        lock(&world).has_faults = false;
        assert!(failures > 0 && follow(&world), "seed {seed}");
        let requests = lock(&world).requests;
        assert!(follow(&world));
        let world = lock(&world);
        assert_eq!(world.copy, world.log.entries(), "seed {seed}");
        assert_eq!(world.requests, requests, "an idle reader asks nothing");
    }
}

#[test]
fn cursor_beyond_the_end_yields_an_empty_page() {
    let mut log = FeedLog::new(0x2a);
    log.append([1, 2, 3]);
    let run = 0x2a;
    let position = usize::MAX;
    let page = log.page_after(FeedCursor { run, position }, 2);
    assert!(page.entries.is_empty() && !page.has_more);
    assert_eq!(page.next.to_string(), "2a:3");
    let longest = postcard::to_vec(&FeedCursor {
        run: u64::MAX,
        position,
    })
    .unwrap();
    assert_eq!(longest.len(), FeedCursor::BYTES_MAX);
}
