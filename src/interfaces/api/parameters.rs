//! Reads the addresses, levels, conditions and listing options of requests for files and objects.

use std::time::{Duration, UNIX_EPOCH};

use hyper::StatusCode;
use hyper::header::{self, HeaderMap, HeaderName};

use super::ApiRequest;
use super::error::{ApiError, ApiResult};
use super::query::{QueryParameters, decode};
use super::store::FileAddress;
use crate::base::consistency::{ConsistencyDemand, parse_timeout};
use crate::base::id::VolumeName;
use crate::base::limit::PATH_BYTES_MAX;
use crate::base::listing::ListingQuery;
use crate::base::name::{EntryName, InvalidName};
use crate::base::path::VolumePath;
use crate::base::precondition::RequestConditions;

/// How long a request without `timeout` waits for other nodes.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// The entries on a page without `limit`.
const DEFAULT_PAGE_ENTRIES: usize = 1000;
/// The largest `limit`.
const PAGE_ENTRIES_MAX: usize = 10_000;

/// Parses `VOLUME/PATH` and the parameter `subpath`. One trailing slash is allowed.
pub(super) fn parse_address(request: &ApiRequest) -> ApiResult<FileAddress> {
    let encoded = request.rest.as_str();
    let (volume, path) = encoded.split_once('/').unwrap_or((encoded, ""));
    let volume = String::from_utf8_lossy(&decode(volume)?).parse::<VolumeName>();
    let volume = volume.map_err(|error| {
        ApiError::bad_request(
            error,
            "a path starts with its volume, as in /v1/files/cell/PATH",
        )
    })?;
    let mut names = match path {
        "" => Vec::new(),
        path => (path.strip_suffix('/').unwrap_or(path).split('/'))
            .map(decode)
            .collect::<ApiResult<_>>()?,
    };
    names.extend(
        request
            .query
            .bytes("subpath")
            .into_iter()
            .flat_map(split_names),
    );
    let path = join_names(names)?;
    Ok(FileAddress { volume, path })
}

/// Parses the decoded value of `rename-to` or `copy-to`, a path from the root of the volume.
pub(super) fn parse_destination(path: &[u8]) -> ApiResult<VolumePath> {
    join_names(split_names(path).collect())
}

fn split_names(path: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let path = path.strip_prefix(b"/").unwrap_or(path);
    path.split(|byte| *byte == b'/').map(<[u8]>::to_vec)
}

fn join_names(names: Vec<Vec<u8>>) -> ApiResult<VolumePath> {
    let too_long = |error| ApiError::new(StatusCode::URI_TOO_LONG, error, "use shorter names");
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
    let names = names
        .into_iter()
        .map(check)
        .collect::<ApiResult<Vec<_>>>()?;
    Ok(VolumePath::from_names(&names))
}

/// Reads `consistency` and `timeout`.
pub(super) fn parse_demand(query: &QueryParameters) -> ApiResult<ConsistencyDemand> {
    Ok(ConsistencyDemand {
        level: query.parsed("consistency", str::parse)?.unwrap_or_default(),
        timeout: (query.parsed("timeout", parse_timeout)?).unwrap_or(DEFAULT_TIMEOUT),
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
        return Err(ApiError::new(
            StatusCode::PAYLOAD_TOO_LARGE,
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

/// Reads the conditional headers. A malformed date is ignored, as RFC 9110 demands.
pub(super) fn parse_conditions(headers: &HeaderMap) -> RequestConditions {
    let tags = |name: HeaderName| {
        let values = headers.get_all(&name).iter();
        let lists = values.map(|value| value.to_str().unwrap_or_default());
        let tags = lists.flat_map(|list| list.split(','));
        let tags = tags.map(|tag| tag.trim().replace('"', ""));
        headers.contains_key(&name).then(|| tags.collect())
    };
    let seconds = |name: HeaderName| {
        let time = httpdate::parse_http_date(headers.get(name)?.to_str().ok()?).ok()?;
        i64::try_from(time.duration_since(UNIX_EPOCH).ok()?.as_secs()).ok()
    };
    RequestConditions {
        if_match: tags(header::IF_MATCH),
        if_none_match: tags(header::IF_NONE_MATCH),
        unmodified_since: seconds(header::IF_UNMODIFIED_SINCE),
        modified_since: seconds(header::IF_MODIFIED_SINCE),
    }
}
