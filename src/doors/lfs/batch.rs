//! The git-lfs batch API: returns the transfer actions for a list of objects.

use hyper::body::Incoming;
use hyper::{Request, StatusCode, header};

use super::route::Caller;
use super::wire::{
    Action, Actions, Answered, Asked, Batch, Batched, ObjectError, Refused, Told, because, body,
    json, refused, status,
};
use super::{BATCH_OBJECTS_MAX, LfsDoor, LfsId, LfsRefusal, OBJECT_BYTES_MAX, Presence};
use crate::base::id::VolumeName;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Download,
    Upload,
}

pub(super) async fn answer(
    door: &LfsDoor,
    request: Request<Incoming>,
    volume: &VolumeName,
    caller: &Caller,
    base: &str,
) -> Answered {
    // Without the caller's credentials in an action, git-lfs starts each transfer without any.
    // The 401 then races with the upload, and the client often sees only a closed connection.
    let credentials = request.headers().get(header::AUTHORIZATION);
    let credentials =
        credentials.and_then(|value| Some(("Authorization", value.to_str().ok()?.to_owned())));
    let action = |path: &str| Action {
        href: format!("{base}/objects/{path}"),
        header: credentials.clone().into_iter().collect(),
    };
    let batch: Batch = body(request).await?;
    let operation = requested_operation(&batch, caller)?;
    let is_sha256 = batch.hash_algo.is_none_or(|h| h == "sha256");
    let checked: Vec<_> = batch
        .objects
        .iter()
        .map(|o| check(o, is_sha256, operation))
        .collect();
    let ids: Vec<LfsId> = checked.iter().flatten().map(|(id, _)| *id).collect();
    let presence = match operation {
        Operation::Upload => door.host.presence(volume, ids.clone(), true).await,
        Operation::Download => door.host.downloadable(volume, ids.clone()).await,
    };
    let presence = match presence {
        // git-lfs uploads before git pushes, so the volume may not exist yet.
        Err(LfsRefusal::NotFound(_)) if operation == Operation::Upload => {
            vec![Presence::Absent; ids.len()]
        }
        done => done.map_err(|r| because(&r))?,
    };
    let mut presence = presence.into_iter();
    let mut objects = Vec::with_capacity(batch.objects.len());
    for (asked, checked) in batch.objects.into_iter().zip(checked) {
        let done = checked.and_then(|(id, size)| {
            let here = presence.next().unwrap_or(Presence::Absent);
            actions(operation, id, size, here, action)
        });
        let (actions, error) = match done {
            Ok(actions) => (actions, None),
            Err(error) => (None, Some(error)),
        };
        objects.push(Told {
            oid: asked.oid,
            size: asked.size,
            actions,
            error,
        });
    }
    let told = Batched {
        transfer: "basic",
        objects,
        hash_algo: "sha256",
    };
    Ok(json(StatusCode::OK, &told))
}

/// Returns the operation of a batch, if the batch as a whole is acceptable.
fn requested_operation(batch: &Batch, caller: &Caller) -> Result<Operation, Refused> {
    let operation = match batch.operation.as_str() {
        "download" => Operation::Download,
        "upload" => Operation::Upload,
        _ => {
            let why = "the operation must be download or upload";
            return Err(refused(StatusCode::UNPROCESSABLE_ENTITY, why));
        }
    };
    if operation == Operation::Upload {
        caller.must_write("upload")?;
    }
    let transfers = batch.transfers.as_deref().unwrap_or_default();
    if !transfers.is_empty() && !transfers.iter().any(|t| t == "basic") {
        let why = "only the basic transfer adapter is supported";
        return Err(refused(StatusCode::UNPROCESSABLE_ENTITY, why));
    }
    if batch.objects.len() > BATCH_OBJECTS_MAX {
        let why = format!("more than {BATCH_OBJECTS_MAX} objects in one request");
        return Err(refused(StatusCode::PAYLOAD_TOO_LARGE, why));
    }
    Ok(operation)
}

fn wrong(status: StatusCode, message: impl Into<String>) -> ObjectError {
    ObjectError {
        code: status.as_u16(),
        message: message.into(),
    }
}

/// Validates the id and size of a requested object.
fn check(
    asked: &Asked,
    is_sha256: bool,
    operation: Operation,
) -> Result<(LfsId, u64), ObjectError> {
    if !is_sha256 {
        let why = "only the sha256 hash algorithm is supported";
        return Err(wrong(StatusCode::CONFLICT, why));
    }
    let invalid = |why: String| wrong(StatusCode::UNPROCESSABLE_ENTITY, why);
    let id: LfsId = asked.oid.parse().map_err(|e| invalid(format!("{e}")))?;
    let size = u64::try_from(asked.size)
        .map_err(|_| invalid(format!("invalid object size {}", asked.size)))?;
    if operation == Operation::Upload && size > OBJECT_BYTES_MAX {
        let why = format!("an object may have at most {OBJECT_BYTES_MAX} bytes");
        return Err(invalid(why));
    }
    Ok((id, size))
}

fn actions(
    operation: Operation,
    id: LfsId,
    size: u64,
    here: Presence,
    action: impl Fn(&str) -> Action,
) -> Result<Option<Actions>, ObjectError> {
    let here = if id == LfsId::EMPTY {
        Presence::Here(0)
    } else {
        here
    };
    if let Presence::Here(len) | Presence::Partly(len) | Presence::Near(len) = here
        && len != size
    {
        let why = format!("object {id} has {len} bytes, not {size}");
        return Err(wrong(StatusCode::UNPROCESSABLE_ENTITY, why));
    }
    match (operation, here) {
        (Operation::Download, Presence::Here(_) | Presence::Near(_)) => Ok(Some(Actions {
            download: Some(action(&id.to_string())),
            ..Actions::default()
        })),
        (Operation::Download, other) => {
            let why = match other {
                Presence::Partly(_) => LfsRefusal::Partly(id),
                _ => LfsRefusal::Absent(id),
            };
            Err(wrong(status(&why), why.to_string()))
        }
        (Operation::Upload, Presence::Here(_)) => Ok(None),
        (Operation::Upload, _) => Ok(Some(Actions {
            upload: Some(action(&format!("{id}?size={size}"))),
            verify: Some(action("verify")),
            ..Actions::default()
        })),
    }
}
