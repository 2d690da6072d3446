//! Merges YAML by the keys of block mappings.
//!
//! Supports a single document with a top-level block mapping. Sequences and flow mappings are
//! atomic. Anchors, aliases and tags are unsupported because of non-local effects.

use std::collections::BTreeMap;

use saphyr_parser::{Event, Parser, ScalarStyle, Span};

use super::entries::{DocumentEntry, KeyedDocument, KeyedFormat, SourceLines};
use super::value::{DEPTH_MAX, StructuredValue};

/// The YAML format.
pub(super) struct YamlFormat;

/// Returns whether `text` is a single supported YAML document.
pub(super) fn is_valid(text: &[u8]) -> bool {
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

fn parse(text: &str) -> Option<YamlNode> {
    let events: Result<Vec<_>, _> = Parser::new_from_str(text).collect();
    let mut events = events
        .ok()?
        .into_iter()
        .filter(|(e, _)| !matches!(e, Event::Nothing | Event::StreamStart | Event::StreamEnd));
    let (Event::DocumentStart(_), _) = events.next()? else {
        return None;
    };
    let (event, span) = events.next()?;
    let root = parse_node(event, span, &mut events, 0)?;
    let (Event::DocumentEnd, _) = events.next()? else {
        return None;
    };
    events.next().is_none().then_some(root)
}

/// Parses the value that starts with the given event.
fn parse_node<'a>(
    event: Event<'a>,
    span: Span,
    events: &mut impl Iterator<Item = (Event<'a>, Span)>,
    depth: usize,
) -> Option<YamlNode> {
    if depth > DEPTH_MAX {
        return None;
    }
    let mut end = line_after(&span);
    let (kind, is_block_text) = match event {
        Event::Scalar(text, style, 0, None) => {
            let is_block_text = matches!(style, ScalarStyle::Literal | ScalarStyle::Folded);
            // "1" is a string and 1 is a number.
            let is_plain = style == ScalarStyle::Plain;
            let quoted = if is_plain { "plain" } else { "text" };
            let scalar = YamlNodeKind::Scalar(format!("{quoted}:{text}"));
            (scalar, is_block_text)
        }
        Event::SequenceStart(0, None) | Event::MappingStart(0, None) => {
            let mut items: Vec<YamlNode> = Vec::new();
            let (closing, span) = loop {
                match events.next()? {
                    last @ (Event::SequenceEnd | Event::MappingEnd, _) => break last,
                    (first, span) => items.push(parse_node(first, span, events, depth + 1)?),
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
