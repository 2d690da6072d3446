//! Checks that statements are plain: one binding for each `let`, no tuple as a parameter, and a name
//! for each closure's parameter.

use super::source_tree::{assert_no_problems, is_identifier_char, sources};

/// Returns what follows a list of plain names in brackets, such as `(a, mut b)`.
fn skip_names(text: &str) -> Option<&str> {
    let (names, rest) = text.strip_prefix('(')?.split_once(')')?;
    let are_names = names
        .chars()
        .all(|c| is_identifier_char(c) || ", ".contains(c));
    (are_names && names.contains(',')).then_some(rest)
}

fn is_paired_let(line: &str) -> bool {
    let rest = line.strip_prefix("let ").and_then(skip_names);
    // In `(work.amount)(inputs)`, the brackets hold a function.
    rest.is_some_and(|rest| rest.starts_with(" = (") && !rest.contains(")("))
}

fn has_tuple_parameter(line: &str) -> bool {
    let is_parameter = |text| skip_names(text).is_some_and(|rest| rest.starts_with(": "));
    if line.starts_with("fn ") || line.contains(" fn ") {
        line.match_indices('(')
            .any(|(at, _)| is_parameter(&line[at..]))
    } else {
        is_parameter(line)
    }
}

fn has_unnamed_parameter(line: &str) -> bool {
    line.split('|')
        .skip(1)
        .any(|text| text.trim_start_matches('&').split(':').next() == Some("it"))
}

#[test]
fn compressed_statements_are_recognized() {
    assert!(is_paired_let("let (a, mut b) = (1, 2);"));
    assert!(!is_paired_let("let (a, b) = channel(1);"));
    assert!(has_tuple_parameter("fn f(&self, (a, b): (u8, u8)) {"));
    assert!(has_tuple_parameter("(a, b): &mut (u8, u8),"));
    assert!(!has_tuple_parameter("fn f(a: u8) -> (u8, u8) {"));
    assert!(has_unnamed_parameter(&format!("a.map(|{0}| {0}.b)", "it")));
    assert!(!has_unnamed_parameter("a.map(|item| item.b)"));
}

#[test]
fn statements_are_plain() {
    let mut problems = Vec::new();
    for file in sources() {
        for (number, line) in (1..).zip(file.text.lines().map(str::trim)) {
            if is_paired_let(line) {
                problems.push(format!("{}:{number}: use a `let` for each name", file.path));
            }
            if has_unnamed_parameter(line) {
                problems.push(format!(
                    "{}:{number}: name the closure's parameter",
                    file.path
                ));
            }
            if has_tuple_parameter(line) {
                problems.push(format!(
                    "{}:{number}: use a struct, or a parameter for each name",
                    file.path
                ));
            }
        }
    }
    assert_no_problems(&problems);
}
