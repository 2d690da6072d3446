//! Makes the certificate of `--tls-self-signed`.
//!
//! The certificate stays until shortly before its expiry, also when the machine's addresses change,
//! because every browser asks again about a new one. Only a new host in the public URL replaces it.

use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use cellfs_base::certificate::CertificateValidity;
use cellfs_base::config::TlsFiles;
use cellfs_base::{clock, durable};
use cellfs_control::failure::{CommandError, CommandResult};
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair};

use super::tls::{parse_chain, read_pem};

const DAY_S: u64 = 86_400;
/// Apple's systems do not trust a certificate that is valid for more than 825 days.
const LIFETIME_S: u64 = 800 * DAY_S;
/// The renewal comes before the health would warn of the expiry.
const RENEWAL_S: i64 = 30 * 86_400;

/// Returns whether a certificate is valid, and needs no renewal yet.
pub(super) fn is_current(validity: CertificateValidity) -> bool {
    let now = clock::now_ns() / 1_000_000_000;
    (validity.first..validity.last - RENEWAL_S).contains(&now)
}

/// Writes a new key and a certificate for the public URL and the machine's present addresses. Blocking.
pub(super) fn create(files: &TlsFiles) -> CommandResult<()> {
    let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    let mut names = vec!["localhost".to_owned()];
    // A certificate has no names with a final dot.
    names.extend(
        files
            .public_host
            .iter()
            .map(|host| host.trim_end_matches('.').to_owned()),
    );
    names.extend(interfaces.iter().map(|found| found.ip().to_string()));
    let mut params = CertificateParams::new(names).map_err(CommandError::bug)?;
    params.distinguished_name.push(DnType::CommonName, "cellfs");
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    // The clock of a client may be behind.
    let first = UNIX_EPOCH + Duration::from_secs((clock::now_ms() / 1000).saturating_sub(DAY_S));
    params.not_before = first.into();
    params.not_after = (first + Duration::from_secs(LIFETIME_S)).into();
    let key = KeyPair::generate().map_err(CommandError::bug)?;
    let certificate = params.self_signed(&key).map_err(CommandError::bug)?;

    let write = |path: &Path, text: String, mode| {
        durable::replace(path, text.as_bytes(), mode).map_err(|error| {
            CommandError::failed(format!("cannot write {}: {error}", path.display()))
        })
    };
    write(&files.key, key.serialize_pem(), 0o600)?;
    write(&files.cert, certificate.pem(), 0o644)?;
    tracing::info!("the node has made a TLS certificate for itself");
    Ok(())
}

/// Returns the SHA-256 of the certificate in a file, which browsers show as its fingerprint. Blocking.
pub fn certificate_fingerprint(path: &Path) -> Option<String> {
    let chain = read_pem(path, "certificate", parse_chain).ok()?;
    let digest = ring::digest::digest(&ring::digest::SHA256, chain.first()?);
    Some(data_encoding::HEXLOWER.encode(digest.as_ref()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PortCertificate;

    #[test]
    fn certificate_stays_until_its_files_are_unusable() {
        let dir = tempfile::tempdir().unwrap();
        let files = TlsFiles {
            cert: dir.path().join("cert"),
            key: dir.path().join("key"),
            is_self_signed: true,
            public_host: Some("nas.example".to_owned()),
        };
        let start = || {
            PortCertificate::load(files.clone()).unwrap();
            certificate_fingerprint(&files.cert).unwrap()
        };
        let mut known = start();
        assert_eq!(start(), known);
        for (host, stays) in [
            ("127.0.0.1", true),
            ("NAS.example", true),
            ("other.example", false),
        ] {
            let public_host = Some(host.to_owned());
            PortCertificate::load(TlsFiles {
                public_host,
                ..files.clone()
            })
            .unwrap();
            assert_eq!(
                certificate_fingerprint(&files.cert).unwrap() == known,
                stays,
                "{host}"
            );
        }
        for (path, content) in [
            (&files.cert, "damaged".to_owned()),
            (&files.key, String::new()),
            (&files.key, KeyPair::generate().unwrap().serialize_pem()),
        ] {
            std::fs::write(path, content).unwrap();
            assert_ne!(std::mem::replace(&mut known, start()), known);
        }
    }

    #[test]
    fn certificate_is_renewed_before_its_expiry_and_after_a_jump_of_the_clock() {
        let now = clock::now_ns() / 1_000_000_000;
        let from_now = |first, last| CertificateValidity {
            first: now + first,
            last: now + last,
        };
        assert!(is_current(from_now(-9, 2 * RENEWAL_S)));
        assert!(!is_current(from_now(-9, RENEWAL_S)));
        assert!(!is_current(from_now(RENEWAL_S, 9 * RENEWAL_S)));
    }
}
