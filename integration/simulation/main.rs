//! A whole cell in one process: the program's real nodes and commands, with seeded scheduling, virtual time and
//! a network in memory. `docs/dev/simulation.md` describes it.
//!
//! This is a program of its own, because the crate `scheduler` replaces functions of the C library.

#[path = "../testkit/harness/mod.rs"]
mod harness;
#[path = "../../fuse-tests/ordered/history.rs"]
#[expect(dead_code, reason = "the test with real nodes uses the rest")]
mod history;
mod whole_cell;
