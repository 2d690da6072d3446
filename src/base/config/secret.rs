//! The cell's shared secret, given as text or in a file.

use std::path::Path;

use super::{ConfigError, ConfigLayer, read_named_file};
use crate::cell_secret::CellSecret;

pub(super) fn parse(layer: &ConfigLayer) -> Result<Option<CellSecret>, ConfigError> {
    let (key, parsed) = match (&layer.secret, &layer.secret_file) {
        (None, None) => return Ok(None),
        (Some(_), Some(_)) => ("--secret", Err("give either this or --secret-file")),
        (Some(text), None) => ("--secret", CellSecret::parse(&text.0)),
        (None, Some(path)) => {
            // The secret itself may have been given in place of its file.
            let text = read_named_file("--secret-file", path).map_err(|error| match error {
                ConfigError::Value { key, why, .. } if path.parent() == Some(Path::new("")) => {
                    ConfigError::HiddenValue { key, why }
                }
                error => error,
            })?;
            ("--secret-file", CellSecret::parse(&text))
        }
    };
    let invalid = |why: &str| ConfigError::HiddenValue {
        key,
        why: why.to_owned(),
    };
    parsed.map(Some).map_err(invalid)
}
