//! Certificate and key of the HTTP port.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{self, ServerConfig};

use crate::base::text_file;
use crate::control::failure::CommandError;

/// Error from loading the TLS configuration.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A file cannot be read, or is not PEM.
    #[error("{}: {source}", path.display())]
    Read {
        /// The file path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A file lacks the expected PEM item.
    #[error("{} has no {what} in it", path.display())]
    Empty {
        /// The file path.
        path: PathBuf,
        /// The expected item.
        what: &'static str,
    },
    /// The certificate and key are mismatched or unsupported.
    #[error("the certificate and the key cannot be used: {0}")]
    Unusable(#[from] rustls::Error),
}

impl TlsError {
    fn from_pem(path: &Path, what: &'static str, e: pem::Error) -> Self {
        let path = path.to_owned();
        match e {
            pem::Error::NoItemsFound => Self::Empty { path, what },
            pem::Error::Io(source) => Self::Read { path, source },
            other => Self::Read {
                path,
                source: io::Error::other(other.to_string()),
            },
        }
    }
}

impl From<TlsError> for CommandError {
    fn from(e: TlsError) -> Self {
        Self::failed(&e).hint("--tls-cert takes a PEM chain, --tls-key the matching PEM key")
    }
}

/// Loads a certificate chain and private key.
///
/// # Errors
/// Fails if the files are unreadable or do not match.
pub fn load(cert: &Path, key: &Path) -> Result<Arc<ServerConfig>, TlsError> {
    let chain = certificates(cert)?;
    let key = private_key(key)?;
    let config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(chain, key)?;
    Ok(Arc::new(config))
}

/// Reads a PEM file in any common encoding, and removes the indentation that pasting adds.
fn read_pem(path: &Path) -> Result<String, TlsError> {
    let text = text_file::read(path).map_err(|source| TlsError::Read {
        path: path.to_owned(),
        source,
    })?;
    Ok(text.lines().flat_map(|line| [line.trim(), "\n"]).collect())
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let what = "certificate";
    let chain: Vec<_> = CertificateDer::pem_slice_iter(read_pem(path)?.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(|e| TlsError::from_pem(path, what, e))?;
    if chain.is_empty() {
        return Err(TlsError::from_pem(path, what, pem::Error::NoItemsFound));
    }
    Ok(chain)
}

fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    PrivateKeyDer::from_pem_slice(read_pem(path)?.as_bytes())
        .map_err(|e| TlsError::from_pem(path, "private key", e))
}
