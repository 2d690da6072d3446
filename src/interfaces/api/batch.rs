//! `POST /v1/batch/VOLUME`: changes in a JSON body that become one commit, or fail together.
//!
//! Invariant: the body is read only for a client with a write token. Every error that concerns one
//! change names that change by its index.

#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;

use std::io;

use bytes::Bytes;
use cellfs_base::memory::{self, MemoryClaim};
use cellfs_base::path::VolumePath;
use cellfs_base::precondition::RequestConditions;
use cellfs_base::tasks;
use cellfs_files::{FilesError, UploadSource, WriteOperation};
use cellfs_volume::fs::by_path::{PathChange, PathEdit, PathRefusal, WriteAttributes};
use data_encoding::{BASE64, BASE64_NOPAD};
use futures::future::BoxFuture;
use hyper::body::Body;
use serde::Deserialize;
use serde_json::json;
use serde_json::value::RawValue;

use super::batch_meter::BatchMeter;
use super::error::{ApiError, ApiResult};
use super::parameters::{parse_demand, parse_path};
use super::request::ApiRequest;
use super::{ApiGateway, ApiResponse, answers};
use crate::http::{parse_conditions, parse_tags, set_header};

/// The longest body, which passes through memory whole.
const BODY_BYTES_MAX: usize = 128 << 20;
/// A batch is in memory as its body, as its contents, and in its commit.
const BODY_COPIES: u64 = 3;
/// A longer body needs one of the [`LARGE_BATCHES_MAX`] slots.
const SMALL_BODY_BYTES_MAX: usize = 1 << 20;
pub(super) const LARGE_BATCHES_MAX: usize = 4;
/// The most tags in one condition.
const TAGS_MAX: usize = 100;
/// Windows programs begin UTF-8 with these bytes.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

const BODY_HINT: &str = r#"send {"changes": [{"op": "write", "path": "a", "text": "b"}]}"#;
const CHANGE_HINT: &str = "a change has op and path; write takes text or base64, delete takes \
                           recursive, and rename and copy take to and overwrite";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BatchBody<'a> {
    #[serde(borrow)]
    changes: Vec<&'a RawValue>,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum BatchVerb {
    Write,
    Mkdir,
    Delete,
    Rename,
    Copy,
}

/// A path as listings show it.
#[derive(Deserialize)]
#[serde(untagged, expecting = "a path is a string or an array of bytes")]
enum BatchPath {
    Text(String),
    Bytes(Vec<u8>),
}

impl BatchPath {
    fn parse(&self) -> ApiResult<VolumePath> {
        parse_path(match self {
            Self::Text(text) => text.as_bytes(),
            Self::Bytes(bytes) => bytes,
        })
    }
}

/// An unknown field is an error, so that a misspelled condition cannot weaken a write.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BatchChange {
    op: BatchVerb,
    path: BatchPath,
    text: Option<String>,
    base64: Option<String>,
    to: Option<BatchPath>,
    overwrite: Option<bool>,
    recursive: Option<bool>,
    #[serde(default, deserialize_with = "deserialize_tags")]
    if_match: Option<Vec<String>>,
    #[serde(default, deserialize_with = "deserialize_tags")]
    if_none_match: Option<Vec<String>>,
}

/// Refuses `null`, which a script sends when it has failed to get the tag.
fn deserialize_tags<'de, D>(from: D) -> Result<Option<Vec<String>>, D::Error>
where
    D: serde::Deserializer<'de>,
{
    let list = String::deserialize(from)?;
    let tags: Vec<String> = parse_tags(&list).take(TAGS_MAX + 1).collect();
    if tags.len() > TAGS_MAX {
        let why = format!("a condition has at most {TAGS_MAX} tags");
        return Err(serde::de::Error::custom(why));
    }
    Ok(Some(tags))
}

