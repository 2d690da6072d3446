//! Pins the words of the states in reports. Scripts read them.

use std::fmt::{Debug, Display};

use cellfs_cell::members::commands::MembershipState;
use cellfs_cell::members::tickets::ListedTicketState;
use cellfs_cell::tokens::commands::TokenState;
use cellfs_content::reports::LayoutNodeState;
use cellfs_mirrors::commands::MirrorState;
use cellfs_replication::reports::PeerState;
use cellfs_retention::reports::{PurgeState, UnlistedVersionState};
use serde::Serialize;
use serde::de::DeserializeOwned;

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
    }
}

#[test]
fn the_states_of_a_member_keep_their_words() {
    assert_words(&[
        (MembershipState::Member, "member"),
        (MembershipState::Pending, "pending"),
        (MembershipState::Left, "left"),
        (MembershipState::Forgotten, "forgotten"),
    ]);
}

#[test]
fn the_states_of_a_ticket_keep_their_words() {
    assert_words(&[
        (ListedTicketState::Open, "open"),
        (ListedTicketState::Used, "used"),
        (ListedTicketState::Expired, "expired"),
        (ListedTicketState::Revoked, "revoked"),
    ]);
}

#[test]
fn the_states_of_a_token_keep_their_words() {
    assert_words(&[
        (TokenState::Valid, "valid"),
        (TokenState::Expired, "expired"),
        (TokenState::Revoked, "revoked"),
        (TokenState::Void, "void"),
    ]);
}

#[test]
fn the_states_of_a_mirror_keep_their_words() {
    assert_words(&[
        (MirrorState::Waiting, "waiting"),
        (MirrorState::Ok, "ok"),
        (MirrorState::Incomplete, "incomplete"),
        (MirrorState::Failing, "failing"),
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
    ]);
}

#[test]
fn the_states_of_an_unlisted_version_keep_their_words() {
    assert_words(&[
        (UnlistedVersionState::Held, "held"),
        (UnlistedVersionState::Accepted, "accepted"),
        (UnlistedVersionState::Removed, "removed"),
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
    ]);
}
