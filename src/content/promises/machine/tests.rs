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
