//! Certificate and key of the HTTP port, which follow their files while the node runs.
//!
//! Invariant: only a certificate with its matching key replaces the served pair, so a renewal may
//! write the two files one after the other.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cellfs_base::certificate::{CertificateState, CertificateValidity};
use cellfs_base::config::TlsFiles;
use cellfs_base::jobs::{self, Jobs};
use cellfs_base::sync::lock;
use cellfs_base::tasks;
use cellfs_base::text_file;
use cellfs_control::failure::{CommandError, CommandResult};
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::client::verify_server_name;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use tokio_rustls::rustls::sign::CertifiedKey;

use super::self_signed;

/// How often the files are read again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Loads a certificate chain and private key, once.
///
/// # Errors
/// Fails if the files are unreadable or do not match.
pub fn load(cert: &Path, key: &Path) -> CommandResult<Arc<ServerConfig>> {
    let cert = cert.to_owned();
    let key = key.to_owned();
    let files = TlsFiles {
        cert,
        key,
        is_self_signed: false,
        public_host: None,
    };
    PortCertificate::load(files)?.server_config()
}

/// The certificate that new connections get.
#[derive(Debug)]
pub struct PortCertificate {
    files: TlsFiles,
    served: Mutex<Arc<CertifiedKey>>,
}

impl PortCertificate {
    /// Reads the certificate and its key. A self-signed pair is made first if it is missing or unusable.
    pub fn load(files: TlsFiles) -> CommandResult<Arc<Self>> {
        if files.is_self_signed && !has_current_pair(&files) {
            self_signed::create(&files)?;
        }
        let chain = read_pem(&files.cert, "certificate", parse_chain)?;
        let served = Mutex::new(pair_with_key(chain, &files.key)?);
        Ok(Arc::new(Self { files, served }))
    }

    /// Returns the configuration of a TLS server that presents the current certificate.
    pub fn server_config(self: &Arc<Self>) -> CommandResult<Arc<ServerConfig>> {
        #[expect(
            deprecated,
            reason = "ring has no post-quantum key exchange, and iroh links it already"
        )]
        let builder = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()));
        let builder = builder
            .with_safe_default_protocol_versions()
            .map_err(CommandError::bug)?;
        let builder = builder.with_no_client_auth();
        Ok(Arc::new(builder.with_cert_resolver(self.clone())))
    }

    /// Starts the job that takes over renewed files and keeps the node's health informed.
    pub fn start_reloading(self: Arc<Self>, all: &Jobs, health: Arc<Mutex<CertificateState>>) {
        self.report(&health, None);
        all.spawn("certificate", move || {
            let this = self.clone();
            let health = health.clone();
            async move {
                loop {
                    tokio::time::sleep(RELOAD_INTERVAL).await;
                    jobs::note_run();
                    let reloading = this.clone();
                    let result = tasks::spawn_blocking(move || reloading.reload()).await;
                    let result = result.unwrap_or_else(|error| Err(CommandError::bug(error)));
                    this.report(&health, result.err().map(|failure| failure.what));
                }
            }
        });
    }

    /// Blocking.
    fn reload(&self) -> CommandResult<()> {
        if self.files.is_self_signed && !is_current(&self.files.cert) {
            self_signed::create(&self.files)?;
        }
        let chain = read_pem(&self.files.cert, "certificate", parse_chain)?;
        if chain != lock(&self.served).cert {
            let renewed = pair_with_key(chain, &self.files.key)?;
            *lock(&self.served) = renewed;
            tracing::info!("the HTTP port uses a new TLS certificate");
        }
        Ok(())
    }

    fn report(&self, health: &Mutex<CertificateState>, reload_failure: Option<String>) {
        let served = lock(&self.served).clone();
        *lock(health) = CertificateState {
            path: self.files.cert.clone(),
            validity: parse_validity(&served.cert),
            reload_failure,
        };
    }
}

impl ResolvesServerCert for PortCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(lock(&self.served).clone())
    }
}

