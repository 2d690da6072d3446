//! This node's place in the cell: its key, what it may write, and the other members.
//!
//! The lowest service. `reconnect` applies `--join` on a member, `seek` finds the other holders of a
//! `secret`, and `state_keys` names what members gossip about themselves. Threads: any.

pub mod commands;
mod host_names;
pub mod identity_mark;
pub mod join_target;
pub mod known_acts;
mod reconnect;
pub mod secret;
pub mod secret_lookalikes;
mod seek;
pub mod standing;
pub mod state_keys;
#[cfg(test)]
mod tests;
pub mod tickets;
mod warnings;

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use cellfs_base::config::NodeOptions;
use cellfs_base::id::NodeId;
use cellfs_base::{disk_space, named_cells};
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_network::peers::{MemberInfo, MemberState, NodeKey, PeerNetwork, PeersError};
use cellfs_network::request::{PeerRequest, RequestError};
use cellfs_removal::PurgeAuthors;
use futures::StreamExt;
use serde::de::DeserializeOwned;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::known_acts::KnownActs;
pub use self::warnings::explain_withheld_join;

/// The members that get the same request at once.
const CALLS_AT_ONCE: usize = 16;

/// The cell's members as this node knows them.
pub struct MemberService {
    options: Arc<NodeOptions>,
    stop: CancellationToken,
    /// This node's key.
    pub key: NodeKey,
    /// Whether the node joined with a read-only ticket. Fixed while the node runs.
    pub is_read_only: bool,
    /// The public key of the secret in the node's settings.
    secret_key: Option<NodeId>,
    /// Empty while the node starts, and in unit tests.
    peers: OnceLock<Arc<PeerNetwork>>,
    is_leaving: AtomicBool,
    /// Stops the task that retries the addresses of `--join` when it is replaced.
    reconnecting: Mutex<Option<DropGuard>>,
    host_warnings: Arc<seek::HostWarnings>,
}

// Not derived, so that no secret reaches a log.
impl fmt::Debug for MemberService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemberService").finish_non_exhaustive()
    }
}

impl MemberService {
    pub(crate) fn new(
        options: Arc<NodeOptions>,
        stop: CancellationToken,
        key: NodeKey,
        is_read_only: bool,
    ) -> Self {
        let secret = options.secret.as_ref();
        Self {
            secret_key: secret.map(|secret| NodeKey::from_seed(secret.derive_seed()).node()),
            options,
            stop,
            key,
            is_read_only,
            peers: OnceLock::new(),
            is_leaving: AtomicBool::new(false),
            reconnecting: Mutex::default(),
            host_warnings: Arc::default(),
        }
    }

    /// Takes the peer network once it runs.
    pub fn connect(&self, peers: Arc<PeerNetwork>) {
        self.peers.get_or_init(|| peers);
    }

    /// Returns whether the node is in the last step of leaving the cell, which refuses new writes.
    pub fn is_leaving(&self) -> bool {
        self.is_leaving.load(Ordering::SeqCst)
    }

    /// Records whether this node is leaving the cell.
    pub fn set_leaving(&self, is_leaving: bool) {
        self.is_leaving.store(is_leaving, Ordering::SeqCst);
    }

    /// Returns the former members.
    pub fn departed(&self) -> Vec<NodeId> {
        let departed = self.peers().map(|peers| peers.departed());
        departed.unwrap_or_default()
    }

    /// Waits until a condition on the members holds. Does not wait before the network has started.
    pub async fn until(&self, condition: impl Fn() -> bool) {
        if let Some(peers) = self.peers() {
            peers.until(condition).await;
        }
    }

    /// Returns whether clients may write through this node.
    pub fn takes_writes(&self) -> bool {
        !(self.options.read_only || self.is_read_only || self.is_leaving())
    }

    /// Returns this node's id.
    pub fn id(&self) -> NodeId {
        self.key.node()
    }

    /// Returns the peer network, or `None` before the network has started.
    pub fn peers(&self) -> Option<&Arc<PeerNetwork>> {
        self.peers.get()
    }

