//! The flags that apply when a node starts: those that it remembers, and those that a running node would ignore.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use cellfs_base::config::{ConfigLayer, NodeOptions};
use cellfs_base::id::VolumeName;
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::readiness::{StartupEvent, StartupListener};
use cellfs_control::restart::takes_over;
use cellfs_health::commands::StartSettingsCommand;
use clap::ArgMatches;

use super::config::last_start::{LastStart, SettingSources, list_values};
use super::config::stored::StoredSettings;

/// The settings whose flags hold for later starts too.
const REMEMBERED_KEYS: [&str; 4] = ["name", "keep", "backups", "trust-loopback"];

/// What a start stores once it has succeeded: the flags that later starts take, and the record of the start.
#[derive(Clone, Debug)]
pub(super) struct RememberedFlags {
    state: PathBuf,
    /// The new values of the remembered flags.
    changes: BTreeMap<&'static str, Vec<String>>,
    /// The default volume of later starts that have no setting for it.
    first_volume: Option<VolumeName>,
    start: Option<LastStart>,
}

impl RememberedFlags {
    /// Notes the flags to store. A value in the configuration file ends the memory of a flag, so that removing the
    /// line later means the default.
    pub(super) fn new(
        state: PathBuf,
        flags: &ConfigLayer,
        file: &ConfigLayer,
        first_volume: Option<VolumeName>,
    ) -> Self {
        let flags = flags.to_table();
        let file = file.to_table();
        let mut changes = BTreeMap::new();
        for key in REMEMBERED_KEYS {
            let flag = flags.get(key).map(list_values);
            // A restart repeats flags that were stored already, and that `cellfs config` may have changed since.
            let is_repeated = flag.is_some() && takes_over();
            if !is_repeated && (flag.is_some() || file.contains_key(key)) {
                changes.insert(key, flag.unwrap_or_default());
            }
        }
        Self {
            state,
            changes,
            first_volume,
            start: None,
        }
    }

    /// Adds the record of this start. The call must precede any change of the working directory.
    pub(super) fn describe_start(
        &mut self,
        matches: &ArgMatches,
        options: &NodeOptions,
    ) -> CommandResult<()> {
        let sources = SettingSources::of_command_line(matches).with_files(&self.state)?;
        let mut start = LastStart::new(sources, &options.before_accept_dir);
        if let Some(volume) = &self.first_volume {
            start.set_first_volume(volume);
        }
        self.start = Some(start);
        Ok(())
    }

    /// Returns a listener that stores the values once the node runs, before it tells `inner`.
    pub(super) fn store_when_ready(
        self,
        inner: impl StartupListener + 'static,
    ) -> Arc<dyn StartupListener> {
        Arc::new(RememberingListener(self, inner))
    }

    /// Returns what the person who starts the node should know.
    fn store(&self) -> Vec<String> {
        let mut notes = Vec::new();
        if let Err(error) = StoredSettings::of(&self.state).change(&self.changes) {
            notes.push(format!(
                "--name, --keep and --backups hold for this start only: {}",
                error.what
            ));
        }
        if let Some(start) = &self.start
            && let Err(error) = start.write(&self.state)
        {
            notes.push(format!(
                "the next start will not keep the restrictions of this one, which cannot be recorded: {error}"
            ));
        }
        notes
    }
}

struct RememberingListener<L>(RememberedFlags, L);

impl<L: StartupListener> StartupListener for RememberingListener<L> {
    fn notify(&self, event: &StartupEvent) {
        if matches!(event, StartupEvent::Ready(_)) {
            for text in self.0.store() {
                self.1.notify(&StartupEvent::Note { text });
            }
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
    let running = client.call(&StartSettingsCommand)?;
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
