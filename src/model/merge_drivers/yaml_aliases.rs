//! Checks that a merge leaves each YAML alias with the value that a side gave it (merge rule 19).
//!
//! An alias stands for the latest anchor of its name. One side can therefore change the other side's alias from afar: by
//! a second anchor of that name, by moving the anchor, or by an edit below it. The check writes all aliases out, and
//! compares the result with the merge of the values that programs have read in the inputs.

use std::collections::{BTreeMap, HashMap};

use bstr::ByteSlice;
use saphyr_parser::{Event, Parser};

use super::diff_bounds::ALIGNED_MAX;
use super::parsed::{self, ParsedKind, ParsedValue};
use super::value::DEPTH_MAX;
use super::yaml::{classify_scalar, describe_scalar};

/// The largest [`ExpandedNode::weight`] of a text. A few lines of nested aliases can stand for billions of values.
const WEIGHT_MAX: usize = 1 << 24;
/// What a value weighs beside the bytes of its text.
const NODE_WEIGHT: usize = 16;

/// Returns whether `merged` keeps the aliases of the earlier side, the base and the later side.
pub(super) fn keeps_aliases(texts: [&[u8]; 3], merged: &[u8]) -> bool {
    let [a, base, b] = texts;
    if merged == a && base == b || merged == b && base == a || a == b {
        return true;
    }
    if repeats_anchor([a, b], merged) {
        return false;
    }
    if !merged.contains(&b'*') {
        return true;
    }

    let inputs = match texts.map(expand_text) {
        [Ok(a), Ok(base), Ok(b)] => [a, base, b],
        // A template has no values that could be compared.
        inputs => {
            let mut errors = inputs.iter().filter_map(|input| input.as_ref().err());
            return errors.all(|error| *error == ExpansionError::Invalid)
                && !adds_alias([a, b], base, merged);
        }
    };
    let Ok(merged) = expand_text(merged) else {
        return inputs.iter().all(|input| input.aliases.is_empty());
    };

    // The merge of the whole values also follows list items, but refuses some changes that leave all aliases alone.
    let is_kept = |(site, values): (&AliasSite, &Vec<ParsedValue>)| {
        let wanted = merge_site(inputs.each_ref().map(|input| input.aliases.get(site)));
        wanted.is_some_and(|wanted| values.iter().all(|value| wanted.admits(value)))
    };
    let [a, base, b] = inputs.each_ref().map(|input| &input.value);
    let is_merged_value =
        || parsed::merge(Some(base), a, b).is_some_and(|wanted| wanted.admits(&merged.value));
    let is_small = |value: &ParsedValue| value.count_longest_list() <= ALIGNED_MAX;
    merged.aliases.is_empty()
        || [a, base, b].into_iter().all(is_small)
            && (merged.aliases.iter().all(is_kept) || is_merged_value())
}

/// Returns the value that the aliases at one site must have, from their values in the earlier side, the base and the later
/// side. Returns `None` if the site alone does not tell.
fn merge_site(inputs: [Option<&Vec<ParsedValue>>; 3]) -> Option<ParsedValue> {
    let is_uniform = |values: &&Vec<ParsedValue>| values.iter().all(|value| *value == values[0]);
    if !inputs.iter().flatten().all(is_uniform) {
        return None;
    }
    let [a, base, b] = inputs.map(|values| values.and_then(|values| values.first()));
    let merged = parsed::merge(base, a.or(b)?, b.or(a)?)?;

    // A side that has added an alias means the value that it has seen.
    let [a_count, base_count, b_count] = inputs.map(|values| values.map_or(0, Vec::len));
    let keeps_added =
        |value: Option<&ParsedValue>, count| count <= base_count || value == Some(&merged);
    (keeps_added(a, a_count) && keeps_added(b, b_count)).then_some(merged)
}

/// Returns whether a document has an anchor's name more often than any document of a side. Some parsers refuse a second
/// anchor even if no alias changes.
fn repeats_anchor(sides: [&[u8]; 2], merged: &[u8]) -> bool {
    let sides = sides.map(count_anchors);
    count_anchors(merged).into_iter().any(|(name, count)| {
        let mut earlier = sides.iter().filter_map(|side| side.get(name));
        count > 1 && earlier.all(|earlier| count > *earlier)
    })
}

/// Returns whether a side has a further word that looks like an alias. Another parser may read a text that this one refuses.
fn adds_alias(sides: [&[u8]; 2], base: &[u8], merged: &[u8]) -> bool {
    let count_aliases = |text: &'_ [u8]| {
        let mut counts = HashMap::<Vec<u8>, usize>::new();
        let words = text.split(|byte| b" \t\r\n[{,]}".contains(byte));
        for name in words.filter_map(|word| word.strip_prefix(b"*")) {
            *counts.entry(name.to_vec()).or_default() += 1;
        }
        counts
    };
    let anchors = count_anchors(merged);
    let before = count_aliases(base);
    let mut aliases = sides.into_iter().flat_map(count_aliases);
    aliases.any(|(name, count)| {
        anchors.contains_key(name.as_slice()) && Some(&count) > before.get(&name)
    })
}

/// Counts each anchor's name in the document that has it most often. The parser does not report these names, and refuses
/// templates, so every word that looks like an anchor counts.
fn count_anchors(text: &[u8]) -> HashMap<&[u8], usize> {
    let is_name =
        |byte: &u8| !byte.is_ascii() || byte.is_ascii_alphanumeric() || b"_-./".contains(byte);
    let mut highest = HashMap::new();
    let mut in_document = BTreeMap::new();
    for line in text.lines() {
        if line.fields().next() == Some(b"---") && line.starts_with(b"-") {
            in_document.clear();
        }
        let words = line.split(|byte| b" \t[{,]}".contains(byte));
        for word in words.take_while(|word| *word != b"#") {
            if let [b'&', name @ ..] = word
                && !name.is_empty()
                && name.iter().all(is_name)
            {
                let count = in_document.entry(name).or_insert(0);
                *count += 1;
                let highest = highest.entry(name).or_insert(0);
                *highest = usize::max(*highest, *count);
            }
        }
    }
    highest
}

