//! The JSON lines of the control protocol, in both directions.
//!
//! Invariant: every line has the field `v`, and the fields `op`, `ok` and `error` are the same in every protocol.

use std::io::{self, BufRead, Read};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::command::Command;
use crate::failure::{CommandError, CommandResult};

/// The control protocol. It rises with each release that changes a command or an answer.
pub const PROTOCOL_VERSION: u32 = 2;
/// Longest request, in bytes.
pub(crate) const LINE_BYTES_MAX: usize = 1 << 20;
/// Longest answer, in bytes. It has room for all paths that a restore removes.
pub(crate) const ANSWER_BYTES_MAX: usize = 64 << 20;

#[derive(Serialize, Deserialize)]
struct RequestLine<F> {
    v: u32,
    op: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    action: Option<String>,
    #[serde(flatten)]
    fields: F,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct AnswerLine {
    /// The protocol of the node.
    pub(crate) v: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    ok: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<CommandError>,
}

/// The value of each line that answers a command with progress.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ProgressUpdate<P, A> {
    /// The node is still working. Null until the handler has reported progress.
    Waiting(Option<P>),
    Done(A),
}

/// Reads a line with its newline, or else what there is within `bytes_max`.
pub(crate) fn read_line(from: &mut impl BufRead, bytes_max: usize) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    from.take(bytes_max as u64).read_until(b'\n', &mut line)?;
    Ok(line)
}

pub(crate) fn encode_request<C: Command>(command: &C, protocol: u32) -> CommandResult<Vec<u8>> {
    let mut words = C::NAME.split(' ').map(str::to_owned);
    let line = RequestLine {
        v: protocol,
        op: words.next().unwrap_or_default(),
        action: words.next(),
        fields: command,
    };
    let mut bytes = serde_json::to_vec(&line)
        .map_err(|e| CommandError::usage(format!("cannot encode the request: {e}")))?;
    if bytes.len() >= LINE_BYTES_MAX {
        return Err(CommandError::usage("the request is too long"));
    }
    bytes.push(b'\n');
    Ok(bytes)
}

/// Returns the protocol of a request line. Fails for a line that is no request in any protocol.
pub(crate) fn read_protocol(line: &[u8]) -> CommandResult<u32> {
    #[derive(Deserialize)]
    struct VersionProbe {
        v: u32,
    }
    let VersionProbe { v } = serde_json::from_slice(line)
        .map_err(|e| CommandError::usage(format!("not a request: {e}")))?;
    Ok(v)
}

/// Returns the name and the fields of the command in a request line of protocol `v`.
pub(crate) fn split_request(line: &[u8], v: u32) -> CommandResult<(String, Value)> {
    if v != PROTOCOL_VERSION {
        let what = format!(
            "the node runs another release than this command: it speaks control protocol {PROTOCOL_VERSION}, not {v}"
        );
        let release = env!("CARGO_PKG_VERSION");
        return Err(
            CommandError::failed(what).hint(format!("run the command with cellfs {release}"))
        );
    }

    let line: RequestLine<Map<_, _>> = serde_json::from_slice(line).map_err(malformed_request)?;
    let name = match line.action {
        Some(action) => format!("{} {action}", line.op),
        None => line.op,
    };
    Ok((name, line.fields.into()))
}

pub(crate) fn decode_command<C: Command>(fields: Value) -> CommandResult<C> {
    // A command without fields is a unit struct, which serde reads only from null.
    let command = C::deserialize(Value::Null).or_else(|_| C::deserialize(fields));
    command.map_err(malformed_request)
}

fn malformed_request(error: serde_json::Error) -> CommandError {
    CommandError::usage(format!("not a request that this node knows: {error}"))
}

pub(crate) fn unknown_command(name: &str) -> CommandError {
    CommandError::usage(format!("not a request that this node knows: `{name:.80}`"))
}

/// Encodes an answer or an error. An answer that does not fit a line becomes an error.
pub(crate) fn encode_answer(answer: CommandResult<impl Serialize>) -> Vec<u8> {
    let bug = |e| CommandError::bug(format!("cannot encode the response: {e}"));
    encode_value(answer.and_then(|answer| serde_json::to_value(answer).map_err(bug)))
}

fn encode_value(answer: CommandResult<Value>) -> Vec<u8> {
    let v = PROTOCOL_VERSION;
    let error = answer.as_ref().err().cloned();
    let ok = answer.ok();
    let mut bytes = serde_json::to_vec(&AnswerLine { v, ok, error }).unwrap_or_default();
    if bytes.len() >= ANSWER_BYTES_MAX {
        let failure = CommandError::failed("the answer is too long for one line")
            .hint("ask for less, for example: cellfs log -n 100");
        return encode_value(Err(failure));
    }
    bytes.push(b'\n');
    bytes
}

impl AnswerLine {
    pub(crate) fn parse(line: &[u8]) -> CommandResult<Self> {
        serde_json::from_slice(line).map_err(malformed_answer)
    }

    pub(crate) fn into_result<T: DeserializeOwned>(self) -> CommandResult<T> {
        match self.error {
            Some(failure) => Err(failure),
            None => serde_json::from_value(self.ok.unwrap_or_default()).map_err(malformed_answer),
        }
    }
}

fn malformed_answer(error: serde_json::Error) -> CommandError {
    CommandError::failed(format!("the node's response is malformed: {error}"))
}
