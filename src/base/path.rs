//! Paths within a volume, with JSON serialization.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::name::{EntryName, InvalidName};

/// A path relative to the volume root, without leading or trailing slash. Empty for the root.
///
/// Serializes as a string, or as a byte array if the path is not UTF-8.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct VolumePath(Vec<u8>);

impl VolumePath {
    /// The root of a volume.
    pub const ROOT: &Self = &Self(Vec::new());

    /// Parses a path, dropping `.` components and leading, trailing and repeated slashes.
    ///
    /// # Errors
    /// Fails if a component is not a valid name.
    pub fn new(bytes: &[u8]) -> Result<Self, InvalidName> {
        let mut path = Self::default();
        for part in bytes.split(|b| *b == b'/') {
            if !matches!(part, b"" | b".") {
                path.push(&EntryName::new(part)?);
            }
        }
        Ok(path)
    }

    /// Builds a path from components.
    #[must_use]
    pub fn from_names(names: &[EntryName]) -> Self {
        let mut path = Self::default();
        for n in names {
            path.push(n);
        }
        path
    }

    fn push(&mut self, name: &EntryName) {
        if !self.0.is_empty() {
            self.0.push(b'/');
        }
        self.0.extend_from_slice(name.as_bytes());
    }

    /// Returns the path with `name` appended.
    #[must_use]
    pub fn join(&self, name: &EntryName) -> Self {
        let mut path = self.clone();
        path.push(name);
        path
    }

    /// Returns the directory above and the last name, or `None` for the root.
    #[must_use]
    pub fn split_last(&self) -> Option<(Self, EntryName)> {
        let mut names = self.names();
        let name = names.pop()?;
        Some((Self::from_names(&names), name))
    }

    /// Returns the directory above. The root is its own parent.
    #[must_use]
    pub fn parent(&self) -> Self {
        self.split_last().map(|(dir, _)| dir).unwrap_or_default()
    }

    /// Returns the path as bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns whether the path is the volume root.
    #[must_use]
    pub fn is_root(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the path is `ancestor` or lies below `ancestor`.
    #[must_use]
    pub fn starts_with(&self, ancestor: &Self) -> bool {
        let rest = self.0.strip_prefix(ancestor.0.as_slice());
        ancestor.is_root() || matches!(rest, Some([] | [b'/', ..]))
    }

    /// Returns the path quoted for a shell.
    #[must_use]
    pub fn for_shell(&self) -> String {
        shell_quote(&self.0)
    }

    /// Returns the path components.
    #[must_use]
    pub fn names(&self) -> Vec<EntryName> {
        let parts = self.0.split(|b| *b == b'/');
        parts.filter_map(|p| EntryName::new(p).ok()).collect()
    }
}

/// Quotes a path of the machine for a shell.
#[must_use]
pub fn quote_for_shell(path: &std::path::Path) -> String {
    shell_quote(path.components().as_path().as_os_str().as_encoded_bytes())
}

/// Quotes `path` as a single shell argument.
fn shell_quote(path: &[u8]) -> String {
    let plain = |b: &u8| b.is_ascii_alphanumeric() || b"/._-+:@%,=".contains(b);
    if !path.is_empty() && path.iter().all(plain) && !path.starts_with(b"-") {
        return String::from_utf8_lossy(path).into_owned();
    }
    match std::str::from_utf8(path) {
        Ok(text) if !text.contains(char::is_control) => {
            let text = text.replace('\'', r"'\''");
            let here = if text.starts_with('-') { "./" } else { "" };
            format!("'{here}{text}'")
        }
        _ => {
            let mut out = "$'".to_owned();
            for b in path {
                match b {
                    b'\'' | b'\\' => out.extend(['\\', char::from(*b)]),
                    0x20..0x7f => out.push(char::from(*b)),
                    b => out += &format!("\\x{b:02x}"),
                }
            }
            out.push('\'');
            out
        }
    }
}

impl fmt::Display for VolumePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.0))
    }
}

impl fmt::Debug for VolumePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", String::from_utf8_lossy(&self.0))
    }
}

impl Serialize for VolumePath {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        match std::str::from_utf8(&self.0) {
            Ok(text) => s.serialize_str(text),
            Err(_) => self.0.serialize(s),
        }
    }
}

impl<'de> Deserialize<'de> for VolumePath {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum SerializedPath {
            Text(String),
            Bytes(Vec<u8>),
        }
        let bytes = match SerializedPath::deserialize(d)? {
            SerializedPath::Text(t) => t.into_bytes(),
            SerializedPath::Bytes(b) => b,
        };
        Self::new(&bytes).map_err(serde::de::Error::custom)
    }
}

/// Returns the names of a path. The empty path has none.
pub fn components(path: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/')
        .filter(|name| !name.is_empty())
}

/// Joins two paths, either of which may be empty.
pub fn join_paths(first: &[u8], second: &[u8]) -> Vec<u8> {
    if first.is_empty() || second.is_empty() {
        return [first, second].concat();
    }
    [first, b"/", second].concat()
}

/// Returns the rest of a path that lies below the directory `dir`.
pub fn strip_directory<'a>(path: &'a [u8], dir: &[u8]) -> Option<&'a [u8]> {
    if dir.is_empty() {
        return Some(path);
    }
    path.strip_prefix(dir)?.strip_prefix(b"/")
}

/// Splits a path into its directory and its last name.
pub fn split_last_name(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(slash) => (&path[..slash], &path[slash + 1..]),
        None => (&[], path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_serialize_as_text_or_bytes() {
        for (given, json) in [
            (&b"/a//b/./c/"[..], "\"a/b/c\""),
            (b"", "\"\""),
            (b"\xff/x", "[255,47,120]"),
        ] {
            let path = VolumePath::new(given).expect("a path");
            assert_eq!(serde_json::to_string(&path).expect("json"), json);
            let back: VolumePath = serde_json::from_str(json).expect("json");
            assert_eq!(back, path);
            assert_eq!(VolumePath::from_names(&path.names()), path);
        }
        assert!(VolumePath::new(b"a/../b").is_err());
        assert!(serde_json::from_str::<VolumePath>("\"a\\u0000\"").is_err());
    }

    #[test]
    fn a_path_splits_into_its_parent_and_its_name() {
        for (given, parent, name) in [
            ("a/b/c", "a/b", Some("c")),
            ("a", "", Some("a")),
            ("", "", None),
        ] {
            let path = VolumePath::new(given.as_bytes()).expect("a path");
            assert_eq!(path.parent().to_string(), parent);
            let last = path.split_last().map(|(_, name)| name.to_string());
            assert_eq!(last.as_deref(), name);
        }
    }

    #[test]
    fn commands_can_be_pasted_into_a_shell() {
        for (path, word) in [
            (&b"a/b.txt"[..], "a/b.txt"),
            (b"a b", "'a b'"),
            (b"it's", r"'it'\''s'"),
            (b"-x", "'./-x'"),
            (b"", "''"),
            (b"\xff'\n", r"$'\xff\'\x0a'"),
        ] {
            assert_eq!(shell_quote(path), word);
            if !path.is_empty() && !path.starts_with(b"-") {
                let out = std::process::Command::new("bash")
                    .args(["-c", &format!("printf %s {word}")])
                    .output()
                    .expect("a shell");
                assert_eq!(out.stdout, path);
            }
        }
    }
}
