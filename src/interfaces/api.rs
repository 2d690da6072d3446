//! The HTTP API for programs that cannot mount a folder.
//!
//! `routes` lists the routes with their methods and parameters, and `api/openapi.json` describes
//! them. Other requests go to a fallback gateway. The gateway translates; the services decide.
//!
//! Invariants: every error is JSON with `error` and `hint`. Text from a client never enters a header.

mod answers;
mod batch;
mod batch_meter;
mod error;
mod events;
mod files;
pub(crate) mod form;
mod hooks;
mod media_type;
mod monitoring;
mod parameters;
mod query;
mod request;
mod routes;

#[cfg(any(test, feature = "fuzzing"))]
pub use self::batch::fuzzing;

use std::sync::Arc;
use std::time::Instant;

use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::{Request, Response, StatusCode, header};
use tokio::sync::Semaphore;

pub(crate) use self::error::status_of;
use self::error::{ApiError, ApiResult};
pub(crate) use self::media_type::{OCTET_STREAM, is_utf8_text, media_type_of};
pub(crate) use self::monitoring::method_label;
use cellfs_base::config::NodeOptions;
use cellfs_base::metrics::{self, OperationLabel};
use cellfs_cell::events::EventService;
use cellfs_files::Files;
use cellfs_health::HealthService;
use cellfs_mirrors::MirrorService;
use cellfs_wiring::Services;

use self::query::QueryParameters;
use self::request::ApiRequest;
use self::routes::{ApiHandler, RouteSpec};
use crate::http::{HttpGateway, HttpPeer, ResponseBody, build_response, with_allow};

/// Maximum length of a request's path and query together, as sent.
const TARGET_BYTES_MAX: usize = 32 << 10;

const OPENAPI: &str = include_str!("api/openapi.json");

/// A handler's result.
type ApiResponse = ApiResult<Response<ResponseBody>>;

/// The API gateway of a node.
pub struct ApiGateway {
    options: Arc<NodeOptions>,
    files: Arc<Files>,
    events: Arc<EventService>,
    health: Arc<HealthService>,
    mirrors: Arc<MirrorService>,
    /// Handles requests outside the API.
    fallback: Arc<dyn HttpGateway>,
    /// The value of the header `Cellfs-Node`.
    node_header: Option<header::HeaderValue>,
    downloads: Arc<Semaphore>,
    event_streams: Arc<Semaphore>,
    large_batches: Semaphore,
}

cellfs_base::opaque_debug!(ApiGateway);

impl ApiGateway {
    /// Creates a gateway that passes unrelated requests to `fallback`. The volumes must be open.
    pub fn start(fallback: Arc<dyn HttpGateway>, services: &Services) -> Arc<Self> {
        let gateway = Arc::new(Self {
            options: services.cell.options.clone(),
            files: services.files.clone(),
            events: services.cell.events.clone(),
            health: services.health.clone(),
            mirrors: services.mirrors.clone(),
            fallback,
            node_header: services.cell.members.id().to_string().try_into().ok(),
            downloads: Arc::new(Semaphore::new(answers::DOWNLOADS_MAX)),
            event_streams: Arc::new(Semaphore::new(events::STREAMS_MAX)),
            large_batches: Semaphore::new(batch::LARGE_BATCHES_MAX),
        });
        gateway.files.begin_leading();
        gateway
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
            form: None,
            form_error: None,
        };
        let result = match route {
            Some(route) => self.run_handler(route, &mut request).await,
            None => Err(ApiError::not_found(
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
            let refusal = ApiError::wrong_method(
                format!("{} does not take this method", route.template),
                format!("use one of {}", route.allow()),
            );
            return Ok(with_allow(refusal.into_response(), &route.allow()));
        };
        let path = head.uri.path();
        let query = head.uri.query().unwrap_or_default();
        if path.len() + query.len() > TARGET_BYTES_MAX {
            return Err(ApiError::name_too_long(
                format!("the path and query exceed the limit of {TARGET_BYTES_MAX} bytes"),
                "use shorter names",
            ));
        }
        request.query = QueryParameters::parse(query, parameters)?;
        request.rest = route.rest_of(path).unwrap_or_default().to_owned();
        // The boxes keep this future small, which every read of a file allocates and moves.
        match route.handler {
            ApiHandler::Batch => Box::pin(self.serve_batch(request)).await,
            ApiHandler::Events => Box::pin(self.stream_events(request)).await,
            ApiHandler::Health => Box::pin(self.report_health(request)).await,
            ApiHandler::Hooks => Box::pin(self.receive_webhook(request)).await,
            ApiHandler::Metrics => Box::pin(self.report_metrics(request)).await,
            ApiHandler::OpenApi => Ok(build_response(StatusCode::OK, "application/json", OPENAPI)),
            ApiHandler::Files => self.serve_files(request).await,
            ApiHandler::Locate => Box::pin(self.serve_locate(request)).await,
            ApiHandler::Objects => Box::pin(self.serve_objects(request)).await,
        }
    }
}

impl HttpGateway for ApiGateway {
    fn call(
        &self,
        request: Request<Incoming>,
        peer: HttpPeer,
    ) -> BoxFuture<'_, Response<ResponseBody>> {
        Box::pin(async move {
            let path = request.uri().path();
            let started = Instant::now();
            let method = method_label(request.method());
            let route = routes::find(path);
            let is_api = path.starts_with("/v1/");
            let result = if is_api || route.is_some() {
                self.dispatch(route, request, peer).await
            } else {
                Ok(self.fallback.call(request, peer).await)
            };
            let mut response = result.unwrap_or_else(ApiError::into_response);
            if let Some(node) = self.node_header.as_ref().filter(|_| is_api) {
                // The answer of a leader names the leader.
                let named = response.headers_mut().entry(answers::NODE_HEADER);
                named.or_insert_with(|| node.clone());
                answers::add_timing(&mut response, "total", started.elapsed());
            }
            let route = route.map_or("other", |route| route.template);
            let label = OperationLabel::Http(route, method, response.status().as_u16());
            metrics::record(label, started.elapsed());
            response
        })
    }
}
