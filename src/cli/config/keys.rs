//! Describes each setting by the flag of `cellfs mount` that has its name.

use std::any::TypeId;
use std::path::PathBuf;

use cellfs_base::config::paths::expand_home;
use cellfs_base::config::{SECRET_KEYS, list_keys, nearest_key};
use cellfs_control::failure::{CommandError, CommandResult};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, Args};

use super::last_start::SettingValue;
use crate::cli::start::MountArgs;

/// The settings that apply to a folder when it is mounted.
pub(in crate::cli) const FOLDER_KEYS: [&str; 3] = ["volume", "read-only", "options"];

/// Returns whether a flag has this long name, or had it formerly.
pub(in crate::cli) fn has_name(flag: &Arg, name: &str) -> bool {
    flag.get_long() == Some(name) || flag.get_all_aliases().unwrap_or_default().contains(&name)
}

/// A setting of a node.
#[derive(Debug)]
pub(in crate::cli) struct SettingKey {
    pub(in crate::cli) name: &'static str,
    pub(super) flag: Arg,
}

impl SettingKey {
    /// Lists all settings, in the order of the help.
    pub(super) fn list() -> impl Iterator<Item = Self> {
        let mount = MountArgs::augment_args(clap::Command::new("mount"));
        let flags = Vec::from_iter(mount.get_arguments().cloned());
        flags.into_iter().filter_map(|flag| {
            let name = list_keys().find(|key| flag.get_long() == Some(key))?;
            Some(Self { name, flag })
        })
    }

    /// Returns the setting with this name, if `cellfs config set` takes it.
    pub(in crate::cli) fn find_storable(typed: &str) -> CommandResult<Self> {
        let name = typed.trim_start_matches('-').replace('_', "-");
        if name == "state" {
            let what = "the state directory has the stored settings, so it cannot be one of them";
            return Err(CommandError::usage(what).hint("set the variable CELLFS_STATE instead"));
        }
        Self::list().find(|key| key.name == name).ok_or_else(|| {
            let hint = match nearest_key(&name) {
                Some(key) => format!("did you mean {key}?"),
                None => "`cellfs config` lists the settings".to_owned(),
            };
            CommandError::usage(format!("there is no setting {typed}")).hint(hint)
        })
    }

    /// Returns whether a command line or its environment has the flag.
    pub(in crate::cli) fn is_given(&self, matches: &clap::ArgMatches) -> bool {
        matches!(
            matches.try_get_raw(self.flag.get_id().as_str()),
            Ok(Some(_))
        )
    }

    /// Returns whether a command line itself has the flag.
    pub(super) fn is_typed(&self, matches: &clap::ArgMatches) -> bool {
        self.is_given(matches)
            && matches.value_source(self.flag.get_id().as_str()) == Some(ValueSource::CommandLine)
    }

    /// Returns whether the value must not be shown or recorded.
    pub(in crate::cli) fn is_secret(&self) -> bool {
        SECRET_KEYS.contains(&self.name)
    }

    fn has_type<T: 'static>(&self) -> bool {
        self.flag.get_value_parser().type_id() == TypeId::of::<T>()
    }

    pub(super) fn takes_path(&self) -> bool {
        let names = self.flag.get_value_names().unwrap_or_default();
        names.iter().any(|name| name == "FILE" || name == "DIR")
    }

    /// Makes a path absolute, because a later start has another working directory. Returns other values as they are.
    pub(super) fn resolve(&self, value: &str) -> String {
        if !self.takes_path() {
            return value.to_owned();
        }
        let path = expand_home(PathBuf::from(value))
            .ok()
            .and_then(|path| std::path::absolute(path).ok());
        path.map_or_else(|| value.to_owned(), |path| path.display().to_string())
    }

    /// Converts values to the type that the setting has in a file.
    pub(super) fn to_toml(&self, values: &[String]) -> CommandResult<toml::Value> {
        let wrong = |expected: &str| CommandError::usage(format!("{} takes {expected}", self.name));
        if matches!(self.flag.get_action(), ArgAction::Append) {
            return Ok(values.to_vec().into());
        }
        let [value] = values else {
            return Err(wrong("one value"));
        };

        if self.has_type::<bool>() {
            match value.to_lowercase().as_str() {
                "true" | "t" | "yes" | "y" | "on" | "1" => Ok(true.into()),
                "false" | "f" | "no" | "n" | "off" | "0" => Ok(false.into()),
                _ => Err(wrong("true or false")),
            }
        } else if self.has_type::<u32>() {
            value
                .parse::<u32>()
                .map(Into::into)
                .map_err(|_| wrong("a number"))
        } else {
            Ok(value.as_str().into())
        }
    }

    /// Formats a value, or else the default.
    pub(super) fn describe(&self, setting: Option<&SettingValue>) -> String {
        match setting {
            Some(_) if self.is_secret() => "(hidden)".to_owned(),
            Some(setting) => setting.values.join(", "),
            None => self.describe_default(),
        }
    }

    fn describe_default(&self) -> String {
        let help = self
            .flag
            .get_help()
            .map(ToString::to_string)
            .unwrap_or_default();
        let stated = help
            .split_once("[default: ")
            .and_then(|(_, rest)| rest.rsplit_once(']'));
        match stated {
            Some((default, _)) => default.to_owned(),
            None if self.has_type::<bool>() => "false".to_owned(),
            None => "none".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use cellfs_base::config::ConfigLayer;

    use super::*;

    #[test]
    fn every_setting_has_a_flag_whose_type_the_file_takes() {
        assert_eq!(SettingKey::list().count(), list_keys().count());
        for key in SettingKey::list() {
            let choice = key
                .flag
                .get_possible_values()
                .first()
                .map(|value| value.get_name().to_owned());
            let value = key
                .to_toml(&[choice.unwrap_or_else(|| "1".to_owned())])
                .unwrap();
            let table = toml::Table::from_iter([(key.name.to_owned(), value)]);
            assert_ne!(
                table.try_into::<ConfigLayer>().unwrap(),
                ConfigLayer::default(),
                "{}",
                key.name
            );
        }
    }
}
