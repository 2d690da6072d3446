//! On-disk git object storage: a bare repository per volume.
//!
//! Invariants: the repository always passes `git fsck --strict`. An object is durable, in a pack or
//! in the caller's journal ([`tail`]), before any reference to the object is durable.
//!
//! The API is synchronous and runs on the caller's threads.

pub mod batch;
pub mod check;
pub mod closure;
pub mod completion;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
pub mod gc;
pub mod id_filter;
pub mod incoming;
mod inflater;
mod links;
pub mod object_files;
mod object_list;
pub mod objects;
pub mod pack;
pub mod packed_streams;
pub mod prune;
pub mod repack;
pub mod repair;
pub mod repo;
pub mod salvage;
pub mod tail;
mod tether;
