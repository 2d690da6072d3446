//! Every timeout of the traffic between nodes.
//!
//! A timeout limits silence, never duration: `peers::limit_silence` starts it again with each byte,
//! and adds round trips of the link. The exceptions are the handshakes, which a stranger must not
//! prolong, the lookups for a git-lfs client, which has a deadline of its own, and the deadlines that
//! users give: `--timeout`, `?timeout=` and `--join-timeout`.

use std::time::Duration;

/// The longest round trip that nodes allow for.
pub const ROUND_TRIP_MAX: Duration = Duration::from_secs(10);

/// An answer for which a user waits, and without which the node can go on.
pub const PROMPT_ANSWER: Duration = Duration::from_secs(2);
/// A member's word that it has stored a setting or a ticket, or has made a commit for git clients.
pub const CONFIRMATION: Duration = Duration::from_secs(3);
/// A question that a member answers from its memory.
pub const INQUIRY: Duration = Duration::from_secs(5);
/// The question whether a member has some content.
pub const CONTENT_QUERY: Duration = Duration::from_secs(9);
/// Any other request, message or answer.
pub const REQUEST: Duration = Duration::from_secs(10);
/// A transfer of commits or content, and a question with a heartbeat.
pub const TRANSFER: Duration = Duration::from_secs(20);
/// The answer to a ticket, which the member may have to pass on to the ticket's issuer.
pub const JOIN_ANSWER: Duration = Duration::from_secs(20);
/// A member with outstanding requests for chunks. Other members then get the requests.
pub const CHUNK_SOURCE: Duration = Duration::from_secs(8);
/// A program's read of content that has yet to arrive.
pub const READ: Duration = Duration::from_secs(30);
/// A read of expired content, which a member has only in rare cases.
pub const EXPIRED_READ: Duration = Duration::from_secs(3);
/// The members that take the content of a node that drains or leaves.
pub const HANDOVER: Duration = Duration::from_secs(30);
/// A question for which the member reads its history.
pub const HISTORY_INQUIRY: Duration = Duration::from_secs(60);
/// The exchange of all settings of the cell.
pub const SETTINGS_EXCHANGE: Duration = Duration::from_secs(120);
/// A member that lists the git objects to send.
pub const ENUMERATION: Duration = Duration::from_secs(600);
/// A member that reads its copy of a file before it promises to keep the copy.
pub const PROMISE: Duration = Duration::from_secs(600);
/// A member that stores a write and syncs its disk. The deadline of the writer is usually shorter.
pub const DURABILITY: Duration = Duration::from_secs(600);
/// A connection on which no packet arrives. QUIC allows at least three round trips.
pub const CONNECTION: Duration = Duration::from_secs(8);

/// The confirmations of closed connections, when the node stops.
pub const CLOSE: Duration = Duration::from_secs(2);

/// An ordinary dial. It is short, so that a new dial finds the end of an outage soon.
pub const DIAL: Duration = Duration::from_secs(3);
/// A dial or a TLS handshake over the slowest link. A tunnel needs four round trips.
pub const SLOW_HANDSHAKE: Duration = Duration::from_secs(48);
/// The proof of membership, besides its round trips.
pub const HELLO: Duration = Duration::from_secs(5);
/// The dial of a bulk connection, which only a nearby member gets.
pub const BULK_DIAL: Duration = Duration::from_secs(2);
/// The other end of [`BULK_DIAL`].
pub const BULK_HANDSHAKE: Duration = Duration::from_secs(10);

/// Adds to a limit the round trips that an exchange needs when a packet is lost.
#[must_use]
pub fn with_round_trips(limit: Duration, round_trip: Duration) -> Duration {
    limit + 4 * round_trip.min(ROUND_TRIP_MAX)
}

/// Returns the timeout for the dials of a join's attempt. Every second attempt waits longer.
#[must_use]
pub fn join_dial(attempt: u32) -> Duration {
    match attempt % 2 {
        0 => DIAL,
        _ => (DIAL * (2 << (attempt / 2).min(8))).min(SLOW_HANDSHAKE),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dials_of_a_join_grow_and_alternate_with_short_ones() {
        let seconds =
            [0, 1, 2, 3, 4, 5, 7, 9, u32::MAX].map(|attempt| join_dial(attempt).as_secs());
        assert_eq!(seconds, [3, 6, 3, 12, 3, 24, 48, 48, 48]);
    }
}
