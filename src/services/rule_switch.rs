//! Switches the cell to the latest merge rules that all members know.
//!
//! A node first shuts older releases out: of its links, of `cellfs node restart`, and of its state
//! directory. It then makes a commit in each volume. Only those commits select the rules of a merge and of an export.
//!
//! Invariant: a node never goes back within one cell. Tasks: one job.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cellfs_base::config::NodeOptions;
use cellfs_base::format::{self, CellRules, MergeRules};
use cellfs_base::id::NodeId;
use cellfs_base::jobs;
use cellfs_base::state_file::StateFormat;
use cellfs_base::sync::lock;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_network::peers::{MemberInfo, MemberState, PeerNetwork};
use cellfs_volume::committing::rule_switch;
use serde::{Deserialize, Serialize};

use crate::blocking::Blocking;
use crate::copies::promises::book::PromiseBook;
use crate::members::MemberService;
use crate::volumes::VolumeService;

const FILE_FORMAT: StateFormat = StateFormat::new(format::RULE_SWITCH);
/// The format of release 0.3.0, which knows only the switch to version 3.
const FIRST_FILE_FORMAT: StateFormat = StateFormat::new(3);
/// The value of a [`gossip_key`] after the switch.
const SWITCHED: &str = "on";
/// The pause between two rounds while a switch is to come, and afterwards.
const PAUSE_BEFORE: Duration = Duration::from_millis(500);
const PAUSE_AFTER: Duration = Duration::from_secs(5);
/// How long one group of nodes waits for the commits of the group before it.
const TURN: Duration = Duration::from_secs(2);

/// The content of the file `merge-rules`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct SwitchRecord {
    /// A node that joins another cell begins anew.
    cell: Option<NodeId>,
    /// The number of the cell's rules.
    rules: u8,
    /// The number of the latest rules with which each member was last seen, while a switch is to come.
    known: BTreeMap<NodeId, u8>,
}

/// The content of the file in [`FIRST_FILE_FORMAT`].
#[derive(Serialize, Deserialize)]
struct FirstSwitchRecord {
    cell: Option<NodeId>,
    has_switched: bool,
    ready: BTreeSet<NodeId>,
}

impl SwitchRecord {
    fn read(path: &Path) -> Self {
        let Ok(Some(first)) = FIRST_FILE_FORMAT.read::<FirstSwitchRecord>(path) else {
            return FILE_FORMAT.read_or_default(path);
        };
        let version_3 = MergeRules::V3.number();
        Self {
            cell: first.cell,
            rules: if first.has_switched { version_3 } else { 0 },
            known: first
                .ready
                .into_iter()
                .map(|node| (node, version_3))
                .collect(),
        }
    }

    fn rules_of(&self, member: NodeId) -> Option<MergeRules> {
        MergeRules::from_number(*self.known.get(&member)?)
    }
}

/// What a node knows of the switch.
#[derive(Debug)]
pub struct SwitchState {
    /// Shared with the network, which also raises the version, and with the volumes.
    pub rules: Arc<CellRules>,
    path: PathBuf,
    /// The content of the file. Held during a round.
    stored: Mutex<SwitchRecord>,
    /// The rules for which this process has shut older releases out of the state directory.
    sealed: CellRules,
    /// Since when a volume has lacked its commit.
    due_since: Mutex<Option<Instant>>,
}

impl SwitchState {
    /// Reads the file in the state directory. The members and the volumes make up for a lost file.
    pub(crate) fn load(options: &NodeOptions, cell: NodeId) -> Self {
        let path = options.state.join("merge-rules");
        let mut stored = SwitchRecord::read(&path);
        if stored.cell != Some(cell) {
            stored = SwitchRecord::default();
        }
        let rules = MergeRules::from_number(stored.rules).unwrap_or_default();
        Self {
            rules: Arc::new(CellRules::new(rules)),
            path,
            stored: Mutex::new(stored),
            sealed: CellRules::default(),
            due_since: Mutex::default(),
        }
    }
}

/// The names of the members with an older release.
#[derive(Debug, Default)]
pub(crate) struct OldMembers {
    /// They lack the cell's rules.
    pub(crate) refused: Vec<String>,
    /// They keep the cell from the latest rules.
    pub(crate) behind: Vec<String>,
}

/// See the module documentation.
pub struct RuleSwitchService {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) members: Arc<MemberService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) promise_book: Arc<PromiseBook>,
    /// What this node knows.
    pub state: SwitchState,
}

cellfs_base::opaque_debug!(RuleSwitchService);

/// Returns the gossip key that a node has if it knows a version of the rules.
fn gossip_key(rules: MergeRules) -> String {
    format!("merge-{}", rules.number())
}

