//! Checks the order of imports inside each crate. The compiler enforces the order of the crates.
//!
//! Modules are named by their place below `src`, so `cellfs_storage::git` is `storage::git`. Tests
//! may import anything.

use std::collections::BTreeSet;

use super::source_tree::{
    SourceFile, assert_no_problems, is_identifier_char, leading_identifier, project_root, read,
    sources, strip_comments,
};

/// The modules of a crate or folder, each of which imports only those before it.
struct ModuleOrder {
    parent: &'static str,
    modules: &'static [&'static str],
}

/// A module that may import less than its place permits.
struct ImportLimit {
    module: &'static str,
    /// All that the module may import beside `base` and itself.
    allowed: &'static [&'static str],
}

/// The crates that `services` stands for in [`LIMITS`].
const SERVICES: &[&str] = &[
    "cell",
    "content",
    "replication",
    "ordering",
    "mirrors",
    "files",
    "backups",
    "retention",
    "handover",
    "history",
    "plain",
    "health",
    "wiring",
];

const ORDERS: &[ModuleOrder] = &[
    ModuleOrder {
        parent: "storage",
        modules: &["splice", "git", "chunk"],
    },
    ModuleOrder {
        parent: "model",
        modules: &[
            "merge_drivers",
            "record",
            "merge",
            "lifetime",
            "lease",
            "evidence",
            "cut_point",
        ],
    },
    ModuleOrder {
        parent: "network",
        modules: &[
            "frame",
            "replicated_set",
            "feed",
            "peers",
            "request",
            "replicator",
            "transfer",
        ],
    },
    ModuleOrder {
        parent: "volume",
        modules: &[
            "history",
            "inodes",
            "large",
            "local",
            "rules",
            "local_index",
            "receiving",
            "committing",
            "ordered",
            "removal",
            "git_clients",
            "recovery",
            "fs",
            "conversion",
            "upkeep",
        ],
    },
    ModuleOrder {
        parent: "cell",
        modules: &[
            "blocking",
            "lifecycle",
            "members",
            "settings",
            "roles",
            "volumes",
            "events",
            "tokens",
            "messages",
            "approval",
            "objects",
            "limits",
            "inventory",
            "upkeep",
            "wiring",
        ],
    },
    ModuleOrder {
        parent: "interfaces",
        modules: &["fuse", "http", "git", "lfs", "api", "web", "ssh"],
    },
];

