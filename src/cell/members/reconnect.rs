//! Handles `--join` on a node that is already a member: the values are addresses of other members.
//!
//! The certificate admits the node, so no ticket is spent, and an expired ticket works too. A member must be able to
//! start offline, so unreachable addresses are retried by a background task. Only a refusal that waiting cannot cure
//! fails the command.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cellfs_base::backoff::Backoff;
use cellfs_base::cell_secret::CellSecret;
use cellfs_base::fan_out::FanOut;
use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;
use cellfs_base::tasks;
use cellfs_base::timeouts;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_network::peers::{
    MemberState, NodeAddr, PeerNetwork, PeerRefusal, PeersError, fetch_node_info,
};
use futures::future::{join, join_all};

use super::MemberService;
use super::host_names::KnownHostNames;
use super::join_target::JoinTarget;
use super::secret_lookalikes;
use super::seek::{REPLACED_SECRET, seek_members};

/// The pauses of the background task.
const RETRIES: Backoff = Backoff::from_secs(1, 10);
/// The pause grows further for a member that stays away. The member's regular dialler keeps trying too.
const ABSENT_PAUSE_MAX: Duration = Duration::from_secs(120);

/// One node to contact.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum ContactAddress {
    Node(NodeAddr),
    /// Resolved at each attempt, because the name may point to a new address.
    Host(String),
}

impl ContactAddress {
    fn remember(&self, names: &KnownHostNames) {
        if let Self::Host(host) = self {
            names.remember(host);
        }
    }
}

impl MemberService {
    fn host_names(&self) -> KnownHostNames {
        KnownHostNames::in_state(&self.options.state)
    }

    /// Keeps in contact with the hosts through which this node has just joined.
    pub fn follow_join_targets(&self) -> CommandResult<()> {
        let (targets, _reported_by_the_join) = JoinTarget::parse_all(&self.options.join);
        let mut addresses = contact_addresses(targets);
        addresses.retain(|address| matches!(address, ContactAddress::Host(_)));
        for address in &addresses {
            address.remember(&self.host_names());
        }
        self.retry_in_background(self.require_peers()?, addresses);
        Ok(())
    }

    /// Returns whether the node has admitted itself with a secret, and a host of `--join` has yet to answer.
    pub fn may_be_in_larger_cell(&self) -> bool {
        let (targets, _reported_by_the_join) = JoinTarget::parse_all(&self.options.join);
        let is_silent = |address: &ContactAddress| match address {
            ContactAddress::Host(host) => !self.host_warnings.has_answered(host),
            ContactAddress::Node(_) => false,
        };
        matches!(self.options.secret, Some(CellSecret::Chosen(_)))
            && contact_addresses(targets).iter().any(is_silent)
    }

    /// Contacts the members that `join` names, and returns notes for the user.
    pub async fn reconnect(&self, join: &[String]) -> CommandResult<Vec<String>> {
        let peers = self.require_peers()?;
        let (targets, failures) = JoinTarget::parse_all(join);
        if targets
            .iter()
            .filter_map(JoinTarget::ticket)
            .any(|t| t.cell != peers.cell())
        {
            return Err(self.other_cell_failure());
        }

        let mut notes: Vec<String> = failures.into_iter().map(|f| f.what).collect();
        let addresses = contact_addresses(targets);
        self.retry_in_background(peers, addresses.clone());
        let mut attempts = FanOut::new(&addresses, |address| contact(peers, address));
        let mut errors = Vec::new();
        let has_secret = self.options.secret.is_some();
        let standing = if has_secret || self.options.takes_new_identity {
            "this node is a member"
        } else {
            "this node is already a member"
        };
        while let Some((address, outcome)) = attempts.next().await {
            match outcome {
                Ok(node) if node == peers.node() => {}
                Ok(node) => {
                    address.remember(&self.host_names());
                    notes.push(format!("{standing}; connected to node {}", node.short()));
                    return Ok(notes);
                }
                Err(error) => errors.push(error),
            }
        }
        for error in errors {
            match error {
                // An old address in the configuration must not stop a node that has found its cell.
                PeersError::Refused(PeerRefusal::OtherCell)
                    if peers.connected().is_empty()
                        && (!has_secret || self.others().is_empty()) =>
                {
                    return Err(self.other_cell_failure());
                }
                PeersError::Refused(PeerRefusal::VoidCertificate) if has_secret => {
                    let cell = self.options.state.join("cell");
                    return Err(CommandError::refused(REPLACED_SECRET).hint(format!(
                        "remove {}, and start with the secret that `cellfs node secret replace` printed last; the files are kept",
                        cell.display()
                    )));
                }
                PeersError::Refused(
                    why @ (PeerRefusal::Forgotten
                    | PeerRefusal::VoidCertificate
                    | PeerRefusal::Left),
                ) => {
                    return Err(CommandError::refused(why).hint("repeat this command with --new-identity and a new ticket; the files are kept"));
                }
                _ => notes.push(format!("{standing} and retries in the background: {error}")),
            }
        }
        Ok(notes)
    }

