//! A client of the git-lfs batch API and its basic transfers.
//!
//! Invariants: no message has a link, because links can be signed. Every request follows redirects. Time limits
//! apply to silence. Threads: the runtime.

#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use cellfs_base::content::ContentReader;
use cellfs_base::sync::lock;
use cellfs_base::tasks;
use reqwest::header::{self, HeaderMap, HeaderValue};
use reqwest::{Body, Client, Method, RequestBuilder, Response, StatusCode};
use serde::Deserialize;
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tokio::io::AsyncWriteExt;
use tokio::sync::{Notify, OnceCell};
use tokio::time::timeout;

use super::endpoint::{LfsEndpoint, LfsLink};
use super::gaps::{ContentGap, LfsFailure};
use super::pointers::LfsPointer;
use super::{connection, ssh};
use crate::address::MirrorAddress;
use crate::http_trace::RETRY_AFTER_MAX;

/// The most content that is read at once.
pub(super) const PIECE_BYTES: usize = 256 << 10;
/// GitHub takes no more objects in a request.
const BATCH_OBJECTS_MAX: usize = 100;
/// Links expire, so a batch covers only what moves within minutes.
const BATCH_BYTES_MAX: u64 = 256 << 20;
const ANSWER_BYTES_MAX: usize = 8 << 20;
const REDIRECTS_MAX: usize = 5;
const EXCERPT_CHARS_MAX: usize = 160;
/// A server is silent while it hashes a large upload.
const SILENCE_MAX: Duration = Duration::from_secs(300);
const MEDIA_TYPE: &str = "application/vnd.git-lfs+json";

/// Which way content moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LfsDirection {
    Upload,
    Download,
}

impl LfsDirection {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Upload => "upload",
            Self::Download => "download",
        }
    }
}

#[derive(Deserialize)]
struct BatchAnswer {
    objects: Vec<BatchAnswerEntry>,
}

#[derive(Deserialize)]
struct BatchAnswerEntry {
    oid: String,
    actions: Option<BTreeMap<String, LfsLink>>,
    error: Option<Value>,
}

/// The requests that move one file.
pub(super) struct LfsTransfer {
    content: LfsEndpoint,
    verify: Option<LfsEndpoint>,
}

/// Returns how many of the first pointers form a batch.
pub(super) fn batch_len(pointers: &[LfsPointer]) -> usize {
    let mut bytes = 0u64;
    let has_room = |pointer: &&LfsPointer| {
        let before = bytes;
        bytes = bytes.saturating_add(pointer.len);
        before < BATCH_BYTES_MAX
    };
    let first = pointers.iter().take(BATCH_OBJECTS_MAX);
    first.take_while(has_room).count()
}

/// Shortens a server's words to one printable line.
pub(super) fn excerpt(text: &str) -> String {
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let printable = line.chars().filter(|c| !c.is_control());
    printable.take(EXCERPT_CHARS_MAX).collect()
}

/// Returns whether the same request may succeed later without a change on the server.
fn is_transient(status: StatusCode) -> bool {
    // 501 means no git-lfs, and 507 and 509 mean a quota.
    matches!(status.as_u16(), 408 | 429)
        || (status.is_server_error() && !matches!(status.as_u16(), 501 | 507 | 509))
}

/// Reads `Retry-After`, which has seconds or a date.
fn requested_pause(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(header::RETRY_AFTER)?.to_str().ok()?;
    let pause = if let Ok(seconds) = text.parse() {
        Duration::from_secs(seconds)
    } else {
        let end = httpdate::parse_http_date(text).ok()?;
        end.duration_since(SystemTime::now()).ok()?
    };
    Some(pause.min(RETRY_AFTER_MAX))
}

fn connection_failure(error: reqwest::Error) -> LfsFailure {
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn Error), |&cause| cause.source());
    let causes: Vec<String> = causes.map(ToString::to_string).collect();
    LfsFailure::stop_round(causes.join(": "))
}

fn silence_failure() -> LfsFailure {
    let seconds = SILENCE_MAX.as_secs();
    LfsFailure::stop_round(format!("the server was silent for {seconds} s"))
}

async fn await_server<T>(step: impl Future<Output = reqwest::Result<T>>) -> Result<T, LfsFailure> {
    let done = timeout(SILENCE_MAX, step).await;
    done.map_err(|_| silence_failure())?
        .map_err(connection_failure)
}