    /// Returns the peer network, or an error while the node is starting.
    pub fn require_peers(&self) -> CommandResult<&Arc<PeerNetwork>> {
        self.peers()
            .ok_or_else(|| CommandError::failed("the node is still starting"))
    }

    /// Sends a request to a member and returns the answer.
    pub async fn call<R>(&self, peer: NodeId, request: &R) -> Result<R::Answer, RequestError>
    where
        R: PeerRequest<Answer: DeserializeOwned>,
    {
        let peers = self.peers().ok_or(RequestError::Unreachable)?;
        peers.call(peer, request).await
    }

    /// Sends a request to several members. `None` stands for a missing answer.
    pub async fn call_each<R>(
        &self,
        peers: Vec<NodeId>,
        request: &R,
    ) -> Vec<(NodeId, Option<R::Answer>)>
    where
        R: PeerRequest<Answer: DeserializeOwned>,
    {
        let call = |peer| async move { (peer, self.call(peer, request).await.ok()) };
        let calls = futures::stream::iter(peers).map(call);
        calls.buffer_unordered(CALLS_AT_ONCE).collect().await
    }

    /// Returns the current members, including this node.
    pub fn current(&self) -> Vec<MemberInfo> {
        let mut members = self.peers().map(|p| p.members()).unwrap_or_default();
        members.retain(|member| {
            use MemberState::{Alive, Unreachable, Us};
            matches!(member.state, Us | Alive | Unreachable)
        });
        members
    }

    /// Returns the current members except this node.
    pub fn others(&self) -> Vec<MemberInfo> {
        let mut members = self.current();
        members.retain(|member| member.state != MemberState::Us);
        members
    }

    /// Returns the members that this node can reach now.
    pub fn connected(&self) -> Vec<NodeId> {
        let connected = self.peers().map(|p| p.connected()).unwrap_or_default();
        connected.into_iter().map(|(node, _)| node).collect()
    }

    /// Returns a member's name, or the short id of an unknown node.
    pub fn name_of(&self, node: NodeId) -> String {
        let found = self.peers().and_then(|p| {
            let all = p.members().into_iter();
            all.into_iter().find(|m| m.node == node).map(|m| m.name)
        });
        found.unwrap_or_else(|| node.short())
    }

    /// Returns the word that selects a member in a suggested command; see [`member_argument`].
    pub fn argument_for(&self, node: NodeId) -> String {
        let members = self.current();
        member_argument(
            node,
            members
                .iter()
                .map(|member| (member.node, member.name.as_str())),
        )
    }

    /// Returns a map from node id to node name.
    pub fn names(&self) -> BTreeMap<String, String> {
        let all = self.peers().map(|p| p.members()).unwrap_or_default();
        all.into_iter()
            .filter(|m| !m.name.is_empty())
            .map(|m| (m.node.to_string(), m.name))
            .collect()
    }

    /// Returns whether a member may change the cell's content.
    pub fn may_write(&self, peer: NodeId) -> bool {
        self.peers().is_some_and(|peers| peers.may_write(peer))
    }

    /// Returns whether a member may change the membership and the settings.
    pub fn may_administer(&self, peer: NodeId) -> bool {
        self.peers().is_some_and(|peers| peers.may_administer(peer))
    }

    /// Fails unless the other members accept settings from this node.
    pub fn require_administrator(&self) -> CommandResult<()> {
        self.require_writer()?;
        Ok(self.require_peers()?.require_administrator()?)
    }

    /// Fails on the node of a named cell, for a way in that is no ticket.
    pub(crate) fn refuse_if_named(&self) -> CommandResult<()> {
        if !named_cells::is_named(&self.options.state) {
            return Ok(());
        }
        Err(
            CommandError::refused("a named cell admits machines only by ticket")
                .hint("`cellfs invite` prints one"),
        )
    }

    /// Fails on a writer. It is for changes that the other members cannot tell from ordinary writes.
    pub fn refuse_if_writer(&self) -> CommandResult<()> {
        match self.peers() {
            Some(peers) if peers.may_write(self.id()) => Ok(peers.require_administrator()?),
            _ => Ok(()),
        }
    }

