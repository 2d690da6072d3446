//! Tests of the real binary through kernel mounts. Most need `/dev/fuse` and root, and are
//! ignored otherwise.
//!
//! `docs/dev/testing.md` lists the variables that set sizes and seeds.

#![expect(
    clippy::unwrap_used,
    reason = "clippy allows it in tests, but knows only the standard attribute"
)]

#[macro_use]
extern crate needs;

mod access;
mod acl;
mod adoption;
mod arrival;
mod backup;
mod bringing_back;
mod busy_files;
mod cells;
mod change_times;
mod checkout;
mod clones;
mod confinement;
mod conflicts;
mod costs;
mod crash;
mod damaged_state;
mod databases;
mod dead_mount;
mod demo;
mod departed;
mod devices;
mod docs;
mod events;
mod faults;
mod fetches;
mod gc;
mod git;
mod gossip;
mod handover;
mod held_open;
mod hidden_and_lost;
mod history;
mod holes;
mod joining;
mod keep;
mod kernel;
mod large;
mod large_cell;
mod layout;
mod limits;
mod links;
mod listing;
mod local_paths;
mod lone_join;
mod lost_files;
mod media;
mod memory_budget;
mod mirror_lfs;
mod mirrors;
mod monitoring;
mod mounts;
mod moving_out;
mod one_writer;
mod operations;
mod ordered;
mod ordinary_user;
mod owners;
mod passthrough;
mod past_access;
mod posix;
mod present;
mod programs;
mod pushes;
mod race;
mod real_tree;
mod restart;
mod retention;
mod rot;
mod scale;
mod second_disk;
mod secret;
mod sizes;
mod slow_links;
mod space;
mod special;
mod ssh;
mod stores;
mod strace_order;
mod sweep;
mod sweep_large;
mod system;
mod texts;
mod trash;
mod trouble;
mod two_nodes;
mod typed_values;
mod undo;
mod upgrade;
mod volumes;
mod watching;
mod ways;
mod web;
mod whole_cell;
mod work;
mod working_trees;
mod xattr;

fn main() -> std::process::ExitCode {
    harness::runner::run_tests(env!("CARGO_BIN_EXE_cellfs"), &[])
}
