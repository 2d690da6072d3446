//! The public keys of SSH clients, in the one-line form of OpenSSH. Pure.

use russh::keys::{Algorithm, HashAlg, PublicKey};
use serde::{Deserialize, Serialize};

use crate::text_file;

const RSA_BITS_MIN: u32 = 2048;
/// Enough for an RSA key of 16,384 bits with a comment.
const LINE_BYTES_MAX: usize = 4096;
const KEYS_MAX: usize = 100;

/// A key that the SSH server can verify.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SshPublicKey {
    /// As `ssh-keygen -l` prints it: `SHA256:` and the hash.
    pub fingerprint: String,
    /// The type and the key, as in `authorized_keys`.
    pub key: String,
    /// The rest of the line.
    pub comment: String,
}

/// Returns the fingerprint by which the cell knows a key.
#[must_use]
pub fn fingerprint(key: &PublicKey) -> String {
    key.fingerprint(HashAlg::Sha256).to_string()
}

impl SshPublicKey {
    /// Parses one key from each line that is neither empty nor a comment.
    ///
    /// # Errors
    /// Says what is wrong, without repeating the text, which may be a private key.
    pub fn parse_all(text: &str) -> Result<Vec<Self>, String> {
        if text.contains("PRIVATE KEY") || text.contains("PuTTY-User-Key-File") {
            return Err(
                "this is a private key; use the public key, whose name ends in .pub".into(),
            );
        }
        if text.contains("BEGIN SSH2 PUBLIC KEY") {
            return Err("convert this key to the form of OpenSSH: ssh-keygen -i -f FILE".into());
        }

        let lines = (1..).zip(text.lines().map(str::trim));
        let lines = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
        let parse =
            |(number, line)| Self::parse(line).map_err(|why| format!("line {number}: {why}"));
        let keys: Vec<_> = lines
            .take(KEYS_MAX + 1)
            .map(parse)
            .collect::<Result<_, _>>()?;
        if keys.len() > KEYS_MAX {
            Err(format!("there are more than {KEYS_MAX} keys"))
        } else {
            Ok(keys)
        }
    }

    fn parse(line: &str) -> Result<Self, &'static str> {
        // Options such as `from=` would restrict the key, so they must not be skipped.
        let malformed = "not a public key such as `ssh-ed25519 AAAA…`, with nothing before it";
        if line.len() > LINE_BYTES_MAX {
            return Err(malformed);
        }

        let mut words = line.split_whitespace();
        let key = Vec::from_iter(words.by_ref().take(2)).join(" ");
        if text_file::is_undecoded(&key) {
            return Err(text_file::UNKNOWN_ENCODING);
        }
        let parsed = PublicKey::from_openssh(&key).map_err(|_| malformed)?;
        if matches!(parsed.algorithm(), Algorithm::Dsa | Algorithm::Other(_)) {
            return Err("the type of the key is not supported; use Ed25519, ECDSA or RSA");
        }
        if parsed
            .key_data()
            .rsa()
            .is_some_and(|key| key.key_size() < RSA_BITS_MIN)
        {
            return Err("an RSA key needs at least 2048 bits");
        }

        let comment = Vec::from_iter(words).join(" ");
        // Keys that have lost their line breaks would otherwise pass as one key with a comment.
        if comment.contains(" AAAA") {
            return Err("each key needs a line of its own");
        }
        Ok(Self {
            fingerprint: fingerprint(&parsed),
            key,
            comment,
        })
    }
}

#[cfg(test)]
mod tests {
    use testkit::ssh_key::{FINGERPRINT, KEY};

    use super::*;

    #[test]
    fn keys_are_read_with_their_fingerprints() {
        let text = format!(
            "# keys\n\n  {}  anna on her laptop\n{KEY}",
            KEY.replace(' ', "\t")
        );
        let keys = SshPublicKey::parse_all(&text).unwrap();
        let expected = |comment: &str| SshPublicKey {
            fingerprint: FINGERPRINT.into(),
            key: KEY.into(),
            comment: comment.into(),
        };
        assert_eq!(keys, [expected("anna on her laptop"), expected("")]);
    }

    #[test]
    fn other_text_is_refused_without_being_repeated() {
        for text in [
            &format!("from=\"10.0.0.1\" {KEY}"),
            &format!("{KEY} one {KEY} two"),
            &KEY[..KEY.len() - 4],
            "-----BEGIN OPENSSH PRIVATE KEY-----\nAAAA",
            "ssh-rsa AAAAB3NzaC1yc2EAAAADAQABAAAAgQDgi8AYxu9ISASilwdFINd212tXZdvBzjhwNJH3OtuRLrQrKXSbShBCXtqsgtV+WhSR2oI+mxJCGWK/rRP3U5oZIM0tF3xQp6TcupGlRs7TNPCDLcR5mJ9uFTzbscaH094uJgKHxuDEof9YDw7clIP97RuvuUWPbL1VBXPK2mGj3w==",
        ] {
            let why = SshPublicKey::parse_all(text).unwrap_err();
            assert!(!why.contains("AAAAC") && !why.contains("AAAAB"), "{why}");
        }
    }
}
