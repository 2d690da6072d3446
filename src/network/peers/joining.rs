//! How a node becomes a member: tickets, pairing codes, and both sides of the join protocol.

pub(crate) mod admit;
pub(crate) mod grant;
pub(crate) mod invites;
pub(crate) mod join;
pub(crate) mod nodeinfo;
pub(crate) mod pending;
pub(crate) mod redemption;
pub(crate) mod ticket;
pub(crate) mod ticket_list;
pub(crate) mod verifier;
pub(crate) mod verifier_sync;
