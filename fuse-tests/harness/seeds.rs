//! Repeatable randomness: tests make the same choices in every run unless a seed is set.

use std::cell::Cell;

use super::rounds;

fn suite_seed() -> usize {
    rounds("CELLFS_TEST_SEED", 1)
}

/// Returns and prints the seed in `variable`, which defaults to `CELLFS_TEST_SEED`.
pub(crate) fn read_seed(variable: &str) -> u64 {
    let seed = rounds(variable, suite_seed());
    eprintln!("{variable}={seed}");
    seed as u64
}

/// Fills `bytes` with incompressible data that differs in each call.
pub(crate) fn fill_seeded(bytes: &mut [u8]) {
    thread_local!(static CALLS: Cell<u64> = const { Cell::new(0) });
    let call = CALLS.replace(CALLS.get() + 1);
    let thread = std::thread::current();
    // A test's own thread has a name. Threads that the test spawns need separate streams.
    let spawned = thread.name().is_none().then(|| thread.id());
    let key = format!("{} {spawned:?} {call}", suite_seed());
    let mut hasher = blake3::Hasher::new();
    hasher.update(key.as_bytes()).finalize_xof().fill(bytes);
}
