//! Repeatable randomness and sizes for the unit tests and both test programs.
//!
//! Tests make the same choices in every run unless a variable sets a seed. This crate must not
//! depend on `cellfs`: the unit tests would have to wait for a second build of the library.

mod content;
pub mod git_work;
mod rng;
pub mod ssh_key;

pub use content::{fill_seeded, fresh_noise, noise};
pub use rng::SeededRng;

/// Returns a repeat count from an environment variable, or the default.
pub fn rounds(variable: &str, default: usize) -> usize {
    std::env::var(variable)
        .ok()
        .and_then(|v| v.parse().ok())
        .unwrap_or(default)
}

fn suite_seed() -> usize {
    rounds("CELLFS_TEST_SEED", 1)
}

/// Returns and prints the seed in `variable`, which defaults to `CELLFS_TEST_SEED`.
pub fn read_seed(variable: &str) -> u64 {
    let seed = rounds(variable, suite_seed());
    eprintln!("{variable}={seed}");
    seed as u64
}
