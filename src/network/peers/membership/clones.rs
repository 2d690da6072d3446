//! Notices two running machines with one key, as after cloning a disk.
//!
//! A connection from a later start replaces a link, so an earlier start that goes on calling belongs to a second
//! machine. The member that sees both refuses the earlier start, and gossips the two addresses.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;

use crate::peers::PeerNetwork;
use crate::peers::core::PeerContext;
use crate::peers::error::PeerRefusal;
use crate::peers::spreading::gossip::KEY_CLONES;

/// A machine that has not called for this long is taken to be off. It is several times the pause between two dials.
const FORGET_AFTER: Duration = Duration::from_secs(20);
/// The most clones that one node gossips.
const GOSSIPED_MAX: usize = 8;

/// The calls of an earlier start while the later start has a link.
#[derive(Debug)]
struct EarlierCaller {
    /// The serial of the link, and the bytes that it had received at the first call.
    link: u64,
    received: u64,
    last_call: Instant,
    /// The addresses of the two machines, once both are known to run.
    addrs: Option<String>,
}

/// The callers that may be clones.
#[derive(Debug, Default)]
pub(crate) struct CloneWatch(BTreeMap<NodeId, EarlierCaller>);

/// Two running machines with one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClonedIdentity {
    /// The key that both have.
    pub node: NodeId,
    /// The addresses of the machines, for display.
    pub addrs: String,
}

/// Refuses the handshake of the start `boot` of a member, if a later start is running too.
pub(crate) fn check_start(
    core: &PeerContext,
    node: NodeId,
    boot: u64,
    addr: Option<SocketAddr>,
) -> Result<(), PeerRefusal> {
    let Some(link) = core.link(node).filter(|link| boot < link.boot) else {
        return Ok(());
    };
    let received = link.traffic_bytes().received;
    let new_caller = || EarlierCaller {
        link: link.serial,
        received,
        last_call: Instant::now(),
        addrs: None,
    };

    let mut watch = lock(&core.clones);
    let caller = watch.0.entry(node).or_insert_with(new_caller);
    if caller.link != link.serial {
        *caller = new_caller();
    }
    caller.last_call = Instant::now();
    // After a restart with a clock that was set back, the link is a dead one and receives nothing.
    if received == caller.received {
        return Ok(());
    }

    let describe = |addr: Option<SocketAddr>| {
        addr.map_or_else(|| "an unknown address".to_owned(), |addr| addr.to_string())
    };
    caller.addrs = Some(format!(
        "{} and {}",
        describe(addr),
        describe(link.conn.addr())
    ));
    drop(watch);
    publish(core);
    Err(PeerRefusal::Cloned)
}

/// Gossips the clones that have called lately.
pub(crate) fn publish(core: &PeerContext) {
    let mut watch = lock(&core.clones);
    watch
        .0
        .retain(|_, caller| caller.last_call.elapsed() < FORGET_AFTER);
    let lines = watch
        .0
        .iter()
        .filter_map(|(node, caller)| Some(format!("{node} {}\n", caller.addrs.as_ref()?)));
    let text: String = lines.take(GOSSIPED_MAX).collect();
    drop(watch);
    core.gossip
        .set_own(KEY_CLONES, Some(text).filter(|text| !text.is_empty()));
}

impl PeerNetwork {
    /// Lists the members that this node, or a connected member, sees on two machines.
    #[must_use]
    pub fn list_clones(&self) -> Vec<ClonedIdentity> {
        let connected = self.connected().into_iter();
        let gossiped = connected.filter_map(|(node, _)| self.state_value(node, KEY_CLONES));
        let texts: Vec<String> = gossiped.chain(self.own_state(KEY_CLONES)).collect();

        let lines = texts
            .iter()
            .flat_map(|text| text.lines().take(GOSSIPED_MAX));
        let clones: BTreeMap<NodeId, String> = lines
            .filter_map(|line| {
                let (node, addrs) = line.split_once(' ')?;
                let printable = addrs.chars().filter(|character| !character.is_control());
                Some((node.parse().ok()?, printable.take(120).collect()))
            })
            .collect();
        let of_members = clones.into_iter().filter(|(node, _)| self.is_member(*node));
        of_members
            .map(|(node, addrs)| ClonedIdentity { node, addrs })
            .collect()
    }
}
