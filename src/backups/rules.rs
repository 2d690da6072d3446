//! Words the rules of a cell, each with the command that sets it, so that a rescued cell can name what it lacks.
//!
//! Invariants: a rule has no secret, no hash of one and no password. Its text changes only when its setting does.
//! Threads: any.

use std::io;
use std::path::Path;
use std::sync::Arc;

use cellfs_base::access::AccessRights;
use cellfs_base::config::NodeOptions;
use cellfs_base::format;
use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::path::{VolumePath, quote_for_shell};
use cellfs_base::retention_policy::RetentionPolicy;
use cellfs_base::state_file::StateFormat;
use cellfs_cell::inventory::InventoryService;
use cellfs_cell::members::MemberService;
use cellfs_cell::members::state_keys::BACKUPS_KEY;
use cellfs_cell::roles::{COPIES_SETTING, HEAL_AFTER_SETTING, RoleService, node_setting};
use cellfs_cell::tokens::TokenService;
use cellfs_cell::tokens::commands::{TokenState, TokenSummary};
use cellfs_cell::volumes::VolumeService;
use cellfs_mirrors::MirrorService;
use cellfs_ordering::OrderingService;
use serde::{Deserialize, Serialize};

/// The file with the [`SavedRules`], in a backup and in the state directory that was copied from it.
pub(super) const RULES_FILE: &str = "former-rules";
const FILE_FORMAT: StateFormat = StateFormat::new(format::BACKUPS);

/// One setting that guards a cell's data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CellRule {
    /// What the rule is about, such as `the quota of volume photos`. A later rule with this subject takes its place.
    pub(super) subject: String,
    pub(super) command: String,
    /// The members that the command names. It fails in a cell without them.
    members: Vec<String>,
}

impl CellRule {
    fn new(subject: impl Into<String>, command: impl Into<String>) -> Self {
        Self {
            subject: subject.into(),
            command: command.into(),
            members: Vec::new(),
        }
    }

    fn with_members(self, members: Vec<String>) -> Self {
        Self { members, ..self }
    }

    /// `flags` are the further flags of the command, each behind a space.
    pub(super) fn of_retention(name: &VolumeName, policy: RetentionPolicy, flags: &str) -> Self {
        // An omitted period would keep the value of the new cell's policy.
        let periods = policy
            .list_flags()
            .map(|(flag, value)| format!("{flag} {value}"));
        let policy = periods.join(" ");
        Self::new(
            format!("the retention policy of volume {name}"),
            format!("cellfs volume retention {policy}{flags} --volume {name}"),
        )
    }

    /// Returns the rule that stands for the mirrors if a backup cannot know them.
    fn of_unknown_mirrors() -> Self {
        Self::new(
            "any mirrors, which only the backups of an administrator list",
            "cellfs mirror add URL --pull --push",
        )
    }

    /// Lists the kinds of rules that a backup without the file of rules does not record.
    pub(super) fn list_unrecorded() -> Vec<Self> {
        let kinds = [
            ("protected volumes", "cellfs volume protect"),
            ("quotas", "cellfs volume quota SIZE"),
            (
                "volumes on some nodes",
                "cellfs volume create NAME --nodes LIST",
            ),
            ("ordered directories", "cellfs order DIR --voters LIST"),
            ("replication factor", "cellfs copies N"),
            ("mirrors", "cellfs mirror add URL --pull --push"),
            ("tokens", "cellfs token create NAME"),
        ];
        let describe = |(kind, command): (&str, &str)| {
            Self::new(
                format!("any {kind}, which the backup does not record"),
                command,
            )
        };
        kinds.into_iter().map(describe).collect()
    }

    /// Says that the rule is missing, and what its command needs in a cell whose members have the names `present`.
    pub(super) fn describe_absence(&self, present: &[String]) -> String {
        let mut absent = self.members.clone();
        absent.retain(|name| !present.contains(name));
        let condition = if absent.is_empty() {
            String::new()
        } else {
            format!(
                "; first let {} join this cell, or use the names from `cellfs node list` instead",
                absent.join(" and ")
            )
        };
        format!(
            "not restored from the backup: {}{condition}; to set it again: {}",
            self.subject, self.command
        )
    }
}

/// The rules of a cell at the time of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SavedRules {
    /// The id of the cell. Unknown for a backup without the file of rules.
    pub(super) cell: Option<NodeId>,
    pub(super) rules: Vec<CellRule>,
}

impl SavedRules {
    /// Reads the rules in a backup or a state directory, if it has any.
    pub(super) fn read(dir: &Path) -> io::Result<Option<Self>> {
        FILE_FORMAT.read(&dir.join(RULES_FILE))
    }

    pub(super) fn write(&self, dir: &Path) -> io::Result<()> {
        FILE_FORMAT.write(&dir.join(RULES_FILE), self)
    }
}

