//! Builds validated node options. Precedence: default < file < environment < flag.
//!
//! [`ConfigLayer`] declares the settings. The TOML keys are the long flag names. An unknown key is an
//! error suggesting the nearest known key. The module starts nothing.

mod backups;
mod error;
mod file;
mod keys;
mod layer;
pub mod paths;
mod proxy;
mod reach;
mod secret;
mod share;
mod ssh;
pub mod start_only;
mod value_forms;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::cell_secret::CellSecret;
use crate::id::VolumeName;
use crate::mount_options::MountOptions;
use crate::rate_limits::{RateLimits, parse_rate_limit};
use crate::{duration, memory_budget, size};

pub use error::ConfigError;
pub use file::read_table;
pub use keys::{SECRET_KEYS, list_keys, nearest_key};
pub use layer::{ConfigLayer, JOINING};
pub use proxy::{ProxyOptions, PublicUrl};
pub use reach::{ReachOptions, TcpProxy};
pub use share::{ShareOptions, parse_weight, parse_zone};
pub use ssh::SshOptions;

/// The default port for peers (UDP) and HTTP (TCP).
pub const PORT: u16 = 3838;
/// The default volume.
pub const VOLUME: &str = "cell";
/// The default log filter.
pub const LOG: &str = "warn,cellfs=info";
/// The default for `--copies-before-drop`: the number of peers required to retain a file before a local drop.
pub const COPIES: u32 = 1;
/// The maximum for `--copies-before-drop`.
pub const COPIES_MAX: u32 = 16;
/// Longest name of a node, in bytes.
pub const NODE_NAME_BYTES_MAX: usize = 256;
/// How long a new node waits for a member to answer, unless `join-timeout` is set.
const JOIN_TIMEOUT: Duration = Duration::from_secs(300);

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    #[value(help = None)]
    Text,
    /// A JSON object per line.
    #[value(help = None)]
    Json,
}

/// Selects the large files retained locally. The remaining files are fetched on demand.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KeepPolicy {
    /// The files that the layout assigns to the node, and every file without a number of copies.
    #[default]
    #[value(help = None)]
    Share,
    /// Every file.
    #[value(help = None)]
    All,
    /// Pinned files.
    #[value(help = None)]
    Pinned,
    /// Pinned files, and files assigned to a tag of the node.
    #[value(help = None)]
    Tagged,
    /// No file.
    #[value(help = None)]
    None,
}

impl std::fmt::Display for KeepPolicy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let value = self.to_possible_value().unwrap_or_default();
        f.write_str(value.get_name())
    }
}

/// Certificate and key of the HTTP port, PEM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The certificate chain.
    pub cert: PathBuf,
    /// The private key.
    pub key: PathBuf,
    /// Whether the node makes and renews both files itself.
    pub is_self_signed: bool,
    /// The host of the public URL, which a self-signed certificate names too.
    pub public_host: Option<String>,
}

/// The validated options of a node. Paths are absolute, and TLS files come in pairs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeOptions {
    /// The folder to mount; none for `serve`.
    pub dir: Option<PathBuf>,
    /// Nodes (`host[:port]`) or tickets to join through, in order.
    pub join: Vec<String>,
    /// How long a new node waits for a member to answer.
    pub join_timeout: Duration,
    /// A token for `join`.
    pub token: Option<String>,
    /// The cell's shared secret.
    pub secret: Option<CellSecret>,
    /// The directory in which the volumes are kept as plain files.
    pub checkout: Option<PathBuf>,
    /// The directory on a second disk for the content of large files.
    pub content_dir: Option<PathBuf>,
    /// How long the node keeps a backup after the next one has been made, if it keeps backups.
    pub backups: Option<Duration>,
    /// Whether the node exchanges its key for a new one, with which it joins.
    pub takes_new_identity: bool,
    /// Whether the only member of a cell may move, with its files, into the cell that `join` names.
    pub may_change_cell: bool,
    /// Whether the node has left out its `join`, because nobody has agreed that the other cell gets its files.
    pub is_join_withheld: bool,
    /// How clients reach the node over SSH.
    pub ssh: SshOptions,
    /// How members reach the node, and each other through it.
    pub reach: ReachOptions,
    /// The volume to mount.
    pub volume: VolumeName,
    /// The volume of requests that name none, if that is another one than [`Self::volume`].
    pub default_volume: Option<VolumeName>,
    /// The state directory.
    pub state: PathBuf,
    /// UDP for peers, TCP of the same number for HTTP.
    pub listen: SocketAddr,
    /// TLS on the HTTP port.
    pub tls: Option<TlsFiles>,
    /// Whether other machines may use HTTP without TLS.
    pub plain_http: bool,
    /// How clients reach the node through a reverse proxy.
    pub proxy: ProxyOptions,
    /// The shell command that may refuse a push or an HTTP write.
    pub before_accept: Option<String>,
    /// The directory in which that command runs.
    pub before_accept_dir: PathBuf,
    /// The node's display name.
    pub name: String,
    /// Whether writes through the mount are refused.
    pub read_only: bool,
    /// Options of the mount.
    pub mount: MountOptions,
    /// The retention policy for large files.
    pub keep: KeepPolicy,
    /// The size limit of the large-file cache. With `None`, only free disk space limits the cache.
    pub cache_bytes: Option<u64>,
    /// The memory for the inodes and the caches of all volumes.
    pub memory_budget: u64,
    /// Number of promises from peers required before dropping a local copy.
    pub copies: u32,
    /// How the node takes part in the layout.
    pub share: ShareOptions,
    /// The limits of the traffic with other nodes.
    pub rate_limits: RateLimits,
    /// Filter of log lines.
    pub log: String,
    /// Form of log lines.
    pub log_format: LogFormat,
    /// The working directory at startup.
    pub started_in: PathBuf,
    /// The arguments of the process, which a restart passes on.
    pub started_with: Vec<std::ffi::OsString>,
}