async fn read_answer(mut response: Response) -> Result<Vec<u8>, LfsFailure> {
    let mut bytes = Vec::new();
    while let Some(piece) = await_server(response.chunk()).await? {
        bytes.extend_from_slice(&piece);
        if bytes.len() > ANSWER_BYTES_MAX {
            return Err(LfsFailure::stop_round("the server's answer exceeds 8 MiB"));
        }
    }
    Ok(bytes)
}

/// What the body of an upload tells the task that sends it.
#[derive(Default)]
struct UploadSignals {
    progress: Notify,
    read_error: OnceLock<String>,
}

/// The content of an upload, which a redirect makes the client send again.
type SharedContent = Arc<Mutex<Box<dyn ContentReader>>>;

fn stream_content(content: SharedContent, len: u64, signals: Arc<UploadSignals>) -> Body {
    let next = move |at: u64| {
        let signals = signals.clone();
        let content = content.clone();
        async move {
            signals.progress.notify_one();
            if at >= len {
                return io::Result::Ok(None);
            }
            let read = tasks::spawn_blocking(move || lock(&content).read(at, PIECE_BYTES));
            let piece: Bytes = read.await?.inspect_err(|error| {
                signals.read_error.get_or_init(|| error.to_string());
            })?;
            let end = at + piece.len() as u64;
            Ok(Some((piece, end)))
        }
    };
    Body::wrap_stream(futures::stream::try_unfold(0, next))
}

/// Sends a request, and sends it again to wherever the answer redirects. Returns the last address with its answer.
async fn follow_redirects<F: Future<Output = Result<Response, LfsFailure>>>(
    first: &LfsEndpoint,
    send: impl Fn(LfsEndpoint) -> F,
) -> Result<(LfsEndpoint, Response), LfsFailure> {
    let mut endpoint = first.clone();
    for _ in 0..=REDIRECTS_MAX {
        let response = send(endpoint.clone()).await?;
        let location = response.headers().get(header::LOCATION);
        match location.and_then(|value| value.to_str().ok()) {
            Some(location) if response.status().is_redirection() => {
                endpoint = endpoint.redirect(location)?;
            }
            _ => return Ok((endpoint, response)),
        }
    }
    Err(ContentGap::Refused("too many redirects".to_owned()).into())
}

/// What a server answers to a batch.
pub(super) enum BatchPlan {
    /// How each file moves, or why it cannot. Omits the uploads that the server has already.
    Transfers(Vec<(LfsPointer, Result<LfsTransfer, ContentGap>)>),
    /// The batch has too many files for the server.
    TooLong,
}

/// The git-lfs API of a mirror's server.
pub(super) struct LfsClient {
    address: MirrorAddress,
    /// Built on first use, because most mirrors have no large files.
    http: OnceCell<Client>,
    retry_after_s: Arc<AtomicU64>,
}

impl LfsClient {
    pub(super) fn new(address: MirrorAddress, retry_after_s: Arc<AtomicU64>) -> Self {
        let http = OnceCell::new();
        Self {
            address,
            http,
            retry_after_s,
        }
    }

    /// Asks the server how to move files.
    pub(super) async fn plan(
        &self,
        direction: LfsDirection,
        pointers: &[LfsPointer],
    ) -> Result<BatchPlan, LfsFailure> {
        let api = self.find_api(direction).await?;
        let objects: Vec<Value> = pointers.iter().map(describe_object).collect();
        let batch =
            json!({"operation": direction.name(), "transfers": ["basic"], "objects": objects});
        let (api, response) = self.post(&api, &batch).await?;
        let gap: fn(String) -> ContentGap = match response.status().as_u16() {
            413 if pointers.len() > 1 => return Ok(BatchPlan::TooLong),
            // The server has git-lfs, but finds these files invalid or over a quota.
            413 | 422 | 507 | 509 => ContentGap::Refused,
            _ => ContentGap::NoService,
        };
        let response = match self.check_status(response, gap).await {
            Err(LfsFailure::Gap(gap @ ContentGap::Refused(_))) => {
                let refuse = |pointer: &LfsPointer| (*pointer, Err(gap.clone()));
                return Ok(BatchPlan::Transfers(pointers.iter().map(refuse).collect()));
            }
            response => response?,
        };
        let answer: BatchAnswer = serde_json::from_slice(&read_answer(response).await?)
            .map_err(|_| ContentGap::NoService("the answer is not a git-lfs batch".to_owned()))?;
        let plan = |pointer: &LfsPointer| {
            let oid = pointer.sha256.to_string();
            let entry = answer.objects.iter().find(|object| object.oid == oid);
            Some((
                *pointer,
                self.read_entry(&api, direction, entry).transpose()?,
            ))
        };
        Ok(BatchPlan::Transfers(
            pointers.iter().filter_map(plan).collect(),
        ))
    }

