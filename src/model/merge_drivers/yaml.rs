//! Merges YAML by the keys of block mappings.
//!
//! An alias counts as a scalar with the anchor's name, so a change below an anchor is one change.
//! `yaml_aliases.rs` checks the values that aliases have in a result.
//! Version 2 of the merge rules supports only a single document without anchors, aliases and tags.

use std::collections::BTreeMap;

use saphyr_parser::{Event, Parser, ScalarStyle, Span, Tag};

use super::entries::{self, DocumentEntry, KeyedDocument, KeyedFormat, SourceLines};
use super::parsed::{ParsedKind, ParsedValue};
use super::structured::{StructuredFormat, weigh_signs};
use super::value::{DEPTH_MAX, StructuredValue};
use super::yaml_aliases;

/// The YAML format.
pub(crate) struct YamlFormat;

/// Returns whether `text` is a single supported YAML document.
pub(crate) fn is_valid(text: &[u8]) -> bool {
    std::str::from_utf8(text).is_ok_and(|t| parse(t).is_some())
}

impl KeyedFormat for YamlFormat {
    fn split_entries(text: &str) -> Option<KeyedDocument> {
        let lines = SourceLines::new(text);
        let YamlNodeKind::Map(members) = parse(text)?.kind else {
            return None;
        };
        let mut done = 0;
        let entries = split_mapping(&lines, &members, &mut done)?;
        Some(KeyedDocument {
            entries,
            tail: lines.between(done, lines.len()),
        })
    }

    fn parse_value(text: &str) -> Option<StructuredValue> {
        value_of(&parse(text)?)
    }
}

impl StructuredFormat for YamlFormat {
    /// A colon can begin a map, a dash or a question mark an item, and each tag can repeat the prefix of a `%TAG` line.
    fn weigh(text: &[u8]) -> usize {
        const ITEM_BYTES: usize = 256;
        let begins_item =
            |pair: &&[u8]| matches!(pair, [b'-' | b'?', next] if next.is_ascii_whitespace());
        let items = text.windows(2).filter(begins_item).count();

        let lines = text.split(|byte| matches!(byte, b'\n' | b'\r'));
        let directives = lines.filter(|line| line.windows(4).any(|word| word == b"%TAG"));
        let prefix_len = directives.map(<[u8]>::len).max().unwrap_or(0);
        let tags = text.iter().filter(|byte| **byte == b'!').count();
        let colons = text.iter().filter(|byte| **byte == b':').count();
        weigh_signs(text) + 2 * colons + items + tags.saturating_mul(prefix_len) / ITEM_BYTES
    }

    fn parse(text: &str) -> Option<ParsedValue> {
        let documents = parse_documents(text, &Vec::from_iter(text.chars()))?;
        let values = documents
            .iter()
            .map(|document| parsed_value_of(&document.root));
        Some(ParsedKind::Documents(values.collect::<Option<_>>()?).into())
    }

    fn merge_source(texts: [&str; 3]) -> Option<String> {
        entries::merge_documents(texts.map(split_documents))
    }

    fn keeps_references(texts: [&[u8]; 3], merged: &[u8]) -> bool {
        yaml_aliases::keeps_aliases(texts, merged)
    }
}

/// Splits a text into one entry for each document, keyed by position.
fn split_documents(text: &str) -> Option<KeyedDocument> {
    let lines = SourceLines::new(text);
    let mut entries = Vec::new();
    let mut done = 0;
    for document in parse_documents(text, &Vec::from_iter(text.chars()))? {
        let start = done;
        done = done.max(document.body);
        let mut entry = DocumentEntry {
            key: entries.len().to_string(),
            above: lines.between(start, done),
            ..DocumentEntry::default()
        };
        if let YamlNodeKind::Map(members) = &document.root.kind {
            entry.inner = Some(split_mapping(&lines, members, &mut done)?);
        }
        entries.push(entry);
    }
    Some(KeyedDocument {
        entries,
        tail: lines.between(done, lines.len()),
    })
}

struct YamlDocument {
    /// The line after `---`, or 0 for a document without that mark.
    body: usize,
    root: YamlNode,
}

