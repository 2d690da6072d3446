//! Finds nodes on the local network by multicast DNS.
//!
//! A node announces a name that is new at each start: a random number, and a hash of that number with the node's
//! certificate. Only members know the certificate, so to everyone else the whole name is random.
//!
//! Invariant: an announcement only adds addresses to dial. Tasks: one job, and the thread of the library.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::id::NodeId;
use cellfs_base::jobs;
use cellfs_base::sync::lock;
use data_encoding::HEXLOWER;
use mdns_sd::{
    IfKind, IfPredicate, Receiver, ResolvedService, ServiceDaemon, ServiceEvent, ServiceInfo,
};
use tokio::time::{sleep, timeout};

use crate::peers::core::PeerContext;
use crate::peers::membership::cell::sanitize_name;
use crate::peers::membership::key::random;
use crate::peers::membership::membership_log::MembershipLog;
use crate::peers::membership::statement::StatementId;

const SERVICE_TYPE: &str = "_cellfs._udp.local.";
/// Addresses are announced when they change, so every node need not ask for them every two minutes.
const RECORD_LIFETIME_S: u32 = 4500;
const RETRY_PAUSE: Duration = Duration::from_secs(60);
/// The most announcements that one search takes.
const FOUND_MAX: usize = 1024;
/// The most addresses that are taken from one announcement.
pub(crate) const ANNOUNCED_ADDRS_MAX: usize = 32;

type Nonce = [u8; 8];

pub(crate) fn make_name(nonce: Nonce, certificate: &StatementId) -> String {
    let proof = blake3::derive_key(
        "cellfs 2026 local name",
        &[&nonce[..], certificate].concat(),
    );
    HEXLOWER.encode(&[&nonce, &proof[..8]].concat())
}

/// Returns the member that has announced a name.
pub(crate) fn recognize(name: &str, log: &MembershipLog) -> Option<NodeId> {
    let nonce = *HEXLOWER.decode(name.as_bytes()).ok()?.first_chunk()?;
    log.members().find(|member| {
        log.certificates_of(*member)
            .iter()
            .any(|certificate| make_name(nonce, certificate) == name)
    })
}

/// Returns whether an address leads to another machine without the name of an interface.
fn is_usable(ip: &IpAddr) -> bool {
    match ip {
        IpAddr::V6(ip) if ip.is_unicast_link_local() => false,
        _ => !(ip.is_loopback() || ip.is_unspecified() || ip.is_multicast()),
    }
}

/// Returns the usable addresses of an announcement, IPv4 first.
pub(crate) fn list_addrs(service: &ResolvedService) -> Vec<SocketAddr> {
    let ips = service
        .addresses
        .iter()
        .map(mdns_sd::ScopedIp::to_ip_addr)
        .filter(is_usable);
    let mut addrs: Vec<_> = ips.map(|ip| SocketAddr::new(ip, service.port)).collect();
    addrs.sort();
    addrs.dedup();
    addrs.truncate(ANNOUNCED_ADDRS_MAX);
    addrs
}

/// The library's thread, which ends when the value is dropped.
struct MdnsSession {
    daemon: ServiceDaemon,
    events: Receiver<ServiceEvent>,
}

impl MdnsSession {
    /// Starts to search on the interfaces that the address `listen` stands for.
    fn start(listen: IpAddr) -> mdns_sd::Result<Self> {
        let daemon = ServiceDaemon::new()?;
        // The library stops asking once it has any address of a node, so no node may announce a useless one.
        let is_unused =
            move |ip: IpAddr| !is_usable(&ip) || !(listen.is_unspecified() || ip == listen);
        daemon.disable_interface(IfKind::Predicate(IfPredicate::new(move |interface| {
            is_unused(interface.ip())
        })))?;
        let events = daemon.browse(SERVICE_TYPE)?;
        Ok(Self { daemon, events })
    }

