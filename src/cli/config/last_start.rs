//! Records where the settings of a node's last start came from. `cellfs config`, `cellfs service` and the next start read it.
//!
//! Invariant: the record has no secret.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use cellfs_base::config::paths::expand_home;
use cellfs_base::config::{SECRET_KEYS, VOLUME};
use cellfs_base::format;
use cellfs_base::id::VolumeName;
use cellfs_base::state_file::StateFormat;
use cellfs_control::failure::CommandResult;
use cellfs_control::lock::StateLock;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args};
use serde::{Deserialize, Serialize};

use super::keys::SettingKey;
use super::restrictions::is_restricting;
use super::stored::{StoredSettings, read_table};
use crate::cli::configuration::NodeArgs;

/// The settings that only a node's first start needs.
const JOINING_KEYS: [&str; 5] = ["state", "join", "join-timeout", "token", "discover"];

/// The entry of a record's settings that has the working directory, if a path in a file is relative. No setting has
/// this name.
const WORKING_DIR_KEY: &str = "working directory";

/// The entry of a record's settings that has the volume of the node's first start. No setting has this name.
const FIRST_VOLUME_KEY: &str = "first volume";

/// The entry of a record's settings that has the directory in which the flag `--before-accept` runs its command.
const CHECK_DIR_KEY: &str = "directory of before-accept";

/// The last fields of the stored format. Nothing reads them, but a record that has values there must open.
type FormerExposure = (
    SocketAddr,
    Option<SocketAddr>,
    Option<bool>,
    Option<u64>,
    Option<u64>,
    Vec<String>,
);

pub(super) const FILE_NAME: &str = "last-start";
const FILE_FORMAT: StateFormat = StateFormat::new(format::LAST_START);

/// Where a value comes from. An earlier variant takes precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(in crate::cli) enum SettingOrigin {
    Flag,
    Variable,
    File,
    Stored,
    Default,
}

impl SettingOrigin {
    pub(super) fn describe(self, key: &str, file: Option<&Path>) -> String {
        match self {
            // A node in the background gets its secrets as variables, because other users can read its flags.
            Self::Variable if SECRET_KEYS.contains(&key) => "a flag or a variable".to_owned(),
            Self::Flag => "a flag".to_owned(),
            Self::Variable => "a variable".to_owned(),
            Self::File => file
                .unwrap_or_else(|| Path::new("a file"))
                .display()
                .to_string(),
            Self::Stored => "stored".to_owned(),
            Self::Default => "default".to_owned(),
        }
    }
}

/// The value of a setting as it was given.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::cli) struct SettingValue {
    /// Several for a list, and none for a secret.
    pub(in crate::cli) values: Vec<String>,
    pub(in crate::cli) origin: SettingOrigin,
}

/// The settings of all origins, of which each key has the one that takes precedence.
#[derive(Debug, Default)]
pub(in crate::cli) struct SettingSources {
    pub(super) file: Option<PathBuf>,
    settings: BTreeMap<String, SettingValue>,
}

impl SettingSources {
    /// Takes the flags and variables of a command line.
    pub(in crate::cli) fn of_command_line(matches: &ArgMatches) -> Self {
        let mut sources = Self::default();
        for key in SettingKey::list() {
            let id = key.flag.get_id().as_str();
            let Ok(Some(given)) = matches.try_get_raw(id) else {
                continue;
            };
            let origin = match matches.value_source(id) {
                Some(ValueSource::EnvVariable) => SettingOrigin::Variable,
                _ => SettingOrigin::Flag,
            };
            sources.add(
                &key,
                given
                    .map(|value| key.resolve(&value.to_string_lossy()))
                    .collect(),
                origin,
            );
        }

        let file = matches.get_one::<PathBuf>("config").cloned();
        let file = file.and_then(|file| expand_home(file).ok());
        sources.file = file.and_then(|file| std::path::absolute(file).ok());
        sources
    }

