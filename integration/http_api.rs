//! Files, objects and consistency levels over HTTP, on real nodes, with stock clients.

mod batch;
mod failures;
mod files;
mod leader_changes;
mod levels;
mod listing;
mod log;
mod malformed;
mod objects;
mod placement;
mod python;
mod standards;