/// A YAML value with a source position. Lines are counted from 0.
struct YamlNode {
    kind: YamlNodeKind,
    /// Start line and column.
    start: (usize, usize),
    /// End line, exclusive.
    end: usize,
    /// The value ends in a block scalar, where trailing `#` lines are content instead of comments.
    is_block_text: bool,
}

enum YamlNodeKind {
    Scalar(String),
    List(Vec<YamlNode>),
    /// Key-value pairs in source order.
    Map(Vec<(YamlNode, YamlNode)>),
}

/// Parses a single document without anchors, aliases and tags.
fn parse(text: &str) -> Option<YamlNode> {
    let [only] = <[_; 1]>::try_from(parse_documents(text, &[])?).ok()?;
    Some(only.root)
}

/// Parses all documents. `chars` has the characters of the text, or none to refuse anchors, aliases
/// and tags.
fn parse_documents(text: &str, chars: &[char]) -> Option<Vec<YamlDocument>> {
    let events: Result<Vec<_>, _> = Parser::new_from_str(text).collect();
    let mut events = events
        .ok()?
        .into_iter()
        .filter(|(e, _)| !matches!(e, Event::Nothing | Event::StreamStart | Event::StreamEnd));
    let mut documents = Vec::new();
    while let Some((start, mark)) = events.next() {
        let Event::DocumentStart(is_explicit) = start else {
            return None;
        };
        let (event, span) = events.next()?;
        let root = parse_node(event, span, &mut events, chars, 0)?;
        let (Event::DocumentEnd, _) = events.next()? else {
            return None;
        };
        let body = if is_explicit { mark.start.line() } else { 0 };
        documents.push(YamlDocument { body, root });
    }
    Some(documents)
}

/// Parses the value that starts with the given event.
fn parse_node<'a>(
    event: Event<'a>,
    span: Span,
    events: &mut impl Iterator<Item = (Event<'a>, Span)>,
    chars: &[char],
    depth: usize,
) -> Option<YamlNode> {
    let is_bare = matches!(
        event,
        Event::Scalar(_, _, 0, None) | Event::SequenceStart(0, None) | Event::MappingStart(0, None)
    );
    if depth > DEPTH_MAX || (chars.is_empty() && !is_bare) {
        return None;
    }
    let mut end = line_after(&span);
    let (kind, is_block_text) = match event {
        Event::Alias(_) => {
            let name = String::from_iter(chars.get(span.start.index()..span.end.index())?);
            (YamlNodeKind::Scalar(format!("alias:{name}")), false)
        }
        Event::Scalar(text, style, _, tag) => {
            let is_block_text = matches!(style, ScalarStyle::Literal | ScalarStyle::Folded);
            let scalar = describe_scalar(&text, style, tag.as_deref());
            (YamlNodeKind::Scalar(scalar), is_block_text)
        }
        Event::SequenceStart(..) | Event::MappingStart(..) => {
            let mut items: Vec<YamlNode> = Vec::new();
            let (closing, span) = loop {
                match events.next()? {
                    last @ (Event::SequenceEnd | Event::MappingEnd, _) => break last,
                    (first, span) => items.push(parse_node(first, span, events, chars, depth + 1)?),
                }
            };
            end = end.max(line_after(&span));
            let is_block_text = items.last().is_some_and(|n| n.is_block_text);
            if matches!(closing, Event::SequenceEnd) {
                (YamlNodeKind::List(items), is_block_text)
            } else {
                // The keys and the values of a mapping alternate.
                let mut items = items.into_iter();
                let members = std::iter::from_fn(|| items.next().zip(items.next()));
                (YamlNodeKind::Map(members.collect()), is_block_text)
            }
        }
        _ => return None,
    };
    Some(YamlNode {
        kind,
        start: (span.start.line().saturating_sub(1), span.start.col()),
        end,
        is_block_text,
    })
}

/// Returns a text that differs for different scalars: "1" is a string and 1 is a number.
pub(super) fn describe_scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> String {
    let quoted = if style == ScalarStyle::Plain {
        "plain"
    } else {
        "text"
    };
    let tag = tag.map_or_else(String::new, |tag| format!("{}{} ", tag.handle, tag.suffix));
    format!("{quoted}:{tag}{text}")
}

