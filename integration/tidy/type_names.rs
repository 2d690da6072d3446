//! Checks that a type name has a single meaning in production code.

use std::collections::{BTreeMap, BTreeSet};

use super::source_tree::{assert_no_problems, leading_identifier, sources};

/// Tolerated duplicates, with the number of defining files. The list only shrinks: an outdated
/// entry fails the test, and a new duplicate needs a new name.
const ALLOWED_DUPLICATES: &[(&str, usize)] = &[];

/// Returns the name of the struct, enum, union, trait or type alias that a line defines.
fn defined_type(line: &str) -> Option<&str> {
    let mut item = line.trim_start();
    if let Some(restricted) = item.strip_prefix("pub(") {
        item = restricted.split_once(") ")?.1;
    }
    let item = item
        .trim_start_matches("pub ")
        .trim_start_matches("unsafe ");
    let (keyword, rest) = item.split_once(' ')?;
    let defines = match keyword {
        "struct" | "enum" | "union" | "trait" => true,
        // An indented `type` is an associated type, whose name the trait dictates.
        "type" => !line.starts_with(' '),
        _ => false,
    };
    (defines && rest.starts_with(char::is_uppercase)).then(|| leading_identifier(rest))
}

#[test]
fn type_definitions_are_recognized() {
    let text = "pub struct A<T>(T);\n    enum B {\npub(in crate::x) trait C: D {\ntype E = F;\n    \
                type Item = u8;\n/// struct G\nimpl H {";
    let names: Vec<_> = text.lines().filter_map(defined_type).collect();
    assert_eq!(names, ["A", "B", "C", "E"]);
}

#[test]
fn type_names_are_unique_outside_tests() {
    let files = sources();
    let mut definitions: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for file in &files {
        for name in file.production().lines().filter_map(defined_type) {
            definitions.entry(name).or_default().insert(&file.path);
        }
    }
    definitions.retain(|_, paths| paths.len() > 1);
    let mut problems = Vec::new();
    for (name, count) in ALLOWED_DUPLICATES {
        if definitions.get(name).map_or(0, BTreeSet::len) < *count {
            problems.push(format!("ALLOWED_DUPLICATES: lower or remove {name}"));
        }
    }
    for (name, paths) in definitions {
        if !ALLOWED_DUPLICATES.contains(&(name, paths.len())) {
            problems.push(format!("{name} is defined in several files: {paths:?}"));
        }
    }
    assert_no_problems(&problems);
}
