//! Computes the view as a pure function of a set of heads.
//!
//! Invariant: the result depends only on the heads, not on arrival order, the computing node, or
//! redundantly listed ancestors. User actions never make a merge fail or lose content: the loser of
//! a name conflict appears as a conflict copy.
//!
//! [`join`] merges the records. The remaining modules build on the merged state: visible entries
//! ([`visible`]), user operations as changes ([`intent`]), git trees ([`project`]), differences
//! ([`diff`]), content commits ([`view`]) and imports of pushed commits ([`git_import`]). Uses no
//! threads, disk or clock.

pub mod diff;
pub mod directory_renames;
pub mod escape;
pub mod forms;
pub mod git_import;
pub mod intent;
pub mod join;
pub mod left_behind;
pub mod link_target;
pub mod project;
pub mod pushed_tree;
pub mod ref_table;
pub mod retarget;
pub mod separate;
pub mod similarity;
pub mod trash;
pub mod unrecorded;
pub mod vacated_paths;
pub mod view;
pub mod visible;

#[cfg(test)]
mod tests;
