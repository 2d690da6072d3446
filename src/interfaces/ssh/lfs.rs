//! Translates the SSH protocol of git-lfs, `git-lfs-transfer`, into requests to the git-lfs gateway.
//!
//! git-lfs thus needs no HTTP port. A request is a command, `key=value` arguments and an optional body,
//! all in pkt-lines. An answer has the same form, with an HTTP status as its command.
//!
//! Invariant: every request is read to its end and gets an answer, because git-lfs hangs otherwise.

#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;

use std::collections::HashMap;
use std::io;

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::{Method, Response, StatusCode, header};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;

use super::bridge::{HttpBridge, open_body, read_body, whole_body};
use super::{KEY_REFUSAL, SessionInput, SessionOutput};
use crate::git::pkt::{self, PktLine, invalid};
use crate::http::{QUEUED_BUFFERS, stream};

const DELIMITER: &[u8] = b"0001";
/// The most bytes in the arguments, or in the text body, of a request.
const SECTION_BYTES_MAX: usize = 1 << 20;
/// Content per pkt-line, so that a line fills two packets of SSH.
const DATA_BYTES: usize = 65_516;

/// A request without its body.
struct TransferRequest {
    verb: String,
    /// The id of an object or a lock.
    subject: String,
    arguments: HashMap<String, String>,
    has_body: bool,
}

/// An answer without content.
struct TransferAnswer {
    status: StatusCode,
    arguments: Vec<String>,
    lines: Vec<String>,
}

/// The text lines of one part of a request.
struct TransferSection {
    lines: Vec<String>,
    /// Whether a body follows the lines.
    has_body: bool,
}

/// Reads text lines up to a flush or a delimiter.
async fn read_lines(input: &mut SessionInput) -> io::Result<TransferSection> {
    let mut lines = Vec::new();
    let mut bytes = 0;
    while bytes <= SECTION_BYTES_MAX {
        let line = PktLine::require(input).await?;
        if line.is_flush() || line.0 == DELIMITER {
            return Ok(TransferSection {
                lines,
                has_body: !line.is_flush(),
            });
        }
        bytes += line.0.len();
        let text = std::str::from_utf8(line.text()).map_err(|_| invalid("a line is not UTF-8"))?;
        lines.push(text.to_owned());
    }
    Err(invalid("the request is too large"))
}

impl TransferRequest {
    async fn read(input: &mut SessionInput) -> io::Result<Option<Self>> {
        let Some(command) = PktLine::read(input).await? else {
            return Ok(None);
        };
        let command = String::from_utf8_lossy(command.text());
        let (verb, subject) = command.split_once(' ').unwrap_or((&command, ""));
        let TransferSection { lines, has_body } = read_lines(input).await?;
        let arguments = lines.iter().filter_map(|line| line.split_once('='));
        Ok(Some(Self {
            verb: verb.to_owned(),
            subject: subject.to_owned(),
            arguments: arguments
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .collect(),
            has_body,
        }))
    }

    fn argument(&self, key: &str) -> &str {
        self.arguments.get(key).map_or("", String::as_str)
    }
}

fn escape(text: &str) -> impl std::fmt::Display {
    utf8_percent_encode(text, NON_ALPHANUMERIC)
}

fn as_text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn as_list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns the fields of a lock by their names in this protocol.
fn describe_lock(lock: &Value) -> [(&'static str, &str); 3] {
    let path = &lock["path"];
    let time = &lock["locked_at"];
    let owner = &lock["owner"]["name"];
    [("path", path), ("locked-at", time), ("ownername", owner)]
        .map(|(key, value)| (key, as_text(value)))
}

impl TransferAnswer {
    fn new(status: StatusCode, message: Option<&str>) -> Self {
        Self {
            status,
            arguments: Vec::new(),
            lines: Vec::from_iter(message.map(str::to_owned)),
        }
    }

    /// Returns the status and the message of a response, and its JSON.
    async fn of(response: Response<Incoming>) -> io::Result<(Self, Value)> {
        let status = response.status();
        let value: Value = serde_json::from_slice(&read_body(response).await?).unwrap_or_default();
        let message = match status {
            StatusCode::UNAUTHORIZED => Some(KEY_REFUSAL),
            _ => value["message"].as_str(),
        };
        let mut answer = Self::new(status, message);
        if let Some(id) = value["lock"]["id"].as_str() {
            let fields = describe_lock(&value["lock"])
                .into_iter()
                .chain([("id", id)]);
            answer.arguments = fields
                .map(|(key, value)| format!("{key}={value}"))
                .collect();
        }
        Ok((answer, value))
    }

    /// Encodes everything but the final flush.
    fn encode(&self) -> io::Result<Vec<u8>> {
        let mut out = pkt::line(&format!("status {}\n", self.status.as_u16())).into_bytes();
        let write_all = |out: &mut Vec<u8>, lines: &[String]| {
            lines
                .iter()
                .try_for_each(|line| pkt::write(out, format!("{line}\n").as_bytes()))
        };
        write_all(&mut out, &self.arguments)?;
        out.extend(DELIMITER);
        write_all(&mut out, &self.lines).map(|()| out)
    }
}

/// One connection of git-lfs.
struct TransferSession<'a> {
    bridge: &'a HttpBridge,
    is_upload: bool,
    /// The name under which the client owns locks.
    owner: &'a str,
}