    /// Warns in `cellfs status` about members that refuse this node, once for each reason.
    pub fn refusal_warnings(&self) -> Vec<String> {
        let mut by_reason: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (node, refusal) in self.peers().into_iter().flat_map(|peers| peers.refusals()) {
            let names = by_reason.entry(refusal.to_string()).or_default();
            names.push(self.name_of(node));
        }
        let describe = |(why, names): (String, Vec<String>)| match &names[..] {
            [name] => format!("node {name} refuses the connection: {why}"),
            _ => format!("nodes {} refuse the connection: {why}", names.join(", ")),
        };
        let refusals = by_reason.into_iter().map(describe);
        refusals.chain(self.describe_hosts()).collect()
    }

    /// Says what is wrong at the hosts of `--join`.
    fn describe_hosts(&self) -> Vec<String> {
        let mut warnings = self.host_warnings.list();
        if !warnings.is_empty() {
            warnings.extend(secret_lookalikes::describe(&self.options));
        }
        warnings
    }

    fn describe_new_start(&self) -> String {
        let cell = self.options.state.join("cell");
        format!(
            "correct the secret, and remove {} if it exists; the files are kept, and that cell then gets all of them with \
             their history. To keep them apart, start a further node with --state",
            cell.display()
        )
    }

    fn other_cell_failure(&self) -> CommandError {
        if self.options.secret.is_some() {
            let what =
                "the node that --join names has another secret, or belongs to a cell without one";
            return CommandError::refused(secret_lookalikes::explain(what, &self.options))
                .hint(self.describe_new_start());
        }
        CommandError::failed(format!(
            "--join names another cell than the one in {}",
            self.options.state.display()
        ))
        .hint("use another state directory with --state DIR. To move this node with its files and backups, first run \
             `cellfs node leave`, with --force if its cell is gone")
    }

    /// Replaces the background task, so that repeated commands do not add up.
    fn retry_in_background(&self, peers: &Arc<PeerNetwork>, addresses: Vec<ContactAddress>) {
        let peers = peers.clone();
        let stop = self.stop.child_token();
        let guard = stop.clone().drop_guard();
        *lock(&self.reconnecting) = Some(guard);
        let has_strangers = matches!(self.options.secret, Some(CellSecret::Chosen(_)));
        let warnings = self.host_warnings.clone();
        warnings.clear();
        let names = self.host_names();
        let remembered = names.read().into_iter().map(ContactAddress::Host);
        let remembered: Vec<_> = remembered
            .filter(|host| !addresses.contains(host))
            .collect();
        tasks::spawn(async move {
            let peers = &peers;
            let warnings = &warnings;
            let names = &names;
            let retries = addresses.iter().map(|address| async move {
                match address {
                    ContactAddress::Host(host) if has_strangers => {
                        seek_members(peers, host, warnings).await;
                    }
                    _ => keep_contact(peers, address, names).await,
                }
            });
            let earlier = remembered
                .iter()
                .map(|host| keep_contact(peers, host, names));
            let retries = join(join_all(retries), join_all(earlier));
            stop.run_until_cancelled(retries).await;
        });
    }
}

fn contact_addresses(targets: Vec<JoinTarget>) -> Vec<ContactAddress> {
    let mut addresses = Vec::new();
    for target in targets {
        match target {
            JoinTarget::Ticket(ticket) => {
                addresses.extend(ticket.nodes.into_iter().map(ContactAddress::Node));
            }
            JoinTarget::Host(host) => addresses.push(ContactAddress::Host(host)),
        }
    }
    addresses
}

/// Connects to the node at an address and returns the node's id, which can be this node's own id.
pub(super) async fn contact(
    peers: &PeerNetwork,
    address: &ContactAddress,
) -> Result<NodeId, PeersError> {
    let to = match address {
        ContactAddress::Node(to) => to.clone(),
        ContactAddress::Host(host) => {
            let found = fetch_node_info(host, peers.tcp_proxy(), timeouts::DIAL).await?;
            NodeAddr {
                node: found.node,
                addrs: found.addrs,
            }
        }
    };
    if to.node != peers.node() {
        peers.connect(&to).await?;
    }
    Ok(to.node)
}

/// Contacts an address whenever the member that may be there has no connection.
async fn keep_contact(peers: &PeerNetwork, address: &ContactAddress, names: &KnownHostNames) {
    let mut expected = match address {
        ContactAddress::Node(to) => Some(to.node).filter(|node| peers.is_member(*node)),
        ContactAddress::Host(_) => None,
    };
    let mut pause = RETRIES.first;
    let mut missing_since = None;
    loop {
        tokio::time::sleep(pause).await;
        pause = RETRIES.next(pause);
        let is_missing = match expected {
            Some(node) => {
                peers.is_member(node) && peers.connected().iter().all(|(n, _)| *n != node)
            }
            None => peers.members().iter().any(|m| {
                !m.connected && matches!(m.state, MemberState::Alive | MemberState::Unreachable)
            }),
        };
        missing_since = missing_since.filter(|_| is_missing);
        if is_missing && !peers.is_paused() {
            let missing_for = missing_since.get_or_insert_with(Instant::now).elapsed();
            pause = pause.max((missing_for / 10).min(ABSENT_PAUSE_MAX));
            match contact(peers, address).await {
                Ok(node) if node == peers.node() => return,
                Ok(node) => {
                    address.remember(names);
                    expected = Some(node);
                }
                Err(error) => tracing::debug!(%error, "an address of --join does not answer"),
            }
        }
    }
}
