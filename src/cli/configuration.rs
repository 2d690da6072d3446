//! The flags of `mount` and `serve`, and how they combine with the environment and the file.

use std::collections::BTreeMap;
use std::path::PathBuf;

use cellfs_base::config::{ConfigError, ConfigLayer, JOINING, NodeOptions, VOLUME, start_only};
use cellfs_base::id::VolumeName;
use cellfs_control::failure::{CommandError, CommandResult};
use clap::Args;

use super::args::StateArgs;
use super::config::last_start::LastStart;
use super::config::stored::StoredSettings;
use super::start_flags::RememberedFlags;

#[derive(Debug, Args)]
pub(super) struct NodeArgs {
    #[command(flatten)]
    pub(super) state: StateArgs,
    #[command(flatten)]
    pub(super) flags: ConfigLayer,
    /// Run in the foreground
    #[arg(short, long)]
    pub(super) foreground: bool,
    /// TOML configuration file; the keys are the long flag names
    #[arg(long, value_name = "FILE", env = "CELLFS_CONFIG")]
    config: Option<PathBuf>,
    /// Run as the background node; standard input is the socket to the starter
    #[arg(long, hide = true)]
    pub(super) detached: bool,
    /// Confirm this pairing code without asking
    #[arg(long, help_heading = JOINING, value_name = "CODE")]
    pub(super) yes: Option<String>,
    /// Join with a new key, and keep the files: for a cloned machine, or one that was removed from the cell
    #[arg(long, help_heading = JOINING)]
    pub(super) new_identity: bool,
    /// Join without asking, although the other cell gets all files of this node, with their history
    #[arg(long, help_heading = JOINING)]
    pub(super) bring_files: bool,
    /// Leave out the join, to which nobody has agreed
    #[arg(long, hide = true)]
    pub(super) withhold_join: bool,
    /// Run the command of --before-accept in this directory, as the start that had the flag first
    #[arg(long, hide = true, value_name = "DIR")]
    before_accept_dir: Option<PathBuf>,
}

/// The settings of all sources.
#[derive(Debug)]
pub(super) struct StartSettings {
    pub(super) options: NodeOptions,
    /// Whether a source names the volume.
    pub(super) names_volume: bool,
    /// The settings that a running node must have too, by flag.
    pub(super) given: BTreeMap<String, String>,
    pub(super) remembered: RememberedFlags,
}

pub(super) fn to_usage_error(error: ConfigError) -> CommandError {
    CommandError {
        hint: error.hint(),
        ..CommandError::usage(error)
    }
}

impl NodeArgs {
    fn read_file(&self) -> CommandResult<ConfigLayer> {
        match &self.config {
            Some(path) => ConfigLayer::read(path).map_err(to_usage_error),
            None => Ok(ConfigLayer::default()),
        }
    }

    /// Merges flags, environment and file, which need no state directory.
    pub(super) fn read_sources(&self, mount: &[String]) -> CommandResult<ConfigLayer> {
        Ok(self.config_layer(mount).over(&self.read_file()?))
    }

    /// Merges flags, environment, file and remembered flags into options.
    pub(super) fn settings(
        &self,
        dir: Option<PathBuf>,
        mount: &[String],
    ) -> CommandResult<StartSettings> {
        let file = self.read_file()?;
        let flags = self.config_layer(mount);
        let source = flags.over(&file);
        let state = source.state_dir().map_err(to_usage_error)?;
        let stored = StoredSettings::of(&state).read().map_err(to_usage_error)?;
        let all = source.over(&stored);
        let names_volume = all.volume.is_some();
        // Beside a directory, the flag is about that folder. As the default, it would depend on the order of mounting.
        let setting = match dir {
            Some(_) => std::env::var("CELLFS_VOLUME")
                .ok()
                .or_else(|| file.volume.clone())
                .or(stored.volume),
            None => all.volume.clone(),
        };
        let setting: Option<VolumeName> = setting.and_then(|name| name.parse().ok());
        let mut options = all.options(dir).map_err(to_usage_error)?;
        let first_volume = match LastStart::read(&state) {
            Some(last) => last.first_volume(),
            // The default must end with the setting.
            None if setting.is_some() => VOLUME.parse().ok(),
            None => Some(options.volume.clone()),
        };
        options.default_volume = setting.or_else(|| first_volume.clone());
        // A restart repeats the directory, also after `cellfs config` has replaced the flag.
        if let (Some(dir), Some(_)) = (&self.before_accept_dir, &flags.before_accept) {
            options.before_accept_dir.clone_from(dir);
        }
        if self.withhold_join {
            options.is_join_withheld = !options.join.is_empty();
            options.join.clear();
        }
        Ok(StartSettings {
            names_volume,
            given: start_only::describe_given(&source, &options),
            options,
            remembered: RememberedFlags::new(state, &flags, &file, first_volume),
        })
    }

    fn config_layer(&self, mount: &[String]) -> ConfigLayer {
        ConfigLayer {
            state: self.state.given_dir(),
            options: (!mount.is_empty()).then(|| mount.to_vec()),
            ..self.flags.clone()
        }
    }
}

#[cfg(test)]
mod tests {
    use cellfs_base::config::KeepPolicy;
    use cellfs_control::failure::CommandExitCode;

    use super::*;

    #[derive(clap::Parser)]
    struct OnlyNodeArgs {
        #[command(flatten)]
        node: NodeArgs,
    }

    fn node(words: &[&str]) -> NodeArgs {
        <OnlyNodeArgs as clap::Parser>::parse_from(["cellfs"].iter().chain(words)).node
    }

    #[test]
    fn flags_become_options() {
        let words = "--join a --join b:9 --token T --yes C --volume v --state /s --listen :1 \
            --tls-cert c --tls-key k --plain-http --name n --read-only -f --log debug \
            --log-format json --keep pinned --cache-size 2G --copies 3";
        let n = node(&words.split_whitespace().collect::<Vec<_>>());
        assert!(n.foreground && n.yes.as_deref() == Some("C"));
        let settings = n.settings(Some("/mnt".into()), &[]).expect("good");
        let o = settings.options;
        let names_volume = settings.names_volume;
        assert!(names_volume && o.plain_http && o.read_only);
        assert_eq!(
            (o.keep, o.cache_bytes, o.copies),
            (KeepPolicy::Pinned, Some(2 << 30), 3)
        );
        assert_eq!(o.join, ["a", "b:9"]);
        assert_eq!((o.volume.as_str(), o.name.as_str()), ("v", "n"));
        assert_eq!((o.state, o.listen.port()), ("/s".into(), 1));
        assert!(o.tls.is_some_and(|t| t.cert.is_absolute()));
    }

    #[test]
    fn tls_cert_without_key_is_a_usage_error() {
        let f = node(&["--tls-cert", "c"])
            .settings(None, &[])
            .expect_err("half");
        assert_eq!(f.code, CommandExitCode::Usage);
        assert!(f.what.contains("--tls-key") && f.hint.is_some());
    }
}
