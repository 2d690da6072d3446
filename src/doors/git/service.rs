//! The routes of smart HTTP: `info/refs`, `git-upload-pack`, `git-receive-pack` and
//! `git-upload-archive`.

use std::io;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures::StreamExt;
use hyper::body::Incoming;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use tokio::sync::OwnedSemaphorePermit;

use super::body::Input;
use super::child::{self, Output, Run};
use super::pointer_notice::PointerNotice;
use super::screen::{self, FetchRequest};
use super::session::Push;
use super::slots::ProcessPool;
use super::{Access, GitDoor, GitRefusal, pkt, push_refs};
use crate::base::id::VolumeName;
use crate::doors::http::{Body, answer, basic_password, stream, text, unauthorized, with_allow};

/// The part of a request that is read before the request gets a process slot.
const PREFIX_BYTES: usize = 64 << 10;
/// How long a client may take to send that part, or the rest of a fetch request.
const PATIENCE: Duration = Duration::from_secs(60);
/// Maximum decoded size of a fetch request. Enough for about 600,000 ids.
const FETCH_BYTES_MAX: u64 = 32 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Service {
    UploadPack,
    ReceivePack,
    UploadArchive,
}

impl Service {
    fn parse(name: &str) -> Option<Self> {
        match name {
            "git-upload-pack" => Some(Self::UploadPack),
            "git-receive-pack" => Some(Self::ReceivePack),
            "git-upload-archive" => Some(Self::UploadArchive),
            _ => None,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::UploadPack => "upload-pack",
            Self::ReceivePack => "receive-pack",
            Self::UploadArchive => "upload-archive",
        }
    }
}

/// A parsed smart HTTP route.
#[derive(Debug, PartialEq, Eq)]
struct Target {
    volume: VolumeName,
    service: Service,
    /// Whether the request is for `info/refs` instead of the service.
    refs: bool,
}

type Refused = Box<Response<Body>>;

pub(super) async fn call(door: &GitDoor, request: Request<Incoming>) -> Response<Body> {
    match serve(door, request).await {
        Ok(r) => r,
        Err(r) => *r,
    }
}

async fn serve(door: &GitDoor, request: Request<Incoming>) -> Result<Response<Body>, Refused> {
    let query = request.uri().query().unwrap_or("");
    let target = target(request.method(), request.uri().path(), query)?;
    let access = authorize(door, request.headers(), target.service).await?;
    if target.refs {
        info_refs(door, &request, target).await
    } else {
        exchange(door, request, target, access).await
    }
}

fn target(method: &Method, path: &str, query: &str) -> Result<Target, Refused> {
    let not_found = || {
        refused(
            StatusCode::NOT_FOUND,
            "not found: git repositories are at /VOLUME.git\n",
        )
    };
    let (volume, rest) = path
        .strip_prefix('/')
        .and_then(|p| p.split_once(".git/"))
        .ok_or_else(not_found)?;
    let volume = volume.parse().map_err(|_| not_found())?;
    let (service, refs, wanted) = match rest {
        "info/refs" => {
            let service = query.split('&').find_map(|p| p.strip_prefix("service="));
            let dumb = "only smart HTTP is supported: info/refs?service=git-upload-pack\n";
            let service = service
                .and_then(Service::parse)
                .filter(|service| *service != Service::UploadArchive)
                .ok_or_else(|| refused(StatusCode::FORBIDDEN, dumb))?;
            (service, true, "GET, HEAD")
        }
        other => (Service::parse(other).ok_or_else(not_found)?, false, "POST"),
    };
    if !wanted.split(", ").any(|allowed| method == allowed) {
        let why = format!("method not allowed: use {wanted}\n");
        return Err(Box::new(with_allow(
            text(StatusCode::METHOD_NOT_ALLOWED, why),
            wanted,
        )));
    }
    Ok(Target {
        volume,
        service,
        refs,
    })
}

async fn authorize(
    door: &GitDoor,
    headers: &HeaderMap,
    service: Service,
) -> Result<Access, Refused> {
    let access = match basic_password(headers) {
        Some(token) => door.host.access(&token).await,
        None => Access::None,
    };
    match (access, service) {
        (Access::None, _) => Err(Box::new(unauthorized())),
        (Access::Read, Service::ReceivePack) => Err(refused(
            StatusCode::FORBIDDEN,
            "this token may read but not push: `cellfs url --write` prints a URL that may push\n",
        )),
        _ => Ok(access),
    }
}

