//! Conditions and ranges of requests for content (RFC 9110). Supports only single ranges.

use std::ops::Range;
use std::time::UNIX_EPOCH;

use cellfs_base::precondition::RequestConditions;
use hyper::header::{self, HeaderMap, HeaderName};
use hyper::{Method, Response, StatusCode};

use super::reply::{ResponseBody, set_header};

/// The part of an object to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestedRange {
    /// The whole object: the header is absent or unsupported.
    All,
    /// Start offset and exclusive end offset.
    Part(u64, u64),
    /// The range selects no bytes.
    Unsatisfiable,
}

impl RequestedRange {
    /// Returns the bytes to send of content with `len` bytes.
    pub fn bytes(self, len: u64) -> Option<Range<u64>> {
        match self {
            Self::All => Some(0..len),
            Self::Part(from, to) => Some(from..to),
            Self::Unsatisfiable => None,
        }
    }

    /// Gives a response the status and the `Content-Range` of a range.
    pub fn describe(self, response: &mut Response<ResponseBody>, len: u64) {
        let (status, part) = match self {
            Self::All => return,
            Self::Part(from, to) => (StatusCode::PARTIAL_CONTENT, format!("{from}-{}", to - 1)),
            Self::Unsatisfiable => (StatusCode::RANGE_NOT_SATISFIABLE, "*".to_owned()),
        };
        *response.status_mut() = status;
        let value = format_args!("bytes {part}/{len}");
        set_header(response, header::CONTENT_RANGE, value);
    }
}

/// Splits a list of entity tags, and removes their quotes.
pub fn parse_tags(list: &str) -> impl Iterator<Item = String> {
    list.split(',').map(|tag| tag.trim().replace('"', ""))
}

/// Reads the conditional headers. A malformed date is ignored, as RFC 9110 demands.
pub fn parse_conditions(headers: &HeaderMap) -> RequestConditions {
    if !headers.keys().any(|name| name.as_str().starts_with("if-")) {
        return RequestConditions::default();
    }

    let tags = |name: HeaderName| {
        let values = headers.get_all(&name).iter();
        let lists = values.map(|value| value.to_str().unwrap_or_default());
        let tags = lists.flat_map(parse_tags);
        headers.contains_key(&name).then(|| tags.collect())
    };
    let seconds = |name: HeaderName| {
        let time = httpdate::parse_http_date(headers.get(name)?.to_str().ok()?).ok()?;
        i64::try_from(time.duration_since(UNIX_EPOCH).ok()?.as_secs()).ok()
    };
    RequestConditions {
        if_match: tags(header::IF_MATCH),
        if_none_match: tags(header::IF_NONE_MATCH),
        unmodified_since: seconds(header::IF_UNMODIFIED_SINCE),
        modified_since: seconds(header::IF_MODIFIED_SINCE),
    }
}

/// Returns the requested range, or the whole object if `If-Range` does not match the quoted `tag`.
pub fn requested_range(
    method: &Method,
    headers: &HeaderMap,
    tag: &str,
    len: u64,
) -> RequestedRange {
    let etag_matches = headers
        .get(header::IF_RANGE)
        .is_none_or(|value| value == tag);
    let range = headers.get(header::RANGE).and_then(|r| r.to_str().ok());
    match range {
        Some(range) if etag_matches && method == Method::GET => parse_range(range, len),
        _ => RequestedRange::All,
    }
}

/// Parses a `Range` header for an object of `len` bytes.
fn parse_range(header: &str, len: u64) -> RequestedRange {
    let range = header.strip_prefix("bytes=").map(str::trim);
    let Some((first, last)) = range.and_then(|range| range.split_once('-')) else {
        return RequestedRange::All;
    };
    let part = |from: u64, to: u64| {
        if from < to {
            RequestedRange::Part(from, to)
        } else {
            RequestedRange::Unsatisfiable
        }
    };
    match (number(first), number(last)) {
        (Some(first), Some(last)) if last < first => RequestedRange::All,
        (Some(first), Some(last)) => part(first, last.saturating_add(1).min(len)),
        (Some(first), None) if last.is_empty() => part(first, len),
        (None, Some(count)) if first.is_empty() => part(len.saturating_sub(count), len),
        _ => RequestedRange::All,
    }
}

/// Parses an unsigned number, saturating on overflow.
fn number(digits: &str) -> Option<u64> {
    let all = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
    all.then(|| digits.parse().unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_follow_rfc_9110() {
        for (header, want) in [
            ("bytes=0-0", RequestedRange::Part(0, 1)),
            ("bytes=3-9", RequestedRange::Part(3, 10)),
            (
                "bytes=3-99999999999999999999999",
                RequestedRange::Part(3, 10),
            ),
            ("bytes=3-", RequestedRange::Part(3, 10)),
            ("bytes=-3", RequestedRange::Part(7, 10)),
            ("bytes=-30", RequestedRange::Part(0, 10)),
            ("bytes=-0", RequestedRange::Unsatisfiable),
            ("bytes=10-", RequestedRange::Unsatisfiable),
            ("bytes=10-12", RequestedRange::Unsatisfiable),
            (
                "bytes=99999999999999999999999-",
                RequestedRange::Unsatisfiable,
            ),
            ("bytes=5-3", RequestedRange::All),
            ("bytes=0-1,3-4", RequestedRange::All),
            ("bytes=+1-2", RequestedRange::All),
            ("bytes=-", RequestedRange::All),
            ("bytes=", RequestedRange::All),
            ("lines=0-1", RequestedRange::All),
            ("", RequestedRange::All),
        ] {
            assert_eq!(parse_range(header, 10), want, "{header}");
        }
        assert_eq!(parse_range("bytes=0-", 0), RequestedRange::Unsatisfiable);
    }
}
