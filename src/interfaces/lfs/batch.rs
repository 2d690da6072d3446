//! The git-lfs batch API: returns the transfer actions for a list of objects.

#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;

use cellfs_storage::chunk::Sha256;
use hyper::body::Incoming;
use hyper::{Request, StatusCode, header};

use super::call::LfsCall;
use super::wire::{
    LfsAction, LfsActions, LfsBatchRequest, LfsBatchResponse, LfsErrorResponse, LfsHandlerResult,
    LfsObjectError, LfsObjectResult, LfsObjectSpec, error_response, json, read_json_body, status,
    unprocessable,
};
use super::{
    BATCH_OBJECTS_MAX, EMPTY_ID, LfsPresence, LfsRefusal, OBJECT_BYTES_MAX, PresenceCheck, parse_id,
};

/// The most bytes of the address and the credentials, which the answer repeats for each object.
const ACTION_BYTES_MAX: usize = 4 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LfsOperation {
    Download,
    Upload,
}

impl LfsCall<'_> {
    pub(super) async fn batch(&self, request: Request<Incoming>, base: &str) -> LfsHandlerResult {
        // Without the caller's credentials in an action, git-lfs starts each transfer without any.
        // The 401 then races with the upload, and the client often sees only a closed connection.
        let credentials = request.headers().get(header::AUTHORIZATION);
        let credentials =
            credentials.and_then(|value| Some(("Authorization", value.to_str().ok()?.to_owned())));
        if base.len() + credentials.as_ref().map_or(0, |(_, value)| value.len()) > ACTION_BYTES_MAX
        {
            let why =
                format!("the host and the credentials have more than {ACTION_BYTES_MAX} bytes");
            return Err(error_response(
                StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
                why,
            ));
        }
        let action = |path: &str| LfsAction {
            href: format!("{base}/objects/{path}"),
            header: credentials.clone().into_iter().collect(),
        };
        let batch: LfsBatchRequest = read_json_body(request).await?;
        let operation = self.requested_operation(&batch)?;
        let is_sha256 = batch.hash_algo.is_none_or(|h| h == "sha256");
        let requested = batch.objects.iter();
        let checked: Vec<_> = requested.map(|o| check(o, is_sha256, operation)).collect();
        let ids: Vec<Sha256> = checked.iter().flatten().map(|(id, _)| *id).collect();
        let host = &self.gateway.host;
        let volume = &self.volume;
        let presence = match operation {
            LfsOperation::Upload => {
                host.presence(volume, ids.clone(), PresenceCheck::Verified)
                    .await
            }
            LfsOperation::Download => host.downloadable(volume, ids.clone()).await,
        };
        let presence = match presence {
            // git-lfs uploads before git pushes, so the volume may not exist yet.
            Err(LfsRefusal::NotFound(_)) if operation == LfsOperation::Upload => {
                vec![LfsPresence::Absent; ids.len()]
            }
            done => done?,
        };
        let mut presence = presence.into_iter();
        let mut objects = Vec::with_capacity(batch.objects.len());
        for (requested, checked) in batch.objects.into_iter().zip(checked) {
            let done = checked.and_then(|(id, size)| {
                let availability = presence.next().unwrap_or(LfsPresence::Absent);
                actions(operation, id, size, availability, action)
            });
            let (actions, error) = match done {
                Ok(actions) => (actions, None),
                Err(error) => (None, Some(error)),
            };
            objects.push(LfsObjectResult {
                oid: requested.oid,
                size: requested.size,
                actions,
                error,
            });
        }

        let response = LfsBatchResponse {
            transfer: "basic",
            objects,
            hash_algo: "sha256",
        };
        Ok(json(StatusCode::OK, &response))
    }

    /// Returns the operation of a batch, if the batch as a whole is acceptable.
    fn requested_operation(
        &self,
        batch: &LfsBatchRequest,
    ) -> Result<LfsOperation, LfsErrorResponse> {
        let operation = match batch.operation.as_str() {
            "download" => LfsOperation::Download,
            "upload" => LfsOperation::Upload,
            _ => return Err(unprocessable("the operation must be download or upload")),
        };
        if operation == LfsOperation::Upload {
            self.require_write("upload")?;
        }

        let transfers = batch.transfers.as_deref().unwrap_or_default();
        if !transfers.is_empty() && !transfers.iter().any(|t| t == "basic") {
            let why = "only the basic transfer adapter is supported";
            return Err(unprocessable(why));
        }
        if batch.objects.len() > BATCH_OBJECTS_MAX {
            let why = format!("more than {BATCH_OBJECTS_MAX} objects in one request");
            return Err(error_response(StatusCode::PAYLOAD_TOO_LARGE, why));
        }
        Ok(operation)
    }
}

fn object_error(status: StatusCode, message: impl Into<String>) -> LfsObjectError {
    LfsObjectError {
        code: status.as_u16(),
        message: message.into(),
    }
}

/// Validates the id and size of a requested object.
fn check(
    requested: &LfsObjectSpec,
    is_sha256: bool,
    operation: LfsOperation,
) -> Result<(Sha256, u64), LfsObjectError> {
    if !is_sha256 {
        let why = "only the sha256 hash algorithm is supported";
        return Err(object_error(StatusCode::CONFLICT, why));
    }
    let invalid = |why: String| object_error(StatusCode::UNPROCESSABLE_ENTITY, why);
    let id = parse_id(&requested.oid).map_err(|e| invalid(format!("{e}")))?;
    let size = u64::try_from(requested.size)
        .map_err(|_| invalid(format!("invalid object size {}", requested.size)))?;
    if operation == LfsOperation::Upload && size > OBJECT_BYTES_MAX {
        let why = format!("an object may have at most {OBJECT_BYTES_MAX} bytes");
        return Err(invalid(why));
    }
    Ok((id, size))
}

fn actions(
    operation: LfsOperation,
    id: Sha256,
    size: u64,
    availability: LfsPresence,
    action: impl Fn(&str) -> LfsAction,
) -> Result<Option<LfsActions>, LfsObjectError> {
    let availability = match id {
        EMPTY_ID => LfsPresence::Complete(0),
        _ => availability,
    };
    if let LfsPresence::Complete(len) | LfsPresence::Partial(len) | LfsPresence::Fetchable(len) =
        availability
        && len != size
    {
        let why = format!("object {id} has {len} bytes, not {size}");
        return Err(object_error(StatusCode::UNPROCESSABLE_ENTITY, why));
    }
    match (operation, availability) {
        (LfsOperation::Download, LfsPresence::Complete(_) | LfsPresence::Fetchable(_)) => {
            Ok(Some([("download", action(&id.to_string()))].into()))
        }
        (LfsOperation::Download, other) => {
            let why = match other {
                LfsPresence::Partial(_) => LfsRefusal::Partial(id),
                _ => LfsRefusal::Absent(id),
            };
            Err(object_error(status(&why), why.to_string()))
        }
        (LfsOperation::Upload, LfsPresence::Complete(_)) => Ok(None),
        (LfsOperation::Upload, _) => {
            let upload = action(&format!("{id}?size={size}"));
            let actions = [("upload", upload), ("verify", action("verify"))];
            Ok(Some(actions.into()))
        }
    }
}
