//! Chooses the names in an archive, so that no program on any system unpacks it outside its directory. Pure.

use std::collections::HashSet;
use std::fmt::Write;

/// The longest name that common file systems take.
const NAME_BYTES_MAX: usize = 255;
/// Room for the number that tells equal names apart.
const NUMBER_BYTES: usize = 12;

/// Returns a name with `%XX` for each byte that is not UTF-8, a control character, or a separator on Windows.
pub(super) fn escape_name(name: &[u8]) -> String {
    // Windows drops dots and spaces at the end, which can leave `..`.
    let is_only_dots = name.iter().all(|byte| b". ".contains(byte));
    let mut text = String::new();
    let escape = |text: &mut String, bytes: &[u8]| {
        for byte in bytes {
            let _ = write!(text, "%{byte:02X}");
        }
    };
    for chunk in name.utf8_chunks() {
        for character in chunk.valid().chars() {
            let turns_text = matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
            if is_only_dots
                || turns_text
                || character.is_control()
                || matches!(character, '\\' | ':')
            {
                escape(&mut text, character.encode_utf8(&mut [0; 4]).as_bytes());
            } else {
                text.push(character);
            }
        }
        escape(&mut text, chunk.invalid());
    }
    if text.len() > NAME_BYTES_MAX {
        text.truncate(text.floor_char_boundary(NAME_BYTES_MAX - NUMBER_BYTES));
    }
    text
}

/// Returns different names for the entries of one directory. A name that needs no escape stays as it is.
pub(super) fn name_entries<'a>(names: impl Iterator<Item = &'a [u8]> + Clone) -> Vec<String> {
    let originals: HashSet<&[u8]> = names.clone().collect();
    let mut made = HashSet::new();
    let mut number = 1;
    let choose = |name: &[u8]| {
        let escaped = escape_name(name);
        if escaped.as_bytes() == name {
            return escaped;
        }
        let mut chosen = escaped.clone();
        while originals.contains(chosen.as_bytes()) || !made.insert(chosen.clone()) {
            number += 1;
            let start = &escaped[..escaped.floor_char_boundary(NAME_BYTES_MAX - NUMBER_BYTES)];
            chosen = format!("{number}-{start}");
        }
        chosen
    };
    names.map(choose).collect()
}

/// Returns whether a symbolic link can only lead downwards from its own directory.
pub(super) fn is_harmless_target(target: &[u8]) -> bool {
    let is_plain = |name: &[u8]| name == b"." || escape_name(name).as_bytes() == name;
    !target.starts_with(b"/") && target.split(|byte| *byte == b'/').all(is_plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostile_names_become_plain_and_stay_apart() {
        let long = [[0xff; 255], [0xfe; 255]];
        let mut twin = long[0];
        twin[254] = b'x';
        let pairs: [(&[u8], &str); 7] = [
            (b"..\\..\\evil", "..%5C..%5Cevil"),
            (b"C:evil", "2-C%3Aevil"),
            (b"C%3Aevil", "C%3Aevil"),
            (b".. ", "%2E%2E%20"),
            (b"line\nbreak\xe9", "line%0Abreak%E9"),
            ("\u{202e}txt.exe".as_bytes(), "%E2%80%AEtxt.exe"),
            ("Köln..txt".as_bytes(), "Köln..txt"),
        ];
        assert_eq!(
            name_entries(pairs.iter().map(|pair| pair.0)),
            pairs.map(|pair| pair.1)
        );

        let names = name_entries([&long[0][..], &long[1], &twin].into_iter());
        assert_eq!(HashSet::<&String>::from_iter(&names).len(), 3);
        assert!(names.iter().all(|name| name.len() <= NAME_BYTES_MAX));
    }

    #[test]
    fn only_links_that_lead_downwards_are_packed() {
        assert!(is_harmless_target(b"./a/b.txt"));
        for target in ["/etc", "..", "a/../../b", "a\\..\\..", "C:x"] {
            assert!(!is_harmless_target(target.as_bytes()), "{target}");
        }
    }
}
