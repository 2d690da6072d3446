//! Pins the words of the states in reports. Scripts and the programs of other releases read them.

use std::fmt::{Debug, Display};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::copies::reports::LayoutNodeState;
use crate::members::commands::MembershipState;
use crate::members::tickets::ListedTicketState;
use crate::mirrors::commands::MirrorState;
use crate::replication::reports::PeerState;
use crate::retention::reports::{PurgeState, UnlistedVersionState};
use crate::tokens::commands::TokenState;

/// A word that no state of this release has.
const LATER_WORD: &str = "dozing";

/// Checks that each state is printed, written and read exactly as its word would be.
fn assert_words<S>(states: &[(S, &str)])
where
    S: Debug + Display + PartialEq + Serialize + DeserializeOwned,
{
    for (state, word) in states {
        assert_eq!(state.to_string(), *word);

        let json = format!("\"{word}\"");
        assert_eq!(serde_json::to_string(state).unwrap(), json);
        assert_eq!(serde_json::from_str::<S>(&json).unwrap(), *state);

        let bytes = postcard::to_vec(word).unwrap();
        assert_eq!(postcard::to_vec(state).unwrap(), bytes);
        assert_eq!(postcard::from_bytes::<S>(&bytes).unwrap(), *state);
    }
}

#[test]
fn the_states_of_a_member_keep_their_words() {
    assert_words(&[
        (MembershipState::Member, "member"),
        (MembershipState::Pending, "pending"),
        (MembershipState::Left, "left"),
        (MembershipState::Forgotten, "forgotten"),
        (MembershipState::Unknown(LATER_WORD.to_owned()), LATER_WORD),
    ]);
}

#[test]
fn the_states_of_a_ticket_keep_their_words() {
    assert_words(&[
        (ListedTicketState::Open, "open"),
        (ListedTicketState::Used, "used"),
        (ListedTicketState::Expired, "expired"),
        (ListedTicketState::Revoked, "revoked"),
        (
            ListedTicketState::Unknown(LATER_WORD.to_owned()),
            LATER_WORD,
        ),
    ]);
}

#[test]
fn the_states_of_a_token_keep_their_words() {
    assert_words(&[
        (TokenState::Valid, "valid"),
        (TokenState::Expired, "expired"),
        (TokenState::Revoked, "revoked"),
        (TokenState::Void, "void"),
        (TokenState::Unknown(LATER_WORD.to_owned()), LATER_WORD),
    ]);
}

#[test]
fn the_states_of_a_mirror_keep_their_words() {
    assert_words(&[
        (MirrorState::Waiting, "waiting"),
        (MirrorState::Ok, "ok"),
        (MirrorState::Incomplete, "incomplete"),
        (MirrorState::Failing, "failing"),
        (MirrorState::Unknown(LATER_WORD.to_owned()), LATER_WORD),
    ]);
}

#[test]
fn the_states_of_a_node_of_the_layout_keep_their_words() {
    assert_words(&[
        (LayoutNodeState::Active, "active"),
        (LayoutNodeState::Draining, "draining"),
        (LayoutNodeState::Full, "full"),
        (LayoutNodeState::Away, "away"),
        (LayoutNodeState::Lost, "lost"),
        (LayoutNodeState::ReadOnly, "read-only"),
        (LayoutNodeState::Unknown(LATER_WORD.to_owned()), LATER_WORD),
    ]);
}

#[test]
fn the_states_of_a_peer_keep_their_words() {
    assert_words(&[
        (PeerState::Connected, "connected"),
        (PeerState::Alive, "alive"),
        (PeerState::Unreachable, "unreachable"),
        (PeerState::Left, "left"),
        (PeerState::Forgotten, "forgotten"),
        (PeerState::Unknown(LATER_WORD.to_owned()), LATER_WORD),
    ]);
}

#[test]
fn the_states_of_an_unlisted_version_keep_their_words() {
    assert_words(&[
        (UnlistedVersionState::Held, "held"),
        (UnlistedVersionState::Accepted, "accepted"),
        (UnlistedVersionState::Removed, "removed"),
        (
            UnlistedVersionState::Unknown(LATER_WORD.to_owned()),
            LATER_WORD,
        ),
    ]);
}

#[test]
fn the_states_of_a_purge_keep_their_words() {
    assert_words(&[
        (PurgeState::Done, "done"),
        (PurgeState::Working, "working"),
        (PurgeState::InUse, "in-use"),
        (PurgeState::Held, "held"),
        (PurgeState::Void, "void"),
        (PurgeState::Away, "away"),
        (PurgeState::Unknown(LATER_WORD.to_owned()), LATER_WORD),
    ]);
}

#[test]
fn an_unknown_state_is_neither_healthy_nor_over() {
    let peer = PeerState::from(LATER_WORD);
    assert!(peer.is_unknown());
    assert!(!peer.is_up());
    assert!(!peer.has_departed());
    assert!(!MirrorState::from(LATER_WORD).is_working());
    assert!(!ListedTicketState::from(LATER_WORD).has_ended());
}
