//! The rules for what this node may write: ignore files, attributes, quotas and protection.

pub(crate) mod attribute_lint;
pub mod attribute_scan;
pub(crate) mod ignore;
pub mod limits;
pub mod media;
mod tree_summaries;
pub mod write_stops;
