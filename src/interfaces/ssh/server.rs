//! The node's own SSH server: accepts connections, lets clients prove a key, and starts sessions.
//!
//! Invariants: only a verified signature authenticates. Connections, attempts, channels and the input of a channel are
//! bounded. russh refuses all forwarding unless a handler permits forwarding, and no handler does.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use cellfs_base::jobs;
use cellfs_base::ssh_host_key::SshHostKey;
use cellfs_base::ssh_key::fingerprint;
use cellfs_base::sync::lock;
use cellfs_base::tasks;
use cellfs_control::failure::{CommandError, CommandResult};
use futures::future::BoxFuture;
use russh::keys::{Algorithm, PrivateKey};
use russh::server::{
    Auth, ChannelOpenHandle, Config, Handler, Msg, PublicKeyOffer, Session, VerifiedPublicKey,
};
use russh::{
    Channel, ChannelId, ChannelMsg, ChannelReadHalf, ChannelWriteHalf, MethodKind, Pty, kex,
};
use tokio::io::{AsyncWriteExt, BufReader, DuplexStream};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::command::SFTP_COMMAND;
use super::greeting::{OfferedKeys, SERVER_ID, greet_client};
use super::{SessionInput, SessionOutput, SessionRequest, SshGateway};
use crate::http;

const CONNECTIONS_MAX: usize = 256;
/// The most connections that have proved no key yet, in all and from one address.
const STRANGERS_MAX: (usize, usize) = (128, 32);
const LOGIN_TIMEOUT: Duration = Duration::from_secs(60);
/// A client's agent offers each of its keys, and each offer counts.
const ATTEMPTS_MAX: usize = 20;
/// git-lfs opens nine channels on a shared connection.
const CHANNELS_MAX: usize = 16;
/// A client that answers none of so many keepalive messages has gone.
const KEEPALIVE: (Duration, usize) = (Duration::from_secs(30), 10);
/// How often an idle connection checks that the client's key is still valid.
const KEY_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The input of a channel that waits for the session, beside russh's window of 2 MiB.
const INPUT_BYTES: usize = 512 << 10;
/// For clients without X25519.
const NIST_KEY_EXCHANGES: [kex::Name; 3] = [
    kex::ECDH_SHA2_NISTP256,
    kex::ECDH_SHA2_NISTP384,
    kex::ECDH_SHA2_NISTP521,
];

/// A bound port.
pub(super) struct SshServer {
    listener: TcpListener,
    /// The address of the setting.
    ip: IpAddr,
    /// For [`OfferedKeys::MainOnly`] and for [`OfferedKeys::All`].
    main_config: Arc<Config>,
    full_config: Arc<Config>,
    strangers: Mutex<HashMap<IpAddr, usize>>,
}

/// Counts one connection as having proved no key, until the slot is dropped.
struct StrangerSlot(Arc<SshServer>, IpAddr);

impl StrangerSlot {
    fn take(server: &Arc<SshServer>, address: IpAddr) -> Option<Self> {
        let mut counts = lock(&server.strangers);
        let all = counts.values().sum::<usize>();
        let own = counts.get(&address).copied().unwrap_or(0);
        (all < STRANGERS_MAX.0 && own < STRANGERS_MAX.1).then(|| {
            counts.insert(address, own + 1);
            Self(server.clone(), address)
        })
    }
}

impl Drop for StrangerSlot {
    fn drop(&mut self) {
        let mut counts = lock(&self.0.strangers);
        counts.entry(self.1).and_modify(|count| *count -= 1);
        counts.retain(|_, count| *count > 0);
    }
}

fn build_config(keys: Vec<PrivateKey>) -> Arc<Config> {
    let mut config = Config::default();
    config.server_id = russh::SshId::Standard(SERVER_ID.into());
    config.keys = keys;
    config.preferred.kex.to_mut().extend(NIST_KEY_EXCHANGES);
    config.methods = [MethodKind::PublicKey].as_slice().into();
    // A pause slows down the guessing of passwords. Keys cannot be guessed.
    config.auth_rejection_time = Duration::ZERO;
    config.auth_rejection_time_initial = Some(Duration::ZERO);
    config.max_auth_attempts = ATTEMPTS_MAX;
    config.max_channels = CHANNELS_MAX;
    config.keepalive_interval = Some(KEEPALIVE.0);
    config.keepalive_max = KEEPALIVE.1;
    // A full queue stops the connection. Each of the client's window messages takes a place.
    config.channel_buffer_size = 2048;
    config.event_buffer_size = 32;
    Arc::new(config)
}

