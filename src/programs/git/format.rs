//! Reads the format of a repository from its `config`, and decides whether cellfs knows it.
//!
//! The rules are those of `gitrepository-layout(5)` for `core.repositoryFormatVersion`. A program
//! that does not know an extension must not change the repository. Pure. Threads: any.

use bstr::ByteSlice;

use super::config::GitConfig;
use super::object_ids::GitObjectFormat;

pub(crate) const CONFIG: &[u8] = b"config";

/// What a `config` says about the files of its repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RepositoryFormat {
    pub(super) objects: GitObjectFormat,
    pub(super) is_reftable: bool,
    /// git compares the executable bit of a working file with the index.
    pub(super) has_file_modes: bool,
}

impl RepositoryFormat {
    /// Takes git's defaults for what the text does not say.
    pub(super) fn parse(config: &[u8]) -> Self {
        let config = GitConfig::parse(config).unwrap_or_default();
        let has_extensions = config.value("core", "repositoryformatversion").is_some();
        let extension = |name| config.value("extensions", name).filter(|_| has_extensions);
        let file_modes = config.value("core", "filemode").unwrap_or(b"true");
        let file_modes = file_modes.to_ascii_lowercase();
        Self {
            objects: match extension("objectformat") {
                Some(b"sha256") => GitObjectFormat::Sha256,
                _ => GitObjectFormat::Sha1,
            },
            is_reftable: extension("refstorage") == Some(b"reftable"),
            has_file_modes: !matches!(&file_modes[..], b"" | b"0" | b"false" | b"no" | b"off"),
        }
    }
}

/// Returns whether the text of a git directory's `config` names a version or an extension that
/// cellfs does not know. A text with a syntax error may name anything, and an empty one names nothing.
pub(crate) fn names_unknown_format(config: &[u8]) -> bool {
    !GitConfig::parse(config).is_some_and(|config| is_known(&config))
}

/// Returns whether concurrent versions of a `config` name different hash functions, so that no repository has the objects of all.
pub(crate) fn name_different_hashes<'a>(configs: impl Iterator<Item = &'a [u8]>) -> bool {
    let formats = Vec::from_iter(configs.map(|config| RepositoryFormat::parse(config).objects));
    formats.iter().any(|format| *format != formats[0])
}

fn is_known(config: &GitConfig) -> bool {
    // Without a version, git ignores all extensions.
    let Some(version) = config.value("core", "repositoryformatversion") else {
        return true;
    };
    let Ok(version @ (0 | 1)) = version.to_str_lossy().parse::<u8>() else {
        return false;
    };

    config.variables().all(|(section, line)| {
        if section != b"extensions" {
            return version == 0 || !section.starts_with(b"extensions.");
        }
        let value = line.value.as_deref().unwrap_or_default();
        match line.name.as_slice() {
            b"noop" | b"partialclone" | b"preciousobjects" | b"worktreeconfig" => true,
            // git refuses the following extensions in version 0, and ignores all others there.
            b"noop-v1" | b"relativeworktrees" => version == 1,
            b"objectformat" => version == 1 && matches!(value, b"sha1" | b"sha256"),
            b"refstorage" => version == 1 && matches!(value, b"files" | b"reftable"),
            b"compatobjectformat" => false,
            _ => version == 0,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_unknown(version: &str, extensions: &str) -> bool {
        let text =
            format!("[core]\n\trepositoryFormatVersion = {version}\n[Extensions]\n{extensions}\n");
        names_unknown_format(text.as_bytes())
    }

    #[test]
    fn formats_that_git_init_makes_are_known() {
        assert!(!names_unknown_format(b""));
        assert!(!names_unknown_format(b"[extensions]\nfuture = 1\n"));
        assert!(!is_unknown("0", "worktreeConfig\nfuture = 1"));
        assert!(!is_unknown("1", "objectFormat = \"sha256\" # new"));
        assert!(!is_unknown("1", "refstorage = ref\\\ntable"));
        assert!(!is_unknown("1", "partialClone = up\nrelativeWorktrees"));
    }

    #[test]
    fn other_versions_extensions_and_values_are_unknown() {
        assert!(is_unknown("2", ""));
        assert!(is_unknown("one", ""));
        assert!(is_unknown("0", "objectformat = sha256"));
        assert!(is_unknown("1", "future = false"));
        assert!(is_unknown("1", "[extensions \"a\"]\nnoop"));
        assert!(is_unknown("1", "objectformat = blake3"));
        assert!(is_unknown("1", "refstorage = reftable:///elsewhere"));
        assert!(is_unknown("1", "compatObjectFormat = sha1"));
        assert!(is_unknown("1", "[broken"));
    }
}
