//! The routes of the git-lfs API, and the rights that each needs.

use cellfs_base::config::PublicUrl;
use cellfs_base::id::VolumeName;
use cellfs_storage::chunk::Sha256;
use hyper::body::Incoming;
use hyper::header::{self, HeaderMap};
use hyper::http::uri::Authority;
use hyper::{Method, Request, StatusCode, Uri};

use super::LfsGateway;
use super::call::LfsCall;
use super::wire::{LfsErrorResponse, LfsHandlerResult, error_response};
use crate::http::{HttpPeer, with_allow};

/// The API path prefix following the volume name.
const ROOT: &str = ".git/info/lfs/";

/// A parsed git-lfs route.
#[derive(Debug, PartialEq, Eq)]
enum LfsRoute {
    Batch,
    Download(Sha256),
    Upload(Sha256),
    Verify,
    Lock,
    Locks,
    LocksVerify,
    Unlock(u64),
}

/// Returns whether `path` belongs to the git-lfs API.
pub(super) fn is_lfs(path: &str) -> bool {
    let inside = path.strip_prefix('/').and_then(|p| p.split_once(ROOT));
    inside.is_some_and(|(volume, _)| !volume.contains('/'))
}

pub(super) async fn serve(
    gateway: &LfsGateway,
    request: Request<Incoming>,
    peer: HttpPeer,
) -> LfsHandlerResult {
    let (volume, route) = parse_route(request.method(), request.uri().path())?;
    let call = LfsCall::authenticate(gateway, request.headers(), gateway.host.volume_id(volume))?;
    match route {
        LfsRoute::Upload(_) | LfsRoute::Verify => call.require_write("upload")?,
        LfsRoute::Lock => call.require_write("lock")?,
        LfsRoute::LocksVerify => call.require_write("verify locks")?,
        LfsRoute::Unlock(_) => call.require_write("unlock")?,
        // A batch names its operation in the body.
        LfsRoute::Batch | LfsRoute::Download(_) | LfsRoute::Locks => {}
    }
    match route {
        LfsRoute::Batch => {
            let base = match request.extensions().get::<PublicUrl>() {
                Some(public) => format!("{public}/{}.git/info/lfs", call.volume),
                None => base_url(request.uri(), request.headers(), peer, &call.volume)?,
            };
            call.batch(request, &base).await
        }
        LfsRoute::Download(id) => call.download(&request, id).await,
        LfsRoute::Upload(id) => call.upload(request, id).await,
        LfsRoute::Verify => call.verify_object(request).await,
        LfsRoute::Lock => call.lock(request).await,
        LfsRoute::Locks => call.list_locks(request.uri()).await,
        LfsRoute::LocksVerify => call.verify_locks(request).await,
        LfsRoute::Unlock(id) => call.unlock(request, id).await,
    }
}

fn parse_route(method: &Method, path: &str) -> Result<(VolumeName, LfsRoute), LfsErrorResponse> {
    let not_found = || error_response(StatusCode::NOT_FOUND, "no such git-lfs endpoint");
    let (volume, rest) = path
        .strip_prefix('/')
        .and_then(|p| p.split_once(ROOT))
        .ok_or_else(not_found)?;
    let volume = volume.parse().map_err(|_| not_found())?;
    let words: Vec<&str> = rest.splitn(4, '/').collect();
    let parse_id = |id: &str| id.parse::<Sha256>().map_err(|_| not_found());
    let (route, allowed) = match (words.as_slice(), method) {
        (["objects", "batch"], _) => (LfsRoute::Batch, "POST"),
        (["objects", "verify"], _) => (LfsRoute::Verify, "POST"),
        (["objects", id], &Method::PUT) => (LfsRoute::Upload(parse_id(id)?), "PUT"),
        (["objects", id], _) => (LfsRoute::Download(parse_id(id)?), "GET, HEAD, PUT"),
        (["locks"], &Method::POST) => (LfsRoute::Lock, "POST"),
        (["locks"], _) => (LfsRoute::Locks, "GET, HEAD, POST"),
        (["locks", "verify"], _) => (LfsRoute::LocksVerify, "POST"),
        (["locks", id, "unlock"], _) => {
            let id = id.parse().map_err(|_| not_found())?;
            (LfsRoute::Unlock(id), "POST")
        }
        _ => return Err(not_found()),
    };
    // HEAD is served as GET. hyper omits the body.
    if !allowed.split(", ").any(|name| method == name) {
        let why = format!("only {allowed} here");
        let response = error_response(StatusCode::METHOD_NOT_ALLOWED, why);
        return Err(Box::new(with_allow(*response, allowed)));
    }
    Ok((volume, route))
}

