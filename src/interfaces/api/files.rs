//! The routes `/v1/files` and `/v1/locate`.
//!
//! Invariant: each path of a request is checked against the grant before anything is looked up, so
//! a refusal tells nothing about what exists.

use std::time::Duration;

use hyper::{Method, StatusCode};
use serde_json::json;

use super::answers::{self, ContentHead};
use super::error::{ApiError, ApiResult};
use super::parameters::{
    parse_address, parse_conditions, parse_demand, parse_destination, parse_listing,
};
use super::store::{FileAddress, FileChange, PathContents, ProposedWrite};
use super::{ApiGateway, ApiRequest, ApiResponse};
use crate::base::access::AccessGrant;
use crate::base::consistency::{ConsistencyDemand, ConsistencyLevel};
use crate::base::id::VolumeName;
use crate::base::path::VolumePath;
use crate::base::precondition::RequestConditions;
use crate::interfaces::http;

/// The longest that a write waits for the versions of other nodes before it is applied.
const CATCH_UP_MAX: Duration = Duration::from_secs(1);

/// Fails with 403 unless the grant covers a path.
pub(super) fn check_scope(
    grant: &AccessGrant,
    volume: &VolumeName,
    path: &VolumePath,
) -> ApiResult<()> {
    if grant.covers(volume, path) {
        return Ok(());
    }
    let volume = grant.volume.as_ref().map_or("VOLUME", VolumeName::as_str);
    Err(ApiError::forbidden(
        "the request lies outside the token's volume or path",
        format!("the token is valid for /v1/files/{volume}/{}", grant.path),
    ))
}

impl ApiGateway {
    pub(super) async fn serve_locate(&self, request: &ApiRequest) -> ApiResponse {
        let grant = self.authorize(request)?;
        let address = parse_address(request)?;
        check_scope(&grant, &address.volume, &address.path)?;
        Ok(http::json(&json!(
            self.host.locate(&grant, &address).await?
        )))
    }

    pub(super) async fn serve_files(&self, request: &mut ApiRequest) -> ApiResponse {
        let grant = self.authorize_method(request)?;
        let address = parse_address(request)?;
        check_scope(&grant, &address.volume, &address.path)?;
        let demand = parse_demand(&request.query)?;
        if !request.is_read() {
            return self.change_path(request, &grant, &address, demand).await;
        }
        let key = (&address.volume, address.path.as_bytes());
        match self
            .forward_to_leader((request, None), &grant, key, demand)
            .await?
        {
            Some(response) => Ok(response),
            None => self.read_path(request, &grant, &address, demand).await,
        }
    }

    async fn read_path(
        &self,
        request: &ApiRequest,
        grant: &AccessGrant,
        address: &FileAddress,
        demand: ConsistencyDemand,
    ) -> ApiResponse {
        let at = request.query.parsed("at", str::parse::<String>)?;
        let query = parse_listing(&request.query)?;
        let read = async {
            let (description, version, content) =
                match self.host.read(grant, address, at, &query).await? {
                    PathContents::Directory(page) => {
                        return answers::listing_response(request, &page);
                    }
                    PathContents::File {
                        description,
                        version,
                        content,
                    } => (description, version, content),
                };
            let head = ContentHead {
                etag: &description.etag,
                modified: Some(description.modified),
                media_type: match description.kind {
                    "link" => "inode/symlink",
                    _ => media_type_of(&address.path),
                },
            };
            let mut response = self.content_response(&request.head, head, content).await?;
            answers::set_version(&mut response, version.as_deref());
            Ok(response)
        };
        self.read_at_level(Some(address), demand, read).await
    }

    /// Runs `read` once the versions of enough members are here.
    pub(super) async fn read_at_level(
        &self,
        address: Option<&FileAddress>,
        demand: ConsistencyDemand,
        read: impl Future<Output = ApiResponse>,
    ) -> ApiResponse {
        if !demand.level.waits() {
            return read.await;
        }
        let report = self.host.catch_up(address, demand).await?;
        if !report.reached {
            return Ok(answers::stale_read_response(&report));
        }
        let mut response = read.await.unwrap_or_else(ApiError::into_response);
        answers::set_replicas(&mut response, &report);
        Ok(response)
    }

