//! Encrypted connections and their streams, over QUIC or TCP.

pub(crate) mod black_hole;
pub(crate) mod bulk_connections;
pub(crate) mod congestion;
pub(crate) mod handshake_permits;
pub(crate) mod http_proxy;
pub(crate) mod silence;
pub(crate) mod streams;
pub(crate) mod throttle;
pub(crate) mod transport;
pub(crate) mod tunnel;
pub(crate) mod usage;
