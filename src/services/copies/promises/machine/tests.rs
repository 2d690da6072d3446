//! Tests for the promise protocol: single rules, and simulations with random faults
//! (`tests/world.rs`).
//!
//! | variable | meaning | default |
//! |---|---|---|
//! | `CELLFS_TEST_COPIES_SEEDS` | number of seeds per simulation test | 2,000 and 500 |
//! | `CELLFS_TEST_COPIES_FIRST` | the first seed | 1 |
//! | `CELLFS_TEST_COPIES_WATCH` | prints the trace of a failing seed | |

mod rules;
mod seeds;
mod world;

/// A deterministic random number generator.
struct PromiseTestRng(u64);

impl PromiseTestRng {
    fn below(&mut self, n: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % n.max(1)
    }

    fn index(&mut self, of: usize) -> usize {
        usize::try_from(self.below(of as u64)).expect("it is below a usize")
    }

    fn one_of<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.index(of.len())]
    }

    fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }
}