/// Returns the latest rules that a member knows, if this process has heard from it.
fn heard_rules(peers: &PeerNetwork, member: &MemberInfo) -> Option<MergeRules> {
    let at_handshake = peers.rules_known_to(member.node);
    // Only a member with a link reports its release, and then the handshake is current.
    if member.state == MemberState::Alive && member.version.is_some() {
        return at_handshake;
    }
    let is_gossiped = |rules: &MergeRules| {
        peers
            .state_value(member.node, &gossip_key(*rules))
            .is_some()
    };
    let gossiped = MergeRules::LATEST.switches().rfind(is_gossiped);
    let latest = gossiped.max(at_handshake);
    latest.or_else(|| peers.has_state(member.node).then_some(MergeRules::V2))
}

/// Returns how long a node waits for another node's commit, if `rank` connected writers precede it.
/// Each group is twice as big as the last, so few nodes commit at once and none waits long.
fn wait_of_rank(rank: usize) -> Duration {
    TURN * (rank + 1).ilog2()
}

impl RuleSwitchService {
    /// Returns the rules to which the cell has switched, as far as this node knows.
    pub fn rules(&self) -> MergeRules {
        self.state.rules.get()
    }

    /// Refuses to restart into a program that lacks the cell's rules. `formats` are the program's.
    pub fn check_program(&self, program: &Path, formats: &serde_json::Value) -> CommandResult<()> {
        let needed = self.rules();
        if needed == MergeRules::V2 || formats["merge"].as_u64() >= Some(needed.number().into()) {
            return Ok(());
        }
        let name = program.display();
        let what = format!("{name} cannot take over: it is too old for the cell's merge rules");
        Err(CommandError::failed(what).hint(concat!(
            "upgrade that program to release ",
            env!("CARGO_PKG_VERSION"),
            " or later; the node keeps running"
        )))
    }

    /// Tells the members that this node knows the rules. A new cell switches here, before its first
    /// commit.
    pub(crate) fn connect(&self, peers: &PeerNetwork) -> CommandResult<()> {
        for rules in MergeRules::LATEST.switches() {
            peers.set_state(&gossip_key(rules), "")?;
        }
        if let Err(error) = self.decide() {
            tracing::warn!(%error, "cannot store the state of the merge rules; will retry");
        }
        Ok(())
    }

