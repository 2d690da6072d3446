//! Lets `cellfs config` replace a flag or a variable of the running node.
//!
//! A restart repeats the node's command line, whose flags would outrank the stored settings. A change therefore marks its
//! keys in the record of the last start, and the restart leaves out their flags. A new start does not keep a marked
//! restriction.

use std::ffi::OsString;
use std::path::Path;
use std::process::Command;

use cellfs_base::config::NodeOptions;

use super::keys::{FOLDER_KEYS, SettingKey, has_name};
use super::last_start::LastStart;

/// Returns a command line without a flag and its values.
fn remove_flag(words: Vec<OsString>, key: &SettingKey) -> Vec<OsString> {
    let is_flag = |text: &str| {
        text.strip_prefix("--")
            .is_some_and(|name| has_name(&key.flag, name))
    };
    let mut kept = Vec::new();
    let mut words = words.into_iter();
    while let Some(word) = words.next() {
        let text = word.to_string_lossy();
        if text == "--" {
            kept.push(word);
            kept.extend(words.by_ref());
        } else if is_flag(&text) {
            if !key.flag.is_require_equals_set() {
                words.next();
            }
        } else if !text.split_once('=').is_some_and(|(flag, _)| is_flag(flag)) {
            kept.push(word);
        }
    }
    kept
}

/// Returns the command that starts `program` like the running node, apart from the settings that were changed since.
pub(crate) fn repeat_start(program: &Path, options: &NodeOptions) -> Command {
    let mut command = Command::new(program);
    let mut words = options.started_with.clone();
    let start = LastStart::read(&options.state).filter(LastStart::is_of_this_process);
    // A restart does not mount the folders again.
    for key in SettingKey::list().filter(|key| !FOLDER_KEYS.contains(&key.name)) {
        if start
            .as_ref()
            .is_some_and(|start| start.is_replaced(key.name))
        {
            words = remove_flag(words, &key);
            if let Some(variable) = key.flag.get_env() {
                command.env_remove(variable);
            }
        }
    }
    command.args(words).current_dir(&options.started_in);
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flag_goes_with_its_values_in_every_spelling() {
        for (name, line, rest) in [
            (
                "name",
                "mount --name a dir --name=b --names c",
                "mount dir --names c",
            ),
            ("mdns", "mount --mdns dir --mdns=false", "mount dir"),
            ("copies-before-drop", "mount --copies 2 dir", "mount dir"),
            ("keep", "mount --keep all -- --keep", "mount -- --keep"),
        ] {
            let split = |line: &str| Vec::from_iter(line.split(' ').map(OsString::from));
            let key = SettingKey::find_storable(name).unwrap();
            assert_eq!(remove_flag(split(line), &key), split(rest));
        }
    }
}
