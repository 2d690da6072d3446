//! Remembers with which `--join` a node has got a new identity, so that a start command can be repeated at each boot.
//!
//! The file `cell/new-identity` has only a hash, because a ticket is a secret. Threads: any that may block.

use std::path::Path;
use std::{fs, io};

use cellfs_base::config::NodeOptions;
use cellfs_base::durable;

const FILE: &str = "cell/new-identity";

fn hash_join(options: &NodeOptions) -> [u8; 32] {
    blake3::derive_key("cellfs new identity", options.join.join("\n").as_bytes())
}

/// Marks the membership below `dir` as the one that `options` have led to.
///
/// # Errors
/// Fails on an I/O error.
pub fn write(dir: &Path, options: &NodeOptions) -> io::Result<()> {
    durable::replace(&dir.join(FILE), &hash_join(options), 0o600)
}

/// Returns whether the same `--join` has given the node its present key.
#[must_use]
pub fn matches(options: &NodeOptions) -> bool {
    fs::read(options.state.join(FILE)).is_ok_and(|stored| stored == hash_join(options))
}
