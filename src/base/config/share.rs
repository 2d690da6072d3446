//! The options that say how a node takes part in the layout.

use super::{ConfigError, ConfigLayer, parse_option};
use crate::size;

/// The validated values of `--zone`, `--weight`, `--disk-reserve` and `--rebalance-rate`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShareOptions {
    /// The node's failure domain.
    pub zone: Option<String>,
    /// The weight in bytes. Without one, the size of the disk counts.
    pub weight: Option<u64>,
    /// The free bytes below which the node takes no new copies.
    pub disk_reserve: Option<u64>,
    /// The most bytes per second for moving and healing copies.
    pub rebalance_rate: Option<u64>,
}

/// Validates the name of a zone.
///
/// # Errors
/// Says which names are valid.
pub fn parse_zone(text: &str) -> Result<String, &'static str> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    match text.trim() {
        zone if (1..=64).contains(&zone.len()) && zone.chars().all(is_allowed) => {
            Ok(zone.to_owned())
        }
        _ => Err("a zone has 1 to 64 letters, digits, '.', '_' and '-'"),
    }
}

/// Parses a weight. A plain number is refused, because other nodes weigh as much as their disks.
///
/// # Errors
/// Says what is wrong with the text.
pub fn parse_weight(text: &str) -> Result<u64, &'static str> {
    match size::parse(text)? {
        0 => Err(
            "a weight is above zero; for a node without copies, use cellfs node drain or --keep none",
        ),
        1..0x10_0000 => Err("a weight is a size like that of a disk, such as 500G or 4T"),
        bytes => Ok(bytes),
    }
}

fn parse_rate(text: &str) -> Result<Option<u64>, &'static str> {
    if text.trim().eq_ignore_ascii_case("none") {
        return Ok(None);
    }
    match size::parse(text.trim().trim_end_matches("/s"))? {
        ..1024 => Err("a rate is none, or at least 1K per second, such as 50M"),
        bytes => Ok(Some(bytes)),
    }
}

impl ShareOptions {
    pub(super) fn parse(layer: &ConfigLayer) -> Result<Self, ConfigError> {
        Ok(Self {
            zone: parse_option("--zone", &layer.zone, parse_zone)?,
            weight: parse_option("--weight", &layer.weight, parse_weight)?,
            disk_reserve: parse_option("--disk-reserve", &layer.disk_reserve, size::parse)?,
            rebalance_rate: parse_option("--rebalance-rate", &layer.rebalance_rate, parse_rate)?
                .flatten(),
        })
    }
}
