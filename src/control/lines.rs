//! The JSON lines of the control protocol, in both directions.

use std::io::{self, BufRead, Read};

use cellfs_base::kernel::RestartMethod;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::command::Command;
use crate::failure::{CommandError, CommandResult};

/// Version of the request and answer lines.
pub const PROTOCOL_VERSION: u32 = 1;
/// Longest request or answer, in bytes.
pub(crate) const LINE_BYTES_MAX: usize = 1 << 20;

/// Released clients recognize a node that is too old for a command by these words.
const UNKNOWN_COMMAND: &str = "this node knows: unknown variant";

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
struct AnswerLine {
    v: u32,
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

pub(crate) fn encode_request<C: Command>(command: &C) -> CommandResult<Vec<u8>> {
    let mut words = C::NAME.split(' ').map(str::to_owned);
    let line = RequestLine {
        v: PROTOCOL_VERSION,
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

/// Returns the name and the fields of the command in a request line.
pub(crate) fn split_request(line: &[u8]) -> CommandResult<(String, Value)> {
    /// Parses only the version, to distinguish a newer request from garbage.
    #[derive(Deserialize)]
    struct VersionProbe {
        v: u32,
    }
    let VersionProbe { v } = serde_json::from_slice(line)
        .map_err(|e| CommandError::usage(format!("not a request: {e}")))?;
    if v != PROTOCOL_VERSION {
        let what =
            format!("the command speaks control protocol {v}, the node speaks {PROTOCOL_VERSION}");
        let hint = "use the cellfs that the node was started with, or restart the node";
        return Err(CommandError::failed(what).hint(hint));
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
    CommandError::usage(format!("not a request that {UNKNOWN_COMMAND} `{name:.80}`"))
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
    if bytes.len() >= LINE_BYTES_MAX {
        let failure = CommandError::failed("the answer is too long for one line")
            .hint("ask for less, for example: cellfs log -n 100");
        return encode_value(Err(failure));
    }
    bytes.push(b'\n');
    bytes
}

pub(crate) fn decode_answer<T: DeserializeOwned>(line: &[u8]) -> CommandResult<T> {
    let line: AnswerLine = serde_json::from_slice(line)
        .map_err(|e| CommandError::failed(format!("the node's response is malformed: {e}")))?;
    match line.error {
        Some(failure) if failure.what.contains(UNKNOWN_COMMAND) => {
            let failure = CommandError::usage("the running node is too old for this command");
            let steps = RestartMethod::of_this_kernel().steps();
            Err(failure.hint(format!("upgrade it to this program: {steps}")))
        }
        Some(failure) => Err(failure),
        None => serde_json::from_value(line.ok.unwrap_or_default()).map_err(|e| {
            let what = format!("the node's response has an incompatible version: {e}");
            CommandError::failed(what)
        }),
    }
}
