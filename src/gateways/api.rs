//! The HTTP API for programs that cannot mount a folder.
//!
//! [`routes`] lists the routes with their methods and parameters, and `api/openapi.json` describes
//! them. Other requests go to a fallback gateway. The node supplies the data through [`ApiHost`].
//!
//! Invariants: every error is JSON with `error` and `hint`. Text from a client enters a header only
//! in percent-encoded form.

mod error;
mod query;
mod routes;

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::{Request, Response, StatusCode};

pub use self::error::{ApiError, ApiResult};
use self::query::QueryParameters;
use self::routes::{ApiHandler, RouteSpec};
use super::http::{HttpGateway, HttpPeer, ResponseBody, build_response, request_token, with_allow};
use crate::base::access::AccessGrant;

/// Maximum length of a request's path and query together, as sent.
pub const TARGET_BYTES_MAX: usize = 32 << 10;

const OPENAPI: &str = include_str!("api/openapi.json");

/// A handler's result.
type ApiResponse = ApiResult<Response<ResponseBody>>;

/// The node operations needed by the API.
pub trait ApiHost: Send + Sync + 'static {
    /// Returns what a token permits, or `None` if the token is not valid. Must not block.
    fn authorize(&self, token: &str) -> Option<AccessGrant>;
}

/// The API gateway of a node.
pub struct ApiGateway {
    host: Arc<dyn ApiHost>,
    /// Handles requests outside the API.
    fallback: Arc<dyn HttpGateway>,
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
}

impl ApiGateway {
    /// Creates a gateway that forwards unrelated requests to `fallback`.
    #[must_use]
    pub fn new(fallback: Arc<dyn HttpGateway>, host: Arc<dyn ApiHost>) -> Self {
        Self { host, fallback }
    }

    /// Returns the grant of the request's token.
    ///
    /// # Errors
    /// Fails with 401 if the token is missing or not valid.
    pub fn authorize(&self, request: &ApiRequest) -> ApiResult<AccessGrant> {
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

    async fn dispatch(
        &self,
        route: &'static RouteSpec,
        request: Request<Incoming>,
        peer: HttpPeer,
    ) -> ApiResponse {
        let (head, body) = request.into_parts();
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
        let _request = ApiRequest {
            rest: route.rest_of(path).unwrap_or_default().to_owned(),
            query: QueryParameters::parse(query, parameters)?,
            head,
            body,
            peer,
        };
        match route.handler {
            ApiHandler::OpenApi => Ok(build_response(StatusCode::OK, "application/json", OPENAPI)),
        }
    }
}

#[async_trait]
impl HttpGateway for ApiGateway {
    async fn call(&self, request: Request<Incoming>, peer: HttpPeer) -> Response<ResponseBody> {
        let path = request.uri().path();
        let result = match routes::find(path) {
            Some(route) => self.dispatch(route, request, peer).await,
            None if path.starts_with("/v1/") => Err(ApiError::new(
                StatusCode::NOT_FOUND,
                "there is no such route",
                "GET /v1/openapi.json lists the routes",
            )),
            None => return self.fallback.call(request, peer).await,
        };
        result.unwrap_or_else(ApiError::into_response)
    }
}