    /// Returns whose purges count.
    pub fn list_purge_authors(&self) -> PurgeAuthors {
        let mut authors = PurgeAuthors::default();
        let standings = self
            .peers()
            .map(|peers| peers.standings())
            .unwrap_or_default();
        let has_forgotten = standings
            .values()
            .any(|standing| KnownActs::of(standing).is_some());
        let mut names = if has_forgotten {
            self.names()
        } else {
            BTreeMap::new()
        };
        for (node, standing) in standings {
            if let Some(known) = KnownActs::of(&standing) {
                authors.forgotten.insert(node, known.purges);
            } else {
                authors
                    .trusted
                    .insert(node, names.remove(&node.to_string()).unwrap_or_default());
            }
        }
        authors
    }

    /// Fails on a read-only member.
    pub fn refuse_if_read_only(&self) -> CommandResult<()> {
        if self.is_read_only {
            Err(PeersError::ReadOnlyMember.into())
        } else {
            Ok(())
        }
    }

    /// Fails unless the other members accept changes from this node.
    pub fn require_writer(&self) -> CommandResult<()> {
        self.refuse_if_read_only()?;
        let peers = self.require_peers()?;
        if peers.may_write(self.id()) && !peers.is_refused_as_forgotten() {
            return Ok(());
        }
        Err(
            CommandError::refused("this node is no longer a member of the cell")
                .hint("run the command on a member"),
        )
    }

    /// Returns the free and the total bytes of the disk that takes the content of large files. Blocking.
    pub fn measure_disk(&self) -> io::Result<disk_space::DiskMeasurement> {
        let second = self
            .options
            .state
            .join(cellfs_volume::large::content_dir::LINK);
        disk_space::measure(&second).or_else(|_| disk_space::measure(&self.options.state))
    }

    /// See [`PeerNetwork::gathering_time`].
    pub fn gathering_time(&self) -> Duration {
        self.peers()
            .map(|peers| peers.gathering_time())
            .unwrap_or_default()
    }

    /// Returns whether this node has a link to another node.
    pub fn has_connected_peers(&self) -> bool {
        self.peers()
            .is_some_and(|peers| !peers.connected().is_empty())
    }
}

/// Finds a member by id, id prefix or name.
pub fn find_member(p: &PeerNetwork, text: &str) -> CommandResult<NodeId> {
    let mut all = p.members();
    // A machine that rejoined with a new key shares its name with its former entry.
    let is_former = |m: &MemberInfo| m.state == MemberState::Forgotten;
    if all.iter().any(|m| m.name == text && !is_former(m)) {
        all.retain(|m| !is_former(m));
    }

    let hits: Vec<NodeId> = all
        .iter()
        .filter(|m| selects_member(text, m.node, &m.name))
        .map(|m| m.node)
        .collect();
    match hits.as_slice() {
        [one] => Ok(*one),
        [] => {
            Err(CommandError::failed(format!("no member is called {text}"))
                .hint("cellfs node list"))
        }
        _ => Err(
            CommandError::failed(format!("several members match {text}"))
                .hint("give more of the node's id: cellfs node list"),
        ),
    }
}

/// Returns whether a command's argument selects the member with this id and name.
fn selects_member(text: &str, node: NodeId, name: &str) -> bool {
    name == text || (text.len() >= 4 && node.to_string().starts_with(text))
}

/// Returns the name of `node` if that name selects no other of the `members`, and otherwise the
/// short id.
pub fn member_argument<'a>(
    node: NodeId,
    members: impl Iterator<Item = (NodeId, &'a str)>,
) -> String {
    let (own, others): (Vec<_>, Vec<_>) = members.partition(|(id, _)| *id == node);
    let is_shared = |text| {
        others
            .iter()
            .any(|(id, name)| selects_member(text, *id, name))
    };
    match own[..] {
        [(_, name)] if !name.is_empty() && !is_shared(name) => name.to_owned(),
        _ => node.short(),
    }
}