/// Advertises the refs or, with protocol v2, the capabilities.
async fn info_refs(
    door: &GitDoor,
    request: &Request<Incoming>,
    target: Target,
) -> Result<Response<Body>, Refused> {
    let protocol = protocol(request.headers(), target.service);
    let v2 = is_v2(protocol);
    let repo = match (door.host.repo(&target.volume, false).await, target.service) {
        (Err(GitRefusal::NotFound(_)), Service::ReceivePack) => door.empty.clone(),
        (other, _) => other.map_err(|r| because(&r))?,
    };
    if target.service == Service::UploadPack && !v2 {
        hand_out(door, &target.volume).await?;
    }
    let shown = match target.service {
        Service::ReceivePack => door.host.advertise_for_push(&target.volume).await,
        _ => Ok(None),
    };
    let shown = shown.map_err(|r| because(&r))?;
    let run = Run {
        args: &[
            target.service.name(),
            "--stateless-rpc",
            "--http-backend-info-refs",
        ],
        repo: &repo,
        protocol,
        push: None,
        permit: permit(&door.listings).await?,
    };
    let mut output = child::start(run, None).map_err(|e| no_git(&e))?;
    let mut head = BytesMut::new();
    if !v2 {
        let line = format!("# service=git-{}\n", target.service.name());
        head.put_slice(format!("{:04x}{line}0000", line.len() + 4).as_bytes());
    }
    if let Some(shown) = shown {
        let list = push_refs::patch_ref_list(&mut output, &shown).await;
        head.put_slice(&list.map_err(|e| no_git(&e))?);
    }
    respond(
        output,
        head.freeze(),
        target.service,
        "advertisement",
        false,
    )
    .await
}

/// Runs upload-pack or receive-pack for a POST request.
async fn exchange(
    door: &GitDoor,
    request: Request<Incoming>,
    target: Target,
    access: Access,
) -> Result<Response<Body>, Refused> {
    let kind = format!("application/x-git-{}-request", target.service.name());
    let (head, body) = request.into_parts();
    if head
        .headers
        .get(header::CONTENT_TYPE)
        .map(HeaderValue::as_bytes)
        != Some(kind.as_bytes())
    {
        let why = format!("unsupported content type: use {kind}\n");
        return Err(refused(StatusCode::UNSUPPORTED_MEDIA_TYPE, why));
    }
    let gzip = gzip(&head.headers)?;
    let protocol = protocol(&head.headers, target.service);
    let volume = target.volume;
    let input = |limit| Input::new(body, gzip, limit);
    match target.service {
        Service::UploadPack => {
            upload_pack(door, &volume, input(FETCH_BYTES_MAX), protocol, access).await
        }
        Service::ReceivePack => receive_pack(door, volume, input(u64::MAX), protocol).await,
        Service::UploadArchive => upload_archive(door, &volume, input(PREFIX_BYTES as u64)).await,
    }
}

/// Lists refs or sends a pack, of exported objects only.
async fn upload_pack(
    door: &GitDoor,
    volume: &VolumeName,
    mut input: Input,
    protocol: Option<&str>,
    access: Access,
) -> Result<Response<Body>, Refused> {
    let repo = door
        .host
        .repo(volume, false)
        .await
        .map_err(|r| because(&r))?;
    let lists_refs = screen::lists_refs(peek(&mut input, PREFIX_BYTES).await?) && is_v2(protocol);
    if lists_refs {
        hand_out(door, volume).await?;
    }
    let permit = permit(if lists_refs {
        &door.listings
    } else {
        &door.fetches
    })
    .await?;
    let request = whole_request(&mut input).await?;
    if screen::uses_sha256(request) {
        return Err(git_error(Service::UploadPack, screen::SHA256_REFUSAL));
    }
    let fetch = FetchRequest::parse(request);
    let verdict = door
        .host
        .screen_fetch(volume, fetch.clone())
        .await
        .map_err(|r| because(&r))?;
    if let Some(id) = fetch
        .wants
        .iter()
        .find(|id| verdict.unexported.contains(*id))
    {
        return Err(git_error(
            Service::UploadPack,
            &format!("upload-pack: not our ref {id}"),
        ));
    }
    let report = push_refs::parse_fetch(request).filter(|_| access == Access::Write);
    screen::mask_haves(request, &verdict.unexported);
    let run = Run {
        args: &["upload-pack", "--stateless-rpc"],
        repo: &repo,
        protocol,
        push: None,
        permit,
    };
    let mut output = child::start(run, Some(input)).map_err(|e| no_git(&e))?;
    if let Some(report) = report {
        output = push_refs::report_fetch(output, door.host.clone(), volume.clone(), report);
    }
    respond(
        output,
        Bytes::new(),
        Service::UploadPack,
        "result",
        verdict.brings_pointers,
    )
    .await
}

