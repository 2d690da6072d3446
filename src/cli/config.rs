//! `cellfs config`: shows each setting of a node with its origin, and stores settings for all later starts.

pub(super) mod keys;
pub(super) mod last_start;
pub(super) mod replaced_flags;
pub(super) mod restrictions;
pub(super) mod stored;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use cellfs_base::kernel::RestartMethod;
use cellfs_base::stop_record::StopRecord;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::lock::StateLock;
use clap::{Args, Subcommand};
use serde::Serialize;

use self::keys::SettingKey;
use self::last_start::{LastStart, SettingOrigin, SettingSources};
use self::stored::StoredSettings;
use super::args::{OutputArgs, StateArgs};
use super::cells::folders::read_known;
use super::output::{TextTable, print_json_list, print_note};
use super::paths::quoted;
use super::restart;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct ConfigArgs {
    #[command(subcommand)]
    command: Option<ConfigSubcommand>,
    #[command(flatten)]
    show: OutputArgs,
}

#[derive(Debug, Subcommand)]
enum ConfigSubcommand {
    /// Store settings for all later starts
    Set {
        /// The name of a flag of `cellfs mount`, and its value. Repeat a name for a list.
        #[arg(value_name = "KEY=VALUE", required = true)]
        words: Vec<String>,
        #[command(flatten)]
        state: StateArgs,
    },
    /// Remove stored settings, so that their defaults apply
    Unset {
        /// The name of a setting
        #[arg(value_name = "KEY", required = true)]
        keys: Vec<String>,
        #[command(flatten)]
        state: StateArgs,
    },
}

/// A row of `cellfs config`.
#[derive(Debug, Serialize)]
struct ShownSetting {
    key: String,
    value: String,
    origin: SettingOrigin,
    #[serde(skip_serializing_if = "Option::is_none")]
    file: Option<PathBuf>,
    /// The value of the running node, if that is another.
    #[serde(skip_serializing_if = "Option::is_none")]
    running: Option<String>,
}

pub(super) fn run(args: ConfigArgs) -> CommandResult<()> {
    match args.command {
        None => show(&args.show),
        Some(ConfigSubcommand::Set { words, state }) => {
            change(&state.dir(), &parse_assignments(&words)?)
        }
        Some(ConfigSubcommand::Unset { keys, state }) => {
            let mut changes = BTreeMap::new();
            for key in &keys {
                changes.insert(SettingKey::find_storable(key)?.name, Vec::new());
            }
            change(&state.dir(), &changes)
        }
    }
}

/// Parses `KEY=VALUE` and `KEY VALUE`, and returns the values of each key.
fn parse_assignments(words: &[String]) -> CommandResult<BTreeMap<&'static str, Vec<String>>> {
    let mut changes = BTreeMap::<_, Vec<String>>::new();
    let mut words = words.iter().map(String::as_str);
    while let Some(word) = words.next() {
        let (name, value) = word
            .split_once('=')
            .map_or((word, None), |(name, value)| (name, Some(value)));
        let key = SettingKey::find_storable(name)?;
        let Some(value) = value.or_else(|| words.next()) else {
            return Err(CommandError::usage(format!("{} needs a value", key.name))
                .hint(format!("cellfs config set {}=VALUE", key.name)));
        };
        changes
            .entry(key.name)
            .or_default()
            .push(key.resolve(value));
    }
    Ok(changes)
}

