//! Builds the HTTP client for git-lfs, with the proxies and certificates that git uses.
//!
//! Invariant: the client follows no redirect, and uses no proxy that git does not use.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use reqwest::{Client, ClientBuilder, NoProxy, Proxy, redirect};
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{WebPkiServerVerifier, verify_server_name};
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{
    self, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

type ConnectionSetupError = Box<dyn Error + Send + Sync>;

/// Returns a new client. Blocks, because it reads certificates.
pub(super) fn new_client() -> Result<Client, ConnectionSetupError> {
    // reqwest takes the provider of the process. An error means that one is installed already.
    #[expect(
        deprecated,
        reason = "ring has no post-quantum key exchange, and iroh links it already"
    )]
    let _ = ring::default_provider().install_default();
    if let Some(path) = std::env::var_os("GIT_SSL_CAINFO") {
        let listed = CertificateDer::pem_file_iter(path)?.collect::<Result<Vec<_>, _>>()?;
        return Ok(builder()?
            .tls_backend_preconfigured(trust_only(listed)?)
            .build()?);
    }
    // A machine without certificate authorities can still use plain HTTP.
    let without_authorities = builder()?.tls_certs_only([]);
    Ok(builder()?
        .build()
        .or_else(|_| without_authorities.build())?)
}

fn builder() -> reqwest::Result<ClientBuilder> {
    let first_set = |names: &[&str]| {
        let mut values = names.iter().filter_map(|name| std::env::var(name).ok());
        values.find(|value| !value.is_empty())
    };
    let mut builder = Client::builder()
        .user_agent(concat!(
            "git-lfs/3 (cellfs ",
            env!("CARGO_PKG_VERSION"),
            ")"
        ))
        .connect_timeout(CONNECT_TIMEOUT)
        .redirect(redirect::Policy::none())
        .no_proxy();
    let exempt = first_set(&["no_proxy", "NO_PROXY"]).unwrap_or_default();
    // For reqwest, `*` stands only for names and not for IP addresses.
    if exempt == "*" {
        return Ok(builder);
    }
    if let Some(url) = first_set(&["http_proxy", "all_proxy", "ALL_PROXY"]) {
        builder = builder.proxy(Proxy::http(url)?.no_proxy(NoProxy::from_string(&exempt)));
    }
    if let Some(url) = first_set(&["https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"]) {
        builder = builder.proxy(Proxy::https(url)?.no_proxy(NoProxy::from_string(&exempt)));
    }
    Ok(builder)
}

fn trust_only(listed: Vec<CertificateDer<'static>>) -> Result<ClientConfig, ConnectionSetupError> {
    #[expect(
        deprecated,
        reason = "ring has no post-quantum key exchange, and iroh links it already"
    )]
    let provider = Arc::new(ring::default_provider());
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(listed.iter().cloned());
    let chains = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider.clone());
    let chains = chains.build()?;
    Ok(ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(ListedCertificateVerifier { listed, chains }))
        .with_no_client_auth())
}

/// Accepts chains to the listed certificates, and the listed certificates themselves.
///
/// `openssl req -x509` marks a self-signed certificate as an authority. git accepts such a
/// certificate from a server, but webpki does not.
#[derive(Debug)]
struct ListedCertificateVerifier {
    listed: Vec<CertificateDer<'static>>,
    chains: Arc<WebPkiServerVerifier>,
}

impl ServerCertVerifier for ListedCertificateVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if self
            .listed
            .iter()
            .any(|listed| listed[..] == certificate[..])
        {
            verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
            return Ok(ServerCertVerified::assertion());
        }
        self.chains
            .verify_server_cert(certificate, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chains
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chains
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}
