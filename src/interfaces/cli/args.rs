//! Command-line arguments.

use std::path::PathBuf;

use clap::{Args as Group, Parser, Subcommand, ValueEnum};

use crate::base::config;
use crate::base::config::{
    ConfigError, ConfigLayer, KeepPolicy, LogFormat, NodeOptions, OneOrMany,
};
use crate::base::id::VolumeName;
use crate::control::failure::{CommandError, CommandExitCode, CommandResult};
use crate::control::wire::UrlRequest;

pub(super) mod history;
pub(super) mod keep;
pub(super) mod objects;
pub(super) mod replicas;

/// One folder on every node, whose history is git.
#[derive(Debug, Parser)]
#[command(name = "cellfs", version, after_help = exit_codes(), max_term_width = 100)]
pub(super) struct CliArgs {
    #[command(subcommand)]
    pub(super) verb: CliCommand,
}

fn exit_codes() -> String {
    let mut text = "Exit codes:".to_owned();
    for (code, meaning) in CommandExitCode::TABLE {
        text += &format!("\n  {:<3} {meaning}", code.number());
    }
    text
}

#[derive(Debug, Subcommand)]
pub(super) enum CliCommand {
    /// Mount the cell's folder; start a node if none runs
    Mount(MountArgs),
    /// Run a node without a folder
    Serve(ServeArgs),
    /// Unmount a folder
    Umount(UmountArgs),
    /// Show the node's status
    Status(StatusArgs),
    /// List the cell's members and pending nodes
    Members(OutputArgs),
    /// Print events as they happen, or run a command for each
    Watch(super::watch::WatchArgs),
    /// Set this node's gossiped keys, or read those of all members
    #[command(subcommand)]
    Kv(super::key_values::KeyValueCommand),
    /// Send a short message to all members
    Send(super::messages::SendArgs),
    /// Print the messages that members send
    Receive(super::messages::ReceiveArgs),
    /// Measure a protocol in a simulation
    #[command(subcommand)]
    Eval(super::eval::EvalCommand),
    /// List commits, or the history of one file, newest first
    Log(LogArgs),
    /// Compare a file or directory at two times or commits
    Diff(history::DiffArgs),
    /// Restore an earlier state of a file or directory
    Restore(history::RestoreArgs),
    /// Write a volume as plain files, with or without a running node
    Export(super::export::ExportArgs),
    /// List conflict copies
    Conflicts(history::ConflictsArgs),
    /// Resolve a conflict
    Resolve(history::ResolveArgs),
    /// List automatic merges, with the commands to undo them
    Merges(history::MergesArgs),
    /// Store a file's content outside the folder and print the content id
    Add(objects::AddArgs),
    /// Write the content with the given id to a file
    Get(objects::GetArgs),
    /// Inspect, list or delete content by id
    #[command(subcommand)]
    Object(objects::ObjectCommand),
    /// Store the content of every file below a directory
    Import(objects::ImportArgs),
    /// Wait until the writes so far are on the disks of enough nodes
    Sync(replicas::SyncArgs),
    /// Show the owner of a path, and its version on each node
    Locate(keep::PlacementArgs),
    /// Show which nodes store large files
    Where(keep::PlacementArgs),
    /// Explain why large files are or are not stored on this node, or why a path is only here
    Why(keep::PlacementArgs),
    /// Keep the large files at a path on this node
    Pin(keep::PlacementArgs),
    /// Remove the pin or drop rule for a path
    Unpin(keep::PlacementArgs),
    /// Remove local copies of the large files at a path, once other nodes keep copies
    Drop(keep::PlacementArgs),
    /// List the nodes' tags, or set this node's tags
    Tags(keep::TagsArgs),
    /// Show or set the number of copies of large files and objects
    Replicas(super::layout::ReplicasArgs),
    /// Show the nodes with their weights, zones and copies, or change a node
    Layout(super::layout::LayoutArgs),
    /// Move everything that a node holds to the other nodes
    Drain(super::layout::DrainArgs),
    /// Show the slot and the owners of a large file or an object
    Slot(super::layout::SlotArgs),
    /// List the paths that .cellfsignore keeps on this node
    Ignore(super::ignore::IgnoreArgs),
    /// Show or set how long old versions of large files are kept
    Retention(super::retention::RetentionArgs),
    /// Remove a file's content from the whole history on every node, for good
    Purge(super::purge::PurgeArgs),
    /// Delete expired versions of large files, and compact the node's repositories
    Gc(OutputArgs),
    /// Verify all stored content and repair damage from other nodes
    Scrub(OutputArgs),
    /// End all connections to other nodes until `cellfs resume`; the folder stays writable
    Pause(OutputArgs),
    /// End a pause
    Resume(OutputArgs),
    /// Show or change the limits of the traffic with other nodes
    Rate(super::traffic::RateArgs),
    /// List or create volumes, or change the branch that a folder shows
    #[command(subcommand)]
    Volume(super::volumes::VolumeCommand),
    /// Keep a volume in step with a git repository on a server
    #[command(subcommand)]
    Mirror(super::mirror::MirrorCommand),
    /// Restart the node with this binary; open files stay open
    Restart(OutputArgs),
    /// Print a ticket for joining the cell
    Invite(InviteArgs),
    /// Print a volume's git URL, including an access token
    Url(UrlArgs),
    /// Create, list and revoke access tokens
    #[command(subcommand)]
    Token(super::tokens::TokenCommand),
    /// Admit the pending node with the given pairing code
    Admit(AdmitArgs),
    /// Leave the cell
    Leave(LeaveArgs),
    /// Permanently remove a node from the cell
    Forget(ForgetArgs),
    /// Print the version of cellfs and of its formats
    Version(VersionArgs),
    /// Run by git during a push
    #[command(hide = true)]
    Hook(HookArgs),
}

