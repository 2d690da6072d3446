//! Merges JSON, TOML and YAML under version 3 of the merge rules, and later ones.
//!
//! The merge of the parsed values says what the result must mean. The driver then tries ways to
//! merge the texts, and takes the first result with that meaning. Even a line merge without a
//! conflict needs the check: it may align the lines of one list item with those of another.

use cellfs_base::format::MergeRules;
use serde_json::value::RawValue;

use super::diff_bounds::{ALIGNED_MAX, choose_bounded_algorithm};
use super::parsed::{self, ParsedValue};
use super::{lines, sequence};

/// The greatest [`StructuredFormat::weigh`] of a text under version 4. A merge needs up to 1.5 kB for each unit.
const WEIGHT_MAX: usize = 3 << 16;
/// What a list or a map weighs, if an item weighs 1.
pub(super) const COLLECTION_WEIGHT: usize = 6;

/// Weighs the signs that begin a value in all formats. Signs in strings count too, because no parser has run yet.
pub(super) fn weigh_signs(text: &[u8]) -> usize {
    let weigh = |byte: &u8| match byte {
        b',' | b':' => 1,
        b'[' | b'{' => COLLECTION_WEIGHT,
        _ => 0,
    };
    text.iter().map(weigh).sum()
}

/// Returns whether the values of the texts would take too much memory. Only bytes decide, so all nodes agree.
fn is_too_heavy<F: StructuredFormat>(rules: MergeRules, texts: [&[u8]; 3]) -> bool {
    rules >= MergeRules::V4 && texts.into_iter().any(|text| F::weigh(text) > WEIGHT_MAX)
}

/// A format whose texts have values.
pub(super) trait StructuredFormat {
    /// Whether the format is JSON, with extensions that many of its readers refuse.
    const IS_JSON: bool = false;

    /// Estimates the memory for the value of a text, in items.
    fn weigh(text: &[u8]) -> usize {
        weigh_signs(text)
    }

    /// Returns the value of a text, or `None` if the text is invalid or has a duplicate key.
    fn parse(text: &str) -> Option<ParsedValue>;

    /// Merges the earlier side, the base and the later side by keys, and keeps their formatting.
    fn merge_source(texts: [&str; 3]) -> Option<String>;

    /// Returns whether each reference within a merged text has the value that the inputs gave it.
    fn keeps_references(_texts: [&[u8]; 3], _merged: &[u8]) -> bool {
        true
    }
}

/// Returns whether a text is JSON without comments and last commas. A key may occur twice.
fn is_strict_json(text: &[u8]) -> bool {
    str::from_utf8(text).is_ok_and(|text| serde_json::from_str::<&RawValue>(text).is_ok())
}

/// Checks merge rule 19, which also holds for inputs that have no parsed value.
fn keeps_meaning<F: StructuredFormat>(rules: MergeRules, texts: [&[u8]; 3], merged: &[u8]) -> bool {
    let [a, _, b] = texts;
    let breaks_json = || is_strict_json(a) && is_strict_json(b) && !is_strict_json(merged);
    rules < MergeRules::V4 || !breaks_json() && F::keeps_references(texts, merged)
}

/// Performs a three-way merge. Returns `None` on conflict.
pub(super) fn merge<F: StructuredFormat>(rules: MergeRules, bytes: [&[u8]; 3]) -> Option<Vec<u8>> {
    if is_too_heavy::<F>(rules, bytes) {
        return None;
    }

    let inputs = bytes.map(|bytes| {
        let text = str::from_utf8(bytes).ok()?;
        Some((text, F::parse(text)?))
    });
    let [Some(left), Some(was), Some(right)] = inputs else {
        return lines::merge(rules, bytes)
            .filter(|merged| keeps_meaning::<F>(rules, bytes, merged));
    };
    if rules >= MergeRules::V4 {
        // The merges by keys and items compare lines and lists too.
        choose_bounded_algorithm(bytes[1], [bytes[0], bytes[2]])?;
        let values = [&left.1, &was.1, &right.1];
        if values
            .iter()
            .any(|value| value.count_longest_list() > ALIGNED_MAX)
        {
            return None;
        }
    }

    let expected = parsed::merge(Some(&was.1), &left.1, &right.1)?;
    let texts = [left.0, was.0, right.0];
    let must_be_strict = F::IS_JSON && bytes.into_iter().all(is_strict_json);
    let is_right = |text: &String| {
        F::parse(text).is_some_and(|found| expected.admits(&found))
            && (!must_be_strict || is_strict_json(text.as_bytes()))
            && keeps_meaning::<F>(rules, bytes, text.as_bytes())
    };

    let by_lines = lines::merge(rules, bytes).and_then(|bytes| String::from_utf8(bytes).ok());
    let merged = by_lines
        .filter(is_right)
        .or_else(|| F::merge_source(texts).filter(is_right))
        .or_else(|| sequence::merge_lines(texts).filter(is_right));
    merged.map(String::into_bytes)
}

/// Merges by lines alone. Returns `None` on conflict, and if all inputs parse but the result does not.
pub(super) fn merge_lines<F: StructuredFormat>(
    rules: MergeRules,
    texts: [&[u8]; 3],
) -> Option<Vec<u8>> {
    // Any text may be JSON, and one parsed text of that format always fits.
    if !F::IS_JSON && is_too_heavy::<F>(rules, texts) {
        return None;
    }

    let parses = |bytes: &[u8]| str::from_utf8(bytes).is_ok_and(|text| F::parse(text).is_some());
    lines::merge(rules, texts)
        .filter(|merged| parses(merged) || !texts.into_iter().all(parses))
        .filter(|merged| keeps_meaning::<F>(rules, texts, merged))
}
