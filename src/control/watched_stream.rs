//! The client's end of the control socket, which notices a node that has frozen.
//!
//! A command may be silent for as long as its work takes. During a silence, the stream therefore opens
//! a second connection and sends nothing. A running node closes that one at once.

use std::io::ErrorKind::{TimedOut, WouldBlock};
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::socket::{SOCKET_NAME, SocketPath};

/// The timing of the probes that tell a busy node from a stuck one.
#[derive(Clone, Copy)]
struct ProbeTimes {
    /// The silence after which a probe is sent.
    interval: Duration,
    /// The longest wait for a probe's answer.
    timeout: Duration,
}

/// The silence before a probe, and the time that the node has to answer the probe.
const PROBE_TIMES: ProbeTimes = ProbeTimes {
    interval: Duration::from_secs(3),
    timeout: Duration::from_secs(12),
};

/// A connection whose reads and writes fail with `TimedOut` if the node does not run.
#[derive(Debug)]
pub(crate) struct WatchedStream {
    stream: UnixStream,
    state: PathBuf,
    probe_timeout: Duration,
    /// The longest silence of a node that does run.
    pub(crate) silence_max: Option<Duration>,
}

fn connect(state: &Path) -> io::Result<UnixStream> {
    UnixStream::connect(SocketPath::new(state, SOCKET_NAME)?.path())
}

fn is_timeout<T>(result: &io::Result<T>) -> bool {
    matches!(result, Err(error) if matches!(error.kind(), WouldBlock | TimedOut))
}

impl WatchedStream {
    pub(crate) fn connect(state: &Path) -> io::Result<Self> {
        Self::with_probe_times(state, PROBE_TIMES)
    }

    fn with_probe_times(state: &Path, times: ProbeTimes) -> io::Result<Self> {
        let stream = connect(state)?;
        stream.set_read_timeout(Some(times.interval))?;
        stream.set_write_timeout(Some(times.interval))?;
        Ok(Self {
            stream,
            state: state.to_owned(),
            probe_timeout: times.timeout,
            silence_max: None,
        })
    }

    /// A node that is stopping has no socket, and ends the first connection by itself.
    fn is_node_frozen(&self) -> bool {
        let probe = connect(&self.state).and_then(|mut probe| {
            probe.set_read_timeout(Some(self.probe_timeout))?;
            probe.shutdown(Shutdown::Write)?;
            probe.read(&mut [0])
        });
        is_timeout(&probe)
    }

    fn repeat_while_alive(
        &self,
        mut call: impl FnMut(&UnixStream) -> io::Result<usize>,
    ) -> io::Result<usize> {
        let began = Instant::now();
        loop {
            let result = call(&self.stream);
            if !is_timeout(&result) {
                return result;
            }
            if self
                .silence_max
                .is_some_and(|limit| began.elapsed() >= limit)
                || self.is_node_frozen()
            {
                let why = format!("no response in {} s", began.elapsed().as_secs());
                return Err(io::Error::new(TimedOut, why));
            }
        }
    }
}

impl Read for WatchedStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.repeat_while_alive(|mut stream| stream.read(buffer))
    }
}

impl Write for WatchedStream {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        self.repeat_while_alive(|mut stream| stream.write(buffer))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    const SHORT: Duration = Duration::from_millis(10);

    #[test]
    fn a_read_fails_if_the_node_accepts_no_probe() {
        let dir = tempfile::tempdir().unwrap();
        let _frozen = UnixListener::bind(dir.path().join(SOCKET_NAME)).unwrap();
        let times = ProbeTimes {
            interval: SHORT,
            timeout: SHORT,
        };
        let mut stream = WatchedStream::with_probe_times(dir.path(), times).unwrap();
        assert_eq!(stream.read(&mut [0]).unwrap_err().kind(), TimedOut);
    }

    #[test]
    fn a_read_outlasts_silences_while_the_node_closes_the_probes() {
        let dir = tempfile::tempdir().unwrap();
        let listener = UnixListener::bind(dir.path().join(SOCKET_NAME)).unwrap();
        let times = ProbeTimes {
            interval: SHORT,
            timeout: Duration::from_secs(60),
        };
        let mut stream = WatchedStream::with_probe_times(dir.path(), times).unwrap();
        let node = std::thread::spawn(move || {
            let (mut command, _) = listener.accept().unwrap();
            listener.incoming().take(3).for_each(drop);
            command.write_all(b"!").unwrap();
        });
        assert_eq!(stream.read(&mut [0]).unwrap(), 1);
        node.join().unwrap();
    }
}
