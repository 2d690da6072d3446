//! The node's side of the control socket.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::byte_stream::{self, ControlFrameReader};
use super::failure::{CommandError, CommandResult};
use super::lines::{LINE_BYTES_MAX, PROTOCOL_VERSION};
use super::lock::StateLock;
use super::node::ControlApi;
use super::socket::{SOCKET_NAME, SocketPath};
use super::wire::{
    ControlRequest, PlacementRequest, RequestLine, ResponseLine, SyncRequest, SyncUpdate,
};

use super::CONNECTIONS_MAX;

/// Idle connections are closed after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A bound control socket. The socket file is removed on drop.
#[derive(Debug)]
pub struct ControlServer {
    listener: UnixListener,
    file: PathBuf,
}

impl ControlServer {
    /// Binds the socket in the locked state directory, replacing a stale socket. Must be called
    /// within a tokio runtime.
    ///
    /// # Errors
    /// Fails if the socket cannot be created.
    pub fn bind(lock: &StateLock) -> io::Result<Self> {
        // Bind under a temporary name until the mode is set, so other users cannot connect.
        let new = format!("{SOCKET_NAME}.new");
        let path = SocketPath::new(lock.dir(), &new)?;
        match std::fs::remove_file(path.path()) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => {}
        }
        let listener = UnixListener::bind(path.path())?;
        std::fs::set_permissions(path.path(), std::fs::Permissions::from_mode(0o600))?;
        let file = lock.dir().join(SOCKET_NAME);
        std::fs::rename(lock.dir().join(&new), &file)?;
        Ok(Self { listener, file })
    }

    /// Answers requests until `stop`.
    pub async fn run(self, node: Arc<dyn ControlApi>, stop: CancellationToken) {
        let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        loop {
            let Ok(permit) = Arc::clone(&permits).acquire_owned().await else {
                return;
            };
            let accepted = tokio::select! {
                () = stop.cancelled() => return,
                a = self.listener.accept() => a,
            };
            let stream = match accepted {
                Ok((stream, _)) => stream,
                Err(error) => {
                    tracing::warn!(%error, "the control socket could not accept");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    continue;
                }
            };
            let node = Arc::clone(&node);
            tokio::spawn(async move {
                if let Err(error) = serve(stream, node.as_ref()).await {
                    tracing::debug!(%error, "a control connection ended early");
                }
                drop(permit);
            });
        }
    }
}

impl Drop for ControlServer {
    fn drop(&mut self) {
        // The state lock guarantees that the file is still the server's socket.
        let _ = std::fs::remove_file(&self.file);
    }
}

async fn serve(stream: UnixStream, node: &dyn ControlApi) -> io::Result<()> {
    let (read, mut write) = stream.into_split();
    let mut read = BufReader::new(read);
    loop {
        let mut line = Vec::new();
        let limit = u64::try_from(LINE_BYTES_MAX).unwrap_or(u64::MAX);
        let mut bounded = (&mut read).take(limit);
        let got = tokio::time::timeout(IDLE_TIMEOUT, bounded.read_until(b'\n', &mut line)).await;
        let Ok(got) = got else { return Ok(()) };
        if got? == 0 {
            return Ok(());
        }
        let complete = line.ends_with(b"\n");
        let asked = if complete {
            parse_request(&line)
        } else {
            Err(CommandError::usage(format!(
                "a request is one line of at most {LINE_BYTES_MAX} bytes"
            )))
        };
        // After a partly read line or upload the stream is out of sync, so respond and close.
        let mut keep_open = complete;
        let answer = match asked {
            Ok(ControlRequest::Add(params)) => {
                let mut upload = ControlFrameReader::new(&mut read);
                let added = node.add(params, &mut upload).await;
                keep_open = upload.is_at_end();
                added.and_then(to_json)
            }
            Ok(ControlRequest::Get(params)) => match node.get(params).await {
                Ok((length, mut content)) => {
                    write.write_all(&encode(to_json(length))).await?;
                    let ended = byte_stream::send(&mut *content, &mut write).await?;
                    ended.and_then(to_json)
                }
                Err(failure) => Err(failure),
            },
            Ok(ControlRequest::Sync(params)) => {
                sync_with_progress(params, node, &mut write).await?
            }
            // These waits end with their command, which may have been interrupted.
            Ok(
                request @ (ControlRequest::Events(_)
                | ControlRequest::Leave { .. }
                | ControlRequest::Placement(PlacementRequest::AwaitDrain { .. })),
            ) => tokio::select! {
                biased;
                answer = dispatch(request, node) => answer,
                Ok([]) | Err(_) = read.fill_buf() => return Ok(()),
            },
            Ok(request) => dispatch(request, node).await,
            Err(failure) => Err(failure),
        };
        write.write_all(&encode(answer)).await?;
        if !keep_open {
            return Ok(());
        }
    }
}

/// Sends the progress of a wait every second. The wait ends if the command has gone.
async fn sync_with_progress(
    params: SyncRequest,
    node: &dyn ControlApi,
    to: &mut tokio::net::unix::OwnedWriteHalf,
) -> io::Result<CommandResult<serde_json::Value>> {
    let observer = tokio::sync::watch::Sender::new(None);
    let mut waiting = node.sync(params, &observer);
    loop {
        if let Ok(done) = tokio::time::timeout(Duration::from_secs(1), &mut waiting).await {
            return Ok(done.map(SyncUpdate::Done).and_then(to_json));
        }
        let update = SyncUpdate::Waiting(observer.borrow().clone());
        to.write_all(&encode(to_json(update))).await?;
    }
}

