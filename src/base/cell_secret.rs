//! The shared secret with which nodes become members without a ticket.
//!
//! A secret that a person has chosen gives the cell its identity. A secret from
//! `cellfs node secret replace` names the cell, because the identity cannot change. Pure.

use std::num::NonZeroU32;

use data_encoding::BASE32_NOPAD;

use crate::id::NodeId;
use crate::secret_text::SecretText;
use crate::text_file;

const CHOSEN_CHARS_MIN: usize = 20;
/// `aaaaaaaaaaaaaaaaaaaa` is long enough, but no secret.
const DISTINCT_CHARS_MIN: usize = 5;
const ISSUED_PREFIX: &str = "cellfs-secret-";
/// The cell's id is public enough to test guesses against, so each guess must be costly. Every
/// release must use the same salt and count.
const SALT: &[u8] = b"cellfs cell secret v1";
const ITERATIONS: NonZeroU32 = NonZeroU32::new(200_000).expect("not zero");

/// A valid secret. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq)]
pub enum CellSecret {
    /// Text from which the cell's own key follows.
    Chosen(SecretText),
    /// A random key that the members of a cell have been told to accept.
    Issued {
        /// The cell's id.
        cell: NodeId,
        /// The seed of the key.
        seed: [u8; 32],
    },
}

impl std::fmt::Debug for CellSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("***")
    }
}

impl CellSecret {
    /// Parses a secret. White space around the text does not count.
    ///
    /// # Errors
    /// Says what is wrong, without repeating the text.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        let text = text.trim();
        if text_file::is_undecoded(text) {
            return Err(text_file::UNKNOWN_ENCODING);
        }
        if text.contains(char::is_control) {
            return Err("a secret is one line of text, without control characters");
        }
        if text.to_ascii_lowercase().contains(ISSUED_PREFIX) {
            let damaged =
                "the secret is damaged; copy all that `cellfs node secret replace` printed";
            return Self::parse_issued(text).ok_or(damaged);
        }
        let distinct: std::collections::BTreeSet<char> = text.chars().collect();
        if text.chars().count() < CHOSEN_CHARS_MIN || distinct.len() < DISTINCT_CHARS_MIN {
            return Err("the secret is too short or too simple: it needs 20 random characters");
        }
        Ok(Self::Chosen(SecretText(text.to_owned())))
    }

    fn parse_issued(text: &str) -> Option<Self> {
        let text = text.replace(crate::pasted::is_padding, "");
        let digits = text.strip_prefix(ISSUED_PREFIX)?.to_ascii_uppercase();
        let bytes = BASE32_NOPAD.decode(digits.as_bytes()).ok()?;
        let (cell, rest) = bytes.split_first_chunk()?;
        let cell = NodeId(*cell);
        let seed = *rest.first_chunk()?;
        (Self::format_issued(cell, &seed).0 == text).then_some(Self::Issued { cell, seed })
    }

    /// Returns the text of an issued secret, which ends with a checksum.
    #[must_use]
    pub fn format_issued(cell: NodeId, seed: &[u8; 32]) -> SecretText {
        let mut bytes = [cell.0, *seed].concat();
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        let digits = BASE32_NOPAD.encode(&bytes).to_ascii_lowercase();
        SecretText(format!("{ISSUED_PREFIX}{digits}"))
    }

    /// Returns the seed of the secret's key. Takes some 50 ms for a chosen secret.
    #[must_use]
    pub fn derive_seed(&self) -> [u8; 32] {
        match self {
            Self::Issued { seed, .. } => *seed,
            Self::Chosen(text) => {
                let mut seed = [0; 32];
                let hash = ring::pbkdf2::PBKDF2_HMAC_SHA256;
                ring::pbkdf2::derive(hash, ITERATIONS, SALT, text.0.as_bytes(), &mut seed);
                seed
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chosen_secret_gives_the_same_seed_in_every_release() {
        let secret = CellSecret::parse(" correct horse battery staple\n").unwrap();
        // The value is from Python's hashlib.pbkdf2_hmac.
        assert_eq!(
            data_encoding::HEXLOWER.encode(&secret.derive_seed()),
            "3b61f712a1ee8221577f7b0d591eb677443be109a91aa3fed6a8c6b1f959d433"
        );
    }

    #[test]
    fn weak_and_damaged_secrets_are_refused() {
        let issued = CellSecret::format_issued(NodeId([1; 32]), &[2; 32]).0;
        let expected = CellSecret::Issued {
            cell: NodeId([1; 32]),
            seed: [2; 32],
        };
        assert_eq!(CellSecret::parse(&format!("\"{issued}\"\n")), Ok(expected));
        let cut = &issued[..issued.len() - 8];
        let changed = issued.replacen("aq", "qa", 1);
        let two_lines = "the first long line\nand the second line";
        for text in [
            "",
            "nineteen characters",
            &"ab".repeat(30),
            two_lines,
            cut,
            &changed,
        ] {
            assert!(CellSecret::parse(text).is_err(), "{text}");
        }
    }
}
