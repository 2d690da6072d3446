//! The blocking client for the control socket. Commands have no async runtime.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;

use super::failure::{CommandError, CommandExitCode, CommandResult};
use super::lock::StateLock;
use super::readiness::ReadyInfo;
use super::socket::SocketPath;
use super::wire::{
    AttachRequest, ChangeReport, ConflictCheckout, ConflictPage, ConflictsRequest, ControlRequest,
    DefaultBranchRequest, DiffExport, DiffRequest, IgnoreReport, IgnoreRequest, InviteRequest,
    LogEntry, LogRequest, MemberEntry, MemberTags, MergesRequest, MergesResponse, NodeStatus,
    PathRequest, PinReport, PinRequest, PlacementReport, PurgeReport, PurgeRequest, ReplicaReport,
    RequestLine, ResolveRequest, ResponseLine, RestoreRequest, RetentionReport, RetentionRequest,
    SyncRequest, SyncUpdate, TagsRequest, UrlRequest, VolumeGcReport, VolumeScrubReport,
    VolumeSummary,
};
use super::{LINE_BYTES_MAX, PROTOCOL_VERSION, SOCKET_NAME};

mod bytes;

/// Timeout for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

/// Time allowed for a restarting node to lock the state directory again.
const RELOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection to the node of a state directory.
#[derive(Debug)]
pub struct ControlClient {
    state: PathBuf,
    stream: BufReader<UnixStream>,
}

impl ControlClient {
    /// Connects to the node of a state directory.
    ///
    /// # Errors
    /// Returns [`CommandExitCode::Unreachable`] if no node is running.
    pub fn connect(state: &Path) -> CommandResult<Self> {
        Self::try_connect(state)?.ok_or_else(|| {
            let arg = state.display();
            CommandError::new(
                CommandExitCode::Unreachable,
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
    pub fn try_connect(state: &Path) -> CommandResult<Option<Self>> {
        let connected = SocketPath::new(state, SOCKET_NAME)
            .and_then(|path| UnixStream::connect(path.path()))
            .and_then(|s| {
                s.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
                s.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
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
                _ => Err(CommandError::new(
                    CommandExitCode::Unreachable,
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
    pub fn call<T: DeserializeOwned>(&mut self, request: ControlRequest) -> CommandResult<T> {
        self.send(request)?;
        self.read_response()
    }

    /// Like [`Self::call`], for work that may take any time.
    fn call_patiently<T: DeserializeOwned>(&mut self, request: ControlRequest) -> CommandResult<T> {
        let unlimited = self.stream.get_mut().set_read_timeout(None);
        unlimited.map_err(|e| self.no_response_error(&e))?;
        self.call(request)
    }

    /// Waits until enough nodes have the writes so far. Calls `show` every second.
    ///
    /// # Errors
    /// See [`Self::call`]. A level that is not reached is no error.
    pub fn sync(
        &mut self,
        params: SyncRequest,
        mut show: impl FnMut(Option<&ReplicaReport>),
    ) -> CommandResult<ReplicaReport> {
        self.send(ControlRequest::Sync(params))?;
        loop {
            match self.read_response()? {
                SyncUpdate::Waiting(progress) => show(progress.as_ref()),
                SyncUpdate::Done(report) => return Ok(report),
            }
        }
    }

    fn send(&mut self, request: ControlRequest) -> CommandResult<()> {
        let v = PROTOCOL_VERSION;
        let mut line = serde_json::to_vec(&RequestLine { v, request })
            .map_err(|e| CommandError::usage(format!("cannot encode the request: {e}")))?;
        if line.len() >= LINE_BYTES_MAX {
            return Err(CommandError::usage("the request is too long"));
        }
        line.push(b'\n');
        let sent = self.stream.get_mut().write_all(&line);
        sent.map_err(|e| self.no_response_error(&e))
    }

    fn read_response<T: DeserializeOwned>(&mut self) -> CommandResult<T> {
        let answer = self.read_line().map_err(|e| self.no_response_error(&e))?;
        let answer: ResponseLine = serde_json::from_slice(&answer)
            .map_err(|e| CommandError::failed(format!("the node's response is malformed: {e}")))?;
        if let Some(failure) = answer.error {
            if failure.what.contains("this node knows: unknown variant") {
                return Err(
                    CommandError::usage("the running node is too old for this command")
                        .hint("upgrade it to this program: cellfs restart"),
                );
            }
            return Err(failure);
        }
        serde_json::from_value(answer.ok.unwrap_or(serde_json::Value::Null)).map_err(|e| {
            CommandError::failed(format!(
                "the node's response has an incompatible version: {e}"
            ))
        })
    }

    fn read_line(&mut self) -> io::Result<Vec<u8>> {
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

    fn no_response_error(&self, e: &io::Error) -> CommandError {
        let why = match e.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => {
                format!("no response in {} s", RESPONSE_TIMEOUT.as_secs())
            }
            io::ErrorKind::UnexpectedEof => "it ended the connection".to_owned(),
            _ => e.to_string(),
        };
        let state = self.state.display();
        CommandError::new(
            CommandExitCode::Unreachable,
            format!("the node on state {state} does not answer: {why}"),
        )
        .hint(format!("its log is {state}/log"))
    }

    /// Returns the node's status.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn status(&mut self) -> CommandResult<NodeStatus> {
        self.call(ControlRequest::Status)
    }

    /// Mounts an additional folder.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn attach(&mut self, what: AttachRequest) -> CommandResult<ReadyInfo> {
        self.call(ControlRequest::Attach(what))
    }

    /// Unmounts a folder.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn detach(&mut self, dir: PathBuf) -> CommandResult<()> {
        self.call(ControlRequest::Detach { dir })
    }

    /// Issues a ticket.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn invite(&mut self, what: InviteRequest) -> CommandResult<String> {
        self.call(ControlRequest::Invite(what))
    }

    /// Returns a git URL.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn url(&mut self, what: UrlRequest) -> CommandResult<String> {
        self.call(ControlRequest::Url(what))
    }

    /// Lists the members.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn members(&mut self) -> CommandResult<Vec<MemberEntry>> {
        self.call(ControlRequest::Members)
    }

    /// Admits a pending node.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn admit(&mut self, code: String) -> CommandResult<MemberEntry> {
        self.call(ControlRequest::Admit { code })
    }

    /// Leaves the cell.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn leave(&mut self, force: bool) -> CommandResult<()> {
        self.call_patiently(ControlRequest::Leave { force })
    }

    /// Removes a node from the cell.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn forget(&mut self, node: String) -> CommandResult<MemberEntry> {
        self.call(ControlRequest::Forget { node })
    }

