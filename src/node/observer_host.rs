//! The node's backend for the HTTP routes that observe it: events, health and metrics.

use async_trait::async_trait;
use hyper::StatusCode;

use super::git_host::GatewayBackend;
use crate::base::access::AccessGrant;
use crate::base::id::VolumeName;
use crate::control::wire::{EventPage, EventQuery, HealthReport, SecretText};
use crate::interfaces::api::{ApiError, ApiResult, EventHost, MonitoringHost, WebhookHost};
use crate::services::events::EventQueryError;
use crate::services::events::entry::CursorError;

#[async_trait]
impl EventHost for GatewayBackend {
    async fn events(&self, query: EventQuery, grant: AccessGrant) -> ApiResult<EventPage> {
        if self.0.stop.is_cancelled() {
            let hint = "connect again with the last cursor";
            let status = StatusCode::SERVICE_UNAVAILABLE;
            return Err(ApiError::new(status, "the node is stopping", hint));
        }
        if let Some(name) = query.volume.as_ref().filter(|_| query.since.is_none())
            && self.0.volumes.get(name).is_none()
        {
            let error = format!("there is no volume {name}");
            let hint = "`cellfs volume list` lists the volumes";
            return Err(ApiError::new(StatusCode::NOT_FOUND, error, hint));
        }
        let page = self.0.events.next_events(query, Some(grant)).await;
        let hint = "since=start sends all retained events; without a cursor, the stream starts now";
        page.map_err(|error| match error {
            EventQueryError::Cursor(why @ CursorError::Malformed) => {
                ApiError::bad_request(why, hint)
            }
            EventQueryError::Cursor(why) => ApiError::new(StatusCode::GONE, why, hint),
            EventQueryError::Failed(failure) => failure.into(),
        })
    }
}

#[async_trait]
impl MonitoringHost for GatewayBackend {
    async fn health(&self) -> ApiResult<HealthReport> {
        Ok(self.0.health.health().await?)
    }

    async fn metrics(&self) -> ApiResult<String> {
        Ok(self
            .0
            .health
            .metrics(crate::interfaces::http::traffic_bytes())
            .await?)
    }
}

#[async_trait]
impl WebhookHost for GatewayBackend {
    fn webhook_secrets(&self, volume: &VolumeName) -> Vec<(String, SecretText)> {
        self.0.mirrors.webhook_secrets(volume)
    }

    async fn request_pull(&self, mirror: &str) -> ApiResult<()> {
        Ok(self.0.mirrors.request_pull(mirror)?)
    }
}
