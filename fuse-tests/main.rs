//! Tests of the real binary through kernel mounts. The tests need `/dev/fuse` and root, and fail
//! otherwise.
//!
//! `docs/dev/testing.md` lists the variables that set sizes and seeds.

mod access;
mod acl;
mod backup;
mod clones;
mod conflicts;
mod crash;
mod dead_mount;
mod demo;
mod departed;
mod docs;
mod events;
mod faults;
mod fetches;
mod gc;
mod git;
mod gossip;
mod handover;
#[path = "../testkit/harness/mod.rs"]
mod harness;
mod held_open;
mod history;
mod holes;
mod keep;
mod large;
mod layout;
mod links;
mod listing;
mod local_paths;
mod mirrors;
mod monitoring;
mod mounts;
mod operations;
mod ordinary_user;
mod passthrough;
mod posix;
mod programs;
mod pushes;
mod race;
mod real_tree;
mod restart;
mod retention;
mod scale;
mod sizes;
mod slow_links;
mod special;
mod strace_order;
mod sweep;
mod system;
mod trouble;
mod two_nodes;
mod watching;
mod whole_cell;
mod xattr;