#[derive(Debug, Group)]
pub(super) struct StateArgs {
    /// State directory of the node [default: /var/lib/cellfs for root, else
    /// ~/.local/state/cellfs]
    #[arg(long, value_name = "DIR", env = "CELLFS_STATE")]
    state: Option<PathBuf>,
}

impl StateArgs {
    pub(super) fn dir(&self) -> PathBuf {
        let dir = self
            .state
            .clone()
            .unwrap_or_else(config::paths::default_state);
        let dir = config::paths::expand_home(dir.clone()).unwrap_or(dir);
        std::path::absolute(&dir).unwrap_or(dir)
    }
}

#[derive(Debug, Group)]
pub(super) struct MountArgs {
    /// Existing directory to mount on
    #[arg(value_name = "DIR")]
    pub(super) dir: PathBuf,
    #[command(flatten)]
    pub(super) node: NodeArgs,
    /// Mount options: ro, noexec, noatime, nodiratime, sync, allow_other, level=N|quorum|all
    #[arg(short = 'o', long, value_name = "LIST", help_heading = "Mounting")]
    pub(super) options: Vec<String>,
}

#[derive(Debug, Group)]
pub(super) struct ServeArgs {
    #[command(flatten)]
    pub(super) node: NodeArgs,
}

#[derive(Debug, Group)]
pub(super) struct NodeArgs {
    /// Join through this ticket, host or host:port; may be repeated
    #[arg(
        long,
        value_name = "TICKET|HOST",
        env = "CELLFS_JOIN",
        hide_env_values = true,
        value_delimiter = ',',
        help_heading = "Joining"
    )]
    pub(super) join: Vec<String>,
    /// How long a new node waits for a member to answer [default: 5min]
    #[arg(
        long,
        value_name = "DURATION",
        env = "CELLFS_JOIN_TIMEOUT",
        help_heading = "Joining"
    )]
    join_timeout: Option<String>,
    /// Token for --join HOST
    #[arg(
        long,
        env = "CELLFS_TOKEN",
        hide_env_values = true,
        help_heading = "Joining"
    )]
    token: Option<String>,
    /// Confirm this pairing code without asking
    #[arg(long, value_name = "CODE", help_heading = "Joining")]
    pub(super) yes: Option<String>,
    /// Volume to mount [default: cell]
    #[arg(long, value_name = "NAME", env = "CELLFS_VOLUME")]
    volume: Option<String>,
    #[command(flatten)]
    pub(super) state: StateArgs,
    /// Address for peers (UDP) and HTTP (TCP) [default: 0.0.0.0:3838]
    #[arg(
        long,
        value_name = "ADDR:PORT",
        env = "CELLFS_LISTEN",
        help_heading = "Network"
    )]
    listen: Option<String>,
    /// Certificate of the HTTP port, PEM
    #[arg(
        long,
        value_name = "FILE",
        env = "CELLFS_TLS_CERT",
        help_heading = "Network"
    )]
    tls_cert: Option<PathBuf>,
    /// Private key of the HTTP port, PEM
    #[arg(
        long,
        value_name = "FILE",
        env = "CELLFS_TLS_KEY",
        help_heading = "Network"
    )]
    tls_key: Option<PathBuf>,
    /// Let other machines use git and status without TLS; tokens are sent unencrypted
    #[arg(long, env = "CELLFS_PLAIN_HTTP", value_name = "BOOL", num_args = 0..=1,
          require_equals = true, default_missing_value = "true", help_heading = "Network")]
    plain_http: Option<bool>,
    /// Most bytes per second to other nodes, for example 500K [default: none]
    #[arg(
        long,
        value_name = "SIZE",
        env = "CELLFS_UPLOAD_RATE",
        help_heading = "Network"
    )]
    upload_rate: Option<String>,
    /// Most bytes per second from other nodes, for example 2M [default: none]
    #[arg(
        long,
        value_name = "SIZE",
        env = "CELLFS_DOWNLOAD_RATE",
        help_heading = "Network"
    )]
    download_rate: Option<String>,
    /// Apply the two rates to nodes on the local network too
    #[arg(long, env = "CELLFS_LIMIT_LOCAL", value_name = "BOOL", num_args = 0..=1,
          require_equals = true, default_missing_value = "true", help_heading = "Network")]
    limit_local: Option<bool>,
    /// Shell command that gets each push and HTTP write as JSON and may refuse it
    #[arg(
        long,
        value_name = "CMD",
        env = "CELLFS_BEFORE_ACCEPT",
        help_heading = "Network"
    )]
    pub(super) before_accept: Option<String>,
    /// Display name of the node [default: the host name]
    #[arg(long, env = "CELLFS_NAME")]
    name: Option<String>,
    /// Refuse writes through the folder
    #[arg(long, env = "CELLFS_READ_ONLY", value_name = "BOOL", num_args = 0..=1,
          require_equals = true, default_missing_value = "true")]
    read_only: Option<bool>,
    /// Large files to keep locally; share means all until `cellfs replicas` sets a number, and tagged
    /// means pinned files plus files for the node's tags. Other files are fetched when read
    /// [default: share]
    #[arg(
        long,
        value_name = "WHICH",
        env = "CELLFS_KEEP",
        ignore_case = true,
        help_heading = "Large files"
    )]
    keep: Option<KeepPolicyArg>,
    /// Cache size for large files not kept locally, for example 20G [default: free disk space]
    #[arg(
        long,
        value_name = "SIZE",
        env = "CELLFS_CACHE_SIZE",
        help_heading = "Large files"
    )]
    cache_size: Option<String>,
    /// Number of other nodes required to keep a file before the local copy is dropped [default: 1]
    #[arg(
        long,
        value_name = "N",
        env = "CELLFS_COPIES",
        help_heading = "Large files"
    )]
    copies: Option<u32>,
    /// Room or site of this node; copies go to distinct zones [default: none]
    #[arg(
        long,
        value_name = "NAME",
        env = "CELLFS_ZONE",
        help_heading = "Large files"
    )]
    zone: Option<String>,
    /// Size that this node's share is proportional to [default: the size of the disk]
    #[arg(
        long,
        value_name = "SIZE",
        env = "CELLFS_WEIGHT",
        help_heading = "Large files"
    )]
    weight: Option<String>,
    /// Take no new copies with less free space [default: 2 % of the disk, at most 1G]
    #[arg(
        long,
        value_name = "SIZE",
        env = "CELLFS_DISK_RESERVE",
        help_heading = "Large files"
    )]
    disk_reserve: Option<String>,
    /// Most bytes per second that this node fetches to move or heal copies [default: no limit]
    #[arg(
        long,
        value_name = "SIZE",
        env = "CELLFS_REBALANCE_RATE",
        help_heading = "Large files"
    )]
    rebalance_rate: Option<String>,
    /// Run in the foreground
    #[arg(short, long)]
    pub(super) foreground: bool,
    /// TOML configuration file; the keys are the long flag names
    #[arg(long, value_name = "FILE", env = "CELLFS_CONFIG")]
    config: Option<PathBuf>,
    /// Log filter, for example debug or warn,cellfs=debug [default: warn,cellfs=info]
    #[arg(
        long,
        value_name = "FILTER",
        env = "CELLFS_LOG",
        help_heading = "Logging"
    )]
    log: Option<String>,
    /// Log format [default: text]
    #[arg(
        long,
        value_name = "FORM",
        env = "CELLFS_LOG_FORMAT",
        ignore_case = true,
        help_heading = "Logging"
    )]
    log_format: Option<LogFormatArg>,
    /// Run as the background node; standard input is the socket to the starter
    #[arg(long, hide = true)]
    pub(super) detached: bool,
}

