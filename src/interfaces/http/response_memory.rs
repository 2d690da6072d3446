//! Keeps the requests that only read within the node's memory: the work for them, and the responses that wait for clients.
//!
//! Invariant: only the answer to a request that has changed nothing is replaced by a refusal.

use std::sync::LazyLock;

use bytes::Bytes;
use cellfs_base::memory::{ClaimedBytes, MemoryClaim, MemoryShortage, WorkQueue};
use futures::StreamExt;
use http_body_util::{BodyExt, Full};
use hyper::body::Body;
use hyper::{Method, Request, Response, StatusCode, header};

use super::reply::{ResponseBody, json, set_header, stream, text};

/// The buffers of a streamed download, in its queue and in its connection, and the thread that reads for it.
const DOWNLOAD_BYTES: u64 = 8 << 20;

/// Most handlers take a thread with its stack. Like the memory, the queue belongs to the process.
static QUESTIONS: LazyLock<WorkQueue<8>> = LazyLock::new(WorkQueue::default);

/// How to refuse the answer to a request.
#[derive(Clone, Copy, Debug)]
pub(super) enum RefusalFormat {
    Json,
    Text,
}

impl RefusalFormat {
    /// Returns `None` if the client must get the answer, because the request may change something.
    pub(super) fn of<B>(request: &Request<B>) -> Option<Self> {
        let path = request.uri().path();
        let is_lfs = path.contains(".git/info/lfs/") && !path.starts_with("/v1/");
        let is_question = path.ends_with("/objects/batch") || path.ends_with("/locks/verify");
        if request.method() != Method::GET && !(is_lfs && is_question) {
            return None;
        }
        Some(if is_lfs || path.starts_with("/v1/") {
            Self::Json
        } else {
            Self::Text
        })
    }

    fn refuse(self) -> Response<ResponseBody> {
        let status = StatusCode::TOO_MANY_REQUESTS;
        let error = MemoryShortage.to_string();
        let hint = MemoryShortage::HINT;
        let mut response = match self {
            // git-lfs shows the field `message`.
            Self::Json => json(
                status,
                &serde_json::json!({ "error": error, "hint": hint, "message": error }),
            ),
            Self::Text => text(status, format!("{error}: {hint}\n")),
        };
        set_header(&mut response, header::RETRY_AFTER, 1);
        response
    }
}

/// Waits for a turn and runs the handler. Returns its response with a claim that lasts until it is sent, or a refusal.
pub(super) async fn answer_in_turn(
    handler: impl Future<Output = Response<ResponseBody>>,
    format: RefusalFormat,
) -> Response<ResponseBody> {
    let _turn = QUESTIONS.enter().await;
    let (head, body) = handler.await.into_parts();
    let stated_len = head.headers.get(header::CONTENT_LENGTH);
    let stated_len = stated_len.and_then(|len| len.to_str().ok()?.parse::<u64>().ok());

    let buffered_len = body.size_hint().exact();
    let claimed = match (buffered_len, stated_len) {
        (None, Some(len)) => claim_download(body, len),
        (Some(_), None) => claim_buffer(body).await,
        // A small file has its claim since it was read, and other streams have short queues.
        _ => Ok(body),
    };
    match claimed {
        Ok(body) => Response::from_parts(head, body),
        Err(MemoryShortage) => format.refuse(),
    }
}

fn claim_download(body: ResponseBody, len: u64) -> Result<ResponseBody, MemoryShortage> {
    let claim = MemoryClaim::new(len.min(DOWNLOAD_BYTES))?;
    Ok(stream(body.into_data_stream().inspect(move |_| {
        let _held = &claim;
    })))
}

async fn claim_buffer(body: ResponseBody) -> Result<ResponseBody, MemoryShortage> {
    let bytes = match body.collect().await {
        Ok(collected) => collected.to_bytes(),
        Err(error) => return Ok(stream(futures::stream::iter([Err(error)]))),
    };
    let body = Full::new(Bytes::from_owner(ClaimedBytes::new(bytes)?));
    Ok(body.map_err(|never| match never {}).boxed_unsync())
}
