//! The benchmarks that use the harness of the tests. `packaging/bench.sh` runs them one by one.

#[macro_use]
extern crate needs;

mod bench;
mod big;
mod derive;
mod growth;
mod mount;

use std::process::ExitCode;

fn main() -> ExitCode {
    // `cargo test --all-targets` starts this program too, but only `cargo bench` passes this flag.
    if !std::env::args().any(|argument| argument == "--bench") {
        return ExitCode::SUCCESS;
    }
    harness::runner::run_tests(env!("CARGO_BIN_EXE_cellfs"), &[])
}
