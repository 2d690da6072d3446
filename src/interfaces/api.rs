//! The HTTP API for programs that cannot mount a folder.
//!
//! `routes` lists the routes with their methods and parameters, and `api/openapi.json` describes
//! them. Other requests go to a fallback gateway. The node supplies the data through [`ApiHost`].
//!
//! Invariants: every error is JSON with `error` and `hint`. Text from a client never enters a header.

mod answers;
mod error;
mod events;
mod files;
mod hooks;
mod leader;
mod monitoring;
mod objects;
mod parameters;
mod query;
mod routes;
mod store;
mod upload;

use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use async_trait::async_trait;
use hyper::body::{Body, Incoming};
use hyper::http::request::Parts;
use hyper::{Request, Response, StatusCode, header};
use tokio::sync::Semaphore;

pub use self::error::{ApiError, ApiResult};
pub use self::events::EventHost;
pub use self::hooks::WebhookHost;
pub use self::monitoring::MonitoringHost;
use self::query::QueryParameters;
use self::routes::{ApiHandler, RouteSpec};
pub use self::store::{
    ContentStore, FileAddress, FileChange, LeaderStream, PathContents, ProposedWrite, ReceivedBody,
    StoredContent, WriteReceipt,
};
use super::http::{
    HttpGateway, HttpPeer, ResponseBody, build_response, drain_body, request_token, with_allow,
};
use crate::base::access::{AccessGrant, AccessRights};
use crate::base::metrics::{self, OperationLabel};

/// Maximum length of a request's path and query together, as sent.
pub const TARGET_BYTES_MAX: usize = 32 << 10;

const OPENAPI: &str = include_str!("api/openapi.json");

/// A handler's result.
type ApiResponse = ApiResult<Response<ResponseBody>>;

/// The node operations needed by the API.
pub trait ApiHost: ContentStore + EventHost + MonitoringHost + WebhookHost {
    /// Returns what a token permits, or `None` if the token is not valid. Must not block.
    fn authorize(&self, token: &str) -> Option<AccessGrant>;
}

/// The API gateway of a node.
pub struct ApiGateway {
    host: Arc<dyn ApiHost>,
    /// Handles requests outside the API.
    fallback: Arc<dyn HttpGateway>,
    /// The value of the header `Cellfs-Node`.
    node_header: Option<header::HeaderValue>,
    uploads: Arc<Semaphore>,
    downloads: Arc<Semaphore>,
    event_streams: Arc<Semaphore>,
}

impl fmt::Debug for ApiGateway {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ApiGateway").finish_non_exhaustive()
    }
}

/// A request whose method and parameter names suit its route.
#[derive(Debug)]
pub struct ApiRequest {
    /// The method, target and headers.
    pub head: Parts,
    /// The unread body.
    pub body: Incoming,
    /// The client's connection.
    pub peer: HttpPeer,
    /// The part of the path that the route's template leaves open, still percent-encoded.
    pub rest: String,
    /// The decoded query.
    pub query: QueryParameters,
    /// Whether a handler has started to read the body, which tells a waiting client to send it.
    is_body_requested: bool,
}

impl ApiRequest {
    fn is_read(&self) -> bool {
        self.head.method.is_safe()
    }

    /// Returns the grant of a request that another member has passed on.
    fn forwarded_grant(&self) -> Option<&AccessGrant> {
        self.head.extensions.get()
    }

    /// Reads the rest of the body in the background. Closing the connection under a client that is
    /// still sending would make the client miss the response.
    fn discard_body(self) {
        let is_waiting = self.head.headers.contains_key(header::EXPECT) && !self.is_body_requested;
        if !is_waiting && !self.body.is_end_stream() {
            tokio::spawn(drain_body(self.body));
        }
    }
}

impl ApiGateway {
    /// Creates a gateway that forwards unrelated requests to `fallback`.
    #[must_use]
    pub fn new(fallback: Arc<dyn HttpGateway>, host: Arc<dyn ApiHost>) -> Self {
        Self {
            node_header: host.node_id().to_string().try_into().ok(),
            host,
            fallback,
            uploads: Arc::new(Semaphore::new(upload::UPLOADS_MAX)),
            downloads: Arc::new(Semaphore::new(answers::DOWNLOADS_MAX)),
            event_streams: Arc::new(Semaphore::new(events::STREAMS_MAX)),
        }
    }

    /// Returns the grant of the request's token.
    ///
    /// # Errors
    /// Fails with 401 if the token is missing or not valid.
    pub fn authorize(&self, request: &ApiRequest) -> ApiResult<AccessGrant> {
        if let Some(grant) = request.forwarded_grant() {
            return Ok(grant.clone());
        }
        let refuse = |why| {
            ApiError::new(
                StatusCode::UNAUTHORIZED,
                why,
                "create a token with `cellfs token create NAME`, and send it in the header \
                 `Authorization: Bearer TOKEN`",
            )
        };
        let token = request_token(&request.head.headers);
        let token = token.ok_or_else(|| refuse("the request has no token"))?;
        let grant = self.host.authorize(&token);
        grant.ok_or_else(|| refuse("the token is unknown, expired or revoked"))
    }

