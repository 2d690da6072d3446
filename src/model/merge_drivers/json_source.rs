//! Parses JSON as people write it, with comments and last commas, and merges the source text.
//!
//! Invariant: the parts of a parsed text cover all of it, so a merge keeps comments and spacing.

use std::borrow::Cow;
use std::rc::Rc;

use serde_json::value::RawValue;

use super::items::{self, ListKind, MergedItem};
use super::parsed::{ParsedKind, ParsedValue};
use super::structured::StructuredFormat;
use super::value::{DEPTH_MAX, changed_side, merge_keyed};

const SPACES: [char; 4] = [' ', '\t', '\r', '\n'];

/// JSON with comments.
pub(super) struct JsonFormat;

impl StructuredFormat for JsonFormat {
    const IS_JSON: bool = true;

    fn parse(text: &str) -> Option<ParsedValue> {
        Some(parse_file(text)?.node.value.clone())
    }

    fn merge_source(texts: [&str; 3]) -> Option<String> {
        let [a, base, b] = texts.map(parse_file);
        let merged = merge_entry(Some(&base?), &a?, &b?)?;
        Some([merged.before, &merged.text, merged.after].concat())
    }
}

/// A value and, for an object or an array, its parts.
struct JsonSource<'a> {
    value: ParsedValue,
    entries: Vec<JsonEntry<'a>>,
    has_last_comma: bool,
    /// Spaces and comments before the closing bracket.
    tail: &'a str,
}

/// A member of an object, an item of an array, or the whole file. The texts are in source order.
#[derive(Clone)]
struct JsonEntry<'a> {
    /// Empty outside objects.
    key: String,
    /// Spaces and comments.
    before: &'a str,
    /// The key as written, up to the value.
    head: &'a str,
    /// The source of the value, or the result of a merge.
    text: Cow<'a, str>,
    /// Spaces and comments before the comma.
    gap: &'a str,
    /// The comments that end the line.
    after: &'a str,
    node: Rc<JsonSource<'a>>,
}

/// Ignores spacing, so a side that only indents an entry anew has not changed it.
impl PartialEq for JsonEntry<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.node.value == other.node.value
            && self.before.trim() == other.before.trim()
            && self.after.trim() == other.after.trim()
    }
}

fn parse_file(text: &str) -> Option<JsonEntry<'_>> {
    let mut reader = JsonReader { rest: text };
    let before = reader.read_spaces();
    let mut entry = reader.read_entry(before, false, 0)?;
    entry.after = reader.read_spaces();
    reader.rest.is_empty().then_some(entry)
}

/// Returns the length of the comment that begins `text`, without the end of its line.
fn comment_len(text: &str) -> Option<usize> {
    if text.starts_with("//") {
        return Some(text.find(['\r', '\n']).unwrap_or(text.len()));
    }
    Some(text.strip_prefix("/*")?.find("*/")? + "/**/".len())
}

struct JsonReader<'a> {
    rest: &'a str,
}

impl<'a> JsonReader<'a> {
    fn take(&mut self, len: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at(len);
        self.rest = rest;
        taken
    }

    /// Returns what was read since the reader was at `start`.
    fn since(&self, start: &'a str) -> &'a str {
        &start[..start.len() - self.rest.len()]
    }

    fn skip(&mut self, sign: char) -> bool {
        let rest = self.rest.strip_prefix(sign);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn read_comments_among(&mut self, spaces: &[char]) -> &'a str {
        let start = self.rest;
        loop {
            self.rest = self.rest.trim_start_matches(spaces);
            let Some(len) = comment_len(self.rest) else {
                return self.since(start);
            };
            self.take(len);
        }
    }

    fn read_spaces(&mut self) -> &'a str {
        self.read_comments_among(&SPACES)
    }

