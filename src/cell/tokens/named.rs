//! Named access tokens, stored in the settings under `token/NAME`.
//!
//! Invariants: a value holds only a hash of the secret. A secret is written once and never again,
//! so a revocation, which replaces the entry, is final even if the name is reused.

use std::collections::HashMap;

use cellfs_base::access::{AccessGrant, AccessRights, TokenTerms};
use cellfs_base::encoding::encode_after;
use cellfs_base::format;
use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::path::VolumePath;
use serde::{Deserialize, Serialize};

use super::bindings::LinkBinding;
use crate::settings::map::CellSettings;

const KEY_PREFIX: &str = "token/";
/// The start of every secret, so that secret scanners can recognize a token.
pub const SECRET_PREFIX: &str = "cellfs_";

/// The format of a token without further terms.
const PLAIN_FORMAT: u8 = 1;
/// The format of a token with terms, but without those for passwords and for links that show nothing.
const FIRST_TERMS_FORMAT: u8 = 2;

/// The hash of a token's secret.
pub type TokenHash = [u8; 32];

/// Returns the key of the setting that holds a token.
#[must_use]
pub fn token_key(name: &str) -> String {
    format!("{KEY_PREFIX}{name}")
}

/// Formats 256 random bits as a secret.
#[must_use]
pub fn format_secret(random: &[u8; 32]) -> String {
    let text = data_encoding::BASE32_NOPAD.encode(random);
    format!("{SECRET_PREFIX}{}", text.to_ascii_lowercase())
}

/// Hashes a secret. A fast hash suffices, because 256 random bits cannot be guessed.
#[must_use]
pub fn hash_secret(secret: &str) -> TokenHash {
    *blake3::keyed_hash(b"cellfs 2026 access token hash v1", secret.as_bytes()).as_bytes()
}

/// The stored form of a token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRecord {
    /// The hash of the secret.
    pub hash: TokenHash,
    /// What the token may do.
    pub rights: AccessRights,
    /// The token's volume, or `None` for all volumes.
    pub volume: Option<VolumeName>,
    /// The bytes of the path that confines the token.
    pub path: Vec<u8>,
    /// The Unix time of the creation.
    pub created: i64,
    /// The Unix time from which the token is refused.
    pub expires: Option<i64>,
    /// The further terms, which follow the other fields from version 2 on.
    #[serde(skip)]
    pub terms: TokenTerms,
    /// The keyed hash of a link's password, which follows the terms from version 3 on.
    #[serde(skip)]
    pub password: Option<TokenHash>,
}

/// The terms of [`FIRST_TERMS_FORMAT`]. The order of the fields is part of the format.
#[derive(Default, Serialize, Deserialize)]
struct FirstTerms {
    present_only: bool,
    link: bool,
    upload_bytes: Option<u64>,
}

/// The terms that version 3 adds. The order of the fields is part of the format.
#[derive(Default, Serialize, Deserialize)]
struct LaterTerms {
    upload_only: bool,
    password: Option<TokenHash>,
}

impl TokenRecord {
    /// Encodes the record as the value of a setting.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let first = FirstTerms {
            present_only: self.terms.present_only,
            link: self.terms.link,
            upload_bytes: self.terms.upload_bytes,
        };
        let later = LaterTerms {
            upload_only: self.terms.upload_only,
            password: self.password,
        };
        encode_after(vec![format::TOKENS], &(self, first, later)).unwrap_or_default()
    }

    /// Decodes a record. A record in an unknown format may have further restrictions, so it gives
    /// `None` and permits nothing.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (&version, fields) = bytes.split_first()?;
        let (record, rest): (Self, _) = postcard::take_from_bytes(fields).ok()?;
        let (first, rest) = match version {
            PLAIN_FORMAT => (FirstTerms::default(), rest),
            FIRST_TERMS_FORMAT | format::TOKENS => postcard::take_from_bytes(rest).ok()?,
            _ => return None,
        };
        let (later, rest) = match version {
            format::TOKENS => postcard::take_from_bytes(rest).ok()?,
            _ => (LaterTerms::default(), rest),
        };
        let terms = TokenTerms {
            present_only: first.present_only,
            link: first.link,
            upload_bytes: first.upload_bytes,
            upload_only: later.upload_only,
            has_password: later.password.is_some(),
        };
        rest.is_empty().then_some(Self {
            terms,
            password: later.password,
            ..record
        })
    }

    /// Whether the token has expired at the Unix time `now`.
    #[must_use]
    pub fn is_expired(&self, now: i64) -> bool {
        self.expires.is_some_and(|end| now >= end)
    }
}

