//! Merges TOML by keys and tables.

use toml_edit::{Document as Parsed, Item, Table};

use super::entries::{self, DocumentEntry, KeyedDocument, KeyedFormat, SourceLines};
use super::parsed::{ParsedKind, ParsedValue};
use super::structured::{COLLECTION_WEIGHT, StructuredFormat, weigh_signs};
use super::value::StructuredValue;

/// The TOML format. The entries of an array of tables are keyed by index, which only the check of
/// the merged value makes safe.
pub(crate) struct TomlFormat;

/// Returns whether `text` is valid TOML.
pub(crate) fn is_valid(text: &[u8]) -> bool {
    std::str::from_utf8(text).is_ok_and(|t| TomlFormat::parse_value(t).is_some())
}

impl KeyedFormat for TomlFormat {
    fn split_entries(text: &str) -> Option<KeyedDocument> {
        let parsed = Parsed::parse(text).ok()?;
        let mut found = Vec::new();
        collect_spans(parsed.as_table(), &mut Vec::new(), 0, &mut found)?;
        let starts: Vec<usize> = text.match_indices('\n').map(|(i, _)| i + 1).collect();
        let line_of = |at: usize| starts.partition_point(|s| *s <= at);
        found.sort_by_key(|item| line_of(item.span.start));
        let lines = SourceLines::new(text);
        let mut out: Vec<DocumentEntry> = Vec::new();
        let mut done = 0;
        for found in found {
            let from = line_of(found.span.start);
            let to = line_of(found.span.end.saturating_sub(1)) + 1;
            if from < done {
                return None;
            }
            let entry = DocumentEntry {
                key: found.key,
                above: lines.between(done, from),
                own: lines.between(from, to),
                inner: found.is_table.then(Vec::new),
            };
            done = to;
            match out.last_mut().and_then(|last| last.inner.as_mut()) {
                Some(inner) if !found.is_table => inner.push(entry),
                _ => out.push(entry),
            }
        }
        Some(KeyedDocument {
            entries: out,
            tail: lines.between(done, lines.len()),
        })
    }

    fn parse_value(text: &str) -> Option<StructuredValue> {
        Some(value_of(&::toml::Value::Table(text.parse().ok()?)))
    }
}

impl StructuredFormat for TomlFormat {
    /// Each dot of a key begins a table.
    fn weigh(text: &[u8]) -> usize {
        let dots = text.iter().filter(|byte| **byte == b'.').count();
        weigh_signs(text) + dots * COLLECTION_WEIGHT
    }

    fn parse(text: &str) -> Option<ParsedValue> {
        Some(parsed_value_of(&::toml::Value::Table(text.parse().ok()?)))
    }

    fn merge_source(texts: [&str; 3]) -> Option<String> {
        entries::merge_documents(texts.map(Self::split_entries))
    }
}

fn parsed_value_of(value: &::toml::Value) -> ParsedValue {
    let kind = match value {
        ::toml::Value::Table(table) => {
            let members = table.iter().map(|(k, v)| (k.clone(), parsed_value_of(v)));
            ParsedKind::Map(members.collect())
        }
        ::toml::Value::Array(items) => {
            ParsedKind::List(items.iter().map(parsed_value_of).collect())
        }
        ::toml::Value::String(text) => ParsedKind::Text(text.clone()),
        scalar => ParsedKind::Literal(format!("{}:{scalar}", scalar.type_str())),
    };
    kind.into()
}

/// The source span of a key-value pair or table header.
struct TomlItemSpan {
    key: String,
    span: std::ops::Range<usize>,
    is_table: bool,
}

/// Collects the key-value pairs and headers below `table`. Returns `None` if an item has no span.
///
/// The first `header_len` components of `path` stand in the enclosing header. The key of a pair
/// leaves them out, because a long header would otherwise be copied once for each pair.
fn collect_spans(
    table: &Table,
    path: &mut Vec<String>,
    header_len: usize,
    out: &mut Vec<TomlItemSpan>,
) -> Option<()> {
    for (name, item) in table {
        path.push(name.to_owned());
        match item {
            Item::None => {}
            Item::Value(value) => {
                let key = table.key(name)?.span()?;
                out.push(TomlItemSpan {
                    key: joined(&path[header_len..]),
                    span: key.start..value.span()?.end,
                    is_table: false,
                });
            }
            Item::Table(inner) => {
                let mut header_len = header_len;
                if !inner.is_implicit() && !inner.is_dotted() {
                    out.push(header(path, inner)?);
                    header_len = path.len();
                }
                collect_spans(inner, path, header_len, out)?;
            }
            Item::ArrayOfTables(all) => {
                for (i, inner) in all.iter().enumerate() {
                    path.push(format!("#{i}"));
                    out.push(header(path, inner)?);
                    collect_spans(inner, path, path.len(), out)?;
                    path.pop();
                }
            }
        }
        path.pop();
    }
    Some(())
}

fn header(path: &[String], table: &Table) -> Option<TomlItemSpan> {
    Some(TomlItemSpan {
        key: format!("[{}", joined(path)),
        span: table.span()?,
        is_table: true,
    })
}

/// Joins key components unambiguously, using length prefixes.
fn joined(path: &[String]) -> String {
    path.iter().map(|p| format!("{}:{p}", p.len())).collect()
}

fn value_of(value: &::toml::Value) -> StructuredValue {
    match value {
        ::toml::Value::Table(table) => {
            let members = table.iter().map(|(k, v)| (k.clone(), value_of(v)));
            StructuredValue::Map(members.collect())
        }
        ::toml::Value::Array(items) => StructuredValue::List(items.iter().map(value_of).collect()),
        scalar => StructuredValue::Scalar(format!("{}:{scalar}", scalar.type_str())),
    }
}
