//! The settings that a state directory keeps, below flags, variables and the configuration file.
//!
//! Invariant: a change is stored only if a node can start with the result.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use cellfs_base::config::{self, ConfigError, ConfigLayer};
use cellfs_base::durable;
use cellfs_base::stop_record::StopRecord;
use cellfs_control::failure::{CommandError, CommandResult};

use super::keys::SettingKey;
use crate::cli::configuration::to_usage_error;
use crate::cli::logging;

const FILE_NAME: &str = "remembered.toml";

/// The file with the stored settings of a node.
#[derive(Clone, Debug)]
pub(in crate::cli) struct StoredSettings {
    state: PathBuf,
}

/// Reads a file of settings without checking them. A missing file has none.
pub(in crate::cli) fn read_table(path: &Path) -> CommandResult<toml::Table> {
    match config::read_table(path) {
        Err(ConfigError::Read { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
            Ok(toml::Table::new())
        }
        table => table.map_err(CommandError::failed),
    }
}

impl StoredSettings {
    pub(in crate::cli) fn of(state: &Path) -> Self {
        Self {
            state: state.to_owned(),
        }
    }

    pub(super) fn path(&self) -> PathBuf {
        self.state.join(FILE_NAME)
    }

    pub(in crate::cli) fn read(&self) -> Result<ConfigLayer, ConfigError> {
        if self.path().is_file() {
            ConfigLayer::read(&self.path())
        } else {
            Ok(ConfigLayer::default())
        }
    }

    /// Gives each key its values, and removes the keys without values. The other settings stay.
    pub(in crate::cli) fn change(
        &self,
        changes: &BTreeMap<&str, Vec<String>>,
    ) -> CommandResult<()> {
        if changes.is_empty() {
            return Ok(());
        }
        let cannot_write = |error: io::Error| {
            CommandError::failed(format!("cannot write {}: {error}", self.path().display()))
        };
        durable::create_dirs_with_mode(&self.state, 0o700).map_err(cannot_write)?;
        // A start and a command can change the file at the same time.
        let dir = File::open(&self.state).map_err(cannot_write)?;
        dir.lock().map_err(cannot_write)?;

        let earlier = read_table(&self.path())?;
        let mut table = earlier.clone();
        for (name, values) in changes {
            table.remove(*name);
            if !values.is_empty() {
                table.insert(
                    (*name).to_owned(),
                    SettingKey::find_storable(name)?.to_toml(values)?,
                );
            }
        }
        if table == earlier {
            return Ok(());
        }

        let layer = ConfigLayer::from_table(&self.path(), table.clone()).map_err(to_usage_error)?;
        logging::parse_filter(&layer.options(None).map_err(to_usage_error)?)?;
        StopRecord::leave_out(&self.state, Path::new(FILE_NAME)).map_err(cannot_write)?;
        durable::replace(&self.path(), table.to_string().as_bytes(), 0o600).map_err(cannot_write)
    }
}