/// The flag marking a child process as the background node.
pub(super) const DETACHED: &str = "--detached";

#[derive(Clone, Copy, Debug, ValueEnum)]
enum LogFormatArg {
    Text,
    Json,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum KeepPolicyArg {
    Share,
    All,
    Pinned,
    Tagged,
    None,
}

impl NodeArgs {
    /// Merges flags, environment and file into options. Also returns whether a volume was named
    /// explicitly.
    pub(super) fn options(
        &self,
        dir: Option<PathBuf>,
        mount: &[String],
    ) -> CommandResult<(NodeOptions, bool)> {
        let usage = |e: ConfigError| {
            let f = CommandError::usage(&e);
            match e.hint() {
                Some(hint) => f.hint(hint),
                None => f,
            }
        };
        let file = match &self.config {
            Some(path) => ConfigLayer::read(path).map_err(usage)?,
            None => ConfigLayer::default(),
        };
        let mut own = self.config_layer();
        own.options = (!mount.is_empty()).then(|| OneOrMany::Many(mount.to_vec()));
        let source = own.over(file);
        let names_volume = source.volume.is_some();
        let options = source.options(dir).map_err(usage)?;
        Ok((options, names_volume))
    }

    fn config_layer(&self) -> ConfigLayer {
        ConfigLayer {
            join: (!self.join.is_empty()).then(|| OneOrMany::Many(self.join.clone())),
            join_timeout: self.join_timeout.clone(),
            token: self.token.clone(),
            volume: self.volume.clone(),
            state: self.state.state.clone(),
            listen: self.listen.clone(),
            tls_cert: self.tls_cert.clone(),
            tls_key: self.tls_key.clone(),
            plain_http: self.plain_http,
            before_accept: self.before_accept.clone(),
            name: self.name.clone(),
            read_only: self.read_only,
            options: None,
            keep: self.keep.map(|k| match k {
                KeepPolicyArg::Share => KeepPolicy::Share,
                KeepPolicyArg::None => KeepPolicy::None,
                KeepPolicyArg::All => KeepPolicy::All,
                KeepPolicyArg::Pinned => KeepPolicy::Pinned,
                KeepPolicyArg::Tagged => KeepPolicy::Tagged,
            }),
            cache_size: self.cache_size.clone(),
            copies: self.copies,
            zone: self.zone.clone(),
            weight: self.weight.clone(),
            disk_reserve: self.disk_reserve.clone(),
            rebalance_rate: self.rebalance_rate.clone(),
            upload_rate: self.upload_rate.clone(),
            download_rate: self.download_rate.clone(),
            limit_local: self.limit_local,
            log: self.log.clone(),
            log_format: self.log_format.map(|f| match f {
                LogFormatArg::Text => LogFormat::Text,
                LogFormatArg::Json => LogFormat::Json,
            }),
        }
    }
}

#[derive(Debug, Group)]
pub(super) struct UmountArgs {
    /// Folder to unmount
    #[arg(value_name = "DIR", required_unless_present = "all")]
    pub(super) dir: Option<PathBuf>,
    /// Unmount every folder and stop the node
    #[arg(long, conflicts_with = "dir")]
    pub(super) all: bool,
    #[command(flatten)]
    pub(super) state: StateArgs,
}

#[derive(Debug, Group)]
pub(super) struct OutputArgs {
    /// Print JSON
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    pub(super) state: StateArgs,
}

#[derive(Debug, Group)]
pub(super) struct StatusArgs {
    /// Show the transfers in both directions until they are complete
    #[arg(short, long, conflicts_with = "json")]
    pub(super) follow: bool,
    /// Print green, yellow or red with the reasons, and exit with 0, 6 or 7
    #[arg(long, conflicts_with = "follow")]
    pub(super) check: bool,
    #[command(flatten)]
    pub(super) show: OutputArgs,
}

#[derive(Debug, Group)]
pub(super) struct VersionArgs {
    /// Print JSON
    #[arg(long)]
    pub(super) json: bool,
}

#[derive(Debug, Group)]
pub(super) struct VolumeArgs {
    /// Volume [default: the node's volume]
    #[arg(long, value_name = "NAME", env = "CELLFS_VOLUME")]
    volume: Option<String>,
}

impl VolumeArgs {
    pub(super) fn name(&self) -> CommandResult<Option<VolumeName>> {
        let parse = |v: &String| {
            v.parse()
                .map_err(|e| CommandError::usage(format!("--volume: {e}")))
        };
        self.volume.as_ref().map(parse).transpose()
    }
}

#[derive(Debug, Group)]
pub(super) struct LogArgs {
    /// File (followed across renames) or directory: a path in a mounted folder, or relative to the
    /// root of --volume
    pub(super) path: Option<PathBuf>,
    /// Maximum number of entries
    #[arg(short = 'n', long, value_name = "N", default_value_t = 50)]
    pub(super) limit: u32,
    #[command(flatten)]
    pub(super) volume: VolumeArgs,
    #[command(flatten)]
    pub(super) show: OutputArgs,
}

#[derive(Debug, Group)]
pub(super) struct InviteArgs {
    /// How many nodes may join with the ticket
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) uses: u32,
    /// Lifetime of the ticket: 30s, 10m, 24h, 7d
    #[arg(long, value_name = "DURATION", default_value = "24h")]
    pub(super) expires: String,
    /// Print only the token, for `--join HOST --token TOKEN`
    #[arg(long)]
    pub(super) token: bool,
    /// Admit the nodes as members that can read everything and change nothing
    #[arg(long)]
    pub(super) read_only: bool,
    #[command(flatten)]
    pub(super) state: StateArgs,
}

