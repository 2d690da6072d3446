//! Builds HTTP responses, and parses credentials, queries and percent escapes.

use std::fmt::Display;
use std::io::{self, Write};

use bytes::Bytes;
use data_encoding::BASE64;
use futures::Stream;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::{Response, StatusCode};

/// Maximum length of a client's display name.
const NAME_BYTES_MAX: usize = 100;
/// Room for the headers of a file, so that building a response grows no table.
const USUAL_HEADERS: usize = 16;
/// Room for an id or a date in a header.
const USUAL_HEADER_BYTES: usize = 128;

/// The challenge that makes git and git-lfs send their credentials.
pub const BASIC_CHALLENGE: &str = "Basic realm=\"cellfs\", charset=\"UTF-8\"";

/// A buffered or streamed response body.
pub type ResponseBody = UnsyncBoxBody<Bytes, io::Error>;

/// Builds a streamed body. A stream error aborts the connection.
pub fn stream(buffers: impl Stream<Item = io::Result<Bytes>> + Send + 'static) -> ResponseBody {
    use futures::StreamExt;
    StreamBody::new(buffers.map(|p| p.map(Frame::data))).boxed_unsync()
}

/// Builds a plain text response.
pub fn text(status: StatusCode, body: impl Into<String>) -> Response<ResponseBody> {
    build_response(status, "text/plain; charset=utf-8", body.into())
}

/// Builds a JSON response.
pub fn json(status: StatusCode, value: &serde_json::Value) -> Response<ResponseBody> {
    build_response(status, "application/json", format!("{value}\n"))
}

/// Builds a 401 response with a Basic challenge.
pub fn unauthorized() -> Response<ResponseBody> {
    let mut r = text(
        StatusCode::UNAUTHORIZED,
        "a token is needed, and must not be expired or revoked: `cellfs token create NAME` on a \
         node prints one, and `cellfs volume url` prints a URL that carries one\n",
    );
    set_header(&mut r, header::WWW_AUTHENTICATE, BASIC_CHALLENGE);
    r
}

/// Sets a header, unless the value is not valid in a header.
pub fn set_header(response: &mut Response<ResponseBody>, name: HeaderName, value: impl Display) {
    set_displayed_header(response, name, &value);
}

fn set_displayed_header(
    response: &mut Response<ResponseBody>,
    name: HeaderName,
    value: &dyn Display,
) {
    let mut text = Vec::with_capacity(USUAL_HEADER_BYTES);
    if write!(text, "{value}").is_ok()
        && let Ok(value) = HeaderValue::from_bytes(&text)
    {
        insert_header(response, name, value);
    }
}

/// Sets a header whose value needs no formatting.
pub fn insert_header(response: &mut Response<ResponseBody>, name: HeaderName, value: HeaderValue) {
    response.headers_mut().insert(name, value);
}

/// Adds the `Allow` header that a 405 response must have.
pub fn with_allow(mut response: Response<ResponseBody>, methods: &str) -> Response<ResponseBody> {
    set_header(&mut response, header::ALLOW, methods);
    response
}

/// Builds a response with the media type `kind`.
pub fn build_response(
    status: StatusCode,
    kind: &'static str,
    body: impl Into<Bytes>,
) -> Response<ResponseBody> {
    build_buffered_response(status, kind, body.into())
}

fn build_buffered_response(
    status: StatusCode,
    kind: &'static str,
    body: Bytes,
) -> Response<ResponseBody> {
    let body = Full::new(body).map_err(|never| match never {});
    let mut r = Response::new(body.boxed_unsync());
    *r.status_mut() = status;
    let h = r.headers_mut();
    h.reserve(USUAL_HEADERS);
    h.insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    h.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    r
}

/// The credentials of an `Authorization` header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpCredentials {
    /// The display name `NAME` of a Basic user `cell+NAME`.
    pub name: Option<String>,
    /// The Bearer token or the Basic password.
    pub token: String,
}

