//! The limits of a node's traffic with other nodes.

use serde::{Deserialize, Serialize};

use crate::size;

/// The lowest limit. Below it, messages would wait longer than their timeouts.
const RATE_MIN: u64 = 8 << 10;

/// The most bytes a second to and from all other nodes together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RateLimits {
    /// `None` for no limit.
    pub upload: Option<u64>,
    /// `None` for no limit.
    pub download: Option<u64>,
    /// Whether the limits also apply to nodes on the local network.
    pub limit_local: bool,
}

/// Parses a limit, such as `500K` or `2M/s`, or `none`.
///
/// # Errors
/// Says what is wrong with the text.
pub fn parse_rate_limit(text: &str) -> Result<Option<u64>, &'static str> {
    if text.trim().eq_ignore_ascii_case("none") {
        return Ok(None);
    }
    match size::parse(text.trim().trim_end_matches("/s"))? {
        ..RATE_MIN => Err(
            "a rate is none, or at least 8K per second; to stop all traffic, use cellfs node pause",
        ),
        bytes => Ok(Some(bytes)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_is_a_size_or_none() {
        assert_eq!(parse_rate_limit("2M/s"), Ok(Some(2 << 20)));
        assert_eq!(parse_rate_limit(" None"), Ok(None));
        for text in ["0", "100", "", "-1M", "fast"] {
            assert!(parse_rate_limit(text).is_err(), "{text}");
        }
    }
}
