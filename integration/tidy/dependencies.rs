//! Checks that dependencies are few, explained and used.

use super::source_tree::{assert_no_problems, project_files, read, sources, strip_comments};

/// Maximum number of packages in the lock file: today's count plus 2 %.
const PACKAGES_MAX: usize = 701;

#[test]
fn package_count_stays_below_the_limit() {
    let count = read("Cargo.lock").matches("\nsource = ").count();
    assert!(
        count <= PACKAGES_MAX,
        "Cargo.lock has {count} outside packages, over {PACKAGES_MAX}: remove a dependency, or raise the \
         limit and give the reason in the commit"
    );
}

#[test]
fn dependencies_are_explained_and_used() {
    let files = sources();
    let mut problems = Vec::new();
    for path in project_files() {
        let Some(dir) = path.strip_suffix("Cargo.toml") else {
            continue;
        };
        if dir.starts_with("benches/") {
            continue;
        }
        let own_files = files.iter().filter(|file| file.path.starts_with(dir));
        let code: String = own_files.map(|file| strip_comments(&file.text)).collect();
        for problem in check_manifest(&read(&path), &code) {
            problems.push(format!("{path}: {problem}"));
        }
    }
    assert_no_problems(&problems);
}

fn check_manifest(manifest: &str, code: &str) -> Vec<String> {
    let mut problems = Vec::new();
    let mut section = "";
    let mut previous = "";
    for line in manifest.lines() {
        if line.starts_with('[') {
            section = line;
        } else if section.ends_with("dependencies]")
            && !line.starts_with('#')
            && let Some((name, _)) = line.split_once([' ', '.'])
        {
            let needs_comment = !line.contains("workspace = true") && !name.starts_with("cellfs-");
            if needs_comment && !previous.starts_with("# ") {
                problems.push(format!("no comment explains {name}"));
            }
            let path = name.replace('-', "_");
            if !code.contains(&format!("{path}::")) && !code.contains(&format!("use {path} as ")) {
                problems.push(format!("no code uses {name}"));
            }
        }
        previous = line;
    }
    problems
}
