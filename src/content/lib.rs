//! Keeps copies of large files and objects.
//!
//! `keep` applies this node's own rules, and `placement` the cell's number of copies, by the pure
//! `rules`. A copy goes only on the strength of `promises`. `scrub` verifies what is stored. `holds`
//! tells the folders whether awaited content can come, and `old_downloads` fetches missed versions.

pub mod commands;
pub mod holds;
pub mod keep;
pub mod old_downloads;
pub mod pass_trigger;
pub mod placement;
pub mod promises;
pub mod reports;
pub mod rules;
pub mod scan_queue;
pub mod scrub;
mod source_watch;
#[cfg(test)]
mod test_kit;
pub mod wiring;
