//! The way in through the host's own SSH server: a socket of the node, and the forced command that uses it.
//!
//! sshd has checked the client's key, and the command only names it. Whoever can open the socket can thus
//! act as any key, so the socket is open only to the node's user and to the group of its directory.
//!
//! The command sends one line of JSON, and then its raw input. The node sends frames of a length and
//! output, an empty frame, and a JSON list that has the text of an error, or nothing.

use std::fs::Permissions;
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::os::unix::net::UnixStream as BlockingStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use cellfs_base::jobs;
use cellfs_control::failure::{CommandError, CommandResult};
use futures::future::BoxFuture;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::OwnedWriteHalf;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{SESSIONS_MAX, SessionOutput, SessionRequest, SshGateway};

const REQUEST_BYTES_MAX: u64 = 64 << 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const BUFFER_BYTES: usize = 256 << 10;

/// The node's end.
pub(super) struct ForcedCommandSocket(UnixListener);

struct FramedOutput(OwnedWriteHalf);

impl SessionOutput for FramedOutput {
    fn send(&mut self, bytes: Bytes) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            if bytes.is_empty() {
                return Ok(());
            }
            let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
            let length = length.to_be_bytes();
            let mut frame = Buf::chain(&length[..], bytes);
            self.0.write_all_buf(&mut frame).await
        })
    }

    /// Only SFTP writes there, and sshd discards the standard error of a subsystem.
    fn send_error(&mut self, _bytes: Bytes) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move { Ok(()) })
    }
}

impl ForcedCommandSocket {
    pub(super) fn bind(path: &Path) -> CommandResult<Self> {
        Self::create(path).map_err(|error| {
            CommandError::failed(format!("cannot listen on {}: {error}", path.display())).hint(
                "--ssh-socket needs a directory that the node may write, with a group that the node's user is in",
            )
        })
    }

