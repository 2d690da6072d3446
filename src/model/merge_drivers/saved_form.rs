//! Merges how a text is saved apart from what it says: the byte-order mark, the line ends, and the
//! end of the last line.
//!
//! An editor that changes the form changes every line, and would conflict with any edit. Invariant:
//! if only one side has changed, the result has the bytes of that side.

use bstr::ByteSlice;

const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// Returns the choice of the side that has changed it. `None` stands for a text that shows no choice.
fn merge_choice([a, base, b]: [Option<bool>; 3]) -> bool {
    let changed = [a, b]
        .into_iter()
        .flatten()
        .find(|side| Some(*side) != base);
    changed.or(base).unwrap_or(false)
}

/// Calls `merge` with texts that have no mark and end their lines with LF, and restores the form.
/// Line ends stay as they are if a text has both kinds.
pub(super) fn merge_plain(
    texts: [&[u8]; 3],
    merge: impl Fn([&[u8]; 3]) -> Option<Vec<u8>>,
) -> Option<Vec<u8>> {
    let has_mark = merge_choice(texts.map(|text| Some(text.starts_with(BYTE_ORDER_MARK))));
    let texts = texts.map(|text| text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text));
    let counts = texts.map(|text| (text.find_iter("\r\n").count(), text.find_iter("\n").count()));
    let is_uniform = counts.iter().all(|(crlf, all)| *crlf == 0 || crlf == all);

    let mut merged;
    if is_uniform && counts.iter().any(|(crlf, _)| *crlf > 0) {
        let [a, base, b] = texts.map(|text| text.replace("\r\n", "\n"));
        merged = merge([&a, &base, &b])?;
        if merge_choice(counts.map(|(crlf, all)| (all > 0).then_some(crlf > 0))) {
            merged = merged.replace("\n", "\r\n");
        }
    } else {
        merged = merge(texts)?;
    }
    if has_mark {
        merged = [BYTE_ORDER_MARK, &merged].concat();
    }
    Some(merged)
}

/// Calls `merge` with texts whose last lines have an end, and takes that end off again where the
/// sides want none.
pub(super) fn merge_whole_lines(
    texts: [&[u8]; 3],
    merge: impl Fn([&[u8]; 3]) -> Option<Vec<u8>>,
) -> Option<Vec<u8>> {
    let is_open = |text: &[u8]| text.last().map(|last| *last != b'\n');
    let [a, base, b] = texts.map(|text| {
        let end = if is_open(text) == Some(true) {
            "\n"
        } else {
            ""
        };
        [text, end.as_bytes()].concat()
    });
    let mut merged = merge([&a, &base, &b])?;

    // A line that its writer has ended stays so, or the next append would continue it.
    let last_line = merged.lines_with_terminator().next_back();
    let is_ended_by_writer = |side: &[u8]| {
        side.lines_with_terminator().next_back() == last_line
            && base.lines_with_terminator().next_back() != last_line
    };
    if merge_choice(texts.map(is_open))
        && !is_ended_by_writer(texts[0])
        && !is_ended_by_writer(texts[2])
    {
        merged.pop_if(|last| *last == b'\n');
    }
    Some(merged)
}
