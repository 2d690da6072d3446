//! SHA-256 with the fastest implementation for the processor.
//!
//! `ring` chooses at run time between the SHA instructions and AVX, SSSE3 or NEON assembly. The
//! portable fallback of the `sha2` crate is several times slower than that assembly.

use std::fmt;

use ring::digest::{Context, SHA256};

/// An incremental SHA-256 computation. A clone continues from the same position.
#[derive(Clone)]
pub struct Sha256Hasher(Context);

impl Default for Sha256Hasher {
    fn default() -> Self {
        Self(Context::new(&SHA256))
    }
}

impl fmt::Debug for Sha256Hasher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sha256Hasher").finish_non_exhaustive()
    }
}

impl Sha256Hasher {
    /// Appends bytes to the message.
    pub fn update(&mut self, bytes: impl AsRef<[u8]>) {
        self.0.update(bytes.as_ref());
    }

    /// Returns the digest of the message.
    #[must_use]
    pub fn finish(self) -> [u8; 32] {
        let mut digest = [0; 32];
        digest.copy_from_slice(self.0.finish().as_ref());
        digest
    }
}
