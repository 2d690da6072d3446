//! Switches the cell to the latest merge rules, once all members know them.
//!
//! A node first shuts older releases out: of its links, of `cellfs node restart`, and of its state
//! directory. It then makes a commit in each volume. Only those commits select the rules of a merge.
//!
//! Invariant: a node never goes back within one cell. Tasks: one job.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cellfs_base::config::NodeOptions;
use cellfs_base::format::{self, MergeRules};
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

const FILE_FORMAT: StateFormat = StateFormat::new(format::MERGE);
/// The gossip key of a node that knows the latest rules. The value is [`SWITCHED`] after the switch.
const GOSSIP_KEY: &str = "merge-3";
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
    has_switched: bool,
    /// Before the switch, the members that were last seen with the latest rules.
    ready: BTreeSet<NodeId>,
}

/// What a node knows of the switch.
#[derive(Debug)]
pub struct SwitchState {
    /// Shared with the network, which also sets it, and with the volumes.
    pub has_switched: Arc<AtomicBool>,
    path: PathBuf,
    /// The content of the file. Held during a round.
    stored: Mutex<SwitchRecord>,
    /// Whether this process has shut older releases out of the state directory.
    is_sealed: AtomicBool,
    /// Since when a volume has lacked its commit.
    due_since: Mutex<Option<Instant>>,
}

impl SwitchState {
    /// Reads the file in the state directory. The members and the volumes make up for a lost file.
    pub(crate) fn load(options: &NodeOptions, cell: NodeId) -> Self {
        let path = options.state.join("merge-rules");
        let mut stored: SwitchRecord = FILE_FORMAT.read_or_default(&path);
        if stored.cell != Some(cell) {
            stored = SwitchRecord::default();
        }
        Self {
            has_switched: Arc::new(stored.has_switched.into()),
            path,
            stored: Mutex::new(stored),
            is_sealed: AtomicBool::new(false),
            due_since: Mutex::default(),
        }
    }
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

/// Returns whether a member knows the latest rules, if this process has heard from it.
fn knows_rules(peers: &PeerNetwork, member: &MemberInfo) -> Option<bool> {
    let at_handshake = peers.knew_latest_rules(member.node);
    // Only a member with a link reports its release, and then the handshake is current.
    if member.state == MemberState::Alive && member.version.is_some() {
        return at_handshake;
    }
    if peers.state_value(member.node, GOSSIP_KEY).is_some() {
        return Some(true);
    }
    at_handshake.or_else(|| peers.has_state(member.node).then_some(false))
}

/// Returns how long a node waits for another node's commit, if `rank` connected writers precede it.
/// Each group is twice as big as the last, so few nodes commit at once and none waits long.
fn wait_of_rank(rank: usize) -> Duration {
    TURN * (rank + 1).ilog2()
}

impl RuleSwitchService {
    /// Returns whether the cell has switched, as far as this node knows.
    pub fn has_switched(&self) -> bool {
        self.state.has_switched.load(Ordering::SeqCst)
    }

    /// Refuses to restart into a program that lacks the cell's rules. `formats` are the program's.
    pub fn check_program(&self, program: &Path, formats: &serde_json::Value) -> CommandResult<()> {
        if !self.has_switched() || formats["merge"].as_u64() >= Some(format::MERGE.into()) {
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
        peers.set_state(GOSSIP_KEY, "")?;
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
        let mut next = SwitchRecord {
            cell: Some(peers.cell()),
            has_switched: self.has_switched(),
            ready: BTreeSet::new(),
        };
        if !next.has_switched {
            let others = self.members.others();
            let is_ready = |member: &&MemberInfo| {
                knows_rules(peers, member).unwrap_or_else(|| stored.ready.contains(&member.node))
            };
            let ready =
                BTreeSet::from_iter(others.iter().filter(is_ready).map(|member| member.node));
            let are_all_ready = ready.len() == others.len() && !self.seeks_cell(&others);
            next.has_switched =
                (are_all_ready && self.members.require_writer().is_ok()) || self.is_preceded(peers);
            if !next.has_switched {
                next.ready = ready;
            }
        }

        if next.has_switched && !self.state.is_sealed.load(Ordering::SeqCst) {
            self.promise_book.refuse_older_releases()?;
            self.state.has_switched.store(true, Ordering::SeqCst);
            peers.end_links_to_old_rules();
            peers.set_state(GOSSIP_KEY, SWITCHED)?;
            self.state.is_sealed.store(true, Ordering::SeqCst);
        }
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

    /// Returns whether a connected writer or a volume has switched.
    fn is_preceded(&self, peers: &PeerNetwork) -> bool {
        let writers = peers.values_of_connected_writers(GOSSIP_KEY);
        let mut volumes = self.volumes.all().into_iter();
        writers.iter().any(|(_, value)| value == SWITCHED)
            || volumes.any(|volume| volume.view().rules() == Some(MergeRules::LATEST))
    }

    /// Makes the commits for which it is this node's turn. Returns whether nothing is left to do.
    /// Blocking.
    fn commit_switches(&self) -> CommandResult<bool> {
        if !self.has_switched() {
            return Ok(false);
        }
        let mut due = self.volumes.all();
        due.retain(|volume| rule_switch::is_due(volume));
        if due.is_empty() || self.members.is_leaving() || self.members.require_writer().is_err() {
            *lock(&self.state.due_since) = None;
            return Ok(true);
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
        let results = Vec::from_iter(due.iter().map(|volume| rule_switch::commit(volume)));
        results.into_iter().collect::<Result<(), _>>()?;
        Ok(false)
    }

    /// Names the members that keep the cell from switching, or that the switch has shut out.
    pub(crate) fn describe_old_members(&self) -> Option<String> {
        let peers = self.members.peers()?;
        let has_switched = self.has_switched();
        let ready = lock(&self.state.stored).ready.clone();
        let mut old = self.members.others();
        old.retain(|member| {
            if has_switched {
                // The gossip of a refused member is older than the refusal.
                let is_refused = peers.knew_latest_rules(member.node) == Some(false);
                return is_refused && member.state != MemberState::Alive;
            }
            !knows_rules(peers, member).unwrap_or_else(|| ready.contains(&member.node))
        });
        if old.is_empty() {
            return None;
        }
        let names = Vec::from_iter(old.into_iter().map(|member| member.name)).join(", ");
        Some(if has_switched {
            format!(
                "these members are too old for the cell's merge rules, and cannot connect: {names}; upgrade cellfs there"
            )
        } else {
            format!(
                "the cell keeps its earlier merge rules, because these members are too old, or have not been seen since their upgrade: {names}; \
                 upgrade cellfs there, or remove a member that is gone with cellfs node forget"
            )
        })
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
        assert!(!switch.has_switched());
        switch.decide().unwrap();
        assert!(switch.has_switched());

        let cell = switch.members.peers().unwrap().cell();
        for (cell, has_switched) in [(cell, true), (NodeId([7; 32]), false)] {
            let state = SwitchState::load(&switch.options, cell);
            assert_eq!(state.has_switched.load(Ordering::SeqCst), has_switched);
        }
    }
}