    /// Reads the rest of the line, if only comments are left in it.
    fn read_last_comments(&mut self) -> &'a str {
        let start = self.rest;
        let comments = self.read_comments_among(&[' ', '\t']);
        if self.rest.starts_with(['\r', '\n']) {
            return comments;
        }
        self.rest = start;
        ""
    }

    fn read_scalar(&mut self) -> Option<ParsedKind> {
        let mut values = serde_json::Deserializer::from_str(self.rest).into_iter::<&RawValue>();
        if self.rest.starts_with('"') {
            let text = self.take(values.next()?.ok()?.get().len());
            // Half a surrogate pair is valid JSON, but no Rust string.
            let decoded = serde_json::from_str(text).unwrap_or_else(|_| text.to_owned());
            return Some(ParsedKind::Text(decoded));
        }
        let is_end = |c: char| !c.is_ascii_alphanumeric() && !"+-.".contains(c);
        let word = self.take(self.rest.find(is_end).unwrap_or(self.rest.len()));
        serde_json::from_str::<&RawValue>(word).ok()?;
        Some(ParsedKind::Literal(word.to_owned()))
    }

    fn read_entry(
        &mut self,
        before: &'a str,
        has_key: bool,
        depth: usize,
    ) -> Option<JsonEntry<'a>> {
        let start = self.rest;
        let mut key = String::new();
        if has_key {
            let ParsedKind::Text(text) = self.read_scalar()? else {
                return None;
            };
            key = text;
            self.read_spaces();
            self.skip(':').then_some(())?;
            self.read_spaces();
        }
        let head = self.since(start);

        let start = self.rest;
        let node = if self.skip('{') {
            self.read_container('}', depth)?
        } else if self.skip('[') {
            self.read_container(']', depth)?
        } else {
            JsonSource {
                value: self.read_scalar()?.into(),
                entries: Vec::new(),
                has_last_comma: false,
                tail: "",
            }
        };
        Some(JsonEntry {
            key,
            before,
            head,
            text: self.since(start).into(),
            gap: "",
            after: "",
            node: Rc::new(node),
        })
    }

    fn read_container(&mut self, close: char, depth: usize) -> Option<JsonSource<'a>> {
        if depth > DEPTH_MAX {
            return None;
        }
        let is_object = close == '}';
        let mut entries = Vec::new();
        let mut has_comma = false;
        let tail = loop {
            let before = self.read_spaces();
            if self.skip(close) {
                break before;
            }
            if !has_comma && !entries.is_empty() {
                return None;
            }
            let mut entry = self.read_entry(before, is_object, depth + 1)?;
            let end = self.rest;
            let gap = self.read_spaces();
            has_comma = self.skip(',');
            if has_comma {
                entry.gap = gap;
            } else {
                self.rest = end;
            }
            entry.after = self.read_last_comments();
            entries.push(entry);
        };

        entries.shrink_to_fit();
        let values = list_values(&entries);
        let value = if is_object {
            let keys = entries.iter().map(|entry| entry.key.clone());
            ParsedValue::map(keys.zip(values).collect())?
        } else {
            ParsedKind::List(values).into()
        };
        Some(JsonSource {
            value,
            entries,
            has_last_comma: has_comma,
            tail,
        })
    }
}

fn list_values(entries: &[JsonEntry<'_>]) -> Vec<ParsedValue> {
    entries
        .iter()
        .map(|entry| entry.node.value.clone())
        .collect()
}

/// Merges text that has no value. A changed comment counts more than changed spacing.
fn merge_spacing<'a>(base: Option<&'a str>, a: &'a str, b: &'a str) -> Option<&'a str> {
    if let Some(changed) = changed_side(base.as_ref(), &a, &b) {
        return Some(changed);
    }
    let was = base.unwrap_or_default().trim();
    if a.trim() == b.trim() || b.trim() == was {
        return Some(a);
    }
    (a.trim() == was).then_some(b)
}

