//! Fuzzes what a node reads from the records of multicast DNS: a name, addresses, a port and a text.

use std::net::IpAddr;

use cellfs_base::id::NodeId;
use mdns_sd::{ScopedIp, ServiceInfo, TxtProperties};
use serde::{Deserialize, Serialize};

use super::handshake::{CELL, sample_addrs};
use crate::peers::membership::cell::sanitize_name;
use crate::peers::membership::statement::NODE_NAME_BYTES_MAX;
use crate::peers::routing::nearby::{ANNOUNCED_ADDRS_MAX, list_addrs, make_name, recognize};

/// The parts of an announcement that its sender chooses.
#[derive(Serialize, Deserialize)]
struct AnnouncedRecords {
    name: String,
    port: u16,
    ips: Vec<IpAddr>,
    /// The content of the TXT record.
    text: Vec<u8>,
}

fn make_founder_name() -> String {
    make_name([1; 8], &CELL.log.certificates_of(CELL.log.cell())[0])
}

/// Checks an announcement. Accepts the announcement of a member with a usable address.
pub fn check_service(bytes: &[u8]) -> bool {
    let Ok(records) = postcard::from_bytes::<AnnouncedRecords>(bytes) else {
        return false;
    };
    let properties: &[(&str, &str)] = &[];
    let service = ServiceInfo::new("_a._udp.local.", "a", "a.local.", (), 0, properties);
    let mut service = service.expect("a valid service").as_resolved_service();
    service.port = records.port;
    service.addresses = records.ips.into_iter().map(ScopedIp::from).collect();
    service.txt_properties = TxtProperties::from(records.text.as_slice());

    let addrs = list_addrs(&service);
    assert!(addrs.len() <= ANNOUNCED_ADDRS_MAX && addrs.is_sorted());
    assert!(addrs.iter().all(|addr| !addr.ip().is_loopback()));
    for key in ["cell", "name"] {
        let value = service.get_property_val_str(key).unwrap_or_default();
        let shown = sanitize_name(value, NodeId([0; 32]));
        assert!(shown.len() <= NODE_NAME_BYTES_MAX && !shown.contains(char::is_control));
    }
    let member = recognize(&records.name, &CELL.log);
    assert!(member.is_none_or(|member| CELL.log.is_member(member)));
    member.is_some() && !addrs.is_empty()
}

/// Returns the announcement of a member.
pub fn service_seeds() -> Vec<Vec<u8>> {
    let records = AnnouncedRecords {
        name: make_founder_name(),
        port: 7000,
        ips: sample_addrs().into_iter().map(|addr| addr.ip()).collect(),
        text: b"\x0dcell=01234567\x08name=one".to_vec(),
    };
    vec![postcard::to_vec(&records).expect("lists of known lengths")]
}