const fn limit(module: &'static str, allowed: &'static [&'static str]) -> ImportLimit {
    ImportLimit { module, allowed }
}

const LIMITS: &[ImportLimit] = &[
    limit("storage::chunk", &[]),
    limit("model::merge_drivers", &["model::frozen"]),
    limit("model::frozen", &["model"]),
    limit("model::record", &["storage::git::objects", "model"]),
    limit(
        "model::merge",
        &[
            "storage::git::objects",
            "storage::git::object_files",
            "storage::chunk",
            "model",
        ],
    ),
    limit("model::lifetime", &[]),
    limit("model::lease", &["model::record"]),
    limit("model::evidence", &["model"]),
    limit("model::cut_point", &[]),
    limit(
        "programs",
        &[
            "storage::git::objects",
            "storage::git::object_files",
            "storage::chunk",
            "model",
        ],
    ),
    limit("network::frame", &[]),
    limit("network::feed", &[]),
    limit("network::replicated_set", &["network"]),
    limit("network::request", &["network"]),
    limit("network::peers", &["control", "gossip", "network"]),
    limit("network::replicator", &["storage", "model::record"]),
    limit("network::transfer", &["storage", "network"]),
    limit("commits::journal", &["model::record"]),
    limit("cell::lifecycle", &["control"]),
    limit(
        "interfaces::fuse",
        &[
            "model::record",
            "model::lease",
            "control",
            "volume",
            "services",
        ],
    ),
    limit(
        "interfaces::api",
        &[
            "model::lease",
            "control",
            "volume::fs",
            "services",
            "interfaces::http",
        ],
    ),
    limit(
        "interfaces::web",
        &[
            "control",
            "volume::fs",
            "services",
            "interfaces::http",
            "interfaces::api",
        ],
    ),
    limit(
        "interfaces::ssh",
        &[
            "control",
            "volume::fs",
            "network::peers",
            "services",
            "interfaces::http",
            "interfaces::git",
        ],
    ),
    limit(
        "cli",
        &[
            "gossip",
            "control",
            "services",
            "interfaces::http",
            "interfaces::git",
            "interfaces::web",
            "interfaces::ssh",
        ],
    ),
];

impl ModuleOrder {
    /// Returns the place of a path such as `storage::git::objects`.
    fn place_of(&self, path: &str) -> Option<usize> {
        let rest = path.strip_prefix(self.parent)?.strip_prefix("::")?;
        self.modules
            .iter()
            .position(|module| is_within(rest, module))
    }

    fn check(&self, file: &SourceFile, problems: &mut Vec<String>) {
        let module = module_path(&file.path);
        if !is_within(&module, self.parent) || module == self.parent || file.production().is_empty()
        {
            return;
        }
        // The earlier forms of several modules have no place among them.
        if is_within(&module, "model::frozen") {
            return;
        }
        let Some(own_place) = self.place_of(&module) else {
            problems.push(format!("{}: add {module} to ORDERS", file.path));
            return;
        };
        for import in absolute_imports(file) {
            if self
                .place_of(&import)
                .is_some_and(|place| place > own_place)
            {
                problems.push(format!("{}: {import} stands later in ORDERS", file.path));
            }
        }
    }
}

impl ImportLimit {
    fn check(&self, files: &[SourceFile], problems: &mut Vec<String>) {
        assert_module_exists(files, self.module);
        let mut allowed = [&["base", self.module], self.allowed].concat();
        if allowed.contains(&"services") {
            allowed.extend(SERVICES);
        }
        for file in files {
            if !is_within(&module_path(&file.path), self.module) {
                continue;
            }
            for import in absolute_imports(file) {
                if !allowed.iter().any(|module| is_within(&import, module)) {
                    problems.push(format!(
                        "{}: {} must not use {import}",
                        file.path, self.module
                    ));
                }
            }
        }
    }
}

fn assert_module_exists(files: &[SourceFile], module: &str) {
    let exists = files.iter().any(|file| module_path(&file.path) == module);
    assert!(exists, "{module} does not exist");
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
    let mut depth = 0;
    let mut start = 0;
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

/// Returns the module of a file, such as `storage::git`.
fn module_path(file: &str) -> String {
    file.trim_start_matches("src/")
        .trim_end_matches("/lib.rs")
        .trim_end_matches(".rs")
        .replace('/', "::")
}

/// Returns what a file's production code names through `crate`, `super` and the other crates.
pub(super) fn absolute_imports(file: &SourceFile) -> Vec<String> {
    let own = module_path(&file.path);
    let parts: Vec<&str> = own.split("::").collect();
    let is_crate = |name: &str| {
        project_root()
            .join(format!("src/{name}/Cargo.toml"))
            .exists()
    };

    // Each kind of path is rewritten as if all of `src` were one crate.
    let mut code = strip_comments(file.production());
    if is_crate(parts[0]) {
        code = code.replace("crate::", &format!("crate::{}::", parts[0]));
    }
    for levels in (1..parts.len()).rev() {
        let parent = parts[..parts.len() - levels].join("::");
        code = code.replace(&"super::".repeat(levels), &format!("crate::{parent}::"));
    }
    // The names of metrics and log targets begin like crates, and stand in quotes.
    code = code
        .replace("\"cellfs_", "\"")
        .replace("cellfs_", "crate::");

    let mut paths = imports(&code);
    paths.retain(|path| path.contains("::"));
    paths
}

#[test]
fn an_import_against_the_order_is_found() {
    let file = SourceFile {
        path: "src/model/record/trie.rs".to_owned(),
        text: "use cellfs_base::id;\nuse super::cache;\nuse crate::merge::join;\n".to_owned(),
    };
    assert_eq!(
        absolute_imports(&file),
        ["base::id", "model::record::cache", "model::merge::join"]
    );

    let mut problems = Vec::new();
    for order in ORDERS {
        order.check(&file, &mut problems);
    }
    assert_eq!(problems.len(), 1, "{problems:?}");
}

#[test]
fn modules_import_only_allowed_lower_modules() {
    let files = sources();
    let mut problems = Vec::new();
    for order in ORDERS {
        for module in order.modules {
            assert_module_exists(&files, &format!("{}::{module}", order.parent));
        }
        for file in &files {
            order.check(file, &mut problems);
        }
    }
    for limit in LIMITS {
        limit.check(&files, &mut problems);
    }
    assert_no_problems(&problems);
}

/// The scheduler is a pure state machine, although the rest of `transfer` uses the network.
#[test]
fn transfer_scheduler_imports_no_network_code() {
    let mut problems = Vec::new();
    limit("network::transfer::scheduler", &["storage::chunk"]).check(&sources(), &mut problems);
    assert_no_problems(&problems);
}

#[test]
fn the_diagram_of_the_architecture_has_every_folder() {
    let page = read("docs/dev/architecture.md");
    let diagram = page.split("```").nth(1).expect("a diagram");
    let words: BTreeSet<&str> = diagram.split(|c| !is_identifier_char(c)).collect();
    let files = sources();
    let top_level: BTreeSet<&str> = files
        .iter()
        .filter_map(|file| module_of(&file.path))
        .collect();
    let parts = ORDERS
        .iter()
        .flat_map(|order| order.modules)
        .chain(&top_level);
    let missing: Vec<_> = parts.filter(|name| !words.contains(*name)).collect();
    assert!(missing.is_empty(), "the diagram lacks {missing:?}");
}