#[derive(Debug, PartialEq, Eq)]
enum ExpansionError {
    /// The text is no YAML.
    Invalid,
    /// The values are too large or too deep, or contain themselves.
    Unbounded,
}

/// A text whose aliases are written out.
struct ExpandedText {
    value: ParsedValue,
    aliases: HashMap<AliasSite, Vec<ParsedValue>>,
}

/// The aliases with one name below the same keys. Positions in lists do not count, because edits shift them.
#[derive(PartialEq, Eq, Hash)]
struct AliasSite {
    keys: Option<ParsedValue>,
    name: String,
}

#[derive(Clone)]
struct ExpandedNode {
    value: ParsedValue,
    /// The cost of comparing the value, in bytes.
    weight: usize,
    depth: usize,
}

/// A list or a mapping whose end has not been read yet.
#[derive(Default)]
struct OpenCollection {
    anchor: usize,
    is_mapping: bool,
    /// The keys that lead to the collection, as nested pairs.
    keys: Option<ParsedValue>,
    /// The keys and the values of a mapping alternate.
    items: Vec<ParsedValue>,
    weight: usize,
    depth: usize,
}

impl OpenCollection {
    /// Returns the keys that lead to the next item.
    fn find_next_keys(&self) -> Option<ParsedValue> {
        if !self.is_mapping || self.items.len().is_multiple_of(2) {
            return self.keys.clone();
        }
        let keys = self.keys.iter().chain(self.items.last());
        Some(ParsedKind::List(keys.cloned().collect()).into())
    }

    fn close(self, build: fn(Vec<ParsedValue>) -> ParsedKind) -> ExpandedNode {
        ExpandedNode {
            value: build(self.items).into(),
            weight: self.weight + NODE_WEIGHT,
            depth: self.depth + 1,
        }
    }
}

/// Keeps repeated keys apart by their number, because many files have the merge key `<<` several times.
fn build_mapping(items: Vec<ParsedValue>) -> ParsedKind {
    let mut members = BTreeMap::new();
    for (at, [key, value]) in items.as_chunks().0.iter().enumerate() {
        match key.kind() {
            ParsedKind::Text(key) | ParsedKind::Literal(key) if !members.contains_key(key) => {
                members.insert(key.clone(), value.clone());
            }
            _ => {
                let pair = ParsedKind::List(vec![key.clone(), value.clone()]);
                members.insert(format!("\0{at}"), pair.into());
            }
        }
    }
    ParsedKind::Map(members)
}

fn expand_text(bytes: &[u8]) -> Result<ExpandedText, ExpansionError> {
    use ExpansionError::{Invalid, Unbounded};

    let text = bytes.to_str_lossy();
    let chars = Vec::from_iter(text.chars());
    let events: Result<Vec<_>, _> = Parser::new_from_str(&text).collect();
    let mut anchors = HashMap::<usize, ExpandedNode>::new();
    let mut aliases = HashMap::<AliasSite, Vec<ParsedValue>>::new();
    // The first collection holds the documents.
    let mut open = vec![OpenCollection::default()];
    for (event, span) in events.map_err(|_| Invalid)? {
        let (anchor, node) = match event {
            Event::Alias(anchor) => {
                let node = anchors.get(&anchor).ok_or(Unbounded)?.clone();
                let name = chars
                    .get(span.start.index()..span.end.index())
                    .ok_or(Invalid)?;
                let site = AliasSite {
                    keys: open.last().and_then(OpenCollection::find_next_keys),
                    name: String::from_iter(name),
                };
                aliases.entry(site).or_default().push(node.value.clone());
                (0, node)
            }
            Event::Scalar(text, style, anchor, tag) => {
                let scalar = describe_scalar(&text, style, tag.as_deref());
                let node = ExpandedNode {
                    value: classify_scalar(&scalar).into(),
                    weight: NODE_WEIGHT + scalar.len(),
                    depth: 0,
                };
                (anchor, node)
            }
            Event::SequenceStart(anchor, _) | Event::MappingStart(anchor, _) => {
                if open.len() > DEPTH_MAX {
                    return Err(Unbounded);
                }
                open.push(OpenCollection {
                    anchor,
                    is_mapping: matches!(event, Event::MappingStart(..)),
                    keys: open.last().and_then(OpenCollection::find_next_keys),
                    ..OpenCollection::default()
                });
                continue;
            }
            Event::SequenceEnd => {
                let list = open.pop().ok_or(Invalid)?;
                (list.anchor, list.close(ParsedKind::List))
            }
            Event::MappingEnd => {
                let mapping = open.pop().ok_or(Invalid)?;
                (mapping.anchor, mapping.close(build_mapping))
            }
            Event::DocumentEnd => {
                anchors.clear();
                continue;
            }
            _ => continue,
        };

        // The parser numbers the anchors from 1.
        if anchor > 0 {
            anchors.insert(anchor, node.clone());
        }
        let parent = open.last_mut().ok_or(Invalid)?;
        parent.weight += node.weight;
        parent.depth = parent.depth.max(node.depth);
        parent.items.push(node.value);
        if parent.weight > WEIGHT_MAX || parent.depth > DEPTH_MAX {
            return Err(Unbounded);
        }
    }

    let documents = open.pop().ok_or(Invalid)?;
    Ok(ExpandedText {
        value: documents.close(ParsedKind::Documents).value,
        aliases,
    })
}
