//! Runs 64 nodes each of `cellfs::gossip`, chitchat and memberlist on loopback, one system after
//! the other, and compares the time of an update and the bytes on the wire.
//!
//! Bytes are those of the loopback device, with all headers, so the program needs a network
//! namespace of its own. Only cellfs encrypts. Each system has its settings for a LAN; chitchat has
//! no default interval, and gets the heartbeat interval of cellfs.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use chitchat::{ChitchatConfig, ChitchatHandle, ChitchatId, ProtocolVersion};
use memberlist::delegate::{CompositeDelegate, NodeDelegate, VoidDelegate};
use memberlist::net::NetTransportOptions;
use memberlist::proto::{MaybeResolvedAddress, Meta};
use memberlist::tokio::{TokioNetTransport, TokioSocketAddrResolver, TokioTcp};
use memberlist::{Memberlist, Options};
use tokio::time::sleep;

const NODES: u16 = 64;
const UPDATES: u16 = 30;
const SECOND: Duration = Duration::from_secs(1);
/// Long enough for memberlist's exchange of whole states, which happens once a minute at this size.
const IDLE: Duration = Duration::from_secs(60);
const UPDATE_PAUSE: Duration = Duration::from_secs(2);
const KEY: &str = "load";

fn addr(number: u16) -> SocketAddr {
    ([127, 0, 0, 1], 20_000 + number).into()
}

/// A node of one of the systems. Node 0 is the seed.
trait Contender: Sized {
    async fn start(number: u16) -> Result<Self>;
    async fn set(&self, value: &str) -> Result<()>;
    async fn get(&self, node: u16) -> Option<String>;
}

impl Contender for cellfs::gossip::Node {
    async fn start(number: u16) -> Result<Self> {
        let builder = Self::builder().name(number.to_string()).state(KEY, "0");
        Ok(builder
            .listen(addr(number))
            .seeds([addr(0)])
            .start()
            .await?)
    }

    async fn set(&self, value: &str) -> Result<()> {
        Ok(self.state().set(KEY, value).await?)
    }

    async fn get(&self, node: u16) -> Option<String> {
        self.lookup(&node.to_string(), KEY)
    }
}

fn chitchat_id(number: u16) -> ChitchatId {
    ChitchatId::new(number.to_string(), 1, addr(number))
}

impl Contender for ChitchatHandle {
    async fn start(number: u16) -> Result<Self> {
        let config = ChitchatConfig {
            chitchat_id: chitchat_id(number),
            cluster_id: "bench".to_owned(),
            gossip_interval: SECOND,
            listen_addr: addr(number),
            seed_nodes: vec![addr(0).to_string()],
            failure_detector_config: Default::default(),
            marked_for_deletion_grace_period: 900 * SECOND,
            catchup_callback: None,
            extra_liveness_predicate: None,
            // This version compresses the digests.
            protocol_version: ProtocolVersion::V1,
        };
        let state = vec![(KEY.to_owned(), "0".to_owned())];
        chitchat::spawn_chitchat(config, state, &chitchat::transport::UdpTransport).await
    }

    async fn set(&self, value: &str) -> Result<()> {
        self.with_chitchat(|chitchat| chitchat.self_node_state().set(KEY, value))
            .await;
        Ok(())
    }

    async fn get(&self, node: u16) -> Option<String> {
        let id = chitchat_id(node);
        self.with_chitchat(|chitchat| Some(chitchat.node_state(&id)?.get(KEY)?.to_owned()))
            .await
    }
}

/// The value of a memberlist node travels as its metadata.
#[derive(Clone)]
struct Metadata(Arc<Mutex<String>>);

impl NodeDelegate for Metadata {
    async fn node_meta(&self, _: usize) -> Meta {
        let value = self.0.lock().expect("no holder panics").clone();
        value.try_into().expect("a short value")
    }
}

type Void = VoidDelegate<u16, SocketAddr>;
type Delegate = CompositeDelegate<u16, SocketAddr, Void, Void, Void, Void, Metadata, Void>;
type Transport = TokioNetTransport<u16, TokioSocketAddrResolver, TokioTcp>;

struct MemberlistNode(Arc<Memberlist<Transport, Delegate>>, Metadata);

