//! The settings of a node behind a reverse proxy: its public URL, and the proxies that it believes.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};

use super::{ConfigError, ConfigLayer, bad_value, parse_option, split_lists};

/// How clients reach the node through a reverse proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProxyOptions {
    /// The start of the URLs that the node hands out.
    pub public_url: Option<PublicUrl>,
    /// The proxies on other machines.
    pub(super) trusted: Vec<AddressRange>,
    /// Whether a client on loopback may be a stranger, as behind a forwarded port.
    pub(super) distrusts_loopback: bool,
}

impl ProxyOptions {
    pub(super) fn parse(layer: &ConfigLayer) -> Result<Self, ConfigError> {
        let words = split_lists(&layer.trusted_proxy);
        let parse_range = |word: &str| {
            let why = "not an IP address or a range of addresses";
            AddressRange::parse(word).ok_or_else(|| bad_value("--trusted-proxy", word, why))
        };
        Ok(Self {
            public_url: parse_option("--public-url", &layer.public_url, PublicUrl::parse)?,
            trusted: words.map(parse_range).collect::<Result<_, _>>()?,
            distrusts_loopback: layer.trust_loopback == Some(false),
        })
    }

    /// Returns whether a client at this address is taken to be on this machine.
    #[must_use]
    pub fn is_local(&self, ip: IpAddr) -> bool {
        !self.distrusts_loopback && ip.to_canonical().is_loopback()
    }

    /// Returns whether the node believes what a client at this address says about TLS.
    #[must_use]
    pub fn trusts(&self, ip: IpAddr) -> bool {
        self.is_local(ip) || self.trusted.iter().any(|range| range.contains(ip))
    }
}

/// An `http` or `https` URL without credentials, query or trailing slash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublicUrl {
    scheme: &'static str,
    /// The host, with the port and the path if given.
    location: String,
    /// The name or the address, without brackets.
    host: String,
}

impl PublicUrl {
    fn parse(text: &str) -> Result<Self, &'static str> {
        let (scheme, location) = text.trim().split_once("://").unwrap_or_default();
        let mut schemes = ["http", "https"].into_iter();
        let scheme = schemes.find(|known| known.eq_ignore_ascii_case(scheme));
        let scheme = scheme.ok_or("the URL must start with https:// or http://")?;
        let location = location.trim_end_matches('/');
        let (authority, path) = location.split_once('/').unwrap_or((location, ""));
        let host = match authority.rsplit_once(':') {
            Some((host, port)) if port.parse::<u16>().is_ok() => host,
            _ => authority,
        };
        let consists_of = |text: &str, signs: &str| {
            text.chars()
                .all(|character| character.is_ascii_alphanumeric() || signs.contains(character))
        };
        let is_host = match host
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'))
        {
            Some(address) => address.parse::<Ipv6Addr>().is_ok(),
            None => !host.is_empty() && consists_of(host, "-._"),
        };
        if !is_host || !consists_of(path, "-._~%/") {
            return Err("the URL may have only a host, a port and a path, all in ASCII");
        }
        let location = location.to_owned();
        let host = host.trim_matches(['[', ']']).to_owned();
        Ok(Self {
            scheme,
            location,
            host,
        })
    }

    /// Returns the name or the address that a certificate for the URL must have.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns the URL with `USER:PASSWORD` in it.
    #[must_use]
    pub fn with_credentials(&self, credentials: &str) -> String {
        format!("{}://{credentials}@{}", self.scheme, self.location)
    }
}

impl fmt::Display for PublicUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", self.scheme, self.location)
    }
}

/// An address or a CIDR block. IPv4 addresses are mapped into IPv6.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AddressRange {
    address: u128,
    /// The number of low bits that may differ.
    free_bits: u32,
}

fn to_bits(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

impl AddressRange {
    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.splitn(2, '/');
        let ip: IpAddr = parts.next()?.parse().ok()?;
        let width: u32 = if ip.is_ipv4() { 32 } else { 128 };
        let prefix = parts.next().map_or(Ok(width), str::parse).ok()?;
        Some(Self {
            address: to_bits(ip),
            free_bits: width.checked_sub(prefix)?,
        })
    }

    fn contains(self, ip: IpAddr) -> bool {
        (self.address ^ to_bits(ip)).leading_zeros() + self.free_bits >= u128::BITS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_and_the_named_ranges_are_trusted() {
        let parse = |list: &str| {
            ProxyOptions::parse(&ConfigLayer {
                trusted_proxy: Some(vec![list.to_owned()]),
                ..ConfigLayer::default()
            })
        };
        let options = parse("192.0.2.7, 10.1.0.0/16,2001:db8::/32").unwrap();
        let trusts = |ip: &str| options.trusts(ip.parse().unwrap());
        let trusted = "127.0.0.1 ::1 192.0.2.7 ::ffff:192.0.2.7 10.1.255.3 2001:db8:5::1";
        assert!(trusted.split(' ').all(trusts));
        assert!(!"192.0.2.6 10.0.0.1 2001:db9::1".split(' ').any(trusts));
        for bad in ["", "proxy.example", "10.0.0.0/33", "10.0.0.1:80", "::/"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn public_url_has_only_a_scheme_a_host_a_port_and_a_path() {
        let parse = |text| PublicUrl::parse(text).map(|url| url.to_string());
        assert_eq!(parse("HTTPS://a.example/").unwrap(), "https://a.example");
        for good in ["http://[::1]", "http://[::1]:80/a/b", "https://a:8443"] {
            assert_eq!(parse(good).unwrap(), good);
        }
        let bad = "a.example ftp://a https:// https://u:p@a https://a:99999 https://a/?b";
        assert!(bad.split(' ').all(|text| parse(text).is_err()));
    }
}
