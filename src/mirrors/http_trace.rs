//! Reads the last HTTP response from git's trace, because git's messages omit all headers. Pure.

use std::time::{Duration, SystemTime};

use super::address::MirrorAddress;

/// The longest pause that a server can ask for.
pub(super) const RETRY_AFTER_MAX: Duration = Duration::from_secs(86_400);

/// The status and the headers of a response.
#[derive(Debug, Default)]
pub(super) struct TracedResponse<'a> {
    status: u16,
    headers: Vec<(&'a str, &'a str)>,
}

impl<'a> TracedResponse<'a> {
    /// Finds the last response in the output of `GIT_TRACE_CURL`.
    pub(super) fn parse(trace: &'a str) -> Self {
        let mut response = Self::default();
        let received = |line: &'a str| Some(line.split_once("<= Recv header: ")?.1);
        for line in trace.lines().filter_map(received) {
            if line.starts_with("HTTP/") {
                let status = line
                    .split(' ')
                    .nth(1)
                    .and_then(|status| status.parse().ok());
                response.status = status.unwrap_or(0);
                response.headers = Vec::new();
            } else {
                response.headers.extend(line.split_once(':'));
            }
        }
        response
    }

    fn header(&self, wanted: &str) -> Option<&'a str> {
        let mut headers = self.headers.iter();
        let found = headers.find(|(name, _)| name.eq_ignore_ascii_case(wanted));
        found.map(|(_, value)| value.trim())
    }

    /// Returns the pause that a refusal asks for (RFC 9110, 10.2.3).
    pub(super) fn retry_after(&self, now: SystemTime) -> Option<Duration> {
        let value = self.header("retry-after").filter(|_| self.status >= 400)?;
        let pause = if !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_digit()) {
            Duration::from_secs(value.parse().unwrap_or(u64::MAX))
        } else {
            // The server's own clock gives the right difference even if this node's clock is off.
            let date = |text| httpdate::parse_http_date(text).ok();
            let sent = self.header("date").and_then(date).unwrap_or(now);
            date(value)?.duration_since(sent).ok()?
        };
        Some(pause.min(RETRY_AFTER_MAX)).filter(|pause| !pause.is_zero())
    }

    /// Explains a redirect, which git does not follow.
    pub(super) fn explain_redirect(&self, address: &MirrorAddress) -> Option<String> {
        if !matches!(self.status, 301 | 302 | 303 | 307 | 308) {
            return None;
        }
        let old = address.to_string();
        let status = self.status;
        let target = self.header("location").and_then(|location| {
            let (repository, _) = location.split_once("/info/refs")?;
            let origin = old.splitn(4, '/').take(3).collect::<Vec<_>>().join("/");
            let origin = repository.starts_with('/').then_some(origin);
            let url = origin.unwrap_or_default() + repository;
            let url = MirrorAddress::parse(&url).ok()?.to_string();
            url.starts_with("http").then(|| address.redact(&url))
        });
        let target = target.unwrap_or_else(|| "another address".to_owned());
        Some(format!(
            "the server redirects to {target} (status {status}), so the repository was probably \
             renamed or moved. Add a mirror with the new URL and your credentials, then run: \
             cellfs mirror remove {old}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn trace(lines: &[&str]) -> String {
        let earlier = ["HTTP/1.1 401 Unauthorized", "Retry-After: 7"];
        let prefix = |line| format!("10:00:00.1 http.c:889   <= Recv header: {line}\n");
        earlier.iter().chain(lines).map(prefix).collect()
    }

    #[test]
    fn the_pause_is_a_number_or_a_date_and_has_a_limit() {
        let sent = "Date: Sun, 06 Nov 1994 08:49:37 GMT";
        for (status, value, seconds) in [
            (429, "120", Some(120)),
            (503, "Sun, 06 Nov 1994 08:50:37 GMT", Some(60)),
            (429, "99999999999999999999999", Some(86_400)),
            (429, "Sun, 06 Nov 1994 08:00:00 GMT", None),
            (429, "soon", None),
            (200, "120", None),
        ] {
            let status = format!("HTTP/2 {status}");
            let header = format!("retry-after: {value}");
            let trace = trace(&[&status, sent, &header]);
            let pause = TracedResponse::parse(&trace).retry_after(SystemTime::now());
            assert_eq!(pause.map(|pause| pause.as_secs()), seconds, "{value}");
        }
    }

    #[test]
    fn a_redirect_names_the_new_url_without_credentials() {
        let address = MirrorAddress::parse("https://me:secret@h:1/old.git").unwrap();
        for (location, shown) in [
            ("/a/new/info/refs?service=x", "to https://h:1/a/new "),
            (
                "https://u:secret@b/new.git/info/refs",
                "to https://b/new.git ",
            ),
            ("/login", "to another address "),
        ] {
            let trace = trace(&["HTTP/1.1 301 Moved", &format!("Location: {location}")]);
            let hint = TracedResponse::parse(&trace).explain_redirect(&address);
            assert!(hint.is_some_and(|hint| hint.contains(shown) && !hint.contains("secret")));
        }
    }
}