/// Receives a push, which creates the volume if necessary.
async fn receive_pack(
    door: &GitDoor,
    volume: VolumeName,
    mut input: Input,
    protocol: Option<&str>,
) -> Result<Response<Body>, Refused> {
    let start = peek(&mut input, b"0000".len() + 1).await?;
    if screen::uses_sha256(start) {
        return Err(git_error(Service::ReceivePack, screen::SHA256_REFUSAL));
    }
    let repo = match &*start {
        // Before a large push, git probes authorization with a lone flush packet.
        b"0000" => door.empty.clone(),
        _ => door
            .host
            .repo(&volume, true)
            .await
            .map_err(|r| because(&r))?,
    };
    let permit = permit(&door.pushes).await?;
    let push = Push {
        volume,
        repo: repo.clone(),
        announced: None,
    };
    let session = door.sessions.begin(push).map_err(|e| no_git(&e))?;
    let run = Run {
        args: &["receive-pack", "--stateless-rpc"],
        repo: &repo,
        protocol,
        push: Some((door, session)),
        permit,
    };
    let output = child::start(run, Some(input)).map_err(|e| no_git(&e))?;
    respond(output, Bytes::new(), Service::ReceivePack, "result", false).await
}

/// Serves `git archive --remote`.
async fn upload_archive(
    door: &GitDoor,
    volume: &VolumeName,
    mut input: Input,
) -> Result<Response<Body>, Refused> {
    let repo = door
        .host
        .repo(volume, false)
        .await
        .map_err(|r| because(&r))?;
    if screen::archives_hidden_ref(whole_request(&mut input).await?) {
        let why = "refs/cellfs/ is internal: name a branch or tag, such as refs/heads/NAME";
        return Err(git_error(Service::UploadArchive, why));
    }
    hand_out(door, volume).await?;
    let run = Run {
        args: &["upload-archive"],
        repo: &repo,
        protocol: None,
        push: None,
        permit: permit(&door.fetches).await?,
    };
    let output = child::start(run, Some(input)).map_err(|e| no_git(&e))?;
    respond(
        output,
        Bytes::new(),
        Service::UploadArchive,
        "result",
        false,
    )
    .await
}

async fn peek(input: &mut Input, length: usize) -> Result<&mut [u8], Refused> {
    tokio::time::timeout(PATIENCE, input.peek(length))
        .await
        .map_err(|_| {
            refused(
                StatusCode::REQUEST_TIMEOUT,
                "the request did not arrive in time\n",
            )
        })?
        .map_err(|e| refused(StatusCode::BAD_REQUEST, format!("{e}\n")))
}

async fn whole_request(input: &mut Input) -> Result<&mut [u8], Refused> {
    let request = peek(input, usize::MAX).await?;
    if !screen::is_well_formed(request) {
        return Err(refused(
            StatusCode::BAD_REQUEST,
            "the request is not a sequence of git pkt-lines\n",
        ));
    }
    Ok(request)
}

/// Refuses within git's protocol. git does not show the body of an HTTP error to a POST.
fn git_error(service: Service, why: &str) -> Refused {
    let kind = match service {
        Service::UploadPack => "application/x-git-upload-pack-result",
        Service::ReceivePack => "application/x-git-receive-pack-result",
        Service::UploadArchive => "application/x-git-upload-archive-result",
    };
    Box::new(answer(
        StatusCode::OK,
        kind,
        pkt::line(&format!("ERR {why}")),
    ))
}

async fn hand_out(door: &GitDoor, volume: &VolumeName) -> Result<(), Refused> {
    let done = door.host.hand_out(volume).await;
    done.map_err(|r| because(&r))
}

async fn permit(pool: &ProcessPool) -> Result<OwnedSemaphorePermit, Refused> {
    pool.acquire().await.map_err(|r| because(&r))
}

/// Returns the `Git-Protocol` header if well formed. receive-pack has no version 2.
fn protocol(headers: &HeaderMap, service: Service) -> Option<&str> {
    let value = headers.get("git-protocol")?.to_str().ok()?;
    let plain = |b: u8| b.is_ascii_alphanumeric() || b"=:._-".contains(&b);
    let ok = value.len() <= 200 && value.bytes().all(plain);
    (ok && !(service == Service::ReceivePack && is_v2(Some(value)))).then_some(value)
}

fn is_v2(protocol: Option<&str>) -> bool {
    protocol.is_some_and(|p| p.split(':').any(|w| w == "version=2"))
}

fn gzip(headers: &HeaderMap) -> Result<bool, Refused> {
    match headers
        .get(header::CONTENT_ENCODING)
        .map(HeaderValue::as_bytes)
    {
        None | Some(b"identity") => Ok(false),
        Some(b"gzip" | b"x-gzip") => Ok(true),
        Some(_) => Err(refused(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "unsupported content encoding: use gzip or none\n",
        )),
    }
}