    /// Waits for a new or changed announcement.
    async fn next(&self) -> Option<Box<ResolvedService>> {
        loop {
            if let ServiceEvent::ServiceResolved(service) = self.events.recv_async().await.ok()? {
                return Some(service);
            }
        }
    }
}

impl Drop for MdnsSession {
    fn drop(&mut self) {
        let _may_have_ended = self.daemon.shutdown();
    }
}

fn announce(core: &PeerContext) -> anyhow::Result<MdnsSession> {
    let listen = core.transport.local_addr();
    let certificates = core.with_log(|log| log.certificates_of(core.me));
    let certificate = certificates
        .first()
        .ok_or_else(|| anyhow::anyhow!("the node is no member"))?;
    let name = make_name(random()?, certificate);
    let host = format!("{name}.local.");
    let port = listen.port();
    let public = [
        ("cell", core.cell.short()),
        ("name", sanitize_name(&core.config.name, core.me)),
    ];
    let public = if core.config.reach.is_discoverable {
        &public[..]
    } else {
        &[]
    };
    let mut service = if listen.ip().is_unspecified() {
        ServiceInfo::new(SERVICE_TYPE, &name, &host, (), port, public)?.enable_addr_auto()
    } else {
        ServiceInfo::new(SERVICE_TYPE, &name, &host, listen.ip(), port, public)?
    };
    service.set_host_ttl(RECORD_LIFETIME_S)?;
    service.set_requires_probe(false);
    let session = MdnsSession::start(listen.ip())?;
    session.daemon.register(service)?;
    Ok(session)
}

/// Announces this node and notes where the members are, until shutdown.
pub(crate) async fn run(core: Arc<PeerContext>) {
    let follow = async {
        loop {
            let started = async { announce(&core) };
            if let Some(session) = jobs::try_round("cannot search the local network", started).await
            {
                while let Some(service) = session.next().await {
                    note_member(&core, &service);
                    jobs::note_run();
                }
            }
            sleep(RETRY_PAUSE).await;
        }
    };
    core.until_stopped(follow).await;
}

fn note_member(core: &PeerContext, service: &ResolvedService) {
    let name = service.fullname.split('.').next().unwrap_or_default();
    let member = core.with_log(|log| recognize(name, log));
    if let Some(member) = member.filter(|member| *member != core.me) {
        let addrs = list_addrs(service);
        if lock(&core.nearby).insert(member, addrs.clone()) != Some(addrs) {
            core.notify_changed();
        }
    }
}

/// A cell that accepts discovery, by its own unproved word.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NearbyCell {
    /// The start of the cell's id.
    pub id: String,
    /// The names of the members that answer, each with its addresses. Neither list is empty.
    pub members: Vec<(String, Vec<SocketAddr>)>,
}

/// Searches for some time on the interfaces that the address `listen` stands for.
///
/// # Errors
/// The message says why the machine cannot search.
pub async fn find_nearby_cells(listen: IpAddr, time: Duration) -> Result<Vec<NearbyCell>, String> {
    let session = MdnsSession::start(listen).map_err(|error| error.to_string())?;
    let mut found = BTreeMap::new();
    let gather = async {
        while let Some(service) = session.next().await.filter(|_| found.len() < FOUND_MAX) {
            found.insert(service.fullname.clone(), service);
        }
    };
    let _ends_by_the_time = timeout(time, gather).await;
    let mut cells = BTreeMap::<String, Vec<_>>::new();
    for service in found.values() {
        let read = |key| {
            Some(sanitize_name(
                service.get_property_val_str(key)?,
                NodeId([0; 32]),
            ))
        };
        let addrs = list_addrs(service);
        if let (Some(cell), Some(name)) = (read("cell"), read("name"))
            && !addrs.is_empty()
        {
            cells.entry(cell).or_default().push((name, addrs));
        }
    }
    cells.values_mut().for_each(|members| members.sort());
    Ok(cells
        .into_iter()
        .map(|(id, members)| NearbyCell { id, members })
        .collect())
}