impl ConfigLayer {
    /// Returns the absolute path of the state directory.
    ///
    /// # Errors
    /// Fails if the path starts at an unknown home directory.
    pub fn state_dir(&self) -> Result<PathBuf, ConfigError> {
        let state = self.state.clone().unwrap_or_else(paths::default_state);
        resolve_path("--state", state)
    }

    /// Validates the values and applies the defaults.
    ///
    /// # Errors
    /// Fails if a value is invalid.
    pub fn options(self, dir: Option<PathBuf>) -> Result<NodeOptions, ConfigError> {
        let share = ShareOptions::parse(&self)?;
        let proxy = ProxyOptions::parse(&self)?;
        let secret = secret::parse(&self)?;
        let ssh = SshOptions::parse(&self)?;
        let reach = ReachOptions::parse(&self)?;
        let backups = backups::parse(&self, dir.is_some())?;
        let state = self.state_dir()?;
        let rate_limits = RateLimits {
            upload: parse_option("--upload-rate", &self.upload_rate, parse_rate_limit)?.flatten(),
            download: parse_option("--download-rate", &self.download_rate, parse_rate_limit)?
                .flatten(),
            limit_local: self.limit_local.unwrap_or(false),
        };
        let volume = self.volume.unwrap_or_else(|| VOLUME.to_owned());
        let tls = match (self.tls_cert, self.tls_key) {
            (Some(cert), Some(key)) => Some(TlsFiles {
                cert: resolve_path("--tls-cert", cert)?,
                key: resolve_path("--tls-key", key)?,
                is_self_signed: false,
                public_host: None,
            }),
            (None, None) => (self.tls_self_signed == Some(true)).then(|| TlsFiles {
                cert: state.join("tls-cert.pem"),
                key: state.join("tls-key.pem"),
                is_self_signed: true,
                public_host: proxy.public_url.as_ref().map(|url| url.host().to_owned()),
            }),
            (Some(_), None) => return Err(ConfigError::HalfTls("tls-cert", "tls-key")),
            (None, Some(_)) => return Err(ConfigError::HalfTls("tls-key", "tls-cert")),
        };
        let started_in = std::env::current_dir().unwrap_or_else(|_| PathBuf::from("/"));
        Ok(NodeOptions {
            dir: dir.map(|dir| resolve_path("folder", dir)).transpose()?,
            join: self.join.unwrap_or_default(),
            join_timeout: parse_option("--join-timeout", &self.join_timeout, duration::parse)?
                .map_or(JOIN_TIMEOUT, Duration::from_secs),
            token: self.token,
            secret,
            backups,
            takes_new_identity: false,
            may_change_cell: false,
            is_join_withheld: false,
            default_volume: None,
            checkout: resolve_unless_empty("--checkout", self.checkout)?,
            content_dir: resolve_unless_empty("--content-dir", self.content_dir)?,
            ssh,
            reach,
            volume: volume.parse().map_err(|_| {
                let why = "a volume's name has letters, digits, '.', '_' and '-', at most 100";
                bad_value("--volume", &volume, why)
            })?,
            state,
            listen: parse_listen(
                "--listen",
                self.listen.as_deref().unwrap_or("").trim(),
                PORT,
            )?,
            tls,
            plain_http: self.plain_http.unwrap_or(false),
            proxy,
            before_accept: before_accept(self.before_accept)?,
            before_accept_dir: started_in.clone(),
            name: node_name(self.name)?,
            read_only: self.read_only.unwrap_or(false) || backups.is_some(),
            mount: mount_options(&self.options)?,
            keep: if backups.is_some() {
                KeepPolicy::All
            } else {
                self.keep.unwrap_or_default()
            },
            cache_bytes: parse_option("--cache-size", &self.cache_size, size::parse)?,
            memory_budget: parse_option(
                "--memory-budget",
                &self.memory_budget,
                parse_memory_budget,
            )?
            .unwrap_or(memory_budget::DEFAULT_BYTES),
            copies: copies(self.copies_before_drop)?,
            share,
            rate_limits,
            log: self.log.unwrap_or_else(|| LOG.to_owned()),
            log_format: self.log_format.unwrap_or_default(),
            started_with: std::env::args_os().skip(1).collect(),
            started_in,
        })
    }
}

