//! The node's identity key.
//!
//! Invariant: the key file holds a 32-byte ed25519 seed and is readable only by the owner. The key
//! signs membership statements and announcements, and is the TLS identity of every connection.

use std::fmt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use cellfs_base::id::NodeId;
use ed25519_dalek::{Signature, Signer, SigningKey, VerifyingKey};
use serde::{Deserialize, Serialize};

use super::files;
use crate::peers::error::PeersError;

/// The mode bits granting access to the group and to other users.
const MODE_OTHERS: u32 = 0o077;

/// The secret key of a node.
#[derive(Clone)]
pub struct NodeKey(SigningKey);

impl fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeKey({:?})", self.node())
    }
}

impl NodeKey {
    /// Loads the key, or generates and stores a key with mode 0600.
    ///
    /// # Errors
    /// Fails if the file cannot be read or written, has the wrong length, or is accessible to other
    /// users.
    pub fn load_or_create(path: &Path) -> Result<Self, PeersError> {
        if let Some(key) = Self::load(path)? {
            return Ok(key);
        }
        let key = Self::generate()?;
        if let Some(dir) = path.parent() {
            files::private_dir(dir)?;
        }
        files::replace(path, &key.0.to_bytes())?;
        Ok(key)
    }

    /// Reads the key; `None` when there is no file.
    ///
    /// # Errors
    /// As [`Self::load_or_create`].
    pub fn load(path: &Path) -> Result<Option<Self>, PeersError> {
        let Some(bytes) = files::read(path, 32)? else {
            return Ok(None);
        };
        let meta = std::fs::metadata(path).map_err(|e| PeersError::file("stat", path, e))?;
        if meta.permissions().mode() & MODE_OTHERS != 0 {
            return Err(PeersError::KeyExposed(path.to_path_buf()));
        }
        let seed =
            <[u8; 32]>::try_from(bytes).map_err(|_| files::damaged(path, "a key has 32 bytes"))?;
        Ok(Some(Self::from_seed(seed)))
    }

    /// Generates a new key.
    ///
    /// # Errors
    /// Fails if the system's random source fails.
    pub fn generate() -> Result<Self, PeersError> {
        Ok(Self::from_seed(random()?))
    }

    /// Derives the key from a seed.
    #[must_use]
    pub fn from_seed(seed: [u8; 32]) -> Self {
        Self(SigningKey::from_bytes(&seed))
    }

    /// Returns the node id: the public key.
    #[must_use]
    pub fn node(&self) -> NodeId {
        NodeId(self.0.verifying_key().to_bytes())
    }

    /// Signs bytes.
    #[must_use]
    pub fn sign(&self, message: &[u8]) -> [u8; 64] {
        self.0.sign(message).to_bytes()
    }

    /// Returns the seed of another key, for the purpose `context`. The result reveals nothing of this key.
    #[must_use]
    pub fn derive_seed(&self, context: &str) -> [u8; 32] {
        blake3::derive_key(context, &self.seed())
    }

    /// The seed, for the transport.
    pub(crate) fn seed(&self) -> [u8; 32] {
        self.0.to_bytes()
    }
}

/// Returns whether `node` signed the message. Rejects weak keys and malleable signatures.
#[must_use]
pub fn verify(node: NodeId, message: &[u8], signature: &[u8]) -> bool {
    let check = || {
        VerifyingKey::from_bytes(&node.0)?
            .verify_strict(message, &Signature::from_slice(signature)?)
    };
    check().is_ok()
}

/// Bytes with their signature, as they are sent and stored. The domain keeps a signature from being
/// reused for another purpose.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SignedBytes {
    pub(crate) body: Vec<u8>,
    /// In halves, because serde encodes no array of more than 32 items.
    signature: [[u8; 32]; 2],
}

impl SignedBytes {
    pub(crate) fn sign(key: &NodeKey, domain: &[u8], body: Vec<u8>) -> Self {
        let whole = key.sign(&[domain, &body].concat());
        let mut signature = [[0; 32]; 2];
        signature.as_flattened_mut().copy_from_slice(&whole);
        Self { body, signature }
    }

    pub(crate) fn is_signed_by(&self, node: NodeId, domain: &[u8]) -> bool {
        let message = [domain, &self.body].concat();
        verify(node, &message, self.signature.as_flattened())
    }
}

/// Random bytes from the system.
pub(crate) fn random<const N: usize>() -> Result<[u8; N], PeersError> {
    let mut bytes = [0; N];
    let filled =
        getrandom::fill(&mut bytes).map_err(|error| std::io::Error::other(error.to_string()));
    filled.map_err(|error| PeersError::file("read", Path::new("/dev/urandom"), error))?;
    Ok(bytes)
}

/// Returns a random number below `below`, for jitter and sampling. Not for secrets.
pub(crate) fn random_below(below: u64) -> u64 {
    random::<8>().map_or(0, |b| u64::from_le_bytes(b) % below.max(1))
}

/// Removes and returns a random item.
pub(crate) fn take_random<T>(items: &mut Vec<T>) -> Option<T> {
    let at = usize::try_from(random_below(items.len() as u64)).ok()?;
    (at < items.len()).then(|| items.swap_remove(at))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_kept_and_must_be_private() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.key");
        let key = NodeKey::load_or_create(&path).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().len(), 32);
        let again = NodeKey::load_or_create(&path).unwrap();
        assert_eq!(again.node(), key.node());
        let sig = key.sign(b"x");
        assert!(verify(key.node(), b"x", &sig));
        assert!(!verify(key.node(), b"y", &sig));
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o640)).unwrap();
        let error = NodeKey::load_or_create(&path).unwrap_err();
        assert!(error.to_string().contains("chmod 600"), "{error}");
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o600)).unwrap();
        std::fs::write(&path, b"short").unwrap();
        assert!(NodeKey::load(&path).is_err());
    }
}