    /// Like [`Self::authorize`], and demands the right to write for a method that writes.
    fn authorize_method(&self, request: &ApiRequest) -> ApiResult<AccessGrant> {
        let grant = self.authorize(request)?;
        if request.is_read() {
            return Ok(grant);
        }
        if grant.rights < AccessRights::Write {
            return Err(ApiError::forbidden(
                "the token can only read here",
                grant.write_hint(),
            ));
        }
        // A browser adds remembered Basic credentials to a form that any web page submits.
        let headers = &request.head.headers;
        let credentials = headers
            .get(header::AUTHORIZATION)
            .map(|it| it.as_bytes().to_ascii_lowercase());
        if headers.contains_key(header::ORIGIN)
            && credentials.is_some_and(|it| it.starts_with(b"basic"))
        {
            let error = "a web page cannot write with Basic credentials";
            return Err(ApiError::forbidden(
                error,
                "send `Authorization: Bearer TOKEN`",
            ));
        }
        Ok(grant)
    }

    async fn dispatch(
        &self,
        route: Option<&RouteSpec>,
        request: Request<Incoming>,
        peer: HttpPeer,
    ) -> ApiResponse {
        let (head, body) = request.into_parts();
        let mut request = ApiRequest {
            head,
            body,
            peer,
            rest: String::new(),
            query: QueryParameters::default(),
            is_body_requested: false,
        };
        let result = match route {
            Some(route) => self.run_handler(route, &mut request).await,
            None => Err(ApiError::new(
                StatusCode::NOT_FOUND,
                "there is no such route",
                "GET /v1/openapi.json lists the routes",
            )),
        };
        request.discard_body();
        result
    }

    async fn run_handler(&self, route: &RouteSpec, request: &mut ApiRequest) -> ApiResponse {
        let head = &request.head;
        let Some(parameters) = route.parameters_of(&head.method) else {
            let refusal = ApiError::new(
                StatusCode::METHOD_NOT_ALLOWED,
                format!("{} does not take this method", route.template),
                format!("use one of {}", route.allow),
            );
            return Ok(with_allow(refusal.into_response(), route.allow));
        };
        let (path, query) = (head.uri.path(), head.uri.query().unwrap_or_default());
        if path.len() + query.len() > TARGET_BYTES_MAX {
            return Err(ApiError::new(
                StatusCode::URI_TOO_LONG,
                format!("the path and query exceed the limit of {TARGET_BYTES_MAX} bytes"),
                "use shorter names",
            ));
        }
        request.query = QueryParameters::parse(query, parameters)?;
        request.rest = route.rest_of(path).unwrap_or_default().to_owned();
        match route.handler {
            ApiHandler::Events => self.stream_events(request).await,
            ApiHandler::Health => self.report_health(request).await,
            ApiHandler::Hooks => self.receive_webhook(request).await,
            ApiHandler::Metrics => self.report_metrics(request).await,
            ApiHandler::OpenApi => Ok(build_response(StatusCode::OK, "application/json", OPENAPI)),
            ApiHandler::Files => self.serve_files(request).await,
            ApiHandler::Locate => self.serve_locate(request).await,
            ApiHandler::Objects => self.serve_objects(request).await,
        }
    }
}

#[async_trait]
impl HttpGateway for ApiGateway {
    async fn call(&self, request: Request<Incoming>, peer: HttpPeer) -> Response<ResponseBody> {
        let (path, started) = (request.uri().path(), Instant::now());
        let method = monitoring::method_label(request.method());
        let route = routes::find(path);
        let is_api = path.starts_with("/v1/");
        let result = if is_api || route.is_some() {
            self.dispatch(route, request, peer).await
        } else {
            Ok(self.fallback.call(request, peer).await)
        };
        let mut response = result.unwrap_or_else(ApiError::into_response);
        // A leader's response already names the leader, and has the leader's times.
        if let Some(node) = &self.node_header
            && is_api
            && !response.headers().contains_key(answers::NODE_HEADER)
        {
            response
                .headers_mut()
                .insert(answers::NODE_HEADER, node.clone());
            let millis = started.elapsed().as_secs_f64() * 1e3;
            answers::add_timing(&mut response, "total", millis);
        }
        let route = route.map_or("other", |route| route.template);
        let label = OperationLabel::Http(route, method, response.status().as_u16());
        metrics::record(label, started.elapsed());
        response
    }
}
