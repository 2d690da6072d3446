//! Checks that no type grows into the whole program. The limit on the length of files cannot do that.

use std::collections::{BTreeMap, BTreeSet};

use super::source_tree::{assert_no_problems, leading_identifier, sources};

/// The most files with methods of one type.
const FILES_MAX: usize = 30;
/// The node's central types, and the most files with their methods.
const NODE_TYPES: [(&str, usize); 2] = [("NodeInner", 3), ("Services", 1)];
const NODE_LINES_MAX: usize = 3000;

/// Returns the type for which a line begins an `impl` block.
fn implemented_type(line: &str) -> Option<&str> {
    let rest = line.strip_prefix("impl")?;
    let rest = match rest.split_once(" for ") {
        Some((_, after_trait)) => after_trait,
        None if rest.starts_with('<') => rest.split_once("> ")?.1,
        None => rest.strip_prefix(' ')?,
    };
    let path = rest.split([' ', '<']).next()?;
    Some(leading_identifier(path.rsplit("::").next()?))
}

#[test]
fn impl_blocks_are_recognized() {
    let text = "impl A {\nimpl<T> B<T> {\nimpl From<X> for super::C {\nimplied\n    impl D {";
    let names: Vec<_> = text.lines().filter_map(implemented_type).collect();
    assert_eq!(names, ["A", "B", "C"]);
}

#[test]
fn no_type_has_methods_in_too_many_files() {
    let files = sources();
    let mut places: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for file in &files {
        for name in file.production().lines().filter_map(implemented_type) {
            places.entry(name).or_default().insert(&file.path);
        }
    }
    let limits = BTreeMap::from(NODE_TYPES);
    assert!(limits.keys().all(|name| places.contains_key(name)));
    let too_many = places
        .iter()
        .filter(|(name, paths)| paths.len() > limits.get(*name).copied().unwrap_or(FILES_MAX));
    let describe = |(name, paths): (&&str, &BTreeSet<_>)| {
        format!(
            "{name} has methods in {} files; split the type",
            paths.len()
        )
    };
    assert_no_problems(&too_many.map(describe).collect::<Vec<_>>());
}

#[test]
fn the_node_only_starts_and_stops() {
    let files = sources();
    let node = files
        .iter()
        .filter(|file| file.path.starts_with("src/node"));
    let lines: usize = node.map(|file| file.text.lines().count()).sum();
    assert!(
        lines < NODE_LINES_MAX,
        "{lines} lines; move a feature to `services`"
    );
}
