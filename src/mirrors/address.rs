//! Parses a mirror's URL and separates the credentials from it.
//!
//! Invariant: an error never quotes the text, which may hold a password in an unexpected place.

use std::borrow::Cow;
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

/// Where ssh finds a repository.
#[derive(Debug)]
pub(crate) struct SshTarget {
    /// `HOST` or `USER@HOST`.
    pub(crate) destination: String,
    pub(crate) port: Option<u16>,
    /// The path as the server's commands take it.
    pub(crate) path: String,
}

/// Whether `text` starts with a letter or digit and has only those and the characters `extra`.
fn is_word(text: &str, extra: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric()) && consists_of(text, extra)
}

fn consists_of(text: &str, extra: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || extra.contains(c);
    text.chars().all(is_allowed)
}

/// Splits `HOST[:PORT]`, and removes the brackets of an IPv6 address.
fn parse_host(text: &str) -> Option<(&str, Option<u16>)> {
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if is_word(port, "") => (host, Some(port.parse().ok()?)),
        _ => (text, None),
    };
    match host
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
    {
        Some(address) => address
            .parse::<std::net::Ipv6Addr>()
            .ok()
            .map(|_| (address, port)),
        None => is_word(host, "._-").then_some((host, port)),
    }
}

/// The parts of a URL as they are written.
struct UrlParts<'a> {
    /// Empty for `[USER@]HOST:PATH`.
    scheme: &'a str,
    user: Option<&'a str>,
    host: &'a str,
    /// Lacks the slash that ends the host.
    path: &'a str,
}

impl<'a> UrlParts<'a> {
    fn split(text: &'a str) -> Result<Self, &'static str> {
        const FORMS: &str = "the URL must be https://, http://, ssh://, git:// or USER@HOST:PATH";
        let (scheme, authority, path) = match text.split_once("://") {
            Some((scheme @ ("https" | "http" | "ssh" | "git"), rest)) => {
                let (authority, path) = rest.split_once('/').ok_or("the URL has no path")?;
                (scheme, authority, path)
            }
            Some(_) => return Err(FORMS),
            None => {
                // The colons of an IPv6 address do not end the host.
                let end = text.find("]:").map(|at| at + 1).or_else(|| text.find(':'));
                let (authority, rest) = text.split_at(end.ok_or(FORMS)?);
                ("", authority, &rest[1..])
            }
        };
        let (user, host) = match authority.rsplit_once('@') {
            Some((user, host)) => (Some(user), host),
            None => (None, authority),
        };
        Ok(Self {
            scheme,
            user,
            host,
            path,
        })
    }

    /// Returns a part as git reads it. git decodes `%20` only in a URL with a scheme.
    fn decode(&self, part: &'a str) -> Cow<'a, str> {
        match self.scheme {
            "" => part.into(),
            _ => percent_decode_str(part).decode_utf8_lossy(),
        }
    }

    fn has_valid_path(&self) -> bool {
        let is_allowed = |c: char| {
            if c.is_ascii() {
                c.is_ascii_alphanumeric() || "/._~+=,-%".contains(c)
            } else {
                !c.is_whitespace()
            }
        };
        let decoded = self.decode(self.path);
        // git takes `@[` anywhere in an ssh URL for the start of an IPv6 address.
        let is_misread = decoded.contains("@[") || decoded.contains(char::is_control);
        !(decoded.is_empty() || decoded.starts_with('-'))
            && self.path.chars().all(is_allowed)
            && (self.scheme.starts_with("http") || !is_misread)
            && !self.path.contains(char::is_control)
    }
}

impl MirrorAddress {
    /// Accepts `https://`, `http://`, `ssh://`, `git://` and `[USER@]HOST:PATH`.
    ///
    /// # Errors
    /// Says what is wrong, without quoting the text.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        if text.len() > URL_BYTES_MAX {
            return Err("the URL is longer than 2048 bytes");
        }
        let parts = UrlParts::split(text)?;
        let UrlParts {
            scheme,
            user,
            host,
            path,
        } = parts;
        if parse_host(host).is_none() {
            return Err("the URL's host is not valid; in a password, write / as %2F");
        }
        if !parts.has_valid_path() {
            return Err(
                "the URL's path may have only letters, digits and /._~+=,-%; for a space, write \
                 %20 in an https:// or ssh:// URL",
            );
        }

        let Some(user) = user.filter(|_| scheme.starts_with("http")) else {
            if user.is_some_and(|user| scheme == "git" || !is_word(&parts.decode(user), "._-+@")) {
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
        Some(format!("Authorization: {}", self.basic_credentials()?))
    }

    /// Returns the value of that header.
    pub(crate) fn basic_credentials(&self) -> Option<String> {
        let encoded = BASE64.encode(self.credentials.as_ref()?.as_bytes());
        Some(format!("Basic {encoded}"))
    }

    /// Returns the address of the git-lfs API, if the URL is http or https.
    pub(crate) fn lfs_url(&self) -> Option<String> {
        let scheme = UrlParts::split(&self.url).ok()?.scheme;
        let url = self.url.trim_end_matches('/');
        let url = url.strip_suffix(".git").unwrap_or(url);
        scheme
            .starts_with("http")
            .then(|| format!("{url}.git/info/lfs"))
    }

    /// Returns what git gives to ssh, if the URL is for ssh.
    pub(crate) fn ssh_target(&self) -> Option<SshTarget> {
        let parts = UrlParts::split(&self.url).ok()?;
        let (host, port) = parse_host(parts.host)?;
        let path = match (parts.scheme, parts.decode(parts.path)) {
            ("ssh", path) if !path.starts_with('~') => format!("/{path}"),
            ("ssh" | "", path) => path.into_owned(),
            _ => return None,
        };
        let destination = match parts.user {
            Some(user) => format!("{}@{host}", parts.decode(user)),
            None => host.to_owned(),
        };
        Some(SshTarget {
            destination,
            port,
            path,
        })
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
            "git@[::1]:a.git",
            "[2001:db8::1]:/srv/a.git",
            "ssh://git@[::1]:2222/a.git",
            "ssh://git@h/My%20Project/a.git",
            "me@corp.example@h:a.git",
            "ssh://me%40corp.example@h/a.git",
            "git@h:Bücher/日本語.git",
            "https://h/Bücher.git",
        ] {
            assert_eq!(MirrorAddress::parse(text).unwrap().to_string(), text);
        }
    }

    #[test]
    fn the_git_lfs_api_is_below_the_repository() {
        for text in [
            "https://me:secret@h/a",
            "https://h/a.git",
            "https://h/a.git/",
        ] {
            let url = MirrorAddress::parse(text).unwrap().lfs_url();
            assert_eq!(url.unwrap(), "https://h/a.git/info/lfs");
        }
        assert_eq!(MirrorAddress::parse("httpd:a").unwrap().lfs_url(), None);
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
            "ssh://h/%2Da",
            "ssh://h/a%0Ab",
            "ssh://h/a%40%5Bother%5D/b",
            "ssh://%2Dme@h/a",
            "ssh://me%3Asecret@h/a",
            "ssh://h:99999/a",
            "[-x]:a",
            "h:a]:b",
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