/// Stores the changes, and says when they apply. A key without values is removed.
fn change(state: &Path, changes: &BTreeMap<&str, Vec<String>>) -> CommandResult<()> {
    StoredSettings::of(state).change(changes)?;

    let is_running = StateLock::is_held(state);
    let is_for_folders = changes.keys().any(|key| keys::FOLDER_KEYS.contains(key));
    let method = (is_running && !is_for_folders).then(|| restart::choose_method(state));
    if let Some(mut last) = LastStart::read(state) {
        // A new start takes the flags that a person types then, and only the restrictions of this one.
        let is_repeated =
            method == Some(RestartMethod::InPlace) && LastStart::read_if_running(state).is_some();
        let mut is_changed = false;
        for key in changes.keys() {
            if is_repeated || last.has_restricting_flag(key) {
                is_changed |= last.replace(key);
            }
        }
        if is_changed {
            StopRecord::leave_out(state, Path::new(last_start::FILE_NAME))?;
            last.write(state)?;
        }
    }

    let last = LastStart::read(state);
    let sources = SettingSources::read(state, last.as_ref().filter(|_| is_running))?;
    for key in changes.keys() {
        let origin = sources.find(key).map(|setting| setting.origin);
        if let Some(origin) = origin.filter(|origin| *origin != SettingOrigin::Stored) {
            let place = origin.describe(key, sources.file.as_deref());
            print_note(format!(
                "Warning: {key} also has a value from {place}, which takes precedence."
            ));
        }
    }

    if changes.contains_key("backups") {
        warn_of_writable_folders(state, &sources)?;
    }

    if let Some(method) = method {
        print_note(format!(
            "Stored. To apply the change now: {}",
            method.steps()
        ));
    } else if is_running {
        print_note("Stored. To apply the change now, run `cellfs node stop` and mount again.");
    } else {
        print_note("Stored. The change applies from the next start on.");
    }
    Ok(())
}

/// Names the remembered folders that a node with backups would refuse to mount.
fn warn_of_writable_folders(state: &Path, sources: &SettingSources) -> CommandResult<()> {
    let read = |key| sources.find(key).map(|setting| setting.values.join(","));
    let keeps_backups = read("backups").is_some_and(|period| period != "off");
    if !keeps_backups || read("read-only").is_some_and(|value| value == "true") {
        return Ok(());
    }
    for folder in read_known(state)? {
        if !folder.options.split(',').any(|option| option == "ro") {
            print_note(format!(
                "Warning: a node that keeps backups has no writable folder, so {} can then be mounted only with --read-only. \
                 To keep it writable, run `cellfs config unset backups`, and keep the backups on another node.",
                quoted(folder.dir())
            ));
        }
    }
    Ok(())
}

fn show(args: &OutputArgs) -> CommandResult<()> {
    let state = args.state.dir();
    let running = LastStart::read_if_running(&state);
    if running.is_none() && StateLock::is_held(&state) {
        let steps = restart::choose_method(&state).quoted_steps();
        print_note(format!(
            "The flags of the running node are unknown. To record them, run {steps}."
        ));
    }
    let sources = SettingSources::read(&state, running.as_ref())?;

    let mut rows = Vec::new();
    for key in SettingKey::list().filter(|key| key.name != "state") {
        let setting = sources.find(key.name);
        let value = key.describe(setting.as_ref());
        let origin = setting.map_or(SettingOrigin::Default, |setting| setting.origin);
        let in_use = running
            .as_ref()
            .map(|start| key.describe(start.settings.get(key.name)));
        rows.push(ShownSetting {
            key: key.name.to_owned(),
            origin,
            file: sources
                .file
                .clone()
                .filter(|_| origin == SettingOrigin::File),
            running: in_use.filter(|in_use| *in_use != value),
            value,
        });
    }
    if args.json {
        return print_json_list("settings", &rows);
    }

    rows.sort_by_key(|row| row.origin == SettingOrigin::Default);
    TextTable::new(&rows)
        .column("SETTING", |row| &row.key)
        .column("FROM", |row| {
            row.origin.describe(&row.key, row.file.as_deref())
        })
        .column("VALUE", |row| match &row.running {
            Some(running) => format!("{} (the running node still has {running})", row.value),
            None => row.value.clone(),
        })
        .print()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_spellings_of_an_assignment_are_accepted() {
        let parse =
            |line: &str| parse_assignments(&Vec::from_iter(line.split(' ').map(str::to_owned)));
        let changes =
            parse("upload_rate 1M advertise=10.0.0.1 advertise 10.0.0.2 log=cellfs=debug").unwrap();
        assert_eq!(changes["upload-rate"], ["1M"]);
        assert_eq!(changes["advertise"], ["10.0.0.1", "10.0.0.2"]);
        assert_eq!(changes["log"], ["cellfs=debug"]);
        for wrong in ["listen", "lisen=:1", "state=/tmp"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }
}
