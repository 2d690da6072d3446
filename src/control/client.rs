//! The blocking client for the control socket. Commands have no async runtime.
//!
//! Each request names its protocol, and a node of another protocol refuses it before it does anything.

use std::io::ErrorKind::{ConnectionRefused, NotADirectory, NotFound};
use std::io::{self, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use cellfs_base::container;
use cellfs_base::path::quote_for_shell;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::byte_stream::{self, StreamCopyError};
use crate::command::{Command, WithDownload, WithProgress, WithUpload};
use crate::failure::{CommandError, CommandExitCode, CommandResult};
use crate::lines::{self, ANSWER_BYTES_MAX, AnswerLine, PROTOCOL_VERSION, ProgressUpdate};
use crate::watched_stream::WatchedStream;

/// The longest silence of a node that runs, unless the command has [`Command::NO_TIMEOUT`].
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

/// No node knows this command, but its refusal names the node's protocol.
#[derive(Serialize, Deserialize)]
struct ProtocolProbe;
crate::command!(ProtocolProbe, "protocol" => ());

/// A connection to the node of a state directory.
#[derive(Debug)]
pub struct ControlClient {
    state: PathBuf,
    stream: BufReader<WatchedStream>,
    /// The protocol of the requests.
    protocol: u32,
    /// The protocol of the node, once it has answered.
    node_protocol: Option<u32>,
}

impl ControlClient {
    /// Connects to the node of a state directory.
    ///
    /// # Errors
    /// Returns [`CommandExitCode::Unreachable`] if no node is running.
    pub fn connect(state: &Path) -> CommandResult<Self> {
        Self::try_connect(state)?.ok_or_else(|| {
            let arg = state.display();
            let aside = if container::is_inside() {
"; if the container has just started, its node may still wait for a member: docker logs CONTAINER"
} else {
""
};
            CommandError::unreachable(format!("no node runs on state {arg}"))
            .hint(format!(
                "start one: cellfs mount DIR --state {arg} (commands find their node by --state DIR or CELLFS_STATE){aside}"
            ))
        })
    }

    /// Connects to the node, or returns `None` if no node is running.
    ///
    /// # Errors
    /// Fails if the socket exists but is not accessible.
    pub fn try_connect(state: &Path) -> CommandResult<Option<Self>> {
        match WatchedStream::connect(state) {
            Ok(stream) => Ok(Some(Self {
                state: state.to_owned(),
                stream: BufReader::new(stream),
                protocol: PROTOCOL_VERSION,
                node_protocol: None,
            })),
            Err(e) if matches!(e.kind(), NotFound | ConnectionRefused | NotADirectory) => Ok(None),
            Err(e) => {
                let what = format!("the node on state {} cannot be asked: {e}", state.display());
                let hint = "run the command as the user who runs the node";
                Err(CommandError::unreachable(what).hint(hint))
            }
        }
    }

    /// Sends a command and waits for its answer.
    ///
    /// # Errors
    /// Returns the node's error, or fails if the node does not respond.
    pub fn call<C: Command<Stream = ()>>(&mut self, command: &C) -> CommandResult<C::Answer> {
        self.send(command)?;
        self.read_answer()
    }

    /// Like [`Self::call`], but repeats the command in the node's protocol if that is another. Only the commands that
    /// stop and replace a node may use this, and their lines never change.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn call_in_any_protocol<C: Command<Stream = ()>>(
        &mut self,
        command: &C,
    ) -> CommandResult<C::Answer> {
        let answer = self.call(command);
        let Some(protocol) = self.other_protocol() else {
            return answer;
        };
        let mut client = Self::connect(&self.state)?;
        client.protocol = protocol;
        client.call(command)
    }

    /// Returns the protocol of the node, if an answer has shown that it is not the one of the requests.
    #[must_use]
    pub fn other_protocol(&self) -> Option<u32> {
        self.node_protocol.filter(|node| *node != self.protocol)
    }

    /// Like [`Self::call`], and passes the node's progress to `show` every second.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn call_with_progress<C: Command<Stream = WithProgress<P>>, P: DeserializeOwned>(
        &mut self,
        command: &C,
        mut show: impl FnMut(Option<&P>),
    ) -> CommandResult<C::Answer> {
        self.send(command)?;
        loop {
            match self.read_answer::<ProgressUpdate<P, C::Answer>>()? {
                ProgressUpdate::Waiting(progress) => show(progress.as_ref()),
                ProgressUpdate::Done(answer) => return Ok(answer),
            }
        }
    }

    /// Like [`Self::call`], and sends the content of `from` after the command.
    ///
    /// # Errors
    /// See [`Self::call`]. A read error leaves the connection unusable.
    pub fn upload<C: Command<Stream = WithUpload>>(
        &mut self,
        command: &C,
        from: &mut dyn Read,
    ) -> CommandResult<C::Answer> {
        // A node of another protocol may take the content for requests.
        if self.node_protocol != Some(self.protocol)
            && let Err(failure) = self.call(&ProtocolProbe)
            && self.node_protocol != Some(self.protocol)
        {
            return Err(failure);
        }

        self.send(command)?;
        match byte_stream::send_file(from, self.stream.get_mut()) {
            Ok(()) => self.read_answer(),
            Err(StreamCopyError::File(e)) => Err(file_error(&e)),
            // The node sends the reason before closing the connection.
            Err(StreamCopyError::Socket(e)) => match self.read_answer::<C::Answer>() {
                Err(failure) if failure.code != CommandExitCode::Unreachable => Err(failure),
                _ => Err(self.no_response_error(&e)),
            },
        }
    }

    /// Streams content into `to` and returns the announced length. The caller must verify the
    /// length and the content.
    ///
    /// # Errors
    /// See [`Self::call`]. A write error leaves the connection unusable.
    pub fn download(
        &mut self,
        command: &impl Command<Stream = WithDownload>,
        to: &mut dyn Write,
    ) -> CommandResult<u64> {
        self.send(command)?;
        let length = self.read_answer()?;
        match byte_stream::receive_file(&mut self.stream, to) {
            Ok(()) => self.read_answer().map(|()| length),
            Err(StreamCopyError::File(e)) => Err(file_error(&e)),
            Err(StreamCopyError::Socket(e)) => Err(self.no_response_error(&e)),
        }
    }

    fn send<C: Command>(&mut self, command: &C) -> CommandResult<()> {
        let line = lines::encode_request(command, self.protocol)?;
        let stream = self.stream.get_mut();
        stream.silence_max = (!C::NO_TIMEOUT).then_some(RESPONSE_TIMEOUT);
        let sent = stream.write_all(&line);
        sent.map_err(|e| self.no_response_error(&e))
    }

    fn read_answer<T: DeserializeOwned>(&mut self) -> CommandResult<T> {
        let answer = match lines::read_line(&mut self.stream, ANSWER_BYTES_MAX) {
            Ok(line) if line.ends_with(b"\n") => AnswerLine::parse(&line)?,
            Ok(_) => return Err(self.no_response_error(&io::ErrorKind::UnexpectedEof.into())),
            Err(e) => return Err(self.no_response_error(&e)),
        };
        self.node_protocol = Some(answer.v);
        // A later node says itself which program to use.
        if answer.v < self.protocol {
            let state = quote_for_shell(&self.state);
            let what =
                format!("the node on state {state} runs an earlier release than this command");
            let hint =
                format!("to switch it to this program, run: cellfs node restart --state {state}");
            return Err(CommandError::failed(what).hint(hint));
        }
        answer.into_result()
    }

    fn no_response_error(&self, e: &io::Error) -> CommandError {
        let why = match e.kind() {
            io::ErrorKind::UnexpectedEof => "it ended the connection".to_owned(),
            _ => e.to_string(),
        };
        let state = self.state.display();
        let what = format!("the node on state {state} does not answer: {why}");
        CommandError::unreachable(what).hint(container::log_hint(&self.state))
    }
}

/// Converts a local file error. The caller adds the file name.
fn file_error(e: &io::Error) -> CommandError {
    match e.kind() {
        io::ErrorKind::BrokenPipe => CommandError::new(CommandExitCode::BrokenPipe, e),
        _ => CommandError::failed(e),
    }
}