impl Contender for MemberlistNode {
    async fn start(number: u16) -> Result<Self> {
        let metadata = Metadata(Arc::new(Mutex::new("0".to_owned())));
        let delegate = CompositeDelegate::new().with_node_delegate(metadata.clone());
        let mut transport = NetTransportOptions::new(number);
        transport.add_bind_address(addr(number));
        let node = Memberlist::with_delegate(delegate, transport, Options::lan()).await;
        let node = node.map_err(|error| anyhow!("{error}"))?;
        if number > 0 {
            let joined = node.join(MaybeResolvedAddress::resolved(addr(0))).await;
            joined.map_err(|error| anyhow!("{error}"))?;
        }
        Ok(Self(Arc::new(node), metadata))
    }

    async fn set(&self, value: &str) -> Result<()> {
        value.clone_into(&mut self.1.0.lock().expect("no holder panics"));
        // The call returns only after its last retransmission.
        let node = self.0.clone();
        tokio::spawn(async move { node.update_node(10 * SECOND).await.is_ok() });
        Ok(())
    }

    async fn get(&self, node: u16) -> Option<String> {
        String::from_utf8(self.0.by_id(&node).await?.meta().to_vec()).ok()
    }
}

fn loopback_bytes() -> Result<f64> {
    let table = std::fs::read_to_string("/proc/net/dev")?;
    let (_, counters) = table.split_once("lo:").context("no loopback device")?;
    Ok(counters
        .split_whitespace()
        .next()
        .context("no counter")?
        .parse()?)
}

async fn wait_for_all(nodes: &[impl Contender], author: u16, value: &str) -> Result<()> {
    let begun = Instant::now();
    for node in nodes {
        while node.get(author).await.as_deref() != Some(value) {
            ensure!(begun.elapsed() < 300 * SECOND, "an update never arrived");
            sleep(SECOND / 1000).await;
        }
    }
    Ok(())
}

/// Returns the median and longest update in ms, and the bytes of a node in a second, idle and busy.
async fn measure<C: Contender>() -> Result<[f64; 4]> {
    let mut nodes = Vec::new();
    for number in 0..NODES {
        nodes.push(C::start(number).await?);
    }
    for number in 0..NODES {
        wait_for_all(&nodes, number, "0").await?;
    }
    sleep(10 * SECOND).await;
    let rate_since = |(bytes, time): (f64, Instant)| -> Result<f64> {
        Ok((loopback_bytes()? - bytes) / time.elapsed().as_secs_f64() / f64::from(NODES))
    };
    let start = (loopback_bytes()?, Instant::now());
    sleep(IDLE).await;
    let idle = rate_since(start)?;
    let start = (loopback_bytes()?, Instant::now());
    let mut times = Vec::new();
    for update in 1..=UPDATES {
        let author = update * 7 % NODES;
        let value = update.to_string();
        let begun = Instant::now();
        nodes[usize::from(author)].set(&value).await?;
        wait_for_all(&nodes, author, &value).await?;
        times.push(begun.elapsed().as_secs_f64() * 1e3);
        // The odd pause keeps the updates out of step with the systems' timers.
        let pause = UPDATE_PAUSE + Duration::from_millis(37);
        sleep(pause.saturating_sub(begun.elapsed())).await;
    }
    times.sort_by(f64::total_cmp);
    Ok([
        times[times.len() / 2],
        times[times.len() - 1],
        idle,
        rate_since(start)?,
    ])
}

/// Dropping the runtime ends all nodes of the system.
fn run<C: Contender>() -> Result<[f64; 4]> {
    tokio::runtime::Runtime::new()?.block_on(measure::<C>())
}

fn main() -> Result<()> {
    let print = |name: &str, cells: [String; 4]| {
        println!(
            "{name:<12}{}",
            cells.map(|cell| format!("{cell:>22}")).concat()
        );
    };
    let titles = [
        "update p50, ms",
        "update max, ms",
        "idle, B/s a node",
        "busy, B/s a node",
    ];
    print("", titles.map(str::to_owned));
    let ours = run::<cellfs::gossip::Node>()?;
    print("cellfs", ours.map(|figure| format!("{figure:.0}")));
    let compare = |theirs: [f64; 4]| {
        std::array::from_fn(|at| format!("{:.0} ({:.2} x)", theirs[at], theirs[at] / ours[at]))
    };
    print("chitchat", compare(run::<ChitchatHandle>()?));
    print("memberlist", compare(run::<MemberlistNode>()?));
    Ok(())
}