    fn read_entry(
        &self,
        api: &LfsEndpoint,
        direction: LfsDirection,
        entry: Option<&BatchAnswerEntry>,
    ) -> Result<Option<LfsTransfer>, ContentGap> {
        let omitted = || ContentGap::Refused("no link".to_owned());
        let entry = entry.ok_or_else(omitted)?;
        if let Some(error) = &entry.error {
            let why = format!("{} {}", error["code"], self.quote(error));
            return Err(ContentGap::Refused(why));
        }

        let link = |name: &str| Some(api.resolve(entry.actions.as_ref()?.get(name)?));
        match (link(direction.name()).transpose()?, direction) {
            (Some(content), _) => {
                let verify = link("verify").transpose()?;
                Ok(Some(LfsTransfer { content, verify }))
            }
            (None, LfsDirection::Upload) => Ok(None),
            (None, LfsDirection::Download) => Err(omitted()),
        }
    }

    pub(super) async fn upload(
        &self,
        transfer: &LfsTransfer,
        pointer: LfsPointer,
        content: Box<dyn ContentReader>,
    ) -> Result<(), LfsFailure> {
        let content = &Arc::new(Mutex::new(content));
        let put = |to| self.put(to, pointer, content.clone());
        let (_, response) = follow_redirects(&transfer.content, put).await?;
        self.check_transfer(response).await?;
        if let Some(verify) = &transfer.verify {
            let (_, response) = self.post(verify, &describe_object(&pointer)).await?;
            self.check_transfer(response).await?;
        }
        Ok(())
    }

    async fn put(
        &self,
        to: LfsEndpoint,
        pointer: LfsPointer,
        content: SharedContent,
    ) -> Result<Response, LfsFailure> {
        let signals = Arc::new(UploadSignals::default());
        let mut request = self.request(Method::PUT, &to).await?;
        if !to.headers.contains_key(header::CONTENT_TYPE) {
            request = request.header(header::CONTENT_TYPE, "application/octet-stream");
        }

        let request = request.header(header::CONTENT_LENGTH, pointer.len);
        let body = stream_content(content, pointer.len, signals.clone());
        let mut sending = std::pin::pin!(request.body(body).send());
        let sent = loop {
            tokio::select! {
                sent = &mut sending => break sent,
                moved = timeout(SILENCE_MAX, signals.progress.notified()) => {
                    moved.map_err(|_| silence_failure())?;
                }
            }
        };
        if let Some(error) = signals.read_error.get() {
            tracing::warn!(error, file = %pointer.sha256, "cannot read a large file for a mirror");
            return Err(ContentGap::Unreachable.into());
        }
        sent.map_err(connection_failure)
    }

    /// Writes content to `file`. The caller checks the hash.
    pub(super) async fn download(
        &self,
        transfer: &LfsTransfer,
        pointer: LfsPointer,
        file: &NamedTempFile,
    ) -> Result<(), LfsFailure> {
        let get =
            |to| async move { await_server(self.request(Method::GET, &to).await?.send()).await };
        let (_, response) = follow_redirects(&transfer.content, get).await?;
        let mut response = self.check_transfer(response).await?;
        // Without these headers, a broken connection looks like the end of the content.
        let headers = response.headers();
        let has_known_end = ["content-length", "transfer-encoding"]
            .iter()
            .any(|name| headers.contains_key(*name));
        let file = file.as_file().try_clone().map_err(LfsFailure::stop_round)?;
        let mut file = tokio::fs::File::from_std(file);
        let mut len = 0;
        while len <= pointer.len
            && let Some(piece) = await_server(response.chunk()).await?
        {
            len += piece.len() as u64;
            file.write_all(&piece)
                .await
                .map_err(LfsFailure::stop_round)?;
        }
        file.flush().await.map_err(LfsFailure::stop_round)?;
        if len == pointer.len {
            Ok(())
        } else if len < pointer.len && !has_known_end {
            Err(LfsFailure::stop_round(
                "a download has ended early, and the next round repeats it",
            ))
        } else {
            Err(ContentGap::Refused("content of another length".to_owned()).into())
        }
    }

