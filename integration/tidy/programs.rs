//! Checks that `volume` names no program, and asks only the questions at the root of `cellfs-programs`.
//!
//! Comments and messages may name programs. The volume's own git repository is no program.

use super::layers::absolute_imports;
use super::source_tree::{
    SourceFile, assert_no_problems, is_identifier_char, sources, strip_comments,
};

/// The modules of `cellfs-programs` that know one program, each with the words that betray it in an identifier.
#[rustfmt::skip]
const PROGRAMS: &[(&str, &[&str])] = &[
    ("git", &[
        "git_command", "git_dir", "git_directory", "git_gate", "git_index", "git_lock", "git_locks", "git_running",
        "reftable", "repositories", "working_tree",
    ]),
    ("sqlite", &["sqlite", "super_journal", "wal"]),
    ("stores", &[
        "mixed_store", "overtaken_store", "store_finder", "store_format", "store_of", "store_place", "unsettled_store",
    ]),
    ("syncthing", &["stfolder", "stversions", "syncthing"]),
];

/// Programs that `saves` and `trash` know. Those two modules are questions themselves, so `volume` may import them.
const SAVING_PROGRAMS: &[&str] = &[
    "editor",
    "emacs",
    "exiftool",
    "recycle",
    "rsync",
    "trashinfo",
    "vim",
];

/// Returns the identifiers outside of comments and strings.
fn list_identifiers(text: &str) -> Vec<String> {
    let code = strip_comments(text)
        .replace(r"\\", "")
        .replace(r#"\""#, "")
        .replace(r#"'"'"#, "");
    let outside_strings = code.split('"').step_by(2);
    let identifiers = outside_strings.flat_map(|part| part.split(|c| !is_identifier_char(c)));
    identifiers.map(str::to_owned).collect()
}

/// Returns the words of an identifier in lower case, each between underscores.
fn separate_words(identifier: &str) -> String {
    let mut words = String::from("_");
    let mut follows_lowercase = false;
    for c in identifier.chars() {
        if follows_lowercase && c.is_ascii_uppercase() {
            words.push('_');
        }
        follows_lowercase = c.is_ascii_lowercase();
        words.push(c.to_ascii_lowercase());
    }
    words + "_"
}

/// Lists the imports and identifiers by which a file's production code names a program.
fn find_program_names(file: &SourceFile) -> Vec<String> {
    let mut names = absolute_imports(file);
    names.retain(|import| {
        let path = import.strip_prefix("programs::");
        let module = path.and_then(|path| path.split("::").next());
        PROGRAMS.iter().any(|(name, _)| module == Some(name))
    });

    let words = PROGRAMS.iter().flat_map(|(_, words)| *words);
    let words = Vec::from_iter(words.chain(SAVING_PROGRAMS).map(|word| format!("_{word}_")));
    for identifier in list_identifiers(file.production()) {
        let own_words = separate_words(&identifier);
        if words.iter().any(|word| own_words.contains(word)) {
            names.push(identifier);
        }
    }
    names
}

#[test]
fn the_name_of_a_program_is_found() {
    for (text, is_named) in [
        ("use cellfs_programs::git::layout;", true),
        ("use cellfs_programs::{FileGroup, stores};", true),
        ("fn is_sqlite_lock() {}", true),
        ("let gate = ClosedGitGate(self);", true),
        ("const WAL_BYTES: u64 = 0;", true),
        ("use cellfs_programs::CommandGate;", false),
        ("use cellfs_storage::git::repo;", false),
        ("let walk = \"a \\\"sqlite\\\" file\"; // sqlite", false),
    ] {
        let file = SourceFile {
            path: "src/volume/fs.rs".to_owned(),
            text: text.to_owned(),
        };
        assert_eq!(!find_program_names(&file).is_empty(), is_named, "{text}");
    }
}

#[test]
fn the_volume_names_no_program() {
    let mut problems = Vec::new();
    for file in sources() {
        if file.path.starts_with("src/volume/") {
            let names = find_program_names(&file).into_iter();
            problems.extend(names.map(|name| format!("{}: {name} names a program", file.path)));
        }
    }
    assert_no_problems(&problems);
}
