//! Reads the start of a connection before russh does, to choose the host keys that the client is offered.
//!
//! The client's order decides among the offered keys. Some libraries put ECDSA first even if they know only a server's
//! Ed25519 key, and then report an attack. A client that has Ed25519 is therefore offered nothing else. OpenSSH asks for
//! the key that it knows, and is offered all.

use std::io::{self, Cursor};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedWriteHalf;
use tokio::time::timeout;

/// The first line of the server.
pub(super) const SERVER_ID: &str = "SSH-2.0-cellfs";
/// Room for the client's first line, and for the longest packet that RFC 4253 demands.
const GREETING_BYTES_MAX: u64 = 36_000;
/// A client may wait for the server's algorithms before it sends its own.
const ALGORITHMS_WAIT: Duration = Duration::from_secs(3);

/// The host keys for one client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OfferedKeys {
    MainOnly,
    All,
}

/// Returns the offer, once the first bytes of a client are enough to decide.
fn choose_keys(greeting: &[u8]) -> Option<OfferedKeys> {
    let line_end = greeting.iter().position(|byte| *byte == b'\n')?;
    if greeting.starts_with(b"SSH-2.0-OpenSSH") {
        return Some(OfferedKeys::All);
    }
    let (len, rest) = greeting[line_end + 1..].split_first_chunk()?;
    let algorithms = rest.get(..u32::from_be_bytes(*len) as usize)?;
    let name = b"ssh-ed25519";
    if algorithms.windows(name.len()).any(|window| window == name) {
        Some(OfferedKeys::MainOnly)
    } else {
        Some(OfferedKeys::All)
    }
}

/// Greets a client. Returns the offer, and a stream on which russh can begin as if nothing had happened.
pub(super) async fn greet_client(
    stream: TcpStream,
) -> io::Result<(OfferedKeys, impl AsyncRead + AsyncWrite + Unpin + Send)> {
    let (mut input, mut output) = stream.into_split();
    let line = format!("{SERVER_ID}\r\n");
    output.write_all(line.as_bytes()).await?;

    let mut greeting = Vec::new();
    let mut limited = (&mut input).take(GREETING_BYTES_MAX);
    while choose_keys(&greeting).is_none() {
        let reading = timeout(ALGORITHMS_WAIT, limited.read_buf(&mut greeting)).await;
        match reading {
            // The first line takes as long as the link needs.
            Err(_) if greeting.is_empty() => {}
            Err(_) | Ok(Ok(0)) => break,
            Ok(read) => _ = read?,
        }
    }

    let offer = choose_keys(&greeting).unwrap_or(OfferedKeys::All);
    let output = GreetedOutput {
        output,
        repeated_bytes: line.len(),
    };
    let input = Cursor::new(greeting).chain(input);
    Ok((offer, tokio::io::join(input, output)))
}

/// Drops the server's first line, which the client has already.
struct GreetedOutput {
    output: OwnedWriteHalf,
    repeated_bytes: usize,
}

impl AsyncWrite for GreetedOutput {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.repeated_bytes == 0 {
            return Pin::new(&mut self.output).poll_write(context, bytes);
        }
        let dropped = self.repeated_bytes.min(bytes.len());
        self.repeated_bytes -= dropped;
        Poll::Ready(Ok(dropped))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.output).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.output).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_client_that_needs_it_gets_the_second_key() {
        let greeting = |program: &str, algorithms: &str| {
            let len = u32::try_from(algorithms.len()).unwrap().to_be_bytes();
            let line = format!("SSH-2.0-{program}\r\n");
            [line.as_bytes(), &len, algorithms.as_bytes()].concat()
        };
        let both = greeting("Go", "ecdsa-sha2-nistp256,ssh-ed25519");
        assert_eq!(choose_keys(&both), Some(OfferedKeys::MainOnly));
        assert_eq!(choose_keys(&both[..both.len() - 1]), None);
        let old = greeting("JSCH-0.1.54", "ssh-rsa,ecdsa-sha2-nistp256");
        assert_eq!(choose_keys(&old), Some(OfferedKeys::All));
        assert_eq!(
            choose_keys(b"SSH-2.0-OpenSSH_9.2\r\n"),
            Some(OfferedKeys::All)
        );
    }
}