pub(super) async fn serve(
    bridge: &HttpBridge,
    is_upload: bool,
    owner: &str,
    mut input: SessionInput,
    output: &mut dyn SessionOutput,
) -> io::Result<()> {
    let session = TransferSession {
        bridge,
        is_upload,
        owner,
    };
    output
        .send(Bytes::from_static(b"000eversion=1\n000clocking\n0000"))
        .await?;
    while let Some(request) = TransferRequest::read(&mut input).await? {
        let lines = if request.has_body && request.verb != "put-object" {
            read_lines(&mut input).await?.lines
        } else {
            Vec::new()
        };
        let answer = match request.verb.as_str() {
            "quit" => {
                return output
                    .send(Bytes::from_static(b"000fstatus 200\n0000"))
                    .await;
            }
            "get-object" => {
                session.download(&request, output).await?;
                continue;
            }
            "put-object" if request.has_body => session.upload(&request, &mut input).await?,
            _ => session.answer(&request, &lines).await?,
        };
        output
            .send([&answer.encode()?, pkt::FLUSH].concat().into())
            .await?;
    }
    Ok(())
}

impl TransferSession<'_> {
    /// Sends a POST if there is a body, and otherwise a GET.
    async fn send(&self, route: &str, body: Option<Value>) -> io::Result<Response<Incoming>> {
        let method = if body.is_some() {
            Method::POST
        } else {
            Method::GET
        };
        let head = self.bridge.begin(method, &format!("info/lfs/{route}"));
        let body = whole_body(body.map(|body| body.to_string()).unwrap_or_default());
        self.bridge
            .send(head.header(header::CONTENT_TYPE, "application/json"), body)
            .await
    }

    async fn call(&self, route: &str, body: Option<Value>) -> io::Result<(TransferAnswer, Value)> {
        TransferAnswer::of(self.send(route, body).await?).await
    }

    async fn answer(
        &self,
        request: &TransferRequest,
        lines: &[String],
    ) -> io::Result<TransferAnswer> {
        let (route, body) = match (request.verb.as_str(), request.subject.as_str()) {
            ("version", "1") => return Ok(TransferAnswer::new(StatusCode::OK, None)),
            ("batch", _) => return self.batch(request, lines).await,
            // git-lfs uses the second spelling to verify locks.
            ("list-lock" | "list-locks", _) => return self.list_locks(request).await,
            ("verify-object", id) => {
                let size = request.argument("size").parse::<i64>().ok();
                (
                    "objects/verify".to_owned(),
                    json!({ "oid": id, "size": size }),
                )
            }
            ("lock", _) => (
                "locks".to_owned(),
                json!({ "path": request.argument("path") }),
            ),
            ("unlock", id) => {
                let force = request.argument("force") == "true";
                (
                    format!("locks/{}/unlock", escape(id)),
                    json!({ "force": force }),
                )
            }
            _ => {
                return Ok(TransferAnswer::new(
                    StatusCode::BAD_REQUEST,
                    Some("unknown command"),
                ));
            }
        };
        Ok(self.call(&route, Some(body)).await?.0)
    }

    async fn batch(
        &self,
        request: &TransferRequest,
        lines: &[String],
    ) -> io::Result<TransferAnswer> {
        let operation = if self.is_upload { "upload" } else { "download" };
        let objects = lines.iter().map(|line| {
            let mut words = line.split(' ');
            json!({ "oid": words.next(), "size": words.next().and_then(|word| word.parse::<i64>().ok()) })
        });
        let body = json!({
            "operation": operation,
            "objects": Vec::from_iter(objects),
            "hash_algo": request.arguments.get("hash-algo"),
        });
        let (mut answer, value) = self.call("objects/batch", Some(body)).await?;
        for object in as_list(&value["objects"]) {
            // This protocol has no error for one object, and git-lfs counts `noop` as a success. The
            // transfer of the object then gets the error.
            let is_due = object["actions"].is_object() || object["error"].is_object();
            let action = if is_due { operation } else { "noop" };
            answer.lines.push(format!(
                "{} {} {action}",
                as_text(&object["oid"]),
                object["size"]
            ));
        }
        Ok(answer)
    }

    async fn list_locks(&self, request: &TransferRequest) -> io::Result<TransferAnswer> {
        let parameter = |key| format!("{key}={}", escape(request.argument(key)));
        let query = ["path", "id", "cursor", "limit"].map(parameter).join("&");
        let (mut answer, value) = self.call(&format!("locks?{query}"), None).await?;
        if answer.status == StatusCode::NOT_FOUND && self.is_upload {
            // git-lfs verifies locks before the first push, when the volume does not exist yet.
            return Ok(TransferAnswer::new(StatusCode::OK, None));
        }
        answer.arguments.extend(
            value["next_cursor"]
                .as_str()
                .map(|cursor| format!("next-cursor={cursor}")),
        );
        for lock in as_list(&value["locks"]) {
            let id = as_text(&lock["id"]);
            let is_ours = lock["owner"]["name"] == self.owner;
            let whose = ("owner", if is_ours { "ours" } else { "theirs" });
            let fields = describe_lock(lock).into_iter().chain([whose]);
            answer.lines.push(format!("lock {id}"));
            answer
                .lines
                .extend(fields.map(|(key, value)| format!("{key} {id} {value}")));
        }
        Ok(answer)
    }

    async fn download(
        &self,
        request: &TransferRequest,
        output: &mut dyn SessionOutput,
    ) -> io::Result<()> {
        let response = self
            .send(&format!("objects/{}", escape(&request.subject)), None)
            .await?;
        if response.status() != StatusCode::OK {
            let refusal = TransferAnswer::of(response).await?.0.encode()?;
            return output.send([&refusal, pkt::FLUSH].concat().into()).await;
        }

        let size = response
            .headers()
            .get(header::CONTENT_LENGTH)
            .and_then(|value| value.to_str().ok());
        let mut answer = TransferAnswer::new(StatusCode::OK, None);
        answer
            .arguments
            .push(format!("size={}", size.unwrap_or("0")));
        output.send(answer.encode()?.into()).await?;
        let mut content = open_body(response);
        let mut buffer = vec![0; DATA_BYTES];
        while let len @ 1.. = content.read(&mut buffer).await? {
            let mut line = Vec::with_capacity(4 + len);
            pkt::write(&mut line, &buffer[..len])?;
            output.send(line.into()).await?;
        }
        output.send(Bytes::from_static(pkt::FLUSH)).await
    }

    async fn upload(
        &self,
        request: &TransferRequest,
        input: &mut SessionInput,
    ) -> io::Result<TransferAnswer> {
        let id = escape(&request.subject);
        let size = escape(request.argument("size"));
        let head = self
            .bridge
            .begin(Method::PUT, &format!("info/lfs/objects/{id}?size={size}"));
        let (sender, mut buffers) = tokio::sync::mpsc::channel(QUEUED_BUFFERS);
        let body = stream(futures::stream::poll_fn(move |context| {
            buffers.poll_recv(context)
        }));
        let feed = async move {
            loop {
                let line = PktLine::require(input).await?;
                if line.is_flush() {
                    return io::Result::Ok(());
                }
                // After a refusal, the rest of the content is discarded.
                let _ = sender.send(Ok(line.0.slice(4..))).await;
            }
        };
        let call = async { TransferAnswer::of(self.bridge.send(head, body).await?).await };
        let (fed, answered) = tokio::join!(feed, call);
        fed?;
        let failure = |error: io::Error| {
            TransferAnswer::new(StatusCode::BAD_GATEWAY, Some(&error.to_string()))
        };
        Ok(answered.map_or_else(failure, |(answer, ..)| answer))
    }
}
