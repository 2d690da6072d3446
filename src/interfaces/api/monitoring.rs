//! `GET /v1/health` and `GET /metrics`. Like `/v1/status`, both need no token on loopback,
//! unless the request has passed a proxy.

use cellfs_services::handover::reports::HealthColor;
use hyper::{Method, StatusCode};

use super::error::{ApiError, ApiResult};
use super::request::ApiRequest;
use super::{ApiGateway, ApiResponse};
use crate::http::{build_response, traffic_bytes};

/// Returns a method as a label. Clients can invent methods, and must not add series that way.
pub(crate) fn method_label(method: &Method) -> &'static str {
    let mut known = ["GET", "HEAD", "PUT", "POST", "DELETE"].into_iter();
    known.find(|name| method == name).unwrap_or("other")
}

impl ApiGateway {
    fn authorize_monitoring(&self, request: &ApiRequest) -> ApiResult<()> {
        let is_open = request.peer.is_local_program(&request.head.headers);
        // A scoped token is refused on loopback too, where a proxy may pass it on.
        let credentials = request.credentials();
        let grant = match self.files.authorize(&credentials, request.rights()) {
            Err(_) if is_open => return Ok(()),
            grant => grant?,
        };
        if !grant.is_unscoped() {
            return Err(ApiError::forbidden(
                "the answer describes the whole node, and the token covers only a part",
                "create a token with `cellfs token create NAME --all-volumes`",
            ));
        }
        Ok(())
    }

    pub(super) async fn report_health(&self, request: &ApiRequest) -> ApiResponse {
        self.authorize_monitoring(request)?;
        let report = self.health.health().await?;
        // A yellow node still serves, so a load balancer must keep it.
        let status = match report.status {
            HealthColor::Green | HealthColor::Yellow => StatusCode::OK,
            HealthColor::Red => StatusCode::SERVICE_UNAVAILABLE,
        };
        let json = serde_json::to_string(&report).map_err(ApiError::failed)?;
        Ok(build_response(status, "application/json", json + "\n"))
    }

    pub(super) async fn report_metrics(&self, request: &ApiRequest) -> ApiResponse {
        self.authorize_monitoring(request)?;
        let traffic = traffic_bytes();
        let page = self.health.metrics(traffic.received, traffic.sent).await?;
        let kind = "text/plain; version=0.0.4; charset=utf-8";
        Ok(build_response(StatusCode::OK, kind, page))
    }
}
