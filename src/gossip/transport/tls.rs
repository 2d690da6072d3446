//! Mutual TLS 1.3 with ed25519 keys as raw public keys (RFC 7250).
//!
//! Invariant: every handshake proves and authorizes the peer's key. Session resumption is disabled.
//! Callers: the socket transport, and the TCP connections of a cell.

use std::sync::Arc;
use std::{fmt, io};

use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use tokio_rustls::rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, ring, verify_tls13_signature_with_raw_key,
};
use tokio_rustls::rustls::pki_types::{
    CertificateDer, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime,
};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::server::{AlwaysResolvesServerRawPublicKeys, NoServerSessionStorage};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::{
    self, CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName,
    PeerIncompatible, ServerConfig, SignatureScheme, version,
};

/// The PKCS #8 prefix of a 32-byte ed25519 seed.
const SEED_HEAD: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];
/// The `SubjectPublicKeyInfo` prefix of a 32-byte ed25519 key.
const KEY_HEAD: [u8; 12] = [
    0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00,
];

/// A key pair for both ends of TLS connections.
#[derive(Debug)]
pub struct TlsIdentity {
    key: Arc<CertifiedKey>,
    provider: Arc<CryptoProvider>,
}

impl TlsIdentity {
    /// Creates the identity with an ed25519 seed.
    pub fn new(seed: &[u8; 32]) -> io::Result<Self> {
        #[expect(
            deprecated,
            reason = "ring has no post-quantum key exchange, and iroh links it already"
        )]
        let mut provider = ring::default_provider();
        // List the fastest cipher first, since a few connections carry the entire large-file
        // traffic.
        provider.cipher_suites = vec![
            ring::cipher_suite::TLS13_AES_128_GCM_SHA256,
            ring::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
        ];
        let seed = PrivatePkcs8KeyDer::from([&SEED_HEAD[..], seed].concat());
        let signing = ring::sign::any_eddsa_type(&seed).map_err(io::Error::other)?;
        let unknown = || io::Error::other("the key has no public part");
        let public_key = CertificateDer::from(signing.public_key().ok_or_else(unknown)?.to_vec());
        Ok(Self {
            key: Arc::new(CertifiedKey::new(vec![public_key], signing)),
            provider: Arc::new(provider),
        })
    }

    pub(crate) fn public_key(&self) -> Option<[u8; 32]> {
        raw_key_of(self.key.cert.first()?)
    }

    /// Builds a client configuration that accepts only the key `to`.
    pub fn client(&self, alpn: &[u8], to: [u8; 32]) -> io::Result<ClientConfig> {
        let own_key = AlwaysResolvesClientRawPublicKeys::new(self.key.clone());
        let mut config = ClientConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&version::TLS13])
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self.verifier(move |key| key == to)))
            .with_client_cert_resolver(Arc::new(own_key));
        config.alpn_protocols = vec![alpn.to_vec()];
        config.resumption = Resumption::disabled();
        config.enable_sni = false;
        Ok(config)
    }

    /// Builds a server configuration that accepts the keys approved by `is_allowed`.
    pub fn server(
        &self,
        alpn: &[u8],
        is_allowed: impl Fn([u8; 32]) -> bool + Send + Sync + 'static,
    ) -> io::Result<ServerConfig> {
        let own_key = AlwaysResolvesServerRawPublicKeys::new(self.key.clone());
        let mut config = ServerConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&version::TLS13])
            .map_err(io::Error::other)?
            .with_client_cert_verifier(Arc::new(self.verifier(is_allowed)))
            .with_cert_resolver(Arc::new(own_key));
        config.alpn_protocols = vec![alpn.to_vec()];
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    fn verifier(
        &self,
        is_allowed: impl Fn([u8; 32]) -> bool + Send + Sync + 'static,
    ) -> NodeKeyVerifier {
        NodeKeyVerifier {
            algorithms: self.provider.signature_verification_algorithms,
            is_allowed: Box::new(is_allowed),
        }
    }
}

/// Returns the key that the other end of a connection has proved.
pub fn peer_key(connection: &rustls::CommonState) -> Option<[u8; 32]> {
    raw_key_of(connection.peer_certificates()?.first()?)
}

/// Extracts the ed25519 key from a raw public key.
fn raw_key_of(public_key: &CertificateDer<'_>) -> Option<[u8; 32]> {
    public_key.strip_prefix(&KEY_HEAD)?.try_into().ok()
}

/// Accepts the raw public keys of allowed nodes.
struct NodeKeyVerifier {
    algorithms: WebPkiSupportedAlgorithms,
    is_allowed: Box<dyn Fn([u8; 32]) -> bool + Send + Sync>,
}

impl fmt::Debug for NodeKeyVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeKeyVerifier").finish_non_exhaustive()
    }
}

impl NodeKeyVerifier {
    fn check_key(
        &self,
        key: &CertificateDer<'_>,
        more: &[CertificateDer<'_>],
    ) -> Result<(), rustls::Error> {
        match raw_key_of(key) {
            Some(key) if more.is_empty() && (self.is_allowed)(key) => Ok(()),
            _ => Err(CertificateError::ApplicationVerificationFailure.into()),
        }
    }

    fn verify_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let key = SubjectPublicKeyInfoDer::from(key.as_ref());
        verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
    }
}

impl ServerCertVerifier for NodeKeyVerifier {
    fn verify_server_cert(
        &self,
        key: &CertificateDer<'_>,
        more: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.check_key(key, more)
            .map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(PeerIncompatible::Tls12NotOfferedOrEnabled.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verify_signature(message, key, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

impl ClientCertVerifier for NodeKeyVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        key: &CertificateDer<'_>,
        more: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.check_key(key, more)
            .map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(PeerIncompatible::Tls12NotOfferedOrEnabled.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verify_signature(message, key, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}