    /// Fetches the versions of other members before a write at a level, so that the write replaces
    /// them instead of conflicting with them. The write goes ahead even if too few answer.
    pub(super) async fn catch_up_for_write(
        &self,
        address: Option<&FileAddress>,
        mut demand: ConsistencyDemand,
    ) -> ApiResult<ConsistencyDemand> {
        if demand.level.waits() {
            let started = tokio::time::Instant::now();
            let timeout = CATCH_UP_MAX.min(demand.timeout / 4);
            (self
                .host
                .catch_up(address, ConsistencyDemand { timeout, ..demand }))
            .await?;
            demand.timeout -= started.elapsed().min(timeout);
        }
        Ok(demand)
    }

    async fn change_path(
        &self,
        request: &mut ApiRequest,
        grant: &AccessGrant,
        address: &FileAddress,
        demand: ConsistencyDemand,
    ) -> ApiResponse {
        let change = parse_change(request, grant, address)?;
        self.host.check_write(demand)?;
        let conditions = RequestConditions {
            modified_since: None,
            ..parse_conditions(&request.head.headers)
        };
        let demand = self.catch_up_for_write(Some(address), demand).await?;
        let change = match change {
            Some(change) => change,
            None => {
                // A doomed upload is refused early, unless another node is to judge it.
                let is_judged_here = demand.level != ConsistencyLevel::Leader;
                if request.has_long_body() && is_judged_here {
                    self.host.check_conditions(address, &conditions).await?;
                }
                FileChange::Write(self.receive(request, &address.volume).await?)
            }
        };
        let proposal = ProposedWrite::File(&address.path, &change);
        self.host.approve(grant, &address.volume, proposal).await?;
        // The token may have been revoked during a long upload.
        self.authorize(request)?;
        let (written, body) = match &change {
            FileChange::Transfer { to, .. } => (json!({ "path": to }), None),
            FileChange::Write(body) => (json!({ "path": address.path }), Some(body)),
            _ => (json!({ "path": address.path }), None),
        };
        let key = (&address.volume, address.path.as_bytes());
        if let Some(response) = self
            .forward_to_leader((request, body), grant, key, demand)
            .await?
        {
            return Ok(response);
        }
        let receipt = self
            .host
            .change(grant, address, (change, conditions), demand);
        Ok(answers::receipt_response(&receipt.await?, written))
    }
}

/// Returns the change that a request asks for, or `None` for a write of its body.
fn parse_change(
    request: &ApiRequest,
    grant: &AccessGrant,
    address: &FileAddress,
) -> ApiResult<Option<FileChange>> {
    let query = &request.query;
    if request.head.method == Method::DELETE {
        let is_recursive = query.flag("recursive")?;
        return Ok(Some(FileChange::Delete { is_recursive }));
    }
    let overwrites = query.bytes("overwrite").is_none() || query.flag("overwrite")?;
    let (to, is_copy) = match (
        query.flag("mkdir")?,
        query.bytes("rename-to"),
        query.bytes("copy-to"),
    ) {
        (false, Some(to), None) => (parse_destination(to)?, false),
        (false, None, Some(to)) => (parse_destination(to)?, true),
        (_, None, None) if !overwrites => {
            let error = "overwrite applies only to rename-to and copy-to";
            return Err(ApiError::bad_request(
                error,
                "send the header `If-None-Match: *`",
            ));
        }
        (true, None, None) => return Ok(Some(FileChange::MakeDirectory)),
        (false, None, None)
            if address.path.is_root()
                || request.rest.ends_with('/') && query.bytes("subpath").is_none() =>
        {
            return Err(ApiError::new(
                StatusCode::CONFLICT,
                "the path names a directory, which has no content",
                "add the file's name, or create a directory with POST and ?mkdir",
            ));
        }
        (false, None, None) => return request.check_body().map(|()| None),
        _ => {
            let error = "the request has more than one action";
            return Err(ApiError::bad_request(
                error,
                "use one of mkdir, rename-to and copy-to",
            ));
        }
    };
    check_scope(grant, &address.volume, &to)?;
    Ok(Some(FileChange::Transfer {
        to,
        is_copy,
        overwrites,
    }))
}

fn media_type_of(path: &VolumePath) -> &'static str {
    let name = path.as_bytes().rsplit(|byte| *byte == b'/').next();
    let name = String::from_utf8_lossy(name.unwrap_or_default());
    let extension = name.rsplit_once('.').map_or("", |(_, extension)| extension);
    let known = mime_guess::from_ext(extension).first_raw();
    known.unwrap_or("application/octet-stream")
}
