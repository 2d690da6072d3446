//! Declares every setting once. A field is a key of the file, a flag and a variable, and its comment is the help.
//!
//! [`super::keys`] derives the names, and [`ConfigLayer::options`] gives the values their meaning.

use std::path::PathBuf;

use clap::Args;
use serde::{Deserialize, Serialize};

use super::keys::complete_flag;
use super::value_forms::{any_path, one_or_many, possibly_empty_path};
use super::{KeepPolicy, LogFormat};
use crate::secret_text::SecretText;

/// The heading in the help that some flags of a start share with the settings.
pub const JOINING: &str = "Joining";
const NETWORK: &str = "Network";
const SSH: &str = "SSH";
const LARGE_FILES: &str = "Large files";
const LOGGING: &str = "Logging";

/// The settings from a single source: flags, environment or file. Unset values are `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args, Serialize, Deserialize)]
#[command(about = None, mut_args = complete_flag)]
#[serde(rename_all = "kebab-case", default)]
pub struct ConfigLayer {
    /// The state directory, whose flag every command has.
    #[arg(skip)]
    #[serde(with = "any_path")]
    pub state: Option<PathBuf>,
    /// The options of the mount, whose flag only `cellfs mount` has.
    #[arg(skip)]
    #[serde(deserialize_with = "one_or_many")]
    pub options: Option<Vec<String>>,
    /// Volume to mount, and the default of the node's commands; a directory remembers it [default: cell]
    #[arg(long, value_name = "NAME")]
    pub volume: Option<String>,
    /// Display name of the node; remembered for later starts [default: the host name]
    #[arg(long)]
    pub name: Option<String>,
    /// Refuse writes through the folder
    #[arg(long)]
    pub read_only: Option<bool>,
    /// Keep each volume as plain read-only files in DIR/VOLUME; needs no FUSE [default: none]
    #[arg(long, value_name = "DIR", value_parser = possibly_empty_path())]
    #[serde(with = "any_path")]
    pub checkout: Option<PathBuf>,
    /// Keep the content of large files in DIR, on another disk; the node remembers it [default: in the state directory]
    #[arg(long, value_name = "DIR", value_parser = possibly_empty_path())]
    #[serde(with = "any_path")]
    pub content_dir: Option<PathBuf>,
    /// Keep dated backups of all volumes for this long, such as 30d; remembered until `off`
    #[arg(long, value_name = "PERIOD")]
    pub backups: Option<String>,
    /// Memory for the cached files and records of all volumes [default: 256M]
    #[arg(long, value_name = "SIZE")]
    pub memory_budget: Option<String>,

    /// Join through this ticket, host or host:port; may be repeated
    #[arg(long, help_heading = JOINING, value_name = "TICKET|HOST", value_delimiter = ',')]
    #[serde(deserialize_with = "one_or_many")]
    pub join: Option<Vec<String>>,
    /// Join a cell on the local network whose member runs with --discoverable
    #[arg(long, help_heading = JOINING)]
    pub discover: Option<bool>,
    /// How long a new node waits for a member to answer [default: 5min]
    #[arg(long, help_heading = JOINING, value_name = "DURATION")]
    pub join_timeout: Option<String>,
    /// Token for --join HOST
    #[arg(long, help_heading = JOINING)]
    pub token: Option<String>,
    /// Shared secret of at least 20 characters; nodes with the same secret form one cell
    #[arg(long, help_heading = JOINING, value_name = "TEXT", allow_hyphen_values = true)]
    pub secret: Option<SecretText>,
    /// File with the shared secret
    #[arg(long, help_heading = JOINING, value_name = "FILE")]
    #[serde(with = "any_path")]
    pub secret_file: Option<PathBuf>,

    /// Address for other nodes (UDP) and HTTP (TCP) [default: 0.0.0.0:3838]
    #[arg(long, help_heading = NETWORK, value_name = "ADDR:PORT")]
    pub listen: Option<String>,
    /// Certificate of the HTTP port, PEM
    #[arg(long, help_heading = NETWORK, value_name = "FILE")]
    #[serde(with = "any_path")]
    pub tls_cert: Option<PathBuf>,
    /// Private key of the HTTP port, PEM
    #[arg(long, help_heading = NETWORK, value_name = "FILE")]
    #[serde(with = "any_path")]
    pub tls_key: Option<PathBuf>,
    /// Let other machines open links and the web page, with a certificate that the node makes itself
    #[arg(long, help_heading = NETWORK)]
    pub tls_self_signed: Option<bool>,
    /// Let other machines use git, HTTP and the web page without TLS; tokens are sent unencrypted
    #[arg(long, help_heading = NETWORK)]
    pub plain_http: Option<bool>,
    /// URL under which clients reach this node, for `cellfs volume url` and git-lfs [default: none]
    #[arg(long, help_heading = NETWORK, value_name = "URL")]
    pub public_url: Option<String>,
    /// Address or range of a reverse proxy whose X-Forwarded-Proto counts; may be repeated
    #[arg(long, help_heading = NETWORK, value_name = "IP[/BITS]")]
    #[serde(deserialize_with = "one_or_many")]
    pub trusted_proxy: Option<Vec<String>>,
    /// Let clients on loopback use plain HTTP, and read the metrics without a token. Set it to false if a
    /// tunnel such as `ssh -R` brings other machines to loopback. Remembered for later starts [default: true]
    #[arg(long, help_heading = NETWORK)]
    pub trust_loopback: Option<bool>,
    /// Most bytes per second to other nodes, for example 500K [default: none]
    #[arg(long, help_heading = NETWORK, value_name = "SIZE")]
    pub upload_rate: Option<String>,
    /// Most bytes per second from other nodes, for example 2M [default: none]
    #[arg(long, help_heading = NETWORK, value_name = "SIZE")]
    pub download_rate: Option<String>,
    /// Apply the two rates to nodes on the local network too
    #[arg(long, help_heading = NETWORK)]
    pub limit_local: Option<bool>,
    /// Address that other nodes dial, such as a router's; may be repeated [default: the machine's own]
    #[arg(long, help_heading = NETWORK, value_name = "ADDR[:PORT]")]
    #[serde(deserialize_with = "one_or_many")]
    pub advertise: Option<Vec<String>>,
    /// Act as a relay for members that cannot reach each other, as behind NAT [default: true]
    #[arg(long, help_heading = NETWORK)]
    pub forward: Option<bool>,
    /// Most bytes per second to relay, or none [default: 10M]
    #[arg(long, help_heading = NETWORK, value_name = "SIZE")]
    pub forward_rate: Option<String>,
    /// Find members on the local network by multicast DNS [default: true]
    #[arg(long, help_heading = NETWORK)]
    pub mdns: Option<bool>,
    /// Let new nodes on the local network find the cell with --discover
    #[arg(long, help_heading = NETWORK)]
    pub discoverable: Option<bool>,
    /// Ask the router for the port by NAT-PMP or UPnP
    #[arg(long, help_heading = NETWORK)]
    pub port_mapping: Option<bool>,
    /// HTTP proxy for members that UDP does not reach, as http://HOST:PORT [default: none]
    #[arg(long, help_heading = NETWORK, value_name = "URL")]
    pub tcp_proxy: Option<SecretText>,
    /// Shell command that gets each push, HTTP write and SFTP write as JSON and may refuse it
    #[arg(long, help_heading = NETWORK, value_name = "CMD")]
    pub before_accept: Option<String>,

