//! Finds the flags of a node's last start that restrict the node, and so hold until the user lifts them.
//!
//! Invariants: only a typed flag is kept, never a variable or the key of a file, and never a flag that opens anything. Each
//! kept flag has another flag that lifts it.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use cellfs_base::config::{ConfigLayer, ReachOptions};
use cellfs_base::known_folders::KnownFolders;
use cellfs_base::mount_options::MountOptions;
use cellfs_control::failure::{CommandError, CommandResult};

use super::keys::SettingKey;
use super::last_start::{LastStart, SettingOrigin, list_values};
use super::stored::{StoredSettings, read_table};

/// The mount options that restrict a folder, each with the option that lifts it.
const FOLDER_RESTRICTIONS: [(&str, &str); 3] = [
    ("ro", "rw"),
    ("noexec", "exec"),
    ("nosymfollow", "symfollow"),
];

/// The restrictions that a start takes from the last one.
#[derive(Debug, Default)]
pub(in crate::cli) struct KeptRestrictions {
    /// The restrictions as words of a command line.
    pub(in crate::cli) flags: Vec<OsString>,
    /// The restrictions of the node.
    pub(in crate::cli) settings: ConfigLayer,
    /// The restrictions of the folder.
    pub(in crate::cli) mount: Vec<String>,
    /// A line for each restriction, which says how to lift it.
    lines: Vec<String>,
}

/// Returns the value that lifts a setting, if `layer`, which has only that setting, restricts the node.
fn find_lifting_value(key: &str, layer: &ConfigLayer) -> Option<String> {
    let options = || layer.clone().options(None).ok();
    let (restricts, lifting) = match key {
        "listen" => {
            let listen = options()?.listen;
            return (!listen.ip().is_unspecified()).then(|| format!(":{}", listen.port()));
        }
        "read-only" => (layer.read_only?, "false"),
        "before-accept" => (layer.before_accept.as_ref()?.trim() != "true", "true"),
        "upload-rate" => (options()?.rate_limits.upload.is_some(), "none"),
        "download-rate" => (options()?.rate_limits.download.is_some(), "none"),
        "rebalance-rate" => (options()?.share.rebalance_rate.is_some(), "none"),
        "limit-local" => (layer.limit_local?, "false"),
        "forward-rate" => {
            let default = ReachOptions::default().forward_rate?;
            (options()?.reach.forward_rate? < default, "10M")
        }
        "forward" => (!layer.forward?, "true"),
        "mdns" => (!layer.mdns?, "true"),
        // These are off by default, but a file or a stored setting may switch them on.
        "plain-http" => (!layer.plain_http?, "true"),
        "tls-self-signed" => (!layer.tls_self_signed?, "true"),
        "discoverable" => (!layer.discoverable?, "true"),
        "port-mapping" => (!layer.port_mapping?, "true"),
        "ssh-listen" => (options()?.ssh.listen.is_none(), "ADDR:PORT"),
        _ => return None,
    };
    restricts.then(|| lifting.to_owned())
}

/// A flag that restricts the node.
struct NodeRestriction {
    setting: ConfigLayer,
    lifting_value: String,
}

impl NodeRestriction {
    fn parse(name: &str, values: &[String]) -> Option<Self> {
        let value = SettingKey::find_storable(name).ok()?.to_toml(values).ok()?;
        let table = toml::Table::from_iter([(name.to_owned(), value)]);
        let setting = table.try_into().ok()?;
        Some(Self {
            lifting_value: find_lifting_value(name, &setting)?,
            setting,
        })
    }
}

/// Returns whether a later start keeps anything of a flag with these values.
pub(super) fn is_restricting(name: &str, values: &[String]) -> bool {
    if name == "options" {
        return !list_folder_restrictions(values).is_empty();
    }
    NodeRestriction::parse(name, values).is_some()
}

fn split_options(lists: &[String]) -> impl Iterator<Item = &str> {
    lists.iter().flat_map(|list| list.split(',')).map(str::trim)
}

/// Lists the restrictions that result from the values of `-o`.
fn list_folder_restrictions(lists: &[String]) -> Vec<&'static str> {
    let mut options = MountOptions::default();
    for word in split_options(lists) {
        let _checked_by_that_start = options.set(word);
    }
    let mut words = options.safeguards_missing_from(MountOptions::default());
    words.retain(|word| FOLDER_RESTRICTIONS.iter().any(|(known, _)| known == word));
    words
}

/// What a command says by itself.
#[derive(Clone, Copy)]
pub(in crate::cli) struct TypedStart<'a> {
    pub(in crate::cli) matches: &'a clap::ArgMatches,
    /// The canonical path of the folder.
    pub(in crate::cli) dir: Option<&'a Path>,
    /// The values of `-o`.
    pub(in crate::cli) mount: &'a [String],
}