    /// Returns the settings of the next restart of a running node, or else those of a start from this shell, with the
    /// restrictions that it keeps.
    pub(super) fn read(state: &Path, running: Option<&LastStart>) -> CommandResult<Self> {
        let sources = if let Some(start) = running {
            let mut settings = start.settings.clone();
            settings.retain(|_, setting| setting.origin < SettingOrigin::File);
            Self {
                file: start.file.clone(),
                settings,
            }
        } else {
            let matches =
                NodeArgs::augment_args(clap::Command::new("serve")).try_get_matches_from(["serve"]);
            let mut sources = matches
                .map(|matches| Self::of_command_line(&matches))
                .unwrap_or_default();
            if let Some(last) = LastStart::read(state) {
                let mut kept = last.settings.clone();
                kept.retain(|key, _| key != "options" && last.has_restricting_flag(key));
                sources.settings.extend(kept);
            }
            sources
        };
        sources.with_files(state)
    }

    /// Adds the settings of the configuration file and the stored ones.
    pub(in crate::cli) fn with_files(mut self, state: &Path) -> CommandResult<Self> {
        let file = self.file.clone().map(|path| (path, SettingOrigin::File));
        let stored = (StoredSettings::of(state).path(), SettingOrigin::Stored);
        for (path, origin) in file.into_iter().chain([stored]) {
            let table = read_table(&path)?;
            for key in SettingKey::list() {
                if let Some(value) = table.get(key.name) {
                    self.add(&key, list_values(value), origin);
                }
            }
        }
        Ok(self)
    }

    fn add(&mut self, key: &SettingKey, mut values: Vec<String>, origin: SettingOrigin) {
        if key.is_secret() {
            values.clear();
        }
        self.settings
            .entry(key.name.to_owned())
            .or_insert(SettingValue { values, origin });
    }

    pub(super) fn find(&self, key: &str) -> Option<SettingValue> {
        self.settings.get(key).cloned()
    }
}

/// Returns a value as the words that flags would have.
pub(in crate::cli) fn list_values(value: &toml::Value) -> Vec<String> {
    match value {
        toml::Value::String(text) => vec![text.clone()],
        toml::Value::Array(values) => values.iter().flat_map(list_values).collect(),
        other => vec![other.to_string()],
    }
}

/// The settings with which a node last became ready.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::cli) struct LastStart {
    pid: u32,
    /// The configuration file.
    pub(in crate::cli) file: Option<PathBuf>,
    /// The settings that did not have their defaults.
    pub(in crate::cli) settings: BTreeMap<String, SettingValue>,
    unused: FormerExposure,
}

impl LastStart {
    /// Describes the start of this process, whose command of `--before-accept` runs in `check_dir`.
    pub(in crate::cli) fn new(sources: SettingSources, check_dir: &Path) -> Self {
        let no_address = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        let mut start = Self {
            pid: std::process::id(),
            file: sources.file,
            settings: sources.settings,
            unused: (no_address, None, None, None, None, Vec::new()),
        };
        if start
            .list_named_paths()
            .iter()
            .any(|path| path.is_relative())
            && let Ok(dir) = std::env::current_dir()
        {
            start.add_dir(WORKING_DIR_KEY, &dir);
        }
        if start.has_restricting_flag("before-accept") {
            start.add_dir(CHECK_DIR_KEY, check_dir);
        }
        start
    }

    fn add_dir(&mut self, key: &str, dir: &Path) {
        let values = vec![dir.display().to_string()];
        let origin = SettingOrigin::File;
        let setting = SettingValue { values, origin };
        self.settings.insert(key.to_owned(), setting);
    }

    fn find_dir(&self, key: &str) -> Option<PathBuf> {
        self.settings.get(key)?.values.first().map(PathBuf::from)
    }

    /// Returns the directory at which the relative ones of [`Self::list_named_paths`] start.
    pub(in crate::cli) fn working_dir(&self) -> Option<PathBuf> {
        self.find_dir(WORKING_DIR_KEY)
    }

