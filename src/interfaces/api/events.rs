//! `GET /v1/events`: the node's events as a stream of server-sent events.
//!
//! Invariant: the token is checked again before each page is sent. A client that does not read
//! costs one page of memory and holds up nobody.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{self, StreamExt};
use hyper::header::HeaderValue;
use hyper::{Method, StatusCode};
use tokio::sync::OwnedSemaphorePermit;

use super::{ApiError, ApiGateway, ApiHost, ApiRequest, ApiResponse, ApiResult};
use crate::base::access::AccessGrant;
use crate::base::path::VolumePath;
use crate::control::wire::{EventPage, EventQuery};
use crate::interfaces::http;
use crate::interfaces::http::{build_response, request_token};

/// Open streams per node. Each holds one of the port's connections.
pub(super) const STREAMS_MAX: usize = 128;
/// A quiet stream sends its cursor this often, which keeps proxies from closing it.
const KEEP_ALIVE_S: u64 = 30;
/// How soon a quiet stream notices that its token has expired or was revoked.
const TOKEN_CHECK: Duration = Duration::from_secs(5);

/// The node operations needed by event streams.
#[async_trait]
pub trait EventHost: Send + Sync + 'static {
    /// Returns the events that the query selects and the grant permits.
    ///
    /// # Errors
    /// Fails if the cursor is not usable or the node is stopping.
    async fn events(&self, query: EventQuery, grant: AccessGrant) -> ApiResult<EventPage>;
}

struct EventStream {
    host: Arc<dyn ApiHost>,
    token: String,
    grant: AccessGrant,
    query: EventQuery,
    _slot: OwnedSemaphorePermit,
}

impl EventStream {
    fn is_authorized(&self) -> bool {
        self.host.authorize(&self.token).as_ref() == Some(&self.grant)
    }

    /// Returns the next part of the body, or `None` to end the stream.
    async fn next_chunk(mut self) -> Option<(Bytes, Self)> {
        let revoked = async {
            while self.is_authorized() {
                tokio::time::sleep(TOKEN_CHECK).await;
            }
        };
        let page = tokio::select! {
            // After an error, the client learns the cause when it reconnects.
            page = self.host.events(self.query.clone(), self.grant.clone()) => page.ok()?,
            () = revoked => return None,
        };
        let chunk = self.is_authorized().then(|| encode(&page))?;
        self.query.since = Some(page.cursor);
        Some((chunk, self))
    }
}

/// Encodes a page. JSON escapes line breaks, so no path can end a field.
fn encode(page: &EventPage) -> Bytes {
    let mut text = String::new();
    for event in &page.events {
        let json = serde_json::to_string(event).unwrap_or_default();
        text += &format!("id: {}\ndata: {json}\n\n", event.cursor);
    }
    if page.events.last().map(|event| &event.cursor) != Some(&page.cursor) {
        // A block without data moves the client's cursor and is no event.
        text += &format!("id: {}\n\n", page.cursor);
    }
    text.into()
}

fn parse_query(request: &ApiRequest, grant: &AccessGrant) -> ApiResult<EventQuery> {
    let path = VolumePath::new(request.query.bytes("path").unwrap_or_default());
    // A browser repeats the first URL when it reconnects, so the header is more recent.
    let resumed = request.head.headers.get("last-event-id");
    let resumed = resumed.map(|id| String::from_utf8_lossy(id.as_bytes()).into_owned());
    let since = request.query.parsed("since", str::parse::<String>)?;
    let query = EventQuery {
        volume: request.query.parsed("volume", str::parse)?,
        path: path
            .map_err(|why| ApiError::bad_request(why, "give a path from the volume's root"))?,
        members: request.query.flag("members")?,
        since: resumed.filter(|id| !id.is_empty()).or(since),
        wait_s: 0,
    };
    if query.members && (query.volume.is_some() || !query.path.is_root()) {
        let error = "events about members have no volume or path";
        return Err(ApiError::bad_request(error, "leave out volume and path"));
    }
    let is_other_volume = matches!((&query.volume, &grant.volume), (Some(a), Some(b)) if a != b);
    let is_other_path = !query.path.is_root() && !query.path.starts_with(&grant.path);
    if is_other_volume || is_other_path || query.members && !grant.path.is_root() {
        let hint = "without volume, path and members, the stream has all that the token may see";
        return Err(ApiError::forbidden(
            "the token does not cover these events",
            hint,
        ));
    }
    Ok(query)
}

impl ApiGateway {
    pub(super) async fn stream_events(&self, request: &ApiRequest) -> ApiResponse {
        let grant = self.authorize(request)?;
        let mut query = parse_query(request, &grant)?;
        let slot = self.event_streams.clone().try_acquire_owned();
        let slot = slot.map_err(|_| {
            let error = format!("the node has reached its limit of {STREAMS_MAX} event streams");
            ApiError::new(StatusCode::TOO_MANY_REQUESTS, error, "close another stream")
        })?;
        // The first page is read before the status is sent, so that a bad cursor is an error.
        let first = self.host.events(query.clone(), grant.clone()).await?;
        let mut response = build_response(StatusCode::OK, "text/event-stream", "");
        let unbuffered = HeaderValue::from_static("no");
        response
            .headers_mut()
            .insert("x-accel-buffering", unbuffered);
        if request.head.method == Method::HEAD {
            return Ok(response);
        }
        let opening = stream::iter([encode(&first)]);
        (query.since, query.wait_s) = (Some(first.cursor), KEEP_ALIVE_S);
        let rest = EventStream {
            host: self.host.clone(),
            token: request_token(&request.head.headers).unwrap_or_default(),
            grant,
            query,
            _slot: slot,
        };
        let chunks = opening.chain(stream::unfold(rest, EventStream::next_chunk));
        *response.body_mut() = http::stream(chunks.map(Ok));
        Ok(response)
    }
}
