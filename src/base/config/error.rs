//! What can be wrong with a configuration, and how to correct it.

use std::path::PathBuf;

use super::{PORT, list_keys};

/// An invalid configuration.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("configuration {} cannot be read: {source}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The file is not TOML, or a value is of the wrong type.
    #[error("configuration {}: {why}", path.display())]
    Syntax {
        /// The file.
        path: PathBuf,
        /// The parser's message.
        why: String,
    },
    /// The file has an unknown key.
    #[error("configuration {}: unknown key `{key}`", path.display())]
    UnknownKey {
        /// The file.
        path: PathBuf,
        /// The key.
        key: String,
        /// The most similar known key.
        nearest: Option<&'static str>,
    },
    /// The file holds a secret and is readable by other users.
    #[error("configuration {} holds a secret, a token or a ticket and can be read by other users", path.display())]
    OpenSecret {
        /// The file.
        path: PathBuf,
    },
    /// A value is invalid.
    #[error("{key} {value:?}: {why}")]
    Value {
        /// The key, as a flag.
        key: &'static str,
        /// The given value.
        value: String,
        /// The reason.
        why: String,
    },
    /// A value is invalid, and must not be repeated.
    #[error("{key}: {why}")]
    HiddenValue {
        /// The key, as a flag.
        key: &'static str,
        /// The reason.
        why: String,
    },
    /// A TLS certificate lacks the key, or the reverse.
    #[error("--{0} is given without --{1}")]
    HalfTls(&'static str, &'static str),
}

impl ConfigError {
    /// Returns a hint for fixing the error.
    #[must_use]
    pub fn hint(&self) -> Option<String> {
        match self {
            Self::UnknownKey { nearest, .. } => Some(match nearest {
                Some(key) => format!("did you mean `{key}`?"),
                None => format!("the keys are: {}", Vec::from_iter(list_keys()).join(", ")),
            }),
            Self::OpenSecret { path } => Some(format!("chmod 600 {}", path.display())),
            Self::HalfTls(..) => Some("give both: --tls-cert FILE --tls-key FILE (PEM)".to_owned()),
            Self::Value { key, .. } | Self::HiddenValue { key, .. } => match *key {
                "--secret" | "--secret-file" => Some(
                    "for a new cell, make one with: head -c 24 /dev/urandom | base64".to_owned(),
                ),
                "--ssh-listen" => Some("for example: --ssh-listen 0.0.0.0:2222".to_owned()),
                "--listen" => Some(format!("for example: --listen 0.0.0.0:{PORT}")),
                "--public-url" => Some("for example: --public-url https://example.org".to_owned()),
                "--trusted-proxy" => Some("for example: --trusted-proxy 10.0.0.0/24".to_owned()),
                "--memory-budget" => Some("for example: --memory-budget 256M".to_owned()),
                "--cache-size" => Some("for example: --cache-size 20G".to_owned()),
                "-o" => Some("for example: -o ro,noexec,noatime (cellfs mount --help)".to_owned()),
                _ => None,
            },
            _ => None,
        }
    }
}
