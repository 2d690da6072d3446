//! The blocking client for the control socket. Commands have no async runtime.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;

use super::failure::{Answer, Code, Failure};
use super::lock::StateLock;
use super::readiness::Ready;
use super::socket::SocketPath;
use super::wire::{
    AnswerLine, Attach, Changed, Checkout, Conflicts, ConflictsOf, DefaultBranchRequest, DiffOf,
    Differing, Gathered, Invite, LogEntry, LogOf, Member, Merges, MergesOf, PathOf, PinOf, Pinned,
    Request, RequestLine, ResolveOf, RestoreOf, Scrubbed, Status, Tagged, TagsOf, UrlOf,
    VolumeSummary, Whereabouts,
};
use super::{LINE_BYTES_MAX, PROTOCOL_VERSION, SOCKET_NAME};

mod bytes;

/// Timeout for a response.
const PATIENCE: Duration = Duration::from_secs(120);

/// Time allowed for a restarting node to lock the state directory again.
const GONE: Duration = Duration::from_secs(5);

/// A connection to the node of a state directory.
#[derive(Debug)]
pub struct Client {
    state: PathBuf,
    stream: BufReader<UnixStream>,
}

impl Client {
    /// Connects to the node of a state directory.
    ///
    /// # Errors
    /// Returns [`CommandExitCode::Unreachable`] if no node is running.
    pub fn connect(state: &Path) -> Answer<Self> {
        Self::find(state)?.ok_or_else(|| {
            let arg = state.display();
            Failure::new(
                Code::Unreachable,
                format!("no node runs on state {arg}"),
            )
            .hint(format!(
                "start one: cellfs mount DIR --state {arg} (commands find their node by --state DIR or CELLFS_STATE)"
            ))
        })
    }

    /// Connects to the node, or returns `None` if no node is running.
    ///
    /// # Errors
    /// Fails if the socket exists but is not accessible.
    pub fn find(state: &Path) -> Answer<Option<Self>> {
        let connected = SocketPath::new(state, SOCKET_NAME)
            .and_then(|path| UnixStream::connect(path.path()))
            .and_then(|s| {
                s.set_read_timeout(Some(PATIENCE))?;
                s.set_write_timeout(Some(PATIENCE))?;
                Ok(s)
            });
        match connected {
            Ok(stream) => Ok(Some(Self {
                state: state.to_owned(),
                stream: BufReader::new(stream),
            })),
            Err(e) => match e.kind() {
                io::ErrorKind::NotFound
                | io::ErrorKind::ConnectionRefused
                | io::ErrorKind::NotADirectory => Ok(None),
                _ => Err(Failure::new(
                    Code::Unreachable,
                    format!("the node on state {} cannot be asked: {e}", state.display()),
                )
                .hint("run the command as the user who runs the node")),
            },
        }
    }

    /// Sends a request and waits for the response.
    ///
    /// # Errors
    /// Returns the node's error, or fails if the node does not respond.
    pub fn ask<T: DeserializeOwned>(&mut self, request: Request) -> Answer<T> {
        self.send(request)?;
        self.answer()
    }

    fn send(&mut self, request: Request) -> Answer<()> {
        let v = PROTOCOL_VERSION;
        let mut line = serde_json::to_vec(&RequestLine { v, request })
            .map_err(|e| Failure::usage(format!("cannot encode the request: {e}")))?;
        if line.len() >= LINE_BYTES_MAX {
            return Err(Failure::usage("the request is too long"));
        }
        line.push(b'\n');
        let sent = self.stream.get_mut().write_all(&line);
        sent.map_err(|e| self.silent(&e))
    }

    fn answer<T: DeserializeOwned>(&mut self) -> Answer<T> {
        let answer = self.line().map_err(|e| self.silent(&e))?;
        let answer: AnswerLine = serde_json::from_slice(&answer)
            .map_err(|e| Failure::failed(format!("the node's response is malformed: {e}")))?;
        if let Some(failure) = answer.error {
            return Err(failure);
        }
        serde_json::from_value(answer.ok.unwrap_or(serde_json::Value::Null))
            .map_err(|e| Failure::failed(format!("the node's response has an incompatible version: {e}")))
    }

    fn line(&mut self) -> io::Result<Vec<u8>> {
        let mut answer = Vec::new();
        let limit = u64::try_from(LINE_BYTES_MAX).unwrap_or(u64::MAX);
        (&mut self.stream)
            .take(limit)
            .read_until(b'\n', &mut answer)?;
        if answer.ends_with(b"\n") {
            Ok(answer)
        } else {
            Err(io::ErrorKind::UnexpectedEof.into())
        }
    }

