//! The routes `/v1/files`, `/v1/objects` and `/v1/locate`: from a request to a call of the `Files`
//! service, and from its result to a response. The service makes every check.

use cellfs_base::cid::ACCEPTED_FORMATS;
use cellfs_base::consistency::ConsistencyDemand;
use cellfs_base::id::VolumeName;
use cellfs_base::path::VolumePath;
use cellfs_base::precondition::RequestConditions;
use cellfs_files::{FilesCall, PathContents, ReadTarget, WriteOperation};
use hyper::{Method, StatusCode};
use serde_json::json;

use super::answers::{self, ContentHead};
use super::error::{ApiError, ApiResult};
use super::media_type::{OCTET_STREAM, media_type_of};
use super::parameters::{
    parse_address, parse_change, parse_demand, parse_id, parse_listing, parse_write_conditions,
};
use super::request::ApiRequest;
use super::{ApiGateway, ApiResponse};
use crate::http;

/// What a request asks of the service.
enum FilesAction {
    Read(ReadTarget),
    /// The JSON has the field that names what is written.
    Write(WriteOperation, serde_json::Value),
}

fn parse_path_action(request: &mut ApiRequest, path: VolumePath) -> ApiResult<FilesAction> {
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

fn parse_object_action(request: &mut ApiRequest) -> ApiResult<FilesAction> {
    let id = parse_id(request)?;
    if request.is_read() {
        return Ok(FilesAction::Read(match id {
            Some(id) => ReadTarget::Object(id),
            None => ReadTarget::Objects(parse_listing(&request.query)?),
        }));
    }

    let conditions = parse_write_conditions(request);
    let is_plain = conditions == RequestConditions::default();
    let operation = if request.head.method == Method::DELETE {
        let id = id.ok_or_else(|| ApiError::bad_request("the id is missing", ACCEPTED_FORMATS))?;
        if is_plain {
            WriteOperation::DeleteObject(id)
        } else {
            WriteOperation::DeleteObjectIf(id, conditions)
        }
    } else {
        request.prepare_body()?;
        if is_plain {
            WriteOperation::StoreObject(id)
        } else {
            WriteOperation::StoreObjectIf(id, conditions)
        }
    };
    Ok(FilesAction::Write(operation, json!({ "id": id })))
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
        self.run(request, volume, &path, parsed).await
    }

    pub(super) async fn serve_objects(&self, request: &mut ApiRequest) -> ApiResponse {
        let grant = self
            .files
            .authorize(&request.credentials(), request.rights())?;
        request.check_origin()?;
        let volume = request.query.parsed("volume", str::parse::<VolumeName>)?;
        let id_of = |name| self.files.volume_id(name);
        let volume = volume.map(id_of).or(grant.volume);
        let volume = volume.unwrap_or_else(|| self.files.default_volume_id(&self.options.volume));
        let parsed = parse_demand(&request.query)
            .and_then(|demand| Ok((parse_object_action(request)?, demand)));
        self.run(request, volume, VolumePath::ROOT, parsed).await
    }

    /// A client without access learns that first, whatever else is wrong with its request.
    pub(super) fn parse_address(
        &self,
        request: &ApiRequest,
    ) -> ApiResult<(VolumeName, VolumePath)> {
        let parsed = request.check_origin().and_then(|()| parse_address(request));
        if parsed.is_err() {
            self.files
                .authorize(&request.credentials(), request.rights())?;
        }
        parsed.map(|(name, path)| (self.files.volume_id(name), path))
    }

    async fn run(
        &self,
        request: &mut ApiRequest,
        volume: VolumeName,
        path: &VolumePath,
        parsed: ApiResult<(FilesAction, ConsistencyDemand)>,
    ) -> ApiResponse {
        if parsed.is_err() {
            // Here too, a refusal of access outranks a malformed parameter.
            self.files
                .check_scope(&request.credentials(), request.rights(), &volume, [path])?;
        }

        let (action, demand) = parsed?;
        let mut call = request.begin_call(volume, demand);
        let result = match action {
            FilesAction::Read(target) => self.read(request, &mut call, target).await,
            FilesAction::Write(operation, named) => {
                let receipt = Box::pin(self.files.write(&mut call, operation, request)).await;
                receipt
                    .map(|receipt| answers::receipt(receipt, named))
                    .map_err(|error| request.explain(error))
            }
        };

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
