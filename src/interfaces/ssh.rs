//! The SSH gateway: git, git-lfs and SFTP for clients that have proved a public key.
//!
//! A session is one command with its input and output. It comes from the node's own `server`, or from the
//! `forced` command of the host's server. `git` and `lfs` translate into requests to the node's HTTP
//! gateways, through `bridge`, and `sftp` into calls of the services `Files` and `uploads`.
//!
//! Invariants: the gateway checks no rights itself. Every request carries a credential that stands for the
//! key's token, so a revocation applies at once. No session starts a shell, and none holds more than a
//! few buffers.

mod bridge;
mod command;
pub mod forced;
mod git;
mod greeting;
mod lfs;
mod server;
mod sftp;

#[cfg(any(test, feature = "fuzzing"))]
pub use self::{lfs::fuzzing as lfs_fuzzing, sftp::fuzzing as sftp_fuzzing};

use std::io;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use cellfs_base::config::SshOptions;
use cellfs_base::jobs::Jobs;
use cellfs_base::operation_span;
use cellfs_cell::members::MemberService;
use cellfs_cell::tokens::TokenService;
use cellfs_cell::tokens::ssh_keys::choose_host_key;
use cellfs_control::failure::CommandResult;
use cellfs_files::Files;
use cellfs_files::uploads::{UploadClient, UploadService};
use cellfs_network::peers::NodeKey;
use cellfs_wiring::Services;
use futures::future::BoxFuture;
use tokio::io::AsyncBufRead;
use tokio::sync::Semaphore;
use tracing::Instrument;

use self::bridge::HttpBridge;
use self::command::SshCommand;
use self::forced::ForcedCommandSocket;
use self::server::SshServer;
use crate::http::HttpSite;

/// The most sessions of all clients together.
const SESSIONS_MAX: usize = 256;
/// The most files that all SFTP sessions together have open.
const OPEN_FILES_MAX: usize = 1024;
const KEY_REFUSAL: &str = "the key is unknown, or its token is expired or revoked: cellfs ssh keys";

/// The client's standard input.
type SessionInput = Pin<Box<dyn AsyncBufRead + Send>>;

/// The client's standard output and standard error.
trait SessionOutput: Send {
    /// Waits while the client is slow, and fails once it has gone.
    fn send(&mut self, bytes: Bytes) -> BoxFuture<'_, io::Result<()>>;

    /// Like [`Self::send`], to the client's standard error.
    fn send_error(&mut self, bytes: Bytes) -> BoxFuture<'_, io::Result<()>>;
}

/// What a client has asked for.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
struct SessionRequest {
    /// The fingerprint of the key that the client has proved.
    key: String,
    /// The command line, which is empty for a shell.
    command: String,
    /// The client's `GIT_PROTOCOL`.
    git_protocol: String,
}

/// Runs the sessions of a node.
pub struct SshGateway {
    tokens: Arc<TokenService>,
    members: Arc<MemberService>,
    files: Arc<Files>,
    uploads: Arc<UploadService>,
    site: Arc<HttpSite>,
    sessions: Semaphore,
    open_files: Arc<Semaphore>,
}

cellfs_base::opaque_debug!(SshGateway);

impl SshGateway {
    /// Creates a gateway that passes git requests to `site`.
    pub fn new(services: &Services, site: HttpSite) -> Self {
        Self {
            tokens: services.cell.tokens.clone(),
            members: services.cell.members.clone(),
            files: services.files.clone(),
            uploads: services.uploads.clone(),
            site: Arc::new(site),
            sessions: Semaphore::new(SESSIONS_MAX),
            open_files: Arc::new(Semaphore::new(OPEN_FILES_MAX)),
        }
    }

    fn accepts(&self, fingerprint: &str) -> bool {
        let credential = self.tokens.issue_credential(fingerprint);
        self.tokens.authorize(&credential).is_some()
    }

    /// Runs a session to its end. The text of an error is for the client's user.
    async fn run(
        &self,
        request: &SessionRequest,
        input: SessionInput,
        output: &mut dyn SessionOutput,
    ) -> io::Result<()> {
        let span = operation_span!("ssh", key = request.key);
        Box::pin(self.run_session(request, input, output))
            .instrument(span)
            .await
    }

    async fn run_session(
        &self,
        request: &SessionRequest,
        input: SessionInput,
        output: &mut dyn SessionOutput,
    ) -> io::Result<()> {
        let is_full =
            |_| format!("this node is serving {SESSIONS_MAX} sessions already: try again later");
        let _slot = self
            .sessions
            .try_acquire()
            .map_err(is_full)
            .map_err(io::Error::other)?;
        let credential = self.tokens.issue_credential(&request.key);
        let grant = self
            .tokens
            .authorize(&credential)
            .ok_or_else(|| io::Error::other(KEY_REFUSAL))?;
        let command = SshCommand::parse(&request.command);
        let command = command
            .map_err(|why| io::Error::other(format!("you are {}, but {why}", grant.name)))?;
        tracing::debug!(by = grant.name, ?command, "an SSH session begins");
        let bridge = |volume| HttpBridge::new(self.site.clone(), volume, &credential);
        match command {
            SshCommand::Git(service, volume) => {
                git::serve(
                    &bridge(volume),
                    service,
                    &request.git_protocol,
                    input,
                    output,
                )
                .await
            }
            SshCommand::LfsTransfer { volume, is_upload } => {
                lfs::serve(&bridge(volume), is_upload, &grant.name, input, output).await
            }
            SshCommand::Sftp => {
                let client = UploadClient {
                    token: grant.name,
                    key: request.key.clone(),
                };
                sftp::serve(self, credential.clone(), client, input, output).await
            }
        }
    }
}

/// The sockets of SSH. They are bound before a node joins, so that a wrong address costs no ticket.
pub struct SshListeners {
    server: Option<SshServer>,
    socket: Option<ForcedCommandSocket>,
}

cellfs_base::opaque_debug!(SshListeners);

impl SshListeners {
    /// Binds what the options ask for. Requires a tokio runtime.
    pub async fn bind(options: &SshOptions, key: &NodeKey) -> CommandResult<Self> {
        let server = match options.listen {
            Some(address) => Some(SshServer::bind(address, &choose_host_key(options, key)).await?),
            None => None,
        };
        let socket = options
            .socket
            .as_deref()
            .map(ForcedCommandSocket::bind)
            .transpose()?;
        Ok(Self { server, socket })
    }

    /// Returns the address of the node's own server.
    pub fn address(&self) -> Option<std::net::SocketAddr> {
        self.server.as_ref()?.address()
    }

    /// Serves clients until the node stops.
    pub fn serve(self, gateway: SshGateway, jobs: &Jobs) {
        let gateway = Arc::new(gateway);
        if let Some(server) = self.server.map(Arc::new) {
            jobs.spawn_for("ssh", &gateway, move |gateway| server.clone().run(gateway));
        }
        if let Some(socket) = self.socket.map(Arc::new) {
            jobs.spawn_for("ssh-socket", &gateway, move |gateway| {
                socket.clone().run(gateway)
            });
        }
    }
}