    fn silent(&self, e: &io::Error) -> Failure {
        let why = match e.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => {
                format!("no response in {} s", PATIENCE.as_secs())
            }
            io::ErrorKind::UnexpectedEof => "it ended the connection".to_owned(),
            _ => e.to_string(),
        };
        let state = self.state.display();
        Failure::new(
            Code::Unreachable,
            format!("the node on state {state} does not answer: {why}"),
        )
        .hint(format!("its log is {state}/log"))
    }

    /// Returns the node's status.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn status(&mut self) -> Answer<Status> {
        self.ask(Request::Status)
    }

    /// Mounts an additional folder.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn attach(&mut self, what: Attach) -> Answer<Ready> {
        self.ask(Request::Attach(what))
    }

    /// Unmounts a folder.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn detach(&mut self, dir: PathBuf) -> Answer<()> {
        self.ask(Request::Detach { dir })
    }

    /// Issues a ticket.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn invite(&mut self, what: Invite) -> Answer<String> {
        self.ask(Request::Invite(what))
    }

    /// Returns a git URL.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn url(&mut self, what: UrlOf) -> Answer<String> {
        self.ask(Request::Url(what))
    }

    /// Lists the members.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn members(&mut self) -> Answer<Vec<Member>> {
        self.ask(Request::Members)
    }

    /// Admits a pending node.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn admit(&mut self, code: String) -> Answer<Member> {
        self.ask(Request::Admit { code })
    }

    /// Leaves the cell.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn leave(&mut self, force: bool) -> Answer<()> {
        self.ask(Request::Leave { force })
    }

    /// Removes a node from the cell.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn forget(&mut self, node: String) -> Answer<Member> {
        self.ask(Request::Forget { node })
    }

    /// Lists commits.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn log(&mut self, what: LogOf) -> Answer<Vec<LogEntry>> {
        self.ask(Request::Log(what))
    }

    /// Returns a page of the conflict list.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn conflicts(&mut self, what: ConflictsOf) -> Answer<Conflicts> {
        self.ask(Request::Conflicts(what))
    }

    /// Resolves a conflict.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn resolve(&mut self, what: ResolveOf) -> Answer<Changed> {
        self.ask(Request::Resolve(what))
    }

    /// Exports the versions of a conflict to files.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn checkout(&mut self, what: PathOf) -> Answer<Checkout> {
        self.ask(Request::Checkout(what))
    }

    /// Lists automatic merges.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn merges(&mut self, what: MergesOf) -> Answer<Merges> {
        self.ask(Request::Merges(what))
    }

    /// Exports two states of a path to files.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn diff(&mut self, what: DiffOf) -> Answer<Differing> {
        self.ask(Request::Diff(what))
    }

    /// Restores an earlier state of a path.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn restore(&mut self, what: RestoreOf) -> Answer<Changed> {
        self.ask(Request::Restore(what))
    }

    /// Lists the nodes holding the large files at a path.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn whereabouts(&mut self, what: PathOf) -> Answer<Whereabouts> {
        self.ask(Request::Where(what))
    }

    /// Pins, unpins or drops a path. Has no timeout, because peers may hash whole files before
    /// promising to retain the files.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn pin(&mut self, what: PinOf) -> Answer<Pinned> {
        let patient = self.stream.get_mut().set_read_timeout(None);
        patient.map_err(|e| self.silent(&e))?;
        self.ask(Request::Pin(what))
    }

    /// Optionally sets the node's tags, and lists the members' tags.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn tags(&mut self, what: TagsOf) -> Answer<Vec<Tagged>> {
        self.ask(Request::Tags(what))
    }

    /// Compacts the volumes' repositories, without a timeout.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn gc(&mut self) -> Answer<Vec<Gathered>> {
        let patient = self.stream.get_mut().set_read_timeout(None);
        patient.map_err(|e| self.silent(&e))?;
        self.ask(Request::Gc)
    }

    /// Verifies the stored large-file content, without a timeout.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn scrub(&mut self) -> Answer<Vec<Scrubbed>> {
        let patient = self.stream.get_mut().set_read_timeout(None);
        patient.map_err(|e| self.silent(&e))?;
        self.ask(Request::Scrub)
    }

    /// Shows or changes a default branch. Waits without a limit, because the tree may be large.
    ///
    /// # Errors
    /// As [`Self::ask`].
    pub fn default_branch(&mut self, request: DefaultBranchRequest) -> Answer<VolumeSummary> {
        let unlimited = self.stream.get_mut().set_read_timeout(None);
        unlimited.map_err(|e| self.silent(&e))?;
        self.ask(Request::DefaultBranch(request))
    }

    /// Restarts the node as `program` and waits until the new process responds.
    ///
    /// # Errors
    /// See [`Self::call`]. Also fails if the new process does not start.
    pub fn restart(mut self, program: PathBuf) -> Answer<Status> {
        self.ask::<()>(Request::Restart { program })?;
        let began = Instant::now();
        let mut failure = None;
        while began.elapsed() < PATIENCE {
            std::thread::sleep(Duration::from_millis(20));
            let status = match Self::find(&self.state) {
                Ok(Some(mut next)) => next.status(),
                Ok(None) if began.elapsed() > GONE && StateLock::holder(&self.state).is_none() => {
                    break;
                }
                Ok(None) => continue,
                Err(e) => Err(e),
            };
            match status {
                Ok(status) => return Ok(status),
                Err(e) => failure = Some(e),
            }
        }
        Err(failure.unwrap_or_else(|| {
            let what = "the node ended, and the new one did not come up";
            Failure::new(Code::Unreachable, what)
                .hint(format!("its log is {}/log", self.state.display()))
        }))
    }

    /// Stops the node.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn shutdown(&mut self) -> Answer<()> {
        self.ask(Request::Shutdown)
    }
}
