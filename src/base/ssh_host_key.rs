//! The private keys by which an SSH server proves its identity. Pure.

use std::fmt;

use russh::keys::ssh_encoding::Encode;
use russh::keys::ssh_key::private::{EcdsaKeypair, Ed25519Keypair};
use russh::keys::{Algorithm, PrivateKey};

use crate::ssh_key::fingerprint;

use crate::text_file;

/// A server's main key.
#[derive(Clone, PartialEq, Eq)]
pub struct SshHostKey(PrivateKey);

// Not derived, so that no secret reaches a log.
impl fmt::Debug for SshHostKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&fingerprint(self.0.public_key()))
    }
}

impl SshHostKey {
    /// Returns the Ed25519 key of a seed.
    #[must_use]
    pub fn from_seed(seed: &[u8; 32]) -> Self {
        Self(Ed25519Keypair::from_seed(seed).into())
    }

    /// Parses a private key as `ssh-keygen` writes it.
    ///
    /// # Errors
    /// Says what is wrong, without repeating the text.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text_file::is_undecoded(text) {
            return Err(text_file::UNKNOWN_ENCODING.to_owned());
        }
        let advice = "make one with: ssh-keygen -t ed25519 -N '' -f FILE";
        let key = PrivateKey::from_openssh(text.trim())
            .map_err(|_| format!("this is no private key in the form of OpenSSH; {advice}"))?;
        match key.algorithm() {
            _ if key.is_encrypted() => Err(format!("the key has a passphrase; {advice}")),
            Algorithm::Ed25519 | Algorithm::Ecdsa { .. } | Algorithm::Rsa { .. } => Ok(Self(key)),
            _ => Err(format!("the key is not Ed25519, ECDSA or RSA; {advice}")),
        }
    }

    /// Returns the key itself.
    #[must_use]
    pub fn main_key(&self) -> &PrivateKey {
        &self.0
    }

    /// Returns the key for clients without Ed25519. It follows from the main key, so servers that share one share both.
    #[must_use]
    pub fn ecdsa_key(&self) -> PrivateKey {
        if self.0.algorithm().is_ecdsa() {
            return self.0.clone();
        }
        let secret = self.0.key_data().encode_vec();
        let mut seed = secret.expect("a key is short enough to encode");
        // One in four billion seeds lies outside the curve's range.
        let private = loop {
            seed = blake3::derive_key("cellfs 2026 ssh ecdsa host key v1", &seed).to_vec();
            if let Ok(private) = p256::SecretKey::from_slice(&seed) {
                break private;
            }
        };
        let public = private.public_key().into();
        let private = private.into();
        EcdsaKeypair::NistP256 { public, private }.into()
    }
}
