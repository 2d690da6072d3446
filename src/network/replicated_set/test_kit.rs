//! A helper with which tests pin the bytes of an offer.

#![expect(clippy::unwrap_used, reason = "only tests call these helpers")]

use std::collections::HashSet;
use std::hash::Hash;

use futures::executor::block_on;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::OfferFormat;

/// Asserts the frames, each without its length, in which a receiver with one id gets one item.
#[track_caller]
pub fn assert_offer_bytes<Id, Item>(
    format: OfferFormat,
    id: Id,
    ids_frame: &[u8],
    items_frame: &[u8],
) where
    Id: Eq + Hash + Serialize + DeserializeOwned,
    Item: Serialize + DeserializeOwned,
{
    let framed = |body: &[u8]| [&u32::try_from(body.len()).unwrap().to_le_bytes(), body].concat();
    let back = [framed(ids_frame), framed(&[1])].concat();
    let forth = framed(items_frame);
    let mut answered = Vec::new();
    let mut sent = Vec::new();
    let mut stored = Vec::<Item>::new();
    let receive = format.receive(&mut answered, &forth[..], Some(vec![&id]), |items| {
        stored = items;
        async { true }
    });
    block_on(receive).unwrap();
    assert_eq!((answered, stored.len()), (back.clone(), 1));
    let send = format.send(&mut sent, &back[..], |ids: &HashSet<Id>| {
        assert!(ids.len() == 1 && ids.contains(&id));
        stored
    });
    assert!(block_on(send).unwrap());
    assert_eq!(sent, forth);
}
