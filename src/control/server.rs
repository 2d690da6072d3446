//! The node's side of the control socket.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::tasks;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::CONNECTIONS_MAX;
use crate::failure::CommandError;
use crate::lines::LINE_BYTES_MAX;
use crate::lock::StateLock;
use crate::socket::{SOCKET_NAME, SocketPath};
use crate::table::{CommandTable, send_answer};

/// Idle connections are closed after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The connections that wait for their turn are accepted too, so that a busy node answers probes.
const ACCEPTED_MAX: usize = 8 * CONNECTIONS_MAX;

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
    pub async fn run(self: Arc<Self>, table: Arc<CommandTable>, stop: CancellationToken) {
        let permits = Arc::new(Semaphore::new(ACCEPTED_MAX));
        let turns = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
            let accepted = tokio::select! {
                // Otherwise `node restart` could take this process for its successor.
                biased;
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
            let table = Arc::clone(&table);
            let turns = Arc::clone(&turns);
            tasks::spawn(async move {
                if let Err(error) = serve(stream, &table, &turns).await {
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

async fn serve(stream: UnixStream, table: &CommandTable, turns: &Semaphore) -> io::Result<()> {
    let mut connection = BufReader::new(stream);
    let first = tokio::time::timeout(IDLE_TIMEOUT, connection.fill_buf()).await??;
    if first.is_empty() {
        return Ok(());
    }

    let _turn = turns.acquire().await;
    loop {
        let mut line = Vec::new();
        let mut bounded = (&mut connection).take(LINE_BYTES_MAX as u64);
        let got = tokio::time::timeout(IDLE_TIMEOUT, bounded.read_until(b'\n', &mut line)).await;
        let Ok(got) = got else { return Ok(()) };
        if got? == 0 {
            return Ok(());
        }
        if !line.ends_with(b"\n") {
            // The rest of the line would be read as the next request, so answer and close.
            let what = format!("a request is one line of at most {LINE_BYTES_MAX} bytes");
            return send_answer::<()>(&mut connection, Err(CommandError::usage(what))).await;
        }
        table.serve(&line, &mut connection).await?;
    }
}
