//! Keeps the log filters of earlier releases working after their modules have moved. Pure.

/// Modules of release 0.1.0 below `cellfs::`, each with its name in release 0.2.0.
const MOVED_AFTER_0_1: &[(&str, &str)] = &[
    ("chunk", "storage::chunk"),
    ("cli", "interfaces::cli"),
    ("config", "base::config"),
    ("consistency", "services::levels"),
    ("copies", "services::copies::promises"),
    ("driver", "model::merge_drivers"),
    ("events", "services::events"),
    ("fuse", "interfaces::fuse"),
    ("gateways::api", "interfaces::api"),
    ("gateways::git", "interfaces::git"),
    ("gateways::http", "interfaces::http"),
    ("gateways::lfs", "interfaces::lfs"),
    ("history", "model::history"),
    ("journal", "storage::journal"),
    ("merge", "model::merge"),
    ("mirror", "services::mirrors"),
    ("node", "services"),
    ("node::fetch", "services::replication"),
    ("node::keep", "services::copies::keep"),
    ("node::placement", "services::copies::placement"),
    ("node::replicas", "services::levels"),
    ("node::replicate", "services::replication"),
    ("peers", "network::peers"),
    ("placement", "services::copies::placement"),
    ("record", "model::record"),
    ("replicator", "network::replicator"),
    ("retention", "services::retention"),
    ("settings", "services::settings"),
    ("store", "storage::git"),
    ("transfer", "network::transfer"),
];

/// Modules of release 0.2.0 below `cellfs::` that write to the log, each with its present target.
#[rustfmt::skip]
const MOVED_AFTER_0_2: &[(&str, &str)] = &[
    ("base", "cellfs_base"),
    ("control", "cellfs_control"),
    ("fs", "cellfs_volume::fs"),
    ("interfaces", "cellfs_interfaces"),
    ("interfaces::cli", "cellfs::cli"),
    ("interfaces::export", "cellfs_interfaces::extraction"),
    ("interfaces::http", "cellfs_interfaces_http"),
    ("model", "cellfs_model"),
    ("network", "cellfs_network"),
    ("network::peers::admit", "cellfs_network::peers::joining::admit"),
    ("network::peers::bulk_connections", "cellfs_network::peers::connections::bulk_connections"),
    ("network::peers::bulk_dial", "cellfs_network::peers::links::bulk_dial"),
    ("network::peers::bulk_serve", "cellfs_network::peers::links::bulk_serve"),
    ("network::peers::cell", "cellfs_network::peers::membership::cell"),
    ("network::peers::dial", "cellfs_network::peers::links::dial"),
    ("network::peers::gossip_tasks", "cellfs_network::peers::spreading::gossip_tasks"),
    ("network::peers::invites", "cellfs_network::peers::joining::invites"),
    ("network::peers::join", "cellfs_network::peers::joining::join"),
    ("network::peers::large_cell", "cellfs_network::peers::spreading::large_cell"),
    ("network::peers::member_changes", "cellfs_network::peers::membership::member_changes"),
    ("network::peers::port_mapping", "cellfs_network::peers::routing::port_mapping"),
    ("network::peers::proxy", "cellfs_network::peers::joining::redemption"),
    ("network::peers::secret", "cellfs_network::peers::membership::secret"),
    ("network::peers::session", "cellfs_network::peers::links::session"),
    ("network::peers::transport", "cellfs_network::peers::connections::transport"),
    ("network::peers::tunnel", "cellfs_network::peers::connections::tunnel"),
    ("network::peers::verifier_sync", "cellfs_network::peers::joining::verifier_sync"),
    ("services", "cellfs_services"),
    ("services::approval", "cellfs_services_cell::approval"),
    ("services::copies", "cellfs_services_replicas::copies"),
    ("services::events", "cellfs_services_cell::events"),
    ("services::leaders", "cellfs_services_replicas::leaders"),
    ("services::levels", "cellfs_services_replicas::levels"),
    ("services::members", "cellfs_services_cell::members"),
    ("services::messages", "cellfs_services_cell::messages"),
    ("services::objects", "cellfs_services_cell::objects"),
    ("services::ordering", "cellfs_services_replicas::ordering"),
    ("services::replication", "cellfs_services_replicas::replication"),
    ("services::settings", "cellfs_services_cell::settings"),
    ("services::tokens", "cellfs_services_cell::tokens"),
    ("services::volumes", "cellfs_services_cell::volumes"),
    ("storage", "cellfs_storage"),
    ("storage::journal", "cellfs_volume::journal"),
    ("volume", "cellfs_volume"),
    ("volume::blobs", "cellfs_volume::inodes::blobs"),
    ("volume::containers", "cellfs_volume::large::containers"),
    ("volume::disk_full", "cellfs_volume::recovery::disk_full"),
    ("volume::growth", "cellfs_volume::receiving::growth"),
    ("volume::handover", "cellfs_volume::recovery::restart"),
    ("volume::ignore", "cellfs_volume::rules::ignore"),
    ("volume::journal_trim", "cellfs_volume::committing::journal_trim"),
    ("volume::passthrough", "cellfs_volume::committing::passthrough"),
    ("volume::prehash", "cellfs_volume::committing::prehash"),
    ("volume::preview", "cellfs_volume::receiving::preview"),
    ("volume::preview_source", "cellfs_volume::large::preview_source"),
    ("volume::push", "cellfs_volume::git_clients::push"),
    ("volume::recover", "cellfs_volume::recovery::recover"),
    ("volume::ref_files", "cellfs_volume::git_clients::ref_files"),
    ("volume::separation", "cellfs_volume::committing::separation"),
    ("volume::settle", "cellfs_volume::committing::settle"),
    ("volume::startup", "cellfs_volume::recovery::startup"),
    ("volume::store", "cellfs_volume::history::store"),
    ("volume::warnings", "cellfs_volume::history::warnings"),
    ("volume::worker", "cellfs_volume::committing::worker"),
];

