//! Certificate and key of the HTTP port.

use std::path::Path;
use std::sync::Arc;

use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::base::text_file;
use crate::control::failure::{CommandError, CommandResult};

/// Loads a certificate chain and private key.
///
/// # Errors
/// Fails if the files are unreadable or do not match.
pub fn load(cert: &Path, key: &Path) -> CommandResult<Arc<ServerConfig>> {
    let chain = read_pem(cert, "certificate", parse_chain)?;
    let key = read_pem(key, "private key", PrivateKeyDer::from_pem_slice)?;
    let config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
        .map_err(|e| tls_error(format!("the certificate and the key cannot be used: {e}")))?;
    Ok(Arc::new(config))
}

fn tls_error(what: String) -> CommandError {
    CommandError::failed(what).hint("--tls-cert takes a PEM chain, --tls-key the matching PEM key")
}

/// Parses a PEM file in any common encoding, without the indentation that pasting adds.
fn read_pem<T>(
    path: &Path,
    what: &str,
    parse: impl FnOnce(&[u8]) -> Result<T, pem::Error>,
) -> CommandResult<T> {
    let name = path.display();
    let text = text_file::read(path).map_err(|e| tls_error(format!("{name}: {e}")))?;
    let text: String = text.lines().flat_map(|line| [line.trim(), "\n"]).collect();
    parse(text.as_bytes()).map_err(|error| match error {
        pem::Error::NoItemsFound => tls_error(format!("{name} has no {what} in it")),
        other => tls_error(format!("{name}: {other}")),
    })
}

fn parse_chain(text: &[u8]) -> Result<Vec<CertificateDer<'static>>, pem::Error> {
    let chain: Vec<_> = CertificateDer::pem_slice_iter(text).collect::<Result<_, _>>()?;
    match chain.is_empty() {
        true => Err(pem::Error::NoItemsFound),
        false => Ok(chain),
    }
}
