//! Checks that top-level modules import only the lower modules listed in [`LAYERS`].

use std::collections::BTreeSet;

use super::source_tree::{
    assert_no_problems, is_identifier_char, leading_identifier, read, sources, strip_comments,
};

/// A top-level module of the library.
struct ModuleLayer {
    name: &'static str,
    rank: u8,
    /// Modules or submodules that production code may import. Tests may import any lower rank.
    allowed: &'static [&'static str],
}

const fn layer(name: &'static str, rank: u8, allowed: &'static [&'static str]) -> ModuleLayer {
    ModuleLayer {
        name,
        rank,
        allowed,
    }
}

const LAYERS: &[ModuleLayer] = &[
    layer("base", 0, &[]),
    layer("gossip", 0, &[]),
    layer("store", 1, &["base"]),
    layer("chunk", 1, &["base"]),
    layer("peers", 1, &["base", "gossip"]),
    layer("control", 1, &["base"]),
    layer("config", 1, &["base"]),
    layer("consistency", 1, &["base"]),
    layer("driver", 1, &[]),
    layer("record", 2, &["base", "store::objects", "driver"]),
    layer("gateways", 2, &["base", "control"]),
    layer("transfer", 2, &["base", "store::objects", "chunk", "peers"]),
    layer("events", 2, &["base"]),
    layer("copies", 2, &["base"]),
    layer("retention", 2, &["base"]),
    layer("settings", 2, &["base", "peers::NodeKey", "peers::verify"]),
    layer("merge", 3, &["base", "store::objects", "chunk", "record"]),
    layer("mirror", 3, &["base", "gateways::git"]),
    layer("journal", 3, &["base", "record"]),
    layer("placement", 3, &["base"]),
    layer("inventory", 3, &["base", "retention"]),
    layer(
        "replicator",
        3,
        &[
            "base",
            "store::objects",
            "store::incoming",
            "store::closure",
            "store::repo",
            "chunk::splice",
            "record",
        ],
    ),
    layer("history", 4, &["base", "store", "chunk", "record", "merge"]),
    layer(
        "volume",
        4,
        &[
            "base",
            "store",
            "chunk",
            "driver",
            "record",
            "retention",
            "inventory",
            "merge",
            "journal",
        ],
    ),
    layer(
        "fs",
        5,
        &[
            "base", "driver", "record", "merge", "journal", "history", "volume",
        ],
    ),
    layer("fuse", 6, &["base", "record::model", "volume", "fs"]),
    layer(
        "rescue",
        6,
        &[
            "base", "store", "chunk", "control", "config", "record", "history", "volume", "fs",
        ],
    ),
    layer(
        "node",
        7,
        &[
            "base",
            "store",
            "chunk",
            "peers",
            "control",
            "config",
            "consistency",
            "record",
            "gateways",
            "transfer",
            "copies",
            "placement",
            "inventory",
            "retention",
            "settings",
            "events",
            "mirror",
            "replicator",
            "history",
            "volume",
            "fs",
            "fuse",
            "gossip",
        ],
    ),
    layer(
        "cli",
        8,
        &[
            "base",
            "control",
            "config",
            "gateways::git",
            "gossip",
            "rescue",
        ],
    ),
];

impl ModuleLayer {
    /// Returns the layer of a Rust path such as `store::objects`.
    fn of(path: &str) -> Option<&'static Self> {
        LAYERS.iter().find(|layer| is_within(path, layer.name))
    }

    fn is_above(&self, path: &str) -> bool {
        Self::of(path).is_some_and(|other| other.rank < self.rank)
    }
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

#[test]
fn modules_import_only_allowed_lower_modules() {
    let mut problems = Vec::new();
    let mut used = BTreeSet::new();
    let mut existing = BTreeSet::new();
    for file in sources() {
        let path = &file.path;
        let Some(module) = module_of(path) else {
            continue;
        };
        let Some(layer) = ModuleLayer::of(module) else {
            problems.push(format!("{path}: add {module} to LAYERS"));
            continue;
        };
        existing.insert(layer.name);
        for import in imports(file.production()) {
            if let Some(allowed) = layer.allowed.iter().find(|a| is_within(&import, a)) {
                used.insert((layer.name, allowed));
            } else if !is_within(&import, module) {
                problems.push(format!("{path}: LAYERS does not allow {import}"));
            }
        }
        for import in imports(&file.text) {
            if !is_within(&import, module) && !layer.is_above(&import) {
                problems.push(format!("{path}: {import} is not of a lower rank"));
            }
        }
    }
    for layer in LAYERS {
        let name = layer.name;
        if !existing.contains(name) {
            problems.push(format!("LAYERS: {name} does not exist"));
        }
        for allowed in layer.allowed {
            if !layer.is_above(allowed) {
                problems.push(format!("LAYERS: {allowed} is not below {name}"));
            }
            if !used.contains(&(name, allowed)) {
                problems.push(format!("LAYERS: {name} does not use {allowed}"));
            }
        }
    }
    assert_no_problems(&problems);
}

/// The scheduler is a pure state machine, although the rest of `transfer` uses the network.
#[test]
fn transfer_scheduler_imports_no_network_code() {
    let allowed = ["base", "chunk", "transfer::scheduler"];
    let mut problems = Vec::new();
    for file in sources() {
        let path = &file.path;
        if !path.starts_with("src/transfer/scheduler") {
            continue;
        }
        for import in imports(file.production()) {
            if !allowed.iter().any(|module| is_within(&import, module)) {
                problems.push(format!("{path}: the scheduler must not use {import}"));
            }
        }
        if climbs(file.production(), path.matches('/').count() - 1) {
            problems.push(format!("{path}: `super` leaves the scheduler"));
        }
    }
    assert_no_problems(&problems);
}

fn climbs(text: &str, levels: usize) -> bool {
    strip_comments(text).contains(&"super::".repeat(levels))
}

/// A relative path into a different top-level module would escape the import check.
#[test]
fn relative_paths_stay_inside_their_module() {
    let mut problems = Vec::new();
    for file in sources().iter().filter(|f| module_of(&f.path).is_some()) {
        let depth = file.path.matches('/').count();
        // Inline tests are one level deeper.
        if climbs(file.before_inline_tests(), depth) || climbs(&file.text, depth + 1) {
            problems.push(format!("{}: `super` leaves the module", file.path));
        }
    }
    assert_no_problems(&problems);
}

#[test]
fn architecture_page_lists_every_module_with_its_rank() {
    let page = read("docs/dev/architecture.md");
    for layer in LAYERS {
        let row = format!("| {} | `{}` |", layer.rank, layer.name);
        assert!(page.contains(&row), "architecture.md lacks the row {row}");
    }
}
