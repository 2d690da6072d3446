//! Gives an edited text the line ends and the byte-order mark of its original. Pure, and linear in the length.
//!
//! A browser turns every line end of a form into one kind. A text that went back like that would differ in every line,
//! and merge with nothing.

use std::collections::{HashMap, VecDeque};

const BYTE_ORDER_MARK: char = '\u{feff}';
/// The order decides between kinds that are equally common.
const LINE_ENDS: [&str; 3] = ["\r", "\r\n", "\n"];

struct TextLine<'a> {
    content: &'a str,
    /// Empty for the last line, which follows the last line end.
    end: &'a str,
}

/// Returns the text that the form shows.
pub(super) fn strip_mark(text: &str) -> &str {
    text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text)
}

fn split_lines(mut text: &str) -> Vec<TextLine<'_>> {
    let mut lines = Vec::new();
    while let Some(at) = text.find(['\r', '\n']) {
        let (content, rest) = text.split_at(at);
        let (end, rest) = rest.split_at(if rest.starts_with("\r\n") { 2 } else { 1 });
        lines.push(TextLine { content, end });
        text = rest;
    }
    lines.push(TextLine {
        content: text,
        end: "",
    });
    lines
}

fn find_usual_end(lines: &[TextLine<'_>]) -> &'static str {
    let count = |end: &&str| lines.iter().filter(|line| line.end == *end).count();
    LINE_ENDS.into_iter().max_by_key(count).unwrap_or("\n")
}

/// Returns the end that each new line had in the original, if the line was there.
fn match_ends<'a>(old: &[TextLine<'a>], new: &[TextLine<'_>]) -> Vec<Option<&'a str>> {
    let is_same = |(old, new): &(&TextLine<'_>, &TextLine<'_>)| old.content == new.content;
    let head = old.iter().zip(new).take_while(is_same).count();
    let from_behind = old[head..].iter().rev().zip(new[head..].iter().rev());
    let tail = from_behind.take_while(is_same).count();

    // Between the first and the last change, equal lines keep their order.
    let mut ends_by_content = HashMap::<&str, VecDeque<&str>>::new();
    for line in &old[head..old.len() - tail] {
        let ends = ends_by_content.entry(line.content).or_default();
        ends.push_back(line.end);
    }
    let mut ends = Vec::from_iter(old[..head].iter().map(|line| Some(line.end)));
    for line in &new[head..new.len() - tail] {
        let known = ends_by_content.get_mut(line.content);
        ends.push(known.and_then(VecDeque::pop_front));
    }
    ends.extend(old[old.len() - tail..].iter().map(|line| Some(line.end)));
    ends
}

/// Returns `typed` with the line ends of `original`. A new or changed line gets the most common one.
pub(super) fn restore(original: &str, typed: &str) -> String {
    let old = split_lines(strip_mark(original));
    let new = split_lines(typed);
    let usual = find_usual_end(&old);

    let mut text = String::new();
    if original.starts_with(BYTE_ORDER_MARK) {
        text.push(BYTE_ORDER_MARK);
    }
    for (line, known) in new.iter().zip(match_ends(&old, &new)) {
        text.push_str(line.content);
        if line.end.is_empty() {
            break;
        }
        let end = known.filter(|end| !end.is_empty()).unwrap_or(usual);
        // The two characters would count as one line end, and the empty line would be lost.
        let would_fuse = end == "\n" && text.ends_with('\r');
        text.push_str(if would_fuse { "\r" } else { end });
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns what a browser sends for a text that nobody has touched.
    fn as_sent(text: &str) -> String {
        let lines = split_lines(strip_mark(text));
        Vec::from_iter(lines.iter().map(|line| line.content)).join("\r\n")
    }

    fn list_short_texts() -> Vec<String> {
        let mut texts = vec![String::new()];
        for index in 0..156 {
            for part in ["a", "ä", "\r", "\n", "\u{feff}"] {
                texts.push(format!("{}{part}", texts[index]));
            }
        }
        texts
    }

    #[test]
    fn an_untouched_text_keeps_every_byte() {
        for text in list_short_texts() {
            assert_eq!(restore(&text, &as_sent(&text)), text);
        }
    }

    #[test]
    fn the_typed_lines_survive_any_original() {
        let mut texts = list_short_texts();
        texts.retain(|text| !text.contains(BYTE_ORDER_MARK));
        for original in &texts {
            for typed in texts.iter().map(|text| as_sent(text)) {
                assert_eq!(as_sent(&restore(original, &typed)), typed, "{original:?}");
            }
        }
    }

    #[test]
    fn changed_lines_get_the_usual_end_and_the_others_keep_theirs() {
        assert_eq!(restore("a\nb", "a\r\nb\r\nc"), "a\nb\nc");
        assert_eq!(restore("", "a\r\n"), "a\n");
        assert_eq!(restore("\u{feff}a\r\n", "b\na\n"), "\u{feff}b\r\na\r\n");
        assert_eq!(
            restore("a\r\nb\nc\r\nd\r\n", "A\nb\nc\nD\n"),
            "A\r\nb\nc\r\nD\r\n"
        );
    }
}
