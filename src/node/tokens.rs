//! The git gateway's read token and write token. Generated once and stored in the state directory,
//! readable only by the owner.

use std::io;
use std::path::Path;

use super::NodeInner;
use crate::base::access::{AccessGrant, AccessRights};
use crate::base::{durable, text_file};
use crate::gateways::git::TokenAccess;

/// The tokens granting read and push access over HTTP.
pub(super) struct AccessTokens {
    pub(super) read: String,
    pub(super) write: String,
}

fn generate_token() -> io::Result<String> {
    let mut b = [0; 20];
    getrandom::fill(&mut b).map_err(|e| io::Error::other(e.to_string()))?;
    Ok(data_encoding::BASE32_NOPAD.encode(&b).to_ascii_lowercase())
}

impl AccessTokens {
    /// Loads the tokens, or generates and saves new tokens.
    pub(super) fn load_or_create(path: &Path) -> io::Result<Self> {
        if let Ok(text) = text_file::read(path)
            && let [read, write] = *text.split_whitespace().collect::<Vec<_>>()
            && read.len() == 32
            && write.len() == 32
        {
            return Ok(Self {
                read: read.to_owned(),
                write: write.to_owned(),
            });
        }
        if path.exists() {
            tracing::warn!(path = %path.display(), "the file does not hold two tokens of 32 characters and is replaced; `cellfs url` prints the new URL");
        }
        let t = Self {
            read: generate_token()?,
            write: generate_token()?,
        };
        let text = format!("{}\n{}\n", t.read, t.write);
        durable::replace(path, text.as_bytes(), 0o600)?;
        Ok(t)
    }

    /// Returns the access granted by a token. Compares hashes to avoid a timing side channel.
    pub(super) fn access(&self, token: &str) -> TokenAccess {
        let h = blake3::hash(token.as_bytes());
        if h == blake3::hash(self.write.as_bytes()) {
            TokenAccess::Write
        } else if h == blake3::hash(self.read.as_bytes()) {
            TokenAccess::Read
        } else {
            TokenAccess::None
        }
    }
}

impl NodeInner {
    /// Returns what a token permits, or `None` if the token is not valid. Does not block.
    pub(super) fn authorize(&self, token: &str) -> Option<AccessGrant> {
        let rights = match self.tokens.access(token) {
            TokenAccess::None => return None,
            TokenAccess::Read => AccessRights::Read,
            TokenAccess::Write => AccessRights::Write,
        };
        Some(AccessGrant::unscoped(&self.options.name, rights))
    }
}