impl BatchChange {
    /// Returns the change, and the content if it is a write.
    fn parse(json: &RawValue) -> ApiResult<(PathChange, Option<Bytes>)> {
        let invalid = |why: &dyn std::fmt::Display| ApiError::bad_request(why, CHANGE_HINT);
        let given: Self = serde_json::from_str(json.get()).map_err(|error| invalid(&error))?;
        let content = match (given.text, given.base64) {
            (Some(_), Some(_)) => return Err(invalid(&"both text and base64 are given")),
            (None, Some(encoded)) => Some(decode_base64(encoded)?),
            (text, None) => text.map(Bytes::from),
        };
        let options = (given.overwrite, given.recursive);
        let edit = match (given.op, &content, given.to, options) {
            (BatchVerb::Write, Some(_), None, (None, None)) => {
                PathEdit::Write(WriteAttributes::default())
            }
            (BatchVerb::Mkdir, None, None, (None, None)) => {
                PathEdit::MakeDirectory(WriteAttributes::default())
            }
            (BatchVerb::Delete, None, None, (None, recursive)) => PathEdit::Delete {
                is_recursive: recursive.unwrap_or(false),
            },
            (BatchVerb::Rename | BatchVerb::Copy, None, Some(to), (overwrite, None)) => {
                PathEdit::Transfer {
                    to: to.parse()?,
                    is_copy: given.op == BatchVerb::Copy,
                    overwrites: overwrite.unwrap_or(true),
                }
            }
            _ => return Err(invalid(&"the fields do not suit the op")),
        };
        let change = PathChange {
            path: given.path.parse()?,
            edit,
            conditions: RequestConditions {
                if_match: given.if_match,
                if_none_match: given.if_none_match,
                ..RequestConditions::default()
            },
        };
        Ok((change, content))
    }
}

/// Accepts the line breaks that `base64` prints, and missing padding.
fn decode_base64(encoded: String) -> ApiResult<Bytes> {
    let mut digits = encoded.into_bytes();
    digits.retain(|byte| !byte.is_ascii_whitespace());
    let decoded = if digits.ends_with(b"=") {
        BASE64.decode(&digits)
    } else {
        BASE64_NOPAD.decode(&digits)
    };
    decoded.map(Bytes::from).map_err(|error| {
        let hint = "use the standard alphabet, with + and /";
        ApiError::bad_request(format!("the content is not base64: {error}"), hint)
    })
}

/// The content of a batch's writes. `None` ends a write.
struct BatchContents(std::vec::IntoIter<Option<Bytes>>);

impl UploadSource for BatchContents {
    /// The content has arrived already, so an early refusal saves nothing.
    fn is_long(&self) -> bool {
        false
    }

    fn next_buffer(&mut self) -> BoxFuture<'_, io::Result<Option<Bytes>>> {
        Box::pin(async move { Ok(self.0.next().flatten()) })
    }
}

/// Parses a body that has passed the [`BatchMeter`].
fn parse_batch(body: &[u8]) -> ApiResult<(Vec<PathChange>, BatchContents)> {
    let body = body.strip_prefix(BYTE_ORDER_MARK).unwrap_or(body);
    let batch: BatchBody<'_> = serde_json::from_slice(body).map_err(|error| {
        ApiError::bad_request(format!("the body is not a batch: {error}"), BODY_HINT)
    })?;
    if batch.changes.is_empty() {
        return Err(ApiError::bad_request(FilesError::BatchLength, BODY_HINT));
    }
    let mut changes = Vec::new();
    let mut contents = Vec::new();
    for (index, json) in batch.changes.into_iter().enumerate() {
        let (change, content) = BatchChange::parse(json).map_err(|error| error.in_change(index))?;
        changes.push(change);
        contents.extend(content.into_iter().flat_map(|bytes| [Some(bytes), None]));
    }
    Ok((changes, BatchContents(contents.into_iter())))
}

/// Returns the index of the change that has caused an error, if the error concerns a path.
fn find_culprit(error: &FilesError, changes: &[PathChange]) -> Option<usize> {
    use PathRefusal as P;
    let names = |change: &PathChange, test: &dyn Fn(&VolumePath) -> bool| {
        test(&change.path) || change.destination().is_some_and(test)
    };
    let mut all = changes.iter();
    let refusal = match error {
        FilesError::Path(refusal) => refusal,
        FilesError::OutOfScope(_, scope) => {
            return all.position(|change| names(change, &|named| !named.starts_with(scope)));
        }
        _ => return None,
    };
    match refusal {
        P::ConditionFailed(path, tag) => all.position(|change| {
            change.path == *path && !change.conditions.permit_write(tag.as_deref())
        }),
        // The path is a file, which some change takes for a directory.
        P::NotDirectory(path) => all.position(|change| {
            let is_mkdir = matches!(change.edit, PathEdit::MakeDirectory(_));
            names(change, &|named| {
                named.starts_with(path) && (is_mkdir || named != path)
            })
        }),
        P::Exists(path) => all.position(|change| change.destination() == Some(path)),
        P::Overlap(path) => all.rposition(|change| names(change, &|named| named == path)),
        P::NotFound(path) | P::NotEmpty(path) | P::IntoItself(path) | P::TooManyEntries(path) => {
            all.position(|change| {
                change.path == *path && !matches!(change.edit, PathEdit::Write(_))
            })
        }
        P::IsDirectory(path) | P::Reserved(path) | P::InvalidAttributes(path, _) => {
            all.position(|change| names(change, &|named| named == path))
        }
    }
}

