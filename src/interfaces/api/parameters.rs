//! Reads the addresses, ids, levels, changes and listing options of requests for files and objects.

use std::time::Duration;

use cellfs_base::cid::{ACCEPTED_FORMATS, Cid};
use cellfs_base::consistency::{ConsistencyDemand, parse_timeout};
use cellfs_base::id::VolumeName;
use cellfs_base::limit::PATH_BYTES_MAX;
use cellfs_base::listing::ListingQuery;
use cellfs_base::name::{EntryName, InvalidName};
use cellfs_base::path::VolumePath;
use cellfs_base::precondition::RequestConditions;
use cellfs_volume::fs::by_path::{PathChange, PathEdit, WriteAttributes};
use hyper::Method;

use super::error::{ApiError, ApiResult};
use super::query::{QueryParameters, decode};
use super::request::ApiRequest;
use crate::http::parse_conditions;

/// How long a request without `timeout` waits for other nodes.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// The entries on a page without `limit`.
const DEFAULT_PAGE_ENTRIES: usize = 1000;
/// The largest `limit`.
const PAGE_ENTRIES_MAX: usize = 10_000;

/// Parses `VOLUME/PATH` and the parameter `subpath`. One trailing slash is allowed.
pub(super) fn parse_address(request: &ApiRequest) -> ApiResult<(VolumeName, VolumePath)> {
    let encoded = request.rest.as_str();
    let (volume, path) = encoded.split_once('/').unwrap_or((encoded, ""));
    let volume = String::from_utf8_lossy(&decode(volume)?).parse::<VolumeName>();
    let hint = "a path starts with its volume, as in /v1/files/cell/PATH";
    let volume = volume.map_err(|error| ApiError::bad_request(error, hint))?;
    let mut names = match path {
        "" => Vec::new(),
        path => path
            .strip_suffix('/')
            .unwrap_or(path)
            .split('/')
            .map(decode)
            .collect::<ApiResult<_>>()?,
    };
    let subpath = request.query.bytes("subpath");
    names.extend(subpath.into_iter().flat_map(split_names));
    Ok((volume, join_names(names)?))
}

/// Returns the id in the path, or `None` for the collection.
pub(super) fn parse_id(request: &ApiRequest) -> ApiResult<Option<Cid>> {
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

/// Returns the change that a request asks for, with its conditions.
pub(super) fn parse_change(request: &mut ApiRequest, path: VolumePath) -> ApiResult<PathChange> {
    Ok(PathChange {
        edit: parse_edit(request, &path)?,
        path,
        conditions: parse_write_conditions(request),
    })
}

/// Reads the conditional headers except `If-Modified-Since`, which applies only to reads.
pub(super) fn parse_write_conditions(request: &ApiRequest) -> RequestConditions {
    RequestConditions {
        modified_since: None,
        ..parse_conditions(&request.head.headers)
    }
}

fn parse_edit(request: &mut ApiRequest, path: &VolumePath) -> ApiResult<PathEdit> {
    let query = &request.query;
    if request.head.method == Method::DELETE {
        let is_recursive = query.flag("recursive")?;
        return Ok(PathEdit::Delete { is_recursive });
    }

    let overwrites = query.bytes("overwrite").is_none() || query.flag("overwrite")?;
    let rename_to = query.bytes("rename-to");
    let copy_to = query.bytes("copy-to");
    let ends_with_slash = request.rest.ends_with('/') && query.bytes("subpath").is_none();
    match (query.flag("mkdir")?, rename_to, copy_to) {
        (false, Some(to), None) | (false, None, Some(to)) => Ok(PathEdit::Transfer {
            to: parse_path(to)?,
            is_copy: copy_to.is_some(),
            overwrites,
        }),
        (_, None, None) if !overwrites => Err(ApiError::bad_request(
            "overwrite applies only to rename-to and copy-to",
            "send the header `If-None-Match: *`",
        )),
        (true, None, None) => Ok(PathEdit::MakeDirectory(WriteAttributes::default())),
        (false, None, None) if path.is_root() || ends_with_slash => Err(ApiError::conflict(
            "the path names a directory, which has no content",
            "add the file's name, or create a directory with POST and ?mkdir",
        )),
        (false, None, None) => {
            request.prepare_body()?;
            Ok(PathEdit::Write(WriteAttributes::default()))
        }
        _ => Err(ApiError::bad_request(
            "the request has more than one action",
            "use one of mkdir, rename-to and copy-to",
        )),
    }
}

/// Parses a path from the root of the volume.
pub(super) fn parse_path(path: &[u8]) -> ApiResult<VolumePath> {
    join_names(split_names(path).collect())
}

fn split_names(path: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let path = path.strip_prefix(b"/").unwrap_or(path);
    path.split(|byte| *byte == b'/').map(<[u8]>::to_vec)
}

fn join_names(names: Vec<Vec<u8>>) -> ApiResult<VolumePath> {
    let too_long = |error| ApiError::name_too_long(error, "use shorter names");
    let len = names.iter().map(|name| name.len() + 1).sum::<usize>();
    if len > PATH_BYTES_MAX + 1 {
        let error = format!("the path is longer than the limit of {PATH_BYTES_MAX} bytes");
        return Err(too_long(error));
    }
    let check = |name| {
        EntryName::new(name).map_err(|error| match error {
            InvalidName::TooLong(_) => too_long(error.to_string()),
            InvalidName::Forbidden(_) => ApiError::bad_request(
                error,
                "a name cannot be empty, `.` or `..`, or contain %2F or %00",
            ),
        })
    };
    let names: ApiResult<Vec<_>> = names.into_iter().map(check).collect();
    Ok(VolumePath::from_names(&names?))
}

/// Reads `consistency` and `timeout`.
pub(super) fn parse_demand(query: &QueryParameters) -> ApiResult<ConsistencyDemand> {
    Ok(ConsistencyDemand {
        level: query.parsed("consistency", str::parse)?.unwrap_or_default(),
        timeout: query
            .parsed("timeout", parse_timeout)?
            .unwrap_or(DEFAULT_TIMEOUT),
    })
}

/// Reads `prefix`, `after`, `limit` and `recursive`.
pub(super) fn parse_listing(query: &QueryParameters) -> ApiResult<ListingQuery> {
    let parse_limit = |text: &str| {
        let limit = text.parse::<usize>().ok().filter(|limit| *limit > 0);
        limit.ok_or_else(|| format!("use a number from 1 to {PAGE_ENTRIES_MAX}"))
    };
    let limit = query.parsed("limit", parse_limit)?;
    if limit.is_some_and(|limit| limit > PAGE_ENTRIES_MAX) {
        return Err(ApiError::too_large(
            format!("a page has a limit of {PAGE_ENTRIES_MAX} entries"),
            "ask for fewer entries, and follow `next_url`",
        ));
    }
    Ok(ListingQuery {
        prefix: query.bytes("prefix").unwrap_or_default().to_vec(),
        after: query.bytes("after").unwrap_or_default().to_vec(),
        limit: limit.unwrap_or(DEFAULT_PAGE_ENTRIES),
        is_recursive: query.flag("recursive")?,
    })
}