    fn create(path: &Path) -> io::Result<Self> {
        let is_other_file = path
            .symlink_metadata()
            .is_ok_and(|metadata| !metadata.file_type().is_socket());
        if is_other_file || BlockingStream::connect(path).is_ok() {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        let dir = path.parent().unwrap_or(path);
        // Nobody else can reach the socket in the private directory before it has its mode.
        let private = tempfile::Builder::new()
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(dir)?;
        let new = private.path().join("s");
        let listener = UnixListener::bind(&new)?;
        std::os::unix::fs::chown(&new, None, Some(dir.metadata()?.gid()))?;
        std::fs::set_permissions(&new, Permissions::from_mode(0o660))?;
        std::fs::rename(new, path).map(|()| Self(listener))
    }

    /// Accepts connections. Dropping the future closes them all.
    pub(super) async fn run(self: Arc<Self>, gateway: Arc<SshGateway>) {
        let mut open = JoinSet::new();
        loop {
            // The spare connections can tell their clients that there are too many sessions.
            while open.len() >= 2 * SESSIONS_MAX && open.join_next().await.is_some() {}
            let accepted = self.0.accept().await;
            while open.try_join_next().is_some() {}
            match jobs::try_round("the SSH socket could not accept", async { accepted }).await {
                Some((stream, _)) => _ = open.spawn(serve(gateway.clone(), stream)),
                None => sleep(Duration::from_millis(100)).await,
            }
        }
    }
}

async fn serve(gateway: Arc<SshGateway>, stream: UnixStream) -> io::Result<()> {
    let (input, output) = stream.into_split();
    let mut input = BufReader::new(input);
    let mut output = FramedOutput(output);
    let mut line = Vec::new();
    let mut limited = (&mut input).take(REQUEST_BYTES_MAX);
    timeout(REQUEST_TIMEOUT, limited.read_until(b'\n', &mut line)).await??;
    let outcome = match serde_json::from_slice::<Option<SessionRequest>>(&line)? {
        Some(request) => gateway.run(&request, Box::pin(input), &mut output).await,
        // Without a request, the command asks for the keys.
        None => {
            let keys = gateway
                .tokens
                .list_keys()
                .into_iter()
                .filter(|entry| entry.valid);
            let lines = keys.map(|entry| format!("{} {}\n", entry.key.fingerprint, entry.key.key));
            output.send(String::from_iter(lines).into()).await
        }
    };
    let failure = Vec::from_iter(outcome.err().map(|error| error.to_string()));
    let ending = [&[0; 4], serde_json::to_vec(&failure)?.as_slice()].concat();
    output.0.write_all(&ending).await
}

/// Runs a request, and copies the output to `output`.
fn exchange(
    socket: &Path,
    request: Option<SessionRequest>,
    output: &mut dyn Write,
) -> CommandResult<()> {
    let mut stream = BlockingStream::connect(socket).map_err(|error| {
        CommandError::unreachable(format!(
            "no cellfs node answers on {}: {error}",
            socket.display()
        ))
        .hint("start the node with --ssh-socket, in a directory that this user may enter")
    })?;
    let mut talk = || -> io::Result<Vec<String>> {
        stream.write_all(format!("{}\n", serde_json::to_string(&request)?).as_bytes())?;
        if request.is_some() {
            let mut to = stream.try_clone()?;
            // The process does not wait for this thread, because a client may keep its input open.
            std::thread::spawn(move || {
                let _node_may_have_finished = io::copy(
                    &mut io::BufReader::with_capacity(BUFFER_BYTES, io::stdin()),
                    &mut to,
                );
                to.shutdown(std::net::Shutdown::Write)
            });
        }
        let mut from = io::BufReader::with_capacity(BUFFER_BYTES, &stream);
        let mut length = [0; 4];
        let mut frame = Vec::new();
        while from.read_exact(&mut length).map(|()| length != [0; 4])? {
            frame.resize(u32::from_be_bytes(length) as usize, 0);
            from.read_exact(&mut frame)?;
            output.write_all(&frame)?;
        }
        // A node that has not read all input resets the connection, so nothing is read after the value.
        let mut values = serde_json::Deserializer::from_reader(from).into_iter();
        Ok(values.next().ok_or(io::ErrorKind::UnexpectedEof)??)
    };
    match talk() {
        Ok(failure) => failure
            .first()
            .map_or(Ok(()), |why| Err(CommandError::failed(why))),
        Err(error) => Err(CommandError::failed(format!(
            "the session broke off: {error}"
        ))),
    }
}

/// Runs the session that sshd has started for the key with this fingerprint.
pub fn run_session(socket: &Path, fingerprint: String) -> CommandResult<()> {
    let variable = |name| std::env::var(name).unwrap_or_default();
    let request = SessionRequest {
        key: fingerprint,
        command: variable("SSH_ORIGINAL_COMMAND"),
        git_protocol: variable("GIT_PROTOCOL"),
    };
    // `Stdout` would hold back whatever follows the last line end.
    let output = std::os::fd::AsFd::as_fd(&io::stdout()).try_clone_to_owned()?;
    exchange(socket, Some(request), &mut std::fs::File::from(output))
}

/// A public key that the node accepts.
#[derive(Debug)]
pub struct AcceptedSshKey {
    /// The fingerprint of the key.
    pub fingerprint: String,
    /// The key as written in `authorized_keys`.
    pub text: String,
}

/// Returns the fingerprint and the text of each key that the node accepts.
pub fn list_keys(socket: &Path) -> CommandResult<Vec<AcceptedSshKey>> {
    let mut text = Vec::new();
    exchange(socket, None, &mut text)?;
    let text = String::from_utf8_lossy(&text);
    let keys = text.lines().filter_map(|line| line.split_once(' '));
    Ok(keys
        .map(|(fingerprint, key)| AcceptedSshKey {
            fingerprint: fingerprint.to_owned(),
            text: key.to_owned(),
        })
        .collect())
}
