//! The forms that lists and paths have in a table of settings and on a command line. Pure.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::builder::{OsStringValueParser, TypedValueParser};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a string or a list of strings")]
enum ListForm {
    One(String),
    Many(Vec<String>),
}

/// Reads `key = "a"` as well as `key = ["a", "b"]`.
pub(super) fn one_or_many<'de, D: Deserializer<'de>>(
    from: D,
) -> Result<Option<Vec<String>>, D::Error> {
    Ok(Some(match ListForm::deserialize(from)? {
        ListForm::One(item) => vec![item],
        ListForm::Many(items) => items,
    }))
}

/// Parses a path that switches its setting off if it is empty.
pub(super) fn possibly_empty_path() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().map(PathBuf::from)
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a path in quotes")]
enum PathForm {
    Text(PathBuf),
    Bytes(OsString),
}

/// Lets the path of a flag pass through a table even if it is not UTF-8, as TOML's strings are.
pub(super) mod any_path {
    use super::{Deserialize, Deserializer, PathBuf, PathForm, Serialize, Serializer};

    pub(in crate::config) fn serialize<S: Serializer>(
        path: &Option<PathBuf>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        path.as_ref().map(|path| path.as_os_str()).serialize(to)
    }

    pub(in crate::config) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<PathBuf>, D::Error> {
        Ok(Some(match PathForm::deserialize(from)? {
            PathForm::Text(path) => path,
            PathForm::Bytes(bytes) => bytes.into(),
        }))
    }
}
