//! Tests of the real binary through kernel mounts. The tests need `/dev/fuse` and root, and fail
//! otherwise.
//!
//! `docs/dev/testing.md` lists the variables that set sizes and seeds.

mod access;
mod acl;
mod clones;
mod conflicts;
mod crash;
mod dead_mount;
mod demo;
mod departed;
mod docs;
mod faults;
mod fetches;
mod gc;
mod git;
mod harness;
mod held_open;
mod history;
mod holes;
mod keep;
mod large;
mod links;
mod listing;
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
mod scale;
mod sizes;
mod special;
mod strace_order;
mod sweep;
mod system;
mod trouble;
mod two_nodes;
mod watching;
mod xattr;
