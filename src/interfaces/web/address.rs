//! Builds the relative addresses of pages, and parses their parameters and forms. Pure.
//!
//! Values are bytes, because a file's name need not be UTF-8.

use std::fmt;

use maud::{Output, ToHtml};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

use crate::http::decode_pairs;

/// The bytes that are escaped in a parameter or a path.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'.')
    .remove(b'-')
    .remove(b'_');

/// Escapes bytes for a URL.
pub(super) fn escape(bytes: &[u8]) -> impl fmt::Display {
    percent_encode(bytes, ESCAPED)
}

/// The address of a page, relative to any other page.
#[derive(Clone, Debug)]
pub(super) struct PageAddress(String);

impl PageAddress {
    pub(super) fn new(page: &'static str) -> Self {
        Self(page.to_owned())
    }

    /// Adds a parameter, unless its value is empty.
    pub(super) fn with(self, name: &'static str, value: impl AsRef<[u8]>) -> Self {
        let separator = if self.0.contains('?') { '&' } else { '?' };
        match value.as_ref() {
            [] => self,
            value => Self(format!("{self}{separator}{name}={}", escape(value))),
        }
    }

    /// Adds the revision at which the page shows the files, unless that is the present.
    pub(super) fn at(self, revision: Option<&str>) -> Self {
        self.with("at", revision.unwrap_or_default())
    }
}

impl fmt::Display for PageAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl ToHtml for PageAddress {
    fn append_html_to(&self, output: &mut Output) {
        output.push(&self.0);
    }
}

/// Further fields are not read. A selection of a whole page has about 400.
const FIELDS_MAX: usize = 1024;

/// The parameters of an address, followed by the fields of a form.
#[derive(Debug, Default)]
pub(super) struct FormFields(Vec<(Vec<u8>, Vec<u8>)>);

impl FormFields {
    pub(super) fn parse(encoded: &[u8]) -> Self {
        Self(decode_pairs(encoded).take(FIELDS_MAX).collect())
    }

    pub(super) fn extend(&mut self, more: Self) {
        self.0.extend(more.0);
    }

    /// Returns the last value with a name, which is empty if there is none.
    pub(super) fn bytes(&self, name: &str) -> &[u8] {
        let found = self.0.iter().rfind(|(key, _)| *key == name.as_bytes());
        found.map_or(&[], |(_, value)| value)
    }

    /// Returns a value without the spaces around it, unless nothing remains.
    pub(super) fn text(&self, name: &str) -> Option<String> {
        let text = String::from_utf8_lossy(self.bytes(name));
        Some(text.trim().to_owned()).filter(|trimmed| !trimmed.is_empty())
    }

    /// Returns every value with a name.
    pub(super) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a [u8]> {
        let found = self.0.iter().filter(|(key, _)| *key == name.as_bytes());
        found.map(|(_, value)| &**value)
    }

    pub(super) fn set(&mut self, name: &str, value: Vec<u8>) {
        self.0.push((name.into(), value));
    }

    pub(super) fn has(&self, name: &str) -> bool {
        !self.bytes(name).is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_survives_an_address() {
        let all: Vec<u8> = (0..=255).collect();
        let address = PageAddress::new("files")
            .with("path", &all)
            .with("q", "a+b c");
        let text = address.at(None).to_string();
        let fields = FormFields::parse(text.strip_prefix("files?").unwrap().as_bytes());
        assert_eq!(fields.bytes("path"), all);
        assert_eq!(fields.text("q").unwrap(), "a+b c");
        assert!(!text.contains("&at"));
    }

    #[test]
    fn malformed_forms_are_read_literally() {
        let fields = FormFields::parse(b"&&a&b=%zz%&=&c=1&c=+2=3+");
        assert!(!fields.has("a"));
        assert_eq!(fields.bytes("b"), b"%zz%");
        assert_eq!(fields.text("c").unwrap(), "2=3");
    }
}
