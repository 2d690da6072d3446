//! The node's two own tokens, and those of `cellfs volume url`. All are valid on this node only.
//!
//! An own token covers all volumes, and no command prints it. The token in a volume's address is derived from an own
//! token and the volume's id, so it needs no record, and the volume need not exist yet.
//!
//! Invariant: a new token is on the disk before the node accepts or shows it. Threads: any; a replacement blocks.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, RwLock};

use cellfs_base::id::VolumeName;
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

/// Returns the token `PROOF-VOLUME`, which has the rights of the own token `secret` in one volume.
fn derive_token(secret: &str, volume: &VolumeName) -> String {
    let key = blake3::derive_key("cellfs 2027 volume address v1", secret.as_bytes());
    let proof = blake3::keyed_hash(&key, volume.as_str().as_bytes());
    let proof = data_encoding::BASE32_NOPAD.encode(&proof.as_bytes()[..20]);
    format!("{}-{volume}", proof.to_ascii_lowercase())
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

    /// Returns the token for the address of a volume.
    pub(super) fn secret_for(&self, token: OwnToken, volume: &VolumeName) -> String {
        derive_token(&self.secret(token), volume)
    }

    /// Returns the own token that a secret is or derives from. A derived one comes with its volume.
    pub(super) fn find(&self, secret: &str) -> Option<(OwnToken, Option<VolumeName>)> {
        let hash = hash_secret(secret);
        let pair = read_lock(&self.pair);
        let mut all = OwnToken::ALL.into_iter();
        if let Some(own) = all.clone().find(|own| pair.hashes[*own as usize] == hash) {
            return Some((own, None));
        }

        let volume: VolumeName = secret.split_once('-')?.1.parse().ok()?;
        let derive = |own: OwnToken| derive_token(&pair.secrets[own as usize], &volume);
        let own = all.find(|own| hash_secret(&derive(*own)) == hash)?;
        Some((own, Some(volume)))
    }

    /// Revokes a token with all that derive from it, and makes another in its place.
    pub(super) fn replace(&self, token: OwnToken) -> io::Result<()> {
        let path = lock(&self.path);
        let mut secrets = read_lock(&self.pair).secrets.clone();
        secrets[token as usize] = generate_token()?;
        let pair = TokenPair::store(secrets, &path)?;
        *write_lock(&self.pair) = pair;
        Ok(())
    }
}