fn encode(answer: CommandResult<serde_json::Value>) -> Vec<u8> {
    let (ok, error) = match answer {
        Ok(value) => (Some(value), None),
        Err(failure) => (None, Some(failure)),
    };
    let v = PROTOCOL_VERSION;
    let mut bytes = serde_json::to_vec(&ResponseLine { v, ok, error }).unwrap_or_default();
    if bytes.len() >= LINE_BYTES_MAX {
        let failure = CommandError::failed("the answer is too long for one line")
            .hint("ask for less, for example: cellfs log -n 100");
        let error = Some(failure);
        bytes = serde_json::to_vec(&ResponseLine { v, ok: None, error }).unwrap_or_default();
    }
    bytes.push(b'\n');
    bytes
}

fn parse_request(line: &[u8]) -> CommandResult<ControlRequest> {
    /// Parses only the version, to distinguish a newer request from garbage.
    #[derive(serde::Deserialize)]
    struct VersionProbe {
        v: u32,
    }
    let version: VersionProbe = serde_json::from_slice(line)
        .map_err(|e| CommandError::usage(format!("not a request: {e}")))?;
    if version.v != PROTOCOL_VERSION {
        return Err(CommandError::failed(format!(
            "the command speaks control protocol {}, the node speaks {PROTOCOL_VERSION}",
            version.v
        ))
        .hint("use the cellfs that the node was started with, or restart the node"));
    }
    let line: RequestLine = serde_json::from_slice(line)
        .map_err(|e| CommandError::usage(format!("not a request that this node knows: {e}")))?;
    Ok(line.request)
}

async fn dispatch(
    request: ControlRequest,
    node: &dyn ControlApi,
) -> CommandResult<serde_json::Value> {
    match request {
        ControlRequest::Status => to_json(node.status().await?),
        ControlRequest::Attach(params) => to_json(node.attach(params).await?),
        ControlRequest::Detach { dir } => to_json(node.detach(dir).await?),
        ControlRequest::Invite(params) => to_json(node.invite(params).await?),
        ControlRequest::InviteReadOnly(params) => to_json(node.invite_read_only(params).await?),
        ControlRequest::Token(request) => to_json(node.token(request).await?),
        ControlRequest::Url(params) => to_json(node.url(params).await?),
        ControlRequest::Members => to_json(node.members().await?),
        ControlRequest::Admit { code } => to_json(node.admit(code).await?),
        ControlRequest::Reconnect { join } => to_json(node.reconnect(join).await?),
        ControlRequest::Leave { force } => to_json(node.leave(force).await?),
        ControlRequest::Forget { node: id } => to_json(node.forget(id).await?),
        ControlRequest::Log(params) => to_json(node.log(params).await?),
        ControlRequest::Conflicts(params) => to_json(node.conflicts(params).await?),
        ControlRequest::Resolve(params) => to_json(node.resolve(params).await?),
        ControlRequest::Checkout(params) => to_json(node.checkout(params).await?),
        ControlRequest::Merges(params) => to_json(node.merges(params).await?),
        ControlRequest::Diff(params) => to_json(node.diff(params).await?),
        ControlRequest::Restore(params) => to_json(node.restore(params).await?),
        ControlRequest::Chunk(params) => to_json(node.chunk(params).await?),
        ControlRequest::Object(params) => to_json(node.object(params).await?),
        ControlRequest::Add(_) | ControlRequest::Get(_) | ControlRequest::Sync(_) => Err(
            CommandError::bug("a streaming request reached the plain dispatcher"),
        ),
        ControlRequest::Where(params) => to_json(node.whereabouts(params).await?),
        ControlRequest::Locate(params) => to_json(node.locate(params).await?),
        ControlRequest::Pin(params) => to_json(node.pin(params).await?),
        ControlRequest::Tags(params) => to_json(node.tags(params).await?),
        ControlRequest::Events(query) => to_json(node.events(query).await?),
        ControlRequest::Gossip(request) => node.gossip(request).await,
        ControlRequest::Placement(request) => node.placement(request).await,
        ControlRequest::Health => to_json(node.health().await?),
        ControlRequest::AddMirror(request) => to_json(node.add_mirror(request).await?),
        ControlRequest::RemoveMirror { mirror } => to_json(node.remove_mirror(mirror).await?),
        ControlRequest::Retention(request) => to_json(node.retention(request).await?),
        ControlRequest::Purge(request) => to_json(node.purge(request).await?),
        ControlRequest::Ignored(request) => to_json(node.ignored(request).await?),
        ControlRequest::Gc => to_json(node.gc().await?),
        ControlRequest::Volumes => to_json(node.volumes().await?),
        ControlRequest::DefaultBranch(request) => to_json(node.default_branch(request).await?),
        ControlRequest::Traffic(request) => to_json(node.traffic(request).await?),
        ControlRequest::Scrub => to_json(node.scrub().await?),
        ControlRequest::Restart { program } => to_json(node.restart(program).await?),
        ControlRequest::Shutdown => to_json(node.shutdown().await?),
    }
}

fn to_json(v: impl Serialize) -> CommandResult<serde_json::Value> {
    serde_json::to_value(v)
        .map_err(|e| CommandError::bug(format!("cannot encode the response: {e}")))
}