fn bad_value(key: &'static str, value: impl ToString, why: impl ToString) -> ConfigError {
    let value = value.to_string();
    let why = why.to_string();
    ConfigError::Value { key, value, why }
}

/// Parses the text of the setting `key`, if the setting is given.
fn parse_option<T>(
    key: &'static str,
    text: &Option<String>,
    parse: fn(&str) -> Result<T, &'static str>,
) -> Result<Option<T>, ConfigError> {
    let parse = |text: &str| parse(text).map_err(|why| bad_value(key, text, why));
    text.as_deref().map(parse).transpose()
}

fn parse_memory_budget(text: &str) -> Result<u64, &'static str> {
    match size::parse(text)? {
        bytes @ memory_budget::BYTES_MIN.. => Ok(bytes),
        _ => Err("the budget is at least 16K, and a number without a unit means bytes"),
    }
}

/// Lists the words of a setting, each of whose values may be a list with commas.
fn split_lists(lists: &Option<Vec<String>>) -> impl Iterator<Item = &str> {
    let words = lists.iter().flatten().flat_map(|list| list.split(','));
    words.map(str::trim)
}

fn mount_options(configured: &Option<Vec<String>>) -> Result<MountOptions, ConfigError> {
    let mut out = MountOptions::default();
    for word in split_lists(configured) {
        let why = match out.set(word) {
            Ok(true) => continue,
            _ if word.is_empty() => continue,
            Ok(false) => format!("there is no option {word}"),
            Err(why) => why,
        };
        return Err(bad_value("-o", word, why));
    }
    Ok(out)
}

fn before_accept(command: Option<String>) -> Result<Option<String>, ConfigError> {
    match command {
        // An unset shell variable must not turn the check off.
        Some(value) if value.trim().is_empty() || value.contains('\0') => {
            let why = "not a shell command; `true` accepts everything";
            Err(bad_value("--before-accept", value, why))
        }
        command => Ok(command),
    }
}

fn copies(configured: Option<u32>) -> Result<u32, ConfigError> {
    let why = || format!("from 1 to {COPIES_MAX} other nodes");
    match configured.unwrap_or(COPIES) {
        n @ 1..=COPIES_MAX => Ok(n),
        n => Err(bad_value("--copies-before-drop", n, why())),
    }
}

/// Expands a leading `~` and makes the path absolute.
fn resolve_path(key: &'static str, path: PathBuf) -> Result<PathBuf, ConfigError> {
    let value = path.display().to_string();
    let path = paths::expand_home(path).map_err(|why| bad_value(key, value, why))?;
    Ok(std::path::absolute(&path).unwrap_or(path))
}

/// Like [`resolve_path`], for a setting that an empty value switches off.
fn resolve_unless_empty(
    key: &'static str,
    path: Option<PathBuf>,
) -> Result<Option<PathBuf>, ConfigError> {
    let path = path.filter(|path| !path.as_os_str().is_empty());
    path.map(|path| resolve_path(key, path)).transpose()
}

/// Parses the text file that the setting `key` names. Every error names the file.
fn parse_named_file<T, E: ToString>(
    key: &'static str,
    path: &Path,
    parse: fn(&str) -> Result<T, E>,
) -> Result<T, ConfigError> {
    let text = crate::text_file::read(&resolve_path(key, path.to_owned())?);
    let text = text.map_err(|error| bad_value(key, path.display(), error))?;
    parse(&text).map_err(|why| bad_value(key, path.display(), why))
}

/// Parses `ADDR:PORT`, `ADDR`, `[V6]:PORT`, `:PORT` or an empty string.
fn parse_listen(
    key: &'static str,
    text: &str,
    default_port: u16,
) -> Result<SocketAddr, ConfigError> {
    let any = std::net::IpAddr::from([0, 0, 0, 0]);
    if text.is_empty() {
        return Ok(SocketAddr::new(any, default_port));
    }
    let parsed = text
        .parse::<SocketAddr>()
        .ok()
        .or_else(|| {
            text.parse()
                .ok()
                .map(|ip| SocketAddr::new(ip, default_port))
        })
        .or_else(|| {
            let port = text.strip_prefix(':')?.parse().ok()?;
            Some(SocketAddr::new(any, port))
        });
    parsed.ok_or_else(|| bad_value(key, text, "not an IP address with a port"))
}

