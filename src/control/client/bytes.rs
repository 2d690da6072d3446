//! Requests and responses that stream file content.

use std::io::{self, Read, Write};

use super::ControlClient;
use crate::control::byte_stream::{self, StreamCopyError};
use crate::control::failure::{CommandError, CommandExitCode, CommandResult};
use crate::control::wire::{AddRequest, AddResponse, ControlRequest, ObjectQuery, ObjectStat};

/// Converts a local file error. The caller adds the file name.
fn file_error(e: &io::Error) -> CommandError {
    match e.kind() {
        io::ErrorKind::BrokenPipe => CommandError::new(CommandExitCode::BrokenPipe, e),
        _ => CommandError::failed(e),
    }
}

impl ControlClient {
    /// Disables the timeouts, since the node may read, hash or fetch before responding.
    fn disable_timeouts(&mut self) -> CommandResult<()> {
        let stream = self.stream.get_mut();
        let set = stream.set_read_timeout(None);
        let set = set.and_then(|()| stream.set_write_timeout(None));
        set.map_err(|e| self.no_response_error(&e))
    }

    /// Durably stores the content of `from` on the node.
    ///
    /// # Errors
    /// See [`Self::call`]. A read error leaves the connection unusable.
    pub fn add(&mut self, params: AddRequest, from: &mut dyn Read) -> CommandResult<AddResponse> {
        self.disable_timeouts()?;
        self.send(ControlRequest::Add(params))?;
        match byte_stream::send_file(from, self.stream.get_mut()) {
            Ok(()) => self.read_response(),
            Err(StreamCopyError::File(e)) => Err(file_error(&e)),
            // The node sends the reason before closing the connection.
            Err(StreamCopyError::Socket(e)) => match self.read_response::<AddResponse>() {
                Err(failure) if failure.code != CommandExitCode::Unreachable => Err(failure),
                _ => Err(self.no_response_error(&e)),
            },
        }
    }

    /// Streams content into `to` and returns the announced length. The caller must verify the
    /// length and the hash.
    ///
    /// # Errors
    /// See [`Self::call`]. A write error leaves the connection unusable.
    pub fn get(&mut self, params: ObjectQuery, to: &mut dyn Write) -> CommandResult<u64> {
        self.disable_timeouts()?;
        self.send(ControlRequest::Get(params))?;
        let length = self.read_response()?;
        match byte_stream::receive_file(&mut self.stream, to) {
            Ok(()) => {}
            Err(StreamCopyError::File(e)) => return Err(file_error(&e)),
            Err(StreamCopyError::Socket(e)) => return Err(self.no_response_error(&e)),
        }
        self.read_response::<()>()?;
        Ok(length)
    }

    /// Returns the metadata of stored content.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn object(&mut self, params: ObjectQuery) -> CommandResult<ObjectStat> {
        self.disable_timeouts()?;
        self.call(ControlRequest::Object(params))
    }
}
