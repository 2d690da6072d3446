//! Merges JSON by object keys, under version 2 of the merge rules.
//!
//! A value changed on a single side is copied byte for byte. An object or array changed on both
//! sides is reformatted in the style of the earlier side: on a single line, or with an indented
//! line per entry.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use cellfs_base::format::MergeRules;
use serde::Deserialize;
use serde::de::{MapAccess, Visitor};
use serde_json::value::RawValue;

use crate::merge_drivers::lines;
use crate::merge_drivers::value::{DEPTH_MAX, changed_side, merge_keyed};

/// Returns whether `text` is valid JSON without duplicate keys.
pub(super) fn is_valid(text: &[u8]) -> bool {
    parse(text).is_some()
}

/// Performs a three-way merge. Returns `None` on conflict.
pub(super) fn merge(a: &[u8], base: &[u8], b: &[u8]) -> Option<Vec<u8>> {
    let left = parse(a)?;
    let was = parse(base)?;
    let right = parse(b)?;
    let text = std::str::from_utf8(a).ok()?;
    let merged = merge_nodes(Some(&was), &left, &right)?;
    let start = text.len() - text.trim_start().len();
    let end = text.trim_end().len();
    let body = render(&merged, &indentation(text), 0);
    let out = [text.get(..start)?, &body, text.get(end..)?].concat();
    parse(out.as_bytes())?;
    Some(out.into_bytes())
}

/// A JSON value, with the source text unless the value results from a merge.
#[derive(Clone, Debug)]
struct JsonNode<'a> {
    raw: Option<&'a str>,
    in_one_line: bool,
    /// Equal values have equal fingerprints. Without it, a merge would compare a deeply nested
    /// value once for each level above it.
    fingerprint: u64,
    kind: JsonNodeKind<'a>,
}

#[derive(Clone, Debug)]
enum JsonNodeKind<'a> {
    /// Compared by source text.
    Scalar(&'a str),
    List(Vec<JsonNode<'a>>),
    Object(Vec<JsonMember<'a>>),
}

impl JsonNodeKind<'_> {
    fn fingerprint(&self) -> u64 {
        match self {
            Self::Scalar(text) => hash_of(text),
            Self::List(items) => items
                .iter()
                .fold(0, |sum, item| hash_of((sum, item.fingerprint))),
            // Addition ignores the order of the members.
            Self::Object(members) => members
                .iter()
                .map(|(key, value)| hash_of((key, value.fingerprint)))
                .fold(1, u64::wrapping_add),
        }
    }
}

fn hash_of(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Ignores formatting and member order.
impl PartialEq for JsonNode<'_> {
    fn eq(&self, other: &Self) -> bool {
        if self.fingerprint != other.fingerprint {
            return false;
        }
        match (&self.kind, &other.kind) {
            (JsonNodeKind::Scalar(a), JsonNodeKind::Scalar(b)) => a == b,
            (JsonNodeKind::List(a), JsonNodeKind::List(b)) => a == b,
            (JsonNodeKind::Object(a), JsonNodeKind::Object(b)) => {
                a.len() == b.len() && by_key(a) == by_key(b)
            }
            _ => false,
        }
    }
}

type JsonMember<'a> = (String, JsonNode<'a>);

fn by_key<'m, 'a>(members: &'m [JsonMember<'a>]) -> BTreeMap<&'m String, &'m JsonNode<'a>> {
    members.iter().map(|(k, v)| (k, v)).collect()
}

struct RawJsonMembers<'a>(Vec<(String, &'a RawValue)>);

impl<'de: 'a, 'a> Deserialize<'de> for RawJsonMembers<'a> {
    fn deserialize<D: serde::Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        struct JsonMembersVisitor;
        impl<'de> Visitor<'de> for JsonMembersVisitor {
            type Value = Vec<(String, &'de RawValue)>;
            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("an object")
            }
            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
                let mut out = Vec::new();
                while let Some(pair) = map.next_entry()? {
                    out.push(pair);
                }
                Ok(out)
            }
        }
        d.deserialize_map(JsonMembersVisitor).map(RawJsonMembers)
    }
}

fn parse(text: &[u8]) -> Option<JsonNode<'_>> {
    let raw: &RawValue = serde_json::from_slice(text).ok()?;
    parse_node(raw.get(), 0)
}

fn parse_node(raw: &str, depth: usize) -> Option<JsonNode<'_>> {
    let raw = raw.trim();
    let kind = match raw.as_bytes().first()? {
        _ if depth > DEPTH_MAX => return None,
        b'{' => {
            let RawJsonMembers(pairs) = serde_json::from_str(raw).ok()?;
            let keys: BTreeSet<&String> = pairs.iter().map(|(k, _)| k).collect();
            if keys.len() < pairs.len() {
                return None;
            }
            let each = pairs
                .into_iter()
                .map(|(k, v)| Some((k, parse_node(v.get(), depth + 1)?)));
            JsonNodeKind::Object(each.collect::<Option<_>>()?)
        }
        b'[' => {
            let items: Vec<&RawValue> = serde_json::from_str(raw).ok()?;
            let each = items.into_iter().map(|v| parse_node(v.get(), depth + 1));
            JsonNodeKind::List(each.collect::<Option<_>>()?)
        }
        _ => JsonNodeKind::Scalar(raw),
    };
    Some(JsonNode {
        raw: Some(raw),
        in_one_line: !raw.contains('\n'),
        fingerprint: kind.fingerprint(),
        kind,
    })
}

