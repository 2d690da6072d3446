//! The addresses of a git-lfs server, and the credentials that go with each. Pure.
//!
//! Invariant: credentials go only to the scheme, host and port that they are for, or to the same host with TLS.

use std::collections::BTreeMap;

use reqwest::Url;
use reqwest::header::{self, HeaderMap, HeaderName, HeaderValue};
use serde::Deserialize;

use super::gaps::ContentGap;

/// An address with headers, as a server writes it.
#[derive(Deserialize)]
pub(super) struct LfsLink {
    pub(super) href: String,
    pub(super) header: Option<BTreeMap<String, String>>,
}

/// A checked [`LfsLink`].
#[derive(Clone)]
pub(super) struct LfsEndpoint {
    pub(super) url: Url,
    pub(super) headers: HeaderMap,
}

impl LfsEndpoint {
    pub(super) fn parse(link: &LfsLink) -> Option<Self> {
        let url = Url::parse(&link.href).ok().filter(is_http)?;
        let mut headers = HeaderMap::new();
        for (name, value) in link.header.iter().flatten() {
            let name = HeaderName::try_from(name.as_str()).ok()?;
            // Gitea asks for chunks, but every server takes a known length.
            if name != header::TRANSFER_ENCODING && name != header::CONTENT_LENGTH {
                headers.insert(name, HeaderValue::try_from(value.as_str()).ok()?);
            }
        }
        Some(Self { url, headers })
    }

    /// Checks a link that this API has given, and decides which credentials go with it.
    pub(super) fn resolve(&self, link: &LfsLink) -> Result<Self, ContentGap> {
        let invalid = || ContentGap::Refused("a link that is not valid".to_owned());
        let mut linked = Self::parse(link).ok_or_else(invalid)?;
        if let Some(ours) = self.headers.get(header::AUTHORIZATION) {
            if linked.headers.get(header::AUTHORIZATION) == Some(ours) {
                // A server that repeats the credentials means itself, whatever name it has been told.
                let given = std::mem::replace(&mut linked.url, self.url.clone());
                linked.url.set_path(given.path());
                linked.url.set_query(given.query());
            } else if linked.url.origin() == self.url.origin() && !has_signature(&linked.url) {
                linked
                    .headers
                    .entry(header::AUTHORIZATION)
                    .or_insert_with(|| ours.clone());
            }
        }
        self.check_encryption(linked)
    }

    /// Returns where a redirect leads. The headers stay with their server.
    pub(super) fn redirect(&self, location: &str) -> Result<Self, ContentGap> {
        let invalid = || ContentGap::Refused("a redirect that is not valid".to_owned());
        let url = self.url.join(location).ok();
        let url = url.filter(is_http).ok_or_else(invalid)?;
        let adds_tls = url.scheme() == "https"
            && url.host() == self.url.host()
            && url.port().is_none()
            && self.url.port().is_none();
        let mut headers = HeaderMap::new();
        if url.origin() == self.url.origin() || adds_tls {
            headers.clone_from(&self.headers);
        }
        if has_signature(&url) {
            headers.remove(header::AUTHORIZATION);
        }
        self.check_encryption(Self { url, headers })
    }

    fn check_encryption(&self, next: Self) -> Result<Self, ContentGap> {
        if self.url.scheme() == "https" && next.url.scheme() != "https" {
            Err(ContentGap::Refused("a link without TLS".to_owned()))
        } else {
            Ok(next)
        }
    }
}

fn is_http(url: &Url) -> bool {
    matches!(url.scheme(), "http" | "https")
}

/// Returns whether a link is signed for an object store, which refuses further credentials.
fn has_signature(url: &Url) -> bool {
    url.query_pairs()
        .any(|(name, _)| name.to_ascii_lowercase().ends_with("signature"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link(href: &str, credentials: Option<&str>) -> LfsLink {
        let header = credentials
            .map(|credentials| [("authorization".to_owned(), credentials.to_owned())].into());
        let href = href.to_owned();
        LfsLink { href, header }
    }

    fn show(endpoint: Result<LfsEndpoint, ContentGap>) -> String {
        let Ok(LfsEndpoint { url, headers }) = endpoint else {
            return "refused".to_owned();
        };
        let credentials = headers.get(header::AUTHORIZATION);
        format!(
            "{url} {}",
            credentials.map_or("-", |credentials| credentials.to_str().unwrap())
        )
    }

    #[test]
    fn credentials_stay_with_their_server() {
        let api = LfsEndpoint::parse(&link("https://h/batch", Some("ours"))).unwrap();
        for (href, given, expected) in [
            ("https://h/a", None, "https://h/a ours"),
            ("https://h/a", Some("token"), "https://h/a token"),
            ("https://h/a?Signature=1", None, "https://h/a?Signature=1 -"),
            ("https://h:8/a", None, "https://h:8/a -"),
            ("https://store/a", None, "https://store/a -"),
            ("https://store/a", Some("token"), "https://store/a token"),
            ("http://alias:3/a?b", Some("ours"), "https://h/a?b ours"),
            ("http://h/a", None, "refused"),
            ("file:///a", None, "refused"),
        ] {
            assert_eq!(show(api.resolve(&link(href, given))), expected);
        }
        assert_eq!(show(api.redirect("/b")), "https://h/b ours");
        assert_eq!(show(api.redirect("https://store/b")), "https://store/b -");
        assert_eq!(show(api.redirect("http://h/b")), "refused");
        assert_eq!(
            show(api.redirect("/b?signature=1")),
            "https://h/b?signature=1 -"
        );
        let plain = LfsEndpoint::parse(&link("http://h/batch", Some("ours"))).unwrap();
        assert_eq!(show(plain.redirect("https://h/b")), "https://h/b ours");
        assert_eq!(show(plain.redirect("https://h:8/b")), "https://h:8/b -");
        assert_eq!(show(plain.redirect("file:///b")), "refused");
    }
}