impl ApiGateway {
    pub(super) async fn serve_batch(&self, request: &mut ApiRequest) -> ApiResponse {
        let (volume, path) = self.parse_address(request)?;
        let credentials = request.credentials();
        self.files.authorize(&credentials, request.rights())?;
        if !path.is_root() {
            let hint = "use /v1/batch/VOLUME, and name whole paths in the body";
            return Err(ApiError::not_found("a batch has no path in its URL", hint));
        }
        if parse_conditions(&request.head.headers) != RequestConditions::default() {
            let hint = "give if_match or if_none_match with each change";
            return Err(ApiError::bad_request("a batch has no ETag or date", hint));
        }

        let demand = parse_demand(&request.query)?;
        let mut claim = MemoryClaim::default();
        let (body, _slot) = self.receive_batch(request, &mut claim).await?;
        let parsed = tasks::spawn_blocking(move || parse_batch(&body)).await;
        let (changes, mut contents) = parsed.map_err(ApiError::failed)??;
        let mut call = request.begin_call(volume, demand);
        let operation = WriteOperation::Paths(changes.clone());
        let mut response = match self.files.write(&mut call, operation, &mut contents).await {
            Ok(receipt) => {
                let results = changes.iter().zip(&receipt.entries).map(|(change, entry)| {
                    let path = change.destination().unwrap_or(&change.path);
                    json!({ "path": path, "etag": entry.etag, "created": entry.is_created })
                });
                let body = json!({ "changes": results.collect::<Vec<_>>() });
                answers::report_write(&receipt, hyper::StatusCode::OK, body)
            }
            Err(error) => match find_culprit(&error, &changes) {
                Some(index) => ApiError::from(error).in_change(index).into_response(),
                None => ApiError::from(error).into_response(),
            },
        };
        if let Some(leader) = call.leader {
            set_header(&mut response, answers::NODE_HEADER, leader);
        }
        Ok(response)
    }

    /// Reads the body. A long one comes with its slot.
    async fn receive_batch(
        &self,
        request: &mut ApiRequest,
        claim: &mut MemoryClaim,
    ) -> ApiResult<(Vec<u8>, Option<tokio::sync::SemaphorePermit<'_>>)> {
        request.prepare_body()?;
        let declared = usize::try_from(request.body.size_hint().lower()).unwrap_or(usize::MAX);
        let mut body = Vec::new();
        let mut slot = None;
        let mut meter = BatchMeter::default();
        let limit = usize::try_from(memory::total_bytes() / 8)
            .map_or(BODY_BYTES_MAX, |part| part.min(BODY_BYTES_MAX));
        loop {
            let len = declared.max(body.len());
            if len > limit {
                let error = format!("the batch is longer than the limit of {limit} bytes");
                let hint = "upload large files with PUT, and rename them in the batch";
                return Err(ApiError::too_large(error, hint));
            }
            if len > SMALL_BODY_BYTES_MAX && slot.is_none() {
                slot = Some(self.large_batches.try_acquire().map_err(|_| {
                    let limit = format!("{LARGE_BATCHES_MAX} large batches at once");
                    let error = format!("the node has reached its limit of {limit}");
                    ApiError::too_many(error, "try again in a moment, or use another node")
                })?);
            }
            claim
                .grow_to(len as u64 * BODY_COPIES)
                .map_err(FilesError::from)?;

            match request.next_buffer().await {
                Ok(Some(buffer)) => {
                    meter.measure(&buffer)?;
                    body.extend_from_slice(&buffer);
                }
                Ok(None) => return Ok((body, slot)),
                Err(error) => return Err(request.explain(FilesError::from_upload(error))),
            }
        }
    }
}
