//! The TOML file.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use clap::{Arg, Args};

use super::keys::{list_keys, nearest_key, rename_former_keys};
use super::{ConfigError, ConfigLayer, resolve_path};
use crate::{pasted, text_file};

impl ConfigLayer {
    /// Reads a configuration file.
    ///
    /// # Errors
    /// Fails if the file is unreadable, is not TOML, has an unknown key or exposes a secret.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        let path = resolve_path("--config", path.to_owned())?;
        let layer = Self::from_table(&path, read_table(&path)?)?;
        let metadata = path.metadata().map_err(|error| read_error(&path, error))?;
        if holds_secret(&layer) && metadata.mode() & 0o077 != 0 {
            return Err(ConfigError::OpenSecret { path });
        }
        Ok(layer)
    }

    /// Takes the settings that the file at `path` is to have.
    ///
    /// # Errors
    /// Fails if a key is unknown, or a value has the wrong type.
    pub fn from_table(path: &Path, mut table: toml::Table) -> Result<Self, ConfigError> {
        let flags = Self::augment_args(clap::Command::new("settings"));
        for (key, value) in &mut table {
            if list_keys().all(|known| known != key) {
                return Err(ConfigError::UnknownKey {
                    path: path.to_owned(),
                    key: key.clone(),
                    nearest: nearest_key(key),
                });
            }
            if value.to_string().contains(char::REPLACEMENT_CHARACTER) {
                let why = format!("the value of `{key}`: {}", text_file::UNKNOWN_ENCODING);
                return Err(syntax_error(path, &why));
            }
            let mut flags = flags.get_arguments();
            if let Some(flag) = flags.find(|flag| flag.get_long() == Some(key)) {
                normalize_value(flag, value);
            }
        }
        table.try_into().map_err(|error: toml::de::Error| {
            syntax_error(path, &error.to_string().trim_end().replace('\n', " "))
        })
    }
}

/// Reads a file of settings without checking its keys and values.
///
/// # Errors
/// Fails if the file is unreadable, or is not TOML.
pub fn read_table(path: &Path) -> Result<toml::Table, ConfigError> {
    let text = text_file::read(path).map_err(|error| read_error(path, error))?;
    let mut table = text
        .parse()
        .map_err(|error| syntax_error(path, &explain_syntax(&text, &error)))?;
    rename_former_keys(&mut table);
    Ok(table)
}

fn read_error(path: &Path, source: std::io::Error) -> ConfigError {
    let path = path.to_owned();
    ConfigError::Read { path, source }
}

fn syntax_error(path: &Path, why: &str) -> ConfigError {
    ConfigError::Syntax {
        path: path.to_owned(),
        why: pasted::redact(why),
    }
}

/// Describes a syntax error without quoting the line, which can contain a secret.
fn explain_syntax(text: &str, error: &toml::de::Error) -> String {
    let before = error.span().and_then(|span| text.get(..span.start));
    let index = before.unwrap_or_default().matches('\n').count();
    let line = text.lines().nth(index).unwrap_or_default();
    let advice = if text_file::is_undecoded(line) {
        text_file::UNKNOWN_ENCODING
    } else if line.contains(['“', '”', '„', '‘', '’']) {
        "replace the typographic quotes with plain quotes"
    } else if line.contains(['\u{a0}', '\u{200b}', '\u{202f}']) {
        "remove the non-breaking or invisible space"
    } else {
        "write each setting once, on one line: key = \"text\", key = 1 or key = true"
    };
    format!("line {}: {}; {advice}", index + 1, error.message())
}

/// Rewrites the spellings of a value that have one clear meaning.
fn normalize_value(flag: &Arg, value: &mut toml::Value) {
    let kind = flag.get_value_names().and_then(<[_]>::first);
    match (kind.map(|kind| kind.as_str()), &*value) {
        (Some("SIZE" | "DURATION" | "NAME" | "TEXT"), toml::Value::Integer(number)) => {
            *value = number.to_string().into();
        }
        (_, toml::Value::String(word)) if flag.is_ignore_case_set() => {
            *value = word.trim().to_lowercase().into();
        }
        _ => {}
    }
}

/// Returns whether the settings include a secret, a token or a ticket.
fn holds_secret(source: &ConfigLayer) -> bool {
    let is_ticket = |j: &str| j.starts_with(pasted::TICKET_PREFIX) || pasted::is_secret(j);
    let join = source.join.as_deref().unwrap_or_default();
    source.token.is_some() || source.secret.is_some() || join.iter().any(|join| is_ticket(join))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_bytes(bytes: &[u8]) -> Result<ConfigLayer, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        ConfigLayer::read(file.path()).map_err(|e| e.to_string())
    }

    #[test]
    fn a_file_saved_on_windows_gives_the_same_settings() {
        let plain = read_bytes(b"keep = 'pinned'\ncache-size = '65536'").unwrap();
        let text = "\u{feff}keep = 'Pinned'\r\n\r\ncache-size = 65536\r\n";
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(read_bytes(&utf16), Ok(plain));
        assert_eq!(read_bytes(b"# B\xfcro"), Ok(ConfigLayer::default()));
    }

    #[test]
    fn errors_name_the_cause_and_never_quote_a_secret() {
        for (bytes, cause) in [
            (&b"name = 'B\xfcro'"[..], "UTF-8"),
            ("token = “hidden”".as_bytes(), "typographic"),
            (b"\ntoken = 'hidden\nhidden'", "on one line"),
            (b"n\0a\0m\0e\0=\0'\0a\0'\0", "UTF-8"),
            (b"copies = 'two'", "`copies-before-drop`"),
            (
                b"copies = 2\ncopies-before-drop = 3",
                "unknown key `copies`",
            ),
            (b"join = 1", "a list of strings in `join`"),
            (b"tls-key = true", "a path in quotes in `tls-key`"),
        ] {
            let error = read_bytes(bytes).unwrap_err();
            assert!(
                error.contains(cause) && !error.contains("hidden"),
                "{error}"
            );
        }
    }

    #[test]
    fn a_former_key_is_the_present_one() {
        let layer = read_bytes(b"copies = 3").unwrap();
        assert_eq!(layer.copies_before_drop, Some(3));
    }
}
