//! Incompressible file content: output streams of BLAKE3.

use std::cell::Cell;

fn fill(key: &[u8], bytes: &mut [u8]) {
    let mut hasher = blake3::Hasher::new();
    hasher.update(key).finalize_xof().fill(bytes);
}

/// Returns incompressible bytes that depend only on `seed`.
pub fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    fill(&seed.to_le_bytes(), &mut bytes);
    bytes
}

/// Returns incompressible bytes that differ in each call of a test.
pub fn fresh_noise(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    fill_seeded(&mut bytes);
    bytes
}

/// Like [`fresh_noise`], into a buffer.
pub fn fill_seeded(bytes: &mut [u8]) {
    thread_local!(static CALLS: Cell<u64> = const { Cell::new(0) });
    let call = CALLS.replace(CALLS.get() + 1);
    let thread = std::thread::current();
    // A test's own thread has a name. Threads that the test spawns need separate streams.
    let spawned = thread.name().is_none().then(|| thread.id());
    let key = format!("{} {spawned:?} {call}", crate::suite_seed());
    fill(key.as_bytes(), bytes);
}
