//! Reads the headers that reverse proxies add to a request. Pure.

use hyper::HeaderMap;
use hyper::header::{FORWARDED, HeaderName};

const PROTOCOL_HEADER: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// Returns whether a request has passed a proxy, so that its true origin can be anywhere.
pub(super) fn is_forwarded(headers: &HeaderMap) -> bool {
    headers.keys().map(|name| name.as_str()).any(|name| {
        matches!(name, "forwarded" | "via" | "x-real-ip") || name.starts_with("x-forwarded-")
    })
}

/// Returns whether the client has used TLS towards the first proxy, if the headers tell.
pub(super) fn client_uses_tls(headers: &HeaderMap) -> Option<bool> {
    let first_hop = |name: HeaderName| headers.get(name)?.to_str().ok()?.split(',').next();
    let scheme = first_hop(PROTOCOL_HEADER).or_else(|| {
        let pairs = first_hop(FORWARDED)?.split(';');
        let mut pairs = pairs.filter_map(|pair| pair.trim().split_once('='));
        let (_, protocol) = pairs.find(|(key, _)| key.eq_ignore_ascii_case("proto"))?;
        Some(protocol)
    })?;
    match &*scheme.trim().trim_matches('"').to_ascii_lowercase() {
        "https" => Some(true),
        "http" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_hop_tells_the_scheme() {
        for (name, value, uses_tls) in [
            ("x-forwarded-proto", "HTTPS, http", Some(true)),
            ("x-forwarded-proto", "http", Some(false)),
            ("x-forwarded-proto", "gopher", None),
            (
                "forwarded",
                "for=a; Proto=\"https\", proto=http",
                Some(true),
            ),
            ("forwarded", "for=a, proto=https", None),
            ("via", "1.1 proxy", None),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(name, value.parse().unwrap());
            assert!(is_forwarded(&headers));
            assert_eq!(client_uses_tls(&headers), uses_tls, "{name}: {value}");
        }
        assert!(!is_forwarded(&HeaderMap::new()));
    }
}