    /// Address of the SSH server for git and SFTP, for example :22 [default: none]
    #[arg(long, help_heading = SSH, value_name = "ADDR:PORT")]
    pub ssh_listen: Option<String>,
    /// Socket for the forced command of the host's own SSH server [default: none]
    #[arg(long, help_heading = SSH, value_name = "FILE")]
    #[serde(with = "any_path")]
    pub ssh_socket: Option<PathBuf>,
    /// Public key with all rights on this node; may be repeated
    #[arg(long, help_heading = SSH, value_name = "KEY")]
    #[arg(hide_env_values = true, allow_hyphen_values = true)]
    #[serde(deserialize_with = "one_or_many")]
    pub ssh_key: Option<Vec<String>>,
    /// File with such keys, one on each line
    #[arg(long, help_heading = SSH, value_name = "FILE")]
    #[serde(with = "any_path")]
    pub ssh_key_file: Option<PathBuf>,
    /// Private host key, which nodes behind one name can share [default: follows from the node's key]
    #[arg(long, help_heading = SSH, value_name = "FILE")]
    #[serde(with = "any_path")]
    pub ssh_host_key: Option<PathBuf>,

    /// Selective sync: the large files to keep locally; share means all until `cellfs copies` sets a
    /// replication factor, and tagged means pinned files plus files for the node's tags. Other files are fetched when read.
    /// Remembered for later starts [default: share]
    #[arg(long, help_heading = LARGE_FILES, value_name = "WHICH", ignore_case = true)]
    pub keep: Option<KeepPolicy>,
    /// Cache size for large files not kept locally, for example 20G [default: free disk space]
    #[arg(long, help_heading = LARGE_FILES, value_name = "SIZE")]
    pub cache_size: Option<String>,
    /// Number of other nodes required to keep a file before the local copy is dropped [default: 1]
    #[arg(long, help_heading = LARGE_FILES, value_name = "N")]
    pub copies_before_drop: Option<u32>,
    /// Room or site of this node; replicas go to distinct zones [default: none]
    #[arg(long, help_heading = LARGE_FILES, value_name = "NAME")]
    pub zone: Option<String>,
    /// Size that this node's share is proportional to [default: the size of the disk]
    #[arg(long, help_heading = LARGE_FILES, value_name = "SIZE")]
    pub weight: Option<String>,
    /// Download no large files with less free space, except for a program that reads them [default: 2 % of the disk, at most 1G]
    #[arg(long, help_heading = LARGE_FILES, value_name = "SIZE")]
    pub disk_reserve: Option<String>,
    /// Most bytes per second that this node fetches to move or heal replicas [default: no limit]
    #[arg(long, help_heading = LARGE_FILES, value_name = "SIZE")]
    pub rebalance_rate: Option<String>,

    /// Log filter, for example debug or warn,cellfs=debug [default: warn,cellfs=info]
    #[arg(long, help_heading = LOGGING, value_name = "FILTER")]
    pub log: Option<String>,
    /// Log format [default: text]
    #[arg(long, help_heading = LOGGING, value_name = "FORM", ignore_case = true)]
    pub log_format: Option<LogFormat>,
}

impl ConfigLayer {
    /// Returns the values that are set, by key.
    #[must_use]
    pub fn to_table(&self) -> toml::Table {
        toml::Table::try_from(self).expect("every setting has a form in TOML")
    }

    /// Fills the unset values from the lower-priority layer `below`.
    #[must_use]
    pub fn over(&self, below: &Self) -> Self {
        let mut table = below.to_table();
        // The two ways to give the secret are one setting.
        if self.secret.is_some() || self.secret_file.is_some() {
            table.remove("secret");
            table.remove("secret-file");
        }
        table.extend(self.to_table());
        table.try_into().expect("the values come from layers")
    }
}
