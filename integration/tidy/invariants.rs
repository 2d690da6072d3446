//! Checks that the everyday suite, which CI runs, has a test for each invariant and each merge rule.

use super::markdown::code_spans;
use super::source_tree::{
    SourceFile, assert_no_problems, leading_identifier, read, sources, strip_comments,
};

/// A function with the attribute `#[test]`.
#[derive(Debug, PartialEq)]
struct DeclaredTest {
    path: String,
    name: String,
    /// False if the test is slow, ignored, or behind a feature.
    is_everyday: bool,
}

impl DeclaredTest {
    /// A citation is the name of a test, or the path of a module with all modules below it.
    fn is_cited_by(&self, citation: &str) -> bool {
        match citation.strip_suffix(".rs") {
            Some(module) => self.path == citation || self.path.starts_with(&format!("{module}/")),
            None => self.name == citation,
        }
    }
}

fn list_tests(file: &SourceFile) -> Vec<DeclaredTest> {
    let mut tests = Vec::new();
    let mut attributes: Vec<&str> = Vec::new();
    let code = strip_comments(&file.text);
    for line in code.lines().map(str::trim).filter(|line| !line.is_empty()) {
        if line.starts_with("#[") {
            attributes.push(line);
            continue;
        }
        // rustfmt can break a long attribute into several lines.
        let Some((_, after_keyword)) = line.split_once("fn ") else {
            if line.ends_with([';', '{', '}']) {
                attributes.clear();
            }
            continue;
        };

        let has_any = |starts: &[&str]| {
            let mut attributes = attributes.iter();
            attributes.any(|attribute| starts.iter().any(|start| attribute.starts_with(start)))
        };
        if has_any(&["#[test]", "#[tokio::test"]) {
            let is_measurement =
                file.path.starts_with("benches/") || file.path.ends_with("/measure.rs");
            let needs_optional_program = attributes
                .iter()
                .any(|attribute| attribute.contains("\"gitea\"") || attribute.contains("\"ipfs\""));
            let is_left_out = has_any(&["#[slow]", "#[ignore", "#[cfg(feature"]);
            tests.push(DeclaredTest {
                path: file.path.clone(),
                name: leading_identifier(after_keyword).to_owned(),
                is_everyday: !(is_left_out || is_measurement || needs_optional_program),
            });
        }
        attributes.clear();
    }
    tests
}

fn check_row(row: &str, tests: &[DeclaredTest]) -> Vec<String> {
    let mut problems = Vec::new();
    let mut has_everyday_test = false;
    for citation in code_spans(row.rsplit(" | ").next().unwrap_or_default()) {
        let cited = Vec::from_iter(tests.iter().filter(|test| test.is_cited_by(citation)));
        if cited.is_empty() {
            problems.push(format!("{citation} names no test"));
        }
        has_everyday_test |= cited.iter().any(|test| test.is_everyday);
    }
    if !has_everyday_test {
        problems.push(format!("the everyday suite has no test of {row}"));
    }
    problems
}

#[test]
fn a_row_with_only_slow_or_unknown_tests_is_a_problem() {
    let text = [
        "#[slow]\n#[needs::programs(\n    \"a\",\n)]\n#[test]\nfn long() {}",
        "fn helper() {}",
        "#[tokio::test]\n#[ignore = \"why\"]\nasync fn ignored() {}",
        "#[needs::fuse]\n#[test]\nfn quick() {}",
    ];
    let tests = list_tests(&SourceFile {
        path: "suite/part/cases.rs".to_owned(),
        text: text.join("\n"),
    });
    let count_problems = |cell: &str| check_row(&format!("| It holds. | {cell} |"), &tests).len();

    assert_eq!(count_problems("`long`, `quick`"), 0);
    assert_eq!(count_problems("`suite/part.rs`"), 0);
    assert_eq!(count_problems("`long`, `ignored`"), 1);
    assert_eq!(count_problems("`helper`, `quick`"), 1);
    assert_eq!(count_problems("none"), 1);
}

#[test]
fn the_everyday_suite_tests_every_invariant_and_merge_rule() {
    let tests = Vec::from_iter(sources().iter().flat_map(list_tests));
    let mut problems = Vec::new();
    for page in ["docs/dev/invariants.md", "docs/dev/merge-rules.md"] {
        let text = read(page);
        let tables: Vec<&str> = text.split("| Tests |\n").skip(1).collect();
        assert!(!tables.is_empty(), "{page} has no column of tests");
        for table in tables {
            for row in table.lines().skip(1).take_while(|l| l.starts_with('|')) {
                let found = check_row(row, &tests).into_iter();
                problems.extend(found.map(|problem| format!("{page}: {problem}")));
            }
        }
    }
    assert_no_problems(&problems);
}

/// These attributes expand to the standard `#[test]`, which the compiler drops from a program with
/// another runner.
#[test]
fn the_test_programs_register_every_test_with_their_runner() {
    let mut problems = Vec::new();
    for file in sources() {
        let is_in_program = ["fuse-tests/", "integration/", "benches/measurements/"]
            .iter()
            .any(|directory| file.path.starts_with(directory));
        if !is_in_program {
            continue;
        }
        let is_root = file.path.ends_with("/main.rs");
        if is_root && !file.text.contains("#[macro_use]\nextern crate needs;") {
            problems.push(format!(
                "{}: lacks the attributes of the crate needs",
                file.path
            ));
        }
        let is_in_library = file.path.starts_with("integration/testkit/");
        for line in file.text.lines().map(str::trim) {
            let is_foreign = line.starts_with("#[") && line.contains("::test");
            if is_foreign || (is_in_library && line == "#[test]") {
                problems.push(format!(
                    "{}: the test below {line} would never run",
                    file.path
                ));
            }
        }
    }
    assert_no_problems(&problems);
}
