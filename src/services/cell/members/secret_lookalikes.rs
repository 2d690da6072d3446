//! Finds the characters with which a chosen secret looks like another one.
//!
//! The bytes of a secret give the cell its key, so no character is ever replaced or refused: a cell may exist with just
//! those bytes. Pure. No result shows a visible part of the secret.

use cellfs_base::cell_secret::CellSecret;
use cellfs_base::config::NodeOptions;
use cellfs_base::readable::format_names;

/// Names a character that takes no room, or that programs put in place of a plain one.
fn name_character(character: char) -> Option<&'static str> {
    Some(match character {
        '\u{a0}' | '\u{2007}' | '\u{202f}' => "a no-break space",
        '\u{feff}' => "a byte order mark",
        '\u{200b}'..='\u{200d}' | '\u{2060}' => "a zero-width character",
        '\u{2010}'..='\u{2015}' | '\u{2212}' => "a typographic dash",
        '\u{2018}'..='\u{201f}' => "a typographic quote",
        // The rest of Unicode's default ignorable code points.
        '\u{ad}'
        | '\u{34f}'
        | '\u{61c}'
        | '\u{115f}'..='\u{1160}'
        | '\u{17b4}'..='\u{17b5}'
        | '\u{180b}'..='\u{180f}'
        | '\u{200e}'..='\u{200f}'
        | '\u{202a}'..='\u{202e}'
        | '\u{2061}'..='\u{206f}'
        | '\u{3164}'
        | '\u{fe00}'..='\u{fe0f}'
        | '\u{ffa0}'
        | '\u{fff0}'..='\u{fff8}'
        | '\u{1bca0}'..='\u{1bca3}'
        | '\u{1d173}'..='\u{1d17a}'
        | '\u{e0000}'..='\u{e0fff}' => "an invisible character",
        _ if character.is_whitespace() && !character.is_ascii() => "an unusual space",
        _ => return None,
    })
}

/// Lists the kinds of such characters in a text, each once.
pub fn list_lookalikes(text: &str) -> Vec<String> {
    let mut kinds = Vec::new();
    let mut found = Vec::new();
    for character in text.chars() {
        if let Some(kind) = name_character(character).filter(|kind| !kinds.contains(kind)) {
            kinds.push(kind);
            found.push(format!("{kind} (U+{:04X})", u32::from(character)));
        }
    }
    // Normalization also replaces some of the characters above.
    let letters = text.replace(|character: char| name_character(character).is_some(), " ");
    if !unicode_normalization::is_nfc(&letters) {
        found.push(
            "decomposed accents or other letters that are not in Unicode's form NFC".to_owned(),
        );
    }
    found
}

/// Says why the node's secret differs from the text that it looks like, if it does.
#[must_use]
pub fn describe(options: &NodeOptions) -> Option<String> {
    let Some(CellSecret::Chosen(text)) = &options.secret else {
        return None;
    };
    let found = list_lookalikes(&text.0);
    (!found.is_empty()).then(|| {
        format!(
            "this node's secret has {}, so the same text typed by hand gives another cell",
            format_names(&found)
        )
    })
}

/// Adds the result of [`describe`] to a message about a secret that does not fit.
#[must_use]
pub fn explain(message: &str, options: &NodeOptions) -> String {
    match describe(options) {
        Some(cause) => format!("{message}; {cause}"),
        None => message.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_lookalike_is_named_once() {
        for (text, expected) in [
            ("a\u{a0}b\u{202f}c", "a no-break space (U+00A0)"),
            ("a\u{2000}b", "an unusual space (U+2000)"),
            ("a\u{3000}b", "an unusual space (U+3000)"),
            ("\u{feff}ab", "a byte order mark (U+FEFF)"),
            ("ab\u{200b}", "a zero-width character (U+200B)"),
            ("a\u{ad}b", "an invisible character (U+00AD)"),
            ("a\u{200e}b", "an invisible character (U+200E)"),
            ("cellfs\u{2011}secret", "a typographic dash (U+2011)"),
            ("it\u{2019}s", "a typographic quote (U+2019)"),
            ("cafe\u{301}", "decomposed accents"),
            ("\u{1112}\u{1161}\u{11ab}", "decomposed accents"),
        ] {
            let found = list_lookalikes(text);
            assert!(
                found.len() == 1 && found[0].starts_with(expected),
                "{text:?}: {found:?}"
            );
        }
    }

    #[test]
    fn ordinary_text_of_any_script_is_not_named() {
        for text in [
            "a b-c 'd' +/=",
            "Grüße café",
            "пароль",
            "한국어",
            "नमस्ते",
            "สวัสดี",
        ] {
            assert_eq!(list_lookalikes(text), [""; 0], "{text}");
        }
    }
}
