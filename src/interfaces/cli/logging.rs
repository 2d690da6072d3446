//! Logging to standard error. A background node's standard error is `<state>/log`.

use std::io;

use tracing_subscriber::EnvFilter;

use crate::base::config::{LogFormat, NodeOptions};
use crate::control::failure::{CommandError, CommandResult};

/// Modules of release 0.1.0 below `cellfs::`, each with the module that has its code.
const MOVED_MODULES: &[(&str, &str)] = &[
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

/// The consensus library logs an error for each message to an absent voter. A filter that names it overrides this.
const QUIET_LIBRARIES: &str = "openraft=off";

/// Adds directives for the present place of each moved module that a filter names.
fn follow_moved_modules(filter: &str) -> String {
    let mut directives = Vec::new();
    for directive in filter.split(',') {
        directives.push(directive.to_owned());
        let Some(rest) = directive.trim().strip_prefix("cellfs::") else {
            continue;
        };
        let (module, level) = rest.split_at(rest.find(['=', '[']).unwrap_or(rest.len()));
        for (old, new) in MOVED_MODULES {
            // The filter names either a part of the moved module, or one of its parents.
            let moved = match below(module, old) {
                Some(part) => Some(format!("{new}{part}")),
                None => below(old, module).map(|_| (*new).to_owned()),
            };
            directives.extend(moved.map(|module| format!("cellfs::{module}{level}")));
        }
    }
    directives.join(",")
}

/// Returns the rest of `module` if it is `parent` or lies below it.
fn below<'a>(module: &'a str, parent: &str) -> Option<&'a str> {
    let rest = module.strip_prefix(parent)?;
    (rest.is_empty() || rest.starts_with("::")).then_some(rest)
}

/// Starts logging for this process.
pub(super) fn start(options: &NodeOptions) -> CommandResult<()> {
    let directives = format!("{QUIET_LIBRARIES},{}", follow_moved_modules(&options.log));
    let filter = EnvFilter::try_new(directives).map_err(|e| {
        CommandError::usage(format!("--log {}: {e}", options.log))
            .hint("for example: --log debug, or --log warn,cellfs=debug")
    })?;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(io::stderr)
        // On a full disk, the subscriber would report the error to the same file and panic.
        .log_internal_errors(false)
        .with_ansi(false);
    let started = match options.log_format {
        LogFormat::Text => builder.try_init(),
        LogFormat::Json => builder.json().try_init(),
    };
    started.map_err(|e| CommandError::bug(format!("logging was started twice: {e}")))
}

#[cfg(test)]
mod tests {
    use tracing::{Level, enabled};
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    fn with_filter(filter: &str, check: impl FnOnce()) {
        let filter = EnvFilter::try_new(follow_moved_modules(filter)).expect("a filter");
        tracing::subscriber::with_default(tracing_subscriber::registry().with(filter), check);
    }

    #[test]
    fn filters_of_release_0_1_0_select_the_moved_modules() {
        with_filter("warn,cellfs::peers=debug,cellfs::gateways=info", || {
            assert!(enabled!(target: "cellfs::network::peers::flood", Level::DEBUG));
            assert!(!enabled!(target: "cellfs::network::transfer", Level::INFO));
            assert!(enabled!(target: "cellfs::interfaces::lfs", Level::INFO));
            assert!(!enabled!(target: "cellfs::interfaces::fuse", Level::INFO));
        });
        with_filter("cellfs::node=debug,cellfs::node::mirrors=off", || {
            assert!(enabled!(target: "cellfs::node::start", Level::DEBUG));
            assert!(enabled!(target: "cellfs::services::events", Level::DEBUG));
            assert!(!enabled!(target: "cellfs::services::mirrors", Level::ERROR));
        });
    }

    #[test]
    fn present_filters_are_unchanged() {
        for filter in ["debug", "warn,cellfs=info", "cellfs::storage=debug"] {
            assert_eq!(follow_moved_modules(filter), filter);
        }
    }

    #[test]
    fn moved_modules_exist() {
        let source = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
        for (_, module) in MOVED_MODULES {
            let file = source.join(module.replace("::", "/") + ".rs");
            assert!(file.exists(), "{module}");
        }
    }
}
