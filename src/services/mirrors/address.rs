//! Parses a mirror's URL and separates the credentials from it.
//!
//! Invariant: an error never quotes the text, which may hold a password in an unexpected place.

use std::fmt;

use data_encoding::BASE64;
use percent_encoding::percent_decode_str;

const URL_BYTES_MAX: usize = 2048;

/// A URL that git can only understand as a server. `Display` and `Debug` omit the credentials.
#[derive(Clone, PartialEq, Eq)]
pub struct MirrorAddress {
    url: String,
    /// `USER:PASSWORD` for HTTP's Basic scheme, decoded.
    credentials: Option<String>,
}

impl fmt::Display for MirrorAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

impl fmt::Debug for MirrorAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Whether `text` starts with a letter or digit and has only those and the characters `extra`.
fn is_word(text: &str, extra: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric()) && consists_of(text, extra)
}

fn consists_of(text: &str, extra: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || extra.contains(c);
    text.chars().all(is_allowed)
}

fn is_host_and_port(text: &str) -> bool {
    let host = match text.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() && is_word(port, "") => host,
        _ => text,
    };
    match host.strip_prefix('[').and_then(|it| it.strip_suffix(']')) {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => is_word(host, "._-"),
    }
}

impl MirrorAddress {
    /// Accepts `https://`, `http://`, `ssh://`, `git://` and `[USER@]HOST:PATH`.
    ///
    /// # Errors
    /// Says what is wrong, without quoting the text.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        const FORMS: &str = "the URL must be https://, http://, ssh://, git:// or USER@HOST:PATH";
        if text.len() > URL_BYTES_MAX {
            return Err("the URL is longer than 2048 bytes");
        }
        let (scheme, authority, path) = match text.split_once("://") {
            Some((scheme @ ("https" | "http" | "ssh" | "git"), rest)) => {
                let (authority, path) = rest.split_once('/').ok_or("the URL has no path")?;
                (scheme, authority, path)
            }
            Some(_) => return Err(FORMS),
            None => {
                let (authority, path) = text.split_once(':').ok_or(FORMS)?;
                ("", authority, path)
            }
        };
        let is_http = scheme.starts_with("http");
        let (user, host) = match authority.rsplit_once('@') {
            Some((user, host)) => (Some(user), host),
            None => (None, authority),
        };
        if !is_host_and_port(host) {
            return Err("the URL's host is not valid; in a password, write / as %2F");
        }
        let extra = if is_http { "/._~+=,-%" } else { "/._~+=,-" };
        if path.is_empty() || path.starts_with('-') || !consists_of(path, extra) {
            return Err("the URL's path may have only letters, digits and /._~+=,-");
        }
        let Some(user) = user.filter(|_| is_http) else {
            if user.is_some_and(|user| scheme == "git" || !is_word(user, "._-")) {
                return Err("only http and https take a password; ssh takes a plain user name");
            }
            return Ok(Self {
                url: text.to_owned(),
                credentials: None,
            });
        };
        let decoded = percent_decode_str(user).decode_utf8();
        let decoded = decoded.map_err(|_| "the URL's credentials are not UTF-8")?;
        let separator = if user.contains(':') { "" } else { ":" };
        Ok(Self {
            url: format!("{scheme}://{host}/{path}"),
            credentials: Some(format!("{decoded}{separator}")),
        })
    }

    /// Returns the HTTP header that carries the credentials.
    pub(crate) fn authorization(&self) -> Option<String> {
        let encoded = BASE64.encode(self.credentials.as_ref()?.as_bytes());
        Some(format!("Authorization: Basic {encoded}"))
    }

    /// Removes the credentials from a server's message, in case the server repeats them.
    pub(crate) fn redact(&self, message: &str) -> String {
        let Some(credentials) = &self.credentials else {
            return message.to_owned();
        };
        let message = message.replace(&BASE64.encode(credentials.as_bytes()), "***");
        // Some hosts take the token as the user name.
        match credentials.split_once(':') {
            Some((secret, "") | (_, secret)) if !secret.is_empty() => {
                message.replace(secret, "***")
            }
            _ => message,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_separated_from_the_url() {
        for (text, shown) in [
            (
                "https://me:s3%2Fcret@h.example/a.git",
                "https://h.example/a.git",
            ),
            ("http://s3%2Fcret@[::1]:80/~a/b", "http://[::1]:80/~a/b"),
        ] {
            let address = MirrorAddress::parse(text).unwrap();
            assert_eq!(format!("{address} {address:?}"), format!("{shown} {shown}"));
            assert_eq!(address.redact("bad s3/cret"), "bad ***");
            assert!(
                address
                    .redact(&address.authorization().unwrap())
                    .ends_with(" ***")
            );
        }
        for text in [
            "git@h.example:a/b.git",
            "h:/a",
            "ssh://git@h:22/a",
            "git://h/a",
        ] {
            assert_eq!(MirrorAddress::parse(text).unwrap().to_string(), text);
        }
    }

    #[test]
    fn only_servers_are_accepted() {
        for text in [
            "",
            "/srv/a.git",
            "./a:b",
            "file:///srv/a.git",
            "ext::true",
            "fd::0",
            "ext::https://h/a",
            "--upload-pack=true",
            "-oOption=x:a",
            "ssh://-oOption=x/a",
            "ssh://-me@h/a",
            "ssh://%2Dx/a",
            "ssh://me:secret@h/a",
            "h:-a",
            "h:a b",
            "h:a;b",
            "me:secret@h/a",
            "https://me:sec/ret@h/a",
            "https://sec/ret@h/a",
            "https://h/a?token=secret",
            "https://h/a\nb",
            "https://h",
        ] {
            assert!(MirrorAddress::parse(text).is_err(), "{text}");
        }
    }
}
