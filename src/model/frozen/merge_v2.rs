//! The merge drivers under version 2 of the merge rules: a merge of lines, and else one of entries.

use cellfs_base::format::MergeRules;

use super::json;
use crate::merge_drivers::{MergeDriver, entries, lines, toml, yaml};

/// Performs a three-way merge. Returns `None` on conflict.
pub(crate) fn merge(driver: &MergeDriver, a: &[u8], base: &[u8], b: &[u8]) -> Option<Vec<u8>> {
    let merge_lines = || lines::merge(MergeRules::V2, [a, base, b]);
    match driver {
        MergeDriver::Text | MergeDriver::CheckedText(_) => merge_lines(),
        MergeDriver::Union => lines::union(MergeRules::V2, [a, base, b]),
        MergeDriver::Json => merge_lines()
            .filter(|m| json::is_valid(m))
            .or_else(|| json::merge(a, base, b)),
        MergeDriver::Toml => merge_lines()
            .filter(|m| toml::is_valid(m))
            .or_else(|| entries::merge::<toml::TomlFormat>(a, base, b)),
        MergeDriver::Yaml => merge_lines()
            .filter(|m| yaml::is_valid(m))
            .or_else(|| entries::merge::<yaml::YamlFormat>(a, base, b)),
        MergeDriver::Lww | MergeDriver::Binary | MergeDriver::Unknown(_) => None,
    }
}