impl SshServer {
    pub(super) async fn bind(address: SocketAddr, key: &SshHostKey) -> CommandResult<Self> {
        let listener = http::bind(address).await.map_err(|failure| {
let error = failure.source;
            CommandError::failed(format!("cannot listen for SSH on {address}: {error}")).hint(
                "choose another port, such as --ssh-listen :2222, or use the host's own server with --ssh-socket",
            )
        })?;
        let main = key.main_key().clone();
        let all = vec![main.clone(), key.ecdsa_key()];
        let for_ed25519 = if main.algorithm() == Algorithm::Ed25519 {
            vec![main]
        } else {
            all.clone()
        };
        Ok(Self {
            listener,
            ip: address.ip(),
            main_config: build_config(for_ed25519),
            full_config: build_config(all),
            strangers: Mutex::default(),
        })
    }

    pub(super) fn address(&self) -> Option<SocketAddr> {
        let bound = self.listener.local_addr().ok()?;
        // A wildcard of either family is bound as that of IPv6.
        Some(SocketAddr::new(self.ip, bound.port()))
    }

    /// Accepts connections. Dropping the future closes all connections.
    pub(super) async fn run(self: Arc<Self>, gateway: Arc<SshGateway>) {
        let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        let mut open = JoinSet::new();
        loop {
            let accepted = self.listener.accept().await;
            while open.try_join_next().is_some() {}
            let Some((stream, address)) =
                jobs::try_round("the SSH port could not accept", async { accepted }).await
            else {
                sleep(Duration::from_millis(100)).await;
                continue;
            };
            let stranger = StrangerSlot::take(&self, address.ip().to_canonical());
            let (Ok(slot), Some(stranger)) = (slots.clone().try_acquire_owned(), stranger) else {
                tracing::debug!(%address, "closed: too many SSH connections are open");
                continue;
            };
            let connection = SshConnection {
                gateway: gateway.clone(),
                stranger: Some(stranger),
                key: Arc::default(),
                channels: HashMap::new(),
            };
            let server = self.clone();
            open.spawn(async move {
                if let Err(error) = connection.serve(&server, stream).await {
                    tracing::debug!(%address, %error, "an SSH connection ended early");
                }
                drop(slot);
            });
        }
    }
}

/// The state of one connection.
struct SshConnection {
    gateway: Arc<SshGateway>,
    stranger: Option<StrangerSlot>,
    /// The fingerprint of the key that the client has proved.
    key: Arc<OnceLock<String>>,
    channels: HashMap<ChannelId, OpenChannel>,
}

struct OpenChannel {
    /// The streams, until a session starts.
    idle: Option<(SessionInput, ChannelOutput)>,
    git_protocol: String,
    /// Cancelled when the channel closes or the session ends. A session reads the rest of its input.
    closed: CancellationToken,
}

impl Drop for OpenChannel {
    fn drop(&mut self) {
        self.closed.cancel();
    }
}

struct ChannelOutput {
    channel: ChannelWriteHalf<Msg>,
    closed: CancellationToken,
}

impl SessionOutput for ChannelOutput {
    fn send(&mut self, bytes: Bytes) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            // russh would wait forever for the window of a closed channel.
            let sent = self
                .closed
                .run_until_cancelled(self.channel.data_bytes(bytes))
                .await;
            sent.and_then(Result::ok)
                .ok_or_else(|| io::ErrorKind::BrokenPipe.into())
        })
    }

    fn send_error(&mut self, bytes: Bytes) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let sending = self.channel.extended_data_bytes(1, bytes);
            let sent = self.closed.run_until_cancelled(sending).await;
            sent.and_then(Result::ok)
                .ok_or_else(|| io::ErrorKind::BrokenPipe.into())
        })
    }
}

impl ChannelOutput {
    /// Ends the session as the exit of a program would.
    async fn finish(self, outcome: io::Result<()>) {
        let channel = &self.channel;
        let finish = async {
            if let Err(error) = &outcome {
                channel
                    .extended_data_bytes(1, format!("cellfs: {error}\r\n"))
                    .await?;
            }
            channel.exit_status(outcome.is_err().into()).await?;
            channel.eof().await?;
            channel.close().await
        };
        let _client_may_have_gone = self.closed.run_until_cancelled(finish).await;
        self.closed.cancel();
    }
}

/// Moves a channel's data into a pipe, and discards the channel's other messages. In a session that only writes, such
/// messages would fill the channel's queue, and a full queue stops the whole connection.
async fn pump_input(mut channel: ChannelReadHalf, mut pipe: DuplexStream) {
    while let Some(message) = channel.wait().await {
        let _session_may_have_ended = match message {
            ChannelMsg::Data { data } => pipe.write_all(&data).await,
            ChannelMsg::Eof => pipe.shutdown().await,
            _ => Ok(()),
        };
    }
}

impl SshConnection {
    async fn serve(self, server: &SshServer, stream: TcpStream) -> Result<(), russh::Error> {
        stream.set_nodelay(true)?;
        let gateway = self.gateway.clone();
        let key = self.key.clone();
        let loses_access = async {
            sleep(LOGIN_TIMEOUT).await;
            while key.get().is_some_and(|key| gateway.accepts(key)) {
                sleep(KEY_CHECK_INTERVAL).await;
            }
        };
        let session = async {
            let (offer, stream) = greet_client(stream).await?;
            let config = match offer {
                OfferedKeys::MainOnly => server.main_config.clone(),
                OfferedKeys::All => server.full_config.clone(),
            };
            russh::server::start_stream(config, stream, self)
                .await?
                .1
                .await
        };
        tokio::select! {
            ended = session => ended,
            () = loses_access => Err(russh::Error::NotAuthenticated),
        }
    }