#[derive(Debug, Group)]
pub(super) struct UrlArgs {
    /// Include a token that allows pushing
    #[arg(long)]
    write: bool,
    /// Host for the URL, with an optional port [default: the --listen address; for a wildcard
    /// address 127.0.0.1, or with TLS or --plain-http the first address advertised to peers]
    #[arg(long, value_name = "HOST[:PORT]")]
    host: Option<String>,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    pub(super) state: StateArgs,
}

impl UrlArgs {
    pub(super) fn to_request(&self) -> CommandResult<UrlRequest> {
        Ok(UrlRequest {
            volume: self.volume.name()?,
            write: self.write,
            host: self.host.clone(),
        })
    }
}

#[derive(Debug, Group)]
pub(super) struct AdmitArgs {
    /// The pairing code shown by `cellfs members`
    pub(super) code: String,
    #[command(flatten)]
    pub(super) state: StateArgs,
}

#[derive(Debug, Group)]
pub(super) struct LeaveArgs {
    /// Leave at once, even as the last member; lists the content that is lost
    #[arg(long)]
    pub(super) force: bool,
    #[command(flatten)]
    pub(super) state: StateArgs,
}

#[derive(Debug, Group)]
pub(super) struct ForgetArgs {
    /// The node's id, id prefix or name
    pub(super) node: String,
    /// Do not ask, even if content is lost with the node
    #[arg(short, long)]
    pub(super) yes: bool,
    #[command(flatten)]
    pub(super) state: StateArgs,
}