    /// Runs the job until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            let round = self.blocking(|this| this.decide().and_then(|()| this.commit_switches()));
            let is_done = jobs::try_round("cannot switch the merge rules", round).await;
            let pause = if is_done == Some(false) {
                PAUSE_BEFORE
            } else {
                PAUSE_AFTER
            };
            tokio::time::sleep(pause + self.members.gathering_time()).await;
        }
    }

    /// Notes which members are ready, and switches this node if the time has come. Blocking.
    fn decide(&self) -> CommandResult<()> {
        let peers = self.members.require_peers()?;
        let mut stored = lock(&self.state.stored);
        let others = self.members.others();
        let rules_of = |member: &MemberInfo| {
            let known = heard_rules(peers, member).or_else(|| stored.rules_of(member.node));
            (member.node, known.unwrap_or_default())
        };
        let mut known = BTreeMap::from_iter(others.iter().map(rules_of));
        let mut rules = self.rules();
        if rules < MergeRules::LATEST {
            rules = rules.max(self.find_preceding_rules(peers));
            if !self.seeks_cell(&others) && self.members.require_writer().is_ok() {
                let common = known.values().copied().min();
                rules = rules.max(common.unwrap_or(MergeRules::LATEST));
            }
        }

        if self.state.sealed.get() < rules {
            self.promise_book.refuse_older_releases(rules)?;
            self.state.rules.raise_to(rules);
            peers.end_links_to_old_rules();
            for each in rules.switches() {
                peers.set_state(&gossip_key(each), SWITCHED)?;
            }
            self.state.sealed.raise_to(rules);
        }
        known.retain(|_, known| *known > rules);
        let next = SwitchRecord {
            cell: Some(peers.cell()),
            rules: rules.number(),
            known: known
                .into_iter()
                .map(|(node, rules)| (node, rules.number()))
                .collect(),
        };
        if next != *stored {
            FILE_FORMAT.write(&self.state.path, &next)?;
            *stored = next;
        }
        Ok(())
    }

    /// Returns whether this node has admitted itself with a secret, and has yet to meet the others.
    fn seeks_cell(&self, others: &[MemberInfo]) -> bool {
        others.is_empty() && self.options.secret.is_some() && !self.options.join.is_empty()
    }

    /// Returns the latest rules to which a connected writer or a volume has switched.
    fn find_preceding_rules(&self, peers: &PeerNetwork) -> MergeRules {
        let is_on = |rules: &MergeRules| {
            let writers = peers.values_of_connected_writers(&gossip_key(*rules));
            writers.iter().any(|(_, value)| value == SWITCHED)
        };
        let of_writers = MergeRules::LATEST.switches().rfind(is_on);
        let volumes = self.volumes.all().into_iter();
        let of_volumes = volumes.filter_map(|volume| volume.view().rules()).max();
        of_writers.max(of_volumes).unwrap_or_default()
    }

    /// Makes the commits for which it is this node's turn. Returns whether nothing is left to do.
    /// Blocking.
    fn commit_switches(&self) -> CommandResult<bool> {
        let rules = self.state.sealed.get();
        let mut due = self.volumes.all();
        due.retain(|volume| rule_switch::is_due(volume, rules));
        if due.is_empty() || self.members.is_leaving() || self.members.require_writer().is_err() {
            *lock(&self.state.due_since) = None;
            return Ok(rules == MergeRules::LATEST);
        }

        let mut before = self.members.connected();
        before.retain(|node| *node < self.members.id() && self.members.may_write(*node));
        let waited = lock(&self.state.due_since)
            .get_or_insert_with(Instant::now)
            .elapsed();
        if waited < wait_of_rank(before.len()) {
            return Ok(false);
        }
        // A volume that fails must not hold the others up.
        let results = Vec::from_iter(due.iter().map(|volume| rule_switch::commit(volume, rules)));
        results.into_iter().collect::<Result<(), _>>()?;
        Ok(false)
    }

    /// Names the members that keep the cell from switching, or that the switch has shut out.
    pub(crate) fn list_old_members(&self) -> OldMembers {
        let Some(peers) = self.members.peers() else {
            return OldMembers::default();
        };
        let rules = self.rules();
        let stored = lock(&self.state.stored).clone();
        let mut refused = Vec::new();
        let mut behind = Vec::new();
        for member in self.members.others() {
            // The gossip of a refused member is older than the refusal.
            let is_refused = peers
                .rules_known_to(member.node)
                .is_some_and(|known| known < rules);
            let known = heard_rules(peers, &member).or_else(|| stored.rules_of(member.node));
            if is_refused && member.state != MemberState::Alive {
                refused.push(member.name);
            } else if known.unwrap_or_default().max(rules) < MergeRules::LATEST {
                behind.push(member.name);
            }
        }

        OldMembers { refused, behind }
    }

    pub(crate) fn describe_old_members(&self) -> Vec<String> {
        let OldMembers { refused, behind } = self.list_old_members();
        let mut warnings = Vec::new();
        if !refused.is_empty() {
            let names = refused.join(", ");
            warnings.push(format!(
                "these members are too old for the cell's merge rules, and cannot connect: {names}; upgrade cellfs there"
            ));
        }
        if !behind.is_empty() {
            let names = behind.join(", ");
            warnings.push(format!(
                "the cell keeps its earlier merge rules, because these members are too old, or have not been seen since their upgrade: {names}; \
                 until then, clones and read tokens get the files in the trash, even ignored ones; \
                 upgrade cellfs there, or remove a member that is gone with cellfs node forget"
            ));
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_kit::TestServices;

    #[test]
    fn the_first_writer_commits_at_once_and_the_last_of_a_thousand_soon() {
        let turns = [0, 1, 2, 3, 1000].map(|rank| wait_of_rank(rank).as_secs() / TURN.as_secs());
        assert_eq!(turns, [0, 1, 1, 2, 9]);
    }

    #[tokio::test]
    async fn the_switch_outlasts_a_restart_but_not_a_change_of_the_cell() {
        let services = TestServices::new().await;
        let switch = &services.rule_switch;
        assert_eq!(switch.rules(), MergeRules::V2);
        switch.decide().unwrap();
        assert_eq!(switch.rules(), MergeRules::LATEST);

        let cell = switch.members.peers().unwrap().cell();
        for (cell, rules) in [
            (cell, MergeRules::LATEST),
            (NodeId([7; 32]), MergeRules::V2),
        ] {
            let state = SwitchState::load(&switch.options, cell);
            assert_eq!(state.rules.get(), rules);
        }
    }

    #[test]
    fn the_file_of_release_0_3_0_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("merge-rules");
        let [cell, member] = [NodeId([1; 32]), NodeId([2; 32])];
        for has_switched in [false, true] {
            FIRST_FILE_FORMAT
                .write(&path, &(Some(cell), has_switched, [member].as_slice()))
                .unwrap();
            let record = SwitchRecord::read(&path);
            assert_eq!(record.cell, Some(cell));
            assert_eq!(record.rules == 3, has_switched);
            assert_eq!(record.rules_of(member), Some(MergeRules::V3));
        }
    }
}