    /// Returns the endpoint for batches. A token from ssh expires, so each batch gets a new one.
    async fn find_api(&self, direction: LfsDirection) -> Result<LfsEndpoint, LfsFailure> {
        let mut link = if let Some(href) = self.address.lfs_url() {
            let credentials = self.address.basic_credentials();
            let header =
                credentials.map(|credentials| [("Authorization".to_owned(), credentials)].into());
            LfsLink { href, header }
        } else if let Some(target) = self.address.ssh_target() {
            ssh::authenticate(&target, direction).await?
        } else {
            return Err(ContentGap::NoService("git:// carries only commits".to_owned()).into());
        };
        link.href = format!("{}/objects/batch", link.href.trim_end_matches('/'));
        let invalid = || ContentGap::NoService("its address is not valid".to_owned()).into();
        LfsEndpoint::parse(&link).ok_or_else(invalid)
    }

    async fn request(
        &self,
        method: Method,
        to: &LfsEndpoint,
    ) -> Result<RequestBuilder, LfsFailure> {
        let build = || async {
            let built = tasks::spawn_blocking(connection::new_client).await;
            built.map_err(LfsFailure::stop_round)?.map_err(|error| {
                LfsFailure::stop_round(format!("check GIT_SSL_CAINFO and the proxies: {error}"))
            })
        };
        let http = self.http.get_or_try_init(build).await?;
        Ok(http
            .request(method, to.url.clone())
            .headers(to.headers.clone()))
    }

    /// Returns the address that has answered, with the answer.
    async fn post(
        &self,
        to: &LfsEndpoint,
        body: &Value,
    ) -> Result<(LfsEndpoint, Response), LfsFailure> {
        let send = |mut to: LfsEndpoint| async move {
            for name in [header::ACCEPT, header::CONTENT_TYPE] {
                to.headers
                    .insert(name, HeaderValue::from_static(MEDIA_TYPE));
            }
            let request = self.request(Method::POST, &to).await?;
            await_server(request.body(body.to_string()).send()).await
        };
        follow_redirects(to, send).await
    }

    async fn check_transfer(&self, response: Response) -> Result<Response, LfsFailure> {
        // An expired link gets these answers, but so does a file that an object store lacks or refuses.
        if matches!(response.status().as_u16(), 401 | 403 | 500)
            && requested_pause(response.headers()).is_none()
        {
            return Err(LfsFailure::Link(self.explain(response).await));
        }
        self.check_status(response, ContentGap::Refused).await
    }

    /// Returns the status of a refusal, with the server's words.
    async fn explain(&self, response: Response) -> String {
        let status = response.status();
        let answer = read_answer(response).await.unwrap_or_default();
        let words = self.quote(&serde_json::from_slice(&answer).unwrap_or_default());
        format!("{status} {words}").trim_end().to_owned()
    }

    /// Passes a success on. `gap` classifies a lasting refusal.
    async fn check_status(
        &self,
        response: Response,
        gap: fn(String) -> ContentGap,
    ) -> Result<Response, LfsFailure> {
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let pause = requested_pause(response.headers());
        if let Some(pause) = pause {
            self.retry_after_s.store(pause.as_secs(), Ordering::Relaxed);
        }

        let why = self.explain(response).await;
        Err(if pause.is_some() || is_transient(status) {
            LfsFailure::stop_round(format!("the server answers {why}"))
        } else {
            gap(why).into()
        })
    }

    /// Returns the message of a git-lfs error, without the credentials.
    fn quote(&self, error: &Value) -> String {
        excerpt(
            &self
                .address
                .redact(error["message"].as_str().unwrap_or_default()),
        )
    }
}

fn describe_object(pointer: &LfsPointer) -> Value {
    json!({"oid": pointer.sha256.to_string(), "size": pointer.len})
}

#[cfg(test)]
mod tests {
    use cellfs_storage::chunk::Sha256;

    use super::*;

    #[test]
    fn a_batch_is_bounded_and_never_empty() {
        let files = |len, count| {
            vec![
                LfsPointer {
                    sha256: Sha256([0; 32]),
                    len
                };
                count
            ]
        };
        assert_eq!(batch_len(&files(1, 250)), 100);
        assert_eq!(batch_len(&files(100 << 20, 9)), 3);
        assert_eq!(batch_len(&files(u64::MAX, 2)), 1);
    }
}
