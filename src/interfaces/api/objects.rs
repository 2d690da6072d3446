//! The routes `/v1/objects`: content by id, without a path.

use hyper::Method;
use serde_json::json;

use super::answers::{self, ContentHead};
use super::error::{ApiError, ApiResult};
use super::files::check_scope;
use super::parameters::{parse_demand, parse_listing};
use super::query::decode;
use super::store::{ProposedWrite, ReceivedBody};
use super::{ApiGateway, ApiRequest, ApiResponse};
use crate::base::access::AccessGrant;
use crate::base::cid::{ACCEPTED_FORMATS, Cid};
use crate::base::consistency::ConsistencyDemand;
use crate::base::id::VolumeName;
use crate::base::path::VolumePath;

/// The client's grant, the volume, and the id if the request names one.
type ObjectTarget<'a> = (&'a AccessGrant, &'a VolumeName, Option<Cid>);

/// Returns the id in the path, or `None` for the collection.
fn parse_id(request: &ApiRequest) -> ApiResult<Option<Cid>> {
    if request.rest.is_empty() {
        return Ok(None);
    }
    let id = String::from_utf8_lossy(&decode(&request.rest)?).parse();
    match id.map_err(|error| ApiError::bad_request(error, ACCEPTED_FORMATS))? {
        Cid::Git(_) if !request.is_read() => Err(ApiError::bad_request(
            "git objects can only be read",
            "push with git, or use an id that starts with bafkrei",
        )),
        id => Ok(Some(id)),
    }
}

impl ApiGateway {
    pub(super) async fn serve_objects(&self, request: &mut ApiRequest) -> ApiResponse {
        let grant = self.authorize_method(request)?;
        let volume = request.query.parsed("volume", str::parse::<VolumeName>)?;
        let volume = volume.or_else(|| grant.volume.clone());
        let volume = volume.unwrap_or_else(|| self.host.default_volume());
        // An id can name the content of any path, so the grant must cover the whole volume.
        check_scope(&grant, &volume, &VolumePath::default())?;
        let (id, demand) = (parse_id(request)?, parse_demand(&request.query)?);
        let body = match request.is_read() {
            true => None,
            false => {
                self.accept_object_write(request, (&grant, &volume, id), demand)
                    .await?
            }
        };
        let key = id.map(|id| id.to_string()).unwrap_or_default();
        let forwarded = (&*request, body.as_ref());
        let forwarded =
            self.forward_to_leader(forwarded, &grant, (&volume, key.as_bytes()), demand);
        if let Some(response) = forwarded.await? {
            return Ok(response);
        }
        if request.is_read() {
            let read = self.read_objects(request, (&grant, &volume, id));
            return self.read_at_level(None, demand, read).await;
        }
        let demand = self.catch_up_for_write(None, demand).await?;
        let receipt = match (body, id) {
            (Some(body), id) => self.host.write_object(&volume, (body, id), demand).await?,
            (None, Some(id)) => self.host.delete_object(&volume, id, demand).await?,
            (None, None) => {
                return Err(ApiError::bad_request("the id is missing", ACCEPTED_FORMATS));
            }
        };
        let written = json!({ "id": receipt.etag.as_ref().unwrap_or(&key) });
        Ok(answers::receipt_response(&receipt, written))
    }

    /// Receives and approves a write. Returns its body, or `None` for a deletion.
    async fn accept_object_write(
        &self,
        request: &mut ApiRequest,
        (grant, volume, id): ObjectTarget<'_>,
        demand: ConsistencyDemand,
    ) -> ApiResult<Option<ReceivedBody>> {
        self.host.check_write(demand)?;
        let mut body = None;
        if request.head.method != Method::DELETE {
            request.check_body()?;
            body = Some(self.receive(request, volume).await?);
        }
        let proposal = ProposedWrite::Object(id, body.as_ref());
        self.host.approve(grant, volume, proposal).await?;
        // The token may have been revoked during a long upload.
        self.authorize(request)?;
        Ok(body)
    }

    async fn read_objects(
        &self,
        request: &ApiRequest,
        (grant, volume, id): ObjectTarget<'_>,
    ) -> ApiResponse {
        let Some(id) = id else {
            let query = parse_listing(&request.query)?;
            let page = self.host.list_objects(volume, &query).await?;
            return answers::listing_response(request, &page);
        };
        let head = ContentHead {
            etag: &id.to_string(),
            modified: None,
            media_type: "application/octet-stream",
        };
        let content = self.host.read_object(grant, volume, id).await?;
        self.content_response(&request.head, head, content).await
    }
}
