//! Words that all rooms share: ids, names, stamps, limits, clocks. No I/O but the clock,
//! [`durable`] and [`text_file`].
//!
//! Invariant: a value of a type in this room is valid; text and bytes from outside are
//! parsed into these types once, at the edge. No threads.

pub mod bytes_lru;
pub mod calendar;
pub mod cid;
pub mod clock;
pub mod dead_mount;
pub mod descriptors;
pub mod durable;
pub mod duration;
pub mod event_helper;
pub mod format;
pub mod git_program;
pub mod id;
pub mod interrupt;
pub mod limit;
pub mod mount_options;
pub mod mount_table;
pub mod name;
pub mod pasted;
pub mod path;
mod quantity;
pub mod record_file;
pub mod ref_name;
pub mod ref_update;
pub mod sha256;
pub mod size;
pub mod stamp;
pub mod sync;
pub mod sys;
pub mod text_file;
