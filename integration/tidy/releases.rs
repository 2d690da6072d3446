//! Checks that only the migration and the frozen rules know of earlier releases. Tests may name any.

use super::source_tree::{assert_no_problems, sources};

/// Tells the user that the node speaks another control protocol.
const HANDSHAKE: &str = "src/control/client.rs";
const EARLIER: [&str; 5] = ["first", "earlier", "old", "older", "previous"];

fn is_version(word: &str) -> bool {
    let parts = Vec::from_iter(word.split('.'));
    matches!(parts[..], ["0", minor, "0"] if minor.parse::<u8>().is_ok_and(|minor| minor > 0))
}

/// Returns the words by which a text names a release. They may stand on two lines of a comment.
fn find_release(text: &str) -> Option<String> {
    let text = text.to_lowercase();
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '.' && c != '`');
    let words = words.map(|word| word.trim_matches('.'));
    let words = Vec::from_iter(words.filter(|word| !word.is_empty()));
    let names_release = |pair: &&[&str]| match **pair {
        [adjective, "release" | "releases"] if EARLIER.contains(&adjective) => true,
        [
            "older",
            "cellfs" | "node" | "nodes" | "program" | "programs",
        ] => true,
        ["release" | "releases", number] if number.starts_with("0.") => true,
        [_, word] => is_version(word),
        _ => false,
    };
    words
        .windows(2)
        .find(names_release)
        .map(|pair| pair.join(" "))
}

#[test]
fn the_name_of_a_release_is_found() {
    for (text, is_named) in [
        ("// Releases before 0.3.0 wrote this.", true),
        ("version == \"0.1.0\"", true),
        ("// A node of release 0.3 repeats.", true),
        ("// An earlier\n// release leaves it out.", true),
        ("// An older node refuses.", true),
        ("// A later release may add fields.", false),
        ("// Listens on 0.0.0.0 or 10.1.0.0.", false),
        ("// Do this first: cellfs sync", false),
        ("// An older version of the file.", false),
    ] {
        assert_eq!(find_release(text).is_some(), is_named, "{text}");
    }
}

#[test]
fn only_migrate_and_frozen_name_a_release() {
    let mut problems = Vec::new();
    for file in sources() {
        let mut modules = file.path.trim_end_matches(".rs").split('/');
        if file.path == HANDSHAKE || modules.any(|module| matches!(module, "migrate" | "frozen")) {
            continue;
        }
        if let Some(words) = find_release(file.production()) {
            problems.push(format!(
                "{}: \"{words}\"; describe the data instead",
                file.path
            ));
        }
    }
    assert_no_problems(&problems);
}