/// Parses a Bearer token, or Basic credentials of any user. Only the token determines access.
pub fn parse_credentials(headers: &HeaderMap) -> Option<HttpCredentials> {
    let value = headers.get(header::AUTHORIZATION)?.as_bytes();
    let value = str::from_utf8(value).ok().filter(|text| text.is_ascii())?;
    let (scheme, rest) = value.split_once(' ')?;
    let (name, token) = if scheme.eq_ignore_ascii_case("bearer") {
        (None, rest.trim().to_owned())
    } else if scheme.eq_ignore_ascii_case("basic") {
        let plain = BASE64.decode(rest.trim().as_bytes()).ok()?;
        let plain = String::from_utf8_lossy(&plain);
        let (user, token) = plain.split_once(':')?;
        let name = user.strip_prefix("cell+");
        if name.is_some_and(|name| !is_name(name)) {
            return None;
        }
        (name.map(str::to_owned), token.to_owned())
    } else {
        return None;
    };
    (!token.is_empty()).then_some(HttpCredentials { name, token })
}

fn is_name(name: &str) -> bool {
    let fits = (1..=NAME_BYTES_MAX).contains(&name.len());
    fits && !name.chars().any(char::is_control)
}

/// Returns the token parsed by [`parse_credentials`].
pub fn request_token(headers: &HeaderMap) -> Option<String> {
    parse_credentials(headers).map(|credentials| credentials.token)
}

/// Decodes percent escapes. A malformed escape gives `None`, because a guess could name another file.
pub fn decode_escapes(text: &str) -> Option<Vec<u8>> {
    if !text.contains('%') {
        return Some(text.into());
    }
    let is_hex = |digits: &[u8; 2]| digits.iter().all(u8::is_ascii_hexdigit);
    let mut escapes = text.split('%').skip(1);
    let is_valid = escapes.all(|rest| rest.as_bytes().first_chunk().is_some_and(is_hex));
    is_valid.then(|| percent_encoding::percent_decode_str(text).collect())
}

/// Splits a query or a form into names and values, in which `+` is a space. Both are bytes, because the name of a file
/// need not be UTF-8. A malformed escape stays as it is; [`decode_escapes`] detects one.
pub fn decode_pairs(encoded: &[u8]) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
    let decode = |part: Option<&[u8]>| {
        let bytes = part.unwrap_or_default().iter();
        let spaced = Vec::from_iter(bytes.map(|byte| if *byte == b'+' { b' ' } else { *byte }));
        percent_encoding::percent_decode(&spaced).collect()
    };
    let pairs = encoded.split(|byte| *byte == b'&');
    pairs.filter(|pair| !pair.is_empty()).map(move |pair| {
        let mut parts = pair.splitn(2, |byte| *byte == b'=');
        (decode(parts.next()), decode(parts.next()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn password(value: &str) -> Option<String> {
        let mut h = HeaderMap::new();
        h.insert(header::AUTHORIZATION, value.parse().expect("a value"));
        request_token(&h)
    }

    #[test]
    fn accepts_bearer_and_basic_with_any_user() {
        let basic = |s: &str| password(&format!("Basic {}", BASE64.encode(s.as_bytes())));
        assert_eq!(basic("cell:a:b").as_deref(), Some("a:b"));
        assert_eq!(basic("other:a").as_deref(), Some("a"));
        assert_eq!(basic("cell+anna:a").as_deref(), Some("a"));
        assert_eq!(basic("cell+:a"), None);
        assert_eq!(basic(":a").as_deref(), Some("a"));
        assert_eq!(basic(&format!("cell+{}:a", "n".repeat(101))), None);
        assert_eq!(basic("cell:"), None);
        assert_eq!(password("Bearer abc").as_deref(), Some("abc"));
        assert_eq!(password("Basic ???"), None);
        assert_eq!(password("Basic"), None);
    }

    #[test]
    fn user_may_carry_a_display_name() {
        let name = |user: &str| {
            let mut h = HeaderMap::new();
            let value = format!("Basic {}", BASE64.encode(format!("{user}:t").as_bytes()));
            h.insert(header::AUTHORIZATION, value.parse().expect("a value"));
            parse_credentials(&h).map(|b| b.name)
        };
        assert_eq!(name("cell"), Some(None));
        assert_eq!(name("cell+a b+c"), Some(Some("a b+c".to_owned())));
        assert_eq!(name("cell+a\n"), None);
    }
}
