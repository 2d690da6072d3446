//! Requests and responses that stream file content.

use std::io::{self, Read, Write};

use super::Client;
use crate::control::failure::{Answer, Code, Failure};
use crate::control::flow::{self, Broken};
use crate::control::wire::{AddTo, Added, Object, ObjectOf, Request};

/// Converts a local file error. The caller adds the file name.
fn of_file(e: &io::Error) -> Failure {
    match e.kind() {
        io::ErrorKind::BrokenPipe => Failure::new(Code::BrokenPipe, e),
        _ => Failure::failed(e),
    }
}

impl Client {
    /// Disables the timeouts, since the node may read, hash or fetch before responding.
    fn patiently(&mut self) -> Answer<()> {
        let stream = self.stream.get_mut();
        let set = stream.set_read_timeout(None);
        let set = set.and_then(|()| stream.set_write_timeout(None));
        set.map_err(|e| self.silent(&e))
    }

    /// Durably stores the content of `from` on the node.
    ///
    /// # Errors
    /// See [`Self::call`]. A read error leaves the connection unusable.
    pub fn add(&mut self, what: AddTo, from: &mut dyn Read) -> Answer<Added> {
        self.patiently()?;
        self.send(Request::Add(what))?;
        match flow::pour(from, self.stream.get_mut()) {
            Ok(()) => self.answer(),
            Err(Broken::File(e)) => Err(of_file(&e)),
            // The node sends the reason before closing the connection.
            Err(Broken::Socket(e)) => match self.answer::<Added>() {
                Err(failure) if failure.code != Code::Unreachable => Err(failure),
                _ => Err(self.silent(&e)),
            },
        }
    }

    /// Streams content into `to` and returns the announced length. The caller must verify the
    /// length and the hash.
    ///
    /// # Errors
    /// See [`Self::call`]. A write error leaves the connection unusable.
    pub fn get(&mut self, what: ObjectOf, to: &mut dyn Write) -> Answer<u64> {
        self.patiently()?;
        self.send(Request::Get(what))?;
        let length = self.answer()?;
        match flow::drain(&mut self.stream, to) {
            Ok(()) => {}
            Err(Broken::File(e)) => return Err(of_file(&e)),
            Err(Broken::Socket(e)) => return Err(self.silent(&e)),
        }
        self.answer::<()>()?;
        Ok(length)
    }

    /// Returns the metadata of stored content.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn object(&mut self, what: ObjectOf) -> Answer<Object> {
        self.patiently()?;
        self.ask(Request::Object(what))
    }
}