fn merge_entry<'a>(
    base: Option<&JsonEntry<'a>>,
    a: &JsonEntry<'a>,
    b: &JsonEntry<'a>,
) -> Option<JsonEntry<'a>> {
    let spacing =
        |part: fn(&JsonEntry<'a>) -> &'a str| merge_spacing(base.map(part), part(a), part(b));
    let text = match changed_side(base.map(|base| &base.text), &a.text, &b.text) {
        Some(changed) => changed.clone(),
        None => merge_values(base, a, b)?,
    };
    Some(JsonEntry {
        before: spacing(|entry| entry.before)?,
        head: spacing(|entry| entry.head).or_else(|| {
            let has_comment = |entry: &JsonEntry<'_>| entry.head.contains("/*");
            (!has_comment(a) && !has_comment(b)).then_some(a.head)
        })?,
        text,
        gap: spacing(|entry| entry.gap)?,
        after: spacing(|entry| entry.after)?,
        ..a.clone()
    })
}

/// Merges the values of entries whose texts both sides have changed.
fn merge_values<'a>(
    base: Option<&JsonEntry<'a>>,
    a: &JsonEntry<'a>,
    b: &JsonEntry<'a>,
) -> Option<Cow<'a, str>> {
    use ParsedKind::{List, Map};

    let was = base.map(|base| &*base.node);
    let sides = [&*a.node, &*b.node];
    let old = was.map_or(&[][..], |was| &was.entries);
    let [left, right] = sides.map(|side| &side.value);
    let (entries, brackets) = match (was.map(|was| was.value.kind()), left.kind(), right.kind()) {
        (None | Some(Map(_)), Map(_), Map(_)) => {
            let lists = [old, &sides[0].entries, &sides[1].entries];
            (
                merge_keyed(lists, |entry| &entry.key, merge_entry)?,
                ['{', '}'],
            )
        }
        (Some(List(_)), List(_), List(_)) => (merge_arrays(old, sides)?, ['[', ']']),
        _ => {
            let changed = changed_side(was.map(|was| &was.value), left, right)?;
            let side = if changed == left { a } else { b };
            return Some(side.text.clone());
        }
    };
    write_container(&entries, brackets, was, sides).map(Cow::Owned)
}

fn merge_arrays<'a>(
    base: &[JsonEntry<'a>],
    sides: [&JsonSource<'a>; 2],
) -> Option<Vec<JsonEntry<'a>>> {
    let sides = sides.map(|side| side.entries.as_slice());
    let [a, b] = sides.map(list_values);
    let merge_item = |item| match item {
        MergedItem::OfSide(side, at) => Some(sides[side][at].clone()),
        MergedItem::Shared { was, now } => {
            merge_entry(Some(&base[was]), &sides[0][now[0]], &sides[1][now[1]])
        }
    };
    let merged = items::merge(ListKind::Items, &list_values(base), [&a, &b])?;
    merged.into_iter().map(merge_item).collect()
}

/// Writes merged entries between brackets, in the style of the sides.
fn write_container(
    entries: &[JsonEntry<'_>],
    [open, close]: [char; 2],
    base: Option<&JsonSource<'_>>,
    [a, b]: [&JsonSource<'_>; 2],
) -> Option<String> {
    // Within one line, the spaces before an entry depend on its place.
    let is_inline = |before: &&str| before.bytes().all(|byte| byte == b' ');
    let spaces_at = |at: usize| {
        let sources = [a, b].into_iter().chain(base);
        let mut known = sources.filter_map(|source| Some(source.entries.get(at)?.before));
        known.find(is_inline)
    };
    let is_dense = entries.iter().any(|entry| entry.head.ends_with(':'));
    let first = spaces_at(0).unwrap_or_default();
    let between = spaces_at(1).unwrap_or(if is_dense { "" } else { " " });
    let had_last_comma = base.is_some_and(|base| base.has_last_comma);
    let has_last_comma =
        *changed_side(Some(&had_last_comma), &a.has_last_comma, &b.has_last_comma)?;

    let mut out = String::from(open);
    for (at, entry) in entries.iter().enumerate() {
        let spaces = if at == 0 { first } else { between };
        out += if is_inline(&entry.before) {
            spaces
        } else {
            entry.before
        };
        out.extend([entry.head, &entry.text, entry.gap]);
        if has_last_comma || at + 1 < entries.len() {
            out.push(',');
        }
        out += entry.after;
    }
    out += merge_spacing(base.map(|base| base.tail), a.tail, b.tail)?;
    out.push(close);
    Some(out)
}
