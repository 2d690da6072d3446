//! The steps, the ledger and the checks of the whole-cell test, which drives a cell as people do.
//!
//! Two programs take these steps: `fuse-tests/whole_cell.rs` on real machines, and the simulation in
//! `integration/simulation`. Each supplies its machines as a [`lab::Lab`], and its further steps as a
//! [`catalog::StepCatalog`]. A new feature adds its steps to the table in [`steps`].

pub mod catalog;
pub mod cell;
pub mod checks;
pub mod content;
pub mod disks;
pub mod generate;
pub mod lab;
pub mod ledger;
pub mod program_lab;
pub mod sequence;
pub mod shrink;
pub mod steps;
