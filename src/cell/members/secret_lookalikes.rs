//! Warns of a chosen secret that may look like another one, which is any secret with a character outside ASCII.
//!
//! The bytes of a secret give the cell its key, so no character is ever replaced or refused: a cell may exist with just
//! those bytes. Pure. No result shows a part of the secret.

use cellfs_base::cell_secret::CellSecret;
use cellfs_base::config::NodeOptions;

/// Names the place of the first character that may have other bytes when a person types it.
#[must_use]
pub fn find_lookalike(text: &str) -> Option<String> {
    let position = 1 + text.find(|character: char| !character.is_ascii())?;
    Some(format!(
        "a character outside ASCII at position {position} (such as a no-break space, an invisible character or an accent)"
    ))
}

/// Says why the node's secret may differ from the text that it looks like, if it may.
#[must_use]
pub fn describe(options: &NodeOptions) -> Option<String> {
    let Some(CellSecret::Chosen(text)) = &options.secret else {
        return None;
    };
    let found = find_lookalike(&text.0)?;
    Some(format!(
        "this node's secret has {found}, so the same text typed by hand may give another cell"
    ))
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
    fn the_first_character_outside_ascii_is_named_by_its_place() {
        assert_eq!(find_lookalike("a b-c 'd' +/="), None);
        for (text, place) in [
            ("\u{feff}ab", "position 1 "),
            ("a\u{a0}b\u{202f}c", "position 2 "),
            ("it\u{2019}s", "position 3 "),
            ("caf\u{e9}", "position 4 "),
            ("cafe\u{301}", "position 5 "),
        ] {
            let found = find_lookalike(text).unwrap();
            assert!(found.contains(place) && found.is_ascii(), "{found}");
        }
    }
}
