//! Checks that modules import only the lower modules that [`LAYERS`] allows.

use std::collections::BTreeSet;

use super::source_tree::{
    SourceFile, assert_no_problems, is_identifier_char, leading_identifier, read, sources,
    strip_comments,
};

/// A module with a place in the order of imports.
struct ModuleLayer {
    name: &'static str,
    /// What production code may import of the modules before this one. Tests may import anything.
    allowed: &'static [&'static str],
}

const fn layer(name: &'static str, allowed: &'static [&'static str]) -> ModuleLayer {
    ModuleLayer { name, allowed }
}

const TOP_LEVEL_MODULES_MAX: usize = 12;
/// The folders whose submodules have places of their own.
const GROUPS: [&str; 5] = ["storage", "model", "network", "services", "interfaces"];
const ANY_EARLIER: &[&str] = &[
    "base",
    "gossip",
    "storage",
    "model",
    "network",
    "control",
    "volume",
    "fs",
    "services",
    "interfaces",
];

/// A module imports only modules that stand before it, so no folders import each other in a circle.
const LAYERS: &[ModuleLayer] = &[
    layer("base", &[]),
    layer("gossip", &[]),
    layer("storage::git", &["base"]),
    layer("storage::chunk", &["base"]),
    layer("model::merge_drivers", &[]),
    layer("model::record", &["base", "storage::git::objects", "model"]),
    layer("storage::journal", &["base", "model::record"]),
    layer(
        "model::merge",
        &["base", "storage::git::objects", "storage::chunk", "model"],
    ),
    layer("model::lifetime", &["base"]),
    layer("model::lease", &["base", "model::record"]),
    layer("model::evidence", &["model"]),
    layer("model::cut_point", &["base"]),
    layer("model::history", &["base", "storage", "model"]),
    layer("network::frame", &[]),
    layer("network::replicated_set", &["base", "network"]),
    layer("network::feed", &["base"]),
    layer("network::peers", &["base", "gossip", "network"]),
    layer("network::request", &["base", "network"]),
    layer("network::replicator", &["base", "storage", "model::record"]),
    layer("network::transfer", &["base", "storage", "network"]),
    layer("control", &["base"]),
    layer("volume", &["base", "storage", "model"]),
    layer("fs", &["base", "storage", "model", "volume"]),
    layer("services::blocking", ANY_EARLIER),
    layer("services::lifecycle", &["base", "control"]),
    layer("services::members", ANY_EARLIER),
    layer("services::settings", ANY_EARLIER),
    layer("services::roles", ANY_EARLIER),
    layer("services::volumes", ANY_EARLIER),
    layer("services::events", ANY_EARLIER),
    layer("services::tokens", ANY_EARLIER),
    layer("services::messages", ANY_EARLIER),
    layer("services::approval", ANY_EARLIER),
    layer("services::objects", ANY_EARLIER),
    layer("services::limits", ANY_EARLIER),
    layer("services::inventory", ANY_EARLIER),
    layer("services::copies", ANY_EARLIER),
    layer("services::replication", ANY_EARLIER),
    layer("services::ordering", ANY_EARLIER),
    layer("services::levels", ANY_EARLIER),
    layer("services::leaders", ANY_EARLIER),
    layer("services::files", ANY_EARLIER),
    layer("services::mirrors", ANY_EARLIER),
    layer("services::retention", ANY_EARLIER),
    layer("services::volume_removal", ANY_EARLIER),
    layer("services::handover", ANY_EARLIER),
    layer("services::history", ANY_EARLIER),
    layer("services::checkout", ANY_EARLIER),
    layer("services::health", ANY_EARLIER),
    layer("services::wiring", ANY_EARLIER),
    layer(
        "interfaces::fuse",
        &[
            "base",
            "model::record",
            "model::lease",
            "control",
            "volume",
            "fs",
            "services",
        ],
    ),
    layer("interfaces::http", &["base", "control"]),
    layer("interfaces::git", ANY_EARLIER),
    layer("interfaces::lfs", ANY_EARLIER),
    layer(
        "interfaces::api",
        &[
            "base",
            "model::lease",
            "control",
            "fs",
            "services",
            "interfaces::http",
        ],
    ),
    layer(
        "interfaces::web",
        &[
            "base",
            "control",
            "fs",
            "services",
            "interfaces::http",
            "interfaces::api",
        ],
    ),
    layer(
        "interfaces::ssh",
        &[
            "base",
            "control",
            "fs",
            "network::peers",
            "services",
            "interfaces::http",
            "interfaces::git",
        ],
    ),
    layer("interfaces::export", ANY_EARLIER),
    layer(
        "interfaces::cli",
        &[
            "base",
            "gossip",
            "control",
            "services",
            "interfaces::http",
            "interfaces::git",
            "interfaces::web",
            "interfaces::ssh",
            "interfaces::export",
        ],
    ),
    layer("node", ANY_EARLIER),
];

/// Returns the place of a Rust path such as `storage::git::objects` in [`LAYERS`].
fn place_of(path: &str) -> Option<usize> {
    LAYERS.iter().position(|layer| is_within(path, layer.name))
}

fn is_within(path: &str, module: &str) -> bool {
    path.strip_prefix(module)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
}

/// Returns the top-level module of a library file.
fn module_of(file: &str) -> Option<&str> {
    let name = leading_identifier(file.strip_prefix("src/")?);
    (!matches!(name, "lib" | "main")).then_some(name)
}

/// Expands the use tree at the start of `text`: `a::{b, c::d}` gives `a::b` and `a::c::d`.
fn expand_use_tree(text: &str, prefix: &str, paths: &mut Vec<String>) {
    let Some(list) = text.strip_prefix('{') else {
        let name = leading_identifier(text);
        match text[name.len()..].strip_prefix("::") {
            Some(rest) if rest.starts_with(|c| is_identifier_char(c) || c == '{') => {
                expand_use_tree(rest, &format!("{prefix}{name}::"), paths);
            }
            _ => paths.push(format!("{prefix}{name}")),
        }
        return;
    };
    let (mut depth, mut start) = (0, 0);
    for (at, c) in list.char_indices() {
        match c {
            '{' => depth += 1,
            ',' | '}' if depth == 0 => {
                let item = list[start..at].trim();
                if !item.is_empty() {
                    expand_use_tree(item, prefix, paths);
                }
                if c == '}' {
                    return;
                }
                start = at + 1;
            }
            '}' => depth -= 1,
            _ => {}
        }
    }
}

/// Returns the paths that follow `crate::`, in imports and in expressions.
fn imports(text: &str) -> Vec<String> {
    let code = strip_comments(text);
    let mut paths = Vec::new();
    for (at, keyword) in code.match_indices("crate::") {
        if !code[..at].ends_with(is_identifier_char) {
            expand_use_tree(&code[at + keyword.len()..], "", &mut paths);
        }
    }
    paths
}

#[test]
fn use_trees_are_expanded() {
    let text = "use crate::a::{b, c::{d, e}};\nlet x = crate::f::G::new(); // crate::no\n";
    assert_eq!(imports(text), ["a::b", "a::c::d", "a::c::e", "f::G::new"]);
}

/// Returns the module path of a library file, such as `storage::git`.
fn module_path(file: &str) -> String {
    file["src/".len()..]
        .trim_end_matches(".rs")
        .replace('/', "::")
}

/// Returns the absolute paths that a file's production code names through `crate` and `super`.
fn absolute_imports(file: &SourceFile) -> Vec<String> {
    let (own, mut code) = (module_path(&file.path), strip_comments(file.production()));
    let parts: Vec<&str> = own.split("::").collect();
    for levels in (1..=parts.len()).rev() {
        let parents = parts[..parts.len() - levels].iter();
        let prefix = parents.fold("crate::".to_owned(), |all, it| all + it + "::");
        code = code.replace(&"super::".repeat(levels), &prefix);
    }
    imports(&code)
}

#[test]
fn modules_import_only_allowed_lower_modules() {
    let mut problems = Vec::new();
    let mut existing = BTreeSet::new();
    for file in sources() {
        let path = &file.path;
        if module_of(path).is_none() || file.production().is_empty() {
            continue;
        }
        let module = module_path(path);
        let Some(own) = place_of(&module) else {
            if !GROUPS.contains(&module.as_str()) {
                problems.push(format!("{path}: add {module} to LAYERS"));
            }
            continue;
        };
        existing.insert(own);
        for import in absolute_imports(&file) {
            let is_allowed = LAYERS[own].allowed.iter().any(|it| is_within(&import, it));
            if !place_of(&import).is_some_and(|other| other == own || other < own && is_allowed) {
                problems.push(format!("{path}: LAYERS does not allow {import}"));
            }
        }
    }
    let missing = (LAYERS.iter().enumerate()).filter(|it| !existing.contains(&it.0));
    problems.extend(missing.map(|it| format!("LAYERS: {} does not exist", it.1.name)));
    assert_no_problems(&problems);
}

/// The scheduler is a pure state machine, although the rest of `transfer` uses the network.
#[test]
fn transfer_scheduler_imports_no_network_code() {
    let allowed = ["base", "storage::chunk", "network::transfer::scheduler"];
    let mut problems = Vec::new();
    for file in sources() {
        let path = &file.path;
        if !path.starts_with("src/network/transfer/scheduler") {
            continue;
        }
        for import in imports(file.production()) {
            if !allowed.iter().any(|module| is_within(&import, module)) {
                problems.push(format!("{path}: the scheduler must not use {import}"));
            }
        }
        if climbs(file.production(), path.matches('/').count() - 2) {
            problems.push(format!("{path}: `super` leaves the scheduler"));
        }
    }
    assert_no_problems(&problems);
}

fn climbs(text: &str, levels: usize) -> bool {
    strip_comments(text).contains(&"super::".repeat(levels))
}

#[test]
fn the_diagram_of_the_architecture_has_every_folder() {
    let page = read("docs/dev/architecture.md");
    let diagram = page.split("```").nth(1).expect("a diagram");
    let words: BTreeSet<&str> = diagram.split(|c| !is_identifier_char(c)).collect();
    let files = sources();
    let top_level: BTreeSet<&str> = files.iter().filter_map(|it| module_of(&it.path)).collect();
    assert!(top_level.len() <= TOP_LEVEL_MODULES_MAX, "{top_level:?}");
    let parts = LAYERS.iter().flat_map(|layer| layer.name.split("::"));
    let missing: Vec<_> = parts.filter(|name| !words.contains(name)).collect();
    assert!(missing.is_empty(), "the diagram lacks {missing:?}");
}
