//! Checks that dependencies are few, explained and used.

use super::source_tree::{all_code, assert_no_problems, read};

/// Maximum number of packages in the lock file: today's count plus 2 %.
const PACKAGES_MAX: usize = 640;

#[test]
fn package_count_stays_below_the_limit() {
    let count = read("Cargo.lock").matches("[[package]]").count();
    assert!(
        count <= PACKAGES_MAX,
        "Cargo.lock has {count} packages, over {PACKAGES_MAX}: remove a dependency, or raise the \
         limit and give the reason in the commit"
    );
}

#[test]
fn dependencies_are_explained_and_used() {
    let manifest = read("Cargo.toml");
    let code = all_code();
    let mut problems = Vec::new();
    let (mut section, mut previous) = ("", "");
    for line in manifest.lines() {
        if line.starts_with('[') {
            section = line;
        } else if section.ends_with("dependencies]")
            && !line.starts_with('#')
            && let Some((name, _)) = line.split_once(" =")
        {
            if !previous.starts_with("# ") {
                problems.push(format!("Cargo.toml: no comment explains {name}"));
            }
            if !code.contains(&format!("{}::", name.replace('-', "_"))) {
                problems.push(format!("Cargo.toml: no code uses {name}"));
            }
        }
        previous = line;
    }
    assert_no_problems(&problems);
}