    /// Lists commits.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn log(&mut self, what: LogRequest) -> CommandResult<Vec<LogEntry>> {
        self.call(ControlRequest::Log(what))
    }

    /// Returns a page of the conflict list.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn conflicts(&mut self, what: ConflictsRequest) -> CommandResult<ConflictPage> {
        self.call(ControlRequest::Conflicts(what))
    }

    /// Resolves a conflict.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn resolve(&mut self, what: ResolveRequest) -> CommandResult<ChangeReport> {
        self.call(ControlRequest::Resolve(what))
    }

    /// Exports the versions of a conflict to files.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn checkout(&mut self, what: PathRequest) -> CommandResult<ConflictCheckout> {
        self.call(ControlRequest::Checkout(what))
    }

    /// Lists automatic merges.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn merges(&mut self, what: MergesRequest) -> CommandResult<MergesResponse> {
        self.call(ControlRequest::Merges(what))
    }

    /// Exports two states of a path to files.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn diff(&mut self, what: DiffRequest) -> CommandResult<DiffExport> {
        self.call(ControlRequest::Diff(what))
    }

    /// Restores an earlier state of a path.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn restore(&mut self, what: RestoreRequest) -> CommandResult<ChangeReport> {
        self.call_patiently(ControlRequest::Restore(what))
    }

    /// Lists the nodes holding the large files at a path.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn whereabouts(&mut self, what: PathRequest) -> CommandResult<PlacementReport> {
        self.call(ControlRequest::Where(what))
    }

    /// Pins, unpins or drops a path. Has no timeout, because peers may hash whole files before
    /// promising to retain the files.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn pin(&mut self, what: PinRequest) -> CommandResult<PinReport> {
        self.call_patiently(ControlRequest::Pin(what))
    }

    /// Optionally sets the node's tags, and lists the members' tags.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn tags(&mut self, what: TagsRequest) -> CommandResult<Vec<MemberTags>> {
        self.call(ControlRequest::Tags(what))
    }

    /// Sends a request about copies, without a timeout: a report visits every large file.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn placement<T: DeserializeOwned>(
        &mut self,
        request: super::wire::PlacementRequest,
    ) -> CommandResult<T> {
        self.call_patiently(ControlRequest::Placement(request))
    }

    /// Compacts the volumes' repositories, without a timeout.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn gc(&mut self) -> CommandResult<Vec<VolumeGcReport>> {
        self.call_patiently(ControlRequest::Gc)
    }

    /// Lists or suggests local paths, without a timeout.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn ignored(&mut self, request: IgnoreRequest) -> CommandResult<IgnoreReport> {
        self.call_patiently(ControlRequest::Ignored(request))
    }

    /// Shows or changes a retention policy, without a timeout.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn retention(&mut self, request: RetentionRequest) -> CommandResult<RetentionReport> {
        self.call_patiently(ControlRequest::Retention(request))
    }

    /// Purges content or lists the purges, without a timeout.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn purge(&mut self, request: PurgeRequest) -> CommandResult<PurgeReport> {
        self.call_patiently(ControlRequest::Purge(request))
    }

    /// Verifies the stored large-file content, without a timeout.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn scrub(&mut self) -> CommandResult<Vec<VolumeScrubReport>> {
        self.call_patiently(ControlRequest::Scrub)
    }

    /// Shows or changes a default branch. Waits without a limit, because the tree may be large.
    ///
    /// # Errors
    /// As [`Self::call`].
    pub fn default_branch(
        &mut self,
        request: DefaultBranchRequest,
    ) -> CommandResult<VolumeSummary> {
        self.call_patiently(ControlRequest::DefaultBranch(request))
    }

    /// Restarts the node as `program` and waits until the new process responds.
    ///
    /// # Errors
    /// See [`Self::call`]. Also fails if the new process does not start.
    pub fn restart(mut self, program: PathBuf) -> CommandResult<NodeStatus> {
        self.call::<()>(ControlRequest::Restart { program })?;
        let began = Instant::now();
        let mut failure = None;
        while began.elapsed() < RESPONSE_TIMEOUT {
            std::thread::sleep(Duration::from_millis(20));
            let status = match Self::try_connect(&self.state) {
                Ok(Some(mut next)) => next.status(),
                Ok(None)
                    if began.elapsed() > RELOCK_TIMEOUT
                        && StateLock::holder(&self.state).is_none() =>
                {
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
            CommandError::new(CommandExitCode::Unreachable, what)
                .hint(format!("its log is {}/log", self.state.display()))
        }))
    }

    /// Stops the node.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn shutdown(&mut self) -> CommandResult<()> {
        self.call(ControlRequest::Shutdown)
    }
}