/// Waits for git's first output before responding, so an early failure yields an error status.
async fn respond(
    mut output: Output,
    head: Bytes,
    service: Service,
    what: &str,
    brings_pointers: bool,
) -> Result<Response<Body>, Refused> {
    let first = match output.recv().await {
        Some(Ok(piece)) => piece,
        Some(Err(e)) => return Err(no_git(&e)),
        None => Bytes::new(),
    };
    let rest = futures::stream::unfold(output, |mut output| async move {
        output.recv().await.map(|piece| (piece, output))
    });
    let begin = [head, first]
        .into_iter()
        .filter(|b| !b.is_empty())
        .map(Ok::<_, io::Error>);
    let mut notice = PointerNotice::new(brings_pointers);
    let pieces = futures::stream::iter(begin).chain(rest);
    let body = stream(pieces.map(move |piece| Ok(notice.filter(piece?))));
    let mut r = Response::new(body);
    let kind = format!("application/x-git-{}-{what}", service.name());
    let h = r.headers_mut();
    if let Ok(kind) = kind.parse() {
        h.insert(header::CONTENT_TYPE, kind);
    }
    for (name, value) in [
        (header::EXPIRES, "Fri, 01 Jan 1980 00:00:00 GMT"),
        (header::PRAGMA, "no-cache"),
        (
            header::CACHE_CONTROL,
            "no-cache, max-age=0, must-revalidate",
        ),
    ] {
        h.insert(name, HeaderValue::from_static(value));
    }
    Ok(r)
}

fn refused(status: StatusCode, why: impl Into<String>) -> Refused {
    Box::new(text(status, why))
}

fn no_git(e: &io::Error) -> Refused {
    tracing::warn!(error = %e, "git failed");
    let why = format!("git failed on this node: {e}\n");
    refused(StatusCode::INTERNAL_SERVER_ERROR, why)
}

fn because(refusal: &GitRefusal) -> Refused {
    let status = match refusal {
        GitRefusal::NotFound(_) => StatusCode::NOT_FOUND,
        GitRefusal::Refused(_) => StatusCode::FORBIDDEN,
        GitRefusal::Busy(_) => StatusCode::TOO_MANY_REQUESTS,
        GitRefusal::Failed(_) => StatusCode::INTERNAL_SERVER_ERROR,
    };
    let mut r = text(status, format!("{refusal}\n"));
    if status == StatusCode::TOO_MANY_REQUESTS {
        r.headers_mut()
            .insert(header::RETRY_AFTER, HeaderValue::from_static("5"));
    }
    Box::new(r)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_smart_http_routes_exist() {
        let at = |m: Method, p: &str, q: &str| {
            target(&m, p, q)
                .map(|t| (t.volume.to_string(), t.service, t.refs))
                .map_err(|r| r.status().as_u16())
        };
        let up = "service=git-upload-pack";
        assert_eq!(
            at(Method::GET, "/a.git/info/refs", up),
            Ok(("a".to_owned(), Service::UploadPack, true))
        );
        assert_eq!(
            at(Method::POST, "/a.git/git-receive-pack", ""),
            Ok(("a".to_owned(), Service::ReceivePack, false))
        );
        for (m, p, q, status) in [
            (Method::GET, "/a.git/info/refs", "", 403),
            (Method::GET, "/a.git/info/refs", "service=git-evil", 403),
            (Method::POST, "/a.git/info/refs", up, 405),
            (Method::GET, "/a.git/git-upload-pack", "", 405),
            (Method::GET, "/a.git/HEAD", "", 404),
            (Method::GET, "/../a.git/info/refs", up, 404),
            (Method::GET, "/a.git.git/info/refs", up, 404),
            (Method::GET, "/%2e.git/info/refs", up, 404),
            (Method::GET, "/", "", 404),
        ] {
            assert_eq!(at(m, p, q), Err(status), "{p}?{q}");
        }
    }

    #[test]
    fn protocols_are_checked_before_git_sees_them() {
        let with = |v: &str| {
            let mut h = HeaderMap::new();
            h.insert("git-protocol", v.parse().expect("a value"));
            h
        };
        let v2 = with("version=2");
        assert_eq!(protocol(&v2, Service::UploadPack), Some("version=2"));
        assert_eq!(protocol(&v2, Service::ReceivePack), None);
        assert_eq!(protocol(&with("a b"), Service::UploadPack), None);
        assert!(is_v2(Some("x:version=2")) && !is_v2(Some("version=22")) && !is_v2(None));
    }
}
