//! The state behind the mounts: inodes, their names, locks and leases, and content that awaits a commit.
//!
//! The types of all fields of the inode table are here or in `history`, even if only a later module acts on them.

pub(crate) mod arrivals;
pub mod blobs;
pub(crate) mod change_times;
pub(crate) mod chunk_spool;
pub(crate) mod container_loan;
mod current_paths;
pub(crate) mod database_table;
pub mod entry_class;
pub(crate) mod forgotten;
pub(crate) mod git_gate;
pub(crate) mod git_objects;
pub(crate) mod growth_checks;
pub(crate) mod hold_table;
pub(crate) mod idle_inodes;
pub mod index_form;
pub mod inode;
pub mod inode_table;
pub(crate) mod late_commits;
pub mod locks;
pub(crate) mod mixed_stores;
pub(crate) mod mounts;
pub mod name_change;
pub(crate) mod name_tenures;
pub(crate) mod names;
pub(crate) mod ordering;
pub mod overlay_file;
mod overwritten_bytes;
pub(crate) mod own_commits;
pub(crate) mod peek;
pub mod preview_table;
pub(crate) mod shared_table;
pub mod size_holds;
pub(crate) mod store_writers;
pub(crate) mod submodule;
pub(crate) mod uncommitted;
pub(crate) mod vacated;
pub(crate) mod waiting;
pub(crate) mod write_detector;
pub(crate) mod write_pause;
pub(crate) mod write_record;

pub use cellfs_commits::save_names;