#[derive(Debug, Group)]
pub(super) struct HookArgs {
    /// The hook to run
    pub(super) name: HookName,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum HookName {
    /// Runs before git accepts the pushed objects
    PreReceive,
    /// Replaces git's ref update
    ProcReceive,
    /// Started by a node, not by git: raises inotify events for remote changes
    RaiseEvents,
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_sound_and_lists_exit_codes() {
        CliArgs::command().debug_assert();
        let help = CliArgs::command().render_help().to_string();
        assert!(help.contains("70  a bug in cellfs"), "{help}");
        assert!(!help.contains("hook"));
    }

    fn node(words: &[&str]) -> NodeArgs {
        let words = ["cellfs", "mount", "/mnt"].iter().chain(words);
        match CliArgs::try_parse_from(words).expect("parses").verb {
            CliCommand::Mount(m) => m.node,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn flags_become_options() {
        let words = "--join a --join b:9 --token T --yes C --volume v --state /s --listen :1 \
            --tls-cert c --tls-key k --plain-http --name n --read-only -f --log debug \
            --log-format json --keep pinned --cache-size 2G --copies 3";
        let n = node(&words.split_whitespace().collect::<Vec<_>>());
        assert!(n.foreground && n.yes.as_deref() == Some("C"));
        let (o, names_volume) = n.options(Some("/mnt".into()), &[]).expect("good");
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
            .options(None, &[])
            .expect_err("half");
        assert_eq!(f.code, CommandExitCode::Usage);
        assert!(f.what.contains("--tls-key") && f.hint.is_some());
    }
}
