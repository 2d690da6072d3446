//! Merge drivers: three-way merges of file content.
//!
//! `.gitattributes` selects the driver by path (`merge=NAME`).
//!
//! Invariant: the result depends only on the input bytes. Drivers never panic and never read a
//! clock, a setting or a file. A result contains the changes of both sides; without a result the
//! versions are kept separately. Nodes of all releases must derive the same tree, so no result may
//! ever change. Starts no threads.

mod alignment;
pub mod attributes;
mod entries;
mod json;
mod lines;
#[cfg(test)]
mod size_tests;
#[cfg(test)]
mod tests;
mod toml;
mod value;
mod yaml;

use std::panic::{AssertUnwindSafe, catch_unwind};

/// Larger files are not merged.
pub const BYTES_MAX: usize = 1 << 20;
/// As in git, a NUL within this many leading bytes marks a file as binary.
const SNIFF_BYTES: usize = 8000;

/// A strategy for merging concurrent versions of a file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub enum MergeDriver {
    /// Merges by line. If changes overlap, the latest version keeps the name and the rest become
    /// conflict copies.
    #[default]
    Text,
    /// Like `Text`, but concatenates overlapping changes, earlier side first.
    Union,
    /// Last writer wins. Earlier versions remain only in history.
    Lww,
    /// Never merges. Every version is kept.
    Binary,
    /// Like `Text`, falling back to a merge by object keys.
    Json,
    /// Like `Text`, falling back to a merge by keys and tables.
    Toml,
    /// Like `Text`, falling back to a merge by block mapping keys.
    Yaml,
    /// An unrecognized driver name. Treated like `Binary` to avoid data loss.
    Unknown(String),
}

/// Valid values of the `merge` attribute.
pub const NAMES: [&str; 7] = ["text", "union", "lww", "binary", "json", "toml", "yaml"];

impl MergeDriver {
    /// Returns the driver called `name`.
    #[must_use]
    pub fn from_name(name: &str) -> Self {
        match name {
            "text" => Self::Text,
            "union" => Self::Union,
            "lww" => Self::Lww,
            "binary" => Self::Binary,
            "json" => Self::Json,
            "toml" => Self::Toml,
            "yaml" => Self::Yaml,
            other => Self::Unknown(other.to_owned()),
        }
    }

    /// Merges `a` (the earlier side) and `b` against `base`. Returns `None` on conflict.
    /// [`MergeDriver::Lww`] needs no base and is handled by the caller.
    #[must_use]
    pub fn merge(&self, a: &[u8], base: &[u8], b: &[u8]) -> Option<Vec<u8>> {
        if ![a, base, b].into_iter().all(is_text) {
            return None;
        }
        // A parser bug would otherwise block the view on every node. Treat a panic as a
        // deterministic conflict.
        let merged = catch_unwind(AssertUnwindSafe(|| match self {
            Self::Text => lines::merge(a, base, b),
            Self::Union => lines::union(a, base, b),
            Self::Json => lines::merge(a, base, b)
                .filter(|m| json::is_valid(m))
                .or_else(|| json::merge(a, base, b)),
            Self::Toml => lines::merge(a, base, b)
                .filter(|m| toml::is_valid(m))
                .or_else(|| entries::merge::<toml::TomlFormat>(a, base, b)),
            Self::Yaml => lines::merge(a, base, b)
                .filter(|m| yaml::is_valid(m))
                .or_else(|| entries::merge::<yaml::YamlFormat>(a, base, b)),
            Self::Lww | Self::Binary | Self::Unknown(_) => None,
        }));
        merged.ok().flatten()
    }
}

fn is_text(bytes: &[u8]) -> bool {
    bytes.len() <= BYTES_MAX && !bytes.iter().take(SNIFF_BYTES).any(|b| *b == 0)
}