/// Lists the rules that the cell has now.
pub(crate) struct RuleFinder {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) members: Arc<MemberService>,
    pub(crate) roles: Arc<RoleService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) inventory: Arc<InventoryService>,
    pub(crate) tokens: Arc<TokenService>,
    pub(crate) ordering: Arc<OrderingService>,
    pub(crate) mirrors: Arc<MirrorService>,
}

fn quote(text: &str) -> String {
    quote_for_shell(Path::new(text))
}

/// Returns the argument for a path from the root of a volume.
fn path_argument(path: &VolumePath) -> String {
    if path.is_root() {
        ".".to_owned()
    } else {
        path.for_shell()
    }
}

/// Formats seconds as an exact value of a flag.
fn duration_argument(seconds: u64) -> String {
    let units = [(86_400, "d"), (3_600, "h"), (60, "min")];
    match units
        .into_iter()
        .find(|(size, _)| seconds.is_multiple_of(*size))
    {
        Some((size, unit)) => format!("{}{unit}", seconds / size),
        None => format!("{seconds}s"),
    }
}

/// Formats bytes as an exact value of a flag.
fn size_argument(bytes: u64) -> String {
    let units = [
        (1 << 40, "T"),
        (1 << 30, "G"),
        (1 << 20, "M"),
        (1 << 10, "K"),
    ];
    match units
        .into_iter()
        .find(|(size, _)| bytes.is_multiple_of(*size))
    {
        Some((size, unit)) => format!("{}{unit}", bytes / size),
        None => format!("{bytes}B"),
    }
}

fn describe_token(token: &TokenSummary) -> CellRule {
    let name = &token.name;
    let terms = token.terms.unwrap_or_default();
    let path = path_argument(&token.path);
    let mut words = Vec::new();
    if terms.link {
        words.push(format!("cellfs share {path} --name {}", quote(name)));
        words.extend(
            terms
                .upload_bytes
                .map(|bytes| format!("--upload {}", size_argument(bytes))),
        );
        words.extend(terms.upload_only.then(|| "--upload-only".to_owned()));
        words.extend(terms.has_password.then(|| "--password".to_owned()));
    } else {
        let rights = match token.rights {
            AccessRights::Read => "read",
            AccessRights::Write => "write",
            AccessRights::Admin => "admin",
        };
        words.push(format!(
            "cellfs token create {} --rights {rights}",
            quote(name)
        ));
        words.extend((!token.path.is_root()).then(|| format!("--path {path}")));
        match (token.path.is_root(), terms.present_only) {
            (true, true) => words.push("--present-only".to_owned()),
            (false, false) => words.push("--history".to_owned()),
            _ => {}
        }
    }

    let lifetime = token.expires.map(|end| end.abs_diff(token.created));
    let lifetime = lifetime.map_or_else(|| "never".to_owned(), duration_argument);
    words.push(format!("--expires {lifetime}"));
    words.push(match &token.volume_name {
        Some(volume) => format!("--volume {volume}"),
        None => "--all-volumes".to_owned(),
    });
    let kind = if terms.link { "link" } else { "token" };
    CellRule::new(format!("the {kind} {name}"), words.join(" "))
}

impl RuleFinder {
    /// Lists the rules. Those whose absence refuses no client, and so goes unnoticed, come first.
    pub(super) fn list_current(&self) -> SavedRules {
        let mut rules = self.list_ordering();
        rules.extend(self.list_of_volumes());
        rules.extend(self.list_layout());
        rules.extend(self.describe_backups());
        rules.extend(self.list_mirrors());
        rules.extend(self.list_access());
        SavedRules {
            cell: self.members.peers().map(|peers| peers.cell()),
            rules,
        }
    }

    fn list_ordering(&self) -> Vec<CellRule> {
        let Some(status) = self.ordering.status() else {
            return Vec::new();
        };
        let mut rules = Vec::new();
        for directory in &status.directories {
            let path = path_argument(&directory.path);
            let volume = &directory.volume;
            rules.push(CellRule::new(
                format!("the ordering of {path} in volume {volume}"),
                format!("cellfs order {path} --volume {volume}"),
            ));
        }
        let voters = Vec::from_iter(status.voters.iter().map(|voter| voter.name.clone()));
        let command = format!("cellfs order --voters {}", quote(&voters.join(",")));
        rules.push(CellRule::new("the choice of voters", command).with_members(voters));
        rules
    }