    /// Returns the directory in which the flag `--before-accept` ran its command. A record may lack that entry.
    pub(in crate::cli) fn check_dir(&self) -> Option<PathBuf> {
        self.find_dir(CHECK_DIR_KEY).or_else(|| self.working_dir())
    }

    /// Returns whether a key had a flag that later starts keep.
    pub(in crate::cli) fn has_restricting_flag(&self, key: &str) -> bool {
        self.settings.get(key).is_some_and(|setting| {
            setting.origin == SettingOrigin::Flag && is_restricting(key, &setting.values)
        })
    }

    /// Returns `None` if the record is missing.
    pub(in crate::cli) fn try_read(state: &Path) -> io::Result<Option<Self>> {
        FILE_FORMAT.read(&state.join(FILE_NAME))
    }

    /// Returns the volume of the node's first start. A record without that entry gives the volume of the last start.
    pub(in crate::cli) fn first_volume(&self) -> Option<VolumeName> {
        let recorded = self.settings.get(FIRST_VOLUME_KEY);
        match recorded.or_else(|| self.settings.get("volume")) {
            Some(setting) => setting.values.first()?.parse().ok(),
            None => VOLUME.parse().ok(),
        }
    }

    pub(in crate::cli) fn set_first_volume(&mut self, volume: &VolumeName) {
        let setting = SettingValue {
            values: vec![volume.to_string()],
            origin: SettingOrigin::File,
        };
        self.settings.insert(FIRST_VOLUME_KEY.to_owned(), setting);
    }

    /// Returns `None` if the record is missing or damaged.
    pub(in crate::cli) fn read(state: &Path) -> Option<Self> {
        Self::try_read(state).ok()?
    }

    /// Returns the record if it describes the node that runs now.
    pub(in crate::cli) fn read_if_running(state: &Path) -> Option<Self> {
        Self::read(state).filter(|start| {
            StateLock::is_held(state) && StateLock::holder(state).is_none_or(|pid| pid == start.pid)
        })
    }

    /// Returns whether the record describes the calling node.
    pub(super) fn is_of_this_process(&self) -> bool {
        self.pid == std::process::id()
    }

    /// Marks a flag or a variable as replaced by `cellfs config`. The values stay, because the node still runs with them.
    /// Returns whether the key had either.
    pub(super) fn replace(&mut self, key: &str) -> bool {
        let Some(setting) = self.settings.get_mut(key) else {
            return false;
        };
        let is_replaced = !JOINING_KEYS.contains(&key) && setting.origin < SettingOrigin::File;
        if is_replaced {
            setting.origin = SettingOrigin::Default;
        }
        is_replaced
    }

    /// Returns whether [`Self::replace`] has marked a key. A start records no defaults, so that origin serves as the mark.
    pub(super) fn is_replaced(&self, key: &str) -> bool {
        self.settings
            .get(key)
            .is_some_and(|setting| setting.origin == SettingOrigin::Default)
    }

    /// Lists the flags and variables that a later start needs to run in the same way.
    pub(in crate::cli) fn list_lasting_settings(
        &self,
    ) -> impl Iterator<Item = (&str, &SettingValue)> {
        let all = self
            .settings
            .iter()
            .map(|(name, setting)| (name.as_str(), setting));
        all.filter(|(name, setting)| {
            setting.origin < SettingOrigin::File && !JOINING_KEYS.contains(name)
        })
    }

    /// Lists the files and directories that the settings name.
    pub(in crate::cli) fn list_named_paths(&self) -> Vec<PathBuf> {
        // The service names the state directory by itself.
        let keys = SettingKey::list().filter(|key| key.takes_path() && key.name != "state");
        let values = keys
            .filter_map(|key| self.settings.get(key.name))
            .flat_map(|setting| &setting.values);
        values
            .filter(|value| !value.is_empty())
            .filter_map(|value| expand_home(value.into()).ok())
            .collect()
    }

    pub(in crate::cli) fn write(&self, state: &Path) -> io::Result<()> {
        // The restrictions must outlast a power failure.
        FILE_FORMAT.write(&state.join(FILE_NAME), self)
    }
}
