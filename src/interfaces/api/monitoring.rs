//! `GET /v1/health` and `GET /metrics`. Like `/v1/status`, both answer without a token on loopback,
//! unless the request has passed a proxy.
//!
//! Invariant: an answer without a token names no file and no path.

use cellfs_control::failure::CommandError;
use cellfs_handover::reports::HealthColor;
use hyper::{Method, StatusCode};

use super::error::{ApiError, ApiResult};
use super::request::ApiRequest;
use super::{ApiGateway, ApiResponse};
use crate::http::{build_response, json, traffic_bytes};

/// Returns a method as a label. Clients can invent methods, and must not add series that way.
pub(crate) fn method_label(method: &Method) -> &'static str {
    let mut known = ["GET", "HEAD", "PUT", "POST", "DELETE"].into_iter();
    known.find(|name| method == name).unwrap_or("other")
}

/// Who asks about the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MonitoringClient {
    /// Any user of the machine, or the client of a tunnel.
    Anonymous,
    /// The holder of a token for all volumes.
    Authorized,
}

impl MonitoringClient {
    /// The cause of a failure can name a path.
    fn explain(self, failure: CommandError) -> ApiError {
        match self {
            Self::Anonymous => ApiError::unavailable(
                "the node cannot judge its health",
                "`cellfs status` names the cause",
            ),
            Self::Authorized => failure.into(),
        }
    }
}

impl ApiGateway {
    fn authorize_monitoring(&self, request: &ApiRequest) -> ApiResult<MonitoringClient> {
        let is_open = request.peer.is_local_program(&request.head.headers);
        // A scoped token is refused on loopback too, where a proxy may pass it on.
        let credentials = request.credentials();
        let grant = match self.files.authorize(&credentials, request.rights()) {
            Err(_) if is_open => return Ok(MonitoringClient::Anonymous),
            grant => grant?,
        };
        if !grant.is_unscoped() {
            return Err(ApiError::forbidden(
                "the answer describes the whole node, and the token covers only a part",
                "create a token with `cellfs token create NAME --all-volumes`",
            ));
        }
        Ok(MonitoringClient::Authorized)
    }

    pub(super) async fn report_health(&self, request: &ApiRequest) -> ApiResponse {
        let client = self.authorize_monitoring(request)?;
        let report = self.health.health().await;
        let report = report.map_err(|failure| client.explain(failure))?;
        // A yellow node still serves, so a load balancer must keep it.
        let status = match report.status {
            HealthColor::Green | HealthColor::Yellow => StatusCode::OK,
            HealthColor::Red => StatusCode::SERVICE_UNAVAILABLE,
        };
        if client == MonitoringClient::Anonymous {
            return Ok(json(
                status,
                &serde_json::json!({ "status": report.status }),
            ));
        }
        let json = serde_json::to_string(&report).map_err(ApiError::failed)?;
        Ok(build_response(status, "application/json", json + "\n"))
    }

    pub(super) async fn report_metrics(&self, request: &ApiRequest) -> ApiResponse {
        let client = self.authorize_monitoring(request)?;
        let traffic = traffic_bytes();
        let page = self.health.metrics(traffic.received, traffic.sent).await;
        let page = page.map_err(|failure| client.explain(failure))?;
        let kind = "text/plain; version=0.0.4; charset=utf-8";
        Ok(build_response(StatusCode::OK, kind, page))
    }
}
