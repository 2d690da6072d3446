//! Collects a node's settings, checks them, and starts the node.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::time::{SystemTime, UNIX_EPOCH};

use tokio::time::timeout;

use crate::address::find_own_address;
use crate::config::GossipConfig;
use crate::error::GossipError;
use crate::limits::{self, NAME_BYTES_MAX};
use crate::node::GossipNode;
use crate::protocol::{MemberIdentity, ProtocolSetup};
use crate::seeds::SeedSource;
use crate::transport::{
    FRAME_BYTES_MAX, FRAME_BYTES_MIN, GossipTransport, SocketProtocols, SocketTransport,
};

/// The settings of a node. See [`GossipNode::builder`].
#[derive(Default)]
#[must_use]
pub struct NodeBuilder {
    name: Option<String>,
    group: String,
    secret: Vec<u8>,
    listen: Option<String>,
    advertise: Option<SocketAddr>,
    protocols: SocketProtocols,
    transport: Option<Box<dyn GossipTransport>>,
    seeds: SeedSource,
    state: BTreeMap<String, String>,
    config: GossipConfig,
    reproducible: Option<GossipStart>,
}

impl fmt::Debug for NodeBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The secret stays out of logs.
        let mut fields = f.debug_struct("NodeBuilder");
        let fields = fields.field("name", &self.name);
        fields.field("listen", &self.listen).finish_non_exhaustive()
    }
}

impl NodeBuilder {
    /// Sets the node's name, which must be unique in the group. The default is the node's address.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Sets the name of the group. Nodes of different groups ignore each other.
    pub fn group(mut self, group: impl Into<String>) -> Self {
        self.group = group.into();
        self
    }

    /// Admits only nodes with the same secret. Choose at least 16 random bytes. Without a secret,
    /// any program that reaches the port can join. A custom transport does not use the secret.
    pub fn secret(mut self, secret: impl AsRef<[u8]>) -> Self {
        self.secret = secret.as_ref().to_vec();
        self
    }

    /// Sets the `host:port` to listen on. Port 0 picks a free port. The default is `127.0.0.1:0`.
    pub fn listen(mut self, addr: impl ToString) -> Self {
        self.listen = Some(addr.to_string());
        self
    }

    /// Sets the address at which other nodes reach this node. Port 0 stands for the port that the
    /// node listens on. Without this call, a node on `0.0.0.0` takes the address from which the
    /// machine reaches a seed, or else an address of its interfaces, preferably a private address.
    pub fn advertise(mut self, addr: SocketAddr) -> Self {
        self.advertise = Some(addr);
        self
    }

    /// Chooses QUIC, TCP or both. The default tries QUIC first.
    pub fn protocols(mut self, protocols: SocketProtocols) -> Self {
        self.protocols = protocols;
        self
    }

    /// Uses a transport instead of opening a port.
    pub fn transport(mut self, transport: impl GossipTransport) -> Self {
        self.transport = Some(Box::new(transport));
        self
    }

    /// Sets where the node finds its first peers. The first node of a group needs none.
    pub fn seeds(mut self, seeds: impl Into<SeedSource>) -> Self {
        self.seeds = seeds.into();
        self
    }

    /// Sets a key before joining, so that other members never see the node without the key.
    pub fn state(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.state.insert(key.into(), value.into());
        self
    }

    /// Sets the timers. The default is [`GossipConfig::lan`].
    pub fn config(mut self, config: GossipConfig) -> Self {
        self.config = config;
        self
    }

    /// Replaces the system's randomness and clock, for simulations. Each start needs its own
    /// `random_seed`, and a restart needs a higher `generation`.
    pub fn reproducible(mut self, random_seed: u64, generation: u64) -> Self {
        self.reproducible = Some(GossipStart {
            random_seed,
            generation,
        });
        self
    }

    /// Starts the node on the current tokio runtime. Returns once the node has read a seed's member
    /// table, or after [`GossipConfig::join_timeout`]; the node then keeps trying. A failure to
    /// join is no error here: [`GossipNode::joined`] reports it.
    ///
    /// # Errors
    /// A setting is invalid or exceeds a limit, or the port cannot be opened.
    pub async fn start(self) -> Result<GossipNode, GossipError> {
        self.config.check()?;
        limits::check_state(self.state.iter().map(|(k, v)| (k.as_str(), v.as_str())))?;
        if let Some(name) = &self.name {
            limits::check_text("the name", name, NAME_BYTES_MAX)?;
        }

        let transport = match self.transport {
            Some(transport) => transport,
            None => {
                let addr = self.listen.unwrap_or_else(|| "127.0.0.1:0".to_owned());
                let bound = SocketTransport::bind(&addr, self.protocols, &self.secret).await;
                Box::new(bound.map_err(|source| GossipError::Listen { addr, source })?)
            }
        };
        let mut addr = self.advertise.unwrap_or_else(|| transport.local_addr());
        if addr.port() == 0 {
            addr.set_port(transport.local_addr().port());
        }
        if addr.ip().is_unspecified() && self.advertise.is_none() {
            let seeds = timeout(self.config.join_timeout, self.seeds.clone().resolve()).await;
            let found = find_own_address(addr.ip(), &seeds.unwrap_or_default().addrs);
            let problem =
                "this machine has no network address; set `advertise`, or listen on loopback";
            addr.set_ip(found.ok_or(GossipError::Settings(problem))?);
        }
        if addr.ip().is_unspecified() {
            let problem = "`advertise` needs an address that other nodes can dial";
            return Err(GossipError::Settings(problem));
        }

        let frame_bytes_max = transport.frame_bytes_max().min(FRAME_BYTES_MAX);
        if frame_bytes_max < FRAME_BYTES_MIN {
            let problem = "the transport must carry frames of at least 512 bytes";
            return Err(GossipError::Settings(problem));
        }

        let GossipStart {
            random_seed,
            generation,
        } = self.reproducible.unwrap_or_else(system_start);
        let setup = ProtocolSetup {
            identity: MemberIdentity {
                name: self.name.unwrap_or_else(|| addr.to_string()).into(),
                addr,
            },
            group: self.group,
            generation,
            config: self.config,
            state: self.state,
            random_seed,
            frame_bytes_max,
        };
        GossipNode::start(setup, transport, self.seeds).await
    }
}

/// The values that differ from one start of a node to the next.
#[derive(Clone, Copy)]
struct GossipStart {
    random_seed: u64,
    generation: u64,
}

/// Returns a random seed, and the time in milliseconds as the generation.
fn system_start() -> GossipStart {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let ms = u64::try_from(now.unwrap_or_default().as_millis()).unwrap_or(u64::MAX);
    // The standard library keys each hasher from the operating system's randomness.
    let random_seed = std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), ms);
    GossipStart {
        random_seed,
        generation: ms,
    }
}
