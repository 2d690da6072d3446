//! HTTP response builders and Basic authentication parsing.

use std::io;

use bytes::Bytes;
use data_encoding::BASE64;
use futures::Stream;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::{Response, StatusCode};

/// Maximum length of a client's display name.
const NAME_BYTES_MAX: usize = 100;

/// A buffered or streamed response body.
pub type ResponseBody = UnsyncBoxBody<Bytes, io::Error>;

/// Builds a buffered body.
pub(super) fn full(bytes: impl Into<Bytes>) -> ResponseBody {
    Full::new(bytes.into())
        .map_err(|never| match never {})
        .boxed_unsync()
}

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
#[must_use]
pub fn json(value: &serde_json::Value) -> Response<ResponseBody> {
    build_response(StatusCode::OK, "application/json", format!("{value}\n"))
}

/// Builds a 401 response with a Basic challenge.
#[must_use]
pub fn unauthorized() -> Response<ResponseBody> {
    let mut r = text(
        StatusCode::UNAUTHORIZED,
        "a token is needed: `cellfs url` on a node prints a URL that carries one\n",
    );
    r.headers_mut().insert(
        header::WWW_AUTHENTICATE,
        HeaderValue::from_static("Basic realm=\"cellfs\", charset=\"UTF-8\""),
    );
    r
}

/// Adds the `Allow` header that a 405 response must have.
#[must_use]
pub fn with_allow(
    mut response: Response<ResponseBody>,
    methods: &'static str,
) -> Response<ResponseBody> {
    response
        .headers_mut()
        .insert(header::ALLOW, HeaderValue::from_static(methods));
    response
}

/// Builds a response with the media type `kind`.
pub fn build_response(
    status: StatusCode,
    kind: &'static str,
    body: impl Into<Bytes>,
) -> Response<ResponseBody> {
    let mut r = Response::new(full(body));
    *r.status_mut() = status;
    let h = r.headers_mut();
    h.insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    h.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    r
}

/// Credentials from a Basic `Authorization` header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BasicCredentials {
    /// The display name: `NAME` for the user `cell+NAME`, `None` for `cell`.
    pub name: Option<String>,
    /// The password.
    pub token: String,
}

/// Parses Basic credentials for the user `cell` or `cell+NAME`. Only the token determines access;
/// the name is informational.
#[must_use]
pub fn parse_basic_auth(headers: &HeaderMap) -> Option<BasicCredentials> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let (scheme, rest) = value.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let plain = BASE64.decode(rest.trim().as_bytes()).ok()?;
    let (user, token) = std::str::from_utf8(&plain).ok()?.split_once(':')?;
    let name = match user.split_once('+') {
        None => None,
        Some((_, name)) if is_name(name) => Some(name.to_owned()),
        Some(_) => return None,
    };
    let is_cell = user.split('+').next() == Some("cell");
    (is_cell && !token.is_empty()).then(|| BasicCredentials {
        name,
        token: token.to_owned(),
    })
}

fn is_name(name: &str) -> bool {
    let fits = (1..=NAME_BYTES_MAX).contains(&name.len());
    fits && !name.chars().any(char::is_control)
}

/// Returns the token parsed by [`parse_basic_auth`].
#[must_use]
pub fn basic_password(headers: &HeaderMap) -> Option<String> {
    parse_basic_auth(headers).map(|b| b.token)
}

/// Returns the token of a request: a Bearer token, or the password of Basic credentials.
#[must_use]
pub fn request_token(headers: &HeaderMap) -> Option<String> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    match value.split_once(' ')? {
        (scheme, token) if scheme.eq_ignore_ascii_case("bearer") => Some(token.trim().to_owned()),
        _ => basic_password(headers),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn password(value: &str) -> Option<String> {
        let mut h = HeaderMap::new();
        h.insert(header::AUTHORIZATION, value.parse().expect("a value"));
        basic_password(&h)
    }

    #[test]
    fn accepts_only_basic_auth_for_user_cell() {
        let basic = |s: &str| password(&format!("Basic {}", BASE64.encode(s.as_bytes())));
        assert_eq!(basic("cell:a:b").as_deref(), Some("a:b"));
        assert_eq!(basic("other:a"), None);
        assert_eq!(basic("cell+anna:a").as_deref(), Some("a"));
        assert_eq!(basic("cell+:a"), None);
        assert_eq!(basic("cellar:a"), None);
        assert_eq!(basic(&format!("cell+{}:a", "n".repeat(101))), None);
        assert_eq!(basic("cell:"), None);
        assert_eq!(password("Bearer abc"), None);
        assert_eq!(password("Basic ???"), None);
        assert_eq!(password("Basic"), None);
    }

    #[test]
    fn user_may_carry_a_display_name() {
        let name = |user: &str| {
            let mut h = HeaderMap::new();
            let value = format!("Basic {}", BASE64.encode(format!("{user}:t").as_bytes()));
            h.insert(header::AUTHORIZATION, value.parse().expect("a value"));
            parse_basic_auth(&h).map(|b| b.name)
        };
        assert_eq!(name("cell"), Some(None));
        assert_eq!(name("cell+a b+c"), Some(Some("a b+c".to_owned())));
        assert_eq!(name("cell+a\n"), None);
    }
}
