//! Consistency levels: on how many nodes an operation must take effect before it returns.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::as_text::serialize_as_text;
use crate::quantity::TypedQuantity;

/// The longest time that a caller may ask to wait for other nodes.
pub const WAIT_MAX: Duration = Duration::from_secs(24 * 3600);

/// The nodes that must confirm an operation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ConsistencyLevel {
    /// The node that receives the request.
    #[default]
    Lazy,
    /// The first reachable owner of the path.
    Leader,
    /// The given number of nodes, at least 1.
    Count(u16),
    /// More than half of the nodes.
    Quorum,
    /// Every node.
    All,
}

impl ConsistencyLevel {
    /// Returns how many of `nodes` must confirm. A count can exceed `nodes`.
    #[must_use]
    pub fn required(self, nodes: usize) -> usize {
        match self {
            Self::Lazy | Self::Leader => 1,
            Self::Count(count) => count.into(),
            Self::Quorum => nodes / 2 + 1,
            Self::All => nodes,
        }
    }

    /// Returns whether the operation waits for confirmations from other nodes.
    #[must_use]
    pub fn waits(self) -> bool {
        !matches!(self, Self::Lazy | Self::Leader)
    }

    /// Parses a level for writes in a folder, which cannot be forwarded to a leader.
    ///
    /// # Errors
    /// Names the accepted levels.
    pub fn parse_for_folder(text: &str) -> Result<Self, &'static str> {
        let level = text.parse().ok().filter(|level| *level != Self::Leader);
        level.ok_or("the levels are lazy, quorum, all, and a number of nodes")
    }
}

impl FromStr for ConsistencyLevel {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.trim().to_ascii_lowercase().as_str() {
            "lazy" => Ok(Self::Lazy),
            "leader" => Ok(Self::Leader),
            "quorum" => Ok(Self::Quorum),
            "all" => Ok(Self::All),
            number => number
                .parse()
                .ok()
                .filter(|count| *count > 0)
                .map(Self::Count)
                .ok_or("the levels are lazy, leader, quorum, all, and a number of nodes"),
        }
    }
}

impl fmt::Display for ConsistencyLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lazy => f.write_str("lazy"),
            Self::Leader => f.write_str("leader"),
            Self::Count(count) => count.fmt(f),
            Self::Quorum => f.write_str("quorum"),
            Self::All => f.write_str("all"),
        }
    }
}

serialize_as_text!(ConsistencyLevel);

/// A level, and how long to wait for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsistencyDemand {
    /// The nodes that must confirm.
    pub level: ConsistencyLevel,
    /// The longest wait for other nodes.
    pub timeout: Duration,
}

/// Parses a timeout such as `250ms`, `0.5s` or `1m30s`.
///
/// # Errors
/// Says what is wrong with the text.
pub fn parse_timeout(text: &str) -> Result<Duration, &'static str> {
    let timeout = match TypedQuantity::take(text)? {
        (quantity, "") if quantity.unit == "ms" => Duration::from_millis(quantity.times(1)?),
        (quantity, "") if quantity.unit == "s" => Duration::from_millis(quantity.times(1000)?),
        _ => Duration::from_secs(crate::duration::parse_unbounded(text)?),
    };
    if timeout.is_zero() || timeout > WAIT_MAX {
        return Err("a timeout is at least 1 ms and at most 24 h");
    }
    Ok(timeout)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_parse_and_state_their_counts() {
        let required = |text: &str| text.parse().map(|l: ConsistencyLevel| l.required(4)).ok();
        let good = ["lazy", "leader", "2", "Quorum", "all", "5"].map(required);
        assert_eq!(good, [1, 1, 2, 3, 4, 5].map(Some));
        assert_eq!(["", "0", "-1", "most", "70000"].map(required), [None; 5]);
        assert!(ConsistencyLevel::parse_for_folder("leader").is_err());
    }

    #[test]
    fn timeouts_need_a_unit_and_a_sane_length() {
        let millis = |text| parse_timeout(text).ok().map(|timeout| timeout.as_millis());
        let good = ["250ms", "0.5s", "1m30s", "2 minutes"].map(millis);
        assert_eq!(good, [250, 500, 90_000, 120_000].map(Some));
        assert_eq!(["5", "0s", "-1s", "2d", "soon"].map(millis), [None; 5]);
    }
}
