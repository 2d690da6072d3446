//! Finds the mistakes in one `.gitattributes` file that would otherwise go unnoticed.
//!
//! The checks are pure and only report. Every release must choose the same merge driver from the
//! same bytes, so even a clear mistake such as `merge=JSON` is never corrected.

use bstr::ByteSlice;
use cellfs_base::consistency::ConsistencyLevel;
use cellfs_base::copy_number::CopyNumber;
use cellfs_base::{size, text_file};
use cellfs_model::merge_drivers::{BYTES_MAX, NAMES};
use cellfs_storage::chunk::pointer::parse_pointer;
use gix_attributes::StateRef;

/// The attributes that cellfs reads.
const ATTRIBUTES: [&str; 7] = [
    "merge", "large", "keep", "filter", "level", "copies", "store",
];

/// Describes up to `limit` mistakes, at most one for each line.
pub(super) fn find_mistakes(bytes: &[u8], limit: usize) -> Vec<String> {
    if let Some(mistake) = check_file(bytes) {
        return vec![mistake.to_owned()];
    }
    let bytes = bytes.strip_prefix(text_file::UTF8_BOM).unwrap_or(bytes);
    let mistakes = bytes.lines().enumerate().filter_map(|(index, line)| {
        let line = line.trim_ascii();
        let mistake = check_line(line)?;
        Some(format!(
            "line {}: `{:.100}`: {mistake}",
            index + 1,
            line.to_str_lossy()
        ))
    });
    mistakes.take(limit).collect()
}

fn check_file(bytes: &[u8]) -> Option<&'static str> {
    let large_len = parse_pointer(bytes).map(|(_, len)| len);
    if large_len.unwrap_or(bytes.len() as u64) > BYTES_MAX as u64 {
        Some("the file is ignored because it is larger than 1 MiB")
    } else if large_len.is_some() {
        Some("a large file or git-lfs pointer is ignored; write the file again in the folder")
    } else if text_file::has_utf16_mark(bytes) || bytes.contains(&0) {
        Some("text encoded as UTF-16 or UTF-32 is ignored; save the file as UTF-8")
    } else if bytes.lines().any(|line| line.trim_ascii().contains(&b'\r')) {
        Some("CR alone does not end a line; save the file with LF or CRLF line ends")
    } else {
        None
    }
}

fn check_line(line: &[u8]) -> Option<String> {
    if line.starts_with(b"#") {
        return None;
    }
    let Ok(text) = line.to_str() else {
        return Some("the line cannot match UTF-8 names; save the file as UTF-8".to_owned());
    };
    if text.contains(['\u{a0}', '\u{200b}', '\u{feff}']) {
        return Some("remove the non-breaking space or invisible character".to_owned());
    }

    let Ok((_, assignments, _)) = gix_attributes::parse(line).next()? else {
        return Some("the line is ignored because its pattern is negated or invalid".to_owned());
    };
    let Ok(assignments) = assignments.collect::<Result<Vec<_>, _>>() else {
        let advice = "write PATTERN NAME=VALUE, with no space around = and no comment after it";
        return Some(format!("the line is ignored; {advice}"));
    };
    if assignments.is_empty() && text.contains('=') {
        return Some("the line needs a pattern and a space before the attribute".to_owned());
    }

    let mut after_backslashes = text.split('\\').skip(1);
    if !text.starts_with('"')
        && after_backslashes.any(|s| s.starts_with(char::is_alphanumeric) || s.starts_with('*'))
    {
        return Some("a backslash does not separate directories; write /".to_owned());
    }
    assignments
        .iter()
        .find_map(|a| check_assignment(a.name.as_str(), a.state))
}

fn check_assignment(name: &str, state: StateRef<'_>) -> Option<String> {
    let known = ATTRIBUTES
        .iter()
        .find(|known| known.eq_ignore_ascii_case(name))?;
    if name != *known {
        return Some(format!("{name} is ignored; write {known} in lower case"));
    }

    let value = match state {
        StateRef::Value(value) => value.as_bstr().to_string(),
        StateRef::Set if matches!(name, "large" | "keep" | "level" | "copies") => String::new(),
        _ => return None,
    };
    let lower = value.to_ascii_lowercase();
    let is_tag = |tag: &str| {
        !tag.is_empty()
            && tag
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
    };
    match name {
        "large" => size::parse_with_unit(&value)
            .err()
            .map(|why| format!("large is ignored: {why}")),
        "level" => ConsistencyLevel::parse_for_folder(&value)
            .err()
            .map(|why| format!("level is ignored: {why}")),
        "copies" => value
            .parse::<CopyNumber>()
            .err()
            .map(|why| format!("copies is ignored: {why}")),
        "store" => {
            Some("store takes no value; write store, or -store to exempt the path".to_owned())
        }
        "keep" if !value.split(',').all(is_tag) => {
            Some("write the tags without spaces or quotes, such as keep=archive,ssd".to_owned())
        }
        "filter" if value != "lfs" && lower.trim_matches(['"', '\'', ',', ';']) == "lfs" => {
            Some("the filter is ignored; write filter=lfs".to_owned())
        }
        // git-lfs writes `merge=lfs`, and large files are never merged.
        "merge" if value == "lfs" || NAMES.contains(&value.as_str()) => None,
        "merge" if NAMES.contains(&lower.as_str()) => Some(format!(
            "these files are not merged; write merge={lower} in lower case"
        )),
        "merge" => Some(format!(
            "these files are not merged; the merge drivers are {}",
            NAMES.join(", ")
        )),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_files_have_no_mistakes() {
        let text = "\u{feff}# note\r\n\r\n* text=auto\r\n*.bin filter=lfs diff=lfs merge=lfs -text\n\
            \"a b\" large=64kb keep=a,b\n*.iso\tlarge=0.1M -merge\n[attr]data merge=json\n";
        assert_eq!(find_mistakes(text.as_bytes(), 9), [""; 0]);
    }

    #[test]
    fn each_mistake_is_named_with_its_fix() {
        for (bytes, fix) in [
            (&b"\n* merge=JSON"[..], "line 2: `* merge=JSON`"),
            (b"* merge=jsno", "drivers are"),
            (b"* Merge=json", "lower case"),
            (b"* merge = json", "no space around"),
            (b"* merge=json # note", "no comment"),
            (b"merge=json", "needs a pattern"),
            (b"* large=64 MB", "needs a unit"),
            (b"* keep=a, b", "without spaces"),
            (b"* filter=LFS", "filter=lfs"),
            (b"logs\\* merge=union", "backslash"),
            (b"!a merge=union", "negated"),
            (b"b\xfcro merge=union", "UTF-8"),
            (b"\xff\xfe*\0", "UTF-16"),
            (b"a -merge\rb -merge\r", "line ends"),
        ] {
            let found = find_mistakes(bytes, 9).concat();
            assert!(found.contains(fix), "{fix}: {found}");
        }
    }
}