/// Returns the exclusive end line. A span ending at column 0 does not include the line.
fn line_after(span: &Span) -> usize {
    let line = span.end.line().saturating_sub(1);
    if span.end.col() == 0 { line } else { line + 1 }
}

fn split_mapping(
    lines: &SourceLines<'_>,
    members: &[(YamlNode, YamlNode)],
    done: &mut usize,
) -> Option<Vec<DocumentEntry>> {
    let mut out = Vec::new();
    for (i, (key, value)) in members.iter().enumerate() {
        let (from, column) = key.start;
        let YamlNodeKind::Scalar(name) = &key.kind else {
            return None;
        };
        // The key must start the line, without a preceding dash, brace or question mark.
        let before: String = lines.get(from).chars().take(column).collect();
        if from < *done || before.chars().any(|c| c != ' ') {
            return None;
        }
        let above = lines.between(*done, from);
        let next = members.get(i + 1).map(|(k, _)| k.start.0);
        let (own, inner) = if let YamlNodeKind::Map(members) = &value.kind
            && value.start.0 > from
        {
            *done = from + 1;
            let own = lines.between(from, from + 1);
            (own, Some(split_mapping(lines, members, done)?))
        } else {
            let mut end = value.end.max(from + 1).min(next.unwrap_or(lines.len()));
            while !value.is_block_text && end > from + 1 && is_blank(lines.get(end - 1)) {
                end -= 1;
            }
            *done = end;
            (lines.between(from, end), None)
        };
        out.push(DocumentEntry {
            key: name.clone(),
            above,
            own,
            inner,
        });
    }
    Some(out)
}

fn is_blank(line: &str) -> bool {
    let line = line.trim();
    line.is_empty() || line.starts_with('#')
}

fn value_of(node: &YamlNode) -> Option<StructuredValue> {
    Some(match &node.kind {
        YamlNodeKind::Scalar(text) => StructuredValue::Scalar(text.clone()),
        YamlNodeKind::List(items) => {
            StructuredValue::List(items.iter().map(value_of).collect::<Option<_>>()?)
        }
        YamlNodeKind::Map(members) => {
            let mut out = BTreeMap::new();
            for (key, value) in members {
                let YamlNodeKind::Scalar(key) = &key.kind else {
                    return None;
                };
                if out.insert(key.clone(), value_of(value)?).is_some() {
                    return None;
                }
            }
            StructuredValue::Map(out)
        }
    })
}

/// Returns the kind of a scalar. A word is the same string with and without quotes.
pub(super) fn classify_scalar(scalar: &str) -> ParsedKind {
    const WORDS: [&str; 9] = ["", "~", "null", "true", "false", "yes", "no", "on", "off"];
    let is_literal = |text: &str| {
        text.parse::<f64>().is_ok() || WORDS.iter().any(|word| text.eq_ignore_ascii_case(word))
    };
    match scalar.split_once(':') {
        Some(("text", text)) => ParsedKind::Text(text.to_owned()),
        Some(("plain", text)) if !is_literal(text) => ParsedKind::Text(text.to_owned()),
        _ => ParsedKind::Literal(scalar.to_owned()),
    }
}

fn parsed_value_of(node: &YamlNode) -> Option<ParsedValue> {
    let parse_member = |key: &YamlNode, value| {
        let YamlNodeKind::Scalar(key) = &key.kind else {
            return None;
        };
        let (ParsedKind::Text(key) | ParsedKind::Literal(key)) = classify_scalar(key) else {
            return None;
        };
        Some((key, parsed_value_of(value)?))
    };
    match &node.kind {
        YamlNodeKind::Scalar(scalar) => Some(classify_scalar(scalar).into()),
        YamlNodeKind::List(items) => {
            let items = items.iter().map(parsed_value_of);
            Some(ParsedKind::List(items.collect::<Option<_>>()?).into())
        }
        YamlNodeKind::Map(members) => {
            let members = members.iter().map(|(key, value)| parse_member(key, value));
            ParsedValue::map(members.collect::<Option<_>>()?)
        }
    }
}
