//! Runs the parsers of a fuzz target, writes their seeds, and limits their allocations.
//!
//! The entries themselves are the `fuzzing` modules beside the parsers, so that the unit tests cover them.

use std::alloc::{GlobalAlloc, Layout, System};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{env, fs, process};

/// One parser of a target.
pub struct FuzzedParser {
    /// Panics at a finding, and returns whether the parser has accepted the bytes.
    check: fn(&[u8]) -> bool,
    seeds: fn() -> Vec<Vec<u8>>,
    allocation_bytes_max: usize,
}

impl FuzzedParser {
    /// Describes a parser that may allocate 2 MiB at once. serde reserves up to 1 MiB for a list.
    pub const fn new(check: fn(&[u8]) -> bool, seeds: fn() -> Vec<Vec<u8>>) -> Self {
        Self {
            check,
            seeds,
            allocation_bytes_max: 2 << 20,
        }
    }

    /// Raises the limit, for a format in which a few bytes stand for many.
    pub const fn allow_mib(mut self, mib: usize) -> Self {
        self.allocation_bytes_max = mib << 20;
        self
    }
}

/// Writes the seeds into the directory that `CELLFS_FUZZ_SEEDS` names, if the variable is set.
pub fn write_seeds(parsers: &[FuzzedParser]) {
    let Some(dir) = env::var_os("CELLFS_FUZZ_SEEDS") else {
        return;
    };
    for (index, parser) in (0..=u8::MAX).zip(parsers) {
        for (number, seed) in (parser.seeds)().into_iter().enumerate() {
            let name = format!("seed-{index}-{number}");
            assert!((parser.check)(&seed), "{name} is not accepted");
            let input = [vec![index], seed].concat();
            fs::write(Path::new(&dir).join(name), input).expect("a writable directory");
        }
    }
}

/// Passes an input to the parser that its first byte chooses.
pub fn run(parsers: &[FuzzedParser], input: &[u8]) {
    if let Some((index, bytes)) = input.split_first() {
        let parser = &parsers[usize::from(*index) % parsers.len()];
        ALLOCATION_BYTES_MAX.store(parser.allocation_bytes_max, Ordering::Relaxed);
        (parser.check)(bytes);
        ALLOCATION_BYTES_MAX.store(usize::MAX, Ordering::Relaxed);
    }
}

static ALLOCATION_BYTES_MAX: AtomicUsize = AtomicUsize::new(usize::MAX);

/// Without a sanitizer, libFuzzer sees only the memory that a parser has written to.
struct LimitedAllocator;

#[global_allocator]
static ALLOCATOR: LimitedAllocator = LimitedAllocator;

fn check_allocation(bytes: usize) {
    if bytes > ALLOCATION_BYTES_MAX.load(Ordering::Relaxed) {
        ALLOCATION_BYTES_MAX.store(usize::MAX, Ordering::Relaxed);
        // An allocator must not panic.
        eprintln!("the parser allocates {bytes} bytes at once");
        process::abort();
    }
}

// SAFETY: every call goes to the system's allocator with the caller's arguments.
unsafe impl GlobalAlloc for LimitedAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        check_allocation(layout.size());
        // SAFETY: see above.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        check_allocation(layout.size());
        // SAFETY: see above.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        check_allocation(bytes);
        // SAFETY: see above.
        unsafe { System.realloc(block, layout, bytes) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: see above.
        unsafe { System.dealloc(block, layout) }
    }
}
