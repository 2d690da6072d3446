//! The cell's shared secret, given as text or in a file.

use std::path::Path;

use super::{ConfigError, ConfigLayer, parse_named_file};
use crate::cell_secret::CellSecret;

pub(super) fn parse(layer: &ConfigLayer) -> Result<Option<CellSecret>, ConfigError> {
    let hide_value = |key, why: &str| {
        let why = why.to_owned();
        ConfigError::HiddenValue { key, why }
    };
    let secret = match (&layer.secret, &layer.secret_file) {
        (None, None) => return Ok(None),
        (Some(_), Some(_)) => Err(hide_value("--secret", "give either this or --secret-file")),
        (Some(text), None) => CellSecret::parse(&text.0).map_err(|why| hide_value("--secret", why)),
        // The secret itself may have been given in place of its file.
        (None, Some(path)) if path.parent() == Some(Path::new("")) && !path.exists() => {
            Err(hide_value("--secret-file", "there is no such file"))
        }
        (None, Some(path)) => parse_named_file("--secret-file", path, CellSecret::parse),
    };
    secret.map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "correct horse battery café";

    fn parse_file(bytes: &[u8]) -> Result<Option<CellSecret>, String> {
        let file = tempfile::NamedTempFile::with_suffix(".secret").unwrap();
        std::fs::write(&file, bytes).unwrap();
        let layer = ConfigLayer {
            secret_file: Some(file.path().to_owned()),
            ..ConfigLayer::default()
        };
        parse(&layer).map_err(|error| error.to_string())
    }

    #[test]
    fn a_file_gives_the_typed_secret_or_an_error_with_its_name() {
        let marked = format!("\u{feff}{SECRET}\r\n");
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [SECRET.as_bytes(), marked.as_bytes(), &utf16] {
            assert_eq!(parse_file(bytes), Ok(CellSecret::parse(SECRET).ok()));
        }

        for (bytes, cause) in [
            (&utf16[2..], "save the file as UTF-8"),
            (b"correct horse battery caf\xe9", "save the file as UTF-8"),
            (b"correct horse battery staple\x1a", "control characters"),
        ] {
            let error = parse_file(bytes).unwrap_err();
            assert!(
                error.contains(".secret") && error.contains(cause),
                "{error}"
            );
            assert!(!error.contains("horse"), "{error}");
        }
    }
}
