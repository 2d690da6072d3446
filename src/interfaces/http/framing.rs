//! The rules of RFC 9112 that hyper leaves to the server: `Host`, and transfer codings. Pure.

use hyper::header::{CONTENT_LENGTH, HOST, HeaderValue, TRANSFER_ENCODING};
use hyper::http::uri::Authority;
use hyper::{HeaderMap, StatusCode, Version};

/// Why the port refuses a request before any gateway sees it.
#[derive(Debug)]
pub(super) struct FramingFault {
    pub(super) status: StatusCode,
    pub(super) error: &'static str,
    pub(super) hint: &'static str,
}

/// Returns the rule that a request breaks, if any.
pub(super) fn find_fault(version: Version, headers: &HeaderMap) -> Option<FramingFault> {
    let fault = |status, error, hint| {
        Some(FramingFault {
            status,
            error,
            hint,
        })
    };
    let mut hosts = headers.get_all(HOST).iter();
    let has_one_host = match (hosts.next(), hosts.next()) {
        (None, _) => version < Version::HTTP_11,
        (Some(host), second) => second.is_none() && is_host(host),
    };
    if !has_one_host {
        let error = "the Host header is missing, repeated or invalid";
        return fault(StatusCode::BAD_REQUEST, error, "send `Host: HOST[:PORT]`");
    }

    let lists = headers.get_all(TRANSFER_ENCODING).iter();
    let codings = lists.flat_map(|list| list.as_bytes().split(|byte| *byte == b','));
    let codings = codings
        .map(<[u8]>::trim_ascii)
        .filter(|coding| !coding.is_empty());
    let codings: Vec<_> = codings.collect();
    let hint = "send the plain content, with Content-Length or `Transfer-Encoding: chunked`";
    if !codings
        .iter()
        .all(|coding| coding.eq_ignore_ascii_case(b"chunked"))
    {
        let error = "the only supported transfer coding is chunked";
        return fault(StatusCode::NOT_IMPLEMENTED, error, hint);
    }
    if codings.len() + usize::from(headers.contains_key(CONTENT_LENGTH)) > 1 {
        let error = "the request marks the end of its body in more than one way";
        return fault(StatusCode::BAD_REQUEST, error, hint);
    }
    None
}

/// An empty value is valid, and stands for a target without a host.
fn is_host(value: &HeaderValue) -> bool {
    let is_host_and_port = |authority: Authority| {
        let rest = authority.as_str().strip_prefix(authority.host());
        let port = rest.map(|rest| rest.strip_prefix(':').unwrap_or(rest));
        port.is_some_and(|port| port.bytes().all(|byte| byte.is_ascii_digit()))
    };
    value.is_empty() || Authority::try_from(value.as_bytes()).is_ok_and(is_host_and_port)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_need_one_host_and_one_known_framing() {
        for (fields, status) in [
            ("host=[::1]:80", None),
            ("host=", None),
            ("host=a|transfer-encoding=Chunked", None),
            ("accept=*", Some(400)),
            ("host=a|host=a", Some(400)),
            ("host=a b", Some(400)),
            ("host=user@a", Some(400)),
            ("host=a:b", Some(400)),
            ("host=a|transfer-encoding=gzip, chunked", Some(501)),
            ("host=a|transfer-encoding=chunked, chunked", Some(400)),
            (
                "host=a|transfer-encoding=chunked|content-length=1",
                Some(400),
            ),
        ] {
            let mut headers = HeaderMap::new();
            for (name, value) in fields.split('|').filter_map(|field| field.split_once('=')) {
                headers.append(name, value.parse().unwrap());
            }
            let fault = find_fault(Version::HTTP_11, &headers);
            assert_eq!(fault.map(|fault| fault.status.as_u16()), status, "{fields}");
        }
        assert!(find_fault(Version::HTTP_10, &HeaderMap::new()).is_none());
    }
}
