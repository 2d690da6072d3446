//! A set that every member holds in full: the membership log, the ticket verifiers, the cell's settings.
//!
//! Each member gossips a digest of its copy. If two digests differ, one member lists the ids of its items, and the
//! other member sends the missing items. The set itself decides which items count, and what the items mean.
//!
//! - [`ReplicatedSet`] compares two copies.
//! - `schedule` decides when a member gets an *offer*, which is one such exchange.
//! - [`OfferFormat`] carries an offer over a stream.
//! - [`SetReplica`] joins the three parts on a node, and `PeerNetwork::replicate_set` runs the replica.
//!
//! Invariant: members with equal digests exchange nothing while their link lasts.

pub(crate) mod schedule;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::hash::Hash;
use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

pub use self::schedule::{OfferOutcome, OfferPace};
use cellfs_base::id::NodeId;

use crate::frame;

/// One member's copy of a set.
pub trait ReplicatedSet {
    /// A short name of an item.
    type Id: Eq + Hash;
    /// An element of the set.
    type Item: Clone;

    /// Lists all items with their ids.
    fn items(&self) -> impl Iterator<Item = (Self::Id, &Self::Item)>;

    /// Returns a short text that is equal for equal sets.
    fn gossiped_digest(&self) -> String;

    /// Lists the items compactly, for [`Self::missing_from`] on another member.
    fn ids(&self) -> Vec<Self::Id> {
        self.items().map(|(id, _)| id).collect()
    }

    /// Returns the items that a member with these ids lacks.
    fn missing_from(&self, ids: &HashSet<Self::Id>) -> Vec<Self::Item> {
        let missing = self.items().filter(|(id, _)| !ids.contains(id));
        missing.map(|(_, item)| item.clone()).collect()
    }
}

/// A running node's side of a replicated set.
pub trait SetReplica: Sync {
    /// The gossip key of the digest.
    const GOSSIP_KEY: &'static str;
    /// The timing of this set's offers.
    const PACE: OfferPace;

    /// Returns [`ReplicatedSet::gossiped_digest`] of the node's copy.
    fn digest(&self) -> String;

    /// Returns whether a new link gets an offer regardless of the member's gossip. The gossiped digest may date from
    /// before the member's restart.
    fn offers_to_new_links(&self) -> bool;

    /// Offers a peer the items that the peer lacks.
    fn offer(&self, peer: NodeId) -> impl Future<Output = OfferOutcome> + Send;

    /// Waits for a change of the copy. The network needs no such signal for the network's own sets.
    fn changed(&self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }
}

/// An offer in three frames: the receiver's ids, the missing items, and whether all items are stored. A receiver that
/// is sure to lack nothing ends the offer with `None` in place of the ids.
#[derive(Clone, Copy, Debug)]
pub struct OfferFormat {
    /// The prefix of the frame with the items.
    pub items_prefix: &'static [u8],
    /// The size of the largest frame that is accepted.
    pub frame_bytes_max: usize,
}

impl OfferFormat {
    /// Sends the items that `select` returns for the receiver's ids. Returns whether the receiver has stored the items.
    pub async fn send<Id: Eq + Hash + DeserializeOwned, Item: Serialize>(
        self,
        mut to: impl AsyncWrite + Unpin,
        mut from: impl AsyncRead + Unpin,
        select: impl FnOnce(&HashSet<Id>) -> Vec<Item>,
    ) -> io::Result<bool> {
        let ids: Option<HashSet<Id>> = frame::read(&mut from, &[], self.frame_bytes_max).await?;
        let Some(ids) = ids else {
            return to.shutdown().await.map(|()| true);
        };
        frame::write(&mut to, self.items_prefix, &select(&ids)).await?;
        to.shutdown().await?;
        frame::read(&mut from, &[], 1).await
    }

    /// Serves the other end of [`Self::send`]. `store` returns whether all items are stored.
    pub async fn receive<Item: DeserializeOwned, F: Future<Output = bool>>(
        self,
        mut to: impl AsyncWrite + Unpin,
        mut from: impl AsyncRead + Unpin,
        ids: Option<Vec<impl Serialize>>,
        store: impl FnOnce(Vec<Item>) -> F,
    ) -> io::Result<()> {
        frame::write(&mut to, &[], &ids).await?;
        if ids.is_some() {
            let items = frame::read(&mut from, self.items_prefix, self.frame_bytes_max).await?;
            frame::write(&mut to, &[], &store(items).await).await?;
        }
        to.shutdown().await
    }
}

#[cfg(any(test, feature = "test-kit"))]
mod test_kit;
#[cfg(any(test, feature = "test-kit"))]
pub use self::test_kit::assert_offer_bytes;