impl KeptRestrictions {
    /// Finds the restrictions of `last` that the command neither repeats nor lifts.
    pub(in crate::cli) fn find(
        last: &LastStart,
        state: &Path,
        typed: TypedStart<'_>,
    ) -> CommandResult<Self> {
        let stored = read_table(&StoredSettings::of(state).path())?;
        let mut kept = Self::default();
        for (name, setting) in &last.settings {
            let values = &setting.values;
            let is_stored = stored.get(name).map(list_values).as_ref() == Some(values);
            if setting.origin != SettingOrigin::Flag || is_stored {
                continue;
            }
            if name == "options" {
                kept.add_folder_restrictions(values, state, typed)?;
            } else if let Some(restriction) = NodeRestriction::parse(name, values)
                && !SettingKey::find_storable(name)?.is_typed(typed.matches)
            {
                kept.add_node_restriction(name, &values.concat(), &restriction);
            }
        }

        if kept.settings.before_accept.is_some() {
            kept.flags.extend(last.check_dir().map(format_check_dir));
        }
        Ok(kept)
    }

    fn add_node_restriction(&mut self, name: &str, value: &str, restriction: &NodeRestriction) {
        let flag = format!("--{name}={value}");
        // A shell command may contain a password.
        let shown = if name == "before-accept" {
            "--before-accept"
        } else {
            &flag
        };
        let lifting = &restriction.lifting_value;
        self.lines
            .push(format!("{shown} (lifted by --{name}={lifting})"));
        self.flags.push(flag.into());
        self.settings = restriction.setting.over(&self.settings);
    }

    /// Keeps the options of the last start, if the directory had them too. They may have been those of another one.
    fn add_folder_restrictions(
        &mut self,
        lists: &[String],
        state: &Path,
        typed: TypedStart<'_>,
    ) -> CommandResult<()> {
        let known = KnownFolders::of(state).read();
        let known = known.map_err(CommandError::failed)?;
        let Some(folder) = known.iter().find(|folder| Some(folder.dir()) == typed.dir) else {
            return Ok(());
        };

        let of_start = list_folder_restrictions(lists);
        for (word, lifting) in FOLDER_RESTRICTIONS {
            // A start that repeats a read-only one has turned `--read-only` into `-o ro`.
            let is_typed = split_options(typed.mount)
                .any(|typed| typed == word || typed == lifting)
                || word == "ro" && SettingKey::find_storable("read-only")?.is_typed(typed.matches);
            let is_own = folder.options.split(',').any(|own| own == word);
            if of_start.contains(&word) && is_own && !is_typed {
                self.lines
                    .push(format!("-o {word} (lifted by -o {lifting})"));
                self.flags.push(format!("--options={word}").into());
                self.mount.push(word.to_owned());
            }
        }
        Ok(())
    }

    /// Returns the lines that tell the user of the restrictions.
    pub(in crate::cli) fn describe(&self) -> Vec<String> {
        if self.lines.is_empty() {
            return Vec::new();
        }
        let title = "This start keeps these flags of the last one. To lift one, run `cellfs node stop`, and start again with the other flag:";
        let lines = self.lines.iter().map(|line| format!("  {line}"));
        [title.to_owned()].into_iter().chain(lines).collect()
    }
}

/// Returns the flag that lets the command of `--before-accept` run in `dir`.
pub(in crate::cli) fn format_check_dir(dir: PathBuf) -> OsString {
    let mut flag = OsString::from("--before-accept-dir=");
    flag.push(dir);
    flag
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find_lifting(name: &str, value: &str) -> Option<String> {
        NodeRestriction::parse(name, &[value.to_owned()]).map(|found| found.lifting_value)
    }

    #[test]
    fn each_restriction_is_lifted_by_a_valid_flag_that_is_not_kept() {
        for flag in [
            "listen=127.0.0.1:9",
            "listen=10.8.0.1",
            "read-only=true",
            "before-accept=./check",
            "upload-rate=100K",
            "download-rate=1M",
            "rebalance-rate=1M",
            "limit-local=true",
            "forward-rate=1M",
            "forward=false",
            "mdns=false",
            "plain-http=false",
            "tls-self-signed=false",
            "discoverable=false",
            "port-mapping=false",
            "ssh-listen=",
        ] {
            let (name, value) = flag.split_once('=').unwrap();
            let lifting = find_lifting(name, value).expect(flag);
            let lifting = lifting.replace("ADDR:PORT", ":22");
            assert_eq!(find_lifting(name, &lifting), None, "{flag}");

            let key = SettingKey::find_storable(name).unwrap();
            let value = key.to_toml(&[lifting]).unwrap();
            let table = toml::Table::from_iter([(name.to_owned(), value)]);
            let layer: ConfigLayer = table.try_into().unwrap();
            assert!(layer.options(None).is_ok(), "{flag}");
        }
    }

    #[test]
    fn no_opening_flag_is_kept() {
        for flag in [
            "forward-rate=none",
            "forward-rate=1G",
            "ssh-listen=127.0.0.1:22",
            "trusted-proxy=10.0.0.1",
            "tls-cert=/cert.pem",
            "options=allow_other",
            "options=ro,rw",
        ] {
            let (name, value) = flag.split_once('=').unwrap();
            assert!(!is_restricting(name, &[value.to_owned()]), "{flag}");
        }
    }
}
