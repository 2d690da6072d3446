//! Runs the threads of a program one at a time, in a seeded order and in virtual time.
//!
//! The crate replaces the functions of the C library through which a thread waits, reads a clock or
//! draws random bytes. A program that links the crate behaves as usual until it calls [`start`]. From
//! then on, the calling thread and all its descendants take turns. A group of threads is a [`Process`],
//! which can be stalled and killed. `docs/dev/simulation.md` describes the method and its limits.
//!
//! Invariant: only the thread whose turn it is touches the state of this crate. Linux and glibc only.

#![deny(clippy::undocumented_unsafe_blocks)]

mod descriptor_calls;
mod disk_calls;
mod network;
mod original;
mod process;
mod process_calls;
mod spin_guard;
mod thread_calls;
mod time_calls;
mod turns;
mod world;

pub use network::{LinkQuality, set_link};
pub use process::{Process, ProcessEnd, ProcessMain, ProcessOutput, ProcessSetup};
pub use turns::{RunSummary, start, summarize};
