//! The single live connection to each member: dialling, the handshake, and the session.

pub(crate) mod authorize;
pub(crate) mod bulk_dial;
pub(crate) mod bulk_serve;
pub(crate) mod demand;
pub(crate) mod dial;
pub(crate) mod hello;
pub(crate) mod link;
pub(crate) mod session;