    fn list_of_volumes(&self) -> Vec<CellRule> {
        let mut rules = Vec::new();
        for volume in self.volumes.all() {
            let id = volume.name();
            let name = self.volumes.name_of(id);
            let limits = volume.limits.current();
            if limits.is_protected {
                rules.push(CellRule::new(
                    format!("the protection of volume {name}"),
                    format!("cellfs volume protect --volume {name}"),
                ));
            }
            if let Some(bytes) = limits.quota {
                rules.push(CellRule::new(
                    format!("the quota of volume {name}"),
                    format!(
                        "cellfs volume quota {} --volume {name}",
                        size_argument(bytes)
                    ),
                ));
            }
            if let Some(setting) = self.inventory.stored_policy(id) {
                let mut flags = String::new();
                if let Some(rule) = self.inventory.stored_history_rule(id) {
                    flags += " --history";
                    for pattern in &rule.ref_patterns {
                        flags += &format!(" --history-of {}", quote(pattern));
                    }
                }
                rules.push(CellRule::of_retention(&name, setting.policy, &flags));
            }
        }

        for id in self.roles.restricted_volumes() {
            let Some(hosts) = self.roles.volume_hosts(&id) else {
                continue;
            };
            let name = self.volumes.name_of(&id);
            let mut selection = hosts.list_selection(&self.members.names());
            let nodes = quote(&selection.join(","));
            selection.retain(|host| !host.starts_with("tag:"));
            let private = if hosts.private { " --private" } else { "" };
            rules.push(
                CellRule::new(
                    format!("the restriction of volume {name} to some nodes"),
                    format!("cellfs volume create {name} --nodes {nodes}{private}"),
                )
                .with_members(selection),
            );
        }
        rules
    }

    fn list_layout(&self) -> Vec<CellRule> {
        let mut rules = Vec::new();
        if let Some(number) = self.roles.setting_text(COPIES_SETTING) {
            let command = format!("cellfs copies {}", quote(&number));
            rules.push(CellRule::new("the number of copies", command));
        }
        let heal_after = self.roles.setting_text(HEAL_AFTER_SETTING);
        if let Some(seconds) = heal_after.and_then(|text| text.parse().ok()) {
            let command = format!("cellfs copies --heal-after {}", duration_argument(seconds));
            rules.push(CellRule::new(
                "the time until missing copies are replaced",
                command,
            ));
        }

        let mut members = self.members.current();
        members.sort_by_key(|member| member.node);
        for member in members {
            let node = quote(&member.name);
            let read = |field: &str| self.roles.setting_text(&node_setting(field, member.node));
            let weight = read("weight").and_then(|text| text.parse().ok());
            let values = [
                ("weight", weight.map(size_argument)),
                ("zone", read("zone").map(|zone| quote(&zone))),
            ];
            for (field, value) in values {
                rules.extend(value.map(|value| {
                    CellRule::new(
                        format!("the {field} of node {node}"),
                        format!("cellfs copies layout --node {node} --{field} {value}"),
                    )
                    .with_members(vec![member.name.clone()])
                }));
            }
        }
        rules
    }

    fn describe_backups(&self) -> Option<CellRule> {
        let find_gossiped = || {
            let peers = self.members.peers()?;
            let others = self.members.others().into_iter();
            let texts = others.filter_map(|member| peers.state_value(member.node, BACKUPS_KEY));
            let periods = texts.filter_map(|text| text.parse::<u64>().ok());
            periods.max().filter(|seconds| *seconds > 0)
        };
        let own = self.options.backups.map(|period| period.as_secs());
        let period = duration_argument(own.or_else(find_gossiped)?);
        let command = format!("cellfs serve --backups {period} --join TICKET");
        let subject = "a node that keeps backups, which you start on another machine with a ticket from `cellfs invite`";
        Some(CellRule::new(subject, command))
    }

    fn list_mirrors(&self) -> Vec<CellRule> {
        if !self.members.may_administer(self.members.id()) {
            return vec![CellRule::of_unknown_mirrors()];
        }
        let mut rules = Vec::new();
        for mirror in self.mirrors.list_terms() {
            let name = self.volumes.name_of(&mirror.volume);
            // A URL is no path, so it must keep its slashes. An address has no quotation mark.
            let mut words = vec![format!("cellfs mirror add '{}'", mirror.url)];
            words.extend(mirror.pull.then(|| "--pull".to_owned()));
            words.extend(mirror.push.then(|| "--push".to_owned()));
            words.extend(
                mirror
                    .branch
                    .map(|branch| format!("--branch {}", quote(&branch))),
            );
            let interval = mirror.interval_s.map(duration_argument);
            words.extend(interval.map(|interval| format!("--interval {interval}")));
            words.push(format!("--volume {name}"));
            let subject = format!(
                "the mirror {} of volume {name}, whose credentials no backup has",
                mirror.url
            );
            rules.push(CellRule::new(subject, words.join(" ")));
        }
        rules
    }

    fn list_access(&self) -> Vec<CellRule> {
        let mut tokens = self.tokens.summarize_tokens(None);
        tokens.retain(|token| token.state == TokenState::Valid);
        let mut rules = Vec::from_iter(tokens.iter().map(describe_token));
        for summary in self.tokens.list_keys() {
            let key = &summary.key;
            if let Some(token) = summary.token.as_ref().filter(|_| summary.valid) {
                rules.push(CellRule::new(
                    format!("the SSH key {} of the token {token}", key.fingerprint),
                    format!("echo '{}' | cellfs ssh add-key {} -", key.key, quote(token)),
                ));
            }
        }
        rules
    }
}
