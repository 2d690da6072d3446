//! Basic types shared by every module: ids, names, stamps, limits and clocks. I/O is limited to the
//! clock, [`durable`], [`state_file`], [`text_file`] and thin system call wrappers.
//!
//! Invariant: every value of a type in this module is valid. External text and bytes are parsed
//! once, at the boundary. Starts no threads.

pub mod access;
mod as_text;
pub mod bytes_lru;
pub mod calendar;
pub mod cell_secret;
pub mod certificate;
pub mod cid;
pub mod clock;
pub mod commit_time;
pub mod compression;
pub mod config;
pub mod consistency;
pub mod container;
pub mod content;
pub mod copy_number;
pub mod crc;
pub mod dead_mount;
pub mod descriptors;
pub mod directory_trail;
pub mod disk_space;
pub mod durable;
pub mod duration;
pub mod event_helper;
pub mod format;
pub mod git_program;
pub mod id;
pub mod interrupt;
pub mod io_error;
pub mod jobs;
pub mod limit;
pub mod listing;
pub mod metrics;
pub mod mount_options;
pub mod mount_table;
pub mod name;
mod opaque_debug;
pub mod pasted;
pub mod path;
pub mod precondition;
pub mod process_group;
mod quantity;
pub mod rate_limits;
pub mod readable;
pub mod record_file;
pub mod ref_name;
pub mod ref_update;
pub mod retention_policy;
pub mod secret_text;
pub mod sha256;
pub mod size;
pub mod ssh_key;
pub mod stamp;
pub mod state_file;
pub mod sync;
pub mod sys;
pub mod tasks;
pub mod text_file;
pub mod timeouts;
pub mod volume_limits;
