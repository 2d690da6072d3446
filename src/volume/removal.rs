//! Deletes old history and content in the volume. `cellfs-removal` decides what a cut or a purge removes.

pub mod expire;
mod pruning;
mod snapshot_contents;
pub mod unfinished;
pub mod versions;
