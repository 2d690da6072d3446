//! Merges line-oriented key-value formats, preserving formatting and comments.
//!
//! A format splits the text into entries, including preceding comments. A changed entry is copied
//! verbatim from the changed side. The output is parsed again and accepted only if equal to the
//! merge of the parsed values.

use super::sequence;
use super::value::{self, StructuredValue, changed_side, merge_keyed};

/// A text format made of keyed entries. Invariant: concatenating a document's parts reproduces the
/// text.
pub(crate) trait KeyedFormat {
    /// Splits the text into entries. Returns `None` for an unsupported layout.
    fn split_entries(text: &str) -> Option<KeyedDocument>;
    /// Parses the text. Returns `None` for invalid text.
    fn parse_value(text: &str) -> Option<StructuredValue>;
}

/// A text split into entries.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct KeyedDocument {
    pub(crate) entries: Vec<DocumentEntry>,
    /// Text after the last entry.
    pub(crate) tail: String,
}

/// The source lines belonging to a key.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct DocumentEntry {
    /// Identifies the entry among siblings.
    pub(crate) key: String,
    /// Preceding comments and blank lines.
    pub(crate) above: String,
    /// The entry's lines, excluding nested entries.
    pub(crate) own: String,
    /// Nested entries, or `None` for a leaf.
    pub(crate) inner: Option<Vec<Self>>,
}

impl DocumentEntry {
    fn write(&self, out: &mut String) {
        for part in [&self.above, &self.own] {
            end_line(out);
            out.push_str(part);
        }
        for entry in self.inner.iter().flatten() {
            entry.write(out);
        }
    }
}

/// Terminates the current line. The last line of an input may lack a newline.
fn end_line(out: &mut String) {
    if !out.is_empty() && !out.ends_with('\n') {
        out.push('\n');
    }
}

/// Performs a three-way merge by entries, under version 2 of the merge rules. Returns `None` on
/// conflict.
pub(crate) fn merge<F: KeyedFormat>(a: &[u8], base: &[u8], b: &[u8]) -> Option<Vec<u8>> {
    let [a, base, b] = [a, base, b].map(std::str::from_utf8);
    let a = a.ok()?;
    let base = base.ok()?;
    let b = b.ok()?;
    let [left, was, right] = [a, base, b].map(F::parse_value);
    let expected = value::merge(Some(&was?), &left?, &right?)?;
    let [a, base, b] = [a, base, b].map(F::split_entries);
    let a = a?;
    let base = base?;
    let b = b?;
    let mut out = String::new();
    for entry in merge_lists([&base.entries, &a.entries, &b.entries])? {
        entry.write(&mut out);
    }

    let tail = changed_side(Some(&base.tail), &a.tail, &b.tail)?;
    if !tail.is_empty() {
        end_line(&mut out);
        out.push_str(tail);
    }
    (F::parse_value(&out)? == expected).then(|| out.into_bytes())
}

fn merge_lists(lists: [&[DocumentEntry]; 3]) -> Option<Vec<DocumentEntry>> {
    merge_keyed(lists, |entry| &entry.key, merge_entry)
}

fn merge_entry(
    was: Option<&DocumentEntry>,
    x: &DocumentEntry,
    y: &DocumentEntry,
) -> Option<DocumentEntry> {
    if let Some(changed) = changed_side(was, x, y) {
        return Some(changed.clone());
    }
    // An entry that both sides added merges against an empty one.
    let none = DocumentEntry {
        inner: Some(Vec::new()),
        ..DocumentEntry::default()
    };
    let was = was.unwrap_or(&none);
    let inner = [
        was.inner.as_deref()?,
        x.inner.as_deref()?,
        y.inner.as_deref()?,
    ];
    Some(DocumentEntry {
        key: x.key.clone(),
        above: changed_side(Some(&was.above), &x.above, &y.above)?.clone(),
        own: changed_side(Some(&was.own), &x.own, &y.own)?.clone(),
        inner: Some(merge_lists(inner)?),
    })
}

/// Merges the earlier side, the base and the later side. Parts that both sides have changed merge by
/// line, so the caller must check the value of the result.
pub(crate) fn merge_documents([a, base, b]: [Option<KeyedDocument>; 3]) -> Option<String> {
    let [a, base, b] = [a?, base?, b?];
    let mut out = String::new();
    let lists = [&base, &a, &b].map(|document| document.entries.as_slice());
    for entry in merge_keyed(lists, |entry| &entry.key, merge_entry_by_lines)? {
        entry.write(&mut out);
    }
    end_line(&mut out);
    Some(out + &sequence::merge_lines([&a.tail, &base.tail, &b.tail])?)
}

fn merge_entry_by_lines(
    was: Option<&DocumentEntry>,
    x: &DocumentEntry,
    y: &DocumentEntry,
) -> Option<DocumentEntry> {
    if let Some(changed) = changed_side(was, x, y) {
        return Some(changed.clone());
    }
    let none = DocumentEntry::default();
    let was = was.unwrap_or(&none);
    let inner = match (&x.inner, &y.inner) {
        (Some(left), Some(right)) => {
            let lists = [was.inner.as_deref().unwrap_or_default(), left, right];
            Some(merge_keyed(
                lists,
                |entry| &entry.key,
                merge_entry_by_lines,
            )?)
        }
        (None, None) => None,
        _ => return None,
    };
    Some(DocumentEntry {
        key: x.key.clone(),
        above: sequence::merge_lines([&x.above, &was.above, &y.above])?,
        own: sequence::merge_lines([&x.own, &was.own, &y.own])?,
        inner,
    })
}

/// The lines of a text, including line terminators.
pub(crate) struct SourceLines<'a>(Vec<&'a str>);

impl<'a> SourceLines<'a> {
    pub(crate) fn new(text: &'a str) -> Self {
        Self(text.split_inclusive('\n').collect())
    }

    /// Returns line `n`, counted from 0.
    pub(crate) fn get(&self, n: usize) -> &'a str {
        self.0.get(n).copied().unwrap_or_default()
    }

    /// Concatenates the lines in `from..to`.
    pub(crate) fn between(&self, from: usize, to: usize) -> String {
        let lines = self.0.get(from..to.min(self.0.len()));
        lines.unwrap_or_default().concat()
    }

    /// Returns the number of lines.
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}
