//! Repeatable randomness and sizes for the unit tests and the test programs.
//!
//! Tests make the same choices in every run unless a variable sets a seed. This crate must not
//! depend on `cellfs`: the unit tests would have to wait for a second build of the library.

mod content;
pub mod git_settings;
pub mod git_work;
pub mod ignored_failures;
pub mod one_writer;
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

/// Returns whether `packaging/test.sh --full` has started the tests.
pub fn is_full_run() -> bool {
    rounds("CELLFS_TEST_FULL", 0) == 1
}

/// Like [`rounds`], with a larger default in a full run.
pub fn sized(variable: &str, everyday: usize, full: usize) -> usize {
    rounds(variable, if is_full_run() { full } else { everyday })
}

/// Returns the points at which a sweep places its fault: all in a full run, and otherwise every third.
pub fn choose_points(points: &[usize]) -> Vec<usize> {
    let step = if is_full_run() { 1 } else { 3 };
    points.iter().copied().step_by(step).collect()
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