/// Builds the API base URL from the scheme and host used by the client.
fn base_url(
    uri: &Uri,
    headers: &HeaderMap,
    peer: HttpPeer,
    volume: &VolumeName,
) -> Result<String, LfsErrorResponse> {
    let host = headers.get(header::HOST).and_then(|h| h.to_str().ok());
    let host = host.or_else(|| uri.authority().map(Authority::as_str));
    let host = host.and_then(|h| h.parse::<Authority>().ok());
    let host = host.filter(|h| !h.as_str().contains('@'));
    let host = host.ok_or_else(|| {
        let why = "a valid Host header is required to build object URLs";
        error_response(StatusCode::BAD_REQUEST, why)
    })?;
    let scheme = if peer.secure { "https" } else { "http" };
    Ok(format!("{scheme}://{host}/{volume}.git/info/lfs"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lfs::EMPTY_ID;

    const ID: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

    fn at(method: &Method, path: &str) -> Result<LfsRoute, u16> {
        let done = parse_route(method, path);
        done.map(|(_, r)| r).map_err(|r| r.status().as_u16())
    }

    #[test]
    fn only_the_routes_of_the_api_exist() {
        let get = Method::GET;
        let put = Method::PUT;
        let post = Method::POST;
        let object = format!("/a.git/info/lfs/objects/{ID}");
        for (method, path, route) in [
            (&post, "/a.git/info/lfs/objects/batch", LfsRoute::Batch),
            (&post, "/a.git/info/lfs/objects/verify", LfsRoute::Verify),
            (&get, &object, LfsRoute::Download(EMPTY_ID)),
            (&Method::HEAD, &object, LfsRoute::Download(EMPTY_ID)),
            (&put, &object, LfsRoute::Upload(EMPTY_ID)),
            (&post, "/a.git/info/lfs/locks", LfsRoute::Lock),
            (&get, "/a.git/info/lfs/locks", LfsRoute::Locks),
            (&post, "/a.git/info/lfs/locks/verify", LfsRoute::LocksVerify),
            (&post, "/a.git/info/lfs/locks/7/unlock", LfsRoute::Unlock(7)),
        ] {
            assert_eq!(at(method, path), Ok(route), "{method} {path}");
        }
        for (method, path, status) in [
            (&get, "/a.git/info/lfs/objects/batch", 405),
            (&post, object.as_str(), 405),
            (&put, "/a.git/info/lfs/locks", 405),
            (&get, "/a.git/info/lfs/", 404),
            (&get, "/a.git/info/lfs/objects/../../HEAD", 404),
            (&put, "/a.git/info/lfs/objects/..", 404),
            (&put, "/a.git/info/lfs/objects/%2e%2e%2fx", 404),
            (&put, "/../a.git/info/lfs/objects/batch", 404),
            (&post, "/%2e.git/info/lfs/objects/batch", 404),
            (&post, "/a.git/info/lfs/locks/-1/unlock", 404),
            (&post, "/a.git/info/lfs/locks/1/unlock/2", 404),
        ] {
            assert_eq!(at(method, path), Err(status), "{method} {path}");
        }
        let long = format!("{object}/{ID}");
        assert_eq!(at(&get, &long), Err(404));
    }

    #[test]
    fn only_lfs_paths_are_claimed() {
        assert!(is_lfs("/a.git/info/lfs/"));
        assert!(is_lfs("/%2e.git/info/lfs/x"));
        for path in [
            "/",
            "/a.git/info/refs",
            "/a.git/info/lfs",
            "/x/a.git/info/lfs/x",
            "a.git/info/lfs/",
        ] {
            assert!(!is_lfs(path), "{path}");
        }
    }

    #[test]
    fn base_url_uses_the_request_host_and_scheme() {
        let volume: VolumeName = "a".parse().expect("a name");
        let with = |host: &str, secure| {
            let mut h = HeaderMap::new();
            h.insert(header::HOST, host.parse().expect("a value"));
            let addr = ([127, 0, 0, 1], 1).into();
            let base = base_url(
                &Uri::from_static("/"),
                &h,
                HttpPeer {
                    addr,
                    secure,
                    is_local: true,
                },
                &volume,
            );
            base.map_err(|r| r.status().as_u16())
        };
        let want = "https://files.example:3838/a.git/info/lfs";
        assert_eq!(with("files.example:3838", true).as_deref(), Ok(want));
        let want = "http://[::1]:8/a.git/info/lfs";
        assert_eq!(with("[::1]:8", false).as_deref(), Ok(want));
        for bad in ["", "a b", "a/b", "x@y", "a\"b"] {
            assert_eq!(with(bad, false), Err(400), "{bad}");
        }
    }
}
