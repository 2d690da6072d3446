//! Merges line-oriented key-value formats, preserving formatting and comments.
//!
//! A format splits the text into entries, including preceding comments. A changed entry is copied
//! verbatim from the changed side. The output is parsed again and accepted only if equal to the
//! merge of the parsed values.

use std::collections::{BTreeMap, BTreeSet};

use super::value::{self, StructuredValue};

/// A text format made of keyed entries. Invariant: concatenating a document's parts reproduces the
/// text.
pub(super) trait KeyedFormat {
    /// Splits the text into entries. Returns `None` for an unsupported layout.
    fn split_entries(text: &str) -> Option<KeyedDocument>;
    /// Parses the text. Returns `None` for invalid text.
    fn parse_value(text: &str) -> Option<StructuredValue>;
}

/// A text split into entries.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct KeyedDocument {
    pub(super) entries: Vec<DocumentEntry>,
    /// Text after the last entry.
    pub(super) tail: String,
}

/// The source lines belonging to a key.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct DocumentEntry {
    /// Identifies the entry among siblings.
    pub(super) key: String,
    /// Preceding comments and blank lines.
    pub(super) above: String,
    /// The entry's lines, excluding nested entries.
    pub(super) own: String,
    /// Nested entries, or `None` for a leaf.
    pub(super) inner: Option<Vec<Self>>,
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

/// Performs a three-way merge by entries. Returns `None` on conflict.
pub(super) fn merge<F: KeyedFormat>(a: &[u8], base: &[u8], b: &[u8]) -> Option<Vec<u8>> {
    let [a, base, b] = [a, base, b].map(std::str::from_utf8);
    let (a, base, b) = (a.ok()?, base.ok()?, b.ok()?);
    let expected = value::merge(
        Some(&F::parse_value(base)?),
        &F::parse_value(a)?,
        &F::parse_value(b)?,
    )?;
    let (a, base, b) = (
        F::split_entries(a)?,
        F::split_entries(base)?,
        F::split_entries(b)?,
    );
    let merged = KeyedDocument {
        entries: merge_lists(&base.entries, &a.entries, &b.entries)?,
        tail: changed_side(&base.tail, &a.tail, &b.tail)?.clone(),
    };
    let mut out = String::new();
    for entry in &merged.entries {
        entry.write(&mut out);
    }
    if !merged.tail.is_empty() {
        end_line(&mut out);
        out.push_str(&merged.tail);
    }
    (F::parse_value(&out)? == expected).then(|| out.into_bytes())
}

/// Returns the changed side, or `None` if the sides changed differently.
fn changed_side<'a, T: PartialEq>(base: &T, a: &'a T, b: &'a T) -> Option<&'a T> {
    if a == b || b == base {
        return Some(a);
    }
    (a == base).then_some(b)
}

fn merge_lists(
    base: &[DocumentEntry],
    a: &[DocumentEntry],
    b: &[DocumentEntry],
) -> Option<Vec<DocumentEntry>> {
    let (old, left, right) = (by_key(base)?, by_key(a)?, by_key(b)?);
    let mut out: Vec<DocumentEntry> = Vec::new();
    for x in a {
        let was = old.get(&x.key).copied();
        match right.get(&x.key) {
            Some(y) => out.push(merge_entry(was, x, y)?),
            // Removed in `b` and unchanged in `a`.
            None if was == Some(x) => {}
            None => out.push(x.clone()),
        }
    }
    // Insert an entry found only in `b` after the entry's predecessor in `b`.
    let mut at = 0;
    let mut placed: BTreeSet<&String> = BTreeSet::new();
    for y in b {
        if let Some(i) = out.iter().position(|e| e.key == y.key) {
            at = i + 1;
        } else if !left.contains_key(&y.key) && old.get(&y.key).copied() != Some(y) {
            // Skip entries added by `a` at the same position.
            while out
                .get(at)
                .is_some_and(|e| is_new(e, &old, &right) && !placed.contains(&e.key))
            {
                at += 1;
            }
            out.insert(at, y.clone());
            placed.insert(&y.key);
            at += 1;
        }
    }
    Some(out)
}

fn is_new(
    e: &DocumentEntry,
    old: &BTreeMap<&String, &DocumentEntry>,
    right: &BTreeMap<&String, &DocumentEntry>,
) -> bool {
    !old.contains_key(&e.key) && !right.contains_key(&e.key)
}

fn merge_entry(
    was: Option<&DocumentEntry>,
    x: &DocumentEntry,
    y: &DocumentEntry,
) -> Option<DocumentEntry> {
    if x == y || was == Some(y) {
        return Some(x.clone());
    }
    if was == Some(x) {
        return Some(y.clone());
    }
    let (Some(left), Some(right)) = (&x.inner, &y.inner) else {
        return None;
    };
    let none = DocumentEntry {
        key: x.key.clone(),
        above: String::new(),
        own: String::new(),
        inner: Some(Vec::new()),
    };
    let was = was.unwrap_or(&none);
    Some(DocumentEntry {
        key: x.key.clone(),
        above: changed_side(&was.above, &x.above, &y.above)?.clone(),
        own: changed_side(&was.own, &x.own, &y.own)?.clone(),
        inner: Some(merge_lists(was.inner.as_deref()?, left, right)?),
    })
}

/// Indexes entries by key. Returns `None` for duplicate keys.
fn by_key(entries: &[DocumentEntry]) -> Option<BTreeMap<&String, &DocumentEntry>> {
    let all: BTreeMap<&String, &DocumentEntry> = entries.iter().map(|e| (&e.key, e)).collect();
    (all.len() == entries.len()).then_some(all)
}

/// The lines of a text, including line terminators.
pub(super) struct SourceLines<'a>(Vec<&'a str>);

impl<'a> SourceLines<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        Self(text.split_inclusive('\n').collect())
    }

    /// Returns line `n`, counted from 0.
    pub(super) fn get(&self, n: usize) -> &'a str {
        self.0.get(n).copied().unwrap_or_default()
    }

    /// Concatenates the lines in `from..to`.
    pub(super) fn between(&self, from: usize, to: usize) -> String {
        self.0
            .get(from..to.min(self.0.len()))
            .unwrap_or_default()
            .concat()
    }

    /// Returns the number of lines.
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }
}
