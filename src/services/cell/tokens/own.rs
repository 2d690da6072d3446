//! The two tokens of `cellfs volume url`, which are valid on this node only.
//!
//! Invariant: a new token is on the disk before the node accepts or shows it. Threads: any; a replacement blocks.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, RwLock};

use cellfs_base::sync::{lock, read_lock, write_lock};
use cellfs_base::{durable, text_file};

use super::named::{TokenHash, hash_secret};
use super::{now_s, random_bytes};

/// One of the node's own tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnToken {
    /// The token that may read all volumes.
    Read,
    /// The token that has the rights of the node.
    Write,
}

impl OwnToken {
    pub(super) const ALL: [Self; 2] = [Self::Read, Self::Write];

    /// Returns the name in `cellfs token list`. No named token can have a colon.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Read => "url:read",
            Self::Write => "url:write",
        }
    }
}

struct TokenPair {
    secrets: [String; 2],
    /// Comparing hashes reveals no secret through timing.
    hashes: [TokenHash; 2],
    /// The Unix time at which the later of the two was made.
    created: i64,
}

impl TokenPair {
    fn new(secrets: [String; 2], created: i64) -> Self {
        Self {
            hashes: [hash_secret(&secrets[0]), hash_secret(&secrets[1])],
            secrets,
            created,
        }
    }

    fn store(secrets: [String; 2], path: &Path) -> io::Result<Self> {
        let text = secrets.join("\n") + "\n";
        durable::replace(path, text.as_bytes(), 0o600)?;
        Ok(Self::new(secrets, now_s()))
    }
}

fn generate_token() -> io::Result<String> {
    let text = data_encoding::BASE32_NOPAD.encode(&random_bytes::<20>()?);
    Ok(text.to_ascii_lowercase())
}

/// The node's own tokens, and their file, which only the owner can read.
pub(super) struct OwnTokens {
    /// Locked during a replacement, so that requests need not wait for the disk.
    path: Mutex<PathBuf>,
    pair: RwLock<TokenPair>,
}

impl OwnTokens {
    /// Loads the tokens, or generates and saves new tokens.
    pub(super) fn load_or_create(path: &Path) -> io::Result<Self> {
        let pair = if let Ok(text) = text_file::read(path)
            && let [read, write] = *text.split_whitespace().collect::<Vec<_>>()
            && read.len() == 32
            && write.len() == 32
        {
            TokenPair::new([read, write].map(str::to_owned), path.metadata()?.mtime())
        } else {
            if path.exists() {
                tracing::warn!(path = %path.display(), "the file does not hold two tokens of 32 characters and is replaced; `cellfs volume url` prints the new URL");
            }
            TokenPair::store([generate_token()?, generate_token()?], path)?
        };
        Ok(Self {
            path: Mutex::new(path.to_owned()),
            pair: RwLock::new(pair),
        })
    }

    pub(super) fn secret(&self, token: OwnToken) -> String {
        read_lock(&self.pair).secrets[token as usize].clone()
    }

    pub(super) fn created(&self) -> i64 {
        read_lock(&self.pair).created
    }

    /// Returns the token that has this hash.
    pub(super) fn find(&self, hash: &TokenHash) -> Option<OwnToken> {
        let pair = read_lock(&self.pair);
        let mut all = OwnToken::ALL.into_iter();
        all.find(|token| pair.hashes[*token as usize] == *hash)
    }

    /// Revokes a token, and makes another in its place.
    pub(super) fn replace(&self, token: OwnToken) -> io::Result<()> {
        let path = lock(&self.path);
        let mut secrets = read_lock(&self.pair).secrets.clone();
        secrets[token as usize] = generate_token()?;
        let pair = TokenPair::store(secrets, &path)?;
        *write_lock(&self.pair) = pair;
        Ok(())
    }
}