/// Returns the period in which the first certificate of a chain is valid.
fn parse_validity(chain: &[CertificateDer<'_>]) -> Option<CertificateValidity> {
    let (_, certificate) = x509_parser::parse_x509_certificate(chain.first()?).ok()?;
    Some(CertificateValidity {
        first: certificate.validity().not_before.timestamp(),
        last: certificate.validity().not_after.timestamp(),
    })
}

/// Returns whether a self-signed certificate is readable, and is not due for its renewal.
fn is_current(cert: &Path) -> bool {
    let chain = read_pem(cert, "certificate", parse_chain).unwrap_or_default();
    parse_validity(&chain).is_some_and(self_signed::is_current)
}

fn has_current_pair(files: &TlsFiles) -> bool {
    let chain = read_pem(&files.cert, "certificate", parse_chain);
    let is_usable = |chain: Vec<_>| {
        files
            .public_host
            .iter()
            .all(|host| !lacks_name(&chain, host))
            && pair_with_key(chain, &files.key).is_ok()
    };
    is_current(&files.cert) && chain.is_ok_and(is_usable)
}

/// Returns whether a client would refuse a certificate for a host. No certificate can help with an invalid name.
fn lacks_name(chain: &[CertificateDer<'_>], host: &str) -> bool {
    let certificate = chain
        .first()
        .and_then(|der| ParsedCertificate::try_from(der).ok());
    let pair = certificate.zip(ServerName::try_from(host).ok());
    pair.is_some_and(|(certificate, name)| verify_server_name(&certificate, &name).is_err())
}

fn pair_with_key(
    chain: Vec<CertificateDer<'static>>,
    key: &Path,
) -> CommandResult<Arc<CertifiedKey>> {
    let key = read_pem(key, "private key", PrivateKeyDer::from_pem_slice)?;
    #[expect(
        deprecated,
        reason = "ring has no post-quantum key exchange, and iroh links it already"
    )]
    let pair = CertifiedKey::from_der(chain, key, &ring::default_provider());
    pair.map(Arc::new)
        .map_err(|e| tls_error(format!("the certificate and the key cannot be used: {e}")))
}

fn tls_error(what: String) -> CommandError {
    CommandError::failed(what).hint("--tls-cert takes a PEM chain, --tls-key the matching PEM key")
}

/// Parses a PEM file without the indentation that pasting adds.
pub(super) fn read_pem<T>(
    path: &Path,
    what: &str,
    parse: impl FnOnce(&[u8]) -> Result<T, pem::Error>,
) -> CommandResult<T> {
    let name = path.display();
    let text = text_file::read(path).map_err(|e| tls_error(format!("{name}: {e}")))?;
    let text: String = text.lines().flat_map(|line| [line.trim(), "\n"]).collect();
    parse(text.as_bytes()).map_err(|error| match error {
        pem::Error::NoItemsFound if text_file::is_undecoded(&text) => tls_error(format!(
            "{name} has no {what} in it, because it is not PEM in UTF-8"
        )),
        pem::Error::NoItemsFound => tls_error(format!("{name} has no {what} in it")),
        other => tls_error(format!("{name}: {other}")),
    })
}

pub(super) fn parse_chain(text: &[u8]) -> Result<Vec<CertificateDer<'static>>, pem::Error> {
    let chain: Vec<_> = CertificateDer::pem_slice_iter(text).collect::<Result<_, _>>()?;
    if chain.is_empty() {
        Err(pem::Error::NoItemsFound)
    } else {
        Ok(chain)
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    #[test]
    fn validity_is_read_in_both_time_formats() {
        let mut params = CertificateParams::default();
        params.not_before = date_time_ymd(1970, 1, 2);
        params.not_after = date_time_ymd(9999, 12, 31);
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        let der = certificate.der();
        let parse = |len: usize| parse_validity(&[der[..len].into()]);
        let expected = CertificateValidity {
            first: 86_400,
            last: 253_402_214_400,
        };
        assert_eq!(parse(der.len()), Some(expected));
        assert!((0..der.len()).all(|len| parse(len).is_none()));
    }
}
