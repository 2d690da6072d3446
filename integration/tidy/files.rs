//! Checks the size, header, place and vocabulary of files.

use std::fs;

use super::source_tree::{UNTRACKED, assert_no_problems, project_root, sources, strip_comments};

const LINES_MAX: usize = 800;

/// The entries of the project root.
const TOP_LEVEL: &[&str] = &[
    ".cargo",
    ".ci",
    ".config",
    ".dockerignore",
    ".github",
    ".gitignore",
    "CHANGELOG.md",
    "Cargo.lock",
    "Cargo.toml",
    "Dockerfile",
    "LICENSE-APACHE",
    "LICENSE-MIT",
    "README.md",
    "benches",
    "clippy.toml",
    "compose.yaml",
    "deny.toml",
    "docs",
    "examples",
    "fuse-tests",
    "fuzz",
    "integration",
    "packaging",
    "rust-toolchain.toml",
    "src",
];

/// Banned text, with advice. The patterns are split so that the list does not match itself.
const BANNED: &[(&str, &str)] = &[
    (concat!("to", "do!("), "finish the code"),
    (concat!("unimple", "mented!("), "finish the code"),
    (concat!("d", "bg!("), "use tracing"),
    (concat!("#[al", "low("), "use expect, with a reason"),
    (concat!("TO", "DO"), "do it, or document the limit"),
    (concat!("FIX", "ME"), "fix it, or document the limit"),
    (concat!("unbounded_", "channel"), "give the queue a bound"),
    (concat!("#[pa", "th ="), "share code through a crate"),
];

/// Text that only tests may contain.
const TEST_ONLY: &[(&str, &str)] = &[
    ("#![allow(", "use expect, with a reason"),
    (".unwrap()", "use ? or expect(\"why it holds\")"),
    ("println!(", "use cli::output or tracing"),
];

#[test]
fn files_are_short_and_have_a_header() {
    let mut problems = Vec::new();
    for file in sources() {
        let path = &file.path;
        let lines = file.text.lines().count();
        if lines > LINES_MAX {
            problems.push(format!("{path}: {lines} lines, over {LINES_MAX}"));
        }
        if !file.text.starts_with("//! ") {
            problems.push(format!("{path}: does not start with a //! header"));
        }
    }
    assert_no_problems(&problems);
}

#[test]
fn every_file_is_declared_as_a_module() {
    let files = sources();
    let mut problems = Vec::new();
    for file in &files {
        let Some((dir, name)) = file.path.rsplit_once('/') else {
            continue;
        };
        let is_program = matches!(dir, "examples" | "fuzz/targets");
        if matches!(name, "main.rs" | "lib.rs" | "mod.rs") || is_program {
            continue;
        }
        let by_name = format!("mod {};", name.trim_end_matches(".rs"));
        let declared = files.iter().any(|other| {
            let rest = other.path.strip_prefix(dir);
            matches!(rest, Some(".rs" | "/lib.rs" | "/main.rs" | "/mod.rs"))
                && strip_comments(&other.text).contains(&by_name)
        });
        if !declared {
            problems.push(format!("{}: no `mod` declares the file", file.path));
        }
    }
    assert_no_problems(&problems);
}

#[test]
fn code_contains_no_banned_text() {
    let mut problems = Vec::new();
    for file in sources() {
        let production = strip_comments(file.production());
        for (patterns, text) in [(BANNED, &file.text), (TEST_ONLY, &production)] {
            for (number, line) in (1..).zip(text.lines()) {
                for (pattern, advice) in patterns.iter().filter(|(p, _)| line.contains(p)) {
                    problems.push(format!("{}:{number}: {pattern} ({advice})", file.path));
                }
            }
        }
    }
    assert_no_problems(&problems);
}

#[test]
fn project_root_has_exactly_the_listed_entries() {
    let mut problems = Vec::new();
    for entry in fs::read_dir(project_root()).expect("a readable project root") {
        let name = entry.expect("a directory entry").file_name();
        let name = name.to_string_lossy();
        if !TOP_LEVEL.contains(&&*name) && !UNTRACKED.contains(&&*name) {
            problems.push(format!("{name} does not belong in the project root"));
        }
    }
    for name in TOP_LEVEL {
        if !project_root().join(name).exists() {
            problems.push(format!("{name} is missing"));
        }
    }
    assert_no_problems(&problems);
}
