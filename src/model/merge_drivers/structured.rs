//! Merges JSON, TOML and YAML under version 3 of the merge rules.
//!
//! The merge of the parsed values says what the result must mean. The driver then tries ways to
//! merge the texts, and takes the first result with that meaning. Even a line merge without a
//! conflict needs the check: it may align the lines of one list item with those of another.

use super::parsed::{self, ParsedValue};
use super::{lines, sequence};

/// A format whose texts have values.
pub(super) trait StructuredFormat {
    /// Returns the value of a text, or `None` if the text is invalid or has a duplicate key.
    fn parse(text: &str) -> Option<ParsedValue>;

    /// Merges the earlier side, the base and the later side by keys, and keeps their formatting.
    fn merge_source(texts: [&str; 3]) -> Option<String>;

    /// Returns whether a text that parses uses no extension of the format.
    fn is_strict(_text: &str) -> bool {
        true
    }
}

/// Performs a three-way merge. Returns `None` on conflict.
pub(super) fn merge<F: StructuredFormat>(a: &[u8], base: &[u8], b: &[u8]) -> Option<Vec<u8>> {
    let inputs = [a, base, b].map(|bytes| {
        let text = std::str::from_utf8(bytes).ok()?;
        Some((text, F::parse(text)?))
    });
    let [Some(left), Some(was), Some(right)] = inputs else {
        return lines::merge(a, base, b);
    };
    let expected = parsed::merge(Some(&was.1), &left.1, &right.1)?;
    let texts = [left.0, was.0, right.0];
    let is_right = |text: &String| {
        F::parse(text).is_some_and(|found| expected.admits(&found))
            && (F::is_strict(text) || !texts.into_iter().all(F::is_strict))
    };

    let by_lines = lines::merge(a, base, b).and_then(|bytes| String::from_utf8(bytes).ok());
    let merged = by_lines
        .filter(is_right)
        .or_else(|| F::merge_source(texts).filter(is_right))
        .or_else(|| sequence::merge_lines(texts).filter(is_right));
    merged.map(String::into_bytes)
}

/// Merges by lines alone. Returns `None` on conflict, and if all inputs parse but the result does not.
pub(super) fn merge_lines<F: StructuredFormat>(a: &[u8], base: &[u8], b: &[u8]) -> Option<Vec<u8>> {
    let parses = |bytes: &[u8]| str::from_utf8(bytes).is_ok_and(|text| F::parse(text).is_some());
    lines::merge(a, base, b)
        .filter(|merged| parses(merged) || ![a, base, b].into_iter().all(parses))
}
