//! Counts unauthenticated connections, so that one address cannot lock out all others.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex};

use cellfs_base::sync::lock;
use tokio::sync::OwnedSemaphorePermit;

/// Maximum number of unauthenticated connections per IP address.
const UNAUTHENTICATED_PER_ADDR_MAX: usize = 128;

/// The permit for an unauthenticated connection, released on drop.
pub(crate) type HandshakePermit = (AddressPermit, OwnedSemaphorePermit);

/// Counts unauthenticated connections per IP address, so a single address cannot take every permit.
#[derive(Debug, Default, Clone)]
pub(crate) struct AddressLimiter(Arc<Mutex<HashMap<IpAddr, usize>>>);

/// A connection counted against an IP address.
pub(crate) struct AddressPermit(AddressLimiter, IpAddr);

impl AddressLimiter {
    pub(crate) fn acquire(&self, ip: Option<IpAddr>) -> Option<AddressPermit> {
        let ip = ip.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        let mut per_address = lock(&self.0);
        let count = per_address.entry(ip).or_default();
        if *count >= UNAUTHENTICATED_PER_ADDR_MAX {
            return None;
        }
        *count += 1;
        Some(AddressPermit(self.clone(), ip))
    }
}

impl Drop for AddressPermit {
    fn drop(&mut self) {
        let mut per_address = lock(&self.0.0);
        if let Some(count) = per_address.get_mut(&self.1) {
            *count -= 1;
            if *count == 0 {
                per_address.remove(&self.1);
            }
        }
    }
}
