//! Formats sizes, periods and counts for sentences that people read.

/// Formats a size in the units that [`crate::size::parse`] reads, such as `1.5 GiB`.
///
/// All sizes in the program's output use this function, so a user can type back what was printed.
#[must_use]
pub fn format_bytes(bytes: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    match units.into_iter().find(|(shift, _)| bytes >> shift > 0) {
        Some((shift, unit)) => format!("{:.1} {unit}", bytes as f64 / (1_u64 << shift) as f64),
        None => format!("{bytes} B"),
    }
}

/// Formats a period in its largest unit that gives at least 2, such as `30 min`.
#[must_use]
pub fn format_seconds(seconds: u64) -> String {
    let units = [(86_400, "d"), (3_600, "h"), (60, "min")];
    match units.into_iter().find(|(size, _)| seconds >= 2 * size) {
        Some((size, unit)) => format!("{} {unit}", seconds.saturating_add(size / 2) / size),
        None => format!("{seconds} s"),
    }
}

/// Formats a count with the singular or the plural of its noun.
#[must_use]
pub fn format_count(count: u64, singular: &str, plural: &str) -> String {
    format!("{count} {}", if count == 1 { singular } else { plural })
}

/// Joins names as in `a, b and c`. Of a long list, it names the first three.
#[must_use]
pub fn format_names(names: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let mut names: Vec<String> = names
        .into_iter()
        .map(|name| name.as_ref().to_owned())
        .collect();
    if let others @ 2.. = names.len().saturating_sub(3) {
        names.truncate(3);
        names.push(format!("{others} others"));
    }
    match names.pop() {
        Some(last) if !names.is_empty() => format!("{} and {last}", names.join(", ")),
        only => only.unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::size;

    #[test]
    fn long_lists_of_names_are_cut() {
        let lists = ["", "a", "a b", "a b c d", "a b c d e"];
        assert_eq!(
            lists.map(|list| format_names(list.split_whitespace())),
            ["", "a", "a and b", "a, b, c and d", "a, b, c and 2 others"]
        );
    }

    #[test]
    fn printed_sizes_can_be_typed_back() {
        for (bytes, text) in [
            (0, "0 B"),
            (1023, "1023 B"),
            (1 << 10, "1.0 KiB"),
            (3 << 19, "1.5 MiB"),
            (10 << 30, "10.0 GiB"),
            (1 << 50, "1024.0 TiB"),
        ] {
            assert_eq!(format_bytes(bytes), text);
            assert_eq!(size::parse(text), Ok(bytes));
        }
    }
}
