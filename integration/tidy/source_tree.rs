//! Reads the files of the repository for the checks.

use std::fs;
use std::path::Path;

/// Top-level entries that belong to tools.
pub(super) const UNTRACKED: &[&str] = &[".git", "target"];

/// A Rust file, with the path relative to the project root.
pub(super) struct SourceFile {
    pub(super) path: String,
    pub(super) text: String,
}

impl SourceFile {
    /// Returns the text before the inline test module. A file of tests has no production text.
    pub(super) fn production(&self) -> &str {
        let path = &self.path;
        let only_tests = !path.starts_with("src/")
            || path.contains("/tests/")
            || path.ends_with("/tests.rs")
            || path.ends_with("/test_kit.rs")
            || path.ends_with("_tests.rs");
        if only_tests {
            ""
        } else {
            self.before_inline_tests()
        }
    }

    pub(super) fn before_inline_tests(&self) -> &str {
        let has_body = |start: &usize| {
            let declaration = self.text[*start..].lines().nth(1);
            declaration.is_some_and(|line| line.ends_with('{'))
        };
        let modules = self.text.match_indices("#[cfg(test)]\nmod ");
        let end = modules.map(|(start, _)| start).find(has_body);
        &self.text[..end.unwrap_or(self.text.len())]
    }
}

pub(super) fn project_root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

pub(super) fn read(path: &str) -> String {
    fs::read_to_string(project_root().join(path)).unwrap_or_else(|e| panic!("{path}: {e}"))
}

/// Returns the sorted paths of the project's files, relative to the project root.
pub(super) fn project_files() -> Vec<String> {
    let mut files = Vec::new();
    let mut pending = vec![String::new()];
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(project_root().join(&dir)).expect("a readable directory") {
            let entry = entry.expect("a directory entry");
            let path = format!("{dir}{}", entry.file_name().to_string_lossy());
            if UNTRACKED.contains(&path.as_str()) {
                continue;
            }
            if entry.path().is_dir() {
                pending.push(format!("{path}/"));
            } else {
                files.push(path);
            }
        }
    }
    files.sort();
    files
}

pub(super) fn sources() -> Vec<SourceFile> {
    let paths = project_files().into_iter().filter(|p| p.ends_with(".rs"));
    let files: Vec<_> = paths
        .map(|path| SourceFile {
            text: read(&path),
            path,
        })
        .collect();
    assert!(!files.is_empty(), "found no Rust files");
    files
}

/// Returns the code of every Rust file, without comments.
pub(super) fn all_code() -> String {
    sources().iter().map(|f| strip_comments(&f.text)).collect()
}

/// Removes line comments and preserves line numbers. The `//` of a URL is not a comment.
pub(super) fn strip_comments(text: &str) -> String {
    let mut code = String::new();
    for line in text.lines() {
        let comment = line.find("//").filter(|n| !line[..*n].ends_with(':'));
        code.push_str(&line[..comment.unwrap_or(line.len())]);
        code.push('\n');
    }
    code
}

pub(super) fn is_identifier_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

pub(super) fn leading_identifier(text: &str) -> &str {
    &text[..text.find(|c| !is_identifier_char(c)).unwrap_or(text.len())]
}

#[track_caller]
pub(super) fn assert_no_problems(problems: &[String]) {
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}
