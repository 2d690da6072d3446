//! `GET /v1/events`: the node's events as a stream of server-sent events.
//!
//! Invariant: the token is checked again before each page is sent. A client that does not read
//! costs one page of memory and holds up nobody.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cellfs_base::access::{AccessGrant, AccessRights};
use cellfs_base::path::VolumePath;
use cellfs_cell::events::EventService;
use cellfs_cell::events::commands::EventQuery;
use cellfs_cell::events::reports::EventPage;
use cellfs_files::{ClientCredentials, Files};
use futures::stream::{self, StreamExt};
use hyper::header::HeaderValue;
use hyper::{Method, StatusCode};
use tokio::sync::OwnedSemaphorePermit;

use super::error::{ApiError, ApiResult};
use super::request::ApiRequest;
use super::{ApiGateway, ApiResponse};
use crate::http::{self, build_response};

/// Open streams per node. Each holds one of the port's connections.
pub(super) const STREAMS_MAX: usize = 128;
/// A quiet stream sends its cursor this often, which keeps proxies from closing it.
const KEEP_ALIVE_S: u64 = 30;
/// How soon a quiet stream notices that its token has expired or was revoked.
const TOKEN_CHECK: Duration = Duration::from_secs(5);

struct EventStream {
    files: Arc<Files>,
    events: Arc<EventService>,
    credentials: ClientCredentials,
    grant: AccessGrant,
    query: EventQuery,
    _slot: OwnedSemaphorePermit,
}

impl EventStream {
    fn is_authorized(&self) -> bool {
        let grant = self.files.authorize(&self.credentials, AccessRights::Read);
        grant.is_ok_and(|grant| grant == self.grant)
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
            page = next_page(&self.events, &self.query, &self.grant) => page.ok()?,
            () = revoked => return None,
        };
        let chunk = self.is_authorized().then(|| encode(&page))?;
        self.query.since = Some(page.cursor);
        Some((chunk, self))
    }
}

/// Returns the events that the query selects and the grant permits.
async fn next_page(
    events: &Arc<EventService>,
    query: &EventQuery,
    grant: &AccessGrant,
) -> ApiResult<EventPage> {
    if events.stop.is_cancelled() {
        let hint = "connect again with the last cursor";
        return Err(ApiError::unavailable("the node is stopping", hint));
    }
    if let Some(name) = query.volume.as_ref().filter(|_| query.since.is_none())
        && events.volumes.get(name).is_none()
    {
        let receipt = events.volumes.await_receipt(name).await;
        receipt.map_err(|error| {
            ApiError::unavailable(error.to_string(), "`cellfs status` shows the progress")
        })?;
        if events.volumes.get(name).is_none() {
            let error = format!("there is no volume {name}");
            let hint = "`cellfs volume list` lists the volumes";
            return Err(ApiError::not_found(error, hint));
        }
    }
    Ok(events
        .next_events(query.clone(), Some(grant.clone()))
        .await?)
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

fn parse_query(request: &ApiRequest, grant: &AccessGrant, files: &Files) -> ApiResult<EventQuery> {
    let path = VolumePath::new(request.query.bytes("path").unwrap_or_default());
    // A browser repeats the first URL when it reconnects, so the header is more recent.
    let resumed = request.head.headers.get("last-event-id");
    let resumed = resumed.map(|id| String::from_utf8_lossy(id.as_bytes()).into_owned());
    let since = request.query.parsed("since", str::parse::<String>)?;
    let volume = request.query.parsed("volume", str::parse)?;
    let query = EventQuery {
        volume: volume.map(|name| files.volume_id(name)),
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
        let error = "the token does not cover these events";
        return Err(ApiError::forbidden(error, hint));
    }
    Ok(query)
}

impl ApiGateway {
    pub(super) async fn stream_events(&self, request: &ApiRequest) -> ApiResponse {
        let credentials = request.credentials();
        let grant = self.files.authorize(&credentials, AccessRights::Read)?;
        self.files.check_history(&credentials)?;
        let mut query = parse_query(request, &grant, &self.files)?;
        let slot = self.event_streams.clone().try_acquire_owned();
        let slot = slot.map_err(|_| {
            let error = format!("the node has reached its limit of {STREAMS_MAX} event streams");
            ApiError::too_many(error, "close another stream")
        })?;
        // The first page is read before the status is sent, so that a bad cursor is an error.
        let first = next_page(&self.events, &query, &grant).await?;
        let mut response = build_response(StatusCode::OK, "text/event-stream", "");
        let unbuffered = HeaderValue::from_static("no");
        let headers = response.headers_mut();
        headers.insert("x-accel-buffering", unbuffered);
        if request.head.method == Method::HEAD {
            return Ok(response);
        }

        let opening = stream::iter([encode(&first)]);
        query.since = Some(first.cursor);
        query.wait_s = KEEP_ALIVE_S;
        let rest = EventStream {
            files: self.files.clone(),
            events: self.events.clone(),
            credentials,
            grant,
            query,
            _slot: slot,
        };
        let chunks = opening.chain(stream::unfold(rest, EventStream::next_chunk));
        *response.body_mut() = http::stream(chunks.map(Ok));
        Ok(response)
    }
}
