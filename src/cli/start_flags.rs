//! The flags that apply when a node starts: those that it remembers, and those that a running node would ignore.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cellfs_base::config::{ConfigError, ConfigLayer};
use cellfs_base::durable;
use cellfs_base::readable::format_names;
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandExitCode, CommandResult};
use cellfs_control::readiness::{StartupEvent, StartupListener};
use cellfs_services::health::commands::StartSettingsCommand;

use super::output::print_note;

/// A configuration file in the state directory, below all other sources.
const REMEMBERED_FILE: &str = "remembered.toml";

/// The values of `--name`, `--keep`, `--backups` and `--trust-loopback` that later starts take unless they give others.
#[derive(Clone, Debug)]
pub(super) struct RememberedFlags {
    path: PathBuf,
    stored: ConfigLayer,
    /// What this start stores, if it succeeds.
    pub(super) next: ConfigLayer,
}

impl RememberedFlags {
    /// Reads the stored values. A value in the configuration file ends the memory, so that removing the
    /// line later means the default.
    pub(super) fn read(
        state: &Path,
        flags: &ConfigLayer,
        file: &ConfigLayer,
    ) -> Result<Self, ConfigError> {
        let path = state.join(REMEMBERED_FILE);
        let stored = if path.is_file() {
            ConfigLayer::read(&path)?
        } else {
            ConfigLayer::default()
        };
        let name = stored.name.clone().filter(|_| file.name.is_none());
        let keep = stored.keep.filter(|_| file.keep.is_none());
        let backups = stored.backups.clone().filter(|_| file.backups.is_none());
        let trust_loopback = stored
            .trust_loopback
            .filter(|_| file.trust_loopback.is_none());
        let next = ConfigLayer {
            trust_loopback: flags.trust_loopback.or(trust_loopback),
            backups: flags.backups.clone().or(backups),
            name: flags.name.clone().or(name),
            keep: flags.keep.or(keep),
            ..ConfigLayer::default()
        };
        Ok(Self { path, stored, next })
    }

    /// Returns a listener that stores the values once the node runs, before it tells `inner`.
    pub(super) fn store_when_ready(
        self,
        inner: impl StartupListener + 'static,
    ) -> Arc<dyn StartupListener> {
        Arc::new(RememberingListener(self, inner))
    }

    fn store(&self) -> std::io::Result<()> {
        if self.next == self.stored {
            return Ok(());
        }
        let keep = self.next.keep.map(|keep| keep.to_string());
        let mut table = toml::Table::new();
        for (key, value) in [
            ("name", self.next.name.clone()),
            ("keep", keep),
            ("backups", self.next.backups.clone()),
        ] {
            table.extend(value.map(|text| (key.to_owned(), toml::Value::String(text))));
        }
        if self.next.trust_loopback == Some(false) {
            table.insert("trust-loopback".to_owned(), toml::Value::Boolean(false));
        }
        durable::replace(&self.path, table.to_string().as_bytes(), 0o600)
    }
}

struct RememberingListener<L>(RememberedFlags, L);

impl<L: StartupListener> StartupListener for RememberingListener<L> {
    fn notify(&self, event: &StartupEvent) {
        if matches!(event, StartupEvent::Ready(_))
            && let Err(error) = self.0.store()
        {
            let text = format!(
                "--name, --keep and --backups hold for this start only: {}: {error}",
                self.0.path.display()
            );
            self.1.notify(&StartupEvent::Note { text });
        }
        self.1.notify(event);
    }

    fn confirm_code(&self, code: &str) -> Option<bool> {
        self.1.confirm_code(code)
    }
}

/// Fails if the running node has other values than the given ones.
pub(super) fn refuse_ignored(
    client: &mut ControlClient,
    given: &BTreeMap<String, String>,
) -> CommandResult<()> {
    if given.is_empty() {
        return Ok(());
    }
    let running = match client.call(&StartSettingsCommand) {
        Err(failure) if failure.code == CommandExitCode::Usage => {
            let flags = format_names(given.keys());
            print_note(format!(
                "The running node keeps its own values for {flags}."
            ));
            return Ok(());
        }
        running => running?,
    };
    let differs = |flag: &&String| running.get(*flag) != given.get(*flag);
    let flags: Vec<_> = given.keys().filter(differs).map(String::as_str).collect();
    if flags.is_empty() {
        return Ok(());
    }

    let what = format!(
        "a node is running already, and cannot change {}",
        flags.join(", ")
    );
    Err(CommandError::usage(what).hint(
        "stop it with `cellfs node stop` and run this command again, or leave the setting out",
    ))
}