/// A token that is not revoked.
#[derive(Debug)]
pub struct NamedToken {
    /// The permissions.
    pub grant: AccessGrant,
    /// The stored form.
    pub record: TokenRecord,
    /// The node that created the token.
    pub creator: NodeId,
    /// What the members have stored about a link's target.
    pub binding: LinkBinding,
}

/// Lists the tokens by name.
pub fn list_tokens(settings: &CellSettings) -> impl Iterator<Item = NamedToken> {
    settings.entries(KEY_PREFIX).filter_map(|entry| {
        let record = TokenRecord::decode(entry.value.as_ref()?)?;
        let name = entry.key.strip_prefix(KEY_PREFIX)?;
        AccessGrant::check_name(name).ok()?;
        let mut binding = LinkBinding::default();
        if record.terms.link {
            binding = LinkBinding::read(settings, &record.hash);
        }
        let grant = AccessGrant {
            target: binding.target,
            volume: record.volume.clone(),
            path: VolumePath::new(&record.path).ok()?,
            terms: record.terms,
            created: Some(record.created),
            is_named: true,
            ..AccessGrant::unscoped(name, record.rights)
        };
        Some(NamedToken {
            grant,
            record,
            creator: entry.author,
            binding,
        })
    })
}

/// The tokens of one state of the settings, by the hash of their secrets.
#[derive(Debug, Default)]
pub struct TokenIndex {
    digest: u128,
    by_hash: HashMap<TokenHash, NamedToken>,
}

impl TokenIndex {
    /// Builds the index.
    #[must_use]
    pub fn new(settings: &CellSettings) -> Self {
        let tokens = list_tokens(settings).map(|token| (token.record.hash, token));
        Self {
            digest: settings.digest(),
            by_hash: tokens.collect(),
        }
    }

    /// Whether the index was built from these settings.
    #[must_use]
    pub fn is_current(&self, settings: &CellSettings) -> bool {
        self.digest == settings.digest()
    }

    /// Returns the token with this hash, unless the token has ended, or has expired at the Unix time `now`.
    #[must_use]
    pub fn find(&self, hash: &TokenHash, now: i64) -> Option<&NamedToken> {
        let token = self.by_hash.get(hash);
        token.filter(|token| !token.binding.has_ended && !token.record.is_expired(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_token_with_terms_has_a_format_that_older_releases_refuse() {
        let mut record = TokenRecord {
            hash: [7; 32],
            rights: AccessRights::Read,
            volume: None,
            path: b"d".to_vec(),
            created: 1,
            expires: None,
            terms: TokenTerms::default(),
            password: None,
        };
        let released = [&[1][..], &[7; 32], b"\0\0\x01d\x02\0"].concat();
        assert_eq!(TokenRecord::decode(&released).as_ref(), Some(&record));

        record.terms.present_only = true;
        let with_terms = [&[2], &released[1..], &[1, 0, 0]].concat();
        assert_eq!(TokenRecord::decode(&with_terms).as_ref(), Some(&record));
        assert_eq!(
            TokenRecord::decode(&record.encode()).as_ref(),
            Some(&record)
        );

        record.terms.upload_only = true;
        assert_eq!(record.encode()[0], 3);
        record.terms.has_password = true;
        record.password = Some([8; 32]);
        let restricted = record.encode();
        assert_eq!(TokenRecord::decode(&restricted), Some(record));
        for len in 0..restricted.len() {
            assert_eq!(TokenRecord::decode(&restricted[..len]), None);
        }
        assert_eq!(
            TokenRecord::decode(&[&restricted[..], b"\0"].concat()),
            None
        );
    }
}
