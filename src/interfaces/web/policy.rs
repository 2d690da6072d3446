//! What the page demands of browsers: its cookie, the origin of changes, and the headers that keep
//! foreign content from running. Pure.

use cellfs_base::config::PublicUrl;
use hyper::Response;
use hyper::header::{self, HeaderMap, HeaderValue};

use super::error::{PageError, PageResult};
use super::sessions::SESSION_LIFETIME;

const COOKIE_NAME: &str = "cellfs-session";

const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self'; media-src 'self'; frame-src 'self' blob:; connect-src 'self'; \
    form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// The policy of rendered content, which has an origin of its own, runs nothing and loads nothing.
const FRAME_POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; img-src data:; \
    form-action 'none'; base-uri 'none'; frame-ancestors 'self'; \
    sandbox allow-popups allow-popups-to-escape-sandbox";

/// An extension that marks a response to which one rule of [`protect`] does not apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PolicyException {
    /// A user's content, rendered for a frame of the page.
    Framed,
    /// A thumbnail whose address changes with its content.
    Cached,
}

/// Returns the `Set-Cookie` header for a session's secret, or the one that removes the cookie.
///
/// Without `Path`, a browser limits the cookie to the directory of the request, which contains the
/// session's key. Servers on other ports of the host do not know the key, and never get the cookie.
pub(super) fn set_cookie(secret: Option<&str>, is_secure: bool) -> String {
    let seconds = secret.map_or(0, |_| SESSION_LIFETIME.as_secs());
    let secret = secret.unwrap_or_default();
    let secure = if is_secure { "; Secure" } else { "" };
    format!("{COOKIE_NAME}={secret}; Max-Age={seconds}; HttpOnly; SameSite=Strict{secure}")
}

/// Returns every value of the cookie. A server on another port can add one with the same name.
pub(super) fn cookies(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let lists = headers.get_all(header::COOKIE).iter();
    let pairs = lists.flat_map(|list| list.as_bytes().split(|byte| *byte == b';'));
    pairs.filter_map(|pair| {
        pair.trim_ascii()
            .strip_prefix(COOKIE_NAME.as_bytes())?
            .strip_prefix(b"=")
    })
}

/// Refuses a change unless the browser says that it comes from this page.
pub(super) fn check_origin(headers: &HeaderMap, public: Option<&PublicUrl>) -> PageResult<()> {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let is_own = |origin: &str| {
        let is_public = |url: &PublicUrl| format!("{url}/").starts_with(&format!("{origin}/"));
        origin
            .split_once("://")
            .is_some_and(|(_, host)| text("host") == Some(host) || public.is_some_and(is_public))
    };
    // Browsers send this verdict over TLS and loopback. It holds behind a proxy that rewrites `Host`.
    let is_same_origin = match text("sec-fetch-site") {
        Some(verdict) => verdict == "same-origin",
        None => text("origin").is_some_and(is_own),
    };
    is_same_origin.then_some(()).ok_or_else(|| {
        PageError::forbidden("the request comes from another site, so nothing was changed").hint(
            "behind a proxy, the node's setting public-url must have the address of this page",
        )
    })
}

/// Adds the headers that every response of the page has.
pub(super) fn protect<B>(response: &mut Response<B>) {
    let exception = response.extensions().get::<PolicyException>().copied();
    let caching = match exception {
        Some(PolicyException::Cached) => "private, max-age=86400",
        _ => "no-store",
    };
    let headers = response.headers_mut();
    for (name, value) in [
        ("cache-control", caching),
        ("cross-origin-opener-policy", "same-origin"),
        ("cross-origin-resource-policy", "same-origin"),
        ("referrer-policy", "same-origin"),
        ("x-content-type-options", "nosniff"),
        ("x-robots-tag", "noindex"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    // A download keeps the API's policy `sandbox` beside this one.
    let policy = HeaderValue::from_static(match exception {
        Some(PolicyException::Framed) => FRAME_POLICY,
        _ => CONTENT_SECURITY_POLICY,
    });
    headers.append(header::CONTENT_SECURITY_POLICY, policy);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        let pairs = pairs
            .iter()
            .map(|pair| (pair.0.parse().unwrap(), pair.1.parse().unwrap()));
        pairs.collect()
    }

    #[test]
    fn only_the_own_origin_may_change_anything() {
        let passes = |more: &[_]| {
            let all = [&[("host", "127.0.0.1:3838")], more].concat();
            check_origin(&headers(&all), None).is_ok()
        };
        assert!(passes(&[("origin", "http://127.0.0.1:3838")]));
        assert!(passes(&[
            ("origin", "https://proxy.test"),
            ("sec-fetch-site", "same-origin")
        ]));
        assert!(!passes(&[]));
        assert!(!passes(&[("origin", "null")]));
        assert!(!passes(&[("origin", "http://127.0.0.1:383")]));
        assert!(!passes(&[
            ("origin", "http://127.0.0.1:3838"),
            ("sec-fetch-site", "same-site")
        ]));
    }

    #[test]
    fn foreign_cookies_do_not_hide_the_session() {
        let sent = headers(&[(
            "cookie",
            "cellfs-session=a; x=1; cellfs-sessions=c;cellfs-session=b",
        )]);
        assert_eq!(Vec::from_iter(cookies(&sent)), [b"a", b"b"]);
    }
}