/// A part of a filter that names a module below `cellfs::`.
#[derive(Clone)]
struct ModuleDirective<'a> {
    module: String,
    /// What follows the module, such as `=debug`.
    level: &'a str,
}

/// Adds directives for the present place of each moved module that a filter names.
pub(super) fn follow_moved_modules(filter: &str) -> String {
    let named: Vec<_> = filter.split(',').filter_map(parse_directive).collect();
    let mut in_0_2 = translate(named.clone(), MOVED_AFTER_0_1);
    in_0_2.extend(named);

    // The last directive for a target wins, so the user's own directives stand at the end.
    let mut directives = Vec::new();
    for directive in translate(in_0_2, MOVED_AFTER_0_2) {
        directives.push(format!("{}{}", directive.module, directive.level));
    }
    directives.push(filter.to_owned());
    directives.join(",")
}

fn parse_directive(text: &str) -> Option<ModuleDirective<'_>> {
    let rest = text.trim().strip_prefix("cellfs::")?;
    let (module, level) = rest.split_at(rest.find(['=', '[']).unwrap_or(rest.len()));
    Some(ModuleDirective {
        module: module.to_owned(),
        level,
    })
}

/// Returns the directives for the new places. A directive selects every target that begins with it.
fn translate<'a>(
    mut directives: Vec<ModuleDirective<'a>>,
    moves: &[(&str, &str)],
) -> Vec<ModuleDirective<'a>> {
    // A module and its parent can lead to the same target, and the module's level must win.
    directives.sort_by_key(|directive| directive.module.len());

    let mut translated = Vec::new();
    for ModuleDirective { module, level } in directives {
        for (old, new) in moves {
            let module = match module.strip_prefix(old) {
                Some(part) if part.starts_with("::") => format!("{new}{part}"),
                _ if old.starts_with(&module) => (*new).to_owned(),
                _ => continue,
            };
            translated.push(ModuleDirective { module, level });
        }
    }
    translated
}

#[cfg(test)]
mod tests {
    use tracing::{Level, enabled};
    use tracing_subscriber::EnvFilter;
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    fn with_filter(filter: &str, check: impl FnOnce()) {
        let filter = EnvFilter::try_new(follow_moved_modules(filter)).expect("a filter");
        tracing::subscriber::with_default(tracing_subscriber::registry().with(filter), check);
    }

    #[test]
    fn filters_of_release_0_1_0_select_the_moved_modules() {
        with_filter("warn,cellfs::peers=debug,cellfs::gateways=info", || {
            assert!(enabled!(target: "cellfs_network::peers::spreading::flood", Level::DEBUG));
            assert!(!enabled!(target: "cellfs_network::transfer", Level::INFO));
            assert!(enabled!(target: "cellfs_interfaces::lfs", Level::INFO));
            assert!(!enabled!(target: "cellfs_interfaces::fuse", Level::INFO));
        });
        with_filter("cellfs::node=debug,cellfs::node::mirrors=off", || {
            assert!(enabled!(target: "cellfs::node::start", Level::DEBUG));
            assert!(enabled!(target: "cellfs_services_cell::events", Level::DEBUG));
            assert!(!enabled!(target: "cellfs_services::mirrors", Level::ERROR));
        });
    }

    #[test]
    fn present_filters_are_unchanged() {
        for filter in ["debug", "warn,cellfs=info", "cellfs_storage=debug"] {
            assert_eq!(follow_moved_modules(filter), filter);
        }
    }

    #[test]
    fn filters_of_release_0_2_0_select_the_crates() {
        with_filter("warn,cellfs=debug", || {
            assert!(enabled!(target: "cellfs_services_cell::events", Level::DEBUG));
            assert!(!enabled!(target: "iroh", Level::INFO));
        });
        with_filter("cellfs::volume::worker=debug,cellfs::fs=info", || {
            assert!(enabled!(target: "cellfs_volume::committing::worker", Level::DEBUG));
            assert!(enabled!(target: "cellfs_volume::fs::data", Level::INFO));
            assert!(!enabled!(target: "cellfs_volume::committing::commit", Level::ERROR));
        });
        with_filter("cellfs::storage::journal=off,cellfs::storage=debug", || {
            assert!(enabled!(target: "cellfs_storage::git", Level::DEBUG));
            assert!(!enabled!(target: "cellfs_volume::journal::log", Level::ERROR));
        });
    }

    fn target_exists(target: &str) -> bool {
        let module = target["cellfs".len()..].trim_start_matches([':', '_']);
        let source = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
        let path = source.join(
            module
                .replace("services_", "services/")
                .replace("interfaces_", "interfaces/")
                .replace("::", "/"),
        );
        path.is_dir() || path.with_extension("rs").exists()
    }

    #[test]
    fn moved_modules_exist() {
        for (_, target) in MOVED_AFTER_0_2 {
            assert!(target_exists(target), "{target}");
        }
        for (module, _) in MOVED_AFTER_0_1 {
            let targets = follow_moved_modules(&format!("cellfs::{module}"));
            assert!(targets.split(',').any(target_exists), "{targets}");
        }
    }
}
