//! Finds a way to a member: on the local network, through a router, or over other members.

pub(crate) mod address_rank;
pub(crate) mod forwarding;
pub(crate) mod mesh;
pub(crate) mod nearby;
pub(crate) mod observed;
pub(crate) mod port_mapping;
pub(crate) mod route;
