//! Decides whether a name or a text matches what the user has typed. Pure.

use gix_glob::wildmatch;
use unicode_normalization::UnicodeNormalization;
use unicode_normalization::char::is_combining_mark;

use crate::web::error::{PageError, PageResult};

/// Each word takes a pass over each text.
const WORDS_MAX: usize = 16;
const WORD_BYTES_MAX: usize = 1024;

/// Removes the differences of case and of accents.
fn fold(text: &str) -> String {
    if text.is_ascii() {
        return text.to_ascii_lowercase();
    }
    let letters = text.nfkd().filter(|letter| !is_combining_mark(*letter));
    // Unlike that of a whole text, the lower case of a letter does not depend on its place in a word.
    let lower = String::from_iter(letters.flat_map(char::to_lowercase));
    lower.replace('ß', "ss").replace('ς', "σ")
}

/// The words of a search. All of them must match, in any order.
#[derive(Debug)]
pub(super) struct SearchTerms {
    /// The words that may stand anywhere in a name or a text.
    words: Vec<String>,
    /// The words with `*` or `?`, which must match a whole name.
    patterns: Vec<String>,
}

impl SearchTerms {
    pub(super) fn parse(typed: &str) -> PageResult<Self> {
        let all = Vec::from_iter(typed.split_whitespace());
        if all.len() > WORDS_MAX || all.iter().any(|word| word.len() > WORD_BYTES_MAX) {
            let what = format!("a search takes {WORDS_MAX} words of up to {WORD_BYTES_MAX} bytes");
            return Err(PageError::invalid(what));
        }
        let folded = all.into_iter().map(fold);
        let (patterns, words): (Vec<_>, _) = folded.partition(|word| word.contains(['*', '?']));
        // Names with brackets are more common than users who know classes of characters.
        let escape = |pattern: &String| pattern.replace('\\', "\\\\").replace('[', "\\[");
        let patterns = patterns.iter().map(escape).collect();
        Ok(Self { words, patterns })
    }

    /// Returns the words that a name lacks, or `None` if a pattern excludes the name.
    pub(super) fn list_missing(&self, name: &[u8]) -> Option<Vec<String>> {
        let name = fold(&String::from_utf8_lossy(name));
        let fits = |pattern: &String| {
            let mode = wildmatch::Mode::empty();
            wildmatch(pattern.as_str().into(), name.as_str().into(), mode)
        };
        let missing = self.words.iter().filter(|word| !name.contains(*word));
        let has_fit = self.patterns.iter().all(fits);
        has_fit.then(|| missing.cloned().collect())
    }

    pub(super) fn matches_name(&self, name: &[u8]) -> bool {
        self.list_missing(name)
            .is_some_and(|words| words.is_empty())
    }
}

/// Returns whether content is a text that has all of the words from [`SearchTerms::list_missing`].
pub(super) fn has_words(content: &[u8], words: &[String]) -> bool {
    let text = cellfs_base::text_file::decode(content);
    if text.contains('\0') {
        return false;
    }
    let text = fold(&text);
    words.iter().all(|word| text.contains(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(typed: &str) -> SearchTerms {
        SearchTerms::parse(typed).ok().unwrap()
    }

    #[test]
    fn a_name_matches_words_in_any_order_patterns_and_missing_accents() {
        for (name, typed, expected) in [
            ("Invoice März 2026.pdf", "2026 invoice", true),
            ("Invoice März 2026.pdf", "marz *.PDF", true),
            ("Invoice Ma\u{308}rz 2026.pdf", "märz", true),
            ("Invoice März 2026.pdf", "invoice 2025", false),
            ("Invoice März 2026.pdf.bak", "*.pdf", false),
            ("IMG_0042 [1].jpg", "img_00??*[1]*", true),
            ("Straße", "strasse", true),
        ] {
            let matches = parse(typed).matches_name(name.as_bytes());
            assert_eq!(matches, expected, "{typed} in {name}");
        }
    }

    #[test]
    fn a_text_supplies_the_words_that_its_name_lacks() {
        let missing = parse("offer cafe *.txt")
            .list_missing(b"offer.txt")
            .unwrap();
        assert!(has_words("Das CAFÉ".as_bytes(), &missing));
        assert!(!has_words(b"an offer", &missing));
        assert!(!has_words(b"\x01\0\0cafe", &missing));
    }

    #[test]
    fn too_many_words_are_refused() {
        assert!(SearchTerms::parse(&"a ".repeat(WORDS_MAX + 1)).is_err());
    }
}