fn merge_nodes<'a>(
    was: Option<&JsonNode<'a>>,
    a: &JsonNode<'a>,
    b: &JsonNode<'a>,
) -> Option<JsonNode<'a>> {
    if let Some(changed) = changed_side(was, a, b) {
        return Some(changed.clone());
    }
    let kind = match (was.map(|w| &w.kind), &a.kind, &b.kind) {
        (None, JsonNodeKind::Object(a), JsonNodeKind::Object(b)) => merge_objects([&[], a, b])?,
        (Some(JsonNodeKind::Object(was)), JsonNodeKind::Object(a), JsonNodeKind::Object(b)) => {
            merge_objects([was, a, b])?
        }
        (Some(JsonNodeKind::List(was)), JsonNodeKind::List(a), JsonNodeKind::List(b)) => {
            merge_lists(was, a, b)?
        }
        _ => return None,
    };
    Some(JsonNode {
        raw: None,
        in_one_line: a.in_one_line,
        fingerprint: kind.fingerprint(),
        kind,
    })
}

fn merge_objects<'a>(objects: [&[JsonMember<'a>]; 3]) -> Option<JsonNodeKind<'a>> {
    let members = merge_keyed(
        objects,
        |(key, _)| key,
        |was, (key, a), (_, b)| {
            Some((key.clone(), merge_nodes(was.map(|(_, value)| value), a, b)?))
        },
    );
    members.map(JsonNodeKind::Object)
}

/// Merges arrays of equal length by position. Otherwise runs a line merge with a line per item.
fn merge_lists<'a>(
    was: &[JsonNode<'a>],
    a: &[JsonNode<'a>],
    b: &[JsonNode<'a>],
) -> Option<JsonNodeKind<'a>> {
    if was.len() == a.len() && a.len() == b.len() {
        let each = was.iter().zip(a).zip(b);
        let merged = each.map(|((was, a), b)| merge_nodes(Some(was), a, b));
        return Some(JsonNodeKind::List(merged.collect::<Option<_>>()?));
    }

    let mut texts: BTreeMap<String, JsonNode<'a>> = BTreeMap::new();
    let [was, a, b] = [was, a, b].map(|items| {
        let mut out = String::new();
        for item in items {
            let line = canonical(item);
            out.push_str(&line);
            out.push('\n');
            texts.entry(line).or_insert_with(|| item.clone());
        }
        out
    });
    let merged = lines::merge(MergeRules::V2, [&a, &was, &b].map(String::as_bytes))?;
    let merged = String::from_utf8(merged).ok()?;
    let items = merged.lines().map(|line| texts.get(line).cloned());
    Some(JsonNodeKind::List(items.collect::<Option<_>>()?))
}

/// Returns the canonical form: no whitespace, members sorted.
fn canonical(node: &JsonNode<'_>) -> String {
    match &node.kind {
        JsonNodeKind::Scalar(text) => (*text).to_owned(),
        JsonNodeKind::List(items) => format!(
            "[{}]",
            Vec::from_iter(items.iter().map(canonical)).join(",")
        ),
        JsonNodeKind::Object(members) => {
            let member = |(key, value): (&String, &JsonNode<'_>)| {
                format!("{}:{}", quoted(key), canonical(value))
            };
            let members: Vec<String> = by_key(members).into_iter().map(member).collect();
            format!("{{{}}}", members.join(","))
        }
    }
}

fn quoted(key: &str) -> String {
    serde_json::Value::from(key).to_string()
}

/// Returns the text of a value at `depth`, where `unit` is the indentation of one level.
fn render(node: &JsonNode<'_>, unit: &str, depth: usize) -> String {
    let child = |value: &JsonNode<'_>| render(value, unit, depth + 1);
    let member = |(key, value): &JsonMember<'_>| format!("{}: {}", quoted(key), child(value));
    let (open, parts, close): (_, Vec<String>, _) = match (&node.raw, &node.kind) {
        (Some(text), _) | (None, JsonNodeKind::Scalar(text)) => return (*text).to_owned(),
        (None, JsonNodeKind::List(items)) => ('[', items.iter().map(child).collect(), ']'),
        (None, JsonNodeKind::Object(members)) => ('{', members.iter().map(member).collect(), '}'),
    };
    if node.in_one_line || parts.is_empty() {
        return format!("{open}{}{close}", parts.join(", "));
    }
    let outer = unit.repeat(depth);
    let body = parts.join(&format!(",\n{outer}{unit}"));
    format!("{open}\n{outer}{unit}{body}\n{outer}{close}")
}

/// Returns the indentation of the first indented line.
fn indentation(text: &str) -> String {
    let indent = text.lines().find_map(|line| {
        let rest = line.trim_start_matches([' ', '\t']);
        let white = line.get(..line.len() - rest.len())?;
        (!white.is_empty() && !rest.is_empty()).then(|| white.to_owned())
    });
    let in_one_line = !text.trim().contains('\n');
    indent.unwrap_or_else(|| if in_one_line { "  " } else { "" }.to_owned())
}
