//! Finds the nodes that have admitted themselves with the cell's secret.
//!
//! Such a node is in no log before its first connection, so only the hosts of `--join` lead to it.
//! A name can stand for several nodes, and for other nodes at another time.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Mutex;

use cellfs_base::backoff::Backoff;
use cellfs_base::fan_out::FanOut;
use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;
use cellfs_network::peers::{PeerNetwork, PeerRefusal, PeersError};
use tokio::net::lookup_host;
use tokio::time::sleep;

use super::reconnect::{ContactAddress, contact};

/// The pauses between rounds.
const ROUNDS: Backoff = Backoff::from_millis(500, 10_000);
const ADDRESSES_MAX: usize = 256;

/// Why members refuse a node that has admitted itself too late.
pub(super) const REPLACED_SECRET: &str =
    "the cell does not accept this node, which has joined with a secret that was already replaced";

/// What was wrong at the hosts of `--join` in the last round.
#[derive(Default)]
pub(super) struct HostWarnings {
    by_host: Mutex<BTreeMap<String, String>>,
    /// The hosts at which a node of the cell has answered, be it this node itself.
    answered: Mutex<BTreeSet<String>>,
}

impl HostWarnings {
    fn set(&self, host: &str, warning: Option<String>) {
        let Some(warning) = warning else {
            return drop(lock(&self.by_host).remove(host));
        };
        if lock(&self.by_host)
            .insert(host.to_owned(), warning.clone())
            .as_ref()
            != Some(&warning)
        {
            tracing::warn!("{warning}");
        }
    }

    pub(super) fn has_answered(&self, host: &str) -> bool {
        lock(&self.answered).contains(host)
    }

    pub(super) fn list(&self) -> Vec<String> {
        lock(&self.by_host).values().cloned().collect()
    }

    pub(super) fn clear(&self) {
        lock(&self.by_host).clear();
    }
}

/// Contacts each address of `host` at which no connected node is known. Never returns.
pub(super) async fn seek_members(peers: &PeerNetwork, host: &str, warnings: &HostWarnings) {
    let mut pause = ROUNDS.first;
    let mut known = HashMap::<SocketAddr, NodeId>::new();
    loop {
        sleep(pause).await;
        pause = ROUNDS.next(pause);
        if peers.is_paused() {
            continue;
        }
        let found = lookup_host(host).await.into_iter().flatten();
        let mut addresses: Vec<_> = found.take(ADDRESSES_MAX).collect();
        let connected = peers.connected();
        known.retain(|address, node| {
            let is_here = *node == peers.node() || connected.iter().any(|(peer, _)| *peer == *node);
            is_here && addresses.contains(address)
        });
        addresses.retain(|address| !known.contains_key(address));
        let attempts = FanOut::new(addresses, |address| async move {
            contact(peers, &ContactAddress::Host(address.to_string())).await
        });
        let mut warning = None;
        for (address, found) in attempts.all().await {
            match found {
                Ok(node) => _ = known.insert(address, node),
                Err(PeersError::Refused(PeerRefusal::OtherCell)) => {
                    warning = Some(format!(
                        "the node at {host} has another secret, or belongs to a cell without one"
                    ));
                }
                Err(PeersError::Refused(PeerRefusal::VoidCertificate)) => {
                    warning = Some(format!("at {host}, {REPLACED_SECRET}"));
                }
                Err(error) => tracing::debug!(%error, "no member at {address}"),
            }
        }
        if !known.is_empty() {
            lock(&warnings.answered).insert(host.to_owned());
        }
        // Once the node knows other members, it warns of their absence.
        if warning.is_none() && known.is_empty() && peers.members().len() <= 1 {
            warning = Some(format!(
                "{host} does not answer, and this node has met no other member, so it may lack the cell's files"
            ));
        }
        warnings.set(host, warning);
    }
}
