//! The paths in a view, and what applies to them. `cellfs-commits` stores the commits and derives the view.

mod attribute_files;
pub mod changes;
pub mod counters;
pub(crate) mod lease_scope;
pub mod path_levels;
pub mod paths;
pub(crate) mod threshold;