fn node_name(given: Option<String>) -> Result<String, ConfigError> {
    let name = given.unwrap_or_else(paths::host_name);
    let ok = !name.is_empty()
        && name.len() <= NODE_NAME_BYTES_MAX
        && !name.chars().any(|c| c.is_control() || c.is_whitespace());
    if ok {
        return Ok(name);
    }
    let why = format!("a node's name has 1 to {NODE_NAME_BYTES_MAX} bytes and no spaces");
    Err(bad_value("--name", name, why))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(text: &str) -> tempfile::NamedTempFile {
        let f = tempfile::NamedTempFile::new().expect("tempfile");
        std::fs::write(f.path(), text).expect("written");
        f
    }

    #[test]
    fn flags_override_the_file_and_the_file_overrides_defaults() {
        let f =
            write("volume = 'a'\nname = 'n'\nplain-http = true\njoin = 'x'\nlog-format = 'json'\n");
        let file = ConfigLayer::read(f.path()).expect("good");
        let flags = ConfigLayer {
            volume: Some("b".to_owned()),
            plain_http: Some(false),
            ..ConfigLayer::default()
        };
        let o = flags.over(&file).options(None).expect("good");
        assert_eq!(
            (o.volume.as_str(), o.name.as_str(), o.plain_http),
            ("b", "n", false)
        );
        assert_eq!(o.join, ["x"]);
        assert_eq!(o.listen.to_string(), "0.0.0.0:3838");
        assert_eq!(o.log_format, LogFormat::Json);
        assert!(o.state.is_absolute());
    }

    #[test]
    fn a_secret_replaces_a_lower_secret_file_and_paths_keep_their_bytes() {
        let path = <std::ffi::OsStr as std::os::unix::ffi::OsStrExt>::from_bytes(b"/b\xfcro");
        let flags = ConfigLayer {
            secret: Some("given".to_owned().into()),
            checkout: Some(path.into()),
            ..ConfigLayer::default()
        };
        let file = ConfigLayer::read(write("secret-file = 'f'\ncheckout = '/c'").path()).unwrap();
        assert_eq!(flags.over(&file), flags);
        assert_eq!(file.over(&flags), file);
    }

    #[test]
    fn unknown_key_suggests_the_nearest_key() {
        for (text, nearest) in [
            ("volumne = 'a'", Some("volume")),
            ("plain_http = true", Some("plain-http")),
            ("tlscert = 'a'", Some("tls-cert")),
            ("gargantuan = 1", None),
        ] {
            let f = write(text);
            match ConfigLayer::read(f.path()) {
                Err(ConfigError::UnknownKey { nearest: n, .. }) => assert_eq!(n, nearest),
                other => panic!("{text}: {other:?}"),
            }
        }
    }

    #[test]
    fn wrong_types_and_open_secrets_are_errors() {
        let f = write("plain-http = 'yes'");
        assert!(matches!(
            ConfigLayer::read(f.path()),
            Err(ConfigError::Syntax { .. })
        ));
        for secret in ["token = 'secret'", "join = ['host', 'cellfs1abc']"] {
            let f = write(secret);
            assert!(ConfigLayer::read(f.path()).is_ok());
            let mut open = std::fs::metadata(f.path()).expect("there").permissions();
            std::os::unix::fs::PermissionsExt::set_mode(&mut open, 0o644);
            std::fs::set_permissions(f.path(), open).expect("ours");
            let e = ConfigLayer::read(f.path()).expect_err("open");
            assert!(e.hint().is_some_and(|h| h.starts_with("chmod 600 ")));
        }
    }

    #[test]
    fn values_are_validated_and_listen_forms_parse() {
        let wrong = [
            ConfigLayer {
                copies_before_drop: Some(0),
                ..ConfigLayer::default()
            },
            ConfigLayer {
                cache_size: Some("12 apples".to_owned()),
                ..ConfigLayer::default()
            },
        ];
        for source in wrong {
            assert!(matches!(
                source.options(None),
                Err(ConfigError::Value { .. })
            ));
        }
        for (text, addr) in [
            ("", "0.0.0.0:3838"),
            ("127.0.0.1", "127.0.0.1:3838"),
            (":99", "0.0.0.0:99"),
            ("[::1]:5", "[::1]:5"),
            ("::1", "[::1]:3838"),
        ] {
            assert_eq!(
                parse_listen("--listen", text, PORT)
                    .expect(text)
                    .to_string(),
                addr
            );
        }
        assert!(parse_listen("--listen", "here:1", PORT).is_err());
    }
}
