//! Cleans pasted tickets and tokens, and keeps their secrets out of messages.
//!
//! Mail and chat programs add quotes, line breaks and invisible characters. Tickets and tokens
//! consist of ASCII letters and digits, so removing those additions loses nothing.

/// The start of every ticket. The rest is base32, which has no digit 1.
pub const TICKET_PREFIX: &str = "cellfs1";
/// A shorter run of base32 characters is taken for an ordinary word.
const SECRET_CHARS_MIN: usize = 24;
/// The length of a token.
const TOKEN_CHARS: usize = 39;

/// Whether a character is white space, a quote or invisible.
#[must_use]
pub fn is_padding(c: char) -> bool {
    c.is_whitespace() || "\"'`<>\\‘’“”„«»\u{ad}\u{200b}\u{2060}\u{feff}".contains(c)
}

/// Returns a ticket or token in lower case, without padding and without the text before a ticket.
#[must_use]
pub fn clean(text: &str) -> String {
    let mut text = text.replace(is_padding, "").to_ascii_lowercase();
    let text = text.split_off(text.rfind(TICKET_PREFIX).unwrap_or(0));
    text.trim_end_matches(['.', ';', ')']).to_owned()
}

/// Whether the text is a ticket, a token or a part of one, rather than a host name.
#[must_use]
pub fn is_secret(text: &str) -> bool {
    // No label of a host name has more than 63 characters.
    let text = clean(text);
    let is_token = text.len() == TOKEN_CHARS && text.chars().all(is_base32);
    let is_ticket = text
        .strip_prefix(TICKET_PREFIX)
        .is_some_and(|rest| rest.chars().take_while(|c| is_base32(*c)).count() >= SECRET_CHARS_MIN);
    is_token || is_ticket || text.split(['.', ':']).any(|label| label.len() > 63)
}

/// The length of a CID with a SHA-256, which is no secret.
const CID_CHARS: usize = 59;

/// Replaces each word of a message that looks like part of a ticket or token.
#[must_use]
pub fn redact(message: &str) -> String {
    let is_separator = |c: char| !c.is_ascii_alphanumeric();
    let mut out = String::new();
    for chunk in message.split_inclusive(is_separator) {
        let (word, separator) = chunk.split_at(chunk.find(is_separator).unwrap_or(chunk.len()));
        let body = word.to_ascii_lowercase().replace(TICKET_PREFIX, "");
        let is_cid = word.len() == CID_CHARS && word.starts_with("baf");
        let hide = body.len() >= SECRET_CHARS_MIN && body.chars().all(is_base32) && !is_cid;
        out += if hide { "<secret>" } else { word };
        out += separator;
    }
    out
}

fn is_base32(c: char) -> bool {
    matches!(c, 'a'..='z' | '2'..='7')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ticket_survives_pasting_and_is_not_printed() {
        let half = "abc234".repeat(12);
        for text in [
            format!(" “cellfs1{half}\r\n> {half}”."),
            format!("cellfs mount /mnt/cellfs1 --join CELLFS1{half} \\\n{half}"),
        ] {
            assert_eq!(clean(&text), format!("cellfs1{half}{half}"));
            assert!(is_secret(&text) && !redact(&text).contains("abc234"));
        }
        assert!(is_secret(&half));
    }

    #[test]
    fn host_names_are_not_secrets() {
        for host in ["cellfs1", "cellfs1.example.org:3838", "[2001:db8::1]:5"] {
            assert!(!is_secret(host));
            assert_eq!(redact(host), host);
        }
    }
}