    fn start_session(
        &mut self,
        id: ChannelId,
        command: &[u8],
        session: &mut Session,
    ) -> Result<(), russh::Error> {
        let (Some(channel), Some(key)) = (self.channels.get_mut(&id), self.key.get()) else {
            return session.channel_failure(id);
        };
        let Some((input, mut output)) = channel.idle.take() else {
            return session.channel_failure(id);
        };
        let request = SessionRequest {
            key: key.clone(),
            command: String::from_utf8_lossy(command).into_owned(),
            git_protocol: std::mem::take(&mut channel.git_protocol),
        };
        let gateway = self.gateway.clone();
        tasks::spawn(async move {
            let outcome = gateway.run(&request, input, &mut output).await;
            output.finish(outcome).await;
        });
        session.channel_success(id)
    }

    fn judge(&self, key: &str) -> Auth {
        if self.gateway.accepts(key) {
            Auth::Accept
        } else {
            Auth::reject()
        }
    }
}

impl Handler for SshConnection {
    type Error = russh::Error;

    async fn auth_publickey_offered(
        &mut self,
        _user: &str,
        offer: PublicKeyOffer<'_>,
    ) -> Result<Auth, Self::Error> {
        Ok(self.judge(&fingerprint(offer.public_key)))
    }

    async fn auth_publickey(
        &mut self,
        _user: &str,
        key: VerifiedPublicKey<'_>,
    ) -> Result<Auth, Self::Error> {
        let key = fingerprint(key.public_key);
        let verdict = self.judge(&key);
        if verdict == Auth::Accept {
            self.key.get_or_init(|| key);
            self.stranger = None;
        }
        Ok(verdict)
    }

    async fn channel_open_session(
        &mut self,
        channel: Channel<Msg>,
        reply: ChannelOpenHandle,
        _session: &mut Session,
    ) -> Result<(), Self::Error> {
        let id = channel.id();
        let (reader, channel) = channel.split();
        let (input, pipe) = tokio::io::duplex(INPUT_BYTES);
        let closed = CancellationToken::new();
        tasks::spawn(pump_input(reader, pipe));
        let open = OpenChannel {
            closed: closed.clone(),
            idle: Some((
                Box::pin(BufReader::new(input)),
                ChannelOutput { channel, closed },
            )),
            git_protocol: String::new(),
        };
        // russh does not report the closing of a channel that this side has closed first.
        self.channels.retain(|_, open| !open.closed.is_cancelled());
        self.channels.insert(id, open);
        reply.accept().await;
        Ok(())
    }

    async fn channel_close(
        &mut self,
        id: ChannelId,
        _session: &mut Session,
    ) -> Result<(), Self::Error> {
        self.channels.remove(&id);
        Ok(())
    }

    async fn env_request(
        &mut self,
        id: ChannelId,
        name: &str,
        value: &str,
        session: &mut Session,
    ) -> Result<(), Self::Error> {
        match self
            .channels
            .get_mut(&id)
            .filter(|_| name == "GIT_PROTOCOL")
        {
            Some(channel) => value.clone_into(&mut channel.git_protocol),
            None => return session.channel_failure(id),
        }
        session.channel_success(id)
    }

    async fn pty_request(
        &mut self,
        id: ChannelId,
        _terminal: &str,
        _columns: u32,
        _rows: u32,
        _width: u32,
        _height: u32,
        _modes: &[(Pty, u32)],
        session: &mut Session,
    ) -> Result<(), Self::Error> {
        session.channel_failure(id)
    }

    async fn x11_request(
        &mut self,
        id: ChannelId,
        _is_single: bool,
        _protocol: &str,
        _cookie: &str,
        _screen: u32,
        session: &mut Session,
    ) -> Result<(), Self::Error> {
        session.channel_failure(id)
    }

    async fn shell_request(
        &mut self,
        id: ChannelId,
        session: &mut Session,
    ) -> Result<(), Self::Error> {
        self.start_session(id, b"", session)
    }

    async fn exec_request(
        &mut self,
        id: ChannelId,
        command: &[u8],
        session: &mut Session,
    ) -> Result<(), Self::Error> {
        self.start_session(id, command, session)
    }

    async fn subsystem_request(
        &mut self,
        id: ChannelId,
        name: &str,
        session: &mut Session,
    ) -> Result<(), Self::Error> {
        match name {
            "sftp" => self.start_session(id, SFTP_COMMAND.as_bytes(), session),
            _ => session.channel_failure(id),
        }
    }
}
