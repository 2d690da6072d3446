//! A whole cell in one process: the program's real nodes and commands, with seeded scheduling, virtual time and
//! a network in memory. `docs/dev/simulation.md` describes it.
//!
//! This is a program of its own, because the crate `scheduler` replaces functions of the C library.

#[macro_use]
extern crate needs;

mod whole_cell;

use harness::runner::{Need, run_tests};

fn main() -> std::process::ExitCode {
    let needs = [Need::Programs(&["setarch"]), Need::UserNamespaces];
    run_tests(env!("CARGO_BIN_EXE_cellfs"), &needs)
}
