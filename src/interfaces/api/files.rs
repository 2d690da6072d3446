//! The routes `/v1/files`, `/v1/objects` and `/v1/locate`: from a request to a call of the `Files`
//! service, and from its result to a response. The service makes every check.

use hyper::{Method, StatusCode};
use serde_json::json;

use super::answers::{self, ContentHead};
use super::error::{ApiError, ApiResult};
use super::parameters::{parse_address, parse_change, parse_demand, parse_id, parse_listing};
use super::request::ApiRequest;
use super::{ApiGateway, ApiResponse, old_nodes};
use crate::base::cid::ACCEPTED_FORMATS;
use crate::base::consistency::ConsistencyDemand;
use crate::base::id::VolumeName;
use crate::base::path::VolumePath;
use crate::interfaces::http;
use crate::services::files::{FilesCall, PathContents, ReadTarget, WriteOperation};

const OCTET_STREAM: &str = "application/octet-stream";

/// What a request asks of the service.
enum FilesAction {
    Read(ReadTarget),
    /// The JSON has the field that names what is written.
    Write(WriteOperation, serde_json::Value),
}

fn parse_path_action(request: &ApiRequest, path: VolumePath) -> ApiResult<FilesAction> {
    if request.is_read() {
        let at = request.query.parsed("at", str::parse::<String>)?;
        let page = parse_listing(&request.query)?;
        return Ok(FilesAction::Read(ReadTarget::Path { path, at, page }));
    }
    let change = parse_change(request, path)?;
    let named = json!({ "path": change.destination().unwrap_or(&change.path) });
    let operation = WriteOperation::Paths(vec![change]);
    Ok(FilesAction::Write(operation, named))
}

fn parse_object_action(request: &ApiRequest) -> ApiResult<FilesAction> {
    let id = parse_id(request)?;
    let write = |operation| FilesAction::Write(operation, json!({ "id": id }));
    Ok(match id {
        Some(id) if request.is_read() => FilesAction::Read(ReadTarget::Object(id)),
        None if request.is_read() => {
            FilesAction::Read(ReadTarget::Objects(parse_listing(&request.query)?))
        }
        Some(id) if request.head.method == Method::DELETE => {
            write(WriteOperation::DeleteObject(id))
        }
        None if request.head.method == Method::DELETE => {
            return Err(ApiError::bad_request("the id is missing", ACCEPTED_FORMATS));
        }
        _ => (request.check_body()).map(|()| write(WriteOperation::StoreObject(id)))?,
    })
}

impl ApiGateway {
    pub(super) async fn serve_locate(&self, request: &ApiRequest) -> ApiResponse {
        let (volume, path) = self.parse_address(request)?;
        let demand = parse_demand(&request.query)?;
        let mut call = FilesCall::new(request.credentials(), volume, demand);
        let report = self.files.locate(&mut call, path).await?;
        Ok(http::json(StatusCode::OK, &json!(report)))
    }

    pub(super) async fn serve_files(&self, request: &mut ApiRequest) -> ApiResponse {
        let (volume, path) = self.parse_address(request)?;
        let parsed = parse_demand(&request.query)
            .and_then(|demand| Ok((parse_path_action(request, path.clone())?, demand)));
        self.run(request, (volume, &path), parsed).await
    }

    pub(super) async fn serve_objects(&self, request: &mut ApiRequest) -> ApiResponse {
        let grant = (self.files).authorize(&request.credentials(), request.rights())?;
        request.check_origin()?;
        let volume = request.query.parsed("volume", str::parse::<VolumeName>)?;
        let volume = (volume.or(grant.volume)).unwrap_or_else(|| self.options.volume.clone());
        let parsed = parse_demand(&request.query)
            .and_then(|demand| Ok((parse_object_action(request)?, demand)));
        self.run(request, (volume, VolumePath::ROOT), parsed).await
    }

    /// A client without access learns that first, whatever else is wrong with its request.
    fn parse_address(&self, request: &ApiRequest) -> ApiResult<(VolumeName, VolumePath)> {
        let parsed = request.check_origin().and_then(|()| parse_address(request));
        if parsed.is_err() {
            (self.files).authorize(&request.credentials(), request.rights())?;
        }
        parsed
    }

    async fn run(
        &self,
        request: &mut ApiRequest,
        (volume, path): (VolumeName, &VolumePath),
        parsed: ApiResult<(FilesAction, ConsistencyDemand)>,
    ) -> ApiResponse {
        let credentials = request.credentials();
        if parsed.is_err() {
            // Here too, a refusal of access outranks a malformed parameter.
            (self.files).check_scope((&credentials, request.rights()), &volume, [path])?;
        }
        let (action, demand) = parsed?;
        let mut call = FilesCall::new(credentials, volume, demand);
        let result = match action {
            FilesAction::Read(target) => self.read(request, &mut call, target).await,
            FilesAction::Write(operation, named) => {
                let receipt = self.files.write(&mut call, operation, request).await;
                receipt.map_or_else(|e| Err(e.into()), |it| Ok(answers::receipt(it, named)))
            }
        };
        if let Some(leader) = call.old_leader {
            return old_nodes::pass_on(&request.head, leader).await;
        }
        let mut response = result.unwrap_or_else(ApiError::into_response);
        if let Some(report) = &call.consulted {
            answers::set_replicas(&mut response, report);
        }
        if let Some(leader) = call.leader {
            http::set_header(&mut response, answers::NODE_HEADER, leader);
        }
        Ok(response)
    }

    async fn read(
        &self,
        request: &ApiRequest,
        call: &mut FilesCall,
        target: ReadTarget,
    ) -> ApiResponse {
        let path_type = match &target {
            ReadTarget::Path { path, .. } => Some(media_type_of(path)),
            _ => None,
        };
        match self.files.read(call, target).await? {
            PathContents::Directory(page) => answers::listing(request, &page),
            PathContents::File {
                description,
                version,
                content,
            } => {
                let head = ContentHead {
                    etag: &description.etag,
                    modified: path_type.map(|_| description.modified),
                    media_type: match &*description.kind {
                        "link" => "inode/symlink",
                        _ => path_type.unwrap_or(OCTET_STREAM),
                    },
                };
                let mut response = self.content_response(&request.head, head, content).await?;
                answers::set_version(&mut response, version.as_deref());
                Ok(response)
            }
        }
    }
}

fn media_type_of(path: &VolumePath) -> &'static str {
    let name = path.as_bytes().rsplit(|byte| *byte == b'/').next();
    let name = String::from_utf8_lossy(name.unwrap_or_default());
    let extension = name.rsplit_once('.').map_or("", |(_, extension)| extension);
    let known = mime_guess::from_ext(extension).first_raw();
    known.unwrap_or(OCTET_STREAM)
}
