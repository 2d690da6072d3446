//! Named access tokens, stored in the settings under `token/NAME`.
//!
//! Invariants: a value holds only a hash of the secret. A secret is written once and never again,
//! so a revocation, which replaces the entry, is final even if the name is reused.

use std::collections::HashMap;

use cellfs_base::access::{AccessGrant, AccessRights};
use cellfs_base::format;
use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::path::VolumePath;
use serde::{Deserialize, Serialize};

use crate::settings::map::CellSettings;

const KEY_PREFIX: &str = "token/";
/// The start of every secret, so that secret scanners can recognize a token.
const SECRET_PREFIX: &str = "cellfs_";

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
}

impl TokenRecord {
    /// Encodes the record as the value of a setting.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_extend(self, vec![format::TOKENS]).unwrap_or_default()
    }

    /// Decodes a record. A record of a newer release may have further restrictions, so it gives
    /// `None` and permits nothing.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        match postcard::take_from_bytes(bytes.strip_prefix(&[format::TOKENS])?) {
            Ok((record, [])) => Some(record),
            _ => None,
        }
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
}

/// Lists the tokens by name.
pub fn list_tokens(settings: &CellSettings) -> impl Iterator<Item = NamedToken> {
    settings.entries(KEY_PREFIX).filter_map(|entry| {
        let record = TokenRecord::decode(entry.value.as_ref()?)?;
        let name = entry.key.strip_prefix(KEY_PREFIX)?;
        AccessGrant::check_name(name).ok()?;
        let grant = AccessGrant {
            volume: record.volume.clone(),
            path: VolumePath::new(&record.path).ok()?,
            is_named: true,
            ..AccessGrant::unscoped(name, record.rights)
        };
        Some(NamedToken {
            grant,
            record,
            creator: entry.author,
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

    /// Returns the token with this hash, unless the token has expired at the Unix time `now`.
    #[must_use]
    pub fn find(&self, hash: &TokenHash, now: i64) -> Option<&NamedToken> {
        let token = self.by_hash.get(hash);
        token.filter(|token| !token.record.is_expired(now))
    }
}
